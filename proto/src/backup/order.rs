//! The keys and the reply of [`Backup::ImportOrder`](super::Backup::ImportOrder).
//!
//! The keys are not a field of the request, whose released type cannot borrow. They are appended to the encoded request, and read from its
//! frame.
//! ```text
//! key    u8 database | u8 level | u16 length | the key
//! ```

use bytes::BytesMut;

use super::BackupWire;
use crate::frame::{Frame, HEADER_LEN};
use crate::keyspace::DATABASES;
use crate::limits::{FRAME_OVERHEAD, MAX_KEY_LEN, MIN_FRAME_LIMIT};
use crate::wire::{take_array, take_bytes};

/// The most keys in one page.
pub const MAX_PAGE_KEYS: usize = 2 << 10;

/// The most bytes of encoded keys in one page.
pub const MAX_PAGE_LEN: usize = 96 << 10;

/// The level of the hottest keys.
pub const HOTTEST: u8 = 7;

const KEY_HEAD_LEN: usize = 4;

const _: () = assert!(KEY_HEAD_LEN + MAX_KEY_LEN <= MAX_PAGE_LEN, "every key fits a page");
const _: () = assert!(
    MAX_PAGE_LEN + FRAME_OVERHEAD <= MIN_FRAME_LIMIT,
    "a page fits every node's frames"
);

/// A key with its recency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankedKey<'a> {
    /// The database of the key.
    pub database: u8,
    /// The recency level under the receiver's policy, from 0 to [`HOTTEST`].
    pub level: u8,
    /// The key, of 1 to [`MAX_KEY_LEN`] bytes.
    pub key: &'a [u8],
}

impl<'a> RankedKey<'a> {
    /// Appends it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.database, self.level]);
        out.extend_from_slice(&(self.key.len() as u16).to_le_bytes());
        out.extend_from_slice(self.key);
    }

    /// Reads the keys in `bytes`, up to the first that is truncated or out of range.
    pub fn each(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> {
        std::iter::from_fn(move || {
            let [database, level, low, high] = take_array::<KEY_HEAD_LEN>(&mut bytes)?;
            let key = take_bytes(&mut bytes, u16::from_le_bytes([low, high]).into())?;
            (database < DATABASES && level <= HOTTEST && !key.is_empty()).then_some(Self { database, level, key })
        })
    }
}

/// The reply, which is one byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum OrderReply {
    /// The replica has adopted the page.
    Adopted = 0,
    /// The replica has not applied the request's index yet. The page can be sent again.
    Behind = 1,
    /// Further pages are of no use: the node has no replica, the shard evicts nothing, or the earlier pages were forgotten.
    Declined = 2,
}

impl OrderReply {
    /// Reads the body of a reply. What this version does not know is [`OrderReply::Declined`].
    pub const fn decode(body: &[u8]) -> Self {
        match body {
            [0, ..] => Self::Adopted,
            [1, ..] => Self::Behind,
            _ => Self::Declined,
        }
    }
}

/// Takes as many encoded keys off the front of `keys` as one page holds. The page is empty if no valid key comes first.
pub fn take_page<'a>(keys: &mut &'a [u8]) -> &'a [u8] {
    let allowed = &keys[..keys.len().min(MAX_PAGE_LEN)];
    let taken = RankedKey::each(allowed).take(MAX_PAGE_KEYS);
    let len = taken.map(|ranked| KEY_HEAD_LEN + ranked.key.len()).sum();
    let (page, rest) = keys.split_at(len);
    *keys = rest;
    page
}

/// Appends a page to the encoded request that begins at `start` and ends `out`.
pub fn append_page(out: &mut BytesMut, start: usize, page: &[u8]) {
    out.extend_from_slice(page);
    let len = (out.len() - start - HEADER_LEN) as u32;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
}

/// The page in the frame of a request.
pub fn page_of(frame: &Frame) -> &[u8] {
    let start = usize::from(frame.options_len) + size_of::<BackupWire>();
    frame.payload.get(start..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::Backup;
    use crate::{Decoder, Limits, Operation, Request, RequestOptions, Side, Status};

    fn encoded(count: usize, (database, level): (u8, u8), key: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        for _ in 0..count {
            RankedKey { database, level, key }.encode(&mut out);
        }
        out
    }

    #[test]
    fn a_request_carries_one_valid_page() {
        let request = Request {
            id: 1,
            options: RequestOptions {
                deadline_ms: Some(9),
                ..RequestOptions::default()
            },
            operation: Operation::Backup(Backup::ImportOrder {
                shard: 5,
                index: 7,
                is_first: false,
                is_last: true,
            }),
        };
        let send = |page: &[u8]| {
            let mut out = BytesMut::new();
            let limits = Limits::default();
            request.encode(&mut out);
            append_page(&mut out, 0, page);
            let mut decoder = Decoder::new(Side::Server, limits.max_frame_len());
            decoder.feed(out.freeze());
            let frame = decoder.next_frame().unwrap().unwrap();
            assert_eq!(page_of(&frame), page);
            let result = Request::decode(&frame, &limits).map_err(|error| error.status());
            result.map(|read| assert_eq!(read, request))
        };
        assert_eq!(encoded(1, (15, 7), b"key"), b"\x0f\x07\x03\0key");
        for valid in [Vec::new(), encoded(MAX_PAGE_KEYS, (15, HOTTEST), b"key")] {
            assert_eq!(send(&valid), Ok(()));
        }
        for invalid in [
            encoded(MAX_PAGE_KEYS + 1, (0, 0), b"key"),
            encoded(2, (0, 0), &vec![1; MAX_KEY_LEN]),
            encoded(1, (DATABASES, 0), b"key"),
            encoded(1, (0, HOTTEST + 1), b"key"),
            encoded(1, (0, 0), b""),
            encoded(1, (0, 0), b"key")[..6].to_vec(),
        ] {
            assert_eq!(send(&invalid), Err(Status::Malformed));
        }
    }

    #[test]
    fn pages_are_limited_in_keys_and_in_bytes() {
        for (key_len, count, wanted) in [
            (1, MAX_PAGE_KEYS + 1, [MAX_PAGE_KEYS, 1, 0]),
            (MAX_KEY_LEN, 2, [1, 1, 0]),
        ] {
            let all = encoded(count, (0, 0), &vec![1; key_len]);
            let mut rest = &all[..];
            assert_eq!([(); 3].map(|()| RankedKey::each(take_page(&mut rest)).count()), wanted);
        }
    }
}
