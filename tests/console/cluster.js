// A real cluster on loopback, started by `generation dev` in a temporary directory.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

export const ROOT = fileURLToPath(new URL("../..", import.meta.url));

const BINARY = resolve(
  ROOT,
  process.env.GENERATION ?? join(process.env.CARGO_TARGET_DIR ?? "target", "debug/generation"),
);

/** @param {...string} options of `generation dev` */
export async function startCluster(...options) {
  const directory = await mkdtemp(join(tmpdir(), "generation-console-"));
  const dev = spawn(BINARY, ["dev", "--port", "0", "--shards", "8", "--json", ...options], {
    cwd: directory,
    stdio: ["ignore", "pipe", "pipe"],
  });
  const kill = () => dev.kill();
  process.on("exit", kill);
  let log = "";
  dev.stderr.on("data", (text) => (log += text));
  const exited = once(dev, "exit");
  const failed = exited.then(() => Promise.reject(new Error(`generation dev ended:\n${log}`)));
  const [line] = await Promise.race([once(createInterface(dev.stdout), "line"), failed]);
  const { token, nodes } = JSON.parse(line);

  return {
    /** An administrator's. @type {string} */
    token,
    /** @type {{ id: number, pid: number, http: string, redis: string }[]} */
    nodes,
    directory,
    /**
     * Runs the command line against the cluster, and returns its output.
     * @param {...string} words
     */
    async run(...words) {
      return (await promisify(execFile)(BINARY, words, { cwd: directory })).stdout;
    },
    /**
     * Sends an administrator's request to the first node.
     * @param {string} path
     * @param {RequestInit} [init]
     */
    fetch(path, init) {
      return fetch(nodes[0].http + path, { ...init, headers: { Authorization: `Bearer ${token}`, ...init?.headers } });
    },
    /**
     * Sends an administrator's inline Redis commands to the first node. It resolves once all but `unanswered` of them are answered.
     * @param {string[]} commands
     */
    async redis(commands, unanswered = 0) {
      const socket = connect(Number(nodes[0].redis.split(":").at(-1)), "127.0.0.1");
      const answered = commands.slice(0, commands.length - unanswered);
      const lines = [`AUTH ${token}`, ...answered, "ECHO end-of-replies", ...commands.slice(answered.length)];
      socket.on("error", () => {}).write(lines.map((line) => `${line}\r\n`).join(""));
      let replies = "";
      socket.on("data", (chunk) => (replies += chunk));
      while (!replies.includes("end-of-replies")) await once(socket, "data");
      if (unanswered === 0) socket.destroy();
      return { replies, close: () => socket.destroy() };
    },
    async stop() {
      kill();
      await exited;
      await rm(directory, { recursive: true, force: true });
    },
  };
}

/**
 * nginx in front of a cluster, as docs/proxies.md sets it up.
 * @param {Awaited<ReturnType<typeof startCluster>>} cluster
 */
export async function startProxy({ directory, nodes }) {
  const probe = createServer().listen(0, "127.0.0.1");
  await once(probe, "listening");
  const { port } = /** @type {import("node:net").AddressInfo} */ (probe.address());
  await once(probe.close(), "close");
  const addresses = nodes.map((node) => new URL(node.http).host);
  const nginx = spawn(join(ROOT, "tests/lib/nginx"), [directory, String(port), ...addresses], {
    stdio: ["ignore", "ignore", "inherit"],
  });
  const exited = once(nginx, "exit");
  process.on("exit", () => nginx.kill());
  while (!(await fetch(`http://127.0.0.1:${port}/livez`).catch(() => null))) {
    if (nginx.exitCode !== null) throw new Error("nginx did not start; install it, or name it in NGINX_BIN");
    await sleep(50);
  }
  return {
    port,
    async stop() {
      nginx.kill();
      await exited;
    },
  };
}
