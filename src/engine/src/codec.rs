//! Reading and writing little-endian fields, shared by the formats of this crate.
//!
//! A [`Reader`] never panics: what is missing comes back as `None`, and the caller, who knows which format and where, turns that
//! into its own error.

use crate::version::Version;

/// The codes of the operations in a log entry.
pub(crate) mod code {
    pub(crate) const PUT: u8 = 1;
    pub(crate) const DELETE: u8 = 2;
    pub(crate) const INCR: u8 = 3;
    pub(crate) const TOUCH: u8 = 4;
    pub(crate) const TXN: u8 = 5;
    pub(crate) const DELETE_PREFIX: u8 = 6;
    pub(crate) const EFFECTS: u8 = 7;
    pub(crate) const STAGED_EFFECTS: u8 = 8;
    pub(crate) const REGISTER: u8 = 9;
    pub(crate) const EVICT: u8 = 16;
    pub(crate) const EXPIRE: u8 = 17;
    pub(crate) const GRACE: u8 = 18;
    pub(crate) const SESSION_OPEN: u8 = 32;
    pub(crate) const SESSION_EXPIRE: u8 = 33;
    pub(crate) const SESSION_CLOSE: u8 = 34;
    pub(crate) const KEY_CLAIM: u8 = 35;
    pub(crate) const KEYS_EXPIRE: u8 = 36;
    pub(crate) const CONFIGURE: u8 = 48;
    pub(crate) const ALLOCATE_REPLICA_ID: u8 = 49;
    pub(crate) const RECONFIGURE: u8 = 50;
    pub(crate) const SET_CLOCK_OFFSET: u8 = 51;
    pub(crate) const RAISE_INDEX: u8 = 52;
    pub(crate) const SET_DATABASE: u8 = 57;
    pub(crate) const SPLIT: u8 = 72;
    pub(crate) const DATABASE: u8 = 64;
}

/// Takes fields off the front of a slice.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Begins at the first byte.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// How many bytes are left.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Reads `len` bytes.
    #[inline]
    pub fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// Takes what `take` does.
    pub(crate) fn with<T>(&mut self, take: impl FnOnce(&mut &'a [u8]) -> T) -> T {
        take(&mut self.rest)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk::<N>()?;
        self.rest = rest;
        Some(*taken)
    }

    /// Reads a byte.
    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_le_bytes)
    }

    /// Reads two bytes, little-endian.
    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads four bytes, little-endian.
    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads eight bytes, little-endian.
    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    #[inline]
    pub(crate) fn i64(&mut self) -> Option<i64> {
        self.array().map(i64::from_le_bytes)
    }

    /// Reads sixteen bytes, little-endian.
    #[inline]
    pub fn u128(&mut self) -> Option<u128> {
        self.array().map(u128::from_le_bytes)
    }

    pub(crate) fn version(&mut self) -> Option<Version> {
        self.u64().map(Version::from)
    }
}

/// The little-endian `u32` at `offset`.
///
/// # Panics
/// If `bytes` is too short: for blocks whose length has been checked.
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let field = bytes[offset..].first_chunk();
    u32::from_le_bytes(*field.expect("invariant: the caller has checked the length of the block"))
}

/// The little-endian `u64` at `offset`.
///
/// # Panics
/// If `bytes` is too short: for blocks whose length has been checked.
pub fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let field = bytes[offset..].first_chunk();
    u64::from_le_bytes(*field.expect("invariant: the caller has checked the length of the block"))
}

/// Overwrites the field at `offset`, which must lie inside `bytes`.
#[inline]
pub fn put_at<const N: usize>(bytes: &mut [u8], offset: usize, field: [u8; N]) {
    bytes[offset..offset + N].copy_from_slice(&field);
}
