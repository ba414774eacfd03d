//! Short calls and their replies as QUIC datagrams (RFC 9221), which spares both sides the work of a stream.
//!
//! A datagram holds one message, encoded as on a lane. It may be lost or overtaken, so the caller gives such a call a short deadline and
//! then asks again on a lane. A request that came as a datagram is answered with one. Where the peer's handshake has not offered datagrams,
//! or the message does not fit a packet, it takes its lane.

use bytes::{BufMut as _, Bytes};
use generation_proto::peer::HEADER_LEN;
use generation_quic::ConnectionKey;

use crate::Payload;

/// The longest payload of a datagram. With its headers it fits the smallest packet that QUIC allows.
pub const MAX_DATAGRAM_PAYLOAD_BYTES: usize = 1_100;

/// Datagrams that may wait for the end of a turn. More take their lanes, which have the bounds for a peer that floods.
const MAX_QUEUED: usize = 1_024;

/// Memory that is allocated at once for them.
const BUFFER_BYTES: usize = 8 << 10;

/// The datagrams of a turn.
#[derive(Debug, Default)]
pub(super) struct Datagrams {
    queued: Vec<(ConnectionKey, Bytes)>,
    buffer: bytes::BytesMut,
}

impl Datagrams {
    pub(super) const fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Queues a message, unless it is too long or too many wait. Returns whether it did.
    pub(super) fn push(&mut self, key: ConnectionKey, header: &[u8; HEADER_LEN], payload: &Payload) -> bool {
        if payload.len() > MAX_DATAGRAM_PAYLOAD_BYTES || self.queued.len() >= MAX_QUEUED {
            return false;
        }
        if self.buffer.capacity() < HEADER_LEN + payload.len() {
            self.buffer.reserve(BUFFER_BYTES);
        }
        self.buffer.put_slice(header);
        payload.pieces().for_each(|piece| self.buffer.put_slice(piece));
        self.queued.push((key, self.buffer.split().freeze()));
        true
    }

    /// Takes the queued messages, the oldest first.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (ConnectionKey, Bytes)> {
        self.queued.drain(..)
    }
}
