// The form that chooses a key prefix, for the browser and the watch.

import { escape } from "../bytes.js";
import { h, href } from "../dom.js";
import { prefixes } from "../grants.js";

/** @import { Child } from "../dom.js" */

/**
 * @param {object} options
 * @param {"keys" | "watch"} options.view
 * @param {Identity} options.identity
 * @param {string} options.action the label of the button
 * @param {() => void} options.again called when the same prefix is submitted again
 * @param {...Child} tools
 */
export function prefixForm({ view, identity, action, again }, ...tools) {
  const allowed = prefixes(identity, view === "keys" ? "read" : "watch").map(escape);
  const placeholder = "Key prefix, such as user: (\\xNN for any byte)";
  const input = h("input", {
    class: "mono",
    "aria-label": "Key prefix",
    placeholder,
    spellcheck: "false",
    autocomplete: "off",
  });
  let current = "";

  /** @param {SubmitEvent} event */
  function onsubmit(event) {
    event.preventDefault();
    const prefix = input.value || fallback();
    input.value = prefix;
    if (prefix === current) again();
    else location.hash = href(view, { prefix });
  }

  /** An identity that may not see every key starts at a prefix that it may see. */
  function fallback() {
    return allowed.includes("") ? "" : (allowed[0] ?? "");
  }

  const links = allowed.flatMap((prefix, index) => [
    index > 0 && ", ",
    h("a", { class: "mono", href: href(view, { prefix }) }, prefix),
  ]);
  return {
    element: h(
      "div",
      { class: "stack" },
      h("form", { class: "toolbar", role: "search", onsubmit }, input, h("button", {}, action), tools),
      fallback() !== "" && h("p", { class: "muted" }, "Your roles allow these prefixes: ", links),
    ),
    /**
     * Shows the prefix of an address, and returns it.
     * @param {URLSearchParams} parameters
     */
    take(parameters) {
      current = parameters.get("prefix") || fallback();
      input.value = current;
      return current;
    },
  };
}
