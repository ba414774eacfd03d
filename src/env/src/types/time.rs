//! The clock for expiry: wall time with sudden steps filtered out, and each shard's time derived from it.
//!
//! # Invariants
//! - A shard's clock never runs backwards once the node's clock is confirmed, and advances with elapsed time while the wall clock is behind it.
//! - A step of the wall clock by more than [`STEP_MS`] is ignored until a majority of the nodes has agreed with the new time for [`HOLD_MS`].
//! - Until a majority has agreed with the wall clock once, it is followed as it is: downtime counts as elapsed, and a node that started with a
//!   wrong clock recovers as soon as that is corrected.
//! - Expiry times are stored in shard time. [`ShardTime::to_wall`] converts them for clients.
//!
//! Pure: clock readings come in as arguments. Not here: comparing the nodes' clocks (`types::clocks`).

/// The largest change of the wall clock, relative to elapsed time, that is followed at once.
const STEP_MS: u64 = 1_000;

/// How long a majority must agree with a stepped wall clock before expiry follows it.
pub(crate) const HOLD_MS: i64 = 60_000;

/// How long a step must last to be reported. A pause between reading the two clocks looks like a step for one turn.
const REPORT_MS: i64 = 200;

/// A shard's lead over the wall clock is logged when it has changed by more than this. Healthy clocks differ by less.
const LOGGED_OFFSET_MS: u64 = 2_000;

/// A shard clock that leads the wall clock by at most this is not converted, so that all replicas report the same expiry times.
const UNCONVERTED_MS: i64 = 100;

/// How this node's wall clock compares with the other nodes'.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A majority of the nodes, this one included, has the same time.
    Agreed,
    /// It is far from the median.
    Wrong,
    /// Too few clocks are known.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trust {
    Unconfirmed,
    Steady,
    /// A step is being held back.
    Holding,
}

/// The node's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The wall clock as it is, in Unix milliseconds.
    pub wall_ms: u64,
    uptime_ms: i64,
    /// Filtered wall time minus uptime.
    base_ms: i64,
    /// The sum of all steps that were accepted.
    accepted_ms: i64,
    trust: Trust,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    by_ms: i64,
    /// Uptime when it was first seen, and since when a majority has agreed with it.
    seen_ms: i64,
    agreed_since_ms: i64,
    is_reported: bool,
}

/// One core's filter of the wall clock.
#[derive(Debug, Default)]
pub struct NodeClock {
    base_ms: i64,
    accepted_ms: i64,
    is_confirmed: bool,
    held: Option<Step>,
    /// Whether it writes to the log. One core of a node does.
    logs: bool,
}

impl NodeClock {
    /// A clock without a reading. It logs its corrections if `logs` is set.
    pub fn new(logs: bool) -> Self {
        Self {
            logs,
            ..Self::default()
        }
    }

    /// Filters a reading of the wall clock, given the time since boot including suspensions.
    pub fn read(&mut self, wall_ms: u64, uptime_ms: u64) -> Reading {
        let uptime_ms = uptime_ms.cast_signed();
        let observed_ms = wall_ms.cast_signed().saturating_sub(uptime_ms);
        let by_ms = observed_ms.saturating_sub(self.base_ms);
        if !self.is_confirmed || by_ms.unsigned_abs() <= STEP_MS {
            self.base_ms = observed_ms;
            if self.held.take().is_some_and(|step| step.is_reported) && self.logs {
                tracing::info!("the wall clock is back where it was; its step had no effect on expiry");
            }
        } else if self.held.is_none_or(|step| step.by_ms.abs_diff(by_ms) > STEP_MS) {
            self.held = Some(Step {
                by_ms,
                seen_ms: uptime_ms,
                agreed_since_ms: uptime_ms,
                is_reported: false,
            });
        }
        Reading {
            wall_ms,
            uptime_ms,
            base_ms: self.base_ms,
            accepted_ms: self.accepted_ms,
            trust: match (self.is_confirmed, self.held) {
                (false, _) => Trust::Unconfirmed,
                (true, None) => Trust::Steady,
                (true, Some(_)) => Trust::Holding,
            },
        }
    }

    /// Applies a comparison with the other nodes' clocks. Call it several times a second.
    pub fn judge(&mut self, verdict: Verdict, reading: &Reading) {
        let Some(step) = &mut self.held else {
            if verdict != Verdict::Unknown {
                self.is_confirmed = verdict == Verdict::Agreed;
            }
            return;
        };
        let step_ms = step.by_ms;
        if reading.uptime_ms - step.seen_ms >= REPORT_MS && !std::mem::replace(&mut step.is_reported, true) && self.logs
        {
            tracing::warn!(
                step_ms,
                hold_ms = HOLD_MS,
                "the wall clock jumped; expiry follows elapsed time until a majority of the nodes has agreed with the new \
                 time for the hold period. Check the time service if the jump was not intended"
            );
        }
        if verdict != Verdict::Agreed {
            step.agreed_since_ms = reading.uptime_ms;
        } else if reading.uptime_ms - step.agreed_since_ms >= HOLD_MS {
            self.base_ms += step_ms;
            self.accepted_ms += step_ms;
            self.held = None;
            if self.logs {
                tracing::warn!(
                    step_ms,
                    "accepted a jump of the wall clock that a majority of the nodes agrees with"
                );
            }
        }
    }

    /// The size of the step that is being held back, or 0.
    pub fn held_ms(&self) -> u64 {
        let reported = self.held.filter(|step| step.is_reported);
        reported.map_or(0, |step| step.by_ms.unsigned_abs())
    }
}

/// A shard's clock at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShardTime {
    /// What writes are stamped with, and what reads and sweeps compare expiry times with.
    pub now_ms: u64,
    /// How far that is ahead of the wall clock.
    lead_ms: i64,
}

impl ShardTime {
    /// The time of something that concerns no shard.
    pub const fn of_wall_clock(now_ms: u64) -> Self {
        Self { now_ms, lead_ms: 0 }
    }

    /// How far shard time is ahead of the wall clock.
    pub const fn lead_ms(self) -> i64 {
        self.lead_ms
    }

    /// An expiry time on this node's wall clock. 0 means never on both clocks.
    pub fn to_wall(self, expires_at_ms: u64) -> u64 {
        if expires_at_ms == 0 {
            return 0;
        }
        expires_at_ms.saturating_add_signed(-self.lead_ms).max(1)
    }
}

/// One replica's clock.
#[derive(Debug, Default)]
pub struct ShardClock {
    /// The highest base that it has had.
    floor_ms: i64,
    /// The logged offset, and [`Reading::accepted_ms`] when it was first seen: steps accepted later do not move the shard's clock.
    offset: Option<(u64, i64)>,
    /// How far it was ahead of the filtered wall clock at the last reading.
    ahead_ms: u64,
    last: ShardTime,
}

impl ShardClock {
    /// The shard's time. `applied_ms` and `offset_ms` are the time and the clock offset of its replicated state. The offset carries a lead
    /// over the wall clock across restarts.
    pub fn read(&mut self, reading: &Reading, applied_ms: u64, offset_ms: u64) -> ShardTime {
        self.floor_ms = self.floor_ms.max(applied_ms.cast_signed() - reading.uptime_ms);
        if reading.trust != Trust::Unconfirmed {
            self.floor_ms = self.floor_ms.max(reading.base_ms);
        }
        // A leader that has accepted a step logs an offset that only holds once this node has accepted the step too.
        if reading.trust != Trust::Holding && self.offset.is_none_or(|(known_ms, _)| known_ms != offset_ms) {
            self.offset = Some((offset_ms, reading.accepted_ms));
        }
        let logged_ms = self.offset.map_or(0, |(offset_ms, accepted_ms)| {
            offset_ms.cast_signed() - (reading.accepted_ms - accepted_ms)
        });
        let base_ms = self.floor_ms.max(reading.base_ms + logged_ms.max(0));
        self.ahead_ms = base_ms.abs_diff(reading.base_ms);
        let now_ms = reading.uptime_ms + base_ms;
        let lead_ms = now_ms - reading.wall_ms.cast_signed();
        self.last = ShardTime {
            now_ms: now_ms.max(0).cast_unsigned(),
            lead_ms: if (0..=UNCONVERTED_MS).contains(&lead_ms) {
                0
            } else {
                lead_ms
            },
        };
        self.last
    }

    /// The result of the last [`ShardClock::read`].
    pub fn last(&self) -> ShardTime {
        self.last
    }

    /// The offset that a leader should log in place of `logged_ms`, as of the last [`ShardClock::read`].
    pub fn offset_to_log(&self, reading: &Reading, logged_ms: u64) -> Option<u64> {
        let offset_ms = if self.ahead_ms > LOGGED_OFFSET_MS {
            self.ahead_ms
        } else {
            0
        };
        (reading.trust == Trust::Steady && self.ahead_ms.abs_diff(logged_ms) > LOGGED_OFFSET_MS).then_some(offset_ms)
    }
}

#[cfg(any(test, feature = "testing"))]
pub use self::testing::test_origin;

#[cfg(any(test, feature = "testing"))]
mod testing {
    use std::time::Instant;

    /// An arbitrary instant for a test to count from.
    #[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
    pub fn test_origin() -> Instant {
        Instant::now()
    }
}

/// The earlier of two deadlines.
#[inline]
pub fn earlier<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (deadline, None) | (None, deadline) => deadline,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_800_000_000_000;
    const DAY: i64 = 86_400_000;

    /// A node with one shard.
    #[derive(Default)]
    struct Node {
        clock: NodeClock,
        shard: ShardClock,
        uptime_ms: u64,
        wrong_by_ms: i64,
        applied_ms: u64,
        offset_ms: u64,
    }

    impl Node {
        /// Lets time pass; returns how far the shard's clock is ahead of the true time.
        fn pass(&mut self, ms: u64, verdict: Verdict) -> i64 {
            for _ in 0..ms / 100 {
                self.uptime_ms += 100;
                let wall_ms = (START + self.uptime_ms).saturating_add_signed(self.wrong_by_ms);
                let reading = self.clock.read(wall_ms, self.uptime_ms);
                self.shard.read(&reading, self.applied_ms, self.offset_ms);
                if let Some(offset_ms) = self.shard.offset_to_log(&reading, self.offset_ms) {
                    self.offset_ms = offset_ms;
                }
                self.clock.judge(verdict, &reading);
            }
            self.shard.last().now_ms.cast_signed() - (START + self.uptime_ms).cast_signed()
        }
    }

    fn confirmed() -> Node {
        let mut node = Node::default();
        assert_eq!(node.pass(1_000, Verdict::Agreed), 0);
        node
    }

    #[test]
    fn a_short_step_in_either_direction_has_no_effect() {
        for by_ms in [DAY, -DAY] {
            let mut node = confirmed();
            node.wrong_by_ms = by_ms;
            assert_eq!(node.pass(50_000, Verdict::Agreed), 0);
            assert_eq!(node.clock.held_ms(), by_ms.unsigned_abs());
            let time = node.shard.last();
            assert_eq!(
                time.to_wall(time.now_ms + 7),
                (START + node.uptime_ms + 7).saturating_add_signed(by_ms)
            );
            node.wrong_by_ms = 0;
            assert_eq!(node.pass(100_000, Verdict::Agreed), 0);
            assert_eq!((node.clock.held_ms(), node.offset_ms), (0, 0));
        }
    }

    #[test]
    fn a_forward_step_is_accepted_only_after_a_majority_has_agreed_for_the_whole_period() {
        let mut node = confirmed();
        node.wrong_by_ms = DAY;
        assert_eq!(node.pass(50_000, Verdict::Agreed), 0);
        assert_eq!(node.pass(600_000, Verdict::Wrong), 0);
        assert_eq!(node.pass(59_000, Verdict::Agreed), 0);
        assert_eq!(node.pass(2_000, Verdict::Agreed), DAY);
    }

    #[test]
    fn time_runs_on_behind_an_accepted_backward_step_and_does_not_jump_when_it_is_undone() {
        let mut node = confirmed();
        node.wrong_by_ms = -DAY;
        assert_eq!(node.pass(70_000, Verdict::Agreed), 0);
        assert_eq!(node.offset_ms, DAY.unsigned_abs());
        node.wrong_by_ms = 0;
        assert_eq!(node.pass(70_000, Verdict::Agreed), 0);
        assert_eq!(node.offset_ms, 0);
    }

    #[test]
    fn a_state_that_is_ahead_advances_with_elapsed_time_and_counts_downtime() {
        let mut node = confirmed();
        node.applied_ms = (START + 1_100).saturating_add_signed(DAY);
        assert_eq!(node.pass(5_000, Verdict::Agreed), DAY);
        let mut restarted = Node {
            uptime_ms: node.uptime_ms + 3_600_000,
            applied_ms: node.applied_ms,
            offset_ms: node.offset_ms,
            ..Node::default()
        };
        assert_eq!(restarted.pass(100, Verdict::Unknown), DAY);
    }

    #[test]
    fn a_clock_that_is_wrong_from_the_start_leaves_no_trace_once_corrected() {
        let mut node = Node {
            wrong_by_ms: DAY,
            ..Node::default()
        };
        node.pass(1_000, Verdict::Unknown);
        node.pass(100_000, Verdict::Wrong);
        node.wrong_by_ms = 0;
        assert_eq!(node.pass(100, Verdict::Wrong), 0);
    }
}
