//! Short writes that go to one shard in one turn share a peer call. They would share a log entry anyway, so none waits longer.
//!
//! From [`generation_engine::format::ATOMIC`] on. Numbers are little-endian.
//! ```text
//! request:  5 zero bytes (a request with opcode 0), then for each write a u32 length and its request
//! reply:    5 zero bytes, then for each write a u32 length and its reply; an empty one leaves it in doubt
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_proto::{Frame, Opcode};

use crate::peers::Answer;

const MARK: [u8; 5] = [0; 5];

/// A bundle stays among the short messages of a peer link.
const MAX_BYTES: usize = (4 << 10) - MARK.len();

/// The longest write that joins one, and what it takes there beside its payload.
const MAX_WRITE_BYTES: usize = 1 << 10;
const OVERHEAD: usize = 11;

/// Whether a request and its reply are short enough.
pub(super) fn accepts(frame: &Frame) -> bool {
    let opcode = Opcode::from_code(frame.opcode);
    frame.payload.len() <= MAX_WRITE_BYTES
        && matches!(
            opcode,
            Some(Opcode::Put | Opcode::Delete | Opcode::Incr | Opcode::Touch)
        )
}

/// How many of these requests, from the first, fit one bundle.
pub(super) fn fitting<'a>(frames: impl Iterator<Item = &'a Frame>) -> usize {
    let totals = frames.scan(0, |total, frame| {
        *total += OVERHEAD + frame.payload.len();
        Some(*total)
    });
    totals.take_while(|total| *total <= MAX_BYTES).count()
}

pub(super) fn join(parts: &[Bytes]) -> Bytes {
    let mut out = BytesMut::with_capacity(MARK.len() + parts.iter().map(|part| 4 + part.len()).sum::<usize>());
    out.put_slice(&MARK);
    for part in parts {
        out.put_u32_le(part.len() as u32);
        out.put_slice(part);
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
    replies: Vec<Bytes>,
    missing: usize,
}

impl Bundle {
    pub(super) fn new(answer: Answer, writes: usize) -> Self {
        Self {
            answer,
            replies: vec![Bytes::new(); writes],
            missing: writes,
        }
    }

    /// Takes the reply to one write. Returns whether it was the last.
    pub(super) fn add(&mut self, position: usize, reply: Bytes) -> bool {
        self.replies[position] = reply;
        self.missing -= 1;
        self.missing == 0
    }

    pub(super) fn reply(self) {
        self.answer.reply(join(&self.replies));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bundle_that_is_cut_inside_a_part_is_refused() {
        let parts = [Bytes::from_static(b"abc"), Bytes::new()];
        let whole = join(&parts);
        assert_eq!(split(&whole).unwrap(), parts);
        assert!((6..12).chain(13..16).all(|len| split(&whole.slice(..len)).is_none()));
    }
}
