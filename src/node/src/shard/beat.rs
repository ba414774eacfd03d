//! A core's *beat*: the moments at which all its shards propose their next entries, and those at which they begin their read rounds.
//!
//! An entry costs the same with one write or with hundreds, and the entries of one turn share a journal frame, a datagram to each follower,
//! and that follower's frame and reply. So do the rounds of one turn share a request. Writes and reads beat separately, so that neither
//! waits for the other.
//!
//! ```text
//! idle core   ├─────── commit ───────┤             busy core   ├─── commit ───┤╌╌├─── commit ───┤
//!                    ├─────── commit ───────┤                               linger
//!                            ├─────── commit ───────┤
//! ```
//!
//! # Invariants
//! - The next beat is due as soon as anything of the last has been answered, so a lone client never waits. Otherwise it is due after a
//!   *period*: a third of the time that an answer takes, and at least [`MIN_PERIOD`]. No shard waits for others for longer than
//!   [`BUSY_PERIOD`], however slow they are.
//! - A beat of writes that nothing had to wait for shows that they are sparse, so that waiting would batch little. The period after it is
//!   a quarter, unless several writes arrive meanwhile.
//! - While [other nodes append](foreign) between beats of several writes, an idle core waits up to a second period for their next append,
//!   and beats in that turn.
//! - An idle core thus spends CPU to save time. On a [busy](load) one the period is at least [`BUSY_PERIOD`], so it batches instead.
//! - A shard follows its own unanswered entries or rounds a period apart, and not at all once they take [`PIPELINE`] usual periods. What waits
//!   then has not been proposed, and is not in doubt if the leader is lost.
//! - A beat of writes that a commit has made due [lingers](linger) for at most half of that commit's time, a period, and [`MAX_LINGER`].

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

/// The most entries of a shard in flight, unless one has left work behind, and the most read rounds.
pub const PIPELINE: usize = 6;

/// Beats in the time that an answer takes, and as many after a pause.
const BEATS: u32 = 3;
const SPARSE_BEATS: u32 = 4;

/// The shortest period of an idle core, and of a busy one.
const MIN_PERIOD: Duration = Duration::from_micros(500);
const BUSY_PERIOD: Duration = Duration::from_millis(10);

/// The longest linger.
const MAX_LINGER: Duration = Duration::from_millis(3);

/// What a beat starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    Writes,
    Reads,
}

/// A shard's unanswered entries, or rounds: how many, and when the first and the last began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InFlight {
    pub(crate) count: usize,
    pub(crate) oldest: Instant,
    pub(crate) newest: Instant,
}

/// The beats of one kind of traffic.
#[derive(Debug, Default)]
struct Rhythm {
    last: Cell<Option<Instant>>,
    /// Something of the last beat has been answered.
    is_answered: Cell<bool>,
    /// The last beat came well after it was due.
    follows_pause: Cell<bool>,
    /// The time that an answer takes. It follows a shorter one at once, and a longer one by doubling, so that a stall hardly counts.
    answer_time: Cell<Duration>,
    /// That time divided by [`BEATS`], because every turn needs it.
    period: Cell<Duration>,
}

#[derive(Debug, Default)]
struct Shared {
    /// By [`Traffic`].
    rhythms: [Rhythm; 2],
    linger: Lingering,
    /// Writes that have arrived since their last beat.
    arrived: Cell<usize>,
    appends: ForeignAppends,
    load: Load,
}

/// The beat that the shards of a core share. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Beat(Rc<Shared>);

/// A released name of [`Beat`].
pub type Company = Beat;

/// A released name of [`Beat`].
pub type Linger = Beat;

impl Beat {
    /// When a shard may start what has waited `since` then, behind what it has in flight itself. `None`: not before that is answered.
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

    /// Whether that is `now`.
    #[inline]
    pub(crate) fn is_due(&self, traffic: Traffic, (since, now): (Instant, Instant), own: Option<InFlight>) -> bool {
        let rhythm = self.rhythm(traffic);
        if own.is_some() || (!rhythm.is_answered.get() && rhythm.last.get().is_some_and(|last| last < since)) {
            self.0.load.measure(now);
        }
        self.due(traffic, since, own).is_some_and(|due| due <= now)
    }

    /// A shard has proposed an entry, or begun a round.
    #[inline]
    pub(crate) fn strike(&self, traffic: Traffic, now: Instant) {
        let rhythm = self.rhythm(traffic);
        let last = rhythm.last.replace(Some(now));
        let answer_time = rhythm.answer_time.get();
        // Otherwise the period is the shortest anyway. A timer may fire a little late.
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

    /// What a shard `began` then has ended. Returns whether it was of the last beat.
    #[inline]
    pub(crate) fn answered(&self, traffic: Traffic, began: Instant, now: Instant) -> bool {
        let (rhythm, took) = (self.rhythm(traffic), now.saturating_duration_since(began));
        rhythm
            .answer_time
            .update(|time| took.min(2 * time.max(BEATS * MIN_PERIOD)));
        rhythm.period.set(rhythm.answer_time.get() / BEATS);
        let is_last = rhythm.last.get() <= Some(began);
        rhythm.is_answered.update(|is_answered| is_answered || is_last);
        is_last
    }

    /// An entry that was `proposed` then has been applied, and so many `writes` are answered.
    pub(crate) fn committed(&self, proposed: Instant, now: Instant, writes: usize) {
        let is_last = self.answered(Traffic::Writes, proposed, now);
        if self.0.linger.join(now, writes) || !is_last {
            return;
        }
        let (period, waiting) = (self.usual_period(Traffic::Writes), self.0.arrived.get());
        let until = now
            + (now.saturating_duration_since(proposed) / 2)
                .min(period)
                .min(MAX_LINGER);
        // Writes that wait already would have had their beat without the commit.
        let until = if waiting > 0 {
            until.min(proposed + self.period(Traffic::Writes))
        } else {
            until
        };
        if now < until {
            self.0.linger.open(until, (writes, waiting), self.0.load.is_busy());
        }
    }

    /// Counts writes that have arrived at any shard of the core, and ends the linger if most of those expected have. Call it with none after
    /// a turn's commits.
    #[inline]
    pub(crate) fn arrive(&self, now: Instant, writes: usize) {
        self.0.arrived.update(|arrived| arrived + writes);
        self.0.linger.arrive(now, writes);
    }

    /// This turn writes a journal frame for another node's leader, which the core's own entries can share.
    #[inline]
    pub(crate) fn share_frame(&self) {
        self.0.appends.arrive();
    }

    /// Ends the turn that `began` then, and counts it as work. `now` reads the clock, if that is of any use.
    #[inline]
    pub(crate) fn count_turn(&self, began: Instant, now: impl FnOnce() -> Instant) {
        self.0.appends.end_turn();
        self.0.load.count_turn(began, now);
    }

    /// About the longest recent turn of a core that batches.
    pub(crate) fn longest_turn(&self, now: Instant) -> Duration {
        self.0.load.longest_turn(now)
    }

    /// The period after the last beat.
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
