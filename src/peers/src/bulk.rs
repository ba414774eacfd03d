//! The second lane of a connection: long messages of all shards, interleaved and sent at the pace of the link.
//!
//! Messages wait in a [`Backlog`] and enter the lane only while less than a window of it is undelivered. Shards take turns, one
//! fragment each, so a long message of one shard delays those of the others by about a window and not by its whole length. The messages
//! of one shard stay in order. A request that nobody waits for any more is dropped from the backlog, also in the middle.
//!
//! The receiver reports how far it has read ([`control::RECEIVED`]).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use generation_proto::peer::{
    Class, HEADER_LEN, MAX_FRAGMENT_LEN, MAX_PAYLOAD_LEN, Message, PeerDecoder, RECEIPT_INTERVAL, control,
};

use super::Payload;
use super::lane::Output;

/// Bounds of the window. Between them it is twice the congestion window, which follows the bandwidth-delay product.
const MIN_WINDOW_BYTES: u64 = 256 << 10;
const MAX_WINDOW_BYTES: u64 = generation_quic::WIDE_STREAM_WINDOW_BYTES as u64;

/// Most bytes of partly received messages on one connection. A sender closes the connection before it has queued as much.
const MAX_PARTIAL_BYTES: usize = 3 * MAX_PAYLOAD_LEN;

/// Memory that is reserved with the first fragment of a message. A full log entry fits, and is not copied again as it grows.
const RESERVED_BYTES: usize = 1 << 20;

const _: () = assert!(
    RECEIPT_INTERVAL < MIN_WINDOW_BYTES,
    "a full window must cause a report, or the lane stops"
);

/// The window for a connection with this congestion window.
pub(super) fn window(congestion_window_bytes: u64) -> u64 {
    (2 * congestion_window_bytes).clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES)
}

#[derive(Debug)]
struct Queued {
    header: [u8; HEADER_LEN],
    /// The call that it is the request of.
    call: Option<u64>,
    payload: Payload,
    /// Bytes of the payload that have entered the lane.
    sent: usize,
}

impl Queued {
    fn len(&self) -> usize {
        HEADER_LEN + self.payload.len()
    }
}

/// Long messages that have not wholly entered the lane.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// Shards in the order of their turns. No queue is empty.
    turns: VecDeque<(u16, VecDeque<Queued>)>,
    /// Bytes of all queued messages. One that is partly sent counts whole, as its payload is still held.
    bytes: usize,
    /// By shard: the lane's offset at the end of its last piece.
    ends: BTreeMap<u16, u64>,
    /// Bytes of the lane that the peer has reported as read.
    received: u64,
}

impl Backlog {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The peer has read the lane up to `offset`.
    pub(super) fn acknowledge(&mut self, offset: u64) {
        self.received = self.received.max(offset);
    }

    /// How far the lane is delivered, while something of `shard` is not. It grows whenever that comes closer to its delivery.
    pub(super) fn progress(&self, shard: u16) -> Option<u64> {
        // Less than an interval may never be reported.
        let is_in_lane = self
            .ends
            .get(&shard)
            .is_some_and(|end| end.saturating_sub(self.received) >= RECEIPT_INTERVAL);
        (is_in_lane || self.turns.iter().any(|(of, _)| *of == shard)).then_some(self.received)
    }

    pub(super) fn push(&mut self, class: Class, kind: u8, shard: u16, id: u64, payload: Payload) {
        let message = Queued {
            header: Message::header(class, kind, shard, id, payload.len()),
            call: (class == Class::Request).then_some(id),
            payload,
            sent: 0,
        };
        self.bytes += message.len();
        match self.turns.iter_mut().find(|(of, _)| *of == shard) {
            Some((_, queue)) => queue.push_back(message),
            None => self.turns.push_back((shard, VecDeque::from([message]))),
        }
    }

    /// Drops the requests of calls for which `is_waiting` does not hold.
    pub(super) fn drop_abandoned(&mut self, output: &mut Output, mut is_waiting: impl FnMut(u64) -> bool) {
        self.turns.retain_mut(|(shard, queue)| {
            queue.retain(|message| {
                if message.call.is_none_or(&mut is_waiting) {
                    return true;
                }
                self.bytes -= message.len();
                if message.sent > 0 {
                    output.append(&fragment_header(*shard, 0));
                }
                false
            });
            !queue.is_empty()
        });
    }

    /// Moves the next piece into the lane, if there is one and `window` has room. `completed` is told of a call whose request is in
    /// the lane whole, and at which offset it ends.
    pub(super) fn advance(&mut self, output: &mut Output, window: u64, completed: impl FnOnce(u64, u64)) -> bool {
        if output.appended().saturating_sub(self.received) >= window {
            return false;
        }
        let Some((shard, mut queue)) = self.turns.pop_front() else {
            return false;
        };
        let message = queue.front_mut().expect("invariant: no queue is empty");
        let end = if message.len() <= MAX_FRAGMENT_LEN {
            message.sent = message.payload.len();
            output.push(&message.header, message.payload.slice(0..message.sent))
        } else {
            let header: &[u8] = if message.sent == 0 { &message.header } else { &[] };
            let from = message.sent;
            message.sent = message.payload.len().min(from + MAX_FRAGMENT_LEN - header.len());
            output.append(&fragment_header(shard, header.len() + message.sent - from));
            output.push(header, message.payload.slice(from..message.sent))
        };
        self.ends.insert(shard, end);
        if message.sent == message.payload.len() {
            self.bytes -= message.len();
            if let Some(call) = message.call {
                completed(call, end);
            }
            queue.pop_front();
        }
        if !queue.is_empty() {
            self.turns.push_back((shard, queue));
        }
        true
    }
}

fn fragment_header(shard: u16, len: usize) -> [u8; HEADER_LEN] {
    Message::header(Class::Control, control::FRAGMENT, shard, 0, len)
}

/// The receiving end of the lane.
#[derive(Debug, Default)]
pub(super) struct Reassembly {
    /// By shard: the message of which fragments have arrived.
    partial: BTreeMap<u16, PeerDecoder>,
    partial_bytes: usize,
    /// Bytes read from the lane, and how many of them were reported.
    read: u64,
    reported: u64,
}

impl Reassembly {
    /// Counts bytes read from the lane. Gives the offset to report, if a report is due.
    pub(super) fn count(&mut self, bytes: u64) -> Option<u64> {
        self.read += bytes;
        (self.read - self.reported >= RECEIPT_INTERVAL).then(|| {
            self.reported = self.read;
            self.read
        })
    }

    /// Takes a fragment, and gives the message that it completes. The error says how the peer broke the protocol.
    pub(super) fn add(&mut self, shard: u16, fragment: Bytes, message_bytes: usize) -> Result<Option<Message>, String> {
        let decoder = self.partial.remove(&shard);
        let mut decoder = decoder.unwrap_or_else(|| PeerDecoder::new(message_bytes).trusting_up_to(RESERVED_BYTES));
        self.partial_bytes -= decoder.buffered_len();
        if fragment.is_empty() {
            return Ok(None);
        }
        decoder.feed(fragment);
        match decoder.next_message().map_err(|error| error.to_string())? {
            Some(message) if message.class == Class::Control || decoder.buffered_len() > 0 => {
                Err("fragments must hold exactly one message, and no control message".to_owned())
            }
            Some(message) => Ok(Some(message)),
            None if self.partial_bytes + decoder.buffered_len() > MAX_PARTIAL_BYTES => {
                Err("too many bytes of incomplete messages".to_owned())
            }
            None => {
                self.partial_bytes += decoder.buffered_len();
                self.partial.insert(shard, decoder);
                Ok(None)
            }
        }
    }
}
