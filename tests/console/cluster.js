// A real cluster on loopback, started by `generation dev` in a temporary directory.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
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
    /** @type {{ id: number, pid: number, http: string }[]} */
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
    async stop() {
      kill();
      await exited;
      await rm(directory, { recursive: true, force: true });
    },
  };
}
