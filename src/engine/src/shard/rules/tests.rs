use proptest::prelude::*;

use super::*;
use crate::batch::{Batch, BatchWriter, Operation};
use crate::databases::Database;
use crate::machine::{Machine, Reply};
use crate::session::SessionLimits;
use crate::snapshot_file::payload::{decode_entry, decode_state, encode_entry, encode_state};
use crate::{Command, Condition, Outcome, Progress, ShardConfig, Version, Victim, cost};

const BUDGET: u64 = 400_000;

fn machine(policy: Policy) -> Machine {
    let config = ShardConfig {
        budget_bytes: BUDGET,
        policy,
        ..ShardConfig::default()
    };
    Machine::new(config, SessionLimits::default(), 1)
}

/// Applies operations through the encoding of the log, and returns the last reply.
fn log(machine: &mut Machine, operations: &[Operation<'_>]) -> Option<Reply> {
    let mut writer = BatchWriter::new();
    for operation in operations {
        writer.push(operation).unwrap();
    }
    let bytes = writer.finish(1);
    let mut last = None;
    machine.apply(machine.log_index() + 1, &Batch::parse(&bytes).unwrap(), |_, reply| {
        last = Some(reply);
    });
    last
}

fn set(machine: &mut Machine, number: u8, database: Database) {
    let revision = machine.shard().rules()[usize::from(number)].database.revision + 1;
    let rule = Rule {
        database: Database { revision, ..database },
        shards: 1,
        is_closed: false,
    };
    log(machine, &[Operation::SetDatabase(number, rule)]);
}

fn settings(retention: Retention, quota_bytes: u64) -> Database {
    Database {
        retention,
        quota_bytes,
        ..Database::default()
    }
}

/// Logs a write after the evictions that it needs, as a leader does. Returns whether it was stored.
fn put(machine: &mut Machine, database: u8, key: u32, len: usize) -> bool {
    put_until(machine, (database, key), len, 0)
}

fn put_until(machine: &mut Machine, (database, key): (u8, u32), len: usize, expires_at_ms: u64) -> bool {
    let key = key.to_be_bytes();
    let value = vec![7; len];
    let command = Command::Put {
        key: &key,
        value: &value,
        expires_at_ms,
        condition: Condition::None,
    };
    let session = None;
    let write = Operation::Command {
        command,
        session,
        database,
    };
    let shard = machine.shard_mut();
    let mut victims = Vec::new();
    shard.make_quota_room(&std::iter::once((database, &command)), &mut victims);
    shard.make_room(std::iter::once((database, &command)), (0, 0), &mut victims);
    let evictions = victims
        .iter()
        .map(|&Victim { hash, version }| Command::Evict { hash, version }.into());
    let operations: Vec<_> = evictions.chain([write]).collect();
    matches!(log(machine, &operations), Some(Reply::Outcome(Outcome::Applied { .. })))
}

const FAR_MS: u64 = 1 << 40;

fn expire(machine: &mut Machine, (database, key): (u8, u32), expires_at_ms: u64) {
    let key = &key.to_be_bytes()[..];
    let session = None;
    let command = Command::Touch { key, expires_at_ms };
    let touch = Operation::Command {
        command,
        session,
        database,
    };
    log(machine, &[touch]);
}

fn fill(machine: &mut Machine, database: u8, count: u32) -> usize {
    (0..count).filter(|key| put(machine, database, *key, 1_000)).count()
}

fn has(machine: &mut Machine, database: u8, key: u32) -> bool {
    let shard = machine.shard_mut();
    shard.in_database(database, |shard| shard.get(&key.to_be_bytes()).is_some())
}

fn pin(shard: &mut Shard, database: u8, key: u32) -> bool {
    shard.begin(shard.applied_index() + 1, 0);
    let key = key.to_be_bytes();
    let version = Version::new(shard.applied_index(), 0);
    let hash = shard.hash_in(database, &key);
    shard.in_database(database, |shard| {
        shard.write_pinned(version, hash, None, &key, &[0; 1_000], 9, true)
    }) != Outcome::OutOfMemory
}

/// Copies the shard by encoding a snapshot and restoring it.
fn copy(machine: &mut Machine) -> Shard {
    let head = machine.head();
    let mut state = Vec::new();
    let mut bytes = Vec::new();
    let shard = machine.shard_mut();
    encode_state(&shard.snapshot_begin().unwrap(), &head, &mut state);
    while shard.snapshot_slice(64, |entry| encode_entry(&entry, &mut bytes)) == Progress::More {}
    let mut restore = Shard::restore(*shard.config(), decode_state(&state).unwrap().0);
    let mut rest = &bytes[..];
    while let Some((entry, after)) = decode_entry(rest) {
        restore.push(&[entry]).unwrap();
        rest = after;
    }
    restore.finish().unwrap()
}

#[test]
fn a_database_that_does_not_evict_keeps_its_entries_and_stops_at_the_budget() {
    for policy in [Policy::Lru, Policy::S3Fifo, Policy::NoEvict] {
        let mut machine = machine(policy);
        assert_eq!(fill(&mut machine, 1, 100), 100);
        set(&mut machine, 0, settings(Retention::Evict, 0));
        set(&mut machine, 1, settings(Retention::NoEvict, 0));
        assert_eq!(fill(&mut machine, 0, 2_000), 2_000, "{policy:?}");
        assert_eq!(machine.shard().database_stats(1).records, 100);
        assert_eq!(fill(&mut machine, 1, 500) as u64, BUDGET / cost(4, 1_000), "{policy:?}");
        assert_eq!(machine.shard().database_stats(1).evictions, 0);
        machine.check();
    }
}

#[test]
fn a_volatile_database_evicts_only_what_expires_and_refuses_once_that_is_gone() {
    for (policy, quota) in [(Policy::Lru, 0), (Policy::S3Fifo, 200_000), (Policy::NoEvict, 200_000)] {
        let mut machine = machine(policy);
        fill(&mut machine, 1, 100);
        set(&mut machine, 1, settings(Retention::Volatile, quota));
        assert!(put_until(&mut machine, (1, 100), 1_000, FAR_MS));
        expire(&mut machine, (1, 100), 0);
        expire(&mut machine, (1, 0), FAR_MS);
        assert!((1_000..3_000).all(|key| put_until(&mut machine, (1, key), 1_000, FAR_MS)));
        let kept: Vec<u32> = (0..=100).filter(|key| has(&mut machine, 1, *key)).collect();
        assert_eq!(kept, (1..=100).collect::<Vec<_>>(), "{policy:?}");
        assert_eq!(machine.shard().unevictable_bytes(1), 100 * cost(4, 1_000));
        copy(&mut machine).check();

        let stored = fill(&mut machine, 1, 900) as u64;
        let room = if quota == 0 { BUDGET } else { quota };
        assert!(
            (room * 99 / 100..=room * 102 / 100).contains(&(stored * cost(4, 1_000))),
            "{policy:?}: {stored}"
        );
        set(&mut machine, 1, settings(Retention::Volatile, 70_000));
        assert!(!put_until(&mut machine, (1, 5_000), 1_000, FAR_MS));
        machine.check();
    }
}

#[test]
fn a_refusal_names_the_limit_with_the_least_room() {
    let mut machine = machine(Policy::Lru);
    set(&mut machine, 1, settings(Retention::NoEvict, 100_000));
    set(&mut machine, 2, settings(Retention::NoEvict, 2 * BUDGET));
    set(&mut machine, 3, settings(Retention::Evict, 70_000));
    fill(&mut machine, 1, 200);
    fill(&mut machine, 3, 200);
    let said = machine.shard().lack_of_room(7, u16::MAX);
    assert!(
        said.contains("database 1 within shard 7's part of its quota") && said.contains("set 1 --quota"),
        "{said}"
    );
    assert_eq!(
        [1, 2, 3].map(|number| machine.shard().quota_permille(number) / 100),
        [9, 0, 0]
    );
    fill(&mut machine, 2, 900);
    assert!(
        machine
            .shard()
            .lack_of_room(7, 1 << 2)
            .starts_with("shard 7 is out of memory")
    );
}

#[test]
fn an_eviction_that_was_planned_before_the_policy_changed_removes_nothing() {
    let mut machine = machine(Policy::Lru);
    let mut victims = Vec::new();
    fill(&mut machine, 1, 1);
    machine.shard_mut().propose_victims(BUDGET, 0, &mut victims);
    set(&mut machine, 1, settings(Retention::NoEvict, 0));
    let Victim { hash, version } = victims[0];
    log(&mut machine, &[Command::Evict { hash, version }.into()]);
    assert!(has(&mut machine, 1, 0));
}

#[test]
fn a_quota_evicts_the_least_recently_used_of_its_own_database_or_refuses() {
    let mut machine = machine(Policy::Lru);
    let quota = 100 * cost(4, 1_000);
    set(&mut machine, 1, settings(Retention::Default, quota));
    set(&mut machine, 2, settings(Retention::NoEvict, quota));
    fill(&mut machine, 0, 50);
    for key in 0..1_000 {
        assert!(put(&mut machine, 1, key, 1_000) && has(&mut machine, 1, 0));
    }
    assert_eq!(fill(&mut machine, 2, 150), 100);
    assert!(!put(&mut machine, 1, 5_000, 2 * quota as usize), "it can never fit");
    let held = [0, 1, 2].map(|number| machine.shard().database_stats(number));
    assert_eq!(
        held.map(|held| (held.records, held.evictions)),
        [(50, 0), (100, 900), (100, 0)]
    );
    assert_eq!(held.map(|held| held.hits), [0, 1_000, 0]);
}

#[test]
fn a_lowered_quota_refuses_no_write_and_is_reached() {
    let mut machine = machine(Policy::S3Fifo);
    fill(&mut machine, 0, 300);
    set(&mut machine, 0, settings(Retention::Default, 70_000));
    assert_eq!(machine.shard().exceeded_quota(), Some(0));
    assert!(put(&mut machine, 0, 999, 1_000));
    assert_eq!(machine.shard().exceeded_quota(), None);
    assert_eq!(machine.shard().database_stats(0).records, 70_000 / cost(4, 1_000));
}

#[test]
fn one_database_cannot_use_up_the_pins_of_another() {
    let mut machine = machine(Policy::Lru);
    set(&mut machine, 1, settings(Retention::Default, 100_000));
    let pinned =
        [0, 1, 2].map(|database| (0..200).filter(|key| pin(machine.shard_mut(), database, *key)).count() as u64);
    // The databases without settings share one allowance.
    assert_eq!(pinned, [BUDGET / 4, 100_000 / 4, 0].map(|bytes| bytes / cost(4, 1_000)));
}

#[test]
fn only_an_empty_database_is_closed_and_then_takes_no_write() {
    let mut machine = machine(Policy::Lru);
    fill(&mut machine, 1, 1);
    for number in [0, 1] {
        let slot = Some(5);
        let is_changing = true;
        set(
            &mut machine,
            number,
            Database {
                slot,
                is_changing,
                ..Database::default()
            },
        );
    }
    let closed: Vec<_> = machine.shard().votes().map(|vote| vote.is_closed).collect();
    assert_eq!(closed, [true, false]);
    assert_eq!([0, 1].map(|database| put(&mut machine, database, 9, 1)), [false, true]);
    assert!(copy(&mut machine).is_closed(0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Settings change while entries are written, resized and moved between lists.
    #[test]
    fn the_lists_stay_whole_and_the_rules_hold(
        policy in 0..3_usize,
        steps in proptest::collection::vec((0..40_u8, 0..3_u8, 0..400_u32, 0..2_500_usize), 1..900),
    ) {
        let mut machine = machine([Policy::Lru, Policy::S3Fifo, Policy::NoEvict][policy]);
        for (kind, number, key, len) in steps {
            let before = [0, 1, 2].map(|number| machine.shard().database_stats(number));
            match kind {
                0 => set(&mut machine, number, settings(Retention::ALL[len % 4], u64::from(key % 3) * 70_000)),
                1 => machine.check(),
                2..10 => _ = has(&mut machine, number, key),
                10..14 => expire(&mut machine, (number, key), FAR_MS * u64::from(kind % 2)),
                _ => _ = put_until(&mut machine, (number, key), len, FAR_MS * u64::from(kind % 2)),
            }
            let shard = machine.shard();
            for (number, before) in (0..).zip(before) {
                let after = shard.database_stats(number);
                let database = shard.rules()[usize::from(number)].database;
                prop_assert!(database.retention.evicts(shard.config().policy) || after.evictions == before.evictions);
                let most = if database.quota_bytes == 0 { u64::MAX } else { shard.quota_ceiling(number) };
                prop_assert!(after.used_bytes <= most || before.used_bytes > most);
            }
        }
        machine.check();
        let restored = copy(&mut machine);
        restored.check();
        prop_assert_eq!(restored.state_hash(), machine.shard().state_hash());
    }
}

#[test]
fn weighing_counts_each_entry_of_the_named_databases_once_in_its_run() {
    let mut machine = machine(Policy::NoEvict);
    assert!((0..3_000).all(|key| put(&mut machine, 1 + (key % 3 / 2) as u8, key, 10)));
    assert!(pin(machine.shard_mut(), 1, 5_000));
    let runs = [0, 2].map(|shard| crate::slots::Slots::even(shard, 3));
    let mut weights = crate::Weights::default();
    let mut next = Some(0);
    let mut steps = 0;
    while let Some(from) = next {
        let mut step = crate::Weights::default();
        let mut bytes = Vec::new();
        next = machine.shard().weigh(1 << 1, &runs, from, &mut step);
        step.encode(&mut bytes);
        weights.add_encoded(&bytes).unwrap();
        steps += 1;
    }
    assert!(steps > 1);
    let mut pins = 0;
    for run in runs {
        let is_here = |key: u32| run.contains(crate::slots::slot_of(&key.to_be_bytes()));
        let small = (0..3_000).filter(|key| key % 3 < 2 && is_here(*key)).count() as u64;
        let pinned_bytes = u64::from(is_here(5_000)) * cost(4, 1_000);
        let expected = crate::Weight {
            bytes: small * cost(4, 10) + pinned_bytes,
            pinned_bytes,
            largest_bytes: pinned_bytes.max(cost(4, 10)),
        };
        assert_eq!(
            [weights.of(1, run), weights.of(2, run)],
            [expected, crate::Weight::default()]
        );
        pins += pinned_bytes;
    }
    assert!(pins > 0);
}

generation_mutants::planted! {
    only_an_empty_database_is_closed_and_then_takes_no_write: ClosingIgnored,
}

#[test]
fn a_followed_database_keeps_what_has_expired_or_does_not_fit_until_that_ends() {
    let mut machine = machine(Policy::Lru);
    let followed = Database::default().with(crate::databases::Setting::Followed(true));
    set(&mut machine, 0, followed);
    let shard = machine.shard_mut();
    let put = |shard: &mut Shard, key: &[u8], len| {
        let value = &vec![0; len];
        let condition = Condition::None;
        shard.apply(&Command::Put {
            key,
            value,
            expires_at_ms: 50,
            condition,
        })
    };
    shard.begin(10, 100);
    let Outcome::Applied { version } = put(shard, b"key", 300_000) else {
        panic!("it fits")
    };
    let mut victims = Vec::new();
    let hash = shard.hash(b"key");
    shard.propose_victims(300_000, 1, &mut victims);
    shard.propose_expired(100_000, usize::MAX, &mut victims);
    assert_eq!(victims, []);
    assert_eq!(put(shard, b"other", 300_000), Outcome::OutOfMemory);
    assert_eq!(shard.apply(&Command::Expire { hash, version }), Outcome::NotFound);

    assert!(shard.peek(b"key").is_none());
    assert!(!shard.enter_follower(1, 7) && shard.peek(b"key").is_none());
    assert!(shard.enter_follower(0, 7) && shard.peek(b"key").is_some());
    shard.leave_follower();
    assert!(shard.peek(b"key").is_none());

    let database = Database {
        revision: 9,
        ..Database::default()
    };
    shard.set_rule(
        0,
        Rule {
            database,
            ..shard.rules()[0]
        },
    );
    shard.propose_expired(100_000, usize::MAX, &mut victims);
    assert_eq!(victims, [Victim { hash, version }]);
    shard.check();
}

#[test]
fn the_quota_of_one_database_does_not_keep_another_from_evicting() {
    let mut machine = machine(Policy::Lru);
    set(&mut machine, 0, settings(Retention::default(), 1_000));
    let stored = (0..100).filter(|key| put(&mut machine, 1, *key, 20_000)).count();
    assert_eq!(stored, 100);
}
