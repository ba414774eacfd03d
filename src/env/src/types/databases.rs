//! What the cores of a node share about the databases' settings, and the databases' counters.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::BytesMut;
use generation_engine::databases::{Database, Databases, KeyRole, Vote, WorkerKeys};
use generation_engine::{DATABASES, DatabaseStats, ORDER_BYTES, Shard, Version};
use generation_proto::limits::MAX_SHARDS;

use crate::types::stats;

/// The databases' part of a node's configuration.
#[derive(Debug, Clone, Default)]
pub struct DatabasesConfig {
    /// The settings in its file. They count only without a controller.
    pub file: Databases,
    /// The key patterns of each database's workers in its file. They count only without a controller too.
    pub worker_keys: [WorkerKeys; DATABASES as usize],
    /// Shared by all clones.
    pub answered: Answered,
    /// Shared by all clones.
    pub follow_requests: FollowRequests,
    /// Shared by all clones.
    pub standalone: SharedRecord,
}

impl DatabasesConfig {
    /// For one start of a node.
    pub fn new(file: &Databases) -> Self {
        Self {
            file: *file,
            ..Self::default()
        }
    }
}

/// The databases' settings on a standalone node, which has no log to keep them in.
#[derive(Debug)]
pub struct StandaloneRecord {
    /// The settings.
    pub databases: Databases,
    /// The key patterns of each database's workers.
    pub worker_keys: [WorkerKeys; DATABASES as usize],
    /// By shard: its votes on the changes of placement.
    pub votes: BTreeMap<u16, Vec<Vote>>,
}

/// The [`StandaloneRecord`] of all cores. It exists from the first change on, and only ticks and changes lock it.
#[derive(Debug, Clone, Default)]
pub struct SharedRecord(Arc<OnceLock<Mutex<StandaloneRecord>>>);

impl SharedRecord {
    /// The record, unless nothing was changed yet.
    pub fn lock(&self) -> Option<MutexGuard<'_, StandaloneRecord>> {
        Some(self.0.get()?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The record, which begins as `first`.
    pub fn lock_or(&self, first: impl FnOnce() -> StandaloneRecord) -> MutexGuard<'_, StandaloneRecord> {
        let record = self.0.get_or_init(|| Mutex::new(first()));
        record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// With a fixed node list: by database, the last request to this node that it be followed or not. Each names the revision that is to have
/// the change, so it cannot undo a later one.
#[derive(Debug, Clone, Default)]
pub struct FollowRequests(Arc<[AtomicU64; DATABASES as usize]>);

impl FollowRequests {
    /// Asks for a change of the `current` settings.
    pub fn add(&self, number: u8, current: &Database, is_followed: bool) {
        if current.is_followed != is_followed {
            let request = (current.revision + 1) << 1 | u64::from(is_followed);
            self.0[usize::from(number)].fetch_max(request, Ordering::SeqCst);
        }
    }

    /// The settings that follow the `current` ones, if a request is open.
    pub fn next(&self, number: u8, current: &Database) -> Option<Database> {
        let request = self.0[usize::from(number)].load(Ordering::SeqCst);
        (request >> 1 > current.revision).then_some(Database {
            revision: request >> 1,
            is_followed: request & 1 == 1,
            ..*current
        })
    }
}

/// By shard: the newest state that a reply has shown which this node passed on from another. Only forwarding writes it.
#[derive(Clone)]
pub struct Answered(Arc<[AtomicU64]>);

impl Default for Answered {
    fn default() -> Self {
        Self((0..MAX_SHARDS).map(|_| AtomicU64::new(0)).collect())
    }
}

impl std::fmt::Debug for Answered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Answered").finish_non_exhaustive()
    }
}

impl Answered {
    /// Notes a reply, before its client can see it. Indexes grow across a shard's epochs too.
    pub fn note(&self, shard: u16, index: u64) {
        let newest = &self.0[usize::from(shard)];
        if index <= Version::MAX_INDEX && newest.load(Ordering::Relaxed) < index {
            newest.fetch_max(index, Ordering::SeqCst);
        }
    }

    /// The newest index of a shard that a reply has named.
    pub fn index(&self, shard: u16) -> u64 {
        self.0[usize::from(shard)].load(Ordering::SeqCst)
    }
}

/// What a replica has applied of the databases' settings. With a fixed node list, the cores tell each other.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Standing {
    /// `None`: no database was ever set.
    pub databases: Option<Box<Databases>>,
    /// The shard's vote on each database's settings.
    pub votes: Vec<Vote>,
    /// The databases that it holds keys of, a bit for each.
    pub occupied: u16,
    /// Its room for indexes of keys. That changes with every write, so it is present only while the files ask for a new index.
    pub index_room: Option<Box<IndexRoom>>,
}

/// The figures of a replica that decide whether a database's index of keys fits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexRoom {
    /// The entries of all databases that cannot be evicted.
    unevictable_bytes: u64,
    /// By database: the charge for its index, or `None` if its quota has no room for that.
    index_bytes: [Option<u64>; DATABASES as usize],
}

impl IndexRoom {
    /// Reads it from a shard's state.
    pub fn of(shard: &Shard) -> Self {
        let index_bytes = |place: usize| {
            let bytes = shard.key_counts()[place].keys * ORDER_BYTES;
            let needed_bytes = shard.unevictable_bytes(place as u8) + bytes;
            (!(1..needed_bytes).contains(&shard.rules()[place].part_bytes())).then_some(bytes)
        };
        Self {
            unevictable_bytes: shard.all_unevictable_bytes(),
            index_bytes: std::array::from_fn(index_bytes),
        }
    }

    /// The budget that the replica needs once a database has an index, or `None` if the database's quota has no room for it.
    pub fn needed_bytes(&self, database: u8) -> Option<u64> {
        Some(self.unevictable_bytes + self.index_bytes[usize::from(database)]?)
    }
}

impl Standing {
    /// Reads it from a shard's state.
    pub fn of(shard: &Shard) -> Self {
        let is_set = shard.rules().iter().any(|rule| rule.database.revision > 0);
        Self {
            databases: is_set.then(|| Box::new(shard.rules().map(|rule| rule.database))),
            votes: shard.votes().collect(),
            occupied: shard.occupied_databases(),
            index_room: None,
        }
    }
}

/// Whether an unsharded database is in another shard, so that any entries of it in this one only wait to be pruned
/// after a split.
pub fn is_elsewhere(shard: &Shard, database: u8) -> bool {
    let home = shard.rules()[usize::from(database)].database.home();
    home.is_some_and(|slot| !shard.ownership().has(slot))
}

/// Appends `shard.S.database.N.NAME` for the databases that are set or used. A child that does not serve yet has none,
/// because its entries are its parent's. `quota_permille` says how full a database's quota is.
pub fn encode_of_shard(number: u16, shard: &Shard, quota_permille: impl Fn(u8) -> u64, out: &mut BytesMut) {
    if shard.ownership().following.is_some() {
        return;
    }
    for (database, rule) in (0..).zip(shard.rules()) {
        let mut held = shard.database_stats(database);
        if is_elsewhere(shard, database) {
            (held.records, held.used_bytes) = (0, 0);
        }
        if held.records == 0 && shard.has_held(database) {
            stats::encode_of_shard(number, &[(&format!("database.{database}.emptied"), 1)], out);
        }
        if held == DatabaseStats::default() && rule.database.revision == 0 {
            continue;
        }
        for (name, value) in [
            ("records", held.records),
            ("used_bytes", held.used_bytes),
            ("hits", held.hits),
            ("misses", held.misses),
            ("evictions", held.evictions),
            ("quota_permille", quota_permille(database)),
            ("revision", rule.database.revision),
        ] {
            stats::encode_of_shard(number, &[(&format!("database.{database}.{name}"), value)], out);
        }
        if held.queue_evictions > 0 {
            let name = format!("database.{database}.queue_evictions");
            stats::encode_of_shard(number, &[(&name, held.queue_evictions)], out);
        }
        if rule.database.is_followed {
            let name = format!("database.{database}.follower_seen_at_ms");
            stats::encode_of_shard(number, &[(&name, shard.follower_seen_at_ms(database))], out);
        }
    }
}

/// Appends `node.database.N.SETTING.PATTERNS` for the key patterns of workers that are not the default ones.
pub fn encode_worker_keys(all: &[WorkerKeys], out: &mut BytesMut) {
    let default = WorkerKeys::default();
    for (number, keys) in all.iter().enumerate() {
        for role in KeyRole::ALL
            .into_iter()
            .filter(|role| keys.get(*role) != default.get(*role))
        {
            stats::encode_of_node(
                &format!("database.{number}.{}.{}", role.name(), keys.get(role).text()),
                1,
                out,
            );
        }
    }
}

/// Appends the revision that a core knows of each database that is set, and from core 0 its settings as `node.database.N.NAME`.
pub fn encode_of_core(core: u16, databases: &Databases, out: &mut BytesMut) {
    for (number, database) in databases
        .iter()
        .enumerate()
        .filter(|(_, database)| database.revision > 0)
    {
        stats::encode_of_core(core, &format!("database.{number}.revision"), database.revision, out);
        let settings = [
            ("revision", database.revision),
            ("unsharded", database.is_unsharded.into()),
            ("slot", database.slot.unwrap_or(0).into()),
            ("changing", database.is_changing.into()),
            ("policy", database.retention as u64),
            ("quota_bytes", database.quota_bytes),
            ("session_reads", database.has_session_reads.into()),
            ("lease", database.lease as u64),
            ("ordered", database.is_ordered.into()),
            ("followed", database.is_followed.into()),
        ];
        for (name, value) in settings.into_iter().filter(|_| core == 0) {
            stats::encode_of_node(&format!("database.{number}.{name}"), value, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::batch::{Batch, BatchWriter, Operation};
    use generation_engine::machine::Machine;
    use generation_engine::session::SessionLimits;
    use generation_engine::slots::Slots;
    use generation_engine::{Command, Condition, Rule, ShardConfig};
    use generation_proto::reply::Stat;

    use super::*;

    #[test]
    fn an_unsharded_database_does_not_count_in_the_shard_that_has_yet_to_prune_it() {
        let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
        let database = Database {
            revision: 1,
            slot: Some(7),
            is_unsharded: true,
            ..Database::default()
        };
        let rule = Rule {
            database,
            shards: 1,
            is_closed: false,
        };
        machine.shard_mut().set_rule(1, rule);
        let put = Operation::Command {
            command: Command::Put {
                key: b"key",
                value: b"value",
                expires_at_ms: 0,
                condition: Condition::None,
            },
            session: None,
            database: 1,
        };
        let mut writer = BatchWriter::new();
        writer.push(&put).unwrap();
        machine.apply(1, &Batch::parse(&writer.finish(1)).unwrap(), |_, _| ());
        let mut records = |first, end| {
            machine.adopt_slots(Slots { first, end });
            let mut out = BytesMut::new();
            encode_of_shard(0, machine.shard(), |_| 0, &mut out);
            let mut stats = Stat::decode_all(&out).flatten();
            stats
                .find(|stat| stat.name == "shard.0.database.1.records")
                .unwrap()
                .value
        };
        assert_eq!([records(0, 8), records(8, 16)], [1, 0]);
    }
}
