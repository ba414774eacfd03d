// One database: its settings, its largest queues with their length over time, consumer groups, and waiting clients.

import * as api from "../api.js";
import { escape, preview } from "../bytes.js";
import { chart } from "../chart.js";
import { h, href, patch, poll } from "../dom.js";
import * as format from "../format.js";
import { card, empty, facts, failure, message, prose, table } from "../widgets.js";
import { TYPE_NAMES } from "./collection.js";
import { databaseTable, leader, memory, placement } from "./databases.js";
import { KEY } from "./diagnostics.js";

/** @import { Column } from "../widgets.js" */
/** @typedef {{ at_ms: number } & Record<string, number>} Lengths */

const REFRESH_MS = 2000;
const HISTORY_MS = 3_600_000;
const SHORTEST_SPAN_MS = 60_000;
const MAX_ROWS = 20;
/** While fewer queues of a type are listed, the nodes have left none out. */
const COMPLETE_BELOW = 16;
const MAX_LABEL = 32;
const COLORS = /** @type {const} */ (["blue", "teal", "violet", "amber", "red"]);

/** The lengths of each database's queues, from when its page was first opened. @type {Map<number, Lengths[]>} */
const histories = new Map();

/** @type {ViewFactory} */
export function databaseView(signal, identity) {
  const [summary, details] = [h("div", { class: "stack" }), h("div")];
  /** @type {number | null} */
  let database = null;
  /** @type {Overview | undefined} */
  let overview;
  let page = new AbortController();

  function render() {
    if (overview) patch(summary, database === null ? databaseTable(overview) : settings(overview, database));
  }

  return {
    element: h("div", { class: "stack" }, summary, details),
    navigate(parameters) {
      const number = parameters.get("database") ?? "";
      database = /^(\d|1[0-5])$/.test(number) ? Number(number) : null;
      page.abort();
      page = new AbortController();
      if (database === null) details.replaceChildren();
      else if (identity.admin) details.replaceChildren(activity(database, AbortSignal.any([signal, page.signal])));
      else
        details.replaceChildren(
          message("notice", "Queues and clients show keys of every prefix, so only administrators see them."),
        );
      render();
    },
    update(next) {
      overview = next;
      render();
    },
  };
}

/**
 * @param {Overview} overview
 * @param {number} number
 */
function settings({ databases, findings }, number) {
  const found = databases.find(({ database }) => database === number);
  const links = h(
    "div",
    { class: "actions" },
    h("a", { href: href("keys", { database: number || null }) }, "Browse keys"),
    h("a", { href: href("databases") }, "All databases"),
  );
  const figures = found
    ? facts([
        ["Placement", placement(found)],
        ["Leader", leader(found)],
        ["Policy", found.policy],
        ["Ordered", found.ordered ? "yes" : "no"],
        ["Keys", format.count(found.keys)],
        ["Memory", h("span", {}, memory(found))],
      ])
    : empty("It has no settings and no keys.");
  const own = findings.filter(({ summary }) => summary.startsWith(`database ${number} `));
  return [
    ...own.map(({ level, summary, remedy }) =>
      message(level, format.sentence(summary), " ", ...prose(format.sentence(remedy ?? ""))),
    ),
    card(`Database ${number}`, links, figures),
  ];
}

/**
 * The parts that are sampled from the nodes, until `signal` is aborted.
 * @param {number} database
 * @param {AbortSignal} signal
 */
function activity(database, signal) {
  const [notice, plot, tables] = [h("div"), h("div"), h("div", { class: "stack" })];
  const draw = lengthChart(plot, signal);
  poll(REFRESH_MS, signal, async () => {
    try {
      const { queues, groups, blocked, subscribed, unreachable } = await api.diagnostics(signal, database);
      if (signal.aborted) return;
      const silent = unreachable.map(({ node }) => `node ${node}`).join(", ");
      patch(notice, silent !== "" && message("warning", `These lists lack what ${silent} would report.`));
      const history = record(database, queues, unreachable.length === 0);
      draw(history);
      patch(
        tables,
        list("Largest queues", queueColumns(history), queues, "No list, sorted set or stream has been found."),
        list("Consumer groups", GROUPS, groups, "None of these streams has a group."),
        h(
          "div",
          { class: "pair" },
          list("Blocked clients", BLOCKED, blocked, "No client waits for a key."),
          list("Subscribers", SUBSCRIBED, subscribed, "No client subscribes."),
        ),
      );
    } catch (error) {
      if (!signal.aborted) patch(notice, failure(error));
    }
  });
  return h("div", { class: "stack" }, notice, plot, tables);
}

/**
 * A queue's field in the samples: the first letter of its type, and its key. No key can be taken for `at_ms`.
 * @param {LargeKey} queue
 */
function fieldOf(queue) {
  return `${queue.type[0]}${escape(api.bytesOf(queue, "key") ?? new Uint8Array())}`;
}

/**
 * Adds a sample to a database's history. A queue that was drained has no key, so it goes on at 0. One that may only
 * be missing from the list gets a gap.
 * @param {number} database
 * @param {LargeKey[]} queues
 * @param {boolean} hasAllNodes
 */
function record(database, queues, hasAllNodes) {
  const now = Date.now();
  const history = (histories.get(database) ?? []).filter(({ at_ms: at }) => at >= now - HISTORY_MS);
  const drawn = longest(history);
  const isComplete = (/** @type {string} */ field) =>
    hasAllNodes && queues.filter(({ type }) => type[0] === field[0]).length < COMPLETE_BELOW;
  const drained = drawn.filter(isComplete).map((field) => [field, 0]);
  const lengths = queues
    .filter((queue, place) => place < MAX_ROWS || drawn.includes(fieldOf(queue)))
    .map((queue) => [fieldOf(queue), queue.length]);
  history.push({ ...Object.fromEntries([...drained, ...lengths]), at_ms: now });
  histories.set(database, history);
  return history;
}

/**
 * The fields of the queues that have been the longest, one for each colour, by name.
 * @param {Lengths[]} history
 */
function longest(history) {
  /** @type {Map<string, number>} */
  const peaks = new Map();
  for (const [field, length] of history.flatMap(Object.entries)) {
    if (field !== "at_ms") peaks.set(field, Math.max(length, peaks.get(field) ?? 0));
  }
  const first = [...peaks].sort((a, b) => b[1] - a[1]).slice(0, COLORS.length);
  return first.map(([field]) => field).sort();
}

/**
 * Draws histories into `parent`. The chart is made anew when other queues are the longest.
 * @param {HTMLElement} parent
 * @param {AbortSignal} signal
 */
function lengthChart(parent, signal) {
  /** @type {{ fields: string, drawn: ReturnType<typeof chart>, end: AbortController } | undefined} */
  let shown;
  return (/** @type {Lengths[]} */ history) => {
    const fields = longest(history);
    if (shown?.fields !== JSON.stringify(fields)) {
      shown?.end.abort();
      const label = (/** @type {string} */ field) => field.slice(1, MAX_LABEL) + (field.length > MAX_LABEL ? "…" : "");
      const series = fields.map((field, place) => ({ field, label: label(field), color: COLORS[place] }));
      const end = new AbortController();
      const options = { title: "Length", series, format: format.compact, idle: "There is no queue." };
      shown = { fields: JSON.stringify(fields), drawn: chart(options, AbortSignal.any([signal, end.signal])), end };
      parent.replaceChildren(shown.drawn.element);
    }
    const now = history[history.length - 1].at_ms;
    shown.drawn.draw(history, Math.min(history[0].at_ms, now - SHORTEST_SPAN_MS), now);
  };
}

/**
 * @template Row
 * @param {string} title
 * @param {Column<Row>[]} columns
 * @param {Row[]} rows
 * @param {string} none
 */
function list(title, columns, rows, none) {
  return card(title, null, rows.length ? table(columns, rows.slice(0, MAX_ROWS)) : empty(none));
}

/**
 * @param {Lengths[]} history
 * @returns {Column<LargeKey>[]}
 */
function queueColumns(history) {
  const now = history[history.length - 1];
  const minute = history.filter(({ at_ms: at }) => at >= now.at_ms - SHORTEST_SPAN_MS);
  const growth = (/** @type {LargeKey} */ queue) => {
    const field = fieldOf(queue);
    const first = minute.find((sample) => field in sample);
    if (!first || first === now) return format.count(null);
    const rate = ((now[field] - first[field]) * 1000) / (now.at_ms - first.at_ms);
    return (rate > 0 ? "+" : "") + format.compact(rate);
  };
  return [
    KEY,
    { title: "Type", cell: ({ type }) => type !== "string" && TYPE_NAMES[type] },
    { title: "Length", class: "number", cell: (queue) => format.count(queue.length) },
    { title: "Growth/s", class: "number", cell: growth },
    { title: "Size", class: "number", cell: (queue) => format.bytes(queue.value_bytes) },
  ];
}

/**
 * @param {object} row
 * @param {string} field
 */
function name(row, field) {
  return preview(api.bytesOf(row, field) ?? new Uint8Array(), 256);
}

/** @type {Column<Diagnostics["groups"][number]>[]} */
const GROUPS = [
  { ...KEY, title: "Stream" },
  { title: "Group", class: "mono", cell: (row) => name(row, "group") },
  { title: "Consumers", class: "number", cell: (row) => format.count(row.consumers) },
  { title: "Lag", class: "number", cell: (row) => format.count(row.lag) },
  { title: "Pending", class: "number", cell: (row) => format.count(row.pending) },
];

/** @type {Column<Diagnostics["blocked"][number]>[]} */
const BLOCKED = [
  KEY,
  { title: "Clients", class: "number", cell: (row) => format.count(row.clients) },
  { title: "Longest wait", class: "number", cell: (row) => format.duration(row.longest_ms) },
];

/** @type {Column<Diagnostics["subscribed"][number]>[]} */
const SUBSCRIBED = [
  { title: "Name", class: "mono fill", cell: (row) => name(row, "channel") },
  { title: "Kind", cell: (row) => (row.pattern ? "Pattern" : "Channel") },
  { title: "Clients", class: "number", cell: (row) => format.count(row.clients) },
];
