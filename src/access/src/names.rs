//! Names of roles, tokens and identities, and certificate serial numbers. All are checked when they are parsed, so they are safe to log.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::Invalid;

const MAX_NAME_BYTES: usize = 64;

/// RFC 5280 allows 20 octets; some authorities use more.
const MAX_SERIAL_DIGITS: usize = 128;

macro_rules! text_type {
    ($(#[doc = $doc:literal])+ $name:ident) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl $name {
            /// Its text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl TryFrom<String> for $name {
            type Error = Invalid;

            fn try_from(text: String) -> Result<Self, Invalid> {
                text.parse()
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

text_type! {
    /// The name of a role or a token.
    Name
}

text_type! {
    /// An identity, such as `client/web` or `token/ci`, or a pattern for certificates that ends in `*`, such as `client/web-*`.
    Subject
}

text_type! {
    /// A certificate's serial number: lower-case hexadecimal without leading zeros.
    Serial
}

/// What an identity proves itself with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A client's certificate.
    Client,
    /// An administrator's certificate.
    Admin,
    /// A node's certificate.
    Node,
    /// A token.
    Token,
}

impl Kind {
    /// The kind of an identity or a pattern, by what precedes its slash.
    pub fn of(identity: &str) -> Option<Self> {
        match identity.split_once('/')?.0 {
            "client" => Some(Self::Client),
            "admin" => Some(Self::Admin),
            "node" => Some(Self::Node),
            "token" => Some(Self::Token),
            _ => None,
        }
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(is_allowed)
}

impl FromStr for Name {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if is_name(text) {
            return Ok(Self(text.to_owned()));
        }
        Err(Invalid(format!(
            "invalid name {text:?}: use 1 to 64 characters of a-z, A-Z, 0-9, `-`, `_` and `.`, beginning with a letter or digit"
        )))
    }
}

impl Subject {
    /// Its kind.
    #[expect(clippy::missing_panics_doc, reason = "parsing has checked it")]
    pub fn kind(&self) -> Kind {
        Kind::of(&self.0).expect("invariant: parsing has checked the kind")
    }

    /// Whether it ends in `*`.
    pub fn is_pattern(&self) -> bool {
        self.0.ends_with('*')
    }

    /// What follows the slash.
    pub fn name(&self) -> &str {
        self.0.split_once('/').map_or("", |(_, name)| name)
    }
}

impl FromStr for Subject {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let name = text.split_once('/').map_or("", |(_, name)| name);
        let is_valid = match (Kind::of(text), name.strip_suffix('*')) {
            (None, _) | (Some(Kind::Token), Some(_)) => false,
            (Some(Kind::Node), Some(start)) => start.is_empty(),
            (Some(Kind::Node), None) => name.parse::<u64>().is_ok_and(|id| id > 0 && id.to_string() == name),
            (Some(_), Some(start)) => start.is_empty() || is_name(start),
            (Some(_), None) => is_name(name),
        };
        if is_valid {
            return Ok(Self(text.to_owned()));
        }
        Err(Invalid(format!(
            "invalid identity {text:?}: expected client/NAME, admin/NAME, node/ID or token/NAME; a certificate's name may end in `*`"
        )))
    }
}

impl Serial {
    /// The serial number with these big-endian bytes.
    pub fn of(bytes: &[u8]) -> Self {
        Self::trimmed(&HEXLOWER.encode(bytes))
    }

    /// A hash of 48 bits (FNV-1a), by which a counter identifies a certificate. It is the same in every release.
    pub fn fingerprint(&self) -> u64 {
        let mix = |hash: u64, digit: u8| (hash ^ u64::from(digit)).wrapping_mul(0x0100_0000_01b3);
        self.0.bytes().fold(0xcbf2_9ce4_8422_2325, mix) & ((1 << 48) - 1)
    }

    fn trimmed(digits: &str) -> Self {
        let digits = digits.trim_start_matches('0');
        Self(if digits.is_empty() { "0" } else { digits }.to_owned())
    }
}

impl FromStr for Serial {
    type Err = Invalid;

    /// Accepts the spellings of `openssl x509`: either case, with colons, `serial=` or `0x`.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let digits = text.trim().to_ascii_lowercase().replace(':', "");
        let digits = digits.trim_start_matches("serial=").trim_start_matches("0x");
        if (1..=MAX_SERIAL_DIGITS).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::trimmed(digits));
        }
        Err(Invalid(format!(
            "invalid serial number {text:?}: expected hexadecimal digits, as `openssl x509 -noout -serial` prints them"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_are_identities_or_patterns_for_certificates() {
        for text in ["client/web", "client/*", "admin/ops-*", "node/7", "node/*", "token/ci"] {
            assert_eq!(text.parse::<Subject>().unwrap().as_str(), text);
        }
        for text in [
            "",
            "web",
            "*",
            "client/",
            "client/**",
            "client/*a",
            "client/a/b",
            "client/a\n",
            "node/07",
            "node/1*",
            "token/*",
            "user/a",
        ] {
            assert!(text.parse::<Subject>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_serial_number_has_one_spelling() {
        for text in ["a0B", "00:0A:0b", "serial=0A0B", "0x0a0b"] {
            assert_eq!(text.parse(), Ok(Serial::of(&[0, 10, 11])), "{text}");
        }
        for text in ["", ":", "0x", "g", "-1"] {
            assert!(text.parse::<Serial>().is_err(), "{text}");
        }
    }
}
