//! What can be told of the age of a store's next victims.

use super::{FIRST, LEVELS, PROMOTE_AT, SECOND, Store};
use crate::arena::{NIL, Ref};
use crate::config::Policy;
use crate::version::Version;

/// The next victims are what one cut takes at most, an eighth of the entries, but no more than [`MAX_EXAMINED`].
const EXAMINED_SHARE: u64 = 8;
const MAX_EXAMINED: u64 = 192;

/// Among so many of the oldest entries, one was probably never used after it was written.
const MAX_WRITES_EXAMINED: usize = 16;

/// The next victims.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Coldest {
    /// The log index of the newest write among them. `None` if S3-FIFO would spare them all, or there are none.
    pub(crate) written_index: Option<u64>,
    /// Under LRU, the generation in which the newest of them was last used.
    pub(crate) generation: Option<u64>,
    pub(crate) present_generation: u64,
}

impl Store {
    /// Examines the next victims, after ending LRU's generation if asked to.
    pub(crate) fn coldest(&mut self, ends_generation: bool) -> Coldest {
        if ends_generation && self.policy == Policy::Lru {
            self.end_generation();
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
                    let behind = self.age.generation.wrapping_sub(self.entries.header(entry).stamp()) % LEVELS as u8;
                    self.age.count.saturating_sub(behind.into())
                });
            }
            Policy::S3Fifo => {
                let uses = |entry: Ref| self.entries.header(entry).uses();
                let small = self.oldest(FIRST).find(|&entry| uses(entry) < PROMOTE_AT).map(written);
                let main = self.oldest(SECOND).filter(|&entry| uses(entry) == 0).map(written);
                coldest.written_index = small.or_else(|| main.max());
            }
            Policy::NoEvict => {}
        }
        coldest
    }

    /// Begins LRU's next generation, unless the oldest entry still has its stamp and would seem new.
    #[cold]
    pub(super) fn end_generation(&mut self) {
        let next = (self.age.generation + 1) % LEVELS as u8;
        let oldest = self.kept[FIRST];
        self.age.used = 0;
        if oldest == NIL || self.entries.header(oldest).stamp() != next {
            self.age.generation = next;
            self.age.count += 1;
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
