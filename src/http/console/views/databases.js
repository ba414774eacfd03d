// The numbered databases that are set or used, with their settings and figures.

import * as format from "../format.js";
import { bar, card, table } from "../widgets.js";

/** @type {import("../widgets.js").Column<Database>[]} */
const COLUMNS = [
  { title: "Database", cell: ({ database }) => String(database) },
  { title: "Placement", cell: ({ shard }) => (shard === null ? "Sharded" : `Unsharded, in shard ${shard}`) },
  { title: "Policy", cell: ({ policy }) => policy },
  { title: "Reads", cell: ({ reads }) => reads },
  { title: "Keys", class: "number", cell: ({ keys }) => format.count(keys) },
  {
    title: "Memory",
    class: "number",
    cell: ({ used_bytes: used, quota_bytes: quota }) =>
      quota === null
        ? format.bytes(used)
        : [`${format.bytes(used)} of ${format.bytes(quota)}`, bar(used, quota, "Quota used")],
  },
  { title: "Hits", class: "number", cell: ({ hits }) => format.count(hits) },
  { title: "Misses", class: "number", cell: ({ misses }) => format.count(misses) },
  { title: "Evicted", class: "number", cell: ({ evictions }) => format.count(evictions) },
];

/** @param {Overview} overview */
export function databaseTable({ databases }) {
  return card("Databases", null, table(COLUMNS, databases));
}
