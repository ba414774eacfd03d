// One page of a collection as tables. Names and values are shown escaped, and long ones are cut.

import { COLLECTION_PAGE, bytesOf } from "../api.js";
import { preview } from "../bytes.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { message, table } from "../widgets.js";

/** @import { Column } from "../widgets.js" */

/** Bytes of a name or a value that a cell shows. */
const MAX_CELL = 1024;

/** @type {Record<CollectionType, string>} */
export const TYPE_NAMES = { list: "List", set: "Set", hash: "Hash", zset: "Sorted set", stream: "Stream" };

/**
 * @param {object} item
 * @param {string} name
 */
function text(item, name) {
  return preview(bytesOf(item, name) ?? new Uint8Array(), MAX_CELL);
}

/**
 * @param {string} title
 * @param {string} name
 * @returns {Column<CollectionItem>}
 */
function column(title, name) {
  return { title, class: "mono", cell: (item) => text(item, name) };
}

/** @param {number | undefined} ms */
function when(ms) {
  return ms ? format.clock(ms) : "Never";
}

/**
 * The columns of a stream's items, by their `record`.
 * @type {Record<string, Column<CollectionItem>[]>}
 */
const RECORDS = {
  entry: [
    column("Id", "id"),
    {
      title: "Fields",
      class: "mono",
      cell: (item) => (item.fields ?? []).map((pair) => h("div", {}, `${text(pair, "field")}: ${text(pair, "value")}`)),
    },
  ],
  state: [
    column("Last id", "last_id"),
    column("Highest deleted id", "max_deleted_id"),
    { title: "Entries added", class: "number", cell: (item) => format.count(item.entries_added) },
  ],
  group: [
    column("Group", "group"),
    column("Last delivered", "last_id"),
    { title: "Entries read", class: "number", cell: (item) => format.count(item.entries_read) },
  ],
  consumer: [
    column("Consumer", "consumer"),
    column("Group", "group"),
    { title: "Seen", cell: (item) => when(item.seen_at_ms) },
    { title: "Active", cell: (item) => when(item.active_at_ms) },
  ],
  pending: [
    column("Pending id", "id"),
    column("Group", "group"),
    column("Consumer", "consumer"),
    { title: "Delivered", cell: (item) => when(item.delivered_at_ms) },
    { title: "Deliveries", class: "number", cell: (item) => format.count(item.deliveries) },
  ],
};

/** @typedef {(item: CollectionItem, action: "edit" | "delete") => void} Changer */

/**
 * @param {("edit" | "delete")[]} actions
 * @param {Changer | null} change `null` if the user may not write
 * @returns {Column<CollectionItem>[]}
 */
function actionColumn(actions, change) {
  if (!change) return [];
  const cell = (/** @type {CollectionItem} */ item) =>
    actions.map((action) =>
      h("button", { type: "button", class: "quiet", onclick: () => change(item, action) }, format.capital(action)),
    );
  return [{ title: "Change", class: "change", cell }];
}

/**
 * @param {CollectionPage} page
 * @param {Changer | null} change
 */
function tables({ type, items, offset }, change) {
  if (type === "stream") {
    return Object.entries(RECORDS).flatMap(([record, columns]) => {
      const rows = items.filter((item) => (item.record ?? "entry") === record);
      return rows.length > 0
        ? table([...columns, ...actionColumn(["delete"], record === "entry" ? change : null)], rows)
        : [];
    });
  }
  /** @type {Column<CollectionItem>} */
  const index = { title: "Index", class: "index", cell: (item) => offset + items.indexOf(item) };
  /** @type {Column<CollectionItem>[]} */
  const expiry = items.some((item) => item.expires_at_ms)
    ? [{ title: "Expires", cell: (item) => when(item.expires_at_ms) }]
    : [];
  const columns = {
    list: [index, column("Element", "value")],
    set: [column("Member", "member")],
    hash: [column("Field", "field"), column("Value", "value"), ...expiry],
    zset: [column("Member", "member"), column("Score", "score")],
  };
  return [table([...columns[type], ...actionColumn(["edit", "delete"], change)], items)];
}

/**
 * @param {CollectionPage} page
 * @param {number[]} trail the offsets of the pages that led to this one
 * @param {(trail: number[], offset: number) => void} turn
 * @param {Changer | null} change
 */
export function collectionBody(page, trail, turn, change) {
  const { items, offset, total, next } = page;
  const button = (/** @type {string} */ label, /** @type {boolean} */ disabled, /** @type {() => void} */ onclick) =>
    h("button", { type: "button", disabled, onclick }, label);
  const range = `Items ${format.count(offset + 1)} to ${format.count(offset + items.length)} of ${format.count(total)}`;
  const last = Math.max(total - COLLECTION_PAGE, next ?? 0);
  return h(
    "div",
    { class: "body items" },
    (offset > 0 || next !== null) &&
      h(
        "div",
        { class: "toolbar" },
        h("small", { class: "muted" }, items.length > 0 && range),
        h(
          "div",
          { class: "actions" },
          button("Back", trail.length === 0, () => turn(trail.slice(0, -1), trail.at(-1) ?? 0)),
          button("Next", next === null, () => turn([...trail, offset], next ?? 0)),
          button("Last", next === null, () => turn([...trail, offset], last)),
        ),
      ),
    items.length > 0 ? tables(page, change) : message("notice", "The collection has become shorter."),
  );
}
