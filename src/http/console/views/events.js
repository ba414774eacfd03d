// What the serving node has seen change: elections, joins, failures, losses, moves and backups.

import { h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { card, choice, empty, icon, time } from "../widgets.js";

/** @type {[string, string][]} */
const KINDS = [
  ["", "All"],
  ["node", "Nodes"],
  ["election", "Elections"],
  ["shard", "Shards"],
  ["move", "Moves"],
  ["backup", "Backups"],
];

/** @type {ViewFactory} */
export function eventsView() {
  const element = h("div");
  let kind = "";
  /** @type {Overview | undefined} */
  let current;

  function render() {
    if (!current) return;
    const events = current.events.filter((event) => !kind || event.kind === kind);
    const filter = choice("Kind", KINDS, kind, (chosen) => (location.hash = href("events", { kind: chosen })));
    patch(element, card(`Since ${format.clock(current.observed_since_ms)}`, filter, eventList(current, events)));
  }

  return {
    element,
    navigate(parameters) {
      kind = parameters.get("kind") ?? "";
      render();
    },
    update(overview) {
      current = overview;
      render();
    },
  };
}

/**
 * @param {Overview} overview
 * @param {ClusterEvent[]} events
 */
export function eventList(overview, events) {
  if (events.length === 0) return empty(`No events since ${format.clock(overview.observed_since_ms)}.`);
  const items = events.map((event) =>
    h(
      "li",
      { class: event.level },
      time(event.at_ms),
      icon(event.level),
      h("span", {}, format.capital(event.text)),
      h(
        "span",
        { class: "muted" },
        event.is_undated ? "began earlier" : `${format.duration(overview.taken_ms - event.at_ms)} ago`,
      ),
    ),
  );
  return h("ol", { class: "events" }, items);
}
