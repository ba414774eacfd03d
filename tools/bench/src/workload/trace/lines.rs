//! The lines of a text trace, and their fields. A text is UTF-16 if a byte order mark says so. Otherwise its bytes are taken as they are.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, Encoding, UTF_8};

use super::Fault;

/// The longest line.
const MAX_LINE_BYTES: usize = 4_096;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A line that is not blank, without the white space at its end.
#[derive(Clone, Debug, Default)]
pub(super) struct Line {
    /// From 1.
    pub(super) number: u64,
    pub(super) text: Vec<u8>,
}

impl Line {
    pub(super) fn fault(&self, message: impl Into<String>) -> Fault {
        Fault::Line {
            number: self.number,
            message: message.into(),
        }
    }

    /// The text of a comment. Some published traces mark sections with a `*`, which counts as one.
    pub(super) fn comment(&self) -> Option<&[u8]> {
        match self.text.trim_ascii_start() {
            text if is_failed_cell(text) => None,
            [b'#', comment @ ..] => Some(comment),
            b"*" => Some(&[]),
            _ => None,
        }
    }
}

/// Whether a text starts with what a spreadsheet writes in place of a value that it could not compute.
pub(super) fn is_failed_cell(text: &[u8]) -> bool {
    const ERRORS: [&str; 7] = ["#N/A", "#VALUE!", "#REF!", "#DIV/0!", "#NUM!", "#NAME?", "#NULL!"];
    text.starts_with(b"#") && ERRORS.iter().any(|error| text.starts_with(error.as_bytes()))
}

/// Reads lines that end with LF, CR or both.
pub(super) struct Lines<'a> {
    source: Box<dyn BufRead + 'a>,
    count: u64,
    after_return: bool,
}

impl<'a> Lines<'a> {
    pub(super) fn new(source: &'a mut dyn BufRead) -> io::Result<Self> {
        let source: Box<dyn BufRead> = match Encoding::for_bom(source.fill_buf()?) {
            Some((encoding, _)) if encoding != UTF_8 => Box::new(BufReader::new(Transcoder {
                source,
                decoder: encoding.new_decoder(),
            })),
            _ => Box::new(source),
        };
        Ok(Self {
            source,
            count: 0,
            after_return: false,
        })
    }

    /// Replaces `line` by the next one that is not blank; `false` at the end of the text.
    pub(super) fn read(&mut self, line: &mut Line) -> Result<bool, Fault> {
        loop {
            self.count += 1;
            line.number = self.count;
            let is_ended = self.read_raw(&mut line.text)?;
            let is_control = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
            if line.text.iter().any(is_control) {
                return Err(line.fault(
                    "this is not text, so the file is damaged or binary; for a binary trace, pass --trace-format u32be or oraclegeneral",
                ));
            }
            if line.text.len() > MAX_LINE_BYTES {
                return Err(line.fault(format!("a line of more than {MAX_LINE_BYTES} bytes: not a text trace")));
            }
            // Concatenated files have a byte order mark on other lines than the first.
            if line.text.starts_with(BYTE_ORDER_MARK) {
                line.text.drain(..BYTE_ORDER_MARK.len());
            }
            line.text.truncate(line.text.trim_ascii_end().len());
            if !line.text.is_empty() || !is_ended {
                return Ok(!line.text.is_empty());
            }
        }
    }

    /// Reads to the end of a line, or until it is too long. Returns whether it found that end.
    fn read_raw(&mut self, text: &mut Vec<u8>) -> io::Result<bool> {
        text.clear();
        if std::mem::take(&mut self.after_return) && self.source.fill_buf()?.starts_with(b"\n") {
            self.source.consume(1);
        }
        while text.len() <= MAX_LINE_BYTES {
            let buffer = self.source.fill_buf()?;
            if buffer.is_empty() {
                break;
            }
            let end = memchr::memchr2(b'\n', b'\r', buffer);
            let len = end.unwrap_or(buffer.len());
            text.extend_from_slice(&buffer[..len.min(MAX_LINE_BYTES + 1)]);
            self.after_return = buffer.get(len) == Some(&b'\r');
            self.source.consume(len + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Converts text to UTF-8. The buffer passed to `read` must have room for at least one character of any length.
struct Transcoder<'a> {
    source: &'a mut dyn BufRead,
    decoder: Decoder,
}

impl Read for Transcoder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let input = self.source.fill_buf()?;
            if input.is_empty() {
                return Ok(0);
            }
            let (_, read, written, _) = self.decoder.decode_to_utf8(input, buffer, false);
            self.source.consume(read);
            if written > 0 {
                return Ok(written);
            }
        }
    }
}

/// What separates the fields of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delimiter {
    /// Each such byte, as in CSV.
    Byte(u8),
    /// Any run of white space.
    Spaces,
    /// Nothing: a line is one field.
    None,
}

impl Delimiter {
    /// The delimiters to try, in this order. A field may contain a later one, like a decimal comma between semicolons.
    pub(super) const ALL: [Self; 5] = [
        Self::Byte(b'\t'),
        Self::Byte(b';'),
        Self::Byte(b','),
        Self::Byte(b'|'),
        Self::Spaces,
    ];

    /// The fields of a line, without the white space and the quotes around each. Quotes within a field stay doubled.
    pub(super) fn split(self, text: &[u8]) -> Vec<&[u8]> {
        let separates = |byte: &u8| match self {
            Self::Byte(delimiter) => *byte == delimiter,
            Self::Spaces => byte.is_ascii_whitespace(),
            Self::None => false,
        };
        let mut fields = Vec::with_capacity(8);
        let mut rest = text;
        loop {
            let is_padding = |byte: &&u8| byte.is_ascii_whitespace() && self != Self::Byte(**byte);
            rest = &rest[rest.iter().take_while(is_padding).count()..];
            let quoted = quoted_len(rest).filter(|_| self != Self::None).unwrap_or(0);
            let end = rest[quoted..].iter().position(separates).map(|at| quoted + at);
            let field = rest[..end.unwrap_or(rest.len())].trim_ascii_end();
            fields.push(match field {
                [b'"', inner @ .., b'"'] if field.len() == quoted => inner.trim_ascii(),
                _ => field,
            });
            match end {
                Some(end) => rest = &rest[end + 1..],
                None => return fields,
            }
        }
    }
}

/// The length of the quoted text at the start of `text`, with its quotes.
fn quoted_len(text: &[u8]) -> Option<usize> {
    let mut len = 0;
    while text.get(len) == Some(&b'"') {
        len += 2 + memchr::memchr(b'"', &text[len + 1..])?;
    }
    Some(len)
}
