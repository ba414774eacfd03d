//! Cuts a client's bytes into commands: arrays of bulk strings, or inline commands as typed into a terminal.
//!
//! The parser resumes where it stopped, so its work is linear in the input however that is cut. Arrays do not nest.

use bytes::Bytes;

use crate::number::parse_i64;
use crate::rope::{PIECE_BYTES, part_of};

/// The longest inline command, in bytes.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The longest line that announces a length: a marker, a sign, 19 digits and CRLF.
const MAX_LENGTH_LINE: usize = 23;

/// Arguments for which the parser keeps memory between commands.
const KEPT_SPANS: usize = 256;

/// What one command may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParseLimits {
    /// Arguments, with the command's name.
    pub arguments: usize,
    /// Bytes on the wire; below 4 GiB.
    pub bytes: usize,
}

/// Why the input is no command. Nothing after it can be trusted, unless it is only over a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The number of arguments is not a number of 31 bits.
    #[error("invalid multibulk length")]
    ArrayLength,
    /// The command has so many arguments, which is over the limit.
    #[error("invalid multibulk length")]
    TooMany(usize),
    /// An argument's length is not a number.
    #[error("invalid bulk length")]
    BulkLength,
    /// The command is over the limit.
    #[error("invalid bulk length: a command may have {0} bytes")]
    TooLong(usize),
    /// An argument is not a bulk string.
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NotBulk(u8),
    /// An argument is longer than announced.
    #[error("invalid CRLF in request")]
    Terminator,
    /// An inline command has no end.
    #[error("too big inline request")]
    InlineLength,
    /// An inline command has an open quote.
    #[error("unbalanced quotes in request")]
    Quotes,
}

impl ProtocolError {
    /// Whether the command is valid so far, so that it can be [abandoned](Parser::abandon) and skipped.
    pub const fn is_limit(self) -> bool {
        matches!(self, Self::TooMany(_) | Self::TooLong(_))
    }
}

/// The start and the end of an argument.
pub(crate) type Span = (u32, u32);

/// A command's name and arguments.
#[derive(Debug, Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// The arguments at these places of `bytes`.
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        Self { bytes, spans }
    }

    /// How many there are.
    pub fn len(self) -> usize {
        self.spans.len()
    }

    /// Whether this was an empty line or array.
    pub fn is_empty(self) -> bool {
        self.spans.is_empty()
    }

    /// All of them, the name first.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        (0..self.len()).map(move |index| self.at(index))
    }

    /// The one at an index that the command's arity guarantees.
    #[inline]
    pub fn at(self, index: usize) -> &'a [u8] {
        let (start, end) = self.spans[index];
        &self.bytes[start as usize..end as usize]
    }

    /// The argument at an index, where 0 is the name.
    pub fn get(self, index: usize) -> Option<&'a [u8]> {
        (index < self.len()).then(|| self.at(index))
    }

    /// Those from an index on.
    pub fn from(self, index: usize) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        (index..self.len()).map(move |index| self.at(index))
    }

    /// The bytes from the start of the first to the end of the last.
    #[inline]
    pub fn len_bytes(self) -> usize {
        let ends = self.spans.first().zip(self.spans.last());
        ends.map_or(0, |(first, last)| (last.1 - first.0) as usize)
    }

    /// All but the first `count`.
    #[must_use]
    pub fn without(self, count: usize) -> Self {
        Self::new(self.bytes, &self.spans[count..])
    }

    /// Copies the arguments.
    pub fn owned(self) -> OwnedArgs {
        OwnedArgs {
            bytes: self.bytes.to_vec(),
            shared: None,
            spans: self.spans.to_vec(),
        }
    }

    /// [`Args::owned`], without a copy if they are long and lie in `source`.
    pub fn kept_in(self, source: &Bytes) -> OwnedArgs {
        match part_of(source, self.bytes).filter(|_| self.bytes.len() > PIECE_BYTES) {
            None => self.owned(),
            shared => OwnedArgs {
                bytes: Vec::new(),
                shared,
                spans: self.spans.to_vec(),
            },
        }
    }
}

/// [`Args`] that outlive the input.
#[derive(Debug, Clone, Default)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    /// The bytes, if they are not its own. Nothing is pushed then.
    shared: Option<Bytes>,
    spans: Vec<Span>,
}

impl<'a> FromIterator<&'a [u8]> for OwnedArgs {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(arguments: I) -> Self {
        let mut owned = Self::default();
        arguments.into_iter().for_each(|argument| owned.push(argument));
        owned
    }
}

impl OwnedArgs {
    /// Appends an argument.
    pub fn push(&mut self, argument: &[u8]) {
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(argument);
        self.spans.push((start, self.bytes.len() as u32));
    }

    /// Empties it, and keeps its memory.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.spans.clear();
    }

    /// Borrows the arguments.
    pub fn args(&self) -> Args<'_> {
        Args {
            bytes: self.shared.as_deref().unwrap_or(&self.bytes),
            spans: &self.spans,
        }
    }

    /// Where its arguments lie, if they are not its own.
    pub const fn shared(&self) -> Option<&Bytes> {
        self.shared.as_ref()
    }

    /// The memory that it holds, in bytes.
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.args().bytes.len() + size_of_val(&self.spans[..])
    }
}

/// What has yet to arrive of a command that is skipped: some bytes, and then whole arguments.
#[derive(Debug, Clone, Copy)]
pub struct Remainder {
    bytes: usize,
    arguments: usize,
}

impl Remainder {
    /// Returns how many bytes at the start of `input` are of the command, and whether it ends with them.
    pub fn skip(&mut self, input: &[u8]) -> Result<(usize, bool), ProtocolError> {
        let mut used = 0;
        loop {
            let len = self.bytes.min(input.len() - used);
            (used, self.bytes) = (used + len, self.bytes - len);
            if self.arguments == 0 || used == input.len() {
                return Ok((used, self.arguments == 0 && self.bytes == 0));
            }
            if input[used] != b'$' {
                return Err(ProtocolError::NotBulk(input[used]));
            }
            let Some((len, line)) = length_line(&input[used..], ProtocolError::BulkLength)? else {
                return Ok((used, false));
            };
            self.bytes = line + 2 + u32::try_from(len).map_err(|_| ProtocolError::BulkLength)? as usize;
            self.arguments -= 1;
        }
    }
}

/// Splits the input of one connection into commands.
#[derive(Debug, Default)]
pub struct Parser {
    spans: Vec<Span>,
    /// Arguments of the current array that are still to come.
    missing: usize,
    /// Bytes of the current command that have been examined.
    at: usize,
    /// The least length of the current command, if the input has ended inside an argument; otherwise 0.
    awaited: usize,
    /// The unquoted arguments of an inline command.
    inline: Vec<u8>,
}

impl Parser {
    /// Returns the command at the start of `input` and its length in bytes, or `None` if it is incomplete. The next input must then
    /// start with the same bytes.
    #[inline]
    pub fn parse<'a>(
        &'a mut self,
        input: &'a [u8],
        limits: ParseLimits,
    ) -> Result<Option<(Args<'a>, usize)>, ProtocolError> {
        match input.first() {
            None => return Ok(None),
            Some(b'*') => {}
            Some(_) => return self.parse_inline(input, limits),
        }
        if self.at == 0 {
            let Some((count, len)) = length_line(input, ProtocolError::ArrayLength)? else {
                return Ok(None);
            };
            self.missing = usize::try_from(count).unwrap_or(0);
            if self.missing > limits.arguments {
                return Err(self.too_many(count, len));
            }
            self.spans.clear();
            self.spans.shrink_to(KEPT_SPANS);
            self.at = len;
        }
        while self.missing > 0 {
            let rest = &input[self.at..];
            match rest.first() {
                None => return Ok(None),
                Some(b'$') => {}
                Some(&other) => return Err(ProtocolError::NotBulk(other)),
            }
            let Some((len, line)) = length_line(rest, ProtocolError::BulkLength)? else {
                return Ok(None);
            };
            let start = self.at + line;
            let end = start.saturating_add(usize::try_from(len).map_err(|_| ProtocolError::BulkLength)?);
            if end > limits.bytes {
                return Err(self.too_long(end, limits));
            }
            match input.get(end..end + 2) {
                None => {
                    self.awaited = end + 2;
                    return Ok(None);
                }
                Some(b"\r\n") => self.awaited = 0,
                Some(_) => return Err(ProtocolError::Terminator),
            }
            self.spans.push((start as u32, end as u32));
            (self.at, self.missing) = (end + 2, self.missing - 1);
        }
        let len = std::mem::take(&mut self.at);
        let bytes = &input[..len];
        let spans = &self.spans[..];
        Ok(Some((Args { bytes, spans }, len)))
    }

    /// Stops at the first line of a command, which has `len` bytes.
    #[cold]
    fn too_many(&mut self, count: i64, len: usize) -> ProtocolError {
        if i32::try_from(count).is_err() {
            return ProtocolError::ArrayLength;
        }
        let count = self.missing;
        // The line takes the place of the argument in which a command stops.
        (self.awaited, self.missing) = (len, count + 1);
        ProtocolError::TooMany(count)
    }

    /// Stops inside an argument that ends at `end`.
    #[cold]
    fn too_long(&mut self, end: usize, limits: ParseLimits) -> ProtocolError {
        if u32::try_from(end).is_err() {
            return ProtocolError::BulkLength;
        }
        self.awaited = end + 2;
        ProtocolError::TooLong(limits.bytes)
    }

    /// The least length of the unfinished command, in bytes.
    pub fn known_len(&self) -> usize {
        self.awaited.max(self.at)
    }

    /// Frees the memory that an idle connection does not need.
    pub fn shrink(&mut self) {
        if self.at == 0 {
            (self.spans, self.inline) = Default::default();
        }
    }

    /// The bytes that the unfinished command is known to have, if it has stopped inside an argument; otherwise 0.
    pub const fn awaited(&self) -> usize {
        self.awaited
    }

    /// The name of the unfinished command at the start of `input`, if that has arrived.
    pub fn name<'a>(&'a self, input: &'a [u8]) -> Option<&'a [u8]> {
        Args::new(input, &self.spans).get(0)
    }

    /// Gives up the unfinished command, which has stopped inside an argument, and returns what is left of it from its start on.
    pub fn abandon(&mut self) -> Remainder {
        let parser = std::mem::take(self);
        Remainder {
            bytes: parser.awaited,
            arguments: parser.missing.saturating_sub(1),
        }
    }

    fn parse_inline(&mut self, input: &[u8], limits: ParseLimits) -> Result<Option<(Args<'_>, usize)>, ProtocolError> {
        let most = limits.bytes.min(MAX_INLINE_BYTES);
        let window = &input[..input.len().min(most)];
        let Some(found) = window[self.at..].iter().position(|&byte| byte == b'\n') else {
            self.at = window.len();
            return if self.at < most {
                Ok(None)
            } else {
                Err(ProtocolError::InlineLength)
            };
        };
        let end = std::mem::take(&mut self.at) + found;
        self.spans.clear();
        self.inline.clear();
        let mut rest = input[..end].trim_ascii();
        while !rest.is_empty() {
            let start = self.inline.len() as u32;
            rest = unquote(rest, &mut self.inline)?.trim_ascii_start();
            self.spans.push((start, self.inline.len() as u32));
        }
        if self.spans.len() > limits.arguments {
            return Err(ProtocolError::ArrayLength);
        }
        let bytes = &self.inline[..];
        let spans = &self.spans[..];
        Ok(Some((Args { bytes, spans }, end + 1)))
    }
}

/// Reads a line such as `$12\r\n`. Returns the number and the line's length.
#[inline]
fn length_line(input: &[u8], invalid: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
    let digit = |byte: u8| i64::from(byte - b'0');
    match *input {
        [_, only @ b'0'..=b'9', b'\r', b'\n', ..] => return Ok(Some((digit(only), 4))),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            return Ok(Some((digit(tens) * 10 + digit(ones), 5)));
        }
        [
            _,
            hundreds @ b'1'..=b'9',
            tens @ b'0'..=b'9',
            ones @ b'0'..=b'9',
            b'\r',
            b'\n',
            ..,
        ] => {
            return Ok(Some((digit(hundreds) * 100 + digit(tens) * 10 + digit(ones), 6)));
        }
        _ => {}
    }
    let window = &input[..input.len().min(MAX_LENGTH_LINE)];
    match window.iter().position(|&byte| byte == b'\n') {
        Some(end) => {
            let number = window[1..end].strip_suffix(b"\r").and_then(parse_i64);
            Ok(Some((number.ok_or(invalid)?, end + 1)))
        }
        None if window.len() < MAX_LENGTH_LINE => Ok(None),
        None => Err(invalid),
    }
}

/// Appends the first word of an inline command, with quotes and escapes as `redis-cli` reads them. Returns the rest.
fn unquote<'a>(mut rest: &'a [u8], word: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    let hex = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
    let mut quote = None;
    loop {
        let (byte, len) = match (quote, rest) {
            (None, []) => return Ok(rest),
            (Some(_), []) => return Err(ProtocolError::Quotes),
            (None, [byte, ..]) if byte.is_ascii_whitespace() => return Ok(rest),
            (None, [byte @ (b'"' | b'\''), after @ ..]) => {
                (quote, rest) = (Some(*byte), after);
                continue;
            }
            (Some(open), [byte, after @ ..]) if *byte == open => {
                let is_apart = after.first().is_none_or(u8::is_ascii_whitespace);
                return if is_apart {
                    Ok(after)
                } else {
                    Err(ProtocolError::Quotes)
                };
            }
            (Some(b'"'), [b'\\', escaped, after @ ..]) => match (escaped, after) {
                (b'x', [high, low, ..]) => {
                    let digits = hex(*high).zip(hex(*low));
                    digits.map_or((b'x', 2), |(high, low)| (high * 16 + low, 4))
                }
                (b'n', _) => (b'\n', 2),
                (b'r', _) => (b'\r', 2),
                (b't', _) => (b'\t', 2),
                (b'b', _) => (8, 2),
                (b'a', _) => (7, 2),
                _ => (*escaped, 2),
            },
            (Some(b'\''), [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, [byte, ..]) => (*byte, 1),
        };
        word.push(byte);
        rest = &rest[len..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ParseLimits = ParseLimits {
        arguments: 4,
        bytes: 200,
    };

    /// The commands in `input`, which arrives `step` bytes at a time.
    fn parse(input: &[u8], step: usize) -> Result<Vec<String>, ProtocolError> {
        let mut parser = Parser::default();
        let mut commands = Vec::new();
        let mut start = 0;
        for end in (step..input.len()).step_by(step).chain([input.len()]) {
            while let Some((args, len)) = parser.parse(&input[start..end], LIMITS)? {
                let words: Vec<_> = args.iter().map(String::from_utf8_lossy).collect();
                commands.push(words.join("|"));
                start += len;
            }
        }
        Ok(commands)
    }

    #[test]
    fn commands_are_the_same_however_the_input_is_cut() {
        let input = b"*2\r\n$3\r\nGET\r\n$12\r\na\r\nb $3 *1 c\r\n*0\r\n\r\n set \"a\\x41\\n b\" 'it\\'s' \"\"\r\n*1\r\n$0\r\n\r\nping\n";
        for step in 1..=input.len() {
            let expected = ["GET|a\r\nb $3 *1 c", "", "", "set|aA\n b|it's|", "", "ping"];
            assert_eq!(parse(input, step).unwrap(), expected, "step {step}");
        }
    }

    #[test]
    fn mistakes_are_found_before_their_payload_arrives() {
        for (input, error) in [
            (&b"*5\r\n"[..], ProtocolError::TooMany(5)),
            (b"*2147483648\r\n", ProtocolError::ArrayLength),
            (b"*x\r\n", ProtocolError::ArrayLength),
            (b"*1111111111111111111111111", ProtocolError::ArrayLength),
            (b"*1\r\n*1\r\n", ProtocolError::NotBulk(b'*')),
            (b"*1\r\n$-1\r\n", ProtocolError::BulkLength),
            (b"*1\r\n$201\r\n", ProtocolError::TooLong(200)),
            (b"*1\r\n$9223372036854775807\r\n", ProtocolError::BulkLength),
            (b"*1\r\n$1\r\nabc", ProtocolError::Terminator),
            (b"get \"a\r\n", ProtocolError::Quotes),
            (b"get 'a'b\r\n", ProtocolError::Quotes),
            (&[b'a'; 200], ProtocolError::InlineLength),
        ] {
            for step in [1, input.len()] {
                assert_eq!(parse(input, step), Err(error), "{}", input.escape_ascii());
            }
        }
    }
}
