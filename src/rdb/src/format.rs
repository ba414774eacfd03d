//! The numbers of the format: versions, types and opcodes, and how lengths and strings are written.
//!
//! ```text
//! length  00 and 6 bits | 01 and 14 bits | 0x80, u32 | 0x81, u64          big-endian
//! string  length, bytes | 0xc0, i8 | 0xc1, i16 | 0xc2, i32 | 0xc3, compressed length, length, LZF
//! ```

use crc::{CRC_64_REDIS, Crc, Table};

pub(crate) static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Is told of long work as it goes on, with the bytes since the last report. A caller that must not block can pause there.
pub type Progress<'a> = &'a mut dyn FnMut(usize);

/// The length of a file's signature and version.
pub const HEADER_LEN: usize = 9;

/// The version of strings, lists, sets, hashes and sorted sets as they are written. It is the first that `RESTORE` had.
pub const OLDEST_WRITTEN: u16 = 6;

/// The version that holds everything of a stream. Redis 7.2 and every Valkey read it.
pub const NEWEST_WRITTEN: u16 = 11;

/// The version in which Redis has fields that expire, from 7.4 on.
pub const REDIS_FIELD_EXPIRY: u16 = 12;

/// The first version whose files end with a checksum.
pub(crate) const FIRST_WITH_CHECKSUM: u16 = 5;

const NEWEST_REDIS: u16 = 14;

/// Valkey's numbers differ from Redis's from here on. It is the version of Valkey 9, which has fields that expire.
pub const VALKEY: u16 = 80;

/// The types of values.
pub(crate) mod code {
    pub(crate) const STRING: u8 = 0;
    pub(crate) const LIST: u8 = 1;
    pub(crate) const SET: u8 = 2;
    pub(crate) const ZSET_TEXT: u8 = 3;
    pub(crate) const HASH: u8 = 4;
    pub(crate) const ZSET_BINARY: u8 = 5;
    pub(crate) const MODULE: u8 = 7;
    pub(crate) const HASH_ZIPMAP: u8 = 9;
    pub(crate) const LIST_ZIPLIST: u8 = 10;
    pub(crate) const SET_INTSET: u8 = 11;
    pub(crate) const ZSET_ZIPLIST: u8 = 12;
    pub(crate) const HASH_ZIPLIST: u8 = 13;
    pub(crate) const LIST_ZIPLISTS: u8 = 14;
    pub(crate) const STREAM_1: u8 = 15;
    pub(crate) const HASH_LISTPACK: u8 = 16;
    pub(crate) const ZSET_LISTPACK: u8 = 17;
    pub(crate) const LIST_NODES: u8 = 18;
    pub(crate) const STREAM_2: u8 = 19;
    pub(crate) const SET_LISTPACK: u8 = 20;
    pub(crate) const STREAM_3: u8 = 21;
    /// Only in Valkey.
    pub(crate) const HASH_EXPIRING_VALKEY: u8 = 22;
    /// This and those after it are only in Redis.
    pub(crate) const HASH_EXPIRING: u8 = 24;
    pub(crate) const HASH_EXPIRING_LISTPACK: u8 = 25;
    pub(crate) const STREAM_4: u8 = 26;
    pub(crate) const STREAM_5: u8 = 27;
    pub(crate) const ARRAY: u8 = 28;
}

/// What a file has between its keys.
pub(crate) mod opcode {
    /// In Redis, modules' data about the next key. In Valkey, a slot migration.
    pub(crate) const KEY_METADATA: u8 = 243;
    pub(crate) const SLOT_SIZES: u8 = 244;
    pub(crate) const FUNCTION: u8 = 245;
    pub(crate) const MODULE_DATA: u8 = 247;
    pub(crate) const IDLE_TIME: u8 = 248;
    pub(crate) const FREQUENCY: u8 = 249;
    pub(crate) const ATTRIBUTE: u8 = 250;
    pub(crate) const DATABASE_SIZES: u8 = 251;
    pub(crate) const EXPIRY_MS: u8 = 252;
    pub(crate) const EXPIRY_SECONDS: u8 = 253;
    pub(crate) const DATABASE: u8 = 254;
    pub(crate) const END: u8 = 255;
}

/// The lengths of a score's text that stand for the infinities.
pub(crate) const SCORE_INFINITE: u8 = 254;
pub(crate) const SCORE_MINUS_INFINITE: u8 = 255;

/// Whether bytes begin as a dump file of any version.
pub fn is_dump(start: &[u8]) -> bool {
    version_of(start).is_some()
}

/// The version in a file's header.
pub(crate) fn version_of(start: &[u8]) -> Option<u16> {
    let header = start.get(..HEADER_LEN)?;
    let digits = header
        .strip_prefix(b"REDIS")
        .or_else(|| header.strip_prefix(b"VALKEY"))?;
    let add = |number: u16, digit: &u8| digit.is_ascii_digit().then(|| number * 10 + u16::from(digit - b'0'));
    digits.iter().try_fold(0, add)
}

pub(crate) const fn is_known(version: u16) -> bool {
    matches!(version, 1..=NEWEST_REDIS | VALKEY)
}

pub(crate) fn put_length(out: &mut Vec<u8>, len: u64) {
    match len {
        0..0x40 => out.push(len as u8),
        0x40..0x4000 => out.extend((len as u16 | 0x4000).to_be_bytes()),
        0x4000..=0xffff_ffff => {
            out.push(0x80);
            out.extend((len as u32).to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend(len.to_be_bytes());
        }
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_length(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}
