// One entry: its value as text, JSON or hex, or the items of a collection, and the ways to the editor and to deletion.

import * as api from "../api.js";
import { beginsAsJson, head, hexDump, jsonTokens, toEditableText, toText, unescape } from "../bytes.js";
import { coalesce, h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { may } from "../grants.js";
import { mayDiscard } from "../unsaved.js";
import { choice, confirm, empty, facts, failure, message, prose } from "../widgets.js";
import { TYPE_NAMES, collectionBody } from "./collection.js";
import { MAX_EDITED_BYTES, editor } from "./editor.js";
import { changeElement, seen } from "./element.js";

/** @import { Child } from "../dom.js" */
/** @typedef {"text" | "json" | "hex"} Form */

/** The most bytes that are shown in each form. A download has them all. */
const MAX_SHOWN = { text: 256 << 10, json: 256 << 10, hex: 32 << 10 };

const READ_ONLY = "Editing or deleting this key needs the permission `write`, which your roles do not give for it.";

/** @type {[Form, string][]} */
const FORMS = [
  ["text", "Text"],
  ["json", "JSON"],
  ["hex", "Hex"],
];

/**
 * Keys are passed in their escaped form.
 * @param {AbortSignal} signal
 * @param {Identity} identity
 * @param {{ saved: (key: string) => void, seen: (key: string, entry: Entry | null) => void }} listener
 */
export function entryPanel(signal, identity, listener) {
  const viewer = h("section", { class: "card entry", "aria-label": "Entry", tabindex: -1 });
  const element = h("div", {}, viewer);
  let database = 0;
  /** @type {string | null} */
  let key = null;
  /** `null` if the key is absent, `undefined` if that is not known. @type {Entry | null | undefined} */
  let entry;
  /** The user's choice. @type {Form | null} */
  let chosen = null;
  /** The outcome of the user's last change. @type {Child} */
  let notice = null;
  /** Why the last read has failed. @type {unknown} */
  let readError;
  /** The user has deleted the key, and it has not been seen since. */
  let isDeleted = false;
  let isReading = false;
  let reading = new AbortController();
  /** The page of a collection, and those that led to it. @type {{ offset: number, trail: number[] }} */
  let place = { offset: 0, trail: [] };

  /**
   * @param {number} nextDatabase
   * @param {string | null} next
   */
  function open(nextDatabase, next) {
    [database, key, entry, chosen] = [nextDatabase, next, undefined, null];
    place = { offset: 0, trail: [] };
    closeEditor();
    reload();
  }

  /** Drops what was said about the key, and reads it again. */
  function reload() {
    [notice, readError, isDeleted] = [null, undefined, false];
    render();
    read();
  }

  /** Repeats a read that an outage has failed. */
  function retry() {
    if (!isReading && api.hasStatus(readError, 0, 502, 503, 504)) read();
  }

  async function read() {
    reading.abort();
    reading = new AbortController();
    const mine = AbortSignal.any([signal, reading.signal]);
    isReading = key !== null;
    if (key === null) return;
    try {
      const found = await api.get(database, unescape(key), mine, place.offset);
      if (mine.aborted) return;
      [entry, readError] = [found, undefined];
      isDeleted &&= found === null;
      listener.seen(key, found);
    } catch (error) {
      if (mine.aborted) return;
      readError = error;
    }
    isReading = false;
    render();
  }

  function closeEditor() {
    if (viewer.isConnected || element.contains(viewer)) return;
    const hadFocus = element.contains(document.activeElement);
    element.replaceChildren(viewer);
    if (hadFocus) viewer.focus();
  }

  /**
   * @param {string} name
   * @param {Entry | null} base `null` for a new key
   */
  function edit(name, base) {
    const form = editor(database, name, base, signal, {
      saved: listener.saved,
      cancelled() {
        closeEditor();
        read();
      },
    });
    element.replaceChildren(form.element);
    form.focus();
  }

  /**
   * @param {string} name
   * @param {Entry} shown
   */
  async function remove(name, shown) {
    const home = database;
    if (!(await confirm("Delete this key?", h("p", { class: "mono" }, name), "Delete"))) return;
    let outcome = null;
    try {
      await api.remove(home, unescape(name), shown.version);
      if (database === home) listener.seen(name, null);
    } catch (error) {
      outcome = api.hasStatus(error, 412, 404)
        ? message("warning", "Not deleted: the key has changed since it was shown.")
        : failure(error);
    }
    if (database !== home || key !== name) return;
    [notice, isDeleted] = [outcome, outcome === null];
    viewer.focus();
    await read();
  }

  function render() {
    if (key === null)
      return patch(
        viewer,
        h("header", {}, h("h2", { class: "muted" }, "No key selected")),
        empty("Select a key to see its value."),
      );
    const [name, shown] = [key, entry];
    const isLarge = Boolean(shown && shown.value.length > MAX_EDITED_BYTES);
    const title = isLarge && `Values above ${format.bytes(MAX_EDITED_BYTES)} cannot be edited here`;
    const mayWrite = may(identity, "write", database, unescape(name));
    const actions = shown && [
      !shown.collection && h("button", { type: "button", onclick: () => download(name, shown.value) }, "Download"),
      ...(mayWrite
        ? [
            h("button", { type: "button", onclick: () => remove(name, shown) }, "Delete"),
            !shown.collection &&
              h("button", { type: "button", disabled: isLarge, title, onclick: () => edit(name, shown) }, "Edit"),
          ]
        : []),
    ];
    const absent = shown === null ? `This key does not exist in database ${database}.` : !readError && "Loading…";
    patch(
      viewer,
      h("header", {}, h("h2", {}, name), h("div", { class: "actions" }, actions)),
      h(
        "div",
        {},
        notice instanceof Node && notice.cloneNode(true),
        isDeleted && message("ok", "The key was deleted."),
        Boolean(readError) && failure(readError),
        Boolean(shown) && !mayWrite && message("notice", ...prose(READ_ONLY)),
      ),
      shown?.collection ? items(name, shown, shown.collection) : shown ? details(shown) : absent && empty(absent),
    );
  }

  /**
   * @param {string} name
   * @param {Entry} shown
   * @param {CollectionPage} page
   */
  function items(name, { version, expiresAt, shard }, page) {
    const home = database;
    /** @type {import("./collection.js").Changer} */
    const change = async (item, action) => {
      const outcome = await changeElement(home, unescape(name), seen(page, item), action);
      if (!outcome || database !== home || key !== name) return;
      notice = outcome;
      await read();
    };
    return [
      facts([
        ["Type", TYPE_NAMES[page.type]],
        ["Length", format.count(page.length)],
        ["Version", version],
        ["Expires", expiresAt === null ? "Never" : format.clock(expiresAt)],
        ["Shard", h("a", { href: href("shards", { shard }) }, shard)],
      ]),
      collectionBody(
        page,
        place.trail,
        (trail, offset) => {
          place = { trail, offset };
          read();
        },
        may(identity, "write", database, unescape(name)) ? change : null,
      ),
    ];
  }

  /** @param {Entry} shown */
  function details({ value, version, expiresAt, isPinned, shard }) {
    const form = chosen ?? bestForm(value);
    const choose = (/** @type {Form} */ next) => {
      chosen = next;
      render();
    };
    const cut =
      value.length > MAX_SHOWN[form] && `The first ${format.bytes(MAX_SHOWN[form])} are shown; the download has all.`;
    return [
      facts([
        ["Size", format.bytes(value.length)],
        ["Version", version],
        ["Expires", expiresAt === null ? "Never" : format.clock(expiresAt)],
        ["Eviction", isPinned ? "Pinned" : "Not pinned"],
        ["Shard", h("a", { href: href("shards", { shard }) }, shard)],
      ]),
      h(
        "div",
        { class: "body" },
        h("div", { class: "toolbar" }, choice("Show as", FORMS, form, choose), h("small", { class: "muted" }, cut)),
        valueAs(form, value),
      ),
    ];
  }

  /** @param {string} prefix */
  async function create(prefix) {
    if (await mayDiscard()) edit(prefix, null);
  }

  return { element, open, reload, retry, refresh: coalesce(300, read), create };
}

/**
 * @param {Bytes} value
 * @returns {Form}
 */
function bestForm(value) {
  const start = head(value, MAX_SHOWN.text);
  const text = toText(start);
  if (text === null || toEditableText(start.filter((byte) => byte !== 0x0d)) === null) return "hex";
  return beginsAsJson(text) && jsonTokens(text) ? "json" : "text";
}

/**
 * @param {Form} form
 * @param {Bytes} value
 */
function valueAs(form, value) {
  const block = (/** @type {Child | Child[]} */ content) =>
    h("pre", { class: `value ${form}`, tabindex: 0, role: "group", "aria-label": "Value" }, content);
  if (value.length === 0) return message("notice", "The value is empty.");
  if (form === "hex") return block(hexDump(value.subarray(0, MAX_SHOWN.hex)));
  const text = toText(head(value, MAX_SHOWN[form]));
  if (text === null) return message("notice", "The value is not UTF-8 text. Hex shows its bytes.");
  if (form === "text") return block(text);
  const tokens = jsonTokens(text);
  if (!tokens)
    return message(
      "notice",
      value.length > MAX_SHOWN.json ? "The value is too large to format." : "The value is not JSON.",
    );
  return block(
    tokens.map((token) => (token.kind === "syntax" ? token.text : h("span", { class: token.kind }, token.text))),
  );
}

/**
 * @param {string} key
 * @param {Bytes} value
 */
function download(key, value) {
  const url = URL.createObjectURL(new Blob([value], { type: "application/octet-stream" }));
  // Whoever wrote the key does not choose the file's type.
  h("a", { href: url, download: `${key.replace(/[^\w-]+/g, "_").slice(0, 100)}.bin` }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
