// Health with reasons and remedies, the main figures, live charts and the latest events.

import { chart } from "../chart.js";
import { h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { card, choice, icon, prose } from "../widgets.js";
import { hitCurve } from "./curve.js";
import { databaseTable } from "./databases.js";
import { eventList } from "./events.js";

/** @import { ChartOptions } from "../chart.js" */

/** @type {Record<Overview["health"], { level: Level, label: string, title: string }>} */
export const HEALTH = {
  healthy: { level: "ok", label: "Healthy", title: "The cluster is healthy" },
  degraded: { level: "warning", label: "Degraded", title: "The cluster serves all keys, but needs attention" },
  unavailable: { level: "critical", label: "Unavailable", title: "Keys are unavailable" },
};

/** @param {number | null} value */
const perSecond = (value) => (value === null ? format.compact(value) : `${format.compact(value)}/s`);

/** @type {ChartOptions[]} */
const CHARTS = [
  {
    title: "Throughput",
    format: perSecond,
    idle: "Collecting samples",
    series: [
      { field: "reads_per_s", label: "Reads", color: "blue", filled: true },
      { field: "writes_per_s", label: "Writes", color: "teal", filled: true },
    ],
  },
  {
    title: "Latency",
    format: format.micros,
    idle: "No request was executed in this period",
    series: [
      { field: "read_p50_us", label: "Read p50", color: "blue", dashed: true },
      { field: "read_p99_us", label: "p99", color: "blue" },
      { field: "write_p50_us", label: "Write p50", color: "teal", dashed: true },
      { field: "write_p99_us", label: "p99", color: "teal" },
    ],
  },
  {
    title: "Errors",
    format: perSecond,
    idle: "Collecting samples",
    series: [
      { field: "failures_per_s", label: "Failed", color: "red", filled: true },
      { field: "refusals_per_s", label: "Refused", color: "amber", filled: true },
    ],
  },
  {
    title: "Hit ratio",
    format: format.percent,
    idle: "No reads in this period",
    max: 1,
    steps: [0.25],
    series: [{ field: "hit_ratio", label: "Hits", color: "blue", filled: true }],
  },
  {
    title: "Memory",
    format: format.bytes,
    idle: "Collecting samples",
    steps: Array.from({ length: 56 }, (_, power) => 2 ** power),
    series: [
      { field: "used_bytes", label: "Used", color: "violet", filled: true },
      { field: "budget_bytes", label: "Budget", color: "grey", dashed: true },
    ],
  },
  {
    title: "Evictions",
    format: perSecond,
    idle: "Collecting samples",
    series: [
      { field: "evictions_per_s", label: "Evicted", color: "amber", filled: true },
      { field: "expirations_per_s", label: "Expired", color: "grey", dashed: true },
    ],
  },
  {
    title: "Clients",
    format: format.compact,
    idle: "Collecting samples",
    steps: Array.from({ length: 21 }, (_, step) => [1, 2, 5][step % 3] * 10 ** Math.floor(step / 3)),
    series: [
      { field: "native_clients", label: "Native", color: "blue" },
      { field: "redis_clients", label: "Redis", color: "violet" },
      { field: "http_clients", label: "HTTP", color: "teal" },
    ],
  },
];

/** @type {[string, string][]} */
const PERIODS = [
  ["1", "1 min"],
  ["5", "5 min"],
  ["15", "15 min"],
  ["60", "1 h"],
];

/** @type {ViewFactory} */
export function overviewView(signal) {
  const [health, figures, periods, events] = [h("div"), h("div", { class: "figures" }), h("div"), h("div")];
  const databases = h("div");
  const charts = CHARTS.map((options) => chart(options, signal));
  const curve = hitCurve(signal);
  let minutes = "5";
  /** @type {Overview | undefined} */
  let current;

  function render() {
    patch(
      periods,
      choice("Period", PERIODS, minutes, (period) => (location.hash = href("overview", { minutes: period }))),
    );
    if (!current) return;
    patch(health, healthPanel(current));
    patch(figures, figureTiles(current));
    patch(databases, databaseTable(current));
    patch(events, eventList(current, current.events.slice(0, 5)));
    curve.draw(current);
    // A short history fills the charts, down to one minute.
    const known = current.taken_ms - (current.samples[0]?.at_ms ?? current.taken_ms);
    const from = current.taken_ms - Math.min(Number(minutes) * 60_000, Math.max(known, 60_000));
    const first = current.samples.findLastIndex((sample) => sample.at_ms <= from);
    for (const { draw } of charts) draw(current.samples.slice(Math.max(first, 0)), from, current.taken_ms);
  }

  return {
    element: h(
      "div",
      { class: "stack" },
      health,
      figures,
      h("div", { class: "toolbar" }, h("h2", {}, "Metrics"), periods),
      h(
        "div",
        { class: "charts" },
        [...charts, curve].map(({ element }) => element),
      ),
      databases,
      card("Recent events", h("a", { href: href("events") }, "All events"), events),
    ),
    navigate(parameters) {
      minutes = PERIODS.find(([period]) => period === parameters.get("minutes"))?.[0] ?? "5";
      render();
    },
    update(overview) {
      current = overview;
      render();
    },
  };
}

/**
 * How the shards are kept while all is well. A single copy is not called replicated.
 * @param {Overview["shards"]} shards
 */
function redundancy(shards) {
  return shards.some((shard) => shard.replicas.filter((replica) => replica.move !== "in").length > 1)
    ? { note: "fully replicated", sentence: "every shard is fully replicated" }
    : { note: "one copy each", sentence: "every shard has its one copy" };
}

/** @param {Overview} overview */
function healthPanel({ health, findings, shards, durability }) {
  const { level } = HEALTH[health];
  // A cache may have lost keys although every shard serves.
  const isHurtCache = durability === "cache" && health === "degraded";
  const title = isHurtCache ? "The cache serves requests, but needs attention" : HEALTH[health].title;
  const items = findings.map((finding) =>
    h(
      "li",
      { class: finding.level },
      icon(finding.level),
      h(
        "div",
        {},
        h("strong", {}, format.capital(finding.summary)),
        finding.details.map((line) => h("p", { class: "muted" }, format.capital(line))),
      ),
      h("p", {}, finding.remedy !== null && prose(format.sentence(finding.remedy))),
    ),
  );
  return h(
    "section",
    { class: `health ${level}`, "aria-label": "Health" },
    h(
      "header",
      {},
      icon(level),
      h("h2", {}, title),
      findings.length === 0 &&
        h("span", { class: "muted" }, `Every node responds, and ${redundancy(shards).sentence}.`),
    ),
    findings.length > 0 && h("ul", {}, items),
  );
}

/** @param {Overview} overview */
function figureTiles(overview) {
  const { nodes, shards, samples, durability, backup, budget_bytes: budget } = overview;
  const sum = (/** @type {"records" | "used_bytes"} */ field) =>
    shards.reduce((total, shard) => total + (shard[field] ?? 0), 0);
  const inState = (/** @type {ShardState} */ state) => shards.filter((shard) => shard.state === state).length;
  const silent = nodes.filter((node) => node.state === "down" || node.state === "unreachable").length;
  const [lost, weak, moving] = [inState("unavailable"), inState("under_replicated"), inState("moving")];
  const last = samples.at(-1);
  const rate = last?.reads_per_s == null ? null : last.reads_per_s + (last.writes_per_s ?? 0);
  const cores = nodes.reduce((total, node) => total + node.cores, 0);
  const shardNote = weak
    ? `${format.count(weak)} under-replicated`
    : moving
      ? `${format.count(moving)} moving`
      : redundancy(shards).note;
  const backupNote = backup?.last_good ? `backup ${format.duration(backup.last_good.age_ms)} ago` : "no backup yet";
  const syncNote = durability === "sync" ? "writes are on disk" : "not all writes on disk";
  const durabilityNote = durability === "cache" ? "a failure may lose entries" : backup ? backupNote : syncNote;
  return [
    tile(
      "Nodes up",
      `${nodes.length - silent} / ${nodes.length}`,
      silent ? `${silent} not responding` : format.plural(cores, "core"),
      {
        level: silent ? "warning" : undefined,
        view: "nodes",
      },
    ),
    tile(
      "Shards available",
      `${format.count(shards.length - lost)} / ${format.count(shards.length)}`,
      lost ? `${format.count(lost)} unavailable` : shardNote,
      {
        level: lost ? "critical" : weak ? "warning" : undefined,
        view: "shards",
      },
    ),
    tile("Operations", format.compact(rate), "per second"),
    hitRatioTile(overview),
    tile("Keys", format.compact(sum("records")), `in ${format.plural(shards.length, "shard")}`, { view: "keys" }),
    tile(
      "Memory",
      format.bytes(sum("used_bytes")),
      `${format.percent(sum("used_bytes") / (budget || 1))} of ${format.bytes(budget)}`,
    ),
    tile("Durability", format.capital(durability), durabilityNote),
  ];
}

/**
 * The hit ratio of the present reads, or without any, of all.
 * @param {Overview} overview
 */
function hitRatioTile({ samples, databases, failure_misses: failureMisses }) {
  const hits = databases.reduce((total, database) => total + database.hits, 0);
  const reads = databases.reduce((total, database) => total + database.misses, hits + failureMisses);
  const [present, overall] = [samples.at(-1)?.hit_ratio, reads > 0 ? hits / reads : null];
  if (present != null) return tile("Hit ratio", format.percent(present), `${format.percent(overall)} of all reads`);
  return tile(
    "Hit ratio",
    format.percent(overall),
    reads > 0 ? `of all reads (${format.compact(reads)})` : "no reads yet",
  );
}

/**
 * @param {string} label
 * @param {string} value
 * @param {string} note
 * @param {{ level?: Level, view?: string }} [options]
 */
function tile(label, value, note, { level, view } = {}) {
  return h(
    view ? "a" : "div",
    { href: view && href(view) },
    h("span", {}, label),
    h("b", {}, value),
    h("small", { class: level }, note),
  );
}
