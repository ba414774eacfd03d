//! A split in place: what the two shards hold, and that it does not depend on how a replica has prepared it.

use proptest::prelude::*;

use super::*;
use crate::atomic::{Atomic, DeletePrefix};
use crate::batch::BatchWriter;
use crate::command::{Command, Condition};
use crate::databases::{Database, Retention, Rule};
use crate::session::SessionLimits;
use crate::slots::slot_of;
use crate::snapshot_file::payload::{decode_entry, encode_entry};
use crate::tests::splits::{KEYS, LOWER, Log, UPPER, incr, key_in, put};
use crate::{Outcome, Policy, Shard, ShardConfig, SnapshotHead, Victim};

mod bounds;

fn division(attempt: Attempt, kept: Slots, given: Slots) -> Division<'static> {
    Division {
        attempt,
        child: attempt,
        kept,
        given,
        voters: &[],
    }
}

fn divide(parent: &mut Log) -> Machine {
    assert_eq!(
        parent.split(Split::Divide(division(1, LOWER, UPPER))),
        Reply::Configured
    );
    *parent.machine.take_child().unwrap()
}

fn prepare(machine: &mut Machine) {
    while machine.shard_mut().prepare_child(UPPER) == Progress::More {}
}

/// Applies an entry through the encoding of the log, and returns the last reply.
fn apply(machine: &mut Machine, operations: &[Operation<'_>]) -> Option<Reply> {
    let mut writer = BatchWriter::new();
    let mut last = None;
    for operation in operations {
        writer.push(operation).unwrap();
    }
    let bytes = writer.finish(1);
    let index = machine.log_index() + 1;
    machine.apply(index, &Batch::parse(&bytes).unwrap(), |_, reply| last = Some(reply));
    last
}

/// All entries, the next victim first.
fn victims(machine: &mut Machine) -> Vec<Victim> {
    let shard = machine.shard_mut();
    let mut victims = Vec::new();
    loop {
        let before = victims.len();
        shard.propose_victims(1 << 40, 0, &mut victims);
        if victims.len() == before {
            shard.forget_proposals();
            return victims;
        }
    }
}

#[test]
fn each_entry_is_in_one_shard_at_once_and_nothing_is_reported() {
    let mut parent = Log::filled();
    let reported = parent.reported;
    let used_bytes = parent.machine.shard().used_bytes();
    let child = divide(&mut parent);
    let shards = [parent.machine.shard(), child.shard()];
    assert_eq!(shards.map(Shard::used_bytes).iter().sum::<u64>(), used_bytes);
    assert_eq!(
        shards.map(|shard| shard.stats().records).iter().sum::<u64>(),
        KEYS as u64
    );
    for key in (0..KEYS).map(|number| format!("key-{number}")) {
        let is_upper = UPPER.contains(slot_of(key.as_bytes()));
        assert_eq!(child.shard().peek(key.as_bytes()).is_some(), is_upper, "{key}");
        assert!(is_upper || parent.has(&key), "{key}");
    }
    parent.split(Split::Prune);
    assert!(parent.ownership().is_settled() && child.shard().ownership().is_settled());
    assert_eq!(parent.reported, reported);
    parent.machine.check();
    child.check();
}

#[test]
fn the_child_knows_the_sessions_and_its_versions_follow_the_parents() {
    let mut parent = Log::filled();
    let key = key_in(UPPER);
    let first = parent.apply(incr(&key));
    let mut child = divide(&mut parent);
    assert_eq!(parent.apply(incr(&key)), Reply::Splitting);
    assert_eq!(apply(&mut child, &[incr(&key)]), Some(first));
    let before = child.shard().peek(key.as_bytes()).unwrap().version;
    let later = apply(&mut child, &[put(key.as_bytes())]);
    assert!(
        matches!(later, Some(Reply::Outcome(Outcome::Applied { version })) if version > before),
        "{later:?}"
    );
    assert_eq!(
        apply(&mut child, &[put(key_in(LOWER).as_bytes())]),
        Some(Reply::Splitting)
    );
}

#[test]
fn a_key_that_is_deleted_after_it_was_prepared_is_not_in_the_child() {
    let mut parent = Log::filled();
    let key = key_in(UPPER);
    prepare(&mut parent.machine);
    let key = key.as_bytes();
    let condition = Condition::None;
    parent.apply(Command::Delete { key, condition }.into());
    let child = divide(&mut parent);
    assert!(child.shard().peek(key).is_none());
    child.check();
}

#[test]
fn both_shards_keep_the_order_of_eviction() {
    for is_prepared in [false, true] {
        let mut parent = Log::filled();
        if is_prepared {
            prepare(&mut parent.machine);
        }
        for number in (0..KEYS).step_by(7) {
            parent.machine.shard_mut().get(format!("key-{number}").as_bytes());
        }
        let whole = victims(&mut parent.machine);
        let mut child = divide(&mut parent);
        let halves = [victims(&mut parent.machine), victims(&mut child)];
        assert_eq!(halves[0].len() + halves[1].len(), KEYS);
        for half in halves {
            let mut rest = whole.iter();
            assert!(half.iter().all(|victim| rest.any(|other| other == victim)));
        }
    }
}

/// A quota gives the database lists of its own. Its entries move there in steps, and also when the division packs them.
#[test]
fn no_entry_is_lost_while_the_entries_of_a_database_change_lists() {
    for moved_pages in (1..200).step_by(11) {
        let mut parent = Log::filled();
        for key in (0..KEYS).map(|number| format!("key-{number}")) {
            let put = Command::Put {
                key: key.as_bytes(),
                value: &[7; 700],
                expires_at_ms: 0,
                condition: Condition::None,
            };
            parent.apply(put.into());
        }
        let mut rule = Rule {
            database: Database::default(),
            shards: 1,
            is_closed: false,
        };
        for quota_bytes in [1 << 30, 0].into_iter().take(1 + moved_pages % 2) {
            (rule.database.revision, rule.database.quota_bytes) = (rule.database.revision + 1, quota_bytes);
            parent.apply(Operation::SetDatabase(0, rule));
        }
        for _ in 0..moved_pages {
            // Each search for a victim moves the entries of one page.
            parent.machine.shard_mut().propose_victims(1, 0, &mut Vec::new());
            parent.machine.shard_mut().forget_proposals();
        }
        let child = divide(&mut parent);
        for key in (0..KEYS).map(|number| format!("key-{number}")) {
            let is_upper = UPPER.contains(slot_of(key.as_bytes()));
            assert_eq!(child.shard().peek(key.as_bytes()).is_some(), is_upper, "{key}");
        }
        parent.machine.check();
        child.check();
    }
}

#[test]
fn the_limits_of_a_full_shard_are_shared_so_that_neither_half_evicts() {
    let mut parent = Log::filled();
    let used_bytes = parent.machine.shard().used_bytes();
    parent.machine.shard_mut().set_budget(used_bytes, Some(KEYS as u64));
    let child = divide(&mut parent);
    for shard in [parent.machine.shard(), child.shard()] {
        let config = shard.config();
        let held = (shard.used_bytes(), Some(shard.stats().records));
        assert_eq!((config.budget_bytes, config.max_records), held);
    }
}

#[test]
fn a_cancelled_attempt_divides_nothing() {
    let mut parent = Log::filled();
    parent.split(Split::Cancel(1));
    assert_eq!(parent.split(Split::Divide(division(1, LOWER, UPPER))), Reply::Splitting);
    assert!(parent.machine.take_child().is_none() && parent.has(&key_in(UPPER)));
}

/// Begins a snapshot, after walking an abandoned one to its end.
fn begin_snapshot(machine: &mut Machine) -> SnapshotHead {
    let shard = machine.shard_mut();
    while shard.snapshot_slice(4_096, |_| panic!("a snapshot was not abandoned")) == Progress::More {}
    shard.snapshot_begin().unwrap()
}

/// Ends the snapshot under way, and requires it to be the state that its head describes.
fn finish_snapshot(machine: &mut Machine, (head, mut bytes): (SnapshotHead, Vec<u8>)) {
    let shard = machine.shard_mut();
    while shard.snapshot_slice(500, |entry| encode_entry(&entry, &mut bytes)) == Progress::More {}
    let mut restore = Shard::restore(*shard.config(), head);
    let mut rest = &bytes[..];
    while let Some((entry, after)) = decode_entry(rest) {
        restore.push(&[entry]).unwrap();
        rest = after;
    }
    restore.finish().unwrap().check();
}

/// The operations of a log entry of one of six kinds.
fn entry<'a>(leader: &mut Machine, (kind, database): (u8, u8), keys: &'a [[u8; 4]]) -> Vec<Operation<'a>> {
    static LONG: [u8; 9_000] = [7; 9_000];
    let value = &LONG[..if keys.len() < 100 {
        8_100 + 9 * keys.len()
    } else {
        keys.len() % 300
    }];
    let condition = Condition::None;
    let command = |key: &'a [u8; 4]| match kind {
        0 | 1 => Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition,
        },
        2 => Command::Delete { key, condition },
        _ => Command::Touch {
            key,
            expires_at_ms: 9 + keys.len() as u64,
        },
    };
    match kind {
        0..=3 => {
            let operation = |key| Operation::Command {
                command: command(key),
                session: None,
                database,
            };
            keys.iter().map(operation).collect()
        }
        4 => {
            let evict = |Victim { hash, version }| Command::Evict { hash, version }.into();
            victims(leader).into_iter().take(keys.len() / 4).map(evict).collect()
        }
        _ => vec![Operation::Atomic(Atomic {
            request: Request::DeletePrefix(DeletePrefix {
                prefix: b"",
                cursor: 0,
                limit: 256,
                dry_run: false,
                is_confined: true,
                found: None,
            }),
            database,
            session: None,
        })],
    }
}

/// Settings that give a database lists of its own or an index of keys, or take them away.
fn rule(revision: usize, choice: usize) -> Rule {
    let database = Database {
        revision: revision as u64,
        quota_bytes: (choice as u64 % 2) << 30,
        is_ordered: !choice.is_multiple_of(3),
        retention: if choice.is_multiple_of(5) {
            Retention::Volatile
        } else {
            Retention::Default
        },
        ..Database::default()
    };
    Rule {
        database,
        shards: 1,
        is_closed: false,
    }
}

/// Moves entries to other places than the new ends of their lists, by offering them or by importing an order.
fn reorder(shard: &mut Shard, size: usize) {
    if size.is_multiple_of(2) {
        let _: Progress = shard.propose_expired(u64::MAX >> 20, size, &mut Vec::new());
    } else {
        let mut page = shard.export_order(0, usize::MAX).unwrap();
        page.entries.reverse();
        page.entries.truncate(size);
        shard.import_order(&page, true);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 64, ..ProptestConfig::with_cases(40) })]

    /// The leader prepares, abandons, reads, takes entries back, frees and takes snapshots. The follower only applies the log.
    #[test]
    fn replicas_make_the_same_children_however_they_have_prepared_them(
        is_lru: bool,
        steps in prop::collection::vec((0..20_u8, 0..3_u8, 0..1_500_usize), 30..90),
    ) {
        let policy = if is_lru { Policy::Lru } else { Policy::S3Fifo };
        let config = ShardConfig { policy, ..ShardConfig::default() };
        let [mut leader, mut follower] = [(); 2].map(|()| Machine::new(config, SessionLimits::default(), 1));
        let all: Vec<[u8; 4]> = (0..3_000_u32).map(u32::to_be_bytes).collect();
        let mut end = UPPER.end;
        let mut attempt = 1;
        let mut snapshot = None;
        for (step, (kind, database, size)) in steps.into_iter().enumerate() {
            let keys = &all[size..][..size];
            let cut = end - end / 4;
            let kept = Slots { first: 0, end: cut };
            let given = Slots { first: cut, end };
            let operations = match kind {
                _ if step % 25 == 24 => {
                    let division = division(attempt, kept, given);
                    while size % 2 == 0 && leader.advance_division(&division) == Progress::More {}
                    vec![Operation::Split(Split::Divide(division))]
                }
                0..=5 => entry(&mut leader, (kind, database), keys),
                6 | 7 => entry(&mut leader, (0, database), keys),
                14 => vec![Operation::SetDatabase(database, rule(step + 1, size))],
                _ => Vec::new(),
            };
            match kind {
                _ if !operations.is_empty() => {
                    prop_assert_eq!(apply(&mut leader, &operations), apply(&mut follower, &operations));
                }
                8 => {
                    let undone = entry(&mut leader, (size as u8 % 6, database), keys);
                    leader.open_entry(1);
                    leader.apply_operations(&undone, |_, _| (), None);
                    leader.close_entry();
                    leader.shard_mut().prepare_child(given);
                    leader.rewind();
                }
                9 => {
                    for key in keys.iter().filter(|key| slot_of(*key) < end) {
                        leader.shard_mut().in_database(database, |shard| shard.get(key).is_some());
                    }
                }
                10 => {
                    leader.shard_mut().reclaim(0);
                    leader.shard_mut().free_deleted(size);
                    leader.shard_mut().tidy();
                }
                11 => if let Some(begun) = snapshot.take() {
                    finish_snapshot(&mut leader, begun);
                } else {
                    let head = begin_snapshot(&mut leader);
                    let mut bytes = Vec::new();
                    let progress = leader.shard_mut().snapshot_slice(1, |entry| encode_entry(&entry, &mut bytes));
                    snapshot = (progress == Progress::More).then_some((head, bytes));
                },
                12 => (0..=size % 9).for_each(|_| _ = leader.shard_mut().abandon_child()),
                13 if size.is_multiple_of(3) => for machine in [&mut leader, &mut follower] {
                    machine.shard_mut().change_policy([Policy::Lru, Policy::S3Fifo][size % 2]);
                },
                13 => reorder(leader.shard_mut(), size),
                _ => for _ in 0..=size % 12 {
                    leader.shard_mut().prepare_child(if kind == 15 { LOWER } else { given });
                },
            }
            if let Some(expected) = follower.take_child() {
                let mut child = leader.take_child().unwrap();
                child.check();
                snapshot = None;
                let head = begin_snapshot(&mut child);
                finish_snapshot(&mut child, (head, Vec::new()));
                prop_assert_eq!(child.state_hash(), expected.state_hash());
                for machine in [&mut leader, &mut follower] {
                    apply(machine, &[Operation::Split(Split::Prune)]);
                }
                (end, attempt) = (cut, attempt + 1);
            }
            leader.check();
            prop_assert_eq!(leader.state_hash(), follower.state_hash());
        }
        prop_assert!(attempt > 1);
        follower.check();
        if let Some(begun) = snapshot {
            finish_snapshot(&mut leader, begun);
        }
    }
}

generation_mutants::planted! {
    the_child_knows_the_sessions_and_its_versions_follow_the_parents: ChildSessionsDropped | ChildIndexRestarts,
    a_key_that_is_deleted_after_it_was_prepared_is_not_in_the_child: ChangeNotCounted,
}
