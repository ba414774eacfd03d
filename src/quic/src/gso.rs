//! Combines the small datagrams of several connections into batches for generic segmentation offload (GSO).
//!
//! Most of the cost of sending a datagram is the kernel's network stack, which runs once per send. With GSO, one send carries a batch of
//! datagrams. A batch per connection does not help a client process that has many connections to this core, each with one small reply. But
//! the datagrams of a batch need not belong to one connection. They only need the same destination and the same size, which replies to the
//! same kind of request mostly have. Small datagrams are therefore deferred until every connection has been polled in this turn, and are
//! then sent together. A full batch is sent at once, and handshake packets are never deferred.
//!
//! The datagrams of one connection keep their order as long as they have the same size. If their sizes differ, they may be reordered by a
//! few places, as on any network.
//!
//! A whole batch arrives at one socket of the receiver. If the receiver's cores share a port and steer by connection id, datagrams for
//! different cores must not share a batch. Datagrams are therefore combined only if their destination connection ids have the same first
//! byte.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};

use crate::config::MAX_GSO_BATCH_BYTES;

/// Where and how a buffer of datagrams goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transmit {
    /// Destination of every datagram.
    pub remote: SocketAddr,
    /// The local address to send from, if known.
    pub local_ip: Option<IpAddr>,
    /// The two ECN bits of the IP header.
    pub ecn: u8,
    /// `Some(n)`: the buffer is a batch of datagrams of `n` bytes, the last may be shorter. `None`: one datagram.
    pub segment_size: Option<usize>,
}

/// Datagrams up to this size are deferred. Of larger ones a batch holds so few that copying them costs more than it saves.
const SMALL_BYTES: usize = 12 << 10;

const _: () = assert!(
    MAX_GSO_BATCH_BYTES / SMALL_BYTES >= 5,
    "what is deferred shares a send with several others"
);

/// Sizes and destinations waiting at a time; then the oldest batch leaves.
const OPEN: usize = 32;

/// The bit of a datagram's first byte that tells a long header, of a handshake (RFC 9000, section 17.2).
const LONG_HEADER: u8 = 0x80;

#[derive(Debug)]
struct GsoBatch {
    transmit: Transmit,
    /// Length of each datagram.
    size: usize,
    /// First byte of their destination connection ids.
    core: u8,
    datagrams: usize,
    bytes: Vec<u8>,
}

/// The GSO batches that are being filled.
#[derive(Debug, Default)]
pub(crate) struct GsoBatches {
    open: VecDeque<GsoBatch>,
    /// Memory of batches that have left.
    spare: Vec<Vec<u8>>,
}

impl GsoBatches {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Defers a datagram if it can join a batch, emptying `buffer`. What must leave at once, because a batch is complete or too
    /// many are open, is returned with its bytes in `buffer`.
    pub(crate) fn add(&mut self, transmit: Transmit, buffer: &mut Vec<u8>, max_gso_batch: usize) -> Option<Transmit> {
        let size = buffer.len();
        let small = transmit.segment_size.is_none() && (2..=SMALL_BYTES).contains(&size);
        if !small || buffer[0] & LONG_HEADER != 0 || max_gso_batch < 2 {
            return Some(transmit);
        }
        let core = buffer[1];
        let fits = |batch: &GsoBatch| batch.size == size && batch.core == core && batch.transmit == transmit;
        // The newest is looked at first: connections of one kind come in runs.
        if let Some(place) = self.open.iter().rposition(fits) {
            let batch = &mut self.open[place];
            batch.bytes.extend_from_slice(buffer);
            batch.datagrams += 1;
            buffer.clear();
            let complete = batch.datagrams == max_gso_batch || batch.bytes.len() + size > MAX_GSO_BATCH_BYTES;
            return complete.then(|| self.leave(place, buffer)).flatten();
        }
        let mut bytes = self.spare.pop().unwrap_or_default();
        std::mem::swap(&mut bytes, buffer);
        buffer.clear();
        self.open.push_back(GsoBatch {
            transmit,
            size,
            core,
            datagrams: 1,
            bytes,
        });
        (self.open.len() > OPEN).then(|| self.leave(0, buffer)).flatten()
    }

    /// The oldest batch, whether or not it is complete, with its bytes in `buffer`.
    pub(crate) fn next(&mut self, buffer: &mut Vec<u8>) -> Option<Transmit> {
        self.leave(0, buffer)
    }

    fn leave(&mut self, place: usize, buffer: &mut Vec<u8>) -> Option<Transmit> {
        let GsoBatch {
            transmit,
            size,
            datagrams,
            mut bytes,
            ..
        } = self.open.remove(place)?;
        std::mem::swap(buffer, &mut bytes);
        bytes.clear();
        self.spare.push(bytes);
        Some(Transmit {
            segment_size: (datagrams > 1).then_some(size),
            ..transmit
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn to(port: u16) -> Transmit {
        Transmit {
            remote: ([127, 0, 0, 1], port).into(),
            local_ip: None,
            ecn: 0,
            segment_size: None,
        }
    }

    fn datagram(first: u8, core: u8, size: usize, tag: u8) -> Vec<u8> {
        let mut bytes = vec![tag; size];
        bytes[0] = first;
        bytes[1] = core;
        bytes
    }

    #[test]
    fn equal_datagrams_to_one_address_share_a_batch() {
        let mut batches = GsoBatches::default();
        for tag in 0..5 {
            assert_eq!(batches.add(to(1), &mut datagram(0x40, 0, 100, tag), 64), None);
        }
        let mut buffer = datagram(0x40, 0, 100, 9);
        assert_eq!(batches.add(to(2), &mut buffer, 64), None, "another address");
        buffer = datagram(0x40, 1, 100, 9);
        assert_eq!(
            batches.add(to(1), &mut buffer, 64),
            None,
            "another core of the receiver"
        );
        let first = batches.next(&mut buffer).unwrap();
        assert_eq!(
            (first.segment_size, buffer.len(), first.remote.port()),
            (Some(100), 500, 1)
        );
        assert!(buffer.chunks(100).map(|datagram| datagram[2]).eq(0..5), "in order");
        for port in [2, 1] {
            let next = batches.next(&mut buffer).unwrap();
            assert_eq!((next.segment_size, buffer.len(), next.remote.port()), (None, 100, port));
        }
        assert_eq!(batches.next(&mut buffer), None);
        assert!(batches.is_empty());
    }

    #[test]
    fn handshakes_batches_and_large_datagrams_leave_at_once() {
        let mut batches = GsoBatches::default();
        let mut buffer = datagram(0xC0, 0, 1200, 0);
        assert_eq!(batches.add(to(1), &mut buffer, 64), Some(to(1)));
        let mut buffer = datagram(0x40, 0, SMALL_BYTES + 1, 0);
        assert_eq!(batches.add(to(1), &mut buffer, 64), Some(to(1)));
        let batch = Transmit {
            segment_size: Some(50),
            ..to(1)
        };
        let mut buffer = datagram(0x40, 0, 100, 0);
        assert_eq!(batches.add(batch, &mut buffer, 64), Some(batch));
        assert_eq!(batches.add(to(1), &mut buffer, 1), Some(to(1)), "batches are off");
        assert_eq!(buffer.len(), 100);
        assert!(batches.is_empty());
    }

    proptest! {
        /// Every datagram leaves once, to where it should, in batches that the kernel takes.
        #[test]
        fn nothing_is_lost_or_misdirected(
            sizes in prop::collection::vec((1_u16..4, 0_u8..3, 20_usize..24), 0..400),
            max_gso_batch in 2_usize..70,
        ) {
            let mut batches = GsoBatches::default();
            let mut left = Vec::new();
            let mut take = |transmit: Transmit, bytes: &[u8]| {
                let size = transmit.segment_size.unwrap_or(bytes.len());
                assert!(bytes.len() <= MAX_GSO_BATCH_BYTES && bytes.len() <= size * max_gso_batch);
                for datagram in bytes.chunks(size) {
                    assert_eq!(datagram[1], bytes[1]);
                    left.push((transmit.remote.port(), datagram.to_vec()));
                }
            };
            let mut given = Vec::new();
            let mut buffer = Vec::new();
            for (tag, &(port, core, size)) in sizes.iter().enumerate() {
                buffer = datagram(0x40, core, size, 0);
                buffer[2..6].copy_from_slice(&(tag as u32).to_le_bytes());
                given.push((port, buffer.clone()));
                if let Some(transmit) = batches.add(to(port), &mut buffer, max_gso_batch) {
                    take(transmit, &buffer);
                }
                prop_assert!(batches.open.len() <= OPEN);
            }
            while let Some(transmit) = batches.next(&mut buffer) {
                take(transmit, &buffer);
            }
            given.sort();
            left.sort();
            prop_assert_eq!(given, left);
        }
    }
}
