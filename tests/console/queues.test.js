// The page of a database, and changes of elements, in Chromium. CONSOLE_SCREENSHOTS names a directory for pictures of them.

import assert from "node:assert/strict";
import { join } from "node:path";
import { after, afterEach, before, describe, test } from "node:test";

import { TIMEOUT_MS, launch, openPage } from "./browser.js";
import { startCluster } from "./cluster.js";

let cluster, browser, origin, page, faults;

const region = (name) => page.getByRole("region", { name, exact: true });
const row = (name, text) => region(name).getByRole("row").filter({ hasText: text });
const button = (name, scope) => scope.getByRole("button", { name, exact: true });
const visit = (view, parameters = {}) => page.goto(`${origin}/console/#/${view}?${new URLSearchParams(parameters)}`);
const redis = (commands, unanswered) => cluster.redis(["SELECT 1", ...commands], unanswered);
const times = (count, command) => Array.from({ length: count }, (_, number) => command(number));

async function photograph(name) {
  const directory = process.env.CONSOLE_SCREENSHOTS;
  if (directory) await page.screenshot({ path: join(directory, `${name}.png`), fullPage: true });
}

/** Presses a button in the row with `text`, and answers its dialog. `meanwhile` runs while that is open. */
async function change(text, value, meanwhile) {
  await button(value === null ? "Delete" : "Edit", row("Entry", text).last()).click();
  const dialog = page.getByRole("dialog");
  if (value !== null) await dialog.getByRole("textbox").fill(value);
  await meanwhile?.();
  const answered = page.waitForResponse((response) => response.url().includes("/v1/console/element"));
  await button(value === null ? "Delete" : "Save", dialog).click();
  await answered;
}

describe("queues", { timeout: 5 * TIMEOUT_MS }, () => {
  before(async () => {
    browser = await launch();
    cluster = await startCluster("--nodes", "3", "--durability", "memory");
    await cluster.run("database", "set", "1", "--unsharded", "--policy", "no-evict", "--quota", "256KiB");
    origin = cluster.nodes[0].http;
    ({ page, faults } = await openPage(browser, origin));
    await page.goto(`${origin}/console/#token=${cluster.token}`);
  });
  after(() => Promise.all([browser?.close(), cluster?.stop()]));
  afterEach(() => assert.deepEqual(faults.splice(0), []));

  test("elements are edited and deleted while their queue moves, but never an unseen value", async () => {
    await redis(["RPUSH list first twice middle twice", "HSET hash field old", "ZADD zset 1 member", "SADD set a b"]);
    await redis(["XADD stream 1-1 f one", "XADD stream 2-1 f two"]);
    const open = async (key, text) => {
      await visit("keys", { database: 1, key });
      await row("Entry", text).first().waitFor();
    };
    await open("list", "middle");
    await change("twice", null);
    await row("Entry", /^3/).waitFor({ state: "detached" });
    await change("middle", "edited", () => Promise.all([redis(["LPOP list"]), photograph("element")]));
    await row("Entry", "edited").waitFor();
    await open("hash", "old");
    await change("old", "mine", () => redis(["HSET hash field theirs"]));
    await page.getByText("Nothing was changed").waitFor();
    await row("Entry", "theirs").waitFor();
    await change("theirs", "mine");
    await open("zset", "member");
    await change("member", "much");
    await page.getByText("not a valid float").waitFor();
    await change("member", "2.5");
    await open("set", /^b/);
    await change(/^b/, "c");
    await open("stream", "f: one");
    await change("f: one", null);
    const reads = ["LRANGE list 0 -1", "HGET hash field", "ZSCORE zset member", "SMISMEMBER set b c", "XLEN stream"];
    const words = (await redis(reads)).replies.split("\r\n").filter((line) => /^[^$*+]/.test(line));
    assert.deepEqual(words, ["twice", "edited", "mine", "2.5", ":0", ":1", ":1", "end-of-replies"]);
  });

  test("a change needs the permission for its key", async () => {
    await cluster.run("access", "role", "set", "lists", "--grant", "read@1", "--grant", "write@1:list");
    const token = (await cluster.run("access", "token", "create", "lists", "--role", "lists")).trim();
    const body = JSON.stringify({ type: "set", name: btoa("a"), old: btoa("a"), new: null });
    const init = { method: "POST", body, headers: { Authorization: `Bearer ${token}` } };
    assert.equal((await cluster.fetch("/v1/console/element?database=1&key=set", init)).status, 403);
    assert.equal((await cluster.fetch("/v1/console/element?database=1&key=list", init)).status, 412);
  });

  test("a database's page shows its queues, groups and waiting clients, and names a full quota", async () => {
    await redis([...times(30, () => "XADD events * f v"), "XGROUP CREATE events mailers 0"]);
    await redis(["XREADGROUP GROUP mailers one COUNT 7 STREAMS events >", "RPUSH queue:mail first"]);
    const clients = await Promise.all(
      ["BLPOP queue:idle 0", "BRPOP queue:idle 0", "PSUBSCRIBE news.*"].map((command) => redis([command], 1)),
    );
    try {
      await visit("databases");
      await page.getByRole("link", { name: "Database 1", exact: true }).click();
      await row("Consumer groups", /events\s*mailers\s*1\s*23\s*7/).waitFor();
      await row("Blocked clients", /queue:idle\s*2/).waitFor();
      await row("Subscribers", /news\.\*\s*Pattern\s*1/).waitFor();
      const { replies } = await redis(times(300, () => `RPUSH queue:mail ${"x".repeat(1000)}`));
      assert.match(replies, /-OOM .* database 1 within its quota of 256KiB/);
      await row("Largest queues", /queue:mail\s*List\s*2\d\d\s*\+/).waitFor();
      await region("Length").getByText("queue:mail").waitFor();
      await page.getByText(/Database 1 fills 9\d % of its quota.*drain its queues/).waitFor();
      await photograph("database");
    } finally {
      for (const client of clients) client.close();
    }
  });
});
