//! Estimates how long ago a store's next victims were last used.
//!
//! Entries have no timestamp, so there are two sources of evidence: the log index of an entry's last write, and under
//! LRU the [generation](super::Age) of its last use. The caller converts both to times.

use super::{FIRST, LEVELS, SECOND, Store};
use crate::arena::{NIL, Ref};
use crate::config::Policy;
use crate::s3_fifo::PROMOTE_AT;
use crate::version::Version;

/// The *next victims* of a list are its oldest entries, up to the store's number of entries divided by this, and at
/// most [`MAX_EXAMINED`]. That is about what one cut of the budget evicts.
const EXAMINED_SHARE: u64 = 8;
const MAX_EXAMINED: u64 = 192;

/// Number of oldest entries whose versions are examined. One of them has probably not been used since it was written,
/// so its write dates the old end of the list.
const MAX_WRITES_EXAMINED: usize = 16;

/// Number of pages whose entries each call of [`Store::coldest`] moves to other lists, while a change of database
/// settings is in progress.
const PAGES_PER_LOOK: usize = 128;

/// Evidence of the age of the entries that a shard would evict next.
#[derive(Debug, Clone, Copy, Default)]
pub struct Coldest {
    /// Log index of a write that dates the next victims. Each list contributes the newest write among its examined
    /// entries, and this is the oldest of those. `None` if no entry was examined, or if S3-FIFO would requeue them all.
    pub written_index: Option<u64>,
    /// Under LRU: the stamp of the newest examined entry, and the number of the latest generation with that stamp. A
    /// stamp is a generation's number modulo 8, so the entry may be older.
    pub generation: Option<(u8, u64)>,
    /// Number of LRU's current generation. A generation ends when a quarter of all entries have been used in it.
    pub present_generation: u64,
    /// Whether the entries had the current generation's stamp, so that they may have been used a moment ago. It is set
    /// only by a call that may end that generation.
    pub is_undated: bool,
}

impl Store {
    /// Examines the next victims.
    ///
    /// With `may_age` it also advances the policy's state as evictions would, so that later calls learn more. Under LRU
    /// it ends the current generation if the victims belong to it. Under S3-FIFO it requeues the oldest entries that
    /// have enough uses to stay.
    pub(crate) fn coldest(&mut self, may_age: bool) -> Coldest {
        self.move_entries(PAGES_PER_LOOK);
        if may_age && self.policy == Policy::S3Fifo {
            self.pass_over_used();
        }
        let written = |entry: Ref| Version::from(self.entries.header(entry).version.get()).index();
        let mut coldest = Coldest {
            present_generation: self.age.count,
            ..Coldest::default()
        };
        match self.policy {
            Policy::Lru => {
                coldest.written_index = self.oldest(FIRST).take(MAX_WRITES_EXAMINED).map(written).max();
                coldest.generation = self.oldest(FIRST).last().map(|entry| {
                    let stamp = self.entries.header(entry).stamp();
                    let behind = self.age.generation.wrapping_sub(stamp) % LEVELS as u8;
                    (stamp, self.age.count.saturating_sub(behind.into()))
                });
            }
            Policy::S3Fifo => {
                let uses = |entry: Ref| self.entries.header(entry).uses();
                let small = self.oldest(FIRST).find(|&entry| uses(entry) < PROMOTE_AT).map(written);
                let main = self.oldest(SECOND).filter(|&entry| uses(entry) == 0).map(written).max();
                // Entries leave the small queue quickly by design, so it counts only while it is well above its share.
                coldest.written_index = if self.bytes[FIRST] > self.bytes[SECOND] / 4 {
                    small.into_iter().chain(main).min()
                } else {
                    main
                };
            }
            Policy::NoEvict => {}
        }
        if self.own.any != 0 {
            let of_list = |list| self.oldest(list).take(MAX_WRITES_EXAMINED).map(written).max();
            let indexes = self.evicting_lists().filter_map(of_list);
            coldest.written_index = indexes.chain(coldest.written_index).min();
        }
        if may_age
            && coldest
                .generation
                .is_some_and(|(stamp, _)| stamp == self.age.generation)
        {
            coldest.is_undated = true;
            self.end_generation();
        }
        coldest
    }

    /// Begins LRU's next generation.
    pub(super) fn end_generation(&mut self) {
        self.age.generation = (self.age.generation + 1) % LEVELS as u8;
        self.age.used = 0;
        self.age.count += 1;
    }

    /// S3-FIFO: requeues entries from the old end of each queue, up to the first that has too few uses to stay.
    fn pass_over_used(&mut self) {
        for (list, least_uses) in [(FIRST, PROMOTE_AT), (SECOND, 1)] {
            for _ in 0..self.oldest(list).count() {
                let entry = self.kept[list];
                let uses = self.entries.header(entry).uses();
                if uses < least_uses {
                    break;
                }
                self.catch_up(list);
                self.spare(entry, if list == FIRST { 0 } else { uses - 1 });
            }
        }
    }

    /// Returns a list's next victims, oldest first.
    fn oldest(&self, list: usize) -> impl Iterator<Item = Ref> {
        let exists = |entry: Ref| Some(entry).filter(|&entry| entry != NIL);
        let entries = std::iter::successors(exists(self.kept[list]), move |&entry| {
            exists(self.entries.header(entry).newer.get())
        });
        entries.take((self.len() / EXAMINED_SHARE).clamp(1, MAX_EXAMINED) as usize)
    }
}
