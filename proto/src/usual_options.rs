//! The options that nearly every `Get` and `Put` has, read in the order in which this crate encodes them.

use crate::keyspace::DATABASES;
use crate::options::{UNSHARDED, decode_session, request_tag};
use crate::{Frame, Session, extra_option};

/// See the module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsualOptions {
    /// The time to live in milliseconds; 0: none.
    pub ttl_ms: u64,
    /// As in [`crate::RequestOptions`].
    pub deadline_ms: Option<u32>,
    /// The session of a write.
    pub session: Option<Session>,
    /// The database, with [`UNSHARDED`] if the request was routed so.
    pub database: u8,
}

impl UsualOptions {
    /// Returns `None` for other options, another order or an invalid value, all of which [`crate::Request::decode`] handles.
    #[inline]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut options = Self::default();
        let rest = &mut bytes;
        if let Some(value) = take(rest, request_tag::TTL) {
            options.ttl_ms = Some(u64::from_le_bytes(*value)).filter(|ms| *ms > 0)?;
        }
        options.deadline_ms = take(rest, request_tag::DEADLINE).map(|value| u32::from_le_bytes(*value));
        if let Some(value) = take::<32>(rest, request_tag::SESSION) {
            options.session = Some(decode_session(value).ok()?);
        }
        if let Some(&[database]) = take(rest, request_tag::DATABASE) {
            options.database = (1..DATABASES).contains(&database).then_some(database)?;
        }
        if take::<0>(rest, request_tag::UNSHARDED).is_some() {
            options.database |= UNSHARDED;
        }
        rest.is_empty().then_some(options)
    }
}

/// The deadline of a request in milliseconds, whatever its other options are.
#[inline]
pub fn deadline_ms(frame: &Frame) -> Option<u32> {
    let value = extra_option::find(frame, request_tag::DEADLINE)?;
    Some(u32::from_le_bytes(value.try_into().ok()?))
}

/// Takes the value of the first option, if that has this tag and length.
#[inline]
fn take<'a, const LEN: usize>(bytes: &mut &'a [u8], tag: u8) -> Option<&'a [u8; LEN]> {
    let (value, rest) = bytes.strip_prefix(&[tag, LEN as u8])?.split_first_chunk()?;
    *bytes = rest;
    Some(value)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::RequestOptions;

    fn general(usual: UsualOptions) -> RequestOptions {
        RequestOptions {
            ttl_ms: Some(usual.ttl_ms).filter(|ms| *ms > 0),
            deadline_ms: usual.deadline_ms,
            session: usual.session,
            database: usual.database,
            ..RequestOptions::default()
        }
    }

    #[test]
    fn every_combination_is_read_and_no_damaged_one_is_read_otherwise_than_in_general() {
        for bits in 0..32_u8 {
            let has = |bit: u8| bits >> bit & 1 == 1;
            let usual = UsualOptions {
                ttl_ms: has(0).into(),
                deadline_ms: has(1).then_some(7),
                session: has(2).then_some(Session {
                    id: 1,
                    seq: 2,
                    first_unacked: 1,
                }),
                database: u8::from(has(3)) + UNSHARDED * u8::from(has(4)),
            };
            let mut bytes = BytesMut::new();
            general(usual).encode(&mut bytes);
            assert_eq!(UsualOptions::decode(&bytes), Some(usual));
            for (place, byte) in (0..bytes.len()).flat_map(|place| [0, 1, 5, 16, 0x90].map(|byte| (place, byte))) {
                let mut damaged = bytes.clone();
                damaged[place] = byte;
                if let Some(mut read) = UsualOptions::decode(&damaged) {
                    read.database &= !UNSHARDED;
                    assert_eq!(RequestOptions::decode(&damaged).unwrap().0, general(read));
                }
            }
        }
    }
}
