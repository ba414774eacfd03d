// A live feed of the changes under a prefix.

import * as api from "../api.js";
import { escape, prefixOfPattern, preview, unescape } from "../bytes.js";
import { coalesce, h, patch } from "../dom.js";
import * as format from "../format.js";
import { prefixes } from "../grants.js";
import { badge, card, empty, failure, message, prose, table, time } from "../widgets.js";
import { prefixForm, scopeHref } from "./prefix.js";

/** @import { Column } from "../widgets.js" */
/** @typedef {{ atMs: number, database: number, event: string, key: Bytes | null, value: Bytes, size: number | null, version: string, shard: number }} Row */

const MAX_ROWS = 200;

/** Bytes of a value that are kept. */
const PREVIEW = 160;

/** @type {Record<string, Level>} */
const LEVELS = { put: "notice", create: "notice", delete: "critical", missed: "warning" };

/** @type {Column<Row>[]} */
const COLUMNS = [
  { title: "Received", class: "muted", cell: (row) => time(row.atMs) },
  { title: "Event", cell: (row) => badge(LEVELS[row.event] ?? "neutral", row.event) },
  {
    title: "Key",
    class: "mono fill",
    cell: ({ database, key }) =>
      key
        ? h("a", { href: scopeHref("keys", { database }, escape(key)) }, preview(key, PREVIEW))
        : "Changes to this shard were missed",
  },
  {
    title: "Value",
    class: "mono fill",
    cell: (row) => (row.event === "create" ? h("small", { class: "tag" }, "collection") : preview(row.value, PREVIEW)),
  },
  { title: "Size", class: "number", cell: (row) => format.bytes(row.size) },
  { title: "Version", class: "number", cell: (row) => row.version },
  { title: "Shard", class: "number", cell: (row) => row.shard },
];

/** @type {ViewFactory} */
export function watchView(signal, identity) {
  const pause = h("input", { type: "checkbox", onchange: render });
  const form = prefixForm(
    { view: "watch", identity, signal, action: "Watch", again: start },
    h("label", { class: "check" }, pause, "Pause"),
  );
  const feed = h("div");
  const renderSoon = coalesce(250, render);
  /** Oldest first. @type {Row[]} */
  let rows = [];
  /** What is displayed; it stands still during a pause. @type {Row[]} */
  let shown = [];
  let [database, prefix, match, total, state] = [0, "", "", 0, "Connecting"];
  /** @type {unknown} */
  let error;
  let watching = new AbortController();

  /** @param {Omit<Row, "atMs" | "database">} row */
  function add(row) {
    rows.push({ ...row, database, atMs: Date.now() });
    if (rows.length > MAX_ROWS) rows.shift();
    renderSoon();
  }

  /**
   * @param {string} next
   * @param {unknown} [reason]
   */
  function enter(next, reason) {
    [state, error] = [next, reason];
    render();
  }

  function start() {
    watching.abort();
    watching = new AbortController();
    [rows, shown, total] = [[], [], 0];
    if (!mayWatch()) return enter("Stopped");
    enter("Connecting");
    api.watch(database, unescape(prefix), AbortSignal.any([signal, watching.signal]), {
      started: () => enter("Live"),
      failed: (reason, isFinal) => enter(isFinal ? "Stopped" : "Reconnecting", reason),
      missed: (shard) => add({ event: "missed", key: null, value: new Uint8Array(), size: null, version: "", shard }),
      changed({ event, key, value, version, shard }) {
        total += 1;
        const size = event === "put" ? (value?.length ?? null) : null;
        add({ event, key, version, shard, size, value: value?.slice(0, PREVIEW + 4) ?? new Uint8Array() });
      },
    });
  }

  function mayWatch() {
    return prefixes(identity, "watch", database).length > 0;
  }

  function hint() {
    if (!mayWatch())
      return prose(`Watching needs the permission \`watch\`, which your roles do not give in database ${database}.`);
    if (!match || match === `${prefix}*`) return null;
    const keys = prefix ? ["all keys that begin with ", h("code", {}, prefix)] : ["all keys"];
    return ["A watch takes a prefix and no pattern, so it shows the changes of ", ...keys, "."];
  }

  function render() {
    if (!pause.checked) shown = rows.toReversed();
    const title =
      format.plural(total, "change") + (total > MAX_ROWS ? `, of which the last ${MAX_ROWS} are shown` : "");
    const status =
      state === "Live" && !pause.checked ? badge("ok", state) : badge("neutral", state === "Live" ? "Paused" : state);
    const note = hint();
    const waiting = state === "Live" && empty("Writes, deletions, evictions and expiries appear here as they happen.");
    patch(
      feed,
      card(
        title,
        status,
        h("div", {}, note && message("notice", ...note), Boolean(error) && failure(error)),
        shown.length ? table(COLUMNS, shown) : waiting,
      ),
    );
  }

  return {
    element: h("div", { class: "stack" }, form.element, feed),
    navigate(parameters) {
      ({ database, prefix, match } = form.take(parameters));
      if (match) prefix = prefixOfPattern(match);
      form.count();
      start();
    },
  };
}
