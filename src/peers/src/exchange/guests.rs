//! Unlisted nodes that are peers of core 0 for a while, so that they can ask to join a cache that admits new nodes.
//!
//! A [stranger](super::strangers) becomes a guest by its hello, which shows that it is configured for this cache. Its certificate has been
//! checked by then, and a node that was removed does not get that far. Its next dial is accepted.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_env::types::peers::PeerNode;

use super::Exchange;

/// The most guests at a time. Further strangers are refused, and dial again.
const MAX_GUESTS: usize = 64;

/// For how long a guest without a connection stays a peer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// When each guest last had a connection, or was admitted.
#[derive(Debug, Default)]
pub(super) struct Guests(BTreeMap<u64, Instant>);

impl Guests {
    pub(super) fn contains(&self, node: u64) -> bool {
        self.0.contains_key(&node)
    }

    /// Returns whether `node` was a guest.
    pub(super) fn remove(&mut self, node: u64) -> bool {
        self.0.remove(&node).is_some()
    }
}

impl Exchange {
    pub(super) fn admit_guest(&mut self, node: &PeerNode) {
        if self.guests.0.len() < MAX_GUESTS && self.connector.nodes.get(node.id).is_none() {
            self.guests.0.insert(node.id, self.connector.now);
            self.add_node(node);
        }
    }

    /// Drops the guests that have left, or were removed from the cluster.
    pub(super) fn review_guests(&mut self, now: Instant) {
        for (node, last_connected_at) in std::mem::take(&mut self.guests.0) {
            let Some(index) = self.connector.nodes.index_of(node) else {
                continue;
            };
            let is_connected = self.stats(node).is_some_and(|stats| stats.connections > 0);
            let at = if is_connected { now } else { last_connected_at };
            if now < at + TIMEOUT && !self.greeter.expulsion.is_gone(node) {
                self.guests.0.insert(node, at);
            } else {
                self.remove_node(index);
            }
        }
    }
}
