//! The count, the bytes and the digest of elements, and how they follow an edit without a look at the other elements.

use std::ops::Range;

use rapidhash::v3::{DEFAULT_RAPID_SECRETS, rapidhash_v3_seeded};

use crate::collection::element::{self, MAX_WHOLE_BYTES};

/// The base of the polynomial that is a list's digest, and its inverse modulo 2^64.
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;
const INVERSE: u64 = 0xf1de_83e1_9937_733d;

const _: () = assert!(BASE.wrapping_mul(INVERSE) == 1, "elements can move towards the front");

/// What decides the order of elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::collection) enum Order {
    /// Their names, so the digest is a sum.
    Name,
    /// Their positions, which the digest must cover.
    Position,
}

/// What is known of some elements that follow one another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::collection) struct Sum {
    pub(in crate::collection) count: u64,
    pub(in crate::collection) bytes: u64,
    pub(in crate::collection) digest: u64,
    /// The weight of the element after them.
    power: u64,
}

impl Sum {
    pub(super) const EMPTY: Self = Self {
        count: 0,
        bytes: 0,
        digest: 0,
        power: 1,
    };

    #[inline]
    pub(super) fn of(run: &[u8], order: Order) -> Self {
        element::encoded(run).fold(Self::EMPTY, |sum, bytes| {
            sum.then(Self::of_element(bytes.len(), ElementHash::of(bytes), order))
        })
    }

    /// That of one element, by its encoded length and its hash.
    #[inline]
    pub(super) const fn of_element(len: usize, digest: u64, order: Order) -> Self {
        Self {
            count: 1,
            bytes: len as u64,
            digest,
            power: if matches!(order, Order::Name) { 1 } else { BASE },
        }
    }

    #[inline]
    pub(super) const fn then(self, next: Self) -> Self {
        Self {
            count: self.count + next.count,
            bytes: self.bytes + next.bytes,
            digest: self.digest.wrapping_add(self.power.wrapping_mul(next.digest)),
            power: self.power.wrapping_mul(next.power),
        }
    }
}

/// The hash of an encoded element. One that is longer than any before format 8 is hashed in chunks, so that it can be as it arrives.
#[derive(Debug, Default)]
pub(super) struct ElementHash {
    hashed_bytes: usize,
    value: u64,
}

impl ElementHash {
    const WHOLE_BYTES: usize = MAX_WHOLE_BYTES + 16;
    const CHUNK_BYTES: usize = 1 << 20;

    #[inline]
    fn of(bytes: &[u8]) -> u64 {
        if bytes.len() <= Self::WHOLE_BYTES {
            return rapidhash_v3_seeded(bytes, &DEFAULT_RAPID_SECRETS);
        }
        let mut hash = Self::default();
        hash.advance(bytes, bytes.len());
        hash.value
    }

    /// Takes in the whole chunks among the first bytes of an element of `len`.
    #[cold]
    pub(super) fn advance(&mut self, first: &[u8], len: usize) {
        let chunk_bytes = if len <= Self::WHOLE_BYTES {
            len
        } else {
            Self::CHUNK_BYTES
        };
        while let Some(chunk) = first.get(self.hashed_bytes..len.min(self.hashed_bytes + chunk_bytes))
            && !chunk.is_empty()
        {
            let hash = rapidhash_v3_seeded(chunk, &DEFAULT_RAPID_SECRETS);
            self.value = self.value.wrapping_mul(BASE).wrapping_add(hash);
            self.hashed_bytes += chunk.len();
        }
    }

    pub(super) const fn value(&self) -> u64 {
        self.value
    }
}

/// What the replacement of some elements by others does to a sum that covers them. The differences wrap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Exchange {
    order: Order,
    count: u64,
    bytes: u64,
    removed_digest: u64,
    added_digest: u64,
    /// What turns the weight of the element after the removed ones into that of the first of them.
    back: u64,
    /// What the weights of later elements are multiplied by.
    shift: u64,
}

impl Exchange {
    #[inline]
    pub(super) fn new(removed: &[u8], added: &[u8], order: Order) -> Self {
        let removed = Sum::of(removed, order);
        let added = Sum::of(added, order);
        let back = match order {
            Order::Name => 1,
            Order::Position => INVERSE.wrapping_pow(removed.count as u32),
        };
        Self {
            order,
            count: added.count.wrapping_sub(removed.count),
            bytes: added.bytes.wrapping_sub(removed.bytes),
            removed_digest: removed.digest,
            added_digest: added.digest,
            back,
            shift: added.power.wrapping_mul(back),
        }
    }

    /// The sum in which it has replaced these ranks. `None`: that depends on the elements before them.
    #[inline]
    pub(super) fn applied(&self, sum: Sum, ranks: &Range<u64>) -> Option<Sum> {
        if self.order == Order::Name || ranks.start == 0 {
            return Some(self.applied_after(sum, Sum::EMPTY));
        }
        let power = sum.power.wrapping_mul(self.back);
        let digest = sum.digest.wrapping_sub(power.wrapping_mul(self.removed_digest));
        (ranks.end == sum.count).then(|| self.applied_after(sum, Sum { digest, power, ..sum }))
    }

    /// The sum in which it has replaced what follows `before`.
    #[inline]
    pub(super) const fn applied_after(&self, sum: Sum, before: Sum) -> Sum {
        let up_to_removed = before
            .digest
            .wrapping_add(before.power.wrapping_mul(self.removed_digest));
        let up_to_added = before.digest.wrapping_add(before.power.wrapping_mul(self.added_digest));
        let later = sum.digest.wrapping_sub(up_to_removed).wrapping_mul(self.shift);
        Sum {
            count: sum.count.wrapping_add(self.count),
            bytes: sum.bytes.wrapping_add(self.bytes),
            digest: up_to_added.wrapping_add(later),
            power: sum.power.wrapping_mul(self.shift),
        }
    }
}
