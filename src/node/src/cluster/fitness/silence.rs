//! Finds peers that have been silent for longer than a healthy one would be, well before the failure detector's fixed timeout.
//!
//! A healthy peer is heard at least every two ping intervals. The silence that is tolerated beyond that is [`MARGIN`] times the worst
//! recent delay: the round trip, a late turn of this core, or a silence of that peer which ended by itself. On a quiet local network that
//! leaves the shortest election timeout. On a long path, or on a machine that stalls, it soon exceeds the detector's timeout, and nothing
//! is found here.
//!
//! Pure: time is an argument.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_peers::Contact;

/// The tolerated silence grows by this multiple of a delay.
const MARGIN: u32 = 4;

/// For how long a delay counts.
const MEMORY: Duration = Duration::from_mins(1);

/// For how long a peer is observed, after it has come up, before its silence means anything.
const WARM_UP: Duration = Duration::from_secs(3);

/// A silence of this many ping intervals is an outage and no delay. The failure detector has found it by then.
const OUTAGE_INTERVALS: u32 = 10;

/// The longest delay of the last one or two periods of [`MEMORY`].
#[derive(Debug)]
struct Worst {
    current: Duration,
    previous: Duration,
    since: Instant,
}

impl Worst {
    const fn new(now: Instant) -> Self {
        Self {
            current: Duration::ZERO,
            previous: Duration::ZERO,
            since: now,
        }
    }

    /// Records a delay, and returns the worst.
    fn with(&mut self, now: Instant, delay: Duration) -> Duration {
        if now >= self.since + MEMORY {
            (self.previous, self.since) = (std::mem::take(&mut self.current), now);
        }
        self.current = self.current.max(delay);
        self.current.max(self.previous)
    }
}

#[derive(Debug)]
struct Peer {
    last_received_at: Instant,
    /// When it was last seen alive, and since when it has been.
    seen_at: Instant,
    up_since: Instant,
    is_silent: bool,
    delay: Worst,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Silences {
    ping_interval: Duration,
    /// The shortest silence that is ever found.
    least: Duration,
    /// The longest time between two calls of [`Silences::find`] on a core that runs.
    period: Duration,
    found_at: Instant,
    lateness: Worst,
    peers: BTreeMap<u64, Peer>,
    next_deadline: Option<Instant>,
}

impl Silences {
    pub(super) fn new(now: Instant, ping_interval: Duration, least: Duration, period: Duration) -> Self {
        Self {
            ping_interval,
            least: least.max(ping_interval * 3),
            period,
            found_at: now,
            lateness: Worst::new(now),
            peers: BTreeMap::new(),
            next_deadline: None,
        }
    }

    /// Sets the longest time until the next call of [`Silences::find`].
    pub(super) const fn set_period(&mut self, period: Duration) {
        self.period = period;
    }

    /// When a peer will have been silent for too long, unless it is heard.
    pub(super) const fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline
    }

    /// The silent peers, given the live ones. One that was found stays among them for a while after it is down, for those who find it later.
    pub(super) fn find(&mut self, now: Instant, contacts: &[Contact]) -> Vec<u64> {
        let usual = self.ping_interval * 2;
        let outage = self.ping_interval * OUTAGE_INTERVALS;
        let before = std::mem::replace(&mut self.found_at, now);
        let late = now.saturating_duration_since(before + self.period);
        // Start-up is no stall.
        let late = if self.peers.is_empty() { Duration::ZERO } else { late };
        let lateness = self.lateness.with(now, late);
        self.next_deadline = None;
        for contact in contacts {
            let peer = self.peers.entry(contact.node).or_insert_with(|| Peer {
                last_received_at: contact.last_received_at,
                seen_at: before,
                up_since: now,
                is_silent: false,
                delay: Worst::new(now),
            });
            let was_down = std::mem::replace(&mut peer.seen_at, now) < before;
            if was_down {
                peer.up_since = now;
            }
            let last = std::mem::replace(&mut peer.last_received_at, contact.last_received_at);
            let gap = contact.last_received_at.saturating_duration_since(last);
            // Messages between two calls are not seen, so a gap is known only if the last call fell well into it.
            let is_delay = (was_down || before > last + usual + self.ping_interval / 4) && gap < outage;
            let delay = if is_delay {
                gap.saturating_sub(usual)
            } else {
                Duration::ZERO
            };
            let worst = peer.delay.with(now, delay).max(lateness).max(contact.rtt);
            let deadline = contact.last_received_at + self.least.max(usual + worst * MARGIN);
            let is_known = contact.last_received_at >= peer.up_since + WARM_UP;
            peer.is_silent = is_known && now >= deadline;
            if is_known && now < deadline && self.next_deadline.is_none_or(|next| deadline < next) {
                self.next_deadline = Some(deadline);
            }
        }
        self.peers.retain(|_, peer| now < peer.seen_at + MEMORY);
        let silent = self.peers.iter();
        let silent = silent.filter(|(_, peer)| peer.is_silent && now < peer.last_received_at + outage);
        silent.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// Calls `find` every 10 ms, about one peer.
    struct Bench {
        silences: Silences,
        now: Instant,
        contact: Contact,
    }

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    impl Bench {
        fn new(rtt: Duration) -> Self {
            let now = test_origin();
            let node = 2;
            let last_received_at = now;
            Self {
                silences: Silences::new(now, ms(100), ms(300), ms(100)),
                now,
                contact: Contact {
                    node,
                    last_received_at,
                    rtt,
                    packets: generation_peers::PacketCounts::default(),
                },
            }
        }

        fn step(&mut self, has_received: bool) -> bool {
            self.now += ms(10);
            if has_received {
                self.contact.last_received_at = self.now;
            }
            self.silences.find(self.now, &[self.contact]) == [2]
        }

        fn talk(&mut self, seconds: u64) -> &mut Self {
            assert!((0..seconds * 100).all(|_| !self.step(true)));
            self
        }

        /// After how many milliseconds of a silence of `millis` the peer is found.
        fn found_in(&mut self, millis: u64) -> Option<u64> {
            let found: Vec<u64> = (1..=millis / 10).filter(|_| self.step(false)).collect();
            found.first().map(|step| step * 10)
        }
    }

    #[test]
    fn the_tolerated_silence_grows_with_the_round_trip() {
        for (rtt_ms, expected) in [(0, Some(300)), (25, Some(300)), (50, Some(400)), (300, None)] {
            assert_eq!(Bench::new(ms(rtt_ms)).talk(4).found_in(2_000), expected, "{rtt_ms} ms");
        }
    }

    #[test]
    fn a_peer_that_has_just_come_up_is_left_to_the_detector() {
        assert_eq!(Bench::new(ms(0)).talk(2).found_in(2_000), None);
    }

    #[test]
    fn a_delay_of_the_peer_is_tolerated_the_next_time_and_an_outage_is_not() {
        let mut bench = Bench::new(ms(0));
        assert_eq!(bench.talk(4).found_in(2_000), Some(300));
        assert_eq!(bench.talk(1).found_in(290), None);
        assert_eq!(bench.talk(1).found_in(2_000), Some(600));
        assert_eq!(bench.talk(120).found_in(2_000), Some(300));
    }

    #[test]
    fn a_core_that_stalls_accuses_nobody() {
        let mut bench = Bench::new(ms(0));
        bench.talk(4).now += ms(400);
        assert!(!bench.step(false));
        assert_eq!(bench.talk(10).found_in(2_000), None);
        assert_eq!(bench.talk(120).found_in(2_000), Some(300));
    }
}
