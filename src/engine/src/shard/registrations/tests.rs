use generation_proto::format;

use crate::batch::{Batch, BatchWriter, Operation};
use crate::machine::{Machine, Reply};
use crate::session::SessionLimits;
use crate::snapshot_file::payload::{decode_state, encode_state};
use crate::{Command, Condition, MAX_REGISTRATIONS, Outcome, Shard, ShardConfig, Version};

generation_mutants::planted! {
    an_outage_renews_the_registrations_that_were_alive_before_it: GraceForgotten,
}

const START_MS: u64 = 1_000_000;

fn machine() -> Machine {
    Machine::new(ShardConfig::default(), SessionLimits::default(), 1)
}

const fn register(key: &[u8], ttl_ms: u32, has_grace: bool) -> Command<'_> {
    Command::Register {
        key,
        value: b"value",
        ttl_ms,
        has_grace,
    }
}

const fn put(key: &[u8], expires_at_ms: u64) -> Command<'_> {
    Command::Put {
        key,
        value: b"value",
        expires_at_ms,
        condition: Condition::None,
    }
}

/// The operations of a leader's entry at `after_ms` since the start.
fn as_leader<'a>(machine: &Machine, after_ms: u64, commands: &[Command<'a>]) -> Vec<Operation<'a>> {
    let since_ms = machine.shard().shard_time_ms();
    let is_due = machine.shard().is_grace_due(START_MS + after_ms);
    let grace = is_due.then_some(Operation::Grace { since_ms });
    grace
        .into_iter()
        .chain(commands.iter().map(|command| (*command).into()))
        .collect()
}

/// Applies such an entry as it is read from the log. Returns the outcomes of its commands, and the number of reported changes.
fn log(machine: &mut Machine, after_ms: u64, commands: &[Command<'_>]) -> (Vec<Outcome>, usize) {
    let operations = as_leader(machine, after_ms, commands);
    let mut writer = BatchWriter::new();
    for operation in &operations {
        writer.push(operation).unwrap();
    }
    let bytes = writer.finish(START_MS + after_ms);
    let batch = Batch::parse(&bytes).unwrap();
    assert_eq!(batch.as_slice(), operations);
    let mut outcomes = Vec::new();
    let mut changes = 0;
    let each = |_, reply| {
        if let Reply::Outcome(outcome) = reply {
            outcomes.push(outcome);
        }
    };
    machine.apply_notifying(machine.log_index() + 1, &batch, each, |_| changes += 1);
    (outcomes, changes)
}

/// When a key expires, in milliseconds since the start.
fn expiry(machine: &Machine, key: &[u8]) -> Option<u64> {
    machine.shard().peek(key).map(|entry| entry.expires_at_ms - START_MS)
}

#[test]
fn their_log_entries_need_format_12() {
    let renew = Command::Renew {
        key: b"k",
        version: Version::new(1, 0),
        ttl_ms: 1,
    };
    for operation in [
        register(b"k", 1, true).into(),
        renew.into(),
        Operation::Grace { since_ms: 1 },
    ] {
        let mut writer = BatchWriter::new();
        writer.push(&operation).unwrap();
        assert_eq!(writer.finish(1)[0], format::SAFE_DEFAULTS);
    }
}

#[test]
fn a_renewal_only_lengthens_a_pinned_life_and_reports_nothing() {
    let mut machine = machine();
    let written = [register(b"pinned", 9_000, false), put(b"plain", START_MS + 9_000)];
    assert_eq!(log(&mut machine, 0, &written).1, 2);
    let [version, other] = [0, 1].map(|position| Version::new(1, position));
    let renew = |key, version, ttl_ms| Command::Renew { key, version, ttl_ms };
    let pinned = &b"pinned"[..];
    let renewals = [
        renew(pinned, version, 10_000),
        renew(pinned, version, 1_000),
        renew(pinned, other, 50_000),
        renew(b"plain", other, 50_000),
        renew(b"absent", version, 50_000),
    ];
    let outcomes = vec![
        Outcome::Applied { version },
        Outcome::Applied { version },
        Outcome::ConditionFailed { current: version },
        Outcome::ConditionFailed { current: other },
        Outcome::NotFound,
    ];
    assert_eq!(log(&mut machine, 2_000, &renewals), (outcomes, 0));
    assert_eq!(machine.shard().peek(pinned).unwrap().version, version);
    assert_eq!(
        [expiry(&machine, pinned), expiry(&machine, b"plain")],
        [Some(12_000), Some(9_000)]
    );
    // One that comes too late reports the expiry.
    assert_eq!(log(&mut machine, 12_000, &renewals[..1]), (vec![Outcome::NotFound], 1));
    machine.check();
}

#[test]
fn an_outage_renews_the_registrations_that_were_alive_before_it() {
    let mut machine = machine();
    let written = [
        register(b"dead", 3_000, true),
        register(b"alive", 9_000, true),
        register(b"patient", 90_000, true),
        register(b"lock", 9_000, false),
        register(b"replaced", 9_000, true),
        put(b"replaced", START_MS + 9_000),
    ];
    log(&mut machine, 0, &written);
    for after_ms in [1_000, 2_000, 3_000, 6_000] {
        log(&mut machine, after_ms, &[]);
    }
    assert_eq!(expiry(&machine, b"alive"), Some(9_000), "a third is no outage");
    let shard = machine.shard();
    let is_left_out = |key: &[u8]| shard.is_expired_by_clock(key, &shard.peek(key).unwrap(), START_MS + 20_000);
    assert!(!is_left_out(b"alive") && is_left_out(b"lock"));
    let expire = Command::Expire {
        hash: machine.shard().hash(b"alive"),
        version: Version::new(1, 1),
    };
    assert_eq!(log(&mut machine, 20_000, &[expire]), (vec![Outcome::NotFound], 0));
    let keys: [&[u8]; 5] = [b"dead", b"alive", b"patient", b"lock", b"replaced"];
    let expiries = keys.map(|key| expiry(&machine, key));
    assert_eq!(expiries, [None, Some(29_000), Some(90_000), None, None]);
    assert_eq!(machine.shard().registrations.len(), 2);
    machine.check();
}

#[test]
fn a_rollback_restores_the_table_and_a_snapshot_keeps_it() {
    let mut machine = machine();
    log(
        &mut machine,
        0,
        &[register(b"a", 9_000, true), register(b"b", 9_000, true)],
    );
    let before = (machine.shard().state_hash(), machine.shard().registrations.clone());
    let condition = Condition::None;
    let delete = Command::Delete { key: b"b", condition };
    for after_ms in [5_000, 10_000] {
        let operations = as_leader(&machine, after_ms, &[delete, register(b"a", 1_000, true)]);
        machine.open_entry(START_MS + after_ms);
        machine.apply_operations(&operations, |_, _| (), None);
        machine.close_entry();
    }
    assert_eq!(machine.shard().registrations.len(), 1);
    machine.rewind();
    assert_eq!(
        (machine.shard().state_hash(), machine.shard().registrations.clone()),
        before
    );

    let head = machine.shard_mut().snapshot_begin().unwrap();
    let mut state = Vec::new();
    encode_state(&head, &machine.head(), &mut state);
    let mut restore = Shard::restore(ShardConfig::default(), decode_state(&state).unwrap().0);
    let mut push = |entry: crate::SnapshotEntry<'_>| restore.push(&[entry]).unwrap();
    while machine.shard_mut().snapshot_slice(10, &mut push) == crate::Progress::More {}
    assert_eq!(restore.finish().unwrap().registrations, before.1);
}

#[test]
fn members_that_come_and_go_leave_few_rows_and_at_last_none() {
    let mut machine = machine();
    let keys: Vec<_> = (0..2_100_u32).map(u32::to_be_bytes).collect();
    let condition = Condition::None;
    let staying: Vec<_> = keys[..100].iter().map(|key| register(key, 6_000, true)).collect();
    log(&mut machine, 0, &staying);
    for key in &keys[100..] {
        log(
            &mut machine,
            0,
            &[register(key, 6_000, true), Command::Delete { key, condition }],
        );
    }
    assert!(machine.shard().registrations.len() < 200);
    for second in 1..=6 {
        log(&mut machine, second * 1_000, &[]);
    }
    assert!(!machine.shard().is_grace_due(u64::MAX));
}

#[test]
fn a_full_table_refuses_only_new_registrations() {
    let mut machine = machine();
    log(&mut machine, 0, &[register(b"old", 9_000, true)]);
    // More stale rows than the next writes prune.
    for hash in 0..MAX_REGISTRATIONS as u64 + 8 {
        machine
            .shard_mut()
            .registrations
            .set((hash, Version::ABSENT), Some(9_000));
    }
    let (outcomes, _) = log(
        &mut machine,
        0,
        &[register(b"new", 9_000, true), register(b"old", 9_000, true)],
    );
    let version = Version::new(2, 1);
    assert_eq!(outcomes, [Outcome::OutOfMemory, Outcome::Applied { version }]);
}
