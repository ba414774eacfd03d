// The loaded keys as a tree of folders or as a flat list, with sortable columns. Keys are passed in their escaped form.

import { h, patch } from "../dom.js";
import * as format from "../format.js";
import { choice, icon } from "../widgets.js";

/** @typedef {Summary & { name: string, keys?: string[] }} Item a key, or a folder whose name is the prefix of its keys */

/** Rows of one folder that are shown at a time. */
const STEP = 200;

/** Characters of a label. */
const MAX_LABEL = 200;

/** Folders below this depth are not split further. */
const MAX_DEPTH = 12;

const NAMES = new Intl.Collator("en", { numeric: true });

/** @type {Record<string, (a: Item, b: Item) => number>} */
const ORDERS = {
  Key: (a, b) => Number(!a.keys) - Number(!b.keys) || NAMES.compare(a.name, b.name),
  Size: (a, b) => (a.size ?? -1) - (b.size ?? -1),
  TTL: (a, b) => (a.expiresAt ?? Number.MAX_VALUE) - (b.expiresAt ?? Number.MAX_VALUE),
};

/**
 * The keys and folders directly under `start`. A folder has at least two keys, and is named by all the segments that they share.
 * @param {Map<string, Summary>} summaries
 * @param {string[]} keys all begin with `start`
 * @param {string} start
 * @param {string} separator empty for no folders
 * @returns {Item[]}
 */
export function children(summaries, keys, start, separator) {
  /** @type {Map<string, string[]>} */
  const groups = new Map();
  /** @type {string[]} */
  const leaves = [];
  for (const key of keys) {
    const at = separator ? key.indexOf(separator, start.length) : -1;
    const name = key.slice(0, at + separator.length);
    if (at < 0) leaves.push(key);
    else if (!groups.get(name)?.push(key)) groups.set(name, [key]);
  }
  const folders = [...groups].flatMap(([name, members]) => {
    const [first] = members;
    if (members.length === 1) {
      leaves.push(first);
      return [];
    }
    for (let at; (at = first.indexOf(separator, name.length)) >= 0;) {
      const longer = first.slice(0, at + separator.length);
      if (!members.every((key) => key.startsWith(longer))) break;
      name = longer;
    }
    const size = members.reduce((total, key) => total + (summaries.get(key)?.size ?? 0), 0);
    return { name, keys: members, size, expiresAt: null };
  });
  return [...folders, ...leaves.map((name) => ({ name, size: null, expiresAt: null, ...summaries.get(name) }))];
}

/**
 * @typedef {object} Listing
 * @property {Map<string, Summary>} keys
 * @property {string | null} selected
 * @property {boolean} isPartial the cluster has more of these keys
 * @property {(key: string) => string} keyHref
 * @property {(prefix: string) => HTMLElement[]} folderActions
 */

export function keyTree() {
  const separator = h("input", {
    class: "mono",
    "aria-label": "Separator",
    title: "The separator of folders",
    spellcheck: "false",
    autocomplete: "off",
    oninput: render,
  });
  const [modes, head] = [h("div"), h("div", { class: "key-row head" })];
  const rows = h("div", { class: "key-list", onkeydown });
  const sorting = { title: "Key", descending: false };
  /** The user's choices, by folder. @type {Map<string, boolean>} */
  const opened = new Map();
  /** @type {Map<string, number>} */
  const limits = new Map();
  /** @type {"tree" | "list"} */
  let mode = "tree";
  /** @type {Listing | undefined} */
  let listing;

  /**
   * @param {Listing} shown
   * @param {string[]} keys
   * @param {string} start
   * @param {number} depth
   * @returns {HTMLElement[]}
   */
  function level(shown, keys, start, depth) {
    const between = mode === "tree" && depth < MAX_DEPTH ? separator.value || separator.placeholder : "";
    const sign = sorting.descending ? -1 : 1;
    const items = children(shown.keys, keys, start, between);
    items.sort((a, b) => sign * ORDERS[sorting.title](a, b) || ORDERS.Key(a, b));
    const limit = limits.get(start) ?? STEP;
    const visible = items.slice(0, limit).flatMap((item) => {
      const rest = item.name.slice(start.length);
      const label = h("span", {}, rest.length > MAX_LABEL ? `${rest.slice(0, MAX_LABEL)}…` : rest || item.name);
      const { name, keys: members } = item;
      if (!members) {
        const current = name === shown.selected && "true";
        const type = item.type && h("small", { class: "tag" }, item.type);
        const link = h("a", { href: shown.keyHref(name), "aria-label": name, "aria-current": current }, label, type);
        const ttl = item.expiresAt === null ? "–" : format.duration(item.expiresAt - Date.now());
        return row(depth, link, format.bytes(item.size), ttl);
      }
      const isOpen = opened.get(name) ?? (items.length === 1 || Boolean(shown.selected?.startsWith(name)));
      const onclick = () => {
        opened.set(name, !isOpen);
        render();
      };
      const more = shown.isPartial ? "+" : "";
      const toggle = h(
        "button",
        { type: "button", "aria-expanded": String(isOpen), onclick },
        icon("folded"),
        label,
        h("small", { class: "tag" }, format.count(members.length) + more),
      );
      const folder = row(depth, toggle, format.bytes(item.size) + more, shown.folderActions(name));
      return isOpen ? [folder, ...level(shown, members, name, depth + 1)] : folder;
    });
    if (items.length <= limit) return visible;
    const onclick = () => {
      limits.set(start, limit + STEP);
      render();
    };
    const hidden = items.length - limit;
    const text = `Show ${Math.min(STEP, hidden)} more of ${format.count(hidden)}`;
    return [...visible, row(depth, h("button", { type: "button", class: "more", onclick }, text), "", "")];
  }

  function render() {
    if (!listing) return;
    const keys = [...listing.keys.keys()];
    const share = (/** @type {string} */ candidate) => keys.filter((key) => key.includes(candidate)).length;
    separator.placeholder = share("/") > share(":") ? "/" : ":";
    separator.hidden = mode === "list";
    const choose = (/** @type {typeof mode} */ next) => {
      mode = next;
      render();
    };
    patch(
      modes,
      choice(
        "Show keys as",
        [
          ["tree", "Tree"],
          ["list", "List"],
        ],
        mode,
        choose,
      ),
    );
    patch(head, Object.keys(ORDERS).map(heading));
    const lines = level(listing, keys, "", 0);
    // The list is one stop for Tab; the arrow keys move inside it.
    const names = lines.map((line) => line.querySelector(".name"));
    (names.find((name) => name?.hasAttribute("aria-current")) ?? names[0])?.setAttribute("tabindex", "0");
    patch(rows, lines);
  }

  /** @param {string} title */
  function heading(title) {
    const isCurrent = sorting.title === title;
    const onclick = () => {
      Object.assign(sorting, { title, descending: isCurrent ? !sorting.descending : title === "Size" });
      render();
    };
    const arrow = isCurrent && (sorting.descending ? " ↓" : " ↑");
    return h(
      "button",
      { type: "button", "aria-label": `Sort by ${title}`, "aria-pressed": String(isCurrent), onclick },
      title,
      arrow,
    );
  }

  return {
    element: h("div", {}, head, rows),
    tools: [separator, modes],
    /** @param {Listing} next */
    show(next) {
      listing = next;
      render();
    },
    /** Forgets which folders are open. */
    reset() {
      opened.clear();
      limits.clear();
    },
  };
}

/**
 * @param {number} depth
 * @param {HTMLElement} name
 * @param {string} size
 * @param {string | HTMLElement[]} last
 */
function row(depth, name, size, last) {
  name.classList.add("name", "mono");
  name.tabIndex = -1;
  name.prepend(...Array.from({ length: depth }, () => h("i", { class: "indent" })));
  return h("div", { class: "key-row" }, name, h("span", {}, size), h("span", {}, last));
}

/** @param {KeyboardEvent & { target: HTMLElement }} event */
function onkeydown(event) {
  const line = event.target.closest(".key-row");
  const unwanted = { ArrowRight: "false", ArrowLeft: "true" }[event.key];
  if (unwanted && event.target.getAttribute("aria-expanded") === unwanted) return event.target.click();
  if (event.key !== "ArrowDown" && event.key !== "ArrowUp") return;
  event.preventDefault();
  const next = event.key === "ArrowDown" ? line?.nextElementSibling : line?.previousElementSibling;
  if (next?.firstElementChild instanceof HTMLElement) next.firstElementChild.focus();
}
