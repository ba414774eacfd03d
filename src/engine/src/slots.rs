//! Slots: which one a key is in, and runs of them.
//!
//! The log names no slots, so a shard that was split works them out when it applies a write. [`slot_of`] is the protocol's function,
//! which a test of the node holds it to.

use std::fmt;

/// How many slots there are.
pub const SLOTS: u16 = 16_384;

/// CRC-16/XMODEM of each byte.
const TABLE: [u16; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = (crc << 1) ^ ((crc >> 15) * 0x1021);
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
};

/// The slot of a key of a sharded database.
#[must_use]
pub fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}').filter(|len| *len > 0)?])
    });
    let step = |crc: u16, byte: &u8| (crc << 8) ^ TABLE[usize::from((crc >> 8) as u8 ^ byte)];
    tag.unwrap_or(key).iter().fold(0, step) % SLOTS
}

/// A run of slots, never empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slots {
    /// The first.
    pub first: u16,
    /// The one after the last.
    pub end: u16,
}

impl Slots {
    /// The slots that a shard has when a cluster is founded with `shards`.
    #[must_use]
    pub fn even(shard: u16, shards: u16) -> Self {
        let first = |shard: u16| shard * (SLOTS / shards) + shard.min(SLOTS % shards);
        Self {
            first: first(shard),
            end: first(shard + 1),
        }
    }

    /// The slots of each shard of such a cluster.
    #[must_use]
    pub fn at_bootstrap(shards: u16) -> Vec<Self> {
        (0..shards).map(|shard| Self::even(shard, shards)).collect()
    }

    /// How many they are.
    #[must_use]
    pub const fn count(self) -> u16 {
        self.end - self.first
    }

    /// Whether a slot is one of them.
    #[must_use]
    pub const fn contains(self, slot: u16) -> bool {
        self.first <= slot && slot < self.end
    }

    /// The lower half and the upper. `None` for a single slot.
    #[must_use]
    pub fn halves(self) -> Option<(Self, Self)> {
        self.cut_at(self.middle())
    }

    /// The first slot of the upper half.
    #[must_use]
    pub const fn middle(self) -> u16 {
        self.first + self.count().div_ceil(2)
    }

    /// The slots below `slot`, and the others. `None` if either would be empty.
    #[must_use]
    pub fn cut_at(self, slot: u16) -> Option<(Self, Self)> {
        (self.first < slot && slot < self.end).then_some((Self { end: slot, ..self }, Self { first: slot, ..self }))
    }

    /// About how many runs of this length all slots make.
    #[must_use]
    pub const fn parts(self) -> u16 {
        (SLOTS + self.count() / 2) / self.count()
    }

    /// The same for the slots of a `shard` in a cluster that was founded with so many: exactly that count, unless it was split.
    #[must_use]
    pub fn parts_of(self, shard: u16, founding: u16) -> u16 {
        if shard < founding && self == Self::even(shard, founding) {
            founding
        } else {
            self.parts()
        }
    }
}

impl fmt::Display for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.end - 1)
    }
}
