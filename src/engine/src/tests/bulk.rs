//! Many entries: splits and joins of the index, migration between pages, huge swings of size, and memory given back.

use std::collections::BTreeMap;

use super::cache::Cache;
use crate::{Command, Condition, Cursor, Outcome, Policy, Progress, Shard, ShardConfig, SweepBudget, Victim};

/// A small generator with a fixed sequence (Steele et al., `SplitMix`, OOPSLA '14).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Spread over a factor of ten around `median`.
    fn size(&mut self, median: u64) -> usize {
        let spread = [1, 2, 2, 3, 3, 3, 4, 4, 5, 10][self.below(10) as usize];
        (median * spread / 3 + self.below(median / 4 + 1)) as usize
    }
}

/// A leader without replicas: every write is preceded by the victims it needs.
struct Leader {
    shard: Shard,
    index: u64,
    victims: Vec<Victim>,
}

impl Leader {
    fn new(config: ShardConfig) -> Self {
        Self {
            shard: Shard::new(config),
            index: 0,
            victims: Vec::new(),
        }
    }

    fn put(&mut self, key: &[u8], value: &[u8], expires_at_ms: u64) -> Outcome {
        self.index += 1;
        self.shard.begin(self.index, 0);
        let cost = self.shard.cost(key.len(), value.len());
        self.shard.propose_victims(cost, 1, &mut self.victims);
        for Victim { hash, version } in self.victims.drain(..) {
            let outcome = self.shard.apply(&Command::Evict { hash, version });
            assert!(matches!(outcome, Outcome::Applied { .. }));
        }
        self.shard.apply(&Command::Put {
            key,
            value,
            expires_at_ms,
            condition: Condition::None,
        })
    }

    fn delete(&mut self, key: &[u8]) -> Outcome {
        self.index += 1;
        self.shard.begin(self.index, 0);
        self.shard.apply(&Command::Delete {
            key,
            condition: Condition::None,
        })
    }
}

#[test]
fn a_long_value_finds_room_among_short_ones() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let (entries, len) = if cfg!(miri) { (100, 2_000) } else { (40_000, 3 << 20) };
        let mut leader = Leader::new(ShardConfig {
            budget_bytes: entries * 50,
            policy,
            ..ShardConfig::default()
        });
        for key in 0..entries {
            leader.put(&key.to_le_bytes(), b"v", 0);
        }
        let long = vec![1; len.min(entries as usize * 40)];
        assert!(matches!(leader.put(b"long", &long, 0), Outcome::Applied { .. }));
        leader.shard.check();
        // A cut of the budget leaves no more to one call than it must.
        leader.shard.set_budget(0, None);
        leader.shard.propose_victims(0, 0, &mut leader.victims);
        assert!(leader.victims.len() <= Shard::MAX_VICTIMS_PER_CALL);
    }
}

/// Fill, churn with changing sizes, empty: against a map, with the whole state validated on the way.
#[test]
fn grows_and_shrinks() {
    for policy in [Policy::NoEvict, Policy::Lru, Policy::S3Fifo] {
        let mut leader = Leader::new(ShardConfig {
            budget_bytes: 1 << 40,
            policy,
            ..ShardConfig::default()
        });
        let mut map = BTreeMap::new();
        let mut random = Random(7);
        let full = if cfg!(miri) { 200 } else { 12_000 };
        for (phase, median) in [(0, 40), (1, 400), (2, 20), (3, 3_000), (4, 10)] {
            for step in 0..full {
                let key = random.below(full).to_le_bytes();
                if random.below(10) < [1, 1, 2, 9, 2][phase] {
                    let outcome = leader.delete(&key);
                    let removed = map.remove(&key).is_some();
                    assert_eq!(matches!(outcome, Outcome::Applied { .. }), removed);
                } else {
                    let value = vec![step as u8; random.size(median)];
                    let expires_at_ms = random.below(2) * 1_000;
                    assert!(matches!(
                        leader.put(&key, &value, expires_at_ms),
                        Outcome::Applied { .. }
                    ));
                    map.insert(key, value);
                }
            }
            leader.shard.check();
            assert_eq!(leader.shard.stats().records, map.len() as u64);
            let mut cursor = Some(Cursor::START);
            let mut scanned = BTreeMap::new();
            while let Some(at) = cursor {
                cursor = leader.shard.scan(at, b"", 100, usize::MAX, usize::MAX, |key, entry| {
                    let key: [u8; 8] = key.try_into().expect("a key of this test");
                    assert!(
                        scanned.insert(key, entry.value.to_vec()).is_none(),
                        "an idle scan returns nothing twice"
                    );
                });
            }
            assert!(scanned == map, "a scan differs from the reference");
        }
        while let Some((key, _)) = map.pop_first() {
            leader.delete(&key);
        }
        leader.shard.check();
        let stats = leader.shard.stats();
        assert_eq!((stats.records, stats.used_bytes), (0, 0));
        assert!(
            stats.resident_bytes < 5 << 20,
            "{} bytes are held for nothing",
            stats.resident_bytes
        );
    }
}

/// Has a full cache of `RECORDS` see `new` keys once each.
fn flood(leader: &mut Leader, new: std::ops::Range<u64>) {
    for key in new {
        leader.put(&key.to_le_bytes(), b"once", 0);
    }
}

/// Entries of a cache in the tests of what policies keep.
const RECORDS: u64 = 1_000;

fn cache(policy: Policy) -> Leader {
    Leader::new(ShardConfig {
        budget_bytes: 1 << 40,
        max_records: Some(RECORDS),
        policy,
        ..ShardConfig::default()
    })
}

/// How many of these keys a cache has.
fn kept(leader: &mut Leader, keys: std::ops::Range<u64>) -> usize {
    keys.filter(|key| leader.shard.get(&key.to_le_bytes()).is_some())
        .count()
}

#[test]
fn s3_fifo_keeps_what_is_used_over_a_scan_and_lru_does_not() {
    for (policy, expected) in [(Policy::S3Fifo, 280..=300), (Policy::Lru, 0..=0)] {
        let mut leader = cache(policy);
        flood(&mut leader, 0..300);
        for _ in 0..3 {
            assert_eq!(kept(&mut leader, 0..300), 300);
        }
        flood(&mut leader, 1_000..1_000 + 10 * RECORDS);
        let kept = kept(&mut leader, 0..300);
        assert!(expected.contains(&kept), "{policy:?}: {kept} of 300 are left");
    }
}

#[test]
fn s3_fifo_remembers_what_it_has_evicted_and_readmits_half_of_it() {
    let mut leader = cache(Policy::S3Fifo);
    flood(&mut leader, 0..2 * RECORDS);
    // Never used, and gone.
    let candidates = 10_000..10_200;
    flood(&mut leader, candidates.clone());
    flood(&mut leader, 20_000..20_500);
    assert_eq!(kept(&mut leader, candidates.clone()), 0);
    // Written again while they are remembered.
    flood(&mut leader, candidates.clone());
    flood(&mut leader, 30_000..30_500);
    let readmitted = kept(&mut leader, candidates);
    assert!((60..=140).contains(&readmitted), "{readmitted} of 200 were readmitted");
}

#[test]
fn s3_fifo_gives_the_room_of_entries_that_nobody_reads_to_batches_that_are_read_once() {
    for (earlier_reads, rounds) in [(0, 6), (1, 16), (3, 16)] {
        for (entries, quota) in [(RECORDS, 0), (RECORDS, 9 * RECORDS), (9 * RECORDS, RECORDS)] {
            let mut cache = Cache::new(Policy::S3Fifo, entries);
            cache.set_quota(1, quota * crate::cost(8, 100));
            let read = |cache: &mut Cache, keys: std::ops::Range<u64>| keys.filter(|key| cache.get((1, *key))).count();
            cache.fill(1, 0..RECORDS);
            (0..earlier_reads).for_each(|_| _ = read(&mut cache, 0..RECORDS));
            let round = |round: u64| {
                let batch = round * RECORDS..round * RECORDS + RECORDS / 4;
                cache.fill(1, batch.clone());
                read(&mut cache, batch)
            };
            let hits: Vec<_> = (1..=rounds).map(round).collect();
            assert!(hits.last() > Some(&245), "{earlier_reads}, {quota}: {hits:?}");
        }
    }
}

#[test]
fn s3_fifo_keeps_part_of_a_long_loop_but_not_entries_that_are_never_read() {
    let mut cache = Cache::new(Policy::S3Fifo, RECORDS);
    let mut pass = || (0..6 * RECORDS).filter(|key| cache.load((0, *key), 100, 0)).count();
    let hits: Vec<_> = (0..6).map(|_| pass()).collect();
    assert!(hits[5] > 800, "{hits:?}");

    let mut cache = Cache::new(Policy::S3Fifo, RECORDS);
    cache.fill(0, 0..45 * RECORDS);
    let kept = cache.kept(0, 0..RECORDS);
    assert!(kept < 400, "{kept} of the first entries are left");
}

#[test]
fn counting_goes_on_where_it_stopped() {
    let mut leader = cache(Policy::NoEvict);
    for key in 0..900_u32 {
        let name = format!("{}:{key}", ["user", "cart", "page"][key as usize % 3]);
        leader.put(name.as_bytes(), b"", 0);
    }
    for (prefix, expected) in [("", 900), ("cart:", 300), ("none", 0)] {
        let mut total = 0;
        let mut calls = 0;
        let mut at = Some(Cursor::START);
        while let Some(cursor) = at {
            let (count, next) = leader.shard.count(cursor, prefix.as_bytes(), 1);
            (total, calls, at) = (total + count, calls + 1, next);
        }
        assert_eq!(total, expected, "{prefix:?}");
        assert!(calls > 1, "a call counts a bounded part");
    }
}

/// Sizes drift under a fixed budget, over ten million writes with both policies; memory stays near it, and no cost is lost or gained.
#[test]
fn memory_follows_the_budget_while_sizes_drift() {
    let budget_bytes = 24 << 20;
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let mut leader = Leader::new(ShardConfig {
            budget_bytes,
            policy,
            ..ShardConfig::default()
        });
        let mut random = Random(11);
        let mut value = vec![0; 100_000];
        random
            .next()
            .to_le_bytes()
            .iter()
            .zip(&mut value)
            .for_each(|(from, to)| *to = *from);
        let mut worst = 0;
        for median in [100, 300, 60, 1_000, 100].repeat(3) {
            let steps = 3 * budget_bytes / (median + 80);
            for step in 0..steps {
                let key = random.below(1 << 40).to_le_bytes();
                let len = random.size(median);
                assert!(matches!(leader.put(&key, &value[..len], 0), Outcome::Applied { .. }));
                if step % 256 == 0 {
                    let stats = leader.shard.stats();
                    assert!(stats.used_bytes <= budget_bytes);
                    worst = worst.max(stats.resident_bytes);
                }
            }
            leader.shard.check();
        }
        assert!(
            worst <= budget_bytes * 5 / 4,
            "{policy:?}: {worst} bytes resident for a budget of {budget_bytes}"
        );

        // A budget cut to a quarter gives memory back, to the system.
        leader.shard.set_budget(budget_bytes / 4, None);
        for _ in 0..20_000 {
            assert!(matches!(leader.put(b"one more", b"", 0), Outcome::Applied { .. }));
        }
        leader.shard.check();
        let stats = leader.shard.stats();
        assert!(stats.used_bytes <= budget_bytes / 4);
        assert!(
            stats.resident_bytes <= budget_bytes / 2,
            "{policy:?}: {} bytes resident after the cut",
            stats.resident_bytes
        );
    }
}

/// The emptiest chunk has a page for which there is no place elsewhere: the others are emptied all the same.
#[test]
fn a_chunk_that_must_stay_does_not_keep_the_others() {
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 1 << 40,
        ..ShardConfig::default()
    });
    let entries = 200_000u64;
    let mut random = Random(3);
    for key in 0..entries {
        leader.put(&key.to_le_bytes(), &[0; 100], 0);
    }
    for key in entries..entries + 4 {
        leader.put(&key.to_le_bytes(), &[0; 4_000], 0);
    }
    for key in (0..entries).map(|at| at * 7_919 % entries) {
        if random.below(2) == 0 {
            leader.delete(&key.to_le_bytes());
        }
    }
    for _ in 0..200_000 {
        leader.put(b"one more", b"", 0);
    }
    leader.shard.check();
    let stats = leader.shard.stats();
    assert!(
        stats.resident_bytes <= stats.used_bytes * 5 / 4 + (4 << 20),
        "{stats:?}"
    );
}

#[test]
fn a_step_of_the_sweep_offers_fewer_entries_the_longer_they_are() {
    for (len, most) in [(5, 50), (80_000, 5)] {
        let mut leader = Leader::new(ShardConfig::default());
        for key in 0..120_u64 {
            leader.put(&key.to_le_bytes(), &vec![7; len], 5_000);
        }
        let mut expired = Vec::new();
        let mut progress = Progress::More;
        while progress == Progress::More {
            let before = expired.len();
            let mut budget = SweepBudget {
                entries: 4_096,
                removals: 50,
            };
            progress = leader.shard.sweep(5_000, &mut budget, &mut expired);
            assert!(expired.len() - before <= most);
            // Even so, the next step goes on behind them.
            leader.shard.forget_proposals();
        }
        assert_eq!(expired.len(), 120);
    }
}

#[test]
fn the_sweep_pauses_for_less_than_half_a_second_and_only_after_a_long_round() {
    for (entries, latest_ms) in [(100_u64, 0), (20_000, 400)] {
        let mut leader = Leader::new(ShardConfig::default());
        // Some entries of every page expire in each tick.
        for key in 0..entries {
            leader.put(&key.to_le_bytes(), b"value", 5_000 + key % 20 * 100);
        }
        let mut expired = Vec::new();
        let mut lateness_ms = 0;
        for now_ms in (5_000..7_500).step_by(100) {
            let first_ms = 5_000 + expired.len() as u64 * 20 / entries * 100;
            let before = expired.len();
            while leader
                .shard
                .sweep(now_ms, &mut SweepBudget::of_entries(500), &mut expired)
                == Progress::More
            {}
            if expired.len() > before {
                lateness_ms = lateness_ms.max(now_ms - first_ms);
            }
        }
        assert_eq!((expired.len() as u64, lateness_ms), (entries, latest_ms));
    }
}

#[test]
fn a_scan_finds_a_few_keys_among_many_that_lack_their_prefix() {
    let mut leader = Leader::new(ShardConfig::default());
    for number in 0..20_000 {
        let prefix = if number % 2_000 == 0 { "rare" } else { "usual" };
        leader.put(format!("{prefix}:{number}").as_bytes(), b"value", 0);
    }
    let mut found = 0;
    let mut pages = 0;
    let mut next = Some(Cursor::from(0));
    while let Some(cursor) = next {
        next = leader
            .shard
            .scan(cursor, b"rare:", 100, usize::MAX, 2_000, |_, _| found += 1);
        pages += 1;
    }
    assert_eq!(found, 10);
    assert!((7..=11).contains(&pages), "{pages} pages");
}

/// Very many entries come due at once: each call does a bounded part of them, and a full round finds every one.
#[test]
fn expiry_of_everything_at_once_is_bounded_per_call() {
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 1 << 40,
        ..ShardConfig::default()
    });
    let entries = 20_000u64;
    for key in 0..entries {
        let expires_at_ms = if key % 4 == 0 { 0 } else { 5_000 };
        leader.put(&key.to_le_bytes(), b"value", expires_at_ms);
    }
    let mut expired = Vec::new();
    assert_eq!(
        leader.shard.propose_expired(4_999, usize::MAX, &mut expired),
        Progress::Done
    );
    assert_eq!(expired.len(), 0);
    let mut calls = 0;
    loop {
        let before = expired.len();
        let progress = leader.shard.propose_expired(5_000, 500, &mut expired);
        assert!(
            expired.len() - before <= 500 + 256,
            "a call found {}",
            expired.len() - before
        );
        calls += 1;
        if progress == Progress::Done {
            break;
        }
    }
    assert!(calls > 20);
    assert_eq!(expired.len() as u64, entries / 4 * 3);
    // Shard time decides what is served, removed or not.
    leader.shard.begin(leader.index + 1, 5_000);
    leader.index += 1;
    assert!(leader.shard.get(&1u64.to_le_bytes()).is_none());
    assert!(leader.shard.get(&4u64.to_le_bytes()).is_some());
    for victim in expired.chunks(1_000) {
        leader.index += 1;
        leader.shard.begin(leader.index, 5_000);
        for &Victim { hash, version } in victim {
            let outcome = leader.shard.apply(&Command::Expire { hash, version });
            assert!(matches!(outcome, Outcome::Applied { .. }));
        }
    }
    leader.shard.check();
    assert_eq!(leader.shard.stats().records, entries / 4);
}

/// A snapshot taken in small slices while everything changes is the state at its beginning.
#[test]
fn a_snapshot_is_a_point_in_time() {
    let entries = if cfg!(miri) { 100u64 } else { 5_000 };
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 1 << 40,
        ..ShardConfig::default()
    });
    let mut random = Random(3);
    for key in 0..entries {
        let value = vec![key as u8; random.size(200)];
        leader.put(&key.to_le_bytes(), &value, 0);
    }
    for round in 0..3 {
        let mut image = BTreeMap::new();
        let mut cursor = Some(Cursor::START);
        while let Some(at) = cursor {
            cursor = leader
                .shard
                .scan(at, b"", usize::MAX, usize::MAX, usize::MAX, |key, entry| {
                    image.insert(key.to_vec(), (entry.value.to_vec(), entry.version));
                });
        }
        let head = leader.shard.snapshot_begin().expect("none is under way");
        assert_eq!(head.records, image.len() as u64);
        assert!(leader.shard.snapshot_begin().is_err());
        loop {
            for _ in 0..random.below(300) {
                let key = random.below(entries * 2).to_le_bytes();
                if random.below(3) == 0 {
                    leader.delete(&key);
                } else {
                    let value = vec![round; random.size(if round == 1 { 30 } else { 500 })];
                    leader.put(&key, &value, 0);
                }
            }
            let progress = leader.shard.snapshot_slice(64, |entry| {
                let expected = image.remove(entry.key).expect("an entry of the image, once");
                assert_eq!((entry.value, entry.version), (expected.0.as_slice(), expected.1));
            });
            if progress == Progress::Done {
                break;
            }
        }
        assert!(image.is_empty(), "{} entries are missing", image.len());
        assert_eq!(leader.shard.stats().snapshot_bytes, 0);
        leader.shard.check();
    }
}

/// Whoever writes a snapshot holds a slice of it, and a page can have two gigabytes.
#[test]
fn a_slice_of_long_values_is_short() {
    const VALUE: usize = 200_000;
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 1 << 40,
        ..ShardConfig::default()
    });
    for key in 0..300u64 {
        leader.put(&key.to_le_bytes(), &vec![key as u8; VALUE], 0);
    }
    leader.shard.snapshot_begin().expect("none is under way");
    // Copies are held to it as what is still there.
    for key in 0..100u64 {
        leader.put(&key.to_le_bytes(), b"new", 0);
    }
    let mut seen = 0;
    loop {
        let mut bytes = 0;
        let progress = leader.shard.snapshot_slice(1 << 20, |entry| {
            assert_eq!(entry.value.len(), VALUE);
            bytes += entry.value.len();
            seen += 1;
        });
        assert!(bytes <= (1 << 20) + VALUE, "{bytes}");
        if progress == Progress::Done {
            break;
        }
    }
    assert_eq!(seen, 300);
    leader.shard.check();
}

/// A shard restored from a snapshot is the same replicated state, and gives up much the same entries first.
#[test]
fn a_restored_shard_is_the_same_state() {
    for policy in [Policy::Lru, Policy::S3Fifo, Policy::NoEvict] {
        let config = ShardConfig {
            budget_bytes: 1 << 40,
            policy,
            ..ShardConfig::default()
        };
        let mut leader = Leader::new(config);
        let mut random = Random(3);
        let entries = 4_000u64;
        for key in 0..entries {
            let value = vec![key as u8; random.size(200)];
            leader.put(&key.to_le_bytes(), &value, random.below(2) * 99);
        }
        // A hot tenth.
        for _ in 0..entries {
            leader.shard.get(&random.below(entries / 10).to_le_bytes());
        }
        let head = leader.shard.snapshot_begin().expect("none is under way");
        let mut restore = Shard::restore(config, head.clone());
        let mut first: Option<Vec<u8>> = None;
        while leader.shard.snapshot_slice(100, |entry| {
            assert_eq!(restore.push(&[entry]), Ok(()));
            first.get_or_insert_with(|| entry.key.to_vec());
        }) == Progress::More
        {}
        let mut restored = restore.finish().expect("a complete snapshot");
        restored.check();
        assert_eq!(restored.state_hash(), leader.shard.state_hash());
        assert_eq!(restored.applied_index(), leader.shard.applied_index());
        if policy != Policy::NoEvict {
            let mut victims = Vec::new();
            restored.set_budget(restored.stats().used_bytes / 2, None);
            restored.propose_victims(0, 0, &mut victims);
            let hot: Vec<u64> = (0..entries / 10).map(|key| restored.hash(&key.to_le_bytes())).collect();
            let lost = victims.iter().filter(|victim| hot.contains(&victim.hash)).count();
            assert!(
                lost * 20 < hot.len(),
                "{policy:?}: {lost} of {} hot entries are given up first",
                hot.len()
            );
        }

        // What does not add up is refused.
        let key = first.expect("entries");
        let entry = |key| crate::SnapshotEntry {
            key,
            value: b"",
            version: crate::Version::new(1, 0),
            expires_at_ms: 0,
            database: 0,
            is_pinned: false,
            recency: 9,
            part: None,
        };
        let mut restore = Shard::restore(config, head.clone());
        assert_eq!(restore.push(&[entry(&key)]), Ok(()));
        assert_eq!(restore.push(&[entry(b"")]), Err(crate::RestoreError::Entry));
        assert!(matches!(restore.finish(), Err(crate::RestoreError::Mismatch)));

        // So is a key that comes again, however often.
        let mut restore = Shard::restore(config, head);
        for _ in 0..2_000 {
            assert_eq!(restore.push(&[entry(&key)]), Ok(()));
        }
        assert!(matches!(restore.finish(), Err(crate::RestoreError::Mismatch)));
    }
}

/// The limits of sizes, and one more.
#[test]
fn extreme_sizes() {
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 1 << 30,
        ..ShardConfig::default()
    });
    let longest_key = vec![7; crate::MAX_KEY_BYTES];
    let longest_value = vec![9; 8 << 20];
    assert!(matches!(
        leader.put(&longest_key, &longest_value, 1),
        Outcome::Applied { .. }
    ));
    assert!(matches!(leader.put(b"k", b"", 0), Outcome::Applied { .. }));
    assert!(matches!(leader.put(b"l", &longest_value, 0), Outcome::Applied { .. }));
    assert_eq!(leader.put(b"", b"", 0), Outcome::InvalidSize);
    assert_eq!(
        leader.put(&vec![7; crate::MAX_KEY_BYTES + 1], b"", 0),
        Outcome::InvalidSize
    );
    assert_eq!(leader.put(b"k", &vec![9; (8 << 20) + 1], 0), Outcome::InvalidSize);
    assert_eq!(
        leader.shard.peek(&longest_key).map(|entry| entry.value.len()),
        Some(8 << 20)
    );
    assert!(
        leader
            .shard
            .peek(b"l")
            .is_some_and(|entry| entry.value == &longest_value)
    );
    assert_eq!(leader.shard.peek(b"k").map(|entry| entry.value.len()), Some(0));
    leader.shard.check();
    // Around the largest cell, back and forth, with and without an expiry.
    for len in (8_100..8_200).chain((8_100..8_200).rev()) {
        for expires_at_ms in [0, u64::MAX] {
            assert!(matches!(
                leader.put(b"k", &longest_value[..len], expires_at_ms),
                Outcome::Applied { .. }
            ));
            leader.index += 1;
            leader.shard.begin(leader.index, 0);
            leader.shard.apply(&Command::Touch {
                key: b"k",
                expires_at_ms: 7 - expires_at_ms.min(7),
            });
            assert!(
                leader
                    .shard
                    .peek(b"k")
                    .is_some_and(|entry| entry.value == &longest_value[..len])
            );
        }
    }
    leader.shard.check();
}

generation_mutants::planted! {
    a_snapshot_is_a_point_in_time: ImageTorn,
}

/// A shard with 32 MiB of values of this length.
fn filled(len: usize) -> Shard {
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 64 << 20,
        ..ShardConfig::default()
    });
    for key in 0..(32 << 20) / len {
        leader.put(&key.to_le_bytes(), &vec![7; len], 0);
    }
    leader.shard
}

#[test]
fn a_lowered_limit_evicts_large_values_a_few_at_a_time() {
    let mut shard = filled(512 << 10);
    let mut victims = Vec::new();
    shard.set_budget(1 << 20, None);
    shard.propose_victims(0, 0, &mut victims);
    assert_eq!(std::mem::take(&mut victims).len(), 16);
    shard.forget_proposals();
    assert!(shard.offer_room(&mut crate::Need::default(), &mut victims));
    assert_eq!(victims.len(), 16);
}

#[test]
fn dropped_entries_are_freed_in_steps_of_a_few_megabytes() {
    for len in [1 << 10, 512 << 10] {
        let mut entries = filled(len).drop_entries();
        let steps = (0..100).take_while(|_| entries.free(1_024) == Progress::More).count();
        assert!((8..20).contains(&steps), "{steps} steps for values of {len} bytes");
    }
}

/// A cache that has evicted a little for lack of memory needs that memory back.
#[test]
fn tight_packing_returns_the_holes_that_usual_packing_leaves() {
    let mut leader = Leader::new(ShardConfig {
        budget_bytes: 256 << 20,
        ..ShardConfig::default()
    });
    let keys = (0..100_000_u64).map(u64::to_le_bytes);
    for key in keys.clone() {
        assert!(matches!(leader.put(&key, &[7; 1_000], 0), Outcome::Applied { .. }));
    }
    for key in keys.step_by(16) {
        leader.delete(&key);
    }
    let mut packed_bytes = |is_tight| {
        while leader
            .shard
            .repack(&mut crate::Repack::new(|_| false, 1_024).tight(is_tight))
            == Progress::More
        {}
        leader.shard.check();
        leader.shard.stats().resident_bytes
    };
    let usual = packed_bytes(false);
    let tight = packed_bytes(true);
    assert!(tight + (1 << 20) < usual, "{usual} bytes, and then {tight}");
}
