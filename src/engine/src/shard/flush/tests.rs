use proptest::prelude::*;

use super::*;
use crate::atomic::{Atomic, DeletePrefix, Request};
use crate::batch::{Batch, BatchWriter, Operation};
use crate::databases::{Database, Retention, Rule};
use crate::machine::{Machine, Reply};
use crate::session::SessionLimits;
use crate::snapshot_file::payload::{decode_entry, encode_entry};
use crate::{Command, Condition, Cursor, Obstacle, Policy, Progress, ShardConfig, SnapshotHead, Victim};

const MANY: u32 = 3 * MAX_NOTIFIED_KEYS as u32;

fn machine(policy: Policy, mask: u64) -> Machine {
    let config = ShardConfig {
        policy,
        ..ShardConfig::default()
    };
    let sessions = crate::session::SessionTable::new(SessionLimits::default());
    Machine::from_parts(Shard::with_hash_mask(config, mask), sessions, 1)
}

fn deletion(database: u8, prefix: &[u8], is_confined: bool) -> Operation<'_> {
    let step = DeletePrefix {
        prefix,
        cursor: 0,
        limit: 256,
        dry_run: false,
        is_confined,
        found: None,
    };
    Operation::Atomic(Atomic {
        request: Request::DeletePrefix(step),
        database,
        session: None,
    })
}

fn flush(database: u8) -> Operation<'static> {
    deletion(database, b"", true)
}

fn keys(numbers: std::ops::Range<u32>) -> Vec<[u8; 4]> {
    numbers.map(u32::to_be_bytes).collect()
}

fn puts<'a>(database: u8, keys: &'a [[u8; 4]], value: &'a [u8], expires_at_ms: u64) -> Vec<Operation<'a>> {
    let put = |key: &'a [u8; 4]| Operation::Command {
        command: Command::Put {
            key,
            value,
            expires_at_ms,
            condition: Condition::None,
        },
        session: None,
        database,
    };
    keys.iter().map(put).collect()
}

/// Applies an entry through the encoding of the log. Returns the last reply, and the kinds and versions of the changes.
fn log(
    machine: &mut Machine,
    time_ms: u64,
    operations: &[Operation<'_>],
) -> (Option<Reply>, Vec<(ChangeKind, Version)>) {
    let mut writer = BatchWriter::new();
    for operation in operations {
        writer.push(operation).unwrap();
    }
    let bytes = writer.finish(time_ms);
    let mut last = None;
    let mut reported = Vec::new();
    machine.apply_notifying(
        machine.log_index() + 1,
        &Batch::parse(&bytes).unwrap(),
        |_, reply| last = Some(reply),
        |change| reported.push((change.kind, change.version)),
    );
    (last, reported)
}

fn fill(machine: &mut Machine, database: u8, numbers: std::ops::Range<u32>) {
    log(machine, 1, &puts(database, &keys(numbers), &[7; 100], 0));
}

fn execute(machine: &mut Machine, operations: &[Operation<'_>]) {
    machine.open_entry(1);
    machine.apply_operations(operations, |_, _| (), None);
    machine.close_entry();
}

fn deleted(reply: Option<Reply>) -> (u32, bool) {
    let Some(Reply::Atomic(answer)) = reply else {
        panic!("{reply:?}")
    };
    let deleted = generation_proto::prefix::Deleted::decode(answer.body()).unwrap();
    (deleted.count, deleted.next.is_none())
}

fn counts(machine: &Machine) -> [u64; 3] {
    [0, 1, 2].map(|database| machine.shard().key_counts()[database].keys)
}

fn reclaim_all(machine: &mut Machine) -> usize {
    let steps = (0..1_000).take_while(|_| {
        machine.shard_mut().reclaim(0);
        machine.shard_mut().free_deleted(4_000);
        machine.shard().has_leftovers()
    });
    steps.count()
}

/// Ends the snapshot under way, and requires it to be the state that its head describes.
fn finish_snapshot(machine: &mut Machine, head: &SnapshotHead, mut bytes: Vec<u8>) {
    let shard = machine.shard_mut();
    while shard.snapshot_slice(500, |entry| encode_entry(&entry, &mut bytes)) == Progress::More {}
    let mut restore = Shard::restore(*shard.config(), head.clone());
    let mut rest = &bytes[..];
    while let Some((entry, after)) = decode_entry(rest) {
        restore.push(&[entry]).unwrap();
        rest = after;
    }
    restore.finish().unwrap().check();
}

#[test]
fn a_flush_takes_effect_at_once_and_its_memory_returns_in_steps() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    fill(&mut machine, 1, 0..40_000);
    fill(&mut machine, 2, 0..10);
    let before = machine.shard().stats();
    let later = keys(0..5);
    let (reply, reported) = log(&mut machine, 1, &[puts(1, &later, b"old", 0), vec![flush(1)]].concat());
    assert_eq!((deleted(reply), counts(&machine)), ((40_000, true), [0, 0, 10]));
    assert_eq!(reported[5..], [(ChangeKind::Flush, Version::new(3, 5))]);
    assert_eq!(machine.shard().used_bytes(), 10 * machine.shard().cost(4, 100));
    assert!(machine.shard().stats().resident_bytes > before.resident_bytes * 9 / 10);
    log(&mut machine, 1, &puts(1, &later, b"new", 0));
    machine.check();
    assert!((5..20).contains(&reclaim_all(&mut machine)));
    machine.check();
    let after = machine.shard().stats();
    assert_eq!(counts(&machine), [0, 5, 10]);
    assert!(after.index_bytes < before.index_bytes / 8, "{before:?} {after:?}");
    assert!(after.resident_bytes < before.resident_bytes, "{before:?} {after:?}");
}

#[test]
fn watchers_are_told_of_each_key_of_a_small_database() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    fill(&mut machine, 0, 0..MANY);
    fill(&mut machine, 1, 0..9);
    log(&mut machine, 1, &puts(1, &keys(9..10), b"brief", 5));
    let (reply, reported) = log(&mut machine, 5, &[flush(1)]);
    assert_eq!(deleted(reply), (9, true));
    let count = |kind| reported.iter().filter(|(reported, _)| *reported == kind).count();
    assert_eq!((count(ChangeKind::Delete), count(ChangeKind::Expire)), (9, 1));
    let versions = reported.iter().map(|(_, version)| *version);
    assert!(versions.eq((0..10).map(|position| Version::new(4, position))));
}

#[test]
fn a_walk_examines_only_its_own_database() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    fill(&mut machine, 0, 0..MANY);
    fill(&mut machine, 2, 0..10);
    let count = |shard: &mut Shard| shard.count(Cursor::START, b"", 1);
    assert_eq!(machine.shard_mut().in_database(2, count), (10, None));
    let (older, _) = log(&mut machine, 1, &[deletion(2, b"absent", false)]);
    assert_eq!(deleted(older), (0, false), "as replicas below format 8 count");
    let (reply, _) = log(&mut machine, 1, &[deletion(2, &[0], true)]);
    assert_eq!(deleted(reply), (10, true));
}

#[test]
fn an_uncommitted_flush_is_not_read_and_can_be_taken_back() {
    let mut machine = machine(Policy::S3Fifo, u64::MAX);
    fill(&mut machine, 0, 0..MANY);
    let before = (machine.state_hash(), machine.shard().used_bytes());
    for _ in 0..2 {
        execute(&mut machine, &[flush(0)]);
        let obstacle = machine.shard().obstacle(0, &5_u32.to_be_bytes());
        assert_eq!(obstacle, Some(Obstacle::Uncommitted));
        execute(&mut machine, &puts(0, &keys(1_000..2_000), b"later", 0));
        machine.shard_mut().reclaim(0);
    }
    machine.rewind();
    machine.check();
    assert_eq!((machine.state_hash(), machine.shard().used_bytes()), before);
    assert_eq!(counts(&machine), [MANY.into(), 0, 0]);
}

#[test]
fn a_snapshot_has_what_is_flushed_after_its_beginning_and_nothing_else() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    (0..3).for_each(|database| fill(&mut machine, database, 0..MANY));
    log(&mut machine, 1, &[flush(1)]);
    let head = machine.shard_mut().snapshot_begin().unwrap();
    log(&mut machine, 1, &[flush(2)]);
    reclaim_all(&mut machine);
    assert!(machine.shard().stats().snapshot_bytes < 64 << 10, "it is not copied");
    fill(&mut machine, 2, 0..2 * MANY);
    log(&mut machine, 1, &[]);
    finish_snapshot(&mut machine, &head, Vec::new());
    machine.check();
}

#[test]
fn only_entries_that_are_present_are_evicted_or_expire() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let mut machine = machine(policy, u64::MAX);
        log(&mut machine, 1, &puts(1, &keys(0..500), b"brief", 5));
        fill(&mut machine, 0, 0..10);
        execute(&mut machine, &[flush(1)]);
        let shard = machine.shard_mut();
        let mut victims = Vec::new();
        shard.propose_expired(10_000, usize::MAX, &mut victims);
        shard.propose_victims(u64::MAX, 0, &mut victims);
        assert_eq!(victims.len(), 10);
        machine.check();
    }
}

#[test]
fn new_entries_take_the_place_of_flushed_ones() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    fill(&mut machine, 1, 0..60_000);
    let before = machine.shard().stats().resident_bytes;
    log(&mut machine, 1, &[flush(1)]);
    for first in (0..60_000).step_by(5_000) {
        fill(&mut machine, 1, first..first + 5_000);
        assert!(machine.shard().stats().resident_bytes < before * 5 / 4);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 64, ..ProptestConfig::with_cases(12) })]

    /// A leader that evicts, takes snapshots, frees and takes entries back ends as a replica that has only applied what
    /// was committed.
    #[test]
    fn leader_and_follower_agree_whatever_surrounds_their_flushes(
        is_lru: bool,
        mask in prop_oneof![4 => Just(u64::MAX), 1 => Just(0xf000_0000_0000_ffff)],
        steps in prop::collection::vec((0..12_u8, 0..3_u8, 0..1_500_u32), 20..60),
    ) {
        let policy = if is_lru { Policy::Lru } else { Policy::S3Fifo };
        let mut leader = machine(policy, mask);
        let mut follower = machine(policy, mask);
        let all = keys(0..3_000);
        let mut pending = std::collections::VecDeque::new();
        let mut snapshot = None;
        for (kind, database, size) in steps {
            let value = &[7; 300][..size as usize % 300];
            let entry = match kind {
                0..=2 => puts(database, &all[size as usize / 2..][..size as usize], value, u64::from(size % 2) * 9),
                3 | 4 => vec![flush(database)],
                5 => {
                    let shard = leader.shard_mut();
                    let mut victims = Vec::new();
                    shard.propose_victims(u64::MAX, 0, &mut victims);
                    shard.forget_proposals();
                    let evict = |Victim { hash, version }| Command::Evict { hash, version }.into();
                    victims.into_iter().take(size as usize).map(evict).collect()
                }
                _ => Vec::new(),
            };
            match kind {
                0..=5 => {
                    execute(&mut leader, &entry);
                    pending.push_back(entry);
                }
                6 => {
                    leader.rewind();
                    pending.clear();
                }
                7 => leader.shard_mut().reclaim(0),
                _ => {
                    for entry in pending.drain(..if kind == 8 { pending.len() / 2 } else { pending.len() }) {
                        leader.commit_entry();
                        log(&mut follower, 1, &entry);
                    }
                }
            }
            if kind == 9 {
                let retention = [Retention::Default, Retention::Evict, Retention::Volatile][size as usize % 3];
                let revision = leader.shard().rules()[usize::from(database)].database.revision + 1;
                let settings = Database { revision, retention, ..Database::default() };
                let rule = [Operation::SetDatabase(database, Rule { database: settings, shards: 1, is_closed: false })];
                log(&mut leader, 1, &rule);
                log(&mut follower, 1, &rule);
            } else if kind == 10 && let Some((head, bytes)) = snapshot.take() {
                finish_snapshot(&mut leader, &head, bytes);
            } else if kind >= 10 && snapshot.is_none() && mask == u64::MAX {
                // A restored shard has no mask.
                let head = leader.shard_mut().snapshot_begin().unwrap();
                let mut bytes = Vec::new();
                let is_over = leader.shard_mut().snapshot_slice(1, |entry| encode_entry(&entry, &mut bytes));
                snapshot = (is_over == Progress::More).then_some((head, bytes));
            }
            leader.check();
            prop_assert_eq!(leader.state_hash(), follower.state_hash());
        }
        follower.check();
    }
}

generation_mutants::planted! {
    a_flush_takes_effect_at_once_and_its_memory_returns_in_steps: FlushInSteps | FlushUntold,
    a_walk_examines_only_its_own_database: WalkUnconfined,
    an_uncommitted_flush_is_not_read_and_can_be_taken_back: FlushSeenEarly,
    a_snapshot_has_what_is_flushed_after_its_beginning_and_nothing_else: FlushTearsSnapshot,
    only_entries_that_are_present_are_evicted_or_expire: FlushedOffered,
}

#[test]
fn a_step_of_freeing_counts_the_pages_of_long_values() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    log(&mut machine, 1, &puts(0, &keys(0..100), &vec![7; 40_000], 0));
    log(&mut machine, 1, &[flush(0)]);
    let shard = machine.shard_mut();
    while shard.has_leftovers() {
        let before = shard.stats().resident_bytes;
        shard.free_deleted(100);
        assert!(before.saturating_sub(shard.stats().resident_bytes) < 450_000);
        shard.check();
    }
    assert!(shard.stats().resident_bytes < 100_000);
}

#[test]
fn a_step_of_a_deletion_by_prefix_moves_no_more_entries_than_one_write() {
    let mut machine = machine(Policy::Lru, u64::MAX);
    log(&mut machine, 1, &puts(0, &keys(0..3_000), &[7; 1_000], 0));
    let mut places = machine.shard().owned_entries();
    let mut moved = 0;
    while !places.is_empty() {
        log(&mut machine, 1, &[deletion(0, &[0], true)]);
        let before = std::mem::replace(&mut places, machine.shard().owned_entries());
        moved = moved.max(
            places
                .iter()
                .filter(|place| before.binary_search(place).is_err())
                .count(),
        );
    }
    assert!(moved <= 4, "{moved}");
}

#[test]
fn a_step_with_found_keys_deletes_those_with_the_prefix_however_far_apart_they_are() {
    // With the second mask, six keys share each hash. A step examines all of them, so it deletes fewer.
    for (mask, steps) in [(u64::MAX, 2), (0xffc << 52, 8)] {
        let mut machine = machine(Policy::Lru, mask);
        fill(&mut machine, 0, 0..MANY);
        let mut counts = Vec::new();
        let mut next = Some(0);
        while let Some(cursor) = next {
            let step = DeletePrefix {
                prefix: &[0, 0, 1],
                cursor,
                limit: 200,
                dry_run: false,
                is_confined: true,
                found: None,
            };
            let mut hashes = Vec::new();
            let step = Operation::Atomic(Atomic {
                request: Request::DeletePrefix(machine.shard().find_deleted(&step, &mut hashes)),
                database: 0,
                session: None,
            });
            let (Some(Reply::Atomic(answer)), _) = log(&mut machine, 1, &[step]) else {
                panic!("a step has an answer")
            };
            let deleted = generation_proto::prefix::Deleted::decode(answer.body()).unwrap();
            counts.push(deleted.count);
            next = deleted.next;
        }
        machine.check();
        assert_eq!((counts.iter().sum::<u32>(), counts.len()), (256, steps));
        assert_eq!(machine.shard().stats().records, u64::from(MANY - 256));
    }
}
