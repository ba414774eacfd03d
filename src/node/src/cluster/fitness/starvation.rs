//! Decides whether a node is *starved*: it runs, but waits for a processor much of the time, as on an oversubscribed machine.
//!
//! A *wait* is the time by which a core's periodic tick is late because the core had no processor. Measuring that needs no additional
//! timer, but misses stalls that always fall between two ticks.
//!
//! # Invariants
//! - Time that a core spends on its own work is not a wait. Moving leaders off an overloaded node would only move the overload.
//! - A single pause never makes a node starved, however long it is.
//! - A node counts as starved only if more than half of the other nodes have low waits.
//!
//! The module reads no clock: the time is an argument.

use std::time::{Duration, Instant};

use generation_env::types::fitness::CpuWait;
use generation_mutants::mutants::{Mutant, active};

use super::disk::RECOVERED_FOR;

/// The time over which waits are summed.
const WINDOW: Duration = Duration::from_secs(4);

/// The most that one wait counts for.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The level is [`CpuWait::Raised`] if the waits take at least one part in this many of a window.
const RAISED_PARTS: u32 = 8;
/// The level is [`CpuWait::High`] if the waits take at least one part in this many of each of two consecutive windows.
const HIGH_PARTS: u32 = 3;

/// Sums the waits of one core.
#[derive(Debug, Default)]
pub(crate) struct WaitMeter {
    ticked_at: Option<Instant>,
    /// The length of the window so far, and the waits in it.
    elapsed: Duration,
    waited: Duration,
    /// The waits of the last window were high.
    was_high: bool,
    level: CpuWait,
}

impl WaitMeter {
    /// Records a tick for which the core has waited `wait`. Returns the new level if this ends a window and changes the level.
    pub(crate) fn observe(&mut self, now: Instant, wait: Duration) -> Option<CpuWait> {
        let before = self.ticked_at.replace(now)?;
        let counted = wait.min(MAX_WAIT);
        self.elapsed += now.saturating_duration_since(before).saturating_sub(wait) + counted;
        self.waited += counted;
        if self.elapsed < WINDOW {
            return None;
        }
        let elapsed = std::mem::take(&mut self.elapsed);
        let waited = std::mem::take(&mut self.waited);
        let is_high = waited * HIGH_PARTS >= elapsed;
        let level = if std::mem::replace(&mut self.was_high, is_high) && is_high {
            CpuWait::High
        } else if waited * RAISED_PARTS >= elapsed {
            CpuWait::Raised
        } else {
            CpuWait::Low
        };
        (std::mem::replace(&mut self.level, level) != level).then_some(level)
    }
}

/// Compares this node's waits with those of its peers.
#[derive(Debug, Default)]
pub(super) struct Starvation {
    starved_until: Option<Instant>,
}

impl Starvation {
    /// Whether the node is starved, given the level of its worst core, and for each other node whether its waits are raised.
    pub(super) fn judge(&mut self, now: Instant, own: CpuWait, others: impl Iterator<Item = bool>) -> bool {
        let is_starved = self.starved_until.is_some_and(|until| now < until);
        // Staying starved has a lower threshold than becoming starved, so that leaders do not move back and forth.
        let least = if is_starved { CpuWait::Raised } else { CpuWait::High };
        let margin = || others.map(|is_raised| if is_raised { -1 } else { 1 }).sum::<i64>();
        if own >= least && margin() > 0 && !active(Mutant::StarvedNodeLeads) {
            self.starved_until = Some(now + RECOVERED_FOR);
            return true;
        }
        is_starved
    }
}

#[cfg(test)]
mod tests {
    use generation_env::types::time::test_origin;

    use super::*;

    /// The changes of the level if ticks that are due every 100 ms wait for these times.
    fn levels(waits_ms: impl Iterator<Item = u64>) -> Vec<CpuWait> {
        let mut meter = WaitMeter::default();
        let mut now = test_origin();
        let observe = |wait_ms| {
            now += Duration::from_millis(100 + wait_ms);
            meter.observe(now, Duration::from_millis(wait_ms))
        };
        waits_ms.filter_map(observe).collect()
    }

    #[test]
    fn only_long_waits_that_recur_are_high() {
        let raised = CpuWait::Raised;
        let high = CpuWait::High;
        let low = CpuWait::Low;
        assert_eq!(levels((0..200).map(|_| 10)), []);
        assert_eq!(levels((0..200).map(|_| 30)), [raised]);
        assert_eq!(
            levels((0..200).map(|tick| if tick < 50 { 150 } else { 0 })),
            [raised, high, low]
        );
        assert_eq!(
            levels((0..200).map(|tick| if tick == 9 { 60_000 } else { 0 })),
            [raised, low]
        );
    }

    #[test]
    fn a_node_is_starved_only_beside_a_majority_that_waits_less_and_until_it_waits_little() {
        let mut starvation = Starvation::default();
        let now = test_origin();
        let mut judge = |seconds, own, others: [bool; 2]| {
            starvation.judge(now + Duration::from_secs(seconds), own, others.into_iter())
        };
        assert!(!judge(0, CpuWait::High, [true, false]) && !judge(0, CpuWait::Raised, [false; 2]));
        assert!(judge(0, CpuWait::High, [false; 2]) && judge(4, CpuWait::Raised, [false; 2]));
        assert!(judge(8, CpuWait::Low, [false; 2]) && !judge(9, CpuWait::Low, [false; 2]));
    }
}
