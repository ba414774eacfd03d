//! The bytes of one entry in its cell.
//!
//! ```text
//!  0         8       12      16               20
//!  +---------+-------+-------+----------------+-------------+---------------+-----+-------+
//!  | version | newer | older | lengths, flags | [expiry: 6] | [tag: 1]      | key | value |
//!  +---------+-------+-------+----------------+-------------+---------------+-----+-------+
//!
//!  lengths and flags: 11 bits key length, 13 bits value length, 8 flags
//! ```
//! Little-endian. Expiry and tag are there if their flags say so. The tag is the database, plus the [`Form`] of the value. If the entry or its key is too large for a cell, its value length is
//! [`ELSEWHERE`], and where the key would be stand the 4-byte number of its extent, which has key and value, and 2 bytes of key
//! length. A free cell has a key length of zero, which no entry has, and in its first two bytes the next free cell of its page.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::classes::{MAX_STRIDE, MIN_STRIDE};

/// It has a tag: it is in a database other than 0, or a collection.
pub(crate) const TAGGED: u8 = 1;
/// It is never evicted. Only a collection, or a string with an expiry, can be pinned.
pub(crate) const PINNED: u8 = 1 << 1;
/// Which snapshots have seen it: compared with the store's parity.
pub(crate) const PARITY: u8 = 1 << 2;
/// It was offered for removal.
pub(crate) const OFFERED: u8 = 1 << 3;
/// It has an expiry.
pub(crate) const EXPIRES: u8 = 1 << 4;
/// S3-FIFO: it is in the main queue. LRU: the high bit of its age stamp.
pub(crate) const MAIN: u8 = 1 << 5;
/// S3-FIFO: how often it was asked for, at most 3. LRU: the low bits of its age stamp.
pub(crate) const USES: u8 = 3 << USES_SHIFT;
pub(crate) const USES_SHIFT: u32 = 6;
/// LRU: the same three bits as an age stamp.
pub(crate) const STAMP_SHIFT: u32 = 5;

/// The flags are the highest byte of the word.
const FLAGS_SHIFT: u32 = 24;

const KEY_BITS: u32 = 11;
const KEY_MASK: u32 = (1 << KEY_BITS) - 1;
const VALUE_MASK: u32 = (1 << (FLAGS_SHIFT - KEY_BITS)) - 1;

/// Both lengths; the other bits of the word are flags.
const LENGTHS: u32 = (1 << FLAGS_SHIFT) - 1;

/// The value length that says that key and value are in an extent.
const ELSEWHERE: u32 = VALUE_MASK;

const HEADER_BYTES: usize = size_of::<Header>();
const EXPIRY_BYTES: usize = 6;
const EXTENT_BYTES: usize = 6;

const _: () = assert!(HEADER_BYTES == 20);
const _: () = assert!(
    HEADER_BYTES + EXPIRY_BYTES + EXTENT_BYTES <= MIN_STRIDE,
    "in database 0, an extent's cell is of the first class"
);
const _: () = assert!(
    MAX_STRIDE - HEADER_BYTES < ELSEWHERE as usize,
    "lengths of what fits a cell fit their bits"
);

/// A cell as it is looked at: long enough for the longest lengths that a header can hold, so that none of them needs a check. Its class says how
/// much of it is its own.
pub(crate) type Cell = [u8; HEADER_BYTES + EXPIRY_BYTES + 2 * ELSEWHERE as usize];

/// The bits of a tag that are the database.
const DATABASE_MASK: u8 = 0x0f;

/// What a value is. The numbers are the upper half of a tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    String = 0,
    /// A collection's elements.
    Packed = 0x10,
    /// The description of a collection's tree. It is always in an extent, whose number names the tree.
    Tree = 0x20,
}

impl Form {
    pub(crate) const fn of_collection(has_tree: bool) -> Self {
        if has_tree { Self::Tree } else { Self::Packed }
    }
}

/// What every entry begins with.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Unaligned, KnownLayout, Immutable)]
#[repr(C)]
pub(crate) struct Header {
    pub(crate) version: U64,
    pub(crate) newer: U32,
    pub(crate) older: U32,
    /// Always read and written as one word: the processor waits where it finds part of what it reads just written.
    word: U32,
}

impl Header {
    /// The length of the key, if it is in the cell.
    #[inline]
    pub(crate) fn key_len(&self) -> usize {
        (self.word.get() & KEY_MASK) as usize
    }

    /// The length of the value, if it is in the cell.
    #[inline]
    pub(crate) fn value_len(&self) -> usize {
        (self.word.get() >> KEY_BITS & VALUE_MASK) as usize
    }

    /// Whether key and value are in an extent.
    #[inline]
    pub(crate) fn in_extent(&self) -> bool {
        self.word.get() >> KEY_BITS & VALUE_MASK == ELSEWHERE
    }

    /// Sets the flags, and the lengths of a key and a value that are in the cell.
    #[inline]
    pub(crate) fn describe(&mut self, flags: u8, key_len: usize, value_len: usize) {
        self.word.set(u32::from(flags) << FLAGS_SHIFT);
        self.set_lengths(key_len, value_len);
    }

    /// Sets the lengths of a key and a value that are in the cell.
    #[inline]
    pub(crate) fn set_lengths(&mut self, key_len: usize, value_len: usize) {
        debug_assert!(inline_bytes(key_len, value_len, 0).is_some() && key_len > 0);
        self.put_lengths(key_len as u32, value_len as u32);
    }

    /// Says that key and value are in an extent.
    pub(crate) fn set_in_extent(&mut self) {
        self.put_lengths(1, ELSEWHERE);
    }

    #[inline]
    fn put_lengths(&mut self, key_len: u32, value_len: u32) {
        let flags = self.word.get() & !LENGTHS;
        self.word.set(key_len | value_len << KEY_BITS | flags);
    }

    /// All flags, each in its bit.
    #[inline]
    pub(crate) fn flags(&self) -> u8 {
        (self.word.get() >> FLAGS_SHIFT) as u8
    }

    #[inline]
    pub(crate) fn set_flags(&mut self, flags: u8) {
        let lengths = self.word.get() & LENGTHS;
        self.word.set(lengths | u32::from(flags) << FLAGS_SHIFT);
    }

    #[inline]
    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags() & flag != 0
    }

    #[inline]
    pub(crate) fn set(&mut self, flag: u8, on: bool) {
        let flags = self.flags();
        self.set_flags(if on { flags | flag } else { flags & !flag });
    }

    /// The S3-FIFO use count.
    pub(crate) fn uses(&self) -> u8 {
        self.flags() >> USES_SHIFT
    }

    pub(crate) fn set_uses(&mut self, uses: u8) {
        self.set_flags(self.flags() & !USES | uses << USES_SHIFT);
    }

    /// The LRU age stamp, 0 to 7.
    pub(crate) fn stamp(&self) -> u8 {
        self.flags() >> STAMP_SHIFT
    }

    pub(crate) fn set_stamp(&mut self, stamp: u8) {
        self.set_flags(self.flags() & ((1 << STAMP_SHIFT) - 1) | stamp << STAMP_SHIFT);
    }

    /// Where the key (or the extent's number) begins.
    #[inline]
    pub(crate) fn body_start(&self) -> usize {
        body_start(self.flags())
    }
}

#[inline]
const fn body_start(flags: u8) -> usize {
    let expiry = if flags & EXPIRES == 0 { 0 } else { EXPIRY_BYTES };
    HEADER_BYTES + expiry + (flags & TAGGED) as usize
}

#[inline]
pub(crate) fn header(cell: &Cell) -> &Header {
    let (header, _) = Header::ref_from_prefix(cell).expect("invariant: a cell is larger than a header");
    header
}

#[inline]
pub(crate) fn header_mut(cell: &mut Cell) -> &mut Header {
    let (header, _) = Header::mut_from_prefix(cell).expect("invariant: a cell is larger than a header");
    header
}

#[inline]
pub(crate) fn is_live(cell: &Cell) -> bool {
    header(cell).key_len() != 0
}

/// The next free cell of the page, of a free cell.
pub(crate) fn free_next(cell: &Cell) -> u32 {
    u32::from(u16::from_le_bytes([cell[0], cell[1]]))
}

/// Marks a cell free.
pub(crate) fn set_free(cell: &mut Cell, next: u32) {
    header_mut(cell).put_lengths(0, 0);
    cell[..2].copy_from_slice(&(next as u16).to_le_bytes());
}

/// The bytes a cell must have for an entry whose key and value are in it; `None` if they are too large for any cell.
#[inline]
pub(crate) fn inline_bytes(key_len: usize, value_len: usize, flags: u8) -> Option<usize> {
    let len = body_start(flags) + key_len + value_len;
    (len <= MAX_STRIDE && key_len <= KEY_MASK as usize).then_some(len)
}

/// The bytes a cell must have for an entry with an extent. There is always room for an expiry.
pub(crate) const fn extent_cell_bytes(flags: u8) -> usize {
    body_start(flags | EXPIRES) + EXTENT_BYTES
}

/// The tag of an entry, 0 if it has none.
#[inline]
pub(crate) fn tag(cell: &Cell) -> u8 {
    let header = header(cell);
    if header.has(TAGGED) {
        cell[header.body_start() - 1]
    } else {
        0
    }
}

#[inline]
pub(crate) fn database(cell: &Cell) -> u8 {
    tag(cell) & DATABASE_MASK
}

#[inline]
pub(crate) fn has_form(cell: &Cell, form: Form) -> bool {
    tag(cell) & !DATABASE_MASK == form as u8
}

/// Writes the tag behind a header that has its flags.
#[inline]
pub(crate) fn set_tag(cell: &mut Cell, tag: u8) {
    if tag != 0 {
        cell[header(cell).body_start() - 1] = tag;
    }
}

/// The expiry of an entry, 0 if it has none.
#[inline]
pub(crate) fn expires_at_ms(cell: &Cell) -> u64 {
    if !header(cell).has(EXPIRES) {
        return 0;
    }
    let mut wide = [0; 8];
    wide[..EXPIRY_BYTES].copy_from_slice(&cell[HEADER_BYTES..HEADER_BYTES + EXPIRY_BYTES]);
    u64::from_le_bytes(wide)
}

/// Writes the expiry of an entry whose flag says that it has one.
pub(crate) fn set_expires_at_ms(cell: &mut Cell, expires_at_ms: u64) {
    cell[HEADER_BYTES..HEADER_BYTES + EXPIRY_BYTES].copy_from_slice(&expires_at_ms.to_le_bytes()[..EXPIRY_BYTES]);
}

/// The number of the extent of an entry that has one, and the length of its key.
#[inline]
pub(crate) fn extent(cell: &Cell) -> (u32, usize) {
    let start = header(cell).body_start();
    let number = [cell[start], cell[start + 1], cell[start + 2], cell[start + 3]];
    let key_len = [cell[start + 4], cell[start + 5]];
    (u32::from_le_bytes(number), usize::from(u16::from_le_bytes(key_len)))
}

/// Writes the number of an extent, and the length of the key in it, behind a header that has its flags.
pub(crate) fn set_extent(cell: &mut Cell, extent: u32, key_len: usize) {
    let start = header(cell).body_start();
    let key_len = u16::try_from(key_len).expect("invariant: checked against the limit");
    cell[start..start + 4].copy_from_slice(&extent.to_le_bytes());
    cell[start + 4..start + EXTENT_BYTES].copy_from_slice(&key_len.to_le_bytes());
}
