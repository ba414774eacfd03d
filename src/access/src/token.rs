//! Bearer tokens. A token is 256 random bits, so a plain SHA-256 is all that storing it needs.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use chrono::DateTime;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use subtle::ConstantTimeEq as _;

use crate::{Invalid, Name};

/// The last second that RFC 3339 can express.
const MAX_EXPIRY_S: u64 = 253_402_300_799;

/// The token made of these random bytes. Its prefix lets secret scanners find it.
pub fn token_text(random: [u8; 32]) -> String {
    format!("gen_{}", HEXLOWER.encode(&random))
}

/// What a policy keeps of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// The hash of its text.
    pub sha256: TokenHash,
    /// Its roles.
    pub roles: BTreeSet<Name>,
    /// When it stops being valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Expiry>,
}

/// The SHA-256 of a token's text. Comparison takes constant time.
#[derive(Clone, Copy, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenHash([u64; 4]);

impl TokenHash {
    /// Hashes a token.
    pub fn of(token: &str) -> Self {
        Self::from_digest(digest(&SHA256, token.as_bytes()).as_ref())
    }

    fn from_digest(bytes: &[u8]) -> Self {
        let (words, _) = bytes.as_chunks();
        Self(std::array::from_fn(|index| u64::from_be_bytes(words[index])))
    }

    /// Its 64 hexadecimal digits.
    pub fn to_hex(self) -> String {
        HEXLOWER.encode(self.0.map(u64::to_be_bytes).as_flattened())
    }
}

impl PartialEq for TokenHash {
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash")
    }
}

impl TryFrom<String> for TokenHash {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        let decoded = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok();
        let Some(bytes) = decoded.filter(|bytes| bytes.len() == SHA256_OUTPUT_LEN) else {
            // It may be the token itself, so it is not repeated.
            return Err(Invalid(
                "expected the SHA-256 of the token as 64 hexadecimal digits, not the token itself".to_owned(),
            ));
        };
        let hash = Self::from_digest(&bytes);
        if hash == Self::of("") {
            return Err(Invalid("this is the SHA-256 of an empty token".to_owned()));
        }
        Ok(hash)
    }
}

impl Serialize for TokenHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_hex())
    }
}

/// A point in time, to the second, written in RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry(u64);

impl Expiry {
    /// The first whole second at or after a Unix time, and at most the end of the year 9999.
    pub fn at_ms(unix_ms: u64) -> Self {
        Self(unix_ms.div_ceil(1000).min(MAX_EXPIRY_S))
    }

    /// Milliseconds since the Unix epoch.
    pub const fn unix_ms(self) -> u64 {
        self.0 * 1000
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(self.0)).fmt(f)
    }
}

impl FromStr for Expiry {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let unix_ms = parse_time(text).map(Self::at_ms);
        unix_ms.ok_or_else(|| {
            Invalid(format!(
                "invalid time {text:?}: expected one such as 2030-01-31T12:00:00Z or 2030-01-31T13:00:00+01:00"
            ))
        })
    }
}

/// Reads a time in RFC 3339 as Unix milliseconds.
fn parse_time(text: &str) -> Option<u64> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    u64::try_from(time.timestamp_millis()).ok()
}

impl Serialize for Expiry {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Expiry {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ExpiryVisitor)
    }
}

struct ExpiryVisitor;

impl<'de> Visitor<'de> for ExpiryVisitor {
    type Value = Expiry;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a time such as 2030-01-31T12:00:00Z")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Expiry, E> {
        text.parse().map_err(E::custom)
    }

    /// TOML presents an unquoted time as a map of one entry.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Expiry, A::Error> {
        let (_, text): (String, String) = map.next_entry()?.unwrap_or_default();
        self.visit_str(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_is_that_of_sha256sum() {
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(TokenHash::of("abc").to_hex(), text);
        assert_eq!(TokenHash::try_from(text.to_uppercase()), Ok(TokenHash::of("abc")));
        assert_ne!(TokenHash::of("abc"), TokenHash::of("abd"));
        assert!(TokenHash::try_from(TokenHash::of("").to_hex()).is_err());
    }

    #[test]
    fn a_token_in_the_place_of_its_hash_is_not_repeated() {
        let token = token_text([0xab; 32]);
        assert!(!TokenHash::try_from(token).unwrap_err().0.contains("abab"));
    }

    #[test]
    fn every_expiry_can_be_written_and_read() {
        for unix_ms in [0, 1, 1_900_000_000_000, u64::MAX] {
            let expiry = Expiry::at_ms(unix_ms);
            assert_eq!(expiry.to_string().parse(), Ok(expiry));
        }
        for text in [
            "2030-01-31T17:30:00+05:30",
            "2030-01-31 07:00:00-05:00",
            "2030-01-31t12:00:00z",
            "2030-01-31T11:59:59.001-00:00",
        ] {
            assert_eq!(text.parse::<Expiry>().unwrap().to_string(), "2030-01-31T12:00:00Z");
        }
        for text in [
            "2030-01-31T12:00:00",
            "2030-01-31",
            "2030-01-31T12:00:00+25:00",
            "1969-12-31T23:59:59Z",
            "-",
            "",
        ] {
            assert!(text.parse::<Expiry>().is_err(), "{text}");
        }
    }
}
