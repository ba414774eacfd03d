// The console in Chromium, against one real store of three nodes. The tests run in order, and the last ones kill nodes.

import assert from "node:assert/strict";
import { readFile, readdir, stat } from "node:fs/promises";
import { get } from "node:http";
import { join } from "node:path";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { accessTests } from "./access.js";
import { TIMEOUT_MS, openPage } from "./browser.js";
import { ROOT } from "./cluster.js";
import {
  SCRIPT,
  browser,
  button,
  cluster,
  configure,
  during,
  origin,
  page,
  path,
  put,
  putAll,
  read,
  region,
  see,
  useCluster,
  visit,
} from "./fixture.js";
import { keyTests, pageTests } from "./keys.js";
import { largeOverview } from "./large.js";

describe("a store", { timeout: 15 * TIMEOUT_MS }, () => {
  useCluster("--nodes", "3");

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

  keyTests();
  pageTests();
  accessTests();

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

  test("a client certificate signs in and writes without a token, and a browser without one is asked for a token", async () => {
    const secure = cluster.nodes[2].http.replace("http:", "https:");
    const [certPath, keyPath] = ["pem", "key"].map((type) =>
      join(cluster.directory, `.generation/certs/client.${type}`),
    );
    const clientCertificates = [{ origin: secure, certPath, keyPath }];
    const holder = await openPage(browser, secure, { clientCertificates, ignoreHTTPSErrors: true });
    await holder.page.goto(secure);
    await see("3 / 3", holder.page);
    assert.equal(await button("Sign out", holder.page).count(), 0);
    await holder.page.goto(`${secure}/console/#/keys?prefix=certified`);
    await button("New key", holder.page).click();
    await holder.page.getByRole("textbox", { name: "Value" }).fill("by certificate");
    await button("Save", holder.page).click();
    await button("Edit", holder.page).waitFor();
    assert.equal(await read("certified"), "by certificate");
    assert.deepEqual(holder.faults, []);
    await holder.page.context().close();

    const stranger = await openPage(browser, secure, { ignoreHTTPSErrors: true });
    await stranger.page.goto(secure);
    await stranger.page.getByLabel("Access token").fill(cluster.token);
    assert.equal(await stranger.page.getByRole("alert").count(), 0);
    await button("Sign in", stranger.page).click();
    await button("Sign out", stranger.page).waitFor();
    assert.deepEqual(stranger.faults, []);
    await stranger.page.context().close();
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
