mod lasting;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::batch::{Batch, BatchWriter, Operation, PushError};
use crate::machine::Machine;
use crate::session::SessionLimits;
use crate::snapshot_file::payload::{decode_entry, decode_state, encode_entry, encode_state};
use crate::{Command, Condition, Cursor, Outcome, Policy, Progress, Shard, ShardConfig, Version, Victim, cost};

const POLICIES: [Policy; 3] = [Policy::Lru, Policy::S3Fifo, Policy::NoEvict];

fn config(policy: Policy, budget_bytes: u64) -> ShardConfig {
    ShardConfig {
        budget_bytes,
        policy,
        ..ShardConfig::default()
    }
}

fn put<'a>(key: &'a [u8], value: &'a [u8], expires_at_ms: u64) -> Command<'a> {
    let condition = Condition::None;
    Command::Put {
        key,
        value,
        expires_at_ms,
        condition,
    }
}

fn apply(shard: &mut Shard, command: &Command<'_>) -> Outcome {
    shard.begin(shard.applied_index() + 1, 0);
    shard.apply(command)
}

fn pin(shard: &mut Shard, key: &[u8], value: &[u8], expires_at_ms: u64) -> Outcome {
    shard.begin(shard.applied_index() + 1, 0);
    let version = Version::new(shard.applied_index(), 0);
    let hash = shard.hash(key);
    let found = shard.find_for_write(hash, key);
    shard.write_pinned(version, hash, found, key, value, expires_at_ms, true)
}

/// Evicts every entry that can be evicted.
fn evict_all(shard: &mut Shard) {
    let mut victims = Vec::new();
    shard.propose_victims(u64::MAX, 0, &mut victims);
    for Victim { hash, version } in victims {
        apply(shard, &Command::Evict { hash, version });
    }
}

/// A copy through the encoding of a snapshot. `meanwhile` runs after the snapshot has begun.
fn copy(shard: &mut Shard, meanwhile: impl FnOnce(&mut Shard)) -> Shard {
    let config = *shard.config();
    let head = shard.snapshot_begin().unwrap();
    meanwhile(shard);
    let mut bytes = Vec::new();
    while shard.snapshot_slice(8, |entry| encode_entry(&entry, &mut bytes)) == Progress::More {}
    let mut restore = Shard::restore(config, head);
    let mut rest = &bytes[..];
    while let Some((entry, after)) = decode_entry(rest) {
        restore.push(&[entry]).unwrap();
        rest = after;
    }
    restore.finish().unwrap()
}

/// Value, expiry and pin, by database and key.
type Model = BTreeMap<(u8, Vec<u8>), (Vec<u8>, u64, bool)>;

fn assert_holds(shard: &mut Shard, model: &Model) {
    shard.check();
    let mut found = Model::new();
    for database in 0..crate::DATABASES {
        let before = found.len();
        shard.in_database(database, |shard| {
            shard.scan(Cursor::START, &[], usize::MAX, usize::MAX, usize::MAX, |key, entry| {
                assert_eq!(shard.peek(key), Some(entry));
                let held = (entry.value.to_vec(), entry.expires_at_ms, shard.is_pinned(key));
                assert_eq!(found.insert((database, key.to_vec()), held), None);
            });
        });
        assert_eq!(
            shard.key_counts()[usize::from(database)].keys,
            (found.len() - before) as u64
        );
    }
    assert!(found == *model);
}

fn step(shard: &mut Shard, model: &mut Model, (kind, database, key, len): (u8, u8, usize, usize)) {
    // Both sides of the longest key and the longest entry that a slot holds.
    let key = vec![b'k'; [1, 2, 40, 2_047, 2_048][key]];
    let value = vec![b'7'; [1, 5, 100, 8_170, 9_000][len]];
    let name = (database, key.clone());
    let key = &key[..];
    let expires_at_ms = 1_000 * (len as u64 % 2);
    shard.in_database(database, |shard| match kind {
        0 | 1 => {
            apply(shard, &put(key, &value, expires_at_ms));
            model.insert(name, (value, expires_at_ms, false));
        }
        2 | 3 => {
            pin(shard, key, &value, 500);
            model.insert(name, (value, 500, true));
        }
        4 => {
            apply(shard, &Command::Touch { key, expires_at_ms });
            let touch = |held: &mut (_, u64, bool)| (held.1, held.2) = (expires_at_ms, held.2 && expires_at_ms != 0);
            model.entry(name).and_modify(touch);
        }
        5 => {
            let condition = Condition::None;
            apply(shard, &Command::Delete { key, condition });
            model.remove(&name);
        }
        6 => {
            if let Outcome::Counter { value, .. } = apply(shard, &Command::Incr { key, delta: 1 }) {
                model.entry(name).or_default().0 = value.to_string().into_bytes();
            }
        }
        7 => assert_eq!(shard.get(key).is_some(), model.contains_key(&name)),
        8 => shard.change_policy(POLICIES[len % 3]),
        // Offers that are never applied.
        9 => _ = shard.propose_expired(2_000, usize::MAX, &mut Vec::new()),
        10 => shard.propose_victims(u64::MAX, 0, &mut Vec::new()),
        _ => {
            shard.forget_proposals();
            evict_all(shard);
            model.retain(|_, (.., is_pinned)| *is_pinned || shard.config().policy == Policy::NoEvict);
        }
    });
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn databases_and_pins_match_a_model_and_survive_a_snapshot(
        steps in prop::collection::vec((0..12_u8, prop::sample::select(&[0_u8, 1, 15][..]), 0..5_usize, 0..5_usize), 2..120),
        mask in prop::sample::select(&[u64::MAX, 1 << 63][..]),
    ) {
        let mut shard = Shard::with_hash_mask(config(Policy::Lru, 64 << 20), mask);
        let mut model = Model::new();
        let (first, second) = steps.split_at(steps.len() / 2);
        for &next in first {
            step(&mut shard, &mut model, next);
            assert_holds(&mut shard, &model);
        }
        // A restored shard has the real hash function.
        if mask == u64::MAX {
            let mut old_model = model.clone();
            let state_hash = shard.state_hash();
            let mut copied = copy(&mut shard, |shard| second.iter().for_each(|&next| step(shard, &mut model, next)));
            assert_eq!(copied.state_hash(), state_hash);
            assert_holds(&mut copied, &old_model);
            assert_holds(&mut shard, &model);
            for &next in second {
                step(&mut copied, &mut old_model, next);
            }
            assert_holds(&mut copied, &model);
        }
    }
}

#[test]
fn pins_take_a_bounded_share_and_can_be_renewed_above_it() {
    for policy in POLICIES {
        let each = cost(1, 10);
        let mut shard = Shard::new(config(policy, 8 * each));
        let is_pinned = |shard: &mut Shard, key| pin(shard, key, &[0; 10], 9) != Outcome::OutOfMemory;
        assert!(is_pinned(&mut shard, b"a") && is_pinned(&mut shard, b"b") && !is_pinned(&mut shard, b"c"));
        apply(&mut shard, &put(b"c", &[0; 10], 9));
        assert!(!is_pinned(&mut shard, b"c") && shard.peek(b"c").is_some());
        assert_eq!(pin(&mut shard, b"a", &[0; 11], 9), Outcome::OutOfMemory);
        assert_eq!(shard.pinned(), (2 * each, 2));

        shard.set_budget(4 * each, None);
        assert!(is_pinned(&mut shard, b"a"));
        shard.set_budget(1 << 20, Some(8));
        assert!(!is_pinned(&mut shard, b"d"));

        let mut due = Vec::new();
        shard.begin(100, 9);
        shard.propose_expired(9, usize::MAX, &mut due);
        for Victim { hash, version } in due {
            shard.apply(&Command::Expire { hash, version });
        }
        assert_eq!((shard.pinned(), shard.stats().records), ((0, 0), 0));
        shard.check();
    }
}

#[test]
fn the_state_hash_covers_database_and_pin() {
    let hashes = [(0, false), (0, true), (1, false), (2, false)].map(|(database, is_pinned)| {
        let mut shard = Shard::new(ShardConfig::default());
        shard.in_database(database, |shard| {
            if is_pinned {
                pin(shard, b"k", b"v", 9)
            } else {
                apply(shard, &put(b"k", b"v", 9))
            }
        });
        shard.state_hash()
    });
    assert_eq!(BTreeSet::from(hashes).len(), hashes.len());
}

#[test]
fn the_log_carries_the_database_and_so_do_changes() {
    let in_database = |database| Operation::Command {
        command: put(b"k", b"v", 0),
        session: None,
        database,
    };
    let entry = |operations: &[Operation<'_>]| {
        let mut writer = BatchWriter::new();
        operations
            .iter()
            .try_for_each(|operation| writer.push(operation).map(drop))?;
        Ok(writer.finish(1))
    };
    assert_eq!(entry(&[in_database(16)]), Err(PushError::Database(16)));
    assert_eq!(entry(&[in_database(0)]).unwrap()[0], generation_proto::format::FIRST);
    let operations = [in_database(3), in_database(0), in_database(15)];
    let bytes = entry(&operations).unwrap();
    assert_eq!(
        (bytes[0], &bytes[16..19]),
        (generation_proto::format::ATOMIC, &[64, 3, 1][..])
    );
    let batch = Batch::parse(&bytes).unwrap();
    assert!(batch.operations().eq(operations));
    for (at, byte) in [(17, 0), (17, 16), (18, 64)] {
        let mut changed = bytes.clone();
        changed[at] = byte;
        assert!(Batch::parse(&changed).is_err(), "byte {at} = {byte}");
    }

    let machine = || Machine::new(ShardConfig::default(), SessionLimits::default(), 2);
    let mut watched = machine();
    let mut plain = machine();
    let mut reported = Vec::new();
    watched.apply_notifying(1, &batch, |_, _| (), |change| reported.push(change.database));
    plain.apply(1, &batch, |_, _| ());
    assert_eq!(
        (watched.state_hash(), plain.shard().stats().records),
        (plain.state_hash(), 3)
    );
    let hash = watched.shard().hash_in(3, b"k");
    let version = Version::new(1, 0);
    watched.apply_operation_notifying(&Command::Evict { hash, version }.into(), |change| {
        reported.push(change.database);
    });
    assert_eq!((reported, watched.shard().stats().records), (vec![3, 0, 15, 3], 2));

    // A release without databases reads the marker as the version of the state.
    let head = plain.shard_mut().snapshot_begin().unwrap();
    let mut state = Vec::new();
    encode_state(&head, &plain.head(), &mut state);
    assert!(crate::machine::Head::decode(&state[48..]).is_err());
    assert_eq!(decode_state(&state), Ok((head, plain.head())));
}

#[test]
fn overwriting_in_another_database_needs_no_room() {
    let mut shard = Shard::new(config(Policy::Lru, cost(1, 1)));
    let command = put(b"k", b"v", 0);
    let mut victims = Vec::new();
    shard.in_database(1, |shard| apply(shard, &command));
    shard.make_room([(1, &command)].into_iter(), (0, 0), &mut victims);
    assert_eq!(victims, []);
    shard.make_room([(2, &command)].into_iter(), (0, 0), &mut victims);
    assert_eq!(victims.len(), 1);
}

#[test]
fn a_coarse_scan_advances_through_keys_that_share_a_position() {
    // 256 positions for 3,000 keys.
    let mut shard = Shard::with_hash_mask(ShardConfig::default(), 0xff00_0000_ffff_ffff);
    let keys: Vec<String> = (0..3_000).map(|number| number.to_string()).collect();
    for key in &keys[..2_000] {
        apply(&mut shard, &put(key.as_bytes(), b"", 0));
    }
    let mut seen = BTreeSet::new();
    let mut position = Some(0);
    let mut later = keys[2_000..].chunks(8);
    while let Some(at) = position {
        let cursor = Cursor::from(at << Cursor::COARSE_BITS);
        let next = shard.scan_coarsely(Cursor::COARSE_BITS, cursor, &[], (1, 1, 1), |key, _| {
            assert!(seen.insert(key.to_vec()));
        });
        position = next.map(|next| next.get() >> Cursor::COARSE_BITS);
        assert!(position.is_none_or(|next| next > at));
        for key in later.next().unwrap_or_default() {
            apply(&mut shard, &put(key.as_bytes(), b"", 0));
        }
    }
    assert!(keys[..2_000].iter().all(|key| seen.contains(key.as_bytes())));
}

#[test]
fn a_scan_sees_the_changes_since_the_last_one() {
    let mut shard = Shard::new(config(Policy::Lru, 1 << 20));
    let lengths = |shard: &mut Shard| {
        let mut found = BTreeSet::new();
        shard.scan(Cursor::from(0), b"", 9, usize::MAX, 9, |_, entry| {
            _ = found.insert(entry.len_bytes());
        });
        Vec::from_iter(found)
    };
    let key = b"a";
    let condition = Condition::None;
    for (command, expected) in [
        (put(key, b"1", 0), &[1][..]),
        (put(b"b", b"22", 0), &[1, 2]),
        (put(key, &[3; 300], 0), &[2, 300]),
        (Command::Delete { key, condition }, &[2]),
    ] {
        apply(&mut shard, &command);
        assert_eq!(lengths(&mut shard), expected);
    }
    shard.in_database(1, |shard| apply(shard, &put(key, b"4444", 0)));
    assert_eq!(shard.in_database(1, lengths), [4]);
}

#[test]
fn a_key_that_was_evicted_counts_as_written() {
    let mut shard = Shard::new(config(Policy::Lru, 1 << 20));
    apply(&mut shard, &put(b"key", b"", 0));
    evict_all(&mut shard);
    assert_eq!(
        [0, 1].map(|index| shard.may_be_written_after(0, b"key", index)),
        [true, false]
    );
    assert!(!shard.may_be_written_after(1, b"key", 0));
}
