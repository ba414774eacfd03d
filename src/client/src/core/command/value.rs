//! The reply to a command, and its decoding from RESP3.

use bytes::Bytes;
use generation_proto::reply::ReplyError;

/// The deepest nesting of a reply.
const MAX_DEPTH: usize = 256;

/// The most items of an array for which memory is reserved before they are read.
const MAX_RESERVED_ITEMS: usize = 1_024;

const MALFORMED: ReplyError = ReplyError("reply of a command");

/// The reply to a command.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Value {
    /// Nothing: an absent key, or a wait that has timed out.
    Nil,
    /// An integer.
    Integer(i64),
    /// A floating-point number, such as a score.
    Double(f64),
    /// A Boolean, which only scripts return.
    Boolean(bool),
    /// A string, or a status such as `OK`.
    Bytes(Bytes),
    /// A list or a set.
    Array(Vec<Self>),
    /// Pairs, such as the fields of a hash.
    Map(Vec<(Self, Self)>),
    /// The failure of one command of a block or a pipeline.
    Error(ServerError),
}

/// An error that a command has answered, in Redis's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ServerError(String);

impl ServerError {
    /// Its first word, such as `WRONGTYPE`, `NOPERM`, `CROSSSLOT` or `NOSCRIPT`.
    pub fn code(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    /// The code under which the command line and the HTTP API report it.
    pub fn native_code(&self) -> &'static str {
        match self.code() {
            "WRONGTYPE" => "wrong_type",
            "NOPERM" => "permission_denied",
            "OOM" => "out_of_memory",
            "CROSSSLOT" => "cross_slot",
            _ => "command_failed",
        }
    }
}

/// Why no value was read.
enum Stop {
    Incomplete,
    Malformed,
}

impl Value {
    /// Takes the first value of `input`. `None`: not all of it is there, and nothing was taken.
    pub fn take(input: &mut &[u8]) -> Result<Option<Self>, ReplyError> {
        let mut rest = *input;
        match read(&mut rest, 0) {
            Ok(value) => {
                *input = rest;
                Ok(Some(value))
            }
            Err(Stop::Incomplete) => Ok(None),
            Err(Stop::Malformed) => Err(MALFORMED),
        }
    }

    /// Reads a reply that is exactly one value.
    pub fn decode(mut reply: &[u8]) -> Result<Self, ReplyError> {
        Self::take(&mut reply)?.filter(|_| reply.is_empty()).ok_or(MALFORMED)
    }

    /// Reads the replies to a pipeline, which are exactly `count` values.
    #[cfg(feature = "_front")]
    pub(crate) fn decode_each(mut replies: &[u8], count: usize) -> Result<Vec<Self>, ReplyError> {
        let values = read_each(count, || read(&mut replies, 0));
        values.ok().filter(|_| replies.is_empty()).ok_or(MALFORMED)
    }

    /// What it is, for a message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Nil => "nil".to_owned(),
            Self::Integer(number) => format!("the integer {number}"),
            Self::Double(number) => format!("the floating-point number {number}"),
            Self::Boolean(_) => "a Boolean".to_owned(),
            Self::Bytes(bytes) => format!("a string of {} bytes", bytes.len()),
            Self::Array(items) => format!("an array of {} items", items.len()),
            Self::Map(pairs) => format!("a map of {} pairs", pairs.len()),
            Self::Error(error) => format!("the error `{error}`"),
        }
    }

    /// Itself or the first of its items, if that is an error.
    pub(super) fn first_error(&self) -> Option<&ServerError> {
        match self {
            Self::Error(error) => Some(error),
            Self::Array(items) => items.iter().find_map(Self::first_error),
            _ => None,
        }
    }
}

pub(super) fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

fn read(rest: &mut &[u8], depth: usize) -> Result<Value, Stop> {
    let end = rest.iter().position(|byte| *byte == b'\n').ok_or(Stop::Incomplete)?;
    let (Some([kind, line @ .., b'\r', _]), ..MAX_DEPTH) = (rest.split_off(..=end), depth) else {
        return Err(Stop::Malformed);
    };
    let len = || parse::<u32>(line).map(|len| len as usize).ok_or(Stop::Malformed);
    Ok(match (kind, line) {
        (b'_', _) | (b'$' | b'*', b"-1") => Value::Nil,
        (b':', _) => Value::Integer(parse(line).ok_or(Stop::Malformed)?),
        (b',', _) => Value::Double(parse(line).ok_or(Stop::Malformed)?),
        (b'#', _) => Value::Boolean(line == b"t"),
        (b'+', b"OK") => Value::Bytes(Bytes::from_static(b"OK")),
        (b'+' | b'(', _) => Value::Bytes(Bytes::copy_from_slice(line)),
        (b'-', _) => Value::Error(ServerError(String::from_utf8_lossy(line).into_owned())),
        (b'$' | b'=', _) => {
            let len = len()?;
            let string = rest.split_off(..len.saturating_add(2)).ok_or(Stop::Incomplete)?;
            // A verbatim string begins with its format, such as `txt:`.
            let start = if *kind == b'=' { 4 } else { 0 };
            Value::Bytes(Bytes::copy_from_slice(string.get(start..len).ok_or(Stop::Malformed)?))
        }
        (b'*' | b'~' | b'>', _) => Value::Array(read_each(len()?, || read(rest, depth + 1))?),
        (b'%', _) => Value::Map(read_each(len()?, || {
            Ok((read(rest, depth + 1)?, read(rest, depth + 1)?))
        })?),
        _ => return Err(Stop::Malformed),
    })
}

fn read_each<T>(count: usize, mut read: impl FnMut() -> Result<T, Stop>) -> Result<Vec<T>, Stop> {
    let mut items = Vec::with_capacity(count.min(MAX_RESERVED_ITEMS));
    for _ in 0..count {
        items.push(read()?);
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_taken_only_when_all_of_it_is_there() {
        let whole = b"%1\r\n$2\r\n\r\n\r\n~3\r\n,-inf\r\n_\r\n=5\r\ntxt:a\r\n";
        for len in 0..whole.len() {
            assert_eq!(Value::take(&mut &whole[..len]), Ok(None), "{len}");
        }
        let items = vec![Value::Double(f64::NEG_INFINITY), Value::Nil, Value::Bytes("a".into())];
        let pair = (Value::Bytes("\r\n".into()), Value::Array(items));
        assert_eq!(Value::decode(whole), Ok(Value::Map(vec![pair])));
    }

    #[test]
    fn malformed_replies_are_refused() {
        for reply in [
            "\n",
            "?\r\n",
            "$-2\r\n",
            "=1\r\na\r\n",
            ":x\r\n",
            &"*1\r\n".repeat(10_000),
        ] {
            assert_eq!(Value::take(&mut reply.as_bytes()), Err(MALFORMED));
        }
    }
}
