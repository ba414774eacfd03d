//! Chooses the list whose oldest entry is evicted next.
//!
//! If databases have lists of their [own](super::own), the choice imitates a single set of lists. S3-FIFO compares the
//! total of all small queues with that of all main queues to choose a kind of queue. Among the lists of that kind, the
//! one with the oldest entry supplies the victim.

use super::{FIRST, LISTS, OWN, PINS, SECOND, Store, own_queues};
use crate::arena::NIL;
use crate::config::Policy;
use crate::entry::MAIN;
use crate::s3_fifo::{self, MAX_PASSED_OVER, Weight};
use crate::version::Version;

/// Number of pages to migrate to their new lists when no victim is found, before one more attempt.
const PAGES_PER_SEARCH: usize = 256;

/// The *scopes* that [age](s3_fifo::Aging) apart: the whole shard, and then each database at its quota. So the writes to one
/// database do not age the entries of another.
pub(super) const SCOPES: usize = 1 + (LISTS - OWN) / 2;
const SHARD: usize = 0;

/// The limit that makes an eviction necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    /// The entries take too many bytes.
    Bytes,
    /// There are too many entries, so their sizes do not matter.
    Records,
}

/// Returns the positions of the set bits in a mask, in ascending order.
fn lists_in(mask: u64) -> impl Iterator<Item = usize> {
    let masks = std::iter::successors(Some(mask), |mask| Some(mask & mask.wrapping_sub(1)));
    masks
        .take_while(|mask| *mask != 0)
        .map(|mask| mask.trailing_zeros() as usize)
}

impl Store {
    /// Offers the policy's next victim, and returns its key hash and version. Returns `None` if nothing can be evicted.
    pub(crate) fn give_up(&mut self, shortage: Shortage) -> Option<(u64, Version)> {
        let list = match self.policy {
            _ if self.own.any != 0 => self.choose_governed(None, shortage),
            Policy::Lru => {
                self.catch_up(FIRST);
                Some(FIRST)
            }
            Policy::S3Fifo => Some(self.choose_s3_fifo(shortage)),
            Policy::NoEvict => None,
        };
        let list = if self.has_flushed() {
            self.beyond_flushed(list)
        } else {
            list
        };
        let entry = self.kept[list?];
        if entry == NIL {
            return None;
        }
        self.full_bytes = self.listed_bytes();
        self.offer(entry);
        Some(self.name(entry))
    }

    /// Offers the next victim of a database that has its own lists, and returns its key hash, version and cost. Returns
    /// `None` if there is none, or if `is_spared` accepts its hash.
    pub(crate) fn give_up_in(&mut self, database: u8, is_spared: impl Fn(u64) -> bool) -> Option<(u64, Version, u64)> {
        let list = self.choose_governed(Some(database), Shortage::Bytes)?;
        let entry = self.kept[list];
        let (hash, version) = self.name(entry);
        (!is_spared(hash)).then(|| {
            self.full_bytes = self.listed_bytes();
            self.offer(entry);
            (hash, version, self.entries.cost(entry))
        })
    }

    /// Returns the queue whose oldest entry is S3-FIFO's next victim (algorithm 1 of the paper): the small queue while
    /// it is above its share and no aging is due, and otherwise the main queue. Entries with enough uses are requeued on the way.
    fn choose_s3_fifo(&mut self, shortage: Shortage) -> usize {
        for passed_over in 0.. {
            let has_main = self.kept[SECOND] != NIL;
            let records = self.kept_records();
            let from_small = self.has_small_share(FIRST) && !self.aging[SHARD].is_due(records, has_main) || !has_main;
            let list = if from_small {
                FIRST
            } else {
                self.aging[SHARD].count_step(self.bytes[FIRST], self.bytes[SECOND]);
                SECOND
            };
            self.catch_up(list);
            if self.kept[list] == NIL || passed_over >= MAX_PASSED_OVER || !self.pass_over(list, SHARD, shortage) {
                return list;
            }
        }
        unreachable!("an entry is taken regardless after so many")
    }

    /// Returns the number of entries that are not offered, including flushed ones.
    #[inline]
    const fn kept_records(&self) -> u64 {
        self.records[FIRST] + self.records[SECOND] + self.records[PINS]
    }

    /// S3-FIFO: requeues the oldest kept entry of `list` in the main queue, if it has enough uses for its size. Returns
    /// whether it did.
    #[inline]
    fn pass_over(&mut self, list: usize, scope: usize, shortage: Shortage) -> bool {
        let entry = self.kept[list];
        let weight = match shortage {
            Shortage::Bytes => Weight::new(self.entries.cost(entry), self.listed_bytes(), self.kept_records()),
            Shortage::Records => Weight::EQUAL,
        };
        let header = self.entries.header(entry);
        let uses = weight.spare(header.has(MAIN), header.uses(), &mut self.rounding);
        if uses.is_none() && !header.has(MAIN) {
            self.aging[scope].count_victim(header.uses());
        }
        uses.map(|uses| self.spare(entry, uses)).is_some()
    }

    /// Returns the list with the next victim of `database`, or of all databases that evict. This is the path for a
    /// store with per-database lists.
    #[inline(never)]
    fn choose_governed(&mut self, database: Option<u8>, shortage: Shortage) -> Option<usize> {
        let firsts = database.map_or_else(|| self.evicting_queues(), |database| 1 << own_queues(database));
        let scope = database.map_or(SHARD, |database| 1 + usize::from(database));
        self.move_entries(1);
        let mut chosen = self.choose_among(firsts, scope, shortage);
        if chosen.is_none() && self.own.is_moving() {
            self.move_entries(PAGES_PER_SEARCH);
            chosen = self.choose_among(firsts, scope, shortage);
        }
        chosen
    }

    /// Returns the list with the next victim. `firsts` is a mask of list numbers, with the first list of each pair to
    /// consider. Under S3-FIFO that is a small queue, and the next number is its main queue.
    fn choose_among(&mut self, firsts: u64, scope: usize, shortage: Shortage) -> Option<usize> {
        for passed_over in 0.. {
            let bytes = |mask| lists_in(mask).map(|list| self.queue_bytes(list)).sum::<u64>();
            let small_bytes = bytes(firsts);
            let main_bytes = bytes(firsts << 1);
            // The entries of these lists are not counted, so their number is estimated from their bytes.
            let records = (small_bytes + main_bytes) / (self.listed_bytes() / self.kept_records().max(1)).max(1);
            let is_small = s3_fifo::has_small_share(small_bytes, small_bytes + main_bytes)
                && !self.aging[scope].is_due(records, main_bytes > 0);
            let [preferred, other] = if is_small {
                [firsts, firsts << 1]
            } else {
                self.aging[scope].count_step(small_bytes, main_bytes);
                [firsts << 1, firsts]
            };
            let list = self.oldest_among(preferred).or_else(|| self.oldest_among(other))?;
            if list < PINS {
                self.catch_up(list);
            }
            if self.policy != Policy::S3Fifo || passed_over >= MAX_PASSED_OVER || !self.pass_over(list, scope, shortage)
            {
                return Some(list);
            }
        }
        unreachable!("an entry is taken regardless after so many")
    }

    /// Returns the list with the oldest next victim, from a mask of list numbers.
    fn oldest_among(&mut self, mask: u64) -> Option<usize> {
        let with_victims = lists_in(mask).filter(|list| self.skip_protected(*list));
        let with_victims = with_victims.fold(0, |mask, list| mask | 1 << list);
        lists_in(with_victims).min_by_key(|&list| {
            // Lists that were just filled from a snapshot or by a migration have equal ticks, so recency and version
            // break ties.
            let header = self.entries.header(self.kept[list]);
            let recency = (self.policy != Policy::S3Fifo).then(|| self.recency(header.flags(), list));
            (self.ages.oldest_tick(list), recency, header.version.get())
        })
    }

    /// Returns a mask of list numbers, with the first list of each pair that supplies victims: the shared pair, and
    /// that of each evicting database.
    pub(super) fn evicting_queues(&self) -> u64 {
        let databases = u64::from(self.own.any) & u64::from(self.own.evictable);
        let own = lists_in(databases).fold(0, |mask, database| mask | 1 << (OWN + 2 * database));
        own | u64::from(self.policy != Policy::NoEvict) << FIRST
    }

    /// Returns the total cost of a list's entries that are not offered.
    #[inline]
    pub(super) fn queue_bytes(&self, list: usize) -> u64 {
        match list.checked_sub(OWN) {
            Some(own) => self.own.bytes[own],
            None => self.bytes[list],
        }
    }

    /// S3-FIFO: returns whether the small queue with this list number has reached its share of the bytes in both
    /// queues.
    #[inline]
    pub(super) fn has_small_share(&self, small: usize) -> bool {
        s3_fifo::has_small_share(
            self.queue_bytes(small),
            self.queue_bytes(small) + self.queue_bytes(small + 1),
        )
    }
}
