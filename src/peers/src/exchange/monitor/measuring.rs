//! Measures the paths to other nodes, and closes connections that have failed where the failure detector cannot see it.
//!
//! Those are the connections to nodes that only gossip reports on, which stay alive while anybody reaches them, and relayed ones, each of
//! which has a route of its own. Such a connection is pinged once it is silent with calls in flight, and closed if it stays silent for as
//! long as a dial may take.

use std::time::Duration;

use generation_env::types::config::Timing;
use generation_proto::close_code;
use generation_proto::peer::control;
use generation_quic::Driver;

use super::Monitor;
use crate::exchange::connections::Connection;
use crate::exchange::nodes::Distance;
use crate::exchange::pool::Pool;

/// How long a round trip must stay too long before it is logged: a burst of traffic lengthens it for a moment.
const TOO_DISTANT_FOR: Duration = Duration::from_secs(10);

impl Monitor {
    /// Reads every connection's path. Stream data counts as a sign of life even while a lost packet keeps it from being read.
    pub(in crate::exchange) fn measure(&mut self, pool: &mut Pool, now_ms: u64, driver: &mut Driver) {
        pool.timers.measured(pool.now);
        let mut active_links = Vec::new();
        for connection in pool.connections.values_mut() {
            let Some(path) = driver.path(connection.key) else {
                continue;
            };
            if connection.greeted && path.stream_frames > connection.counted.stream_frames {
                active_links.push((connection.node, connection.is_relayed));
                (connection.last_received_at, connection.pinged_at) = (pool.now, None);
            }
            // The node may have been down when the first packets were sent.
            if !connection.is_relayed && connection.counted.sent_packets > 0 {
                pool.nodes[connection.node].packets.add(&connection.counted, &path);
            }
            (connection.path, connection.counted) = (path, path);
        }
        self.check_unmonitored(pool, now_ms, driver);
        let Some(detector) = self.detector() else {
            return;
        };
        for (node, is_relayed) in active_links {
            if !(is_relayed && pool.is_monitored_directly(node)) {
                detector.note_partial_message(node);
            }
        }
        for node in 0..pool.nodes.len() {
            if pool.nodes[node].is_near() && pool.nodes[node].is_alive() {
                self.judge_distance(pool, node);
            }
        }
    }

    /// Passes a node's round trip on to the detector, and logs one that stays too long for the heartbeat interval.
    fn judge_distance(&mut self, pool: &mut Pool, index: usize) {
        let rtt = pool.rtt(index);
        if rtt.is_zero() {
            return;
        }
        if let Some(detector) = self.detector() {
            detector.set_rtt(index, rtt);
        }
        let (Some(timing), node) = (pool.local.timing, &mut pool.nodes[index]) else {
            return;
        };
        node.distance = match node.distance {
            _ if rtt <= timing.max_round_trip() => Distance::Fine,
            Distance::Fine => Distance::TooLongSince(pool.now),
            Distance::TooLongSince(since) if pool.now >= since + TOO_DISTANT_FOR => {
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

    /// Call it after the connections were measured.
    pub(in crate::exchange) fn check_unmonitored(&mut self, pool: &mut Pool, now_ms: u64, driver: &mut Driver) {
        // A link's calls may all be on a newer connection. Pings would then keep the older one from being closed as unused.
        let has_calls = |connection: &Connection| {
            connection.link.is_some_and(|link| pool.links[link].calls > 0) && pool.calls.any_on(connection.key)
        };
        let suspects: Vec<usize> = pool
            .connections
            .iter()
            .filter(|(_, connection)| {
                (connection.is_relayed || !pool.nodes[connection.node].is_near())
                    && connection.greeted
                    && connection.last_received_at + pool.config.limits.suspect_after <= pool.now
                    && (connection.pinged_at.is_some() || has_calls(connection))
            })
            .map(|(index, _)| index)
            .collect();
        for index in suspects {
            let timeout = pool.dial_timeout(index);
            let connection = &mut pool.connections[index];
            let (key, is_first) = (connection.key, connection.pinged_at.is_none());
            let deadline = *connection.pinged_at.get_or_insert(pool.now) + timeout;
            if deadline <= pool.now {
                pool.close(driver, key, close_code::TIMEOUT, "no answer to a ping");
                continue;
            }
            if is_first {
                pool.send_ping(key, control::PING, self.clock_sync.ping(pool.now, now_ms));
            }
            pool.timers.tick_by(deadline);
        }
    }
}
