// The shard map: one cell for each shard, one tile for each node with a cell for each replica, and the details of a selection.
//
// A matrix of nodes by shards would be almost empty in a large cluster. Here the area grows only with the number of replicas.

import { h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { badge, bar, card, empty, facts, table } from "../widgets.js";
import { NODE_LEVELS } from "./nodes.js";

/** @type {Record<ShardState, { label: string, level: Level }>} Worst first. */
const STATES = {
  unavailable: { label: "Unavailable", level: "critical" },
  under_replicated: { label: "Under-replicated", level: "warning" },
  electing: { label: "Changing leader", level: "notice" },
  moving: { label: "Moving", level: "notice" },
  healthy: { label: "Healthy", level: "ok" },
};

/** @type {Record<Role, string>} */
const ROLES = {
  leader: "Leader",
  follower: "Follower",
  behind: "Lagging",
  learner: "Learner",
  planned: "Planned",
  failed: "Failed",
  unreachable: "Unreachable",
  down: "Down",
};

/** Up to this many shards, cells are large enough for their numbers. */
const MAX_NUMBERED = 128;
const MAX_LISTED = 12;

/** @typedef {{ shard?: Shard, node?: ClusterNode }} Selection */

/** @type {ViewFactory} */
export function shardsView() {
  const element = h("div", { class: "map" });
  const sorting = { title: "Shard", descending: false, changed: render };
  let parameters = new URLSearchParams();
  /** @type {Overview | undefined} */
  let current;

  function render() {
    if (!current) return;
    const shard = current.shards.find(({ id }) => String(id) === parameters.get("shard"));
    const node = current.nodes.find(({ id }) => id === parameters.get("node"));
    const details = shard ? shardDetails(shard) : node ? nodeDetails(current, node) : attention(current);
    element.classList.toggle("dense", current.shards.length > MAX_NUMBERED);
    patch(
      element,
      h(
        "div",
        { class: "stack" },
        shardGrid(current, { shard, node }),
        nodeTiles(current, { shard, node }),
        shardTable(current, sorting),
      ),
      h("aside", {}, details),
    );
  }

  element.addEventListener("click", ({ target }) => {
    const shard = target instanceof HTMLElement ? target.dataset.shard : undefined;
    if (shard) select(shard === parameters.get("shard") ? null : Number(shard));
  });

  return {
    element,
    navigate(next) {
      parameters = next;
      render();
    },
    update(overview) {
      current = overview;
      render();
    },
  };
}

/** @param {number | null} shard */
function select(shard) {
  location.replace(href("shards", { shard }));
}

/**
 * @param {Overview} overview
 * @param {Selection} selection
 */
function shardGrid({ shards }, selection) {
  const cells = shards.map((shard) => {
    const isFaded = selection.node && !shard.replicas.some((replica) => replica.node === selection.node?.id);
    const label = `Shard ${shard.id}: ${STATES[shard.state].label.toLowerCase()}${shard.leader ? `, led by node ${shard.leader}` : ""}`;
    const attributes = {
      id: `shard-${shard.id}`,
      role: "option",
      title: label,
      "aria-label": label,
      "data-shard": shard.id,
    };
    const style = `cell ${shard.state}${isFaded ? " faded" : ""}`;
    return h(
      "span",
      { ...attributes, class: style, "aria-selected": String(shard === selection.shard) },
      shards.length <= MAX_NUMBERED && shard.id,
    );
  });
  const legend = Object.entries(STATES)
    .reverse()
    .map(([state, { label }]) => {
      const total = shards.filter((shard) => shard.state === state).length;
      return h("span", {}, h("i", { class: `cell ${state}` }), label, h("b", {}, format.count(total)));
    });

  /** @param {KeyboardEvent & { currentTarget: HTMLElement }} event */
  function onkeydown(event) {
    const columns = getComputedStyle(event.currentTarget).gridTemplateColumns.split(" ").length;
    /** @type {Record<string, number>} */
    const steps = {
      ArrowLeft: -1,
      ArrowRight: 1,
      ArrowUp: -columns,
      ArrowDown: columns,
      Home: -Infinity,
      End: Infinity,
    };
    if (event.key === "Escape") select(null);
    if (!(event.key in steps) || event.altKey) return;
    event.preventDefault();
    // The address is ahead of the cells while a key repeats.
    const from = new URLSearchParams(location.hash.split("?")[1]).get("shard");
    const next = from === null && event.key !== "End" ? 0 : (Number(from) || 0) + steps[event.key];
    select(Math.max(0, Math.min(shards.length - 1, next)));
  }

  const active = selection.shard && `shard-${selection.shard.id}`;
  const grid = h(
    "div",
    { class: "grid", role: "listbox", tabindex: 0, "aria-label": "Shards", "aria-activedescendant": active, onkeydown },
    cells,
  );
  return card("By shard", h("div", { class: "legend" }, legend), grid);
}

/**
 * @param {Overview} overview
 * @param {Selection} selection
 */
function nodeTiles({ nodes, shards }, selection) {
  /** @type {Map<string, HTMLElement[]>} */
  const cells = new Map(nodes.map((node) => [node.id, []]));
  for (const shard of shards) {
    for (const replica of shard.replicas) {
      const title = `Shard ${shard.id}: ${describe(replica).toLowerCase()}${replica.lag ? `, lag ${format.count(replica.lag)}` : ""}`;
      const style = `cell ${replicaStyle(replica)}${shard === selection.shard ? " selected" : ""}`;
      cells
        .get(replica.node)
        ?.push(h("span", { class: style, title, "data-shard": shard.id }, shards.length <= MAX_NUMBERED && shard.id));
    }
  }
  const perNode = Math.max(...nodes.map((node) => node.replicas));
  const size = perNode > 48 ? "wide" : shards.length > MAX_NUMBERED ? "narrow" : "";
  // Cells without numbers are easier to count with the leaders together.
  const follows = (/** @type {HTMLElement} */ cell) => Number(!cell.classList.contains("leader"));
  if (shards.length > MAX_NUMBERED) cells.forEach((held) => held.sort((a, b) => follows(a) - follows(b)));
  const tiles = nodes.map((node) => {
    const isSelected = node === selection.node || selection.shard?.replicas.some((replica) => replica.node === node.id);
    const summary = `leads ${node.leads} of ${node.replicas}`;
    return h(
      "div",
      { class: `tile ${NODE_LEVELS[node.state]}${isSelected ? " selected" : ""}` },
      h(
        "header",
        {},
        h("a", { href: href("shards", { node: node === selection.node ? null : node.id }) }, `Node ${node.id}`),
        node.state === "up"
          ? h("small", { title: summary }, size === "narrow" ? `${node.leads} / ${node.replicas}` : summary)
          : h("small", { class: "state" }, node.state),
      ),
      h("div", { class: "grid", role: "img", "aria-label": summary }, cells.get(node.id)),
    );
  });
  const legend = [
    ["leader", "Leader"],
    ["follower", "Follower"],
    ["behind", "Lagging"],
    ["arriving", "Arriving"],
    ["departing", "Leaving"],
    ["down", "Down or unreachable"],
  ];
  const items = legend.map(([style, label]) => h("span", {}, h("i", { class: `cell ${style}` }), label));
  return card("By node", h("div", { class: "legend" }, items), h("div", { class: `tiles ${size}` }, tiles));
}

/**
 * The figures of all shards, unless they are too many.
 * @param {Overview} overview
 * @param {import("../widgets.js").Sorting} sorting
 */
function shardTable({ shards }, sorting) {
  if (shards.length > MAX_NUMBERED) return null;
  const lag = (/** @type {Shard} */ shard) => Math.max(0, ...shard.replicas.map((replica) => replica.lag ?? 0));
  /** @type {import("../widgets.js").Column<Shard>[]} */
  const columns = [
    { title: "Shard", cell: shardLink, order: (shard) => shard.id },
    { title: "State", cell: stateBadge, order: rank },
    {
      title: "Leader",
      cell: (shard) => (shard.leader ? `Node ${shard.leader}` : "None"),
      order: (shard) => Number(shard.leader),
    },
    { title: "Term", class: "number", cell: (shard) => format.count(shard.term), order: (shard) => shard.term },
    { title: "Max lag", class: "number", cell: (shard) => format.count(lag(shard)), order: lag },
    {
      title: "Keys",
      class: "number",
      cell: (shard) => format.count(shard.records),
      order: (shard) => shard.records ?? -1,
    },
    {
      title: "Memory",
      class: "number",
      cell: ({ used_bytes: used, budget_bytes: budget }) => [
        format.bytes(used),
        bar(used ?? 0, budget ?? 0, "Memory used"),
      ],
      order: (shard) => shard.used_bytes ?? -1,
    },
  ];
  return card("All shards", null, table(columns, shards, sorting));
}

/** @param {Shard} shard */
function rank({ state }) {
  return Object.keys(STATES).indexOf(state);
}

/** @param {Replica} replica */
function replicaStyle({ role, move }) {
  if (role === "down" || role === "failed" || role === "unreachable") return "down";
  if (role === "learner" || role === "planned") return "arriving";
  return move === "out" && role === "follower" ? "departing" : role;
}

/** @param {Replica} replica */
function describe({ role, move }) {
  return ROLES[role] + (move === "out" ? ", leaving" : "");
}

/** @param {Shard} shard */
function stateBadge({ state }) {
  return badge(STATES[state].level, STATES[state].label);
}

/** @param {Shard} shard */
function shardLink({ id }) {
  return h("a", { href: href("shards", { shard: id }) }, `Shard ${id}`);
}

/** @param {Shard} shard */
function shardDetails(shard) {
  const moved = (/** @type {string} */ move) =>
    shard.replicas
      .filter((replica) => replica.move === move)
      .map((replica) => `node ${replica.node}`)
      .join(", ");
  const route = [moved("out") && `from ${moved("out")}`, moved("in") && `to ${moved("in")}`].filter(Boolean).join(" ");
  return card(
    `Shard ${shard.id}`,
    stateBadge(shard),
    facts([
      ["Leader", shard.leader ? `Node ${shard.leader}` : "None"],
      ["Term", format.count(shard.term)],
      ["Keys", format.count(shard.records)],
      ["Memory", `${format.bytes(shard.used_bytes)} of ${format.bytes(shard.budget_bytes)}`],
    ]),
    shard.move_cause !== undefined && h("p", { class: "inset" }, `Moving ${route}. Cause: ${shard.move_cause}.`),
    table(
      [
        {
          title: "Replica",
          cell: (replica) => h("a", { href: href("shards", { node: replica.node }) }, `Node ${replica.node}`),
        },
        { title: "Role", cell: (replica) => [h("i", { class: `cell ${replicaStyle(replica)}` }), describe(replica)] },
        { title: "Lag", class: "number", cell: (replica) => format.count(replica.lag) },
      ],
      shard.replicas,
    ),
  );
}

/**
 * @param {Overview} overview
 * @param {ClusterNode} node
 */
function nodeDetails({ shards }, node) {
  const held = shards.filter((shard) => shard.replicas.some((replica) => replica.node === node.id));
  return card(
    `Node ${node.id}`,
    badge(NODE_LEVELS[node.state], format.capital(node.state)),
    facts([
      ["Address", node.addr],
      ["Zone", node.zone || "None"],
      ["Leads", `${format.count(node.leads)} of ${format.count(node.replicas)}`],
      ["Max lag", format.count(node.lag)],
    ]),
    shardList(held),
  );
}

/** @param {Overview} overview */
function attention({ shards }) {
  const troubled = shards.filter((shard) => shard.state !== "healthy");
  const hint = "Every shard is healthy. Select a shard or a node to see its replicas and their lag.";
  return card("Needs attention", null, troubled.length ? shardList(troubled) : empty(hint));
}

/**
 * The first few of `shards`, worst first.
 * @param {Shard[]} shards
 */
function shardList(shards) {
  const listed = shards.toSorted((a, b) => rank(a) - rank(b)).slice(0, MAX_LISTED);
  return [
    table(
      [
        { title: "Shard", cell: shardLink },
        { title: "State", cell: stateBadge },
      ],
      listed,
    ),
    shards.length > listed.length &&
      h("p", { class: "inset muted" }, `And ${format.count(shards.length - listed.length)} more.`),
  ];
}
