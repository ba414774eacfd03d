// The hottest and largest keys, and slow requests with where their time went.

import * as api from "../api.js";
import { escape } from "../bytes.js";
import { h, href, patch, poll } from "../dom.js";
import * as format from "../format.js";
import { badge, bar, card, empty, failure, message, table, time } from "../widgets.js";

/** @import { Column } from "../widgets.js" */

const REFRESH_MS = 3000;
const MAX_KEYS = 10;
const MAX_SLOW = 100;

/** @type {Phase[]} */
const PHASES = ["queue", "journal", "quorum", "apply", "forward"];

/** @type {Column<SampledKey>} */
export const KEY = {
  title: "Key",
  class: "mono fill",
  cell(row) {
    const key = api.bytesOf(row, "key");
    if (!key) return null;
    // The node keeps only the start of a long key, which still finds it as a prefix.
    const isCut = key.length < row.key_bytes;
    return h(
      "a",
      { href: href("keys", { database: row.database || null, [isCut ? "prefix" : "key"]: escape(key) }) },
      escape(key),
      isCut && "…",
    );
  },
};

/** @type {Column<SampledKey>} */
const SHARD = { title: "Shard", class: "number", cell: (row) => row.shard };

/** @type {Column<SampledKey>} */
const DATABASE = { title: "Database", class: "number", cell: (row) => row.database };

/** @type {ViewFactory} */
export function diagnosticsView(signal, identity) {
  if (!identity.admin)
    return {
      element: message(
        "notice",
        "Hot keys and slow requests show keys of every prefix, so only administrators see them.",
      ),
    };
  const [notice, keys, slow] = [h("div"), h("div", { class: "pair" }), h("div")];
  const sorting = { title: "Time", descending: true, changed: render };
  /** @type {Diagnostics | undefined} */
  let current;

  function render() {
    if (!current) return;
    patch(keys, hotKeys(current.hot.slice(0, MAX_KEYS)), largeKeys(current.large.slice(0, MAX_KEYS)));
    const legend = PHASES.map((phase) => h("span", {}, h("i", { class: `phase ${phase}` }), format.capital(phase)));
    const requests = current.slow.length
      ? table(SLOW, current.slow.slice(0, MAX_SLOW), sorting)
      : empty("No request has been slow.");
    patch(slow, card("Slow requests", h("div", { class: "legend" }, legend), requests));
    // The content security policy forbids style attributes, but not the style object.
    for (const part of slow.querySelectorAll("i")) part.style.flexGrow = part.dataset.us ?? "";
  }

  poll(REFRESH_MS, signal, async () => {
    try {
      current = await api.diagnostics(signal);
      const silent = current.unreachable.map(({ node }) => `node ${node}`).join(", ");
      patch(notice, silent !== "" && message("warning", `These lists lack what ${silent} would report.`));
      render();
    } catch (error) {
      patch(notice, failure(error));
    }
  });
  return { element: h("div", { class: "stack" }, notice, keys, slow) };
}

/** @param {Diagnostics["hot"]} rows */
function hotKeys(rows) {
  const rate = (/** @type {(typeof rows)[number]} */ row) => row.reads_per_s + row.writes_per_s;
  const top = Math.max(...rows.map(rate));
  /** @type {Column<(typeof rows)[number]>[]} */
  const columns = [
    KEY,
    DATABASE,
    SHARD,
    { title: "Reads/s", class: "number", cell: (row) => format.compact(row.reads_per_s) },
    { title: "Writes/s", class: "number", cell: (row) => format.compact(row.writes_per_s) },
    { title: "Load", class: "number", cell: (row) => bar(rate(row), top, "Rate against the hottest key") },
  ];
  return card(
    "Hot keys",
    h("small", { class: "muted" }, "Sampled"),
    rows.length ? table(columns, rows) : empty("No key is busy."),
  );
}

/** @param {Diagnostics["large"]} rows */
function largeKeys(rows) {
  const top = Math.max(...rows.map((row) => row.value_bytes));
  /** @type {Column<(typeof rows)[number]>[]} */
  const columns = [
    KEY,
    DATABASE,
    SHARD,
    {
      title: "Size",
      class: "number",
      cell: (row) => [format.bytes(row.value_bytes), bar(row.value_bytes, top, "Size against the largest value")],
    },
  ];
  return card(
    "Largest values",
    h("small", { class: "muted" }, "Sampled"),
    rows.length ? table(columns, rows) : empty("No value has been sampled."),
  );
}

/** @type {Column<SlowRequest>[]} */
const SLOW = [
  { title: "Time", class: "muted", cell: (row) => time(row.time_ms), order: (row) => row.time_ms },
  {
    title: "Operation",
    order: (row) => row.command ?? row.operation,
    cell: (row) => [
      row.command ?? row.operation,
      row.script && h("small", { class: "tag", title: `Script ${row.script}` }, row.script.slice(0, 8)),
      row.requests > 1 && h("small", { class: "tag", title: "Requests that shared this wait" }, `× ${row.requests}`),
      " ",
      row.failure && badge("critical", row.failure),
    ],
  },
  KEY,
  DATABASE,
  { title: "Client", cell: (row) => row.client ?? format.count(null) },
  { title: "Node", class: "number", cell: (row) => row.node, order: (row) => row.node },
  SHARD,
  { title: "Duration", class: "number", cell: (row) => format.micros(row.total_us), order: (row) => row.total_us },
  { title: "Where the time went", cell: phases },
  { title: "Longest", cell: longest },
];

/** @param {SlowRequest} row */
function phases(row) {
  const label = PHASES.map((phase) => `${phase} ${format.micros(row[`${phase}_us`])}`).join(", ");
  const parts = PHASES.map((phase) => h("i", { class: `phase ${phase}`, "data-us": row[`${phase}_us`] }));
  return h("div", { class: "phases", role: "img", title: label, "aria-label": label }, parts);
}

/** @param {SlowRequest} row */
function longest(row) {
  const phase = PHASES.reduce((a, b) => (row[`${b}_us`] > row[`${a}_us`] ? b : a));
  return `${format.capital(phase)}, ${format.micros(row[`${phase}_us`])}`;
}
