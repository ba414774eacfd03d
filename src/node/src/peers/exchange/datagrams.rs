//! Short calls and their replies as QUIC datagrams (RFC 9221), which spares both sides the work of a stream.
//!
//! A datagram holds one message, encoded as on a lane. It may be lost or overtaken, so the caller gives such a call a short deadline and
//! then asks again on a lane. A request that came as a datagram is answered with one. Where the peer's handshake has not offered datagrams,
//! or the message does not fit a packet, it takes its lane.

use bytes::{BufMut as _, Bytes};
use generation_proto::peer::HEADER_LEN;
use generation_quic::{ConnectionKey, Driver};

use super::pool::Pool;
use crate::peers::Payload;
use crate::peers::calls::Placed;
use crate::peers::lane::PROMPT;

/// The longest payload of a datagram. With its headers it fits the smallest packet that QUIC allows.
pub(crate) const MAX_DATAGRAM_PAYLOAD_BYTES: usize = 1_100;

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
}

impl Pool {
    /// Queues a message with this header as a datagram. `None`: it must take a lane.
    pub(super) fn queue_datagram(
        &mut self,
        key: ConnectionKey,
        header: &[u8; HEADER_LEN],
        payload: &Payload,
    ) -> Option<Placed> {
        let index = self.connections.index_of(key)?;
        let (connection, Datagrams { queued, buffer }) = (&self.connections[index], &mut self.datagrams);
        let len = HEADER_LEN + payload.len();
        if !connection.greeted || payload.len() > MAX_DATAGRAM_PAYLOAD_BYTES || queued.len() >= MAX_QUEUED {
            return None;
        }
        if buffer.capacity() < len {
            buffer.reserve(BUFFER_BYTES);
        }
        buffer.put_slice(header);
        payload.pieces().for_each(|piece| buffer.put_slice(piece));
        queued.push((key, buffer.split().freeze()));
        // Messages that linger leave with it.
        if connection.waiting(PROMPT) > 0 {
            self.connections.mark_dirty(index);
        }
        self.count_sent(index, len, false);
        Some(Placed {
            connection: key,
            lane: PROMPT,
            end: 0,
        })
    }

    /// Hands the queued datagrams to the transport. Those that it does not take go to their lanes.
    pub(super) fn write_datagrams(&mut self, driver: &mut Driver) {
        for (key, message) in self.datagrams.queued.drain(..) {
            if let Err(message) = driver.send_datagram(key, message)
                && let Some(index) = self.connections.index_of(key)
                && let Some(lane) = &mut self.connections[index].lanes[PROMPT]
            {
                lane.output.append(&message);
                let connection = &mut self.connections[index];
                connection.flooded |= connection.waiting(PROMPT) > self.config.limits.unread_bytes;
                self.connections.mark_dirty(index);
            }
        }
    }
}
