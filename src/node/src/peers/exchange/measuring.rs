//! What is measured of the paths to other nodes, and the timeouts that follow from it.

use std::time::{Duration, Instant};

use generation_quic::Driver;

use super::Exchange;
use crate::peers::lane::BULK;
use crate::peers::{LinkState, PeerId, bulk};
use crate::types::config::Timing;

/// How often paths are read on a core that has no other reason to.
const INTERVAL: Duration = Duration::from_secs(1);

/// Round trips that a handshake and the hellos may take: two or three, and one retransmission.
const DIAL_ROUND_TRIPS: u32 = 6;

/// The dial timeout grows to at most this multiple of the configured one.
const MAX_DIAL_FACTOR: u32 = 5;

/// How long a round trip must stay too long before it is logged: a burst of traffic lengthens it for a moment.
const TOO_DISTANT_FOR: Duration = Duration::from_secs(10);

/// Whether a node's round trip is too long for the heartbeat interval.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Distance {
    #[default]
    Fine,
    TooLongSince(Instant),
    Logged,
}

impl Exchange {
    /// See [`crate::peers::Peers::link_state`].
    pub(in crate::peers) fn link_state(&self, to: PeerId, shard: u16) -> Option<LinkState> {
        let key = self.preferred(self.link_of(to).ok()?)?;
        let connection = &self.connections[self.place(key)?];
        let output = &connection.lanes[BULK].as_ref()?.output;
        Some(LinkState {
            min_rtt: connection.path.min_rtt,
            window_bytes: bulk::window(connection.path.congestion_window_bytes),
            queued_bytes: connection.waiting(BULK) as u64,
            progress: connection.backlog.progress(shard, output),
        })
    }

    /// The longest smoothed round trip of this core's connections to a node; zero without one.
    pub(super) fn rtt(&self, node: usize) -> Duration {
        let links = self.links_of(node).filter_map(|link| self.place(self.preferred(link)?));
        let rtts = links.map(|place| self.connections[place].path.rtt);
        rtts.max().unwrap_or_default()
    }

    /// By when a connection must have been greeted.
    pub(super) fn hello_deadline(&self, place: usize) -> Instant {
        let (connection, least) = (&self.connections[place], self.config.limits.dial_timeout);
        connection.began + (connection.path.rtt * DIAL_ROUND_TRIPS).clamp(least, least * MAX_DIAL_FACTOR)
    }

    /// Reads every connection's path. Stream data counts as a sign of life even while a lost packet keeps it from being read.
    pub(super) fn measure(&mut self, driver: &mut Driver) {
        self.next_measurement = self.now + INTERVAL;
        let mut heard = Vec::new();
        for (_, connection) in &mut self.connections {
            let Some(path) = driver.path(connection.key) else {
                continue;
            };
            if connection.greeted && path.stream_frames > connection.stream_frames {
                heard.push(connection.node);
            }
            (connection.path, connection.stream_frames) = (path, path.stream_frames);
        }
        let Some(detector) = &mut self.detector else { return };
        for node in heard {
            detector.still_heard(node);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].near && self.nodes[node].alive {
                self.judge_distance(node);
            }
        }
    }

    /// Passes a node's round trip on to the detector, and logs one that stays too long for the heartbeat interval.
    fn judge_distance(&mut self, place: usize) {
        let rtt = self.rtt(place);
        if rtt.is_zero() {
            return;
        }
        if let Some(detector) = &mut self.detector {
            detector.set_rtt(place, rtt);
        }
        let (Some(timing), node) = (self.timing, &mut self.nodes[place]) else {
            return;
        };
        node.distance = match node.distance {
            _ if rtt <= timing.max_round_trip() => Distance::Fine,
            Distance::Fine => Distance::TooLongSince(self.now),
            Distance::TooLongSince(since) if self.now >= since + TOO_DISTANT_FOR => {
                tracing::warn!(
                    node = node.id,
                    rtt_ms = rtt.as_millis(),
                    heartbeat_ms = timing.heartbeat.as_millis(),
                    "the round trip to a peer is too long for the heartbeat interval, so elections and reads may fail: \
                     set `cluster.heartbeat` to at least \"{}ms\" on all nodes",
                    Timing::heartbeat_for(rtt).as_millis()
                );
                Distance::Logged
            }
            unchanged => unchanged,
        };
    }
}
