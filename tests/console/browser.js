// Headless Chromium, with pages that record everything the console must never do.

import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";

import { chromium } from "playwright-core";

import { ROOT } from "./cluster.js";

export const TIMEOUT_MS = 60_000;

/** A name for loopback. */
export const PROXY_NAME = "proxy.test";

export function launch() {
  const candidates = (process.env.PATH ?? "")
    .split(delimiter)
    .flatMap((path) => ["chromium", "chromium-browser", "google-chrome"].map((name) => join(path, name)));
  const executablePath = process.env.CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error("install Chromium, or name it in CHROMIUM");
  return chromium.launch({
    executablePath,
    args: ["--disable-gpu", "--disable-quic", "--no-proxy-server", `--host-resolver-rules=MAP ${PROXY_NAME} 127.0.0.1`],
  });
}

/**
 * @param {import("playwright-core").Browser} browser
 * @param {string} origin of the node
 * @param {import("playwright-core").BrowserContextOptions} [options]
 * @returns the page, and its faults: exceptions, dialogs, policy violations, missing files and requests to other origins
 */
export async function openPage(browser, origin, options) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  const page = await context.newPage();
  /** @type {string[]} */
  const faults = [];
  page.setDefaultTimeout(TIMEOUT_MS);
  page.on("pageerror", (error) => faults.push(error.stack ?? error.message));
  page.on("dialog", (dialog) => {
    faults.push(`dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  page.on("console", (message) => {
    // The tests provoke refusals by the API, and kill the node.
    const isOfApi = message.text().startsWith("Failed to load resource") && message.location().url.includes("/v1/");
    const isRefusal = isOfApi || message.text().includes("net::ERR_CONNECTION_");
    if (message.type() === "error" && !isRefusal) faults.push(message.text());
  });
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== origin) faults.push(`request to ${request.url()}`);
  });
  if (process.env.CONSOLE_FROM_DISK) {
    await page.route(`${origin}/console/**/*.*`, (route) =>
      route.fulfill({ path: join(ROOT, "src/http", new URL(route.request().url()).pathname) }),
    );
  }
  return { page, faults };
}
