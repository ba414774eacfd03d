//! The records about databases, Redis commands, collections and waiting clients.

use bytes::{Buf as _, BufMut as _, BytesMut};

use super::{AUDIENCE, DETAIL, GROUP, Key, Waiting, put_short, record, take_short};
use crate::collection::Kind;

/// More about the slow request, hot key or large key whose record it follows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Detail {
    /// The key's database.
    pub database: u8,
    /// The Redis command of a slow request, or the one that does the same, in lower case. Empty if there is none.
    pub command: String,
    /// The SHA-1 of the script that this command runs, if it runs one.
    pub script: String,
    /// The kind of a large key that is a collection.
    pub kind: Option<Kind>,
    /// That collection's length, as Redis counts it.
    pub length: u64,
    /// The bytes of a large key's value or elements, which can exceed [`super::LargeKey::value_bytes`].
    pub len_bytes: u64,
}

impl Detail {
    /// One that says only the database.
    pub fn of_database(database: u8) -> Self {
        Self {
            database,
            ..Self::default()
        }
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, DETAIL, |out| {
            out.put_slice(&[self.database, self.kind.map_or(0, |kind| kind as u8)]);
            out.put_u64_le(self.length);
            out.put_u64_le(self.len_bytes);
            put_short(out, self.command.as_bytes());
            put_short(out, self.script.as_bytes());
        });
    }

    pub(super) fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            database: rest.try_get_u8().ok()?,
            kind: Kind::from_code(rest.try_get_u8().ok()?),
            length: rest.try_get_u64_le().ok()?,
            len_bytes: rest.try_get_u64_le().ok()?,
            command: String::from_utf8_lossy(take_short(rest)?).into_owned(),
            script: String::from_utf8_lossy(take_short(rest)?).into_owned(),
        })
    }
}

/// The Redis clients of one core that wait for one key, channel or pattern. Those of different cores and nodes add up.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Audience {
    /// How they wait; `None` for a way of a later minor version.
    pub waiting: Option<Waiting>,
    /// The key's database, or those whose messages they may get, a bit for each.
    pub databases: u16,
    /// The key, the channel or the pattern.
    pub name: Key,
    /// How many they are.
    pub clients: u32,
    /// For how long the first has been blocked; 0 for subscribers.
    pub longest_ms: u64,
}

impl Audience {
    /// One that has not been blocked for any time.
    pub const fn new(waiting: Waiting, databases: u16, name: Key, clients: u32) -> Self {
        Self {
            waiting: Some(waiting),
            databases,
            name,
            clients,
            longest_ms: 0,
        }
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, AUDIENCE, |out| {
            out.put_u8(self.waiting.map_or(0, |waiting| waiting as u8));
            out.put_u16_le(self.databases);
            out.put_u32_le(self.clients);
            out.put_u64_le(self.longest_ms);
            self.name.encode(out);
        });
    }

    pub(super) fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            waiting: Waiting::from_code(rest.try_get_u8().ok()?),
            databases: rest.try_get_u16_le().ok()?,
            clients: rest.try_get_u32_le().ok()?,
            longest_ms: rest.try_get_u64_le().ok()?,
            name: Key::decode(rest)?,
        })
    }
}

/// A consumer group of one of the largest streams. Every replica may report it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerGroup {
    /// The stream's database.
    pub database: u8,
    /// The stream.
    pub key: Key,
    /// The group.
    pub name: Key,
    /// Its consumers.
    pub consumers: u64,
    /// The entries that were delivered and are not acknowledged.
    pub pending: u64,
    /// The entries that were not delivered.
    pub lag: u64,
}

impl ConsumerGroup {
    /// A group with so many consumers, pending entries and undelivered entries.
    pub const fn new(database: u8, key: Key, name: Key, [consumers, pending, lag]: [u64; 3]) -> Self {
        Self {
            database,
            key,
            name,
            consumers,
            pending,
            lag,
        }
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, GROUP, |out| {
            out.put_u8(self.database);
            for count in [self.consumers, self.pending, self.lag] {
                out.put_u64_le(count);
            }
            self.key.encode(out);
            self.name.encode(out);
        });
    }

    pub(super) fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            database: rest.try_get_u8().ok()?,
            consumers: rest.try_get_u64_le().ok()?,
            pending: rest.try_get_u64_le().ok()?,
            lag: rest.try_get_u64_le().ok()?,
            key: Key::decode(rest)?,
            name: Key::decode(rest)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LargeKey, Report};
    use super::*;

    #[test]
    fn a_detail_belongs_to_the_record_before_it() {
        let key = Key::new(b"queue");
        let mut body = BytesMut::new();
        let large = LargeKey {
            shard: 1,
            value_bytes: 2,
            key: key.clone(),
        };
        let detail = Detail {
            command: "rpush".to_owned(),
            kind: Some(Kind::List),
            length: 3,
            ..Detail::of_database(4)
        };
        let audience = Audience::new(Waiting::Blocked, 2, key.clone(), 5);
        let group = ConsumerGroup::new(1, key, Key::new(b"workers"), [6, 7, 8]);
        detail.encode(&mut body);
        large.encode(&mut body);
        large.encode(&mut body);
        detail.encode(&mut body);
        audience.encode(&mut body);
        group.encode(&mut body);
        let report = Report::decode(&body).unwrap();
        assert!(
            report
                .detailed_large()
                .eq([(large.clone(), Detail::default()), (large, detail)])
        );
        assert_eq!((report.audiences, report.groups), (vec![audience], vec![group]));
    }
}
