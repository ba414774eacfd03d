//! Lets a follower of a cache's shard free its outdated entries before its leader's arrive, because it may have no room for both. The
//! follower is *vacant* from then until a snapshot is installed.
//!
//! # Invariants
//! - Only a follower that lacks a committed entry becomes vacant, and it accepts no entry meanwhile. So it is never elected.
//! - A vacant follower learns of no commit, so it applies nothing. It keeps its log and its vote.
//! - If a leader goes on by the log instead of a snapshot, the replica is discarded, and its node joins again.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use openraft_rt::Instant as _;

use super::Replica;
use super::snapshots::Destination;
use crate::integrity::Health;
use crate::machine::Arrival;
use crate::runtime::CoreInstant;
use crate::snapshot::{Expected, split_chunk};
use crate::types::{Types, Vote};
use crate::wire::Chunks;

/// The time after the last chunks from which an append is no longer taken for one that they have overtaken.
const OVERTAKEN_FOR: Duration = Duration::from_secs(2);

/// The time without a chunk after which a partly loaded state is freed.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// While the follower is vacant: when it last got chunks.
#[derive(Debug, Default)]
pub(super) struct Vacancy(Cell<Option<CoreInstant>>);

impl Vacancy {
    #[inline]
    pub(super) fn is_vacant(&self) -> bool {
        self.0.get().is_some()
    }
}

impl Replica {
    /// Loads chunks of the leader's state. Those that do not come next are passed over.
    pub(super) async fn load_chunks(&self, arrival: &mut Arrival, chunks: &Chunks) -> io::Result<()> {
        self.0.vacancy.0.update(|at| at.map(|_| CoreInstant::now()));
        let mut rest = &chunks.bytes[..];
        if arrival.expected() != Expected::Offset(chunks.offset) {
            return Ok(());
        }
        while !rest.is_empty() {
            arrival.take(split_chunk(&mut rest)?).await?;
        }
        if let Some(index) = arrival.needs_vacancy().filter(|_| !self.0.vacancy.is_vacant()) {
            self.vacate(index, chunks.vote).await;
        }
        Ok(())
    }

    /// Frees the entries, if this replica lacks the committed entry at `index` and knows no later leader than `sender`.
    async fn vacate(&self, index: u64, sender: Vote) {
        let may_vacate = || self.0.log.last_index() < index && self.0.log.vote().is_none_or(|own| own <= sender);
        if !may_vacate() {
            return;
        }
        let machine = self.machine();
        self.0.vacancy.0.set(Some(CoreInstant::now()));
        // openraft answers after the appends that it has been given, and applies what those have committed.
        let ends = self.0.raft.with_raft_state(|state| {
            let accepted = state.log_ids.last().map(|last| last.index);
            (accepted, state.local_committed().map(|last| last.index))
        });
        let is_settled = match ends.await {
            Ok((accepted, Some(committed))) => accepted < Some(index) && machine.reached(committed).await.is_ok(),
            Ok((_, None)) | Err(_) => false,
        };
        if is_settled && may_vacate() {
            machine.note_member(self.0.config.id);
            machine.vacate().await;
        } else {
            self.0.vacancy.0.set(None);
        }
    }

    /// Takes the commit out of an append to a vacant follower, and returns whether openraft may answer it.
    #[cold]
    pub(super) fn admit_while_vacant(&self, request: &mut AppendEntriesRequest<Types>) -> bool {
        request.leader_commit = None;
        let has_gap = request
            .prev_log_id
            .is_some_and(|previous| previous.index > self.0.log.last_index());
        if request.entries.is_empty() || has_gap {
            return true;
        }
        let is_current = self.0.log.vote().is_none_or(|own| own <= request.vote);
        let has_no_chunks = self
            .0
            .vacancy
            .0
            .get()
            .is_some_and(|at| at + OVERTAKEN_FOR <= CoreInstant::now());
        if is_current && has_no_chunks && self.0.integrity.set_health(Health::RolledBack) {
            tracing::warn!(
                shard = self.0.config.machine.shard,
                "the transfer that was replacing this replica's entries has ended early: the node joins the shard again"
            );
        }
        false
    }

    /// Frees a state that has arrived and was not installed, and ends the vacancy if one was.
    pub(super) fn end_arrival(&self) {
        self.machine().drop_arrived();
        if !self.machine().is_emptied() {
            self.0.vacancy.0.set(None);
        }
    }

    /// Frees a partly loaded state whose sender has given up. Call it periodically.
    pub(crate) fn review_arrival(&self) {
        self.0.snapshot_receiver.drop_partial(|destination| match destination {
            Destination::Memory(arrival) => arrival.advanced_at() + ABANDONED_AFTER <= CoreInstant::now().get(),
            Destination::File(_) => false,
        });
    }
}
