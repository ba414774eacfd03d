//! The clock for expiry: the time that a majority of the nodes confirms, with sudden steps filtered out, and each shard's time derived from it.
//!
//! # Invariants
//! - One clock alone advances no shard that has several voters. Until a starting node has compared its clock with another, such a shard's
//!   time stands at that of its log, and the shard [waits](ShardClock::is_waiting).
//! - The first time that a majority confirms is adopted at once, whatever this node's wall clock shows, so downtime counts as elapsed. It stays
//!   confirmed when the majority is lost.
//! - A later step by more than [`STEP_MS`] is ignored until a majority of the nodes has agreed with the new time for [`HOLD_MS`].
//! - A shard's clock advances with elapsed time while the node's time is behind it. It never runs backwards once that time is confirmed,
//!   except to correct the drift of a node whose clock is wrong.
//! - Expiry times are stored in shard time. [`ShardTime::to_wall`] converts them for clients.
//!
//! Pure: clock readings come in as arguments. Not here: comparing the nodes' clocks (`types::clocks`).

use generation_engine::mutants::{Mutant, active};

/// The latest time that another node's clock can suggest, in Unix milliseconds. It keeps sums of times from overflowing.
const MAX_TIME_MS: i64 = 1 << 60;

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

/// The result of comparing the nodes' clocks. A number is a time's *base*: Unix milliseconds minus the time since this machine's boot, which
/// a step of the wall clock does not change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Verdict {
    /// No other clock has been seen yet.
    #[default]
    Unknown,
    /// No other clock has been seen, and the node has waited for one.
    Alone,
    /// No majority agrees on a time. This one is the safest that is known.
    Undecided(i64),
    /// A majority of the nodes, this one included, has this time.
    Agreed(i64),
    /// This node's wall clock is far from this time, which a majority confirms or has confirmed.
    Wrong(i64),
}

impl Verdict {
    /// The base of its time, if it has one.
    pub const fn base_ms(self) -> Option<i64> {
        match self {
            Self::Unknown | Self::Alone => None,
            Self::Undecided(base_ms) | Self::Agreed(base_ms) | Self::Wrong(base_ms) => Some(base_ms),
        }
    }
}

/// What a node's time rests on, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Trust {
    /// The wall clock, which has not been compared.
    #[default]
    Unknown,
    /// The wall clock, for lack of another.
    Alone,
    /// Several clocks that are no majority.
    Estimated,
    /// A majority.
    Confirmed,
}

/// The node's clocks at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The time for clients, in Unix milliseconds: the wall clock, unless other nodes' clocks contradict it.
    pub wall_ms: u64,
    /// The wall clock as it is, in Unix milliseconds.
    pub system_ms: u64,
    /// The time since boot, plus `drift_ms`.
    uptime_ms: i64,
    drift_ms: i64,
    /// The node's time minus uptime.
    base_ms: i64,
    /// The sum of all steps that were accepted.
    accepted_ms: i64,
    trust: Trust,
    /// A step of the wall clock is being held back.
    is_holding: bool,
}

impl Reading {
    /// The time by which credentials expire, in Unix milliseconds. While clocks disagree without a majority, it is the later one.
    #[inline]
    pub fn credentials_ms(&self) -> u64 {
        if self.trust == Trust::Confirmed {
            self.wall_ms
        } else {
            self.wall_ms.max(self.system_ms)
        }
    }

    /// The [base](Verdict) of a clock that is `offset_ms` ahead of this wall clock.
    pub fn base_of(&self, offset_ms: i64) -> i64 {
        let time_ms = self.system_ms.cast_signed().saturating_add(offset_ms);
        time_ms.clamp(0, MAX_TIME_MS) - (self.uptime_ms - self.drift_ms)
    }

    /// How far the confirmed time is ahead of the wall clock, if a majority has ever confirmed one.
    pub fn confirmed_offset_ms(&self) -> Option<i64> {
        (self.trust == Trust::Confirmed).then(|| self.base_ms + self.uptime_ms - self.system_ms.cast_signed())
    }

    /// Whether the node has compared its clock with another, or needs none.
    #[inline]
    pub fn is_compared(&self) -> bool {
        self.trust >= Trust::Estimated
    }

    /// Whether the node has given up waiting for another clock, and still knows none.
    pub fn is_alone(&self) -> bool {
        self.trust == Trust::Alone
    }
}

#[derive(Debug, Clone, Copy)]
struct Step {
    by_ms: i64,
    /// Uptime when it was first seen, and since when a majority has agreed with it.
    seen_ms: i64,
    agreed_since_ms: i64,
    is_reported: bool,
}

/// One core's time.
#[derive(Debug, Default)]
pub struct NodeClock {
    base_ms: i64,
    accepted_ms: i64,
    /// The correction of the time since boot, which drifts along with a wall clock that nothing synchronises.
    drift_ms: i64,
    trust: Trust,
    /// The last verdict was [`Verdict::Wrong`].
    is_wrong: bool,
    held: Option<Step>,
    /// The base of a time that a majority has instead of this one, and the uptime since when.
    outvoted: Option<(i64, i64)>,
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
    pub fn read(&mut self, system_ms: u64, uptime_ms: u64) -> Reading {
        let uptime_ms = uptime_ms.cast_signed() + self.drift_ms;
        let observed_ms = system_ms.cast_signed().saturating_sub(uptime_ms);
        let by_ms = observed_ms.saturating_sub(self.base_ms);
        let mut wall_ms = system_ms;
        if by_ms.unsigned_abs() <= STEP_MS || self.trust <= Trust::Alone {
            self.base_ms = observed_ms;
            if self.held.take().is_some_and(|step| step.is_reported) && self.logs {
                tracing::info!("the wall clock is back at the cluster's time; the difference had no effect on expiry");
            }
        } else {
            if self.trust == Trust::Confirmed && self.held.is_none_or(|step| step.by_ms.abs_diff(by_ms) > STEP_MS) {
                self.held = Some(Step {
                    by_ms,
                    seen_ms: uptime_ms,
                    agreed_since_ms: uptime_ms,
                    is_reported: false,
                });
            }
            if self.is_wrong || self.trust == Trust::Estimated {
                wall_ms = (self.base_ms + uptime_ms).max(0).cast_unsigned();
            }
        }
        Reading {
            wall_ms,
            system_ms,
            uptime_ms,
            drift_ms: self.drift_ms,
            base_ms: self.base_ms,
            accepted_ms: self.accepted_ms,
            trust: self.trust,
            is_holding: self.held.is_some(),
        }
    }

    /// Whether it has had no verdict yet.
    #[inline]
    pub fn awaits_verdict(&self) -> bool {
        self.trust == Trust::Unknown
    }

    /// Applies a comparison with the other nodes' clocks. Call it several times a second.
    pub fn judge(&mut self, verdict: Verdict, reading: &Reading) {
        self.is_wrong = matches!(verdict, Verdict::Wrong(_));
        if self.trust == Trust::Confirmed {
            self.judge_step(matches!(verdict, Verdict::Agreed(_)), reading.uptime_ms);
            self.follow_majority(verdict, reading.uptime_ms);
            return;
        }
        (self.trust, self.base_ms) = match verdict {
            Verdict::Unknown => return,
            Verdict::Alone => (Trust::Alone, self.base_ms),
            Verdict::Undecided(_) | Verdict::Wrong(_) if active(Mutant::UnconfirmedClockFollowed) => {
                (Trust::Estimated, reading.base_of(0))
            }
            Verdict::Undecided(base_ms) => (Trust::Estimated, base_ms),
            Verdict::Agreed(base_ms) | Verdict::Wrong(base_ms) => (Trust::Confirmed, base_ms),
        };
    }

    /// Accepts a step of the wall clock once a majority has agreed with it for long enough.
    fn judge_step(&mut self, is_agreed: bool, uptime_ms: i64) {
        let Some(step) = &mut self.held else { return };
        let step_ms = step.by_ms;
        if uptime_ms - step.seen_ms >= REPORT_MS && !std::mem::replace(&mut step.is_reported, true) && self.logs {
            tracing::warn!(
                step_ms,
                hold_ms = HOLD_MS,
                "the wall clock jumped, or is off the cluster's time; expiry follows elapsed time until a majority of \
                 the nodes has agreed with the new time for the hold period. Check the time service if this was not intended"
            );
        }
        if !is_agreed {
            step.agreed_since_ms = uptime_ms;
        } else if uptime_ms - step.agreed_since_ms >= HOLD_MS {
            self.accept(step_ms);
        }
    }

    /// Keeps the time of a node whose wall clock is wrong at that of the majority.
    fn follow_majority(&mut self, verdict: Verdict, uptime_ms: i64) {
        let outvoted = self.outvoted.take();
        let Verdict::Wrong(base_ms) = verdict else { return };
        let by_ms = base_ms - self.drift_ms - self.base_ms;
        if by_ms.unsigned_abs() <= STEP_MS {
            // Otherwise the wall clock is close enough to be followed.
            if self.held.is_some() {
                self.drift_ms += by_ms;
            }
            return;
        }
        let (base_ms, since_ms) = outvoted
            .filter(|(known_ms, _)| known_ms.abs_diff(base_ms) <= STEP_MS)
            .unwrap_or((base_ms, uptime_ms));
        if uptime_ms - since_ms >= HOLD_MS {
            self.accept(by_ms);
        } else {
            self.outvoted = Some((base_ms, since_ms));
        }
    }

    fn accept(&mut self, step_ms: i64) {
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
    is_waiting: bool,
}

impl ShardClock {
    /// The shard's time. `applied_ms` and `offset_ms` are the time and the clock offset of its replicated state. The offset carries a lead
    /// over the wall clock across restarts.
    pub fn read(&mut self, reading: &Reading, applied_ms: u64, offset_ms: u64) -> ShardTime {
        self.floor_ms = self.floor_ms.max(applied_ms.cast_signed() - reading.uptime_ms);
        self.is_waiting = false;
        if reading.trust == Trust::Confirmed {
            self.floor_ms = self.floor_ms.max(reading.base_ms);
        }
        // A leader that has accepted a step logs an offset that only holds once this node has accepted the step too.
        let is_outdated = |(known_ms, _)| known_ms != offset_ms && !reading.is_holding;
        if self.offset.is_none_or(is_outdated) {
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

    /// Sets the time of the last [`ShardClock::read`] back to `applied_ms`, because the node's clock may not be relied on yet.
    pub fn wait(&mut self, applied_ms: u64) -> ShardTime {
        self.is_waiting = true;
        self.last.now_ms = applied_ms;
        self.last
    }

    /// Whether the time stands at that of the log. Nothing expires then, and no request may be executed: it would miss the downtime.
    #[inline]
    pub const fn is_waiting(&self) -> bool {
        self.is_waiting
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
        let is_steady = reading.trust == Trust::Confirmed && !reading.is_holding;
        (is_steady && self.ahead_ms.abs_diff(logged_ms) > LOGGED_OFFSET_MS).then_some(offset_ms)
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

    /// What the other nodes' clocks show.
    #[derive(Clone, Copy)]
    enum Others {
        Unknown,
        /// The same as this node's.
        Same,
        /// The true time, and they are a majority.
        Right,
        /// The true time, and they are no majority.
        Few,
    }

    /// A node with one shard.
    #[derive(Default)]
    struct Node {
        clock: NodeClock,
        shard: ShardClock,
        uptime_ms: u64,
        wrong_by_ms: i64,
        /// How far the time since boot, and the wall clock with it, has run ahead.
        drift_ms: u64,
        applied_ms: u64,
        offset_ms: u64,
    }

    impl Node {
        /// Lets time pass; returns how far the shard's clock is ahead of the true time.
        fn pass(&mut self, ms: u64, others: Others) -> i64 {
            for _ in 0..ms / 100 {
                self.uptime_ms += 100;
                let wall_ms = (START + self.uptime_ms).saturating_add_signed(self.wrong_by_ms);
                let reading = self.clock.read(wall_ms + self.drift_ms, self.uptime_ms + self.drift_ms);
                self.shard.read(&reading, self.applied_ms, self.offset_ms);
                if let Some(offset_ms) = self.shard.offset_to_log(&reading, self.offset_ms) {
                    self.offset_ms = offset_ms;
                }
                let true_ms = (START - self.drift_ms).cast_signed();
                let verdict = match others {
                    Others::Unknown => Verdict::Unknown,
                    Others::Same => Verdict::Agreed(reading.base_of(0)),
                    Others::Right => Verdict::Wrong(true_ms),
                    Others::Few => Verdict::Undecided(true_ms),
                };
                self.clock.judge(verdict, &reading);
            }
            self.shard.last().now_ms.cast_signed() - (START + self.uptime_ms).cast_signed()
        }
    }

    fn confirmed() -> Node {
        let mut node = Node::default();
        assert_eq!(node.pass(1_000, Others::Same), 0);
        node
    }

    #[test]
    fn a_short_step_in_either_direction_has_no_effect() {
        for by_ms in [DAY, -DAY] {
            let mut node = confirmed();
            node.wrong_by_ms = by_ms;
            assert_eq!(node.pass(50_000, Others::Same), 0);
            assert_eq!(node.clock.held_ms(), by_ms.unsigned_abs());
            let time = node.shard.last();
            assert_eq!(
                time.to_wall(time.now_ms + 7),
                (START + node.uptime_ms + 7).saturating_add_signed(by_ms)
            );
            node.wrong_by_ms = 0;
            assert_eq!(node.pass(100_000, Others::Same), 0);
            assert_eq!((node.clock.held_ms(), node.offset_ms), (0, 0));
        }
    }

    #[test]
    fn a_forward_step_is_accepted_only_after_a_majority_has_agreed_for_the_whole_period() {
        let mut node = confirmed();
        node.wrong_by_ms = DAY;
        assert_eq!(node.pass(50_000, Others::Same), 0);
        assert_eq!(node.pass(600_000, Others::Right), 0);
        assert_eq!(node.pass(59_000, Others::Same), 0);
        assert_eq!(node.pass(2_000, Others::Same), DAY);
    }

    #[test]
    fn time_runs_on_behind_an_accepted_backward_step_and_does_not_jump_when_it_is_undone() {
        let mut node = confirmed();
        node.wrong_by_ms = -DAY;
        assert_eq!(node.pass(70_000, Others::Same), 0);
        assert_eq!(node.offset_ms, DAY.unsigned_abs());
        node.wrong_by_ms = 0;
        assert_eq!(node.pass(70_000, Others::Same), 0);
        assert_eq!(node.offset_ms, 0);
    }

    #[test]
    fn a_state_that_is_ahead_advances_with_elapsed_time_and_counts_downtime() {
        let mut node = confirmed();
        node.applied_ms = (START + 1_100).saturating_add_signed(DAY);
        assert_eq!(node.pass(5_000, Others::Same), DAY);
        let mut restarted = Node {
            uptime_ms: node.uptime_ms + 3_600_000,
            applied_ms: node.applied_ms,
            offset_ms: node.offset_ms,
            ..Node::default()
        };
        assert_eq!(restarted.pass(100, Others::Unknown), DAY);
    }

    #[test]
    fn a_clock_that_is_wrong_from_the_start_is_replaced_by_the_others_time() {
        for (wrong_by_ms, others) in [(DAY, Others::Right), (-DAY, Others::Right), (DAY, Others::Few)] {
            let mut node = Node {
                wrong_by_ms,
                ..Node::default()
            };
            node.pass(1_000, Others::Unknown);
            assert_eq!(node.pass(100_000, others), 0);
            assert_eq!(node.shard.last().lead_ms(), 0, "clients get the same time");
            node.wrong_by_ms = 0;
            assert_eq!(node.pass(100, Others::Same), 0);
        }
    }

    #[test]
    fn a_confirmed_time_outlasts_its_majority() {
        let mut node = Node {
            wrong_by_ms: DAY,
            ..Node::default()
        };
        node.pass(1_000, Others::Right);
        assert_eq!(node.pass(600_000, Others::Unknown), 0);
    }

    #[test]
    fn credentials_expire_by_the_later_time_until_one_is_confirmed() {
        for (verdict, expected_ms) in [(Verdict::Undecided(7), START), (Verdict::Wrong(7), 7)] {
            let mut clock = NodeClock::default();
            let reading = clock.read(START, 0);
            clock.judge(verdict, &reading);
            let reading = clock.read(START, 0);
            assert_eq!((reading.wall_ms, reading.credentials_ms()), (7, expected_ms));
        }
    }

    #[test]
    fn a_clock_that_drifts_does_not_take_the_shards_time_along() {
        let mut node = confirmed();
        node.drift_ms = 1_100;
        for _ in 0..100 {
            assert!(node.pass(70_000, Others::Right) <= 1_100);
            node.drift_ms += 200;
            node.pass(100, Others::Right);
        }
    }
}
