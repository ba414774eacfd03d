// The curve of hit ratios, which is estimated from sampled keys.

import assert from "node:assert/strict";
import { test } from "node:test";

import { launch, openPage } from "./browser.js";
import { startCluster } from "./cluster.js";

test("the overview draws the hit ratio by memory once there are enough samples", async (context) => {
  const cluster = await startCluster("--evict", "--nodes", "1", "--max-records", "16000");
  context.after(() => cluster.stop());
  const browser = await launch();
  context.after(() => browser.close());
  const origin = cluster.nodes[0].http;
  const { page, faults } = await openPage(browser, origin);
  await page.goto(`${origin}/console/#token=${cluster.token}`);
  const card = page.getByRole("region", { name: "Hit ratio by memory", exact: true });
  await card.getByText("No recent reads").waitFor();

  await cluster.redis(["MGET a b c d"]);
  await card.getByText("Too few samples").waitFor();

  // The keys fit, but would not in half the memory, where a loop over them hardly ever hits.
  const groups = Array.from({ length: 120 }, (_, tag) => Array.from({ length: 100 }, (_, key) => `{${tag}}${key}`));
  await cluster.redis(groups.map((keys) => `MSET ${keys.join(" v ")} v`));
  for (let pass = 0; pass < 14; pass++) await cluster.redis(groups.map((keys) => `MGET ${keys.join(" ")}`));
  await card.getByText(/Half[1-4]?\d(\.\d)?%Now(100|[6-9]\d)/).waitFor();
  assert.deepEqual(faults, []);
});
