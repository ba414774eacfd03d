//! Registers and renews pinned entries, and gives registrations their grace after an outage.
//!
//! An outage is a gap in shard time. A leader whose shard has [registrations](crate::Registrations) logs an entry whenever
//! [a sixth of their shortest time to live](Shard::is_grace_due) has passed without one, so a longer gap means that the shard could not
//! commit. The log entry that ends such a gap begins with a `Grace` operation. Nothing has expired before that, because only log entries
//! advance shard time.
//!
//! # Invariants
//! - A renewal and a grace only lengthen a life. They keep the entry's version, and report no change.
//! - A grace reaches only registrations that were alive when the gap began, and whose time to live is under three times the gap.
//! - Pruning follows from the log, so all replicas have the same table. Each registration examines more rows than it adds.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use generation_mutants::mutants::{Mutant, active};

use super::undo::Stamp;
use super::{EntryRef, MAX_EXPIRY_MS, Shard, valid_key};
use crate::arena::Ref;
use crate::command::Outcome;
use crate::entries::Pin;
use crate::registrations::{MAX_REGISTRATIONS, Name};
use crate::store::Lifetime;

/// A gap is an outage for a registration if it is longer than its time to live divided by this.
const OUTAGE_DIVISOR: u64 = 3;

/// A leader logs an entry after the shortest time to live divided by this.
const HEARTBEAT_DIVISOR: u64 = 2 * OUTAGE_DIVISOR;

/// Rows that a registration examines for pruning.
const PRUNED_PER_WRITE: usize = 4;

/// Rows that a `Grace` operation examines for pruning.
const PRUNED_PER_GRACE: usize = 256;

/// A change of the table by a log entry that may still be rolled back.
#[derive(Debug)]
pub(super) struct RowChange {
    index: u64,
    name: Name,
    old_ttl_ms: Option<u32>,
}

/// The changes of the table, oldest first. Those that have been committed are dropped with the next change.
pub(super) type RowChanges = VecDeque<RowChange>;

impl Shard {
    /// Returns whether a log entry stamped with `now_ms` has to begin with a [grace](crate::batch::Operation::Grace). A leader that has
    /// nothing else to log then logs an entry for that alone.
    #[inline]
    pub fn is_grace_due(&self, now_ms: u64) -> bool {
        let shortest = self.registrations.shortest_ttl_ms();
        shortest.is_some_and(|ttl_ms| now_ms >= self.time_ms + u64::from(ttl_ms) / HEARTBEAT_DIVISOR)
    }

    /// Returns whether a listing has to leave an entry out, because the clock `now_ms` is past its expiry. That never holds for a
    /// registration, to which the next log entry may give a grace.
    #[inline]
    pub fn is_expired_by_clock(&self, key: &[u8], entry: &EntryRef<'_>, now_ms: u64) -> bool {
        (1..=now_ms).contains(&entry.expires_at_ms) && !self.registrations.contains((self.hash(key), entry.version))
    }

    /// Applies a `Register` command.
    #[inline(never)]
    pub(super) fn register(
        &mut self,
        (hash, version): Name,
        key: &[u8],
        value: &[u8],
        ttl_ms: u32,
        has_grace: bool,
    ) -> Outcome {
        if !valid_key(key) || value.len() > self.config.max_value_bytes {
            return Outcome::InvalidSize;
        }
        let found = self.find_for_write(hash, key);
        self.prune_registrations(hash, PRUNED_PER_WRITE);
        let replaced = found.map(|entry| (hash, self.store.version(entry)));
        let replaced = replaced.filter(|name| self.registrations.contains(*name));
        if has_grace && replaced.is_none() && self.registrations.len() >= MAX_REGISTRATIONS {
            self.counters.refused += 1;
            return Outcome::OutOfMemory;
        }
        let outcome = self.write_pinned(version, hash, found, key, value, self.expiry_after(ttl_ms), true);
        if let Outcome::Applied { .. } = outcome {
            if let Some(name) = replaced {
                self.set_row(name, None);
            }
            if has_grace {
                self.set_row((hash, version), Some(ttl_ms));
            }
        }
        outcome
    }

    /// Applies a `Renew` command.
    #[inline(never)]
    pub(super) fn renew(&mut self, (hash, version): Name, key: &[u8], ttl_ms: u32) -> Outcome {
        if !valid_key(key) {
            return Outcome::InvalidSize;
        }
        let Some(entry) = self.find_for_write(hash, key) else {
            return Outcome::NotFound;
        };
        let current = self.store.version(entry);
        if current != version || self.store.pin(entry) != Pin::Expiring {
            return Outcome::ConditionFailed { current };
        }
        self.lengthen(hash, entry, ttl_ms);
        Outcome::Applied { version }
    }

    /// Applies a `Grace` operation. `since_ms` is the shard time before the current log entry.
    #[cold]
    pub(crate) fn give_grace(&mut self, since_ms: u64) {
        let gap_ms = self.time_ms.saturating_sub(since_ms);
        let is_outage = |ttl_ms: u32| gap_ms > u64::from(ttl_ms) / OUTAGE_DIVISOR;
        if self.registrations.shortest_ttl_ms().is_some_and(is_outage) && !active(Mutant::GraceForgotten) {
            let rows = self.registrations.starting_at(0);
            for ((hash, version), ttl_ms) in rows.filter(|row| is_outage(row.1)).collect::<Vec<_>>() {
                let found = self.store.find_version(hash, version);
                if let Some(entry) = found.filter(|entry| self.store.expires_at_ms(*entry) > since_ms) {
                    self.lengthen(hash, entry, ttl_ms);
                }
            }
        }
        // Multiples of the golden ratio spread the starting points evenly.
        self.prune_registrations(self.index.wrapping_mul(0x9e37_79b9_7f4a_7c15), PRUNED_PER_GRACE);
    }

    /// Undoes the changes of the table by log entries after the current one.
    pub(super) fn take_back_registrations(&mut self) {
        while let Some(change) = self.row_changes.pop_back_if(|change| change.index > self.index) {
            self.registrations.set(change.name, change.old_ttl_ms);
        }
    }

    fn expiry_after(&self, ttl_ms: u32) -> u64 {
        self.time_ms.saturating_add(ttl_ms.into()).clamp(1, MAX_EXPIRY_MS)
    }

    /// Gives a pinned entry at least `ttl_ms` to live.
    fn lengthen(&mut self, hash: u64, entry: Ref, ttl_ms: u32) {
        let expires_at_ms = self.expiry_after(ttl_ms);
        if expires_at_ms > self.store.expires_at_ms(entry) {
            let version = self.store.version(entry);
            let lifetime = Lifetime {
                expires_at_ms,
                is_pinned: true,
            };
            self.retime(hash, entry, Stamp { version, lifetime });
        }
    }

    /// Removes the stale ones among `count` rows from `hash` on.
    fn prune_registrations(&mut self, hash: u64, count: usize) {
        // An abort of the long unit may bring an entry back.
        if self.long.is_some() {
            return;
        }
        let is_stale = |&(hash, version): &Name| {
            let found = self.store.find_version(hash, version);
            found.is_none_or(|entry| self.is_past_expiry(entry))
        };
        let names = self.registrations.starting_at(hash).take(count).map(|row| row.0);
        for name in names.filter(is_stale).collect::<Vec<_>>() {
            self.set_row(name, None);
        }
    }

    fn set_row(&mut self, name: Name, ttl_ms: Option<u32>) {
        let committed = self.applied_index();
        while self
            .row_changes
            .pop_front_if(|change| change.index <= committed)
            .is_some()
        {}
        let old_ttl_ms = self.registrations.set(name, ttl_ms);
        if self.ahead.is_recording() {
            let index = self.index;
            self.row_changes.push_back(RowChange {
                index,
                name,
                old_ttl_ms,
            });
        }
    }
}
