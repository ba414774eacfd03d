//! Linearizable reads, by `ReadIndex` (Ongaro's dissertation, section 6.4).
//!
//! # Invariants
//! - A read is confirmed by a round that begins after it arrived.
//! - A leader is confirmed when a majority still has its vote. A replica's vote changes in the journal's memory before any other node
//!   learns of it, so a follower answers at once, without openraft, even while it is quiesced.
//! - The read index is the highest that any client may have seen: the leader's applied index, or a commit index sent to a follower.
//! - A follower gets the read index from the leader, and waits until it has applied it.
//! - Where that follower and the leader are a majority, its request is the round: it carries the vote that the follower had after the read
//!   arrived, and the leader still has that vote when it answers. No later leader was elected before the read without one of the two.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::{ReadPolicy, ServerState};
use openraft_rt::{AsyncRuntime as _, Instant as _, OneshotSender as _};

use super::Replica;
use super::status::Leader;
use crate::runtime::{CoreInstant, OneshotReceiver, Runtime, yield_now};
use crate::types::{LeaderId, LogId, ReplicaId, StoredMembership, Vote};
use crate::wire::{self, ReadIndexReply};

/// For how long followers are sent entries without delay after one of them has asked for a round or is to become leader.
pub(super) const HURRY_FOR: Duration = Duration::from_millis(100);

/// The pause between attempts to renew a lease.
const RENEW_RETRY: Duration = Duration::from_millis(1);

/// Why a read cannot be served here now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read needs the leader, which has changed or is unknown.
    #[error("this replica is not the shard's leader")]
    NotLeader(Option<Leader>),
    /// No majority confirmed the leader in time.
    #[error("the shard has no quorum: a majority of its replicas is unreachable")]
    NoQuorum,
    /// The replica has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// A read index, or why there is none.
pub(super) type Confirmed = Result<LogId, ReadError>;

/// The followers that a leader can ask to confirm its waiting reads.
#[derive(Debug)]
pub struct ReadQuorum {
    /// The index to serve at, with the leader's id.
    pub read_index: LogId,
    /// The other voters with their nodes.
    pub followers: smallvec::SmallVec<(ReplicaId, u64), 4>,
    /// How many of them complete a majority.
    pub needed: usize,
}

impl Replica {
    /// Waits until the local state includes every write that was acknowledged before this call, and returns the read index. A follower
    /// that does not catch up in time redirects to its leader.
    pub async fn linearize(&self) -> Confirmed {
        self.catch_up(self.confirmed_index().await?).await
    }

    /// [`Replica::linearize`] for reads that the leader could serve instead, so that a follower waits only
    /// [briefly](Self::catch_up_promptly). It calls `on_confirmed` when the read index is known.
    pub async fn linearize_promptly(&self, on_confirmed: impl FnOnce()) -> Confirmed {
        let confirmed = self.confirmed_index().await?;
        on_confirmed();
        self.catch_up_promptly(confirmed).await
    }

    /// The read index of a round that begins after this call.
    async fn confirmed_index(&self) -> Confirmed {
        match self.reads_alone() {
            Some(applied) => Ok(applied),
            None => self.confirmation().await.map_err(|_| ReadError::Stopped)?,
        }
    }

    /// Waits until a read index is applied, and returns it.
    pub async fn catch_up(&self, confirmed: LogId) -> Confirmed {
        if !active(Mutant::ReadUnapplied) {
            let reached = self.0.machine.reached(confirmed.index);
            match Runtime::timeout(self.read_timeout(), reached).await {
                Ok(reached) => reached.map_err(|_| ReadError::Stopped)?,
                Err(_) if self.leads() => return Err(ReadError::NoQuorum),
                Err(_) => return Err(ReadError::NotLeader(self.leader())),
            }
        }
        Ok(confirmed)
    }

    /// The last applied entry, if this replica is the only voter, leads, and has applied an entry of its term.
    pub fn alone(&self) -> Option<LogId> {
        let metrics = self.0.metrics.borrow_watched();
        // Both the effective and the committed membership must have one voter.
        let one = |members: &StoredMembership| matches!(&members.membership().get_joint_config()[..], [voters] if voters.len() == 1);
        let alone = metrics.state == ServerState::Leader
            && !self.has_ended()
            && one(&metrics.membership_config)
            && one(&metrics.committed_membership_config);
        let applied = self.0.machine.applied()?;
        (alone && applied.leader_id == metrics.vote.leader_id).then_some(applied)
    }

    /// The last applied entry, if this replica is [alone](Self::alone) and no learner can have applied more. It then reads without asking.
    /// A shard that is being divided lacks some of its entries, so it does not read alone.
    pub fn reads_alone(&self) -> Option<LogId> {
        self.alone()
            .filter(|applied| applied.index >= self.0.announced_commit.get() && !self.0.machine.is_emptied())
    }

    /// The quorum for a batched confirmation. `None` where only [`Replica::linearize`] works: on a follower, a new leader, a sole voter,
    /// and in a joint configuration.
    pub fn read_quorum(&self) -> Option<ReadQuorum> {
        let (vote, index) = self.leader_state().filter(|_| !has_planted_bug())?;
        let metrics = self.0.metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let [voters] = &membership.membership().get_joint_config()[..] else {
            return None;
        };
        let own = self.0.config.id;
        let others = voters.iter().filter(|id| **id != own);
        (voters.len() > 1 && voters.contains(&own)).then(|| ReadQuorum {
            read_index: LogId::new(vote.leader_id, index),
            followers: others
                .filter_map(|id| Some((*id, membership.get_node(id)?.node)))
                .collect(),
            needed: voters.len() / 2,
        })
    }

    /// The leader that this follower forms a majority with: its id, which is this replica's present vote, and its node.
    pub fn leader_to_pair_with(&self) -> Option<(LeaderId, u64)> {
        let leader = self.leader()?;
        let vote = self.0.log.vote()?;
        let is_followed = vote == Vote::new_committed(leader.term, leader.replica);
        (is_followed && self.is_majority_with(leader.replica) && !has_planted_bug())
            .then_some((vote.leader_id, leader.place.node))
    }

    /// The read index for a `follower` that had `vote` when it asked. `None` unless that is this leader's, and the two are a majority.
    pub fn read_index_for(&self, follower: ReplicaId, vote: Vote) -> Option<u64> {
        let (own, index) = self.leader_state()?;
        (own == vote && self.is_sound() && self.is_majority_with(follower)).then(|| {
            self.0.followers.hurry_up_to(follower, index);
            index
        })
    }

    /// Whether this replica and another are a majority of the voters. Never in a joint configuration.
    fn is_majority_with(&self, other: ReplicaId) -> bool {
        let metrics = self.0.metrics.borrow_watched();
        let [voters] = &metrics.membership_config.membership().get_joint_config()[..] else {
            return false;
        };
        let own = self.0.config.id;
        own != other
            && voters.contains(&own)
            && voters.contains(&other)
            && (voters.len() <= 3 || active(Mutant::PairIsMajority))
    }

    /// Sends the followers their entries and commit notifications without delay for a while, because a client waits at one of them.
    pub fn hurry_followers(&self, duration: Duration) {
        self.0.followers.hurry(CoreInstant::now() + duration);
    }

    /// Whether this replica's latest vote, durable or not, is for the established leader of `vote`.
    pub fn follows(&self, vote: Vote) -> bool {
        vote.committed && (self.0.log.vote() == Some(vote) || active(Mutant::ConfirmsAnybody))
    }

    /// Whether a majority has replied recently enough for openraft to accept proposals, which it refuses after a group was quiesced.
    /// This is a hint, and no proof of leadership.
    pub fn is_confirmed(&self) -> bool {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        if matches!(&metrics.membership_config.membership().get_joint_config()[..], [voters] if voters.len() == 1) {
            return true;
        }
        // openraft's lease is the maximum election timeout. The margin lets the proposal reach it.
        let lease = self.0.config.timing.election_max * 2 / 3;
        let acked = metrics.last_quorum_acked.as_ref();
        acked.is_some_and(|acked| CoreInstant::now() < **acked + lease)
    }

    /// Renews openraft's lease, without which it refuses proposals, by a round of heartbeats. Returns whether that succeeded.
    pub async fn renew(&self) -> bool {
        // openraft gives up after one election timeout, which a stall of this machine may use up.
        let asking = async {
            loop {
                match self.confirm_by_openraft(ReadPolicy::ReadIndex).await {
                    // openraft may refuse at once, so other tasks must get a turn.
                    Err(ReadError::NoQuorum) => Runtime::sleep(RENEW_RETRY).await,
                    confirmed => return confirmed.is_ok(),
                }
            }
        };
        self.alone().is_some() || Runtime::timeout(self.read_timeout(), asking).await == Ok(true)
    }

    /// Answers a follower's request for a read index.
    pub(super) async fn read_index(&self) -> ReadIndexReply {
        if !self.leads() {
            return ReadIndexReply::NotLeader(self.leader().map(|leader| (leader.replica, leader.place)));
        }
        self.hurry_followers(HURRY_FOR);
        match self.confirmation().await {
            Ok(Ok(log_id)) => ReadIndexReply::At(log_id),
            Ok(Err(ReadError::NotLeader(leader))) => {
                ReadIndexReply::NotLeader(leader.map(|leader| (leader.replica, leader.place)))
            }
            Ok(Err(ReadError::NoQuorum | ReadError::Stopped)) | Err(_) => ReadIndexReply::NoQuorum,
        }
    }

    /// This leader's vote and read index. `None` if it does not lead, or has not applied an entry of its term and so may know less than
    /// the previous leader.
    pub(super) fn leader_state(&self) -> Option<(Vote, u64)> {
        let (state, vote) = {
            let metrics = self.0.metrics.borrow_watched();
            (metrics.state, metrics.vote)
        };
        let applied = self.0.machine.applied()?;
        let is_established = !self.has_ended()
            && state == ServerState::Leader
            && applied.leader_id == vote.leader_id
            && self.follows(vote);
        is_established.then(|| (vote, applied.index.max(self.0.announced_commit.get())))
    }

    /// The result of the next round that begins.
    fn confirmation(&self) -> OneshotReceiver<Confirmed> {
        self.0.read_batch.join(|| {
            let replica = self.clone();
            drop(Runtime::spawn(async move { replica.run_rounds().await }));
        })
    }

    async fn run_rounds(&self) {
        loop {
            // The other reads of this turn join the round.
            yield_now().await;
            let Some(mut reads) = self.0.read_batch.next_round() else {
                return;
            };
            let confirmed = if self.leads() {
                self.confirm().await
            } else {
                self.ask_leader().await
            };
            if active(Mutant::ReadSharesLate) {
                reads.append(&mut self.0.read_batch.take_waiting());
            }
            for read in reads {
                // The reader may have timed out.
                let _ = read.send(confirmed);
            }
        }
    }

    /// How long a read waits for a majority: long enough to elect a new leader.
    fn read_timeout(&self) -> Duration {
        self.0.config.timing.election_max * 2
    }

    /// Runs one round as the leader.
    async fn confirm(&self) -> Confirmed {
        if active(Mutant::LeaseRead) {
            return self.confirm_by_openraft(ReadPolicy::LeaseRead).await;
        }
        let deadline = (CoreInstant::now() + self.read_timeout()).get();
        let (vote, index) = if let Some(state) = self.leader_state() {
            state
        } else {
            // It was just elected or deposed. openraft knows the read index, but may count replies to older heartbeats, so a round follows.
            let read = self.confirm_by_openraft(ReadPolicy::ReadIndex).await?;
            let vote = Vote::new_committed(read.leader_id.term, self.0.config.id);
            if read.leader_id != vote.leader_id || !self.follows(vote) {
                return Err(ReadError::NotLeader(self.leader()));
            }
            (vote, read.index)
        };
        let (sides, others) = {
            let metrics = self.0.metrics.borrow_watched();
            let membership = &metrics.membership_config;
            let others = membership.voter_ids().filter(|id| *id != self.0.config.id);
            let others: Vec<_> = others
                .filter_map(|id| Some((id, membership.get_node(&id)?.node)))
                .collect();
            (membership.membership().get_joint_config().clone(), others)
        };
        let shard = self.0.config.machine.shard as u16;
        let transport = &self.0.transport;
        let asked = others.into_iter().map(async |(id, node)| {
            let request = wire::request(id, &vote);
            let answer = transport
                .call(node, shard, Kind::Confirm.code(), request, deadline)
                .await;
            let answer = answer.ok().and_then(|answer| wire::read_reply::<bool>(answer).ok()?);
            (id, answer)
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut following = BTreeSet::from([self.0.config.id]);
        let mut is_deposed = false;
        loop {
            let majority = |side: &BTreeSet<ReplicaId>| side.intersection(&following).count() * 2 > side.len();
            if sides.iter().all(majority) {
                return Ok(LogId::new(vote.leader_id, index));
            }
            match asked.next().await {
                Some((id, Some(true))) => {
                    following.insert(id);
                }
                Some((_, Some(false))) => is_deposed = true,
                Some((_, None)) => {}
                None if is_deposed => return Err(ReadError::NotLeader(None)),
                None => return Err(ReadError::NoQuorum),
            }
        }
    }

    async fn confirm_by_openraft(&self, policy: ReadPolicy) -> Confirmed {
        let read = self.0.raft.get_read_log_id(policy);
        match Runtime::timeout(self.read_timeout(), read).await {
            Ok(Ok((read, _))) => Ok(*read.log_id()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_)))) => {
                Err(ReadError::NotLeader(self.leader()))
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
                Err(ReadError::NoQuorum)
            }
            Ok(Err(RaftError::Fatal(_))) => Err(ReadError::Stopped),
        }
    }

    /// Runs one round as a follower.
    async fn ask_leader(&self) -> Confirmed {
        let Some(leader) = self.leader() else {
            return Err(ReadError::NotLeader(None));
        };
        // A call to a node that is down waits for its dial, and the reads of the next rounds with it, long after another leader is elected.
        let is_alive = |node| self.0.transport.is_alive(node);
        let awaits_election = || !is_alive(leader.place.node) && self.has_quorum(is_alive);
        if awaits_election() {
            return Err(ReadError::NotLeader(None));
        }
        let deadline = CoreInstant::now() + self.read_timeout();
        let request = wire::request(leader.replica, &());
        let shard = self.0.config.machine.shard as u16;
        let call = self.0.transport.call(
            leader.place.node,
            shard,
            Kind::ReadIndex.code(),
            request,
            deadline.get(),
        );
        let reply = match call.await {
            Ok(reply) => reply,
            Err(_) if awaits_election() => return Err(ReadError::NotLeader(None)),
            Err(_) => return Err(ReadError::NoQuorum),
        };
        match wire::read_reply(reply) {
            Ok(Some(ReadIndexReply::At(log_id))) => Ok(log_id),
            Ok(Some(ReadIndexReply::NoQuorum)) => Err(ReadError::NoQuorum),
            // The next read will have a newer leader to ask.
            Ok(Some(ReadIndexReply::NotLeader(_)) | None) | Err(_) => Err(ReadError::NotLeader(None)),
        }
    }
}

/// Whether a bug is planted in [`Replica::linearize`], which a batched confirmation would hide.
fn has_planted_bug() -> bool {
    [Mutant::LeaseRead, Mutant::ReadUnconfirmed, Mutant::ReadSharesLate]
        .into_iter()
        .any(active)
}
