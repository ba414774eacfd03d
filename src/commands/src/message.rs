//! A published message, as it travels in a procedure's results and between cores and nodes. Numbers are little-endian.
//!
//! ```text
//! u8 kind, u8 the publisher's database, u32 place of its count (see Message::count_at), u32 length and the channel,
//! u32 length and the payload
//! kind  0 a channel, 1 a shard channel, and in a procedure's results, 2 a keyspace event (see crate::notifications)
//! ```

use bytes::Buf as _;
use generation_proto::keyspace::DATABASES;

use crate::command::Command;
use crate::parser::Args;
use crate::plan::Context;
use crate::value::{Error, shown};

/// The longest name of a channel, in bytes.
const MAX_CHANNEL_BYTES: usize = 1_024;

/// The longest message where values may be long, in bytes. Redis by default closes a subscriber that gets more.
const MAX_LONG_BYTES: usize = 32 << 20;

/// The place of a count that is not part of a reply.
const NOWHERE: u32 = u32::MAX;

/// The kind of a keyspace event.
pub(crate) const EVENT: u8 = 2;

/// The bytes of a record beside its name and its payload.
const HEAD_BYTES: usize = 14;

/// A message or an event, as it is encoded.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    pub(crate) kind: u8,
    pub(crate) database: u8,
    pub(crate) place: u32,
    pub(crate) name: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl<'a> Record<'a> {
    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.kind, self.database]);
        out.extend(self.place.to_le_bytes());
        for bytes in [self.name, self.payload] {
            out.extend((bytes.len() as u32).to_le_bytes());
            out.extend_from_slice(bytes);
        }
    }

    /// The records in some bytes, up to the first that cannot be read.
    pub fn decode_all(mut rest: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let kind = rest.try_get_u8().ok()?;
            let database = rest.try_get_u8().ok().filter(|database| *database < DATABASES)?;
            let place = rest.try_get_u32_le().ok()?;
            let mut string = || {
                let len = rest.try_get_u32_le().ok()?;
                rest.split_off(..len as usize)
            };
            Some(Self {
                kind,
                database,
                place,
                name: string()?,
                payload: string()?,
            })
        })
    }
}

/// A published message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<'a> {
    /// It was sent with `SPUBLISH`.
    pub is_sharded: bool,
    /// Access to its channel is decided in this database.
    pub database: u8,
    /// In a block: where its reply, a count of 0 until it is delivered, starts after the first line of the block's.
    /// Among the counts that a procedure brings along: the count itself.
    pub count_at: Option<u32>,
    /// The name of the channel.
    pub channel: &'a [u8],
    /// The contents.
    pub payload: &'a [u8],
}

impl<'a> Message<'a> {
    /// The message of `PUBLISH` or `SPUBLISH`.
    pub fn new(command: Command, args: Args<'a>, database: u8, cx: &Context) -> Result<Self, Error> {
        let channel = check_channel(args.at(1))?;
        let payload = args.at(2);
        if is_sentinel_channel(channel) {
            return Err(format!(
                "ERR the channel '{}' is reserved for a Sentinel's events",
                shown(channel)
            )
            .into());
        }
        let max_bytes = cx.max_long_len.min(MAX_LONG_BYTES).max(cx.limits.max_value_len);
        if payload.len() > max_bytes {
            return Err(Error::too_long(max_bytes));
        }
        Ok(Self {
            is_sharded: command == Command::Spublish,
            database,
            count_at: None,
            channel,
            payload,
        })
    }

    /// What decides who gets it.
    pub const fn address(&self) -> (bool, u8, &'a [u8]) {
        (self.is_sharded, self.database, self.channel)
    }

    /// The length of its encoding.
    pub const fn len_bytes(&self) -> usize {
        HEAD_BYTES + self.channel.len() + self.payload.len()
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let record = Record {
            kind: self.is_sharded.into(),
            database: self.database,
            place: self.count_at.unwrap_or(NOWHERE),
            name: self.channel,
            payload: self.payload,
        };
        record.encode(out);
    }

    /// The messages among some records.
    pub fn decode_all(records: &'a [u8]) -> impl Iterator<Item = Self> {
        Record::decode_all(records)
            .filter(|record| record.kind != EVENT)
            .map(|record| Self {
                is_sharded: record.kind == 1,
                database: record.database,
                count_at: Some(record.place).filter(|at| *at != NOWHERE),
                channel: record.name,
                payload: record.payload,
            })
    }
}

/// Returns the name, if a channel may have it.
pub fn check_channel(name: &[u8]) -> Result<&[u8], Error> {
    if (1..=MAX_CHANNEL_BYTES).contains(&name.len()) {
        Ok(name)
    } else {
        Err(format!("ERR a channel or a pattern must have 1 to {MAX_CHANNEL_BYTES} bytes").into())
    }
}

/// Whether a Sentinel could publish on it, as on `+switch-master` and `-sdown`.
pub fn is_sentinel_channel(name: &[u8]) -> bool {
    match name {
        [b'+' | b'-', b'a'..=b'z', rest @ ..] => rest.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'-')),
        _ => name == b"switch-master",
    }
}

/// Whether a pattern can be meant for such channels, as `[-+]sdown` and `+*` are.
pub fn is_sentinel_pattern(pattern: &[u8]) -> bool {
    match pattern {
        [b'+' | b'-', rest @ ..] | [b'[', b'+' | b'-', b'+' | b'-', b']', rest @ ..] => {
            rest.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'-' | b'*'))
        }
        _ => is_sentinel_channel(pattern),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_messages_are_read() {
        let first = Message {
            is_sharded: true,
            database: 15,
            count_at: Some(7),
            channel: b"news",
            payload: b"",
        };
        let second = Message {
            count_at: None,
            payload: b"text",
            ..first
        };
        let mut bytes = Vec::new();
        first.encode(&mut bytes);
        let boundary = bytes.len();
        second.encode(&mut bytes);
        for len in 0..=bytes.len() {
            let whole = usize::from(len >= boundary) + usize::from(len == bytes.len());
            let read: Vec<_> = Message::decode_all(&bytes[..len]).collect();
            assert_eq!(read, [first, second][..whole]);
        }
    }
}
