//! Writes one value from its items, in the plain encodings, which every version reads.
//!
//! A value's type and count precede its items and depend on them. So the items yield a *body*, which the caller keeps where it likes, and
//! the [`Head`] comes at the end.

use generation_proto::collection::Kind;
use generation_proto::collection::stream::Record;

use crate::format::{OLDEST_WRITTEN, Progress, SCORE_INFINITE, SCORE_MINUS_INFINITE, code, put_length, put_string};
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
}

impl Head {
    /// The head of a string, whose body is its bytes.
    pub const fn of_string(bytes: &[u8]) -> Self {
        Self {
            code: code::STRING,
            count: bytes.len() as u64,
            version: OLDEST_WRITTEN,
            needs_recent_server: false,
        }
    }

    pub(crate) fn put_count(self, out: &mut Vec<u8>) {
        put_length(out, self.count);
    }
}

/// Encodes a collection. See the module.
#[derive(Debug)]
pub struct Encoder {
    kind: Kind,
    count: u64,
    stream: StreamWriter,
}

impl Encoder {
    /// An encoder of one collection.
    pub fn new(kind: Kind) -> Self {
        Self {
            kind,
            count: 0,
            stream: StreamWriter::default(),
        }
    }

    /// Appends to the body what an item adds. `None` if the item is not one of this kind.
    #[must_use]
    pub fn push(&mut self, name: &[u8], value: &[u8], body: &mut Vec<u8>) -> Option<()> {
        match self.kind {
            Kind::List => put_string(body, value),
            Kind::Set => put_string(body, name),
            Kind::Hash => {
                put_string(body, name);
                put_string(body, value);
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

    /// Appends the end of the body. A stream that needs a version above `newest` loses the counters and times which that lacks, down to
    /// version 9.
    pub fn finish(self, newest: u16, body: &mut Vec<u8>) -> Head {
        self.finish_in_steps(newest, body, &mut |_| {})
    }

    /// As [`Encoder::finish`], with a report for each consumer and each pending entry of a stream.
    pub fn finish_in_steps(self, newest: u16, body: &mut Vec<u8>, progress: Progress<'_>) -> Head {
        let (count, version, needs_recent_server) = (self.count, OLDEST_WRITTEN, self.stream.is_disputed);
        let code = match self.kind {
            Kind::List => code::LIST,
            Kind::Set => code::SET,
            Kind::Hash => code::HASH,
            Kind::SortedSet => code::ZSET_TEXT,
            _ => {
                let allowed = STREAMS.iter().filter(|(_, version)| *version <= newest).count();
                let revision = self.stream.revision().min(allowed.max(1) as u8);
                let (code, version) = STREAMS[usize::from(revision) - 1];
                let count = self.stream.finish(revision, body, progress);
                return Head {
                    code,
                    count,
                    version,
                    needs_recent_server,
                };
            }
        };
        Head {
            code,
            count,
            version,
            needs_recent_server,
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
