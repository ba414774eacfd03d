//! A circuit breaker for one node, so that requests do not wait for a node that is down.
//!
//! ```text
//! closed ── 3 failures in a row ──▶ open ── a request after the cool-down ─ ──▶ half open (one probe)
//!    ▲                               ▲                                              │ │
//!    │                               └────────── the probe fails; longer cool-down ─┘ │
//!    └──────────────────────── any reply ─────────────────────────────────────────────┘
//! ```
//!
//! See M. Nygard, Release It! (2007). The breaker is advisory: a request without an alternative is still sent to the node, and a reply
//! to it closes the breaker.

use std::time::Duration;

use super::retry::jittered;

/// Failures in a row that open it.
const THRESHOLD: u32 = 3;
/// Time until the first probe.
const FIRST_REST: Duration = Duration::from_millis(500);
/// Longest time until the next probe.
const LONGEST_REST: Duration = Duration::from_secs(5);
/// Time after which a probe of which nothing was heard counts as failed.
const PROBE: Duration = Duration::from_secs(10);

/// The circuit breaker of one node.
#[derive(Debug, Clone, Default)]
pub struct Breaker {
    /// Failures since the last answer.
    failures: u32,
    /// When the first of them was.
    since: Option<Duration>,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    Closed,
    Open {
        until: Duration,
        rests: u32,
    },
    HalfOpen {
        until: Duration,
        rests: u32,
    },
}

/// Whether to send a node a request that another node could serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Send the request.
    Pass,
    /// Do not send the request, but probe the node and report the result.
    Probe,
    /// Do not send the request.
    Refuse,
}

/// The state of a circuit breaker, as reported in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum BreakerState {
    /// The node is responding.
    #[default]
    Closed,
    /// The node is not responding, and is avoided.
    Open,
    /// The node was not responding, and is being probed.
    HalfOpen,
}

impl BreakerState {
    /// The stable name: `closed`, `open` or `half_open`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half_open",
        }
    }
}

impl Breaker {
    /// Records a failed connection attempt or a request timeout. Returns whether this opened the breaker. `random` is 64 random bits.
    pub fn failed(&mut self, now: Duration, random: u64) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.since.get_or_insert(now);
        let rest = |rests: u32| {
            let rest = FIRST_REST.saturating_mul(1 << rests.min(16)).min(LONGEST_REST);
            now + jittered(rest, random)
        };
        match self.state {
            State::Closed if self.failures >= THRESHOLD => {
                self.state = State::Open {
                    until: rest(0),
                    rests: 1,
                };
                true
            }
            // Whoever asked it all the same does not put the next probe off.
            State::Closed | State::Open { .. } => false,
            State::HalfOpen { rests, .. } => {
                self.state = State::Open {
                    until: rest(rests),
                    rests: rests.saturating_add(1),
                };
                false
            }
        }
    }

    /// Opens the breaker at once, for a node that has not responded since `since`. Returns whether it was closed.
    pub fn trip(&mut self, since: Duration, now: Duration, random: u64) -> bool {
        self.since = Some(self.since.map_or(since, |first| first.min(since)));
        self.failures = self.failures.max(THRESHOLD - 1);
        self.failed(now, random)
    }

    /// Records any reply from the node. Returns whether this closed the breaker.
    pub fn answered(&mut self) -> bool {
        let was_open = self.state != State::Closed;
        *self = Self::default();
        was_open
    }

    /// Whether a request may be sent to the node. [`Admission::Probe`] is returned once per cool-down period.
    pub fn admit(&mut self, now: Duration) -> Admission {
        match self.state {
            State::Closed => Admission::Pass,
            State::Open { until, rests } | State::HalfOpen { until, rests } if now >= until => {
                self.state = State::HalfOpen {
                    until: now + PROBE,
                    rests,
                };
                Admission::Probe
            }
            State::Open { .. } | State::HalfOpen { .. } => Admission::Refuse,
        }
    }

    /// When the node began to fail, if it has failed since its last reply.
    pub const fn since(&self) -> Option<Duration> {
        self.since
    }

    /// The number of failures since the last reply.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// The current state.
    pub const fn state(&self) -> BreakerState {
        match self.state {
            State::Closed => BreakerState::Closed,
            State::Open { .. } => BreakerState::Open,
            State::HalfOpen { .. } => BreakerState::HalfOpen,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn opened() -> Breaker {
        let mut breaker = Breaker::default();
        for n in 1..=THRESHOLD {
            assert_eq!(breaker.admit(S), Admission::Pass);
            assert_eq!(breaker.failed(S, 7), n == THRESHOLD);
        }
        breaker
    }

    #[test]
    fn only_failures_in_a_row_open_it() {
        let mut breaker = Breaker::default();
        for _ in 0..10 {
            for _ in 1..THRESHOLD {
                assert!(!breaker.failed(S, 7));
            }
            assert!(!breaker.answered());
        }
        assert_eq!(breaker.state(), BreakerState::Closed);
        assert_eq!(breaker.since(), None);
    }

    #[test]
    fn it_is_probed_once_a_rest_and_rests_grow() {
        let mut breaker = opened();
        assert_eq!(breaker.admit(S), Admission::Refuse);
        let mut now = S;
        let mut last = Duration::ZERO;
        for _ in 0..8 {
            let begun = now;
            while breaker.admit(now) == Admission::Refuse {
                now += Duration::from_millis(10);
            }
            assert_eq!(breaker.state(), BreakerState::HalfOpen);
            assert_eq!(breaker.admit(now), Admission::Refuse, "one probe");
            let rest = now.checked_sub(begun).unwrap();
            assert!(
                rest >= last.min(LONGEST_REST / 2) && rest <= LONGEST_REST + Duration::from_millis(10),
                "{rest:?}"
            );
            last = rest;
            assert!(!breaker.failed(now, 7));
            assert_eq!(breaker.state(), BreakerState::Open);
        }
        assert_eq!(breaker.since(), Some(S));
    }

    #[test]
    fn an_answer_closes_it_whoever_asked() {
        let mut breaker = opened();
        assert!(breaker.answered());
        assert_eq!((breaker.admit(S), breaker.failures()), (Admission::Pass, 0));
    }

    #[test]
    fn a_probe_of_which_nothing_is_heard_is_followed_by_another() {
        let mut breaker = opened();
        assert_eq!(breaker.admit(S + LONGEST_REST), Admission::Probe);
        assert_eq!(breaker.admit(S + LONGEST_REST + PROBE / 2), Admission::Refuse);
        assert_eq!(breaker.admit(S + LONGEST_REST + PROBE), Admission::Probe);
    }

    proptest! {
        /// Whatever happens: it never opens before the threshold, never stays shut for longer than its longest rest or a probe takes,
        /// and probes are no closer to each other than half the first rest.
        #[test]
        fn it_neither_gives_up_a_node_for_good_nor_pesters_it(steps in prop::collection::vec((0u64..800, 0u8..4, any::<u64>()), 1..300)) {
            let mut breaker = Breaker::default();
            let mut now = Duration::ZERO;
            let mut row = 0;
            let mut refused_since = None;
            let mut probed = None;
            for (ms, what, random) in steps {
                now += Duration::from_millis(ms);
                match what {
                    0 => {
                        row = 0;
                        probed = None;
                        breaker.answered();
                    }
                    1 => {
                        row += 1;
                        breaker.failed(now, random);
                    }
                    _ => match breaker.admit(now) {
                        Admission::Pass => {
                            prop_assert!(row < THRESHOLD);
                            refused_since = None;
                        }
                        Admission::Probe => {
                            prop_assert!(row >= THRESHOLD);
                            if let Some(probed) = probed.replace(now) {
                                prop_assert!(now >= probed + FIRST_REST / 2);
                            }
                            refused_since = None;
                        }
                        Admission::Refuse => {
                            prop_assert!(row >= THRESHOLD);
                            let since = *refused_since.get_or_insert(now);
                            prop_assert!(now < since + LONGEST_REST + PROBE);
                        }
                    },
                }
                prop_assert_eq!(breaker.failures(), row);
            }
        }
    }
}
