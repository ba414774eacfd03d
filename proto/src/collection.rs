//! Collections on the wire: reading one in pages, and writing one in parts. Redis commands change them; these operations carry them whole.
//!
//! A collection is a sequence of *items*, each a name and a value:
//!
//! | kind | name | value |
//! |---|---|---|
//! | list | empty | the element |
//! | set | the member | empty |
//! | hash | the field | its value |
//! | sorted set | the member | its score, a little-endian `f64` |
//! | stream | a [record](stream::Record)'s name | its value |
//!
//! # Stored elements
//! A shard keeps a collection as *elements* in the order of their names, and snapshots and backups hold those. A *position* is 4 bytes of a
//! fixed hash of a member, and is the cursor of a scan. Numbers in names are big-endian.
//! ```text
//! list        name empty                                          value the element
//! set         name position, member                               value empty
//! hash        name position, field                                value its value
//!             From format 8 on, an index of the fields that expire may precede them: see `expiry`.
//! sorted set  name 0, u64 score in sortable form, member          value empty         (in the order of ranks)
//!             name 1, position, member                            value that u64      (an index)
//!             From format 8 on, the index has a hash and the start of a long member in its place.
//! stream      its records, then an index of its pending entries by consumer, whose names begin with 5
//! ```

pub mod expiry;
pub mod stream;

use std::borrow::Cow;

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{U16, U32, U64};

use crate::error::{ReplyError, RequestError, check_key, in_range};
use crate::limits::{Limits, MAX_BATCH};
use crate::opcode::Opcode;
use crate::slot::slot_of;
use crate::wire::{take, take_bytes};

/// The bytes of a position.
pub const POSITION_LEN: usize = 4;

/// The first byte of a sorted set's elements in the order of their scores, and of those of its index.
pub const BY_SCORE: u8 = 0;
/// See [`BY_SCORE`].
pub const BY_MEMBER: u8 = 1;

/// The first byte of a query's program that asks for items.
const ITEMS: u8 = 0;

/// The first byte of the program that asks for a piece of a long value.
const PIECE: u8 = 1;

/// What is added to either of those to ask for the expiry times of fields too.
const WITH_EXPIRIES: u8 = 4;

/// The bit in the length of an item's name which says that an expiry follows the lengths.
const EXPIRES: u32 = 1 << 31;

/// What a collection is. The numbers are stable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Kind {
    /// Elements in the order in which they were put.
    List = 1,
    /// Distinct members.
    Set = 2,
    /// Fields with values.
    Hash = 3,
    /// Distinct members in the order of their scores.
    SortedSet = 4,
    /// Entries in the order of their ids, with consumer groups.
    Stream = 5,
}

impl Kind {
    /// Every kind, in the order of their codes.
    pub const ALL: [Self; 5] = [Self::List, Self::Set, Self::Hash, Self::SortedSet, Self::Stream];

    /// The kind of a code; `None` for 0, which stands for a string.
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code).checked_sub(1)?).copied()
    }

    /// Its name in Redis.
    pub const fn name(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Set => "set",
            Self::Hash => "hash",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }

    /// The kind of a [name](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// The name and the value of the item that a stored element stands for. `None` for an element of an index, but
    /// that of a [marked](expiry) hash must not be passed.
    pub fn item<'a>(self, name: &'a [u8], value: &'a [u8]) -> Option<(&'a [u8], Cow<'a, [u8]>)> {
        match self {
            Self::List => Some((name, value.into())),
            Self::Set | Self::Hash => Some((name.get(POSITION_LEN..)?, value.into())),
            Self::SortedSet => {
                let (score, member) = name.strip_prefix(&[BY_SCORE])?.split_first_chunk()?;
                Some((member, score_of(*score).to_le_bytes().to_vec().into()))
            }
            Self::Stream => (*name.first()? < stream::BY_CONSUMER).then_some((name, value.into())),
        }
    }
}

/// A score as bytes that sort as it does. Both zeros are one.
pub fn sortable(score: f64) -> [u8; 8] {
    let bits = (score + 0.0).to_bits();
    (if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }).to_be_bytes()
}

/// The inverse of [`sortable`].
pub const fn score_of(sortable: [u8; 8]) -> f64 {
    let bits = u64::from_be_bytes(sortable);
    f64::from_bits(if bits >> 63 == 1 { bits ^ 1 << 63 } else { !bits })
}

/// Items one after the other: `u32` name length, `u32` value length, name, value.
///
/// If the highest bit of the name's length is set, a `u64` follows the lengths: when the field expires, in milliseconds
/// since the Unix epoch, or 0 for never.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Items<'a>(&'a [u8]);

impl<'a> Items<'a> {
    /// Bytes that an item takes beside its name and value.
    pub const OVERHEAD: usize = 8;

    /// `None` unless these are items from end to end.
    pub fn new(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = bytes;
        while !rest.is_empty() {
            take_item(&mut rest)?;
        }
        Some(Self(bytes))
    }

    /// Appends an item.
    pub fn put(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        Self::put_expiring(out, name, value, None);
    }

    /// Bytes that an expiry adds to an item.
    pub const EXPIRY_LEN: usize = 8;

    /// Appends an item, with an expiry if it is given one.
    pub fn put_expiring(out: &mut Vec<u8>, name: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
        Self::put_head(out, (name.len(), value.len()), expires_at_ms);
        out.extend_from_slice(name);
        out.extend_from_slice(value);
    }

    /// Appends what precedes a name and a value of these lengths.
    pub fn put_head(out: &mut Vec<u8>, (name_len, value_len): (usize, usize), expires_at_ms: Option<u64>) {
        out.extend((name_len as u32 | expires_at_ms.map_or(0, |_| EXPIRES)).to_le_bytes());
        out.extend((value_len as u32).to_le_bytes());
        if let Some(at_ms) = expires_at_ms {
            out.extend(at_ms.to_le_bytes());
        }
    }

    /// Whether the first has an expiry, be it 0. In a page, all or none have one.
    pub fn have_expiries(&self) -> bool {
        take_item(&mut { self.0 }).is_some_and(|(.., expiry)| expiry.is_some())
    }

    /// Their names and values, each with when it expires, if it does.
    pub fn expiring(&self) -> impl Iterator<Item = Item<'a>> + use<'a> {
        let mut rest = self.0;
        let items = std::iter::from_fn(move || take_item(&mut rest));
        items.map(|(name, value, expiry)| (name, value, expiry.filter(|at_ms| *at_ms != 0)))
    }

    /// Their bytes.
    pub const fn bytes(&self) -> &'a [u8] {
        self.0
    }

    /// Their names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        self.expiring().map(|(name, value, _)| (name, value))
    }
}

/// A name, a value and an expiry.
pub type Item<'a> = (&'a [u8], &'a [u8], Option<u64>);

fn take_item<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    let [name, value]: &[U32; 2] = take(rest)?;
    let expiry = match name.get() & EXPIRES {
        0 => None,
        _ => Some(take::<U64>(rest)?.get()),
    };
    Some((
        take_bytes(rest, (name.get() & !EXPIRES) as usize)?,
        take_bytes(rest, value.get() as usize)?,
        expiry,
    ))
}

/// Where a reply that comes in parts goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Resume {
    /// The version of the collection that the earlier parts are of; 0: whichever is current.
    pub version: u64,
    /// The items that are passed over.
    pub skip: u64,
}

/// Body of `Query`: a read of some keys of one slot, by a program that the node runs on them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Query<'a> {
    /// Where to go on.
    pub resume: Resume,
    /// The keys, each after its `u16` length. There is at least one.
    keys: &'a [u8],
    /// [`Query::items`], or a command as a node's Redis listener encodes it.
    pub program: &'a [u8],
}

impl<'a> Query<'a> {
    /// The program that asks for at most `limit` items of the first key. With [`u32::MAX`] the node retains the version that it
    /// answers from, if that takes several parts.
    pub const fn items(limit: u32) -> [u8; 5] {
        let [a, b, c, d] = limit.to_le_bytes();
        [ITEMS, a, b, c, d]
    }

    /// The limit of a program that asks for items.
    pub fn item_limit(&self) -> Option<u32> {
        self.argument_of(ITEMS)
    }

    /// The program that asks for the bytes from `offset` on: of the first key's string, or of the [`ItemPage`] with only the item after
    /// [`Resume::skip`] others. [`QueryReply::next`] is the next offset.
    pub const fn piece(offset: u32) -> [u8; 5] {
        let [a, b, c, d] = offset.to_le_bytes();
        [PIECE, a, b, c, d]
    }

    /// The offset of a program that asks for a piece.
    pub fn piece_offset(&self) -> Option<u32> {
        self.argument_of(PIECE)
    }

    /// Makes one of those programs ask for the expiry times of fields too.
    pub const fn with_expiries(mut program: [u8; 5], is_wanted: bool) -> [u8; 5] {
        program[0] |= if is_wanted { WITH_EXPIRIES } else { 0 };
        program
    }

    /// Whether a program that asks for items or for a piece asks for those.
    pub fn wants_expiries(&self) -> bool {
        self.program.first().is_some_and(|code| code & WITH_EXPIRIES != 0)
    }

    fn argument_of(&self, wanted: u8) -> Option<u32> {
        match *self.program {
            [code, a, b, c, d] if code & !WITH_EXPIRIES == wanted => Some(u32::from_le_bytes([a, b, c, d])),
            _ => None,
        }
    }

    /// A query for some keys, which are encoded into `buffer`. They must be within the limits.
    pub fn new<'k>(keys: impl IntoIterator<Item = &'k [u8]>, program: &'a [u8], buffer: &'a mut Vec<u8>) -> Self {
        buffer.clear();
        for key in keys {
            buffer.extend((key.len() as u16).to_le_bytes());
            buffer.extend_from_slice(key);
        }
        Self {
            resume: Resume::default(),
            keys: buffer,
            program,
        }
    }

    /// Its keys, in order.
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.keys;
        std::iter::from_fn(move || take_key(&mut rest))
    }

    /// The first key, by which it is routed.
    pub const fn key(&self) -> &'a [u8] {
        let (len, rest) = self.keys.split_at(2);
        rest.split_at(u16::from_le_bytes([len[0], len[1]]) as usize).0
    }

    /// Whether the first key is its only one.
    pub const fn has_one_key(&self) -> bool {
        self.keys.len() == size_of::<u16>() + self.key().len()
    }

    /// Whether its keys are in several slots of a sharded database.
    pub fn spans_slots(&self) -> bool {
        self.keys().skip(1).any(|key| slot_of(key) != slot_of(self.key()))
    }

    /// Reads the body, under `limits`.
    pub fn decode(mut rest: &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Query, rest.len());
        let [version, skip]: &[U64; 2] = take(&mut rest).ok_or(cut)?;
        let len = take::<U32>(&mut rest).ok_or(cut)?.get();
        let keys = take_bytes(&mut rest, len as usize).ok_or(cut)?;
        let mut unread = keys;
        let mut count = 0;
        while !unread.is_empty() {
            check_key(take_key(&mut unread).ok_or(cut)?, limits)?;
            count += 1;
        }
        in_range("the number of keys", count, 1, MAX_BATCH)?;
        let version = version.get();
        let skip = skip.get();
        Ok(Self {
            resume: Resume { version, skip },
            keys,
            program: rest,
        })
    }

    pub(crate) const fn len(&self) -> usize {
        20 + self.keys.len() + self.program.len()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.resume.version);
        out.put_u64_le(self.resume.skip);
        out.put_u32_le(self.keys.len() as u32);
        out.put_slice(self.keys);
        out.put_slice(self.program);
    }
}

fn take_key<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = take::<U16>(rest)?.get();
    take_bytes(rest, len.into())
}

/// Body of the reply to `Query`. The reply's version and expiry are those of the first key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueryReply<'a> {
    /// The [`Resume::skip`] of the next part, if there is one.
    pub next: Option<u64>,
    /// An [`ItemPage`], or a part of a Redis reply.
    pub bytes: &'a [u8],
}

impl<'a> QueryReply<'a> {
    /// The bytes before [`QueryReply::bytes`]: `next` as a `u64`, 0 for none.
    pub const HEAD_LEN: usize = 8;

    /// Reads the body.
    pub fn decode(mut bytes: &'a [u8]) -> Result<Self, ReplyError> {
        let next = take::<U64>(&mut bytes).ok_or(ReplyError("query results"))?.get();
        Ok(Self {
            next: (next != 0).then_some(next),
            bytes,
        })
    }
}

/// Some items of a collection: `u8` kind, `u64` items and `u64` length of the whole collection, then the items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ItemPage<'a> {
    /// What it is.
    pub kind: Kind,
    /// How many items the collection has.
    pub total: u64,
    /// Its length as Redis counts it. That is less than `total` only for a stream, and for a hash with fields that have
    /// expired. Pages pass over those.
    pub len: u64,
    /// Those of this page.
    pub items: Items<'a>,
}

impl<'a> ItemPage<'a> {
    /// Appends the page.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        out.extend(self.total.to_le_bytes());
        out.extend(self.len.to_le_bytes());
        out.extend_from_slice(self.items.0);
    }

    /// Reads a page.
    pub fn decode(mut rest: &'a [u8]) -> Result<Self, ReplyError> {
        let malformed = ReplyError("items");
        let kind = take(&mut rest).and_then(|code| Kind::from_code(*code));
        let [total, len]: &[U64; 2] = take(&mut rest).ok_or(malformed)?;
        Ok(Self {
            kind: kind.ok_or(malformed)?,
            total: total.get(),
            len: len.get(),
            items: Items::new(rest).ok_or(malformed)?,
        })
    }
}

/// Body of `Load`: a part of a collection. Sending a part again changes nothing more, until the next one has been sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "they are the bits of its flags")]
pub struct Load<'a> {
    /// The key.
    pub key: &'a [u8],
    /// What the collection is.
    pub kind: Kind,
    /// The items of the earlier parts. With 0 it replaces whatever the key holds; otherwise it adds to a collection of its kind.
    pub offset: u64,
    /// When the key expires, in milliseconds since the Unix epoch; 0: never.
    pub expires_at_ms: u64,
    /// The first part is written only if the key is absent. Otherwise it is answered [`Loaded::Present`].
    pub if_absent: bool,
    /// It has one [`LoadPiece`] of its items in their place.
    pub is_piece: bool,
    /// The key gets the value of the first item as a string.
    pub is_string: bool,
    /// That string is pinned, if it expires.
    pub is_pinned: bool,
    /// At least one item, and at most [`Load::MAX_ITEMS`].
    pub items: Items<'a>,
}

impl<'a> Load<'a> {
    /// Most items of one part.
    pub const MAX_ITEMS: usize = 16_384;

    /// Reads the body, under `limits`.
    pub fn decode(mut rest: &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Load, rest.len());
        let &[kind, flags]: &[u8; 2] = take(&mut rest).ok_or(cut)?;
        let [offset, expires_at_ms]: &[U64; 2] = take(&mut rest).ok_or(cut)?;
        let key = take_key(&mut rest).ok_or(cut)?;
        check_key(key, limits)?;
        in_range("the kind", kind.into(), 1, Kind::ALL.len())?;
        if flags > 15 {
            return Err(RequestError::ReservedField(Opcode::Load));
        }
        let items = Items::new(rest).ok_or(cut)?;
        in_range("the number of items", items.iter().count(), 1, Self::MAX_ITEMS)?;
        Ok(Self {
            key,
            kind: Kind::from_code(kind).ok_or(cut)?,
            offset: offset.get(),
            expires_at_ms: expires_at_ms.get(),
            if_absent: flags & 1 != 0,
            is_piece: flags & 2 != 0,
            is_string: flags & 4 != 0,
            is_pinned: flags & 8 != 0,
            items,
        })
    }

    pub(crate) const fn len(&self) -> usize {
        20 + self.key.len() + self.items.0.len()
    }

    /// Appends the body.
    pub fn encode(&self, out: &mut BytesMut) {
        let flags = u8::from(self.if_absent)
            | u8::from(self.is_piece) << 1
            | u8::from(self.is_string) << 2
            | u8::from(self.is_pinned) << 3;
        out.put_slice(&[self.kind as u8, flags]);
        out.put_u64_le(self.offset);
        out.put_u64_le(self.expires_at_ms);
        out.put_u16_le(self.key.len() as u16);
        out.put_slice(self.key);
        out.put_slice(self.items.0);
    }
}

/// A piece of the items of a `Load` that no frame holds. The shard's leader gathers the pieces, and writes the items with the last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadPiece<'a> {
    /// A random number that all pieces have in common.
    pub id: u64,
    /// The length of all pieces.
    pub total_bytes: u32,
    /// The length of those before it.
    pub offset: u32,
    /// At least one byte.
    pub bytes: &'a [u8],
}

impl<'a> LoadPiece<'a> {
    /// Appends the item that carries it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let lengths = u64::from(self.total_bytes) | u64::from(self.offset) << 32;
        Items::put(out, [self.id, lengths].map(u64::to_le_bytes).as_flattened(), self.bytes);
    }

    /// Reads the first of some items.
    pub fn decode(items: Items<'a>) -> Option<Self> {
        let (mut name, bytes) = items.iter().next()?;
        let id = take::<U64>(&mut name)?.get();
        let [total_bytes, offset] = take::<[U32; 2]>(&mut name)?.map(U32::get);
        let is_within = !bytes.is_empty() && offset as usize + bytes.len() <= total_bytes as usize;
        is_within.then_some(Self {
            id,
            total_bytes,
            offset,
            bytes,
        })
    }

    /// Whether the reply to a piece says that the leader has it and all earlier ones, if the reply is not that of the whole `Load`.
    pub fn is_kept(body: &[u8]) -> Option<bool> {
        match crate::procedure::ProcedureReply::decode(body).ok()?.results? {
            [6, _, _, _, _, offset @ ..] => Some(offset != [0; 4]),
            _ => None,
        }
    }
}

/// What became of a `Load` that was answered `Ok`. The body is that of a procedure with one result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loaded<'a> {
    /// The part is in the collection.
    Done,
    /// The key is present, and nothing was changed.
    Present,
    /// It does not fit the shard's budget or the database's quota, and nothing was changed.
    OutOfMemory,
    /// It was refused for this reason, and nothing was changed.
    Refused(&'a str),
    /// It was not executed, or its result was not kept. It may be sent again.
    Again,
}

impl<'a> Loaded<'a> {
    /// Reads the body.
    pub fn decode(body: &'a [u8]) -> Result<Self, ReplyError> {
        let reply = crate::procedure::ProcedureReply::decode(body)?;
        Ok(
            match (reply.refusal, reply.results.and_then(|results| results.get(5..))) {
                (Some(reason), _) if reason.status() == crate::status::Status::OutOfMemory => Self::OutOfMemory,
                (None, Some(b":1\r\n")) => Self::Done,
                (None, Some(b":0\r\n")) => Self::Present,
                (None, Some([b'-', text @ .., b'\r', b'\n'])) if !text.starts_with(b"TRYAGAIN") => {
                    let text = str::from_utf8(text).map_err(|_| ReplyError("procedure results"))?;
                    Self::Refused(text.split_once(' ').map_or(text, |(_, reason)| reason))
                }
                _ => Self::Again,
            },
        )
    }
}
