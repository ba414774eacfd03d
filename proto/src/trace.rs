//! The request option `trace`: a [W3C trace context](https://www.w3.org/TR/trace-context/) that travels with a request.
//!
//! It is not a field of [`crate::RequestOptions`]. Only a node that exports traces looks for it, and a malformed one is ignored.

use std::fmt;
use std::str::FromStr;

use bytes::{BufMut as _, BytesMut};

use crate::frame::{self, Frame};
use crate::options::{next, request_tag};
use crate::request::Request;

/// Bytes of the option's value, and of the whole option.
const VALUE_LEN: usize = 25;
const OPTION_LEN: usize = 2 + VALUE_LEN;

/// The trace that a request belongs to, and the span that sent it. Its text is a `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    /// The trace, not 0.
    pub trace_id: u128,
    /// The parent span, not 0.
    pub span_id: u64,
    /// Whether the caller records this trace. A node records only those.
    pub is_sampled: bool,
}

/// A text that is not a `traceparent` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "not a traceparent: expected 00-<32 hex digits>-<16 hex digits>-<2 hex digits>, in lower case, with ids that are not 0"
)]
pub struct ParseTraceError;

impl TraceContext {
    /// The context of a request frame, if it has a valid one.
    #[inline]
    pub fn of(frame: &Frame) -> Option<Self> {
        let value = frame.payload.get(value_offset(frame)?..)?;
        let (trace_id, value) = value.split_first_chunk()?;
        let (span_id, flags) = value.split_first_chunk()?;
        Self::new(
            u128::from_be_bytes(*trace_id),
            u64::from_be_bytes(*span_id),
            *flags.first()?,
        )
    }

    /// A copy of a request frame with this context, in place of any that it has.
    pub fn attach(&self, frame: &Frame) -> Frame {
        let option = self.option();
        let mut payload = BytesMut::with_capacity(OPTION_LEN + frame.payload.len());
        let mut options_len = frame.options_len;
        if let Some(offset) = value_offset(frame) {
            payload.put_slice(&frame.payload);
            payload[offset..offset + VALUE_LEN].copy_from_slice(&option[2..]);
        } else if let Some(longer) = options_len.checked_add(OPTION_LEN as u16) {
            options_len = longer;
            payload.put_slice(&option);
            payload.put_slice(&frame.payload);
        } else {
            return frame.clone();
        }
        Frame {
            options_len,
            payload: payload.freeze(),
            ..*frame
        }
    }

    /// As [`Request::encode`], with this context.
    pub fn encode(&self, request: &Request<'_>, out: &mut BytesMut) {
        let options_len = OPTION_LEN + request.options.encoded_len();
        let opcode = request.operation.opcode();
        let len = options_len + request.operation.body_len();
        out.put_slice(zerocopy::IntoBytes::as_bytes(&frame::header(
            opcode.code(),
            0,
            request.id,
            options_len,
            len,
        )));
        out.put_slice(&self.option());
        request.options.encode(out);
        request.operation.encode(out);
    }

    fn new(trace_id: u128, span_id: u64, flags: u8) -> Option<Self> {
        (trace_id != 0 && span_id != 0).then_some(Self {
            trace_id,
            span_id,
            is_sampled: flags & 1 == 1,
        })
    }

    fn option(&self) -> [u8; OPTION_LEN] {
        let mut option = [0; OPTION_LEN];
        option[..2].copy_from_slice(&[request_tag::TRACE, VALUE_LEN as u8]);
        option[2..18].copy_from_slice(&self.trace_id.to_be_bytes());
        option[18..26].copy_from_slice(&self.span_id.to_be_bytes());
        option[26] = self.is_sampled.into();
        option
    }
}

/// Where the option's value is in a request's payload.
#[inline]
fn value_offset(frame: &Frame) -> Option<usize> {
    let len = usize::from(frame.options_len);
    let mut rest = frame.payload.get(..len).filter(|_| len >= OPTION_LEN)?;
    loop {
        let (tag, value) = next(&mut rest)?;
        if tag == request_tag::TRACE && value.len() == VALUE_LEN {
            return Some(len - rest.len() - VALUE_LEN);
        }
    }
}

impl FromStr for TraceContext {
    type Err = ParseTraceError;

    fn from_str(text: &str) -> Result<Self, ParseTraceError> {
        let mut fields = text.split('-');
        let mut field = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            let field = fields.next().filter(|field| field.len() == digits).filter(is_hex);
            field
                .and_then(|field| u128::from_str_radix(field, 16).ok())
                .ok_or(ParseTraceError)
        };
        let version = field(2)?;
        let trace_id = field(32)?;
        let span_id = field(16)?;
        let flags = field(2)?;
        // Later versions may add fields.
        if version == 0xff || (version == 0 && fields.next().is_some()) {
            return Err(ParseTraceError);
        }
        Self::new(trace_id, span_id as u64, flags as u8).ok_or(ParseTraceError)
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = u8::from(self.is_sampled);
        write!(f, "00-{:032x}-{:016x}-{flags:02x}", self.trace_id, self.span_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Decoder, Limits, Operation, RequestOptions, Side};

    const HEADER: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn frame(encode: impl FnOnce(&mut BytesMut)) -> Frame {
        let mut out = BytesMut::new();
        let mut decoder = Decoder::new(Side::Server, 1 << 20);
        encode(&mut out);
        decoder.feed(out.freeze());
        decoder.next_frame().unwrap().unwrap()
    }

    #[test]
    fn only_a_valid_header_is_parsed() {
        let context: TraceContext = HEADER.parse().unwrap();
        assert_eq!((context.to_string().as_str(), context.is_sampled), (HEADER, true));
        assert_eq!(format!("01{}-later", &HEADER[2..]).parse(), Ok(context));
        for bad in [
            String::new(),
            HEADER.to_uppercase(),
            format!("{HEADER}-more"),
            format!("ff{}", &HEADER[2..]),
            HEADER.replace("b7ad6b7169203331", "0000000000000000"),
            HEADER.replace("b7ad", "+7ad"),
            HEADER[..54].to_owned(),
        ] {
            assert_eq!(bad.parse::<TraceContext>(), Err(ParseTraceError), "{bad}");
        }
    }

    #[test]
    fn a_context_does_not_change_what_a_request_means() {
        let context: TraceContext = HEADER.parse().unwrap();
        let request = Request {
            id: 7,
            options: RequestOptions {
                ttl_ms: Some(5),
                ..RequestOptions::default()
            },
            operation: Operation::Put { key: b"k", value: b"v" },
        };
        let plain = frame(|out| request.encode(out));
        assert_eq!(TraceContext::of(&plain), None);
        let traced = frame(|out| context.encode(&request, out));
        assert_eq!(traced, context.attach(&plain));
        let child = TraceContext { span_id: 9, ..context };
        let replaced = child.attach(&traced);
        assert_eq!(replaced.options_len, traced.options_len);
        for (frame, context) in [(&traced, context), (&replaced, child)] {
            assert_eq!(TraceContext::of(frame), Some(context));
            assert_eq!(Request::decode(frame, &Limits::default()), Ok(request));
        }
    }
}
