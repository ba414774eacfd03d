//! How a cache refuses a request for a shard that has failed, and what the caller does then.
//!
//! The status is `NoQuorum`, which a client of any release understands. The details are in the byte `consistency`, which a refusal does not
//! use otherwise, and which the results of a batch have too.

use crate::reply::ReplyMeta;
use crate::status::Status;

const FAILED: u8 = 0x80;
const ONLY_COPY: u8 = 1;
const LASTING: u8 = 2;

/// The message of `InDoubt` for a write whose only copy has stopped answering. Gateways compare this text, so it never changes.
///
/// The failure may turn any entry of the shard into a miss, so an unconditional delete may be sent again.
pub const OWNER_SILENT: &str = "the shard's only node has stopped answering; the write may have been executed";

/// The state of a cache's shard that does not serve because of a failure. Its entries may yet return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outage {
    /// The shard has one copy, so a plain read of it is a *failure miss*. That says nothing about the key, and must not be cached.
    pub is_miss: bool,
    /// The shard cannot be recreated at present, so requests fail at once. Otherwise writes wait for it.
    pub is_lasting: bool,
}

impl Outage {
    /// The outage that a reply reports, if any.
    pub const fn of(meta: &ReplyMeta) -> Option<Self> {
        Self::of_result(meta.status, meta.consistency)
    }

    /// The outage that a status code and a consistency code report, if any.
    pub const fn of_result(status: u8, consistency: u8) -> Option<Self> {
        if status == Status::NoQuorum.code() {
            Self::from_code(consistency)
        } else {
            None
        }
    }

    /// Reads a [code](Self::code). No level of consistency has such a code.
    pub const fn from_code(code: u8) -> Option<Self> {
        if code & FAILED == 0 {
            return None;
        }
        Some(Self {
            is_miss: code & ONLY_COPY != 0,
            is_lasting: code & LASTING != 0,
        })
    }

    /// The byte that takes the place of a reply's consistency.
    pub const fn code(self) -> u8 {
        FAILED | (self.is_miss as u8 * ONLY_COPY) | (self.is_lasting as u8 * LASTING)
    }

    /// The message of the refusal.
    pub const fn message(self) -> &'static str {
        if self.is_lasting {
            "the shard is unavailable, and the cache cannot recreate it at present: the old value may remain; see `generation status`"
        } else {
            "the shard's node has failed, and the shard has not been recreated yet: the old value may remain; try again"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_no_quorum_with_the_highest_bit_is_an_outage() {
        let no_quorum = Status::NoQuorum.code();
        for (code, is_miss, is_lasting) in [
            (0x80, false, false),
            (0x81, true, false),
            (0x82, false, true),
            (0x83, true, true),
        ] {
            let outage = Outage { is_miss, is_lasting };
            assert_eq!(
                (outage.code(), Outage::of_result(no_quorum, code)),
                (code, Some(outage))
            );
            assert_eq!(Outage::of_result(Status::Busy.code(), code), None);
        }
        assert!((0..0x80).all(|code| Outage::of_result(no_quorum, code).is_none()));
    }
}
