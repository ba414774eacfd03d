//! Congestion control: CUBIC, with two limits on how its window grows.
//!
//! Flow control keeps an ordinary connection's flight small. A [wide](crate::Driver::connect_wide) one may have tens of megabytes in flight,
//! where unrestrained slow start does harm:
//! - **In a short queue** its last doubling loses thousands of packets, and quinn-proto closes a connection whose stream has more than
//!   1,024 gaps. So the window grows by at most [`MAX_GROWTH_PACKETS`] per round trip (limited slow start, RFC 3742).
//! - **In a long queue** nothing is lost until the queue holds seconds of data, and heartbeats wait in it too. So a window above
//!   [`FREE_WINDOW_BYTES`] does not grow while the round trip exceeds its recent minimum by [`MAX_QUEUE_DELAY`].
//!
//! Nor does it grow while short packets leave most of it unused.
//!
//! The reaction to loss is CUBIC's own, but the window always holds enough packets for the receiver to acknowledge them at once. Packets
//! that were sent before the first answer do not count: the peer may have been down, and their loss would end slow start for good.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};

/// Packets that the other side may leave unacknowledged (`ACK_FREQUENCY`). Its next message acknowledges them anyway, and a packet with
/// nothing but an acknowledgement costs a send and a wake-up.
pub(crate) const UNACKNOWLEDGED_PACKETS: u32 = 3;

/// A send below this size, half of the smallest packet limit, shows that the connection had no more to send.
pub(crate) const SHORT_PACKET_BYTES: usize = 600;

/// The least window, in packets. With fewer a sender would wait for the receiver's timer in every round trip.
const MIN_WINDOW_PACKETS: u64 = UNACKNOWLEDGED_PACKETS as u64 + 2;

/// Most packets by which the window grows in one round trip.
const MAX_GROWTH_PACKETS: u64 = 512;

/// Up to this size the window grows whatever the delay, so that traffic of others which fills the queue cannot starve the connection.
const FREE_WINDOW_BYTES: u64 = 256 << 10;

/// Queueing delay at which the window stops growing.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(50);

/// The minimum round trip is that of the last one or two such periods, so that a longer route does not count as a queue for ever.
const BASE_PERIOD: Duration = Duration::from_mins(1);

/// What a driver and the controller of the connection that it is calling tell each other. quinn-proto gives no access to a controller.
/// Only the driver's thread uses it.
#[derive(Debug, Default)]
pub(crate) struct FlightSignals {
    is_flight_empty: AtomicBool,
    is_probing: AtomicBool,
}

impl FlightSignals {
    /// Runs `receive`. Returns whether it processed an acknowledgement that left nothing in flight.
    #[inline]
    pub(crate) fn empties_flight(&self, receive: impl FnOnce()) -> bool {
        self.is_flight_empty.store(false, Relaxed);
        receive();
        self.is_flight_empty.load(Relaxed)
    }

    /// Runs `send` with room for one more packet, however full the congestion window is.
    pub(crate) fn probe<T>(&self, send: impl FnOnce() -> T) -> T {
        self.is_probing.store(true, Relaxed);
        let result = send();
        self.is_probing.store(false, Relaxed);
        result
    }
}

/// Makes [`LimitedCubic`] controllers.
#[derive(Debug, Default)]
pub(crate) struct LimitedCubicFactory {
    pub(crate) cubic: Arc<CubicConfig>,
    pub(crate) signals: Arc<FlightSignals>,
}

impl ControllerFactory for LimitedCubicFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(LimitedCubic {
            cubic: Cubic::new(Arc::clone(&self.cubic), now, current_mtu),
            signals: Arc::clone(&self.signals),
            mtu: current_mtu,
            answered_at: None,
            was_short: false,
            in_flight_bytes: 0,
            minimums: [Duration::MAX; 2],
            period_end: now + BASE_PERIOD,
        })
    }
}

#[derive(Debug, Clone)]
struct LimitedCubic {
    cubic: Cubic,
    signals: Arc<FlightSignals>,
    mtu: u16,
    /// When the first acknowledgement came.
    answered_at: Option<Instant>,
    /// The last send was short. quinn-proto finds that out only by a poll in vain, which the driver may skip.
    was_short: bool,
    in_flight_bytes: u64,
    /// Shortest smoothed round trip of the current period, and of the one before.
    minimums: [Duration; 2],
    period_end: Instant,
}

impl LimitedCubic {
    /// By how much `rtt` exceeds the recent minimum.
    fn queue_delay(&mut self, now: Instant, rtt: Duration) -> Duration {
        if now >= self.period_end {
            self.minimums = [Duration::MAX, self.minimums[0]];
            self.period_end = now + BASE_PERIOD;
        }
        self.minimums[0] = self.minimums[0].min(rtt);
        rtt.saturating_sub(self.minimums[0].min(self.minimums[1]))
    }
}

impl Controller for LimitedCubic {
    fn on_sent(&mut self, _now: Instant, bytes: u64, _last_packet_number: u64) {
        self.was_short = bytes < SHORT_PACKET_BYTES as u64;
        self.in_flight_bytes += bytes;
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _app_limited: bool, _largest_acked: Option<u64>) {
        self.answered_at.get_or_insert(now);
        self.in_flight_bytes = in_flight;
        self.signals.is_flight_empty.store(in_flight == 0, Relaxed);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // The first acknowledgement is reported before its sample has replaced the assumed initial round trip.
        let sample = rtt.get().max(now.saturating_duration_since(sent));
        let is_queueing = self.queue_delay(now, sample) > MAX_QUEUE_DELAY;
        let window = self.cubic.window();
        if is_queueing && window >= FREE_WINDOW_BYTES {
            return;
        }
        // Slow start adds what is acknowledged, which is one window per round trip.
        let growth = MAX_GROWTH_PACKETS * u64::from(self.mtu);
        let counted = bytes * growth / window.max(growth);
        let is_unused = self.was_short && 2 * self.in_flight_bytes < window;
        self.cubic.on_ack(now, sent, counted, app_limited || is_unused, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent_congestion: bool, lost_bytes: u64) {
        if self.answered_at.is_some_and(|answered| answered <= sent) {
            self.cubic
                .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let mtu = u64::from(self.mtu);
        let window = self.cubic.window().max(MIN_WINDOW_PACKETS * mtu);
        if self.signals.is_probing.load(Relaxed) {
            return window.max(self.in_flight_bytes + mtu + 1);
        }
        window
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
    #[allow(clippy::disallowed_methods, reason = "a test's clock has to begin somewhere")]
    fn only_a_loss_after_the_first_answer_shrinks_the_window() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut controller = Arc::new(LimitedCubicFactory::default()).build(start, 1_200);
        let initial = controller.window();
        controller.on_end_acks(at(2), 0, false, Some(1));
        controller.on_congestion_event(at(2), at(1), false, 1_200);
        assert_eq!(controller.window(), initial);
        controller.on_congestion_event(at(4), at(3), false, 1_200);
        assert!(controller.window() < initial);
    }
}
