//! Memory accounting: byte counters that the parts of a core share, the limit of a node's process, and the pool within it.

mod claims;
mod limit;
mod lines;
mod loan;
mod pool;
mod signals;

use std::cell::Cell;
use std::rc::Rc;

pub use self::claims::{Claim, Claims, Holding, Rearrangement, SnapshotLoad, StartingCore};
pub use self::limit::{Footprint, MemoryBound};
pub use self::lines::Reserve;
pub use self::loan::Lender;
pub use self::pool::{Holdings, MemoryProbe, Pool, Room, WriteRoom};
pub use self::signals::PoolSignals;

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
