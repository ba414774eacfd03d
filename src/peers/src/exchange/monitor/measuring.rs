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
use crate::exchange::connector::Connector;
use crate::exchange::nodes::Distance;

/// How long a round trip must stay too long before it is logged: a burst of traffic lengthens it for a moment.
const TOO_DISTANT_FOR: Duration = Duration::from_secs(10);

impl Monitor {
    /// Reads every connection's path. Stream data counts as a sign of life even while a lost packet keeps it from being read.
    pub(in crate::exchange) fn measure(&mut self, connector: &mut Connector, now_ms: u64, driver: &mut Driver) {
        connector.timers.measured(connector.now);
        let mut active_links = Vec::new();
        for connection in connector.connections.values_mut() {
            let Some(path) = driver.path(connection.key) else {
                continue;
            };
            if connection.greeted && path.stream_frames > connection.counted.stream_frames {
                active_links.push((connection.node, connection.is_relayed));
                (connection.last_received_at, connection.pinged_at) = (connector.now, None);
            }
            // The node may have been down when the first packets were sent.
            if !connection.is_relayed && connection.counted.sent_packets > 0 {
                connector.nodes[connection.node].packets.add(&connection.counted, &path);
            }
            (connection.path, connection.counted) = (path, path);
        }
        self.check_unmonitored(connector, now_ms, driver);
        let Some(detector) = self.detector() else {
            return;
        };
        for (node, is_relayed) in active_links {
            if !(is_relayed && connector.is_monitored_directly(node)) {
                detector.note_partial_message(node);
            }
        }
        for node in 0..connector.nodes.len() {
            if connector.nodes[node].is_near() && connector.nodes[node].is_alive() {
                self.judge_distance(connector, node);
            }
        }
    }

    /// Passes a node's round trip on to the detector, and logs one that stays too long for the heartbeat interval.
    fn judge_distance(&mut self, connector: &mut Connector, index: usize) {
        let rtt = connector.rtt(index);
        if rtt.is_zero() {
            return;
        }
        if let Some(detector) = self.detector() {
            detector.set_rtt(index, rtt);
        }
        let (Some(timing), node) = (connector.local.timing, &mut connector.nodes[index]) else {
            return;
        };
        node.distance = match node.distance {
            _ if rtt <= timing.max_round_trip() => Distance::Fine,
            Distance::Fine => Distance::TooLongSince(connector.now),
            Distance::TooLongSince(since) if connector.now >= since + TOO_DISTANT_FOR => {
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
    pub(in crate::exchange) fn check_unmonitored(
        &mut self,
        connector: &mut Connector,
        now_ms: u64,
        driver: &mut Driver,
    ) {
        // A link's calls may all be on a newer connection. Pings would then keep the older one from being closed as unused.
        let has_calls = |connection: &Connection| {
            connection.link.is_some_and(|link| connector.links[link].calls > 0)
                && connector.calls.any_on(connection.key)
        };
        let suspects: Vec<usize> = connector
            .connections
            .iter()
            .filter(|(_, connection)| {
                (connection.is_relayed || !connector.nodes[connection.node].is_near())
                    && connection.greeted
                    && connection.last_received_at + connector.config.limits.suspect_after <= connector.now
                    && (connection.pinged_at.is_some() || has_calls(connection))
            })
            .map(|(index, _)| index)
            .collect();
        for index in suspects {
            let timeout = connector.dial_timeout(index);
            let connection = &mut connector.connections[index];
            let key = connection.key;
            let is_first = connection.pinged_at.is_none();
            let deadline = *connection.pinged_at.get_or_insert(connector.now) + timeout;
            if deadline <= connector.now {
                connector.close(driver, key, close_code::TIMEOUT, "no answer to a ping");
                continue;
            }
            if is_first {
                connector.send_ping(key, control::PING, self.clock_sync.ping(connector.now, now_ms));
            }
            connector.timers.tick_by(deadline);
        }
    }
}
