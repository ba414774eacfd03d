//! The databases' settings as one core knows them, and who decides them.
//!
//! | node | record | who ends a change of placement |
//! |---|---|---|
//! | standalone | memory that its cores share, which begins as its file | the first core that sees all votes |
//! | static | the log of shard 0, which follows the files of a majority | the leader of shard 0 |
//! | managed | the controller's | the controller's leader |
//!
//! No file says whether a database is followed. With a fixed node list, that is requested of every node.
//!
//! Not here: the rules of a change (`generation_engine::databases`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::databases::{self, Database, Databases, KeyPatterns, KeyRole, Setting, Vote, WorkerKeys};
use generation_engine::settings::Key;
use generation_engine::slots::Slots;
use generation_engine::{DATABASES, Rule, Shard};
use generation_env::types::databases::{
    Answered, DatabasesConfig, FollowRequests, IndexRoom, SharedRecord, StandaloneRecord, Standing,
};
use generation_env::types::mesh::Agreed;
use generation_env::types::splits::Partition;
use generation_placement::cluster::growth::quota_groups::QuotaGroup;
use generation_placement::cluster::splits;
use generation_proto::placement::{Placement, Routing};

use super::quota_groups::LedQuotaGroups;

/// How long a change of placement waits for the shards' votes. Those that have voted refuse the database's requests meanwhile.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Since when the changes of placement have been waiting, by database and revision.
#[derive(Debug, Default)]
pub(crate) struct Ballots(RefCell<BTreeMap<u8, (u64, Instant)>>);

impl Ballots {
    /// The settings that end a database's change of placement, if that can end. `votes` has those of each shard.
    pub(crate) fn settle<'a>(
        &self,
        (number, database): (u8, &Database),
        votes: impl Iterator<Item = &'a [Vote]>,
        now: Instant,
    ) -> Option<Database> {
        if !database.is_changing {
            return None;
        }
        let mut begun = self.0.borrow_mut();
        let (revision, since) = begun.entry(number).or_insert((database.revision, now));
        if std::mem::replace(revision, database.revision) != database.revision {
            *since = now;
        }
        let votes = votes.map(|votes| votes.iter().copied().find(|vote| vote.number == number));
        database.settled(votes, *since + VOTE_TIMEOUT <= now)
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct KnownDatabases {
    shards: u16,
    partition: RefCell<Rc<Partition>>,
    pub(crate) file: Databases,
    current: RefCell<Databases>,
    /// By database. They are the controller's, or else those of this node's file.
    pub(crate) worker_keys: RefCell<[WorkerKeys; DATABASES as usize]>,
    /// With a fixed node list: what shard 0 is to log next.
    next: Cell<Option<(u8, Database)>>,
    /// With a fixed node list: the databases that the files ask to become ordered, and those of them whose index was reported not to fit.
    awaiting_index: Cell<u16>,
    refused_index: Cell<u16>,
    ballots: Ballots,
    pub(crate) quota_groups: LedQuotaGroups,
    pub(crate) answered: Answered,
    follow_requests: FollowRequests,
    standalone: SharedRecord,
    routing: Cell<Routing>,
    /// The databases that have a revision, and those that have a slot.
    set: Cell<u16>,
    placed: Cell<u16>,
    /// The databases that evict if the cluster's policy does not, and those that do not if it does.
    always_evicting: Cell<u16>,
    never_evicting: Cell<u16>,
    /// Whether the settings have been read from the record since the start.
    is_known: Cell<bool>,
}

/// The databases that something holds for, a bit for each.
fn mask(databases: &Databases, holds: impl Fn(&Database) -> bool) -> u16 {
    let each = databases.iter().rev();
    each.fold(0, |mask, database| mask << 1 | u16::from(holds(database)))
}

/// Whether a database has a quota that its shards divide.
const fn is_divided(database: &Database) -> bool {
    database.quota_bytes > 0 && !database.is_unsharded
}

impl KnownDatabases {
    /// A standalone node has the settings of its file from the start.
    pub(crate) fn new(config: &DatabasesConfig, (node, shards): (u64, u16), is_standalone: bool) -> Self {
        let known = Self {
            shards,
            partition: RefCell::new(Rc::new(Partition::new(shards, &[]))),
            file: config.file,
            current: RefCell::default(),
            worker_keys: RefCell::new(config.worker_keys.clone()),
            next: Cell::new(None),
            awaiting_index: Cell::new(0),
            refused_index: Cell::new(0),
            ballots: Ballots::default(),
            quota_groups: LedQuotaGroups::default(),
            answered: config.answered.clone(),
            follow_requests: config.follow_requests.clone(),
            standalone: config.standalone.clone(),
            routing: Cell::new(Routing {
                node,
                ..Routing::default()
            }),
            set: Cell::new(0),
            placed: Cell::new(0),
            always_evicting: Cell::new(0),
            never_evicting: Cell::new(0),
            is_known: Cell::new(false),
        };
        if is_standalone {
            let mut all = config.file;
            for number in (0..DATABASES).filter(|number| config.file[usize::from(*number)] != Database::default()) {
                let mut database = config.file[usize::from(number)];
                database.slot = database
                    .is_unsharded
                    .then(|| databases::choose_slot(&all, number, &Slots::at_bootstrap(shards)));
                database.revision = 1;
                all[usize::from(number)] = database;
            }
            known.replace(&all, 0);
        }
        known
    }

    pub(crate) fn get(&self) -> Databases {
        *self.current.borrow()
    }

    /// Whether the settings have been read from the record since the start.
    pub(crate) const fn is_known(&self) -> bool {
        self.is_known.get()
    }

    /// Whether any sharded database has a quota.
    pub(crate) fn has_sharded_quota(&self) -> bool {
        self.current.borrow().iter().any(is_divided)
    }

    /// [`Shard::quota_permille`]. In a quota group, a database that does not evict is as full as the whole group is.
    pub(crate) fn quota_permille(&self, number: u16, shard: &Shard, database: u8) -> u64 {
        let rule = &shard.rules()[usize::from(database)];
        let group = (rule.has_fraction() && !shard.is_evictable(database)).then(|| {
            let partition = self.partition();
            QuotaGroup::of(
                number,
                partition.founding,
                &splits::ranges(partition.founding, &partition.cuts)?,
            )
        });
        let Some(group) = group.flatten() else {
            return shard.quota_permille(database);
        };
        let group_bytes = group.part_bytes(rule.database.quota_bytes);
        let filled = group_bytes.saturating_sub(rule.part_bytes()) + shard.unevictable_bytes(database);
        filled.saturating_mul(1_000) / group_bytes.max(1)
    }

    /// The role of a key, if only workers write it.
    pub(crate) fn role_of(&self, database: u8, key: &[u8]) -> Option<KeyRole> {
        self.worker_keys.borrow()[usize::from(database)].role_of(key)
    }

    pub(crate) fn partition(&self) -> Rc<Partition> {
        Rc::clone(&self.partition.borrow())
    }

    /// Routes by other slots, after a split.
    pub(crate) fn set_partition(&self, partition: Partition) {
        self.partition.replace(Rc::new(partition));
        let routing = self.routing.get();
        self.routing.set(Routing {
            placement: self.after_splits(routing.placement),
            ..routing
        });
    }

    fn after_splits(&self, placement: Placement) -> Placement {
        placement.split_from(if self.partition.borrow().cuts.is_empty() {
            0
        } else {
            self.shards
        })
    }

    fn shard_of_slot(&self, slot: u16) -> u16 {
        self.partition.borrow().table.shard_of_slot(slot)
    }

    #[inline]
    pub(crate) fn routing(&self) -> Routing {
        self.routing.get()
    }

    /// The databases that have ever been about to become unsharded, a bit for each.
    #[inline]
    pub(crate) fn placed(&self) -> u16 {
        self.placed.get()
    }

    /// The databases that do not evict, a bit for each.
    #[inline]
    pub(crate) fn non_evicting(&self, cluster_evicts: bool) -> u16 {
        if cluster_evicts {
            self.never_evicting.get()
        } else {
            !self.always_evicting.get()
        }
    }

    /// Takes the record's settings. The placement of the `pending` databases is about to change, although the record does not say so yet.
    pub(crate) fn replace(&self, databases: &Databases, pending: u16) {
        self.current.replace(*databases);
        self.is_known.set(true);
        self.set.set(mask(databases, |database| database.revision > 0));
        self.placed.set(mask(databases, |database| database.slot.is_some()));
        let evicting = |policy| mask(databases, |database| database.retention.evicts(policy));
        self.always_evicting.set(evicting(generation_engine::Policy::NoEvict));
        self.never_evicting.set(!evicting(generation_engine::Policy::Lru));
        self.routing.set(Routing {
            placement: self.after_splits(Placement::new(databases.map(|database| database.home()))),
            changing: pending | mask(databases, |database| database.is_changing),
            session_reads: mask(databases, |database| database.has_session_reads),
            ..self.routing.get()
        });
    }

    /// With a fixed node list: takes the newest settings that this node's replicas have, and works out the next step towards the files.
    pub(crate) fn follow(&self, standings: &[Standing], agreed: &Agreed, now: Option<Instant>) {
        let mut current = Databases::default();
        for applied in standings.iter().filter_map(|standing| standing.databases.as_deref()) {
            for (newest, database) in current.iter_mut().zip(applied) {
                if database.revision > newest.revision {
                    *newest = *database;
                }
            }
        }
        let occupied = standings.iter().fold(0, |mask, standing| mask | standing.occupied);
        let file_of = |place: usize| agreed.databases[place].as_ref().unwrap_or(&current[place]);
        // Until the others have been heard, no request may go by a placement that this node's file is about to change.
        let differing = (0..current.len()).rev().fold(0, |mask, place| {
            let expected = if agreed.is_informed {
                file_of(place)
            } else {
                &self.file[place]
            };
            mask << 1 | u16::from(expected.is_unsharded != current[place].is_unsharded)
        });
        self.replace(&current, differing & !occupied);
        let awaits_index = |place: usize| u16::from(file_of(place).is_ordered && !current[place].is_ordered) << place;
        self.awaiting_index.set((0..current.len()).map(awaits_index).sum());
        let ranges = Slots::at_bootstrap(self.shards);
        self.next.set((0..DATABASES).find_map(|number| {
            let database = &current[usize::from(number)];
            let file = file_of(usize::from(number));
            let votes = standings.iter().map(|standing| &standing.votes[..]);
            let is_possible = |setting: &Setting| match setting {
                Setting::Unsharded(_) => occupied >> number & 1 == 0,
                Setting::Ordered(true) if !database.is_ordered && occupied >> number & 1 == 1 => {
                    self.index_fits(number, standings, agreed)
                }
                _ => true,
            };
            let set = |setting| databases::set(&current, number, setting, &ranges, 0);
            let next = if database.is_changing {
                self.ballots.settle((number, database), votes, now?)
            } else if file.has_settings_of(database) {
                self.follow_requests.next(number, database)
            } else {
                let requested = || self.follow_requests.next(number, database);
                file.settings()
                    .into_iter()
                    .rev()
                    .filter(is_possible)
                    .find_map(set)
                    .or_else(requested)
            };
            Some((number, next?))
        }));
    }

    /// With a fixed node list: what a replica tells the node's cores.
    pub(crate) fn standing(&self, shard: &Shard) -> Standing {
        Standing {
            index_room: (self.awaiting_index.get() != 0).then(|| Box::new(IndexRoom::of(shard))),
            ..Standing::of(shard)
        }
    }

    /// Whether a database's index is known to fit its quota and the node's budget, beside the entries that cannot be evicted.
    fn index_fits(&self, number: u8, standings: &[Standing], agreed: &Agreed) -> bool {
        let occupied = standings.iter().filter(|standing| standing.occupied != 0);
        let rooms: Option<Vec<_>> = occupied.map(|standing| standing.index_room.as_deref()).collect();
        let Some(rooms) = rooms else { return false };
        let needed_bytes: Option<u64> = rooms.iter().map(|room| room.needed_bytes(number)).sum();
        let share_bytes = agreed.effective.get(Key::Budget).unwrap_or(u64::MAX);
        let fits = needed_bytes.is_some_and(|bytes| bytes <= share_bytes.saturating_mul(self.shards.into()));
        if !fits && self.refused_index.get() >> number & 1 == 0 {
            self.refused_index.update(|mask| mask | 1 << number);
            tracing::warn!(
                database = number,
                "the database does not become ordered until its index fits: raise `memory.budget` or its quota, or delete entries"
            );
        }
        fits
    }

    /// With a fixed node list: asks that a database be followed, or no longer. Only the leader of shard 0 acts on it.
    pub(crate) fn request_following(&self, number: u8, is_followed: bool) {
        self.follow_requests
            .add(number, &self.current.borrow()[usize::from(number)], is_followed);
    }

    /// On a standalone node: changes a database's setting, or begins to change its placement. The error is for the user.
    pub(crate) fn set_standalone(&self, number: u8, (name, value): (&str, &str)) -> Result<(), String> {
        if number >= DATABASES {
            return Err(format!("there is no database {number}; they are 0 to 15"));
        }
        let invalid = |expected: &str| format!("invalid {name} {value:?}: expected {expected}");
        let mut record = self.standalone.lock_or(|| StandaloneRecord {
            databases: self.get(),
            worker_keys: self.worker_keys.borrow().clone(),
            votes: BTreeMap::new(),
        });
        let place = usize::from(number);
        if let Some(role) = KeyRole::find(name) {
            let patterns = KeyPatterns::parse(role, value).map_err(invalid)?;
            record.worker_keys[place].set(role, patterns);
            return Ok(());
        }
        let setting = Setting::parse(name, value).map_err(invalid)?;
        record.databases[place].with(setting).check_quota(self.shards)?;
        if let Some(next) = databases::set(&record.databases, number, setting, &Slots::at_bootstrap(self.shards), 0) {
            record.databases[place] = next;
        }
        Ok(())
    }

    /// On a standalone node: takes the settings that its cores share. Returns whether any was ever changed.
    pub(crate) fn take_standalone_record(&self) -> bool {
        let Some(record) = self.standalone.lock() else {
            return false;
        };
        if record.databases != self.get() {
            self.replace(&record.databases, 0);
        }
        if record.worker_keys != *self.worker_keys.borrow() {
            self.worker_keys.replace(record.worker_keys.clone());
        }
        true
    }

    /// On a standalone node: adds the votes of this core's shards, and ends the changes of placement that can end.
    pub(crate) fn cast_votes<'a>(&self, shards: impl Iterator<Item = (u16, &'a Shard)>, now: Instant) {
        let Some(mut record) = self.standalone.lock().filter(|_| self.routing().changing != 0) else {
            return;
        };
        let StandaloneRecord { databases, votes, .. } = &mut *record;
        votes.extend(shards.map(|(number, shard)| (number, shard.votes().collect())));
        for (number, database) in (0..).zip(databases) {
            let each = (0..self.shards).map(|shard| votes.get(&shard).map_or(&[][..], Vec::as_slice));
            if let Some(settled) = self.ballots.settle((number, database), each, now) {
                *database = settled;
            }
        }
    }

    /// Whether the files ask for a setting that the shards have yet to log.
    pub(crate) fn is_changing(&self) -> bool {
        self.next.get().is_some()
    }

    /// The rule that a shard's leader is to log next. One that is in force comes again while its database exceeds its quota, since each
    /// log entry carries some of the evictions.
    #[inline]
    pub(crate) fn next_rule(&self, number: u16, shard: &Shard) -> Option<(u8, Rule)> {
        let next = self.next.get().filter(|_| number == 0);
        if self.set.get() == 0 && next.is_none() {
            return None;
        }
        let current = self.current.borrow();
        let is_newer = |(place, database): &(u8, Database)| {
            database.revision > shard.rules()[usize::from(*place)].database.revision
        };
        let exceeded = || {
            shard
                .exceeded_quota()
                .map(|place| (place, shard.rules()[usize::from(place)].database))
        };
        let parts = |place: u8, database: &Database| self.parts(number, shard, place, database);
        let resized = || {
            let mut rules = (0..).zip(shard.rules());
            let found = rules
                .find(|(place, rule)| rule.database.quota_bytes > 0 && rule.shards != parts(*place, &rule.database));
            found.map(|(place, rule)| (place, rule.database))
        };
        let (place, database) = (0..)
            .zip(*current)
            .chain(next)
            .find(is_newer)
            .or_else(resized)
            .or_else(exceeded)?;
        let rule = Rule {
            database,
            shards: parts(place, &database),
            is_closed: database.home().is_some_and(|slot| self.shard_of_slot(slot) != number),
        };
        Some((place, rule))
    }

    /// [`Rule::shards`] for a shard in which the database at `place` is to have these settings.
    ///
    /// A split shard that holds only its own slots' entries has what its quota group leaves it. Until the group has reported, it keeps its
    /// last such part, or else has the part that goes with its slots.
    fn parts(&self, number: u16, shard: &Shard, place: u8, database: &Database) -> u16 {
        let ownership = shard.ownership();
        let current = &shard.rules()[usize::from(place)];
        let Some(slots) = ownership.slots.filter(|_| ownership.is_settled()) else {
            return current.shards.max(self.shards);
        };
        if !is_divided(database) {
            return slots.parts();
        }
        let evicts = database.retention_in_force().evicts(shard.config().policy);
        match self.quota_groups.fraction(number, place, database.quota_bytes, evicts) {
            Some(fraction) => fraction,
            None if current.has_fraction() => current.shards,
            None => slots.parts(),
        }
    }

    /// Whether a key belongs to a shard both by this node's placement and by the shard's own rule.
    pub(crate) fn is_placed(&self, (number, shard): (u16, &Shard), database: u8, key: &[u8]) -> bool {
        let placement = self.routing.get().placement;
        shard.rules()[usize::from(database)].database.home() == placement.home(database)
            && self.shard_of_slot(placement.slot_of(database, key)) == number
            && !shard.is_closed(database)
    }

    /// [`KnownDatabases::is_placed`], which holds by routing for a database that was never to be unsharded, and [`Shard::owns`].
    #[inline]
    pub(crate) fn admits(&self, (number, shard): (u16, &Shard), database: u8, key: &[u8]) -> bool {
        shard.owns(database, key)
            && ((self.placed() | shard.placed_databases()) >> database & 1 == 0
                || self.is_placed((number, shard), database, key))
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::databases::Retention;
    use generation_engine::settings::Settings;
    use generation_engine::{Command, Condition, ShardConfig};
    use generation_env::types::time::test_origin;
    use generation_proto::format;

    use super::*;

    /// Lets the leaders of a fixed node list follow `files`. `between` runs after each round.
    fn settle(known: &KnownDatabases, shards: &mut [Shard], files: &Databases, mut between: impl FnMut(&mut [Shard])) {
        for _ in 0..12 {
            let agreed = Agreed {
                format: format::NEWEST,
                is_confirmed: true,
                decided: Settings::default(),
                effective: Settings::default(),
                is_informed: true,
                databases: files.map(Some),
            };
            known.follow(
                &shards.iter().map(|shard| known.standing(shard)).collect::<Vec<_>>(),
                &agreed,
                Some(test_origin()),
            );
            for (number, shard) in (0..).zip(shards.iter_mut()) {
                known
                    .next_rule(number, shard)
                    .into_iter()
                    .for_each(|(place, rule)| shard.set_rule(place, rule));
            }
            between(shards);
        }
    }

    #[test]
    fn without_a_controller_a_request_makes_a_database_followed_and_cannot_undo_a_later_one() {
        let config = DatabasesConfig::default();
        let known = KnownDatabases::new(&config, (1, 2), false);
        let files = Databases::default();
        let other_node = KnownDatabases::new(&DatabasesConfig::default(), (2, 2), false);
        let mut shards = [(); 2].map(|()| Shard::new(ShardConfig::default()));
        known.request_following(3, true);
        settle(&known, &mut shards, &files, |_| {});
        assert!(shards.iter().all(|shard| shard.is_followed(3)));
        settle(&other_node, &mut shards, &files, |_| {});
        other_node.request_following(3, false);
        settle(&other_node, &mut shards, &files, |_| {});
        settle(&known, &mut shards, &files, |_| {});
        assert!(!shards.iter().any(|shard| shard.is_followed(3)));
    }

    #[test]
    fn the_cores_of_a_standalone_node_change_a_placement_together_unless_one_has_a_key() {
        for races in [false, true] {
            let config = DatabasesConfig::default();
            let mut cores = [(); 2].map(|()| {
                let known = KnownDatabases::new(&config, (1, 2), true);
                (known, Shard::new(ShardConfig::default()))
            });
            assert!(!cores[1].0.take_standalone_record());
            assert!(cores[0].0.set_standalone(0, ("quota", "1KiB")).is_err());
            for setting in [
                ("placement", "unsharded"),
                ("followed", "yes"),
                ("result_keys", "done:*"),
            ] {
                cores[0].0.set_standalone(0, setting).unwrap();
            }
            if races {
                cores[1].1.begin(1, 1);
                cores[1].1.apply(&Command::Put {
                    key: b"foo",
                    value: b"v",
                    expires_at_ms: 0,
                    condition: Condition::None,
                });
            }
            for _ in 0..2 {
                for (number, (known, shard)) in (0..).zip(&mut cores) {
                    assert!(known.take_standalone_record());
                    if let Some((place, rule)) = known.next_rule(number, shard) {
                        shard.set_rule(place, rule);
                    }
                    known.cast_votes([(number, &*shard)].into_iter(), test_origin());
                }
            }
            for (known, _) in &cores {
                let database = known.get()[0];
                assert!(database.is_followed && !database.is_changing && database.is_unsharded != races);
                assert_eq!(known.role_of(0, b"done:1"), Some(KeyRole::Result));
            }
        }
    }

    #[test]
    fn the_files_order_a_database_once_its_index_fits() {
        let known = KnownDatabases::new(&DatabasesConfig::default(), (1, 1), false);
        let mut shards = [Shard::new(ShardConfig::default())];
        shards[0].begin(1, 1);
        shards[0].apply(&Command::Put {
            key: b"foo",
            value: b"v",
            expires_at_ms: 0,
            condition: Condition::None,
        });
        let needed_bytes = shards[0].used_bytes() + generation_engine::ORDER_BYTES;
        let mut files = Databases::default();
        files[0].retention = Retention::NoEvict;
        for (quota_bytes, is_ordered) in [
            (needed_bytes - 1, false),
            (needed_bytes - 1, true),
            (needed_bytes, true),
        ] {
            (files[0].quota_bytes, files[0].is_ordered) = (quota_bytes, is_ordered);
            settle(&known, &mut shards, &files, |_| {});
            assert_eq!(shards[0].is_ordered(0), quota_bytes == needed_bytes);
        }
    }

    #[test]
    fn the_files_unshard_a_database_unless_a_write_comes_before_the_closing() {
        let mut files = Databases::default();
        (files[0].is_unsharded, files[0].retention) = (true, Retention::NoEvict);
        for races in [false, true] {
            let known = KnownDatabases::new(&DatabasesConfig::default(), (1, 2), false);
            let mut shards = [(); 2].map(|()| Shard::new(ShardConfig::default()));
            settle(&known, &mut shards, &files, |shards| {
                if races && shards[0].is_closed(0) && shards[1].applied_index() == 0 {
                    shards[1].begin(1, 1);
                    let key = &b"foo"[..];
                    let value = &b"v"[..];
                    let condition = Condition::None;
                    let expires_at_ms = 0;
                    shards[1].apply(&Command::Put {
                        key,
                        value,
                        expires_at_ms,
                        condition,
                    });
                }
            });
            let admitted = [0, 1].map(|number| known.admits((number, &shards[usize::from(number)]), 0, b"foo"));
            assert_eq!((admitted, known.routing().changing), ([!races, races], 0));
            assert_eq!(known.get()[0].retention, Retention::NoEvict);
        }
    }
}
