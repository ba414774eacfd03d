//! Replies, and their encoding in RESP2 and RESP3.

use std::borrow::Cow;
use std::rc::Rc;

use bytes::Bytes;

use crate::number::{format_f64, put_i64};
use crate::rope::{Insert, LongString, OwnedRope};

/// The page that errors about unsupported features name.
pub const PAGE: &str = "docs/redis.md";

/// What follows the code of an error that a client may retry.
pub(crate) const NOT_EXECUTED: &str = "The command was not executed:";

/// Bytes of a client's text that an error repeats.
const SHOWN_BYTES: usize = 128;

/// A version of RESP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Protocol {
    /// The version with which a connection starts.
    #[default]
    Resp2 = 2,
    /// The version after `HELLO 3`.
    Resp3 = 3,
}

impl Protocol {
    /// The version with this number.
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            2 => Some(Self::Resp2),
            3 => Some(Self::Resp3),
            _ => None,
        }
    }
}

/// The text of an error reply. Its first word is the code that clients match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(pub Cow<'static, str>, ErrorKind);

/// The errors that change how a command goes on. A kind does not travel between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// It is only a reply.
    Other,
    /// A key or a value exceeds its limit.
    TooLong,
    /// A step reads or builds more than one message holds, and may succeed in pieces.
    NeedsPieces,
    /// A read takes more than one slice, and may succeed on a fiber.
    NeedsSlices,
    /// The node has too little free memory, and may have more later.
    LacksMemory,
}

/// The error for a command that would give the empty key a value.
pub const EMPTY_KEY: &str = "ERR the empty key cannot be written: it is always absent";

impl Error {
    /// The error that an encoded reply is, if it is one.
    pub fn of_reply(reply: &[u8]) -> Option<Self> {
        let text = reply.strip_prefix(b"-")?.trim_ascii_end();
        Some(String::from_utf8_lossy(text).into_owned().into())
    }

    /// An option is unknown or incomplete.
    pub const SYNTAX: Self = Self::new("ERR syntax error");
    pub(crate) const NOT_AN_INTEGER: Self = Self::new("ERR value is not an integer or out of range");
    pub(crate) const NOT_A_FLOAT: Self = Self::new("ERR value is not a valid float");
    pub(crate) const OVERFLOW: Self = Self::new("ERR increment or decrement would overflow");
    pub(crate) const WRONG_TYPE: Self = Self::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const NO_SUCH_KEY: Self = Self::new("ERR no such key");
    /// The keys of an atomic command are in several slots.
    pub const CROSS_SLOT: Self = Self::new(
        "CROSSSLOT Keys in request don't hash to the same slot. Give them a common {tag}, as in {user1}:a and {user1}:b, \
         or keep them in one database and run `generation database set N --unsharded`",
    );

    /// A key has another slot in the target database.
    pub const OTHER_PLACEMENT: Self = Self::new(
        "CROSSSLOT The key is in another slot in that database, so this cannot be atomic: send it outside a block or script, \
         with `redis.cross_slot` on",
    );

    /// The empty key cannot be written.
    pub const EMPTY_KEY: Self = Self::new(EMPTY_KEY);

    /// An error whose text begins with its code.
    pub const fn new(text: &'static str) -> Self {
        Self(Cow::Borrowed(text), ErrorKind::Other)
    }

    pub(crate) const fn of_kind(mut self, kind: ErrorKind) -> Self {
        self.1 = kind;
        self
    }

    /// Whether it is of this kind.
    pub fn is(&self, kind: ErrorKind) -> bool {
        self.1 == kind
    }

    /// The error for a wrong number of arguments.
    pub fn arity(command: &str) -> Self {
        format!("ERR wrong number of arguments for '{command}' command").into()
    }

    /// The error for an unknown subcommand.
    pub fn subcommand(name: &[u8]) -> Self {
        format!(
            "ERR unknown subcommand '{}'. Generation supports those in {PAGE}",
            shown(name)
        )
        .into()
    }

    /// The error for a value above `limit` bytes.
    pub fn too_long(limit: usize) -> Self {
        Self::from(format!("ERR string exceeds maximum allowed size ({limit} bytes)")).of_kind(ErrorKind::TooLong)
    }

    pub(crate) fn key_too_long(limit: usize) -> Self {
        Self::from(format!("ERR a key may have {limit} bytes")).of_kind(ErrorKind::TooLong)
    }

    /// The error for a command that needs more memory than the node has free.
    pub(crate) fn lacks_memory(reason: &str) -> Self {
        Self::from(out_of_memory(reason)).of_kind(ErrorKind::LacksMemory)
    }

    /// The error for a reply above `limit` bytes.
    pub fn reply_too_long(limit: usize) -> Self {
        format!("ERR the reply would be longer than {limit} bytes; ask for fewer keys").into()
    }

    /// The error of a command that met this one after it had taken effect on some keys. It no longer claims that nothing happened.
    #[must_use]
    pub fn after_partial_effect(self) -> Self {
        let reason = match self.0.split_once(NOT_EXECUTED) {
            Some((_, reason)) => reason.trim_start(),
            None => self.0.strip_prefix("ERR ").unwrap_or(&self.0),
        };
        // Clients act on these codes, which do not ask for a retry.
        let code = ["NOPERM", "OOM", "MISCONF"]
            .into_iter()
            .find(|code| reason.starts_with(code));
        let reason = code.map_or(reason, |code| reason[code.len()..].trim_start());
        format!(
            "{} The command took effect on some keys only: {reason}",
            code.unwrap_or("ERR")
        )
        .into()
    }
}

impl From<generation_proto::glob::GlobError> for Error {
    fn from(error: generation_proto::glob::GlobError) -> Self {
        format!("ERR {error}").into()
    }
}

impl From<String> for Error {
    fn from(text: String) -> Self {
        Self(Cow::Owned(text), ErrorKind::Other)
    }
}

/// The error for a write that did not fit, with the node's `reason`. It begins as Redis's does, which libraries look for.
pub fn out_of_memory(reason: &str) -> String {
    let (first, rest) = reason.split_at_checked(1).unwrap_or(("", reason));
    format!(
        "OOM command not allowed when used memory > 'maxmemory'. {}{rest}",
        first.to_ascii_uppercase()
    )
}

/// The start of a client's text, for an error.
pub fn shown(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES)])
}

/// A reply, in either version of RESP.
#[derive(Debug, Clone, PartialEq)]
pub enum Value<'a> {
    /// A missing string.
    Nil,
    /// The reply to an aborted `EXEC`.
    NilArray,
    /// A simple string.
    Status(Cow<'static, str>),
    /// An error.
    Error(Error),
    /// An integer.
    Integer(i64),
    /// A floating-point number, which RESP2 has as a string.
    Double(f64),
    /// A binary string.
    Bulk(Cow<'a, [u8]>),
    /// Text for people, such as the reply to `INFO`.
    Verbatim(String),
    /// An array.
    Array(Vec<Value<'a>>),
    /// A set, which RESP2 has as an array.
    Set(Vec<Value<'a>>),
    /// Keys and values in turn.
    Map(Vec<Value<'a>>),
    /// A message to a subscriber.
    Push(Vec<Value<'a>>),
    /// A reply that is already in its reader's protocol.
    Encoded(Cow<'a, [u8]>),
    /// Likewise, with long strings that stay where they are stored.
    Rope(Box<OwnedRope>),
}

impl Value<'_> {
    /// The reply `OK`.
    pub const OK: Self = Self::status("OK");

    /// A simple string.
    pub const fn status(text: &'static str) -> Self {
        Self::Status(Cow::Borrowed(text))
    }

    /// A binary string that owns its bytes.
    pub fn bulk(bytes: impl Into<Vec<u8>>) -> Self {
        Self::Bulk(Cow::Owned(bytes.into()))
    }

    /// A bulk string that is not copied.
    #[cold]
    pub fn shared(string: Bytes) -> Self {
        let mut rope = OwnedRope::default();
        put_shared(&mut rope.bytes, &mut rope.inserts, string);
        Self::Rope(rope.into())
    }

    /// What has been encoded, with the long strings that belong into it.
    pub(crate) fn of_parts(bytes: Vec<u8>, inserts: Vec<Insert>) -> Self {
        if inserts.is_empty() {
            return Self::Encoded(bytes.into());
        }
        Self::Rope(OwnedRope { bytes, inserts }.into())
    }

    /// A map with these names and values.
    pub fn map<'n>(fields: impl IntoIterator<Item = (&'n str, Self)>) -> Self {
        let pairs = fields.into_iter().flat_map(|(name, value)| [Self::bulk(name), value]);
        Self::Map(pairs.collect())
    }

    /// An integer of any type.
    pub fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    /// Copies the bytes that it borrows.
    pub fn into_owned(self) -> Value<'static> {
        let all = |values: Vec<Self>| values.into_iter().map(Self::into_owned).collect();
        match self {
            Self::Nil => Value::Nil,
            Self::NilArray => Value::NilArray,
            Self::Status(text) => Value::Status(text),
            Self::Error(error) => Value::Error(error),
            Self::Integer(number) => Value::Integer(number),
            Self::Double(number) => Value::Double(number),
            Self::Bulk(bytes) => Value::bulk(bytes),
            Self::Verbatim(text) => Value::Verbatim(text),
            Self::Array(values) => Value::Array(all(values)),
            Self::Set(values) => Value::Set(all(values)),
            Self::Map(values) => Value::Map(all(values)),
            Self::Push(values) => Value::Push(all(values)),
            Self::Encoded(bytes) => Value::Encoded(bytes.into_owned().into()),
            Self::Rope(rope) => Value::Rope(rope),
        }
    }

    /// Appends the encoding.
    #[inline]
    pub fn encode(&self, protocol: Protocol, out: &mut Vec<u8>) {
        match self {
            Self::Bulk(bytes) => put_bulk(out, bytes),
            Self::Status(text) if text == "OK" => out.extend_from_slice(b"+OK\r\n"),
            Self::Encoded(bytes) => out.extend_from_slice(bytes),
            _ => self.encode_other(protocol, out),
        }
    }

    /// Like [`Value::encode`], but its ropes, and the strings that `share` gives, become `inserts` instead of copies.
    #[inline]
    pub(crate) fn encode_sharing(
        &self,
        protocol: Protocol,
        (out, inserts): (&mut Vec<u8>, &mut Vec<Insert>),
        share: &impl Fn(&[u8]) -> Option<Bytes>,
    ) {
        match self {
            Self::Bulk(bytes) => match share(bytes) {
                Some(string) => put_shared(out, inserts, string),
                None => put_bulk(out, bytes),
            },
            Self::Array(_) | Self::Rope(_) => self.encode_parts(protocol, (out, inserts), share),
            _ => self.encode(protocol, out),
        }
    }

    fn encode_parts(
        &self,
        protocol: Protocol,
        (out, inserts): (&mut Vec<u8>, &mut Vec<Insert>),
        share: &impl Fn(&[u8]) -> Option<Bytes>,
    ) {
        if let Self::Array(values) = self {
            put_length(out, b'*', values.len());
            for value in values {
                value.encode_sharing(protocol, (out, inserts), share);
            }
        } else if let Self::Rope(rope) = self {
            inserts.extend(rope.inserts.iter().map(|insert| Insert {
                at: out.len() + insert.at,
                ..insert.clone()
            }));
            out.extend_from_slice(&rope.bytes);
        }
    }

    fn encode_other(&self, protocol: Protocol, out: &mut Vec<u8>) {
        let mut aggregate = |marker, len, values: &[Self]| {
            put_length(out, marker, len);
            for value in values {
                value.encode(protocol, out);
            }
        };
        match (self, protocol) {
            (Self::Set(values), Protocol::Resp3) => aggregate(b'~', values.len(), values),
            (Self::Map(values), Protocol::Resp3) => aggregate(b'%', values.len() / 2, values),
            (Self::Push(values), Protocol::Resp3) => aggregate(b'>', values.len(), values),
            (Self::Array(values) | Self::Set(values) | Self::Map(values) | Self::Push(values), _) => {
                aggregate(b'*', values.len(), values);
            }
            (Self::Nil | Self::NilArray, Protocol::Resp3) => out.extend_from_slice(b"_\r\n"),
            (Self::Nil, _) => out.extend_from_slice(b"$-1\r\n"),
            (Self::NilArray, _) => out.extend_from_slice(b"*-1\r\n"),
            (Self::Status(text), _) => put_line(out, b'+', text),
            (Self::Error(error), _) => put_line(out, b'-', &error.0),
            (Self::Integer(number), _) => put_number(out, b':', *number),
            (Self::Double(number), Protocol::Resp3) => put_line(out, b',', &format_f64(*number)),
            (Self::Double(number), _) => put_bulk(out, format_f64(*number).as_bytes()),
            (Self::Bulk(bytes), _) => put_bulk(out, bytes),
            (Self::Verbatim(text), Protocol::Resp3) => {
                put_length(out, b'=', text.len() + 4);
                out.extend_from_slice(format!("txt:{text}\r\n").as_bytes());
            }
            (Self::Verbatim(text), _) => put_bulk(out, text.as_bytes()),
            (Self::Encoded(bytes), _) => out.extend_from_slice(bytes),
            (Self::Rope(rope), _) => rope.lent().read(0..usize::MAX, out),
        }
    }
}

impl From<Error> for Value<'_> {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Appends the line that announces a string or an aggregate.
#[inline]
pub fn put_length(out: &mut Vec<u8>, marker: u8, len: usize) {
    put_number(out, marker, i64::try_from(len).unwrap_or(i64::MAX));
}

/// Appends a bulk string.
#[inline]
pub fn put_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len() + 16);
    put_length(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends a bulk string that is stored in pages.
pub fn put_long_bulk(out: &mut Vec<u8>, string: &dyn LongString) {
    let len = string.len_bytes();
    if out.is_empty() && out.capacity() < len + 16 {
        // The allocator would copy the unused bytes of a buffer that grows.
        *out = Vec::new();
    }
    out.reserve(len + 16);
    put_length(out, b'$', len);
    string.read(0..len, out);
    out.extend_from_slice(b"\r\n");
}

#[cold]
fn put_shared(out: &mut Vec<u8>, inserts: &mut Vec<Insert>, string: Bytes) {
    put_length(out, b'$', string.len());
    inserts.push(Insert {
        at: out.len(),
        range: 0..string.len(),
        string: Rc::new(string),
    });
    out.extend_from_slice(b"\r\n");
}

#[inline]
fn put_number(out: &mut Vec<u8>, marker: u8, number: i64) {
    let digit = |number: u16| b'0' + (number % 10) as u8;
    // Most lengths and counts are small, and a line of known length is appended at once.
    match u16::try_from(number) {
        Ok(n @ 0..10) => out.extend_from_slice(&[marker, digit(n), b'\r', b'\n']),
        Ok(n @ 10..100) => out.extend_from_slice(&[marker, digit(n / 10), digit(n), b'\r', b'\n']),
        Ok(n @ 100..1_000) => out.extend_from_slice(&[marker, digit(n / 100), digit(n / 10), digit(n), b'\r', b'\n']),
        _ => {
            out.push(marker);
            put_i64(out, number);
            out.extend_from_slice(b"\r\n");
        }
    }
}

/// The text may be a client's, and a line break in it would forge a reply.
fn put_line(out: &mut Vec<u8>, marker: u8, text: &str) {
    out.push(marker);
    out.extend(
        text.bytes()
            .map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }),
    );
    out.extend_from_slice(b"\r\n");
}
