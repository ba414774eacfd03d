//! What can be told of the age of a store's next victims.

use super::{FIRST, LEVELS, SECOND, Store};
use crate::arena::{NIL, Ref};
use crate::config::Policy;
use crate::s3_fifo::PROMOTE_AT;
use crate::version::Version;

/// The next victims are what one cut takes at most, an eighth of the entries, but no more than [`MAX_EXAMINED`].
const EXAMINED_SHARE: u64 = 8;
const MAX_EXAMINED: u64 = 192;

/// Among so many of the oldest entries, one was probably never used after it was written.
const MAX_WRITES_EXAMINED: usize = 16;

/// Pages whose entries move to other lists at each look, while any do.
const PAGES_PER_LOOK: usize = 128;

/// The next victims.
#[derive(Debug, Clone, Copy, Default)]
pub struct Coldest {
    /// The log index of the newest write among them. `None` if S3-FIFO would spare them all, or there are none.
    pub written_index: Option<u64>,
    /// Under LRU, the stamp of the newest of them, and the latest generation with that stamp. Stamps wrap around.
    pub generation: Option<(u8, u64)>,
    pub present_generation: u64,
    /// They have the present generation's stamp, and so may have been used a moment ago.
    pub is_undated: bool,
}

impl Store {
    /// Examines the next victims. `may_age` does what evictions would, so that later calls see more: it ends LRU's present generation if
    /// they belong to it, and passes over the oldest entries that S3-FIFO would spare.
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
                // The small queue turns over quickly by design, so it counts only while it has more than its share.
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

    fn oldest(&self, list: usize) -> impl Iterator<Item = Ref> {
        let exists = |entry: Ref| Some(entry).filter(|&entry| entry != NIL);
        let entries = std::iter::successors(exists(self.kept[list]), move |&entry| {
            exists(self.entries.header(entry).newer.get())
        });
        entries.take((self.len() / EXAMINED_SHARE).clamp(1, MAX_EXAMINED) as usize)
    }
}
