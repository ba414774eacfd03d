// The settings of a trial, and the options with which ioredis connects: through Sentinel, unless the trial has an address.

import process from "node:process";

export const trial = JSON.parse(process.env.TRIAL);

/** @type {import("ioredis").RedisOptions} */
export const options = trial.address
  ? { host: trial.address[0], port: trial.address[1], db: trial.database }
  : {
      sentinels: trial.sentinels.map(([host, port]) => ({ host, port })),
      name: trial.master,
      db: trial.database,
      password: trial.password,
      sentinelPassword: trial.password,
      sentinelCommandTimeout: 1000,
      failoverDetector: true,
    };
