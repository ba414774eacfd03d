// The light and dark themes. The window's event `themechange` tells charts to repaint.

import { h, patch } from "./dom.js";
import { choice } from "./widgets.js";

const THEME = "generation.theme";

/** Applies the stored choice, and follows the system's from then on. */
export function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME) ?? "auto";
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () =>
    window.dispatchEvent(new Event("themechange")),
  );
}

export function themeChoice() {
  const { dataset } = document.documentElement;
  const element = h("div");
  const render = () =>
    patch(
      element,
      choice(
        "Theme",
        [
          ["auto", "Auto"],
          ["light", "Light"],
          ["dark", "Dark"],
        ],
        dataset.theme ?? "auto",
        choose,
      ),
    );

  /** @param {string} theme */
  function choose(theme) {
    localStorage.setItem(THEME, theme);
    dataset.theme = theme;
    window.dispatchEvent(new Event("themechange"));
    render();
  }

  render();
  return element;
}
