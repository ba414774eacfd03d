//! Request options that are not fields of [`crate::RequestOptions`]: they are added to an encoded request, and looked up in its frame.

use bytes::{BufMut as _, BytesMut};

use crate::frame::{Frame, HEADER_LEN};
use crate::options::next;

/// Where a frame's header has the length of its options.
const OPTIONS_LEN_AT: usize = 6;

/// Adds an option to the encoded request that begins at `start` and ends `out`.
pub(crate) fn add(out: &mut BytesMut, start: usize, tag: u8, value: &[u8]) {
    out.put_slice(&[tag, value.len() as u8]);
    out.put_slice(value);
    let added = 2 + value.len();
    let (header, payload) = out[start..].split_at_mut(HEADER_LEN);
    payload.rotate_right(added);
    header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    let options_len = u16::from_le_bytes([header[OPTIONS_LEN_AT], header[OPTIONS_LEN_AT + 1]]) + added as u16;
    header[OPTIONS_LEN_AT..OPTIONS_LEN_AT + 2].copy_from_slice(&options_len.to_le_bytes());
}

/// The value of a request's option.
#[inline]
pub(crate) fn find(frame: &Frame, wanted: u8) -> Option<&[u8]> {
    let mut options = frame.payload.get(..frame.options_len.into()).unwrap_or_default();
    std::iter::from_fn(|| next(&mut options)).find_map(|(tag, value)| (tag == wanted).then_some(value))
}
