//! Finds the core that owns the connection of a datagram.
//!
//! The cores of a node share one UDP port, but only one of them has a connection's state. That core is the first byte of the datagram's
//! destination connection id, modulo the number of cores.
//!
//! The kernel's steering program chooses a socket by the same rule, so the result is normally the core that received the datagram. It can
//! be another core if no steering program is installed, or if one batch of generic segmentation offload (GSO) carried datagrams of several
//! connections.

/// Position of the connection id's length in a packet with a long header (RFC 8999, section 5.1).
const LONG_LEN_AT: usize = 5;
/// Position of the connection id in a packet with a long header.
const LONG_CID_AT: usize = 6;
/// Position of the connection id in a packet with a short header (RFC 8999, section 5.2).
const SHORT_CID_AT: usize = 1;

/// The core that owns `datagram` among `cores`, or `None` when it carries no connection id (malformed, or an empty id).
///
/// # Panics
/// When `cores` is 0.
pub fn core_of(datagram: &[u8], cores: u16) -> Option<u16> {
    let first = *datagram.first()?;
    let at = if first & 0x80 == 0 {
        SHORT_CID_AT
    } else if *datagram.get(LONG_LEN_AT)? == 0 {
        return None;
    } else {
        LONG_CID_AT
    };
    Some(u16::from(*datagram.get(at)?) % cores)
}

/// Whether a datagram asks for a [wide](crate::Driver::connect_wide) connection, as those between nodes are.
pub fn begins_wide_connection(datagram: &[u8]) -> bool {
    let is_long = datagram.first().is_some_and(|first| first & 0x80 != 0);
    let id = || datagram.get(LONG_CID_AT..LONG_CID_AT + usize::from(*datagram.get(LONG_LEN_AT)?));
    is_long && id().is_some_and(crate::cid::is_wide)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_header_forms_name_their_core() {
        let long = [0xc3, 0, 0, 0, 1, 8, 5, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(core_of(&long, 4), Some(1));
        let short = [0x43, 7, 1, 2, 3];
        assert_eq!(core_of(&short, 4), Some(3));
    }

    #[test]
    fn a_wide_connection_shows_in_its_first_datagram() {
        let initial = quinn_proto::ConnectionId::new(&[7; crate::cid::INITIAL_LEN]);
        let datagram = |id: &[u8]| [&[0xc3, 0, 0, 0, 1, id.len() as u8], id, b"peer"].concat();
        assert!(begins_wide_connection(&datagram(&crate::cid::wide(&initial))));
        assert!(!begins_wide_connection(&datagram(&initial)) && !begins_wide_connection(&[0xc3]));
    }

    #[test]
    fn what_has_no_connection_id_has_no_core() {
        assert_eq!(core_of(&[], 4), None);
        assert_eq!(core_of(&[0x43], 4), None);
        assert_eq!(core_of(&[0xc3, 0, 0, 0, 1], 4), None);
        assert_eq!(core_of(&[0xc3, 0, 0, 0, 1, 0, 9], 4), None);
        assert_eq!(core_of(&[0xc3, 0, 0, 0, 1, 8], 4), None);
    }
}
