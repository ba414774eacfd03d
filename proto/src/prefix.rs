//! Deleting by prefix, one bounded step of one shard at a time; and the option of a watch that is routed by its prefix.
//!
//! A client starts each shard at cursor 0 and continues with the cursor of each reply until one is the last. Cursors hold on every
//! replica, so a deletion goes on after a failover, and a step can be repeated.
//!
//! A step that deletes is a log entry. A dry run without a session is a *search*: a read, which moves the cursor to the next key that has
//! the prefix. A [`Walk`] alternates between the two, so that a stretch without such keys costs no entry.

use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};

use crate::error::{ReplyError, RequestError, in_range};
use crate::extra_option;
use crate::frame::Frame;
use crate::limits::{MAX_KEY_LEN, MAX_PREFIX_STEP, MAX_SHARDS};
use crate::opcode::Opcode;
use crate::options::request_tag;
use crate::wire::take;

/// Body of `DeletePrefix`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletePrefix<'a> {
    /// The shard, from the map.
    pub shard: u16,
    /// Counts the keys and deletes none.
    pub dry_run: bool,
    /// Most entries to examine, from 1 to [`MAX_PREFIX_STEP`].
    pub limit: u32,
    /// Where to go on; 0 to start.
    pub cursor: u64,
    /// Keys that begin with it are deleted; empty for all.
    pub prefix: &'a [u8],
}

impl<'a> DeletePrefix<'a> {
    pub(crate) const fn len(&self) -> usize {
        16 + self.prefix.len()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.cursor);
        out.put_u32_le(self.limit);
        out.put_u16_le(self.shard);
        out.put_slice(&[self.dry_run.into(), 0]);
        out.put_slice(self.prefix);
    }

    pub(crate) fn decode(mut rest: &'a [u8]) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::DeletePrefix, rest.len());
        let cursor = take::<U64>(&mut rest).ok_or(cut)?.get();
        let limit = take::<U32>(&mut rest).ok_or(cut)?.get();
        let shard = take::<U16>(&mut rest).ok_or(cut)?.get();
        let &[flags, reserved]: &[u8; 2] = take(&mut rest).ok_or(cut)?;
        in_range("the step's limit", limit as usize, 1, MAX_PREFIX_STEP as usize)?;
        in_range("the shard", shard.into(), 0, MAX_SHARDS - 1)?;
        in_range("the length of the prefix", rest.len(), 0, MAX_KEY_LEN)?;
        if flags > 1 || reserved != 0 {
            return Err(RequestError::ReservedField(Opcode::DeletePrefix));
        }
        Ok(Self {
            shard,
            dry_run: flags == 1,
            limit,
            cursor,
            prefix: rest,
        })
    }
}

/// Body of the reply to `DeletePrefix`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deleted {
    /// Keys that this step deleted, or would have in a dry run.
    pub count: u32,
    /// The cursor of the next step; `None` after the last.
    pub next: Option<u64>,
}

impl Deleted {
    /// The length of the body, in bytes.
    pub const LEN: usize = 13;

    /// Encodes the body. Sessions store these bytes.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [self.next.is_none().into(); Self::LEN];
        bytes[..8].copy_from_slice(&self.next.unwrap_or(0).to_le_bytes());
        bytes[8..12].copy_from_slice(&self.count.to_le_bytes());
        bytes
    }

    /// Appends the body.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.to_bytes());
    }

    /// Reads the body.
    pub fn decode(mut body: &[u8]) -> Result<Self, ReplyError> {
        const ERROR: ReplyError = ReplyError("deletion count");
        let next = take::<U64>(&mut body).ok_or(ERROR)?.get();
        let count = take::<U32>(&mut body).ok_or(ERROR)?.get();
        match body {
            [0] => Ok(Self {
                count,
                next: Some(next),
            }),
            [1] => Ok(Self { count, next: None }),
            _ => Err(ERROR),
        }
    }
}

/// The requests of a deletion by prefix, or of its dry run, in one shard.
#[derive(Debug, Clone, Copy)]
pub struct Walk<'a> {
    next: Option<DeletePrefix<'a>>,
    /// The keys are only counted, so every request is a search.
    is_dry_run: bool,
    stride: Stride,
}

impl<'a> Walk<'a> {
    /// After a step that has deleted so many keys, the next is sent without a search. Keys are visited in the order of their hashes, so
    /// it is all but certain to find some.
    const DENSE_KEYS: u32 = 16;

    /// Begins at the start of a shard.
    pub fn new(shard: u16, prefix: &'a [u8], is_dry_run: bool) -> Self {
        let stride = Stride::default();
        let first = DeletePrefix {
            shard,
            // A flush is one step.
            dry_run: is_dry_run || !prefix.is_empty(),
            limit: stride.limit(),
            cursor: 0,
            prefix,
        };
        Self {
            next: Some(first),
            is_dry_run,
            stride,
        }
    }

    /// The next request, or `None` at the end. If it is a dry run, it is to be sent without a session.
    pub const fn request(&self) -> Option<DeletePrefix<'a>> {
        self.next
    }

    /// Takes the reply to [`Walk::request`], and the time that it took. Returns the keys that it adds to the deletion's count.
    pub fn advance(&mut self, reply: Deleted, time: Duration) -> u32 {
        let Some(sent) = self.next else { return 0 };
        let counts = sent.dry_run == self.is_dry_run;
        if counts {
            self.stride.took(time);
        }
        let (cursor, dry_run) = if counts || reply.count == 0 {
            (reply.next, self.is_dry_run || reply.count < Self::DENSE_KEYS)
        } else {
            (Some(sent.cursor), false)
        };
        self.next = cursor.map(|cursor| DeletePrefix {
            dry_run,
            limit: self.stride.limit(),
            cursor,
            ..sent
        });
        if counts { reply.count } else { 0 }
    }
}

/// Adds the option `routed` to the encoded `Watch` that begins at `start` and ends `out`. It says that the watch names only the shard of
/// its prefix's `{tag}`. A node then treats a change of the database's placement as it does for the watch of a key.
pub fn mark_routed(out: &mut BytesMut, start: usize) {
    extra_option::add(out, start, request_tag::ROUTED, &[]);
}

/// Whether a request has the option [`routed`](mark_routed).
pub fn is_routed(frame: &Frame) -> bool {
    extra_option::find(frame, request_tag::ROUTED).is_some()
}

/// Chooses how many entries the next step examines.
///
/// Other requests wait behind the steps in flight, so steps are short. Where the round trip dwarfs their work, they grow with it.
#[derive(Debug, Clone, Copy, Default)]
struct Stride {
    /// The least time that a step has taken.
    quickest: Option<Duration>,
}

impl Stride {
    /// Less than a millisecond of a replica's work.
    const LEAST_ENTRIES: u32 = 256;
    /// About a tenth of that time.
    const ENTRIES_PER_MS: u32 = 32;

    /// The [limit](DeletePrefix::limit) of the next step.
    fn limit(self) -> u32 {
        let round_trip_ms = self.quickest.unwrap_or_default().as_millis();
        let entries = u32::try_from(round_trip_ms * u128::from(Self::ENTRIES_PER_MS));
        entries.map_or(MAX_PREFIX_STEP, |entries| {
            entries.clamp(Self::LEAST_ENTRIES, MAX_PREFIX_STEP)
        })
    }

    /// Notes how long a step took.
    fn took(&mut self, time: Duration) {
        self.quickest = Some(self.quickest.map_or(time, |quickest| quickest.min(time)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cursor of each request and whether it is a dry run, and the sum of the counts.
    fn walk(prefix: &[u8], is_dry_run: bool, replies: &[(u32, Option<u64>)]) -> (Vec<(u64, bool)>, u32) {
        let mut walk = Walk::new(0, prefix, is_dry_run);
        let mut requests = Vec::new();
        let mut sum = 0;
        for &(count, next) in replies {
            requests.extend(walk.request().map(|request| (request.cursor, request.dry_run)));
            sum += walk.advance(Deleted { count, next }, Duration::ZERO);
        }
        assert_eq!(walk.request(), None);
        (requests, sum)
    }

    #[test]
    fn a_step_deletes_only_where_keys_were_found_or_are_dense() {
        let replies = [(0, Some(10)), (90, Some(30)), (40, Some(20)), (3, Some(35)), (0, None)];
        let requests = vec![(0, true), (10, true), (10, false), (20, false), (35, true)];
        assert_eq!(walk(b"p", false, &replies), (requests, 43));
        let requests = [0, 10, 30, 20, 35].map(|cursor| (cursor, true)).to_vec();
        assert_eq!(walk(b"p", true, &replies), (requests, 133));
        assert_eq!(walk(b"p", false, &[(1, None); 2]), (vec![(0, true), (0, false)], 1));
        assert_eq!(walk(b"", false, &[(5, None)]), (vec![(0, false)], 5));
    }

    #[test]
    fn steps_grow_with_the_round_trip_and_not_with_a_queue() {
        let mut stride = Stride::default();
        assert_eq!(stride.limit(), 256);
        for (took_ms, limit) in [
            (u64::MAX, MAX_PREFIX_STEP),
            (50, 1_600),
            (900, 1_600),
            (1, 256),
            (50, 256),
        ] {
            stride.took(Duration::from_millis(took_ms));
            assert_eq!(stride.limit(), limit, "after {took_ms} ms");
        }
    }
}
