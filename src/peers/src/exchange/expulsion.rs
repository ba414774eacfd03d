//! Refusals by other nodes, and whether they mean that this one was removed from the cluster.
//!
//! A node that the records mark as removed is told so by the reason of its refusal. Its peers mostly drop it before it can fetch that record, so
//! this is how it [learns](Expulsion::is_expelled).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};
use generation_proto::close_code;
use generation_quic::CloseReason;

use super::nodes::{Node, NodeTable};

/// For how long refusals are normal: the nodes of a cluster learn of a new member at slightly different times.
pub(super) const JOINING: Duration = Duration::from_secs(5);

/// The reason with which a removed node is refused. That node compares it, so the wording is part of the protocol.
pub(super) fn reason(node: u64) -> String {
    format!("node {node} was removed from the cluster: stop it, or give it a new id and an empty data directory")
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Expulsion {
    own: u64,
    /// When each peer first refused this node.
    refused_at: BTreeMap<u64, Instant>,
    /// The nodes that have been removed from the cluster for good.
    gone: BTreeSet<u64>,
    /// When each peer last refused this node as one of those.
    expelled_at: BTreeMap<u64, Instant>,
}

impl Expulsion {
    pub(super) fn new(own: u64) -> Self {
        Self { own, ..Self::default() }
    }

    /// Sets the nodes that have been removed from the cluster for good.
    pub(crate) fn set_gone(&mut self, nodes: BTreeSet<u64>) {
        self.gone = nodes;
    }

    pub(super) fn is_gone(&self, node: u64) -> bool {
        self.gone.contains(&node) && !active(Mutant::RemovedNodeRejoins)
    }

    /// Whether this node has the record of its removal, or more peers refuse it as removed than accept it. One alone may belong to another
    /// cluster of the same name.
    pub(super) fn is_expelled(&self, nodes: &NodeTable) -> bool {
        if self.is_gone(self.own) {
            return true;
        }
        if self.expelled_at.is_empty() {
            return false;
        }
        let peers = || nodes.iter().filter(|node| node.is_near() && !node.is_removed());
        let refusing = peers().filter(|node| self.expelled_at.contains_key(&node.id));
        let accepting = peers().filter(|node| node.is_alive() && !self.expelled_at.contains_key(&node.id));
        refusing.count() > accepting.count()
    }

    /// Notes if `peer` has closed a connection because this node was removed.
    pub(super) fn note_closed(&mut self, now: Instant, nodes: &NodeTable, peer: u64, closed: &CloseReason) {
        let CloseReason::Application { code, reason: given } = closed else {
            return;
        };
        if *code == u64::from(close_code::UNAUTHORIZED) && *given == reason(self.own) {
            let was_known = self.is_expelled(nodes);
            self.expelled_at.insert(peer, now);
            if !was_known && self.is_expelled(nodes) {
                tracing::warn!("{}", reason(self.own));
            }
        }
    }

    /// Notes that `node` has refused this one, and returns whether it has done so for longer than a join explains.
    pub(super) fn keeps_refusing(&mut self, node: u64, now: Instant) -> bool {
        *self.refused_at.entry(node).or_insert(now) + JOINING <= now
    }

    /// Forgets the old refusals of peers that accept this node again.
    pub(super) fn review(&mut self, now: Instant, nodes: &NodeTable) {
        let is_alive = |peer| nodes.get(peer).is_some_and(Node::is_alive);
        self.expelled_at
            .retain(|peer, at| now < *at + JOINING || !is_alive(*peer));
    }
}
