//! Reads the backups and the PostgreSQL schemas that lack something which this release writes.
//!
//! | stored data | lacks | handled by |
//! |---|---|---|
//! | manifests of 0.2.0 | the section `origin`, and so the data directories | [`continues`] |
//! | manifests of 0.3.0 and 0.4.0 | the epoch of each shard | [`sum_of_epochs`] |
//! | schemas that were created for backup format 1 | the columns `database` and `pinned` | [`DEFAULT_COLUMNS`], [`add_columns`] |
//!
//! Whatever else is absent has a default where it is declared: the section `keys` in manifests up to 0.5.0, and the fields `database` (up
//! to 0.3.0) and `is_tight` (up to 0.5.0) in the checkpoints of restores. Backup formats 1 to 4 are not old: this release writes
//! [each of them](crate::manifest).

use std::fmt::Display;

/// The values to select in place of `database` and `pinned` from a table without those columns.
pub(crate) const DEFAULT_COLUMNS: &str = "0::smallint, false";

/// Returns the statement that adds `database` and `pinned` to a schema's entries. They are null in the existing rows.
pub(crate) fn add_columns(schema: &impl Display) -> String {
    format!("ALTER TABLE {schema}.entries ADD database smallint, ADD pinned boolean")
}

/// What a backup of any release tells of its cluster's history.
pub(crate) struct Position {
    /// Whether it names the data directories.
    pub(crate) has_directories: bool,
    /// The log index of each shard.
    pub(crate) indexes: Vec<u64>,
}

/// Whether `next` is of the same [incarnation](crate::Incarnation) as the `previous` backup, if either names no data directories.
///
/// If only one of them does, they are compared by their indexes, which never fall within an incarnation.
pub(crate) fn continues(previous: &Position, next: &Position) -> bool {
    match (previous.has_directories, next.has_directories) {
        (true, true) => false,
        (false, false) => true,
        _ => {
            let mut pairs = previous.indexes.iter().zip(&next.indexes);
            previous.indexes.len() <= next.indexes.len() && pairs.all(|(previous, next)| previous <= next)
        }
    }
}

/// The sum of the epochs of the first `shards`, to compare with a manifest that has only that sum. `sum` is that of all shards, and
/// `shard_epochs` is empty if it comes from such a manifest too.
pub(crate) fn sum_of_epochs(shards: usize, sum: u64, shard_epochs: &[u32]) -> Option<u64> {
    if shard_epochs.is_empty() {
        return Some(sum);
    }
    Some(shard_epochs.get(..shards)?.iter().copied().map(u64::from).sum())
}
