//! Reading fixed-size little-endian parts off the front of a byte slice, for every crate that knows this one.

use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

use crate::error::ReplyError;

/// Takes a `T` off the front of `bytes`, borrowed in place. `None` when there are too few bytes.
pub(crate) fn take<'a, T>(bytes: &mut &'a [u8]) -> Option<&'a T>
where
    T: FromBytes + Immutable + KnownLayout + Unaligned,
{
    let (value, rest) = T::ref_from_prefix(bytes).ok()?;
    *bytes = rest;
    Some(value)
}

/// Takes `N` bytes off the front of `bytes`. `None` when there are too few.
#[inline]
pub fn take_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    take_bytes(bytes, N)?.try_into().ok()
}

/// Takes `len` bytes off the front of `bytes`. `None` when there are too few.
#[inline]
pub fn take_bytes<'a>(bytes: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (head, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(head)
}

/// What follows each other in a body, in order; ends after the first that cannot be read, which is an error about `what`.
pub(crate) fn decode_each<'a, T>(
    body: &'a [u8],
    what: &'static str,
    decode: impl Fn(&mut &'a [u8]) -> Option<T>,
) -> impl Iterator<Item = Result<T, ReplyError>> {
    let mut rest = body;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let decoded = decode(&mut rest).ok_or(ReplyError(what));
        if decoded.is_err() {
            rest = &[];
        }
        Some(decoded)
    })
}
