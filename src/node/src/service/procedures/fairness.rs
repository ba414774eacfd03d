//! Keeps procedures, such as Lua scripts, from starving the other work of their core.
//!
//! A request takes several turns of the core, and would wait for a slice of a script in each of them. Two mechanisms limit that:
//!
//! - `Pace` bounds the work on procedures in one turn. On a core that has had other requests lately, the bound is lower, and a turn that
//!   reaches it allows a *pause*, in which no procedure runs. The pause is taken only while other requests wait or keep arriving. It lasts
//!   at most as long as the work did by the core's clock, and at most `MAX_PAUSE`.
//! - `Permit` lets a core run only one *long* procedure at a time, which is one that outlasts a slice and continues in later turns. When
//!   long procedures have followed each other for `BUSY_TIME`, the next waits for `GAP`, so that backups and splits can begin.

use std::time::{Duration, Instant};

/// The work on procedures after which a turn takes no more, in Lua instructions: about 4 ms, or 1 ms beside other requests.
const TURN_WORK: usize = 200_000;
const SHARED_TURN_WORK: usize = 50_000;

/// For this long after any other request, `SHARED_TURN_WORK` applies.
const NEIGHBOUR_TIME: Duration = Duration::from_secs(1);

/// The longest pause.
const MAX_PAUSE: Duration = Duration::from_millis(4);

/// A pause outlasts the last other request by its greatest length divided by this. A client that sends one request after another would
/// otherwise get a single reply for each slice.
const LINGER_DIVISOR: u32 = 8;

/// For how long long procedures may follow each other, and the gap that follows. Backups and splits begin in a gap.
const BUSY_TIME: Duration = Duration::from_secs(1);
const GAP: Duration = Duration::from_millis(100);

/// A core's right to run one long procedure.
#[derive(Debug, Default)]
pub(super) struct Permit {
    is_taken: bool,
    /// Since when it has been taken without a gap, and when it was last released.
    busy: Option<(Instant, Instant)>,
    gap_until: Option<Instant>,
}

impl Permit {
    pub(super) const fn is_free(&self) -> bool {
        !self.is_taken && self.gap_until.is_none()
    }

    pub(super) const fn gap_until(&self) -> Option<Instant> {
        self.gap_until
    }

    pub(super) fn advance(&mut self, now: Instant) {
        self.gap_until.take_if(|until| *until <= now);
    }

    pub(super) fn take(&mut self, now: Instant) {
        let since = self.busy.filter(|(_, released)| now < *released + GAP);
        (self.is_taken, self.busy) = (true, Some(since.unwrap_or((now, now))));
    }

    pub(super) fn release(&mut self, now: Instant) {
        let since = self.busy.map_or(now, |(since, _)| since);
        (self.is_taken, self.busy) = (false, Some((since, now)));
        self.gap_until = (since + BUSY_TIME <= now).then_some(now + GAP);
    }
}

/// The pause that a turn with much work on procedures allows.
#[derive(Debug, Clone, Copy)]
struct Pause {
    /// Its latest end.
    until: Instant,
    /// For how long it goes on without other requests.
    linger: Duration,
    demand: Demand,
}

/// The other requests since the work that a pause follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Demand {
    None,
    /// Some are unanswered.
    Waiting,
    /// All are answered, the last one at this time.
    Answered(Instant),
}

impl Pause {
    /// Its end, unless further requests arrive. `None`: no request has needed it.
    fn end(&self) -> Option<Instant> {
        match self.demand {
            Demand::None => None,
            Demand::Waiting => Some(self.until),
            Demand::Answered(at) => Some(self.until.min(at + self.linger)),
        }
    }
}

/// When procedures may run, and how much.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The core's count of other requests when procedures last looked, and until when that counts as recent.
    others: u64,
    shared_until: Option<Instant>,
    pause: Option<Pause>,
    /// The end of the pause that holds in this turn.
    paused_until: Option<Instant>,
    /// When this turn's procedures began, if a pause may follow them.
    began: Option<Instant>,
}

impl Pace {
    /// Begins the procedures of the turn that has the time `now`. Returns the work that they may take.
    ///
    /// `others` counts the reads and writes that were not procedures, and `are_waiting` says whether any of those is unanswered.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        others: u64,
        are_waiting: impl FnOnce() -> bool,
        clock: impl FnOnce() -> Instant,
    ) -> usize {
        let have_arrived = std::mem::replace(&mut self.others, others) != others;
        if have_arrived {
            self.shared_until = Some(now + NEIGHBOUR_TIME);
        }
        self.shared_until.take_if(|until| *until <= now);
        self.pause.take_if(|pause| pause.until <= now);
        if let Some(pause) = &mut self.pause {
            if are_waiting() {
                pause.demand = Demand::Waiting;
            } else if have_arrived || pause.demand == Demand::Waiting {
                pause.demand = Demand::Answered(now);
            }
        }
        self.paused_until = self.pause.and_then(|pause| pause.end()).filter(|end| now < *end);
        match (self.paused_until, self.shared_until) {
            (Some(_), _) => 0,
            (None, Some(_)) => {
                self.began = Some(clock());
                SHARED_TURN_WORK
            }
            (None, None) => TURN_WORK,
        }
    }

    /// Ends the procedures of a turn, which have taken this much work. `others` is the count after their own reads and writes.
    pub(super) fn end(&mut self, work: usize, others: u64, clock: impl FnOnce() -> Instant) {
        self.others = others;
        if let Some(began) = self.began.take().filter(|_| work >= SHARED_TURN_WORK) {
            let ended = clock();
            let length = ended.saturating_duration_since(began).min(MAX_PAUSE);
            self.pause = Some(Pause {
                until: ended + length,
                linger: length / LINGER_DIVISOR,
                demand: Demand::None,
            });
        }
    }

    /// Whether a pause is possible. Every turn must then [begin](Self::begin), so that other requests are dated as they arrive.
    #[inline]
    pub(super) const fn may_pause(&self) -> bool {
        self.pause.is_some()
    }

    /// The end of the pause that holds in this turn, if one does.
    pub(super) const fn paused_until(&self) -> Option<Instant> {
        self.paused_until
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// A core whose times are microseconds since its start.
    struct Core {
        pace: Pace,
        origin: Instant,
        others: u64,
    }

    impl Core {
        /// A core that has served one other request, and then run a slice from time 0 to `took_us`.
        fn after_slice(took_us: u64) -> Self {
            let mut core = Self {
                pace: Pace::default(),
                origin: test_origin(),
                others: 1,
            };
            let ended = core.at(took_us);
            let work = core.pace.begin(core.origin, 1, || false, || core.origin);
            assert_eq!(work, SHARED_TURN_WORK);
            core.pace.end(work, 1, || ended);
            core
        }

        fn at(&self, us: u64) -> Instant {
            self.origin + Duration::from_micros(us)
        }

        /// Runs a turn without work on procedures. Returns the end of the pause that holds in it.
        fn turn(&mut self, us: u64, arrived: u64, are_waiting: bool) -> Option<u128> {
            let now = self.at(us);
            self.others += arrived;
            let work = self.pace.begin(now, self.others, || are_waiting, || now);
            self.pace.end(0, self.others, || now);
            let end = self.pace.paused_until();
            assert_eq!(work == 0, end.is_some());
            end.map(|end| (end - self.origin).as_micros())
        }
    }

    #[test]
    fn a_request_that_was_answered_before_the_work_causes_no_pause() {
        assert_eq!(Core::after_slice(800).turn(800, 0, false), None);
    }

    #[test]
    fn a_pause_lasts_at_most_as_long_as_the_work_took() {
        for (took_us, end_us) in [(200, 400), (3_000, 6_000), (50_000, 54_000)] {
            let mut core = Core::after_slice(took_us);
            assert_eq!(core.turn(took_us, 0, true), Some(end_us.into()));
            assert_eq!(core.turn(end_us, 1, true), None);
        }
    }

    #[test]
    fn a_pause_ends_soon_after_the_last_request_is_answered() {
        let mut core = Core::after_slice(800);
        assert_eq!(core.turn(800, 1, true), Some(1_600));
        assert_eq!(core.turn(1_000, 0, false), Some(1_100));
        assert_eq!(core.turn(1_100, 0, false), None);
    }

    #[test]
    fn requests_that_follow_each_other_get_half_of_the_time() {
        let mut core = Core::after_slice(800);
        for us in (800..1_600).step_by(80) {
            assert_eq!(core.turn(us, 1, false), Some(u128::from(us + 100).min(1_600)));
        }
        assert_eq!(core.turn(1_600, 1, false), None);
    }
}
