//! The bytes of a trace file, decompressed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// The file extension and the magic bytes of each compression format.
const PACKINGS: [(&str, &[u8]); 3] = [("gz", b"\x1f\x8b"), ("zst", b"\x28\xb5\x2f\xfd"), ("xz", b"\xfd7zXZ\0")];
/// Bytes of memory that the xz decoder needs for each byte of output, at most. It has no streaming interface.
const XZ_EXPANSION: u64 = 4;
/// The longest index of an xz file that is read.
const MAX_XZ_INDEX_BYTES: u64 = 16 << 20;

/// Opens a trace, and decompresses it if its extension names a compression format. A text trace is also recognized as compressed by its
/// magic bytes. A binary trace is not, because it can start with any bytes.
pub(super) fn open(path: &Path, is_binary: bool, memory_bytes: u64) -> io::Result<Box<dyn BufRead>> {
    let mut raw = BufReader::with_capacity(1 << 20, File::open(path)?);
    let head = raw.fill_buf()?;
    let packing = PACKINGS.iter().find(|(ending, magic)| {
        path.extension().is_some_and(|end| end.eq_ignore_ascii_case(ending)) || !is_binary && head.starts_with(magic)
    });
    Ok(match packing.map(|(ending, _)| *ending) {
        Some("gz") => Box::new(BufReader::new(flate2::read::MultiGzDecoder::new(raw))),
        Some("zst") => Box::new(BufReader::new(ZstdFrames {
            source: raw,
            frame: None,
        })),
        Some(_) => Box::new(Cursor::new(unpack_xz(raw, memory_bytes)?)),
        None => Box::new(raw),
    })
}

/// Decodes all frames of a Zstandard file. One that was compressed in parallel, or joined from parts, has several.
struct ZstdFrames<R> {
    source: R,
    frame: Option<FrameDecoder>,
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match &mut self.frame {
                Some(frame) if frame.can_collect() > 0 => return frame.read(buffer),
                Some(frame) if !frame.is_finished() => {
                    let decoded = frame.decode_blocks(&mut self.source, BlockDecodingStrategy::UptoBlocks(1));
                    decoded.map_err(io::Error::other)?;
                }
                _ if self.source.fill_buf()?.is_empty() => return Ok(0),
                _ => self.frame = self.next_frame()?,
            }
        }
    }
}

impl<R: BufRead> ZstdFrames<R> {
    /// Reads the header of a frame; `None` if the frame has no data and was skipped.
    fn next_frame(&mut self) -> io::Result<Option<FrameDecoder>> {
        let mut frame = FrameDecoder::new();
        match frame.init(&mut self.source) {
            Ok(()) => Ok(Some(frame)),
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                io::copy(&mut self.source.by_ref().take(length.into()), &mut io::sink())?;
                Ok(None)
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

fn unpack_xz(mut raw: BufReader<File>, memory_bytes: u64) -> io::Result<Vec<u8>> {
    const REMEDY: &str = "pass --trace <(xz -dc FILE)";
    let len = xz_len(raw.get_ref()).ok_or_else(|| {
        io::Error::other(format!(
            "it does not end like an xz file, so it may be truncated; for a pipe or for joined files, {REMEDY}"
        ))
    })?;
    if len > memory_bytes / XZ_EXPANSION {
        return Err(io::Error::other(format!(
            "an xz file is unpacked in memory, which is too small for its {} MiB: {REMEDY}",
            len >> 20
        )));
    }
    let mut bytes = Vec::with_capacity(len as usize);
    raw.rewind()?;
    lzma_rs::xz_decompress(&mut raw, &mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

/// The unpacked length of a file that is one xz stream, by its index ("The .xz File Format", sections 2.1 and 4).
fn xz_len(file: &File) -> Option<u64> {
    const HEADER_BYTES: u64 = 12;
    let mut footer = [0; 12];
    let index_end = file.metadata().ok()?.len().checked_sub(footer.len() as u64)?;
    file.read_exact_at(&mut footer, index_end).ok()?;
    let index_len = 4 * (1 + u64::from(u32::from_le_bytes(footer[4..8].try_into().ok()?)));
    if !footer.ends_with(b"YZ") || index_len > MAX_XZ_INDEX_BYTES {
        return None;
    }
    let index_start = index_end.checked_sub(index_len)?;
    let mut index = vec![0; index_len as usize];
    file.read_exact_at(&mut index, index_start).ok()?;
    let mut rest = index.strip_prefix(&[0])?;
    let mut number = || prost::encoding::decode_varint(&mut rest).ok();
    let mut packed = HEADER_BYTES;
    let mut unpacked = 0_u64;
    for _ in 0..number()? {
        packed = packed.checked_add(number()?.checked_next_multiple_of(4)?)?;
        unpacked = unpacked.checked_add(number()?)?;
    }
    (packed == index_start).then_some(unpacked)
}
