//! Counts reads. Every way to read ends in [`Shard::count_read`], which keeps the entry in the eviction order, samples the read for the
//! other replicas, and replays it for the [miss-ratio curve](crate::curve). The order can also be handed to another replica.

#[cfg(test)]
mod tests;

use generation_proto::backup::order::RankedKey;

use super::Shard;
use crate::arena::Ref;
use crate::config::DATABASES;
use crate::curve::{Dimensions, Lookups, MissCurve};
use crate::s3_fifo::MAX_USES;
use crate::store::OrderPage;

/// What a lookup was for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// To use the entry, which is therefore evicted later.
    Use,
    /// Only to describe it, as `TYPE` and `TTL` do. That leaves the eviction order alone.
    Inspection,
}

/// A callback that returns nothing has used its entry.
impl From<()> for Purpose {
    #[inline]
    fn from((): ()) -> Self {
        Self::Use
    }
}

/// Which replicas execute a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Executors {
    /// Only this one, which reports it to the others.
    One,
    /// All, because it is in the log.
    All,
}

impl Shard {
    /// Counts a lookup as a hit or a miss.
    #[inline]
    pub(super) fn count_lookup(&mut self, database: u8, is_hit: bool) {
        let counters = &mut self.by_database[usize::from(database % DATABASES)];
        if is_hit {
            counters.hits += 1;
        } else {
            counters.misses += 1;
        }
    }

    /// Counts a read of the key with this hash as a use of the entry that it has `found`.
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

    /// Takes the hashes of a sample of the entries that this replica has served since the last call, for [`Shard::note_uses`] at the
    /// others. The next sample has at most `limit`. Nothing is sampled before the first call.
    pub fn take_samples(&mut self, limit: usize) -> Vec<u64> {
        self.samples.take(limit)
    }

    /// Counts entries as used that another replica has served, by the hashes of their keys. What is not here is passed over.
    pub fn note_uses(&mut self, hashes: &[u64]) {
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

    /// The number of hashes that [`Shard::note_uses`] was given.
    pub const fn noted_uses(&self) -> u64 {
        self.noted_uses
    }

    /// Moves the entries whose keys have these hashes up in the eviction order.
    pub(super) fn touch_all(&mut self, hashes: &[u64]) {
        // Most reads are of few keys, and only the last uses of each count: S3-FIFO counts three, and LRU one.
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

    /// At most `most` hashes, of the entries that would be evicted last, hottest last. [`Shard::note_uses`] with them gives another
    /// replica about the same order. Releases up to 0.6.0 ask for this instead of [`Shard::export_order`].
    pub fn recent_uses(&self, most: usize) -> Vec<u64> {
        self.store.recent_uses(most)
    }

    /// The next `most` entries of the eviction order. `next` is 0 for the first page, and then [`OrderPage::next`].
    ///
    /// `None`: too many replicas are asking, or this one has waited too long, or the policy has changed.
    pub fn export_order(&mut self, next: u64, most: usize) -> Option<OrderPage> {
        if !self.evicts() {
            return Some(OrderPage::default());
        }
        self.store.export_order(next, most)
    }

    /// Adopts a page of another replica's eviction order. Returns `false` if the pages before it have been forgotten.
    pub fn import_order(&mut self, page: &OrderPage, is_first: bool) -> bool {
        self.store.import_order(page, is_first)
    }

    /// Adopts a page of the eviction order of a backup, which names entries by their keys. Returns `false` if the pages before it have been
    /// forgotten, or if nothing is evicted here.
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

    /// Lets the miss-ratio curve follow the shard's limits, and ends the hand-overs of the eviction order that were abandoned. Call it
    /// periodically. No curve is estimated before the first call.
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

    /// How many of this replica's recent reads would have missed at other sizes. `None` if the shard evicts nothing.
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
