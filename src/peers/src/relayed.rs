//! The addresses of relayed connections, and the message that carries their datagrams.
//!
//! A relayed connection is an ordinary QUIC connection to an address that stands for a core of a node: the node's id within the discard
//! prefix `100::/64` (RFC 6666), and the core's number plus one as the port. No socket ever sees such an address.
//!
//! ```text
//!  0      1             9             11                 19                 21
//!  +------+-------------+-------------+------------------+------------------+----------+
//!  | verb | source node | source core | destination node | destination core | datagram |
//!  | u8   | u64         | u16         | u64              | u16              |          |
//!  +------+-------------+-------------+------------------+------------------+----------+
//! ```

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_env::types::ids::PeerId;
use generation_proto::peer::RELAY_HEAD_LEN;

/// The upper half of every relayed address.
const PREFIX: u64 = 0x0100 << 48;

/// The address of a relayed connection to a core.
pub(super) fn address(peer: PeerId) -> SocketAddr {
    let ip = Ipv6Addr::from_bits(u128::from(PREFIX) << 64 | u128::from(peer.node));
    SocketAddr::new(ip.into(), peer.core.saturating_add(1))
}

/// The core that an address stands for, if it is that of a relayed connection.
#[inline]
pub fn peer_at(address: SocketAddr) -> Option<PeerId> {
    let IpAddr::V6(ip) = address.ip() else { return None };
    ((ip.to_bits() >> 64) as u64 == PREFIX).then(|| PeerId {
        node: ip.to_bits() as u64,
        core: address.port().wrapping_sub(1),
    })
}

/// What a relayed message is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    /// A datagram of a relayed connection.
    Datagram = 0,
    /// Asks whether the relay reaches the destination.
    Probe = 1,
    /// Answers a probe, by the way it came.
    Reached = 2,
}

/// The head of a relayed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Envelope {
    pub(super) verb: Verb,
    pub(super) source: PeerId,
    pub(super) destination: PeerId,
}

impl Envelope {
    pub(super) fn encode(self, datagram: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(RELAY_HEAD_LEN + datagram.len());
        out.put_u8(self.verb as u8);
        for peer in [self.source, self.destination] {
            out.put_u64_le(peer.node);
            out.put_u16_le(peer.core);
        }
        out.put_slice(datagram);
        out.freeze()
    }

    /// The envelope and the datagram. `None`: it is truncated, or of a later release.
    pub(super) fn decode(mut payload: &[u8]) -> Option<(Self, &[u8])> {
        let verb = *[Verb::Datagram, Verb::Probe, Verb::Reached].get(usize::from(payload.try_get_u8().ok()?))?;
        let mut peer = || {
            let node = payload.try_get_u64_le().ok()?;
            let core = payload.try_get_u16_le().ok()?;
            Some(PeerId { node, core })
        };
        let envelope = Self {
            verb,
            source: peer()?,
            destination: peer()?,
        };
        Some((envelope, payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: PeerId = PeerId {
        node: u64::MAX,
        core: 255,
    };

    #[test]
    fn only_relayed_addresses_stand_for_a_core() {
        assert_eq!(peer_at(address(PEER)), Some(PEER));
        for real in ["127.0.0.1:1", "[::1]:1", "[::ffff:10.0.0.1]:1", "[100:0:0:1::1]:1"] {
            assert_eq!(peer_at(real.parse().unwrap()), None);
        }
    }

    #[test]
    fn a_truncated_or_unknown_envelope_is_not_read() {
        for verb in [Verb::Datagram, Verb::Probe, Verb::Reached] {
            let envelope = Envelope {
                verb,
                source: PeerId { node: 1, core: 0 },
                destination: PEER,
            };
            let bytes = envelope.encode(b"datagram");
            assert_eq!(Envelope::decode(&bytes), Some((envelope, &b"datagram"[..])));
            assert!((0..RELAY_HEAD_LEN).all(|len| Envelope::decode(&bytes[..len]).is_none()));
        }
        assert_eq!(Envelope::decode(&[3; RELAY_HEAD_LEN]), None);
    }
}
