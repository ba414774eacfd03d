// The console in Chromium, against real caches.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";

import { TIMEOUT_MS, openPage } from "./browser.js";
import {
  browser,
  cluster,
  during,
  origin,
  page,
  put,
  putAll,
  read,
  region,
  see,
  useCluster,
  visit,
} from "./fixture.js";
import { keyTests } from "./keys.js";

const signIn = () => page.goto(`${origin}/console/#token=${cluster.token}`).then(() => see("Nodes up"));
const figures = () => page.locator(".figures");

// With one node, a busy machine cannot cost it a shard.
describe("a cache", { timeout: 10 * TIMEOUT_MS }, () => {
  useCluster("--as-cache", "--nodes", "1");
  before(signIn);

  test("the hit ratio is shown also while nothing is read", async () => {
    await see(/Hit ratio–no reads yet/, figures());
    await put("present", "x");
    await Promise.all(["present", "present", "present", "absent"].map(read));
    await see(/Hit ratio75%of all reads \(4\)/, figures());
  });

  keyTests();
});

describe("a cache that loses a node", { timeout: 5 * TIMEOUT_MS }, () => {
  useCluster("--as-cache", "--nodes", "3", "--memory", "16MiB", "--max-records", "1600");
  before(signIn);

  const overview = async () => (await cluster.fetch("/v1/console/overview")).json();
  const status = async () => JSON.parse(await cluster.run("status", "--json"));
  /** The first result of `ask` that `holds`. */
  async function until(ask, holds) {
    const { promise, resolve } = Promise.withResolvers();
    return during(promise, () => ask().then((result) => holds(result) && resolve(result)));
  }

  test("the loss is a finding, an event, a line of the status and a metric, and no total falls", async () => {
    await putAll(Array.from({ length: 2400 }, (_, n) => ({ key: `entry:${n}`, value: "x" })));
    const filledAtMs = Date.now();
    const isSettled = ({ taken_ms: takenMs, shards }) =>
      takenMs > filledAtMs &&
      shards.every(({ state }) => state === "healthy") &&
      shards.some(({ leader }) => leader === "3");
    const full = await until(overview, isSettled);
    await see("of 48 MiB", figures());

    process.kill(cluster.nodes[2].pid, "SIGKILL");
    await see(/Shards? .* lost .* ago, with about \d+ entries/, region("Health"));
    await see("A cache heals by itself", region("Health"));
    await see("The cache serves requests, but needs attention");
    await see("of 32 MiB", figures());
    const healed = await until(overview, ({ health }) => health === "degraded");
    assert.ok(full.databases[0].evictions > 0 && healed.databases[0].evictions >= full.databases[0].evictions);

    const { losses } = await status();
    const shards = losses.flatMap((loss) => loss.shards);
    const estimate = losses.reduce((sum, loss) => sum + loss.estimated_entries, 0);
    const gone = full.databases[0].keys - healed.databases[0].keys;
    assert.ok(Math.abs(estimate - gone) < gone / 4, `${estimate} for ${gone}`);
    assert.match(await cluster.run("status"), /^lost .* ago: shards? .*, with about \d+ entries$/m);
    const metrics = async () => (await fetch(`${origin}/metrics`)).text();
    const counted = await until(metrics, (text) => text.includes(`generation_shards_lost_total ${shards.length}`));
    assert.match(counted, /^generation_entries_lost_total [1-9]/m);
  });

  test("a console that is opened later dates the loss, and not the failure that it has not seen", async () => {
    const other = cluster.nodes[1].http;
    const late = await openPage(browser, other);
    await late.page.goto(`${other}/console/#token=${cluster.token}`);
    const event = (text) => late.page.locator(".events li").filter({ hasText: text }).first();
    await late.page.getByRole("link", { name: "Events", exact: true }).click();
    await see("began earlier", event(/3 (is|are) already down/));
    await see(/\d+ (s|min) ago/, event("lost, with about"));
    assert.deepEqual(late.faults, []);
    await visit("events");
    await see("lost, with about");
    assert.equal(await page.getByText("lost majority").count(), 0);
  });
});
