//! Short writes that go to one shard in one turn share a peer call. They would share a log entry anyway, so none waits longer.
//!
//! Numbers are little-endian.
//! ```text
//! request:  5 zero bytes (a request with opcode 0), then for each write a u32 length and its request
//! reply:    5 zero bytes, then for each write a u32 length and its reply; an empty one leaves it in doubt
//! ```

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_peers::Answer;
use generation_proto::{Frame, Opcode};

use super::wire::{self, REPLY_HEAD_BYTES, REQUEST_HEAD_BYTES};

const MARK: [u8; 5] = [0; 5];

/// What a write takes in a bundle beside its payload.
const OVERHEAD: usize = 4 + REQUEST_HEAD_BYTES;

/// The longest bundle. It is at most half a fragment of the peer link, so it is not reassembled twice.
const MAX_BYTES: usize = 64 << 10;

/// The longest payload of a write in a bundle.
const MAX_WRITE_BYTES: usize = 4 << 10;

/// Whether a request and its reply are short enough.
pub(super) fn accepts(frame: &Frame) -> bool {
    let opcode = Opcode::from_code(frame.opcode);
    frame.payload.len() <= MAX_WRITE_BYTES
        && matches!(
            opcode,
            Some(Opcode::Put | Opcode::Delete | Opcode::Incr | Opcode::Touch | Opcode::Register)
        )
}

/// Whether a request fits behind others whose [`len`] sums to `bytes`.
pub(super) fn has_room(bytes: usize, frame: &Frame) -> bool {
    MARK.len() + bytes + len(frame) <= MAX_BYTES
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
        if len > rest.len() || parts.len() > MAX_BYTES / OVERHEAD {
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
    fn no_node_is_sent_more_than_release_0_8_0_accepts() {
        assert!(accepts(&put(4_096)) && !accepts(&put(4_097)));
        assert!(has_room(65_440, &put(80)) && !has_room(65_440, &put(81)));
    }
}
