// The parts that several views share.

import { h } from "./dom.js";
import * as format from "./format.js";

/** @import { Child } from "./dom.js" */

const ICONS = {
  overview: "M3 13h4l3-8 4 14 3-6h4",
  nodes: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  shards: "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z",
  events: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM12 7v5l3 2",
  databases: "M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0",
  keys: "M8 11a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM11.5 12.5 20 4M16.5 7.5 19.5 10.5",
  watch: "M2 12s4-7 10-7 10 7 10 7-4 7-10 7S2 12 2 12zM12 9a3 3 0 1 0 0 6 3 3 0 0 0 0-6z",
  diagnostics: "M4 18a9 9 0 1 1 16 0M12 14l4-5",
  folded: "M9 6l6 6-6 6",
  filter: "M4 5h16l-6 8v6l-4-2v-4z",
  delete: "M4 7h16M9 7V4h6v3M6 7l1 13h10l1-13M10 11v5M14 11v5",
  ok: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM8 12.5l3 3 5-6",
  notice: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18zM12 11v5M12 8h.01",
  warning: "M12 4 2.5 20h19zM12 10v4M12 17h.01",
  critical: "M8 3h8l5 5v8l-5 5H8l-5-5V8zM9 9l6 6M15 9l-6 6",
};

/** @param {keyof typeof ICONS} name */
export function icon(name) {
  const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
  const path = document.createElementNS("http://www.w3.org/2000/svg", "path");
  svg.setAttribute("viewBox", "0 0 24 24");
  svg.setAttribute("class", "icon");
  svg.setAttribute("aria-hidden", "true");
  path.setAttribute("d", ICONS[name]);
  svg.append(path);
  return svg;
}

/**
 * @param {string} title
 * @param {Child | Child[]} tools shown beside the title
 * @param {...(Child | Child[])} content
 */
export function card(title, tools, ...content) {
  return h("section", { class: "card", "aria-label": title }, h("header", {}, h("h2", {}, title), tools), ...content);
}

/**
 * @param {Level | "neutral"} level
 * @param {string} text
 */
export function badge(level, text) {
  return h("span", { class: `badge ${level}` }, text);
}

/**
 * @param {Level} level
 * @param {...Child} content
 */
export function message(level, ...content) {
  const role = level === "ok" || level === "notice" ? "status" : "alert";
  return h("div", { class: `message ${level}`, role }, icon(level), h("div", {}, content));
}

/** @param {unknown} error */
export function failure(error) {
  return message("critical", format.sentence(error instanceof Error ? error.message : String(error)));
}

/** @param {string} text */
export function empty(text) {
  return h("p", { class: "empty" }, text);
}

/**
 * A text of the node, with the parts between backticks set as code.
 * @param {string} text
 */
export function prose(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
}

/**
 * @param {number} part
 * @param {number} whole
 * @param {string} label
 */
export function bar(part, whole, label) {
  return h("progress", { value: part, max: whole || 1, "aria-label": label });
}

/** @param {[string, Child][]} pairs */
export function facts(pairs) {
  return h(
    "dl",
    { class: "facts" },
    pairs.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );
}

/**
 * Buttons of which one is pressed.
 * @template {string} Value
 * @param {string} label
 * @param {[Value, string][]} options
 * @param {Value} current
 * @param {(value: Value) => void} choose
 */
export function choice(label, options, current, choose) {
  const buttons = options.map(([value, text]) =>
    h("button", { type: "button", "aria-pressed": String(value === current), onclick: () => choose(value) }, text),
  );
  return h("div", { class: "choice", role: "group", "aria-label": label }, buttons);
}

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => Child | Child[]} cell
 * @property {string} [class]
 * @property {(row: Row) => number | string} [order] makes the column sortable
 */

/**
 * @typedef {object} Sorting
 * @property {string} title of the column
 * @property {boolean} descending
 * @property {() => void} changed
 */

/**
 * @template Row
 * @param {Column<Row>[]} columns
 * @param {Row[]} rows
 * @param {Sorting} [sorting] changed in place when the user chooses a column
 */
export function table(columns, rows, sorting) {
  const order = columns.find((column) => column.title === sorting?.title)?.order;
  const sign = sorting?.descending ? -1 : 1;
  const sorted = order
    ? rows.toSorted((a, b) => sign * (Number(order(a) > order(b)) - Number(order(a) < order(b))))
    : rows;
  const heads = columns.map(({ title, order: isSortable, class: style }) => {
    if (!sorting || !isSortable) return h("th", { scope: "col", class: style }, title);
    const isCurrent = sorting.title === title;
    const onclick = () => {
      Object.assign(sorting, { title, descending: isCurrent ? !sorting.descending : style === "number" });
      sorting.changed();
    };
    const direction = isCurrent && (sorting.descending ? "descending" : "ascending");
    return h(
      "th",
      { scope: "col", class: style, "aria-sort": direction },
      h("button", { type: "button", onclick }, title),
    );
  });
  const lines = sorted.map((row) =>
    h(
      "tr",
      {},
      columns.map((column) => h("td", { class: column.class }, column.cell(row))),
    ),
  );
  return h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, heads)), h("tbody", {}, lines)));
}

/** @param {number} ms since the Unix epoch */
export function time(ms) {
  const date = new Date(ms);
  return h("time", { datetime: date.toISOString(), title: date.toString() }, format.clock(ms));
}

/**
 * Asks before something is destroyed or replaced.
 * @param {string} title
 * @param {Child} content
 * @param {string} action
 * @param {"danger" | "primary"} [style] of the action's button
 * @returns {Promise<boolean>}
 */
export function confirm(title, content, action, style = "danger") {
  const dialog = h("dialog", { "aria-label": title }, h("h2", {}, title), content);
  const cancel = h("button", { type: "button", autofocus: true, onclick: () => dialog.close() }, "Cancel");
  const accept = h("button", { type: "button", class: style, onclick: () => dialog.close("yes") }, action);
  dialog.append(h("div", { class: "actions" }, cancel, accept));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes");
    });
  });
}
