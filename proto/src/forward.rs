//! The request option `forward`: a client that cannot reach a shard's leader asks another node to pass the request on.
//!
//! It is not a field of [`crate::RequestOptions`]. Few requests have it, and a node that skips it answers `Moved`.

use bytes::{BufMut as _, BytesMut};

use crate::frame::{Frame, HEADER_LEN};
use crate::options::{next, request_tag};

const OPTION: [u8; 2] = [request_tag::FORWARD, 0];

/// Where a frame's header has the length of its options.
const OPTIONS_LEN_AT: usize = 6;

/// Adds the option to the encoded request that begins at `start` and ends `out`.
pub fn ask(out: &mut BytesMut, start: usize) {
    let payload = out[start + HEADER_LEN..].to_vec();
    out.truncate(start + HEADER_LEN);
    out.put_slice(&OPTION);
    out.put_slice(&payload);
    let header = &mut out[start..];
    header[..4].copy_from_slice(&((OPTION.len() + payload.len()) as u32).to_le_bytes());
    let options_len = u16::from_le_bytes([header[OPTIONS_LEN_AT], header[OPTIONS_LEN_AT + 1]]) + OPTION.len() as u16;
    header[OPTIONS_LEN_AT..OPTIONS_LEN_AT + 2].copy_from_slice(&options_len.to_le_bytes());
}

/// Whether a request has the option.
#[inline]
pub fn is_asked(frame: &Frame) -> bool {
    let mut options = frame.payload.get(..frame.options_len.into()).unwrap_or_default();
    std::iter::from_fn(|| next(&mut options)).any(|(tag, _)| tag == request_tag::FORWARD)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Decoder, Limits, Operation, Request, RequestOptions, Side};

    #[test]
    fn the_option_leaves_its_request_and_the_one_before_unchanged() {
        let request = Request {
            id: 7,
            options: RequestOptions {
                ttl_ms: Some(request_tag::FORWARD.into()),
                ..RequestOptions::default()
            },
            operation: Operation::Put { key: b"k", value: b"v" },
        };
        let mut out = BytesMut::new();
        request.encode(&mut out);
        let start = out.len();
        request.encode(&mut out);
        ask(&mut out, start);
        let mut decoder = Decoder::new(Side::Server, usize::MAX);
        decoder.feed(out.freeze());
        for is_expected in [false, true] {
            let frame = decoder.next_frame().unwrap().unwrap();
            assert_eq!(is_asked(&frame), is_expected);
            assert_eq!(Request::decode(&frame, &Limits::default()).unwrap(), request);
        }
    }
}
