// The node's HTTP API. The token stays in this tab's session storage and travels only in the Authorization header, never in a cookie.

import { fromBase64, fromText, percentEncode, toBase64 } from "./bytes.js";
import { sleep } from "./dom.js";

const TOKEN = "generation.token";

/** The time for a request that is not a stream or a deletion by prefix. The node gives up earlier. */
const TIMEOUT_MS = 30_000;
const RECONNECT_MS = 1000;

/** The longest path and query that a node takes. */
const MAX_URL_BYTES = 65_534;
const TOO_LONG =
  "the key or prefix is too long for the console, which sends it in an address of at most 64 KiB, and a proxy may allow less; " +
  "use the command line";

/** A cache refuses them, so none is sent until an overview has shown a store. */
let takesIdempotencyKeys = false;

/** Items of a collection that are read at a time. */
export const COLLECTION_PAGE = 100;

/** The node's refusal, or status 0 if it did not answer. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {string} message
   */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/**
 * @param {unknown} error
 * @param {...number} statuses
 */
export function hasStatus(error, ...statuses) {
  return error instanceof ApiError && statuses.includes(error.status);
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/** @param {string | null} token */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem(TOKEN);
  else sessionStorage.setItem(TOKEN, token);
}

/**
 * Sends a request. A 401 also raises the window's event `unauthenticated`.
 * @param {string} path below /v1/
 * @param {Record<string, Bytes | string | number | boolean | null | undefined>} query
 * @param {RequestInit & { isLong?: boolean, isRead?: boolean }} [options] `isLong` lifts the time limit
 * @throws {ApiError} unless the status is 2xx
 */
async function request(path, query, { isLong, isRead, ...options } = {}) {
  const pairs = Object.entries(query).flatMap(([name, value]) => {
    if (value == null) return [];
    return `${name}=${percentEncode(value instanceof Uint8Array ? value : fromText(String(value)))}`;
  });
  const headers = new Headers(options.headers);
  // It tells the node that this page has its origin, even if a proxy changes Host.
  headers.set("X-Requested-With", "console");
  const token = sessionStorage.getItem(TOKEN);
  if (token !== null) headers.set("Authorization", `Bearer ${token}`);
  const signals = [options.signal, isLong ? null : AbortSignal.timeout(TIMEOUT_MS)].filter((signal) => signal != null);
  // A relative address also works behind a proxy that adds a prefix.
  const url = `../v1/${path}${pairs.length ? "?" : ""}${pairs.join("&")}`;
  if (url.length > MAX_URL_BYTES) throw new ApiError(414, TOO_LONG);
  let response;
  try {
    response = await fetch(url, {
      ...options,
      headers,
      signal: AbortSignal.any(signals),
      cache: "no-store",
      redirect: "error",
    });
  } catch {
    const doubt = options.method && !isRead ? "; the change may or may not have been made" : "";
    throw new ApiError(0, `the node at ${location.host} does not respond${doubt}`);
  }
  if (response.ok) return response;
  const error = await refusal(response);
  if (response.status === 401) window.dispatchEvent(new CustomEvent("unauthenticated", { detail: error }));
  throw error;
}

/** @param {Response} response */
async function refusal(response) {
  const { status } = response;
  /** @type {{ message: string, state: string } | undefined} */
  const error = (await response.json().catch(() => null))?.error;
  if (!error) return new ApiError(status, status === 414 ? TOO_LONG : `the node answered with status ${status}`);
  // Such a denial ends with advice for callers that repeat their idempotency keys. Each of the console's is new.
  const hasAdvice = [401, 403].includes(status) && error.state === "not_sent";
  return new ApiError(status, hasAdvice ? error.message.replace(/; [^;]*$/, "") : error.message);
}

/**
 * The lines of a streamed body.
 * @param {Response} response
 */
async function* lines(response) {
  if (!response.body) return;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const parts = chunk.value.split("\n");
      parts[0] = rest + parts[0];
      rest = parts.pop() ?? "";
      yield* parts;
    }
  } catch {
    throw new ApiError(0, `the connection to ${location.host} broke`);
  } finally {
    reader.cancel().catch(() => {});
  }
}

/**
 * A field that is text under `name`, or base64 under `name_b64`.
 * @param {object} object
 * @param {string} name
 * @returns {Bytes | null}
 */
export function bytesOf(object, name) {
  const [text, encoded] = [Reflect.get(object, name), Reflect.get(object, `${name}_b64`)];
  if (typeof text === "string") return fromText(text);
  return typeof encoded === "string" ? fromBase64(encoded) : null;
}

/** @returns {Promise<Identity>} */
export async function whoami() {
  return (await request("console/session", {})).json();
}

/**
 * Waits for an overview that is newer than `afterMs`. It has only the samples since then.
 * @param {number} afterMs
 * @param {AbortSignal} signal
 * @returns {Promise<Overview>}
 */
export async function overview(afterMs, signal) {
  /** @type {Overview} */
  const next = await (await request("console/overview", { after: afterMs }, { signal })).json();
  takesIdempotencyKeys = next.durability !== "cache";
  return next;
}

/**
 * @param {AbortSignal} signal
 * @param {number} [database] all by default
 * @returns {Promise<Diagnostics>}
 */
export async function diagnostics(signal, database) {
  return (await request("diagnostics", { database }, { signal })).json();
}

/**
 * The number of keys in each database, and 0 for those that are not asked for.
 * @param {number[]} databases
 * @param {AbortSignal} signal
 * @returns {Promise<number[]>}
 */
export async function keyCounts(databases, signal) {
  const mask = databases.reduce((bits, database) => bits | (1 << database), 0);
  return (await request("console/databases", { mask }, { signal })).json();
}

/**
 * One page of keys, in no order.
 * @param {{ database: number, prefix: Bytes, match: Bytes | null, cursor: string | null, limit: number }} query
 * @param {AbortSignal} signal
 * @returns {Promise<{ keys: (Summary & { key: Bytes })[], cursor: string | null }>}
 */
export async function scan(query, signal) {
  /** @type {{ entries: { type?: CollectionType, value_bytes?: number, ttl_ms: number | null }[], cursor: string | null }} */
  const page = await (await request("keys", query, { signal, headers: { Accept: "application/json" } })).json();
  const keys = page.entries.map((entry) => ({
    key: bytesOf(entry, "key") ?? new Uint8Array(),
    type: entry.type,
    size: entry.value_bytes ?? null,
    expiresAt: inBrowserTime(entry.ttl_ms),
  }));
  return { keys, cursor: page.cursor };
}

/** @param {number | null} ttlMs */
function inBrowserTime(ttlMs) {
  return ttlMs === null ? null : Date.now() + ttlMs;
}

/**
 * A string, or the page of a collection at `offset`.
 * @param {number} database
 * @param {Bytes} key
 * @param {AbortSignal} signal
 * @returns {Promise<Entry | null>}
 */
export async function get(database, key, signal, offset = 0) {
  try {
    return await getString(database, key, signal);
  } catch (error) {
    if (!hasStatus(error, 409)) throw error;
  }
  try {
    const page = await (await request("items", { database, key, offset, limit: COLLECTION_PAGE }, { signal })).json();
    return {
      value: new Uint8Array(),
      collection: { ...page, offset },
      version: page.version,
      expiresAt: inBrowserTime(page.ttl_ms),
      expiresAtMs: page.expires_at_ms ?? null,
      isPinned: false,
      shard: page.shard,
    };
  } catch (error) {
    // It was deleted or replaced meanwhile.
    if (hasStatus(error, 404, 409)) return getString(database, key, signal);
    throw error;
  }
}

/**
 * Only a transaction reports the pin.
 * @param {number} database
 * @param {Bytes} key
 * @param {AbortSignal} signal
 * @returns {Promise<Entry | null>}
 */
async function getString(database, key, signal) {
  const body = JSON.stringify({ then: [{ op: "get", key_b64: toBase64(key) }] });
  const reply = await (await request("txn", { database }, { method: "POST", body, signal, isRead: true })).json();
  const [found] = reply.results;
  if (!found.found) return null;
  return {
    value: bytesOf(found, "value") ?? new Uint8Array(),
    version: found.version,
    expiresAt: inBrowserTime(found.ttl_ms),
    expiresAtMs: found.expires_at_ms ?? null,
    isPinned: found.pinned === true,
    shard: reply.shard,
  };
}

/**
 * Writes only if the key has `version`, or with `null` only if it is absent. Otherwise the status is 412.
 * @param {number} database
 * @param {Bytes} key
 * @param {Bytes} value
 * @param {string | null} version
 * @param {Lifetime} lifetime
 */
export async function put(database, key, value, version, lifetime) {
  await request("kv", { database, key, ...lifetime }, { method: "PUT", body: value, headers: condition(version) });
}

/**
 * Deletes only if the key has `version`.
 * @param {number} database
 * @param {Bytes} key
 * @param {string} version
 */
export async function remove(database, key, version) {
  await request("kv", { database, key }, { method: "DELETE", headers: condition(version) });
}

/**
 * Replaces an element, or with `null` deletes it, only if it is still as it was seen. Otherwise the status is 412.
 * @param {number} database
 * @param {Bytes} key
 * @param {SeenElement} element
 * @param {Bytes | null} value
 */
export async function changeElement(database, key, { type, name, old }, value) {
  const body = JSON.stringify({ type, name: toBase64(name), old: toBase64(old), new: value && toBase64(value) });
  await request("console/element", { database, key }, { method: "POST", body });
}

/**
 * Deletes the keys with a prefix, or only counts them.
 * @param {number} database
 * @param {Bytes} prefix
 * @param {{ isDryRun: boolean }} options
 * @returns {Promise<number>}
 */
export async function removePrefix(database, prefix, { isDryRun }) {
  const options = { method: "DELETE", isLong: true, isRead: isDryRun };
  return (await (await request("keys", { database, prefix, dry_run: isDryRun }, options)).json()).count;
}

/**
 * The browser repeats a request whose connection broke. An idempotency key makes the repeat return the first outcome. Without one, the
 * repeat of a write that was made fails its condition.
 * @param {string | null} version
 */
function condition(version) {
  const headers = new Headers(version === null ? { "If-None-Match": "*" } : { "If-Match": `"${version}"` });
  if (takesIdempotencyKeys) headers.set("Idempotency-Key", crypto.getRandomValues(new Uint32Array(4)).join("-"));
  return headers;
}

/**
 * @typedef {object} Watcher
 * @property {() => void} started every change from here on is reported
 * @property {(change: Change) => void} changed
 * @property {(shard: number) => void} missed changes to a shard were lost
 * @property {(error: unknown, isFinal: boolean) => void} failed
 */

/**
 * Reports changes until `signal` is aborted or the node refuses, and resumes after a broken connection. `EventSource` cannot send a token.
 * @param {number} database
 * @param {Bytes} prefix
 * @param {AbortSignal} signal
 * @param {Watcher} watcher
 */
export async function watch(database, prefix, signal, watcher) {
  const query = { database, prefix };
  /** @type {Record<string, string>} */
  const headers = {};
  while (!signal.aborted) {
    try {
      let [data, id] = ["", ""];
      for await (const line of lines(await request("watch", query, { headers, signal, isLong: true }))) {
        if (signal.aborted) return;
        if (line.startsWith("data:")) data += line.slice(5);
        else if (line.startsWith("id:")) id = line.slice(3).trim();
        else if (line === "") {
          if (id) headers["Last-Event-ID"] = id;
          if (data) dispatch(JSON.parse(data), watcher);
          data = "";
        }
      }
      throw new ApiError(0, "the node ended the watch");
    } catch (error) {
      if (signal.aborted) return;
      const isFinal = hasStatus(error, 400, 401, 403, 414);
      watcher.failed(error, isFinal);
      if (isFinal) return;
    }
    await sleep(RECONNECT_MS, signal);
  }
}

/**
 * @param {Omit<Change, "key" | "value"> & { became_collection?: true, error?: { message: string } }} line
 * @param {Watcher} watcher
 */
function dispatch(line, watcher) {
  const key = bytesOf(line, "key");
  if (line.error) throw new ApiError(503, line.error.message);
  const event = line.became_collection ? "create" : line.event;
  if (key) watcher.changed({ ...line, event, key, value: bytesOf(line, "value") });
  else if (line.event === "started") watcher.started();
  else if (line.event === "compacted") watcher.missed(line.shard);
}
