//! Finds the cores of this node that are stuck: in a system call that does not return, in an endless loop, or without a processor.
//!
//! Every core watches all others, because core 0 can be stuck too.
//!
//! # Invariants
//! - Time in which the observer did not run is not held against another core, so a pause of the whole process accuses none.
//! - A core is watched only between its first tick and the end of its loop. Its start may take much longer than that of the others.
//! - The fault ends only after [`RECOVERED_FOR`] without it.

use std::time::{Duration, Instant};

use generation_env::CoreId;
use generation_env::types::ticks::CoreTicks;

use super::disk::{MAX_STEP, RECOVERED_FOR};

/// How long a core may go without a tick.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// How often the replicas of a stuck core's shards are woken, because messages may be lost. They cannot quiesce again without that core.
const WAKE_UPS: u32 = 10;

/// The time between two such wake-ups.
const WAKE_UP_INTERVAL: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, Default)]
struct Watched {
    ticks: Option<u64>,
    /// For how long they have not changed.
    stood: Duration,
    wake_ups: u32,
}

impl Watched {
    fn is_stuck(&self) -> bool {
        self.stood >= STUCK_AFTER
    }
}

/// A request to wake the other replicas of a stuck core's shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WakeUp {
    pub(crate) core: CoreId,
    /// The core has only just been found stuck.
    pub(crate) is_first: bool,
}

/// One core's view of the others.
#[derive(Debug)]
pub(crate) struct CoreWatch {
    core: CoreId,
    ticks: CoreTicks,
    /// By core.
    watched: Vec<Watched>,
    observed_at: Option<Instant>,
    faulty_until: Option<Instant>,
}

impl CoreWatch {
    pub(crate) fn new((core, cores): (CoreId, CoreId), ticks: CoreTicks) -> Self {
        Self {
            core,
            ticks,
            watched: vec![Watched::default(); cores.into()],
            observed_at: None,
            faulty_until: None,
        }
    }

    /// Counts a tick of this core, and looks at the others. Only the first core that runs gets the wake-ups that are due.
    pub(crate) fn observe(&mut self, now: Instant) -> Vec<WakeUp> {
        self.ticks.advance(self.core);
        let before = self.observed_at.replace(now).unwrap_or(now);
        let step = now.saturating_duration_since(before).min(MAX_STEP);
        let mut wake_ups = Vec::new();
        let mut is_first_running = true;
        for (watched, core) in self.watched.iter_mut().zip(0..) {
            let ticks = self.ticks.of(core);
            if ticks.is_some() && ticks == watched.ticks {
                watched.stood += step;
            } else {
                *watched = Watched {
                    ticks,
                    ..Watched::default()
                };
            }
            if !watched.is_stuck() {
                is_first_running &= core >= self.core || ticks.is_none();
                continue;
            }
            self.faulty_until = Some(now + RECOVERED_FOR);
            if watched.wake_ups < WAKE_UPS && watched.stood >= STUCK_AFTER + WAKE_UP_INTERVAL * watched.wake_ups {
                let is_first = watched.wake_ups == 0;
                wake_ups.push(WakeUp { core, is_first });
                watched.wake_ups += 1;
            }
        }
        wake_ups.retain(|_| is_first_running);
        wake_ups
    }

    /// Whether another core is stuck, or was a moment ago.
    pub(crate) fn has_fault(&self, now: Instant) -> bool {
        self.faulty_until.is_some_and(|until| now < until)
    }

    /// Whether another core is stuck at this moment.
    pub(crate) fn is_any_stuck(&self) -> bool {
        self.watched.iter().any(Watched::is_stuck)
    }

    /// Has the others stop watching this core.
    pub(crate) fn end(&self) {
        self.ticks.end(self.core);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use generation_env::types::time::test_origin;

    use super::*;

    const TICK: Duration = Duration::from_millis(100);

    struct Node {
        watches: Vec<CoreWatch>,
        start: Instant,
    }

    impl Node {
        fn new() -> Self {
            let ticks = CoreTicks::default();
            Self {
                watches: (0..3).map(|core| CoreWatch::new((core, 3), ticks.clone())).collect(),
                start: test_origin(),
            }
        }

        /// Runs some cores. Returns each wake-up as its tick, its sender and the stuck core.
        fn run(&mut self, ticks: Range<u32>, cores: &[usize]) -> Vec<(u32, usize, CoreId)> {
            let mut found = Vec::new();
            for tick in ticks {
                for &core in cores {
                    let wake_ups = self.watches[core].observe(self.start + TICK * tick);
                    found.extend(wake_ups.iter().map(|wake_up| (tick, core, wake_up.core)));
                }
            }
            found
        }
    }

    #[test]
    fn the_first_running_core_acts_for_a_stuck_one_and_the_fault_outlasts_it() {
        for (running, stuck) in [([1, 2], 0), ([0, 2], 1)] {
            let mut node = Node::new();
            node.run(0..5, &[usize::from(stuck), running[0], running[1]]);
            let expected = (0..WAKE_UPS).map(|count| (24 + 3 * count, running[0], stuck));
            assert_eq!(node.run(5..100, &running), expected.collect::<Vec<_>>());
            assert_eq!(node.run(100..110, &[usize::from(stuck), running[0], running[1]]), []);
            let has_fault = |tick: u32| node.watches[2].has_fault(node.start + TICK * tick);
            assert!(has_fault(148) && !has_fault(149));
        }
    }

    #[test]
    fn no_core_is_stuck_before_its_start_after_its_end_or_in_a_pause_of_all() {
        let mut node = Node::new();
        assert_eq!(node.run(0..50, &[0, 1]), []);
        assert_eq!(node.run(900..910, &[0, 1, 2]), []);
        node.watches[1].end();
        assert_eq!(node.run(910..960, &[0, 2]), []);
    }
}
