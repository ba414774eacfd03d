//! The request option `forward`: a client that cannot reach a shard's leader asks another node to pass the request on.
//!
//! It is not a field of [`crate::RequestOptions`]. Few requests have it.

use bytes::BytesMut;

use crate::extra_option;
use crate::frame::Frame;
use crate::options::request_tag;

/// Adds the option to the encoded request that begins at `start` and ends `out`.
pub fn ask(out: &mut BytesMut, start: usize) {
    extra_option::add(out, start, request_tag::FORWARD, &[]);
}

/// Whether a request has the option.
#[inline]
pub fn is_asked(frame: &Frame) -> bool {
    extra_option::find(frame, request_tag::FORWARD).is_some()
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
