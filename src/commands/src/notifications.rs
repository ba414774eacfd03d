//! Keyspace notifications: which are switched on, the channels that they go to, and how they travel.
//!
//! # Format
//! Nodes exchange them. Numbers are little-endian, and a *string* is a u32 length and as many bytes.
//! ```text
//! event  a record as that of a [message](crate::message), of kind 2: its channel is the class's flag and the name, its payload the key.
//!        The class `-` marks a change without an event, and `!` that events are missing.
//!        `r` marks a key that a script has read, and with the empty key that it has read more.
//!        Those go into no label.
//! label  u16 shard, u64 lowest and u64 highest version of the changes of one request, its events as a string
//! ```

use std::fmt;
use std::str::FromStr;

use bytes::{Buf as _, BufMut as _};
use generation_proto::keyspace::DATABASES;
use generation_proto::watch::{Notice, NoticeKind};

use crate::message::{EVENT, Record};

/// Redis's flags. `A` stands for the first ten.
const FLAGS: &str = "g$lshzxetdKEmn";
const ALL_CLASSES: u16 = (1 << 10) - 1;

const GENERIC: u16 = bits(b"g");
const STRINGS: u16 = bits(b"$");
const COLLECTIONS: u16 = bits(b"lshzt");
const NEW: u16 = bits(b"n");

/// The class of a change that has no event.
pub(crate) const SILENT: u8 = b'-';
/// The class of the record that stands for events that were left out.
pub const MISSING: u8 = b'!';

/// The class of a record that names a key which a script has read.
pub(crate) const READ: u8 = b'r';

const fn bits(flags: &[u8]) -> u16 {
    let mut bits = 0;
    let mut place = 0;
    while place < flags.len() * FLAGS.len() {
        if flags[place / FLAGS.len()] == FLAGS.as_bytes()[place % FLAGS.len()] {
            bits |= 1 << (place % FLAGS.len());
        }
        place += 1;
    }
    bits
}

/// A value of `notify-keyspace-events`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyspaceEvents(pub u16);

impl KeyspaceEvents {
    /// All flags.
    pub const ALL: Self = Self(u16::MAX);

    /// The name of the cluster's setting.
    pub const SETTING: &str = "notify_keyspace_events";

    /// The flags that a change of a setting adds to the cluster's, if it is such a change: its value has them after a
    /// `+`.
    pub fn added_by((name, value): (&str, &str)) -> Option<Self> {
        value.strip_prefix('+').filter(|_| name == Self::SETTING)?.parse().ok()
    }

    /// Whether any event is announced.
    pub const fn is_on(self) -> bool {
        self.0 & const { bits(b"KE") } != 0 && self.0 & (ALL_CLASSES | NEW) != 0
    }

    /// Whether it has the flag with this letter.
    pub const fn has(self, flag: u8) -> bool {
        self.0 & bits(&[flag]) != 0
    }

    /// These flags and those of `other`.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether it has the class of some type of collection.
    pub const fn has_collections(self) -> bool {
        self.0 & COLLECTIONS != 0
    }

    /// The classes that labels must have, so that every change that waits for a label gets one.
    const fn labelled(self) -> Self {
        let awaited = self.awaited();
        let collections = if awaited.has_collections() { COLLECTIONS } else { 0 };
        let is_any = self.is_on() && awaited.0 & (GENERIC | STRINGS | COLLECTIONS) != 0;
        Self(if is_any {
            GENERIC | awaited.0 & STRINGS | collections
        } else {
            0
        })
    }

    /// The classes whose changes wait for a label. Only the events of all classes show that a script has made a key
    /// anew.
    #[must_use]
    pub const fn awaited(self) -> Self {
        if self.0 & NEW == 0 {
            self
        } else {
            Self(self.0 | GENERIC | STRINGS | COLLECTIONS)
        }
    }

    /// The channels and the payloads that announce an event.
    pub fn messages(self, event: Event<'_>) -> Vec<(Vec<u8>, &[u8])> {
        if !self.has(event.class) {
            return Vec::new();
        }
        let [of_key, of_event] = heads(event.database);
        let forms = [
            (b'K', of_key, event.key, event.name),
            (b'E', of_event, event.name, event.key),
        ];
        let forms = forms.into_iter().filter(|(form, ..)| self.has(*form));
        forms
            .map(|(_, head, rest, payload)| ([head.as_bytes(), rest].concat(), payload))
            .collect()
    }
}

/// The flags as one core applies them.
#[derive(Debug, Default)]
pub struct Switches {
    /// The flags in force.
    pub current: KeyspaceEvents,
    /// The classes of the labels that it makes; empty if it makes none.
    pub labelled: KeyspaceEvents,
    /// The last flags for whose subscribers all changes were followed.
    pub followed: KeyspaceEvents,
}

impl Switches {
    /// Starts with the configured flags.
    pub fn new(flags: KeyspaceEvents) -> Self {
        let mut switches = Self::default();
        switches.set(flags);
        switches
    }

    /// Puts other flags in force.
    pub const fn set(&mut self, flags: KeyspaceEvents) {
        (self.current, self.labelled) = (flags, flags.labelled());
    }
}

/// What a node's watch tells its own gateway of a change beyond a notice. It stands in the place of the notice's value.
#[derive(Debug, Clone, Copy, Default)]
pub struct ChangeNote {
    /// The log entry with which the change took effect. For a long unit that is its last, and later than its version
    /// says.
    pub index: u64,
    /// The key had no entry, or one that had expired.
    pub was_absent: bool,
    /// It had one that had expired.
    pub had_expired: bool,
    /// The change is the removal of expired fields.
    pub has_lost_fields: bool,
}

impl ChangeNote {
    /// The length of its encoding.
    pub const LEN: usize = 8;

    /// Its encoding: the index in the place that it has in a version, above the flags.
    pub const fn to_bytes(self) -> [u8; Self::LEN] {
        let flags = self.was_absent as u64 | (self.had_expired as u64) << 1 | (self.has_lost_fields as u64) << 2;
        (self.index << 16 | flags).to_le_bytes()
    }

    /// That of a notice. A mark has none, and gets the default.
    pub fn of(notice: &Notice<'_>) -> Self {
        let word = notice.value.try_into().map_or(0, u64::from_le_bytes);
        Self {
            index: word >> 16,
            was_absent: word & 1 != 0,
            had_expired: word & 2 != 0,
            has_lost_fields: word & 4 != 0,
        }
    }

    /// The lowest version of a state that shows the change, which has this version.
    pub fn visible_from(self, version: u64) -> u64 {
        version.max(self.index << 16)
    }
}

/// What has happened to a key.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    /// The key's database.
    pub database: u8,
    /// The flag that switches it on.
    pub class: u8,
    /// The name, such as `del`.
    pub name: &'a [u8],
    /// The key that has changed.
    pub key: &'a [u8],
}

impl<'a> Event<'a> {
    /// That of a change whose command is not known.
    pub fn of_notice(database: u8, notice: &Notice<'a>) -> Option<Self> {
        let (class, name) = match notice.kind {
            NoticeKind::Put => (b'$', "set"),
            NoticeKind::Delete => (b'g', "del"),
            NoticeKind::Expire => (b'x', "expired"),
            NoticeKind::Evict => (b'e', "evicted"),
            NoticeKind::Mark | NoticeKind::Compacted | NoticeKind::Gone => return None,
        };
        Some(Self {
            database,
            class,
            name: name.as_bytes(),
            key: notice.key,
        })
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let record = Record {
            kind: EVENT,
            database: self.database,
            place: 0,
            name: &[&[self.class], self.name].concat(),
            payload: self.key,
        };
        record.encode(out);
    }

    /// The events among some records.
    pub fn decode_all(records: &'a [u8]) -> impl Iterator<Item = Self> {
        Record::decode_all(records)
            .filter(|record| record.kind == EVENT)
            .filter_map(|record| {
                let (&class, name) = record.name.split_first()?;
                Some(Self {
                    database: record.database,
                    class,
                    name,
                    key: record.payload,
                })
            })
    }
}

/// The events of one request, and where its changes are in their shard's log.
#[derive(Debug, Clone, Copy)]
pub struct Label<'a> {
    /// The shard that has executed the request.
    pub shard: u16,
    /// Bounds of the versions of its changes. Both are 0 if they have cancelled out.
    pub first: u64,
    /// The highest version that the request has assigned.
    pub last: u64,
    /// The encoded events.
    pub records: &'a [u8],
}

impl<'a> Label<'a> {
    /// Decodes the events.
    pub fn events(&self) -> impl Iterator<Item = Event<'a>> + use<'a> {
        Event::decode_all(self.records)
    }

    /// The databases of which it lacks events, a bit for each.
    pub fn incomplete_databases(&self) -> u16 {
        let missing = self.events().filter(|event| event.class == MISSING);
        missing.fold(0, |all, event| all | 1 << event.database)
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16_le(self.shard);
        out.put_u64_le(self.first);
        out.put_u64_le(self.last);
        out.put_u32_le(self.records.len() as u32);
        out.put_slice(self.records);
    }

    /// The labels in some bytes, up to the first that cannot be read.
    pub fn decode_all(mut rest: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let shard = rest.try_get_u16_le().ok()?;
            let first = rest.try_get_u64_le().ok()?;
            let last = rest.try_get_u64_le().ok()?;
            let len = rest.try_get_u32_le().ok()?;
            Some(Self {
                shard,
                first,
                last,
                records: rest.split_off(..len as usize)?,
            })
        })
    }
}

impl FromStr for KeyspaceEvents {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let add = |bits, flag| match FLAGS.find(flag) {
            Some(bit) => Ok(bits | 1 << bit),
            None if flag == 'A' => Ok(bits | ALL_CLASSES),
            None => Err(format!("{flag:?} is not one of the flags A{FLAGS}")),
        };
        text.chars().try_fold(0, add).map(Self)
    }
}

impl fmt::Display for KeyspaceEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_all = self.0 & ALL_CLASSES == ALL_CLASSES;
        let flags = FLAGS.bytes().skip(if is_all { 10 } else { 0 });
        let flags: String = flags.filter(|flag| self.has(*flag)).map(char::from).collect();
        write!(f, "{}{flags}", if is_all { "A" } else { "" })
    }
}

/// What the channels of all notifications begin with.
const STEM: &[u8] = b"__key";

/// Whether channels that begin with `start` are meant for notifications, as opposed to a pattern that merely matches
/// them too.
pub fn is_for_notifications(start: &[u8]) -> bool {
    start.starts_with(STEM)
}

/// The databases whose notifications can go to channels that begin with `start`, each with what the keys that they tell of begin with.
pub fn sources(start: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let databases = (0..DATABASES).take_while(|_| is_for_notifications(start) || STEM.starts_with(start));
    databases.filter_map(move |database| {
        let heads = heads(database);
        let overlaps = |head: &String| head.as_bytes().starts_with(start) || start.starts_with(head.as_bytes());
        let keys = start.strip_prefix(heads[0].as_bytes()).unwrap_or_default();
        heads.iter().any(overlaps).then_some((database, keys))
    })
}

fn heads(database: u8) -> [String; 2] {
    ["space", "event"].map(|form| format!("__key{form}@{database}__:"))
}
