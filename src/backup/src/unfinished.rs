//! A long string or element of a snapshot, while its parts arrive.

use std::path::Path;

use generation_engine::collection::element;
use generation_proto::collection::expiry::Indexed;

use crate::{Error, Spool};

/// The length of a time in the index of a marked hash.
const TIME_LEN: usize = size_of::<u64>();

/// The bytes at the start of a name that show whether it is in that index, with its time.
const NAME_START_LEN: usize = 32;

/// See the module.
#[derive(Debug)]
pub(crate) struct Unfinished {
    spool: Spool,
    /// The length that an element has announced. `None` for a string.
    element_len: Option<usize>,
    /// The lead of shard time, if the element ends with such a time, and the bytes of that time so far.
    last_time: Option<(i64, Vec<u8>)>,
}

/// A shard time on the wall clock, which it is `lead_ms` ahead of.
pub(crate) fn wall_time(at_ms: u64, lead_ms: i64) -> u64 {
    at_ms.saturating_sub_signed(lead_ms).max(1)
}

impl Unfinished {
    /// A string without bytes yet.
    pub(crate) fn string(directory: Option<&Path>) -> Result<Self, Error> {
        Ok(Self {
            spool: Spool::new(directory)?,
            element_len: None,
            last_time: None,
        })
    }

    /// The element that begins with `first`. In a marked hash, which has a `lead_ms`, its time is put on the wall clock. `None`: it
    /// is malformed.
    pub(crate) fn element(first: &[u8], lead_ms: Option<i64>, directory: Option<&Path>) -> Result<Option<Self>, Error> {
        let Some((name_len, value_len, rest)) = element::lengths(first) else {
            return Ok(None);
        };
        let (name, after) = rest.split_at(NAME_START_LEN.min(name_len).min(rest.len()));
        let lengths = &first[..first.len() - rest.len()];
        let mut unfinished = Self::string(directory)?;
        let mut start = name.to_vec();
        unfinished.element_len = Some(lengths.len() + name_len + value_len);
        match lead_ms.zip(Indexed::decode(name, &[0; TIME_LEN])) {
            Some((lead_ms, Indexed::ByTime(at_ms, field))) => {
                start = Indexed::ByTime(wall_time(at_ms, lead_ms), field).encode().0;
            }
            Some((lead_ms, Indexed::ByField(..))) if value_len == TIME_LEN => {
                unfinished.last_time = Some((lead_ms, Vec::new()));
            }
            _ => {}
        }
        for bytes in [lengths, &start, after] {
            unfinished.push(bytes)?;
        }
        Ok(Some(unfinished))
    }

    /// Whether more of a string, or more of an element, may follow.
    pub(crate) fn continues(&self, is_string: bool) -> bool {
        let len = self.spool.len_bytes() + self.last_time.as_ref().map_or(0, |(_, time)| time.len());
        self.element_len.is_none() == is_string
            && len < self.element_len.unwrap_or(usize::MAX).min(element::MAX_ELEMENT_BYTES)
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let (Some(len), Some((_, time))) = (self.element_len, &mut self.last_time) else {
            return self.spool.push(bytes);
        };
        let (name, end) = bytes.split_at(bytes.len().min(len - TIME_LEN - self.spool.len_bytes()));
        time.extend_from_slice(end);
        self.spool.push(name)
    }

    /// All its bytes. `None`: they are not as many as it has announced.
    pub(crate) fn finish(mut self) -> Result<Option<Spool>, Error> {
        if let Some((lead_ms, time)) = self.last_time
            && let Ok(time) = time.try_into()
        {
            self.spool
                .push(&wall_time(u64::from_be_bytes(time), lead_ms).to_be_bytes())?;
        }
        let is_whole = self.element_len.is_none_or(|len| len == self.spool.len_bytes());
        Ok(is_whole.then_some(self.spool))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_long_field_is_put_on_the_wall_clock_wherever_its_pieces_end() {
        let field = &[7; 100][..];
        for index in [Indexed::ByTime, Indexed::ByField] {
            let [stored, wanted] = [5_000, 4_000].map(|at_ms| {
                let (name, value) = index(at_ms, field).encode();
                let mut run = Vec::new();
                element::put(&mut run, (&name, &value));
                run
            });
            for cut in 40..stored.len() {
                let begin = || Unfinished::element(&stored[..cut], Some(1_000), None).unwrap().unwrap();
                assert!(begin().finish().unwrap().is_none());
                let mut unfinished = begin();
                assert!(unfinished.continues(false) && !unfinished.continues(true));
                unfinished.push(&stored[cut..]).unwrap();
                let pieces = unfinished.finish().unwrap().unwrap().into_pieces();
                assert_eq!(pieces.flat_map(Result::unwrap).collect::<Vec<u8>>(), wanted);
            }
        }
    }
}
