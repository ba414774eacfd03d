//! Watching keys: which shards from where on, and what a node tells of them, again and again under the one request.

use bytes::BytesMut;
use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::error::{ReplyError, RequestError, check_key, in_range};
use crate::limits::{Limits, MAX_KEY_LEN, MAX_SHARDS};
use crate::opcode::Opcode;
use crate::wire::{decode_each, take, take_bytes};

/// The watcher wants the values of what is written.
const FLAG_VALUES: u8 = 1;
/// What is watched is one key, not all that begin with it.
const FLAG_KEY: u8 = 1 << 1;

/// Arguments of `Watch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch<'a> {
    /// The keys: all that begin with it, or the one that it is.
    pub prefix: &'a [u8],
    /// Whether `prefix` is a whole key.
    pub is_key: bool,
    /// Whether values are wanted.
    pub values: bool,
    /// The shards, and where to go on in each.
    pub places: PlaceList<'a>,
}

/// A shard to be watched, and from where on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    /// The shard, from the map.
    pub shard: u16,
    /// The epoch of the shard that `after` is of.
    pub epoch: u32,
    /// The version that was told of last: only what is later is told. 0: what happens from now on.
    pub after: u64,
}

/// The places of a `Watch`, in ascending order of their shards, validated when decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlaceList<'a>(&'a [PlaceWire]);

#[derive(Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct PlaceWire {
    after: U64,
    epoch: U32,
    shard: U16,
    reserved: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct WatchHead {
    count: U16,
    prefix_len: U16,
    flags: u8,
    reserved: [u8; 3],
}

impl<'a> PlaceList<'a> {
    /// Lays `places` out in `buffer` (cleared first), to be encoded. They must ascend by shard.
    ///
    /// # Panics
    /// When there are more than [`MAX_SHARDS`].
    pub fn build(places: impl IntoIterator<Item = Place>, buffer: &'a mut BytesMut) -> Self {
        buffer.clear();
        for place in places {
            let wire = PlaceWire {
                after: U64::new(place.after),
                epoch: U32::new(place.epoch),
                shard: U16::new(place.shard),
                reserved: U16::ZERO,
            };
            buffer.extend_from_slice(wire.as_bytes());
        }
        let places = <[PlaceWire]>::ref_from_bytes(buffer).expect("invariant: whole places were laid out");
        assert!(places.len() <= MAX_SHARDS, "more places than there are shards");
        Self(places)
    }

    /// Number of places.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is none. A decoded list has at least one.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The places, in order.
    pub fn iter(&self) -> impl Iterator<Item = Place> + use<'a> {
        self.0.iter().map(|place| Place {
            shard: place.shard.get(),
            epoch: place.epoch.get(),
            after: place.after.get(),
        })
    }
}

impl<'a> Watch<'a> {
    /// Bytes that [`Self::encode`] appends.
    pub(crate) const fn len(&self) -> usize {
        size_of::<WatchHead>() + self.prefix.len() + self.places.len() * size_of::<PlaceWire>()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let values = if self.values { FLAG_VALUES } else { 0 };
        let is_key = if self.is_key { FLAG_KEY } else { 0 };
        let head = WatchHead {
            count: U16::new(self.places.len() as u16),
            prefix_len: U16::new(u16::try_from(self.prefix.len()).expect("invariant: prefixes below 64 KiB by limits")),
            flags: values | is_key,
            reserved: [0; 3],
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(self.places.0.as_bytes());
    }

    pub(crate) fn decode(rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::Watch, rest.len());
        let head: &WatchHead = take(rest).ok_or(cut)?;
        let count = usize::from(head.count.get());
        in_range("the number of shards", count, 1, MAX_SHARDS)?;
        if head.flags & !(FLAG_VALUES | FLAG_KEY) != 0 || head.reserved != [0; 3] {
            return Err(RequestError::ReservedField(Opcode::Watch));
        }
        let prefix = take_bytes(rest, usize::from(head.prefix_len.get())).ok_or(cut)?;
        let is_key = head.flags & FLAG_KEY != 0;
        if is_key {
            check_key(prefix, limits)?;
        }
        let places = take_bytes(rest, count * size_of::<PlaceWire>()).ok_or(cut)?;
        let places = <[PlaceWire]>::ref_from_bytes(places).map_err(|_| cut)?;
        let mut least = 0;
        for place in places {
            // Ascending, so that none is there twice.
            in_range("the shard", usize::from(place.shard.get()), least, MAX_SHARDS - 1)?;
            least = usize::from(place.shard.get()) + 1;
            if place.reserved != U16::ZERO {
                return Err(RequestError::ReservedField(Opcode::Watch));
            }
        }
        Ok(Self {
            prefix,
            is_key,
            values: head.flags & FLAG_VALUES != 0,
            places: PlaceList(places),
        })
    }
}

/// What a node tells of a shard that is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum NoticeKind {
    /// Everything up to `version` was told. No key.
    Mark = 0,
    /// The entry was written, or its time to live was changed: this is what it is now.
    Put = 1,
    /// The entry was removed by whoever asked for it.
    Delete = 2,
    /// The entry was removed to make room.
    Evict = 3,
    /// The entry was removed because its time was over.
    Expire = 4,
    /// Some of what happened up to `version` is not known any more and will not be told; what is later will be. No key.
    Compacted = 5,
    /// The node has no replica of the shard, or none any more, and tells nothing further of it. No key.
    Gone = 6,
}

impl NoticeKind {
    /// Every kind, in the order of their codes.
    pub const ALL: &'static [Self] = &[
        Self::Mark,
        Self::Put,
        Self::Delete,
        Self::Evict,
        Self::Expire,
        Self::Compacted,
        Self::Gone,
    ];

    /// The kind of a code.
    pub const fn from_code(code: u8) -> Option<Self> {
        if (code as usize) < Self::ALL.len() {
            Some(Self::ALL[code as usize])
        } else {
            None
        }
    }

    /// The code on the wire.
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Whether it is about an entry.
    pub const fn is_change(self) -> bool {
        matches!(self, Self::Put | Self::Delete | Self::Evict | Self::Expire)
    }
}

/// One thing a node tells in a reply to `Watch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Notice<'a> {
    /// What it is.
    pub kind: NoticeKind,
    /// The shard.
    pub shard: u16,
    /// Its epoch; with it the version is where to go on.
    pub epoch: u32,
    /// Of a change: its version, higher than that of every notice of the shard before. Of the others: how far they reach.
    pub version: u64,
    /// When the entry expires, in milliseconds since the Unix epoch; 0: never, or there is none any more. In a `Mark` or a
    /// `Compacted` of a shard that took part in a split: the slot after its last one, as of `version`.
    pub expires_at_ms: u64,
    /// The key; empty where it is about none.
    pub key: &'a [u8],
    /// The value, of a `Put` where values are wanted.
    pub value: &'a [u8],
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct NoticeWire {
    version: U64,
    expires_at_ms: U64,
    value_len: U32,
    epoch: U32,
    key_len: U16,
    shard: U16,
    kind: u8,
    reserved: [u8; 3],
}

impl<'a> Notice<'a> {
    /// Bytes a notice takes beside its key and value.
    pub const OVERHEAD: usize = size_of::<NoticeWire>();

    /// The `expires_at_ms` of a `Delete` that says that the key has become a collection, which to a watcher is absent.
    pub const BECAME_COLLECTION: u64 = 1;

    /// Appends the notice to a body.
    ///
    /// # Panics
    /// When the key is longer than [`MAX_KEY_LEN`] or the value than 4 GiB.
    pub fn encode(&self, out: &mut BytesMut) {
        assert!(self.key.len() <= MAX_KEY_LEN, "invariant: keys below 64 KiB by limits");
        let head = NoticeWire {
            version: U64::new(self.version),
            expires_at_ms: U64::new(self.expires_at_ms),
            value_len: U32::new(u32::try_from(self.value.len()).expect("invariant: values below 4 GiB by limits")),
            epoch: U32::new(self.epoch),
            key_len: U16::new(self.key.len() as u16),
            shard: U16::new(self.shard),
            kind: self.kind.code(),
            reserved: [0; 3],
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(self.key);
        out.extend_from_slice(self.value);
    }

    /// The notices in a body, in order; ends after the first that cannot be read.
    pub fn decode_all(body: &'a [u8]) -> impl Iterator<Item = Result<Self, ReplyError>> + use<'a> {
        decode_each(body, "notices", Self::decode)
    }

    fn decode(rest: &mut &'a [u8]) -> Option<Self> {
        let head: &NoticeWire = take(rest)?;
        let kind = NoticeKind::from_code(head.kind)?;
        let key = take_bytes(rest, usize::from(head.key_len.get()))?;
        let value = take_bytes(rest, head.value_len.get() as usize)?;
        // A change without a key would be one of nothing.
        (kind.is_change() != key.is_empty()).then_some(Self {
            kind,
            shard: head.shard.get(),
            epoch: head.epoch.get(),
            version: head.version.get(),
            expires_at_ms: head.expires_at_ms.get(),
            key,
            value,
        })
    }
}
