//! `Diagnostics`: slow requests, hot and large keys, waiting clients, consumer groups, trace spans and readiness.
//!
//! A reply is a sequence of records, each a `u8` kind, a `u32` length and that many bytes. A reader skips unknown kinds, and bytes after the
//! fields that it knows. So the parts of several cores can be concatenated.

mod redis;

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, BytesMut};

pub use self::redis::{Audience, ConsumerGroup, Detail};
use crate::error::ReplyError;
use crate::wire::take_bytes;
use crate::{Opcode, Status};

/// Upper bounds of the buckets of the latency histograms in `Stats`, in microseconds. One more bucket, `inf`, follows.
pub const BUCKETS_US: [u64; 18] = [
    25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000,
];

/// Bytes of a key that a record holds.
pub const KEY_BYTES: usize = 256;

/// Stands for no shard. In [`Unready`] it is the controller.
const NO_SHARD: u16 = u16::MAX;

const SLOW: u8 = 1;
const HOT: u8 = 2;
const LARGE: u8 = 3;
const SPAN: u8 = 4;
const UNREADY: u8 = 5;
const DETAIL: u8 = 6;
const AUDIENCE: u8 = 7;
const GROUP: u8 = 8;

macro_rules! codes {
    ($(#[doc = $about:literal])+ $type:ident { $($(#[doc = $doc:literal])+ $name:ident = $code:literal,)+ }) => {
        $(#[doc = $about])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum $type {
            $($(#[doc = $doc])+ $name = $code,)+
        }

        impl $type {
            /// The value of a code; `None` for one of a later minor version.
            pub const fn from_code(code: u8) -> Option<Self> {
                match code {
                    $($code => Some(Self::$name),)+
                    _ => None,
                }
            }
        }
    };
}

codes! {
/// What `Diagnostics` asks for.
Topic {
    /// Slow requests, hot and large keys, waiting clients, and consumer groups.
    Requests = 1,
    /// Takes the finished spans. It is meant for the node's own exporter; other nodes may not ask.
    Spans = 2,
    /// Why the node fails the strict check, which requires every replica to have caught up and the node to have no fault. Asking also
    /// starts the checks whose results a later request reports.
    Readiness = 3,
    /// Why clients should connect to another node. While the node starts, asking also starts those checks.
    Serving = 4,
}
}

codes! {
/// What a span covers.
Stage {
    /// A client's request, from its arrival to its reply.
    Request = 1,
    /// One attempt to execute a forwarded request.
    Execute = 2,
    /// Waiting for a log entry or a `ReadIndex` round to start.
    Queue = 3,
    /// Until the entry is durable in the leader's journal.
    Journal = 4,
    /// From then until a majority has it, or has confirmed a read.
    Quorum = 5,
    /// Applying the entry, or waiting until the replica has applied what a read must see.
    Apply = 6,
}
}

codes! {
/// How the clients of an [`Audience`] wait.
Waiting {
    /// They block on a key.
    Blocked = 1,
    /// They subscribe to a channel.
    Channel = 2,
    /// They subscribe to a pattern.
    Pattern = 3,
}
}

codes! {
/// Why a node is not ready.
Reason {
    /// It belongs to no cluster yet.
    Uninitialised = 1,
    /// It has no replicas and reaches no other node.
    Isolated = 2,
    /// A replica has stopped or diverged, or its journal has failed.
    Failed = 3,
    /// A replica is missing, or does not vote yet.
    Joining = 4,
    /// A majority of the group's voters is unreachable.
    NoMajority = 5,
    /// No recent `ReadIndex` round shows that the replica has applied everything committed.
    Behind = 6,
    /// Its disk has no room for a snapshot or a journal segment.
    DiskFull = 7,
    /// Its disk does not complete a journal write.
    DiskHung = 8,
    /// Its disk takes much longer for journal writes than those of the other nodes.
    DiskSlow = 9,
    /// It was removed from its cluster.
    Removed = 10,
    /// Its wall clock is far from the time that the other nodes confirm.
    ClockWrong = 11,
    /// One of its cores is stuck, or was a moment ago.
    CoreStuck = 12,
    /// It waits for a processor much longer than the other nodes. Only [`Topic::Serving`] has this reason and the next three.
    CpuStarved = 13,
    /// It does not know the access policy, and serves only administrators.
    NoPolicy = 14,
    /// It does not reach most of the nodes, and those could serve more shards.
    CutOff = 15,
    /// A write to its journal has failed.
    DiskFailed = 16,
}
}

/// The message with which a node that was removed refuses requests for keys.
///
/// Gateways of every release compare this text, so it never changes.
pub const NODE_REMOVED: &str = "this node was removed from the cluster: connect to one of its members";

/// The name of an operation in counters, metrics and JSON, such as `multi_get`.
pub fn operation_name(code: u8) -> String {
    Opcode::from_code(code).map_or_else(|| "unknown".to_owned(), |opcode| snake_case(&format!("{opcode:?}")))
}

/// The name of a status in counters, metrics and JSON, such as `not_found`.
pub fn outcome_name(code: u8) -> String {
    Status::from_code(code).map_or_else(|| "unknown".to_owned(), |status| snake_case(status.name()))
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

/// A key, cut to [`KEY_BYTES`].
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// Its first bytes.
    pub head: Vec<u8>,
    /// Its whole length; 0 where there is no key.
    pub len: u16,
}

impl Key {
    /// Cuts a key.
    pub fn new(key: &[u8]) -> Self {
        Self {
            head: key[..key.len().min(KEY_BYTES)].to_vec(),
            len: u16::try_from(key.len()).unwrap_or(u16::MAX),
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.len);
        put_short(out, &self.head);
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let len = rest.try_get_u16_le().ok()?;
        let head = take_short(rest)?.to_vec();
        Some(Self { head, len })
    }
}

/// Requests that waited together for too long. The first of them stands for all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlowRequest {
    /// When the wait ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The core that measured it.
    pub core: u16,
    /// The shard, if there is one.
    pub shard: Option<u16>,
    /// The operation's code.
    pub opcode: u8,
    /// The status code, if the request failed.
    pub failure: Option<u8>,
    /// How many requests shared the wait.
    pub requests: u32,
    /// Microseconds in [`Stage::Queue`], or waiting for the core.
    pub queue_us: u64,
    /// Microseconds in [`Stage::Journal`].
    pub journal_us: u64,
    /// Microseconds in [`Stage::Quorum`].
    pub quorum_us: u64,
    /// Microseconds in [`Stage::Apply`], or executing.
    pub apply_us: u64,
    /// Microseconds waiting for another node.
    pub forward_us: u64,
    /// The key.
    pub key: Key,
    /// The client's name; empty if it is connected to another core or node.
    pub client: String,
}

impl SlowRequest {
    /// The sum of the stages, in microseconds.
    pub fn total_us(&self) -> u64 {
        self.stages().into_iter().fold(0, u64::saturating_add)
    }

    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, SLOW, |out| {
            out.put_u64_le(self.time_ms);
            out.put_u16_le(self.core);
            out.put_u16_le(self.shard.unwrap_or(NO_SHARD));
            out.put_u8(self.opcode);
            out.put_u8(self.failure.unwrap_or(0));
            out.put_u32_le(self.requests);
            self.stages().into_iter().for_each(|us| out.put_u64_le(us));
            self.key.encode(out);
            put_short(out, self.client.as_bytes());
        });
    }

    const fn stages(&self) -> [u64; 5] {
        [
            self.queue_us,
            self.journal_us,
            self.quorum_us,
            self.apply_us,
            self.forward_us,
        ]
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            time_ms: rest.try_get_u64_le().ok()?,
            core: rest.try_get_u16_le().ok()?,
            shard: Some(rest.try_get_u16_le().ok()?).filter(|shard| *shard != NO_SHARD),
            opcode: rest.try_get_u8().ok()?,
            failure: Some(rest.try_get_u8().ok()?).filter(|status| *status != 0),
            requests: rest.try_get_u32_le().ok()?,
            queue_us: rest.try_get_u64_le().ok()?,
            journal_us: rest.try_get_u64_le().ok()?,
            quorum_us: rest.try_get_u64_le().ok()?,
            apply_us: rest.try_get_u64_le().ok()?,
            forward_us: rest.try_get_u64_le().ok()?,
            key: Key::decode(rest)?,
            client: String::from_utf8_lossy(take_short(rest)?).into_owned(),
        })
    }
}

/// A key that one core's clients use often. Rates are estimated from samples, and those of different cores and nodes add up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HotKey {
    /// Its shard.
    pub shard: u16,
    /// Reads in 1,000 seconds, at the recent rate.
    pub reads_per_ks: u64,
    /// Writes in 1,000 seconds, at the recent rate.
    pub writes_per_ks: u64,
    /// The key.
    pub key: Key,
}

impl HotKey {
    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, HOT, |out| {
            out.put_u16_le(self.shard);
            out.put_u64_le(self.reads_per_ks);
            out.put_u64_le(self.writes_per_ks);
            self.key.encode(out);
        });
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            shard: rest.try_get_u16_le().ok()?,
            reads_per_ks: rest.try_get_u64_le().ok()?,
            writes_per_ks: rest.try_get_u64_le().ok()?,
            key: Key::decode(rest)?,
        })
    }
}

/// One of the largest entries of a core. Every replica may report it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LargeKey {
    /// Its shard.
    pub shard: u16,
    /// The length of its value.
    pub value_bytes: u32,
    /// The key.
    pub key: Key,
}

impl LargeKey {
    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, LARGE, |out| {
            out.put_u16_le(self.shard);
            out.put_u32_le(self.value_bytes);
            self.key.encode(out);
        });
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            shard: rest.try_get_u16_le().ok()?,
            value_bytes: rest.try_get_u32_le().ok()?,
            key: Key::decode(rest)?,
        })
    }
}

/// A finished span. It never holds a key or a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// Its trace.
    pub trace_id: u128,
    /// Its id.
    pub span_id: u64,
    /// Its parent's id.
    pub parent_id: u64,
    /// Its start, in microseconds since the Unix epoch.
    pub start_us: u64,
    /// Its length.
    pub duration_us: u64,
    /// What it covers.
    pub stage: Stage,
    /// The request's operation code.
    pub opcode: u8,
    /// The reply's status code; 0 for the stages within a request.
    pub status: u8,
    /// The core that measured it.
    pub core: u16,
    /// The shard, for the stages within a request.
    pub shard: Option<u16>,
}

impl Span {
    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, SPAN, |out| {
            out.put_u128_le(self.trace_id);
            for number in [self.span_id, self.parent_id, self.start_us, self.duration_us] {
                out.put_u64_le(number);
            }
            out.put_slice(&[self.stage as u8, self.opcode, self.status]);
            out.put_u16_le(self.core);
            out.put_u16_le(self.shard.unwrap_or(NO_SHARD));
        });
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            trace_id: rest.try_get_u128_le().ok()?,
            span_id: rest.try_get_u64_le().ok()?,
            parent_id: rest.try_get_u64_le().ok()?,
            start_us: rest.try_get_u64_le().ok()?,
            duration_us: rest.try_get_u64_le().ok()?,
            stage: Stage::from_code(rest.try_get_u8().ok()?)?,
            opcode: rest.try_get_u8().ok()?,
            status: rest.try_get_u8().ok()?,
            core: rest.try_get_u16_le().ok()?,
            shard: Some(rest.try_get_u16_le().ok()?).filter(|shard| *shard != NO_SHARD),
        })
    }
}

/// One reason why a node is not ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unready {
    /// The reason.
    pub reason: Reason,
    /// The shard; `None` for the controller, or the node as a whole.
    pub shard: Option<u16>,
}

impl Unready {
    /// Appends the record.
    pub fn encode(&self, out: &mut BytesMut) {
        record(out, UNREADY, |out| {
            out.put_u8(self.reason as u8);
            out.put_u16_le(self.shard.unwrap_or(NO_SHARD));
        });
    }

    fn decode(rest: &mut &[u8]) -> Option<Self> {
        Some(Self {
            reason: Reason::from_code(rest.try_get_u8().ok()?)?,
            shard: Some(rest.try_get_u16_le().ok()?).filter(|shard| *shard != NO_SHARD),
        })
    }
}

/// The records of a reply, in the order of the cores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Of [`Topic::Requests`].
    pub slow: Vec<SlowRequest>,
    /// Of [`Topic::Requests`].
    pub hot: Vec<HotKey>,
    /// Of [`Topic::Requests`].
    pub large: Vec<LargeKey>,
    /// Of [`Topic::Spans`].
    pub spans: Vec<Span>,
    /// Of [`Topic::Readiness`] and [`Topic::Serving`]; empty if the node is ready.
    pub unready: Vec<Unready>,
    /// Of [`Topic::Requests`].
    pub audiences: Vec<Audience>,
    /// Of [`Topic::Requests`].
    pub groups: Vec<ConsumerGroup>,
    /// By the kind of the record that each follows, and that record's place in its list.
    details: BTreeMap<(u8, usize), Detail>,
}

impl Report {
    /// Reads the body of a reply.
    pub fn decode(mut body: &[u8]) -> Result<Self, ReplyError> {
        let mut report = Self::default();
        let mut previous = 0;
        while !body.is_empty() {
            previous = report
                .decode_record(&mut body, previous)
                .ok_or(ReplyError("diagnostics"))?;
        }
        Ok(report)
    }

    /// The slow requests with their details. A request that was reported without details has the default ones.
    pub fn detailed_slow(&self) -> impl Iterator<Item = (SlowRequest, Detail)> {
        self.detailed(SLOW, &self.slow)
    }

    /// The hot keys with their details.
    pub fn detailed_hot(&self) -> impl Iterator<Item = (HotKey, Detail)> {
        self.detailed(HOT, &self.hot)
    }

    /// The large keys with their details.
    pub fn detailed_large(&self) -> impl Iterator<Item = (LargeKey, Detail)> {
        self.detailed(LARGE, &self.large)
    }

    fn detailed<'a, T: Clone>(&'a self, kind: u8, records: &'a [T]) -> impl Iterator<Item = (T, Detail)> {
        let details = (0..).map(move |place| self.details.get(&(kind, place)).cloned().unwrap_or_default());
        records.iter().cloned().zip(details)
    }

    /// Reads a record that follows one of the kind `previous`. Returns its own kind.
    fn decode_record(&mut self, body: &mut &[u8], previous: u8) -> Option<u8> {
        let kind = body.try_get_u8().ok()?;
        let len = body.try_get_u32_le().ok()?;
        let rest = &mut take_bytes(body, len as usize)?;
        match kind {
            SLOW => self.slow.push(SlowRequest::decode(rest)?),
            HOT => self.hot.push(HotKey::decode(rest)?),
            LARGE => self.large.push(LargeKey::decode(rest)?),
            SPAN => self.spans.push(Span::decode(rest)?),
            UNREADY => self.unready.push(Unready::decode(rest)?),
            DETAIL => {
                let count = match previous {
                    SLOW => self.slow.len(),
                    HOT => self.hot.len(),
                    LARGE => self.large.len(),
                    _ => return Some(kind),
                };
                self.details.insert((previous, count - 1), Detail::decode(rest)?);
            }
            AUDIENCE => self.audiences.push(Audience::decode(rest)?),
            GROUP => self.groups.push(ConsumerGroup::decode(rest)?),
            _ => {}
        }
        Some(kind)
    }
}

fn record(out: &mut BytesMut, kind: u8, fields: impl FnOnce(&mut BytesMut)) {
    out.put_u8(kind);
    out.put_u32_le(0);
    let start = out.len();
    fields(out);
    let len = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

fn put_short(out: &mut BytesMut, bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(KEY_BYTES)];
    out.put_u16_le(bytes.len() as u16);
    out.put_slice(bytes);
}

fn take_short<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = rest.try_get_u16_le().ok()?;
    take_bytes(rest, len.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_survive_unknown_neighbours_and_not_truncation() {
        let key = Key::new(&[0xff; 300]);
        assert_eq!((key.head.len(), key.len), (KEY_BYTES, 300));
        let report = Report {
            slow: vec![SlowRequest {
                shard: Some(3),
                failure: Some(Status::InDoubt.code()),
                quorum_us: 7,
                key: key.clone(),
                client: "web".to_owned(),
                ..SlowRequest::default()
            }],
            hot: vec![HotKey {
                shard: 1,
                reads_per_ks: 2,
                writes_per_ks: 3,
                key: key.clone(),
            }],
            large: vec![LargeKey {
                shard: 4,
                value_bytes: 5,
                key,
            }],
            spans: vec![Span {
                trace_id: 1,
                span_id: 2,
                parent_id: 3,
                start_us: 4,
                duration_us: 5,
                stage: Stage::Quorum,
                opcode: 6,
                status: 7,
                core: 8,
                shard: None,
            }],
            unready: vec![Unready {
                reason: Reason::Behind,
                shard: Some(9),
            }],
            ..Report::default()
        };
        let mut body = BytesMut::new();
        report.slow[0].encode(&mut body);
        assert!((1..body.len()).all(|len| Report::decode(&body[..len]).is_err()));
        record(&mut body, 99, |out| out.put_slice(b"later"));
        report.hot[0].encode(&mut body);
        report.large[0].encode(&mut body);
        report.spans[0].encode(&mut body);
        report.unready[0].encode(&mut body);
        assert_eq!(Report::decode(&body), Ok(report));
    }

    #[test]
    fn names_are_snake_case() {
        assert_eq!(operation_name(Opcode::MultiGet.code()), "multi_get");
        assert_eq!(outcome_name(Status::NotANumber.code()), "not_a_number");
        assert_eq!(operation_name(0xee), "unknown");
    }
}
