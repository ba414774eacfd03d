//! The request option `credit`: flow control for watches that share a stream.
//!
//! A `Watch` with the option runs beside the other such watches of its stream, and is sent notices while it has credit. A `Ping` with the
//! watch's request id and the option adds credit, or ends the watch with [`CANCEL`].

use bytes::BytesMut;

use crate::frame::Frame;
use crate::options::request_tag;
use crate::{Operation, Request, RequestOptions, extra_option};

/// The credit with which a `Ping` ends a watch.
pub const CANCEL: u32 = 0;

/// Appends a request that has the option.
pub fn encode(request: &Request<'_>, credit_bytes: u32, out: &mut BytesMut) {
    let start = out.len();
    request.encode(out);
    extra_option::add(out, start, request_tag::CREDIT, &credit_bytes.to_le_bytes());
}

/// Appends the request that gives the watch `id` more credit, or ends it.
pub fn grant(id: u64, credit_bytes: u32, out: &mut BytesMut) {
    let options = RequestOptions::default();
    let operation = Operation::Ping { payload: &[] };
    encode(&Request { id, options, operation }, credit_bytes, out);
}

/// The credit that a request carries, in bytes.
pub fn of(frame: &Frame) -> Option<u32> {
    let value = extra_option::find(frame, request_tag::CREDIT)?;
    Some(u32::from_le_bytes(value.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Decoder, Limits, Side};

    #[test]
    fn a_grant_is_a_ping_with_six_bytes_of_options() {
        let mut out = BytesMut::new();
        grant(7, 0x0102_0304, &mut out);
        let mut decoder = Decoder::new(Side::Server, 1 << 10);
        decoder.feed(out.freeze());
        let frame = decoder.next_frame().unwrap().unwrap();
        assert_eq!(frame.payload[..], [0x89, 4, 4, 3, 2, 1]);
        assert_eq!(of(&frame), Some(0x0102_0304));
        let request = Request::decode(&frame, &Limits::default()).unwrap();
        assert_eq!((request.id, request.operation), (7, Operation::Ping { payload: &[] }));
    }
}
