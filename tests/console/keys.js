// The tests of browsing, editing and watching keys. They run in order, on a page that is signed in.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";

import { SCRIPT, button, cluster, page, path, put, putAll, read, region, see, value, visit } from "./fixture.js";

const editedValue = () => page.getByRole("textbox", { name: "Value" });
const answer = (name) => button(name, page.getByRole("dialog")).click();
const listed = (name) => page.locator(".key-list").getByRole("link", { name, exact: true });

/** The contrast of each kind of JSON token with the background of the value, as WCAG defines it. It runs in the page. */
function contrasts(token) {
  const luminance = (color) => {
    const parts = color.match(/[\d.]+/g).map((part) => part / 255);
    const [red, green, blue] = parts.map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4));
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  const background = luminance(getComputedStyle(token.parentElement).backgroundColor);
  return ["string", "literal", "name"].map((kind) => {
    token.className = kind;
    const text = luminance(getComputedStyle(token).color);
    return Math.max(text, background) / Math.min(text, background);
  });
}

/** Those that a store and a cache both run. */
export function keyTests() {
  test("markup in keys and values stays text, in the browser and in the watch", async () => {
    await visit("watch", { prefix: "<" });
    await see("Live");
    await put(SCRIPT, SCRIPT);
    await page.getByRole("link", { name: SCRIPT }).waitFor();
    assert.equal(await page.getByRole("cell", { name: SCRIPT }).count(), 2);
    assert.equal(await page.locator("main img, main script").count(), 0);
    await page.getByRole("link", { name: SCRIPT }).click();
    assert.equal(await value().textContent(), SCRIPT);
    await page.locator(".key-list").getByRole("link", { name: SCRIPT }).waitFor();
    assert.equal(await page.locator("main img, main script").count(), 0);
  });

  test("another database has a tree with sizes and times to live, patterns, and deletion by prefix", async () => {
    const entries = [
      { key: "shop:cart:1", value: "x".repeat(2048), ttl_ms: 36_000_000 },
      { key: "shop:cart:2", value: "x".repeat(1024) },
      { key: "shop:name", value: "x" },
      { key: "top", value: "other database" },
    ];
    await putAll(entries, 3);
    await visit("keys", { database: 2 });
    await see("Database 2 has no keys.");
    await page.getByRole("link", { name: "Database 3 has 4 keys" }).click();
    const row = (name) => page.locator(".key-row", { hasText: name });
    await page.getByRole("button", { name: /^shop: ?3$/ }).press("ArrowRight");
    await see("3 KiB", row("cart:"));
    await row("cart:").getByRole("button", { expanded: false }).click();
    await see("10 h", row("2 KiB"));
    await button("List").click();
    await button("Sort by Size").click();
    assert.deepEqual(await page.locator(".key-list a").allTextContents(), [
      "shop:cart:1",
      "shop:cart:2",
      "top",
      "shop:name",
    ]);
    await button("Tree").click();

    await page.getByLabel("Key prefix").fill("*:cart:?");
    await page.keyboard.press("Enter");
    await region("2 keys").waitFor();
    assert.equal(await page.locator("[aria-label^=Delete]").count(), 0, "a prefix has more keys than the pattern");

    await page.getByLabel("Database").selectOption("0");
    await page.getByLabel("Database").selectOption("3");
    await page.getByRole("link", { name: "top" }).click();
    await see("other database", value());
    await put("shop:kept", "in database 0");
    await row("shop:").hover();
    await button("Delete shop:").click();
    await see("Delete 3 keys?");
    await button("Delete", page.getByRole("dialog")).click();
    await see("Deleted 3 keys.");
    await region("1 key").waitFor();
    assert.equal(await read("shop:kept"), "in database 0");
  });

  test("a value is shown as JSON, text or hex, and downloaded", async () => {
    const json = '{"id":12345678901234567890}';
    await put("doc", json);
    await visit("keys", { key: "doc" });
    await see("12345678901234567890", value());
    assert.equal(await value().textContent(), '{\n  "id": 12345678901234567890\n}');
    assert.ok((await value().locator(".name").evaluate(contrasts)).every((contrast) => contrast >= 4.5));
    await button("Text").click();
    assert.equal(await value().textContent(), json);
    await button("Hex").click();
    assert.match(await value().textContent(), /^00000000 {2}7b 22 69 64/);
    const [download] = await Promise.all([page.waitForEvent("download"), button("Download").click()]);
    assert.equal(await readFile(await download.path(), "utf8"), json);
  });

  test("collections are listed with their types, and shown a page at a time", async () => {
    const entry = { id: "1-1", fields: [{ field: "f", value: SCRIPT }] };
    const lines = [
      { key: "typed:list", type: "list", items: Array.from({ length: 250 }, (_, n) => ({ value: `job ${n}` })) },
      { key: "typed:zset", type: "zset", items: [{ member_b64: "/w==", score: "1.5" }] },
      { key: "typed:stream", type: "stream", items: [entry, { record: "group", group: "workers", last_id: "0-0" }] },
    ];
    await writeFile(join(cluster.directory, "typed.ndjson"), lines.map((line) => JSON.stringify(line)).join("\n"));
    await cluster.run("kv", "import", "typed.ndjson");
    const cell = (name) => region("Entry").getByRole("cell", { name, exact: true }).waitFor();
    await visit("keys", { prefix: "typed:", key: "typed:list" });
    await page.locator(".key-list .tag").getByText("zset").waitFor();
    await cell("job 99");
    await button("Next").click();
    await cell("job 100");
    await button("Last").click();
    await see("Items 201 to 250 of 250");
    await button("Back").click();
    await cell("job 100");
    assert.equal(await button("Edit", region("Entry").locator("header")).count(), 0);
    await page.getByRole("link", { name: "typed:zset" }).click();
    await cell(String.raw`\xff`);
    await cell("1.5");
    await page.getByRole("link", { name: "typed:stream" }).click();
    await cell(`f: ${SCRIPT}`);
    await cell("workers");
    assert.equal(await page.locator("main img, main script").count(), 0);
    await visit("keys", { key: "doc" });
    await cluster.run("kv", "delete", "--prefix", "typed:");
  });

  test("a key and a value of any bytes can be created, but not over an existing key", async () => {
    const key = String.raw`../a b+%&#\xff`;
    for (const outcome of [/^00000000 {2}00 ff 0d 0a/, "Not saved: this key already exists"]) {
      await button("New key").click();
      await page.getByLabel("Key", { exact: true }).fill(key);
      await button("Hex").click();
      await page.getByRole("textbox", { name: "Value" }).fill("00 ff 0d 0a");
      await button("Save").click();
      await see(outcome);
    }
    await button("Cancel").click();
    const stored = await cluster.fetch("/v1/kv?key=..%2Fa%20b%2B%25%26%23%FF");
    assert.deepEqual([...new Uint8Array(await stored.arrayBuffer())], [0, 255, 13, 10]);
  });

  test("an edit never replaces an unseen change, and keeps the expiry", async () => {
    await put("shared", "first", "&ttl=1h");
    await visit("keys", { key: "shared" });
    await see("first", value());
    await button("Edit").click();
    await page.getByRole("textbox", { name: "Value" }).fill("mine");
    await put("shared", "theirs", "&ttl=1h");
    await button("Save").click();
    await see(/Not saved: the key has changed.*theirs/);
    assert.equal(await read("shared"), "theirs");
    await button("Overwrite").click();
    await see("mine", value());
    const stored = await cluster.fetch(path("shared"));
    assert.equal(await stored.text(), "mine");
    assert.ok(Number(stored.headers.get("Generation-Ttl-Ms")) > 3_000_000);
  });

  test("an edit changes only what was edited", async () => {
    const body = JSON.stringify({ then: [{ op: "get", key: "lock" }] });
    const stored = async () => (await (await cluster.fetch("/v1/txn", { method: "POST", body })).json()).results[0];
    const edit = async (change) => {
      await button("Edit").click();
      await change();
      await button("Save").click();
      await button("Edit").waitFor();
      const entry = await stored();
      return [entry.value, entry.pinned, entry.expires_at_ms];
    };
    await put("lock", "old", "&ttl=1h&pin=true");
    const first = (await stored()).expires_at_ms;
    await visit("keys", { key: "lock" });
    await region("Entry").getByText("Pinned", { exact: true }).waitFor();
    assert.deepEqual(await edit(() => page.getByRole("textbox", { name: "Value" }).fill("new")), ["new", true, first]);
    const [text, isPinned, second] = await edit(() => page.getByLabel("Time to live", { exact: true }).fill("2h"));
    assert.deepEqual([text, isPinned, second > first], ["new", true, true]);
    assert.deepEqual(await edit(() => page.getByLabel("Pinned").uncheck()), ["new", undefined, second]);
    await visit("keys", { key: "shared" });
    await see("mine", value());
  });

  test("a deletion is confirmed, and never removes an unseen change", async () => {
    await put("shared", "newer");
    for (const [outcome, status] of [
      ["Not deleted", 200],
      ["The key was deleted", 404],
    ]) {
      await button("Delete").click();
      await button("Delete", page.getByRole("dialog")).click();
      await see(outcome);
      assert.equal((await cluster.fetch(path("shared"))).status, status);
    }
  });

  test("a live list and its entry follow the changes", async () => {
    await put("live:a", "old");
    await visit("keys", { prefix: "live:", key: "live:a" });
    await see("old", value());
    await page.getByLabel("Live", { exact: true }).check();
    await region("1 key").waitFor();
    await put("live:a", "new");
    await put("live:b", "x");
    await see("new", value());
    await region("2 keys").waitFor();
    await cluster.fetch(path("live:a"), { method: "DELETE" });
    await see("This key does not exist");
    await region("1 key").waitFor();
  });

  test("an overwritten key does not pass on an expiry that the form does not show", async () => {
    const ttl = async () => (await cluster.fetch(path("reused"))).headers.get("Generation-Ttl-Ms");
    await visit("keys", { prefix: "reused" });
    for (const start of ["New key", "Edit"]) {
      await button(start).click();
      await put("reused", "short-lived", "&ttl=1h&pin=true");
      await editedValue().fill(`lasting by ${start}`);
      await button("Save").click();
      await button("Overwrite").click();
      await see(`lasting by ${start}`, value());
      assert.equal(await ttl(), null);
    }
  });

  test("a new collection is a creation, in the watch of a pattern and in a live list", async () => {
    await visit("watch");
    await page.getByLabel("Key prefix").fill("w:*:cart");
    await page.keyboard.press("Enter");
    await see("all keys that begin with w:");
    await see("Live");
    await cluster.redis(["HSET w:first f v"]);
    await page.getByRole("row", { name: /create w:first collection/ }).waitFor();
    await visit("keys", { prefix: "w:" });
    await region("1 key").waitFor();
    const isListed = page.waitForResponse(/\/v1\/keys\?/);
    await page.getByLabel("Live", { exact: true }).check();
    await isListed;
    await region("1 key").waitFor();
    await cluster.redis(["RPUSH w:second job"]);
    await listed("w:second").click();
    await see("list", listed("w:second"));
  });
}

/** Those of the page's own behaviour, which is the same for a store and a cache. */
export function pageTests() {
  test("keys are listed by prefix, a page at a time", async () => {
    await putAll(Array.from({ length: 2100 }, (_, n) => ({ key: `user:${n}`, value: "x" })));
    await visit("keys");
    await page.getByLabel("Key prefix").fill("user:");
    await page.keyboard.press("Enter");
    await region("2,000 keys, and more").waitFor();
    await button("Load more").click();
    await region("2,100 keys").waitFor();
    await button("Show 200 more of 1,900").click();
    await page.getByRole("link", { name: "user:399", exact: true }).waitFor();
    await page.getByRole("link", { name: "user:0", exact: true }).focus();
    await page.keyboard.press("ArrowDown");
    await page.keyboard.press("Enter");
    await region("Entry").getByRole("heading", { name: "user:1", exact: true }).waitFor();
  });

  test("no view is wider than a phone", async () => {
    await put("hot", "x");
    await page.setViewportSize({ width: 375, height: 700 });
    for (const [view, text] of [
      ["overview", "Nodes up"],
      ["nodes", "Node 1"],
      ["watch", "Live"],
      ["keys", "Version"],
    ]) {
      await visit(view, { key: "hot" });
      await see(text);
      await page.waitForFunction(() => document.documentElement.scrollWidth <= 375);
    }
    await page.setViewportSize({ width: 1440, height: 900 });
  });

  test("a search and a click read the entry again, and drop what was said of it", async () => {
    await put("fresh", "first");
    await visit("keys", { prefix: "fresh", key: "fresh" });
    await see("first", value());
    await put("fresh", "second");
    await listed("fresh").click();
    await see("second", value());
    await button("Delete").click();
    await answer("Delete");
    await see("The key was deleted");
    await see("This key does not exist");
    await put("fresh", "third");
    await button("Search").click();
    await see("third", value());
    assert.equal(await page.getByText("The key was deleted").count(), 0);

    const requests = /\/v1\/(txn|keys)\?/;
    await page.route(requests, (route) => route.abort("connectionrefused"));
    await button("Search").click();
    await region("The search failed").waitFor();
    await see("does not respond", region("Entry"));
    await page.unroute(requests);
    await button("Search").click();
    await region("1 key").waitFor();
    assert.equal(await page.getByRole("alert").filter({ hasText: "does not respond" }).count(), 0);
  });

  test("an edit is dropped only after a question", async () => {
    await putAll(["draft:a", "draft:b"].map((key) => ({ key, value: `value of ${key}` })));
    await visit("keys", { prefix: "draft:", key: "draft:a" });
    await see("value of draft:a", value());
    await button("Edit").click();
    await editedValue().fill("unsaved");
    const address = page.url();
    for (const way of [
      listed("draft:b"),
      listed("draft:a"),
      button("New key"),
      page.getByRole("link", { name: "Nodes" }),
      button("Sign out"),
    ]) {
      await way.click();
      await answer("Cancel");
      await page.locator("dialog").waitFor({ state: "detached" });
      assert.equal(await editedValue().inputValue(), "unsaved");
    }
    assert.equal(await page.evaluate(() => location.href), address);
    await listed("draft:b").click();
    await answer("Discard");
    await see("value of draft:b", value());
    await button("Edit").click();
    await listed("draft:a").click();
    await see("value of draft:a", value());
  });

  test("broken JSON, a time to live of 0 and a long key are explained", async () => {
    await put("settings", '{"a":1}');
    await visit("keys", { prefix: "settings", key: "settings" });
    await see('"a"', value());
    await button("Edit").click();
    await editedValue().fill('{"a":1,}');
    await page.getByLabel("Time to live", { exact: true }).fill("0s");
    await button("Save").click();
    await see("must be longer than 0");
    await page.getByLabel("Time to live", { exact: true }).clear();
    await button("Save").click();
    await see("not valid JSON");
    assert.equal(await read("settings"), '{"a":1}');
    await answer("Save anyway");
    await see('{"a":1,}', value());

    await button("New key").click();
    await page.getByLabel("Key", { exact: true }).fill("/".repeat(22_000));
    await button("Save").click();
    await see("too long for the console");
    await button("Cancel").click();
  });
}
