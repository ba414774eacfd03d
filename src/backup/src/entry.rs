//! What a backup holds for one key: a string, or the parts of a collection, which follow one another.
//!
//! A part is an [`Entry`] whose `database` has [`Entry::PART`] set, so a destination stores it like any other. Its value is:
//! ```text
//! u8 kind | u8 1 if it is the last | u32 number, from 0, little-endian | elements (`generation_engine::collection::element`)
//! ```

use bytes::Bytes;
use generation_engine::collection::element;
use generation_proto::collection::Kind;

use crate::{Error, Spool};

const PART_HEAD_LEN: usize = 6;

/// One key and what was stored under it, or a part of that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// 1 to 65,535 bytes.
    pub key: Bytes,
    /// A string of any length that the cluster stores, or a part of a collection.
    pub value: Bytes,
    /// The version in the cluster that was backed up.
    pub version: u64,
    /// The wall-clock time of its expiry, in milliseconds since the Unix epoch. It may be as late as `u64::MAX`, and is never 0.
    pub expires_at_ms: Option<u64>,
    /// The database of the key, from 0 to 15, plus [`Entry::PART`] for a part of a collection.
    pub database: u8,
    /// Whether it is exempt from eviction. A string without an expiry is not.
    pub is_pinned: bool,
}

/// An entry with a long string, or with a part that is one long element.
#[derive(Debug)]
pub struct LongEntry {
    /// The entry without the string's bytes, or without the part's element.
    pub head: Entry,
    /// The rest of its value.
    pub rest: Spool,
}

impl LongEntry {
    pub(crate) fn value_len(&self) -> usize {
        self.head.value.len() + self.rest.len_bytes()
    }

    /// The entry with its value in one piece.
    pub(crate) fn into_entry(self) -> Result<Entry, Error> {
        let mut value = Vec::with_capacity(self.value_len());
        value.extend_from_slice(&self.head.value);
        for piece in self.rest.into_pieces() {
            value.extend_from_slice(&piece?);
        }
        Ok(Entry {
            value: value.into(),
            ..self.head
        })
    }
}

/// The next entries of a shard that is being backed up.
#[derive(Debug)]
pub enum Item {
    /// Entries that are in memory.
    Batch(Vec<Entry>),
    /// One entry whose value is in a spool.
    Long(LongEntry),
}

impl Item {
    /// Its entries, of which a long one lacks the rest of its value.
    pub(crate) fn heads(&self) -> &[Entry] {
        match self {
            Self::Batch(entries) => entries,
            Self::Long(long) => std::slice::from_ref(&long.head),
        }
    }
}

/// A part of a collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part<'a> {
    pub(crate) kind: Kind,
    pub(crate) number: u32,
    pub(crate) is_last: bool,
    pub(crate) elements: &'a [u8],
}

impl Part<'_> {
    /// Whether it is the first of a hash with [fields that expire](generation_proto::collection::expiry).
    pub(crate) fn begins_marked_hash(&self) -> bool {
        self.kind == Kind::Hash
            && element::each(self.elements)
                .next()
                .is_some_and(|(name, _)| name.is_empty())
    }

    /// The value of its entry.
    pub(crate) fn encode(&self) -> Bytes {
        let marks = [self.kind as u8, self.is_last.into()];
        [&marks[..], &self.number.to_le_bytes(), self.elements].concat().into()
    }
}

impl Entry {
    /// The bit of `database` that marks a part of a collection.
    pub const PART: u8 = 0x80;

    /// The length of key and value together.
    pub fn len_bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// The database of the key, from 0 to 15.
    pub const fn database_number(&self) -> u8 {
        self.database & !Self::PART
    }

    /// Whether format 1 of a backup cannot hold it.
    pub(crate) const fn is_extended(&self) -> bool {
        self.database != 0 || self.is_pinned
    }

    /// Which part of a collection it is; `None` for a string.
    pub(crate) fn part(&self) -> Option<Part<'_>> {
        if self.database & Self::PART == 0 {
            return None;
        }
        let (&[kind, last, number @ ..], elements) = self.value.split_first_chunk::<PART_HEAD_LEN>()?;
        Some(Part {
            kind: Kind::from_code(kind).filter(|_| last <= 1)?,
            number: u32::from_le_bytes(number),
            is_last: last == 1,
            elements,
        })
    }

    /// Whether it is a string, or a part that can be read.
    pub(crate) fn is_readable(&self) -> bool {
        let is_run = |part: Part<'_>| element::count(part.elements).is_some();
        self.database & Self::PART == 0 || self.part().is_some_and(is_run)
    }

    /// Whether it is a string or the first part of a collection.
    pub(crate) fn begins_key(&self) -> bool {
        self.part().is_none_or(|part| part.number == 0)
    }
}

/// The number of keys that begin among `entries`.
pub(crate) fn count_keys(entries: &[Entry]) -> u64 {
    entries.iter().filter(|entry| entry.begins_key()).count() as u64
}

/// Checks that the parts of each collection follow one another.
#[derive(Debug, Default)]
pub(crate) struct Sequence {
    /// The key and the number of the part that must come next.
    expected: Option<(Bytes, u32)>,
}

impl Sequence {
    /// Whether `entry` may come next.
    pub(crate) fn admits(&mut self, entry: &Entry) -> bool {
        let part = entry.part();
        let is_due = match self.expected.take() {
            Some((key, number)) => key == entry.key && part.is_some_and(|part| part.number == number),
            None => entry.begins_key(),
        };
        let unfinished = part.filter(|part| !part.is_last);
        self.expected = unfinished.map(|part| (entry.key.clone(), part.number.wrapping_add(1)));
        is_due
    }

    /// The number of the part that must come next; 0 between two keys.
    pub(crate) fn next_number(&self) -> u32 {
        self.expected.as_ref().map_or(0, |(_, number)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &'static str, part: Option<(u32, bool)>) -> Entry {
        let kind = Kind::List;
        let elements = &[0, 1, b'x'][..];
        let (number, is_last) = part.unwrap_or_default();
        Entry {
            key: key.into(),
            value: Part {
                kind,
                number,
                is_last,
                elements,
            }
            .encode(),
            version: 1,
            expires_at_ms: None,
            database: part.map_or(3, |_| 3 | Entry::PART),
            is_pinned: false,
        }
    }

    #[test]
    fn parts_are_admitted_only_in_their_order() {
        let [first, second, last] = [(0, false), (1, false), (2, true)].map(|part| entry("list", Some(part)));
        let string = entry("string", None);
        let other = entry("other", Some((1, true)));
        let admits = |entries: &[&Entry]| {
            let mut sequence = Sequence::default();
            entries.iter().all(|entry| sequence.admits(entry))
        };
        assert!(admits(&[&string, &first, &second, &last, &string]));
        for wrong in [[&first, &last], [&second, &last], [&first, &string], [&first, &other]] {
            assert!(!admits(&wrong), "{wrong:?}");
        }
        assert_eq!(count_keys(&[string, first, second, last]), 2);
    }

    #[test]
    fn a_truncated_part_is_not_readable() {
        let whole = entry("list", Some((0, true)));
        assert!(whole.is_readable());
        for len in (0..whole.value.len()).filter(|len| *len != PART_HEAD_LEN) {
            let value = whole.value.slice(..len);
            assert!(!Entry { value, ..whole.clone() }.is_readable(), "{len}");
        }
    }
}
