//! Which backups are of one incarnation of a cluster: one unbroken history, from a bootstrap or a recovery to the next.
//!
//! A cluster's name and id come from its configuration, and so survive the loss of all its data. Two things do not. Each data directory
//! draws an id when it is created, and each recovery raises the epoch of a shard. So two backups are of one incarnation
//! if the shards of the earlier one have kept their epochs, and they have a data directory in common, also by way of
//! the backups between them. Splitting shards, and replacing nodes one at a time, keeps it.
//!
//! A backup without data directories, as 0.2.0 wrote it, is [compared by its indexes](old_formats::continues).

use crate::listed::Listed;
use crate::origin::Origin;
use crate::{Manifest, old_formats};

/// The complete backups of one incarnation.
#[derive(Debug)]
pub struct Incarnation<'a> {
    /// Oldest first, and never empty.
    backups: Vec<&'a Manifest>,
    /// With the data directories of all of them.
    origin: Origin,
}

impl<'a> Incarnation<'a> {
    /// The incarnations among `all`, which are oldest first, in the order of their first backups.
    pub fn all(all: &'a [Listed]) -> Vec<Self> {
        let mut found: Vec<Self> = Vec::new();
        for manifest in all.iter().filter_map(Listed::manifest) {
            let origin = manifest.origin();
            let is_alike = |known: &Self| known.is_of(&manifest.cluster, &manifest.cluster_id);
            let certain = found.iter().rposition(|known| is_alike(known) && known.has(&origin));
            let latest = found.iter().rposition(is_alike);
            let continues = |at: &usize| {
                let previous = position(found[*at].newest(), &found[*at].origin);
                old_formats::continues(&previous, &position(manifest, &origin))
            };
            let Some(at) = certain.or(latest.filter(continues)) else {
                let backups = vec![manifest];
                found.push(Self { backups, origin });
                continue;
            };
            found[at].backups.push(manifest);
            if origin.is_known() {
                found[at].origin.epochs = origin.epochs;
                found[at].origin.shard_epochs = origin.shard_epochs;
                found[at].origin.directories.extend(origin.directories);
            }
        }
        found
    }

    /// Its backups, oldest first.
    pub fn backups(&self) -> &[&'a Manifest] {
        &self.backups
    }

    /// Its newest backup.
    pub fn newest(&self) -> &'a Manifest {
        self.backups[self.backups.len() - 1]
    }

    /// The backup with the latest data, if that is not the one with the latest date: it was finished before that one began, and yet is
    /// further in the log. Then a date is wrong, or all nodes' disks were rolled back in between.
    pub(crate) fn further_than_newest(&self) -> Option<&'a Manifest> {
        let newest = self.newest();
        let progress = |manifest: &Manifest| {
            manifest
                .shards
                .iter()
                .map(|image| u128::from(image.index))
                .sum::<u128>()
        };
        let is_further = |other: &&Manifest| {
            let mut pairs = other.shards.iter().zip(&newest.shards);
            other.finished_ms < newest.id.started_ms()
                && other.origin().is_known()
                && progress(other) > progress(newest)
                && pairs.all(|(other, newest)| other.index >= newest.index)
        };
        let further = self.backups.iter().copied().filter(is_further);
        further.max_by_key(|manifest| progress(manifest))
    }

    /// Whether it is of the cluster with this name and id.
    pub fn is_of(&self, cluster: &str, cluster_id: &str) -> bool {
        self.newest().cluster == cluster && self.newest().cluster_id == cluster_id
    }

    /// Whether it may be `other`'s cluster, rebuilt with another id. A standalone node draws a new one when its data is lost.
    pub(crate) fn may_replace(&self, other: &Self) -> bool {
        self.newest().cluster == other.newest().cluster && other.newest().id < self.backups[0].id
    }

    /// Whether a state of its cluster belongs to it.
    pub(crate) fn has(&self, origin: &Origin) -> bool {
        self.origin.has_epochs_of(self.newest().shards.len(), origin)
            && !self.origin.directories.is_disjoint(&origin.directories)
    }
}

fn position(manifest: &Manifest, origin: &Origin) -> old_formats::Position {
    old_formats::Position {
        has_directories: origin.is_known(),
        indexes: manifest.shards.iter().map(|shard| shard.index).collect(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;
    use std::time::{Duration, UNIX_EPOCH};

    use generation_health::BackupId;

    use super::*;
    use crate::catalog::State;
    use crate::manifest::{Contents, Image, Section};
    use crate::origin::SECTION;

    /// A complete backup that started at `hour`.
    pub(crate) fn backup(hour: u64, cluster_id: &str, epochs: u64, directories: &[u64], index: u64) -> Listed {
        let id = BackupId::new(UNIX_EPOCH + Duration::from_hours(hour));
        let origin = Origin {
            epochs,
            shard_epochs: Vec::new(),
            directories: directories.iter().copied().collect(),
            scheduled: false,
        };
        let section = origin
            .is_known()
            .then(|| (SECTION.to_owned(), Section::of_origin(&origin)));
        let manifest = Manifest {
            id: id.clone(),
            cluster: "same name".into(),
            cluster_id: cluster_id.into(),
            finished_ms: 0,
            settings: BTreeMap::new(),
            shards: vec![Image {
                index,
                node: 1,
                contents: Contents::default(),
            }],
            sections: section.into_iter().collect(),
        };
        let state = State::Complete(manifest);
        Listed { id, state }
    }

    fn hours(all: &[Listed]) -> Vec<Vec<u64>> {
        let hour = |manifest: &&Manifest| manifest.id.started_ms() / 3_600_000;
        let of = |incarnation: &Incarnation<'_>| incarnation.backups.iter().map(hour).collect();
        Incarnation::all(all).iter().map(of).collect()
    }

    #[test]
    fn replacing_nodes_keeps_an_incarnation_and_a_bootstrap_or_a_recovery_ends_it() {
        let all = [
            backup(1, "a", 4, &[1, 2, 3], 10),
            backup(2, "b", 4, &[1, 2, 3], 10),
            backup(3, "a", 4, &[3, 4, 5], 20),
            backup(4, "a", 4, &[7, 8, 9], 30),
            backup(5, "a", 4, &[5, 6], 40),
            backup(6, "a", 5, &[7, 8, 9], 50),
        ];
        assert_eq!(hours(&all), [vec![1, 3, 5], vec![2], vec![4], vec![6]]);
    }

    #[test]
    fn a_split_keeps_an_incarnation_and_a_recovery_of_any_shard_ends_it() {
        let of_shards = |hour, shard_epochs: &[u32]| {
            let mut listed = backup(hour, "a", 0, &[1], 10);
            let State::Complete(manifest) = &mut listed.state else {
                unreachable!()
            };
            let origin = Origin {
                epochs: shard_epochs.iter().copied().map(u64::from).sum(),
                shard_epochs: shard_epochs.to_vec(),
                ..manifest.origin()
            };
            manifest
                .sections
                .insert(SECTION.to_owned(), Section::of_origin(&origin));
            listed
        };
        let all = [
            // As 0.4.0 wrote it.
            backup(1, "a", 1, &[1], 10),
            of_shards(2, &[1, 2]),
            of_shards(3, &[1, 2, 2, 3]),
            of_shards(4, &[1, 2, 3, 3]),
            of_shards(5, &[2, 2, 3, 3, 2]),
        ];
        assert_eq!(hours(&all), [vec![1, 2, 3], vec![4], vec![5]]);
    }

    generation_mutants::planted! {
        a_split_keeps_an_incarnation_and_a_recovery_of_any_shard_ends_it: SplitEndsIncarnation,
    }

    #[test]
    fn backups_without_data_directories_are_continued_unless_the_indexes_fall() {
        let after = |index| {
            hours(&[
                backup(1, "a", 0, &[], 30),
                backup(2, "a", 0, &[], 20),
                backup(3, "a", 4, &[1], index),
                backup(4, "a", 4, &[1], 99),
            ])
        };
        assert_eq!(after(20), [[1, 2, 3, 4]]);
        assert_eq!(after(19), [[1, 2], [3, 4]]);
    }
}
