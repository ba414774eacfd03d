//! What a blocked client waits for. Its node sends a *condition* for each key to the shard's leader, which evaluates it when the key changes.
//!
//! ```text
//! condition  'l': the key is a list           'g' and a group: the stream has an entry for the group, or lacks the group
//!            'z': the key is a sorted set     'r' and an id as text: the stream has a later entry
//! ```

use std::time::Duration;

use generation_proto::collection::Kind;
use generation_proto::collection::stream::Id;

use super::stream::read::Reading;
use super::timeout;
use crate::parser::Args;

const LIST: u8 = b'l';
const SORTED_SET: u8 = b'z';
const GROUP: u8 = b'g';
const READER: u8 = b'r';

/// How a command blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocking {
    /// On any of its keys, which are of this kind. The timeout is the last argument.
    Pop(Kind),
    /// Likewise, with the timeout and the number of keys first.
    PopMany(Kind),
    /// On its first key.
    Move,
    /// `XREAD` and `XREADGROUP`.
    Streams,
}

impl Blocking {
    /// For how long a command waits, without end if the inner is `None`. `None`: it does not wait, or its arguments are wrong.
    pub fn timeout(self, args: Args<'_>) -> Option<Option<Duration>> {
        match self {
            Self::Pop(_) | Self::Move => timeout(args.at(args.len() - 1)).ok(),
            Self::PopMany(_) => timeout(args.at(1)).ok(),
            Self::Streams => Reading::new(args)
                .ok()?
                .block
                .map(|time| Some(time).filter(|time| !time.is_zero())),
        }
    }

    /// The condition for each of a command's keys, as far as it waits for them.
    pub fn conditions(self, args: Args<'_>) -> impl Iterator<Item = Vec<u8>> {
        let reading = (self == Self::Streams).then(|| Reading::new(args).ok()).flatten();
        (0..if self == Self::Move { 1 } else { args.len() }).map(move |key| match (self, &reading) {
            (
                _,
                Some(Reading {
                    reader: Some((group, _)),
                    ..
                }),
            ) => [&[GROUP], *group].concat(),
            (_, Some(reading)) => [&[READER], args.get(reading.keys.end + key).unwrap_or_default()].concat(),
            (Self::Pop(Kind::SortedSet) | Self::PopMany(Kind::SortedSet), _) => vec![SORTED_SET],
            _ => vec![LIST],
        })
    }
}

/// What a condition asks of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Awaited<'a> {
    /// An element of a collection of this kind.
    Element(Kind),
    /// An entry that this group of a stream has not been delivered.
    Delivery(&'a [u8]),
    /// An entry of a stream after this one. It serves all who wait for it.
    EntryAfter(Id),
}

impl<'a> Awaited<'a> {
    /// Reads a condition. A client whose condition cannot be read is to be woken, so that it learns why.
    pub fn decode(condition: &'a [u8]) -> Option<Self> {
        match condition {
            [LIST] => Some(Self::Element(Kind::List)),
            [SORTED_SET] => Some(Self::Element(Kind::SortedSet)),
            [GROUP, name @ ..] => Some(Self::Delivery(name)),
            [READER, b'+'] => Some(Self::EntryAfter(Id(0))),
            [READER, id @ ..] => str::from_utf8(id).ok()?.parse().ok().map(Self::EntryAfter),
            _ => None,
        }
    }
}
