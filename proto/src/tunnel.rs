//! The frames of a *tunnel*: a TLS connection to a node's HTTP port that carries a client's QUIC datagrams where UDP does not pass.
//!
//! ```text
//!  0      1     3        11        11 + len
//!  +------+-----+--------+---------+
//!  | kind | len | number | payload |
//!  | u8   | u16 | u64    |         |
//!  +------+-----+--------+---------+
//! ```
//!
//! A frame names a node by its id. No frame can name an address.

/// The ALPN identifier by which the HTTP port tells a tunnel from HTTP.
pub const ALPN: &[u8] = b"generation-tunnel/1";

/// Bytes of a frame before its payload.
pub const HEADER_LEN: usize = 11;

/// The longest payload, which is the largest datagram that a node sends or accepts.
pub const MAX_PAYLOAD_LEN: usize = 16_384;

/// The longest frame.
pub const MAX_FRAME_LEN: usize = HEADER_LEN + MAX_PAYLOAD_LEN;

const DATAGRAM: u8 = 0;
const READY: u8 = 1;
const PING: u8 = 2;
const CLOSE: u8 = 3;

/// One frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TunnelFrame<'a> {
    /// A QUIC datagram for a member, or from it.
    Datagram {
        /// The member's id.
        node: u64,
        /// The UDP payload.
        payload: &'a [u8],
    },
    /// The relay's first frame, once it has accepted the client's certificate.
    Ready {
        /// The relay's id.
        node: u64,
    },
    /// A sign of life. The relay answers the client's with its own.
    Ping,
    /// The relay's last frame.
    Close {
        /// One of [`crate::close_code`].
        code: u32,
        /// Text for the user.
        reason: &'a str,
    },
}

/// Bytes that are no frame. Nothing after them can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed frame in a tunnel: {0}")]
pub struct TunnelError(&'static str);

impl<'a> TunnelFrame<'a> {
    /// Appends the frame. A payload is cut at [`MAX_PAYLOAD_LEN`].
    pub fn encode(self, out: &mut Vec<u8>) {
        let (kind, number, payload) = match self {
            Self::Datagram { node, payload } => (DATAGRAM, node, &payload[..payload.len().min(MAX_PAYLOAD_LEN)]),
            Self::Ready { node } => (READY, node, &[][..]),
            Self::Ping => (PING, 0, &[][..]),
            Self::Close { code, reason } => {
                let reason = &reason[..reason.floor_char_boundary(MAX_PAYLOAD_LEN)];
                (CLOSE, code.into(), reason.as_bytes())
            }
        };
        out.push(kind);
        out.extend_from_slice(&(payload.len() as u16).to_le_bytes());
        out.extend_from_slice(&number.to_le_bytes());
        out.extend_from_slice(payload);
    }

    /// Takes the first frame off `bytes`. `None`: it is incomplete, and nothing is taken.
    pub fn take(bytes: &mut &'a [u8]) -> Result<Option<Self>, TunnelError> {
        let Some((&[kind, low, high, number @ ..], rest)) = bytes.split_first_chunk::<HEADER_LEN>() else {
            return Ok(None);
        };
        let len = usize::from(u16::from_le_bytes([low, high]));
        let number = u64::from_le_bytes(number);
        if len > MAX_PAYLOAD_LEN {
            return Err(TunnelError("its payload is longer than 16,384 bytes"));
        }
        let Some((payload, rest)) = rest.split_at_checked(len) else {
            return Ok(None);
        };
        let frame = match kind {
            DATAGRAM => Self::Datagram { node: number, payload },
            READY => Self::Ready { node: number },
            PING => Self::Ping,
            CLOSE => Self::Close {
                code: u32::try_from(number).map_err(|_| TunnelError("its close code is out of range"))?,
                reason: std::str::from_utf8(payload).map_err(|_| TunnelError("its reason is not UTF-8"))?,
            },
            _ => return Err(TunnelError("its kind is unknown")),
        };
        *bytes = rest;
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_taken_once_it_is_complete() {
        let node = 0x0102;
        let payload = &b"abc"[..];
        let reason = "no";
        for (frame, bytes) in [
            (
                TunnelFrame::Datagram { node, payload },
                &b"\0\x03\0\x02\x01\0\0\0\0\0\0abc"[..],
            ),
            (TunnelFrame::Ready { node }, b"\x01\0\0\x02\x01\0\0\0\0\0\0"),
            (TunnelFrame::Ping, b"\x02\0\0\0\0\0\0\0\0\0\0"),
            (
                TunnelFrame::Close { code: 2, reason },
                b"\x03\x02\0\x02\0\0\0\0\0\0\0no",
            ),
        ] {
            let mut encoded = Vec::new();
            frame.encode(&mut encoded);
            assert_eq!(encoded, bytes);
            for len in 0..bytes.len() {
                let mut part = &bytes[..len];
                assert_eq!((TunnelFrame::take(&mut part), part.len()), (Ok(None), len));
            }
            encoded.push(7);
            let mut rest = &encoded[..];
            assert_eq!((TunnelFrame::take(&mut rest), rest), (Ok(Some(frame)), &[7][..]));
        }
    }

    #[test]
    fn a_long_payload_is_refused_by_its_header_and_so_is_an_unknown_kind() {
        for mut bytes in [&b"\0\x01\x40\0\0\0\0\0\0\0\0"[..], b"\x04\0\0\0\0\0\0\0\0\0\0"] {
            assert!(TunnelFrame::take(&mut bytes).is_err());
        }
    }
}
