// Uses node-redis, and ioredis with rate-limiter-flexible, until standard input ends. Prints "ready" after the first pass.
// Arguments: the URLs of two nodes.

import assert from "node:assert/strict";
import process from "node:process";

import Redis from "ioredis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient, WatchError } from "redis";

const urls = process.argv.slice(2);
let isRunning = true;
process.stdin.on("end", () => (isRunning = false)).resume();

// A reconnect would hide a closed connection.
const client = await createClient({ url: urls[0], socket: { reconnectStrategy: false } }).connect();
const others = urls.map((url) => new Redis(url, { retryStrategy: () => null }));
const limiters = others.map((storeClient) => new RateLimiterRedis({ storeClient, points: 12, duration: 600 }));

async function nodeRedis(pass) {
  const key = `node:${pass}`;
  assert.equal(await client.set(key, "1", { expiration: { type: "EX", value: 600 }, condition: "NX" }), "OK");
  assert.deepEqual(await client.multi().incr(key).get(key).exec(), [2, "2"]);
  assert.deepEqual(await client.mGet([key, "node:absent"]), ["2", null]);
  await client.watch(key);
  await others[1].append(key, "0");
  await assert.rejects(client.multi().del(key).exec(), WatchError);
  const found = [];
  for await (const keys of client.scanIterator({ MATCH: key })) found.push(...keys);
  assert.deepEqual(found, [key]);
}

async function rateLimiter(pass) {
  const attempts = Array.from({ length: 20 }, (_, n) => limiters[n % 2].consume(`user-${pass}`));
  const results = await Promise.allSettled(attempts);
  for (const { reason } of results) if (reason instanceof Error) throw reason;
  assert.equal(results.filter(({ status }) => status === "fulfilled").length, 12);
  assert.equal((await limiters[0].get(`user-${pass}`)).consumedPoints, 20);
}

for (let pass = 0; isRunning; pass++) {
  await Promise.all([nodeRedis(pass), rateLimiter(pass)]);
  if (pass === 0) console.log("ready");
}
await Promise.all([client.close(), ...others.map((other) => other.quit())]);
