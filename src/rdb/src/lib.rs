//! The dump format (RDB) of Redis and Valkey: whole files, and the payloads of `DUMP` and `RESTORE`.
//!
//! ```text
//! file     "REDIS" and 4 digits, or "VALKEY" and 3 | opcodes and keys | 0xff | u64 CRC-64 of all before, or 0
//! key      [0xfc, u64 expiry] u8 type | string | value
//! payload  u8 type | value | u16 version | u64 CRC-64
//! ```
//!
//! Versions up to 14 (Redis 8.8) and version 80 (Valkey 9) are read, and a file of a later one up to the first thing that those lack.
//! A value is written in the oldest version that holds it.
//!
//! A value passes through as the *items* of [`generation_proto::collection`]. A string is one item without a name.
//!
//! # Invariants
//! - Memory follows the longest string or packed node, and the pending entries of one stream. No length in the input is allocated before
//!   its bytes have arrived, except that of a compressed string, which the caller's limit and the format's best ratio bound.
//! - No input panics. Every error names its offset.
//!
//! Not here: opening files, compression of whole files, clocks, and what becomes of data that Generation cannot hold ([`Loss`]).

#![forbid(unsafe_code)]

mod decoder;
mod encoder;
mod error;
mod format;
mod input;
pub mod libraries;
mod lzf;
mod packed;
pub mod payload;
mod reader;
mod stream;
#[cfg(test)]
mod tests;
mod writer;

pub use decoder::{Loss, Shape, Visit};
pub use encoder::{Encoder, Head};
pub use error::{Error, Problem};
pub use format::{HEADER_LEN, NEWEST_WRITTEN, OLDEST_WRITTEN, Progress, REDIS_FIELD_EXPIRY, VALKEY, is_dump};
pub use reader::{Key, Reader};
pub use writer::{put_database, put_key, write_file};
