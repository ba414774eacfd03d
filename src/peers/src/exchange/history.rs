//! Keeps the nodes of two bootstraps of one cache apart.
//!
//! A cache may be bootstrapped anew under the same id, while nodes with its old records still run and become guests. They must get neither a lease nor
//! records from the new one. So each hello names its sender's history, which is 0 until the node has records.
//!
//! # Invariant
//! No connection joins two different histories: such a hello is refused, and a node that gets its history closes all its connections.

use std::time::Instant;

use generation_mutants::mutants::{Mutant, active};
use generation_quic::CloseReason;

use super::Exchange;

/// The reason with which the other history is refused. The refused node compares it, so the wording is part of the protocol.
const REFUSAL: &str =
    "the nodes belong to different bootstraps of this cache: restart the one of the earlier with an empty directory";

/// This node's history.
#[derive(Debug, Default)]
pub(crate) struct History {
    own: u64,
    /// When it last met a node of another one.
    pub(crate) conflict_at: Option<Instant>,
}

impl History {
    pub(super) const fn own(&self) -> u64 {
        self.own
    }

    /// Checks the history in a peer's hello. The error is the reason for closing the connection.
    pub(super) fn check(&mut self, now: Instant, theirs: u64) -> Result<(), String> {
        if self.own == 0 || [0, self.own].contains(&theirs) || active(Mutant::HistoriesMixed) {
            return Ok(());
        }
        self.conflict_at = Some(now);
        Err(REFUSAL.to_owned())
    }

    /// Notes if a peer has closed a connection because of this node's history.
    pub(super) fn note_closed(&mut self, now: Instant, closed: &CloseReason) {
        if matches!(closed, CloseReason::Application { reason, .. } if reason == REFUSAL) {
            self.conflict_at = Some(now);
        }
    }
}

impl Exchange {
    /// Sets the history, unless `history` is 0.
    pub(crate) fn set_history(&mut self, history: u64) {
        if history != 0 && std::mem::replace(&mut self.connector.history.own, history) != history {
            self.connector.nodes.disconnect_all();
        }
    }
}
