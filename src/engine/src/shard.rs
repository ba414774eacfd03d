//! One shard's replicated state machine. It gives commands their meaning (conditions, versions, expiry and limits), and
//! keeps its entries in a [`Store`].
//!
//! # Terms
//! The submodules use these too.
//! - An *entry* is a key with its value, version and expiry. A *log entry* is a batch of commands in the Raft log.
//! - A value is a *string* or a *collection*: a Redis hash, set, sorted set, list or stream. An element's *rank* is its
//!   index in its collection.
//! - A *pinned* entry is never evicted. Only a collection can be pinned without an expiry, which is a *lasting* pin. An entry's *lifetime*
//!   is its expiry together with whether it is pinned.
//! - Every key maps to one of 16,384 hash *slots*, as in Redis Cluster. A shard owns a range of slots.
//! - Each write takes the next *position* in its log entry. The log index and the position together are the *version*
//!   of what it writes.
//! - *Shard time* is the highest timestamp among the log entries so far. An entry has expired once shard time reaches
//!   its expiry, so all replicas agree on that.
//! - An entry's *cost* is the number of bytes that it counts against the shard's *budget* and its database's *quota*.
//!   An entry of an *ordered* database counts a *surcharge* on top, and the sum is its *charge*. Totals of bytes include surcharges.
//!   Counts named `records` are numbers of entries.
//! - The *ceiling* is the size above which writes are refused. In a shard that evicts, it is 2 % above the budget.
//! - A shard removes entries only while it applies the log. To evict or expire entries, the leader asks it for
//!   *victims*, which it marks as *offered*, and then logs an `Evict` or `Expire` command for each.
//! - A *use* of an entry is an access that delays its eviction.
//! - A *digest* is a hash of one entry. The *state hash* combines all digests with the shard's other replicated state,
//!   so that replicas can be compared.
//! - A leader executes a log entry before it is committed. Meanwhile its shard is *ahead*, and keeps an *undo log*.
//! - A *procedure* is a request that carries Redis commands. Each command, `MULTI` block or script in it is a *unit*,
//!   which takes effect as a whole. A *long unit* spans several log entries.
//! - A *format* is a numbered version of the encodings that the nodes of a cluster share. The module `generation_proto::format`
//!   lists them.
//! - Keys refer to the *selected database*, unless a method takes a database. A *mask* of databases has bit `n` set for
//!   database `n`.
//!
//! # Submodules
//! | subject | modules |
//! |---|---|
//! | uncommitted changes | `ahead`, `undo`, `closed_undo`, `committed` |
//! | transactions and procedures | `txn`, `unit`, `opened`, `effects`, `long_units` |
//! | limits and eviction | `rules`, `quota`, `need`, `victims`, `room`, `uses` |
//! | kinds of value | `strings`, `collections`, `fields`, `retained` |
//! | databases | `keyspace`, `flush`, `prefix`, `ordered`, `following` |
//! | splits and snapshots | `division`, `ownership`, `weights`, `precopy`, `restore` |
//! | other state, and reporting | `catalog`, `moves`, `registrations`, `changes`, `survey` |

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
mod ordered;
mod ownership;
mod precopy;
mod prefix;
mod quota;
mod registrations;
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

use generation_mutants::mutants::{Mutant, active};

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
use crate::entries::{Pin, View, view_digest};
use crate::entry::Form;
use crate::hash::KeyHasher;
use crate::memory::PlainChunk;
use crate::progress::Progress;
use crate::registrations::Registrations;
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
pub use changes::{Change, ChangeKind, Notifier, Prior};
pub use long_units::{LongImage, LongImageError, LongLoader};
pub use need::Need;
pub use opened::{Held, Opened};
pub use ordered::{KeyRange, Unordered};
pub use quota::ByDatabase;
pub use restore::{Restore, RestoreError};
pub use survey::Surveyed;
pub(crate) use txn::draft::{Contents, Draft, Value};
pub(crate) use undo::Undo;
pub use unit::{Admission, Claim, Claimant, Mark, Met, Misfit, Unit, UnitLimit};
pub use uses::Purpose;
pub use weights::{Weight, Weights};

/// Number of keys in a batch that are hashed, and whose index buckets are prefetched, together.
const HASHED: usize = 64;

/// Number of keys whose entries are prefetched in one loop. A prefetch waits for a TLB miss, but in a loop that does
/// nothing else the processor overlaps several of them.
const GROUP: usize = 16;

/// The latest possible expiry. Entries store it in 48 bits.
pub(crate) const MAX_EXPIRY_MS: u64 = (1 << 48) - 1;

/// A read-only view of an entry. It borrows from the shard, so copy whatever must outlive it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryRef<'a> {
    /// The value. For a collection this is an internal encoding, which means nothing outside the engine.
    pub value: Text<'a>,
    /// Whether the entry is a collection instead of a string.
    pub is_collection: bool,
    /// The version of the entry's last write.
    pub version: Version,
    /// Expiry in Unix milliseconds of shard time, or 0 if the entry never expires.
    pub expires_at_ms: u64,
}

impl<'a> EntryRef<'a> {
    /// Returns the [kind](crate::collection::Elements::kind) of a collection, or 0 for a string.
    pub const fn kind(&self) -> u8 {
        match self.value {
            Text::Flat(stored) if self.is_collection => stored[0],
            _ => 0,
        }
    }

    /// Returns the length of a string, or the total length of a collection's elements.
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

/// The position of a scan, which has visited all entries with lower key hashes. It is valid on every replica with the
/// same hash seed, and across inserts, deletes, growth and failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Cursor(u64);

impl Cursor {
    /// The position at which a scan begins.
    pub const START: Self = Self(0);

    /// The `coarse_bits` to pass to [`Shard::scan_coarsely`] for cursors that fit into 32 bits once their zero bits are
    /// omitted.
    pub const COARSE_BITS: u32 = 32;

    /// Returns the cursor as the number that the protocol carries.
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
    /// The limits, the eviction policy and the hash seed.
    config: ShardConfig,
    /// The entries.
    store: Store,
    /// Index of the log entry that is being applied, or was applied last.
    index: u64,
    /// The position that the next write of that log entry takes. It is above `u16::MAX` once no more can be added.
    position: u32,
    /// Bytes of values that the transactions of that log entry have copied.
    copied_bytes: usize,
    /// Shard time, in Unix milliseconds.
    time_ms: u64,
    /// The shard's size when its limits were last set, lowered whenever the shard shrinks. The ceiling is based on the
    /// larger of this and the limit, so that a cut of the budget refuses no write while the excess is being evicted.
    tolerated: Tolerated,
    /// Sum of the entries' digests, for each database.
    digests: Digests,
    /// The shard's counters, except for hits, misses and evictions.
    counters: ShardStats,
    /// Hits, misses and evictions of each database.
    by_database: [DatabaseStats; DATABASES as usize],
    /// A sample of the reads that this replica has served, to be sent to the others.
    samples: AccessSamples,
    /// Number of sampled reads that other replicas have reported.
    noted_uses: u64,
    /// The settings of the databases.
    rules: Rules,
    /// The stored libraries of functions.
    catalog: Catalog,
    /// State of the keys that `MOVE` transfers between this shard and others.
    moves: moves::HashedMoves,
    /// The entries that get a grace after an outage.
    registrations: Registrations,
    /// What uncommitted log entries have changed in `registrations`.
    row_changes: registrations::RowChanges,
    /// Old versions kept for long reads, and changes noted for blocked clients.
    readers: Readers,
    /// The slots that the shard owns after splits.
    ownership: Ownership,
    /// The contribution of `ownership` to the state hash. It is 0 exactly if `ownership` has its default value.
    ownership_digest: u128,
    /// The undo logs of uncommitted log entries.
    ahead: Ahead,
    /// The open long unit, if any. This is replicated.
    long: Option<Long>,
    /// The lock of a procedure that is paused at this leader, if any. This is not replicated.
    hold: Option<Hold>,
    /// Whether a long unit has ended with too many changes to report. See [`Shard::take_unreported`].
    has_unreported: bool,
    /// The credit that lets workers put jobs back into a full database.
    credits: unit::Credits,
    /// Whether the current log entry edits long strings page by page. See [`Shard::set_page_edits`].
    has_page_edits: bool,
    /// State for the databases that replicate a Redis server.
    follower: following::Follower,
}

/// Number of rounds in which [`Shard::make_room`] offers victims for the exact needs of its commands. After that it
/// uses their upper bound.
const ROUNDS: usize = 4;

impl Shard {
    /// Number of victims after which [`Shard::propose_victims`] stops, once the pending writes have room. It bounds the
    /// work of one call after a cut of the budget.
    pub const MAX_VICTIMS_PER_CALL: usize = 4_096;

    /// Total cost of victims after which a call stops in the same way, under a lowered limit or an exceeded quota.
    pub const MAX_VICTIM_BYTES_PER_CALL: u64 = 8 << 20;

    /// Creates an empty shard, to which no log entry has been applied.
    ///
    /// # Panics
    /// If `max_value_bytes` is above [`MAX_VALUE_BYTES`].
    pub fn new(config: ShardConfig) -> Self {
        Self::with_hash_mask(config, u64::MAX)
    }

    /// Creates a shard whose key hashes keep only the bits in `mask`. Tests use this to provoke collisions.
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
            registrations: Registrations::default(),
            row_changes: registrations::RowChanges::new(),
            readers: Readers::default(),
            ownership: Ownership::default(),
            ownership_digest: 0,
            ahead: Ahead::default(),
            long: None,
            hold: None,
            has_unreported: false,
            credits: unit::Credits::default(),
            has_page_edits: false,
            follower: following::Follower::default(),
        };
        shard.follow_rules();
        shard
    }

    /// Hashes a key of the selected database with the shard's secret seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.store.hash(key)
    }

    /// Begins the log entry `index`, which the leader has stamped with `time_ms`. Shard time advances to `time_ms` if
    /// that is later. A log entry without commands only advances time.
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

    /// Applies consecutive commands of the log entry like [`Shard::apply`], and calls `each` with the number and the
    /// outcome of each, in order.
    ///
    /// `hashes` has the [`Shard::command_hash`] of each command, which lets their cache misses overlap. Pass them to
    /// [`Shard::prefetch_index`] and [`Shard::prefetch_entries`] first.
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
            // A single command has no other work to overlap with. Only the ghost queue is read late enough to gain from
            // a prefetch.
            self.store.prefetch_ghost(hash);
            let command = commands.next().expect("a command for each hash");
            each(0, self.apply_hashed(&command, hash));
            assert!(commands.next().is_none(), "a hash for each command");
            return;
        }
        // The groups form a pipeline. While one is applied, the list neighbours of the next and the entries of the one
        // after that are prefetched. A write may move entries, so each stage looks them up in the index again.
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

    /// Prefetches what writes to these keys will touch: index buckets, then entries, then list neighbours. `names` has
    /// the database and hash of at most [`BATCH`] keys.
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

    /// Returns the database and the key hash that a command in `database` refers to. An eviction or an expiry names no
    /// database, so for those it is a guess.
    #[inline]
    pub(crate) fn locate(&self, database: u8, command: &Command<'_>) -> (u8, u64) {
        match command.key() {
            Some(key) => (database, self.hash_in(database, key)),
            None => (self.store.likely_database(), self.command_hash(command)),
        }
    }

    /// Returns the hash of the key that a command refers to.
    #[inline]
    pub fn command_hash(&self, command: &Command<'_>) -> u64 {
        match *command {
            Command::Put { key, .. }
            | Command::Delete { key, .. }
            | Command::Incr { key, .. }
            | Command::Touch { key, .. }
            | Command::Register { key, .. }
            | Command::Renew { key, .. } => self.hash(key),
            Command::Evict { hash, .. } | Command::Expire { hash, .. } => hash,
        }
    }

    /// Applies a command like [`Shard::apply`], given its [hash](Shard::command_hash).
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
            Command::Register {
                key,
                value,
                ttl_ms,
                has_grace,
            } => self.register((hash, version), key, value, ttl_ms, has_grace),
            Command::Renew { key, version, ttl_ms } => self.renew((hash, version), key, ttl_ms),
            Command::Evict { version: expected, .. } => self.evict(version, hash, expected),
            Command::Expire { version: expected, .. } => self.expire(version, hash, expected),
        }
    }

    /// Returns the index of the log entry that was begun last, or of the last committed one while the shard has
    /// uncommitted changes. It is 0 before the first.
    #[inline]
    pub fn applied_index(&self) -> u64 {
        self.ahead.committed_index().unwrap_or(self.index)
    }

    /// Returns the index of the log entry that was begun last, whether or not it is committed.
    #[inline]
    pub const fn current_index(&self) -> u64 {
        self.index
    }

    /// Returns the number of positions that the current log entry has used.
    #[inline]
    pub const fn positions(&self) -> usize {
        self.position as usize
    }

    /// Returns shard time in Unix milliseconds. It comes from the log's timestamps, so it is monotonic and the same on
    /// all replicas.
    pub fn shard_time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Looks up a key, and counts a use. Returns `None` if the key is absent or has expired by shard time.
    ///
    /// The caller's clock may be ahead of shard time, so it must also check [`EntryRef::expires_at_ms`].
    pub fn get(&mut self, key: &[u8]) -> Option<EntryRef<'_>> {
        let hash = self.hash(key);
        let found = self.find_live(hash, key);
        self.count_lookup(self.store.database, found.is_some());
        self.count_read(hash, found, Executors::One);
        found.map(|entry| EntryRef::new(&self.store.view(entry)))
    }

    /// Takes all entries out of a shard that is about to be dropped or replaced by a snapshot, so that they can be
    /// freed in steps. The log index, time and state hash remain, so the shard must not be read, written or snapshotted
    /// afterwards.
    pub fn drop_entries(&mut self) -> DroppedEntries {
        self.readers = Readers::default();
        DroppedEntries::new(std::mem::replace(&mut self.store, Self::new(self.config).store))
    }

    /// Looks up a key without counting a use, a hit or a miss.
    pub fn peek(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        let entry = self.find_live(self.hash(key), key)?;
        Some(EntryRef::new(&self.store.view(entry)))
    }

    /// Looks up many keys like [`Shard::get`], and calls `each` with each key's index in `keys` and its entry, in
    /// order. `each` may return the lookup's [`Purpose`]. While the shard has uncommitted changes, a key without a
    /// [`Shard::lookup_obstacle`] gets its committed entry.
    ///
    /// Index buckets, entries and list neighbours are prefetched in stages, so that the cache misses of different keys
    /// overlap. From about four keys on, this is up to several times faster than single lookups.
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

    /// Looks up keys like [`Shard::get_batch`], given their hashes. Pass the hashes to [`Shard::prefetch_index`] first.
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
        // The groups form a pipeline. While one is looked up, the list neighbours of the next and the entries of the
        // one after that are prefetched.
        let mut groups = hashes.chunks(GROUP);
        let mut guess = |store: &Store| {
            groups
                .next()
                .map_or([NIL; GROUP], |hashes| store.guess(store.database, hashes))
        };
        let mut next = guess(&self.store);
        let mut after = guess(&self.store);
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
                    let database = self.store.database;
                    let key = key.as_ref();
                    if self.get_committed(Name { database, hash, key }, found, |entry| {
                        each(position, entry).into()
                    }) {
                        continue;
                    }
                }
                let live = found.filter(|&entry| !self.has_expired(entry));
                let purpose = each(position, live.map(|entry| EntryRef::new(&self.store.view(entry)))).into();
                if purpose != Purpose::Discarded {
                    self.count_lookup(self.store.database, live.is_some());
                }
                if purpose == Purpose::Use {
                    self.count_read(hash, live, Executors::One);
                }
            }
        }
    }

    /// Prefetches the index buckets of keys that will soon be read or written, given their database and hashes.
    pub fn prefetch_index(&self, database: u8, hashes: &[u64]) {
        for &hash in hashes {
            self.store.prefetch_home(database, hash);
        }
    }

    /// Prefetches the entries for the first group of `hashes`, which starts the pipeline of a batch. Call it some time
    /// after [`Shard::prefetch_index`].
    pub fn prefetch_entries(&self, database: u8, hashes: &[u64]) {
        let _: [_; GROUP] = self.store.guess(database, &hashes[..hashes.len().min(GROUP)]);
    }

    /// Prefetches the index bucket of a key that will soon be written. It pays to call this for every command of a log
    /// entry before applying the first.
    #[inline]
    pub fn prefetch(&self, key: &[u8]) {
        self.store.prefetch_bucket(self.store.database, self.hash(key));
    }

    /// Returns the bytes that an entry with these lengths counts against the budget: the key and the value, 1/32 of
    /// those for rounding to size classes, and 40 for the header, links and index.
    ///
    /// This is close to the memory that the entry takes, and the same on every replica.
    pub fn cost(&self, key_len: usize, value_len: usize) -> u64 {
        config::cost(key_len, value_len)
    }

    /// Offers entries for removal to make room for pending writes, and appends them to `victims`. Expired entries are
    /// preferred, as far as a bounded search finds them. [`Shard::removal_of`] returns the command that removes each.
    ///
    /// `incoming_bytes` (by [`Shard::cost`]) and `incoming_records` must include every write that is proposed and not
    /// yet applied. Entries that are already offered count as removed, and are not offered again.
    ///
    /// It offers as many victims as the pending writes need, which for a long value may be more than one log entry
    /// holds. For an excess that the shard already has, it stops at [`Shard::MAX_VICTIMS_PER_CALL`]. It offers none if
    /// everything fits or nothing may be evicted.
    pub fn propose_victims(&mut self, incoming_bytes: u64, incoming_records: u64, victims: &mut Vec<Victim>) {
        self.propose_victims_within((incoming_bytes, incoming_records), usize::MAX, victims);
    }

    /// Offers victims like [`Shard::propose_victims`], but stops when `victims` has `max_victims`.
    fn propose_victims_within(&mut self, incoming: (u64, u64), max_victims: usize, victims: &mut Vec<Victim>) {
        let (incoming_bytes, incoming_records) = incoming;
        let (bytes, records) = self.store.offered();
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

    /// Offers the victims that `commands` need, like [`Shard::propose_victims`]. Each command comes with its database.
    /// `under_way` is the bytes and entries of the writes that are proposed and not yet applied. Returns the bytes and
    /// entries that `commands` may add.
    ///
    /// It first tries a cheap upper bound of their growth. Only if that does not fit does it look up each key, so that
    /// neither an overwrite of the same size nor a write whose condition fails causes an eviction.
    #[expect(clippy::needless_pass_by_value, reason = "an iterator is made to be used up")]
    pub fn make_room<'a, 'c: 'a>(
        &mut self,
        commands: impl Iterator<Item = (u8, &'a Command<'c>)> + Clone,
        under_way: (u64, u64),
        victims: &mut Vec<Victim>,
    ) -> (u64, u64) {
        self.make_room_within(&commands, under_way, usize::MAX, victims)
    }

    /// Offers victims like [`Shard::make_room`], but stops when `victims` has `max_victims`.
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
            .map(|(database, command)| self.in_database(database, |shard| shard.growth(command)))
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
            // If a victim is one of the keys being written, that write becomes an insertion and needs more room.
            let after = if round < ROUNDS { needs(self) } else { most };
            if after == needed {
                break;
            }
            needed = after;
            if round == 1 {
                // Mark the written keys as used. Otherwise more of them could be chosen, each to make room for the
                // previous one.
                let hash = |(database, command)| self.in_database(database, |shard| shard.command_hash(command));
                let hashes: Vec<u64> = commands.clone().map(hash).collect();
                (0..PROMOTE_AT).for_each(|_| self.touch_all(&hashes));
            }
        }
        needed
    }

    /// Returns an upper bound of the bytes (by [`Shard::cost`]) and entries that `command` adds, assuming that its key
    /// is absent.
    ///
    /// Returns zeros if the entry could never fit the budget or its database's quota, so that nothing is evicted for it
    /// in vain.
    #[inline]
    pub fn growth(&self, command: &Command<'_>) -> (u64, u64) {
        let cost = match command {
            Command::Put { key, value, .. } | Command::Register { key, value, .. } => self.cost(key.len(), value.len()),
            Command::Incr { key, .. } => self.cost(key.len(), MAX_COUNTER_LEN),
            Command::Delete { .. }
            | Command::Touch { .. }
            | Command::Renew { .. }
            | Command::Evict { .. }
            | Command::Expire { .. } => {
                return (0, 0);
            }
        };
        let cost = cost + self.store.surcharge(self.store.database);
        if cost > self.ceiling(self.config.budget_bytes, self.tolerated.bytes) || self.never_fits_quota(cost) {
            return (0, 0);
        }
        (cost, 1)
    }

    /// Returns the bytes and entries that `command` adds, given what its key holds now. An offered entry counts as
    /// absent, because it will be removed before the command is applied.
    pub fn needs(&self, command: &Command<'_>) -> (u64, u64) {
        let (cost, records) = self.growth(command);
        let there = match command {
            Command::Put { key, .. } | Command::Incr { key, .. } | Command::Register { key, .. } if records > 0 => {
                self.store.find(self.hash(key), key)
            }
            _ => None,
        };
        match there.filter(|entry| !self.store.is_offered(*entry)) {
            Some(entry) => (cost.saturating_sub(self.store.charge(entry)), 0),
            None => (cost, records),
        }
    }

    /// Returns whether pending writes, counted as for [`Shard::propose_victims`], will fit once all offered entries are
    /// removed.
    pub fn has_room(&self, incoming_bytes: u64, incoming_records: u64) -> bool {
        let (bytes, records) = self.store.kept();
        let bytes = bytes.saturating_add(incoming_bytes);
        let records = records.saturating_add(incoming_records);
        let max_records = self.config.max_records.unwrap_or(u64::MAX);
        bytes <= self.ceiling(self.config.budget_bytes, self.tolerated.bytes)
            && records <= self.ceiling(max_records, self.tolerated.records)
    }

    /// Returns whether a limit was lowered below the shard's size, and some of the excess can still be offered for
    /// removal.
    pub fn exceeds_lowered_limit(&self) -> bool {
        let max_records = self.config.max_records.unwrap_or(u64::MAX);
        let was_cut = self.tolerated.bytes > self.config.budget_bytes || self.tolerated.records > max_records;
        was_cut
            && self.over_budget(0, 0)
            && ((!self.is_governed() && self.lasting_pins().1 == 0) || self.store.kept().1 > self.fixed().1)
    }

    /// Offers entries that have expired by `now_ms`, and appends them to `expired`, unless they are already offered. It
    /// also appends the Redis hashes that have expired fields, but does not mark those as offered.
    ///
    /// It examines about `max_work` entries, and at least one page of them. A page in which nothing is due counts as
    /// one entry. Repeated calls cycle through the shard, and [`Progress::Done`] marks the end of a cycle.
    pub fn propose_expired(&mut self, now_ms: u64, max_work: usize, expired: &mut Vec<Victim>) -> Progress {
        self.sweep_step(now_ms, true, &mut SweepBudget::of_entries(max_work), expired)
    }

    /// Offers expired entries like [`Shard::propose_expired`], but also bounds the work of removing them. Subtracts
    /// what it uses from `budget`.
    ///
    /// It pauses between two cycles, so that they begin up to half a second apart, and is [`Progress::Done`] meanwhile.
    /// Call it at each tick, and again until it is done.
    pub fn sweep(&mut self, now_ms: u64, budget: &mut SweepBudget, expired: &mut Vec<Victim>) -> Progress {
        self.sweep_step(now_ms, self.store.is_sweep_due(now_ms), budget, expired)
    }

    fn sweep_step(
        &mut self,
        now_ms: u64,
        may_begin: bool,
        budget: &mut SweepBudget,
        expired: &mut Vec<Victim>,
    ) -> Progress {
        let found = |hash, version| expired.push(Victim { hash, version });
        let done = self
            .store
            .sweep((now_ms, self.rules.followed), may_begin, budget, found);
        if done { Progress::Done } else { Progress::More }
    }

    /// Withdraws all offers. Call it when the proposed removals will not be applied, as after a loss of leadership. The
    /// same entries will be offered first again.
    pub fn forget_proposals(&mut self) {
        self.store.forget_offers();
    }

    /// Visits the unexpired entries whose keys start with `prefix`, in hash order from `cursor` on. Returns the cursor
    /// to continue from, or `None` at the end. An entry that is present throughout a scan is visited at least once.
    ///
    /// It stops after visiting `max_entries` entries or `max_bytes` of keys and values, or after examining `max_work`
    /// entries. The entry that exceeds `max_bytes` is still visited. `max_work` is rounded up to a group of entries
    /// that lie together in the index, which has fewer than a thousand.
    ///
    /// In an ordered database it examines only entries with the prefix, where that is faster. The order and the cursors are the same.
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

    /// Scans like [`Shard::scan`], with cursors whose lowest `coarse_bits` bits are zero, so that a protocol can omit
    /// them. Entries whose hashes differ only in those bits are visited together, even beyond the limits.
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
        let mut entries = 0;
        let mut bytes = 0;
        let mut work = 0;
        let mut last = None;
        let mut at = cursor.0;
        let sparse = self.sparse_prefix(prefix, (max_entries, max_bytes, max_work));
        loop {
            let (group, end, skipped) = match &sparse {
                Some((span, wanted)) => {
                    let (group, end) = span.group_around(at, *wanted);
                    (group, end, span.work())
                }
                None => self.store.group_around(at, prefix),
            };
            let group = &group[group.partition_point(|(hash, _)| *hash < at)..];
            for &(hash, entry) in group {
                // Entries whose hashes are equal without their coarse bits are visited together, because a cursor
                // cannot point between them.
                let hash = position(hash);
                if (entries >= max_entries.max(1) || bytes >= max_bytes.max(1)) && last != Some(hash) {
                    return Some(Cursor(hash.wrapping_add(active(Mutant::CursorSkips).into())));
                }
                last = Some(hash);
                let key = self.store.key(entry);
                let view = self.store.view(entry);
                if key.starts_with(prefix) && !self.expired(&view) && !self.is_leftover(database, key) {
                    entries += 1;
                    bytes += key.len() + view.value.len();
                    visit(key, EntryRef::new(&view));
                }
            }
            work += (group.len() + skipped).max(1);
            at = end.checked_add(1)?;
            if work >= max_work && position(at) == at {
                return Some(Cursor(at));
            }
        }
    }

    /// Counts the entries that [`Shard::scan`] would visit, examining about `max_work`. Returns the count and the
    /// cursor to continue from.
    pub fn count(&self, cursor: Cursor, prefix: &[u8], max_work: usize) -> (u64, Option<Cursor>) {
        let mut count = 0;
        let next = self.scan(cursor, prefix, usize::MAX, usize::MAX, max_work, |_, _| count += 1);
        (count, next)
    }

    /// Returns a chunk of 2 MiB of entries or index that would benefit from a huge page, if there is one. Each is
    /// returned once, and more appear as the shard grows.
    pub fn take_plain_chunk(&mut self) -> Option<PlainChunk> {
        self.store.take_plain_chunk()
    }

    /// [Collapses](PlainChunk::collapse) one such chunk into a huge page on the calling thread. That causes a pause, so
    /// call it only while no request waits.
    pub fn tidy(&mut self) -> Progress {
        let Some(chunk) = self.take_plain_chunk() else {
            return Progress::Done;
        };
        chunk.collapse();
        Progress::More
    }

    /// Returns whether the shard may have freed memory since the last call, so that a round of [`Shard::repack`] is
    /// due.
    pub fn has_freed(&mut self) -> bool {
        self.store.has_freed() || !self.is_settled() || !self.readers.retained.is_empty()
    }

    /// Continues a round of compaction, which moves the shard's data out of sparse pages, until `step` is spent or the
    /// round is [`Progress::Done`]. It frees flushed entries first. While a procedure is paused in the shard, it does
    /// only that.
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

    /// Sets whether new memory is taken in huge pages at once. That is faster overall but causes pauses, so it suits
    /// times when no request waits, as while a node loads its data. The first 2 MiB are not affected.
    pub fn set_eager(&mut self, eager: bool) {
        self.store.set_eager(eager);
    }

    /// Begins a snapshot of the shard's current state. Call it only between log entries, because a snapshot is
    /// identified by a log index alone.
    ///
    /// # Errors
    /// If a snapshot is already in progress.
    pub fn snapshot_begin(&mut self) -> Result<SnapshotHead, SnapshotBusy> {
        self.store.snapshot_begin()?;
        Ok(self.snapshot_head())
    }

    fn snapshot_head(&self) -> SnapshotHead {
        SnapshotHead {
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
            registrations: self.registrations.clone(),
            ownership: self.ownership,
        }
    }

    /// Passes the snapshot's next entries to `visit`: about `max_records`, and normally at least a page of them. Each
    /// entry is visited exactly once over all slices. Returns [`Progress::Done`] when the snapshot is complete, or if
    /// none is in progress.
    ///
    /// An entry that changes between slices is first copied, and the copy is held until a later slice. Take larger
    /// slices while [`ShardStats::snapshot_bytes`] grows.
    pub fn snapshot_slice(&mut self, max_records: usize, visit: impl FnMut(SnapshotEntry<'_>)) -> Progress {
        if self.store.snapshot_slice(max_records, visit) {
            Progress::Done
        } else {
            Progress::More
        }
    }

    /// Abandons the snapshot in progress. Before the next can begin, [`Shard::snapshot_slice`] must be called until it
    /// returns [`Progress::Done`]. It visits no more entries.
    pub fn snapshot_abandon(&mut self) {
        self.store.snapshot_abandon();
    }

    /// Changes the budget and the limit on entries. Every replica must call this at the same point of the log.
    ///
    /// It removes nothing. [`Shard::propose_victims`] offers the excess over several calls, and meanwhile a shard that
    /// evicts keeps accepting writes.
    pub fn set_budget(&mut self, budget_bytes: u64, max_records: Option<u64>) {
        self.config.budget_bytes = budget_bytes;
        self.config.max_records = max_records;
        let held = Tolerated {
            bytes: self.store.used_bytes(),
            records: self.store.len(),
        };
        self.tolerated = if self.evicts() { held } else { Tolerated::default() };
    }

    /// Changes the policy of an empty shard. Every replica must call this at the same point of the log. Returns
    /// `false`, and changes nothing, if the shard has entries under another policy.
    pub fn set_policy(&mut self, policy: Policy) -> bool {
        if policy != self.config.policy && self.store.len() > 0 {
            return false;
        }
        self.change_policy(policy);
        true
    }

    /// Changes the policy and keeps every entry, in approximately its current eviction order. All offers are withdrawn.
    /// A change to [`Policy::S3Fifo`] visits every entry once, and other changes take constant time.
    pub fn change_policy(&mut self, policy: Policy) {
        if policy != self.config.policy {
            self.config.policy = policy;
            self.store.set_policy(policy);
            self.follow_rules();
        }
    }

    /// Returns the total [`Shard::cost`] of the entries.
    #[inline]
    pub fn used_bytes(&self) -> u64 {
        self.store.used_bytes()
    }

    /// Returns evidence of how long ago the next victims were last used. With `may_age` it also advances the eviction
    /// policy's state as evictions would, so that later calls learn more.
    pub fn coldest(&mut self, may_age: bool) -> crate::store::Coldest {
        self.store.coldest(may_age)
    }

    /// Returns the current configuration.
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Returns the shard's counters and gauges.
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

    /// Returns an estimate of the memory that the eviction policy does not hold yet, and will take once entries are evicted.
    pub fn deferred_bytes(&self) -> u64 {
        self.store.deferred_bytes()
    }

    /// Returns the counters and gauges of one database.
    pub fn database_stats(&self, database: u8) -> DatabaseStats {
        let place = usize::from(database);
        DatabaseStats {
            records: self.key_counts()[place].keys,
            used_bytes: self.store.usage(database).bytes,
            ..self.by_database[place]
        }
    }

    /// Returns whether a database has had an entry since this replica was created or loaded from a snapshot.
    pub const fn has_held(&self, database: u8) -> bool {
        self.store.has_held(database)
    }

    /// Returns a hash of the replicated state: all entries (database, key, value, version, expiry and pin) in any
    /// order, the databases' rules, the catalog, moves, registrations, ownership and shard time.
    ///
    /// Replicas that have applied the same log have the same hash. Each write updates it, so this call is cheap.
    pub fn state_hash(&self) -> u128 {
        self.content_hash().wrapping_add(self.ownership_digest)
    }

    /// Verifies all invariants of the shard, in time proportional to its size.
    ///
    /// # Panics
    /// If one is broken, which means a bug or corrupted memory.
    pub fn check(&self) {
        self.store.check();
        let mut used = 0;
        let mut sum = Digests::default();
        let mut records = 0;
        let mut at = 0;
        let mut previous = 0;
        loop {
            let (group, end) = self.store.group_from(u16::MAX, at);
            for (hash, entry) in group {
                let key = self.store.key(entry);
                let view = self.store.view(entry);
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
                used += self.store.surcharge(database);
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
                // The miss-ratio curve simulates larger caches, which may still hold the key.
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
                    // A collection's stored form never begins with a digit, so a collection always ends up here.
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

    /// Applies a `Touch` command, which sets or removes an expiry without checking limits. Removing the expiry unpins a string, but not a
    /// collection.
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

    /// Changes an entry's version, expiry and pin, and keeps its value.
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

    /// Applies an `Evict` command. It has no effect if the entry has been written since it had the version `expected`.
    fn evict(&mut self, version: Version, hash: u64, expected: Version) -> Outcome {
        if self.ahead.is_recording()
            && let Some(entry) = self.store.find_version(hash, expected)
        {
            self.remember_removal(hash, entry);
        }
        let mut digest = 0;
        let mut is_queue = false;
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

    /// Applies an `Expire` command: removes the entry if it has expired, and otherwise its expired fields.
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

    /// Inserts or replaces an unpinned string, if the limits allow. `found` is the key's current entry.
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

    /// Inserts or replaces a string, if the limits allow, including the limit on pinned entries. `pin` has no effect
    /// without an expiry.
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
        // An unpinned write that does not grow its entry is never refused, so that a cut of the budget does not block
        // updates.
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

    /// Returns whether a limit refuses a string entry of this cost. `old` has the cost and the pin of the entry that it would replace.
    #[inline]
    fn refuses_entry(&self, old: Option<(u64, Pin)>, cost: u64, is_pinned: bool) -> bool {
        let surcharge = || self.store.surcharge(self.store.database);
        let old_cost = old.map_or(0, |(cost, _)| cost);
        let bytes = self.store.used_bytes() - old_cost + cost + if old.is_none() { surcharge() } else { 0 };
        let over = bytes > self.ceiling(self.config.budget_bytes, self.tolerated.bytes);
        let refused = cost > old_cost && over && !active(Mutant::BudgetIgnored);
        let too_many = self
            .config
            .max_records
            .is_some_and(|max| old.is_none() && self.store.len() >= self.ceiling(max, self.tolerated.records));
        let breaks_rules = (is_pinned || self.is_governed()) && {
            let mut delta = Delta::default();
            let charged = |(cost, pin)| (cost + surcharge(), pin);
            let new = (cost, if is_pinned { Pin::Expiring } else { Pin::None });
            delta.add(old.map(charged), Some(charged(new)));
            self.refusal(std::iter::once((self.store.database, delta)), false, Shares::Enforced)
                .is_some()
        };
        refused || too_many || breaks_rules
    }

    /// Inserts or replaces a string without checking limits. `old` is the key's current entry, with its cost and
    /// digest.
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

    /// Returns the ceiling for a limit on bytes or entries, above which writes are refused.
    ///
    /// In a shard that evicts nothing, it is the limit itself. Otherwise it is the larger of the limit and `tolerated`,
    /// plus 2 % of the limit as slack for writes that are applied before the evictions that they cause.
    fn ceiling(&self, budget: u64, tolerated: u64) -> u64 {
        if self.evicts() {
            budget.max(tolerated).saturating_add(budget / SLACK)
        } else {
            budget
        }
    }

    /// Returns whether the entries that are not offered, together with the incoming ones, exceed a limit of the shard.
    fn over_budget(&self, incoming_bytes: u64, incoming_records: u64) -> bool {
        let (bytes, records) = self.store.kept();
        let bytes = bytes.saturating_add(incoming_bytes);
        let records = records.saturating_add(incoming_records);
        bytes > self.config.budget_bytes || self.config.max_records.is_some_and(|max| records > max)
    }

    /// Subtracts an entry's digest from the state hash. Call it before the entry changes.
    fn forget(&mut self, hash: u64, entry: Ref) {
        let digest = view_digest(hash, &self.store.view(entry));
        self.digests.subtract(self.store.database_of(entry), digest);
    }

    /// Adds an entry's digest to the state hash. Call it after the entry has changed.
    fn recall(&mut self, hash: u64, entry: Ref) {
        let digest = view_digest(hash, &self.store.view(entry));
        self.digests.add(self.store.database_of(entry), digest);
    }

    /// Returns whether the viewed entry counts as absent because of its expiry.
    fn expired(&self, view: &View<'_>) -> bool {
        view.expires_at_ms != 0 && view.expires_at_ms <= self.time_ms && !self.follower.is_running
    }

    /// Returns whether an entry counts as absent because of its expiry. None does while a unit runs that repeats the
    /// writes of a [followed](following) Redis server.
    #[inline]
    fn has_expired(&self, entry: Ref) -> bool {
        self.is_past_expiry(entry) && !self.follower.is_running
    }

    /// Returns whether shard time has reached an entry's expiry. All replicas agree on this.
    #[inline]
    fn is_past_expiry(&self, entry: Ref) -> bool {
        let expires_at_ms = self.store.expires_at_ms(entry);
        expires_at_ms != 0 && expires_at_ms <= self.time_ms && !active(Mutant::ExpiredServed)
    }

    /// Finds a key in the selected database, unless its entry has expired.
    fn find_live(&self, hash: u64, key: &[u8]) -> Option<Ref> {
        self.store.find(hash, key).filter(|&entry| !self.has_expired(entry))
    }

    /// Finds the entry that a write refers to. An expired entry is removed instead, so that the outcome does not depend
    /// on whether the sweep has found it yet.
    fn find_for_write(&mut self, hash: u64, key: &[u8]) -> Option<Ref> {
        let entry = self.store.find(hash, key)?;
        if self.has_expired(entry) {
            self.remove_entry(hash, entry);
            self.counters.expirations += 1;
            return None;
        }
        Some(entry)
    }

    /// Checks a condition against the key's entry `found`. The error has the key's current version.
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

/// Parses a counter in exactly the form that `i64::to_string` writes: no plus sign, no leading zero and no space.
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
