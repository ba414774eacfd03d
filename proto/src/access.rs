//! The verbs of [`Access`](crate::Operation::Access). Their bodies are JSON unless stated, and have no meaning here.

use crate::error::ReplyError;

/// The lowest version of a policy that comes from a file. Such a version is a hash, so it has no order.
pub const FIRST_FILE_VERSION: u64 = 1 << 31;

/// What is asked. Every verb can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[non_exhaustive]
pub enum Verb {
    /// The client's identity and grants: no body.
    Whoami = 1,
    /// The policy that the receiving node enforces: no body.
    Enforced = 2,
    /// The newest policy, from the controller's leader if there is a controller: no body.
    Read = 3,
    /// Replaces the controller's policy, if it has the version that the body names.
    Write = 4,
    /// Checks a watch that a gateway serves for this client: u8 1 for a key or 0 for a prefix, then its bytes. The client is closed if
    /// it loses the permission later.
    AuthorizeWatch = 5,
    /// The certificates that the receiving node's policy revokes: no body. The reply is [`RevokedSerials`].
    RevokedSerials = 6,
}

impl Verb {
    /// All, by their codes.
    pub const ALL: &'static [Verb] = &[
        Self::Whoami,
        Self::Enforced,
        Self::Read,
        Self::Write,
        Self::AuthorizeWatch,
        Self::RevokedSerials,
    ];

    /// The verb of a code; `None` for one of a later minor version.
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.iter().copied().find(|verb| verb.code() == code)
    }

    /// The code on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }
}

/// The reply to [`Verb::RevokedSerials`]: a little-endian u64 version, and the serial numbers with a space after each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokedSerials<'a> {
    /// The version of the policy.
    pub version: u64,
    /// The serial numbers, in lower-case hexadecimal without leading zeros.
    pub serials: Vec<&'a str>,
}

impl<'a> RevokedSerials<'a> {
    /// Encodes the body.
    pub fn encode(&self) -> Vec<u8> {
        let serials = self.serials.iter().flat_map(|serial| serial.bytes().chain(*b" "));
        self.version.to_le_bytes().into_iter().chain(serials).collect()
    }

    /// Decodes a body.
    pub fn decode(body: &'a [u8]) -> Result<Self, ReplyError> {
        let malformed = ReplyError("revoked serial numbers");
        let (version, text) = body.split_first_chunk().ok_or(malformed)?;
        let text = str::from_utf8(text).map_err(|_| malformed)?;
        Ok(Self {
            version: u64::from_le_bytes(*version),
            serials: text.split_ascii_whitespace().collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoked_serials_have_the_documented_bytes() {
        let revoked = RevokedSerials {
            version: 3,
            serials: vec!["a0b", "5f3a09"],
        };
        let body = b"\x03\0\0\0\0\0\0\0a0b 5f3a09 ";
        assert_eq!(revoked.encode(), body);
        assert_eq!(RevokedSerials::decode(body), Ok(revoked));
        assert!(RevokedSerials::decode(&body[..7]).is_err());
    }
}
