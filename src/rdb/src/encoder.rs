//! Writes one value from its items, in the plain encodings, which every version reads. Fields that expire have one
//! encoding for Redis and one for Valkey.
//!
//! A value's type and count precede its items and depend on them. So the items yield a *body*, which the caller keeps where it likes, and
//! the [`Head`] comes at the end.

use generation_proto::collection::stream::Record;
use generation_proto::collection::{Item, Kind};

use crate::format::{
    OLDEST_WRITTEN, Progress, REDIS_FIELD_EXPIRY, SCORE_INFINITE, SCORE_MINUS_INFINITE, VALKEY, code, put_length,
    put_string,
};
use crate::stream::StreamWriter;

/// The type and the version of each revision of a stream.
const STREAMS: [(u8, u16); 3] = [(code::STREAM_1, 9), (code::STREAM_2, 10), (code::STREAM_3, 11)];

/// What precedes the body of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    pub(crate) code: u8,
    /// The items or nodes of a collection, or the bytes of a string.
    count: u64,
    /// The oldest version that holds the value.
    pub version: u16,
    /// Whether only Redis 8.8, Valkey 9.1 and later ones are known to read it. Earlier servers lay out a stream's field or value of 16,378 or
    /// 2,097,146 bytes differently, under the same version.
    pub needs_recent_server: bool,
    /// Whether it lacks the expiry times of some fields, because the newest version that was allowed has none.
    pub lacks_expiries: bool,
}

impl Head {
    /// The head of a string, whose body is its bytes.
    pub const fn of_string(bytes: &[u8]) -> Self {
        Self {
            code: code::STRING,
            count: bytes.len() as u64,
            version: OLDEST_WRITTEN,
            needs_recent_server: false,
            lacks_expiries: false,
        }
    }

    pub(crate) fn put_count(self, out: &mut Vec<u8>) {
        if self.code == code::HASH_EXPIRING {
            // The time from which the fields' expiries count. None may be earlier.
            out.extend(0_u64.to_le_bytes());
        }
        put_length(out, self.count);
    }
}

/// Encodes a collection. See the module.
#[derive(Debug)]
pub struct Encoder {
    kind: Kind,
    newest: u16,
    /// The type and the version of a hash.
    hash: (u8, u16),
    lacks_expiries: bool,
    count: u64,
    stream: StreamWriter,
}

impl Encoder {
    /// An encoder of one collection, in a version up to `newest`. Only a hash that `may_expire` keeps the expiries of
    /// its fields.
    pub fn new(kind: Kind, newest: u16, may_expire: bool) -> Self {
        Self {
            kind,
            newest,
            hash: match newest {
                VALKEY.. if may_expire => (code::HASH_EXPIRING_VALKEY, VALKEY),
                REDIS_FIELD_EXPIRY.. if may_expire => (code::HASH_EXPIRING, REDIS_FIELD_EXPIRY),
                _ => (code::HASH, OLDEST_WRITTEN),
            },
            lacks_expiries: false,
            count: 0,
            stream: StreamWriter::default(),
        }
    }

    /// Appends to the body what an item adds. `None` if the item is not one of this kind.
    #[must_use]
    pub fn push(&mut self, (name, value, expiry): Item<'_>, body: &mut Vec<u8>) -> Option<()> {
        match self.kind {
            Kind::List => put_string(body, value),
            Kind::Set => put_string(body, name),
            Kind::Hash => {
                if self.hash.0 == code::HASH_EXPIRING {
                    put_length(body, expiry.map_or(0, |at_ms| at_ms.saturating_add(1)));
                }
                put_string(body, name);
                put_string(body, value);
                if self.hash.0 == code::HASH_EXPIRING_VALKEY {
                    body.extend(expiry.unwrap_or(u64::MAX).to_le_bytes());
                }
                self.lacks_expiries |= self.hash.0 == code::HASH && expiry.is_some();
            }
            Kind::SortedSet => {
                let score = Some(f64::from_le_bytes(value.try_into().ok()?)).filter(|score| !score.is_nan())?;
                put_string(body, name);
                put_score(body, score);
            }
            Kind::Stream => self.stream.push(&Record::decode(name, value)?, body),
            _ => return None,
        }
        self.count += 1;
        Some(())
    }

    /// Appends the end of the body. A stream that needs a version above the newest loses the counters and times which
    /// that lacks, down to version 9.
    pub fn finish(self, body: &mut Vec<u8>) -> Head {
        self.finish_in_steps(body, &mut |_| {})
    }

    /// As [`Encoder::finish`], with a report for each consumer and each pending entry of a stream.
    pub fn finish_in_steps(self, body: &mut Vec<u8>, progress: Progress<'_>) -> Head {
        let mut count = self.count;
        let needs_recent_server = self.stream.is_disputed;
        let (code, version) = match self.kind {
            Kind::List => (code::LIST, OLDEST_WRITTEN),
            Kind::Set => (code::SET, OLDEST_WRITTEN),
            Kind::Hash => self.hash,
            Kind::SortedSet => (code::ZSET_TEXT, OLDEST_WRITTEN),
            _ => {
                let allowed = STREAMS.iter().filter(|(_, version)| *version <= self.newest).count();
                let revision = self.stream.revision().min(allowed.max(1) as u8);
                count = self.stream.finish(revision, body, progress);
                STREAMS[usize::from(revision) - 1]
            }
        };
        Head {
            code,
            count,
            version,
            needs_recent_server,
            lacks_expiries: self.lacks_expiries,
        }
    }
}

fn put_score(out: &mut Vec<u8>, score: f64) {
    if score.is_infinite() {
        return out.push(if score > 0.0 {
            SCORE_INFINITE
        } else {
            SCORE_MINUS_INFINITE
        });
    }
    // The shortest digits that are read as the same number.
    let text = format!("{score:e}");
    out.push(text.len() as u8);
    out.extend_from_slice(text.as_bytes());
}
