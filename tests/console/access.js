// The tests of permissions and of proxies. They run after those of keys.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request } from "node:http";
import { test } from "node:test";

import { PROXY_NAME, openPage } from "./browser.js";
import { startProxy } from "./cluster.js";
import { browser, button, cluster, origin, put, read, see } from "./fixture.js";

export function accessTests() {
  test("a token sees what its roles allow, and is plainly refused the rest, until it is revoked", async () => {
    await cluster.run("access", "role", "set", "guest", "--grant", "read:live:");
    const { token } = JSON.parse(await cluster.run("access", "token", "create", "guest", "--role", "guest", "--json"));
    const guest = await openPage(browser, origin);
    await guest.page.goto(`${origin}/console/#token=${token}`);
    await see("Nodes up", guest.page);
    assert.ok(!guest.page.url().includes(token));
    await guest.page.getByRole("link", { name: "Diagnostics" }).click();
    await see("only administrators", guest.page);
    await guest.page.getByRole("link", { name: "Watch" }).click();
    await see("Watching needs the permission watch", guest.page);
    await guest.page.getByRole("link", { name: "Keys", exact: true }).click();
    await see("editing needs the permission write", guest.page);
    await guest.page.getByRole("link", { name: "live:b" }).click();
    await button("Download", guest.page).waitFor();
    assert.equal(await guest.page.getByRole("button", { name: /Edit|Delete|New key/ }).count(), 0);
    await guest.page.goto(`${origin}/console/#/keys?key=doc`);
    await guest.page.getByRole("region", { name: "Entry" }).getByRole("alert").waitFor();

    await cluster.run("access", "role", "set", "guest", "--grant", "read,write:live:");
    await guest.page.reload();
    await button("New key", guest.page).click();
    await guest.page.getByLabel("Key", { exact: true }).fill("foreign");
    // Only then does the console know that this is a store, and send an idempotency key.
    await see(/^Cluster dev$/, guest.page);
    await button("Save", guest.page).click();
    const refusal = await guest.page.getByRole("form", { name: "Editor" }).getByRole("alert").textContent();
    assert.match(refusal, /write/);
    assert.doesNotMatch(refusal, /attempt|Idempotency/);

    await cluster.run("access", "token", "revoke", "guest");
    await guest.page.getByLabel("Access token").waitFor();
    await see("revoked", guest.page);
    assert.deepEqual(guest.faults, []);
    await guest.page.close();
  });

  test("signing in and editing work through nginx, also if a proxy changes the host and adds a prefix", async () => {
    const proxy = await startProxy(cluster);
    // Unlike an address of loopback, a name is no secure origin, so the browser sends no Sec-Fetch-Site.
    const renamer = createServer((incoming, outgoing) => {
      const { method, url, headers } = incoming;
      if (!url.startsWith("/generation/")) return outgoing.writeHead(404).end();
      const options = { method, headers: { ...headers, host: "127.0.0.1" } };
      const passed = request(`http://127.0.0.1:${proxy.port}${url.replace(/^\/generation/, "")}`, options, (response) =>
        response.pipe(outgoing.writeHead(response.statusCode, response.headers)),
      );
      incoming.pipe(passed.on("error", () => outgoing.destroy()));
    });
    await once(renamer.listen(0, "127.0.0.1"), "listening");
    try {
      for (const front of [
        `http://127.0.0.1:${proxy.port}`,
        `http://${PROXY_NAME}:${renamer.address().port}/generation`,
      ]) {
        const behind = await openPage(browser, new URL(front).origin);
        await put("proxied", "old");
        await behind.page.goto(`${front}/`);
        assert.equal(behind.page.url(), `${front}/console/`);
        for (const [token, outcome] of [
          ["wrong", "mistyped"],
          [cluster.token, "Nodes up"],
        ]) {
          await behind.page.getByLabel("Access token").fill(token);
          await button("Sign in", behind.page).click();
          await see(outcome, behind.page);
        }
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
}
