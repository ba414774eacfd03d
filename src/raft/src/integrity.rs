//! What one replica knows about its own soundness and that of its followers.
//!
//! Raft assumes that a disk never forgets what it has acknowledged. A disk that is restored from a copy does, and openraft then stalls or
//! lets replicas diverge. Three signs of that are recorded here:
//! - a follower denies having an entry that it has acknowledged to this leader: it was rolled back;
//! - a leader's log contradicts an entry that this replica knows to be committed;
//! - this replica's state differs from others' at the same log index (`audit` compares them).
//!
//! Not here: messages, and what is done about it (`audit`, `quarantine`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use openraft::AnyError;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::AppendEntriesRequest;

use super::types::{LeaderId, LogId, ReplicaId, Types, Vote};
use super::wire::AppendReply;

/// How many recent states a replica remembers. Replicas that are further apart are compared when they have caught up.
const SAMPLES: usize = 512;

/// A replica's state after applying one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sample {
    pub(crate) log_id: LogId,
    pub(crate) hash: u128,
}

/// The states after the entries that were applied last, without a gap.
#[derive(Debug, Default)]
pub(crate) struct Samples(VecDeque<Sample>);

impl Samples {
    pub(crate) fn push(&mut self, sample: Sample) {
        if self
            .0
            .back()
            .is_some_and(|last| last.log_id.index + 1 != sample.log_id.index)
        {
            self.0.clear();
        }
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn at(&self, index: u64) -> Option<Sample> {
        let place = index.checked_sub(self.0.front()?.log_id.index)?;
        self.0.get(usize::try_from(place).ok()?).copied()
    }
}

/// Whether two entries cannot be in one log: leaders never go backwards along a log.
pub(crate) fn contradict(one: LogId, other: LogId) -> bool {
    let is_out_of_order =
        |earlier: LogId, later: LogId| earlier.leader_id < later.leader_id && earlier.index >= later.index;
    is_out_of_order(one, other) || is_out_of_order(other, one)
}

/// Whether a replica can be trusted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Health {
    #[default]
    Sound,
    /// It differs from another replica, and no majority is known for either. It serves no clients.
    Suspect,
    /// A majority agrees on another state. It is to be rebuilt, and its state kept aside.
    Diverged,
    /// It has lost entries and votes that it had acknowledged. It is to be rebuilt.
    RolledBack,
}

impl Health {
    /// Whether the replica is to be replaced by a new one. It takes no part in its group meanwhile.
    pub(crate) const fn is_condemned(self) -> bool {
        matches!(self, Self::Diverged | Self::RolledBack)
    }
}

/// What followers have said to this replica under one leadership.
#[derive(Debug, Default)]
struct Followers {
    vote: Option<Vote>,
    acknowledged: BTreeMap<ReplicaId, u64>,
    rolled_back: BTreeSet<ReplicaId>,
    /// Those that were rolled back, and catch up under their old ids.
    readmitted: BTreeSet<ReplicaId>,
}

/// See the module's documentation. It is shared by a replica and its network.
#[derive(Debug, Default)]
pub(crate) struct Integrity {
    health: Cell<Health>,
    contradicted_by: Cell<Option<LeaderId>>,
    followers: RefCell<Followers>,
}

/// What a leader knows of a follower when it sends an append.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Known {
    acknowledged: Option<u64>,
    is_rolled_back: bool,
}

impl Integrity {
    pub(crate) fn health(&self) -> Health {
        self.health.get()
    }

    /// Changes the health, unless the replica is condemned. Says whether it has changed.
    pub(crate) fn set_health(&self, health: Health) -> bool {
        !self.health().is_condemned() && self.health.replace(health) != health
    }

    /// The last leader whose log contradicted what this replica had committed.
    pub(crate) fn contradicted_by(&self) -> Option<LeaderId> {
        self.contradicted_by.get()
    }

    /// Notes such a leader. Says whether it is a new one.
    pub(crate) fn note_contradiction(&self, leader: LeaderId) -> bool {
        let is_new = self.contradicted_by.replace(Some(leader)) != Some(leader);
        if is_new {
            self.set_health(Health::Suspect);
        }
        is_new
    }

    /// What is known of a follower. It must be read before an append is sent, because answers may overtake each other.
    pub(crate) fn known(&self, vote: Vote, follower: ReplicaId) -> Known {
        let known = self.under(vote, |followers| Known {
            acknowledged: followers.acknowledged.get(&follower).copied(),
            is_rolled_back: followers.rolled_back.contains(&follower),
        });
        known.unwrap_or_default()
    }

    /// Checks the `response` to the append `request`. If the follower denies an entry that it had acknowledged, it is marked as rolled back,
    /// and counts as unreachable for the rest of this leadership, unless it is [readmitted](Self::readmit). It is still sent appends, as
    /// heartbeats: it must not campaign before it has heard of its state.
    pub(crate) fn check(
        &self,
        shard: u16,
        follower: ReplicaId,
        request: &AppendEntriesRequest<Types>,
        known: Known,
        response: &AppendReply,
    ) -> Result<(), RPCError<Types>> {
        let vote = request.vote;
        let before = request.prev_log_id.map(|log_id| log_id.index);
        let rolled_back = || RPCError::Unreachable(Unreachable::new(&AnyError::error("the replica was rolled back")));
        let acknowledged = known.acknowledged;
        let matched = match response {
            AppendReply::HigherVote(_) => return Ok(()),
            _ if known.is_rolled_back => return Err(rolled_back()),
            AppendReply::Accepted => request.entries.last().map(|entry| entry.log_id.index).or(before),
            AppendReply::Conflict if acknowledged.is_some() && before <= acknowledged => {
                if self.under(vote, |followers| followers.rolled_back.insert(follower)) == Some(true) {
                    tracing::error!(
                        shard,
                        replica = follower,
                        acknowledged,
                        "a follower has lost log entries that it had acknowledged: its disk was rolled back to an older \
                         copy. It is replaced by a new replica"
                    );
                }
                return Err(rolled_back());
            }
            // openraft accepts one step back, and several appends may have been in flight when it was allowed.
            AppendReply::Conflict if self.has_regained(vote, follower, before) => return Err(rolled_back()),
            AppendReply::Conflict => None,
        };
        if let Some(index) = matched {
            self.note_acknowledged(vote, follower, index);
        }
        Ok(())
    }

    /// Notes that a follower has the log up to `index`.
    pub(crate) fn note_acknowledged(&self, vote: Vote, follower: ReplicaId, index: u64) {
        self.under(vote, |followers| {
            let known = followers.acknowledged.entry(follower).or_default();
            *known = index.max(*known);
        });
    }

    /// The followers that were found rolled back under `vote`.
    pub(crate) fn rolled_back(&self, vote: Vote) -> BTreeSet<ReplicaId> {
        self.under(vote, |followers| followers.rolled_back.clone())
            .unwrap_or_default()
    }

    /// Forgets what a rolled-back follower had acknowledged, so that it catches up under its old id.
    pub(crate) fn readmit(&self, vote: Vote, follower: ReplicaId) {
        self.under(vote, |followers| {
            followers.rolled_back.remove(&follower);
            followers.acknowledged.remove(&follower);
            followers.readmitted.insert(follower);
        });
    }

    /// Whether a readmitted follower has acknowledged the entry at `index` again.
    fn has_regained(&self, vote: Vote, follower: ReplicaId, index: Option<u64>) -> bool {
        let has_regained = self.under(vote, |followers| {
            let acknowledged = followers.acknowledged.get(&follower);
            followers.readmitted.contains(&follower) && acknowledged.is_some_and(|last| index <= Some(*last))
        });
        has_regained == Some(true)
    }

    /// Works with what is known under `vote`; `None` if a later leadership has replaced it.
    fn under<T>(&self, vote: Vote, work: impl FnOnce(&mut Followers) -> T) -> Option<T> {
        let mut followers = self.followers.borrow_mut();
        if followers.vote.is_none_or(|known| known.leader_id < vote.leader_id) {
            *followers = Followers {
                vote: Some(vote),
                ..Followers::default()
            };
        }
        (followers.vote == Some(vote)).then(|| work(&mut followers))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    #[test]
    fn a_later_leader_at_the_same_or_an_earlier_index_is_a_contradiction() {
        assert!(contradict(at(1, 50), at(3, 31)) && contradict(at(3, 50), at(1, 50)));
        assert!(!contradict(at(1, 50), at(3, 51)) && !contradict(at(1, 50), at(1, 7)));
    }

    #[test]
    fn samples_are_bounded_and_start_anew_after_a_gap() {
        let mut samples = Samples::default();
        let sample = |index| Sample {
            log_id: at(1, index),
            hash: index.into(),
        };
        (1..=600).for_each(|index| samples.push(sample(index)));
        assert_eq!(
            [88, 89, 600, 601].map(|index| samples.at(index)),
            [None, Some(sample(89)), Some(sample(600)), None]
        );
        samples.push(sample(700));
        assert_eq!([600, 700].map(|index| samples.at(index)), [None, Some(sample(700))]);
    }
}
