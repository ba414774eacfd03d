//! One value, as `DUMP` returns it and `RESTORE` takes it.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use crc::{Digest, Table};

use crate::decoder::{Decoder, Encoding, Loss, Shape, Visit};
use crate::encoder::Head;
use crate::error::{Error, Problem};
use crate::format::{CRC, Progress, is_known};
use crate::input::Input;

/// The bytes that are copied or summed between two reports.
const PIECE_BYTES: usize = 64 << 10;

/// What a payload held.
#[derive(Debug)]
pub struct Decoded {
    /// Its type.
    pub shape: Shape,
    /// The length of a string above the limit. The items are then incomplete.
    pub too_long: Option<u64>,
    /// What the items lack.
    pub losses: BTreeMap<Loss, u64>,
}

/// The payload of a value.
pub fn encode(head: Head, body: &[u8]) -> Vec<u8> {
    encode_in_steps(head, body, &mut |_| {})
}

/// As [`encode`], with reports.
pub fn encode_in_steps(head: Head, body: &[u8], progress: Progress<'_>) -> Vec<u8> {
    let mut payload = Vec::with_capacity(body.len() + 20);
    payload.push(head.code);
    head.put_count(&mut payload);
    for piece in body.chunks(PIECE_BYTES) {
        payload.extend_from_slice(piece);
        progress(piece.len());
    }
    payload.extend(head.version.to_le_bytes());
    payload.extend(checksum(&payload, progress).to_le_bytes());
    payload
}

/// Writes the payload of a value whose body comes in pieces.
pub struct Writer<W> {
    out: W,
    digest: Digest<'static, u64, Table<16>>,
    version: u16,
}

impl<W: Write> Writer<W> {
    /// Writes what precedes the body.
    pub fn new(head: Head, out: W) -> io::Result<Self> {
        let digest = CRC.digest();
        let version = head.version;
        let mut start = vec![head.code];
        head.put_count(&mut start);
        let mut writer = Self { out, digest, version };
        writer.add(&start).map(|()| writer)
    }

    /// Writes the next piece of the body.
    pub fn add(&mut self, piece: &[u8]) -> io::Result<()> {
        self.digest.update(piece);
        self.out.write_all(piece)
    }

    /// Writes what follows the body.
    pub fn finish(mut self) -> io::Result<W> {
        self.add(&self.version.to_le_bytes())?;
        self.out.write_all(&self.digest.finalize().to_le_bytes())?;
        Ok(self.out)
    }
}

fn checksum(bytes: &[u8], progress: Progress<'_>) -> u64 {
    let mut digest = CRC.digest();
    for piece in bytes.chunks(PIECE_BYTES) {
        digest.update(piece);
        progress(piece.len());
    }
    digest.finalize()
}

/// Bytes that report how they are read.
struct Source<'a> {
    rest: &'a [u8],
    progress: Progress<'a>,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.rest.read(buffer).inspect(|len| (self.progress)(*len))
    }
}

/// Checks a payload's version and checksum, and then passes its items to `visit`. The other arguments are those of [`crate::Reader::new`].
pub fn decode(payload: &[u8], max_string_bytes: usize, now_ms: u64, visit: Visit<'_>) -> Result<Decoded, Error> {
    decode_in_steps(payload, (max_string_bytes, now_ms), visit, &mut |_| {})
}

/// As [`decode`], with reports.
pub fn decode_in_steps(
    payload: &[u8],
    (max_string_bytes, now_ms): (usize, u64),
    visit: Visit<'_>,
    progress: Progress<'_>,
) -> Result<Decoded, Error> {
    let refusal = |problem| Error {
        offset: payload.len() as u64,
        problem,
    };
    let (summed, sum) = payload.split_last_chunk().ok_or_else(|| refusal(Problem::Checksum))?;
    let is_intact = checksum(summed, progress) == u64::from_le_bytes(*sum);
    let parts = summed.split_last_chunk().filter(|_| is_intact);
    let (value, version) = parts.ok_or_else(|| refusal(Problem::Checksum))?;
    let version = u16::from_le_bytes(*version);
    if !is_known(version) {
        return Err(refusal(Problem::Version(version)));
    }
    let mut decoder = Decoder::new(Input::new(Source { rest: value, progress }, max_string_bytes), now_ms);
    let code = decoder.input.byte()?;
    let encoding = Encoding::of(code, version).ok_or_else(|| decoder.input.error(Problem::Unknown(code)))?;
    decoder.value(encoding, visit)?;
    if decoder.input.offset() != value.len() as u64 {
        return Err(decoder.input.damaged("bytes follow the value"));
    }
    Ok(Decoded {
        shape: encoding.shape(),
        too_long: decoder.input.too_long,
        losses: decoder.losses,
    })
}
