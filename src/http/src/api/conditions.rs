//! `If-Match` and `If-None-Match` (RFC 9110, section 13), evaluated atomically with a write.
//!
//! An entity tag is an entry's version. A weak tag counts as the version that it names, also in `If-Match`: the node sends only strong
//! ones, and a proxy that compresses a response weakens its tag. Entries have no modification time, so conditions on dates are ignored.

use bytes::BytesMut;
use generation_client::Condition as Single;
use generation_proto::limits::{MAX_KEY_LEN, MAX_VALUE_LEN};
use generation_proto::txn::{Action, Compare, Program, Relation, Step, Test, Txn};
use generation_proto::{Condition, Limits, Opcode};
use http::{HeaderMap, header};

use super::params::{Param, quoted};
use crate::error::ApiError;

/// Entity tags in one header.
const MAX_TAGS: usize = 100;

/// The limits of the protocol. The node applies its own.
pub(super) const ANY_NODE: Limits = Limits {
    max_key_len: MAX_KEY_LEN,
    max_value_len: MAX_VALUE_LEN,
};

pub(super) const IF_MATCH: Param = Param::header(
    "If-Match",
    "",
    "ETags, joined by commas: only if the entry has one of them. `*`: only if the key exists.",
);
pub(super) const IF_NONE_MATCH: Param = Param::header(
    "If-None-Match",
    "",
    "ETags, joined by commas: only if the entry has none of them. `*`: only if the key does not exist. Otherwise a read gets 304.",
);

/// The value of one of the two headers.
#[derive(Debug, PartialEq, Eq)]
enum Tags {
    Any,
    /// Tags that are no versions are left out, since no entry has them.
    Versions(Vec<u64>),
}

/// The conditional headers of a request.
#[derive(Debug)]
pub(super) struct Preconditions {
    required: Option<Tags>,
    excluded: Option<Tags>,
}

impl Preconditions {
    pub(super) fn of_write(headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self {
            required: Tags::of(headers, IF_MATCH.name)?,
            excluded: Tags::of(headers, IF_NONE_MATCH.name)?,
        })
    }

    /// A malformed `If-None-Match` is ignored, because that only costs a transfer.
    pub(super) fn of_read(headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self {
            required: Tags::of(headers, IF_MATCH.name)?,
            excluded: Tags::of(headers, IF_NONE_MATCH.name).unwrap_or_default(),
        })
    }

    /// Whether a request has one of the headers.
    pub(super) fn are_given(headers: &HeaderMap) -> bool {
        headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH)
    }

    /// Whether an existing entry passes `If-Match`.
    pub(super) fn admits(&self, version: u64) -> bool {
        self.required.as_ref().is_none_or(|tags| tags.contain(version))
    }

    /// Whether `If-None-Match` names an existing entry.
    pub(super) fn excludes(&self, version: u64) -> bool {
        self.excluded.as_ref().is_some_and(|tags| tags.contain(version))
    }

    /// The same as an option of a plain write, if there is one.
    pub(super) fn as_option(&self, opcode: Opcode) -> Option<Condition> {
        match (self.as_single(), opcode) {
            _ if self.required.is_none() && self.excluded.is_none() => Some(Condition::None),
            (Some(Single::Absent), Opcode::Put) => Some(Condition::IfAbsent),
            (Some(Single::Version(_, version)), Opcode::Put | Opcode::Delete) => Some(Condition::IfVersion(version)),
            _ => None,
        }
    }

    /// The same as the condition of a transaction's operation, if there is one.
    pub(super) fn as_single(&self) -> Option<Single> {
        match (&self.required, &self.excluded) {
            (Some(Tags::Any), None) => Some(Single::Present),
            (None, Some(Tags::Any)) => Some(Single::Absent),
            (Some(Tags::Versions(versions)), None) if versions.len() == 1 => Some(Single::version(versions[0])),
            _ => None,
        }
    }

    /// Adds what [`Self::as_single`] cannot express to a transaction of one operation. If the conditions do not hold, the result is that
    /// of an operation whose own condition failed.
    pub(super) fn guard<'b>(&self, txn: Txn<'b>, buffer: &'b mut BytesMut) -> Result<Txn<'b>, ApiError> {
        let differs = |version: &u64| Test::Version(Relation::NotEqual, *version);
        // Comparisons are joined by "and", so "one of these" is the `else` of "none of these".
        let (tests, must_hold): (Vec<_>, _) = match (&self.required, &self.excluded) {
            (None, None) => return Ok(txn),
            _ if self.as_single().is_some() => return Ok(txn),
            (Some(Tags::Versions(versions)), _) => {
                let allowed = versions.iter().filter(|version| !self.excludes(**version));
                (allowed.map(differs).collect(), false)
            }
            (required, Some(Tags::Versions(versions))) => {
                let present = required.as_ref().map(|_| Test::Present);
                (versions.iter().map(differs).chain(present).collect(), true)
            }
            // Both are `*`.
            _ => (Vec::new(), false),
        };
        let key = txn.key();
        let compares: Vec<_> = tests.into_iter().map(|test| Compare { key, test }).collect();
        let write: Vec<_> = txn.steps().collect();
        let refusal = [Step::new(key, Action::Delete).when(Test::Version(Relation::Less, 0))];
        let (then, otherwise) = if must_hold {
            (&write[..], &refusal[..])
        } else {
            (&refusal[..], &write[..])
        };
        let program = Program {
            continue_on_error: txn.continues_on_error(),
            compares: &compares,
            then,
            otherwise,
        };
        program
            .build(&ANY_NODE, buffer)
            .map_err(|error| ApiError::invalid(error.to_string()))
    }
}

impl Tags {
    /// Reads all lines of a header as one list. A version may also come without quotes.
    fn of(headers: &HeaderMap, name: &str) -> Result<Option<Self>, ApiError> {
        let mut versions = Vec::new();
        let mut count = 0;
        let mut is_any = false;
        let mut lines = headers.get_all(name).iter().peekable();
        if lines.peek().is_none() {
            return Ok(None);
        }
        let wrong = |found: &str| {
            let expected = format!("`*`, or up to {MAX_TAGS} ETags in quotes, joined by commas");
            ApiError::invalid(format!("{name} has {found}; expected {expected}"))
        };
        for line in lines {
            let line = String::from_utf8_lossy(line.as_bytes());
            let mut is_quoted = false;
            let items = line.split(|character| {
                is_quoted ^= character == '"';
                character == ',' && !is_quoted
            });
            for item in items.map(str::trim).filter(|item| !item.is_empty()) {
                count += 1;
                let tag = item.strip_prefix("W/").unwrap_or(item);
                let inner = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
                match (inner.unwrap_or(item).parse::<u64>(), inner) {
                    (Ok(version @ 1..), _) => versions.push(version),
                    (_, Some(inner)) if !inner.contains('"') => {}
                    _ if item == "*" => is_any = true,
                    _ => return Err(wrong(&quoted(item))),
                }
            }
        }
        match count {
            1 if is_any => Ok(Some(Self::Any)),
            _ if is_any => Err(wrong("`*` in a list")),
            1..=MAX_TAGS => Ok(Some(Self::Versions(versions))),
            _ => Err(wrong(&format!("{count} tags"))),
        }
    }

    fn contain(&self, version: u64) -> bool {
        match self {
            Self::Any => true,
            Self::Versions(versions) => versions.contains(&version),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(lines: &[&str]) -> Option<Tags> {
        let headers = lines.iter().map(|line| (header::IF_MATCH, line.parse().unwrap()));
        Tags::of(&headers.collect(), "If-Match").ok()?
    }

    #[test]
    fn every_standard_form_is_read() {
        assert_eq!(tags(&["*"]), Some(Tags::Any));
        let lines = [r#""1", W/"2",, "other""#, r#""3,4" ,5, "0""#];
        assert_eq!(tags(&lines), Some(Tags::Versions(vec![1, 2, 5])));
        for wrong in [
            "",
            "one",
            "0",
            r#""1"#,
            r#"*, "1""#,
            r#""1" "2""#,
            &"1,".repeat(MAX_TAGS + 1),
        ] {
            assert_eq!(tags(&[wrong]), None, "{wrong}");
        }
    }
}
