// Two socket.io servers that share the Redis adapter, each with one client. For every line of input it shows that a broadcast reaches the
// other server's client and that the servers can ask each other, and prints the line.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import process from "node:process";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

import { createAdapter } from "@socket.io/redis-adapter";
import Redis from "ioredis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

import { options, trial } from "./connections.js";

const report = (/** @type {Error} */ error) => console.error(error.message);
// The adapter does not wait for its messages to be published.
process.on("unhandledRejection", report);

/** @param {import("ioredis").RedisOptions} settings */
async function start(settings) {
  const [publisher, subscriber] = [0, 1].map(() => new Redis(settings).on("error", report));
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber, { requestsTimeout: 2000 }) });
  server.on("connection", (socket) => socket.join("room"));
  const client = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await new Promise((resolve) => client.on("connect", resolve));
  return { server, client };
}

// One follows the master, and the other stays on another node.
const [host, port] = trial.other;
const sides = [await start(options), await start({ host, port, password: trial.password })];

for await (const line of createInterface({ input: process.stdin })) {
  for (const [sender, receiver] of [sides, sides.toReversed()]) {
    const got = [];
    receiver.client.removeAllListeners("news").on("news", (text, number) => text === line && got.push(number));
    // What is sent while a subscriber connects again is lost.
    while ((await sender.server.fetchSockets().catch(() => [])).length < 2) await setTimeout(100);
    for (let number = 0; got.length < 50; number++) {
      sender.server.to("room").emit("news", line, number);
      await setTimeout(5);
    }
    assert.deepEqual(got, [...new Set(got)].toSorted((one, other) => one - other));
  }
  console.log(line);
}
process.exit(0);
