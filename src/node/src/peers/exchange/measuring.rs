//! Measurements of the paths to other nodes, the timeouts that follow from them, and counters.

use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_proto::reply::Stat;
use generation_quic::Driver;

use super::nodes::Distance;
use super::{Exchange, clock_sync};
use crate::env::CoreId;
use crate::peers::lane::{BULK, PROMPT};
use crate::peers::{LinkState, PeerId, PeerStats, bulk};
use crate::types::config::Timing;

/// Round trips that a handshake and the hellos may take: two or three, and one retransmission.
const DIAL_ROUND_TRIPS: u32 = 6;

/// The dial timeout grows to at most this multiple of the configured one.
const MAX_DIAL_FACTOR: u32 = 5;

/// How long a round trip must stay too long before it is logged: a burst of traffic lengthens it for a moment.
const TOO_DISTANT_FOR: Duration = Duration::from_secs(10);

impl Exchange {
    /// See [`crate::peers::Peers::link_state`].
    pub(in crate::peers) fn link_state(&self, to: PeerId, shard: u16) -> Option<LinkState> {
        let key = self.preferred(self.nodes.link_of(to).ok()?)?;
        let connection = &self.connections[self.connections.index_of(key)?];
        let output = &connection.lanes[BULK].as_ref()?.output;
        Some(LinkState {
            min_rtt: connection.path.min_rtt,
            window_bytes: bulk::window(connection.path.congestion_window_bytes),
            queued_bytes: connection.waiting(BULK) as u64,
            progress: connection.backlog.progress(shard, output),
        })
    }

    pub(in crate::peers) fn clock_offset_ms(&self, node: u64) -> Option<i64> {
        self.nodes.get(node)?.clock_offset.map(|(offset_ms, _)| offset_ms)
    }

    /// The live nodes with a recent estimate of how far their clocks are ahead of this one, in milliseconds.
    pub(in crate::peers) fn clock_offsets(&self, now: Instant) -> Vec<(u64, i64)> {
        let fresh = self.nodes.iter().filter(|node| node.is_alive()).filter_map(|node| {
            let (offset_ms, at) = node.clock_offset?;
            (now.saturating_duration_since(at) < clock_sync::MAX_AGE).then_some((node.id, offset_ms))
        });
        fresh.collect()
    }

    pub(in crate::peers) fn stats(&self, node: u64) -> Option<PeerStats> {
        let index = self.nodes.index_of(node)?;
        let mut stats = self.nodes[index].stats;
        for link in self.nodes.links_of(index).map(|link| &self.links[link]) {
            stats.calls_in_flight += link.calls as u64;
            stats.queued_bytes += link.pending_bytes.iter().sum::<usize>() as u64;
        }
        for (_, connection) in self.connections.iter().filter(|(_, other)| other.node == index) {
            stats.connections += u64::from(connection.greeted);
            stats.connecting += u64::from(!connection.greeted);
            stats.queued_bytes += (connection.waiting(PROMPT) + connection.waiting(BULK)) as u64;
        }
        stats.relay_node = self
            .nodes
            .links_of(index)
            .find_map(|link| self.relay_of(link))
            .unwrap_or(0);
        stats.rtt_us = self.rtt(index).as_micros() as u64;
        stats.rtt_limit_us = self
            .local
            .timing
            .map_or(0, |timing| timing.max_round_trip().as_micros() as u64);
        Some(stats)
    }

    pub(in crate::peers) fn encode_stats(&self, core: CoreId, out: &mut BytesMut) {
        for node in self.nodes.iter().filter(|node| !node.is_removed()) {
            let stats = self.stats(node.id).expect("invariant: the node is listed");
            for (name, value) in PeerStats::NAMES.iter().zip(stats.values()) {
                Stat {
                    name: &format!("core.{core}.peer.{}.{name}", node.id),
                    value,
                }
                .encode(out);
            }
        }
    }

    /// The longest smoothed round trip of this core's connections to a node; zero without one.
    pub(super) fn rtt(&self, node: usize) -> Duration {
        let links = self
            .nodes
            .links_of(node)
            .filter_map(|link| self.connections.index_of(self.preferred(link)?));
        let rtts = links.map(|index| self.connections[index].path.rtt);
        rtts.max().unwrap_or_default()
    }

    /// By when a connection must have been greeted.
    pub(super) fn hello_deadline(&self, index: usize) -> Instant {
        self.connections[index].began + self.dial_timeout(index)
    }

    /// The dial timeout on a connection's path.
    pub(super) fn dial_timeout(&self, index: usize) -> Duration {
        let least = self.config.limits.dial_timeout;
        (self.connections[index].path.rtt * DIAL_ROUND_TRIPS).clamp(least, least * MAX_DIAL_FACTOR)
    }

    /// Reads every connection's path. Stream data counts as a sign of life even while a lost packet keeps it from being read.
    pub(super) fn measure(&mut self, now_ms: u64, driver: &mut Driver) {
        self.timers.measured(self.now);
        let mut heard = Vec::new();
        for connection in self.connections.values_mut() {
            let Some(path) = driver.path(connection.key) else {
                continue;
            };
            if connection.greeted && path.stream_frames > connection.stream_frames {
                heard.push(connection.node);
                (connection.heard_at, connection.pinged_at) = (self.now, None);
            }
            (connection.path, connection.stream_frames) = (path, path.stream_frames);
        }
        self.check_unmonitored(now_ms, driver);
        let Some(detector) = self.monitor.detector() else {
            return;
        };
        for node in heard {
            detector.still_heard(node);
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_near() && self.nodes[node].is_alive() {
                self.judge_distance(node);
            }
        }
    }

    /// Passes a node's round trip on to the detector, and logs one that stays too long for the heartbeat interval.
    fn judge_distance(&mut self, index: usize) {
        let rtt = self.rtt(index);
        if rtt.is_zero() {
            return;
        }
        if let Some(detector) = self.monitor.detector() {
            detector.set_rtt(index, rtt);
        }
        let (Some(timing), node) = (self.local.timing, &mut self.nodes[index]) else {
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
