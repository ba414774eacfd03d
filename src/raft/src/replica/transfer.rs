//! Leadership transfer (Ongaro's dissertation, section 3.10): choosing a target, and repeating the request until one takes over.

use std::time::Duration;

use generation_mutants::mutants::{Mutant, active};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Replica;
use super::lifecycle::Ended;
use super::reads::HURRY_FOR;
use crate::runtime::{CoreInstant, Runtime};
use crate::types::{Place, ReplicaId};

/// Entries that a transfer target may lack. It is sent them before it campaigns.
const MAX_TARGET_LAG: u64 = 64;

/// For how long after progress of a long append its follower is no transfer target: one entry may take it seconds to receive.
const RECEIVING_FOR: Duration = Duration::from_millis(500);

impl Replica {
    /// The best transfer target: the most advanced of the voters that are nearly up to date and whose node `is_fit`. `None` if there is
    /// none, if this replica does not lead, or in a joint configuration.
    pub fn transfer_target(&self, is_fit: impl Fn(Place) -> bool) -> Option<ReplicaId> {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        if !self.leads() || membership.membership().get_joint_config().len() != 1 {
            return None;
        }
        let last = metrics.last_log_index.unwrap_or(0);
        let own = self.0.config.id;
        let fit = membership.voter_ids().filter_map(|id| {
            let matched = metrics.replication.as_ref()?.get(&id)?.as_ref()?.index;
            let place = *membership.get_node(&id)?;
            let progressed = self.0.followers.progressed(id);
            let is_receiving = progressed.is_some_and(|at| CoreInstant::now() < at + RECEIVING_FOR);
            (id != own && matched + MAX_TARGET_LAG >= last && !is_receiving && is_fit(place)).then_some((matched, id))
        });
        fit.max().map(|(_, id)| id)
    }

    /// Starts a transfer to `target`, which should come from [`transfer_target`](Self::transfer_target). Success does not mean that it leads yet.
    pub async fn hand_over(&self, target: ReplicaId) -> Result<(), Ended> {
        let term = self.term();
        self.hurry_followers(HURRY_FOR);
        self.0.contact.transfer_began(CoreInstant::now());
        let is_first = self.0.lease.note_transfer(term);
        let started = self.0.raft.trigger().transfer_leader(target).await;
        started.map_err(|_| Ended::Stopped)?;
        if is_first && !active(Mutant::TransferNotRepeated) {
            let replica = self.clone();
            drop(Runtime::spawn(async move { replica.retry_transfer(term).await }));
        }
        Ok(())
    }

    /// Whether a transfer has just begun, and no successor is known yet. One takes over within a few round trips.
    pub fn is_changing_leader(&self) -> bool {
        let is_recent = |at| CoreInstant::now() < at + self.0.config.timing.election_min;
        self.0.contact.transfer_at().is_some_and(is_recent) && self.leader().is_none() && !self.has_ended()
    }

    /// Whether this replica has asked another to take over, and still leads.
    pub fn is_handing_over(&self) -> bool {
        self.leads() && self.0.lease.is_transferred(self.term())
    }

    /// Lets this follower vote at once, although it has heard from its leader within an election timeout, until it hears from it again.
    /// This is openraft's lease, on which no read relies. A promise still holds.
    pub async fn end_lease(&self) {
        let vote = self.0.metrics.borrow_watched().vote;
        let leader = vote.leader_id.node_id;
        if leader == self.0.config.id {
            return;
        }
        // openraft ends the lease when it hears of a leader transfer, and one to the leader itself makes nobody campaign. A replica that
        // has stopped holds no lease.
        self.0.contact.lease_ended(vote);
        let transfer = TransferLeaderRequest::new(vote, leader, None);
        let _ = self.0.raft.handle_transfer_leader(transfer).await;
    }

    /// Repeats the transfer until leadership has moved. If the target was down, a leader whose elections are off stays silent for
    /// the rest of `term`, and quiesced followers would not notice.
    async fn retry_transfer(&self, term: u64) {
        loop {
            Runtime::sleep(self.0.config.timing.election_max).await;
            if !self.leads() || self.term() != term {
                return;
            }
            if let Some(target) = self.transfer_target(|place| self.0.transport.is_alive(place.node)) {
                // It fails only if the replica has stopped, which ends the loop.
                let _ = self.0.raft.trigger().transfer_leader(target).await;
            }
        }
    }
}
