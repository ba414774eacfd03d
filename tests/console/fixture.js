// The cluster, the browser and the page that the tests of one suite share, with the ways to use them.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { after, afterEach, before } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { launch, openPage } from "./browser.js";
import { startCluster } from "./cluster.js";

export const SCRIPT = "<script>alert(1)</script><img src=x onerror=alert(2)>";

export let cluster, browser, origin, page;

/**
 * Gives the suite that calls it a cluster, and a page of its first node that must have no faults.
 * @param {...string} options of `generation dev`
 */
export function useCluster(...options) {
  let faults;
  before(async () => {
    browser = await launch();
    cluster = await startCluster(...options);
    origin = cluster.nodes[0].http;
    ({ page, faults } = await openPage(browser, origin));
  });
  after(() => Promise.all([browser?.close(), cluster?.stop()]));
  afterEach(() => assert.deepEqual(faults.splice(0), []));
}

export const path = (key) => `/v1/kv?key=${encodeURIComponent(key)}`;
export const read = async (key) => (await cluster.fetch(path(key))).text();
export const button = (name, scope = page) => scope.getByRole("button", { name, exact: true });
export const region = (name) => page.getByRole("region", { name, exact: true });
export const see = (text, scope = page) => scope.getByText(text).first().waitFor();
export const value = () => page.getByRole("group", { name: "Value" });
export const visit = (view, parameters = {}) =>
  page.goto(`${origin}/console/#/${view}?${new URLSearchParams(parameters)}`);

export async function put(key, body, query = "") {
  const response = await cluster.fetch(path(key) + query, { method: "PUT", body });
  assert.ok(response.ok, await response.text());
}

export async function putAll(entries, database = 0) {
  for (let at = 0; at < entries.length; at += 1000) {
    const body = JSON.stringify({ operations: entries.slice(at, at + 1000).map((entry) => ({ op: "put", ...entry })) });
    const response = await cluster.fetch(`/v1/batch?database=${database}&timeout=1m`, { method: "POST", body });
    assert.ok((await response.json()).results.every((result) => result.found));
  }
}

export async function configure(node, change) {
  const file = join(cluster.directory, `.generation/node-${node}.toml`);
  await writeFile(file, change(await readFile(file, "utf8")));
}

/** Repeats `work` until `condition` is fulfilled. */
export async function during(condition, work) {
  let isDone = false;
  const done = condition.finally(() => (isDone = true));
  done.catch(() => {});
  while (!isDone) await Promise.all([work(), sleep(20)]);
  return done;
}
