//! Replays a trace on the engine's shard, as an application that stores each key that it misses.
//!
//! A budget that does not fit into this machine is replayed on a *sample*: one key in so many, with that share of the budget (Waldspurger
//! et al., ATC '17). Its misses are scaled up, and not its hits, because those depend on whether it has one of the few hottest keys.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use generation_bench::workload::{Class, KeyBuffer, MAX_VALUE_BYTES, Operation, Workload, WorkloadSpec};
use generation_engine::{Command, Condition, Outcome, Policy, Shard, ShardConfig, Victim, cost};
use serde::Serialize;

/// A trace in a cache that never evicts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct WorkingSet {
    /// The most that its entries cost at one time, as the engine charges them.
    pub(super) bytes: u64,
    /// The number of entries at that time.
    pub(super) entries: u64,
    pub(super) reads: u64,
    pub(super) hits: u64,
}

impl WorkingSet {
    fn of(spec: &WorkloadSpec) -> Self {
        let mut found = Self::default();
        // The cost of each key's entry, or 0.
        let mut costs = vec![0_u32; spec.keys as usize];
        let mut bytes = 0;
        let mut entries = 0;
        for operation in operations(spec) {
            let held = &mut costs[operation.key as usize];
            let class = operation.series.class;
            found.reads += u64::from(class == Class::Get);
            let new = match class {
                Class::Get if *held > 0 => {
                    found.hits += 1;
                    continue;
                }
                Class::Delete => 0,
                _ => cost(spec.key_len, operation.value_len as usize) as u32,
            };
            let old = std::mem::replace(held, new);
            bytes = bytes + u64::from(new) - u64::from(old);
            entries = entries + u64::from(new > 0) - u64::from(old > 0);
            if bytes > found.bytes {
                found.bytes = bytes;
                found.entries = entries;
            }
        }
        found
    }

    /// The share of reads that hit.
    pub(super) fn hit_ratio(&self) -> f64 {
        self.hits as f64 / self.reads as f64
    }
}

/// One pass through the trace. Every pass has the same sizes.
fn operations(spec: &WorkloadSpec) -> impl Iterator<Item = Operation> {
    let accesses = spec.accesses.as_ref().map_or(0, |trace| trace.len());
    let mut workload = Workload::new(spec, spec.accesses.clone(), 0, 1);
    std::iter::repeat_with(move || workload.next_operation()).take(accesses)
}

/// A trace that has been read, and the memory for replaying it.
pub(super) struct Replay<'a> {
    spec: &'a WorkloadSpec,
    /// The largest budget that is replayed on all keys.
    max_exact_bytes: u64,
    working_set: WorkingSet,
}

impl<'a> Replay<'a> {
    pub(super) fn new(spec: &'a WorkloadSpec, max_exact_bytes: u64) -> Self {
        Self {
            spec,
            max_exact_bytes: max_exact_bytes.max(1),
            working_set: WorkingSet::of(spec),
        }
    }

    pub(super) const fn working_set(&self) -> WorkingSet {
        self.working_set
    }

    /// One key in so many is replayed for a budget.
    pub(super) const fn sampling(&self, budget_bytes: u64) -> u64 {
        if budget_bytes >= self.working_set.bytes {
            1
        } else {
            budget_bytes.div_ceil(self.max_exact_bytes)
        }
    }

    /// The share of reads that hit with a positive budget.
    pub(super) fn hit_ratio(&self, policy: Policy, budget_bytes: u64) -> f64 {
        let unlimited = self.working_set.hit_ratio();
        if budget_bytes >= self.working_set.bytes {
            return unlimited;
        }
        let sampling = self.sampling(budget_bytes);
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let is_sampled = |key: u64| sampling == 1 || hasher.hash_one(key).is_multiple_of(sampling);
        let mut cache = Cache::new(policy, budget_bytes / sampling);
        let mut key = KeyBuffer::of(self.spec, 1);
        let zeros = vec![0; MAX_VALUE_BYTES as usize];
        let mut misses = 0;
        for operation in operations(self.spec).filter(|operation| is_sampled(operation.key)) {
            key.clear();
            key.push(operation.key);
            match operation.series.class {
                Class::Get if cache.shard.get(key.as_bytes()).is_some() => {}
                Class::Delete => cache.delete(key.as_bytes()),
                class => {
                    misses += u64::from(class == Class::Get);
                    cache.put(key.as_bytes(), &zeros[..operation.value_len as usize]);
                }
            }
        }
        let hits = self.working_set.reads.saturating_sub(misses * sampling);
        (hits as f64 / self.working_set.reads as f64).min(unlimited)
    }

    /// The least budget whose hit ratio reaches `wanted`, to within 2 %, or `None` if none does.
    pub(super) fn budget_for(&self, policy: Policy, wanted: f64) -> Option<u64> {
        let mut enough = (self.working_set.hit_ratio() >= wanted).then_some(self.working_set.bytes)?;
        let mut too_small = 1_u64;
        while enough - too_small > (enough / 50).max(1) {
            let middle = (u128::from(enough) * u128::from(too_small)).isqrt() as u64;
            let middle = middle.clamp(too_small + 1, enough - 1);
            if self.hit_ratio(policy, middle) >= wanted {
                enough = middle;
            } else {
                too_small = middle;
            }
        }
        Some(enough)
    }
}

/// A shard, with the evictions that its leader would put into its log.
struct Cache {
    shard: Shard,
    victims: Vec<Victim>,
}

impl Cache {
    fn new(policy: Policy, budget_bytes: u64) -> Self {
        let config = ShardConfig {
            budget_bytes,
            policy,
            max_value_bytes: MAX_VALUE_BYTES as usize,
            ..ShardConfig::default()
        };
        Self {
            shard: Shard::new(config),
            victims: Vec::new(),
        }
    }

    fn apply(&mut self, command: &Command<'_>) -> Outcome {
        self.shard.begin(self.shard.applied_index() + 1, 0);
        self.shard.apply(command)
    }

    fn delete(&mut self, key: &[u8]) {
        let condition = Condition::None;
        self.apply(&Command::Delete { key, condition });
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        let bytes = cost(key.len(), value.len());
        if bytes > self.shard.config().budget_bytes {
            return self.delete(key);
        }
        // A victim may be the entry that is replaced, which then no longer counts towards the new one.
        loop {
            let old = self
                .shard
                .peek(key)
                .map(|entry| cost(key.len(), entry.len_bytes() as usize));
            let growth = bytes.saturating_sub(old.unwrap_or(0));
            self.shard
                .propose_victims(growth, old.is_none().into(), &mut self.victims);
            if self.victims.is_empty() {
                break;
            }
            while let Some(victim) = self.victims.pop() {
                self.apply(&self.shard.removal_of(victim));
            }
        }
        let outcome = self.apply(&Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        });
        debug_assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn trace(lines: impl Iterator<Item = String>) -> WorkloadSpec {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(lines.collect::<Vec<_>>().join("\n").as_bytes()).unwrap();
        let spec = WorkloadSpec {
            trace: Some(file.path().to_owned()),
            ..WorkloadSpec::default()
        };
        spec.read_trace(|| 1 << 30).unwrap()
    }

    fn entries(count: u64) -> u64 {
        count * cost(16, 100)
    }

    #[test]
    fn lru_hits_a_loop_only_if_all_of_it_fits() {
        // A loop over 100 keys, ten times, and then as many keys that come once.
        let keys = (0..1_000).map(|at| at % 100).chain(100..1_100);
        let spec = trace(keys.map(|key| format!("k{key}")));
        let replay = Replay::new(&spec, u64::MAX);
        let wanted = WorkingSet {
            bytes: entries(1_100),
            entries: 1_100,
            reads: 2_000,
            hits: 900,
        };
        assert_eq!(replay.working_set(), wanted);
        let hits = |bytes| (replay.hit_ratio(Policy::Lru, bytes) * 2_000.0).round() as i64;
        assert_eq!(
            [1, entries(100) - 1, entries(100), u64::MAX].map(hits),
            [0, 0, 900, 900]
        );
        let needed = replay.budget_for(Policy::Lru, 0.45).unwrap();
        assert!((entries(100)..entries(103)).contains(&needed), "{needed}");
        assert_eq!(replay.budget_for(Policy::Lru, 0.46), None);
    }

    #[test]
    fn s3_fifo_keeps_hot_keys_through_scans_that_flush_lru() {
        let round = |round: u64| {
            (0..150)
                .map(|at| at % 50)
                .chain((0..400).map(move |at| 1_000 * (round + 1) + at))
        };
        let spec = trace((0..10).flat_map(round).map(|key| format!("k{key}")));
        let replay = Replay::new(&spec, u64::MAX);
        let [lru, s3_fifo] = [Policy::Lru, Policy::S3Fifo].map(|policy| replay.hit_ratio(policy, entries(200)));
        assert!(
            (lru - 1_000.0 / 5_500.0).abs() < 1e-9 && s3_fifo > lru + 0.05,
            "{lru} {s3_fifo}"
        );
    }

    #[test]
    fn writes_and_deletions_change_the_working_set_and_a_growing_entry_evicts() {
        let text = "op,key,size set,a,100 set,b,100 set,c,100 delete,c, set,a,900 get,a, get,b, get,c,";
        let spec = trace(text.split(' ').map(str::to_owned));
        let replay = Replay::new(&spec, u64::MAX);
        let wanted = WorkingSet {
            bytes: cost(16, 900) + entries(2),
            entries: 3,
            reads: 3,
            hits: 2,
        };
        assert_eq!(replay.working_set(), wanted);
        let hits = |bytes| (replay.hit_ratio(Policy::Lru, bytes) * 3.0).round() as i64;
        assert_eq!([wanted.bytes - 1, cost(16, 900)].map(hits), [2, 1]);
    }

    #[test]
    fn a_sample_estimates_the_hits_of_a_budget_that_is_too_large_to_replay() {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let key = |at: u64| hasher.hash_one((at, 0)) % (1 + hasher.hash_one((at, 1)) % 10_000);
        let spec = trace((0..40_000).map(|at| format!("k{}", key(at))));
        let budget = entries(3_000);
        let sampled = Replay::new(&spec, budget / 4);
        assert_eq!(sampled.sampling(budget), 4);
        let exact = Replay::new(&spec, u64::MAX).hit_ratio(Policy::Lru, budget);
        let estimate = sampled.hit_ratio(Policy::Lru, budget);
        assert!((exact - estimate).abs() < 0.04, "{exact} {estimate}");
    }
}
