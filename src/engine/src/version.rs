//! Versions: where in the log an entry was last written.

use std::fmt;

/// The position in the log of the command that last wrote an entry: log index (48 bits) and position inside that log entry
/// (16 bits). Versions of one key only grow, so one serves as a compare-and-swap token and as a fencing token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version(u64);

impl Version {
    /// The version of a key that is not there.
    pub const ABSENT: Self = Self(0);

    /// The largest log index a version can hold.
    pub const MAX_INDEX: u64 = (1 << 48) - 1;

    /// The rate at which the [clock's index](Version::clock_index) grows.
    pub const INDEXES_PER_MS: u64 = 64;

    /// The version of the command at `position` of the log entry `index`.
    ///
    /// # Panics
    /// If `index` is above [`Version::MAX_INDEX`]: at a million log entries a second that takes nine years.
    pub const fn new(index: u64, position: u16) -> Self {
        assert!(index <= Self::MAX_INDEX, "the log index has passed 48 bits");
        Self(index << 16 | position as u64)
    }

    /// The log index at which a shard's group restarts after a recovery or a restore, so that its versions are above all that the
    /// lost group can have issued.
    ///
    /// The index follows the wall clock: 64 for every millisecond since 2020. It is therefore high enough if the lost group
    /// averaged fewer than 64,000 log entries a second, as every shard of a cache does, and `unix_ms` is not behind the clock that dated its own restart. If the
    /// clock is wrong, the result is still 262,144 above `known_index`, the highest index that the caller has seen.
    pub fn recovery_index(unix_ms: u64, known_index: u64) -> u64 {
        /// About four seconds of the clock, which overtakes it before a shard can be declared lost again.
        const MARGIN: u64 = 1 << 18;
        Self::clock_index(unix_ms).max(known_index.saturating_add(MARGIN))
    }

    /// The index that corresponds to a wall-clock time: [`Version::INDEXES_PER_MS`] for every millisecond since 2020.
    #[inline]
    pub fn clock_index(unix_ms: u64) -> u64 {
        /// 2020-01-01T00:00:00Z.
        const ORIGIN_MS: u64 = 1_577_836_800_000;
        let index = unix_ms.saturating_sub(ORIGIN_MS).saturating_mul(Self::INDEXES_PER_MS);
        // A clock set beyond 2089 must not use up the index space.
        index.min(Self::MAX_INDEX / 2)
    }

    /// The log index.
    pub const fn index(self) -> u64 {
        self.0 >> 16
    }

    /// The position inside the log entry.
    pub const fn position(self) -> u16 {
        (self.0 & 0xffff) as u16
    }

    /// The version as it travels on the wire.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Whether this is [`Version::ABSENT`].
    pub const fn is_absent(self) -> bool {
        self.0 == 0
    }
}

impl From<u64> for Version {
    fn from(raw: u64) -> Self {
        Self(raw)
    }
}

impl From<Version> for u64 {
    fn from(version: Version) -> Self {
        version.0
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Version({}.{})", self.index(), self.position())
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn a_recovery_starts_above_what_an_earlier_one_can_have_issued() {
        let first = Version::recovery_index(NOW_MS, 0);
        let second = Version::recovery_index(NOW_MS + 10_000, 0);
        assert_eq!(second - first, 640_000);
        // The margin of one recovery does not carry the next past the clock.
        assert!(Version::recovery_index(NOW_MS, first) < second);
    }

    #[test]
    fn a_wrong_clock_neither_lowers_nor_exhausts_the_index() {
        let known = Version::recovery_index(NOW_MS, 0);
        assert_eq!(Version::recovery_index(0, known), known + (1 << 18));
        assert_eq!(Version::recovery_index(u64::MAX, known), Version::MAX_INDEX / 2);
    }
}
