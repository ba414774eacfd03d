//! The backups of a destination: listing them, choosing one, and retention.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::destination::Destination;
use crate::{BackupId, Error, Manifest};

/// How old an incomplete backup must be before it counts as abandoned. A younger one may still be running.
const ABANDONED_AFTER: Duration = Duration::from_hours(24);

/// A backup of a destination.
#[derive(Debug)]
pub struct Listed {
    /// Its name.
    pub id: BackupId,
    /// What is known of it without reading its entries.
    pub state: State,
}

/// Whether a backup can be used.
#[derive(Debug)]
pub enum State {
    /// It was finished.
    Complete(Manifest),
    /// It is running, or was interrupted.
    Incomplete,
    /// Its manifest is damaged, or of a newer format.
    Unreadable(Error),
}

/// Which backups are kept, for each cluster. A backup is removed only if no rule keeps it, and a cluster's newest always stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Retention {
    /// Keeps so many of the newest.
    pub keep: Option<NonZeroUsize>,
    /// Keeps those that are younger.
    pub older_than: Option<Duration>,
}

impl Listed {
    /// Its manifest, if it is complete.
    pub const fn manifest(&self) -> Option<&Manifest> {
        match &self.state {
            State::Complete(manifest) => Some(manifest),
            State::Incomplete | State::Unreadable(_) => None,
        }
    }
}

/// All backups of a destination, oldest first.
pub async fn list(destination: &dyn Destination) -> Result<Vec<Listed>, Error> {
    let mut all = Vec::new();
    for stored in destination.list().await? {
        let state = if stored.complete {
            match Manifest::load(destination, &stored.id).await {
                Ok(manifest) => State::Complete(manifest),
                Err(error @ (Error::Corrupt { .. } | Error::Usage(_))) => State::Unreadable(error),
                // It was removed meanwhile.
                Err(Error::NotFound(_)) => continue,
                Err(error) => return Err(error),
            }
        } else {
            State::Incomplete
        };
        all.push(Listed { id: stored.id, state });
    }
    Ok(all)
}

/// The manifest of the backup `id`, or of the newest complete one. A damaged one is an error, never a reason to take an older one.
pub async fn choose(destination: &dyn Destination, id: Option<&BackupId>) -> Result<Manifest, Error> {
    let all = destination.list().await?;
    let mut complete = all.iter().filter(|stored| stored.complete);
    if let Some(chosen) = complete.rfind(|stored| id.is_none_or(|id| *id == stored.id)) {
        return Manifest::load(destination, &chosen.id).await;
    }
    Err(Error::NotFound(match id {
        Some(id) if all.iter().any(|stored| stored.id == *id) => {
            format!("backup {id} in {destination} is incomplete: it is still running, or was interrupted")
        }
        Some(id) => format!("{destination} has no backup {id}; `generation backup list` shows what it has"),
        None => format!("{destination} has no complete backup; check the destination, or create one"),
    }))
}

impl Retention {
    /// The backups among `all`, which are oldest first, that are not kept at `now_ms`. Unreadable ones are always kept.
    pub fn surplus<'a>(&self, all: &'a [Listed], now_ms: u64) -> Vec<&'a Listed> {
        let mut newer_by_cluster = BTreeMap::new();
        let mut surplus = Vec::new();
        for listed in all.iter().rev() {
            let age = Duration::from_millis(now_ms.saturating_sub(listed.id.started_ms()));
            let is_surplus = match &listed.state {
                State::Complete(manifest) => {
                    let cluster = (&manifest.cluster, &manifest.cluster_id);
                    let seen: &mut usize = newer_by_cluster.entry(cluster).or_default();
                    *seen += 1;
                    *self != Self::default()
                        && *seen > self.keep.map_or(1, NonZeroUsize::get)
                        && self.older_than.is_none_or(|limit| age > limit)
                }
                State::Incomplete => age > ABANDONED_AFTER,
                State::Unreadable(_) => false,
            };
            surplus.extend(is_surplus.then_some(listed));
        }
        surplus.reverse();
        surplus
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// A backup that started at `hour`: incomplete, damaged (`"!"`) or of a cluster.
    fn listed(hour: u64, cluster: &str) -> Listed {
        let id = BackupId::new(UNIX_EPOCH + Duration::from_hours(hour));
        let state = match cluster {
            "" => State::Incomplete,
            "!" => State::Unreadable(Error::Usage(String::new())),
            _ => State::Complete(Manifest {
                id: id.clone(),
                cluster: "same name".into(),
                cluster_id: cluster.into(),
                finished_ms: 0,
                settings: BTreeMap::new(),
                shards: Vec::new(),
                sections: BTreeMap::new(),
            }),
        };
        Listed { id, state }
    }

    #[test]
    fn retention_counts_only_complete_backups_and_keeps_the_newest_of_each_cluster() {
        let backups = [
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
            };
            let surplus = retention.surplus(&all, 100 * HOUR_MS);
            surplus.iter().map(|listed| listed.id.started_ms() / HOUR_MS).collect()
        };
        assert_eq!(removed(0, None), [3]);
        assert_eq!(removed(1, None), [2, 3, 4, 50]);
        assert_eq!(removed(3, None), [2, 3]);
        assert_eq!(removed(0, Some(0)), [2, 3, 4, 50]);
        assert_eq!(removed(0, Some(60)), [2, 3, 4]);
        assert_eq!(removed(3, Some(1)), [2, 3]);
    }
}
