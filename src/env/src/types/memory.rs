//! Memory accounting: byte counters that the parts of a core share, and the bound that a node states.

use std::cell::Cell;
use std::rc::Rc;

/// The sum of the [`Charge`]s on it. Clones are the same gauge.
#[derive(Debug, Clone, Default)]
pub struct Gauge(Rc<Cell<usize>>);

impl Gauge {
    /// The sum, in bytes.
    #[inline]
    pub fn get(&self) -> usize {
        self.0.get()
    }

    /// A new charge of no bytes.
    pub fn charge(&self) -> Charge {
        Charge {
            gauge: self.clone(),
            bytes: 0,
        }
    }

    /// A new charge of so many bytes.
    pub fn charged(&self, bytes: usize) -> Charge {
        let mut charge = self.charge();
        charge.set(bytes);
        charge
    }
}

/// Bytes that count on a [`Gauge`] until this is dropped.
#[derive(Debug, Default)]
pub struct Charge {
    gauge: Gauge,
    bytes: usize,
}

impl Charge {
    /// The part, in bytes.
    #[inline]
    pub fn get(&self) -> usize {
        self.bytes
    }

    /// Changes the part, and the sum with it.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        self.gauge.0.update(|sum| sum - self.bytes + bytes);
        self.bytes = bytes;
    }
}

impl std::ops::AddAssign<usize> for Charge {
    #[inline]
    fn add_assign(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }
}

impl std::ops::SubAssign<usize> for Charge {
    #[inline]
    fn sub_assign(&mut self, bytes: usize) {
        self.set(self.bytes - bytes);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The most memory that a node's process takes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryBound {
    /// The name and the bytes of each part, for the whole node.
    pub parts: Vec<(&'static str, u64)>,
}

impl MemoryBound {
    /// The sum of the parts.
    pub fn total_bytes(&self) -> u64 {
        self.parts.iter().fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// The memory that entries of this budget take at most: size classes and the index add up to a quarter.
    pub const fn entries_bytes(budget_bytes: u64) -> u64 {
        budget_bytes.saturating_add(budget_bytes / 4)
    }
}
