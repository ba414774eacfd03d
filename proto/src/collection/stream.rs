//! The records of a stream. Numbers in names are big-endian, so that records sort as they are listed here, and those in values little-endian.
//!
//! ```text
//! record    name                                   value
//! entry     0, id                                  its fields and values in turn, each after a u32 length
//! state     1                                      last id, highest deleted id, u64 entries added
//! group     2, group                               last id delivered, u64 entries read (all ones: not known)
//! consumer  3, u16 length, group, consumer         u64 time seen, u64 time active (0: never)
//! pending   4, u16 length, group, id               u64 time delivered, u64 deliveries, consumer
//! id        u64 milliseconds, u64 sequence number, big-endian everywhere
//! ```

use std::fmt;
use std::str::FromStr;

use zerocopy::byteorder::little_endian::{U32, U64};

use crate::wire::{take, take_bytes};

/// The first byte of an entry's name.
pub const ENTRY: u8 = 0;
/// The name of the state.
pub const STATE: u8 = 1;
/// The first byte of a group's name.
pub const GROUP: u8 = 2;
/// The first byte of a consumer's name.
pub const CONSUMER: u8 = 3;
/// The first byte of a pending entry's name.
pub const PENDING: u8 = 4;
/// The first byte of the names of the index of pending entries: u16 length, group, u16 length, consumer, id. They are not records.
pub const BY_CONSUMER: u8 = 5;

/// The longest name of a group or a consumer, in bytes.
pub const MAX_NAME_LEN: usize = u16::MAX as usize;

/// The id of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash)]
pub struct Id(pub u128);

impl Id {
    /// The id of so many milliseconds, and a number among those.
    pub const fn new(ms: u64, sequence: u64) -> Self {
        Self((ms as u128) << 64 | sequence as u128)
    }

    /// Its milliseconds.
    pub const fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    /// The id at the end of a name.
    pub fn ending(name: &[u8]) -> Self {
        Self(name.last_chunk().copied().map_or(0, u128::from_be_bytes))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms(), self.0 as u64)
    }
}

impl FromStr for Id {
    type Err = std::num::ParseIntError;

    /// Reads `milliseconds-sequence`, or the milliseconds alone.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (ms, sequence) = text.split_once('-').unwrap_or((text, "0"));
        Ok(Self::new(ms.parse()?, sequence.parse()?))
    }
}

/// The fields of an entry with their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    /// Appends a field, or the value that follows it.
    pub fn put(out: &mut Vec<u8>, text: &[u8]) {
        out.extend((text.len() as u32).to_le_bytes());
        out.extend_from_slice(text);
    }

    /// Fields and values in turn.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let len = take::<U32>(&mut rest)?.get();
            take_bytes(&mut rest, len as usize)
        })
    }

    fn is_valid(self) -> bool {
        let (count, len) = self
            .iter()
            .fold((0, 0), |(count, len), text| (count + 1, len + 4 + text.len()));
        count > 0 && count % 2 == 0 && len == self.0.len()
    }
}

/// What a stream knows beside its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct State {
    /// The highest id that it ever had.
    pub last_id: Id,
    /// The highest id that `XDEL` has removed.
    pub max_deleted_id: Id,
    /// How many entries it ever had.
    pub entries_added: u64,
}

/// How far a consumer group is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Group {
    /// The last entry that was delivered.
    pub last_id: Id,
    /// How many entries the stream had up to that one, if that is known.
    pub entries_read: Option<u64>,
}

/// When a consumer was there, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Consumer {
    /// When it last asked for entries.
    pub seen_at_ms: u64,
    /// When it last got some; 0: never.
    pub active_at_ms: u64,
}

/// An entry that was delivered and is not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pending<'a> {
    /// Who has it.
    pub consumer: &'a [u8],
    /// When it was last delivered, in milliseconds since the Unix epoch.
    pub delivered_at_ms: u64,
    /// How often it was.
    pub deliveries: u64,
}

/// One item of a stream. When a stream is loaded, a group must come before its consumers and its pending entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record<'a> {
    /// An entry.
    Entry(Id, Fields<'a>),
    /// The one state.
    State(State),
    /// A group, by its name.
    Group(&'a [u8], Group),
    /// A consumer, by its group and its name.
    Consumer(&'a [u8], &'a [u8], Consumer),
    /// A pending entry, by its group and its id.
    Pending(&'a [u8], Id, Pending<'a>),
}

impl<'a> Record<'a> {
    /// The record of an item; `None` if it is none.
    pub fn decode(mut name: &'a [u8], mut value: &'a [u8]) -> Option<Self> {
        let id = |bytes: &mut &[u8]| take(bytes).map(|bytes| Id(u128::from_be_bytes(*bytes)));
        let number = |bytes: &mut &[u8]| take::<U64>(bytes).map(|number| number.get());
        let group = |name: &mut &'a [u8]| {
            let len = u16::from_be_bytes(*take(name)?);
            take_bytes(name, len.into())
        };
        let rest = |bytes: &mut &'a [u8]| Some(std::mem::take(bytes)).filter(|rest| rest.len() <= MAX_NAME_LEN);
        let record = match *take::<u8>(&mut name)? {
            ENTRY => Self::Entry(
                id(&mut name).filter(|id| id.0 != 0)?,
                Some(Fields(std::mem::take(&mut value))).filter(|fields| fields.is_valid())?,
            ),
            STATE => Self::State(State {
                last_id: id(&mut value)?,
                max_deleted_id: id(&mut value)?,
                entries_added: number(&mut value)?,
            }),
            GROUP => Self::Group(
                rest(&mut name)?,
                Group {
                    last_id: id(&mut value)?,
                    entries_read: Some(number(&mut value)?).filter(|read| *read != u64::MAX),
                },
            ),
            CONSUMER => Self::Consumer(
                group(&mut name)?,
                rest(&mut name)?,
                Consumer {
                    seen_at_ms: number(&mut value)?,
                    active_at_ms: number(&mut value)?,
                },
            ),
            PENDING => Self::Pending(
                group(&mut name)?,
                id(&mut name)?,
                Pending {
                    delivered_at_ms: number(&mut value)?,
                    deliveries: number(&mut value)?,
                    consumer: rest(&mut value)?,
                },
            ),
            _ => return None,
        };
        (name.is_empty() && value.is_empty()).then_some(record)
    }

    /// The name and the value of its item. The names of groups and consumers must be within [`MAX_NAME_LEN`].
    pub fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        match *self {
            Self::Entry(id, fields) => (entry_name(id).to_vec(), fields.0.to_vec()),
            Self::State(state) => {
                let ids = [state.last_id, state.max_deleted_id].map(|id| id.0.to_be_bytes());
                (
                    vec![STATE],
                    [ids.as_flattened(), &state.entries_added.to_le_bytes()].concat(),
                )
            }
            Self::Group(name, group) => {
                let read = group.entries_read.unwrap_or(u64::MAX).to_le_bytes();
                (
                    [&[GROUP], name].concat(),
                    [&group.last_id.0.to_be_bytes()[..], &read].concat(),
                )
            }
            Self::Consumer(group, name, times) => (
                name_in_group(CONSUMER, group, name),
                [times.seen_at_ms, times.active_at_ms].map(u64::to_le_bytes).concat(),
            ),
            Self::Pending(group, id, pending) => {
                let numbers = [pending.delivered_at_ms, pending.deliveries].map(u64::to_le_bytes);
                (
                    name_in_group(PENDING, group, &id.0.to_be_bytes()),
                    [numbers.as_flattened(), pending.consumer].concat(),
                )
            }
        }
    }
}

/// The name of an entry.
pub fn entry_name(id: Id) -> [u8; 17] {
    let mut name = [ENTRY; 17];
    name[1..].copy_from_slice(&id.0.to_be_bytes());
    name
}

/// A name that begins with this byte and a group.
pub fn name_in_group(first: u8, group: &[u8], rest: &[u8]) -> Vec<u8> {
    [&[first][..], &(group.len() as u16).to_be_bytes(), group, rest].concat()
}
