//! Hashes, sets, sorted sets, lists and streams as sequences of items. Redis commands change them; this client carries them whole.

use bytes::Bytes;
use generation_proto::collection::{Items, Kind, Load, stream};

use super::reply::Meta;

/// The encoded length of a part, unless it is one longer item.
const PART_BYTES: usize = 256 << 10;

/// One item of a collection.
///
/// | kind | name | value |
/// |---|---|---|
/// | list | empty | the element |
/// | set | the member | empty |
/// | hash | the field | its value |
/// | sorted set | the member | its [score](Self::score) |
/// | stream | that of a [record](Self::record) | that of the record |
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CollectionItem {
    /// Its name.
    pub name: Bytes,
    /// Its value.
    pub value: Bytes,
    /// When a field of a hash expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
}

impl CollectionItem {
    /// An item by its name and value, such as a field of a hash.
    pub fn new(name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let name = name.into();
        let value = value.into();
        Self {
            name,
            value,
            expires_at_ms: None,
        }
    }

    /// The same field of a hash with this expiry, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn expiring(self, expires_at_ms: Option<u64>) -> Self {
        Self {
            expires_at_ms: expires_at_ms.map(|at_ms| at_ms.max(1)),
            ..self
        }
    }

    /// An element of a list.
    pub fn element(element: impl Into<Bytes>) -> Self {
        Self::new(Bytes::new(), element)
    }

    /// A member of a set.
    pub fn member(member: impl Into<Bytes>) -> Self {
        Self::new(member, Bytes::new())
    }

    /// A member of a sorted set.
    pub fn scored(member: impl Into<Bytes>, score: f64) -> Self {
        Self::new(member, score.to_le_bytes().to_vec())
    }

    /// The score of an item of a sorted set.
    pub fn score(&self) -> Option<f64> {
        self.value[..].try_into().ok().map(f64::from_le_bytes)
    }

    /// What an item of a stream stands for.
    pub fn record(&self) -> Option<stream::Record<'_>> {
        stream::Record::decode(&self.name, &self.value)
    }

    /// The bytes that it takes in a request.
    pub const fn encoded_len(&self) -> usize {
        let expiry = if self.expires_at_ms.is_some() {
            Items::EXPIRY_LEN
        } else {
            0
        };
        Items::OVERHEAD + expiry + self.name.len() + self.value.len()
    }

    /// The items in `encoded`, as slices of it. `None` if it holds anything else.
    pub fn decode_all(encoded: &Bytes) -> Option<Vec<Self>> {
        let item =
            |(name, value, expiry)| Self::new(encoded.slice_ref(name), encoded.slice_ref(value)).expiring(expiry);
        Some(Items::new(encoded)?.expiring().map(item).collect())
    }

    /// The inverse of [`CollectionItem::decode_all`].
    pub fn encode_all(items: &[Self]) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(items.iter().map(Self::encoded_len).sum());
        for item in items {
            Items::put_expiring(&mut encoded, &item.name, &item.value, item.expires_at_ms);
        }
        encoded
    }
}

impl From<stream::Record<'_>> for CollectionItem {
    fn from(record: stream::Record<'_>) -> Self {
        let (name, value) = record.encode();
        Self::new(name, value)
    }
}

/// Whether a part of `count` items with `len_bytes` together takes another item.
pub const fn has_room(count: usize, len_bytes: usize, item: &CollectionItem) -> bool {
    count == 0 || (count < Load::MAX_ITEMS && len_bytes + item.encoded_len() <= PART_BYTES)
}

/// Cuts items into the parts that are written by one request each.
pub fn parts(mut items: &[CollectionItem]) -> impl Iterator<Item = &[CollectionItem]> {
    std::iter::from_fn(move || {
        let mut count = 0;
        let mut len_bytes = 0;
        while let Some(item) = items.get(count).filter(|item| has_room(count, len_bytes, item)) {
            (count, len_bytes) = (count + 1, len_bytes + item.encoded_len());
        }
        items.split_off(..count).filter(|part| !part.is_empty())
    })
}

/// A collection, or a page of one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collection {
    /// What it is.
    pub kind: Kind,
    /// Its items: those of a list by position, of a sorted set by score, and of a stream by id, before its other records.
    pub items: Vec<CollectionItem>,
    /// The number of items that come before these.
    pub offset: u64,
    /// The number of items of the whole collection.
    pub total: u64,
    /// Its length as Redis counts it. That is less than `total` only for a stream, and for a hash with fields that have
    /// expired. Those count in `offset` and `total` until they are removed, and no page has them.
    pub len: u64,
    /// Whether it is a hash in which a field may have an expiry, on this page or another. A page without items does not
    /// say.
    pub has_expiring_fields: bool,
    /// The offset of the next page; `None` after the last.
    pub next: Option<u64>,
    /// When it expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// The reply's metadata, with the collection's version.
    pub meta: Meta,
}

/// A collection in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedCollection {
    /// The key.
    pub key: Bytes,
    /// What it is.
    pub kind: Kind,
    /// The version.
    pub version: u64,
    /// When it expires, in milliseconds since the Unix epoch; `None`: never.
    pub expires_at_ms: Option<u64>,
    /// The shard it is in.
    pub shard: u16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_bounded_by_count_and_bytes_and_a_long_item_goes_alone() {
        let lens = |items: &[CollectionItem]| parts(items).map(<[_]>::len).collect::<Vec<_>>();
        let short = CollectionItem::element("");
        let long = CollectionItem::element(vec![0; PART_BYTES]);
        assert_eq!(lens(&vec![short.clone(); Load::MAX_ITEMS + 1]), [Load::MAX_ITEMS, 1]);
        assert_eq!(lens(&[short.clone(), long, short.clone(), short]), [1, 1, 2]);
        assert!(lens(&[]).is_empty());
    }
}
