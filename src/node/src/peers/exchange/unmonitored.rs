//! Closes connections that have failed where the failure detector cannot see it: those to nodes that only gossip reports on, which stay
//! alive while anybody reaches them, and relayed ones, each of which has a route of its own.
//!
//! Such a connection is pinged once it is silent with calls in flight, and closed if it stays silent for as long as a dial may take.

use generation_proto::close_code;
use generation_proto::peer::control;
use generation_quic::Driver;

use super::Exchange;

impl Exchange {
    /// Call it after the connections were measured.
    pub(super) fn check_unmonitored(&mut self, now_ms: u64, driver: &mut Driver) {
        let suspects: Vec<usize> = self
            .connections
            .iter()
            .filter(|(_, connection)| {
                (connection.is_relayed || !self.nodes[connection.node].is_near())
                    && connection.greeted
                    && connection.heard_at + self.config.limits.suspect_after <= self.now
                    && (connection.pinged_at.is_some()
                        || connection.link.is_some_and(|link| self.links[link].calls > 0))
            })
            .map(|(index, _)| index)
            .collect();
        for index in suspects {
            let timeout = self.dial_timeout(index);
            let connection = &mut self.connections[index];
            let (key, is_first) = (connection.key, connection.pinged_at.is_none());
            let deadline = *connection.pinged_at.get_or_insert(self.now) + timeout;
            if deadline <= self.now {
                self.close(driver, key, close_code::TIMEOUT, "no answer to a ping");
                continue;
            }
            if is_first {
                self.send_ping(key, control::PING, self.clock_sync.ping(self.now, now_ms));
            }
            self.timers.tick_by(deadline);
        }
    }
}
