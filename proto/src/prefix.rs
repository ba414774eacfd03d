//! Deleting by prefix, one bounded step of one shard at a time.
//!
//! A client starts each shard at cursor 0 and continues with the cursor of each reply until one is the last. Cursors hold on every
//! replica, so a deletion goes on after a failover, and a step can be repeated.

use std::time::Duration;

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};

use crate::error::{ReplyError, RequestError, in_range};
use crate::limits::{MAX_KEY_LEN, MAX_PREFIX_STEP, MAX_SHARDS};
use crate::opcode::Opcode;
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

/// Chooses how many entries the next step examines.
///
/// Other requests wait behind the steps in flight, so steps are short. Where the round trip dwarfs their work, they grow with it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Stride {
    /// The least time that a step has taken.
    quickest: Option<Duration>,
}

impl Stride {
    /// Less than a millisecond of a replica's work.
    const LEAST_ENTRIES: u32 = 256;
    /// About a tenth of that time.
    const ENTRIES_PER_MS: u32 = 32;

    /// The [limit](DeletePrefix::limit) of the next step.
    pub fn limit(self) -> u32 {
        let round_trip_ms = self.quickest.unwrap_or_default().as_millis();
        let entries = u32::try_from(round_trip_ms * u128::from(Self::ENTRIES_PER_MS));
        entries.map_or(MAX_PREFIX_STEP, |entries| {
            entries.clamp(Self::LEAST_ENTRIES, MAX_PREFIX_STEP)
        })
    }

    /// Notes how long a step took.
    pub fn took(&mut self, time: Duration) {
        self.quickest = Some(self.quickest.map_or(time, |quickest| quickest.min(time)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
