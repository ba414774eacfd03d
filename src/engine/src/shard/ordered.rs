//! Reads an ordered database through the index of its keys, which the store maintains.
//!
//! A replica may not have completed its index, so no outcome of a log entry depends on one.

#[cfg(test)]
mod tests;

use std::ops::{Bound, ControlFlow};

use super::{EntryRef, Shard};
use crate::config::ORDER_BYTES;
use crate::progress::Progress;
use crate::store::KeySpan;

/// The least number of entries that a page is expected to have before its bytes run out.
const MIN_EXPECTED: usize = 64;

/// The most keys with one prefix that a scan in hash order finds through the index. Each of its pages reads all their tags, which takes
/// about half a millisecond for so many.
const MAX_SPARSE_KEYS: usize = 1 << 19;

/// The keys that an ordered scan visits, and its direction. Keys compare as bytes, and inverted bounds are an empty range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRange<'a> {
    /// The bound of the lowest key.
    pub lower: Bound<&'a [u8]>,
    /// The bound of the highest key.
    pub upper: Bound<&'a [u8]>,
    /// Whether the highest key comes first.
    pub is_descending: bool,
}

/// The reason why a shard cannot visit a database's keys in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unordered {
    /// The shard's rule does not make the database ordered.
    NotOrdered,
    /// This replica has not completed its index yet.
    Building,
}

impl Shard {
    /// Returns whether the shard's rule makes a database ordered.
    pub const fn is_ordered(&self, database: u8) -> bool {
        self.store.surcharge(database) > 0
    }

    /// Returns the most bytes that a new entry is charged beyond its [cost](Shard::cost): [`ORDER_BYTES`] if any database is ordered.
    #[inline]
    pub const fn max_surcharge(&self) -> u64 {
        if self.store.ordered() == 0 { 0 } else { ORDER_BYTES }
    }

    /// Visits the unexpired entries of a range in the order of their keys. It stops when `visit` breaks, or after examining `max_work`
    /// entries, and at least one.
    ///
    /// Returns the last key that it has examined, beyond which the scan continues, or `None` if the range has no further entry.
    ///
    /// # Errors
    /// If the selected database has no complete index.
    pub fn scan_ordered(
        &self,
        range: KeyRange<'_>,
        max_work: usize,
        mut visit: impl FnMut(&[u8], EntryRef<'_>) -> ControlFlow<()>,
    ) -> Result<Option<&[u8]>, Unordered> {
        let database = self.store.database;
        if !self.is_ordered(database) {
            return Err(Unordered::NotOrdered);
        }
        let is_before = |key: &[u8]| match range.lower {
            Bound::Included(lower) => key < lower,
            Bound::Excluded(lower) => key <= lower,
            Bound::Unbounded => false,
        };
        let is_within_end = |key: &[u8]| match range.upper {
            Bound::Included(upper) => key <= upper,
            Bound::Excluded(upper) => key < upper,
            Bound::Unbounded => true,
        };
        let span = self.store.span(is_before, is_within_end).ok_or(Unordered::Building)?;
        let mut examined = 0;
        let stop = span.visit(range.is_descending, |entry| {
            examined += 1;
            let key = self.store.key(entry);
            let view = self.store.view(entry);
            let is_live = !self.expired(&view) && !self.is_leftover(database, key);
            if (is_live && visit(key, EntryRef::new(&view)).is_break()) || examined >= max_work {
                ControlFlow::Break(key)
            } else {
                ControlFlow::Continue(())
            }
        });
        Ok(stop.break_value().filter(|_| examined < span.len()))
    }

    /// Returns whether [`Shard::advance_indexes`] has anything to do.
    pub fn has_index_work(&self) -> bool {
        self.store.has_index_work()
    }

    /// Takes one step of building the indexes of ordered databases, or of freeing former ones. It handles about `most` entries or nodes.
    pub fn advance_indexes(&mut self, most: usize) -> Progress {
        self.store.advance_indexes(most)
    }

    /// Returns the selected database's entries with `prefix`, and how many of them a page with these limits is expected to take. Returns
    /// `None` unless its index finds them faster than a scan of all its entries.
    pub(super) fn sparse_prefix(
        &self,
        prefix: &[u8],
        (max_entries, max_bytes, max_work): (usize, usize, usize),
    ) -> Option<(KeySpan<'_>, usize)> {
        let span = (self.store).span(|key| key < prefix, |key| key < prefix || key.starts_with(prefix))?;
        let held = self.database_stats(self.store.database);
        let mean_bytes = held.used_bytes.checked_div(held.records)? as usize;
        let fitting = (max_bytes / mean_bytes).max(MIN_EXPECTED);
        let wanted = max_entries.min(fitting).min(max_work).max(1);
        (span.len() <= MAX_SPARSE_KEYS && span.is_sparse(wanted)).then_some((span, wanted))
    }
}
