//! The file that holds one shard's entries, in a directory, in S3 and within an encrypted backup. Integers are little-endian.
//!
//! ```text
//! header   magic "GENSHARD" | format u32 | backup id, 25 bytes | shard u16 | chain u32
//! block    raw_len u32, not 0 | stored_len u32 | entries u32 | CRC32C of the stored bytes u32 | chain u32 | one zstd frame
//! trailer  0 u32 | blocks u32 | entries u64 | chain u32
//!
//! entry    key_len u16 | value_len u32 | version u64 | expires_at_ms u64, or 0 | [database u8 | pinned u8] | key | value
//! ```
//!
//! The highest bit of `value_len` says that `database` and `pinned` are there. It is set only if one of them is not 0, and so only in a
//! backup whose [manifest](crate::manifest) has format 2 or later.
//!
//! `chain` is the CRC32C of all header, block and trailer fields up to it, without earlier chains and without the zstd frames. So a
//! length is checked before it is used, and a block that is missing, repeated, moved or from another file is noticed at once. Later
//! formats keep the header, which lets a reader tell a newer file from a damaged one.

use std::future::ready;
use std::io::Write as _;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use generation_health::BackupId;
use generation_proto::limits::{MAX_KEY_LEN, MAX_VALUE_LEN};

use super::common::{BATCH_LEN, blocking, check_entry, corrupt, is_consistent};
use super::{Batches, Chunks, Items};
use crate::{Entry, Error, Item, LongEntry};

const MAGIC: &[u8] = b"GENSHARD";
const FORMAT: u32 = 1;
const ID_LEN: usize = 25;
const CHAIN_LEN: usize = 4;
const HEADER_LEN: usize = MAGIC.len() + 4 + ID_LEN + 2 + CHAIN_LEN;
/// The length of a block's fields, and of the trailer.
const FIELDS_LEN: usize = 16 + CHAIN_LEN;
const ENTRY_OVERHEAD: usize = 22;
/// The flag in `value_len`, and the length of the fields that it announces.
const EXTENDED: u32 = 1 << 31;
const EXTENSION_LEN: usize = 2;
const MAX_RAW_LEN: usize = ENTRY_OVERHEAD + EXTENSION_LEN + MAX_KEY_LEN + MAX_VALUE_LEN;
const ZSTD_LEVEL: i32 = 1;
/// Blocks that are compressed or decompressed at a time.
const BLOCKS_IN_FLIGHT: usize = 2;

// A block that grows by compression still fits its length field, and a key fits its own.
const _: () = assert!(MAX_RAW_LEN < u32::MAX as usize / 2 && MAX_KEY_LEN <= u16::MAX as usize);

/// Turns entries into a file. After an error, the stream must not be polled again.
pub(crate) fn encode<'a>(id: &BackupId, shard: u16, entries: Items<'a>) -> Chunks<'a> {
    let mut totals = Totals::default();
    let header = totals.seal(
        [
            MAGIC,
            &FORMAT.to_le_bytes(),
            id.as_str().as_bytes(),
            &shard.to_le_bytes(),
        ]
        .concat(),
    );
    assert_eq!(header.len(), HEADER_LEN, "ids have a fixed length");
    let body = regroup(entries)
        .map_ok(|item| blocking(move || Compressed::of(&item).map(Some)))
        .try_buffered(BLOCKS_IN_FLIGHT)
        .chain(stream::once(ready(Ok(None))))
        .map_ok(move |block| match block {
            Some(block) => stream::once(ready(Ok(totals.block_fields(&block))))
                .chain(block.stored)
                .boxed(),
            None => stream::once(ready(Ok(totals.trailer()))).boxed(),
        })
        .try_flatten();
    stream::once(ready(Ok(header))).chain(body).boxed()
}

/// Checks the header of the file that messages call `part`, and returns its entries, a block at a time.
pub(crate) async fn decode(
    part: String,
    id: &BackupId,
    shard: u16,
    chunks: Chunks<'static>,
) -> Result<Batches<'static>, Error> {
    let mut reader = Reader {
        part: part.clone(),
        chunks,
        chunk: Bytes::new(),
        totals: Totals::default(),
    };
    reader.header(id, shard).await?;
    let blocks = stream::try_unfold(reader, |mut reader| async move {
        Ok(reader.block().await?.map(|block| (block, reader)))
    });
    // `buffered` keeps a read error behind the blocks that precede it, so that it is the stream's last item.
    let batches = blocks.map(move |block: Result<Block, Error>| {
        let part = part.clone();
        let task = block.map(|block| blocking(move || block.decompress(&part)));
        async move { task?.await }
    });
    Ok(batches.buffered(BLOCKS_IN_FLIGHT).boxed())
}

/// Regroups batches into the contents of blocks: at most [`BATCH_LEN`] bytes, or one longer entry.
fn regroup(items: Items<'_>) -> Items<'_> {
    let start = (items.fuse(), Vec::<Entry>::new().into_iter(), None::<LongEntry>);
    stream::try_unfold(start, |(mut items, mut rest, mut long)| async move {
        let mut block = Vec::new();
        let mut len = 0;
        while long.is_none() {
            if let Some(entry) = rest.as_slice().first() {
                check_entry(entry)?;
                len += encoded_len(entry);
                if len > BATCH_LEN && !block.is_empty() {
                    break;
                }
                block.extend(rest.next());
            } else {
                match items.try_next().await? {
                    Some(Item::Batch(batch)) => rest = batch.into_iter(),
                    Some(Item::Long(entry)) => long = Some(entry),
                    None => break,
                }
            }
        }
        let item = if block.is_empty() {
            long.take().map(Item::Long)
        } else {
            Some(Item::Batch(block))
        };
        Ok(item.map(|item| (item, (items, rest, long))))
    })
    .boxed()
}

fn encoded_len(entry: &Entry) -> usize {
    ENTRY_OVERHEAD + usize::from(entry.is_extended()) * EXTENSION_LEN + entry.key.len() + entry.value.len()
}

/// Appends an entry whose value has `value_len` bytes, with as many of them as it holds.
fn put_entry(raw: &mut Vec<u8>, entry: &Entry, value_len: usize) {
    raw.put_u16_le(entry.key.len() as u16);
    raw.put_u32_le(value_len as u32 | if entry.is_extended() { EXTENDED } else { 0 });
    raw.put_u64_le(entry.version);
    raw.put_u64_le(entry.expires_at_ms.unwrap_or(0));
    if entry.is_extended() {
        raw.extend([entry.database, entry.is_pinned.into()]);
    }
    raw.extend_from_slice(&entry.key);
    raw.extend_from_slice(&entry.value);
}

/// A block that is to be written.
struct Compressed {
    raw_len: u32,
    stored_len: u32,
    entries: u32,
    crc: u32,
    stored: Chunks<'static>,
}

impl Compressed {
    fn of(item: &Item) -> Result<Self, Error> {
        let entries = match item {
            Item::Batch(entries) => entries,
            Item::Long(long) => return Self::of_long(long),
        };
        let mut raw = Vec::with_capacity(entries.iter().map(encoded_len).sum());
        for entry in entries {
            put_entry(&mut raw, entry, entry.value.len());
        }
        let mut stored = zstd::bulk::compress(&raw, ZSTD_LEVEL).map_err(|error| uncompressed(raw.len(), &error))?;
        stored.shrink_to_fit();
        Ok(Self {
            raw_len: raw.len() as u32,
            stored_len: stored.len() as u32,
            entries: entries.len() as u32,
            crc: crc32c::crc32c(&stored),
            stored: stream::once(ready(Ok(stored.into()))).boxed(),
        })
    }

    /// Compresses piece by piece into another spool, because the frame's length and checksum precede it.
    fn of_long(long: &LongEntry) -> Result<Self, Error> {
        check_entry(&long.head)?;
        let mut head = Vec::new();
        let mut stored = long.rest.sibling()?;
        let mut crc = 0;
        put_entry(&mut head, &long.head, long.value_len());
        let raw_len = head.len() + long.rest.len_bytes();
        let failed = |error| uncompressed(raw_len, &error);
        let mut store = |bytes: Vec<u8>| {
            crc = crc32c::crc32c_append(crc, &bytes);
            stored.push(&bytes)
        };
        let mut encoder = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL).map_err(failed)?;
        encoder.set_pledged_src_size(Some(raw_len as u64)).map_err(failed)?;
        encoder.write_all(&head).map_err(failed)?;
        for piece in long.rest.pieces() {
            encoder.write_all(&piece?).map_err(failed)?;
            store(std::mem::take(encoder.get_mut()))?;
        }
        store(encoder.finish().map_err(failed)?)?;
        Ok(Self {
            raw_len: raw_len as u32,
            stored_len: stored.len_bytes() as u32,
            entries: 1,
            crc,
            stored: stream::iter(stored.into_pieces()).boxed(),
        })
    }
}

fn uncompressed(raw_len: usize, error: &std::io::Error) -> Error {
    Error::Unavailable(format!("cannot compress {raw_len} bytes: {error}"))
}

/// A block that has been read.
struct Block {
    raw_len: u32,
    entries: u32,
    crc: u32,
    stored: Bytes,
}

impl Block {
    fn decompress(self, part: &str) -> Result<Vec<Entry>, Error> {
        if crc32c::crc32c(&self.stored) != self.crc {
            return Err(corrupt(part, "a block does not match its checksum"));
        }
        let raw_len = self.raw_len as usize;
        let mut raw = Vec::new();
        raw.try_reserve_exact(raw_len)
            .map_err(|_| Error::Unavailable(format!("no memory for a block of {raw_len} bytes of {part}")))?;
        // The output is limited to the vector's capacity, whatever the frame claims.
        zstd::bulk::Decompressor::new()
            .and_then(|mut zstd| zstd.decompress_to_buffer(&self.stored, &mut raw))
            .map_err(|error| corrupt(part, format!("a block cannot be decompressed: {error}")))?;
        let entries = (raw.len() == raw_len).then(|| parse_entries(raw.into(), self.entries as usize));
        entries
            .flatten()
            .ok_or_else(|| corrupt(part, "a block does not hold the entries that it announces"))
    }
}

/// Exactly `count` entries, as slices of `raw`.
fn parse_entries(mut raw: Bytes, count: usize) -> Option<Vec<Entry>> {
    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let key_len = usize::from(raw.try_get_u16_le().ok()?);
        let word = raw.try_get_u32_le().ok()?;
        let value_len = (word & !EXTENDED) as usize;
        let version = raw.try_get_u64_le().ok()?;
        let expires_at_ms = raw.try_get_u64_le().ok()?;
        let [database, pinned] = if word & EXTENDED == 0 {
            [0, 0]
        } else {
            raw.try_get_u16().ok()?.to_be_bytes()
        };
        if key_len == 0 || pinned > 1 || value_len > MAX_VALUE_LEN || key_len + value_len > raw.len() {
            return None;
        }
        entries.push(Entry {
            key: raw.split_to(key_len),
            value: raw.split_to(value_len),
            version,
            expires_at_ms: (expires_at_ms != 0).then_some(expires_at_ms),
            database,
            is_pinned: pinned == 1,
        });
    }
    (raw.is_empty() && entries.iter().all(is_consistent)).then_some(entries)
}

/// What has been written or read of a file so far.
#[derive(Default)]
struct Totals {
    chain: u32,
    blocks: u32,
    entries: u64,
}

impl Totals {
    fn block_fields(&mut self, block: &Compressed) -> Bytes {
        self.count(block.entries);
        let fields = [block.raw_len, block.stored_len, block.entries, block.crc];
        self.seal(fields.map(u32::to_le_bytes).concat())
    }

    fn trailer(&mut self) -> Bytes {
        self.seal([&[0; 4][..], &self.blocks.to_le_bytes(), &self.entries.to_le_bytes()].concat())
    }

    fn count(&mut self, entries: u32) {
        self.blocks = self.blocks.wrapping_add(1);
        self.entries += u64::from(entries);
    }

    /// Appends the chain to `fields`.
    fn seal(&mut self, mut fields: Vec<u8>) -> Bytes {
        self.chain = crc32c::crc32c_append(self.chain, &fields);
        fields.put_u32_le(self.chain);
        fields.into()
    }

    /// Takes the chain off `fields`, if it is right.
    fn unseal(&mut self, mut fields: Bytes) -> Option<Bytes> {
        let chain = fields.split_off(fields.len() - CHAIN_LEN).get_u32_le();
        self.chain = crc32c::crc32c_append(self.chain, &fields);
        (chain == self.chain).then_some(fields)
    }
}

/// Cuts a file into blocks.
struct Reader {
    part: String,
    chunks: Chunks<'static>,
    /// What is left of the last chunk.
    chunk: Bytes,
    totals: Totals,
}

impl Reader {
    async fn header(&mut self, id: &BackupId, shard: u16) -> Result<(), Error> {
        let header = self.take(HEADER_LEN).await?;
        let part = &self.part;
        if !header.starts_with(MAGIC) {
            return Err(corrupt(part, "it does not begin like a shard file"));
        }
        let Some(mut header) = self.totals.unseal(header) else {
            return Err(corrupt(part, "its header does not match its checksum"));
        };
        header.advance(MAGIC.len());
        let format = header.get_u32_le();
        let its_id = header.split_to(ID_LEN);
        let its_shard = header.get_u16_le();
        if format > FORMAT {
            return Err(Error::Usage(format!(
                "{part} has format {format}, and this version reads format {FORMAT}; use a newer version of Generation"
            )));
        }
        if format != FORMAT {
            return Err(corrupt(part, format!("there is no format {format}")));
        }
        if its_id != id.as_str() || its_shard != shard {
            let problem = format!("it holds shard {its_shard} of backup {}", its_id.escape_ascii());
            return Err(corrupt(part, problem));
        }
        Ok(())
    }

    /// The next block, or `None` after a valid trailer.
    async fn block(&mut self) -> Result<Option<Block>, Error> {
        let fields = self.take(FIELDS_LEN).await?;
        let Some(mut fields) = self.totals.unseal(fields) else {
            let problem = format!("a checksum does not match after {} blocks", self.totals.blocks);
            return Err(corrupt(&self.part, problem));
        };
        let raw_len = fields.get_u32_le();
        if raw_len == 0 {
            if (fields.get_u32_le(), fields.get_u64_le()) != (self.totals.blocks, self.totals.entries) {
                return Err(corrupt(&self.part, "the counts in its trailer are wrong"));
            }
            if self.fill().await? {
                return Err(corrupt(&self.part, "there are bytes after its trailer"));
            }
            return Ok(None);
        }
        let stored_len = fields.get_u32_le() as usize;
        let entries = fields.get_u32_le();
        let crc = fields.get_u32_le();
        let max_raw_len = if entries == 1 { MAX_RAW_LEN } else { BATCH_LEN };
        if raw_len as usize > max_raw_len
            || entries as usize > raw_len as usize / ENTRY_OVERHEAD
            || stored_len > zstd::zstd_safe::compress_bound(raw_len as usize)
        {
            return Err(corrupt(&self.part, "a block has an impossible length"));
        }
        self.totals.count(entries);
        Ok(Some(Block {
            raw_len,
            entries,
            crc,
            stored: self.take(stored_len).await?,
        }))
    }

    /// The next `len` bytes. Memory grows with what arrives, not with `len`.
    async fn take(&mut self, len: usize) -> Result<Bytes, Error> {
        if self.chunk.len() >= len {
            return Ok(self.chunk.split_to(len));
        }
        let mut taken = BytesMut::with_capacity(len.min(BATCH_LEN));
        while taken.len() < len {
            if !self.fill().await? {
                return Err(corrupt(&self.part, "it is truncated"));
            }
            taken.extend_from_slice(&self.chunk.split_to(self.chunk.len().min(len - taken.len())));
        }
        Ok(taken.freeze())
    }

    /// Whether the file has another byte, which is then in `chunk`.
    async fn fill(&mut self) -> Result<bool, Error> {
        while self.chunk.is_empty() {
            match self.chunks.try_next().await? {
                Some(chunk) => self.chunk = chunk,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}
