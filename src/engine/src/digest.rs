//! The digest of one entry, summed into the shard's state hash.

use rapidhash::v3::{DEFAULT_RAPID_SECRETS, rapidhash_v3_nano_inline, rapidhash_v3_seeded};

use crate::config::DATABASES;

/// The sum of the digests of a shard's entries, and each database's part of it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Digests {
    total: u128,
    /// That of database 0 is what the others leave, so that its writes add only once.
    parts: [u128; DATABASES as usize],
}

impl Digests {
    #[inline]
    pub(crate) const fn total(&self) -> u128 {
        self.total
    }

    #[inline]
    pub(crate) const fn add(&mut self, database: u8, digest: u128) {
        self.total = self.total.wrapping_add(digest);
        if database != 0 {
            let part = &mut self.parts[(database % DATABASES) as usize];
            *part = part.wrapping_add(digest);
        }
    }

    #[inline]
    pub(crate) const fn subtract(&mut self, database: u8, digest: u128) {
        self.add(database, digest.wrapping_neg());
    }

    /// Subtracts the digests of other entries.
    pub(crate) fn subtract_all(&mut self, other: &Self) {
        self.total = self.total.wrapping_sub(other.total);
        for (part, other) in self.parts.iter_mut().zip(other.parts) {
            *part = part.wrapping_sub(other);
        }
    }

    /// Subtracts all of a database's part, and returns it.
    pub(crate) fn take(&mut self, database: u8) -> u128 {
        let part = match database {
            0 => self
                .parts
                .iter()
                .fold(self.total, |rest, part| rest.wrapping_sub(*part)),
            _ => self.parts[usize::from(database)],
        };
        self.subtract(database, part);
        part
    }
}

/// Four words in 128 bits: two products of 64 by 64 bits, of which the second takes in both halves of the first.
const fn of_words([a, b, c, d]: [u64; 4]) -> u128 {
    const fn product(a: u64, b: u64) -> u128 {
        (a ^ 0x9e37_79b9_7f4a_7c15) as u128 * (b ^ 0xd1b5_4a32_d192_ed03) as u128
    }
    let first = product(a, b);
    first.rotate_left(64) ^ product(c ^ first as u64, d ^ (first >> 64) as u64)
}

/// The 128-bit digest of one entry, whose key is known by its hash. It depends on nothing but its arguments, and so not on layout. Made
/// to find replicas that differ by a bug or a broken memory module, not to resist an adversary.
#[inline]
pub(crate) fn entry(key_hash: u64, value: &[u8], version: u64, expires_at_ms: u64) -> u128 {
    of_words([key_hash, self::value(value), version, expires_at_ms])
}

/// The hash of a value in one piece.
#[inline]
pub(crate) const fn value(value: &[u8]) -> u64 {
    rapidhash_v3_seeded(value, &DEFAULT_RAPID_SECRETS)
}

/// [`entry`] for a value that is known by its hash too.
#[inline]
pub(crate) const fn hashed(key_hash: u64, value_hash: u64, version: u64, expires_at_ms: u64) -> u128 {
    of_words([key_hash, value_hash, version, expires_at_ms])
}

/// [`entry`] for a value of a fixed length up to 48 bytes, whose hash needs no call and no branch.
#[inline]
pub(crate) const fn short_entry<const LEN: usize>(value: &[u8; LEN], version: u64, expires_at_ms: u64) -> u128 {
    const { assert!(LEN <= 48, "the two hash functions differ for longer inputs") };
    let value_hash = rapidhash_v3_nano_inline::<true, false>(value, &DEFAULT_RAPID_SECRETS);
    of_words([0, value_hash, version, expires_at_ms])
}

/// What [`entry`] takes as the expiry. An expiry has 48 bits, which leaves one for the pin.
#[inline]
pub(crate) const fn lifetime(expires_at_ms: u64, is_pinned: bool) -> u64 {
    expires_at_ms | (is_pinned as u64) << 63
}

/// The digest of what is not in entries.
pub(crate) const fn shard(sum: u128, shard_time_ms: u64) -> u128 {
    sum.wrapping_add(of_words([shard_time_ms, 0, 0, 0]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_counts() {
        let base = entry(5, b"value", 7, 9);
        assert_ne!(base, entry(6, b"value", 7, 9));
        assert_ne!(base, entry(5, b"valuf", 7, 9));
        assert_ne!(base, entry(5, b"value", 8, 9));
        assert_ne!(base, entry(5, b"value", 7, 8));
        assert_ne!(base, entry(7, b"value", 5, 9));
        assert_ne!(shard(base, 0), shard(base, 1));
    }

    #[test]
    fn short_values_have_the_same_digest_either_way() {
        let id: [u8; 16] = std::array::from_fn(|at| at as u8);
        let reply: [u8; 33] = std::array::from_fn(|at| at as u8);
        assert_eq!(short_entry(&id, 7, 9), entry(0, &id, 7, 9));
        assert_eq!(short_entry(&reply, 7, 0), entry(0, &reply, 7, 0));
    }

    /// A state hash is a sum, so what differs in two entries must not cancel out.
    #[test]
    fn entries_that_have_changed_places_are_not_the_same() {
        let sum = |[a, b]: [u128; 2]| a.wrapping_add(b);
        let right = sum([entry(1, b"one", 1, 0), entry(2, b"two", 2, 0)]);
        assert_ne!(right, sum([entry(1, b"two", 1, 0), entry(2, b"one", 2, 0)]));
        assert_ne!(right, sum([entry(1, b"one", 2, 0), entry(2, b"two", 1, 0)]));
        assert_ne!(right, sum([entry(2, b"one", 1, 0), entry(1, b"two", 2, 0)]));
    }

    /// Replicas of different releases compare state hashes, so the function is frozen.
    #[test]
    fn is_frozen() {
        assert_eq!(
            entry(5, b"value", 7, 9),
            191_243_161_831_835_585_422_755_741_904_372_747_605
        );
    }
}
