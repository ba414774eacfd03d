//! The reservations of this node's stop, on core 0. They change nothing but the counter `node.stop_reserved_ms`, by which checks of other
//! stops count this node as stopped. They are held in memory, so the stop itself ends them.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::BytesMut;
use generation_env::types::stats;
use generation_placement::cluster::stops::Request;

/// The most reservations at a time.
const MAX_HOLDERS: usize = 64;

/// Why a request is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::service) enum Refusal {
    #[error("a stop is reserved at the node itself, for at most 24 hours: use `generation cluster can-stop --reserve`")]
    Invalid,
    #[error("this node's stop has {MAX_HOLDERS} reservations: end them with `generation cluster can-stop --release`")]
    TooMany,
}

/// See the module.
pub(in crate::service) struct StopReservations {
    node: u64,
    /// The end of each holder's reservation.
    ends: BTreeMap<u64, Instant>,
}

impl StopReservations {
    pub(super) const fn new(node: u64) -> Self {
        Self {
            node,
            ends: BTreeMap::new(),
        }
    }

    /// Executes a request for the stop of `node`.
    pub(in crate::service) fn change(&mut self, node: u64, value: &str, now: Instant) -> Result<(), Refusal> {
        match Request::parse(value)
            .filter(|_| node == self.node)
            .ok_or(Refusal::Invalid)?
        {
            Request::Release => self.ends.clear(),
            Request::Reserve { holder, duration } => {
                self.ends.retain(|other, end| *other != holder && *end > now);
                if self.ends.len() >= MAX_HOLDERS {
                    return Err(Refusal::TooMany);
                }
                self.ends.insert(holder, now + duration);
            }
        }
        Ok(())
    }

    pub(in crate::service) fn encode_stats(&self, now: Instant, out: &mut BytesMut) {
        if let left_ms @ 1.. = self.left_ms(now) {
            stats::encode_of_node("stop_reserved_ms", left_ms, out);
        }
    }

    fn left_ms(&self, now: Instant) -> u64 {
        let last = self.ends.values().max();
        last.map_or(0, |end| end.saturating_duration_since(now).as_millis() as u64)
    }
}
