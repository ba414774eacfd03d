// The key browser: the keys of a prefix or a pattern beside one entry. With "Live", both follow the changes.

import * as api from "../api.js";
import { escape, unescape } from "../bytes.js";
import { coalesce, h, patch } from "../dom.js";
import * as format from "../format.js";
import { may, prefixes } from "../grants.js";
import { mayDiscard } from "../unsaved.js";
import { confirm, failure, icon, message, prose } from "../widgets.js";
import { entryPanel } from "./entry.js";
import { prefixForm, scopeHref } from "./prefix.js";
import { keyTree } from "./tree.js";

const PAGE = 2000;
const MAX_LISTED = 20_000;

/** @type {ViewFactory} */
export function keysView(signal, identity) {
  const live = h("input", { type: "checkbox", onchange: reload });
  const liveLabel = h("label", { class: "check" }, live, "Live");
  const create = h(
    "button",
    { type: "button", class: "primary", onclick: () => entry.create(scope.prefix) },
    "New key",
  );
  const readOnly = h("small", { class: "muted" }, prose("Read-only: editing needs the permission `write`"));
  const form = prefixForm({ view: "keys", identity, signal, action: "Search", again }, liveLabel, readOnly, create);
  const tree = keyTree();
  const [title, notices, footer] = [h("h2"), h("div"), h("footer")];
  const nothing = h("p", { class: "empty" });
  const header = h("header", {}, title, h("div", { class: "toolbar" }, tree.tools));
  const list = h("section", { class: "card keys", onclick: reopen }, header, notices, tree.element, nothing, footer);
  const entry = entryPanel(signal, identity, { saved, seen });
  const renderSoon = coalesce(200, render);

  /** Keys are held in their escaped form. @type {Map<string, Summary>} */
  let keys = new Map();
  /** Keys that changed while a page was being read, which may list their earlier state. @type {Set<string>} */
  const changed = new Set();
  /** @type {Scope} */
  let scope = { database: -1, prefix: "", match: "" };
  /** By database. @type {number[]} */
  let counts = [];
  /** @type {string | null} */
  let selected = null;
  /** @type {string | null} */
  let cursor = null;
  /** @type {{ scan?: unknown, watch?: unknown }} */
  let errors = {};
  /** The progress or the result of a deletion by prefix. @type {HTMLElement | null} */
  let outcome = null;
  let isLoading = false;
  let listing = new AbortController();

  function again() {
    reload();
    entry.reload();
  }

  /**
   * A click on the key that is selected changes no address, so it is opened again here.
   * @param {MouseEvent} event
   */
  async function reopen({ target }) {
    const isSelected = target instanceof Element && target.closest("a[aria-current]");
    if (isSelected && (await mayDiscard())) entry.open(scope.database, selected);
  }

  function reload() {
    listing.abort();
    listing = new AbortController();
    [keys, cursor, errors, isLoading] = [new Map(), null, {}, true];
    form.count().then((counted) => {
      counts = counted;
      render();
    });
    if (!live.checked || liveLabel.hidden) return loadPage();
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
    api.watch(scope.database, unescape(scope.prefix), AbortSignal.any([signal, listing.signal]), {
      started: () => begin(undefined),
      failed: begin,
      missed: reload,
      changed({ event, key: bytes, value, expires_at_ms: expiresAt }) {
        const key = escape(bytes);
        if (event === "create") note(key, { type: "collection", size: null, expiresAt: null });
        else note(key, event === "put" ? { size: value?.length ?? null, expiresAt } : null);
        if (key === selected) entry.refresh();
      },
    });
  }

  async function loadPage() {
    const page = AbortSignal.any([signal, listing.signal]);
    const { database } = scope;
    const [prefix, match] = [unescape(scope.prefix), scope.match ? unescape(scope.match, { isPattern: true }) : null];
    isLoading = true;
    errors.scan = undefined;
    changed.clear();
    render();
    try {
      let limit = Math.min(PAGE, MAX_LISTED - keys.size);
      do {
        const found = await api.scan({ database, prefix, match, cursor, limit }, page);
        if (page.aborted) return;
        for (const { key: bytes, ...summary } of found.keys) {
          const key = escape(bytes);
          if (!changed.has(key)) keys.set(key, summary);
        }
        cursor = found.cursor;
        limit -= found.keys.length;
        renderSoon();
      } while (cursor !== null && limit > 0);
    } catch (error) {
      if (page.aborted) return;
      errors.scan = error;
    }
    isLoading = false;
    render();
  }

  /**
   * @param {string} key
   * @param {Summary | null} summary `null` if it is gone
   */
  function note(key, summary) {
    if (isLoading) changed.add(key);
    if (!summary) keys.delete(key);
    else if (keys.size < MAX_LISTED || keys.has(key)) keys.set(key, summary);
    renderSoon();
  }

  /**
   * Takes what the entry panel has read.
   * @param {string} key
   * @param {Entry | null} found
   */
  function seen(key, found) {
    const belongs = keys.has(key) || (!scope.match && key.startsWith(scope.prefix));
    if (!belongs) return;
    const type = found?.collection?.type;
    // Only a listing has the size of a collection.
    const size = type ? (keys.get(key)?.size ?? null) : (found?.value.length ?? null);
    note(key, found && { type, size, expiresAt: found.expiresAt });
  }

  /** @param {string} key */
  function saved(key) {
    if (key === selected) entry.open(scope.database, key);
    else location.hash = scopeHref("keys", scope, key);
  }

  /**
   * Counts all keys of a prefix, also those that are not loaded, and deletes them if the user agrees.
   * @param {string} prefix
   */
  async function removePrefix(prefix) {
    const { database } = scope;
    const report = (/** @type {HTMLElement | null} */ next) => {
      outcome = next;
      render();
    };
    try {
      report(message("notice", "Counting the keys…"));
      const count = await api.removePrefix(database, unescape(prefix), { isDryRun: true });
      report(null);
      const text = `All keys of database ${database} that begin with `;
      const question = h("p", {}, text, h("code", {}, prefix), " will be deleted. This cannot be undone.");
      if (signal.aborted || !(await confirm(`Delete ${format.plural(count, "key")}?`, question, "Delete"))) return;
      report(message("notice", "Deleting…"));
      const deleted = await api.removePrefix(database, unescape(prefix), { isDryRun: false });
      report(message("ok", `Deleted ${format.plural(deleted, "key")}.`));
    } catch (error) {
      report(failure(error));
    }
    reload();
    entry.refresh();
  }

  /**
   * A folder of a pattern's results is not all of its prefix, so it cannot be deleted.
   * @param {string} prefix
   */
  function mayRemove(prefix) {
    return !scope.match && prefix !== "" && may(identity, "write", scope.database, unescape(prefix));
  }

  /** @param {string} prefix */
  function folderActions(prefix) {
    const labelled = (/** @type {string} */ label) => ({ class: "tool", title: label, "aria-label": label });
    const href = scopeHref("keys", { database: scope.database, prefix });
    const open = h("a", { ...labelled(`Show only ${prefix}`), href }, icon("filter"));
    // A folder above the prefix has keys that are not listed.
    if (!mayRemove(prefix) || !prefix.startsWith(scope.prefix)) return [open];
    const onclick = () => removePrefix(prefix);
    return [open, h("button", { ...labelled(`Delete ${prefix}`), type: "button", onclick }, icon("delete"))];
  }

  function explainEmpty() {
    if (isLoading) return ["Searching…"];
    const { database, prefix, match } = scope;
    const what = match ? " that match this pattern" : prefix ? " with this prefix" : "";
    const others = counts.flatMap((count, other) =>
      count > 0 && other !== database
        ? h(
            "a",
            { href: scopeHref("keys", { ...scope, database: other }) },
            `Database ${other} has ${format.plural(count, "key")}`,
          )
        : [],
    );
    return [`Database ${database} has no keys${what}.`, ...others];
  }

  function render() {
    const isFull = keys.size >= MAX_LISTED;
    const isPartial = cursor !== null || isFull;
    const extent = isLoading || errors.scan ? " so far" : isPartial ? ", and more" : "";
    title.textContent = errors.scan && keys.size === 0 ? "The search failed" : format.plural(keys.size, "key") + extent;
    list.ariaLabel = title.textContent;
    patch(notices, [errors.scan, errors.watch].filter(Boolean).map(failure), outcome?.cloneNode(true));
    tree.show({ keys, selected, isPartial, keyHref: (key) => scopeHref("keys", scope, key), folderActions });
    tree.element.hidden = keys.size === 0;
    nothing.hidden = keys.size > 0 || Boolean(errors.scan);
    patch(nothing, explainEmpty());
    const load = () => isLoading || loadPage();
    const more = isFull
      ? h("small", { class: "muted" }, "Narrow the search to see others")
      : isPartial && h("button", { type: "button", "aria-disabled": String(isLoading), onclick: load }, "Load more");
    const remove = () => removePrefix(scope.prefix);
    const canRemove = keys.size > 0 && mayRemove(scope.prefix);
    patch(
      footer,
      more,
      canRemove && h("button", { type: "button", class: "last", onclick: remove }, "Delete by prefix…"),
    );
  }

  return {
    element: h("div", { class: "stack" }, form.element, h("div", { class: "browser" }, list, entry.element)),
    navigate(parameters) {
      const [previous, key] = [scopeHref("keys", scope), parameters.get("key")];
      scope = form.take(parameters);
      selected = key ? escape(unescape(key)) : null;
      entry.open(scope.database, selected);
      if (previous === scopeHref("keys", scope)) {
        render();
        // On a narrow screen the entry is below the list.
        if (selected !== null && entry.element.offsetTop > list.offsetTop) entry.element.scrollIntoView();
        return;
      }
      liveLabel.hidden = scope.match !== "" || prefixes(identity, "watch", scope.database).length === 0;
      create.hidden = prefixes(identity, "write", scope.database).length === 0;
      readOnly.hidden = !create.hidden;
      outcome = null;
      tree.reset();
      reload();
    },
    update() {
      // Times to live count down.
      renderSoon();
      entry.retry();
    },
  };
}
