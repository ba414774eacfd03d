//! Promises of silence, by which subscribers outlive a node that owed them nothing.
//!
//! A core with subscribers asks all others whether they have anything to publish. One that has not *promises* to say so
//! first.
//!
//! ```text
//! free ─ asked while quiet ─▶ promised ─ a command waits to publish ─▶ withdrawing ─ all have answered ─▶ free
//! ```
//!
//! # Invariants
//! - A core that has promised has no write or message under way, and starts nothing that may publish.
//! - A node counts as silent only if all its cores have promised, and none has withdrawn since they were asked.
//! - Writes go on under a promise while keyspace events are off. So a core that awaits labels takes a promise only from
//!   one that makes them, and has no write under way.
//! - A process starts by withdrawing what its predecessor may have promised. Every other node counts as a holder.
//! - A node that did not confirm a withdrawal is told by the others that it has missed messages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _};

/// For how long a core has published nothing and run no script before it promises. Withdrawing takes a round trip.
const QUIET: Duration = Duration::from_secs(2);

/// The time between two questions of a core.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a process repeats its first withdrawal, once in a tick, for nodes that it may not have met yet.
const FIRST_REPEATS: u8 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Voice {
    #[default]
    Free,
    Promised {
        is_to_be_withdrawn: bool,
    },
    Withdrawing,
}

/// What this core has promised.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    voice: Voice,
    /// The nodes that it has promised.
    holders: BTreeSet<u64>,
    /// Until its first withdrawal is heard: the repeats that are left. There are none once something waits.
    repeats: Option<u8>,
    /// A count of its scripts and messages, and when that last changed.
    activity: (u64, Option<Instant>),
}

impl Silence {
    #[inline]
    pub(crate) const fn may_publish(&self) -> bool {
        matches!(self.voice, Voice::Free)
    }

    /// Assumes that the node's previous process has promised, so that this core withdraws before it publishes.
    pub(crate) const fn start(&mut self) {
        self.repeats = Some(FIRST_REPEATS);
        self.voice = Voice::Promised {
            is_to_be_withdrawn: true,
        };
    }

    /// Takes the count of its scripts and messages.
    pub(crate) fn note_activity(&mut self, count: u64, now: Instant) {
        if self.activity.0 != count {
            self.activity = (count, Some(now));
        }
    }

    /// Promises a node, if it can. `is_idle` says whether nothing that may publish is under way.
    pub(crate) fn promise(&mut self, to: u64, now: Instant, is_idle: impl FnOnce() -> bool) -> bool {
        let promised = Voice::Promised {
            is_to_be_withdrawn: false,
        };
        if self.voice == Voice::Free && self.activity.1.is_none_or(|at| at + QUIET <= now) && is_idle() {
            self.voice = promised;
        }
        self.holders.extend((self.voice == promised).then_some(to));
        self.voice == promised
    }

    /// Notes that something waits to be published.
    pub(crate) fn want_to_publish(&mut self, now: Instant) {
        self.repeats = self.repeats.map(|_| 0);
        if let Voice::Promised { is_to_be_withdrawn } = &mut self.voice {
            (*is_to_be_withdrawn, self.activity.1) = (true, Some(now));
        }
    }

    /// Begins a withdrawal, if one is due and `can_reach` says that other nodes would hear of it.
    pub(crate) fn begin_withdrawal(&mut self, can_reach: impl FnOnce() -> bool) -> bool {
        let is_due = self.voice
            == Voice::Promised {
                is_to_be_withdrawn: true,
            }
            && can_reach();
        if is_due {
            self.voice = Voice::Withdrawing;
        }
        is_due
    }

    /// Takes the nodes that have confirmed a withdrawal, each as a `u64`. Returns the holders that have not, or
    /// `None` if it is to be repeated. `others` gives all other nodes, if they are known.
    pub(crate) fn confirm(
        &mut self,
        mut answers: &[u8],
        others: impl FnOnce() -> Option<Vec<u64>>,
    ) -> Option<&BTreeSet<u64>> {
        if self.repeats.is_some() {
            self.holders.extend(others()?);
        }
        while let Ok(node) = answers.try_get_u64_le() {
            self.holders.remove(&node);
        }
        if let Some(left) = self.repeats.filter(|left| *left > 0 && !self.holders.is_empty()) {
            self.repeats = Some(left - 1);
            return None;
        }
        Some(&self.holders)
    }

    /// Ends a withdrawal. One that was not acknowledged is repeated.
    pub(crate) fn end_withdrawal(&mut self, is_acknowledged: bool) {
        self.voice = Voice::Promised {
            is_to_be_withdrawn: true,
        };
        if is_acknowledged {
            (self.voice, self.holders, self.repeats) = (Voice::Free, BTreeSet::new(), None);
        }
    }
}

/// What other nodes have promised this core.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    silent: BTreeSet<u64>,
    asked_at: Option<Instant>,
    /// While a question is under way: the nodes that have withdrawn since, whose answers may be older than that.
    withdrawn: Option<BTreeSet<u64>>,
    awaits_labels: bool,
    /// The question that is under way was asked before this core awaited labels.
    is_outdated: bool,
}

impl Promises {
    /// Appends the answer of one of a node's cores.
    pub(crate) fn put_answer(out: &mut Vec<u8>, (node, cores): (u64, u16), is_silent: bool) {
        out.put_u64_le(node);
        out.put_u16_le(cores);
        out.put_u8(is_silent.into());
    }

    /// Whether a node can owe no message.
    pub(crate) fn is_silent(&self, node: u64) -> bool {
        self.silent.contains(&node)
    }

    /// Says whether this core awaits the labels of writes. Promises from before it did are void.
    pub(crate) fn await_labels(&mut self, awaits_labels: bool) {
        if awaits_labels && !self.awaits_labels {
            self.silent.clear();
            (self.asked_at, self.is_outdated) = (None, self.withdrawn.is_some());
        }
        self.awaits_labels = awaits_labels;
    }

    /// Whether a question is to be sent now. A core without subscribers forgets the promises, which it does not keep
    /// current.
    pub(crate) fn begin_question(&mut self, has_subscribers: bool, now: Instant) -> bool {
        if !has_subscribers {
            (self.silent, self.asked_at) = Default::default();
        }
        let is_due =
            has_subscribers && self.withdrawn.is_none() && self.asked_at.is_none_or(|at| at + ASK_INTERVAL <= now);
        if is_due {
            (self.asked_at, self.withdrawn) = (Some(now), Some(BTreeSet::new()));
        }
        is_due
    }

    /// Takes the answers to the question. A node that has given none is bound by what it said before.
    pub(crate) fn end_question(&mut self, mut answers: &[u8]) {
        let mut missing = BTreeMap::new();
        let withdrawn = self.withdrawn.take().unwrap_or_default();
        if std::mem::take(&mut self.is_outdated) {
            return;
        }
        while let (Ok(node), Ok(cores), Ok(is_silent)) =
            (answers.try_get_u64_le(), answers.try_get_u16_le(), answers.try_get_u8())
        {
            *missing.entry(node).or_insert(i32::from(cores)) -= i32::from(is_silent == 1);
        }
        for (node, cores) in missing {
            if cores == 0 && !withdrawn.contains(&node) {
                self.silent.insert(node);
            } else {
                self.silent.remove(&node);
            }
        }
    }

    /// Notes that a node may publish from here on.
    pub(crate) fn withdraw(&mut self, node: u64) {
        self.silent.remove(&node);
        if let Some(withdrawn) = &mut self.withdrawn {
            withdrawn.insert(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn a_node_is_silent_only_if_all_its_cores_have_promised_and_none_has_withdrawn() {
        let mut promises = Promises::default();
        let now = start();
        let mut answers = Vec::new();
        for (node, is_silent) in [
            (1, true),
            (1, true),
            (2, true),
            (2, false),
            (3, true),
            (4, true),
            (4, true),
        ] {
            Promises::put_answer(&mut answers, (node, 2), is_silent);
        }
        assert!(promises.begin_question(true, now));
        // The withdrawal overtakes the answer.
        promises.withdraw(4);
        promises.end_question(&answers);
        assert_eq!(
            [1, 2, 3, 4].map(|node| promises.is_silent(node)),
            [true, false, false, false]
        );
        assert!(!promises.begin_question(true, now) && promises.begin_question(true, now + ASK_INTERVAL));
        promises.end_question(&[]);
        assert!(promises.is_silent(1), "it may have failed");
    }

    #[test]
    fn a_promise_from_before_keyspace_events_were_on_is_void() {
        let mut promises = Promises::default();
        let now = start();
        let mut answers = Vec::new();
        Promises::put_answer(&mut answers, (1, 1), true);
        assert!(promises.begin_question(true, now));
        promises.end_question(&answers);
        assert!(promises.is_silent(1) && promises.begin_question(true, now + ASK_INTERVAL));
        promises.await_labels(true);
        assert!(!promises.is_silent(1));
        promises.end_question(&answers);
        assert!(!promises.is_silent(1) && promises.begin_question(true, now + ASK_INTERVAL));
        promises.end_question(&answers);
        promises.await_labels(true);
        assert!(promises.is_silent(1));
    }

    #[test]
    fn a_new_process_names_every_node_that_it_has_not_reached() {
        let answers = 2_u64.to_le_bytes();
        let others = || Some(vec![2, 3]);
        for is_awaited in [false, true] {
            let mut silence = Silence::default();
            silence.start();
            assert_eq!(silence.confirm(&answers, || None), None);
            if is_awaited {
                silence.want_to_publish(start());
            } else {
                for _ in 0..FIRST_REPEATS {
                    assert_eq!(silence.confirm(&answers, others), None);
                }
            }
            assert_eq!(silence.confirm(&answers, others), Some(&BTreeSet::from([3])));
        }
    }

    #[test]
    fn a_core_publishes_only_after_its_withdrawal_was_heard() {
        let mut silence = Silence::default();
        let now = start();
        silence.start();
        assert!(!silence.may_publish() && !silence.promise(2, now, || true));
        assert!(!silence.begin_withdrawal(|| false) && silence.begin_withdrawal(|| true));
        silence.end_withdrawal(true);
        assert!(!silence.promise(2, now, || false) && silence.may_publish());
        assert!(silence.promise(2, now, || true) && silence.promise(3, now, || false));
        silence.want_to_publish(now);
        for is_acknowledged in [false, true] {
            assert!(!silence.may_publish() && silence.begin_withdrawal(|| true));
            assert_eq!(
                silence.confirm(&2_u64.to_le_bytes(), || None),
                Some(&BTreeSet::from([3]))
            );
            silence.end_withdrawal(is_acknowledged);
        }
        assert!(!silence.promise(2, now, || true) && silence.promise(2, now + QUIET, || true));
    }
}
