// Asks before an edit that is not saved is dropped. One editor is open at a time.

import { h } from "./dom.js";
import { confirm } from "./widgets.js";

/** @type {() => boolean} */
let isUnsaved = () => false;

/** @param {() => boolean} check whether the editor that has just opened is still shown, and has changes */
export function protect(check) {
  isUnsaved = check;
}

export function hasUnsaved() {
  return isUnsaved();
}

/** Whether the editor may be closed: it has no changes, or the user gives them up. */
export async function mayDiscard() {
  return !isUnsaved() || confirm("Discard your changes?", h("p", {}, "The edit has not been saved."), "Discard");
}

window.addEventListener("beforeunload", (event) => isUnsaved() && event.preventDefault());
