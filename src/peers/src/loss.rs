//! Counts the packets that are lost on the way to a node, and tells faults from congestion.
//!
//! A full queue drops packets too, but it also delays the others. So a loss is *unexplained* only while the round trip is near its minimum.
//! A short queue drops the end of a burst without any delay, but it leaves the congestion window large.

use std::time::Duration;

use generation_quic::Path;

/// A round trip shows a queue if it exceeds the minimum by this, and by an eighth of the minimum.
const QUEUE_DELAY: Duration = Duration::from_millis(5);

/// Random loss of a few percent keeps the congestion window far below this.
const BURST_BYTES: u64 = 96 << 10;

/// Running counts of the packets that a core has sent to a node directly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketCounts {
    /// Packets sent.
    pub sent: u64,
    /// Packets lost.
    pub lost: u64,
    /// Packets lost without a sign of congestion.
    pub unexplained: u64,
}

impl PacketCounts {
    /// Adds the packets of a connection between two measurements.
    pub(crate) fn add(&mut self, before: &Path, path: &Path) {
        let lost = path.lost_packets.saturating_sub(before.lost_packets);
        self.sent += path.sent_packets.saturating_sub(before.sent_packets);
        self.lost += lost;
        if lost > 0
            && path.congestion_window_bytes < BURST_BYTES
            && path.rtt <= path.min_rtt + path.min_rtt / 8 + QUEUE_DELAY
        {
            self.unexplained += lost;
        }
    }
}
