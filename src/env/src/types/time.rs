//! The clock for expiry: the time that a majority of the nodes confirms, with sudden steps filtered out, and each shard's time derived from it.
//!
//! # Invariants
//! - One clock alone advances no shard that has several voters. Until a starting node has compared its clock with another, such a shard's
//!   time stands at that of its log, and the shard [waits](ShardClock::is_waiting).
//! - The first time that a majority confirms is adopted at once, whatever this node's wall clock shows, so downtime counts as elapsed. It stays
//!   confirmed when the majority is lost.
//! - A later step by more than [`STEP_MS`] is ignored until a majority of the nodes has agreed with the new time for [`HOLD_MS`].
//! - No step moves a shard's clock, which goes on with elapsed time. So a step changes no lifetime, whether it is accepted or undone. The
//!   shard's log records the resulting *offset*, which is shard time minus the wall clock, for the replicas that start later.
//! - Once the node's time is confirmed, a shard's clock runs backwards only to correct the drift of a node whose clock is wrong, or when a
//!   replica learns from the log that its leader's time is earlier, as when it has started with an outdated offset.
//! - Expiry times are stored in shard time. [`ShardTime::to_wall`] converts them for clients.
//!
//! Pure: clock readings come in as arguments. Not here: comparing the nodes' clocks (`types::clocks`).

use generation_mutants::mutants::{Mutant, active};

/// The latest time that another node's clock can suggest, in Unix milliseconds. It keeps sums of times from overflowing.
const MAX_TIME_MS: i64 = 1 << 60;

/// The largest change of the wall clock, relative to elapsed time, that is followed at once.
const STEP_MS: u64 = 1_000;

/// How long a majority must agree with a stepped wall clock before the node's time follows it.
pub(crate) const HOLD_MS: i64 = 60_000;

/// How long a step must last to be reported. A pause between reading the two clocks looks like a step for one turn.
const REPORT_MS: i64 = 200;

/// A shard's offset is logged when it has changed by more than this. Healthy clocks differ by less.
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

    /// The latest time that may be right, in Unix milliseconds, if this node's wall clock is `skew_ms` ahead of the others. Until a
    /// majority confirms a time, that is the latest known clock's, but at most a minute after the node's time.
    pub fn latest_ms(&self, skew_ms: i64) -> u64 {
        if self.trust == Trust::Confirmed {
            return self.wall_ms;
        }
        let latest_ms = self.system_ms.saturating_add(skew_ms.min(0).unsigned_abs());
        latest_ms.clamp(self.wall_ms, self.wall_ms.saturating_add_signed(HOLD_MS))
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

    /// How far the time for clients is ahead of the node's time, which it is only while a step is not accepted yet.
    fn pending_ms(&self) -> i64 {
        self.wall_ms.cast_signed() - (self.base_ms + self.uptime_ms)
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
        if let Some((base_ms, _)) = self.outvoted {
            wall_ms = (base_ms + uptime_ms - self.drift_ms).max(0).cast_unsigned();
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
                "the wall clock jumped, or is off the cluster's time; expiry follows elapsed time. The new time is accepted once a \
                 majority of the nodes has agreed with it for the hold period. Check the time service if this was not intended"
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

/// The offset that a replica goes by.
#[derive(Debug, Clone, Copy)]
struct Offset {
    /// The offset in the replicated state when this one was chosen.
    logged_ms: i64,
    /// Shard time minus the node's time, plus [`Reading::accepted_ms`]. An accepted step does not change it.
    steady_ms: i64,
}

/// One replica's clock.
#[derive(Debug, Default)]
pub struct ShardClock {
    /// The highest base that it has had.
    floor_ms: i64,
    offset: Option<Offset>,
    last: ShardTime,
    is_waiting: bool,
}

impl ShardClock {
    /// The shard's time. `applied_ms` and `logged_ms` are the time and the offset of its replicated state.
    pub fn read(&mut self, reading: &Reading, applied_ms: u64, logged_ms: i64) -> ShardTime {
        let applied_base_ms = applied_ms.cast_signed() - reading.uptime_ms;
        let offset = match self.offset {
            Some(offset) if offset.logged_ms == logged_ms => offset,
            _ => self.choose_offset(reading, applied_base_ms, logged_ms),
        };
        let mut offset_ms = offset.steady_ms - reading.accepted_ms;
        if active(Mutant::ClockStepCounted) {
            offset_ms = offset_ms.max(0);
        }
        self.floor_ms = self.floor_ms.max(applied_base_ms);
        self.is_waiting = false;
        if reading.trust == Trust::Confirmed {
            self.floor_ms = self.floor_ms.max(reading.base_ms + offset_ms.min(0));
        }
        let now_ms = reading.uptime_ms + self.floor_ms.max(reading.base_ms + offset_ms);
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

    /// Follows a new offset in the log.
    ///
    /// Its leader's wall clock may have made a step that this node has not seen, holds back, or has started with. So the replica chooses
    /// between its own offset and the new one, with and without a pending step. It takes the earliest time that is not before the log's,
    /// because a later one could expire entries early.
    #[cold]
    fn choose_offset(&mut self, reading: &Reading, applied_base_ms: i64, logged_ms: i64) -> Offset {
        let own_ms = self.offset.map(|offset| offset.steady_ms - reading.accepted_ms);
        let least_ms = applied_base_ms - reading.base_ms - LOGGED_OFFSET_MS.cast_signed();
        let candidates = [own_ms, Some(logged_ms), Some(logged_ms + reading.pending_ms())];
        let plausible = candidates
            .into_iter()
            .flatten()
            .filter(|offset_ms| *offset_ms >= least_ms);
        // An unconfirmed time may be far off, and then says nothing about the candidates.
        let earliest_ms = plausible.min().filter(|_| reading.trust == Trust::Confirmed);
        let offset_ms = earliest_ms.unwrap_or(logged_ms);
        let is_set_back = own_ms.is_some_and(|own_ms| own_ms - offset_ms > LOGGED_OFFSET_MS.cast_signed());
        if is_set_back && offset_ms >= least_ms {
            self.floor_ms = applied_base_ms;
        }
        *self.offset.insert(Offset {
            logged_ms,
            steady_ms: offset_ms + reading.accepted_ms,
        })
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
    ///
    /// A forward step is logged at once, ahead of the next write, because a node that restarts adopts the stepped time without a hold. A
    /// backward step is logged once it is accepted, because that offset would advance the shard if the step were undone during a restart.
    pub fn offset_to_log(&self, reading: &Reading, logged_ms: i64) -> Option<i64> {
        let lead_ms = self.last.lead_ms;
        let offset_ms = if lead_ms.unsigned_abs() > LOGGED_OFFSET_MS {
            lead_ms
        } else {
            0
        };
        let is_due = lead_ms.abs_diff(logged_ms) > LOGGED_OFFSET_MS
            && reading.trust == Trust::Confirmed
            && reading.pending_ms() >= -STEP_MS.cast_signed();
        let may_lag = !active(Mutant::ClockLagUnlogged);
        (is_due && (may_lag || (offset_ms >= 0 && !reading.is_holding))).then_some(offset_ms)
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
        offset_ms: i64,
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
                    (self.offset_ms, self.applied_ms) = (offset_ms, self.shard.last().now_ms);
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

        /// The node after a restart, with the same log and wall clock.
        fn restarted(&self, downtime_ms: u64) -> Self {
            Self {
                uptime_ms: self.uptime_ms + downtime_ms,
                wrong_by_ms: self.wrong_by_ms,
                applied_ms: self.applied_ms,
                offset_ms: self.offset_ms,
                ..Self::default()
            }
        }

        /// Applies the log of a leader, and returns how far the shard's clock is then ahead of the true time.
        fn follow(&mut self, leader: &Self) -> i64 {
            (self.applied_ms, self.offset_ms) = (leader.applied_ms, leader.offset_ms);
            self.pass(100, Others::Same)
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
    fn a_forward_step_moves_no_shard_when_it_is_accepted_or_undone() {
        let mut node = confirmed();
        for (wrong_by_ms, offset_ms) in [(DAY, -DAY), (0, 0)] {
            node.wrong_by_ms = wrong_by_ms;
            assert!((0..700).all(|_| node.pass(100, Others::Same) == 0));
            assert_eq!((node.clock.held_ms(), node.offset_ms), (0, offset_ms));
            assert_eq!(node.shard.last().lead_ms(), offset_ms);
        }
    }

    #[test]
    fn a_restart_after_a_forward_step_counts_only_the_downtime() {
        for after_ms in [100, 70_000] {
            let mut node = confirmed();
            node.wrong_by_ms = DAY;
            node.pass(after_ms, Others::Same);
            assert_eq!(node.restarted(3_600_000).pass(70_000, Others::Same), 0);
        }
    }

    #[test]
    fn a_replica_has_its_leaders_time_whatever_it_has_seen_of_a_step() {
        for (by_ms, logged_after_ms) in [(DAY, 100), (-DAY, 61_000)] {
            let mut leader = confirmed();
            leader.applied_ms = START + leader.uptime_ms + 100;
            leader.wrong_by_ms = by_ms;
            let mut outdated = leader.restarted(0);
            let mut unstepped = confirmed();
            let mut holding = confirmed();
            let mut moved = confirmed();
            leader.pass(logged_after_ms, Others::Same);
            assert_eq!(leader.offset_ms, -by_ms);
            outdated.pass(logged_after_ms.max(300), Others::Same);
            for node in [&mut unstepped, &mut holding, &mut moved] {
                node.pass(logged_after_ms, Others::Same);
            }
            (holding.wrong_by_ms, moved.wrong_by_ms) = (by_ms, by_ms);
            moved.shard = ShardClock::default();
            for mut node in [outdated, unstepped, holding, moved] {
                assert_eq!(node.follow(&leader), 0, "{by_ms}");
                node.wrong_by_ms = by_ms;
                assert_eq!(node.pass(70_000, Others::Same), 0, "{by_ms}");
            }
        }
    }

    #[test]
    fn a_node_that_misses_a_step_of_the_majority_gives_its_clients_the_new_time() {
        let mut clock = NodeClock::default();
        for verdict in [
            Verdict::Agreed(START.cast_signed()),
            Verdict::Wrong(START.cast_signed() + DAY),
        ] {
            let reading = clock.read(START, 0);
            clock.judge(verdict, &reading);
        }
        let time = ShardClock::default().read(&clock.read(START, 0), 0, 0);
        assert_eq!((time.now_ms, time.lead_ms()), (START, -DAY));
    }

    #[test]
    fn time_runs_on_behind_an_accepted_backward_step_and_does_not_jump_when_it_is_undone() {
        let mut node = confirmed();
        node.wrong_by_ms = -DAY;
        assert_eq!(node.pass(70_000, Others::Same), 0);
        assert_eq!(node.offset_ms, DAY);
        node.wrong_by_ms = 0;
        assert_eq!(node.pass(70_000, Others::Same), 0);
        assert_eq!(node.offset_ms, 0);
    }

    #[test]
    fn a_state_that_is_ahead_advances_with_elapsed_time_and_counts_downtime() {
        let mut node = confirmed();
        node.applied_ms = (START + 1_100).saturating_add_signed(DAY);
        assert_eq!(node.pass(5_000, Others::Same), DAY);
        assert_eq!(node.restarted(3_600_000).pass(100, Others::Unknown), DAY);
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
