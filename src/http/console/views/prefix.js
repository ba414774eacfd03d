// The form that chooses a database and a prefix or a pattern, for the browser and the watch.

import * as api from "../api.js";
import { escape } from "../bytes.js";
import { h, href, patch } from "../dom.js";
import * as format from "../format.js";
import { DATABASES, may, prefixes } from "../grants.js";

/** @import { Child } from "../dom.js" */

/**
 * The address of a view of some keys.
 * @param {"keys" | "watch"} view
 * @param {Partial<Scope>} scope
 * @param {string} [key] the selected one
 */
export function scopeHref(view, { database, prefix, match }, key) {
  return href(view, { database: database || null, prefix, match, key });
}

/**
 * @param {object} options
 * @param {"keys" | "watch"} options.view
 * @param {Identity} options.identity
 * @param {AbortSignal} options.signal
 * @param {string} options.action the label of the button
 * @param {() => void} options.again called when the same scope is submitted again
 * @param {...Child} tools
 */
export function prefixForm({ view, identity, signal, action, again }, ...tools) {
  const isSearch = view === "keys";
  const allowed = (/** @type {number} */ database) =>
    prefixes(identity, isSearch ? "read" : "watch", database).map(escape);
  const usable = DATABASES.filter((database) => allowed(database).length > 0);
  const countable = usable.filter((database) => may(identity, "read", database, new Uint8Array()));
  const input = h("input", {
    class: "mono",
    "aria-label": isSearch ? "Key prefix or pattern" : "Key prefix",
    placeholder: isSearch ? "Prefix, or a pattern such as user:*:cart" : "Key prefix, such as user:",
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "off",
  });
  /** @type {HTMLSelectElement} */
  const select = h("select", {
    "aria-label": "Database",
    onchange() {
      location.hash = scopeHref(view, { database: Number(select.value) });
      // The address decides, and the user may yet refuse to leave an edit.
      select.value = String(current.database);
    },
  });
  const hint = h("div", { class: "muted" });
  /** @type {Scope} */
  let current = { database: 0, prefix: "", match: "" };
  /** By database. @type {number[]} */
  let counts = [];

  /** @param {SubmitEvent} event */
  function onsubmit(event) {
    event.preventDefault();
    const { database } = current;
    const text = (input.value ||= fallback(database));
    const isPattern = /[*?]/.test(text);
    if (text === (current.match || current.prefix)) again();
    else location.hash = scopeHref(view, isPattern ? { database, match: text } : { database, prefix: text });
  }

  /**
   * An identity that may not see every key starts at a prefix that it may see.
   * @param {number} database
   */
  function fallback(database) {
    return allowed(database).includes("") ? "" : (allowed(database)[0] ?? "");
  }

  function render() {
    const { database } = current;
    const options = DATABASES.filter((number) => number === database || usable.includes(number)).map((number) =>
      h(
        "option",
        { value: number },
        `Database ${number}`,
        counts[number] > 0 && ` · ${format.compact(counts[number])}`,
      ),
    );
    patch(select, options);
    select.value = String(database);
    const links = allowed(database).flatMap((prefix, index) => [
      index > 0 && ", ",
      h("a", { class: "mono", href: scopeHref(view, { database, prefix }) }, prefix),
    ]);
    patch(hint, fallback(database) === "" ? [] : ["Your roles allow these prefixes: ", ...links]);
  }

  return {
    element: h(
      "div",
      { class: "stack" },
      h("form", { class: "toolbar scope", role: "search", onsubmit }, select, input, h("button", {}, action), tools),
      hint,
    ),
    /**
     * Shows the scope of an address, and returns it.
     * @param {URLSearchParams} parameters
     */
    take(parameters) {
      const database = DATABASES.find((number) => String(number) === parameters.get("database")) ?? usable[0] ?? 0;
      const match = parameters.get("match") ?? "";
      current = { database, match, prefix: match ? "" : parameters.get("prefix") || fallback(database) };
      input.value = current.match || current.prefix;
      render();
      return current;
    },
    /** Counts the keys of each database again. If that fails, the earlier counts stay: the list reports the error. */
    async count() {
      if (countable.length > 0) counts = await api.keyCounts(countable, signal).catch(() => counts);
      render();
      return counts;
    },
  };
}
