//! A forwarded request and its reply on a peer link. Numbers are little-endian.
//! ```text
//! request:  u32 milliseconds left (0: no deadline), u8 opcode, u16 length of the options, the frame's payload
//! reply:    u16 length of the options, the reply frame's payload
//! ```
//! A request about a whole shard travels alone, with [`COUNTED`] in its opcode and then u16 the sender's count of shards.
//! If a split has raised that, the reply is `Busy`: the sender would take the shard's part for all.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_peers::Payload;
use generation_proto::{Frame, Opcode};

use super::is_forwardable;

/// Bytes of a request and of a reply before the frame's payload.
pub(super) const REQUEST_HEAD_BYTES: usize = 7;
pub(super) const REPLY_HEAD_BYTES: usize = 2;

/// The bit of an opcode that says that a count of shards follows.
const COUNTED: u8 = 0x80;

pub(super) fn put_request(frame: &Frame, left: Option<Duration>, out: &mut BytesMut) {
    put_request_head(frame, left, None, out);
    out.put_slice(&frame.payload);
}

fn put_request_head(frame: &Frame, left: Option<Duration>, shards: Option<u16>, out: &mut BytesMut) {
    out.put_u32_le(left.map_or(0, |left| u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1)));
    out.put_u8(frame.opcode | shards.map_or(0, |_| COUNTED));
    if let Some(shards) = shards {
        out.put_u16_le(shards);
    }
    out.put_u16_le(frame.options_len);
}

/// A request that travels alone. A long one is not copied.
pub(super) fn request(frame: &Frame, left: Option<Duration>, shards: Option<u16>) -> Payload {
    if shards.is_none() && frame.payload.len() < Payload::LONG_BYTES {
        let mut out = BytesMut::with_capacity(REQUEST_HEAD_BYTES + frame.payload.len());
        put_request(frame, left, &mut out);
        return out.freeze().into();
    }
    let mut head = BytesMut::with_capacity(REQUEST_HEAD_BYTES);
    put_request_head(frame, left, shards, &mut head);
    let mut payload = Payload::from(head.freeze());
    payload.push(frame.payload.clone());
    payload
}

/// The milliseconds left, the frame, and the sender's count of shards.
pub(super) fn read_request(mut payload: Bytes) -> Option<(u32, Frame, Option<u16>)> {
    let left_ms = payload.try_get_u32_le().ok()?;
    let opcode = payload.try_get_u8().ok()?;
    let shards = if opcode & COUNTED == 0 {
        None
    } else {
        Some(payload.try_get_u16_le().ok()?)
    };
    let opcode = opcode & !COUNTED;
    Opcode::from_code(opcode).filter(|opcode| is_forwardable(*opcode))?;
    Some((left_ms, read_reply(opcode, payload)?, shards))
}

pub(super) fn put_reply(frame: &Frame, out: &mut BytesMut) {
    out.put_u16_le(frame.options_len);
    out.put_slice(&frame.payload);
}

pub(super) fn reply(frame: &Frame) -> Bytes {
    let mut out = BytesMut::with_capacity(REPLY_HEAD_BYTES + frame.payload.len());
    put_reply(frame, &mut out);
    out.freeze()
}

pub(super) fn read_reply(opcode: u8, mut payload: Bytes) -> Option<Frame> {
    Some(Frame {
        opcode,
        options_len: payload.try_get_u16_le().ok()?,
        request_id: 0,
        payload,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(opcode: Opcode, len: usize) -> Frame {
        Frame {
            opcode: opcode.code(),
            options_len: 2,
            request_id: 0,
            payload: vec![7; len].into(),
        }
    }

    #[test]
    fn a_deadline_under_a_millisecond_stays_a_deadline() {
        for (left, left_ms, len) in [
            (None, 0, 5),
            (Some(Duration::from_micros(10)), 1, 5),
            (Some(Duration::from_secs(2)), 2_000, Payload::LONG_BYTES),
        ] {
            let frame = frame(Opcode::Get, len);
            for shards in [None, Some(7)] {
                assert_eq!(
                    read_request(request(&frame, left, shards).into_bytes()),
                    Some((left_ms, frame.clone(), shards))
                );
            }
        }
    }

    #[test]
    fn a_peer_cannot_send_administrative_or_truncated_requests() {
        let encode = |opcode| request(&frame(opcode, 5), None, None).into_bytes();
        for opcode in [Opcode::Cluster, Opcode::Backup, Opcode::Watch, Opcode::Leaders] {
            assert_eq!(read_request(encode(opcode)), None);
        }
        let whole = encode(Opcode::Put);
        assert!((0..7).all(|len| read_request(whole.slice(..len)).is_none()));
    }
}
