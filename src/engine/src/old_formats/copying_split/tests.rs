use super::*;
use crate::batch::BatchWriter;
use crate::slots::slot_of;
use crate::tests::splits::{KEYS, LOWER, Log, UPPER, incr, key_in, put};

impl Log {
    /// A copy of the parent that replays its log.
    fn child() -> Self {
        let mut child = Self::filled();
        let copied = child.ownership();
        child.machine.shard_mut().set_ownership(Ownership {
            following: Some((1, UPPER)),
            ..copied
        });
        child.entries.clear();
        child
    }

    fn replay(&mut self, parent: &Self) {
        let from = self.machine.replayed_index().unwrap();
        for (index, entry) in (from + 1..).zip(&parent.entries[from as usize..]) {
            assert_eq!(self.split(Split::Replay { index, entry }), Reply::Configured);
        }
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
    let mut parent = Log::filled();
    let mut child = Log::child();
    let key = key_in(UPPER);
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
    let mut parent = Log::filled();
    let mut child = Log::child();
    hand_over(&mut parent, &mut child);
    for log in [&mut parent, &mut child] {
        let reported = log.reported;
        let mut steps = 0;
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
    let mut parent = Log::filled();
    let mut child = Log::child();
    let key = key_in(UPPER);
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
    let mut parent = Log::filled();
    let mut child = Log::child();
    parent.apply(put(b"a"));
    let index = parent.entries.len() as u64;
    let entry = &parent.entries.last().unwrap()[..];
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
    let entry = writer.finish(1);
    let mut refused = Vec::new();
    let index = parent.entries.len() as u64 + 1;
    let batch = Batch::parse(&entry).unwrap();
    parent.machine.apply(index, &batch, |ordinal, reply| {
        refused.push((ordinal, reply == Reply::Splitting));
    });
    assert_eq!(refused, [(0, true), (1, false), (2, true), (3, true), (4, false)]);
}

#[test]
fn a_sealed_parent_refuses_a_write_and_executes_its_retry_once_the_seal_is_lifted() {
    let mut parent = Log::filled();
    let key = key_in(UPPER);
    parent.split(Split::Seal(1));
    assert_eq!(parent.apply(incr(&key)), Reply::Splitting);
    parent.split(Split::Unseal(1));
    let retried = parent.apply(incr(&key));
    assert!(
        matches!(retried, Reply::Outcome(Outcome::Counter { value: 2, .. })),
        "{retried:?}"
    );
}

generation_mutants::planted! {
    a_sealed_parent_refuses_a_write_and_executes_its_retry_once_the_seal_is_lifted: SealIgnored | RefusalStored,
    pruning_leaves_each_entry_in_one_shard_and_reports_nothing: PruningTold | LeftoversKept,
}
