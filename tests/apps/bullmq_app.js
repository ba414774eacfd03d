// BullMQ. Every tenth job of a trial is delayed.

import assert from "node:assert/strict";
import { appendFileSync } from "node:fs";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

import { options, trial } from "./connections.js";

const connection = { ...options, maxRetriesPerRequest: null };
const report = (/** @type {Error} */ error) => console.error(error.message);

function work() {
  /** @param {import("bullmq").Job} job */
  const run = async (job) => {
    if (job.opts.attempts === 2 && job.attemptsMade === 0) throw new Error("as intended");
    if (job.name === "recorded") appendFileSync(trial.runs, `${job.data} ${Date.now() / 1000}\n`);
    return job.name === "parent" ? Object.values(await job.getChildrenValues()) : job.data;
  };
  // A job whose reply was lost is taken back when its lock has expired.
  const recovery = { lockDuration: 2000, stalledInterval: 1000, maxStalledCount: 100 };
  new Worker("trial", run, { connection, concurrency: 4, drainDelay: 1, ...recovery }).on("error", report);
}

async function produce() {
  const queue = new Queue("trial", { connection }).on("error", report);
  for (let number = trial.first ?? 0; number < trial.count; number++) {
    const attempts = trial.flaky && number % 2 === 1 ? 2 : 1;
    await queue
      .add("recorded", number, { delay: number % 10 === 9 ? 100 : 0, removeOnComplete: 100, attempts })
      .then(() => appendFileSync(trial.acknowledged, `${number}\n`), report);
    if (trial.pause > 0) await setTimeout(trial.pause * 1000);
  }
  process.exit(0);
}

async function check() {
  const [queue, events] = [new Queue("trial", { connection }), new QueueEvents("trial", { connection, lastEventId: "0" })];
  await events.waitUntilReady();
  for (const [name, settings] of Object.entries({
    delayed: { delay: 200 },
    urgent: { priority: 1 },
    flaky: { attempts: 2, backoff: 50 },
  })) {
    assert.equal(await (await queue.add(name, name, settings)).waitUntilFinished(events), name);
  }
  const children = [1, 2].map((data) => ({ name: "child", queueName: "trial", data }));
  const flow = await new FlowProducer({ connection }).add({ name: "parent", queueName: "trial", children });
  assert.deepEqual((await flow.job.waitUntilFinished(events)).sort(), [1, 2]);

  await queue.upsertJobScheduler("clock", { every: 200 }, { name: "repeated" });
  while ((await queue.getCompleted()).filter((job) => job.name === "repeated").length < 3) await setTimeout(100);
  assert.ok(await queue.removeJobScheduler("clock"));
  process.exit(0);
}

// The first job with a retention removes all older ones, in one script.
async function retain() {
  const [queue, events] = [new Queue("trial", { connection }), new QueueEvents("trial", { connection, lastEventId: "0" })];
  await events.waitUntilReady();
  new Worker("trial", async () => "done", { connection }).on("error", report);
  const job = await queue.add("retained", {}, { removeOnComplete: 100 });
  assert.equal(await job.waitUntilFinished(events), "done");
  process.exit(0);
}

await { work, produce, check, retain }[process.argv[2]]();
