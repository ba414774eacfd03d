//! Counts reads, and shares them with other replicas, so that all replicas have about the same eviction order.
//!
//! A *use* is an access that delays an entry's eviction. Every read that is not a mere
//! [inspection](Purpose::Inspection) ends in [`Shard::count_read`], which counts the use, samples it for the other
//! replicas, and reports it to the [miss-ratio curve](crate::curve). The whole eviction order can also be transferred
//! to another replica.

#[cfg(test)]
mod tests;

use generation_proto::backup::order::RankedKey;

use super::Shard;
use crate::arena::Ref;
use crate::config::DATABASES;
use crate::curve::{Dimensions, Lookups, MissCurve};
use crate::s3_fifo::MAX_USES;
use crate::store::OrderPage;

/// The purpose of a lookup, which decides whether it delays the entry's eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The lookup uses the entry, which is therefore evicted later.
    Use,
    /// The lookup only describes the entry, as `TYPE` and `TTL` do, and leaves the eviction order unchanged.
    Inspection,
    /// The result is not passed on, and the key will be looked up again. The lookup is neither a use nor a hit or a miss.
    Discarded,
}

/// A callback that returns nothing counts as using its entry.
impl From<()> for Purpose {
    #[inline]
    fn from((): ()) -> Self {
        Self::Use
    }
}

/// The replicas that execute a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Executors {
    /// Only this replica, which must report the read to the others.
    One,
    /// All replicas, because the read is in the log.
    All,
}

impl Shard {
    /// Counts a lookup as a hit or a miss. Other crates call it only for a [discarded](Purpose::Discarded) one that they do not repeat.
    #[inline]
    pub fn count_lookup(&mut self, database: u8, is_hit: bool) {
        let counters = &mut self.by_database[usize::from(database % DATABASES)];
        if is_hit {
            counters.hits += 1;
        } else {
            counters.misses += 1;
        }
    }

    /// Counts a read of the key with this hash as a use of its entry `found`, or as a miss for the curve if there is
    /// none.
    #[inline]
    pub(super) fn count_read(&mut self, hash: u64, found: Option<Ref>, executors: Executors) {
        if let Some(entry) = found {
            self.store.touch(entry);
        }
        if self.store.curve.is_sampled(hash) {
            self.count_sampled_read(hash, found, executors);
        } else if found.is_some() && executors == Executors::One {
            self.samples.note(hash);
        }
    }

    /// Counts a read of a key that the miss-ratio curve samples. Such hits take precedence in the sample for other
    /// replicas.
    #[cold]
    fn count_sampled_read(&mut self, hash: u64, found: Option<Ref>, executors: Executors) {
        let Some(entry) = found else {
            return self.store.curve.miss(hash);
        };
        self.store.replay_hit(hash, entry, true);
        if executors == Executors::One {
            self.samples.note_preferred(hash);
        }
    }

    /// Returns the key hashes of a sample of the hits that this replica has served since the last call. Other replicas
    /// pass them to [`Shard::apply_access_samples`].
    ///
    /// `limit` is the maximum size of the next sample. Nothing is sampled before the first call.
    pub fn take_samples(&mut self, limit: usize) -> Vec<u64> {
        self.samples.take(limit)
    }

    /// Counts the reads that another replica has served as uses here, given the hashes of their keys. Unknown hashes
    /// are ignored.
    pub fn apply_access_samples(&mut self, hashes: &[u64]) {
        self.noted_uses += hashes.len() as u64;
        self.touch_all(hashes);
        for &hash in hashes {
            if self.store.curve.is_sampled(hash)
                && let Some(entry) = self.store.find_hash(hash)
            {
                self.store.replay_hit(hash, entry, false);
            }
        }
    }

    /// Returns the total number of hashes that [`Shard::apply_access_samples`] has received.
    pub const fn noted_uses(&self) -> u64 {
        self.noted_uses
    }

    /// Counts a use of the entry for each of these key hashes, in order.
    pub(super) fn touch_all(&mut self, hashes: &[u64]) {
        // Most reads are of a few keys, and only each key's last uses matter: three under S3-FIFO, and one under LRU.
        // Earlier ones are skipped.
        let mut later = [(0, 0_u8); 256];
        let counts = |hash: &&u64| {
            let (known, uses) = &mut later[usize::from(**hash as u8)];
            *uses = if *known == **hash { uses.saturating_add(1) } else { 1 };
            *known = **hash;
            *uses <= MAX_USES
        };
        let counted: Vec<&u64> = hashes.iter().rev().filter(counts).collect();
        let likely = self.store.likely_database();
        for &&hash in &counted {
            self.store.prefetch_home(likely, hash);
        }
        for &hash in counted.into_iter().rev() {
            if let Some(entry) = self.store.find_hash(hash) {
                self.store.touch(entry);
            }
        }
    }

    /// Returns the next page of the eviction order, with at most `most` entries. `next` is 0 for the first page, and
    /// after that [`OrderPage::next`].
    ///
    /// Returns `None` if too many transfers are in progress, or if this one has ended because it was idle for too long
    /// or the policy changed.
    pub fn export_order(&mut self, next: u64, most: usize) -> Option<OrderPage> {
        if !self.evicts() {
            return Some(OrderPage::default());
        }
        self.store.export_order(next, most)
    }

    /// Applies a page of another replica's eviction order. Returns `false` if the transfer to which it belongs is no
    /// longer in progress.
    pub fn import_order(&mut self, page: &OrderPage, is_first: bool) -> bool {
        self.store.import_order(page, is_first)
    }

    /// Applies a page of a backup's eviction order, which identifies entries by their keys. Returns `false` if the
    /// transfer is no longer in progress, or if the shard evicts nothing.
    pub fn import_ranked_keys<'k>(
        &mut self,
        keys: impl Iterator<Item = RankedKey<'k>>,
        is_first: bool,
        is_last: bool,
    ) -> bool {
        let evictable = keys.filter(|ranked| self.is_evictable(ranked.database));
        let entries = evictable.map(|ranked| (self.hash_in(ranked.database, ranked.key), ranked.level));
        let page = OrderPage {
            next: (!is_last).into(),
            entries: entries.collect(),
        };
        self.evicts() && self.store.import_order(&page, is_first)
    }

    /// Updates the miss-ratio curve with the shard's current limits, and ends abandoned transfers of the eviction
    /// order. Call it periodically. No curve is estimated before the first call.
    pub fn update_usage(&mut self, now_ms: u64) {
        let dimensions = self.evicts().then(|| Dimensions {
            policy: self.config.policy,
            budget_bytes: self.config.budget_bytes,
            max_records: self.config.max_records.unwrap_or(u64::MAX),
            held: (self.store.used_bytes(), self.store.len()),
            fixed: self.fixed(),
        });
        let lookups = self.lookups();
        self.store.curve.update(now_ms.max(self.time_ms), dimensions, lookups);
        self.store.end_idle_walks(now_ms);
    }

    /// Estimates how many of this replica's recent reads would have missed at other cache sizes. Returns `None` if the
    /// shard evicts nothing.
    pub fn miss_curve(&self) -> Option<MissCurve> {
        self.store.curve.estimate(self.lookups())
    }

    fn lookups(&self) -> Lookups {
        let hits: u64 = self.by_database.iter().map(|database| database.hits).sum();
        let misses = self.by_database.iter().map(|database| database.misses).sum();
        Lookups {
            reads: hits + misses,
            misses,
        }
    }
}
