// The frame around the views: navigation by the address's fragment, and the one subscription to the cluster's state.

import * as api from "./api.js";
import { h, href, patch, poll, sleep } from "./dom.js";
import * as format from "./format.js";
import { themeChoice } from "./theme.js";
import { hasUnsaved, mayDiscard } from "./unsaved.js";
import { databaseView } from "./views/database.js";
import { diagnosticsView } from "./views/diagnostics.js";
import { eventsView } from "./views/events.js";
import { keysView } from "./views/keys.js";
import { nodesView } from "./views/nodes.js";
import { HEALTH, overviewView } from "./views/overview.js";
import { shardsView } from "./views/shards.js";
import { watchView } from "./views/watch.js";
import { badge, icon, message, prose } from "./widgets.js";

/** @type {{ name: Parameters<typeof icon>[0], title: string, section?: string, create: ViewFactory }[]} */
const VIEWS = [
  { name: "overview", title: "Overview", section: "Cluster", create: overviewView },
  { name: "nodes", title: "Nodes", create: nodesView },
  { name: "shards", title: "Shards", create: shardsView },
  { name: "events", title: "Events", create: eventsView },
  { name: "databases", title: "Databases", section: "Data", create: databaseView },
  { name: "keys", title: "Keys", create: keysView },
  { name: "watch", title: "Watch", create: watchView },
  { name: "diagnostics", title: "Diagnostics", create: diagnosticsView },
];

const HISTORY_MS = 3_600_000;

/** The node holds a request until it has something new, so this pause only bounds the rate. */
const PAUSE_MS = 250;
const RETRY_MS = 1000;

export function brand() {
  return h("div", { class: "brand" }, h("img", { src: "icon.svg", alt: "", width: 22, height: 22 }), "Generation");
}

/**
 * The page of a signed-in user. It shows a view at the next `hashchange`.
 * @param {Identity} identity
 * @param {AbortSignal} signal ends everything that it runs
 * @param {(() => void) | null} signOut `null` if the browser's certificate is the credential
 */
export function shell(identity, signal, signOut) {
  const [nav, status, notice] = [h("nav", { "aria-label": "Views" }), h("div", { role: "status" }), h("div")];
  const [heading, content] = [h("h1", { tabindex: -1 }), h("div", { class: "view" })];
  const main = h("main", {}, h("header", {}, heading, status), notice, content);
  /** @type {{ name: string, view: View, leave: AbortController } | undefined} */
  let shown;
  /** @type {Overview | undefined} */
  let overview;
  let isStale = false;
  let address = location.href;

  /** Follows the address. While the user is asked about an unsaved edit, and if they keep it, the address stays that of the editor. */
  async function navigate() {
    if (hasUnsaved()) {
      const wanted = location.href;
      history.replaceState(null, "", address);
      if (document.querySelector("dialog") || !(await mayDiscard()) || signal.aborted) return;
      history.replaceState(null, "", wanted);
    }
    address = location.href;
    route();
  }

  function route() {
    const [, path, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
    const { name, title, create } = VIEWS.find((view) => view.name === path) ?? VIEWS[0];
    const parameters = new URLSearchParams(query);
    if (shown?.name === name) return shown.view.navigate?.(parameters);
    const isFirst = !shown;
    shown?.leave.abort();
    const leave = new AbortController();
    const view = create(AbortSignal.any([signal, leave.signal]), identity);
    shown = { name, view, leave };
    heading.textContent = title;
    content.replaceChildren(view.element);
    patch(
      nav,
      VIEWS.flatMap((item) => [item.section && h("span", {}, item.section), link(item, item.name === name)]),
    );
    view.navigate?.(parameters);
    if (overview) view.update?.(overview);
    showStatus();
    window.scrollTo(0, 0);
    if (!isFirst) heading.focus();
  }

  function showStatus() {
    const health = overview && !isStale ? HEALTH[overview.health] : null;
    const label = health?.label ?? (isStale ? "Disconnected" : "Connecting");
    const cluster = overview && h("span", { class: "muted" }, `Cluster ${overview.cluster}`);
    patch(status, cluster, h("a", { href: href("overview") }, badge(health?.level ?? "neutral", label)));
    main.classList.toggle("stale", isStale && !["keys", "watch"].includes(shown?.name ?? ""));
    document.title = [health?.level !== "ok" && label, heading.textContent, overview?.cluster, "Generation"]
      .filter(Boolean)
      .join(" · ");
  }

  async function refresh() {
    try {
      const next = await api.overview(overview?.taken_ms ?? 0, signal);
      if (signal.aborted) return;
      const first = next.samples[0]?.at_ms ?? Infinity;
      const kept = overview?.samples.filter(({ at_ms: at }) => at < first && at >= next.taken_ms - HISTORY_MS) ?? [];
      overview = { ...next, samples: [...kept, ...next.samples] };
      isStale = false;
      patch(notice);
    } catch (error) {
      if (signal.aborted) return;
      isStale = true;
      const reason = format.sentence(error instanceof Error ? error.message : String(error));
      const age = overview ? ` The cluster is shown as it was at ${format.clock(overview.taken_ms)}.` : "";
      patch(notice, message("warning", ...prose(`${reason}${age} Retrying; the other nodes serve the console too.`)));
    }
    showStatus();
    if (isStale) await sleep(RETRY_MS, signal);
    else if (overview) shown?.view.update?.(overview);
  }

  window.addEventListener("hashchange", navigate, { signal });
  poll(PAUSE_MS, signal, refresh);
  const account = h(
    "p",
    {},
    h("span", { title: identity.identity }, identity.identity.replace(/^token\//, "")),
    signOut && h("button", { type: "button", class: "quiet", onclick: signOut }, "Sign out"),
  );
  return h(
    "div",
    { class: "shell" },
    h("button", { type: "button", class: "skip", onclick: () => heading.focus() }, "Skip to content"),
    h("div", { class: "sidebar" }, brand(), nav, h("div", { class: "account" }, account, themeChoice())),
    main,
  );
}

/**
 * @param {(typeof VIEWS)[number]} view
 * @param {boolean} isCurrent
 */
function link({ name, title }, isCurrent) {
  return h("a", { href: href(name), "aria-current": isCurrent && "page" }, icon(name), title);
}
