//! Answers the requests of other replicas. A request that is malformed or for another replica gets the empty reply.

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Replica;
use crate::runtime::{CoreInstant, Runtime};
use crate::snapshot::Pace;
use crate::types::{LogId, Types};
use crate::wire::{self, AppendReply, Campaign};

/// A longer append may take several turns to apply. A learner that gets one is catching up, and yields most of its core to other work.
const LONG_APPEND_BYTES: usize = 64 << 10;

/// Appends and heartbeats that may wait for the disk. More would use up the requests that a peer may have under way for all shards.
const MAX_PENDING_APPENDS: u32 = 128;

impl Replica {
    /// Answers a request from another node.
    pub async fn handle(&self, kind: u8, mut payload: Bytes) -> Bytes {
        let Some(kind) = Kind::from_code(kind) else {
            return wire::reply(None::<&()>);
        };
        match wire::addressee(&mut payload) {
            // openraft would log every request to an ended replica as an error.
            Ok(to) if to == self.0.config.id && !self.has_ended() && !self.0.integrity.health().is_condemned() => {}
            _ => return wire::reply(None::<&()>),
        }
        // Nobody else leads or campaigns in a sole voter's group, unless its disk was rolled back and has forgotten its votes.
        if self.0.sole_voter.is_unproven() && kind != Kind::ReadIndex {
            return wire::reply(None::<&()>);
        }
        if let Kind::Append | Kind::Commit | Kind::Snapshot = kind {
            self.0.contact.note_message(CoreInstant::now());
        }
        let raft = &self.0.raft;
        if active(Mutant::AppendUnseen) && kind == Kind::Append {
            let raft = raft.clone();
            let request = wire::read(payload);
            drop(Runtime::spawn(async move {
                if let Ok(request) = request {
                    let _ = raft.append_entries(request).await;
                }
            }));
            return wire::reply(Some(&AppendReply::Accepted));
        }
        // The rare arms are boxed, so that an append's task does not carry their state.
        match kind {
            Kind::Vote => match wire::read(payload) {
                Ok(request) => wire::reply(Box::pin(self.vote(request)).await.as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            Kind::PreVote => match wire::read(payload) {
                Ok(request) => wire::reply(Box::pin(self.pre_vote(request)).await.as_ref()),
                Err(_) => wire::reply(None::<&()>),
            },
            Kind::Confirm => match wire::read(payload) {
                Ok(vote) => wire::reply(Some(&self.follows(vote))),
                Err(_) => wire::reply(None::<&()>),
            },
            Kind::Append | Kind::Commit => {
                let hurries = || self.0.machine.hurries();
                let is_long = payload.len() > LONG_APPEND_BYTES;
                // No write waits for a learner, so it must not delay the shards that this core leads.
                let pace = (is_long && !self.votes()).then(|| Pace::new(&hurries));
                let reply = match wire::read(payload) {
                    Ok(request) => wire::append_reply(self.append(request, is_long).await.as_ref()),
                    Err(_) => wire::reply(None::<&()>),
                };
                if let Some(mut pace) = pace {
                    Box::pin(pace.rest()).await;
                }
                reply
            }
            Kind::Transfer => match wire::read(payload) {
                Ok(request) => {
                    self.0.contact.transfer_began(CoreInstant::now());
                    wire::reply(Box::pin(raft.handle_transfer_leader(request)).await.ok().as_ref())
                }
                Err(_) => wire::reply(None::<&()>),
            },
            Kind::Snapshot => match wire::read(payload) {
                Ok(chunks) => {
                    self.0.machine.note_transfer();
                    wire::reply(Box::pin(self.receive_snapshot(chunks)).await.as_ref())
                }
                Err(_) => wire::reply(None::<&()>),
            },
            Kind::ReadIndex => wire::reply(Some(&Box::pin(self.read_index()).await)),
            _ => wire::reply(None::<&()>),
        }
    }

    /// Answers a leader's `ReadIndex` confirmation, at once.
    pub(crate) fn confirm_to(&self, mut payload: Bytes) -> Bytes {
        match (wire::addressee(&mut payload), wire::read(payload)) {
            (Ok(to), Ok(vote)) if to == self.0.config.id => wire::reply(Some(&self.follows(vote))),
            _ => wire::reply(None::<&()>),
        }
    }

    /// Appends a leader's entries, unless they have a gap or contradict what this replica has committed.
    async fn append(&self, mut request: AppendEntriesRequest<Types>, is_long: bool) -> Option<AppendReply> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        // openraft checks this in debug builds only.
        let first = request.prev_log_id.map_or(0, |previous| previous.index.wrapping_add(1));
        let is_misplaced = |(log_id, offset): (LogId, u64)| log_id.index != first.wrapping_add(offset);
        if entries.clone().zip(0..).any(is_misplaced) {
            return None;
        }
        if self.is_contradicted(
            request.vote,
            entries.chain(request.prev_log_id).chain(request.leader_commit),
        ) {
            return None;
        }
        self.0.contact.appended_by(request.vote);
        let sent = request.entries.last().map(|entry| entry.log_id.index);
        self.0
            .stall
            .note_message(request.leader_commit.map(|committed| committed.index), sent);
        let pending = &self.0.pending_appends;
        if pending.get() >= MAX_PENDING_APPENDS {
            return None;
        }
        let order = &self.0.append_order;
        let last_index = || self.0.log.last_index();
        let is_early = order.is_early(&request, last_index);
        if is_early && active(Mutant::GapAcknowledged) {
            return Some(AppendReply::Accepted);
        }
        pending.update(|count| count + 1);
        if is_early {
            Box::pin(order.wait(&request, last_index)).await;
        }
        // openraft holds up to 1,024 committed entries in memory until they are applied, whatever their size.
        if is_long
            && !active(Mutant::BacklogUnbounded)
            && let Some(committed) = self.0.log.committed_index()
        {
            // If the replica ends meanwhile, the append fails.
            let _ = self.0.machine.reached(committed).await;
        }
        order.pass(&request, last_index);
        if let Some(last) = request.entries.last().filter(|_| active(Mutant::FollowerAheadOfCommit)) {
            request.leader_commit = Some(last.log_id);
        }
        if self.0.vacancy.is_vacant() && !self.admit_while_vacant(&mut request) {
            pending.update(|count| count - 1);
            return None;
        }
        let response = self.0.raft.append_entries(request).await;
        pending.update(|count| count - 1);
        response.ok().map(AppendReply::from)
    }

    async fn pre_vote(&self, campaign: Campaign) -> Option<VoteResponse<Types>> {
        let request = VoteRequest::new(campaign.vote, campaign.last_log_id);
        match self.refusal_under_lease() {
            Some(refusal) => Some(refusal),
            None => self.0.raft.pre_vote(request).await.ok(),
        }
    }

    /// The answer to a candidate while a lease holds that openraft no longer keeps.
    fn refusal_under_lease(&self) -> Option<VoteResponse<Types>> {
        let vote = self.0.log.vote()?;
        let lease = self.0.config.timing.election_max;
        let holds = self.0.contact.is_lease_restored(vote, CoreInstant::now(), lease);
        holds.then(|| VoteResponse::new(vote, None, false))
    }

    /// Answers a candidate. openraft orders votes by term and candidate, so it may grant two in one term. Clients and hints identify a
    /// leader by its term, so only the first vote of a term is reported as granted.
    async fn vote(&self, campaign: Campaign) -> Option<VoteResponse<Types>> {
        let vote = campaign.vote;
        let is_overridden = |own: &_| campaign.is_transfer && self.0.contact.allows_transfer(*own, vote.leader_id.term);
        let overridden = self.0.log.vote().filter(is_overridden);
        if let Some(refusal) = self.refusal_under_lease().filter(|_| overridden.is_none()) {
            return Some(refusal);
        }
        let request = VoteRequest {
            leadership_transfer_from: overridden,
            ..VoteRequest::new(vote, campaign.last_log_id)
        };
        let mut response = self.0.raft.vote(request).await.ok()?;
        if response.vote_granted && !active(Mutant::ElectionInterrupted) {
            self.0.election.voted(CoreInstant::now(), self.longest_round_trip());
        }
        response.vote_granted &= self.0.log.promised_first(vote) || active(Mutant::VotesTwice);
        if response.vote_granted && !campaign.is_transfer {
            self.0.election.promise.expired().await;
        }
        Some(response)
    }
}
