//! Short writes that go to one shard in one turn share a peer call. They would share a log entry anyway, so none waits longer.
//!
//! Needs [`Feature::Bundles`]. Numbers are little-endian.
//! ```text
//! request:  5 zero bytes (a request with opcode 0), then for each write a u32 length and its request
//! reply:    5 zero bytes, then for each write a u32 length and its reply; an empty one leaves it in doubt
//! ```

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_engine::format::{self, Feature};
use generation_peers::Answer;
use generation_proto::{Frame, Opcode};

use super::wire::{self, REPLY_HEAD_BYTES, REQUEST_HEAD_BYTES};

const MARK: [u8; 5] = [0; 5];

/// What a write takes in a bundle beside its payload.
const OVERHEAD: usize = 4 + REQUEST_HEAD_BYTES;

/// What the nodes of a cluster accept.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    bundle_bytes: usize,
    write_bytes: usize,
}

impl Limits {
    /// This node's. A bundle is at most half a fragment of the peer link, so it is not reassembled twice.
    pub(super) const NEWEST: Self = Self {
        bundle_bytes: 64 << 10,
        write_bytes: 4 << 10,
    };

    /// `None`: this format has no bundles.
    pub(super) const fn of(format: u8) -> Option<Self> {
        if format::supports(format, Feature::LongBundles) {
            Some(Self::NEWEST)
        } else if format::supports(format, Feature::Bundles) {
            Some(Self {
                bundle_bytes: 4 << 10,
                write_bytes: 1 << 10,
            })
        } else {
            None
        }
    }

    /// Whether a request and its reply are short enough.
    pub(super) fn accepts(self, frame: &Frame) -> bool {
        let opcode = Opcode::from_code(frame.opcode);
        frame.payload.len() <= self.write_bytes
            && matches!(
                opcode,
                Some(Opcode::Put | Opcode::Delete | Opcode::Incr | Opcode::Touch)
            )
    }

    /// Whether a request fits behind others whose [`len`] sums to `bytes`.
    pub(super) fn has_room(self, bytes: usize, frame: &Frame) -> bool {
        MARK.len() + bytes + len(frame) <= self.bundle_bytes
    }
}

/// The bytes that a request takes in a bundle.
pub(super) fn len(frame: &Frame) -> usize {
    OVERHEAD + frame.payload.len()
}

/// A bundle of requests, each with its time left. Their [`len`] sums to `bytes`.
pub(super) fn join<'a>(requests: impl Iterator<Item = (&'a Frame, Option<Duration>)>, bytes: usize) -> Bytes {
    let mut out = BytesMut::with_capacity(MARK.len() + bytes);
    out.put_slice(&MARK);
    for (frame, left) in requests {
        out.put_u32_le((REQUEST_HEAD_BYTES + frame.payload.len()) as u32);
        wire::put_request(frame, left, &mut out);
    }
    out.freeze()
}

/// The parts of a message, if it is a well-formed bundle.
pub(super) fn split(message: &Bytes) -> Option<Vec<Bytes>> {
    let mut rest = message.starts_with(&MARK).then(|| message.slice(MARK.len()..))?;
    let mut parts = Vec::new();
    while !rest.is_empty() {
        let len = rest.try_get_u32_le().ok()? as usize;
        if len > rest.len() || parts.len() > Limits::NEWEST.bundle_bytes / OVERHEAD {
            return None;
        }
        parts.push(rest.split_to(len));
    }
    Some(parts)
}

/// Another node's bundle that is being executed.
#[derive(Debug)]
pub(super) struct Bundle {
    answer: Answer,
    replies: Vec<Option<Frame>>,
    missing: usize,
}

impl Bundle {
    pub(super) fn new(answer: Answer, writes: usize) -> Self {
        Self {
            answer,
            replies: vec![None; writes],
            missing: writes,
        }
    }

    /// Takes the reply to one write; none leaves it in doubt. Returns whether it was the last.
    pub(super) fn add(&mut self, position: usize, reply: Option<Frame>) -> bool {
        self.replies[position] = reply;
        self.missing -= 1;
        self.missing == 0
    }

    pub(super) fn reply(self) {
        let len = |reply: &Option<Frame>| reply.as_ref().map_or(0, |frame| REPLY_HEAD_BYTES + frame.payload.len());
        let bytes: usize = self.replies.iter().map(|reply| 4 + len(reply)).sum();
        let mut out = BytesMut::with_capacity(MARK.len() + bytes);
        out.put_slice(&MARK);
        for reply in &self.replies {
            out.put_u32_le(len(reply) as u32);
            if let Some(frame) = reply {
                wire::put_reply(frame, &mut out);
            }
        }
        self.answer.reply(out.freeze());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(len: usize) -> Frame {
        Frame {
            opcode: Opcode::Put.code(),
            options_len: 0,
            request_id: 0,
            payload: vec![7; len].into(),
        }
    }

    #[test]
    fn a_bundle_that_is_cut_inside_a_part_is_refused() {
        let frames = [put(3), put(0)];
        let whole = join(frames.iter().map(|frame| (frame, None)), 25);
        let parts = split(&whole).unwrap().into_iter();
        assert!(parts.map(|part| wire::read_request(part).unwrap().1).eq(frames));
        assert!((6..19).chain(20..30).all(|len| split(&whole.slice(..len)).is_none()));
    }

    #[test]
    fn nodes_of_format_5_are_sent_no_more_than_they_accept() {
        let (old, new) = (Limits::of(format::ATOMIC).unwrap(), Limits::of(format::JOBS).unwrap());
        assert!(Limits::of(format::SERVICE).is_none());
        assert!(old.accepts(&put(1_024)) && !old.accepts(&put(1_025)) && new.accepts(&put(1_025)));
        assert!(old.has_room(4_000, &put(80)) && !old.has_room(4_000, &put(81)) && new.has_room(4_000, &put(81)));
    }
}
