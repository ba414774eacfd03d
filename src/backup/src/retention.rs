//! Which backups are kept.
//!
//! The rules read only manifests, and applying them again to what they have kept removes nothing more. So a flush is recognised by two
//! neighbouring backups, and both stay: without the later one, a database that has filled again would hide it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::time::Duration;

use generation_engine::DATABASES;
use generation_health::BackupId;

use crate::listed::{DATE_SLACK_MS, Listed, age, is_postdated};
use crate::{Incarnation, Manifest};

/// The most flushes whose backups are kept.
const MAX_FLUSHES: usize = 3;

const DAY_MS: u64 = 86_400_000;

/// Which backups are kept, for each incarnation. A backup is removed only if no rule keeps it, and the newest always stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keeps so many of the newest.
    pub keep: Option<NonZeroUsize>,
    /// Keeps those that are younger.
    pub older_than: Option<Duration>,
    /// Keeps the last backup of each of so many days in UTC. Days without a backup do not count.
    pub daily: usize,
    /// Keeps the last backup of each of so many weeks, which begin on Monday.
    pub weekly: usize,
    /// Keeps the backups around a flush for so long after it.
    pub before_flush: Duration,
}

impl Retention {
    /// The backups among `all`, which are oldest first, that are not kept at `now_ms`. Unreadable ones are always kept.
    pub fn surplus<'a>(&self, all: &'a [Listed], now_ms: u64) -> Vec<&'a Listed> {
        let incarnations = Incarnation::all(all);
        self.surplus_of(all, incarnations.iter().map(Incarnation::backups), now_ms)
    }

    /// The same, where the rules apply to each of `series` by itself.
    ///
    /// Nothing confirms `now_ms`, so complete backups age only up to the date of the newest one in `all`.
    pub fn surplus_of<'a, 'b>(
        &self,
        all: &'a [Listed],
        series: impl Iterator<Item = &'b [&'b Manifest]>,
        now_ms: u64,
    ) -> Vec<&'a Listed> {
        let newest = all.iter().rev().find_map(Listed::manifest);
        let aged_ms = newest.map_or(now_ms, |newest| now_ms.min(newest.id.started_ms() + DATE_SLACK_MS));
        let expired: BTreeSet<&BackupId> = series.flat_map(|series| self.expired(series, aged_ms)).collect();
        let is_surplus = |listed: &&Listed| expired.contains(&listed.id) || listed.is_abandoned(now_ms);
        all.iter().filter(is_surplus).collect()
    }

    /// Those of a series of backups, oldest first, that no rule keeps.
    pub(crate) fn expired<'a>(&self, series: &[&'a Manifest], now_ms: u64) -> Vec<&'a BackupId> {
        if *self == Self::default() {
            return Vec::new();
        }
        // Those that a wrong clock has dated ahead stay, and take no other backup's place.
        let series = &series[..series.partition_point(|manifest| !is_postdated(&manifest.id, now_ms))];
        let older = &series[..series.len().saturating_sub(self.keep.map_or(1, NonZeroUsize::get))];
        let is_old = |id: &&BackupId| self.older_than.is_none_or(|limit| age(id, now_ms) > limit);
        let day = |manifest: &Manifest| manifest.id.started_ms() / DAY_MS;
        // The Unix epoch is on a Thursday.
        let week = |manifest: &Manifest| (day(manifest) + 3) / 7;
        let mut kept = self.around_flushes(series, now_ms);
        kept.extend(last_of_periods(series, self.daily, day));
        kept.extend(last_of_periods(series, self.weekly, week));
        let ids = older.iter().map(|manifest| &manifest.id);
        ids.filter(|id| is_old(id) && !kept.contains(id)).collect()
    }

    /// The backups of the largest recent flushes. The largest of each database goes first, so that a queue which drains every day does
    /// not displace the flush of a smaller database.
    fn around_flushes<'a>(&self, series: &[&'a Manifest], now_ms: u64) -> BTreeSet<&'a BackupId> {
        let mut ranked = Vec::new();
        for database in (0..DATABASES).map(Some).chain([None]) {
            let recent = (1..series.len())
                .rev()
                .filter(|after| age(&series[*after].id, now_ms) < self.before_flush);
            let mut flushes: Vec<Flush> = recent
                .filter_map(|after| Flush::find(series, after, database))
                .collect();
            flushes.sort_by_key(|flush| Reverse(flush.lost_keys));
            ranked.extend(flushes.into_iter().enumerate());
        }
        ranked.sort_by_key(|(rank, flush)| (*rank, Reverse(flush.lost_keys)));
        let mut ends = BTreeSet::new();
        let mut kept = BTreeSet::new();
        for (_, Flush { backups, .. }) in ranked {
            // A flush of several databases counts once.
            if ends.len() < MAX_FLUSHES || ends.contains(backups.end()) {
                ends.insert(*backups.end());
                kept.extend(series[backups].iter().map(|manifest| &manifest.id));
            }
        }
        kept
    }
}

/// The last backup of each of the `count` newest periods that have one.
fn last_of_periods<'a>(series: &[&'a Manifest], count: usize, period: impl Fn(&Manifest) -> u64) -> Vec<&'a BackupId> {
    let periods = series.chunk_by(|one, next| period(one) == period(next));
    periods
        .rev()
        .take(count)
        .filter_map(|backups| Some(&backups.last()?.id))
        .collect()
}

/// The loss of more than half of a database's keys between two backups, by whatever command.
struct Flush {
    /// The positions in the series from the last backup before it to the first one after it.
    backups: RangeInclusive<usize>,
    lost_keys: u64,
}

impl Flush {
    /// Compares the backup at position `after` with the one before. Without a `database` it compares all keys, where a backup does not
    /// count them by database.
    fn find(series: &[&Manifest], after: usize, database: Option<u8>) -> Option<Self> {
        let before = after - 1;
        if database.is_none()
            && series[before..=after]
                .iter()
                .all(|manifest| manifest.keys_in(0).is_some())
        {
            return None;
        }
        let keys = |at: usize| database.map_or_else(|| Some(series[at].entries()), |number| series[at].keys_in(number));
        let had = keys(before)?;
        let left = keys(after)?;
        let lost_keys = had.checked_sub(left).filter(|lost| *lost > left)?;
        // A backup that ran during the flush has only the shards that it had copied by then.
        let fuller = before.checked_sub(1).filter(|at| keys(*at) > Some(had + had / 64));
        Some(Self {
            backups: fuller.unwrap_or(before)..=after,
            lost_keys,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::Error;
    use crate::incarnation::tests::backup;
    use crate::listed::State;
    use crate::manifest::{KeyCounts, Section};

    const HOUR_MS: u64 = 3_600_000;

    /// A backup that started at `hour`: incomplete, damaged (`"!"`) or of a cluster.
    fn listed(hour: u64, cluster: &str) -> Listed {
        let id = BackupId::new(UNIX_EPOCH + Duration::from_hours(hour));
        let state = match cluster {
            "" => State::Incomplete,
            "!" => State::Unreadable(Error::Usage(String::new())),
            "lost" => return backup(hour, "a", 1, &[9], 0),
            _ => return backup(hour, cluster, 1, &[1], 0),
        };
        Listed { id, state }
    }

    /// The hours of the backups that are left when one is taken every hour up to `last`, and the rules are applied after each. `keys`
    /// gives the sizes of databases 0 and 1. The backup of hour 0 has only their sum.
    fn left_after(retention: Retention, last: u64, keys: impl Fn(u64) -> [u64; 2]) -> Vec<u64> {
        let mut series = Vec::new();
        for hour in 0..=last {
            let mut manifest = listed(hour, "a").manifest().unwrap().clone();
            let mut counts = KeyCounts::default();
            counts[..2].copy_from_slice(&keys(hour));
            manifest.shards[0].contents.entries = counts.iter().sum();
            manifest.sections.extend((hour > 0).then(|| Section::of_keys(&counts)));
            series.push(manifest);
            let expired = retention.expired(&series.iter().collect::<Vec<_>>(), hour * HOUR_MS);
            let expired: Vec<BackupId> = expired.into_iter().cloned().collect();
            series.retain(|manifest| !expired.contains(&manifest.id));
        }
        series
            .iter()
            .map(|manifest| manifest.id.started_ms() / HOUR_MS)
            .collect()
    }

    fn two_and_flushes() -> Retention {
        Retention {
            keep: NonZeroUsize::new(2),
            before_flush: Duration::from_hours(50),
            ..Retention::default()
        }
    }

    #[test]
    fn the_backup_before_a_flush_stays_for_its_time_although_the_database_fills_again() {
        let small_database = |hour| [9_000, if hour == 5 { 3 } else { 100 }];
        assert_eq!(left_after(two_and_flushes(), 54, small_database), [4, 5, 53, 54]);
        assert_eq!(left_after(two_and_flushes(), 55, small_database), [54, 55]);
        let after_upgrade = |hour| [u64::from(hour == 0); 2];
        assert_eq!(left_after(two_and_flushes(), 9, after_upgrade), [0, 1, 8, 9]);
        let during_backup = |hour| [[100, 100, 100, 75].get(hour as usize).copied().unwrap_or(0), 0];
        assert_eq!(left_after(two_and_flushes(), 9, during_backup), [2, 3, 4, 8, 9]);
    }

    #[test]
    fn a_queue_that_keeps_draining_neither_fills_the_destination_nor_displaces_a_flush() {
        let keys = |hour| [if hour % 4 == 0 { 9_000 + hour } else { 0 }, u64::from(hour < 3)];
        // The first loss is known only as a sum, so it does not compete with the later ones of the queue.
        assert_eq!(left_after(two_and_flushes(), 43, keys), [0, 1, 2, 3, 40, 41, 42, 43]);
    }

    #[test]
    fn backups_that_are_dated_ahead_displace_no_others() {
        let all = [1, 2, 3, 900, 901].map(|hour| listed(hour, "a"));
        let retention = Retention {
            keep: NonZeroUsize::new(2),
            ..Retention::default()
        };
        let surplus = retention.surplus(&all, 3 * HOUR_MS);
        assert_eq!(
            surplus.iter().map(|listed| &listed.id).collect::<Vec<_>>(),
            [&all[0].id]
        );
    }

    #[test]
    fn days_end_at_midnight_and_weeks_on_sunday() {
        let retention = Retention {
            daily: 3,
            weekly: 2,
            ..Retention::default()
        };
        let end_of_january = |day: u64| day * 24 - 1;
        let expected = [11, 14, 15, 16].map(end_of_january);
        assert_eq!(left_after(retention, end_of_january(16), |_| [1, 1]), expected);
    }

    #[test]
    fn retention_counts_only_complete_backups_and_keeps_the_newest_of_each_incarnation() {
        let backups = [
            (0, "lost"),
            (1, "old"),
            (2, "a"),
            (3, ""),
            (4, "a"),
            (50, "a"),
            (60, "a"),
            (70, "!"),
            (90, ""),
        ];
        let all = backups.map(|(hour, cluster)| listed(hour, cluster));
        let removed = |keep, hours: Option<u64>| -> Vec<u64> {
            let retention = Retention {
                keep: NonZeroUsize::new(keep),
                older_than: hours.map(Duration::from_hours),
                ..Retention::default()
            };
            let surplus = retention.surplus(&all, 100 * HOUR_MS);
            surplus.iter().map(|listed| listed.id.started_ms() / HOUR_MS).collect()
        };
        assert_eq!(removed(0, None), [3]);
        assert_eq!(removed(1, None), [2, 3, 4, 50]);
        assert_eq!(removed(3, None), [2, 3]);
        assert_eq!(removed(0, Some(0)), [2, 3, 4, 50]);
        assert_eq!(removed(0, Some(20)), [2, 3, 4]);
        assert_eq!(removed(0, Some(60)), [3], "ages count up to the newest backup");
        assert_eq!(removed(3, Some(1)), [2, 3]);
    }
}
