//! The operations of a copying split, which the logs of formats 8 and 9 hold.

mod division;

use super::*;
use crate::batch::BatchWriter;
use crate::command::{Command, Condition};
use crate::session::{SessionLimits, SessionWrite};
use crate::slots::slot_of;
use crate::{Outcome, ShardConfig};

const LOWER: Slots = Slots { first: 0, end: 8_192 };
const UPPER: Slots = Slots {
    first: 8_192,
    end: 16_384,
};
const KEYS: usize = 5_000;

/// A machine and the entries that it has applied.
struct Log {
    machine: Machine,
    entries: Vec<Vec<u8>>,
    /// The changes that it has reported.
    reported: usize,
}

impl Log {
    /// It has [`KEYS`] entries and a session.
    fn filled() -> Self {
        let machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
        let mut log = Self {
            machine,
            entries: Vec::new(),
            reported: 0,
        };
        for number in 0..KEYS {
            log.apply(put(format!("key-{number}").as_bytes()));
        }
        log.apply(Operation::OpenSession { session: 1 });
        log
    }

    /// A copy of the parent that replays its log, as a split before format 10 made it.
    fn child() -> Self {
        let mut child = Self::filled();
        child.machine.follower_index = 0;
        child.machine.shard.set_ownership(Ownership {
            following: Some((1, UPPER)),
            ..*child.machine.shard.ownership()
        });
        child.entries.clear();
        child
    }

    fn apply(&mut self, operation: Operation<'_>) -> Reply {
        let mut writer = BatchWriter::new();
        writer.push(&operation).unwrap();
        self.entries.push(writer.finish(1));
        let (batch, mut reply) = (Batch::parse(self.entries.last().unwrap()).unwrap(), None);
        self.machine.apply_notifying(
            self.entries.len() as u64,
            &batch,
            |_, last| reply = Some(last),
            |_| self.reported += 1,
        );
        reply.unwrap()
    }

    fn split(&mut self, split: Split<'_>) -> Reply {
        self.apply(Operation::Split(split))
    }

    fn replay(&mut self, parent: &Self) {
        let from = self.machine.replayed_index().unwrap();
        for (index, entry) in (from + 1..).zip(&parent.entries[from as usize..]) {
            assert_eq!(self.split(Split::Replay { index, entry }), Reply::Configured);
        }
    }

    fn ownership(&self) -> Ownership {
        *self.machine.shard().ownership()
    }

    fn has(&self, key: &str) -> bool {
        self.machine.shard().peek(key.as_bytes()).is_some()
    }
}

fn put(key: &[u8]) -> Operation<'_> {
    Command::Put {
        key,
        value: b"1",
        expires_at_ms: 0,
        condition: Condition::None,
    }
    .into()
}

fn key_in(slots: Slots) -> String {
    let mut keys = (0..KEYS).map(|number| format!("key-{number}"));
    keys.find(|key| slots.contains(slot_of(key.as_bytes()))).unwrap()
}

fn incr(key: &str) -> Operation<'_> {
    Operation::Command {
        command: Command::Incr {
            key: key.as_bytes(),
            delta: 1,
        },
        database: 0,
        session: Some(SessionWrite {
            session: 1,
            seq: 1,
            first_unacked: 1,
            share: None,
        }),
    }
}

fn hand_over(parent: &mut Log, child: &mut Log) {
    parent.split(Split::Seal(1));
    child.replay(parent);
    assert_eq!(
        parent.split(Split::Commit(child.ownership().seal.unwrap(), LOWER)),
        Reply::Configured
    );
    assert_eq!(child.split(Split::Activate(1)), Reply::Configured);
}

#[test]
fn a_retry_gets_its_first_reply_from_the_child_and_versions_go_on() {
    let (mut parent, mut child, key) = (Log::filled(), Log::child(), key_in(UPPER));
    let first = parent.apply(incr(&key));
    let Reply::Outcome(Outcome::Counter {
        version: before,
        value: 2,
    }) = first
    else {
        panic!("{first:?}")
    };
    assert_eq!(child.apply(put(key.as_bytes())), Reply::Splitting);
    hand_over(&mut parent, &mut child);

    assert_eq!(parent.apply(incr(&key)), Reply::Splitting);
    assert_eq!(child.apply(incr(&key)), first);
    let later = child.apply(put(key.as_bytes()));
    assert!(
        matches!(later, Reply::Outcome(Outcome::Applied { version }) if version > before),
        "{later:?}"
    );
    assert_eq!(child.apply(put(key_in(LOWER).as_bytes())), Reply::Splitting);
}

#[test]
fn pruning_leaves_each_entry_in_one_shard_and_reports_nothing() {
    let (mut parent, mut child) = (Log::filled(), Log::child());
    hand_over(&mut parent, &mut child);
    for log in [&mut parent, &mut child] {
        let (reported, mut steps) = (log.reported, 0);
        while !log.ownership().is_settled() {
            log.split(Split::Prune);
            steps += 1;
        }
        assert_eq!((log.reported, steps), (reported, 5));
        log.machine.check();
    }
    for key in (0..KEYS).map(|number| format!("key-{number}")) {
        let is_upper = UPPER.contains(slot_of(key.as_bytes()));
        assert_eq!((parent.has(&key), child.has(&key)), (!is_upper, is_upper), "{key}");
    }
}

#[test]
fn only_the_seal_in_force_is_committed() {
    let (mut parent, mut child, key) = (Log::filled(), Log::child(), key_in(UPPER));
    parent.split(Split::Seal(1));
    assert_eq!(parent.apply(put(key.as_bytes())), Reply::Splitting);
    child.replay(&parent);
    let old = child.ownership().seal.unwrap();
    parent.split(Split::Unseal(1));
    assert_eq!(parent.split(Split::Commit(old, LOWER)), Reply::Splitting);
    assert_ne!(parent.apply(put(key.as_bytes())), Reply::Splitting);
    parent.split(Split::Seal(1));
    assert_eq!(parent.split(Split::Commit(old, LOWER)), Reply::Splitting);
    child.replay(&parent);
    assert_eq!(child.ownership().seal, parent.ownership().seal);
}

#[test]
fn an_attempt_is_decided_once() {
    let mut parent = Log::filled();
    parent.split(Split::Seal(1));
    let seal = parent.ownership().seal.unwrap();
    parent.split(Split::Cancel(1));
    assert_eq!(parent.split(Split::Commit(seal, LOWER)), Reply::Splitting);
    assert_eq!(parent.split(Split::Seal(1)), Reply::Splitting);

    parent.split(Split::Seal(2));
    parent.split(Split::Cancel(1));
    parent.split(Split::Commit(parent.ownership().seal.unwrap(), LOWER));
    parent.split(Split::Cancel(2));
    assert_eq!(
        (parent.ownership().slots, parent.ownership().committed),
        (Some(LOWER), 2)
    );
}

#[test]
fn a_child_replays_each_entry_once_and_in_order() {
    let (mut parent, mut child) = (Log::filled(), Log::child());
    parent.apply(put(b"a"));
    let (index, entry) = (parent.entries.len() as u64, &parent.entries.last().unwrap()[..]);
    let replies = [index + 1, index, index].map(|index| child.split(Split::Replay { index, entry }));
    assert_eq!(replies, [Reply::Splitting, Reply::Configured, Reply::Splitting]);
    assert_eq!(child.split(Split::Activate(2)), Reply::Splitting);
}

#[test]
fn an_unwatched_parent_refuses_a_plain_write_to_a_slot_that_it_gave_away() {
    let mut parent = Log::filled();
    parent.split(Split::Seal(1));
    parent.split(Split::Commit(parent.ownership().seal.unwrap(), LOWER));
    let mut writer = BatchWriter::new();
    for slots in [UPPER, LOWER, UPPER, UPPER, LOWER] {
        writer.push(&put(key_in(slots).as_bytes())).unwrap();
    }
    let (entry, mut refused) = (writer.finish(1), Vec::new());
    let (index, batch) = (parent.entries.len() as u64 + 1, Batch::parse(&entry).unwrap());
    parent.machine.apply(index, &batch, |ordinal, reply| {
        refused.push((ordinal, reply == Reply::Splitting));
    });
    assert_eq!(refused, [(0, true), (1, false), (2, true), (3, true), (4, false)]);
}

#[test]
fn a_sealed_parent_refuses_a_write_and_executes_its_retry_once_the_seal_is_lifted() {
    let (mut parent, key) = (Log::filled(), key_in(UPPER));
    parent.split(Split::Seal(1));
    assert_eq!(parent.apply(incr(&key)), Reply::Splitting);
    parent.split(Split::Unseal(1));
    let retried = parent.apply(incr(&key));
    assert!(
        matches!(retried, Reply::Outcome(Outcome::Counter { value: 2, .. })),
        "{retried:?}"
    );
}

crate::planted! {
    a_sealed_parent_refuses_a_write_and_executes_its_retry_once_the_seal_is_lifted: SealIgnored | RefusalStored,
    pruning_leaves_each_entry_in_one_shard_and_reports_nothing: PruningTold | LeftoversKept,
}
