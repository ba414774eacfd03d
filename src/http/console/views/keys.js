// The key browser: the keys of a prefix beside one entry. With "Live", both follow the changes.

import * as api from "../api.js";
import { escape, unescape } from "../bytes.js";
import { coalesce, h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { prefixes } from "../grants.js";
import { card, empty, failure } from "../widgets.js";
import { entryPanel } from "./entry.js";
import { prefixForm } from "./prefix.js";

const PAGE = 200;
const MAX_LISTED = 2000;

/** Characters of a key in the list. */
const MAX_LABEL = 200;

const ORDER = new Intl.Collator("en", { numeric: true });

/** @type {ViewFactory} */
export function keysView(signal, identity) {
  const live = h("input", { type: "checkbox", onchange: reload });
  const create = h(
    "button",
    { type: "button", class: "primary", onclick: () => entry.create(prefix ?? "") },
    "New key",
  );
  const form = prefixForm(
    { view: "keys", identity, action: "Search", again: reload },
    prefixes(identity, "watch").length > 0 && h("label", { class: "check" }, live, "Live"),
    prefixes(identity, "write").length > 0 && create,
  );
  const list = h("div");
  const entry = entryPanel(signal, identity, { saved, deleted: (key) => note(key, false) });
  const renderSoon = coalesce(200, render);

  /** Keys are held in their escaped form. @type {Set<string>} */
  let keys = new Set();
  /** Keys that were removed while a page was being read, which may still list them. @type {Set<string>} */
  const removed = new Set();
  /** @type {string | undefined} */
  let prefix;
  /** @type {string | null} */
  let selected = null;
  /** @type {string | null} */
  let cursor = null;
  /** @type {{ scan?: unknown, watch?: unknown }} */
  let errors = {};
  let isLoading = false;
  let listing = new AbortController();

  function reload() {
    listing.abort();
    listing = new AbortController();
    [keys, cursor, errors, isLoading] = [new Set(), null, {}, true];
    if (!live.checked) return loadPage();
    render();
    // Listing starts once the watch has, so that no change falls between them.
    let isListed = false;
    const begin = (/** @type {unknown} */ error) => {
      errors.watch = error;
      if (isListed) return render();
      isListed = true;
      loadPage();
      entry.refresh();
    };
    api.watch(
      unescape(prefix ?? ""),
      { keysOnly: true, signal: AbortSignal.any([signal, listing.signal]) },
      {
        started: () => begin(undefined),
        failed: begin,
        missed: reload,
        changed(change) {
          const key = escape(change.key);
          note(key, change.event === "put");
          if (key === selected) entry.refresh();
        },
      },
    );
  }

  async function loadPage() {
    const page = AbortSignal.any([signal, listing.signal]);
    isLoading = true;
    errors.scan = undefined;
    removed.clear();
    render();
    try {
      const next = await api.scan(unescape(prefix ?? ""), cursor, PAGE, page, (found) => {
        const key = escape(found);
        if (!page.aborted && !removed.has(key)) keys.add(key);
        renderSoon();
      });
      if (!page.aborted) cursor = next;
    } catch (error) {
      if (!page.aborted) errors.scan = error;
    }
    if (page.aborted) return;
    isLoading = false;
    render();
  }

  /**
   * @param {string} key
   * @param {boolean} exists
   */
  function note(key, exists) {
    if (exists) removed.delete(key);
    else if (isLoading) removed.add(key);
    if (!exists) keys.delete(key);
    else if (keys.size < MAX_LISTED) keys.add(key);
    renderSoon();
  }

  /** @param {string} key */
  function saved(key) {
    if (key.startsWith(prefix ?? "")) note(key, true);
    if (key === selected) entry.open(key);
    else location.hash = href("keys", { prefix, key });
  }

  function render() {
    const stop = selected !== null && keys.has(selected) ? selected : null;
    const links = [...keys].sort(ORDER.compare).map((key, index) => {
      const label = key.length > MAX_LABEL ? `${key.slice(0, MAX_LABEL)}…` : key;
      // The list is one stop for Tab; the arrow keys move inside it.
      const tabindex = (stop === null ? index === 0 : key === stop) ? 0 : -1;
      return h(
        "a",
        { href: href("keys", { prefix, key }), class: "mono", tabindex, "aria-current": key === selected && "true" },
        label,
      );
    });
    const isFull = keys.size >= MAX_LISTED;
    const more = isFull
      ? h("small", { class: "muted" }, "Narrow the prefix to see others")
      : cursor !== null &&
        h(
          "button",
          { type: "button", "aria-disabled": String(isLoading), onclick: () => isLoading || loadPage() },
          "Load more",
        );
    const rest = isLoading ? " so far" : cursor !== null || isFull ? ", and more" : "";
    const title = format.plural(keys.size, "key") + rest;
    const nothing = isLoading ? "Searching…" : prefix ? "No key has this prefix." : "The cluster has no keys.";
    const failures = [errors.scan, errors.watch].filter(Boolean).map(failure);
    const content = h("div", { class: "key-list", onkeydown }, links.length ? links : !errors.scan && empty(nothing));
    patch(list, card(title, more, h("div", {}, failures), content));
  }

  return {
    element: h("div", { class: "stack" }, form.element, h("div", { class: "browser" }, list, entry.element)),
    navigate(parameters) {
      const next = form.take(parameters);
      const key = parameters.get("key");
      selected = key ? escape(unescape(key)) : null;
      entry.open(selected);
      if (next === prefix) return render();
      prefix = next;
      reload();
    },
  };
}

/** @param {KeyboardEvent & { target: HTMLElement }} event */
function onkeydown(event) {
  if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
  event.preventDefault();
  const next = event.key === "ArrowDown" ? event.target.nextElementSibling : event.target.previousElementSibling;
  if (next instanceof HTMLElement) next.focus();
}
