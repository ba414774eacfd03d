//! Keeps procedures, such as Lua scripts, from starving the other work of their core.
//!
//! A request takes several turns of the core, and would wait for a slice of a script in each of them. Two mechanisms limit that:
//!
//! - `Pace` bounds the work on procedures in one turn. While the core also has other requests, the bound is lower, and a turn that reaches
//!   it is followed by a pause in which no procedure runs. The pause lasts as long as the work did, up to `MAX_REST`.
//! - `Permit` lets a core run only one *long* procedure at a time, which is one that outlasts a slice and continues in later turns. When
//!   long procedures have followed each other for `BUSY_TIME`, the next waits for `GAP`, so that backups and splits can begin.

use std::time::{Duration, Instant};

use generation_commands::procedure::Runner;

/// The work on procedures after which a turn takes no more, in Lua instructions: about 4 ms, or 1 ms beside other requests.
const TURN_WORK: usize = 200_000;
const SHARED_TURN_WORK: usize = 50_000;

/// For this long after any other request, procedures leave half of the core's time free.
const NEIGHBOUR_TIME: Duration = Duration::from_secs(1);

/// The longest pause after a slice of script work. Up to this limit, a pause lasts as long as the slice did.
const MAX_REST: Duration = Duration::from_millis(4);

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

/// When procedures may run.
///
/// A request takes several turns, more if it needs other nodes, and would wait for a slice of a script in each. So while the core has other
/// requests, a turn that is long because of procedures is followed by as much time without them.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The core's count of other requests when procedures last looked, and until when that counts as recent.
    others: u64,
    shared_until: Option<Instant>,
    rest_until: Option<Instant>,
}

impl Pace {
    /// Begins a turn, given the count of the reads and writes that were not procedures. Returns the work that it may take.
    pub(super) fn begin(&mut self, now: Instant, others: u64) -> usize {
        if std::mem::replace(&mut self.others, others) != others {
            self.shared_until = Some(now + NEIGHBOUR_TIME);
        }
        self.shared_until.take_if(|until| *until <= now);
        self.rest_until.take_if(|until| *until <= now);
        match (self.rest_until, self.shared_until) {
            (Some(_), _) => 0,
            (None, Some(_)) => SHARED_TURN_WORK,
            (None, None) => TURN_WORK,
        }
    }

    /// Ends the turn that began at `now`, and has taken this much work. `others` is the count after its procedures' own writes.
    pub(super) fn end(&mut self, now: Instant, work: usize, others: u64) {
        self.others = others;
        if self.shared_until.is_some() && work >= SHARED_TURN_WORK {
            let time = Runner::time_of(work);
            self.rest_until = Some(now + time + time.min(MAX_REST));
        }
    }

    pub(super) fn rest_until(&self) -> Option<Instant> {
        self.rest_until
    }
}
