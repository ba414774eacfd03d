//! The time by which backups are dated and pruned.
//!
//! # Invariants
//! - One node's clock decides nothing in a cluster: only the time that a majority of the nodes agrees on counts.
//! - A schedule does not follow a step of that time before the step has lasted for [`PROBATION`], and prunes nothing meanwhile. This
//!   protects a single node too, and a cluster whose nodes share a wrong source of time.
//! - For the same period after its start, a schedule lets backups age only from the newest one on. A long stop and a wrong date look alike.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use generation_client::Client;
use generation_proto::backup::Backup;
use tokio::time::Instant;

use crate::cluster::{Clock, REQUEST_TIMEOUT};

/// The most by which clocks that agree may differ.
const TOLERANCE_MS: u64 = 5_000;

/// The least change of the agreed time that counts as a step.
const STEP_MS: u64 = 3 * TOLERANCE_MS;

/// How long a time that contradicts the monotonic clock or the destination must last before it is believed.
const PROBATION: Duration = Duration::from_hours(1);

/// The time that a majority of the nodes agrees on. It is this machine's clock if that agrees too.
pub(crate) async fn confirmed(client: &Client) -> Option<Clock> {
    let nodes = client.known_map().nodes;
    let ask = |node| client.ask_backup(Some(node), Backup::Schedule, REQUEST_TIMEOUT);
    let mut answers: FuturesUnordered<_> = nodes.iter().map(|node| ask(node.id)).collect();
    let mut clocks = Vec::new();
    while let Some(answer) = answers.next().await {
        clocks.extend(answer.ok().map(|(meta, _)| Clock::at(meta.server_time_ms)));
        if let Some(agreed_ms) = agreed(clocks.iter().map(|clock| clock.now_ms()).collect(), nodes.len()) {
            let own = Clock::local();
            let agrees = own.now_ms().abs_diff(agreed_ms) <= TOLERANCE_MS;
            return Some(if agrees { own } else { Clock::at(agreed_ms) });
        }
    }
    None
}

/// The median of a majority of `nodes` whose clocks agree.
fn agreed(mut times_ms: Vec<u64>, nodes: usize) -> Option<u64> {
    times_ms.sort_unstable();
    let mut majorities = times_ms.windows(nodes / 2 + 1);
    let close = majorities.find(|times| times[times.len() - 1] - times[0] <= TOLERANCE_MS)?;
    Some(close[close.len() / 2])
}

/// The time of one round of a schedule.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Dates {
    /// Dates a backup, and says when one is due.
    pub(crate) clock: Clock,
    /// The time to prune by. `None`: nothing may be pruned.
    pub(crate) pruning: Option<Clock>,
}

/// What a schedule remembers of the time.
#[derive(Debug, Default)]
pub(crate) struct ScheduleClock {
    /// The last time that was believed, which goes on by the monotonic clock.
    believed: Option<Clock>,
    /// Since when the agreed time has differed from that.
    differs_since: Option<Instant>,
    /// When the first round was, and the date of the newest backup then, which goes on likewise. The true time is not before it.
    floor: Option<(Instant, Option<Clock>)>,
}

impl ScheduleClock {
    /// Begins a round. `newest_ms` is the date of the cluster's newest backup.
    pub(crate) fn read(&mut self, confirmed: Option<Clock>, newest_ms: Option<u64>, interval: Duration) -> Dates {
        let (began, floor) = *self.floor.get_or_insert((Instant::now(), newest_ms.map(Clock::at)));
        let accepted = confirmed.filter(|confirmed| self.accepts(*confirmed, floor));
        if accepted.is_some() {
            (self.believed, self.differs_since) = (accepted, None);
        }
        let limit = floor.filter(|_| began.elapsed() < PROBATION);
        let limit_ms = limit.map_or(u64::MAX, |floor| floor.now_ms() + interval.as_millis() as u64);
        Dates {
            clock: self.believed.unwrap_or_else(Clock::local),
            pruning: accepted.map(|clock| Clock::at(clock.now_ms().min(limit_ms))),
        }
    }

    fn accepts(&mut self, confirmed: Clock, floor: Option<Clock>) -> bool {
        let confirmed_ms = confirmed.now_ms();
        let believed_ms = self.believed.map_or(confirmed_ms, Clock::now_ms);
        // The clock was wrong at the start, and has been set.
        let is_correction = floor
            .map(Clock::now_ms)
            .is_some_and(|floor_ms| confirmed_ms >= floor_ms && (believed_ms < floor_ms || confirmed_ms < believed_ms));
        if confirmed_ms.abs_diff(believed_ms) < STEP_MS || is_correction {
            return true;
        }
        let since = self.differs_since.get_or_insert_with(|| {
            let step_ms = confirmed_ms.cast_signed() - believed_ms.cast_signed();
            tracing::warn!(
                step_ms,
                "the cluster's clock has stepped; no backup is removed until that has lasted an hour"
            );
            Instant::now()
        });
        since.elapsed() >= PROBATION
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// The hours that a round dates and prunes by, if the nodes agree on `hour` and the newest backup is of hour 100.
    fn round(clock: &mut ScheduleClock, hour: Option<u64>) -> (u64, Option<u64>) {
        let confirmed = hour.map(|hour| Clock::at(hour * HOUR_MS));
        let dates = clock.read(confirmed, Some(100 * HOUR_MS), Duration::from_hours(2));
        let hour = |clock: Clock| clock.now_ms() / HOUR_MS;
        (hour(dates.clock), dates.pruning.map(hour))
    }

    #[test]
    fn only_a_majority_of_all_nodes_gives_a_time() {
        assert_eq!(agreed(vec![HOUR_MS, 10, 20], 3), Some(20));
        assert_eq!(agreed(vec![HOUR_MS, 10], 3), None);
        assert_eq!(agreed(vec![10, 20], 4), None);
        assert_eq!(agreed(vec![7], 1), Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_neither_dates_nor_prunes_until_it_has_lasted() {
        let clock = &mut ScheduleClock::default();
        assert_eq!(round(clock, Some(101)), (101, Some(101)));
        for wrong in [Some(125), Some(1), None] {
            assert_eq!(round(clock, wrong), (101, None));
            assert_eq!(round(clock, Some(101)), (101, Some(101)));
        }
        assert_eq!(round(clock, Some(125)), (101, None));
        tokio::time::advance(PROBATION).await;
        assert_eq!(round(clock, Some(126)), (126, Some(126)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_date_at_the_start_ages_no_backup_and_its_correction_is_followed_at_once() {
        for (wrong, pruning) in [(9_000, 102), (1, 1)] {
            let clock = &mut ScheduleClock::default();
            assert_eq!(round(clock, Some(wrong)), (wrong, Some(pruning)));
            assert_eq!(round(clock, Some(101)), (101, Some(101)));
        }
        let after_long_stop = &mut ScheduleClock::default();
        round(after_long_stop, Some(500));
        tokio::time::advance(PROBATION).await;
        assert_eq!(round(after_long_stop, Some(501)), (501, Some(501)));
    }
}
