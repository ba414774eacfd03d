//! Lets a node acknowledge requests with its replies, instead of in packets of their own (`ACK_FREQUENCY`).
//!
//! The congestion window then has a floor. Below it, a sender would wait for the node's timer in every round trip.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn::{AckFrequencyConfig, TransportConfig};
use quinn_proto::RttEstimator;

/// Packets that a node may leave unacknowledged.
const UNACKNOWLEDGED_PACKETS: u32 = 3;

const MIN_WINDOW_PACKETS: u64 = UNACKNOWLEDGED_PACKETS as u64 + 2;

pub(super) fn configure(transport: &mut TransportConfig, congestion: CubicConfig) {
    let mut frequency = AckFrequencyConfig::default();
    frequency.ack_eliciting_threshold(UNACKNOWLEDGED_PACKETS.into());
    transport
        .ack_frequency_config(Some(frequency))
        .congestion_controller_factory(Arc::new(Factory(Arc::new(congestion))));
}

struct Factory(Arc<CubicConfig>);

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(Arc::clone(&self.0), now, mtu);
        Box::new(FlooredCubic { cubic, mtu })
    }
}

#[derive(Clone)]
struct FlooredCubic {
    cubic: Cubic,
    mtu: u16,
}

impl Controller for FlooredCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(MIN_WINDOW_PACKETS * u64::from(self.mtu))
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_after_losses_still_has_enough_packets_for_a_prompt_acknowledgement() {
        let now = tokio::time::Instant::now().into_std();
        let mut controller = Arc::new(Factory(Arc::default())).build(now, 1_200);
        controller.on_congestion_event(now, now, true, 1_200);
        assert_eq!(controller.window(), 6_000);
    }
}
