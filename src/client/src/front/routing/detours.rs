//! Requests for a leader that this client cannot reach, although other nodes may: one of those forwards them.
//!
//! # Invariants
//! - A leader is bypassed only once it has been unresponsive for longer than its peers take to notice a failure. So they do not forward
//!   a write to a dead leader, which would leave it in doubt.
//! - Only a request that was not sent changes its way. One that is in doubt stays so.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, select};
use generation_proto::{Opcode, OpcodeKind};
use tokio::time::sleep;

use crate::core::metrics::DetourMetrics;
use crate::core::routing::{Routes, Target};
use crate::front::connections::manager::Key;
use crate::front::state::Inner;

/// How long a node must have been unresponsive to be bypassed. It is less than the timeout of an attempt that can be repeated.
pub(crate) const BYPASS_AFTER: Duration = Duration::from_millis(750);

/// Round trips that are added to that for a handshake and its `Hello`.
const CONNECT_ROUND_TRIPS: u32 = 4;

/// The shortest time that a request waits before it bypasses a node.
const LEAST_WAIT: Duration = Duration::from_millis(10);

/// Whether a node can forward an operation.
pub(crate) const fn is_forwardable(opcode: Opcode) -> bool {
    !matches!(opcode.kind(), OpcodeKind::Node | OpcodeKind::Admin)
}

impl Inner {
    /// Whether requests go around a node.
    pub(crate) fn is_bypassed(&self, node: u64) -> bool {
        self.health.of(node).is_down_for(BYPASS_AFTER)
    }

    /// A node that can forward a shard's requests. A connected one is preferred, because the others may be out of reach too.
    pub(crate) fn detour(&self, routes: &Routes, shard: u16, attempt: u32) -> Option<Target> {
        let connected = self.connections.open_keys();
        let is_connected = |node| connected.iter().any(|key| key.node == Some(node));
        let is_usable = |node| !self.health.of(node).is_down();
        // A connected node that keeps failing the request may be cut off itself.
        let near = routes.detour(shard, attempt, |node| {
            attempt % 4 != 3 && is_connected(node) && is_usable(node)
        });
        near.or_else(|| routes.detour(shard, attempt, is_usable))
    }

    pub(crate) fn detours(&self) -> DetourMetrics {
        let routes = self.read_routes();
        let nodes = || routes.map().nodes.iter().map(|node| node.id);
        DetourMetrics {
            forwarded: self.counters.forwarded.load(Ordering::Relaxed),
            bypassed: nodes().filter(|node| self.is_bypassed(*node)).collect(),
            through_seeds: nodes()
                .filter_map(|node| Some((node, self.connections.seed_routes.of(node)?)))
                .collect(),
            over_tcp: self.connections.tunneled(),
            tunnels_opened: self.connections.tunnels_opened.load(Ordering::Relaxed),
        }
    }

    /// Whether `target` is to forward a shard's requests.
    pub(crate) fn is_detour(&self, routes: &Routes, shard: u16, target: Target) -> bool {
        let leader = routes.leader(shard);
        leader.is_some_and(|leader| leader.node != target.node && self.is_bypassed(leader.node))
    }

    /// Awaits a connection to a node, or the end of its silence. `None`: that took too long, and the node is bypassed from here on.
    pub(crate) async fn unless_bypassed<T>(
        &self,
        target: Target,
        may_bypass: bool,
        waiting: impl Future<Output = T>,
    ) -> Option<T> {
        let health = self.health.of(target.node);
        let has_others = self.read_routes().map().nodes.len() > 1;
        // A node that is bypassed already was chosen for lack of another.
        if !may_bypass || !has_others || self.is_bypassed(target.node) {
            return Some(waiting.await);
        }
        let rtt = self.connections.open_connections().iter().map(|open| open.rtt()).max();
        let timeout = BYPASS_AFTER + rtt.unwrap_or_default() * CONNECT_ROUND_TRIPS;
        // The handshake may have outlasted earlier requests with shorter timeouts. After a pause of this process it gets a moment to end.
        let left = timeout
            .saturating_sub(self.connections.connecting_for(Key::of(target)))
            .max(LEAST_WAIT);
        let mut waiting = pin!(waiting);
        match select(waiting.as_mut(), pin!(sleep(left))).await {
            Either::Left((done, _)) => return Some(done),
            // Its other cores answer, so the way to it works.
            Either::Right(_) if health.has_answered_within(BYPASS_AFTER) => {}
            Either::Right(_) => {
                health.trip(target.addr, timeout, self.random());
                return None;
            }
        }
        Some(waiting.await)
    }
}
