// A sortable table of the nodes.

import { h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { badge, bar, card, empty, prose, table } from "../widgets.js";

/** @import { Column } from "../widgets.js" */

/** @type {Record<ClusterNode["state"], Level>} */
export const NODE_LEVELS = {
  down: "critical",
  unreachable: "warning",
  leaving: "notice",
  draining: "notice",
  up: "ok",
};

/**
 * @param {string} title
 * @param {"leads" | "replicas" | "lag" | "operations_per_s" | "disk_available_bytes" | "uptime_ms"} field
 * @param {(value: number | null) => string} [show]
 * @returns {Column<ClusterNode>}
 */
function figure(title, field, show = format.count) {
  return { title, class: "number", cell: (node) => show(node[field]), order: (node) => node[field] ?? -1 };
}

/**
 * @param {string} main
 * @param {string} detail
 */
function stacked(main, detail) {
  return [main, h("small", { class: "below" }, detail)];
}

/** @param {ClusterNode} node */
function clientCount({ clients }) {
  return clients && clients.native + clients.redis + clients.http;
}

/**
 * @param {Overview} overview
 * @returns {Column<ClusterNode>[]}
 */
function columns({ controller, nodes }) {
  /** @type {Column<ClusterNode>[]} */
  const zone = [{ title: "Zone", cell: (node) => node.zone, order: (node) => node.zone }];
  return [
    {
      title: "Node",
      order: (node) => Number(node.id),
      cell: (node) => [
        h("a", { href: href("shards", { node: node.id }) }, `Node ${node.id}`),
        controller?.leader === node.id && h("small", { class: "tag", title: "Leads the controller" }, "controller"),
      ],
    },
    {
      title: "State",
      order: (node) => 2 * Object.keys(NODE_LEVELS).indexOf(node.state) - Math.sign(node.warnings.length),
      cell: (node) =>
        [
          badge(NODE_LEVELS[node.state], format.capital(node.state)),
          node.warnings.map((warning) => h("p", { class: "note warning" }, prose(format.sentence(warning)))),
        ].flat(),
    },
    { title: "Address", class: "mono", cell: (node) => node.addr, order: (node) => node.addr },
    ...(nodes.some((node) => node.zone) ? zone : []),
    { title: "Version", cell: (node) => node.version ?? format.count(null), order: (node) => node.version ?? "" },
    figure("Uptime", "uptime_ms", (ms) => (ms === null ? format.count(null) : format.duration(ms))),
    {
      title: "CPU",
      class: "number",
      order: ({ cpu, cores }) => (cpu === null ? -1 : cpu / cores),
      cell: ({ cpu, cores }) =>
        stacked(
          format.percent(cpu === null ? null : Math.round((100 * cpu) / cores) / 100),
          `of ${format.plural(cores, "core")}`,
        ),
    },
    {
      title: "Memory",
      class: "number",
      order: (node) => node.used_bytes ?? -1,
      cell: ({ used_bytes: used, budget_bytes: budget }) =>
        used === null || budget === null
          ? format.bytes(null)
          : [
              format.bytes(used),
              bar(used, budget, "Memory used"),
              h("small", { class: "below" }, `of ${format.bytes(budget)}`),
            ],
    },
    figure("Disk free", "disk_available_bytes", format.bytes),
    figure("Leads", "leads"),
    figure("Replicas", "replicas"),
    figure("Max lag", "lag"),
    {
      title: "Clients",
      class: "number",
      order: (node) => clientCount(node) ?? -1,
      cell: (node) => {
        const { native, redis, http } = node.clients ?? {};
        const title = node.clients && `${native} native, ${redis} Redis, ${http} HTTP`;
        return h("span", { title }, format.count(clientCount(node)));
      },
    },
    figure("Ops/s", "operations_per_s"),
  ];
}

/** @type {ViewFactory} */
export function nodesView() {
  const content = h("div", { class: "nodes" });
  const filter = h("input", {
    type: "search",
    placeholder: "Id, address, zone or state",
    "aria-label": "Filter nodes",
    oninput: render,
  });
  const sorting = { title: "State", descending: false, changed: render };
  /** @type {Overview | undefined} */
  let current;

  function render() {
    if (!current) return;
    const wanted = filter.value.trim().toLowerCase();
    const nodes = current.nodes.filter((node) =>
      `node ${node.id} ${node.addr} ${node.zone} ${node.state}`.toLowerCase().includes(wanted),
    );
    patch(content, nodes.length ? table(columns(current), nodes, sorting) : empty("No node matches the filter."));
  }

  return {
    element: card("Members", filter, content),
    update(overview) {
      current = overview;
      render();
    },
  };
}
