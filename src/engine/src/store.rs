//! The entries of one shard in memory: found by key, kept in the order the policy wants, moved when memory is spread too thinly.
//! It knows no semantics: no conditions, no time, no budget.
//!
//! Both policies live on one store. A hit under strict LRU moves the entry to the end of a list; under S3-FIFO it sets two bits,
//! and the lists are its two queues. Everything else (index, arena, migration, sweep, snapshots) is shared.
//!
//! What was offered for removal stays in its list, at the old end. Pinned entries are in a third list, from which no victim is chosen.
//! A database with settings has lists of its [own].
//!
//! Keys are hashed, found and inserted in the selected database ([`Store::database`]). A reference means the same in all of them.
//!
//! Invariants ([`Store::check`]): every live cell is in the index once, or has been [flushed], and is in the one list
//! its flags name; the offered entries of a list are its oldest; without a snapshot under way all entries have the
//! store's parity.

mod ages;
mod coldest;
mod collections;
mod departed;
mod dropped;
mod expired;
mod flushed;
mod mirror;
mod order;
mod own;
mod packing;
mod recency;
mod removals;
mod sweep;
mod victims;

pub(crate) use coldest::Coldest;

use self::ages::Ages;
pub(crate) use self::collections::FIELDS_PER_STEP;
pub use self::dropped::DroppedEntries;
use self::expired::ExpiredSearch;
use self::flushed::Flushed;
use self::mirror::Mirror;
pub(crate) use self::mirror::{Changed, Selection};
pub use self::order::OrderPage;
use self::order::Walks;
use self::own::OwnLists;
use self::removals::Removals;
use self::sweep::Sweep;
pub use self::sweep::SweepBudget;
pub(crate) use self::victims::Shortage;
use crate::arena::{Cells, NIL, Ref};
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
use crate::s3_fifo::MAX_USES;
use crate::snapshot::{Part, SLICE_BYTES, Shared, Snapshot, SnapshotBusy, SnapshotEntry};
use crate::version::Version;

/// Where an entry is listed: under LRU all are in the first; under S3-FIFO that is the small queue.
const FIRST: usize = 0;
/// S3-FIFO's main queue.
const SECOND: usize = 1;
/// The pinned entries.
const PINS: usize = 2;
/// The two lists of database 0, if it has its own; the others follow. Their entries are counted with the pinned ones.
const OWN: usize = 3;
const LISTS: usize = OWN + 2 * DATABASES as usize;
/// Where entries are counted that were offered for removal, whichever list they are in.
const GIVEN_UP: usize = 3;

/// The first of a database's two lists.
const fn own_queues(database: u8) -> usize {
    OWN + 2 * database as usize
}

/// S3-FIFO: while the bytes held differ from what they were when a victim was last chosen by more than this share (as a divisor),
/// the store is filling up.
const FILLING_SHARE: u64 = 16;

/// How many victims are fetched ahead: a log entry's worth.
const SCOUT_AHEAD: u32 = 24;

/// How many commands of a log entry are fetched together: enough to overlap their cache misses, few enough for the line fill
/// buffers.
pub(crate) const BATCH: usize = 16;

/// How many degrees of recency a snapshot tells apart.
pub(crate) const LEVELS: usize = SnapshotEntry::HOTTEST as usize + 1;

/// The entries of a snapshot by their recency: those of the shared lists, and those of each database with a list.
pub(crate) type Levels = [[List; LEVELS]; 1 + DATABASES as usize];

/// Strict LRU's approximate ages, for snapshots: entries carry the number (modulo 8) of the generation that last used them, and a
/// generation is over when a quarter of all entries have been used in it.
#[derive(Debug, Default)]
struct Age {
    generation: u8,
    used: u64,
    /// Generations so far.
    count: u64,
}

/// How far a list has been fetched ahead of the choice of victims. A list can be followed only as fast as memory answers, a miss an
/// entry; so it is followed by a step with each entry that comes, long before those are wanted that go in its place.
#[derive(Debug, Clone, Copy)]
struct Scout {
    /// The last entry that was asked for; [`NIL`] = none.
    entry: Ref,
    /// How many of the oldest entries have been asked for, about.
    ahead: u32,
}

impl Scout {
    const HOME: Self = Self { entry: NIL, ahead: 0 };
}

/// How long an entry stays.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lifetime {
    /// 0 = never.
    pub(crate) expires_at_ms: u64,
    /// A string is pinned only with an expiry.
    pub(crate) is_pinned: bool,
}

#[derive(Debug)]
pub(crate) struct Store {
    policy: Policy,
    entries: Entries,
    index: Index,
    /// The selected database.
    pub(crate) database: u8,
    /// The database of the last victim. The log does not say which has the next, so this one is searched first.
    victims_database: u8,
    flushed: Flushed,
    pub(crate) removals: Removals,
    census: Census,
    /// By database: whether this store has ever held one of its entries. It is not replicated.
    has_held: [bool; crate::config::DATABASES as usize],
    own: OwnLists,
    lists: [List; LISTS],
    /// The oldest entry of each list that was not offered for removal; [`NIL`] if there is none.
    kept: [Ref; LISTS],
    /// The sum of costs in each list but for what was offered, and of that. Flushed entries count until they are freed.
    bytes: [u64; 4],
    /// The number of entries, likewise.
    records: [u64; 4],
    ghost: Ghost,
    /// S3-FIFO: whether the last entry that was remembered went to the main queue at once.
    readmits: bool,
    /// S3-FIFO: bytes in its queues when a victim was last chosen.
    full_bytes: u64,
    /// S3-FIFO: the fraction of a use that rounding has left over.
    rounding: u8,
    ages: Ages,
    walks: Walks,
    mirror: Option<Box<Mirror>>,
    /// Whether ages, walks or a mirror have to follow the entries that leave their places.
    is_tracking: bool,
    /// The databases, a bit for each, whose entries cannot take the short way of a use under LRU.
    tracked: u16,
    expired: ExpiredSearch,
    pub(crate) curve: Curve,
    memo: HashMemo,
    /// One for each list that victims are chosen from.
    scouts: [Scout; 2],
    age: Age,
    /// [`PARITY`] or 0.
    parity: u8,
    snapshot: Option<Snapshot>,
    sweep: Sweep,
    /// The sum of costs at the last [`Store::has_freed`].
    seen_bytes: u64,
}

impl Store {
    /// An empty one, of a shard with this budget. It may hold more.
    pub(crate) fn new(policy: Policy, hasher: KeyHasher, budget_bytes: u64) -> Self {
        Self {
            policy,
            entries: Entries::new(hasher, budget_bytes),
            index: Index::new(budget_bytes),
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
            full_bytes: 0,
            rounding: 0,
            ages: Ages::default(),
            walks: Walks::default(),
            mirror: None,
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

    /// Changes the policy. All entries that are not pinned move to the first list, those of S3-FIFO's small queue at its old end.
    pub(crate) fn set_policy(&mut self, policy: Policy) {
        self.forget_offers();
        self.walks.clear();
        self.mirror = None;
        self.ages = Ages::default();
        self.update_tracking();
        for first in std::iter::once(FIRST).chain((0..DATABASES).map(own_queues)) {
            let (small, mut all) = (self.lists[first], self.lists[first + 1]);
            all.append_older(&mut self.entries, small);
            (self.lists[first], self.lists[first + 1]) = (all, List::EMPTY);
            (self.kept[first], self.kept[first + 1]) = (all.oldest, NIL);
        }
        for [small, main] in self.own.bytes.as_chunks_mut().0 {
            *small += std::mem::take(main);
        }
        for counts in [&mut self.bytes, &mut self.records] {
            counts[FIRST] += std::mem::take(&mut counts[SECOND]);
        }
        if policy == Policy::S3Fifo {
            // LRU keeps its stamp in the bits that name S3-FIFO's queue and count uses. Pages are walked, not the list, to read memory in order.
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
        self.full_bytes = 0;
        self.age = Age {
            count: self.age.count,
            ..Age::default()
        };
    }

    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.hash_in(self.database, key)
    }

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

    pub(crate) const fn has_held(&self, database: u8) -> bool {
        self.has_held[database as usize]
    }

    pub(crate) fn len(&self) -> u64 {
        self.records.iter().sum::<u64>() - self.flushed.records
    }

    /// The sum of costs.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.bytes.iter().sum::<u64>() - self.flushed.bytes
    }

    /// Cost and number of what has been offered for removal and not been removed or changed.
    pub(crate) fn offered(&self) -> (u64, u64) {
        (self.bytes[GIVEN_UP], self.records[GIVEN_UP])
    }

    /// Cost and number of all others.
    #[inline]
    pub(crate) fn kept(&self) -> (u64, u64) {
        (
            self.listed_bytes() - self.flushed.bytes,
            self.records[FIRST] + self.records[SECOND] + self.records[PINS] - self.flushed.records,
        )
    }

    /// The cost of what the lists hold and has not been offered, flushed or not.
    #[inline]
    const fn listed_bytes(&self) -> u64 {
        self.bytes[FIRST] + self.bytes[SECOND] + self.bytes[PINS]
    }

    /// Whether an entry was offered for removal, and has not been used since.
    pub(crate) fn is_offered(&self, entry: Ref) -> bool {
        self.entries.header(entry).has(OFFERED)
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.entries.resident_bytes() + self.index.resident_bytes() + self.ghost.resident_bytes() + self.image_bytes()
    }

    pub(crate) fn index_bytes(&self) -> u64 {
        self.index.resident_bytes()
    }

    /// Memory held by copies for the snapshot under way.
    pub(crate) fn image_bytes(&self) -> u64 {
        let held = |snapshot: &Snapshot| snapshot.image_bytes(&self.entries.scrap);
        self.snapshot.as_ref().map_or(0, held)
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<Ref> {
        self.find_in(self.database, hash, key)
    }

    #[inline]
    pub(crate) fn find_in(&self, database: u8, hash: u64, key: &[u8]) -> Option<Ref> {
        self.index
            .find(database, hash, |entry| self.entries.has_key(entry, database, key))
    }

    /// A search for `hash` will begin soon: its bucket is needed.
    #[inline]
    pub(crate) fn prefetch_home(&self, database: u8, hash: u64) {
        self.index.prefetch(database, hash);
    }

    /// The entries that `hashes` probably name, [`NIL`] for none. All of them are asked for. Their buckets should have come; for the
    /// few entries that are not at home the next bucket is asked for, and looked at when all others have been asked for.
    #[inline]
    pub(crate) fn guess<const N: usize>(&self, database: u8, hashes: &[u64]) -> [Ref; N] {
        let mut guesses = [NIL; N];
        let (mut strays, mut strayed) = ([0; N], 0);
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

    /// What was guessed, and has come, will be touched soon.
    #[inline]
    pub(crate) fn prefetch_guessed(&self, guesses: &[Ref]) {
        for &guess in guesses.iter().filter(|&&guess| guess != NIL) {
            self.prefetch_touch(guess);
        }
    }

    /// As [`Store::find`], with a guess to try first.
    #[inline]
    pub(crate) fn find_guessed(&self, guess: Ref, hash: u64, key: &[u8]) -> Option<Ref> {
        if guess != NIL && self.entries.has_key(guess, self.database, key) {
            return Some(guess);
        }
        self.find(hash, key)
    }

    /// The entry that is called this in the log. No two entries of a shard ever have the same version, so the hash only says where it is.
    pub(crate) fn find_version(&self, hash: u64, version: Version) -> Option<Ref> {
        self.find_anywhere(hash, |entry| self.version(entry) == version)
    }

    /// An entry whose key has this hash.
    pub(crate) fn find_hash(&self, hash: u64) -> Option<Ref> {
        self.find_anywhere(hash, |entry| self.entries.hash(entry) == hash)
    }

    #[inline]
    fn find_anywhere(&self, hash: u64, accept: impl Fn(Ref) -> bool) -> Option<Ref> {
        let mut databases = self.index.populated_from(self.victims_database);
        let found = databases.find_map(|database| self.index.find(database, hash, &accept));
        found.filter(|entry| !self.is_departed(*entry))
    }

    /// The database in which an entry that is known by its hash alone is looked for first.
    #[inline]
    pub(crate) fn likely_database(&self) -> u8 {
        self.index.populated_from(self.victims_database).next().unwrap_or(0)
    }

    /// What an entry is called in the log: the hash of its key, and its version.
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

    #[inline(never)]
    fn hash_of(&mut self, entry: Ref, version: Version) -> u64 {
        let hash = self.entries.hash(entry);
        self.memo.note(version, hash);
        hash
    }

    /// Forgets which hashes go with which versions.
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

    /// A command about `hash` will be applied soon: its part of the index is needed.
    #[inline]
    pub(crate) fn prefetch_bucket(&self, database: u8, hash: u64) {
        self.index.prefetch(database, hash);
        self.prefetch_ghost(hash);
    }

    /// What is remembered of `hash` will be asked for soon.
    #[inline]
    pub(crate) fn prefetch_ghost(&self, hash: u64) {
        if self.policy == Policy::S3Fifo {
            self.ghost.prefetch(hash);
        }
    }

    /// The entry that `hash` probably names will be read or changed soon, all of it.
    #[inline]
    pub(crate) fn prefetch_entry(&self, database: u8, hash: u64) {
        let home = self.index.home(database, hash);
        if let Some(entry) = home.guess(hash) {
            self.entries.prefetch_all(entry);
        } else if home.has_strays() {
            self.index.prefetch_beyond(database, hash);
        }
    }

    /// The entry that `hash` probably names, which has been fetched, will be touched soon.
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

    /// What [`Store::touch`] will write to will be written soon.
    #[inline]
    fn prefetch_touch(&self, entry: Ref) {
        if self.policy == Policy::Lru {
            let header = self.entries.header(entry);
            for neighbour in [header.newer.get(), header.older.get()] {
                if neighbour != NIL {
                    // The links, not the beginning of the header: they may lie in the next line.
                    cpu::prefetch(&self.entries.header(neighbour).older);
                }
            }
        }
    }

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
        // A pinned entry keeps its queue and its uses for when its pin ends.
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

    /// S3-FIFO: the flags of a new entry, which name its queue and count its uses.
    #[inline]
    fn admit(&mut self, hash: u64) -> u8 {
        let remembered = self.ghost.take(hash);
        // Of what is remembered every second has to prove itself in the small queue again. If all went to the main queue, a loop that
        // is longer than the cache would push itself out of it.
        self.readmits ^= remembered;
        if remembered && self.readmits || self.filling_main() {
            MAIN
        } else {
            // To have been remembered counts as a use.
            u8::from(remembered) << entry::USES_SHIFT
        }
    }

    /// S3-FIFO: whether a new entry belongs into the main queue because the store is filling up and the small queue has its share.
    /// The paper leaves open what the main queue holds before anything was asked for twice; filled with what comes first, it keeps
    /// a part of a loop that is longer than the cache and its memory, where an endless small queue would keep nothing.
    fn filling_main(&self) -> bool {
        let is_own = || self.own.any >> self.database & 1 == 1;
        self.listed_bytes().abs_diff(self.full_bytes) > self.full_bytes / FILLING_SHARE
            && self.has_small_share(if is_own() { own_queues(self.database) } else { FIRST })
    }

    /// Tells the curve of a write, if it follows that key.
    #[inline]
    fn replay_write(&mut self, hash: u64, entry: Ref) {
        if self.curve.is_sampled(hash)
            && let Some(stored) = self.stored_for_curve(entry)
        {
            self.curve.write(hash, stored);
        }
    }

    /// Tells the curve of a read of a key that it follows. The read `is_counted` if this replica has served it.
    pub(crate) fn replay_hit(&mut self, hash: u64, entry: Ref, is_counted: bool) {
        if let Some(stored) = self.stored_for_curve(entry) {
            self.curve.hit(hash, stored, is_counted);
        }
    }

    /// `None` for an entry that is never evicted, and so is there at any size.
    #[cold]
    fn stored_for_curve(&self, entry: Ref) -> Option<Stored> {
        (!self.is_pinned(entry) && self.may_evict(entry)).then(|| Stored {
            database: self.entries.database(entry),
            cost: self.entries.cost(entry),
            expires_at_ms: self.entries.expires_at_ms(entry),
        })
    }

    /// Makes room for a snapshot of so many entries of the selected database.
    pub(crate) fn reserve(&mut self, records: u64) {
        self.index.reserve(self.database, records);
    }

    /// Says whether nobody waits for what is written now.
    pub(crate) fn set_eager(&mut self, eager: bool) {
        self.entries.arena.set_eager(eager);
    }

    /// Adds an entry of a snapshot at the newest end of the list that its recency names. [`Store::finish_restore`] makes the lists
    /// what the policy wants.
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
            // As old as it was: what is used from now on is told from it.
            Policy::Lru => self.entries.header_mut(entry).set_stamp((level + 1) % LEVELS as u8),
            Policy::NoEvict => {}
        }
        self.index.insert(from.database, hash, entry, &self.entries);
        let list = if from.is_pinned || own == Some(PINS) {
            &mut self.lists[PINS]
        } else {
            &mut levels[own.map_or(0, |_| 1 + usize::from(from.database))][usize::from(level)]
        };
        list.push_newest(&mut self.entries, entry);
        self.count_in(entry);
        entry
    }

    /// Links what was restored: the higher the level, the newer.
    pub(crate) fn finish_restore(&mut self, levels: &Levels) {
        for (first, levels) in std::iter::once(FIRST).chain((0..DATABASES).map(own_queues)).zip(levels) {
            for (level, &older) in levels.iter().enumerate().rev() {
                let is_main = self.policy == Policy::S3Fifo && level >= LEVELS / 2;
                self.lists[first + usize::from(is_main)].append_older(&mut self.entries, older);
            }
        }
        self.kept = self.lists.map(|list| list.oldest);
    }

    /// Replaces everything but the key, and counts the entry as used. `costs`: the old one and the new one.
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
        // Without an expiry or a pin, only the bytes of the census change.
        let has_lifetime = flags & (EXPIRES | PINNED) != 0 || expires_at_ms | u64::from(is_pinned) != 0;
        if has_lifetime {
            self.census.remove(self.entries.database(entry), flags, old_cost);
        }
        if cost != old_cost {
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
        // What takes the place of a pinned entry, such as a loader's placeholder, is new to the policy and has not been used yet.
        if flags & PINNED == 0 || is_pinned {
            self.keep(entry);
        }
        self.replay_write(hash, entry);
        entry
    }

    /// Replaces the expiry and the pin, and counts the entry as used.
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
            let (key, value) = (self.entries.key(entry).to_vec(), view.value.to_vec());
            // The cell of a tree or of pages has room for an expiry.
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
        entry
    }

    /// Moves an entry into the list of pins or out of it, if that is a change.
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

    pub(crate) fn remove(&mut self, hash: u64, entry: Ref) {
        let database = self.entries.database(entry);
        let removed = self.index.remove(database, hash, |found| found == entry, &self.entries);
        assert!(removed.is_some(), "invariant: an entry that is removed is in the index");
        if self.curve.is_sampled(hash) {
            self.curve.delete(hash, self.entries.expires_at_ms(entry));
        }
        self.discard(entry);
    }

    /// Removes the entry of this name to make room, and remembers it where the policy wants that. `last` sees what it was. Returns its
    /// database, unless there is no such entry or its database does not evict.
    pub(crate) fn evict(&mut self, hash: u64, version: Version, last: impl FnOnce(&View<'_>)) -> Option<u8> {
        if self.own.is_governed() && !self.may_evict(self.find_version(hash, version)?) {
            return None;
        }
        if self.has_departed() {
            self.find_version(hash, version)?;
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

    /// Gives up an entry that is in the index no more.
    fn discard(&mut self, entry: Ref) {
        self.before_change(entry);
        let header = self.delist(entry);
        let cost = self.entries.cost_by(&header, entry);
        self.census.remove(self.entries.database(entry), header.flags(), cost);
        self.entries.release(&header, entry);
    }

    /// Counts an entry as used.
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

    /// An entry has come, so one will go: asks for the next of those that their lists will give up.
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

    /// The oldest kept entry of a list is about to be given up.
    #[inline]
    fn catch_up(&mut self, list: usize) {
        match self.scouts[list].ahead.checked_sub(1) {
            Some(ahead) => self.scouts[list].ahead = ahead,
            None => self.advance_scout(list),
        }
    }

    /// Asks for the entry after the last one that was asked for and, now that that has come, for its part of the index.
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

    /// The entry leaves its place in its list.
    #[inline]
    fn recall_scout(&mut self, entry: Ref) {
        for scout in &mut self.scouts {
            if scout.entry == entry {
                *scout = Scout::HOME;
            }
        }
    }

    /// Counts an entry as offered for removal, after all that were offered before.
    fn offer(&mut self, entry: Ref) {
        self.recall_scout(entry);
        let header = self.entries.header_mut(entry);
        header.set(OFFERED, true);
        let header = *header;
        let (list, cost) = (self.list_of(entry), self.entries.cost_by(&header, entry));
        if self.is_tracking {
            self.vacate(list, entry, cost);
        }
        if self.kept[list] == entry {
            self.kept[list] = header.newer.get();
        } else {
            self.note_change(entry, Changed::Displaced);
            self.lists[list].unlink(&mut self.entries, entry);
            self.lists[list].insert_below(&mut self.entries, self.kept[list], entry);
        }
        self.bytes[list.min(PINS)] -= cost;
        self.records[list.min(PINS)] -= 1;
        self.bytes[GIVEN_UP] += cost;
        self.records[GIVEN_UP] += 1;
    }

    /// One more entry was used in this generation.
    fn count_use(&mut self) {
        self.age.used += 1;
        if self.age.used > self.len() / 4 {
            self.end_generation();
        }
    }

    /// Takes back all offers. What was offered is what its list gives up next.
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
        self.scouts = [Scout::HOME; 2];
    }

    /// The entries of some databases, a bit for each, in hash order from `hash` on, in groups: this one, as (hash,
    /// entry), and the last hash it covers.
    pub(crate) fn group_from(&self, databases: u16, hash: u64) -> (Vec<(u64, Ref)>, u64) {
        let (mut group, last) = self.index.group_from(databases, hash, &self.entries);
        if self.has_departed() {
            group.retain(|(_, entry)| !self.is_departed(*entry));
        }
        (group, last)
    }

    /// [`Store::group_from`] for a scan of the selected database. The group may begin before `hash`, and have departed entries.
    pub(crate) fn group_around(&self, hash: u64) -> (Group, u64) {
        self.index.group_around(self.database, hash, &self.entries)
    }

    /// Takes a chunk that is in use all over, and for which no huge page has been asked.
    pub(crate) fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        let of_index = self.index.take_plain_chunk();
        of_index.or_else(|| self.entries.arena.take_plain_chunk())
    }

    /// Begins a snapshot.
    pub(crate) fn snapshot_begin(&mut self) -> Result<(), SnapshotBusy> {
        if self.snapshot.is_some() {
            return Err(SnapshotBusy);
        }
        self.parity ^= PARITY;
        self.flushed.exclude_from_snapshot();
        self.snapshot = Some(Snapshot::default());
        Ok(())
    }

    /// Gives up the snapshot under way, if there is one.
    pub(crate) fn snapshot_abandon(&mut self) {
        if let Some(snapshot) = &mut self.snapshot {
            snapshot.abandon(&mut self.entries.scrap);
        }
    }

    /// Visits some entries of the snapshot, and no more once they come to [`SLICE_BYTES`]; `true` when it is complete. Entries in one page are
    /// visited together unless they are long.
    pub(crate) fn snapshot_slice(&mut self, max_records: usize, mut visit: impl FnMut(SnapshotEntry<'_>)) -> bool {
        let Some(mut snapshot) = self.snapshot.take() else {
            return true;
        };
        let (mut work, mut bytes) = snapshot.drain(max_records.max(1), &mut self.entries.scrap, &mut visit);
        // Nothing may come between the parts of a collection.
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
                match self.image_of(entry) {
                    _ if snapshot.abandoned || self.was_flushed_before_snapshot(entry) => {}
                    (image, None) => {
                        bytes += image.key.len() + image.value.len();
                        visit(image);
                    }
                    (image, Some(Shared::String(pages))) if pages.len() <= SLICE_BYTES => {
                        let value = &mut Vec::new();
                        let (part, _) = Part::of_string(pages, 0, value);
                        bytes += image.key.len() + value.len();
                        visit(SnapshotEntry { value, part, ..image });
                    }
                    (image, tree) => snapshot.defer(&image, tree, &self.entries.scrap),
                }
                self.entries.header_mut(entry).set(PARITY, self.parity != 0);
                if bytes >= SLICE_BYTES {
                    // Those that were visited have the new parity, and the next slice passes them over.
                    break 'pages;
                }
            }
            work += cells;
            snapshot.page = page + 1;
        }
        self.snapshot = Some(snapshot);
        false
    }

    /// An entry is about to be written or removed.
    #[inline]
    fn before_change(&mut self, entry: Ref) {
        self.note_change(entry, Changed::Written);
        self.preserve(entry);
    }

    /// Copies an entry out for the snapshot under way, before it changes or moves.
    #[inline]
    fn preserve(&mut self, entry: Ref) {
        if self.snapshot.is_none() {
            return;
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

    /// An entry for a snapshot. The elements of a tree and the pages of a string come beside it, and not as its value.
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

    /// The policy that orders the shared lists, or those of a database. A database that evicts where the shard does not uses LRU.
    fn policy_of(&self, is_own: bool) -> Policy {
        if is_own && self.policy == Policy::NoEvict {
            Policy::Lru
        } else {
            self.policy
        }
    }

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

    /// Writes an entry anew, in another cell, in the old one's place in index and list.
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
        let links = self.entries.header_mut(new);
        links.newer = header.newer;
        links.older = header.older;
        self.moved(old, new);
        self.index.replace(key.0, hash, old, new);
        self.entries.release(&header, old);
        new
    }

    /// An entry was written: it is no longer offered, and counts as used.
    pub(crate) fn keep(&mut self, entry: Ref) {
        if self.entries.header(entry).has(OFFERED) {
            self.delist(entry);
            self.entries.header_mut(entry).set(OFFERED, false);
            self.enlist(entry);
        } else {
            self.touch(entry);
        }
    }

    /// The list that an entry belongs into.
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

    /// Where an entry is counted.
    #[inline]
    fn account_of(&self, entry: Ref) -> usize {
        if self.is_offered(entry) {
            GIVEN_UP
        } else {
            self.list_of(entry).min(PINS)
        }
    }

    /// The entry at `old`, with its header, is at `new` now.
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
            self.move_walk(list, old, new);
        }
        if self.own.is_moving() || self.own.has_volatile() {
            self.relist(new, list);
        }
    }

    #[inline]
    fn push_newest(&mut self, list: usize, entry: Ref) {
        self.lists[list].push_newest(&mut self.entries, entry);
        if self.kept[list] == NIL {
            self.kept[list] = entry;
        }
    }

    fn enlist(&mut self, entry: Ref) {
        let list = self.list_of(entry);
        self.push_newest(list, entry);
        self.count_in(entry);
    }

    /// Takes an entry out of its list, and out of the counts. Returns its header.
    fn delist(&mut self, entry: Ref) -> Header {
        self.delist_from(entry, self.list_of(entry))
    }

    #[inline]
    fn delist_from(&mut self, entry: Ref, list: usize) -> Header {
        let header = *self.entries.header(entry);
        let account = if header.has(OFFERED) { GIVEN_UP } else { list.min(PINS) };
        let cost = self.entries.cost_by(&header, entry);
        if self.is_tracking {
            if account == GIVEN_UP {
                self.leave_place(list, entry);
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

    fn count_in(&mut self, entry: Ref) {
        let (account, cost) = (self.account_of(entry), self.entries.cost(entry));
        if account == PINS
            && let Some(own) = self.list_of(entry).checked_sub(OWN)
        {
            self.own.bytes[own] += cost;
        }
        self.bytes[account] += cost;
        self.records[account] += 1;
    }

    /// Moves an entry to the front of S3-FIFO's main queue.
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

    /// Panics on a broken invariant.
    pub(crate) fn check(&self) {
        let live = self.entries.check();
        assert_eq!(
            self.index.check(self.flushed.tables(), &self.entries),
            live,
            "index and cells hold different numbers of entries"
        );
        let (mut listed, mut bytes, mut records) = (0, [0; 4], [0; 4]);
        let (mut census, mut flushed) = (Census::default(), (0, 0));
        for (number, list) in self.lists.iter().enumerate() {
            let (mut kept, offered) = (NIL, records[GIVEN_UP]);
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
                if account != GIVEN_UP {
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
    }
}
