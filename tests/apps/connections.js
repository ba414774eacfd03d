// The settings of a trial, and the options with which ioredis connects through Sentinel.

import process from "node:process";

export const trial = JSON.parse(process.env.TRIAL);

/** @type {import("ioredis").RedisOptions} */
export const options = {
  sentinels: trial.sentinels.map(([host, port]) => ({ host, port })),
  name: trial.master,
  db: trial.database,
  password: trial.password,
  sentinelPassword: trial.password,
  sentinelCommandTimeout: 1000,
  failoverDetector: true,
};
