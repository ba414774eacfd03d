// Edits an entry or creates one. Every write is conditional, so it never replaces a value that the user has not seen, and it
// changes only what was edited.

import * as api from "../api.js";
import { escape, fromHex, fromText, jsonMistake, preview, toEditableText, toHex, unescape } from "../bytes.js";
import { h, patch } from "../dom.js";
import * as format from "../format.js";
import { protect } from "../unsaved.js";
import { choice, confirm, failure, message } from "../widgets.js";

export const MAX_EDITED_BYTES = 1 << 20;

/** Bytes of the other writer's value in the notice of a conflict. */
const MAX_CONFLICT_PREVIEW = 400;

/**
 * Whether a value may be saved. The user is asked if it seems to be broken JSON.
 * @param {Bytes} old
 * @param {Bytes} edited
 */
export async function checkJson(old, edited) {
  const mistake = jsonMistake(old, edited);
  if (mistake === null) return true;
  return confirm("The value is not valid JSON", h("p", {}, format.sentence(mistake)), "Save anyway", "primary");
}

/**
 * @param {number} database
 * @param {string} name the escaped key, or the start of a new one
 * @param {Entry | null} base the entry that is edited; `null` for a new key
 * @param {AbortSignal} signal
 * @param {{ saved: (key: string) => void, cancelled: () => void }} listener
 */
export function editor(database, name, base, signal, listener) {
  const plain = { class: "mono", spellcheck: "false", autocomplete: "off" };
  const key = h("input", { ...plain, required: true, value: name, oninput: () => patch(notice) });
  const value = h("textarea", { ...plain, rows: 12, "aria-label": "Value" });
  const expiry = base?.expiresAt ? `Unchanged: at ${format.clock(base.expiresAt)}` : "Never";
  const ttl = h("input", { ...plain, placeholder: expiry, "aria-describedby": "ttl-hint" });
  const pin = h("input", { type: "checkbox", checked: base?.isPinned });
  const [forms, notice] = [h("div", { class: "toolbar" }), h("div")];
  const text = base ? toEditableText(base.value) : "";
  /** @type {"text" | "hex"} */
  let form = text === null ? "hex" : "text";
  let isSaving = false;
  let isSaved = false;
  /** The text that has passed the check of JSON. @type {string | undefined} */
  let accepted;
  const original = base?.value ?? new Uint8Array();
  value.value = text ?? toHex(original);

  const bytes = () => (form === "hex" ? fromHex(value.value) : fromText(value.value));
  const showForms = () =>
    patch(
      forms,
      choice(
        "Edit as",
        [
          ["text", "Text"],
          ["hex", "Hex"],
        ],
        form,
        convert,
      ),
    );

  function isChanged() {
    const unchanged = form === "hex" ? toHex(original) : text;
    return value.value !== unchanged || key.value !== name || ttl.value !== "" || pin.checked !== pin.defaultChecked;
  }

  /** @param {"text" | "hex"} next */
  function convert(next) {
    try {
      const converted = next === "hex" ? toHex(bytes()) : toEditableText(bytes());
      if (converted === null) throw new Error("these bytes are not plain text, so they can only be edited as hex");
      [form, value.value] = [next, converted];
      patch(notice);
      showForms();
    } catch (error) {
      patch(notice, failure(error));
    }
  }

  /**
   * The form of a new key, or of one without an expiry, says “Never”, and is saved as it is. In any other, what the user has left alone
   * stays as the replaced entry has it, and a key that is gone gets it back from the one that was opened.
   * @param {Entry | null} replaced
   * @returns {Lifetime}
   */
  function lifetime(replaced) {
    const typed = ttl.value.trim();
    if (/^0+\s*[a-z]*$/i.test(typed))
      throw new Error("a time to live must be longer than 0; for no expiry, enter “never”");
    const kept = base?.expiresAt ? (replaced ?? base) : null;
    const isPinned = kept && pin.checked === pin.defaultChecked ? kept.isPinned : pin.checked;
    if (typed || !kept) return { ttl: /^(never)?$/i.test(typed) ? null : typed, pin: isPinned };
    if (replaced?.isPinned === isPinned) return { keep_ttl: true };
    if (kept.expiresAt && kept.expiresAt <= Date.now())
      throw new Error("the key has expired meanwhile; enter a time to live, or “never”");
    return { expires_at_ms: kept.expiresAtMs, pin: isPinned };
  }

  /** @param {Entry | null} replaced */
  async function save(replaced) {
    if (isSaving) return;
    isSaving = true;
    const target = unescape(base ? name : key.value);
    try {
      const [edited, options] = [bytes(), lifetime(replaced)];
      if (value.value === accepted || (await checkJson(original, edited))) {
        accepted = value.value;
        await api.put(database, target, edited, replaced?.version ?? null, options);
        isSaved = true;
        if (element.isConnected) listener.saved(escape(target));
      }
    } catch (error) {
      patch(notice, api.hasStatus(error, 412) ? await conflict(target).catch(failure) : failure(error));
    }
    isSaving = false;
  }

  /**
   * Shows what the key holds instead, and offers to replace exactly that.
   * @param {Bytes} target
   */
  async function conflict(target) {
    const current = await api.get(database, target, signal);
    const what = !base
      ? "this key already exists"
      : current
        ? "the key has changed since you opened it"
        : "the key no longer exists";
    const action = current ? "Overwrite" : "Create it";
    return message(
      "warning",
      `Not saved: ${what}.`,
      current &&
        h(
          "p",
          {},
          `Version ${current.version} holds `,
          current.collection
            ? `a ${current.collection.type} of length ${current.collection.length}.`
            : h("code", {}, preview(current.value, MAX_CONFLICT_PREVIEW)),
        ),
      h("div", { class: "actions" }, h("button", { type: "button", onclick: () => save(current) }, action)),
    );
  }

  /** @param {SubmitEvent} event */
  function onsubmit(event) {
    event.preventDefault();
    save(base);
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) element.requestSubmit();
  }

  const cancel = h("button", { type: "button", onclick: listener.cancelled }, "Cancel");
  const element = h(
    "form",
    { class: "card entry", "aria-label": "Editor", onsubmit, onkeydown },
    h(
      "header",
      {},
      h("h2", {}, base ? name : "New key"),
      base && h("small", { class: "muted" }, `Replaces version ${base.version}`),
    ),
    h(
      "div",
      { class: "body" },
      !base && h("label", {}, "Key", key),
      forms,
      value,
      h("label", {}, "Time to live", ttl),
      h("small", { id: "ttl-hint", class: "muted" }, "A duration such as 90s, 15m or 7d, or “never”."),
      h(
        "label",
        { class: "check" },
        pin,
        "Pinned",
        h("small", { class: "muted" }, "Never evicted. It needs a time to live."),
      ),
      notice,
      h("div", { class: "actions" }, cancel, h("button", { class: "primary" }, "Save")),
    ),
  );
  showForms();
  protect(() => element.isConnected && !isSaved && isChanged());

  function focus() {
    (base ? value : key).focus();
    key.setSelectionRange(name.length, name.length);
  }

  return { element, focus };
}
