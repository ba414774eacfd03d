//! The stored elements of a hash whose fields may expire. Such a hash is *marked*, and has an index before its fields:
//!
//! ```text
//! mark      name empty                                        value empty
//! by time   name 0 0 0 0 0, u64 time, the field's stored name value empty
//! by field  name 0 0 0 0 1, the field's stored name           value u64 time
//! fields    as in any hash, but none has the position 0: those that would have it are at 1
//! ```
//!
//! A time is in milliseconds and big-endian: shard time in a shard, and the wall clock in a backup. A hash keeps its
//! mark while a field has an expiry or the position 1. Marked hashes exist from format 8 on.

use super::POSITION_LEN;

/// The latest time at which a field expires, in the year 4199. Redis loads no later one.
pub const LATEST_MS: u64 = (1 << 46) - 1;

/// The longest field that may expire. The index holds it twice.
pub const MAX_FIELD_LEN: usize = 64 << 10;

/// The lowest position of a marked hash's fields.
pub const FIRST_POSITION: [u8; POSITION_LEN] = [0, 0, 0, 1];

/// The position after that.
pub const SECOND_POSITION: [u8; POSITION_LEN] = [0, 0, 0, 2];

const BY_TIME: [u8; 5] = [0; 5];
const BY_FIELD: [u8; 5] = [0, 0, 0, 0, 1];

/// An element of a marked hash's index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Indexed<'a> {
    /// The first element.
    Mark,
    /// A time and a field's stored name, in the order of times.
    ByTime(u64, &'a [u8]),
    /// The same, in the order of the fields.
    ByField(u64, &'a [u8]),
}

impl<'a> Indexed<'a> {
    /// Reads an element of a marked hash. `None`: it is a field.
    pub fn decode(name: &'a [u8], value: &[u8]) -> Option<Self> {
        if let Some(rest) = name.strip_prefix(&BY_TIME) {
            let (time, field) = rest.split_first_chunk()?;
            return Some(Self::ByTime(u64::from_be_bytes(*time), field));
        }
        match name.strip_prefix(&BY_FIELD) {
            Some(field) => Some(Self::ByField(time_in(value)?, field)),
            None => name.is_empty().then_some(Self::Mark),
        }
    }

    /// Its name and its value.
    pub fn encode(self) -> (Vec<u8>, Vec<u8>) {
        match self {
            Self::Mark => Default::default(),
            Self::ByTime(at_ms, field) => (by_time(at_ms, field), Vec::new()),
            Self::ByField(at_ms, field) => (by_field(field), at_ms.to_be_bytes().to_vec()),
        }
    }
}

/// The name that orders a field, given by its stored name, by its time.
pub fn by_time(at_ms: u64, field: &[u8]) -> Vec<u8> {
    [&BY_TIME[..], &at_ms.to_be_bytes(), field].concat()
}

/// The name under which the time of a field is, given its stored name.
pub fn by_field(field: &[u8]) -> Vec<u8> {
    [&BY_FIELD[..], field].concat()
}

/// The time in the value of [such a name](by_field).
pub fn time_in(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// A name with the mark and exactly the fields that expire up to a time before it.
pub fn after(at_ms: u64) -> Vec<u8> {
    by_time(at_ms.saturating_add(1), &[])
}
