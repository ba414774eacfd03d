// What the signed-in identity may do. This only shapes the page: the node authorizes every request.

import { bytesOf } from "./api.js";

/**
 * The prefixes under which an action is allowed.
 * @param {Identity} identity
 * @param {"read" | "write" | "watch"} action
 * @returns {Bytes[]}
 */
export function prefixes({ admin, grants }, action) {
  if (admin) return [new Uint8Array()];
  return grants
    .filter((grant) => grant.allow.includes(action))
    .map((grant) => bytesOf(grant, "prefix") ?? new Uint8Array());
}

/**
 * @param {Identity} identity
 * @param {"read" | "write" | "watch"} action
 * @param {Bytes} key
 */
export function may(identity, action, key) {
  return prefixes(identity, action).some((prefix) => prefix.every((byte, at) => key[at] === byte));
}
