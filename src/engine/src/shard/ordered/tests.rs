//! An ordered database lists what a sorted map holds, whatever happens to its shard, and is charged alike on all replicas.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use generation_proto::splitmix;

use super::*;
use crate::atomic::{Atomic, DeletePrefix, Request};
use crate::batch::{Batch, BatchWriter, Operation};
use crate::databases::{Database, Retention, Rule};
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::slots::slot_of;
use crate::split::{Division, Split};
use crate::tests::cache::{Cache, EVICTING};
use crate::tests::splits::{LOWER, UPPER};
use crate::{Change, ChangeKind, Command, Condition, Cursor, Outcome, Policy, Repack, ShardConfig, SweepBudget, cost};

const ALL: KeyRange<'static> = KeyRange {
    lower: Bound::Unbounded,
    upper: Bound::Unbounded,
    is_descending: false,
};

/// The expiry of each entry, by database and key.
type Model = BTreeMap<(u8, Vec<u8>), u64>;

fn rule(revision: u64, is_ordered: bool) -> Rule {
    let database = Database {
        revision,
        is_ordered,
        ..Database::default()
    };
    Rule {
        database,
        shards: 1,
        is_closed: false,
    }
}

fn key(number: usize) -> Vec<u8> {
    format!("{}/{number}", number % 23).into_bytes()
}

fn put<'a>(key: &'a [u8], value: &'a [u8], expires_at_ms: u64) -> Command<'a> {
    Command::Put {
        key,
        value,
        expires_at_ms,
        condition: Condition::None,
    }
}

fn build(shard: &mut Shard) {
    while shard.advance_indexes(100) == Progress::More {}
}

/// Returns the keys of a range, which it reads in pages that examine `work` entries.
fn listed<'a>(shard: &'a Shard, mut range: KeyRange<'a>, work: usize) -> Result<Vec<Vec<u8>>, Unordered> {
    let mut keys = Vec::new();
    loop {
        let last = shard.scan_ordered(range, work, |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        })?;
        match last {
            Some(last) if range.is_descending => range.upper = Bound::Excluded(last),
            Some(last) => range.lower = Bound::Excluded(last),
            None => return Ok(keys),
        }
    }
}

/// A leader with an index, a follower that never builds one in the background, and the model of both.
struct World {
    leader: Machine,
    follower: Machine,
    model: Model,
    committed: Model,
    /// The log entries that the leader has executed and not committed.
    pending: Vec<Vec<u8>>,
    now_ms: u64,
    random: u64,
    /// Number of ranges that were compared with the model and had keys.
    compared: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let config = ShardConfig {
            policy: EVICTING[seed as usize % 2],
            ..ShardConfig::default()
        };
        Self {
            leader: Machine::new(config, SessionLimits::default(), 1),
            follower: Machine::new(config, SessionLimits::default(), 1),
            model: Model::new(),
            committed: Model::new(),
            pending: Vec::new(),
            now_ms: 1 << 20,
            random: seed,
            compared: 0,
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        splitmix::next(&mut self.random) as usize % bound
    }

    fn encode(&self, operations: &[Operation<'_>]) -> Vec<u8> {
        let mut writer = BatchWriter::new();
        for operation in operations {
            writer.push(operation).unwrap();
        }
        writer.finish(self.now_ms)
    }

    /// Executes an entry at the leader, and lets the model follow the changes that it reports.
    fn execute(&mut self, operations: &[Operation<'_>]) {
        self.pending.push(self.encode(operations));
        let model = &mut self.model;
        let mut notify = |change: Change<'_>| match change.kind {
            ChangeKind::Put => _ = model.insert((change.database, change.key.to_vec()), change.expires_at_ms),
            ChangeKind::Flush => model.retain(|(database, _), _| *database != change.database),
            _ => _ = model.remove(&(change.database, change.key.to_vec())),
        };
        self.leader.open_entry(self.now_ms);
        self.leader.apply_operations(operations, |_, _| (), Some(&mut notify));
        self.leader.close_entry();
    }

    fn commit(&mut self) {
        for entry in std::mem::take(&mut self.pending) {
            self.leader.commit_entry();
            let index = self.follower.log_index() + 1;
            self.follower.apply(index, &Batch::parse(&entry).unwrap(), |_, _| ());
        }
        self.committed = self.model.clone();
        let state = |machine: &Machine| (machine.state_hash(), machine.shard().used_bytes());
        assert_eq!(state(&self.leader), state(&self.follower));
    }

    fn control(&mut self, operation: &Operation<'_>) {
        self.commit();
        let entry = self.encode(std::slice::from_ref(operation));
        for machine in [&mut self.leader, &mut self.follower] {
            machine.apply(machine.log_index() + 1, &Batch::parse(&entry).unwrap(), |_, _| ());
        }
    }

    fn write(&mut self, database: u8, deletes: bool) {
        let first = self.below(1_500);
        let keys: Vec<_> = (first..=first + self.below(900)).map(key).collect();
        let value = vec![7; self.below(300)];
        let expires_at_ms = [0, 0, self.now_ms + 5][self.below(3)];
        let operations = keys.iter().map(|key| Operation::Command {
            command: if deletes {
                let condition = Condition::None;
                Command::Delete { key, condition }
            } else {
                put(key, &value, expires_at_ms)
            },
            session: None,
            database,
        });
        self.execute(&operations.collect::<Vec<_>>());
    }

    fn remove_victims(&mut self, are_expired: bool) {
        let shard = self.leader.shard_mut();
        let mut victims = Vec::new();
        if are_expired {
            shard.sweep(self.now_ms, &mut SweepBudget::of_entries(1_000), &mut victims);
        } else {
            let free_bytes = shard.config().budget_bytes - shard.used_bytes();
            shard.propose_victims(free_bytes + 20_000, 0, &mut victims);
        }
        shard.check();
        let removals: Vec<_> = victims.iter().map(|victim| shard.removal_of(*victim).into()).collect();
        self.execute(&removals);
        self.leader.shard_mut().forget_proposals();
    }

    fn flush(&mut self, database: u8) {
        let step = DeletePrefix {
            prefix: b"",
            cursor: 0,
            limit: 1,
            dry_run: false,
            is_confined: true,
            found: None,
        };
        self.execute(&[Operation::Atomic(Atomic {
            request: Request::DeletePrefix(step),
            database,
            session: None,
        })]);
    }

    fn reload(&mut self) {
        self.commit();
        let shard = self.leader.shard_mut();
        let mut restore = Shard::restore(*shard.config(), shard.snapshot_begin().unwrap());
        while shard.snapshot_slice(500, |entry| restore.push(&[entry]).unwrap()) == Progress::More {}
        *shard = restore.finish().unwrap();
        assert!(!shard.has_index_work());
    }

    fn split(&mut self) {
        self.control(&Operation::Split(Split::Divide(Division {
            attempt: 1,
            child: 1,
            kept: LOWER,
            given: UPPER,
            voters: &[],
        })));
        let mut child = self.leader.take_child().unwrap();
        self.follower.take_child().unwrap();
        let is_given = |(_, key): &(u8, Vec<u8>), _: &mut u64| UPPER.contains(slot_of(key));
        let given: Model = self.model.extract_if(.., is_given).collect();
        build(child.shard_mut());
        child.check();
        compare(child.shard_mut(), &given, (0, ALL), 100);
        self.control(&Operation::Split(Split::Prune));
    }

    fn step(&mut self) {
        let database = u8::from(self.below(4) == 0);
        let size = self.below(600);
        self.now_ms += 1;
        match self.below(24) {
            0..=5 => self.write(database, false),
            6..=8 => self.write(database, true),
            kind @ (9 | 10) => self.remove_victims(kind == 9),
            11 => self.flush(database),
            12 | 13 => {
                self.leader.rewind();
                self.pending.clear();
                self.model = self.committed.clone();
            }
            14 | 15 => self.commit(),
            16 | 17 => _ = (self.leader.shard_mut()).repack(&mut Repack::new(|_| true, 4 * size).tight(true)),
            18 => {
                let is_ordered = !self.leader.shard().is_ordered(database) || size > 300;
                self.control(&Operation::SetDatabase(database, rule(self.now_ms, is_ordered)));
            }
            19 => self.reload(),
            20 if self.leader.shard().was_split() => {}
            20 if size < 200 => self.split(),
            20 => (0..size % 8).for_each(|_| _ = self.leader.shard_mut().prepare_child(UPPER)),
            _ => _ = self.leader.shard_mut().advance_indexes(size),
        }
        let ends = [(); 2].map(|()| (self.below(3), key(self.below(2_400))));
        let [lower, upper] = ends
            .each_ref()
            .map(|(kind, key)| [Bound::Included(&key[..]), Bound::Excluded(key), Bound::Unbounded][*kind]);
        let range = KeyRange {
            lower,
            upper,
            is_descending: size.is_multiple_of(2),
        };
        self.compared += usize::from(compare(self.leader.shard_mut(), &self.model, (database, range), size) > 0);
    }
}

/// Requires a range, and a scan by prefix, to have the model's live keys. Returns the number of keys in the range, if it can be listed.
fn compare(shard: &mut Shard, model: &Model, (database, range): (u8, KeyRange<'_>), size: usize) -> usize {
    let now_ms = shard.shard_time_ms();
    let is_live = |((of, _), at_ms): &(&(u8, Vec<u8>), &u64)| *of == database && !(1..=now_ms).contains(*at_ms);
    let live = || model.iter().filter(is_live).map(|((_, key), _)| key.clone());
    shard.in_database(database, |shard| {
        let prefix = &key(size)[..=size % 3];
        let mut scanned = Vec::new();
        let mut next = Some(Cursor::START);
        while let Some(cursor) = next {
            next = shard.scan(cursor, prefix, size % 40, usize::MAX, 500, |key, _| {
                scanned.push(key.to_vec());
            });
        }
        let mut expected = Vec::from_iter(live().filter(|key| key.starts_with(prefix)));
        expected.sort_by_cached_key(|key| shard.hash(key));
        assert_eq!(scanned, expected);
        let keys = match listed(shard, range, size) {
            Ok(keys) => keys,
            Err(reason) => {
                assert_eq!(reason == Unordered::Building, shard.is_ordered(database));
                return 0;
            }
        };
        let is_within = |key: &Vec<u8>| RangeBounds::<[u8]>::contains(&(range.lower, range.upper), &key[..]);
        let mut expected = Vec::from_iter(live().filter(is_within));
        if range.is_descending {
            expected.reverse();
        }
        assert_eq!(keys, expected);
        keys.len()
    })
}

#[test]
fn an_ordered_database_lists_what_a_sorted_map_holds() {
    let mut compared = 0;
    for seed in 0..12 {
        let mut world = World::new(seed);
        world.write(0, false);
        world.control(&Operation::SetDatabase(0, rule(1, true)));
        for step in 0..100 {
            world.step();
            if step % 10 == 0 {
                world.leader.shard().check();
            }
        }
        world.commit();
        build(world.follower.shard_mut());
        world.follower.check();
        compare(world.follower.shard_mut(), &world.model, (0, ALL), 50);
        compared += world.compared;
    }
    assert!(compared > 100, "{compared}");
}

#[test]
fn a_flush_that_is_undone_returns_an_index_that_has_followed_the_moves_of_its_cells() {
    let mut world = World::new(0);
    world.control(&Operation::SetDatabase(0, rule(1, true)));
    let keys: Vec<_> = (0..5_000).map(key).collect();
    world.execute(&Vec::from_iter(keys.iter().map(|key| put(key, &[7; 200], 0).into())));
    let condition = Condition::None;
    let deleted = keys.iter().step_by(2);
    world.execute(&Vec::from_iter(
        deleted.map(|key| Command::Delete { key, condition }.into()),
    ));
    world.commit();
    world.flush(0);
    let mut step = Repack::new(|_| true, usize::MAX).tight(true);
    world.leader.shard_mut().repack(&mut step);
    assert!(step.moved() > 0);
    world.leader.rewind();
    world.leader.check();
    assert_eq!(compare(world.leader.shard_mut(), &world.committed, (0, ALL), 50), 2_500);
}

#[test]
fn an_index_is_built_in_bounded_steps_and_then_finds_a_prefix_without_a_full_scan() {
    let mut cache = Cache::new(Policy::Lru, 40_000);
    cache.fill(0, 0..20_480);
    let shard = &mut cache.shard;
    assert_eq!(listed(shard, ALL, 1), Err(Unordered::NotOrdered));
    shard.set_rule(0, rule(1, true));
    assert_eq!(shard.used_bytes(), 20_480 * (cost(8, 100) + ORDER_BYTES));
    assert_eq!(listed(shard, ALL, 1), Err(Unordered::Building));
    let (early, cursor) = shard.count(Cursor::START, &[7], 5_000);
    let steps = (0..).take_while(|_| shard.advance_indexes(100) == Progress::More);
    assert!(steps.count() >= 204);
    assert_eq!(shard.count(Cursor::START, &[7], 100), (80, None));
    assert_eq!(shard.count(cursor.unwrap(), &[7], 100), (80 - early, None));
    shard.set_rule(0, rule(2, false));
    assert_eq!(shard.used_bytes(), 20_480 * cost(8, 100));
    assert_eq!(shard.advance_indexes(10), Progress::More);
    build(shard);
    shard.check();
}

#[test]
fn a_budget_and_a_quota_hold_exactly_the_entries_whose_charges_fit() {
    let charge = cost(8, 100) + ORDER_BYTES;
    for retention in [Retention::NoEvict, Retention::Evict] {
        for (quota_bytes, budget_bytes) in [(1_000 * charge - 1, 1 << 30), (0, 1_000 * charge - 1)] {
            let mut cache = Cache::new(Policy::Lru, 1);
            cache.shard.set_budget(budget_bytes, None);
            let mut ordered = rule(1, true);
            (ordered.database.retention, ordered.database.quota_bytes) = (retention, quota_bytes);
            cache.shard.set_rule(3, ordered);
            cache.fill(3, 0..1_200);
            let is_refused = cache.put((3, 5_000), 100, 0) == Outcome::OutOfMemory;
            assert_eq!(is_refused, retention == Retention::NoEvict);
            assert_eq!(cache.shard.database_stats(3).used_bytes, 999 * charge);
            cache.shard.check();
        }
    }
}

#[test]
fn a_full_cache_evicts_for_its_new_index_and_refuses_no_write() {
    let mut cache = Cache::new(Policy::Lru, 10_000);
    cache.fill(0, 0..10_000);
    cache.shard.set_rule(0, rule(1, true));
    assert!(cache.shard.exceeds_lowered_limit() && cache.shard.has_room(200, 1));
    assert!(matches!(cache.put((0, 10_000), 100, 0), Outcome::Applied { .. }));
    let fitting = cache.shard.config().budget_bytes / (cost(8, 100) + ORDER_BYTES);
    assert_eq!(cache.shard.stats().records, fitting);
}

generation_mutants::planted! {
    an_ordered_database_lists_what_a_sorted_map_holds: OrderMissesInserts,
}
