//! The one reader of bytes: it counts them, sums them, and reads lengths and strings.

use std::io::{self, Read, Write as _};

use crc::{Digest, Table};

use crate::error::{Error, Problem};
use crate::format::CRC;
use crate::lzf;

/// No server stores a longer string, so a longer length is damage.
const MAX_PLAUSIBLE_BYTES: u64 = 4 << 30;

/// Bytes by which a string's buffer grows ahead of the input.
const STEP_BYTES: usize = 64 << 10;

/// See the module. It reads no byte beyond those that it is asked for.
pub(crate) struct Input<R> {
    source: R,
    offset: u64,
    digest: Digest<'static, u64, Table<16>>,
    max_string_bytes: u64,
    /// The length of a string that was passed over, because it exceeds the limit.
    pub(crate) too_long: Option<u64>,
    compressed: Vec<u8>,
}

impl<R: Read> Input<R> {
    pub(crate) fn new(source: R, max_string_bytes: usize) -> Self {
        Self {
            source,
            offset: 0,
            digest: CRC.digest(),
            max_string_bytes: max_string_bytes as u64,
            too_long: None,
            compressed: Vec::new(),
        }
    }

    pub(crate) const fn offset(&self) -> u64 {
        self.offset
    }

    /// The checksum of the bytes so far.
    pub(crate) fn checksum(&self) -> u64 {
        self.digest.clone().finalize()
    }

    pub(crate) const fn error(&self, problem: Problem) -> Error {
        let offset = self.offset;
        Error { offset, problem }
    }

    pub(crate) const fn damaged(&self, what: &'static str) -> Error {
        self.error(Problem::Damaged(what))
    }

    pub(crate) fn fill(&mut self, buffer: &mut [u8]) -> Result<(), Error> {
        let mut done = 0;
        while done < buffer.len() {
            match self.source.read(&mut buffer[done..]) {
                Ok(0) => return Err(self.error(Problem::Cut)),
                Ok(len) => (done, self.offset) = (done + len, self.offset + len as u64),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(self.error(Problem::Cut)),
                Err(error) => return Err(self.error(Problem::Io(error))),
            }
        }
        self.digest.update(buffer);
        Ok(())
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).map(|()| bytes)
    }

    pub(crate) fn byte(&mut self) -> Result<u8, Error> {
        self.array().map(|[byte]| byte)
    }

    /// A time in milliseconds since the Unix epoch. `None` for a negative one, which stands for never.
    pub(crate) fn time(&mut self) -> Result<Option<u64>, Error> {
        Ok(i64::from_le_bytes(self.array()?).try_into().ok())
    }

    pub(crate) fn length(&mut self) -> Result<u64, Error> {
        let first = self.byte()?;
        self.length_from(first)
    }

    pub(crate) fn skip_lengths(&mut self, count: usize) -> Result<(), Error> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    fn length_from(&mut self, first: u8) -> Result<u64, Error> {
        Ok(match first {
            0..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            _ => return Err(self.damaged("a length has an unknown encoding")),
        })
    }

    /// Replaces `out` by the next string. One above the limit is passed over: `out` is then empty, and the result `false`.
    pub(crate) fn string(&mut self, out: &mut Vec<u8>) -> Result<bool, Error> {
        out.clear();
        let number: i32 = match self.byte()? {
            0xc0 => i8::from_le_bytes(self.array()?).into(),
            0xc1 => i16::from_le_bytes(self.array()?).into(),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => return self.compressed(out),
            first => {
                let len = self.length_from(first)?;
                return self.bytes(len, len, out);
            }
        };
        write!(out, "{number}").expect("invariant: a vector takes every write");
        Ok(true)
    }

    /// Passes over a string that no value needs.
    pub(crate) fn skip_string(&mut self) -> Result<(), Error> {
        let too_long = self.too_long;
        self.string(&mut Vec::new())?;
        self.too_long = too_long;
        Ok(())
    }

    fn compressed(&mut self, out: &mut Vec<u8>) -> Result<bool, Error> {
        let stored_len = self.length()?;
        let len = self.length()?;
        if len > stored_len.saturating_mul(lzf::MAX_RATIO) {
            return Err(self.damaged("a compressed string claims more bytes than it can hold"));
        }
        let mut compressed = std::mem::take(&mut self.compressed);
        let is_kept = self.bytes(stored_len, len.max(stored_len), &mut compressed)?;
        if is_kept && lzf::decompress(&compressed, len as usize, out).is_none() {
            return Err(self.damaged("a compressed string does not have the length that it claims"));
        }
        self.compressed = compressed;
        Ok(is_kept)
    }

    /// Reads `len` bytes, and keeps them if the string of `whole_len` bytes that they stand for is within the limit.
    fn bytes(&mut self, mut len: u64, whole_len: u64, out: &mut Vec<u8>) -> Result<bool, Error> {
        if whole_len > MAX_PLAUSIBLE_BYTES {
            return Err(self.damaged("a string claims more than 4 GiB"));
        }
        let is_kept = whole_len <= self.max_string_bytes;
        out.clear();
        while len > 0 {
            let start = out.len();
            let step = len.min(STEP_BYTES as u64);
            out.resize(start + step as usize, 0);
            self.fill(&mut out[start..])?;
            len -= step;
            if !is_kept {
                out.clear();
            }
        }
        self.too_long = self.too_long.or((!is_kept).then_some(whole_len));
        Ok(is_kept)
    }
}
