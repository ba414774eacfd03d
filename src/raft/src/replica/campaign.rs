//! Campaigning without waiting for the election timeout, once the leader's node is known to be down.
//!
//! # Invariants
//! - Every attempt begins with a pre-vote, so a follower that is mistaken disturbs nobody.
//! - No attempt interrupts an election, however long its round trips and syncs take. A replica that has voted for a live candidate
//!   waits, and a candidate waits for its answers.
//! - A split vote is repeated by one candidate only. openraft orders the votes of a term by candidate, so the others adopt its vote.
//! - openraft's randomized timers run meanwhile, and take over if that candidate does not succeed.

use std::time::Duration;

use generation_mutants::mutants::{Mutant, active};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Replica;
use crate::runtime::{CoreInstant, Runtime};

/// Interval of pre-votes. The others refuse them while the leader's lease may still hold.
const PRE_VOTE_INTERVAL: Duration = Duration::from_millis(40);

/// The same in a group that has never had a leader, beside a round trip.
const BIRTH_INTERVAL: Duration = Duration::from_millis(2);

/// How often an election is checked for its end.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The head start of the first in line, besides the round trips of its pre-vote and its vote.
const HEAD_START: Duration = Duration::from_millis(20);

impl Replica {
    /// Campaigns until a live node leads, for at most two of the longest election timeouts and the round trips of two elections.
    pub async fn campaign(&self, is_first_candidate: bool) {
        if !is_first_candidate {
            Runtime::sleep(HEAD_START + self.longest_round_trip() * 2).await;
        }
        self.campaign_every(PRE_VOTE_INTERVAL).await;
    }

    /// [`Replica::campaign`] for the first leader of a split's child, whose other voters start within a few commits.
    pub async fn campaign_at_birth(&self) {
        self.campaign_every(BIRTH_INTERVAL + self.longest_round_trip()).await;
    }

    async fn campaign_every(&self, interval: Duration) {
        let deadline = CoreInstant::now() + self.0.config.timing.election_max * 2 + self.longest_round_trip() * 4;
        while CoreInstant::now() < deadline && !self.has_live_leader() {
            if self.awaits_election() && !active(Mutant::ElectionInterrupted) {
                Runtime::sleep(CHECK_INTERVAL.min(interval)).await;
                continue;
            }
            if self.0.raft.trigger().elect(true).await.is_err() {
                // It has stopped.
                return;
            }
            Runtime::sleep(interval).await;
        }
    }

    fn has_live_leader(&self) -> bool {
        let leader = self.leader();
        self.leads() || leader.is_some_and(|leader| self.0.transport.is_alive(leader.place.node))
    }

    /// Whether its vote is for a candidate that may still win. It is the journal's vote, because openraft shows one only once it is durable.
    fn awaits_election(&self) -> bool {
        let Some(vote) = self.0.log.vote() else { return false };
        let candidate = vote.leader_id.node_id;
        let term = vote.leader_id.term;
        let is_alive = |node| self.0.transport.is_alive(node);
        if candidate == self.0.config.id {
            return vote.committed || !self.0.election.has_ended(term, is_alive);
        }
        let members = self.members();
        members.all.get(&candidate).is_some_and(|place| is_alive(place.node))
    }

    pub(super) fn longest_round_trip(&self) -> Duration {
        let members = self.members();
        let shard = self.0.config.machine.shard as u16;
        let others = members.all.iter().filter(|(id, _)| **id != self.0.config.id);
        let round_trips = others.map(|(_, place)| self.0.transport.link(place.node, shard).min_rtt);
        round_trips.max().unwrap_or_default()
    }
}
