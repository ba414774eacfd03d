// What the signed-in identity may do. This only shapes the page: the node authorizes every request.

import { bytesOf } from "./api.js";

/** @typedef {"read" | "write" | "watch"} Action */

export const DATABASES = Array.from({ length: 16 }, (_, database) => database);

/**
 * The prefixes of a database under which an action is allowed. Unless a grant lists databases, one with a prefix covers database 0, and
 * one without covers all.
 * @param {Identity} identity
 * @param {Action} action
 * @param {number} database
 * @returns {Bytes[]}
 */
export function prefixes({ admin, grants }, action, database) {
  if (admin) return [new Uint8Array()];
  return grants.flatMap((grant) => {
    const prefix = bytesOf(grant, "prefix") ?? new Uint8Array();
    const covers = grant.databases?.includes(database) ?? (database === 0 || prefix.length === 0);
    return covers && grant.allow.includes(action) ? [prefix] : [];
  });
}

/**
 * @param {Identity} identity
 * @param {Action} action
 * @param {number} database
 * @param {Bytes} key or a prefix
 */
export function may(identity, action, database, key) {
  return prefixes(identity, action, database).some((prefix) => prefix.every((byte, at) => key[at] === byte));
}
