// The console in Chromium, against one real cluster of three nodes. The tests run in order, and the last ones kill nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile, readdir, stat, writeFile } from "node:fs/promises";
import { createServer, get, request } from "node:http";
import { join } from "node:path";
import { after, afterEach, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { PROXY_NAME, TIMEOUT_MS, launch, openPage } from "./browser.js";
import { ROOT, startCluster, startProxy } from "./cluster.js";
import { largeOverview } from "./large.js";

const SCRIPT = "<script>alert(1)</script><img src=x onerror=alert(2)>";

let cluster, browser, origin, page, faults;

const path = (key) => `/v1/kv?key=${encodeURIComponent(key)}`;
const read = async (key) => (await cluster.fetch(path(key))).text();
const button = (name, scope = page) => scope.getByRole("button", { name, exact: true });
const region = (name) => page.getByRole("region", { name, exact: true });
const see = (text, scope = page) => scope.getByText(text).first().waitFor();
const value = () => page.getByRole("group", { name: "Value" });
const visit = (view, parameters = {}) => page.goto(`${origin}/console/#/${view}?${new URLSearchParams(parameters)}`);

async function put(key, body, query = "") {
  const response = await cluster.fetch(path(key) + query, { method: "PUT", body });
  assert.ok(response.ok, await response.text());
}

async function putAll(entries, database = 0) {
  for (let at = 0; at < entries.length; at += 1000) {
    const body = JSON.stringify({ operations: entries.slice(at, at + 1000).map((entry) => ({ op: "put", ...entry })) });
    const response = await cluster.fetch(`/v1/batch?database=${database}&timeout=1m`, { method: "POST", body });
    assert.ok((await response.json()).results.every((result) => result.found));
  }
}

async function configure(node, change) {
  const file = join(cluster.directory, `.generation/node-${node}.toml`);
  await writeFile(file, change(await readFile(file, "utf8")));
}

/** Repeats `work` until `condition` is fulfilled. */
async function during(condition, work) {
  let isDone = false;
  const done = condition.finally(() => (isDone = true));
  done.catch(() => {});
  while (!isDone) await Promise.all([work(), sleep(20)]);
  return done;
}

describe("console", { timeout: 15 * TIMEOUT_MS }, () => {
  before(async () => {
    browser = await launch();
    cluster = await startCluster("--nodes", "3");
    origin = cluster.nodes[0].http;
    ({ page, faults } = await openPage(browser, origin));
  });
  after(() => Promise.all([browser?.close(), cluster?.stop()]));
  afterEach(() => assert.deepEqual(faults.splice(0), []));

  test("every file is embedded, and confined by the content security policy", async () => {
    const directory = join(ROOT, "src/http/console");
    for (const name of await readdir(directory, { recursive: true })) {
      if (name.endsWith(".d.ts") || (await stat(join(directory, name))).isDirectory()) continue;
      const url = `${origin}/console/${name.replace("index.html", "")}`;
      const response = await fetch(url);
      assert.equal(response.status, 200, `${name} is missing in assets.rs`);
      const [served, stored] = [await response.text(), await readFile(join(directory, name), "utf8")];
      assert.ok(served === stored || process.env.CONSOLE_FROM_DISK, `${name} has changed since the build`);
      assert.match(
        response.headers.get("content-security-policy"),
        /^default-src 'none'; script-src 'self';.*frame-ancestors 'none'/,
      );
      assert.equal((await fetch(url, { headers: { "If-None-Match": response.headers.get("etag") } })).status, 304);
    }
    for (const name of ["uPlot.iife.min.js", "uPlot.min.css"]) {
      const [vendored, released] = [
        join(directory, "vendor", name),
        join(ROOT, "tests/console/node_modules/uplot/dist", name),
      ];
      assert.ok((await readFile(vendored)).equals(await readFile(released)), `${name} differs from the package's`);
    }
  });

  test("data needs credentials, the node's own origin and a known host", async () => {
    for (const route of ["/v1/console/overview", "/v1/console/session", "/v1/console/databases?mask=1"]) {
      assert.equal((await fetch(origin + route)).status, 401);
      assert.equal((await cluster.fetch(route, { headers: { Origin: "http://other.invalid" } })).status, 403);
      assert.equal((await cluster.fetch(route)).status, 200);
    }
    assert.equal((await cluster.fetch("/v1/console/overview?after=soon")).status, 400);
    const renamed = await new Promise((resolve) =>
      get(`${origin}/console/`, { headers: { Host: "other.invalid" } }, resolve),
    );
    assert.equal(renamed.resume().statusCode, 403);
  });

  test("the root leads to the sign-in, which refuses a wrong token and works by keyboard", async () => {
    await page.goto(origin);
    assert.equal(page.url(), `${origin}/console/`);
    await page.getByLabel("Access token").fill("wrong");
    await page.keyboard.press("Enter");
    await page.getByRole("alert").waitFor();
    await page.keyboard.insertText(cluster.token);
    await page.keyboard.press("Enter");
    await see("The cluster is healthy");
    await page.reload();
    await see("3 / 3");
    assert.deepEqual(await page.context().cookies(), []);
  });

  test("the charts show the load", async () => {
    await put("hot", "x");
    const figures = [
      see(/Reads[1-9]/, region("Throughput")),
      see(/Writes[1-9]/, region("Throughput")),
      see(/Read p50\d+.* [µm]?s/, region("Latency")),
      see(/Write p50\d+.* [µm]?s/, region("Latency")),
      see(/Hits[45]\d/, region("Hit ratio")),
      see(/Used[1-9]/, region("Memory")),
      see(/Refused(0\.)?[1-9]/, region("Errors")),
      see(/Expired(0\.)?[1-9]/, region("Evictions")),
      see(/HTTP[1-9]/, region("Clients")),
    ];
    const refused = () => cluster.fetch("/v1/keys?cursor=99.0").then((response) => response.text());
    const load = () => [
      read("hot"),
      read("absent"),
      put("hot", "x"),
      put(`${Math.random()}`, "", "&ttl=1ms"),
      refused(),
    ];
    await during(Promise.all(figures), () => Promise.all(load()));
    await visit("nodes");
    await page.getByRole("row", { name: /Node 2.* \d+\.\d+\.\d+ \d+ (s|min) \d+% of 1 core.*iB.*iB/ }).waitFor();
  });

  test("the overview lists the databases that are set", async () => {
    await cluster.run("database", "set", "9", "--unsharded", "--policy", "no-evict", "--quota", "1MiB");
    await putAll([{ key: "job", value: "x" }], 9);
    await visit("overview");
    const name =
      /^Database 9 Unsharded, in shard \d+ Node \d no-evict linearizable 1 .* of 1(\.0+)? MiB.* off \(default\)/;
    await region("Databases").getByRole("row", { name }).waitFor();
  });

  test("the theme follows the system unless one is chosen", async () => {
    const isDark = () =>
      page.evaluate(() => Number(getComputedStyle(document.body).backgroundColor.match(/\d+/)[0]) < 128);
    assert.equal(await isDark(), false);
    await page.emulateMedia({ colorScheme: "dark" });
    assert.equal(await isDark(), true);
    await button("Light").click();
    await page.reload();
    await button("Light").waitFor();
    assert.equal(await isDark(), false);
  });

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

  test("keys are listed by prefix, a page at a time", async () => {
    await putAll(Array.from({ length: 2100 }, (_, n) => ({ key: `user:${n}`, value: "x" })));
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

  test("no view is wider than a phone", async () => {
    await page.setViewportSize({ width: 375, height: 700 });
    for (const [view, text] of [
      ["overview", "Nodes up"],
      ["nodes", "Node 3"],
      ["watch", "Live"],
      ["keys", "Version"],
    ]) {
      await visit(view, { key: "hot" });
      await see(text);
      await page.waitForFunction(() => document.documentElement.scrollWidth <= 375);
    }
    await page.setViewportSize({ width: 1440, height: 900 });
  });

  test("a value is shown as JSON, text or hex, and downloaded", async () => {
    const json = '{"id":12345678901234567890}';
    await put("doc", json);
    await visit("keys", { key: "doc" });
    await see("12345678901234567890", value());
    assert.equal(await value().textContent(), '{\n  "id": 12345678901234567890\n}');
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

  test("the console works through nginx, also if a proxy changes the host", async () => {
    const proxy = await startProxy(cluster);
    // Unlike an address of loopback, a name is no secure origin, so the browser sends no Sec-Fetch-Site.
    const renamer = createServer((incoming, outgoing) => {
      const { method, url, headers } = incoming;
      const options = { method, headers: { ...headers, host: "127.0.0.1" } };
      const passed = request(`http://127.0.0.1:${proxy.port}${url}`, options, (response) =>
        response.pipe(outgoing.writeHead(response.statusCode, response.headers)),
      );
      incoming.pipe(passed.on("error", () => outgoing.destroy()));
    });
    await once(renamer.listen(0, "127.0.0.1"), "listening");
    try {
      for (const front of [`http://127.0.0.1:${proxy.port}`, `http://${PROXY_NAME}:${renamer.address().port}`]) {
        const behind = await openPage(browser, front);
        await put("proxied", "old");
        await behind.page.goto(`${front}/#token=${cluster.token}`);
        await see("3 / 3", behind.page);
        await behind.page.goto(`${front}/console/#/keys?prefix=proxied&key=proxied`);
        await behind.page.getByLabel("Live", { exact: true }).check();
        await see("old", behind.page);
        await put("proxied", "watched");
        await see("watched", behind.page);
        await button("Edit", behind.page).click();
        await behind.page.getByRole("textbox", { name: "Value" }).fill(front);
        await button("Save", behind.page).click();
        await button("Edit", behind.page).waitFor();
        assert.equal(await read("proxied"), front);
        // Browsers report that they ignore this header on such an origin.
        assert.deepEqual(
          behind.faults.filter((fault) => !fault.includes("Cross-Origin-Opener-Policy")),
          [],
        );
        await behind.page.context().close();
      }
    } finally {
      renamer.close().closeAllConnections();
      await proxy.stop();
    }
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

  test("hot keys, large values and slow requests are listed", async () => {
    await put("large", "x".repeat(300_000));
    await visit("diagnostics");
    const batch = () => Promise.all([read("large"), ...Array.from({ length: 20 }, () => read(SCRIPT))]);
    await during(Promise.all([see(SCRIPT, region("Hot keys")), see("293 KiB", region("Largest values"))]), batch);
    // Writes wait for a quorum while both other nodes are stopped.
    const others = cluster.nodes.slice(1);
    await during(see(/^user:\d/, region("Slow requests")), async () => {
      others.forEach(({ pid }) => process.kill(pid, "SIGSTOP"));
      const resumed = sleep(200).then(() => others.forEach(({ pid }) => process.kill(pid, "SIGCONT")));
      await Promise.all([resumed, ...Array.from({ length: 10 }, (_, n) => put(`user:${n}`, "slow"))]);
      await sleep(1000);
    });
  });

  test("a token sees what its roles allow, until it is revoked", async () => {
    await cluster.run("access", "role", "set", "reader", "--grant", "read:live:");
    const { token } = JSON.parse(await cluster.run("access", "token", "create", "guest", "--role", "reader", "--json"));
    const guest = await openPage(browser, origin);
    await guest.page.goto(`${origin}/console/#token=${token}`);
    await see("Nodes up", guest.page);
    assert.ok(!guest.page.url().includes(token));
    await guest.page.getByRole("link", { name: "Diagnostics" }).click();
    await see("only administrators", guest.page);
    await guest.page.getByRole("link", { name: "Keys", exact: true }).click();
    await guest.page.getByRole("link", { name: "live:b" }).click();
    await button("Download", guest.page).waitFor();
    assert.equal(await guest.page.getByRole("button", { name: /Edit|Delete|New key/ }).count(), 0);
    await guest.page.goto(`${origin}/console/#/keys?key=doc`);
    await guest.page.getByRole("region", { name: "Entry" }).getByRole("alert").waitFor();
    await cluster.run("access", "token", "revoke", "guest");
    await guest.page.getByLabel("Access token").waitFor();
    assert.deepEqual(guest.faults, []);
    await guest.page.close();
  });

  test("the map holds 100 nodes and 1,024 shards, and works by keyboard", async () => {
    const large = await openPage(browser, origin);
    await large.page.route("**/v1/console/overview*", (route) => route.fulfill({ json: largeOverview() }), {
      times: 1,
    });
    await large.page.route(/overview\?after=[1-9]/, () => {});
    await large.page.goto(`${origin}/console/#token=${cluster.token}`);
    await large.page.getByRole("link", { name: "Shards", exact: true }).click();
    await see("Node 100", large.page);
    assert.deepEqual(
      [await large.page.locator(".tile").count(), await large.page.locator("[role=option]").count()],
      [100, 1024],
    );
    const size = await large.page.evaluate(() => [
      document.documentElement.scrollWidth,
      document.documentElement.scrollHeight,
    ]);
    assert.ok(size[0] <= 1440 && size[1] <= 1800, `${size} is more than two screens`);
    await large.page.locator("[role=listbox]").focus();
    for (let step = 0; step <= 4; step += 1) await large.page.keyboard.press("ArrowRight");
    await see(/Moving from node \d+ to node 100/, large.page.locator("aside"));
    assert.equal(await large.page.locator(".tile.selected").count(), 4);
    assert.deepEqual(large.faults, []);
    await large.page.close();
  });

  test("draining a node shows elections, and no outage", async () => {
    await visit("events", { kind: "election" });
    await cluster.run("cluster", "drain", "3", "--wait", "60s");
    await see(/Node [12] became leader of shard/);
    await visit("overview");
    await see("Node 3 is draining", region("Health"));
    await see("The cluster is healthy");
    await cluster.run("cluster", "resume", "3");
  });

  test("a killed node is reported, with a remedy", async () => {
    await visit("overview");
    process.kill(cluster.nodes[2].pid, "SIGKILL");
    await see("Node 3 is down", region("Health"));
    await see("Shards 0-7 are under-replicated", region("Health"));
    await see("start it with its data directory", region("Health"));
    assert.match(await page.title(), /^Degraded/);
    await visit("nodes");
    await page.getByRole("row", { name: /Node 3.*Down/ }).waitFor();
    await visit("shards", { shard: 0 });
    await region("Shard 0").getByRole("row", { name: "Node 3 Down" }).waitFor();
  });

  test("the last node reports the lost majority, and then the recovery", async () => {
    await visit("overview");
    process.kill(cluster.nodes[1].pid, "SIGKILL");
    await see("Shards 0-7 are unavailable", region("Health"));
    await page.reload();
    await see("generation cluster recover --help", region("Health"));
    // Refusals are errors, and have no latency.
    const attempt = () =>
      cluster.fetch(`${path("hot")}&timeout=200ms`, { method: "PUT" }).then((reply) => reply.text());
    const isOutage = () => /Write p50–.*Failed(0\.)?[1-9]/s.test(document.querySelector(".charts").textContent);
    await during(page.waitForFunction(isOutage), attempt);
    // They return with settings for the next tests.
    await configure(2, (text) => `${text}\n[backup]\ndestination = "${join(cluster.directory, "backups")}"\n`);
    await configure(3, (text) => text.replace("tls = false", "tls = true"));
    await Promise.all(["2", "3"].map((node) => cluster.run("dev", "restart-node", node)));
    await see("The cluster is healthy");
    await visit("events", { kind: "node" });
    await see("Node 3 is down");
    await see(/3 (is|are) up again/);
  });

  test("a client certificate signs in without a token", async () => {
    const secure = cluster.nodes[2].http.replace("http:", "https:");
    const [certPath, keyPath] = ["pem", "key"].map((type) =>
      join(cluster.directory, `.generation/certs/client.${type}`),
    );
    const clientCertificates = [{ origin: secure, certPath, keyPath }];
    const holder = await openPage(browser, secure, { clientCertificates, ignoreHTTPSErrors: true });
    await holder.page.goto(secure);
    await see("3 / 3", holder.page);
    assert.equal(await button("Sign out", holder.page).count(), 0);
    assert.deepEqual(holder.faults, []);
    await holder.page.context().close();
  });

  test("backups, joins and moves are events", async () => {
    await visit("events");
    await see(/Backup \S+ was taken/);
    await cluster.run("dev", "add-node");
    await see("Node 4 joined");
    await see(/Shards? .* moved to node 4/);
  });

  test("the page says when its node is gone, and signing out forgets the token", async () => {
    process.kill(cluster.nodes[0].pid, "SIGKILL");
    await see("Disconnected");
    await see("The cluster is shown as it was at");
    await button("Sign out").click();
    await page.getByLabel("Access token").waitFor();
    assert.equal(await page.evaluate(() => sessionStorage.length), 0);
  });
});
