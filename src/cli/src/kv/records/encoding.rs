//! The character encoding of an imported file: detection, and streaming conversion to UTF-8.
//!
//! A byte-order mark or the NUL pattern of UTF-16 decides; otherwise `--encoding` does. Other encodings are never guessed.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

use super::invalid_data;

/// Written in place of malformed input. It never occurs in UTF-8, so the line that holds it is reported by number.
const MALFORMED: u8 = 0xff;

/// Parses the value of `--encoding`.
pub(crate) fn parse_encoding(label: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(label.as_bytes()).ok_or_else(|| {
        "unknown encoding; use a name such as utf-8, utf-16, windows-1252, iso-8859-2, macintosh, shift_jis or gbk"
            .to_owned()
    })
}

/// An input converted to UTF-8, without its byte-order mark.
pub(super) struct Text<'a> {
    pub(super) input: Box<dyn BufRead + 'a>,
    /// The encoding of the source, if the file or the user declared one.
    pub(super) encoding: Option<&'static Encoding>,
}

impl<'a> Text<'a> {
    /// Reads the first bytes of `input` to choose a decoder, and refuses files that are not text.
    pub(super) fn open(mut input: impl BufRead + 'a, named: Option<&'static Encoding>) -> io::Result<Self> {
        let mut head = Vec::new();
        input.by_ref().take(4).read_to_end(&mut head)?;
        let refuse = |reason: &str| Err(invalid_data(reason));
        let (encoding, mark_len) = match head[..] {
            [0xff, 0xfe, 0, 0] | [0, 0, 0xfe, 0xff] => {
                return refuse("the file is UTF-32; convert it with `iconv -f utf-32 -t utf-8`");
            }
            [b'P', b'K', 3, 4] | [0xd0, 0xcf, 0x11, 0xe0] => {
                return refuse("the file is a spreadsheet workbook or a zip archive; save the sheet as CSV");
            }
            [0x1f, 0x8b, ..] => return refuse("the file is compressed; pipe it through `zcat` and import `-`"),
            [0x28, 0xb5, 0x2f, 0xfd] => {
                return refuse("the file is compressed; pipe it through `zstdcat` and import `-`");
            }
            // The manual promises that UTF-16 is detected, and some exports have no mark.
            [1..=0xff, 0, 1..=0xff, 0] => (Some(UTF_16LE), 0),
            [0, 1..=0xff, 0, 1..=0xff] => (Some(UTF_16BE), 0),
            _ => Encoding::for_bom(&head).map_or((named, 0), |(marked, len)| (Some(marked), len)),
        };
        let input = io::Cursor::new(head.split_off(mark_len)).chain(input);
        let input: Box<dyn BufRead + 'a> = match encoding.filter(|&encoding| encoding != UTF_8) {
            None => Box::new(input),
            Some(encoding) => Box::new(BufReader::with_capacity(
                64 << 10,
                Converter {
                    input,
                    decoder: encoding.new_decoder_without_bom_handling(),
                    finished: false,
                },
            )),
        };
        Ok(Self { input, encoding })
    }
}

/// The reason to report for a line that is not UTF-8 after conversion from `encoding`.
pub(super) fn malformed(encoding: Option<&'static Encoding>) -> String {
    format!(
        "the line is not valid {}; name the file's encoding with --encoding, such as --encoding windows-1252",
        encoding.unwrap_or(UTF_8).name()
    )
}

/// Converts to UTF-8, and marks malformed input instead of replacing it, so that no altered value is stored.
///
/// Only read through a [`BufReader`], whose buffer always has room for a character and [`MALFORMED`].
struct Converter<R> {
    input: R,
    decoder: Decoder,
    finished: bool,
}

impl<R: BufRead> Read for Converter<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let room = out.len() - 1;
        while !self.finished {
            let source = self.input.fill_buf()?;
            let last = source.is_empty();
            let (result, read, mut written) =
                self.decoder
                    .decode_to_utf8_without_replacement(source, &mut out[..room], last);
            self.input.consume(read);
            match result {
                DecoderResult::InputEmpty => self.finished = last,
                DecoderResult::OutputFull => {}
                DecoderResult::Malformed(..) => {
                    out[written] = MALFORMED;
                    written += 1;
                }
            }
            if written > 0 {
                return Ok(written);
            }
        }
        Ok(0)
    }
}
