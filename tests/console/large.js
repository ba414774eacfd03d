// The overview of a cluster that is too large to start in a test: 100 nodes and 1,024 shards.

const [NODES, SHARDS] = [100, 1024];

/**
 * Node 37 is down, node 62 lags, and a few shards move to node 100.
 * @returns {Overview}
 */
export function largeOverview() {
  const shards = Array.from({ length: SHARDS }, (_, id) => {
    const round = Math.floor(id / 99);
    const holders = [0, 7 + round, 31 + 3 * round].map((step) => String(((id + step) % 99) + 1));
    const leader = holders.find((node) => node !== "37" && node !== "62");
    const replicas = holders.map((node) => {
      if (node === "37") return { node, role: "down", lag: null };
      if (node === "62" && id % 3 === 0) return { node, role: "behind", lag: 1200 + id };
      return { node, role: node === leader ? "leader" : "follower", lag: 0 };
    });
    const shard = {
      id,
      state: "healthy",
      leader,
      term: 3,
      records: 81_000 + id,
      used_bytes: 2e7,
      budget_bytes: 2 ** 25,
      replicas,
    };
    if (replicas.some(({ role }) => role === "down" || role === "behind"))
      return { ...shard, state: "under_replicated" };
    if (id % 127 !== 4) return shard;
    replicas[2].move = "out";
    replicas.push({ node: "100", role: "learner", lag: 40_000, move: "in" });
    return { ...shard, state: "moving", move_cause: "balance" };
  });
  const nodes = Array.from({ length: NODES }, (_, index) => {
    const id = String(index + 1);
    const held = shards.flatMap((shard) => shard.replicas.filter((replica) => replica.node === id));
    const figure = (value) => (id === "37" ? null : value);
    return {
      id,
      addr: `192.0.2.${id}:7400`,
      zone: `zone-${"abc"[index % 3]}`,
      cores: 8,
      state: id === "37" ? "down" : "up",
      replicas: held.length,
      leads: held.filter((replica) => replica.role === "leader").length,
      lag: figure(Math.max(...held.map((replica) => replica.lag ?? 0))),
      used_bytes: figure(held.length * 2e7),
      budget_bytes: figure(held.length * 2 ** 25),
      clients: figure({ native: 300, redis: 80, http: 20 }),
      cpu: figure(held.length / 10),
      disk_available_bytes: figure(2e11),
      version: figure("0.1.0"),
      uptime_ms: figure(9e8),
      operations_per_s: figure(held.length * 900),
      warnings: [],
    };
  });
  const now = Date.now();
  return {
    cluster: "large",
    durability: "sync",
    taken_ms: now,
    observed_since_ms: now,
    health: "degraded",
    findings: [{ level: "warning", summary: "node 37 is down", details: [], remedy: null }],
    controller: { leader: "1", nodes: ["1", "2", "3"] },
    backup: null,
    nodes,
    shards,
    budget_bytes: SHARDS * 2 ** 25,
    databases: [],
    failure_misses: 0,
    samples: [],
    events: [],
  };
}
