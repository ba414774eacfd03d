//! Decides when the shards of a core propose their next log entries and start their next `ReadIndex` rounds.
//!
//! Replicating an entry costs about the same whether it holds one write or hundreds. Entries that several shards propose in one turn also
//! share a journal frame, a datagram to each follower, and that follower's frame and reply. Read rounds that start in one turn likewise
//! share one request. Proposing every write on arrival would waste CPU, and waiting for each commit before the next proposal would add
//! latency.
//!
//! The shards of a core therefore act together, at moments called *beats*. Writes and reads have separate beats, so that neither waits for
//! the other. An idle core overlaps its commits to save time, and a busy core collects larger batches to save CPU:
//!
//! ```text
//! idle core   ├─────── commit ───────┤             busy core   ├─── commit ───┤╌╌├─── commit ───┤
//!                    ├─────── commit ───────┤                               linger
//!                            ├─────── commit ───────┤
//! ```
//!
//! # Invariants
//! - The next beat is due as soon as any entry or round of the last beat has completed, so a single client never waits. Otherwise it is due
//!   after one *period*, which is a third of the measured completion time and at least [`MIN_PERIOD`]. No shard waits for other shards for
//!   longer than [`BUSY_PERIOD`], however slow they are.
//! - If a write beat comes well after it was due, writes are sparse and waiting would batch few of them. The next period is then a quarter
//!   of the completion time, unless several writes arrive meanwhile.
//! - If [appends from other nodes](foreign) arrive between beats that carry several writes, an idle core waits up to one more period for
//!   the next such append, and proposes in the same turn.
//! - On a [busy](load) core the period is at least [`BUSY_PERIOD`].
//! - A shard that has entries or rounds in flight starts the next one no sooner than a period after the newest. It starts none while
//!   [`PIPELINE`] are in flight, or once the oldest has been in flight for [`PIPELINE`] periods, measured without the adjustments for
//!   sparse writes and for appends from other nodes. Writes that wait then have not been proposed, so their outcome is not in doubt if the
//!   leader is lost.
//! - After a commit, the next write beat [lingers](linger) for the clients that were just answered, because they usually send again. It
//!   waits no longer than the least of half that commit's duration, one period, and [`MAX_LINGER`].

mod foreign;
mod linger;
mod load;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use self::foreign::ForeignAppends;
use self::linger::Lingering;
use self::load::Load;

/// The most entries that a shard has in flight, unless an entry has left work unfinished. The same limit applies to read rounds.
pub(crate) const PIPELINE: usize = 6;

/// The number of periods in one completion time. [`SPARSE_BEATS`] replaces it while writes are sparse.
const BEATS: u32 = 3;
const SPARSE_BEATS: u32 = 4;

/// The shortest period of an idle core, and of a busy one.
const MIN_PERIOD: Duration = Duration::from_micros(500);
const BUSY_PERIOD: Duration = Duration::from_millis(10);

/// The longest linger.
const MAX_LINGER: Duration = Duration::from_millis(3);

/// The kind of work that a beat starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    Writes,
    Reads,
}

/// The number of a shard's entries or read rounds in flight, and the start times of the oldest and the newest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InFlight {
    pub(crate) count: usize,
    pub(crate) oldest: Instant,
    pub(crate) newest: Instant,
}

/// The timing of the beats of one kind of traffic.
#[derive(Debug, Default)]
struct Rhythm {
    last: Cell<Option<Instant>>,
    /// Whether an entry or round of the last beat has completed.
    is_answered: Cell<bool>,
    /// The last beat came well after it was due.
    follows_pause: Cell<bool>,
    /// The estimated completion time of an entry or round. It falls at once, but at most doubles per sample, so one stall hardly affects
    /// it.
    answer_time: Cell<Duration>,
    /// `answer_time` divided by [`BEATS`]. It is cached because every turn needs it.
    period: Cell<Duration>,
}

#[derive(Debug, Default)]
struct Shared {
    /// Indexed by [`Traffic`].
    rhythms: [Rhythm; 2],
    linger: Lingering,
    /// The number of writes that have arrived since the last write beat.
    arrived: Cell<usize>,
    appends: ForeignAppends,
    load: Load,
}

/// The beat that the shards of a core share. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Beat(Rc<Shared>);

impl Beat {
    /// Returns when a shard may start work that has been waiting since `since`.
    ///
    /// `own` describes what the shard already has in flight. `None` means that some of that must complete first.
    #[inline]
    pub(crate) fn due(&self, traffic: Traffic, since: Instant, own: Option<InFlight>) -> Option<Instant> {
        let rhythm = self.rhythm(traffic);
        let period = self.period(traffic);
        let next = match rhythm.last.get() {
            Some(last) if last < since && !rhythm.is_answered.get() => last + period.min(BUSY_PERIOD),
            Some(last) if last < since && traffic == Traffic::Writes => self.0.linger.until().unwrap_or(since),
            // A beat that has begun meanwhile can still be joined.
            _ => since,
        };
        let Some(own) = own else { return Some(next) };
        let at = next.max(since).max(own.newest + period);
        let overdue = own.oldest + self.usual_period(traffic) * PIPELINE as u32;
        (own.count < PIPELINE && at < overdue).then_some(at)
    }

    /// Whether the time that [`Self::due`] returns has been reached at `now`.
    #[inline]
    pub(crate) fn is_due(&self, traffic: Traffic, (since, now): (Instant, Instant), own: Option<InFlight>) -> bool {
        let rhythm = self.rhythm(traffic);
        if own.is_some() || (!rhythm.is_answered.get() && rhythm.last.get().is_some_and(|last| last < since)) {
            self.0.load.measure(now);
        }
        self.due(traffic, since, own).is_some_and(|due| due <= now)
    }

    /// Records a beat: a shard has proposed an entry or started a read round.
    #[inline]
    pub(crate) fn strike(&self, traffic: Traffic, now: Instant) {
        let rhythm = self.rhythm(traffic);
        let last = rhythm.last.replace(Some(now));
        let answer_time = rhythm.answer_time.get();
        // With a shorter completion time the period is at its minimum anyway. The margin allows for a timer that fires a little late.
        if answer_time > BEATS * MIN_PERIOD && last < Some(now) {
            let pause = rhythm.period.get() + MIN_PERIOD / 4;
            rhythm.follows_pause.set(last.is_none_or(|last| last + pause < now));
        }
        rhythm.is_answered.set(false);
        if traffic == Traffic::Writes {
            self.0.linger.release();
            let writes = self.0.arrived.take();
            if last < Some(now) {
                self.0.appends.beat(writes);
            }
        }
    }

    /// Records the completion of an entry or round that started at `began`. Returns whether it belonged to the last beat.
    #[inline]
    pub(crate) fn answered(&self, traffic: Traffic, began: Instant, now: Instant) -> bool {
        let rhythm = self.rhythm(traffic);
        let took = now.saturating_duration_since(began);
        rhythm
            .answer_time
            .update(|time| took.min(2 * time.max(BEATS * MIN_PERIOD)));
        rhythm.period.set(rhythm.answer_time.get() / BEATS);
        let is_last = rhythm.last.get() <= Some(began);
        rhythm.is_answered.update(|is_answered| is_answered || is_last);
        is_last
    }

    /// Records that an entry has been applied and that `writes` writes were answered. This may start a linger for those clients.
    pub(crate) fn committed(&self, proposed: Instant, now: Instant, writes: usize) {
        let is_last = self.answered(Traffic::Writes, proposed, now);
        if self.0.linger.join(now, writes) || !is_last {
            return;
        }
        let period = self.usual_period(Traffic::Writes);
        let waiting = self.0.arrived.get();
        let until = now
            + (now.saturating_duration_since(proposed) / 2)
                .min(period)
                .min(MAX_LINGER);
        // The linger must not delay writes that are already waiting beyond the beat that they would have had without this commit.
        let until = if waiting > 0 {
            until.min(proposed + self.period(Traffic::Writes))
        } else {
            until
        };
        if now < until {
            self.0.linger.open(until, (writes, waiting), self.0.load.is_busy());
        }
    }

    /// Counts writes that have arrived at any shard of the core, and ends the linger if most of the expected writes are there.
    ///
    /// Call it with a count of 0 after the commits of a turn.
    #[inline]
    pub(crate) fn arrive(&self, now: Instant, writes: usize) {
        self.0.arrived.update(|arrived| arrived + writes);
        self.0.linger.arrive(now, writes);
    }

    /// Records that this turn writes a journal frame for another node's leader. The core's own entries can share that frame.
    #[inline]
    pub(crate) fn share_frame(&self) {
        self.0.appends.arrive();
    }

    /// Ends the turn that started at `began`, and adds its duration to the core's load. `now` is called only if the time is needed.
    #[inline]
    pub(crate) fn count_turn(&self, began: Instant, now: impl FnOnce() -> Instant) {
        self.0.appends.end_turn();
        self.0.load.count_turn(began, now);
    }

    /// Returns the approximate duration of the longest recent turn, which is measured only while the core batches.
    pub(crate) fn longest_turn(&self, now: Instant) -> Duration {
        self.0.load.longest_turn(now)
    }

    /// Returns the time from the last beat to the next.
    #[inline]
    fn period(&self, traffic: Traffic) -> Duration {
        let rhythm = self.rhythm(traffic);
        if traffic == Traffic::Writes
            && !self.0.load.is_busy()
            && let Some(periods) = self.0.appends.periods()
        {
            return periods * self.usual_period(traffic);
        }
        // Of several shards, only the first would get the shorter period, and the others would need a beat of their own.
        let is_lone_write = traffic == Traffic::Writes && self.0.arrived.get() <= 1;
        if rhythm.follows_pause.get() && is_lone_write && !self.0.load.is_busy() {
            (rhythm.answer_time.get() / SPARSE_BEATS).max(MIN_PERIOD)
        } else {
            self.usual_period(traffic)
        }
    }

    fn usual_period(&self, traffic: Traffic) -> Duration {
        let least = if self.0.load.is_busy() { BUSY_PERIOD } else { MIN_PERIOD };
        self.rhythm(traffic).period.get().max(least)
    }

    #[inline]
    fn rhythm(&self, traffic: Traffic) -> &Rhythm {
        &self.0.rhythms[traffic as usize]
    }
}
