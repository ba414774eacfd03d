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
 * @param {"cores" | "leads" | "replicas" | "lag" | "connections" | "operations_per_s"} field
 * @returns {Column<ClusterNode>}
 */
function figure(title, field) {
  return { title, class: "number", cell: (node) => format.count(node[field]), order: (node) => node[field] ?? -1 };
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
    figure("Cores", "cores"),
    figure("Leads", "leads"),
    figure("Replicas", "replicas"),
    figure("Max lag", "lag"),
    figure("Connections", "connections"),
    figure("Operations/s", "operations_per_s"),
    {
      title: "Memory",
      class: "number",
      order: (node) => node.used_bytes ?? -1,
      cell: ({ used_bytes: used, budget_bytes: budget }) =>
        used === null || budget === null
          ? format.bytes(null)
          : [`${format.bytes(used)} of ${format.bytes(budget)}`, bar(used, budget, "Memory used")],
    },
  ];
}

/** @type {ViewFactory} */
export function nodesView() {
  const content = h("div");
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
