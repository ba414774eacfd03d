//! How often each command was sent, and how long it took until its reply, for `INFO commandstats`.
//!
//! A connection times one command at a time. So the times of pipelined commands are a sample, and cost almost nothing.

use std::time::Duration;

use crate::command::Command;

#[derive(Debug, Clone, Copy, Default)]
struct Tally {
    calls: u64,
    timed: u64,
    time_ns: u64,
}

/// The calls of each command, and their time.
#[derive(Debug)]
pub(crate) struct Usage {
    tallies: Box<[Tally; Command::ALL.len()]>,
    is_empty: bool,
}

impl Default for Usage {
    fn default() -> Self {
        Self {
            tallies: Box::new([Tally::default(); Command::ALL.len()]),
            is_empty: true,
        }
    }
}

impl Usage {
    #[inline]
    pub(crate) fn count(&mut self, command: Command) {
        self.tallies[command as usize].calls += 1;
        self.is_empty = false;
    }

    pub(crate) fn time(&mut self, command: Command, time: Duration) {
        let tally = &mut self.tallies[command as usize];
        (tally.timed, tally.time_ns) = (tally.timed + 1, tally.time_ns + time.as_nanos() as u64);
        self.is_empty = false;
    }

    /// Whether it has nothing to [report](Self::report).
    pub(crate) const fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Moves the counts into `sum`, where `timed` counts the calls whose time has been estimated. The others wait for the next sample.
    pub(crate) fn report(&mut self, sum: &mut Self) {
        sum.is_empty &= std::mem::replace(&mut self.is_empty, true);
        for (own, sum) in self.tallies.iter_mut().map(std::mem::take).zip(sum.tallies.iter_mut()) {
            sum.calls += own.calls;
            if let Some(mean_ns) = own.time_ns.checked_div(own.timed) {
                let untimed = sum.calls - std::mem::replace(&mut sum.timed, sum.calls);
                sum.time_ns = sum.time_ns.saturating_add(mean_ns.saturating_mul(untimed));
            }
        }
    }

    /// The fields of the commands that have been sent.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (String, String)> {
        let used = Command::ALL.iter().zip(self.tallies.iter());
        used.filter(|(_, tally)| tally.calls > 0).map(|(command, tally)| {
            let calls = tally.calls;
            let micros = tally.time_ns / 1_000;
            let mean_ns = tally.time_ns / tally.calls;
            let mean = format!("{}.{:02}", mean_ns / 1_000, mean_ns % 1_000 / 10);
            (
                format!("cmdstat_{}", command.spec().name),
                format!("calls={calls},usec={micros},usec_per_call={mean}"),
            )
        })
    }
}
