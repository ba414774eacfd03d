// The numbered databases that are set or used, with their settings and figures.

import { h, href } from "../dom.js";
import * as format from "../format.js";
import { bar, card, table } from "../widgets.js";

/** @type {import("../widgets.js").Column<Database>[]} */
const COLUMNS = [
  {
    title: "Database",
    cell: ({ database }) =>
      h("a", { href: href("databases", { database }), "aria-label": `Database ${database}` }, database),
  },
  { title: "Placement", cell: placement },
  { title: "Leader", cell: leader },
  { title: "Policy", cell: ({ policy }) => policy },
  { title: "Reads", cell: ({ reads }) => reads },
  { title: "Keys", class: "number", cell: ({ keys }) => format.count(keys) },
  { title: "Memory", class: "number", cell: memory },
  { title: "Hits", class: "number", cell: ({ hits }) => format.count(hits) },
  { title: "Misses", class: "number", cell: ({ misses }) => format.count(misses) },
  { title: "Evicted", class: "number", cell: ({ evictions }) => format.count(evictions) },
  { title: "Lease", cell: leaseText },
  { title: "Ordered", cell: ({ ordered }) => (ordered ? "yes" : "no") },
];

/** @param {Database} database */
function leaseText({ lease, leased }) {
  const inForce = leased ? "on" : "off";
  if (lease === inForce) return inForce;
  return lease === "default" ? `${inForce} (default)` : `${inForce} (set to ${lease})`;
}

/** @param {Database} database */
export function placement({ shard }) {
  return shard === null ? "Sharded" : `Unsharded, in shard ${shard}`;
}

/** @param {Database} database */
export function leader(database) {
  return database.leader === null ? format.count(null) : `Node ${database.leader}`;
}

/** @param {Database} database */
export function memory({ used_bytes: used, quota_bytes: quota }) {
  return quota === null
    ? [format.bytes(used)]
    : [`${format.bytes(used)} of ${format.bytes(quota)}`, bar(used, quota, "Quota used")];
}

/** @param {Overview} overview */
export function databaseTable({ databases }) {
  return card("Databases", null, table(COLUMNS, databases));
}
