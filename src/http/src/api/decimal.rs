//! Numbers that JSON carries as text, because they can pass 2^53. A response may have thousands, so they are written without allocation.

use std::fmt::{self, NumBuffer};

use serde::{Serialize, Serializer};

/// A number as a decimal string.
#[derive(Debug, Clone, Copy)]
pub(super) struct Decimal(pub(super) u64);

impl Serialize for Decimal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.format_into(&mut NumBuffer::new()))
    }
}

/// A session token: a shard, its epoch and a log index, joined by dots. Without those it is empty.
#[derive(Debug, Clone, Copy)]
pub(super) struct Token(pub(super) Option<[u64; 3]>);

impl Token {
    /// Three numbers of up to 20 digits, each followed by a dot.
    const BUFFER_LEN: usize = 3 * 21;

    fn text(self, buffer: &mut [u8; Self::BUFFER_LEN]) -> &str {
        let mut len = 0;
        for number in self.0.into_iter().flatten() {
            let mut digits = NumBuffer::new();
            let digits = number.format_into(&mut digits).as_bytes();
            buffer[len..][..digits.len()].copy_from_slice(digits);
            buffer[len + digits.len()] = b'.';
            len += digits.len() + 1;
        }
        str::from_utf8(&buffer[..len.saturating_sub(1)]).expect("invariant: digits and dots are ASCII")
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text(&mut [0; _]))
    }
}

impl Serialize for Token {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.text(&mut [0; _]))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_of_any_length_are_text() {
        for number in [0, 17, u64::MAX] {
            let token = Token(Some([number; 3]));
            let expected = format!("{number}.{number}.{number}");
            assert_eq!(json!(Decimal(number)), number.to_string());
            assert_eq!(json!(token), expected);
            assert_eq!(token.to_string(), expected);
        }
        assert_eq!(json!(Token(None)), "");
    }
}
