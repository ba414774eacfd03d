//! A shard: the meaning of commands over the [`Store`].

mod ahead;
mod catalog;
mod changes;
mod closed_undo;
mod collections;
mod committed;
mod division;
mod effects;
mod fields;
mod flush;
mod following;
mod keyspace;
mod long_units;
mod moves;
mod need;
mod opened;
mod ownership;
mod prefix;
mod quota;
mod restore;
mod retained;
mod room;
mod rules;
mod strings;
mod survey;
mod txn;
mod undo;
mod unit;
mod uses;
mod victims;
mod weights;

use self::ahead::Ahead;
use self::closed_undo::Name;
use self::collections::{FREED_PER_ENTRY, Readers};
use self::long_units::{Hold, Long};
use self::rules::{Delta, Rules, Shares};
use self::undo::{Old, Stamp};
use self::uses::Executors;
use crate::arena::{NIL, Ref};
use crate::catalog::Catalog;
use crate::collection::Size;
use crate::collection::pages::{FLAT_BYTES, Text};
use crate::command::{Command, Condition, Outcome, Victim};
use crate::config::{self, DATABASES, MAX_COUNTER_LEN, MAX_KEY_BYTES, MAX_VALUE_BYTES, Policy, SLACK, ShardConfig};
use crate::digest::{self, Digests};
use crate::entries::{Pin, View};
use crate::entry::Form;
use crate::hash::KeyHasher;
use crate::memory::PlainChunk;
use crate::mutants::{Mutant, active};
use crate::progress::Progress;
use crate::repack::Repack;
use crate::s3_fifo::PROMOTE_AT;
use crate::samples::AccessSamples;
use crate::snapshot::{SnapshotBusy, SnapshotEntry, SnapshotHead, Tolerated};
use crate::split::Ownership;
use crate::stats::{DatabaseStats, ShardStats};
use crate::store::{BATCH, DroppedEntries, Lifetime, Store, SweepBudget};
use crate::version::Version;

pub(crate) use ahead::Before;
pub use ahead::Obstacle;
pub use changes::{Change, ChangeKind, Prior, Tell};
pub use long_units::{LongImage, LongImageError, LongLoader};
pub use need::Need;
pub use opened::{Held, Opened};
pub use quota::ByDatabase;
pub use restore::{Restore, RestoreError};
pub use survey::Surveyed;
pub(crate) use undo::Undo;
pub use unit::{Admission, Claim, Claimant, Mark, Met, Misfit, Unit, UnitLimit};
pub use uses::Purpose;
pub use weights::{Weight, Weights};

/// Keys of a batch whose buckets are asked for together.
const HASHED: usize = 64;

/// Keys whose entries are asked for in one go. In a loop that does nothing else the processor is with several of them at a time even
/// where each misses the TLB, which a prefetch waits for.
const GROUP: usize = 16;

/// Expiry times keep 48 bits.
const MAX_EXPIRY_MS: u64 = (1 << 48) - 1;

/// An entry as a reader sees it. It borrows from the shard: copy what you keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryRef<'a> {
    /// The value. That of a collection is its stored form, which means nothing outside the engine.
    pub value: Text<'a>,
    /// Whether it is a collection.
    pub is_collection: bool,
    /// Where it was last written.
    pub version: Version,
    /// Unix milliseconds of shard time from which it is gone; 0 = never.
    pub expires_at_ms: u64,
}

impl<'a> EntryRef<'a> {
    /// The [kind](crate::collection::Elements::kind) of a collection; 0 for a string.
    pub const fn kind(&self) -> u8 {
        match self.value {
            Text::Flat(stored) if self.is_collection => stored[0],
            _ => 0,
        }
    }

    /// The bytes of the value, or of all elements.
    pub fn len_bytes(&self) -> u64 {
        match self.value {
            Text::Flat(stored) if self.is_collection => Size::of_stored(stored).bytes,
            string => string.len() as u64,
        }
    }

    #[inline]
    fn new(view: &View<'a>) -> Self {
        Self {
            value: view.value,
            is_collection: view.is_collection,
            version: view.version,
            expires_at_ms: view.expires_at_ms,
        }
    }
}

/// A position in hash order: everything before it has been visited. It holds on every replica with the same seed, and across
/// inserts, deletes, growth and failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Cursor(u64);

impl Cursor {
    /// Before everything.
    pub const START: Self = Self(0);

    /// The low bits that are zero in the cursors of [`Shard::scan_coarsely`].
    pub const COARSE_BITS: u32 = 32;

    /// The cursor as it travels on the wire.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<u64> for Cursor {
    fn from(raw: u64) -> Self {
        Self(raw)
    }
}

/// One shard's replicated state machine.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    store: Store,
    /// The log entry being applied, or last applied.
    index: u64,
    /// The position the next command of that entry gets. Past `u16::MAX` once the entry is full.
    position: u32,
    /// Bytes of values that the transactions of that entry have copied.
    copied_bytes: usize,
    time_ms: u64,
    /// What a cut of the budget found in use, less what has been removed since: apply goes no further than this or the budget,
    /// whichever is larger, so that a cut refuses no write while victims are still being removed.
    tolerated: Tolerated,
    digests: Digests,
    /// Hits, misses and evictions are counted by database.
    counters: ShardStats,
    by_database: [DatabaseStats; DATABASES as usize],
    samples: AccessSamples,
    /// The access samples that other replicas have sent.
    noted_uses: u64,
    rules: Rules,
    catalog: Catalog,
    moves: moves::HashedMoves,
    readers: Readers,
    ownership: Ownership,
    /// 0 exactly while it has the default.
    ownership_digest: u128,
    ahead: Ahead,
    long: Option<Long>,
    hold: Option<Hold>,
    /// See [`Shard::take_untold`].
    has_untold: bool,
    credits: unit::Credits,
    /// See [`Shard::set_page_edits`].
    has_page_edits: bool,
    follower: following::Follower,
    /// The child of a split that is being prepared.
    child: Option<Box<Self>>,
}

/// How often victims are looked for with what commands need exactly, before what they need at most is made room for.
const ROUNDS: usize = 4;

impl Shard {
    /// How many victims one call of [`Shard::propose_victims`] offers at most beyond those that make room for what is to come: the bound
    /// of its work where a budget was cut.
    pub const MAX_VICTIMS_PER_CALL: usize = 4_096;

    /// The cost of those victims at which a call offers no more, under a lowered limit or an exceeded quota.
    pub const MAX_VICTIM_BYTES_PER_CALL: u64 = 8 << 20;

    /// An empty shard, before the first log entry.
    ///
    /// # Panics
    /// If `max_value_bytes` is above [`MAX_VALUE_BYTES`].
    pub fn new(config: ShardConfig) -> Self {
        Self::with_hash_mask(config, u64::MAX)
    }

    /// A shard whose hashes have only the bits of `mask`: a bad hash function, for tests of collisions.
    #[doc(hidden)]
    pub fn with_hash_mask(config: ShardConfig, mask: u64) -> Self {
        assert!(
            config.max_value_bytes <= MAX_VALUE_BYTES,
            "max_value_bytes is above the engine's limit"
        );
        let mut shard = Self {
            config,
            store: Store::new(config.policy, KeyHasher::new(config.seed, mask), config.budget_bytes),
            index: 0,
            position: 0,
            copied_bytes: 0,
            time_ms: 0,
            tolerated: Tolerated::default(),
            digests: Digests::default(),
            counters: ShardStats::default(),
            by_database: Default::default(),
            samples: AccessSamples::default(),
            noted_uses: 0,
            rules: Rules::default(),
            catalog: Catalog::default(),
            moves: moves::HashedMoves::default(),
            readers: Readers::default(),
            ownership: Ownership::default(),
            ownership_digest: 0,
            ahead: Ahead::default(),
            long: None,
            hold: None,
            has_untold: false,
            credits: unit::Credits::default(),
            has_page_edits: false,
            follower: following::Follower::default(),
            child: None,
        };
        shard.follow_rules();
        shard
    }

    /// The hash of a key under the shard's secret seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.store.hash(key)
    }

    /// Starts the log entry `index`, stamped `time_ms` by the leader. Shard time becomes the larger of both. An entry may hold no
    /// command at all: that advances time alone.
    ///
    /// # Panics
    /// If `index` does not grow (a log entry must not be applied twice) or is above [`Version::MAX_INDEX`].
    pub fn begin(&mut self, index: u64, time_ms: u64) {
        assert!(
            index > self.index,
            "log entry {index} after {}: entries are applied once and in order",
            self.index
        );
        assert!(index <= Version::MAX_INDEX, "the log index has passed 48 bits");
        self.index = index;
        self.position = 0;
        self.copied_bytes = 0;
        self.time_ms = if active(Mutant::TimeBackwards) && time_ms > 0 {
            time_ms
        } else {
            self.time_ms.max(time_ms)
        };
        self.store.curve.advance(self.time_ms);
        self.tolerated.bytes = self.tolerated.bytes.min(self.store.used_bytes());
        self.tolerated.records = self.tolerated.records.min(self.store.len());
        if !self.store.scrap().is_empty() {
            let used_bytes = self.store.used_bytes();
            self.store.scrap().keep_pace(used_bytes, FREED_PER_ENTRY);
        }
        if self.store.has_flushed() {
            self.store.keep_pace(self.applied_index(), FREED_PER_ENTRY);
        }
    }

    /// Applies the next command of the log entry.
    ///
    /// # Panics
    /// If no log entry was begun, or it has more than 65,536 commands.
    pub fn apply(&mut self, command: &Command<'_>) -> Outcome {
        self.apply_hashed(command, self.command_hash(command))
    }

    /// [`Shard::apply`] for commands that follow one another in the log entry; `each` is called with their number and outcome, in
    /// their order. With the hash of each ([`Shard::command_hash`]), the cache misses of all of them overlap.
    /// [`Shard::prefetch_index`] and [`Shard::prefetch_entries`] should have been called with them.
    ///
    /// # Panics
    /// As [`Shard::apply`], and if there are not as many hashes as commands.
    pub fn apply_batch_hashed<'a>(
        &mut self,
        commands: impl IntoIterator<Item = Command<'a>>,
        hashes: &[u64],
        mut each: impl FnMut(usize, Outcome),
    ) {
        let mut commands = commands.into_iter();
        if let [hash] = *hashes {
            // There is next to nothing to do while what it needs comes: only what S3-FIFO remembers is needed last.
            self.store.prefetch_ghost(hash);
            let command = commands.next().expect("a command for each hash");
            each(0, self.apply_hashed(&command, hash));
            assert!(commands.next().is_none(), "a hash for each command");
            return;
        }
        // Group by group: while one is applied, of the next the neighbours come, and of the one after that the entries. What was
        // applied meanwhile may have moved an entry, so each step asks the index where it is now.
        let fetch_entries = |store: &Store, group: Option<&[u64]>| {
            for &hash in group.into_iter().flatten() {
                store.prefetch_ghost(hash);
                store.prefetch_entry(store.database, hash);
            }
        };
        let fetch_neighbours = |store: &Store, group: Option<&[u64]>| {
            for &hash in group.into_iter().flatten() {
                store.prefetch_neighbours(store.database, hash);
            }
        };
        let group = |number: usize| hashes.chunks(BATCH).nth(number);
        for &hash in group(0).into_iter().flatten() {
            self.store.prefetch_ghost(hash);
        }
        fetch_entries(&self.store, group(1));
        fetch_neighbours(&self.store, group(0));
        let mut number = 0;
        for (at, hashes) in hashes.chunks(BATCH).enumerate() {
            fetch_entries(&self.store, group(at + 2));
            fetch_neighbours(&self.store, group(at + 1));
            for &hash in hashes {
                let command = commands.next().expect("a command for each hash");
                debug_assert_eq!(hash, self.command_hash(&command), "another command's hash");
                each(number, self.apply_hashed(&command, hash));
                number += 1;
            }
        }
        assert!(commands.next().is_none(), "a hash for each command");
    }

    /// Fetches what writes to the keys of these databases and hashes will touch, one level after another. At most
    /// [`BATCH`] of them.
    pub(crate) fn prefetch_for_writes(&self, names: &[(u8, u64)]) {
        for fetch in [
            Store::prefetch_bucket,
            Store::prefetch_entry,
            Store::prefetch_neighbours,
        ] {
            for &(database, hash) in names {
                fetch(&self.store, database, hash);
            }
        }
    }

    /// The hash of what a command in a database is about, and the database in which that most probably is.
    #[inline]
    pub(crate) fn locate(&self, database: u8, command: &Command<'_>) -> (u8, u64) {
        match command.key() {
            Some(key) => (database, self.hash_in(database, key)),
            None => (self.store.likely_database(), self.command_hash(command)),
        }
    }

    /// The hash of what a command is about.
    #[inline]
    pub fn command_hash(&self, command: &Command<'_>) -> u64 {
        match *command {
            Command::Put { key, .. }
            | Command::Delete { key, .. }
            | Command::Incr { key, .. }
            | Command::Touch { key, .. } => self.hash(key),
            Command::Evict { hash, .. } | Command::Expire { hash, .. } => hash,
        }
    }

    /// [`Shard::apply`] with the [hash](Shard::command_hash) of the command.
    pub(crate) fn apply_hashed(&mut self, command: &Command<'_>, hash: u64) -> Outcome {
        assert!(self.index > 0, "apply before begin");
        let position = u16::try_from(self.position).expect("a log entry holds at most 65,536 commands");
        self.position += u32::from(!active(Mutant::PositionStuck));
        let version = Version::new(self.index, position);
        self.store.maintain();
        match *command {
            Command::Put {
                key,
                value,
                expires_at_ms,
                condition,
            } => self.put(version, hash, key, value, expires_at_ms.min(MAX_EXPIRY_MS), condition),
            Command::Delete { key, condition } => self.delete(version, hash, key, condition),
            Command::Incr { key, delta } => self.incr(version, hash, key, delta),
            Command::Touch { key, expires_at_ms } => self.touch(version, hash, key, expires_at_ms.min(MAX_EXPIRY_MS)),
            Command::Evict { version: expected, .. } => self.evict(version, hash, expected),
            Command::Expire { version: expected, .. } => self.expire(version, hash, expected),
        }
    }

    /// The log entry begun last, or the last committed one while the shard is ahead of that; 0 before the first.
    #[inline]
    pub fn applied_index(&self) -> u64 {
        self.ahead.committed_index().unwrap_or(self.index)
    }

    /// The log entry begun last, committed or not.
    #[inline]
    pub const fn current_index(&self) -> u64 {
        self.index
    }

    /// The positions of that entry that have been assigned.
    #[inline]
    pub const fn positions(&self) -> usize {
        self.position as usize
    }

    /// Shard time: replicated, monotonic, in Unix milliseconds.
    pub fn shard_time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Looks a key up, and counts it as used. `None` if it is absent or expired by shard time. The caller compares
    /// [`EntryRef::expires_at_ms`] with its own clock, which may be ahead of shard time.
    pub fn get(&mut self, key: &[u8]) -> Option<EntryRef<'_>> {
        let hash = self.hash(key);
        let found = self.find_live(hash, key);
        self.count_lookup(self.store.database, found.is_some());
        self.count_read(hash, found, Executors::One);
        found.map(|entry| EntryRef::new(&self.store.view(entry)))
    }

    /// Takes all entries out of a shard that is dropped, or that a snapshot is about to replace. Index, time and state hash stay, so
    /// until it is replaced the shard must not be read, applied to or snapshotted.
    pub fn drop_entries(&mut self) -> DroppedEntries {
        (self.readers, self.child) = (Readers::default(), None);
        DroppedEntries::new(std::mem::replace(&mut self.store, Self::new(self.config).store))
    }

    /// Looks a key up and leaves no trace.
    pub fn peek(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        let entry = self.find_live(self.hash(key), key)?;
        Some(EntryRef::new(&self.store.view(entry)))
    }

    /// [`Shard::get`] for many keys at once; `each` is called with the position of the key and its entry, in order of `keys`.
    /// It may return the lookup's [`Purpose`].
    /// While the shard is ahead of its log, a key without a [`Shard::lookup_obstacle`] gets its committed entry.
    ///
    /// Buckets are asked for first, then entries, then the neighbours that a hit will write to, each before those of the keys in
    /// front have been used, so that the cache misses of a batch overlap: from some four keys on this is up to several times
    /// faster than one by one.
    pub fn get_batch<K: AsRef<[u8]>, P: Into<Purpose>>(
        &mut self,
        keys: &[K],
        mut each: impl FnMut(usize, Option<EntryRef<'_>>) -> P,
    ) {
        for (number, keys) in keys.chunks(HASHED).enumerate() {
            let mut hashes = [0; HASHED];
            let hashes = &mut hashes[..keys.len()];
            for (hash, key) in hashes.iter_mut().zip(keys) {
                *hash = self.hash(key.as_ref());
            }
            self.prefetch_index(self.store.database, hashes);
            self.get_batch_hashed(keys, hashes, |position, entry| each(number * HASHED + position, entry));
        }
    }

    /// [`Shard::get_batch`] with the hash of each key. [`Shard::prefetch_index`] should have been called with them.
    ///
    /// # Panics
    /// If there are not as many hashes as keys.
    pub fn get_batch_hashed<K: AsRef<[u8]>, P: Into<Purpose>>(
        &mut self,
        keys: &[K],
        hashes: &[u64],
        mut each: impl FnMut(usize, Option<EntryRef<'_>>) -> P,
    ) {
        assert_eq!(keys.len(), hashes.len(), "a hash for each key");
        // Group by group: while one is looked up, of the next the neighbours come, and of the one after that the entries.
        let mut groups = hashes.chunks(GROUP);
        let mut guess = |store: &Store| {
            groups
                .next()
                .map_or([NIL; GROUP], |hashes| store.guess(store.database, hashes))
        };
        let (mut next, mut after) = (guess(&self.store), guess(&self.store));
        self.store.prefetch_guessed(&next);
        for (number, (keys, hashes)) in keys.chunks(GROUP).zip(hashes.chunks(GROUP)).enumerate() {
            let guesses = next;
            next = after;
            after = guess(&self.store);
            self.store.prefetch_guessed(&next);
            for (place, ((key, &hash), guess)) in keys.iter().zip(hashes).zip(guesses).enumerate() {
                let found = self.store.find_guessed(guess, hash, key.as_ref());
                let position = number * GROUP + place;
                if self.ahead.is_recording() && self.may_have_changed(hash, found) {
                    let (database, key) = (self.store.database, key.as_ref());
                    if self.get_committed(Name { database, hash, key }, found, |entry| {
                        each(position, entry).into()
                    }) {
                        continue;
                    }
                }
                let live = found.filter(|&entry| !self.has_expired(entry));
                self.count_lookup(self.store.database, live.is_some());
                if each(position, live.map(|entry| EntryRef::new(&self.store.view(entry)))).into() == Purpose::Use {
                    self.count_read(hash, live, Executors::One);
                }
            }
        }
    }

    /// Says that keys of a database with these hashes will be looked up or written soon: their parts of the index are
    /// fetched meanwhile.
    pub fn prefetch_index(&self, database: u8, hashes: &[u64]) {
        for &hash in hashes {
            self.store.prefetch_home(database, hash);
        }
    }

    /// Says that keys of these hashes, whose parts of the index have come, will be looked up next: the entries of the first of them
    /// are fetched meanwhile, as many as a batch needs to be under way.
    pub fn prefetch_entries(&self, database: u8, hashes: &[u64]) {
        let _: [_; GROUP] = self.store.guess(database, &hashes[..hashes.len().min(GROUP)]);
    }

    /// Says that a command about `key` will be applied soon: its part of the index is fetched meanwhile. Worth a call for every
    /// command of a log entry before the first of them is applied.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) {
        self.store.prefetch_bucket(self.store.database, self.hash(key));
    }

    /// What an entry with a key and value of these lengths counts against the budget, in bytes: key and value, a 32nd of them for
    /// rounding to size classes, and 40 for header, links and index. Close to the memory it takes, and the same on every replica
    /// whatever their layout.
    pub fn cost(&self, key_len: usize, value_len: usize) -> u64 {
        config::cost(key_len, value_len)
    }

    /// Offers entries whose removal makes room for writes that are not applied yet, as `incoming_bytes` by [`Shard::cost`] and as
    /// `incoming_records`. Count everything that has been proposed to the log and not applied; entries offered before and still
    /// there are counted as gone and not offered again. Appends to `victims`, as many as what is to come needs (a long value may need
    /// more than a log entry holds) or [`Shard::MAX_VICTIMS_PER_CALL`]; nothing when all fits or nothing may be evicted. Entries that
    /// have expired come first, and [`Shard::removal_of`] gives the command for each.
    pub fn propose_victims(&mut self, incoming_bytes: u64, incoming_records: u64, victims: &mut Vec<Victim>) {
        self.propose_victims_within((incoming_bytes, incoming_records), usize::MAX, victims);
    }

    fn propose_victims_within(&mut self, incoming: (u64, u64), max_victims: usize, victims: &mut Vec<Victim>) {
        let ((incoming_bytes, incoming_records), (bytes, records)) = (incoming, self.store.offered());
        for count in 0..max_victims.saturating_sub(victims.len()) {
            if !self.over_budget(incoming_bytes, incoming_records) {
                return;
            }
            if count >= Self::MAX_VICTIMS_PER_CALL
                || (count > 0 && self.is_eviction_step(self.store.offered().0.saturating_sub(bytes)))
            {
                let (now_bytes, now_records) = self.store.offered();
                if now_bytes - bytes >= incoming_bytes && now_records - records >= incoming_records {
                    return;
                }
            }
            let lacks_bytes = self.store.kept().0.saturating_add(incoming_bytes) > self.config.budget_bytes;
            let Some(victim) = self.next_victim(lacks_bytes) else {
                return;
            };
            victims.push(victim);
        }
    }

    /// Offers what has to go for `commands`, with `under_way` (bytes and entries) that is proposed and not applied, as
    /// [`Shard::propose_victims`] does; returns what they may add, counted likewise.
    ///
    /// What they add at most is cheap to add up. Only when that would not fit is each key looked up, so that overwriting what is there evicts
    /// nothing, and neither does a write whose condition fails. Each command comes with its database.
    #[expect(clippy::needless_pass_by_value, reason = "an iterator is made to be used up")]
    pub fn make_room<'a, 'c: 'a>(
        &mut self,
        commands: impl Iterator<Item = (u8, &'a Command<'c>)> + Clone,
        under_way: (u64, u64),
        victims: &mut Vec<Victim>,
    ) -> (u64, u64) {
        self.make_room_within(&commands, under_way, usize::MAX, victims)
    }

    /// [`Shard::make_room`] that stops when `victims` holds `max_victims`.
    pub fn make_room_within<'a, 'c: 'a>(
        &mut self,
        commands: &(impl Iterator<Item = (u8, &'a Command<'c>)> + Clone),
        under_way: (u64, u64),
        max_victims: usize,
        victims: &mut Vec<Victim>,
    ) -> (u64, u64) {
        let add = |(bytes, records), (more_bytes, more_records)| (bytes + more_bytes, records + more_records);
        let most = commands
            .clone()
            .map(|(_, command)| self.growth(command))
            .fold((0, 0), add);
        let all = add(under_way, most);
        if !self.over_budget(all.0, all.1) || active(Mutant::BudgetIgnored) {
            return most;
        }
        let repeated = self.repeated_keys(commands);
        let needs = |shard: &mut Self| {
            let each = |(database, command)| shard.in_database(database, |shard| shard.needs_among(command, &repeated));
            commands.clone().map(each).fold((0, 0), add)
        };
        let mut needed = needs(self);
        for round in 1.. {
            let before = victims.len();
            let all = add(under_way, needed);
            self.propose_victims_within(all, max_victims, victims);
            if victims.len() == before || needed == most {
                break;
            }
            // What takes the place of a victim needs room itself.
            let after = if round < ROUNDS { needs(self) } else { most };
            if after == needed {
                break;
            }
            needed = after;
            if round == 1 {
                // They were the oldest until now. Else they would go one after the other, each for the last.
                let hash = |(database, command)| self.in_database(database, |shard| shard.command_hash(command));
                let hashes: Vec<u64> = commands.clone().map(hash).collect();
                (0..PROMOTE_AT).for_each(|_| self.touch_all(&hashes));
            }
        }
        needed
    }

    /// What `command` adds at most, in bytes by [`Shard::cost`] and in entries: as if its key were not there. Nothing where no shard of this
    /// budget, or its database's quota, holds it: everything would be evicted for it in vain.
    #[inline]
    pub fn growth(&self, command: &Command<'_>) -> (u64, u64) {
        let cost = match command {
            Command::Put { key, value, .. } => self.cost(key.len(), value.len()),
            Command::Incr { key, .. } => self.cost(key.len(), MAX_COUNTER_LEN),
            Command::Delete { .. } | Command::Touch { .. } | Command::Evict { .. } | Command::Expire { .. } => {
                return (0, 0);
            }
        };
        if cost > self.ceiling(self.config.budget_bytes, self.tolerated.bytes) || self.never_fits_quota(cost) {
            return (0, 0);
        }
        (cost, 1)
    }

    /// What `command` adds to what is there now, likewise. Looks its key up. An entry that was offered for removal is gone when what takes its
    /// place comes.
    pub fn needs(&self, command: &Command<'_>) -> (u64, u64) {
        let (cost, records) = self.growth(command);
        let there = match command {
            Command::Put { key, .. } | Command::Incr { key, .. } if records > 0 => self.store.find(self.hash(key), key),
            _ => None,
        };
        match there.filter(|entry| !self.store.is_offered(*entry)) {
            Some(entry) => (cost.saturating_sub(self.store.cost(entry)), 0),
            None => (cost, records),
        }
    }

    /// Whether writes that are not applied yet, counted as [`Shard::propose_victims`] counts them, will find room once all that was offered is
    /// gone.
    pub fn has_room(&self, incoming_bytes: u64, incoming_records: u64) -> bool {
        let (bytes, records) = self.store.kept();
        let bytes = bytes.saturating_add(incoming_bytes);
        let records = records.saturating_add(incoming_records);
        let max_records = self.config.max_records.unwrap_or(u64::MAX);
        bytes <= self.ceiling(self.config.budget_bytes, self.tolerated.bytes)
            && records <= self.ceiling(max_records, self.tolerated.records)
    }

    /// Whether a limit was lowered below what the shard holds, and not all of the excess has been offered for removal yet.
    pub fn exceeds_lowered_limit(&self) -> bool {
        let max_records = self.config.max_records.unwrap_or(u64::MAX);
        let was_cut = self.tolerated.bytes > self.config.budget_bytes || self.tolerated.records > max_records;
        was_cut
            && self.over_budget(0, 0)
            && ((!self.is_governed() && self.lasting_pins().1 == 0) || self.store.kept().1 > self.fixed().1)
    }

    /// Offers entries whose time is at or before `now_ms`, looking at some `max_work` entries (a page of them at least; pages in
    /// which nothing is due yet count as one). Repeated calls sweep round and round; [`Progress::Done`] says that this call
    /// came to the end of a round. Entries offered before and still there are not offered again. Appends to `expired`,
    /// also the hashes that have expired fields.
    pub fn propose_expired(&mut self, now_ms: u64, max_work: usize, expired: &mut Vec<Victim>) -> Progress {
        self.sweep(now_ms, &mut SweepBudget::of_entries(max_work), expired)
    }

    /// [`Shard::propose_expired`] that also bounds the work of removing what it offers. It subtracts what it has used from `budget`.
    pub fn sweep(&mut self, now_ms: u64, budget: &mut SweepBudget, expired: &mut Vec<Victim>) -> Progress {
        let found = |hash, version| expired.push(Victim { hash, version });
        let done = self.store.sweep((now_ms, self.rules.followed), budget, found);
        if done { Progress::Done } else { Progress::More }
    }

    /// Takes back every offer, because what was proposed will not be applied (leadership was lost). What was offered will be
    /// offered first again.
    pub fn forget_proposals(&mut self) {
        self.store.forget_offers();
    }

    /// Visits entries in hash order from `cursor` on, those whose key starts with `prefix` and that are not expired by shard time.
    /// Stops once `max_entries` were visited, or their keys and values come to `max_bytes` (the entry that passes it is
    /// visited: one at least), or `max_work` entries were examined. Returns where to go on, `None` at the end.
    ///
    /// An entry that is present throughout a scan is visited at least once. `max_work` is rounded up to a group of entries that
    /// lie together in the index (under a thousand).
    pub fn scan(
        &self,
        cursor: Cursor,
        prefix: &[u8],
        max_entries: usize,
        max_bytes: usize,
        max_work: usize,
        visit: impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<Cursor> {
        self.scan_coarsely(0, cursor, prefix, (max_entries, max_bytes, max_work), visit)
    }

    /// [`Shard::scan`] with cursors whose lowest `coarse_bits` bits are zero, so that they can be sent without them. Entries whose hashes
    /// differ in those bits alone are visited together, whatever the limits.
    pub fn scan_coarsely(
        &self,
        coarse_bits: u32,
        cursor: Cursor,
        prefix: &[u8],
        (max_entries, max_bytes, max_work): (usize, usize, usize),
        mut visit: impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<Cursor> {
        let database = self.store.database;
        if self.key_counts()[usize::from(database)].keys == 0 {
            return None;
        }
        let position = |hash: u64| hash >> coarse_bits << coarse_bits;
        let (mut entries, mut bytes, mut work) = (0, 0, 0);
        let mut last = None;
        let mut at = cursor.0;
        loop {
            let (group, end) = self.store.group_around(at);
            let group = &group[group.partition_point(|(hash, _)| *hash < at)..];
            for &(hash, entry) in group {
                // Entries of equal position are visited together: a cursor cannot point between them.
                let hash = position(hash);
                if (entries >= max_entries.max(1) || bytes >= max_bytes.max(1)) && last != Some(hash) {
                    return Some(Cursor(hash.wrapping_add(active(Mutant::CursorSkips).into())));
                }
                last = Some(hash);
                let (key, view) = (self.store.key(entry), self.store.view(entry));
                if key.starts_with(prefix) && !self.expired(&view) && !self.is_leftover(database, key) {
                    entries += 1;
                    bytes += key.len() + view.value.len();
                    visit(key, EntryRef::new(&view));
                }
            }
            work += group.len().max(1);
            at = end.checked_add(1)?;
            if work >= max_work && position(at) == at {
                return Some(Cursor(at));
            }
        }
    }

    /// Counts entries as [`Shard::scan`] visits them, examining some `max_work`. Returns how many there were and where to go on.
    pub fn count(&self, cursor: Cursor, prefix: &[u8], max_work: usize) -> (u64, Option<Cursor>) {
        let mut count = 0;
        let next = self.scan(cursor, prefix, usize::MAX, usize::MAX, max_work, |_, _| count += 1);
        (count, next)
    }

    /// Takes 2 MiB of entries or of the index that would gain from a huge page. There are more once the shard has grown.
    pub fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        self.store.take_plain_chunk()
    }

    /// [Collapses](PlainChunk::collapse) one such chunk on the calling thread, for callers that nobody waits for.
    pub fn tidy(&mut self) -> Progress {
        let Some(chunk) = self.take_plain_chunk() else {
            return Progress::Done;
        };
        chunk.collapse();
        Progress::More
    }

    /// Whether it may have freed memory since the last call, so that a round of [`Shard::repack`] is due.
    pub fn has_freed(&mut self) -> bool {
        self.store.has_freed() || !self.is_settled() || !self.readers.retained.is_empty()
    }

    /// Goes on with a round that moves its memory out of sparse pages, until the step is spent or the round is
    /// [`Progress::Done`]. Flushed entries are freed first. Apart from that, a shard in which a procedure is paused is
    /// passed over.
    pub fn repack(&mut self, step: &mut Repack) -> Progress {
        while let freed @ 1.. = self.free_flushed(FREED_PER_ENTRY) {
            (0..freed).for_each(|_| step.note_move(0));
            if step.is_spent() {
                return Progress::More;
            }
        }
        if self.is_held() {
            return Progress::Done;
        }
        self.store.repack(step)
    }

    /// Says whether nobody waits for this core, as when a node reads back what it has: memory is taken in huge pages then, which is
    /// quicker as a whole, and would hold up whoever came between. What the first 2 MiB hold is left as it is.
    pub fn set_eager(&mut self, eager: bool) {
        self.store.set_eager(eager);
    }

    /// Begins a point-in-time image of the shard, as it is after the last command applied. Begin at the end of a log entry: the
    /// image is named by its index alone.
    ///
    /// # Errors
    /// If one is under way: a shard takes one at a time.
    pub fn snapshot_begin(&mut self) -> Result<SnapshotHead, SnapshotBusy> {
        self.store.snapshot_begin()?;
        Ok(SnapshotHead {
            index: self.index,
            time_ms: self.time_ms,
            records: self.store.len(),
            used_bytes: self.store.used_bytes(),
            state_hash: self.state_hash(),
            tolerated: self.tolerated,
            has_databases: self.key_counts()[0].keys < self.store.len(),
            rules: self.rules.each,
            catalog: self.catalog.clone(),
            moves: self.moves().clone(),
            ownership: self.ownership,
        })
    }

    /// Visits the next entries of the image, some `max_records` (a page of them at least), each exactly once over all slices.
    /// [`Progress::Done`] when it is complete, or when none is under way. What changes between slices is copied first and held
    /// ([`ShardStats::snapshot_bytes`]) until the next one: take larger slices while that grows.
    pub fn snapshot_slice(&mut self, max_records: usize, visit: impl FnMut(SnapshotEntry<'_>)) -> Progress {
        if self.store.snapshot_slice(max_records, visit) {
            Progress::Done
        } else {
            Progress::More
        }
    }

    /// Gives up the image under way. The next can begin once [`Shard::snapshot_slice`], which visits nothing now, has said
    /// [`Progress::Done`].
    pub fn snapshot_abandon(&mut self) {
        self.store.snapshot_abandon();
    }

    /// Changes the budget, on every replica at the same place in the log. Nothing is removed by this: [`Shard::propose_victims`]
    /// offers what no longer fits, some with each call, and until that is gone writes may use what it frees.
    pub fn set_budget(&mut self, budget_bytes: u64, max_records: Option<u64>) {
        self.config.budget_bytes = budget_bytes;
        self.config.max_records = max_records;
        let held = Tolerated {
            bytes: self.store.used_bytes(),
            records: self.store.len(),
        };
        self.tolerated = if self.evicts() { held } else { Tolerated::default() };
    }

    /// Changes the policy, on every replica at the same place in the log. `false`, and nothing has changed, where entries are held
    /// under another: their order means something else there.
    pub fn set_policy(&mut self, policy: Policy) -> bool {
        if policy != self.config.policy && self.store.len() > 0 {
            return false;
        }
        self.change_policy(policy);
        true
    }

    /// Changes the policy and keeps every entry, in about the order of eviction that it had. Offers for removal are withdrawn. A change to
    /// [`Policy::S3Fifo`] visits every entry once; the others take constant time.
    pub fn change_policy(&mut self, policy: Policy) {
        if policy != self.config.policy {
            self.config.policy = policy;
            self.store.set_policy(policy);
            self.follow_rules();
        }
    }

    /// The sum of [`Shard::cost`] over its entries.
    #[inline]
    pub fn used_bytes(&self) -> u64 {
        self.store.used_bytes()
    }

    /// See [`Store::coldest`].
    pub fn coldest(&mut self, may_age: bool) -> crate::store::Coldest {
        self.store.coldest(may_age)
    }

    /// The configuration in force.
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Counters and gauges.
    pub fn stats(&self) -> ShardStats {
        let sum = |counter: fn(&DatabaseStats) -> u64| self.by_database.iter().map(counter).sum();
        ShardStats {
            hits: sum(|database| database.hits),
            misses: sum(|database| database.misses),
            evictions: sum(|database| database.evictions),
            records: self.store.len(),
            used_bytes: self.store.used_bytes(),
            budget_bytes: self.config.budget_bytes,
            max_records: self.config.max_records,
            resident_bytes: self.store.resident_bytes(),
            index_bytes: self.store.index_bytes(),
            offered: self.store.offered().1,
            snapshot_bytes: self.store.image_bytes(),
            ..self.counters
        }
    }

    /// Counters and gauges of one database.
    pub fn database_stats(&self, database: u8) -> DatabaseStats {
        let (census, place) = (self.store.census(), usize::from(database));
        DatabaseStats {
            records: census.databases[place].keys,
            used_bytes: census.usage[place].bytes,
            ..self.by_database[place]
        }
    }

    /// Whether a database has had an entry since this replica was created or loaded from a snapshot.
    pub const fn has_held(&self, database: u8) -> bool {
        self.store.has_held(database)
    }

    /// An order-independent digest of all entries (database, key, value, version, expiry, pin), the databases' rules and shard time. Replicas that have applied the
    /// same log have the same; it is maintained with each write, so asking costs nothing.
    pub fn state_hash(&self) -> u128 {
        self.content_hash().wrapping_add(self.ownership_digest)
    }

    /// Validates the whole state against its invariants. Takes time proportional to it.
    ///
    /// # Panics
    /// On a broken invariant: a bug, or broken memory.
    pub fn check(&self) {
        self.store.check();
        let (mut used, mut sum, mut records) = (0, Digests::default(), 0);
        let (mut at, mut previous) = (0, 0);
        loop {
            let (group, end) = self.store.group_from(u16::MAX, at);
            for (hash, entry) in group {
                let (key, view) = (self.store.key(entry), self.store.view(entry));
                assert!(
                    hash >= previous && hash >= at && hash <= end,
                    "entries are not in hash order"
                );
                previous = hash;
                let database = self.store.database_of(entry);
                assert_eq!(
                    hash,
                    self.hash_in(database, key),
                    "an entry is filed under another hash"
                );
                assert_eq!(
                    self.store.find_in(database, hash, key),
                    Some(entry),
                    "an entry is not found by its key"
                );
                assert!(
                    view.version <= Version::new(self.index, u16::MAX),
                    "an entry is newer than the log"
                );
                used += self
                    .store
                    .elements(entry)
                    .map_or(config::cost(key.len(), view.value.len()), |elements| {
                        elements.check();
                        assert_eq!(
                            elements.to_owned().into_stored().0,
                            view.stored(),
                            "a tree is misdescribed"
                        );
                        elements.size().cost(key.len())
                    });
                records += 1;
                sum.add(database, view_digest(hash, &view));
            }
            let Some(next) = end.checked_add(1) else { break };
            at = next;
        }
        assert_eq!(records, self.store.len(), "the number of entries is wrong");
        assert_eq!(used, self.store.used_bytes(), "the accounting of bytes is wrong");
        assert_eq!(sum, self.digests, "the state hash is wrong");
    }

    fn put(
        &mut self,
        version: Version,
        hash: u64,
        key: &[u8],
        value: &[u8],
        expires_at_ms: u64,
        condition: Condition,
    ) -> Outcome {
        if !valid_key(key) || value.len() > self.config.max_value_bytes {
            return Outcome::InvalidSize;
        }
        let found = self.find_for_write(hash, key);
        if let Err(current) = self.holds(condition, found) {
            return Outcome::ConditionFailed { current };
        }
        self.write(version, hash, found, key, value, expires_at_ms)
    }

    fn delete(&mut self, version: Version, hash: u64, key: &[u8], condition: Condition) -> Outcome {
        if !valid_key(key) {
            return Outcome::InvalidSize;
        }
        let found = self.find_for_write(hash, key);
        match (found, self.holds(condition, found)) {
            (_, Err(current)) => Outcome::ConditionFailed { current },
            (None, Ok(())) => {
                // A larger cache may still have had it.
                if self.store.curve.is_sampled(hash) {
                    self.store.curve.delete(hash, 0);
                }
                Outcome::NotFound
            }
            (Some(entry), Ok(())) => {
                self.remove_entry(hash, entry);
                Outcome::Applied { version }
            }
        }
    }

    fn incr(&mut self, version: Version, hash: u64, key: &[u8], delta: i64) -> Outcome {
        if !valid_key(key) {
            return Outcome::InvalidSize;
        }
        let found = self.find_for_write(hash, key);
        let (old, expires_at_ms) = match found {
            None => (0, 0),
            Some(entry) => {
                let view = self.store.view(entry);
                let Some(old) = view.value.flat().and_then(parse_counter) else {
                    // No stored form begins with a digit.
                    return if view.is_collection {
                        Outcome::WrongType
                    } else {
                        Outcome::NotANumber
                    };
                };
                (old, view.expires_at_ms)
            }
        };
        let Some(value) = old.checked_add(delta) else {
            return Outcome::Overflow;
        };
        let text = value.to_string();
        if text.len() > self.config.max_value_bytes {
            return Outcome::InvalidSize;
        }
        let is_pinned = found.is_some_and(|entry| self.store.is_pinned(entry));
        match self.write_pinned(version, hash, found, key, text.as_bytes(), expires_at_ms, is_pinned) {
            Outcome::Applied { version } => Outcome::Counter { version, value },
            refused => refused,
        }
    }

    fn touch(&mut self, version: Version, hash: u64, key: &[u8], expires_at_ms: u64) -> Outcome {
        if !valid_key(key) {
            return Outcome::InvalidSize;
        }
        let Some(entry) = self.find_for_write(hash, key) else {
            return Outcome::NotFound;
        };
        let lifetime = Lifetime {
            expires_at_ms,
            is_pinned: self.store.is_pinned(entry) && (expires_at_ms != 0 || self.store.is_collection(entry)),
        };
        self.retime(hash, entry, Stamp { version, lifetime });
        Outcome::Applied { version }
    }

    /// Gives an entry another version and lifetime.
    fn retime(&mut self, hash: u64, entry: Ref, stamp: Stamp) {
        if self.ahead.is_recording() {
            let name = (self.store.database_of(entry), self.store.key(entry));
            self.ahead
                .undo
                .push(name, Old::Retimed, Stamp::of(&self.store.view(entry)));
        }
        self.forget(hash, entry);
        let entry = self.store.set_lifetime(hash, entry, stamp.version, stamp.lifetime);
        self.recall(hash, entry);
    }

    fn evict(&mut self, version: Version, hash: u64, expected: Version) -> Outcome {
        if self.ahead.is_recording()
            && let Some(entry) = self.store.find_version(hash, expected)
        {
            self.remember_removal(hash, entry);
        }
        let (mut digest, mut is_queue) = (0, false);
        let Some(database) = self.store.evict(hash, expected, |last| {
            digest = view_digest(hash, last);
            is_queue = last.is_collection && crate::collection::is_queue(last.stored());
        }) else {
            return Outcome::NotFound;
        };
        self.digests.subtract(database, digest);
        let counters = &mut self.by_database[usize::from(database % DATABASES)];
        counters.evictions += 1;
        counters.queue_evictions += u64::from(is_queue);
        Outcome::Applied { version }
    }

    fn expire(&mut self, version: Version, hash: u64, expected: Version) -> Outcome {
        let found = self.find_expiring(hash, expected);
        let Some(entry) = found.filter(|&entry| !self.is_followed(self.store.database_of(entry))) else {
            return Outcome::NotFound;
        };
        if !self.has_expired(entry) {
            return self.expire_fields(version, hash, entry);
        }
        self.remove_entry(hash, entry);
        self.counters.expirations += 1;
        Outcome::Applied { version }
    }

    /// Inserts or replaces, if the budget allows. The entry is not pinned afterwards.
    #[inline]
    fn write(
        &mut self,
        version: Version,
        hash: u64,
        found: Option<Ref>,
        key: &[u8],
        value: &[u8],
        expires_at_ms: u64,
    ) -> Outcome {
        self.write_pinned(version, hash, found, key, value, expires_at_ms, false)
    }

    /// Inserts or replaces, if the budget and its share for pins allow. `pin` has no effect without an expiry.
    #[expect(clippy::too_many_arguments, reason = "the fields of an entry")]
    fn write_pinned(
        &mut self,
        version: Version,
        hash: u64,
        found: Option<Ref>,
        key: &[u8],
        value: &[u8],
        expires_at_ms: u64,
        pin: bool,
    ) -> Outcome {
        let is_pinned = pin && expires_at_ms != 0;
        let cost = self.cost(key.len(), value.len());
        let old = found.map(|entry| self.store.view(entry));
        let old_cost = found.map_or(0, |entry| self.store.cost(entry));
        // What does not grow is never refused: it makes nothing worse, and a budget that was cut must not block updates.
        let grows = cost > old_cost || is_pinned;
        if grows && self.refuses_entry(old.map(|old| (old_cost, old.pin())), cost, is_pinned) {
            self.counters.refused += 1;
            return Outcome::OutOfMemory;
        }
        let lifetime = Lifetime {
            expires_at_ms,
            is_pinned,
        };
        let old = found
            .zip(old)
            .map(|(entry, old)| (entry, old_cost, view_digest(hash, &old)));
        self.store_entry(version, hash, old, key, value, lifetime);
        Outcome::Applied { version }
    }

    /// Whether a limit refuses an entry of this cost. `old` is the cost of the one that it replaces, and its pin.
    #[inline]
    fn refuses_entry(&self, old: Option<(u64, Pin)>, cost: u64, is_pinned: bool) -> bool {
        let old_cost = old.map_or(0, |(cost, _)| cost);
        let bytes = self.store.used_bytes() - old_cost + cost;
        let over = bytes > self.ceiling(self.config.budget_bytes, self.tolerated.bytes);
        let refused = cost > old_cost && over && !active(Mutant::BudgetIgnored);
        let too_many = self
            .config
            .max_records
            .is_some_and(|max| old.is_none() && self.store.len() >= self.ceiling(max, self.tolerated.records));
        let breaks_rules = (is_pinned || self.is_governed()) && {
            let mut delta = Delta::default();
            delta.add(old, Some((cost, if is_pinned { Pin::Expiring } else { Pin::None })));
            self.refusal(std::iter::once((self.store.database, delta)), false, Shares::Enforced)
                .is_some()
        };
        refused || too_many || breaks_rules
    }

    /// Inserts or replaces, whatever the budget. `old` is the key's entry with its cost and digest.
    #[inline]
    fn store_entry(
        &mut self,
        version: Version,
        hash: u64,
        old: Option<(Ref, u64, u128)>,
        key: &[u8],
        value: &[u8],
        lifetime: Lifetime,
    ) {
        let found = old.map(|(entry, ..)| entry);
        if value.len() > FLAT_BYTES {
            return self.store_long((hash, key, found), Text::Flat(value), Stamp { version, lifetime });
        }
        self.remember(key, found);
        let stamp = digest::lifetime(lifetime.expires_at_ms, lifetime.is_pinned);
        let digest = digest::entry(hash, value, version.get(), stamp);
        let old_digest = old.map_or(0, |(.., digest)| digest);
        self.digests.add(self.store.database, digest.wrapping_sub(old_digest));
        let stored = (Form::String, Text::Flat(value));
        match old {
            Some((entry, old_cost, _)) => {
                let costs = (old_cost, self.cost(key.len(), value.len()));
                self.store.replace(hash, entry, stored, version, lifetime, costs);
            }
            None => _ = self.store.insert(hash, key, stored, version, lifetime),
        }
    }

    /// How far apply may go: the budget itself where nothing is ever evicted; 2 % above it (or above what a cut of it left behind)
    /// where the leader evicts ahead of what it has in flight.
    fn ceiling(&self, budget: u64, tolerated: u64) -> u64 {
        if self.evicts() {
            budget.max(tolerated).saturating_add(budget / SLACK)
        } else {
            budget
        }
    }

    fn over_budget(&self, incoming_bytes: u64, incoming_records: u64) -> bool {
        let (bytes, records) = self.store.kept();
        let bytes = bytes.saturating_add(incoming_bytes);
        let records = records.saturating_add(incoming_records);
        bytes > self.config.budget_bytes || self.config.max_records.is_some_and(|max| records > max)
    }

    /// Takes an entry out of the state hash, before it changes.
    fn forget(&mut self, hash: u64, entry: Ref) {
        let digest = view_digest(hash, &self.store.view(entry));
        self.digests.subtract(self.store.database_of(entry), digest);
    }

    /// Adds an entry to the state hash, after it has changed.
    fn recall(&mut self, hash: u64, entry: Ref) {
        let digest = view_digest(hash, &self.store.view(entry));
        self.digests.add(self.store.database_of(entry), digest);
    }

    fn expired(&self, view: &View<'_>) -> bool {
        view.expires_at_ms != 0 && view.expires_at_ms <= self.time_ms && !self.follower.is_running
    }

    /// Whether an entry counts as absent because of its expiry.
    #[inline]
    fn has_expired(&self, entry: Ref) -> bool {
        self.is_past_expiry(entry) && !self.follower.is_running
    }

    /// Whether shard time has reached an entry's expiry. All replicas agree on that.
    #[inline]
    fn is_past_expiry(&self, entry: Ref) -> bool {
        let expires_at_ms = self.store.expires_at_ms(entry);
        expires_at_ms != 0 && expires_at_ms <= self.time_ms && !active(Mutant::ExpiredServed)
    }

    fn find_live(&self, hash: u64, key: &[u8]) -> Option<Ref> {
        self.store.find(hash, key).filter(|&entry| !self.has_expired(entry))
    }

    /// Finds the entry a write is about. One that has expired is removed first: presence is then a function of the log whether or
    /// not the sweep has been by.
    fn find_for_write(&mut self, hash: u64, key: &[u8]) -> Option<Ref> {
        let entry = self.store.find(hash, key)?;
        if self.has_expired(entry) {
            self.remove_entry(hash, entry);
            self.counters.expirations += 1;
            return None;
        }
        Some(entry)
    }

    /// Checks a condition; an error holds the version there is.
    fn holds(&self, condition: Condition, found: Option<Ref>) -> Result<(), Version> {
        let expected = match condition {
            Condition::None => return Ok(()),
            Condition::IfAbsent => Version::ABSENT,
            Condition::IfVersion(expected) => expected,
        };
        let current = found.map_or(Version::ABSENT, |entry| self.store.view(entry).version);
        if current == expected || active(Mutant::ConditionIgnored) {
            Ok(())
        } else {
            Err(current)
        }
    }
}

fn view_digest(hash: u64, view: &View<'_>) -> u128 {
    let lifetime = digest::lifetime(view.expires_at_ms, view.is_pinned());
    digest::hashed(hash, view.value.digest(), view.version.get(), lifetime)
}

/// Reads a counter as `i64::to_string` writes it: no plus sign, no leading zero, no space.
fn parse_counter(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let canonical = match digits {
        [b'0'] => text.len() == 1,
        [b'1'..=b'9', ..] => digits.len() <= 19,
        _ => false,
    };
    if !canonical {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

fn valid_key(key: &[u8]) -> bool {
    !key.is_empty() && key.len() <= MAX_KEY_BYTES
}
