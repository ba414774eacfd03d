// The replies of the node, and the interface between the shell and its views.

type Bytes = Uint8Array<ArrayBuffer>;
type Level = "ok" | "notice" | "warning" | "critical";
type ShardState = "healthy" | "moving" | "electing" | "under_replicated" | "unavailable";
type Role = "leader" | "follower" | "behind" | "learner" | "planned" | "failed" | "unreachable" | "down";

interface Finding {
  level: Level;
  summary: string;
  details: string[];
  remedy: string | null;
}

interface ClusterNode {
  id: string;
  addr: string;
  zone: string;
  cores: number;
  state: "up" | "draining" | "leaving" | "unreachable" | "down";
  replicas: number;
  leads: number;
  lag: number | null;
  used_bytes: number | null;
  budget_bytes: number | null;
  clients: { native: number; redis: number; http: number } | null;
  /** In cores. */
  cpu: number | null;
  disk_available_bytes: number | null;
  version: string | null;
  uptime_ms: number | null;
  operations_per_s: number | null;
  warnings: string[];
}

interface Replica {
  node: string;
  role: Role;
  lag: number | null;
  move?: "in" | "out";
}

interface Shard {
  id: number;
  state: ShardState;
  leader: string | null;
  term: number;
  records: number | null;
  used_bytes: number | null;
  budget_bytes: number | null;
  move_cause?: string;
  replicas: Replica[];
}

interface Sample {
  at_ms: number;
  reads_per_s: number | null;
  writes_per_s: number | null;
  read_p50_us: number | null;
  read_p99_us: number | null;
  write_p50_us: number | null;
  write_p99_us: number | null;
  hit_ratio: number | null;
  failures_per_s: number | null;
  refusals_per_s: number | null;
  evictions_per_s: number | null;
  expirations_per_s: number | null;
  native_clients: number | null;
  redis_clients: number | null;
  http_clients: number | null;
  used_bytes: number | null;
  budget_bytes: number | null;
}

interface ClusterEvent {
  at_ms: number;
  /** It happened at an unknown time before `at_ms`. */
  is_undated: boolean;
  kind: "node" | "election" | "shard" | "move" | "backup";
  level: Level;
  text: string;
}

interface Database {
  database: number;
  placement: "sharded" | "unsharded";
  /** Of an unsharded database. */
  shard: number | null;
  /** The node that leads that shard. */
  leader: number | null;
  policy: "default" | "evict" | "volatile" | "no-evict";
  quota_bytes: number | null;
  reads: "linearizable" | "session";
  lease: "default" | "on" | "off";
  leased: boolean;
  ordered: boolean;
  keys: number;
  used_bytes: number;
  hits: number;
  misses: number;
  evictions: number;
}

interface Overview {
  cluster: string;
  durability: string;
  taken_ms: number;
  observed_since_ms: number;
  health: "healthy" | "degraded" | "unavailable";
  findings: Finding[];
  controller: { leader: string | null; nodes: string[] } | null;
  backup: { destination: string; running: boolean; last_good: { age_ms: number } | null } | null;
  nodes: ClusterNode[];
  shards: Shard[];
  /** What one replica of each shard may hold in all, on the nodes that answer. */
  budget_bytes: number;
  databases: Database[];
  /** Reads of a cache that missed because their shard had failed. No database counts them. */
  failure_misses: number;
  /** Without points if there are too few samples. */
  hit_curve: { points: { memory_percent: number; hit_ratio: number }[]; message: string } | null;
  /** Oldest first. */
  samples: Sample[];
  /** Newest first. */
  events: ClusterEvent[];
}

interface Identity {
  identity: string;
  admin: boolean;
  /** A prefix is under `prefix` or `prefix_b64`. */
  grants: { allow: string[]; databases?: number[] }[];
}

/** The start of a key is under `key` or `key_b64`. */
interface SampledKey {
  key_bytes: number;
  database: number;
  shard?: number | null;
}

interface LargeKey extends SampledKey {
  type: CollectionType | "string";
  length: number | null;
  value_bytes: number;
}

type Phase = "queue" | "journal" | "quorum" | "apply" | "forward";

interface SlowRequest extends SampledKey, Record<`${Phase | "total"}_us`, number> {
  time_ms: number;
  node: number;
  operation: string;
  command: string | null;
  script: string | null;
  requests: number;
  client: string | null;
  failure: string | null;
}

interface Diagnostics {
  slow: SlowRequest[];
  hot: (SampledKey & { reads_per_s: number; writes_per_s: number })[];
  large: LargeKey[];
  queues: LargeKey[];
  /** The start of the name is under `group` or `group_b64`. */
  groups: (SampledKey & { consumers: number; pending: number; lag: number })[];
  blocked: (SampledKey & { clients: number; longest_ms: number })[];
  /** The start of the name is under `channel` or `channel_b64`. */
  subscribed: { pattern: boolean; clients: number }[];
  unreachable: { node: number; error: string }[];
}

type CollectionType = "list" | "set" | "hash" | "zset" | "stream";

/** Its names and values are text or base64: see `bytesOf`. */
interface CollectionItem {
  record?: string;
  fields?: object[];
  expires_at_ms?: number;
  entries_added?: number;
  entries_read?: number;
  seen_at_ms?: number;
  active_at_ms?: number;
  delivered_at_ms?: number;
  deliveries?: number;
}

interface CollectionPage {
  type: CollectionType;
  length: number;
  total: number;
  offset: number;
  items: CollectionItem[];
  next: number | null;
}

/** One element as the user has seen it. Its name is an index, a member, a field or an id. */
interface SeenElement {
  type: CollectionType;
  name: Bytes;
  old: Bytes;
}

interface Entry {
  /** Empty for a collection. */
  value: Bytes;
  collection?: CollectionPage;
  version: string;
  /** By the browser's clock. */
  expiresAt: number | null;
  /** By the cluster's clock. */
  expiresAtMs: number | null;
  isPinned: boolean;
  shard: number;
}

/** The parameters of a write that set its expiry and pin. */
type Lifetime = { keep_ttl?: boolean; ttl?: string | null; expires_at_ms?: number | null; pin?: boolean };

/** What a list shows of an entry. */
interface Summary {
  /** A watch does not tell the type of a new collection. */
  type?: CollectionType | "collection";
  size: number | null;
  /** By the browser's clock. */
  expiresAt: number | null;
}

/** The keys that a view is about. The prefix and the pattern are escaped, and at most one is not empty. */
interface Scope {
  database: number;
  prefix: string;
  match: string;
}

interface Change {
  /** That of the API, or `create` if the key has become a collection. */
  event: string;
  key: Bytes;
  value: Bytes | null;
  version: string;
  expires_at_ms: number | null;
  shard: number;
}

interface View {
  element: HTMLElement;
  /** Takes the parameters of the address, at first and whenever they change. */
  navigate?(parameters: URLSearchParams): void;
  /** Takes every new state of the cluster. */
  update?(overview: Overview): void;
}

/** Makes a view. The signal is aborted when the user leaves it. */
type ViewFactory = (signal: AbortSignal, identity: Identity) => View;
