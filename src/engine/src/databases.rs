//! The settings of the numbered databases: placement, policy, quota, reads, lease and order.
//!
//! One record decides them: the controller's, or without a controller the log of shard 0. Each shard's leader copies them into its own log.
//!
//! # Changing the placement
//! ```text
//! record: changing ─▶ each shard closes the database if it holds none of its keys ─┬▶ all have closed it ─▶ record: new placement
//!                                                                                  └▶ otherwise ──────────▶ record: old placement
//! ```
//! A closed shard refuses the database's writes when it applies them. So a racing write either precedes the closing, and the change is
//! given up, or is not executed.
//!
//! # Encoding of a database
//! Little-endian.
//! ```text
//!  0  u64  revision
//!  8  u64  quota in bytes, 0: none
//! 16  u16  slot, all ones: none
//! 18  u8   policy: 0 default, 1 evict, 2 no-evict, 3 volatile (from format 7)
//! 19  u8   1 unsharded + 2 changing + 4 session reads + 8 followed (from format 8) + 16 lease on or 32 off (from format 9)
//!          + 64 ordered (from format 12)
//! ```
//! A [`Rule`] adds u16 parts of the quota, and u8 1 if it is closed. From format 11, 0x8000 + N in place of the parts stands for N + 1
//! [units](Rule::UNITS) of the quota.

mod lease;
mod room;
mod shortage;
mod workers;

pub use lease::LeaseUse;
pub use room::{AT_QUOTA_PERMILLE, NEAR_QUOTA_PERMILLE, RECORDS_REMEDY, SHARD_REMEDY};
pub use shortage::Shortage;
pub use workers::{KeyPatterns, KeyRole, WorkerKeys};

use crate::codec::Reader;
use crate::config::{DATABASES, ORDER_BYTES, Policy, SHARD_BYTES};
use crate::slots::{SLOTS, Slots};
use crate::units::{parse_size, size_text};

const NO_SLOT: u16 = u16::MAX;

/// Whether a database's entries may be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Retention {
    /// As the cluster's policy says.
    #[default]
    Default,
    /// They may.
    Evict,
    /// They may not.
    NoEvict,
    /// Those with an expiry may.
    Volatile,
}

impl Retention {
    /// All, by their codes.
    pub const ALL: [Self; 4] = [Self::Default, Self::Evict, Self::NoEvict, Self::Volatile];

    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Evict => "evict",
            Self::NoEvict => "no-evict",
            Self::Volatile => "volatile",
        }
    }

    /// Whether any entries may be evicted in a cluster with this policy.
    pub const fn evicts(self, cluster: Policy) -> bool {
        match self {
            Self::Default => !matches!(cluster, Policy::NoEvict),
            Self::Evict | Self::Volatile => true,
            Self::NoEvict => false,
        }
    }
}

/// The settings of one database. The default is one that was never set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Database {
    /// Grows with every change.
    pub revision: u64,
    /// The slot of all its keys while it is unsharded. It is chosen once, so a request never has to say which one it means.
    pub slot: Option<u16>,
    /// Whether all its keys are in that slot.
    pub is_unsharded: bool,
    /// Whether it is about to get the other placement.
    pub is_changing: bool,
    /// Whether its entries may be evicted.
    pub retention: Retention,
    /// The most that one copy of its entries may take, by [`crate::cost`]; 0: no limit.
    pub quota_bytes: u64,
    /// Whether Redis and HTTP requests read the connected node's replica.
    pub has_session_reads: bool,
    /// Whether an import keeps it equal to another server. Its entries are then neither evicted nor removed when they expire.
    pub is_followed: bool,
    /// Whether its reads may rely on the leader's lease.
    pub lease: LeaseUse,
    /// Whether each replica keeps an index of its keys in ascending order.
    pub is_ordered: bool,
}

/// The settings of all databases, by number.
pub type Databases = [Database; DATABASES as usize];

/// One setting with its new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Setting {
    /// [`Database::is_unsharded`].
    Unsharded(bool),
    /// [`Database::retention`].
    Retention(Retention),
    /// [`Database::quota_bytes`].
    Quota(u64),
    /// [`Database::has_session_reads`].
    SessionReads(bool),
    /// [`Database::is_followed`].
    Followed(bool),
    /// [`Database::lease`].
    Lease(LeaseUse),
    /// [`Database::is_ordered`].
    Ordered(bool),
}

impl Setting {
    /// Reads `placement`, `policy`, `quota`, `reads`, `lease`, `ordered` or `followed` with its value. The error says what was expected.
    pub fn parse(name: &str, value: &str) -> Result<Self, &'static str> {
        match (name, value) {
            ("placement", "sharded" | "unsharded") => Ok(Self::Unsharded(value == "unsharded")),
            ("placement", _) => Err("sharded or unsharded"),
            ("policy", _) => {
                let found = Retention::ALL.into_iter().find(|retention| retention.name() == value);
                found.map(Self::Retention).ok_or("evict, volatile, no-evict or default")
            }
            ("quota", "none") => Ok(Self::Quota(0)),
            ("quota", _) => {
                let bytes = parse_size(value).filter(|bytes| *bytes > 0);
                bytes
                    .map(Self::Quota)
                    .ok_or("`none`, or a whole number above 0 with a unit, like 512MiB or 4GiB")
            }
            ("reads", "linearizable" | "session") => Ok(Self::SessionReads(value == "session")),
            ("reads", _) => Err("linearizable or session"),
            ("followed", "yes" | "no") => Ok(Self::Followed(value == "yes")),
            ("ordered", "yes" | "no") => Ok(Self::Ordered(value == "yes")),
            ("followed" | "ordered", _) => Err("yes or no"),
            ("lease", _) => {
                let found = LeaseUse::ALL.into_iter().find(|lease| lease.name() == value);
                found.map(Self::Lease).ok_or("on, off or default")
            }
            _ => Err("placement, policy, quota, reads, lease or ordered"),
        }
    }

    /// Its name and its value, as [`Setting::parse`] takes them.
    pub fn text(self) -> (&'static str, String) {
        match self {
            Self::Unsharded(true) => ("placement", "unsharded".to_owned()),
            Self::Unsharded(false) => ("placement", "sharded".to_owned()),
            Self::Retention(retention) => ("policy", retention.name().to_owned()),
            Self::Quota(0) => ("quota", "none".to_owned()),
            Self::Quota(bytes) => ("quota", size_text(bytes)),
            Self::SessionReads(true) => ("reads", "session".to_owned()),
            Self::SessionReads(false) => ("reads", "linearizable".to_owned()),
            Self::Followed(true) => ("followed", "yes".to_owned()),
            Self::Followed(false) => ("followed", "no".to_owned()),
            Self::Lease(lease) => ("lease", lease.name().to_owned()),
            Self::Ordered(true) => ("ordered", "yes".to_owned()),
            Self::Ordered(false) => ("ordered", "no".to_owned()),
        }
    }
}

/// What a shard has applied of a change of placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vote {
    /// The database.
    pub number: u8,
    /// The revision of its settings.
    pub revision: u64,
    /// Whether the shard has closed it. If not, it held keys of it.
    pub is_closed: bool,
}

impl Database {
    /// The length of the encoding.
    pub const BYTES: usize = 20;

    /// The slot of all its keys, if it is unsharded.
    pub fn home(&self) -> Option<u16> {
        self.slot.filter(|_| self.is_unsharded)
    }

    /// Its policy, or [`Retention::NoEvict`] while it is followed.
    pub const fn retention_in_force(&self) -> Retention {
        if self.is_followed {
            Retention::NoEvict
        } else {
            self.retention
        }
    }

    /// The bytes that each of its entries is charged beyond its [cost](crate::cost).
    pub const fn surcharge(&self) -> u64 {
        if self.is_ordered { ORDER_BYTES } else { 0 }
    }

    /// The settings that a configuration file and a backup hold. Whether it is followed is not among them.
    pub const fn settings(&self) -> [Setting; 6] {
        [
            Setting::Unsharded(self.is_unsharded),
            Setting::Retention(self.retention),
            Setting::Quota(self.quota_bytes),
            Setting::SessionReads(self.has_session_reads),
            Setting::Lease(self.lease),
            Setting::Ordered(self.is_ordered),
        ]
    }

    /// Whether it has the [settings](Self::settings) of `other`. It costs less than comparing those.
    #[inline]
    pub fn has_settings_of(&self, other: &Self) -> bool {
        *other
            == Self {
                revision: other.revision,
                slot: other.slot,
                is_changing: other.is_changing,
                is_followed: other.is_followed,
                ..*self
            }
    }

    /// The same with one setting replaced at once, as a configuration file has it.
    #[must_use]
    pub const fn with(mut self, setting: Setting) -> Self {
        match setting {
            Setting::Unsharded(is_unsharded) => self.is_unsharded = is_unsharded,
            Setting::Retention(retention) => self.retention = retention,
            Setting::Quota(bytes) => self.quota_bytes = bytes,
            Setting::SessionReads(has_them) => self.has_session_reads = has_them,
            Setting::Followed(is_followed) => self.is_followed = is_followed,
            Setting::Lease(lease) => self.lease = lease,
            Setting::Ordered(is_ordered) => self.is_ordered = is_ordered,
        }
        self
    }

    /// The part of its quota that a shard enforces if `shards` of its width have all slots; 0: no limit.
    pub fn shard_quota_bytes(&self, shards: u16) -> u64 {
        let parts = if self.is_unsharded { 1 } else { shards.max(1) };
        self.quota_bytes.div_ceil(parts.into())
    }

    /// Refuses a quota that leaves such a shard too little.
    pub fn check_quota(&self, shards: u16) -> Result<(), String> {
        let least = *SHARD_BYTES.start();
        if (1..least).contains(&self.shard_quota_bytes(shards)) {
            let parts = if self.is_unsharded { 1 } else { shards };
            let least = size_text(least * u64::from(parts));
            return Err(format!(
                "the quota must be at least {least}, so that each shard's part is 64KiB or more"
            ));
        }
        Ok(())
    }

    /// The settings that end its change of placement, once every shard has voted or one is against it. `votes` has each shard's.
    /// With `is_late` a missing vote counts as against.
    pub fn settled(&self, votes: impl Iterator<Item = Option<Vote>>, is_late: bool) -> Option<Self> {
        let mut is_complete = true;
        let mut is_refused = false;
        for vote in votes {
            match vote.filter(|vote| vote.revision == self.revision) {
                Some(vote) => is_refused |= !vote.is_closed,
                None => is_complete = false,
            }
        }
        (self.is_changing && (is_complete || is_refused || is_late)).then_some(Self {
            revision: self.revision + 1,
            is_unsharded: self.is_unsharded ^ (is_complete && !is_refused),
            is_changing: false,
            ..*self
        })
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.revision.to_le_bytes());
        out.extend(self.quota_bytes.to_le_bytes());
        out.extend(self.slot.unwrap_or(NO_SLOT).to_le_bytes());
        let flags = u8::from(self.is_unsharded)
            | u8::from(self.is_changing) << 1
            | u8::from(self.has_session_reads) << 2
            | u8::from(self.is_followed) << 3
            | (self.lease as u8) << 4
            | u8::from(self.is_ordered) << 6;
        out.extend([self.retention as u8, flags]);
    }

    /// Reads what [`Database::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let revision = reader.u64()?;
        let quota_bytes = reader.u64()?;
        let slot = reader.u16()?;
        let retention = *Retention::ALL.get(usize::from(reader.u8()?))?;
        let flags = reader.u8()?;
        let is_valid = flags < 128 && (slot < SLOTS || (slot == NO_SLOT && flags.trailing_zeros() >= 2));
        (is_valid && reader.remaining() == 0).then_some(Self {
            revision,
            slot: (slot != NO_SLOT).then_some(slot),
            is_unsharded: flags & 1 != 0,
            is_changing: flags & 2 != 0,
            retention,
            quota_bytes,
            has_session_reads: flags & 4 != 0,
            is_followed: flags & 8 != 0,
            lease: *LeaseUse::ALL.get(usize::from(flags >> 4 & 3))?,
            is_ordered: flags & 64 != 0,
        })
    }
}

/// A database's settings in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rule {
    /// The settings.
    pub database: Database,
    /// The shard has one of so many equal parts of the quota, unless this is the code of a [fraction](Rule::fraction).
    pub shards: u16,
    /// Whether the shard takes none of its keys. In the log it says that the database is unsharded in another shard.
    pub is_closed: bool,
}

impl Rule {
    /// The length of the encoding.
    pub(crate) const BYTES: usize = Database::BYTES + 3;

    /// The number of units in a whole quota.
    pub const UNITS: u16 = 0x8000;

    /// The value of [`Rule::shards`] that gives a shard so many [units](Self::UNITS) of the quota, and at least one.
    pub fn fraction(units: u64) -> u16 {
        Self::UNITS | (units.clamp(1, Self::UNITS.into()) - 1) as u16
    }

    /// Whether the shard's part is a [fraction](Self::fraction).
    pub const fn has_fraction(&self) -> bool {
        self.shards >= Self::UNITS
    }

    /// The shard's part of the quota; 0: no limit.
    pub fn part_bytes(&self) -> u64 {
        match self.shards.checked_sub(Self::UNITS) {
            Some(code) if !self.database.is_unsharded => {
                let scaled = u128::from(self.database.quota_bytes) * (u128::from(code) + 1);
                scaled.div_ceil(Self::UNITS.into()) as u64
            }
            _ => self.database.shard_quota_bytes(self.shards),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        self.database.encode(out);
        out.extend(self.shards.to_le_bytes());
        out.push(self.is_closed.into());
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (database, &[low, high, is_closed @ ..=1]) = bytes.split_last_chunk()? else {
            return None;
        };
        Some(Self {
            database: Database::decode(database)?,
            shards: u16::from_le_bytes([low, high]),
            is_closed: is_closed == 1,
        })
    }
}

/// Appends the encodings of all databases.
pub fn encode_all(databases: &Databases, out: &mut Vec<u8>) {
    for database in databases {
        database.encode(out);
    }
}

/// Reads what [`encode_all`] wrote, and ignores what follows it.
pub fn decode_all(bytes: &[u8]) -> Option<Databases> {
    let mut databases = Databases::default();
    let mut reader = Reader::new(bytes);
    for database in &mut databases {
        *database = Database::decode(reader.take(Database::BYTES)?)?;
    }
    Some(databases)
}

/// The slot for a database that becomes unsharded. It is in the shard with the fewest unsharded ones, from shard `number` on, and there in
/// the half with the fewest, and so on. So splits in the middle separate them. `ranges` has each shard's slots.
pub fn choose_slot(databases: &Databases, number: u8, ranges: &[Slots]) -> u16 {
    let homes = databases.iter().filter(|other| other.is_unsharded || other.is_changing);
    let homes = homes.filter_map(|other| other.slot);
    let count = |slots: &Slots| homes.clone().filter(|slot| slots.contains(*slot)).count();
    let candidates = ranges.iter().cycle().skip(number.into()).take(ranges.len());
    let Some(mut slots) = candidates.copied().min_by_key(count) else {
        return 0;
    };
    while let Some((lower, upper)) = slots.halves().filter(|_| count(&slots) > 0) {
        slots = if count(&upper) < count(&lower) { upper } else { lower };
    }
    // A database keeps its slot while it is sharded again, so the number keeps another one off that slot.
    slots.first + (slots.count() / 2 + u16::from(number)) % slots.count()
}

/// The next settings of a database after one is set, at a revision of at least `least_revision`. A placement only begins to change.
/// `None`: it has that setting already.
pub fn set(
    databases: &Databases,
    number: u8,
    setting: Setting,
    ranges: &[Slots],
    least_revision: u64,
) -> Option<Database> {
    let current = databases[usize::from(number)];
    let next = match setting {
        Setting::Unsharded(wanted) if wanted == current.is_unsharded => Database {
            is_changing: false,
            ..current
        },
        Setting::Unsharded(_) => Database {
            is_changing: true,
            slot: current.slot.or_else(|| Some(choose_slot(databases, number, ranges))),
            ..current
        },
        _ => current.with(setting),
    };
    (next != current).then_some(Database {
        revision: least_revision.max(current.revision + 1),
        ..next
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changing() -> Database {
        set(
            &Databases::default(),
            1,
            Setting::Unsharded(true),
            &Slots::at_bootstrap(3),
            7,
        )
        .unwrap()
    }

    #[test]
    fn a_placement_changes_only_when_every_shard_has_closed_this_revision() {
        let vote = |revision, is_closed| {
            Some(Vote {
                number: 1,
                revision,
                is_closed,
            })
        };
        let outcome = |votes: [_; 2], is_late| {
            let settled = changing().settled(votes.into_iter(), is_late);
            settled.map(|database| (database.is_unsharded, database.is_changing))
        };
        assert_eq!(outcome([vote(7, true), vote(7, true)], false), Some((true, false)));
        assert_eq!(outcome([vote(7, false), None], false), Some((false, false)));
        for missing in [None, vote(6, true)] {
            assert_eq!(outcome([vote(7, true), missing], false), None);
            assert_eq!(outcome([vote(7, true), missing], true), Some((false, false)));
        }
    }

    #[test]
    fn unsharded_databases_take_different_shards_while_there_are_any() {
        let mut databases = Databases::default();
        let shards = [1, 4, 7].map(|number| {
            databases[usize::from(number)] =
                set(&databases, number, Setting::Unsharded(true), &Slots::at_bootstrap(3), 0).unwrap();
            databases[usize::from(number)].slot.unwrap() / 5_462
        });
        assert_eq!(shards, [1, 2, 0]);
        assert!(choose_slot(&databases, 15, &Slots::at_bootstrap(SLOTS)) < SLOTS);
    }

    #[test]
    fn a_part_of_a_quota_is_a_count_of_shards_or_a_fraction() {
        let part = |database, shards| {
            let rule = Rule {
                database,
                shards,
                is_closed: false,
            };
            rule.part_bytes()
        };
        let limited = Database::default().with(Setting::Quota(32 << 20));
        assert_eq!(part(limited, 4), 8 << 20);
        for (units, bytes) in [(0, 1 << 10), (3 << 10, 3 << 20), (u64::MAX, 32 << 20)] {
            assert_eq!(part(limited, Rule::fraction(units)), bytes);
        }
        assert_eq!(
            part(limited.with(Setting::Unsharded(true)), Rule::fraction(1)),
            32 << 20
        );
        assert_eq!(part(Database::default(), Rule::fraction(1)), 0);
    }

    #[test]
    fn only_what_a_file_holds_makes_settings_differ() {
        let default = Database::default();
        let set = Database {
            revision: 7,
            slot: Some(3),
            is_changing: true,
            is_followed: true,
            ..default
        };
        assert!(set.has_settings_of(&default) && default.has_settings_of(&set));
        let others: [Setting; 6] = [
            Setting::Unsharded(true),
            Setting::Retention(Retention::NoEvict),
            Setting::Quota(8 << 20),
            Setting::SessionReads(true),
            Setting::Lease(LeaseUse::Off),
            Setting::Ordered(true),
        ];
        for (own, other) in default.settings().into_iter().zip(others) {
            assert!(set.with(own).has_settings_of(&default), "{own:?}");
            assert!(!set.with(other).has_settings_of(&default), "{other:?}");
        }
    }

    #[test]
    fn settings_are_read_as_they_are_written() {
        let database = changing()
            .with(Setting::Quota(8 << 20))
            .with(Setting::SessionReads(true))
            .with(Setting::Lease(LeaseUse::Off))
            .with(Setting::Ordered(true))
            .with(Setting::Followed(true));
        for setting in database.settings().into_iter().chain([Setting::Followed(true)]) {
            let (name, value) = setting.text();
            assert_eq!(Setting::parse(name, &value), Ok(setting));
        }
        let mut bytes = Vec::new();
        database.encode(&mut bytes);
        assert_eq!(Database::decode(&bytes), Some(database));
        bytes[16..18].fill(0xff);
        assert_eq!(Database::decode(&bytes), None, "it changes and has no slot");
        assert!(Setting::parse("quota", "0").is_err() && database.with(Setting::Quota(9)).check_quota(3).is_err());
    }
}
