//! The failure detector, with its inputs from gossip and port probes and its output to the other cores.
//!
//! Only core 0 has a detector. The other cores adopt what it publishes.

mod liveness;
mod measuring;
mod rest;

use std::net::SocketAddr;
use std::time::Instant;

use generation_env::CoreId;
use generation_env::types::mesh::PeerLiveness;
use generation_env::types::peers::PeerLimits;

pub use self::rest::REST_INTERVAL;
use self::rest::Rest;
use super::clock_sync::ClockSync;
use crate::detector::Detector;

/// See the module.
pub(crate) struct Monitor {
    detector: Option<Detector>,
    rest: Rest,
    clock_sync: ClockSync,
    /// Whether nodes that are not monitored are alive according to gossip, by index.
    gossip: Vec<(usize, bool)>,
    /// Silent nodes whose ports are to be probed.
    probes: Vec<(u64, SocketAddr)>,
    /// Nodes whose ports were found closed.
    closed_ports: Vec<u64>,
    /// Silent nodes that another node finds silent too.
    confirmed_down: Vec<u64>,
    /// Changes for the other cores.
    updates: Vec<PeerLiveness>,
}

impl Monitor {
    pub(super) fn new(core: CoreId, limits: &PeerLimits, now: Instant) -> Self {
        Self {
            detector: (core == 0).then(|| Detector::new(now, limits.ping_interval, limits.suspect_after)),
            rest: Rest::default(),
            clock_sync: ClockSync::new(now),
            gossip: Vec::new(),
            probes: Vec::new(),
            closed_ports: Vec::new(),
            confirmed_down: Vec::new(),
            updates: Vec::new(),
        }
    }

    pub(crate) const fn has_detector(&self) -> bool {
        self.detector.is_some()
    }

    pub(super) const fn detector(&mut self) -> Option<&mut Detector> {
        self.detector.as_mut()
    }

    /// When the detector's next step is due.
    pub(super) fn next_step(&self) -> Option<Instant> {
        self.detector.as_ref().map(Detector::next)
    }

    /// Whether this core has a detector, and that does not rest.
    pub(crate) const fn is_alert(&self) -> bool {
        self.has_detector() && !self.rest.is_resting()
    }

    /// When a node becomes overdue, while the detector rests.
    #[inline]
    pub(super) fn next_overdue(&self) -> Option<Instant> {
        self.rest.next_deadline()
    }

    pub(super) fn push_gossip(&mut self, index: usize, alive: bool) {
        self.gossip.push((index, alive));
    }

    pub(super) const fn has_gossip(&self) -> bool {
        !self.gossip.is_empty()
    }

    /// Whether gossip, a probe or another node has reported something.
    pub(super) const fn has_reports(&self) -> bool {
        self.has_gossip() || !self.closed_ports.is_empty() || !self.confirmed_down.is_empty()
    }

    pub(super) fn take_gossip(&mut self) -> Vec<(usize, bool)> {
        std::mem::take(&mut self.gossip)
    }

    pub(super) fn request_probe(&mut self, node: u64, addr: SocketAddr) {
        self.probes.push((node, addr));
    }

    pub(crate) fn next_probe(&mut self) -> Option<(u64, SocketAddr)> {
        self.probes.pop()
    }

    pub(crate) fn port_closed(&mut self, node: u64) {
        self.closed_ports.push(node);
    }

    pub(super) fn next_closed_port(&mut self) -> Option<u64> {
        self.closed_ports.pop()
    }

    pub(crate) fn confirm_down(&mut self, node: u64) {
        self.confirmed_down.push(node);
    }

    pub(super) fn next_confirmed_down(&mut self) -> Option<u64> {
        self.confirmed_down.pop()
    }

    /// Queues a node's state for the other cores, if this is core 0.
    pub(super) fn publish(&mut self, liveness: PeerLiveness) {
        if self.has_detector() {
            self.updates.push(liveness);
        }
    }

    /// Passes the queued states to `notify`. Returns whether there were any.
    pub(super) fn drain_updates(&mut self, notify: impl FnMut(PeerLiveness)) -> bool {
        let has_updates = !self.updates.is_empty();
        if has_updates {
            self.updates.drain(..).for_each(notify);
        }
        has_updates
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    #[test]
    fn only_core_0_publishes_and_in_order() {
        for (core, expected) in [(0, &[3, 2][..]), (1, &[])] {
            let mut monitor = Monitor::new(core, &PeerLimits::default(), test_origin());
            for node in [3, 2] {
                monitor.publish(PeerLiveness {
                    node,
                    alive: true,
                    has_exited: false,
                    is_relayed: false,
                    incarnation: 1,
                    answers_at: None,
                });
            }
            let mut nodes = Vec::new();
            assert_eq!(monitor.drain_updates(|update| nodes.push(update.node)), core == 0);
            assert_eq!(nodes, expected);
            assert!(!monitor.drain_updates(drop));
        }
    }
}
