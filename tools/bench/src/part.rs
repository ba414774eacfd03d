//! The share of a load that one thread or generator has.

use serde::{Deserialize, Serialize};

/// One of several equal parts of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its position, below `count`.
    pub index: usize,
    /// The number of parts.
    pub count: usize,
}

impl Part {
    /// The only part.
    pub const WHOLE: Self = Self { index: 0, count: 1 };

    /// A seed for this part that is unrelated to those of the other parts, and to those of neighbouring seeds. The first keeps `seed`.
    pub const fn seed(self, seed: u64) -> u64 {
        // Not a multiple of the golden ratio, by which `seed_from_u64` steps: the states of two parts would overlap.
        seed ^ (self.index as u64).wrapping_mul(0xd134_2543_de82_ef95)
    }
}

impl Default for Part {
    fn default() -> Self {
        Self::WHOLE
    }
}
