// Edits or deletes one element of a collection. Each change holds only if the element is still as it was shown.

import * as api from "../api.js";
import { fromHex, fromText, preview, toEditableText, toHex } from "../bytes.js";
import { h } from "../dom.js";
import { confirm, failure, message } from "../widgets.js";
import { checkJson } from "./editor.js";

/** Bytes of an element that the question before its deletion shows. */
const MAX_PREVIEW = 400;

/** The fields of an item that are its name and what can be edited, and the word for the latter. */
const PARTS = {
  list: { name: null, old: "value", label: "Element" },
  set: { name: "member", old: "member", label: "Member" },
  hash: { name: "field", old: "value", label: "Value" },
  zset: { name: "member", old: "score", label: "Score" },
  stream: { name: "id", old: "id", label: null },
};

/**
 * @param {CollectionPage} page
 * @param {CollectionItem} item
 * @returns {SeenElement}
 */
export function seen({ type, offset, items }, item) {
  const part = (/** @type {string} */ field) => api.bytesOf(item, field) ?? new Uint8Array();
  const { name, old } = PARTS[type];
  return { type, name: name ? part(name) : fromText(String(offset + items.indexOf(item))), old: part(old) };
}

/**
 * Asks the user, and makes the change. Returns the notice of its outcome, or `null` if the user has cancelled.
 * @param {number} database
 * @param {Bytes} key
 * @param {SeenElement} element
 * @param {"edit" | "delete"} action
 */
export async function changeElement(database, key, element, action) {
  const shown = h("p", { class: "mono" }, preview(element.type === "list" ? element.old : element.name, MAX_PREVIEW));
  try {
    const value = action === "edit" ? await edited(element) : null;
    if (action === "edit" ? value === null : !(await confirm("Delete this element?", shown, "Delete"))) return null;
    await api.changeElement(database, key, element, value);
    return message("ok", action === "edit" ? "The element was saved." : "The element was deleted.");
  } catch (error) {
    return api.hasStatus(error, 412)
      ? message("warning", "Nothing was changed: the element has changed or gone since it was shown.")
      : failure(error);
  }
}

/**
 * The new value, or `null` if the user has cancelled. Bytes that are not text are edited as hex.
 * @param {SeenElement} element
 */
async function edited({ type, old }) {
  const text = toEditableText(old);
  const input = h("textarea", { class: "mono", spellcheck: "false", rows: type === "zset" ? 1 : 8, autofocus: true });
  input.value = text ?? toHex(old);
  const field = h("label", {}, `${PARTS[type].label}${text === null ? " in hex" : ""}`, input);
  while (await confirm("Edit this element", field, "Save", "primary")) {
    const value = text === null ? fromHex(input.value) : fromText(type === "zset" ? input.value.trim() : input.value);
    if (await checkJson(old, value)) return value;
  }
  return null;
}
