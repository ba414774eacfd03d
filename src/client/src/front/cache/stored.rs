//! The bytes under a cache's key. Clients of different releases share them, so the format is fixed.
//!
//! ```text
//! value          the codec's bytes, unless they begin with 0xff "generation:"
//! escaped value  0xff "generation:value:", the codec's bytes
//! placeholder    0xff "generation:loading:", 32 random hexadecimal digits
//! ```
//! While a value is refreshed, the placeholder is under its key followed by 0xff `generation:refresh`.
//!
//! No UTF-8 text has the byte 0xff, so text and JSON are always stored as they are.

use bytes::Bytes;

const RESERVED: &[u8] = b"\xffgeneration:";
const ESCAPED: &[u8] = b"\xffgeneration:value:";
const PLACEHOLDER: &[u8] = b"\xffgeneration:loading:";
const REFRESH_SUFFIX: &[u8] = b"\xffgeneration:refresh";

pub(super) fn refresh_key(key: &[u8]) -> Vec<u8> {
    [key, REFRESH_SUFFIX].concat()
}

pub(super) fn placeholder(token: u128) -> Vec<u8> {
    [PLACEHOLDER, format!("{token:032x}").as_bytes()].concat()
}

/// The stored form of a codec's bytes.
pub(super) fn escape(encoded: Bytes) -> Bytes {
    if encoded.starts_with(RESERVED) {
        [ESCAPED, &encoded].concat().into()
    } else {
        encoded
    }
}

/// The codec's bytes; `None` for a placeholder.
pub(super) fn unescape(stored: &Bytes) -> Option<Bytes> {
    let start = if stored.starts_with(ESCAPED) { ESCAPED.len() } else { 0 };
    (!stored.starts_with(PLACEHOLDER)).then(|| stored.slice(start..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_is_taken_for_a_placeholder() {
        assert_eq!(
            placeholder(0xab),
            b"\xffgeneration:loading:000000000000000000000000000000ab"
        );
        assert_eq!(unescape(&placeholder(7).into()), None);
        assert_eq!(escape("text".into()), "text");
        for value in [b"", &b"\xff"[..], RESERVED, ESCAPED, &placeholder(7)].map(Bytes::copy_from_slice) {
            assert_eq!(unescape(&escape(value.clone())), Some(value));
        }
    }
}
