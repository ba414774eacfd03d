//! The in-memory entries of one shard: an index to find them by key, and lists that order them for eviction.
//!
//! The store only keeps data. Conditions, time and the memory budget belong to [`crate::Shard`], which calls it.
//!
//! # Terms
//! - An *entry* is a key with its value, version and expiry. It occupies one *cell* of the *arena*, the store's
//!   allocator, which groups cells of one size into *pages*. A [`Ref`] is the address of a cell. It is *stale* once its
//!   entry has been moved or freed.
//! - An entry's *cost* is the number of bytes that it counts against the budget. In an [ordered] database it is *charged* a few more.
//! - An entry's *name* is the hash of its key together with its version. The log identifies entries to evict or expire
//!   by name.
//! - A *victim* is an entry chosen for removal, by eviction or because it has expired. The leader *offers* it, which
//!   marks it without removing it: the entry stays readable until the log entry that removes it is applied. A write to
//!   the entry withdraws the offer. An entry that is not offered is *kept*.
//! - A *pinned* entry is exempt from eviction. A pinned string always has an expiry, but a pinned collection need not have one.
//! - A *use* of an entry is a read or a write that delays its eviction.
//! - The *census* is the number and total cost of the entries in each database.
//! - Methods that take a key but no database use the *selected database*, [`Store::database`]. A `Ref` is valid in all
//!   databases.
//! - A *mask* of databases has bit `n` set for database `n`.
//!
//! # Eviction lists
//! Each entry is in one doubly linked list, which runs from its *oldest* entry to its *newest*. Offered entries stay at
//! the old end, and the oldest kept entry is the list's next victim. Under LRU there is one list, and a hit moves the
//! entry to the new end. Under S3-FIFO (Yang et al., SOSP '23, called *the paper* here) there are two, the *small
//! queue* for new entries and the *main queue*, and a hit only increments a two-bit counter. Pinned entries are in a
//! third list, from which no victim is chosen. These three are the *shared* lists. A *governed* database, such as one
//! with its own policy or a quota, has lists of its [own].
//!
//! # Snapshots
//! A snapshot is written in slices while writes continue. Each entry has a *parity* bit, and the store flips its own
//! parity when a snapshot begins. An entry whose bit differs from the store's has not been saved yet, so it is copied
//! before it is changed or moved. A [precopy] uses the same bit, and ends as a snapshot.
//!
//! # Invariants
//! [`Store::check`] verifies these.
//! - Every live cell is in the index exactly once, unless it has been [flushed].
//! - Every entry is in the one list that its flags and its database determine.
//! - The offered entries of a list are its oldest.
//! - While no snapshot is in progress, all entries have the store's parity.

mod ages;
mod coldest;
mod collections;
mod dropped;
mod expired;
mod flushed;
mod order;
mod ordered;
mod own;
mod packing;
mod partition;
mod precopy;
mod removals;
mod sweep;
mod victims;

pub(crate) use coldest::Coldest;

use self::ages::Ages;
pub(crate) use self::collections::FIELDS_PER_STEP;
pub use self::dropped::DroppedEntries;
use self::expired::ExpiredSearch;
use self::flushed::Flushed;
pub use self::order::OrderPage;
use self::order::Walks;
use self::ordered::KeyIndexes;
pub(crate) use self::ordered::KeySpan;
use self::own::OwnLists;
use self::partition::Partition;
pub(crate) use self::partition::{Goal, Selection};
use self::removals::Removals;
use self::sweep::Sweep;
pub use self::sweep::SweepBudget;
pub(crate) use self::victims::Shortage;
use crate::arena::{Cells, NIL, Ref, Side};
use crate::census::Census;
use crate::collection::Elements;
use crate::collection::pages::Text;
use crate::config::{DATABASES, Policy};
use crate::cpu;
use crate::curve::{Curve, Stored};
use crate::entries::{Entries, Pin, View};
use crate::entry::{self, EXPIRES, Form, Header, MAIN, OFFERED, PARITY, PINNED};
use crate::ghost::Ghost;
use crate::hash::KeyHasher;
use crate::index::{Entries as _, Group, Index};
use crate::list::List;
use crate::memo::HashMemo;
use crate::memory::PlainChunk;
use crate::s3_fifo::{Aging, MAX_USES};
use crate::snapshot::{Part, SLICE_BYTES, Shared, Snapshot, SnapshotBusy, SnapshotEntry};
use crate::version::Version;

/// Number of the list that holds the unpinned entries under LRU, and the small queue under S3-FIFO.
const FIRST: usize = 0;
/// Number of the list that is S3-FIFO's main queue. It is empty under other policies.
const SECOND: usize = 1;
/// Number of the list of pinned entries.
const PINS: usize = 2;
/// Number of the first per-database list. Each database has two, in the order of the databases' numbers.
const OWN: usize = 3;
/// Total number of lists.
const LISTS: usize = OWN + 2 * DATABASES as usize;
/// Index in `Store::bytes` and `Store::records` at which offered entries are counted, whichever list they are in.
const GIVEN_UP: usize = 3;

/// Returns the number of the first of a database's two lists.
const fn own_queues(database: u8) -> usize {
    OWN + 2 * database as usize
}

/// S3-FIFO: the store counts as still filling up while its size differs from its size at the last eviction by more than
/// one part in this many.
const FILLING_SHARE: u64 = 16;

/// Number of upcoming victims to prefetch, which is about what one log entry evicts.
const SCOUT_AHEAD: u32 = 24;

/// Number of commands of a log entry whose memory is prefetched together: enough to overlap their cache misses, and few
/// enough for the processor's line fill buffers.
pub(crate) const BATCH: usize = 16;

/// Number of recency levels that a snapshot distinguishes. A higher level means a more recent or more frequent use.
pub(crate) const LEVELS: usize = SnapshotEntry::HOTTEST as usize + 1;

/// Temporary lists for loading a snapshot, one for each recency level. The first row is for the shared lists, and one
/// row for each database follows.
pub(crate) type Levels = [[List; LEVELS]; 1 + DATABASES as usize];

/// Approximate ages of entries under LRU, from which a snapshot takes its recency levels.
///
/// Time is divided into *generations*. A generation ends when a quarter of all entries have been used in it. Each
/// entry's header has a *stamp*: the number, modulo 8, of the generation in which it was last used.
#[derive(Debug, Default)]
struct Age {
    /// Number of the current generation, modulo 8.
    generation: u8,
    /// Number of entries that have been used in the current generation.
    used: u64,
    /// Number of generations that have ended.
    count: u64,
}

/// A prefetch cursor that runs ahead of the next victim in a list.
///
/// Following a linked list costs one cache miss for each entry, and those misses cannot overlap. So the cursor advances
/// by one entry with each insertion, well before the entries that it passes are evicted.
#[derive(Debug, Clone, Copy)]
struct Scout {
    /// The entry that was prefetched last, or [`NIL`] if the cursor is at the start.
    entry: Ref,
    /// Approximate number of the oldest kept entries that have been prefetched.
    ahead: u32,
}

impl Scout {
    /// The cursor at the start, with nothing prefetched.
    const HOME: Self = Self { entry: NIL, ahead: 0 };
}

/// An entry's expiry and pin.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lifetime {
    /// Expiry in Unix milliseconds of shard time, or 0 if the entry never expires.
    pub(crate) expires_at_ms: u64,
    /// Whether the entry is exempt from eviction. A string is pinned only with an expiry.
    pub(crate) is_pinned: bool,
}

/// The entries of one shard, with their index and eviction lists. The module's header defines the terms.
#[derive(Debug)]
pub(crate) struct Store {
    /// The shard's eviction policy.
    policy: Policy,
    /// The arena, and the values that do not fit into a cell.
    entries: Entries,
    /// The hash tables from key to entry, one for each database.
    index: Index,
    /// The indexes of the ordered databases' keys.
    ordered: KeyIndexes,
    /// The selected database, to which keys refer unless a method takes a database.
    pub(crate) database: u8,
    /// The database of the last evicted entry. An eviction in the log names no database, so this one is searched first.
    victims_database: u8,
    /// Entries that a flush has removed, and whose memory is not freed yet.
    flushed: Flushed,
    /// Versions of recently removed entries, for `WATCH`.
    pub(crate) removals: Removals,
    /// Number and cost of the entries in each database.
    census: Census,
    /// For each database, whether this store has ever held one of its entries. This is not replicated.
    has_held: [bool; crate::config::DATABASES as usize],
    /// Which databases have eviction lists of their own.
    own: OwnLists,
    /// The eviction lists, by number.
    lists: [List; LISTS],
    /// The oldest entry of each list that is not offered, or [`NIL`] if there is none. It is the list's next victim.
    kept: [Ref; LISTS],
    /// Total cost of the entries in each of four *accounts*. Kept entries count at `FIRST`, `SECOND` or `PINS`, and
    /// offered ones at `GIVEN_UP`. `PINS` includes the per-database lists. Flushed entries count until they are freed.
    bytes: [u64; 4],
    /// Number of entries in each of the same four accounts.
    records: [u64; 4],
    /// S3-FIFO's ghost queue: fingerprints of keys that were recently evicted from the small queue.
    ghost: Ghost,
    /// S3-FIFO: whether the last new key that was found in the ghost queue went straight to the main queue. Every
    /// second one does.
    readmits: bool,
    /// S3-FIFO: how far the main queues have fallen behind the small ones.
    aging: [Aging; victims::SCOPES],
    /// S3-FIFO: total cost of the kept entries when a victim was last chosen.
    full_bytes: u64,
    /// S3-FIFO: the remainder that is carried over when an entry's *weight*, its cost relative to the average entry's,
    /// is rounded to whole uses.
    rounding: u8,
    /// Approximate times of last use, for comparing the victims of different lists.
    ages: Ages,
    /// Transfers of the eviction order to or from other replicas.
    walks: Walks,
    /// The separation of the entries that a split will give away, while one is prepared.
    partition: Option<Box<Partition>>,
    /// Whether an entry that leaves its place in a list needs extra bookkeeping: for per-database lists, `ages`,
    /// `walks`, `partition` or `ordered`.
    is_tracking: bool,
    /// Mask of the databases for which [`Store::touch`] cannot take LRU's fast path.
    tracked: u16,
    /// State of the search for expired entries that can make room for a write.
    expired: ExpiredSearch,
    /// Estimator of the miss ratio at other cache sizes.
    pub(crate) curve: Curve,
    /// Recently computed key hashes, by version.
    memo: HashMemo,
    /// Prefetch cursors of the lists `FIRST` and `SECOND`.
    scouts: [Scout; 2],
    /// LRU's current generation.
    age: Age,
    /// The store's parity: [`PARITY`] or 0.
    parity: u8,
    /// The snapshot in progress, if any.
    snapshot: Option<Snapshot>,
    /// Position of the periodic search for expired entries.
    sweep: Sweep,
    /// Total cost of all entries at the last call of [`Store::has_freed`].
    seen_bytes: u64,
}

impl Store {
    /// Creates an empty store. `budget_bytes` only guides how much address space is reserved, and is not enforced here.
    pub(crate) fn new(policy: Policy, hasher: KeyHasher, budget_bytes: u64) -> Self {
        Self {
            policy,
            entries: Entries::new(hasher, budget_bytes),
            index: Index::new(budget_bytes),
            ordered: KeyIndexes::default(),
            database: 0,
            victims_database: 0,
            flushed: Flushed::default(),
            removals: Removals::default(),
            census: Census::default(),
            has_held: Default::default(),
            own: OwnLists::default(),
            lists: [List::EMPTY; LISTS],
            kept: [NIL; LISTS],
            bytes: [0; 4],
            records: [0; 4],
            ghost: Ghost::default(),
            readmits: false,
            aging: Default::default(),
            full_bytes: 0,
            rounding: 0,
            ages: Ages::default(),
            walks: Walks::default(),
            partition: None,
            is_tracking: false,
            tracked: 0,
            expired: ExpiredSearch::default(),
            curve: Curve::default(),
            memo: HashMemo::new(),
            scouts: [Scout::HOME; 2],
            age: Age::default(),
            parity: 0,
            snapshot: None,
            sweep: Sweep::default(),
            seen_bytes: 0,
        }
    }

    /// Changes the policy and withdraws all offers. Each main queue is merged with its small queue, whose entries
    /// become the oldest.
    pub(crate) fn set_policy(&mut self, policy: Policy) {
        self.forget_offers();
        self.walks.clear();
        self.ages = Ages::default();
        self.update_tracking();
        for first in std::iter::once(FIRST).chain((0..DATABASES).map(own_queues)) {
            let small = self.lists[first];
            let mut all = self.lists[first + 1];
            all.append_older(&mut self.entries, small);
            (self.lists[first], self.lists[first + 1]) = (all, List::EMPTY);
            (self.kept[first], self.kept[first + 1]) = (all.oldest, NIL);
            self.merge_given(first);
        }
        for [small, main] in self.own.bytes.as_chunks_mut().0 {
            *small += std::mem::take(main);
        }
        for counts in [&mut self.bytes, &mut self.records] {
            counts[FIRST] += std::mem::take(&mut counts[SECOND]);
        }
        if policy == Policy::S3Fifo {
            // The header bits of LRU's stamp also hold S3-FIFO's queue and use count, so they must be cleared. Going
            // through the pages instead of the list reads memory sequentially.
            let mut next = 0;
            while let Some(Cells { page, used, .. }) = self.entries.arena.page_from(next) {
                next = page + 1;
                for entry in used {
                    if entry::is_live(self.entries.arena.cell(entry)) {
                        self.entries.header_mut(entry).set_stamp(0);
                    }
                }
            }
        }
        self.policy = policy;
        self.ghost = Ghost::default();
        self.readmits = false;
        self.aging.fill(Aging::default());
        self.full_bytes = 0;
        self.age = Age {
            count: self.age.count,
            ..Age::default()
        };
    }

    /// Hashes a key of the selected database.
    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.hash_in(self.database, key)
    }

    /// Hashes a key of `database`. The same key has different hashes in different databases.
    #[inline]
    pub(crate) fn hash_in(&self, database: u8, key: &[u8]) -> u64 {
        self.entries.hasher.hash_in(database, key)
    }

    #[inline]
    pub(crate) fn database_of(&self, entry: Ref) -> u8 {
        self.entries.database(entry)
    }

    #[inline]
    pub(crate) fn is_pinned(&self, entry: Ref) -> bool {
        self.entries.header(entry).has(PINNED)
    }

    /// Returns whether an entry is pinned and, if so, whether it has an expiry.
    #[inline]
    pub(crate) fn pin(&self, entry: Ref) -> Pin {
        if self.is_pinned(entry) {
            Pin::of(true, self.expires_at_ms(entry))
        } else {
            Pin::None
        }
    }

    pub(crate) const fn census(&self) -> &Census {
        &self.census
    }

    /// Returns whether this store has ever held an entry of `database`.
    pub(crate) const fn has_held(&self, database: u8) -> bool {
        self.has_held[database as usize]
    }

    /// Returns the number of entries, including offered ones and excluding flushed ones.
    pub(crate) fn len(&self) -> u64 {
        self.records.iter().sum::<u64>() - self.flushed.records
    }

    /// Returns the total charge of the entries, including offered ones and excluding flushed ones.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.bytes.iter().sum::<u64>() - self.flushed.bytes + self.ordered.charged_bytes
    }

    /// Returns the total charge and the number of the offered entries.
    pub(crate) fn offered(&self) -> (u64, u64) {
        (
            self.bytes[GIVEN_UP] + self.ordered.offered_bytes,
            self.records[GIVEN_UP],
        )
    }

    /// Returns the total charge and the number of the entries that are neither offered nor flushed.
    #[inline]
    pub(crate) fn kept(&self) -> (u64, u64) {
        (
            self.listed_bytes() - self.flushed.bytes + self.ordered.charged_bytes - self.ordered.offered_bytes,
            self.records[FIRST] + self.records[SECOND] + self.records[PINS] - self.flushed.records,
        )
    }

    /// Returns the total cost of the entries that are not offered, including flushed ones.
    #[inline]
    const fn listed_bytes(&self) -> u64 {
        self.bytes[FIRST] + self.bytes[SECOND] + self.bytes[PINS]
    }

    /// Returns whether an entry is offered for removal.
    pub(crate) fn is_offered(&self, entry: Ref) -> bool {
        self.entries.header(entry).has(OFFERED)
    }

    /// Returns the memory that the entries, the index, the ghost queue and the snapshot's copies take.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.entries.resident_bytes() + self.index_bytes() + self.ghost.resident_bytes() + self.image_bytes()
    }

    /// Returns the memory that the ghost queue will take once entries are evicted.
    pub(crate) fn deferred_bytes(&self) -> u64 {
        if self.policy == Policy::S3Fifo {
            self.ghost.deferred_bytes(self.len())
        } else {
            0
        }
    }

    pub(crate) fn index_bytes(&self) -> u64 {
        self.index.resident_bytes() + self.ordered.resident_bytes()
    }

    /// Returns the memory taken by entries that were copied for the snapshot in progress.
    pub(crate) fn image_bytes(&self) -> u64 {
        let held = |snapshot: &Snapshot| snapshot.image_bytes(&self.entries.scrap);
        self.snapshot.as_ref().map_or(0, held)
    }

    /// Finds a key in the selected database. The entry may have expired.
    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<Ref> {
        self.find_in(self.database, hash, key)
    }

    /// Finds a key in `database`. The entry may have expired.
    #[inline]
    pub(crate) fn find_in(&self, database: u8, hash: u64, key: &[u8]) -> Option<Ref> {
        self.index
            .find(database, hash, |entry| self.entries.has_key(entry, database, key))
    }

    /// Returns the entries of the selected database whose keys have this hash. They may have expired.
    pub(crate) fn with_hash(&self, hash: u64) -> Vec<(u64, Ref)> {
        let mut found = Vec::new();
        self.index.find(self.database, hash, |entry| {
            if self.entries.hash(entry) == hash && !found.contains(&(hash, entry)) {
                found.push((hash, entry));
            }
            false
        });
        found
    }

    /// Prefetches the *home bucket* of `hash`, which is the index bucket where a search for it starts.
    #[inline]
    pub(crate) fn prefetch_home(&self, database: u8, hash: u64) {
        self.index.prefetch(database, hash);
    }

    /// Returns the probable entry of each hash, or [`NIL`], and prefetches those entries. Keys are not compared, so
    /// each result is only a guess for [`Store::find_guessed`].
    ///
    /// The home buckets should have been prefetched. If an entry may have overflowed its home bucket, the next bucket
    /// is prefetched, and is examined in a second pass.
    #[inline]
    pub(crate) fn guess<const N: usize>(&self, database: u8, hashes: &[u64]) -> [Ref; N] {
        let mut guesses = [NIL; N];
        let mut strays = [0; N];
        let mut strayed = 0;
        for (place, &hash) in hashes.iter().enumerate().take(N) {
            let home = self.index.home(database, hash);
            if let Some(entry) = home.guess(hash) {
                self.entries.prefetch_all(entry);
                guesses[place] = entry;
            } else if home.has_strays() {
                self.index.prefetch_beyond(database, hash);
                strays[strayed] = place;
                strayed += 1;
            }
        }
        for &place in &strays[..strayed] {
            if let Some(entry) = self.index.guess_beyond(database, hashes[place]) {
                self.entries.prefetch_all(entry);
                guesses[place] = entry;
            }
        }
        guesses
    }

    /// Prefetches the memory that [`Store::touch`] will write for these guesses. The guessed entries should be in the
    /// CPU cache already.
    #[inline]
    pub(crate) fn prefetch_guessed(&self, guesses: &[Ref]) {
        for &guess in guesses.iter().filter(|&&guess| guess != NIL) {
            self.prefetch_touch(guess);
        }
    }

    /// Finds a key like [`Store::find`], but tries `guess` first.
    #[inline]
    pub(crate) fn find_guessed(&self, guess: Ref, hash: u64, key: &[u8]) -> Option<Ref> {
        if guess != NIL && self.entries.has_key(guess, self.database, key) {
            return Some(guess);
        }
        self.find(hash, key)
    }

    /// Finds an entry by its name, in any database. Versions are unique within a shard, so the hash only locates the
    /// entry in the index.
    pub(crate) fn find_version(&self, hash: u64, version: Version) -> Option<Ref> {
        self.find_anywhere(hash, |entry| self.version(entry) == version)
    }

    /// Finds an entry whose key has this hash, in any database.
    pub(crate) fn find_hash(&self, hash: u64) -> Option<Ref> {
        self.find_anywhere(hash, |entry| self.entries.hash(entry) == hash)
    }

    /// Searches all databases for an entry under `hash` that `accept` approves.
    #[inline]
    fn find_anywhere(&self, hash: u64, accept: impl Fn(Ref) -> bool) -> Option<Ref> {
        let mut databases = self.index.populated_from(self.victims_database);
        databases.find_map(|database| self.index.find(database, hash, &accept))
    }

    /// Returns the database that is searched first for an entry of which only the hash is known.
    #[inline]
    pub(crate) fn likely_database(&self) -> u8 {
        self.index.populated_from(self.victims_database).next().unwrap_or(0)
    }

    /// Returns the name by which the log refers to an entry: the hash of its key, and its version.
    #[inline]
    pub(crate) fn name(&mut self, entry: Ref) -> (u64, Version) {
        let version = Version::from(self.entries.header(entry).version.get());
        let hash = match self.memo.hash(version) {
            Some(hash) => hash,
            None => self.hash_of(entry, version),
        };
        debug_assert_eq!(hash, self.entries.hash(entry));
        (hash, version)
    }

    /// Hashes an entry's key, and caches the result under its version.
    #[inline(never)]
    fn hash_of(&mut self, entry: Ref, version: Version) -> u64 {
        let hash = self.entries.hash(entry);
        self.memo.note(version, hash);
        hash
    }

    /// Clears the cache of hashes by version. Call it after a rollback, because the versions will be assigned again.
    pub(crate) fn forget_names(&mut self) {
        self.memo = HashMemo::new();
    }

    #[inline]
    pub(crate) fn version(&self, entry: Ref) -> Version {
        self.entries.header(entry).version.get().into()
    }

    #[inline]
    pub(crate) fn expires_at_ms(&self, entry: Ref) -> u64 {
        self.entries.expires_at_ms(entry)
    }

    #[inline]
    pub(crate) fn cost(&self, entry: Ref) -> u64 {
        self.entries.cost(entry)
    }

    #[inline]
    pub(crate) fn view(&self, entry: Ref) -> View<'_> {
        self.entries.view(entry)
    }

    #[inline]
    pub(crate) fn key(&self, entry: Ref) -> &[u8] {
        self.entries.key(entry)
    }

    /// Prefetches the index bucket and the ghost bucket that a write to `hash` will read.
    #[inline]
    pub(crate) fn prefetch_bucket(&self, database: u8, hash: u64) {
        self.index.prefetch(database, hash);
        self.prefetch_ghost(hash);
    }

    /// Prefetches the ghost queue's bucket for `hash`, if the policy is S3-FIFO.
    #[inline]
    pub(crate) fn prefetch_ghost(&self, hash: u64) {
        if self.policy == Policy::S3Fifo {
            self.ghost.prefetch(hash);
        }
    }

    /// Prefetches the entry that `hash` probably refers to. Its home bucket should have been prefetched.
    #[inline]
    pub(crate) fn prefetch_entry(&self, database: u8, hash: u64) {
        let home = self.index.home(database, hash);
        if let Some(entry) = home.guess(hash) {
            self.entries.prefetch_all(entry);
        } else if home.has_strays() {
            self.index.prefetch_beyond(database, hash);
        }
    }

    /// Prefetches the list neighbours of the entry that `hash` probably refers to. That entry should have been
    /// prefetched.
    #[inline]
    pub(crate) fn prefetch_neighbours(&self, database: u8, hash: u64) {
        let home = self.index.home(database, hash);
        if let Some(entry) = home.guess(hash) {
            self.prefetch_touch(entry);
        } else if home.has_strays()
            && let Some(entry) = self.index.guess_beyond(database, hash)
        {
            self.entries.prefetch_all(entry);
        }
    }

    /// Prefetches the links of an entry's two list neighbours, which [`Store::touch`] rewrites under LRU.
    #[inline]
    fn prefetch_touch(&self, entry: Ref) {
        if self.policy == Policy::Lru {
            let header = self.entries.header(entry);
            for neighbour in [header.newer.get(), header.older.get()] {
                if neighbour != NIL {
                    // The links may be in a later cache line than the start of the header.
                    cpu::prefetch(&self.entries.header(neighbour).older);
                }
            }
        }
    }

    /// Adds an entry to the selected database, at the new end of its list. The key must be absent.
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        key: &[u8],
        value: (Form, Text<'_>),
        version: Version,
        lifetime: Lifetime,
    ) -> Ref {
        let flags = match self.policy {
            Policy::Lru => self.age.generation << entry::STAMP_SHIFT,
            Policy::S3Fifo => self.admit(hash),
            Policy::NoEvict => 0,
        };
        // A pinned entry also gets the policy's flags, which take effect when it is unpinned.
        let flags = flags | if lifetime.is_pinned { PINNED } else { 0 };
        let entry = self.entries.create(
            (self.database, key),
            value,
            version,
            lifetime.expires_at_ms,
            self.parity | flags,
        );
        let cost = self.entries.cost(entry);
        self.census.add(self.database, self.entries.header(entry).flags(), cost);
        self.has_held[usize::from(self.database)] = true;
        self.index.insert(self.database, hash, entry, &self.entries);
        self.add_to_order(hash, entry);
        self.replay_write(hash, entry);
        if self.own.any != 0 || lifetime.is_pinned {
            self.enlist_new(entry);
        } else {
            let list = usize::from(self.policy == Policy::S3Fifo && flags & MAIN != 0);
            self.push_newest(list, entry);
            self.bytes[list] += cost;
            self.records[list] += 1;
            if self.policy == Policy::Lru {
                self.count_use();
            }
        }
        self.look_ahead();
        entry
    }

    /// S3-FIFO: chooses the queue and the initial use count of a new entry, and returns them as header flags.
    #[inline]
    fn admit(&mut self, hash: u64) -> u8 {
        let remembered = self.ghost.take(hash);
        // Only every second key from the ghost queue goes straight to the main queue. If all did, a loop over more keys
        // than the cache holds would evict its own keys from the main queue.
        self.readmits ^= remembered;
        if remembered && self.readmits || self.filling_main() {
            MAIN
        } else {
            // A hit in the ghost queue counts as one use.
            u8::from(remembered) << entry::USES_SHIFT
        }
    }

    /// S3-FIFO: returns whether a new entry goes to the main queue because the store is still filling up and the small
    /// queue has reached its share.
    ///
    /// The paper does not say what the main queue holds before any key has been requested twice. Filled with the first
    /// keys, it retains part of a loop that is longer than the cache and the ghost queue together. An unbounded small
    /// queue would retain none of it.
    fn filling_main(&self) -> bool {
        let is_own = || self.own.any >> self.database & 1 == 1;
        self.listed_bytes().abs_diff(self.full_bytes) > self.full_bytes / FILLING_SHARE
            && self.has_small_share(if is_own() { own_queues(self.database) } else { FIRST })
    }

    /// Reports a write to the miss-ratio curve, if the key is in its sample.
    #[inline]
    fn replay_write(&mut self, hash: u64, entry: Ref) {
        if self.curve.is_sampled(hash)
            && let Some(stored) = self.stored_for_curve(entry)
        {
            self.curve.write(hash, stored);
        }
    }

    /// Reports a hit on a sampled key to the miss-ratio curve. `is_counted` is true if this replica served the read,
    /// and false if another replica reported it.
    pub(crate) fn replay_hit(&mut self, hash: u64, entry: Ref, is_counted: bool) {
        if let Some(stored) = self.stored_for_curve(entry) {
            self.curve.hit(hash, stored, is_counted);
        }
    }

    /// Describes an entry for the miss-ratio curve. Returns `None` if it cannot be evicted, because it is then present
    /// at every cache size.
    #[cold]
    fn stored_for_curve(&self, entry: Ref) -> Option<Stored> {
        (!self.is_pinned(entry) && self.may_evict(entry)).then(|| Stored {
            database: self.entries.database(entry),
            cost: self.entries.cost(entry),
            expires_at_ms: self.entries.expires_at_ms(entry),
        })
    }

    /// Sizes the selected database's index for `records` entries, before a snapshot is loaded.
    pub(crate) fn reserve(&mut self, records: u64) {
        self.index.reserve(self.database, records);
    }

    /// Sets whether the arena takes new memory in huge pages at once. That is faster overall but causes pauses, so it
    /// suits only times when no request waits.
    pub(crate) fn set_eager(&mut self, eager: bool) {
        self.entries.arena.set_eager(eager);
    }

    /// Adds an entry from a snapshot, and appends it to the list for its recency level in `levels`.
    /// [`Store::finish_restore`] must follow the last entry.
    pub(crate) fn restore(
        &mut self,
        hash: u64,
        from: &SnapshotEntry<'_>,
        value: (Form, Text<'_>),
        levels: &mut Levels,
    ) -> Ref {
        let level = from.recency.min(SnapshotEntry::HOTTEST);
        let flags = self.parity | if from.is_pinned { PINNED } else { 0 };
        let entry = self.entries.create(
            (from.database, from.key),
            value,
            from.version,
            from.expires_at_ms,
            flags,
        );
        self.add_to_census(entry);
        self.has_held[usize::from(from.database)] = true;
        let own = self.own_list(entry);
        match self.policy_of(own.is_some()) {
            Policy::S3Fifo => self.entries.header_mut(entry).set(MAIN, level >= LEVELS as u8 / 2),
            // The generation is 0, so this stamp preserves the entry's age relative to later uses.
            Policy::Lru => self.entries.header_mut(entry).set_stamp((level + 1) % LEVELS as u8),
            Policy::NoEvict => {}
        }
        self.index.insert(from.database, hash, entry, &self.entries);
        self.add_to_order(hash, entry);
        let list = if from.is_pinned || own == Some(PINS) {
            &mut self.lists[PINS]
        } else {
            &mut levels[own.map_or(0, |_| 1 + usize::from(from.database))][usize::from(level)]
        };
        list.push_newest(&mut self.entries, entry);
        self.count_in(entry);
        entry
    }

    /// Joins the lists in `levels` into the eviction lists, with higher levels nearer to the new end.
    pub(crate) fn finish_restore(&mut self, levels: &Levels) {
        for (first, levels) in std::iter::once(FIRST).chain((0..DATABASES).map(own_queues)).zip(levels) {
            for (level, &older) in levels.iter().enumerate().rev() {
                let is_main = self.policy == Policy::S3Fifo && level >= LEVELS / 2;
                self.lists[first + usize::from(is_main)].append_older(&mut self.entries, older);
            }
        }
        self.kept = self.lists.map(|list| list.oldest);
    }

    /// Replaces an entry's value, version and lifetime, and counts a use. The last argument is the entry's cost before
    /// and after. Returns the entry's address, which may have changed.
    pub(crate) fn replace(
        &mut self,
        hash: u64,
        entry: Ref,
        value: (Form, Text<'_>),
        version: Version,
        Lifetime {
            expires_at_ms,
            is_pinned,
        }: Lifetime,
        (old_cost, cost): (u64, u64),
    ) -> Ref {
        self.before_change(entry);
        let flags = self.entries.header(entry).flags();
        // If the entry has no expiry and no pin, both before and after the write, only its bytes change in the census.
        let has_lifetime = flags & (EXPIRES | PINNED) != 0 || expires_at_ms | u64::from(is_pinned) != 0;
        if has_lifetime {
            self.census.remove(self.entries.database(entry), flags, old_cost);
        }
        if cost != old_cost {
            self.recount_listed(entry, |store| store.list_of(entry), Some(old_cost), Some(cost));
            let list = (!self.is_offered(entry)).then(|| self.list_of(entry));
            let account = list.map_or(GIVEN_UP, |list| list.min(PINS));
            self.bytes[account] = self.bytes[account] - old_cost + cost;
            if let Some(own) = list.and_then(|list| list.checked_sub(OWN)) {
                self.own.bytes[own] = self.own.bytes[own] - old_cost + cost;
            }
            if !has_lifetime {
                let usage = &mut self.census.usage[usize::from(self.entries.database(entry))];
                usage.bytes = usage.bytes - old_cost + cost;
            }
        }
        let listed = (has_lifetime && self.own.has_volatile()).then(|| self.list_of(entry));
        let entry = if self.entries.overwrite(entry, value, version, expires_at_ms) {
            if let Some(list) = listed {
                self.relist(entry, list);
            }
            entry
        } else {
            let key = self.entries.key(entry).to_vec();
            self.recreate(hash, entry, &key, value, version, expires_at_ms)
        };
        if has_lifetime {
            self.set_pinned(entry, is_pinned);
            self.add_to_census(entry);
        }
        // A write that unpins an entry, such as one that stores a loaded value over the pinned placeholder that
        // reserved its key, is not a use. To the policy the entry is new.
        if flags & PINNED == 0 || is_pinned {
            self.keep(entry);
        }
        self.replay_write(hash, entry);
        self.recount_given(entry);
        entry
    }

    /// Replaces an entry's version, expiry and pin, and counts a use. Returns the entry's address, which may have
    /// changed.
    pub(crate) fn set_lifetime(&mut self, hash: u64, entry: Ref, version: Version, lifetime: Lifetime) -> Ref {
        let expires_at_ms = lifetime.expires_at_ms;
        self.before_change(entry);
        let flags = self.entries.header(entry).flags();
        self.census
            .remove(self.entries.database(entry), flags, self.entries.cost(entry));
        let listed = self.own.has_volatile().then(|| self.list_of(entry));
        let entry = if self.entries.restamp(entry, version, expires_at_ms) {
            if let Some(list) = listed {
                self.relist(entry, list);
            }
            entry
        } else {
            let view = self.entries.view(entry);
            let key = self.entries.key(entry).to_vec();
            let value = view.value.to_vec();
            // Only a value in one piece gets here: the cell of a tree or a paged string always has room for an expiry.
            let form = if view.is_collection { Form::Packed } else { Form::String };
            let entry = self.recreate(hash, entry, &key, (form, Text::Flat(&value)), version, expires_at_ms);
            if form == Form::Packed {
                self.entries.note_fields(entry);
            }
            entry
        };
        self.set_pinned(entry, lifetime.is_pinned);
        self.add_to_census(entry);
        self.keep(entry);
        self.replay_write(hash, entry);
        self.recount_given(entry);
        entry
    }

    /// Pins or unpins an entry. If that is a change, it moves the entry to its new list and withdraws any offer.
    fn set_pinned(&mut self, entry: Ref, is_pinned: bool) {
        if self.is_pinned(entry) != is_pinned {
            self.delist(entry);
            let header = self.entries.header_mut(entry);
            header.set(PINNED, is_pinned);
            header.set(OFFERED, false);
            if self.policy == Policy::Lru {
                header.set_stamp(self.age.generation);
            }
            self.enlist(entry);
        }
    }

    fn add_to_census(&mut self, entry: Ref) {
        let flags = self.entries.header(entry).flags();
        self.census
            .add(self.entries.database(entry), flags, self.entries.cost(entry));
    }

    /// Removes an entry from the index and its list, and frees it.
    pub(crate) fn remove(&mut self, hash: u64, entry: Ref) {
        let database = self.entries.database(entry);
        let removed = self.index.remove(database, hash, |found| found == entry, &self.entries);
        assert!(removed.is_some(), "invariant: an entry that is removed is in the index");
        if self.curve.is_sampled(hash) {
            self.curve.delete(hash, self.entries.expires_at_ms(entry));
        }
        self.discard(entry);
    }

    /// Evicts the entry with this name, and calls `last` with its contents before they are freed. Under S3-FIFO, a key
    /// from the small queue is added to the ghost queue.
    ///
    /// Returns the entry's database, or `None` if there is no such entry or its database's settings protect it.
    pub(crate) fn evict(&mut self, hash: u64, version: Version, last: impl FnOnce(&View<'_>)) -> Option<u8> {
        if self.own.is_governed() && !self.may_evict(self.find_version(hash, version)?) {
            return None;
        }
        let entries = &self.entries;
        let is_it = |entry| entries.header(entry).version.get() == version.get();
        let (database, entry) = (self.index.populated_from(self.victims_database))
            .find_map(|database| Some((database, self.index.remove(database, hash, is_it, entries)?)))?;
        self.victims_database = database;
        self.removals.note_any(database, version);
        let view = self.entries.view(entry);
        last(&view);
        if self.policy == Policy::S3Fifo && view.flags & MAIN == 0 {
            self.ghost.insert(hash, self.len());
        }
        self.discard(entry);
        Some(database)
    }

    /// Unlinks and frees an entry that has already been removed from the index.
    fn discard(&mut self, entry: Ref) {
        self.before_change(entry);
        if self.ordered.mask != 0 {
            self.remove_from_order(entry);
        }
        let header = self.delist(entry);
        let cost = self.entries.cost_by(&header, entry);
        self.census.remove(self.entries.database(entry), header.flags(), cost);
        self.entries.release(&header, entry);
    }

    /// Counts a use of an entry. LRU moves it to the new end of its list, unless it is offered or pinned. S3-FIFO
    /// increments its use count.
    #[inline]
    pub(crate) fn touch(&mut self, entry: Ref) {
        match self.policy {
            Policy::Lru | Policy::NoEvict
                if self.tracked != 0 && self.tracked >> self.entries.database(entry) & 1 == 1 =>
            {
                if !self.was_used_last(entry) {
                    self.touch_tracked(entry);
                }
            }
            Policy::Lru => {
                if self.lists[FIRST].newest == entry {
                    return;
                }
                let header = self.entries.header_mut(entry);
                if header.has(OFFERED | PINNED) {
                    return;
                }
                let stale = header.stamp() != self.age.generation;
                if stale {
                    header.set_stamp(self.age.generation);
                }
                let links = self.lists[FIRST].raise(header);
                if self.kept[FIRST] == entry {
                    self.kept[FIRST] = links.0;
                }
                self.lists[FIRST].raised(&mut self.entries, entry, links);
                self.recall_scout(entry);
                if stale {
                    self.count_use();
                }
            }
            Policy::S3Fifo => {
                let header = self.entries.header(entry);
                if header.uses() < MAX_USES {
                    let header = self.entries.header_mut(entry);
                    header.set_uses(header.uses() + 1);
                }
            }
            Policy::NoEvict => {}
        }
    }

    /// Advances the prefetch cursors by one entry. Each insertion calls this, because in a full store each leads to
    /// about one eviction.
    #[inline]
    fn look_ahead(&mut self) {
        let lists = match self.policy {
            Policy::Lru => 1,
            Policy::S3Fifo => 2,
            Policy::NoEvict => 0,
        };
        for list in 0..lists {
            if self.scouts[list].ahead < SCOUT_AHEAD {
                self.advance_scout(list);
            }
        }
    }

    /// Updates a list's prefetch cursor before the list's oldest kept entry is offered or requeued.
    #[inline]
    fn catch_up(&mut self, list: usize) {
        match self.scouts[list].ahead.checked_sub(1) {
            Some(ahead) => self.scouts[list].ahead = ahead,
            None => self.advance_scout(list),
        }
    }

    /// Prefetches the next entry of a list, and the index bucket of the previous one, whose key should be in the CPU
    /// cache by now.
    fn advance_scout(&mut self, list: usize) {
        let Scout { entry, ahead } = self.scouts[list];
        let next = if entry == NIL {
            self.kept[list]
        } else {
            let (hash, _) = self.name(entry);
            self.prefetch_bucket(self.entries.database(entry), hash);
            self.entries.header(entry).newer.get()
        };
        if next != NIL {
            self.entries.prefetch_all(next);
            self.scouts[list] = Scout {
                entry: next,
                ahead: ahead + 1,
            };
        }
    }

    /// Resets any prefetch cursor that points at `entry`, which is about to leave its place in its list.
    #[inline]
    fn recall_scout(&mut self, entry: Ref) {
        for scout in &mut self.scouts {
            if scout.entry == entry {
                *scout = Scout::HOME;
            }
        }
    }

    /// Marks an entry as offered, and places it between the list's other offered entries and its kept ones.
    fn offer(&mut self, entry: Ref) {
        self.recall_scout(entry);
        let header = self.entries.header_mut(entry);
        header.set(OFFERED, true);
        let header = *header;
        let list = self.list_of(entry);
        let cost = self.entries.cost_by(&header, entry);
        if self.is_tracking {
            self.vacate(list, entry, cost);
            self.ordered.offered_bytes += self.surcharge_of(entry);
        }
        if self.kept[list] == entry {
            self.kept[list] = header.newer.get();
        } else {
            self.lists[list].unlink(&mut self.entries, entry);
            self.lists[list].insert_below(&mut self.entries, self.kept[list], entry);
        }
        self.bytes[list.min(PINS)] -= cost;
        self.records[list.min(PINS)] -= 1;
        self.bytes[GIVEN_UP] += cost;
        self.records[GIVEN_UP] += 1;
    }

    /// Counts an entry's first use in the current generation, and ends the generation once a quarter of all entries
    /// have been used.
    fn count_use(&mut self) {
        self.age.used += 1;
        if self.age.used > self.len() / 4 {
            self.end_generation();
        }
    }

    /// Withdraws all offers. The entries stay at the old ends of their lists, so they are the next victims again.
    pub(crate) fn forget_offers(&mut self) {
        self.expired.has_offered = false;
        for list in 0..if self.own.any == 0 { OWN } else { LISTS } {
            let mut offered = self.lists[list].oldest;
            while offered != self.kept[list] {
                let cost = self.entries.cost(offered);
                if let Some(own) = list.checked_sub(OWN) {
                    self.own.bytes[own] += cost;
                }
                self.bytes[list.min(PINS)] += cost;
                self.records[list.min(PINS)] += 1;
                let header = self.entries.header_mut(offered);
                header.set(OFFERED, false);
                offered = header.newer.get();
            }
            self.kept[list] = self.lists[list].oldest;
        }
        (self.bytes[GIVEN_UP], self.records[GIVEN_UP]) = (0, 0);
        self.ordered.offered_bytes = 0;
        self.scouts = [Scout::HOME; 2];
    }

    /// Returns the next *group* of entries in hash order from `hash` on, for a mask of `databases`. A group is a run of
    /// entries that lie together in the index.
    ///
    /// The result has each entry with its hash, and the last hash that the group covers.
    pub(crate) fn group_from(&self, databases: u16, hash: u64) -> (Vec<(u64, Ref)>, u64) {
        let (mut group, last) = self.unsorted_from(databases, hash);
        group.sort_unstable();
        (group, last)
    }

    /// [`Store::group_from`], with the entries of the group in no order.
    pub(crate) fn unsorted_from(&self, databases: u16, hash: u64) -> (Vec<(u64, Ref)>, u64) {
        self.index.unsorted_from(databases, hash, &self.entries)
    }

    /// Returns a group like [`Store::group_from`], for a scan of the selected database. The group may start before
    /// `hash`.
    ///
    /// If none of its keys has `prefix`, the group may be returned empty, which saves hashing and sorting it. The third
    /// result is the number of entries that were left out.
    pub(crate) fn group_around(&self, hash: u64, prefix: &[u8]) -> (Group, u64, usize) {
        let is_wanted = |entry| self.key(entry).starts_with(prefix);
        if !prefix.is_empty()
            && let Some((count, last)) = self.index.group_without(self.database, hash, &self.entries, is_wanted)
        {
            return (Group::default(), last, count);
        }
        let (group, last) = self.index.group_around(self.database, hash, &self.entries);
        (group, last, 0)
    }

    /// Returns a fully used chunk of the index or the arena for which no huge page has been requested yet.
    pub(crate) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        let of_index = self.index.take_plain_chunk();
        of_index.or_else(|| self.entries.arena.take_plain_chunk())
    }

    /// Begins a snapshot of the current entries. Fails if one is in progress.
    pub(crate) fn snapshot_begin(&mut self) -> Result<(), SnapshotBusy> {
        if self.snapshot.is_some() {
            return Err(SnapshotBusy);
        }
        self.parity ^= PARITY;
        self.flushed.exclude_from_snapshot();
        self.snapshot = Some(Snapshot::default());
        Ok(())
    }

    /// Abandons the snapshot in progress, if any. [`Store::snapshot_slice`] must still be called until it is complete,
    /// to reset the entries' parity.
    pub(crate) fn snapshot_abandon(&mut self) {
        self.end_precopy(None);
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.abandon(&mut self.entries.scrap);
        }
    }

    /// Passes the snapshot's next entries to `visit`, and returns whether the snapshot is complete.
    ///
    /// Entries that were copied before a change come first. The slice ends with the page in which `max_records` is
    /// reached, or as soon as it has [`SLICE_BYTES`].
    pub(crate) fn snapshot_slice(&mut self, max_records: usize, mut visit: impl FnMut(SnapshotEntry<'_>)) -> bool {
        let Some(mut snapshot) = self.snapshot.take() else {
            return true;
        };
        let (mut work, mut bytes) = snapshot.drain(max_records.max(1), &mut self.entries.scrap, &mut visit);
        // The parts of a collection must be consecutive, so no page is read while any are pending.
        'pages: while work < max_records.max(1) && bytes < SLICE_BYTES && snapshot.drained() {
            let Some(Cells { page, used, .. }) = self.entries.arena.page_from(snapshot.page) else {
                return true;
            };
            let cells = used.len();
            for entry in used {
                let header = self.entries.header(entry);
                if header.key_len() == 0 || header.flags() & PARITY == self.parity {
                    continue;
                }
                if !snapshot.abandoned && !self.was_flushed_before_snapshot(entry) {
                    bytes += self.save(&mut snapshot, entry, &mut visit);
                }
                self.entries.header_mut(entry).set(PARITY, self.parity != 0);
                if bytes >= SLICE_BYTES {
                    // The visited entries now have the store's parity, so the next slice skips them.
                    break 'pages;
                }
            }
            work += cells;
            snapshot.seek(page + 1);
        }
        self.snapshot = Some(snapshot);
        false
    }

    /// Passes an entry to `visit`, and returns its length. One that takes several parts is left to later slices.
    #[inline]
    fn save(&self, snapshot: &mut Snapshot, entry: Ref, visit: &mut impl FnMut(SnapshotEntry<'_>)) -> usize {
        match self.image_of(entry) {
            (image, None) => {
                visit(image);
                image.key.len() + image.value.len()
            }
            (image, Some(Shared::String(pages))) if pages.len() <= SLICE_BYTES => {
                let value = &mut Vec::new();
                let (part, _) = Part::of_string(pages, 0, value);
                visit(SnapshotEntry { value, part, ..image });
                image.key.len() + value.len()
            }
            (image, tree) => {
                snapshot.defer(&image, tree, &self.entries.scrap);
                0
            }
        }
    }

    /// Notifies the partition and the snapshot that an entry is about to be written or removed.
    #[inline]
    fn before_change(&mut self, entry: Ref) {
        self.uncount_given(entry);
        self.preserve(entry);
    }

    /// Copies an entry for the snapshot in progress, unless that has it already. Call it before the entry is changed or
    /// moved.
    #[inline]
    fn preserve(&mut self, entry: Ref) {
        if self.snapshot.is_none() {
            return;
        }
        if self.is_precopying() {
            return self.unsend(entry);
        }
        let flags = self.entries.header(entry).flags();
        if flags & PARITY != self.parity {
            if !self.was_flushed_before_snapshot(entry)
                && let Some(mut snapshot) = self.snapshot.take()
            {
                let (image, tree) = self.image_of(entry);
                snapshot.preserve(&image, tree, &self.entries.scrap);
                self.snapshot = Some(snapshot);
            }
            self.entries.header_mut(entry).set(PARITY, self.parity != 0);
        }
    }

    /// Describes an entry for a snapshot. A tree or a paged string is returned separately, and the description's value
    /// is then empty.
    #[inline]
    fn image_of(&self, entry: Ref) -> (SnapshotEntry<'_>, Option<Shared<'_>>) {
        let view = self.entries.view(entry);
        let elements = view.is_collection.then(|| self.elements(entry)).flatten();
        let image = SnapshotEntry {
            database: self.entries.database(entry),
            key: self.entries.key(entry),
            value: elements.map_or(view.value.flat(), Elements::packed).unwrap_or_default(),
            part: elements.map(|elements| Part::whole(elements.kind())),
            version: view.version,
            expires_at_ms: view.expires_at_ms,
            is_pinned: view.is_pinned(),
            recency: self.recency(view.flags, self.list_of(entry)),
        };
        let shared = match view.value {
            Text::Paged(pages) => Some(Shared::String(pages)),
            Text::Flat(_) => elements
                .filter(|elements| elements.packed().is_none())
                .map(Shared::Tree),
        };
        (image, shared)
    }

    /// Returns the policy that orders a per-database list (`is_own`) or the shared lists. If the shard's policy evicts
    /// nothing, per-database lists use LRU.
    fn policy_of(&self, is_own: bool) -> Policy {
        if is_own && self.policy == Policy::NoEvict {
            Policy::Lru
        } else {
            self.policy
        }
    }

    /// Returns the recency level, from 0 (coldest) to 7, of an entry with these header flags in this list.
    fn recency(&self, flags: u8, list: usize) -> u8 {
        match self.policy_of(list >= OWN) {
            Policy::S3Fifo => flags >> entry::USES_SHIFT | if flags & MAIN == 0 { 0 } else { 4 },
            Policy::Lru => {
                let age = self.age.generation.wrapping_sub(flags >> entry::STAMP_SHIFT) % LEVELS as u8;
                LEVELS as u8 - 1 - age
            }
            Policy::NoEvict => 0,
        }
    }

    /// Writes an entry into a new cell, which takes the old cell's place in the index and the list. Frees the old cell.
    fn recreate(
        &mut self,
        hash: u64,
        old: Ref,
        key: &[u8],
        value: (Form, Text<'_>),
        version: Version,
        expires_at_ms: u64,
    ) -> Ref {
        let header = *self.entries.header(old);
        let key = (self.entries.database(old), key);
        let new = self.entries.create(key, value, version, expires_at_ms, header.flags());
        let side = self.entries.arena.side_of(old);
        let new = if side == Side::Given {
            self.entries.give_new(new)
        } else {
            new
        };
        let links = self.entries.header_mut(new);
        links.newer = header.newer;
        links.older = header.older;
        self.moved(old, new);
        self.index.replace(side, key.0, hash, old, new);
        if self.ordered.mask != 0 {
            self.replace_in_order(old, Some(new));
        }
        self.entries.release(&header, old);
        new
    }

    /// Withdraws an entry's offer and moves it to the new end of its list. If it is not offered, counts a use instead.
    pub(crate) fn keep(&mut self, entry: Ref) {
        if self.entries.header(entry).has(OFFERED) {
            self.delist(entry);
            self.entries.header_mut(entry).set(OFFERED, false);
            self.enlist(entry);
        } else {
            self.touch(entry);
        }
    }

    /// Returns the number of the list in which an entry belongs.
    #[inline]
    fn list_of(&self, entry: Ref) -> usize {
        let flags = self.entries.header(entry).flags();
        if flags & PINNED != 0 {
            PINS
        } else if let Some(list) = self.own_list(entry) {
            list
        } else if self.policy == Policy::S3Fifo && flags & MAIN != 0 {
            SECOND
        } else {
            FIRST
        }
    }

    /// Returns the index in `bytes` and `records` at which an entry is counted.
    #[inline]
    fn account_of(&self, entry: Ref) -> usize {
        if self.is_offered(entry) {
            GIVEN_UP
        } else {
            self.list_of(entry).min(PINS)
        }
    }

    /// Updates the list and all cursors after an entry has been copied from cell `old` to cell `new`. The caller
    /// updates the index.
    fn moved(&mut self, old: Ref, new: Ref) {
        let list = self.list_of(old);
        if self.kept[list] == old {
            self.kept[list] = new;
        }
        self.recall_scout(old);
        self.lists[list].moved(&mut self.entries, old, new);
        if self.is_tracking {
            self.ages.replace(list, old, new);
            self.walks.replace(list, old, new);
            self.follow_in_runs(list, old, new);
        }
        if self.own.is_moving() || self.own.has_volatile() {
            self.relist(new, list);
        }
    }

    /// Links an entry at the new end of a list, without counting it.
    #[inline]
    fn push_newest(&mut self, list: usize, entry: Ref) {
        self.lists[list].push_newest(&mut self.entries, entry);
        if self.kept[list] == NIL {
            self.kept[list] = entry;
        }
    }

    /// Links an entry at the new end of the list in which it belongs, and counts it.
    fn enlist(&mut self, entry: Ref) {
        let list = self.list_of(entry);
        self.push_newest(list, entry);
        self.count_in(entry);
    }

    /// Unlinks an entry from its list and subtracts it from the counts. Returns a copy of its header.
    fn delist(&mut self, entry: Ref) -> Header {
        self.delist_from(entry, self.list_of(entry))
    }

    /// Unlinks an entry like [`Store::delist`], from a `list` that may differ from the one in which it now belongs.
    #[inline]
    fn delist_from(&mut self, entry: Ref, list: usize) -> Header {
        let header = *self.entries.header(entry);
        let account = if header.has(OFFERED) { GIVEN_UP } else { list.min(PINS) };
        let cost = self.entries.cost_by(&header, entry);
        if self.is_tracking {
            self.recount_listed(entry, |_| list, Some(cost), None);
            if account == GIVEN_UP {
                self.ordered.offered_bytes -= self.surcharge_of(entry);
            } else {
                self.vacate(list, entry, cost);
            }
        }
        if self.kept[list] == entry {
            self.kept[list] = header.newer.get();
        }
        self.recall_scout(entry);
        self.lists[list].unlink(&mut self.entries, entry);
        self.bytes[account] -= cost;
        self.records[account] -= 1;
        header
    }

    /// Adds a linked entry to the counts of its list.
    fn count_in(&mut self, entry: Ref) {
        let account = self.account_of(entry);
        let cost = self.entries.cost(entry);
        if account == PINS
            && let Some(own) = self.list_of(entry).checked_sub(OWN)
        {
            self.own.bytes[own] += cost;
        }
        self.bytes[account] += cost;
        self.records[account] += 1;
        self.recount_listed(entry, |store| store.list_of(entry), None, Some(cost));
    }

    /// S3-FIFO: moves an entry to the new end of the main queue instead of evicting it, and sets its use count.
    fn spare(&mut self, entry: Ref, uses: u8) {
        self.delist(entry);
        let header = self.entries.header_mut(entry);
        header.set(MAIN, true);
        header.set_uses(uses);
        self.enlist(entry);
        if self.own.needs_ages() {
            self.advance_ages();
        }
    }

    /// Verifies the module's invariants and all counts, and panics if one is broken.
    pub(crate) fn check(&self) {
        let live = self.entries.check();
        assert_eq!(
            self.index.check(&self.flushed.tables(), &self.entries),
            live,
            "index and cells hold different numbers of entries"
        );
        let mut listed = 0;
        let mut bytes = [0; 4];
        let mut records = [0; 4];
        let mut census = Census::default();
        let mut flushed = (0, 0);
        let mut offered_surcharge = 0;
        for (number, list) in self.lists.iter().enumerate() {
            let mut kept = NIL;
            let offered = records[GIVEN_UP];
            for entry in list.checked(&self.entries) {
                assert!(self.entries.arena.is_live(entry), "a list names a free cell");
                let flags = self.entries.header(entry).flags();
                assert_eq!(
                    self.list_of(entry),
                    number,
                    "an entry is in another list than its flags say"
                );
                assert!(
                    self.snapshot.is_some() || flags & PARITY == self.parity,
                    "a snapshot missed an entry"
                );
                assert!(
                    flags & (PINNED | EXPIRES) != PINNED || self.is_collection(entry),
                    "a pinned string has no expiry"
                );
                if self.is_flushed(entry) {
                    assert!(flags & OFFERED == 0, "a flushed entry is offered");
                    flushed = (flushed.0 + self.entries.cost(entry), flushed.1 + 1);
                } else {
                    census.add(self.entries.database(entry), flags, self.entries.cost(entry));
                }
                let account = self.account_of(entry);
                if account == GIVEN_UP {
                    offered_surcharge += self.surcharge_of(entry);
                } else {
                    assert_eq!(
                        records[GIVEN_UP], offered,
                        "an entry is kept that is older than one that was offered"
                    );
                    kept = entry;
                }
                bytes[account] += self.entries.cost(entry);
                records[account] += 1;
                listed += 1;
                assert!(listed <= live, "a list has a cycle");
            }
            assert_eq!(
                kept, self.kept[number],
                "a list does not know the oldest of its kept entries"
            );
        }
        assert_eq!((bytes, records), (self.bytes, self.records), "a list is miscounted");
        assert_eq!(census, self.census, "databases or pins are miscounted");
        let counted = (self.flushed.bytes, self.flushed.records);
        assert_eq!(flushed, counted, "flushed entries are miscounted");
        assert_eq!(listed, live, "an entry is in no list");
        self.check_tracking();
        self.check_ordered(offered_surcharge);
        self.check_precopy();
        self.check_partition();
    }
}
