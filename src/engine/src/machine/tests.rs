mod outages;

use super::*;
use crate::batch::BatchWriter;
use crate::command::{Command, Condition};
use crate::config::Policy;
use crate::session::SessionWrite;
use crate::version::Version;

fn machine() -> Machine {
    Machine::new(ShardConfig::default(), SessionLimits::default(), 3)
}

fn apply(machine: &mut Machine, index: u64, time_ms: u64, operations: &[Operation<'_>]) -> Vec<Reply> {
    let mut writer = BatchWriter::new();
    for operation in operations {
        writer.push(operation).unwrap();
    }
    let bytes = writer.finish(time_ms);
    let batch = Batch::parse(&bytes).unwrap();
    let mut replies = Vec::new();
    let each = |ordinal, reply| {
        assert_eq!(ordinal, replies.len(), "replies come in order");
        replies.push(reply);
    };
    // Whether anybody is told makes no difference.
    if index.is_multiple_of(2) {
        machine.apply(index, &batch, each);
    } else {
        let mut last = Version::new(index - 1, u16::MAX);
        machine.apply_notifying(index, &batch, each, |change| {
            assert!(last < change.version, "changes come in the order of their versions");
            last = change.version;
        });
    }
    assert_eq!(replies.len(), operations.len(), "one reply an operation");
    machine.check();
    replies
}

fn numbered(command: Command<'_>, seq: u64) -> Operation<'_> {
    Operation::Command {
        command,
        database: 0,
        session: Some(SessionWrite {
            session: 1,
            seq,
            first_unacked: 1,
            share: None,
        }),
    }
}

#[test]
fn a_retried_incr_counts_once_and_takes_no_position() {
    let mut machine = machine();
    let incr = Command::Incr { key: b"n", delta: 5 };
    let operations = [
        numbered(incr, 1),
        Operation::OpenSession { session: 1 },
        numbered(incr, 1),
        numbered(incr, 1),
        incr.into(),
    ];
    let replies = apply(&mut machine, 7, 1, &operations);
    let first = Reply::Outcome(Outcome::Counter {
        version: Version::new(7, 0),
        value: 5,
    });
    let second = Reply::Outcome(Outcome::Counter {
        version: Version::new(7, 1),
        value: 10,
    });
    assert_eq!(
        replies,
        [
            Reply::SessionExpired,
            Reply::SessionOpened,
            first.clone(),
            first.clone(),
            second
        ]
    );
    assert_eq!(apply(&mut machine, 9, 1, &[numbered(incr, 1)]), [first]);
    let later = 20 * 60 * 1000;
    let replies = apply(
        &mut machine,
        10,
        later,
        &[numbered(incr, 2), Operation::ExpireSession { session: 1 }],
    );
    assert_eq!(replies, [Reply::SessionExpired, Reply::SessionEnded]);
    assert_eq!(
        machine.shard().peek(b"n").and_then(|entry| entry.value.flat()),
        Some(&b"10"[..])
    );
    let replies = apply(&mut machine, 11, later, &[Operation::CloseSession { session: 1 }]);
    assert_eq!(replies, [Reply::SessionExpired]);
}

#[test]
fn evictions_stand_before_the_writes_they_make_room_for() {
    let mut machine = machine();
    let put = |key| Command::Put {
        key,
        value: b"v",
        expires_at_ms: 0,
        condition: Condition::IfAbsent,
    };
    apply(&mut machine, 1, 1, &[put(b"a").into()]);
    let evict = Command::Evict {
        hash: machine.shard().hash(b"a"),
        version: Version::new(1, 0),
    };
    let replies = apply(&mut machine, 2, 1, &[evict.into(), put(b"a").into()]);
    let applied = |position| {
        Reply::Outcome(Outcome::Applied {
            version: Version::new(2, position),
        })
    };
    assert_eq!(replies, [applied(0), applied(1)]);
}

#[test]
fn configuration_and_replica_ids_are_replicated_state() {
    let mut machine = machine();
    let mut configuration = machine.head().configuration;
    configuration.budget_bytes = 1 << 20;
    configuration.max_records = Some(9);
    configuration.sessions.idle_ms = 77;
    let before = machine.state_hash();
    let operations = [
        Operation::Configure(configuration),
        Operation::AllocateReplicaId,
        Operation::AllocateReplicaId,
    ];
    let replies = apply(&mut machine, 1, 5, &operations);
    assert_eq!(replies, [Reply::Configured, Reply::ReplicaId(3), Reply::ReplicaId(4)]);
    assert_ne!(machine.state_hash(), before);
    machine.skip(2);
    let head = machine.head();
    assert_eq!(
        head,
        Head {
            index: 2,
            time_ms: 5,
            next_replica_id: 5,
            configuration,
            clock_offset_ms: 0,
            index_offset: 0,
        }
    );
}

#[test]
fn the_log_says_what_the_policy_is_until_there_are_entries() {
    // As two nodes are whose files differ.
    let of = |policy| {
        let config = ShardConfig {
            policy,
            ..ShardConfig::default()
        };
        Machine::new(config, SessionLimits::default(), 3)
    };
    let put = Operation::from(Command::Put {
        key: b"k",
        value: b"v",
        expires_at_ms: 0,
        condition: Condition::None,
    });
    for own in [Policy::Lru, Policy::S3Fifo, Policy::NoEvict] {
        let mut first = of(own);
        let mut second = of(Policy::S3Fifo);
        let configuration = Configuration {
            policy: Policy::S3Fifo,
            budget_bytes: 1 << 20,
            ..first.head().configuration
        };
        for machine in [&mut first, &mut second] {
            let replies = apply(machine, 1, 5, &[Operation::Configure(configuration), put]);
            assert_eq!(replies[0], Reply::Configured);
            let other = Configuration {
                policy: Policy::NoEvict,
                ..configuration
            };
            assert_eq!(
                apply(machine, 2, 5, &[Operation::Configure(other)]),
                [Reply::PolicyFixed]
            );
            assert_eq!(machine.head().configuration, configuration);
            machine.check();
        }
        assert_eq!(first.state_hash(), second.state_hash());
    }
}

#[test]
fn a_head_survives_its_encoding_and_every_prefix_is_refused() {
    let mut machine = machine();
    apply(&mut machine, 42, 17, &[Operation::AllocateReplicaId]);
    let mut bytes = Vec::new();
    machine.head().encode(&mut bytes);
    assert_eq!(Head::decode(&bytes), Ok(machine.head()));
    for len in 0..bytes.len() {
        assert_eq!(Head::decode(&bytes[..len]), Err(HeadError::Malformed));
    }
    bytes.push(0);
    assert_eq!(Head::decode(&bytes), Err(HeadError::Malformed));
    bytes[0] = 9;
    assert_eq!(Head::decode(&bytes), Err(HeadError::UnsupportedVersion { found: 9 }));
}

#[test]
fn the_state_hash_sees_every_part() {
    let mut a = machine();
    let mut b = machine();
    assert_eq!(a.state_hash(), b.state_hash());
    a.skip(0);
    a.skip(4);
    apply(&mut b, 1, 0, &[]);
    assert_eq!(a.state_hash(), b.state_hash(), "the index is not part of the state");
    apply(&mut a, 5, 0, &[Operation::OpenSession { session: 1 }]);
    assert_ne!(a.state_hash(), b.state_hash());
    apply(&mut a, 6, 0, &[Operation::CloseSession { session: 1 }]);
    assert_eq!(a.state_hash(), b.state_hash());
    apply(&mut a, 7, 0, &[Operation::AllocateReplicaId]);
    assert_ne!(a.state_hash(), b.state_hash());
}

#[test]
fn every_change_of_policy_keeps_the_entries_and_the_new_policy_decides_evictions() {
    let policies = [Policy::Lru, Policy::S3Fifo, Policy::NoEvict];
    let keys: Vec<[u8; 2]> = (0..300_u16).map(u16::to_le_bytes).collect();
    for (from, to) in policies.into_iter().flat_map(|from| policies.map(|to| (from, to))) {
        let mut machine = machine();
        let with = |policy| Configuration {
            policy,
            ..self::machine().head().configuration
        };
        let puts = keys.iter().map(|key| Command::Put {
            key,
            value: b"v",
            expires_at_ms: 0,
            condition: Condition::None,
        });
        let first: Vec<_> = [Operation::Configure(with(from))]
            .into_iter()
            .chain(puts.map(Operation::from))
            .collect();
        apply(&mut machine, 1, 5, &first);
        let budget = machine.shard().config().budget_bytes;
        let mut victims = Vec::new();
        machine.shard_mut().propose_victims(budget - 2_000, 0, &mut victims);
        machine.shard_mut().forget_proposals();
        machine.shard_mut().propose_victims(budget - 8_000, 0, &mut victims);

        assert_eq!(
            apply(&mut machine, 2, 6, &[Operation::Reconfigure(with(to))]),
            [Reply::Configured]
        );
        assert_eq!(
            (machine.shard().config().policy, machine.shard().stats().records),
            (to, 300)
        );
        machine.shard_mut().forget_proposals();
        victims.clear();
        machine.shard_mut().propose_victims(budget, 0, &mut victims);
        assert_eq!(
            victims.len(),
            if to == Policy::NoEvict { 0 } else { 300 },
            "{from:?} to {to:?}"
        );
        machine.check();
    }
}

#[test]
fn a_clock_offset_is_replicated_state_and_only_then_changes_the_formats() {
    let mut machine = machine();
    apply(&mut machine, 1, 5, &[]);
    let encoded = |machine: &Machine| {
        let mut bytes = Vec::new();
        machine.head().encode(&mut bytes);
        assert_eq!(Head::decode(&bytes), Ok(machine.head()));
        (bytes[0], machine.state_hash())
    };
    let before = encoded(&machine);
    apply(&mut machine, 2, 5, &[Operation::SetClockOffset(9_000)]);
    let with_offset = encoded(&machine);
    assert_eq!((before.0, with_offset.0, machine.head().clock_offset_ms), (2, 3, 9_000));
    assert_ne!(before.1, with_offset.1);
    apply(&mut machine, 3, 5, &[Operation::SetClockOffset(0)]);
    assert_eq!(encoded(&machine), before);

    let version = |operation| {
        let mut writer = BatchWriter::new();
        writer.push(&operation).unwrap();
        writer.finish(0)[0]
    };
    let configuration = machine.head().configuration;
    let operations = [
        Operation::Configure(configuration),
        Operation::Reconfigure(configuration),
        Operation::SetClockOffset(1),
    ];
    assert_eq!(operations.map(version), [1, 2, 2]);
}

#[test]
fn a_raised_index_is_kept_by_later_entries_and_by_the_head() {
    let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 2);
    let put = Operation::from(Command::Put {
        key: b"k",
        value: b"v",
        expires_at_ms: 0,
        condition: crate::Condition::None,
    });
    let version = |machine: &Machine| machine.shard().peek(b"k").unwrap().version;
    apply(&mut machine, 1, 5, &[put, Operation::RaiseIndex(1_000), put]);
    assert_eq!(version(&machine), crate::Version::new(1_000, 0));
    machine.skip(2);
    apply(&mut machine, 3, 5, &[Operation::RaiseIndex(500), put]);
    assert_eq!(version(&machine), crate::Version::new(1_002, 0));
    machine.check();

    let head = machine.head();
    assert_eq!((head.index, head.index_offset), (3, 999));
    let mut bytes = Vec::new();
    head.encode(&mut bytes);
    assert_eq!((bytes[0], Head::decode(&bytes)), (4, Ok(head)));
    assert_eq!(Head::decode(&bytes[..bytes.len() - 8]), Err(HeadError::Malformed));
}

/// Around an upgrade, each attempt at a write under an idempotency key may come in a session or with a share.
#[test]
fn attempts_with_a_session_and_with_a_key_count_once_in_any_order() {
    use crate::session::keys::Receipt;
    use crate::session::{KEY_SESSIONS, KeyShare};

    let session = u128::from(KEY_SESSIONS) << 96 | 7;
    let incr = |share| Operation::Command {
        command: Command::Incr { key: b"n", delta: 5 },
        database: 0,
        session: Some(SessionWrite {
            session,
            seq: 1,
            first_unacked: 1,
            share,
        }),
    };
    let share = Some(KeyShare {
        owner: 1,
        limit_kib: 9,
        claimed_at_s: 0,
    });
    let attempts = [
        [Operation::OpenSession { session }, incr(None)],
        [Operation::ExpireKeys, incr(share)],
    ];
    for order in 0..8 {
        let mut machine = machine();
        let expected = Outcome::Counter {
            version: Version::new(1, 0),
            value: 5,
        };
        for index in 1..=3 {
            let outcome = match apply(&mut machine, index, 9, &attempts[order >> (index - 1) & 1]).remove(1) {
                Reply::Receipt(receipt) if matches!(*receipt, Receipt::Outcome { index: 1, outcome } if outcome == expected) => {
                    expected
                }
                Reply::Outcome(outcome) => outcome,
                other => panic!("{other:?}"),
            };
            assert_eq!(outcome, expected, "order {order:03b}");
        }
    }
}

#[test]
fn an_entry_with_an_earlier_time_revives_nothing() {
    let mut machine = machine();
    let key = b"k";
    let put = |condition| Command::Put {
        key,
        value: b"v",
        expires_at_ms: 1_500,
        condition,
    };
    apply(&mut machine, 1, 1_000, &[put(Condition::None).into()]);
    apply(&mut machine, 2, 2_000, &[]);
    let replies = apply(&mut machine, 3, 1_200, &[Command::Incr { key, delta: 1 }.into()]);
    assert!(
        matches!(replies[0], Reply::Outcome(Outcome::Counter { value: 1, .. })),
        "{replies:?}"
    );
    assert_eq!(machine.shard().shard_time_ms(), 2_000);
}

#[test]
fn effects_hold_only_in_the_entry_after_the_one_that_was_read() {
    use crate::atomic::{Atomic, Effects, Request, Stage};
    let mut machine = machine();
    apply(&mut machine, 1, 1_000, &[]);
    let effects = Operation::Atomic(Atomic {
        request: Request::Effects(Effects::empty(Stage::Checked, 1, None)),
        database: 0,
        session: None,
    });
    assert!(matches!(
        apply(&mut machine, 2, 1_000, &[effects])[..],
        [Reply::Effects(_)]
    ));
    assert_eq!(apply(&mut machine, 3, 1_000, &[effects]), [Reply::Outdated]);
}

generation_mutants::planted! {
    an_entry_with_an_earlier_time_revives_nothing: TimeBackwards,
    effects_hold_only_in_the_entry_after_the_one_that_was_read: JobUnguarded,
}
