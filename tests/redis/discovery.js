// Counts with node-redis and ioredis, through Sentinel and as cluster clients, over TLS, until standard input ends. Prints a line for each
// line of input, once every client has counted again. Its argument is JSON with `sentinels`, `masters`, `password` and `ca`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

import Redis from "ioredis";
import { createCluster, createSentinel } from "redis";

const { sentinels, masters, password, ca: caPath } = JSON.parse(process.argv[2]);
const tls = { ca: readFileSync(caPath) };
const secure = () => ({ password, socket: { tls: true, ...tls } });
const ignore = () => {};

const clients = {
  "ioredis-sentinel": new Redis({
    sentinels,
    name: "db1",
    db: 1,
    password,
    sentinelPassword: password,
    enableTLSForSentinelMode: true,
    tls,
    sentinelTLS: tls,
    failoverDetector: true,
  }).on("error", ignore),
  "ioredis-replica": new Redis({
    sentinels,
    name: "db1",
    role: "slave",
    db: 1,
    username: "replica",
    password,
    enableTLSForSentinelMode: true,
    tls,
    sentinelTLS: tls,
  }).on("error", ignore),
  "ioredis-cluster": new Redis.Cluster(masters, { redisOptions: { password, tls } }).on("error", ignore),
  "node-redis-sentinel": await createSentinel({
    name: "db1",
    sentinelRootNodes: sentinels,
    nodeClientOptions: { ...secure(), database: 1 },
    sentinelClientOptions: secure(),
  })
    .on("error", ignore)
    .connect(),
  "node-redis-cluster": await createCluster({
    rootNodes: masters.map((socket) => ({ socket })),
    defaults: secure(),
  })
    .on("error", ignore)
    .connect(),
};

// A write whose reply is lost may be repeated, so a counter can skip a number. It never goes back.
const counts = new Map();
async function count(name, client, key) {
  for (;;) {
    const reply = await client.incr(key).catch((error) => console.error(name, error.message));
    if (reply) {
      assert.ok(reply > (counts.get(key) ?? 0), `${key} fell to ${reply}`);
      return counts.set(key, reply);
    }
    await setTimeout(50);
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const passes = Object.entries(clients).map(async ([name, client]) => {
    for (let n = 0; n < 24; n++) await count(name, client, `${name}:${n}`);
  });
  await Promise.all(passes);
  console.log(line);
}
process.exit(0);
