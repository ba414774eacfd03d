//! The "zipfian" request distribution of YCSB's core workloads (Cooper et al., `SoCC` 2010).
//!
//! Ranks are drawn from ten billion items, whatever the number of keys, and hashed onto the keys. So the hottest key gets 3.8 % of the
//! requests, and the long tail is spread evenly.

const ITEMS: f64 = 1e10;
const THETA: f64 = 0.99;
/// The sum of `i^-THETA` over all items.
const ZETA: f64 = 26.469_028_2;

/// Turns uniform numbers into keys, by the approximation of Gray et al. ("Quickly Generating Billion-Record Synthetic Databases", 1994).
#[derive(Debug)]
pub(super) struct ScrambledZipf {
    /// The sum of `i^-THETA` over the first two items.
    first_two: f64,
    eta: f64,
}

impl ScrambledZipf {
    pub(super) fn new() -> Self {
        let first_two = 1.0 + 0.5_f64.powf(THETA);
        Self {
            first_two,
            eta: (1.0 - (2.0 / ITEMS).powf(1.0 - THETA)) / (1.0 - first_two / ZETA),
        }
    }

    /// The key below `count` for a uniform number from 0 to below 1.
    #[inline]
    #[allow(clippy::cast_sign_loss, reason = "a power of a positive number is positive")]
    pub(super) fn key(&self, uniform: f64, count: u64) -> u64 {
        let rank = match uniform * ZETA {
            weight if weight < 1.0 => 0,
            weight if weight < self.first_two => 1,
            _ => (ITEMS * (1.0 - self.eta * (1.0 - uniform)).powf(1.0 / (1.0 - THETA))) as u64,
        };
        fnv_1a(rank).cast_signed().unsigned_abs() % count
    }
}

fn fnv_1a(number: u64) -> u64 {
    let bytes = number.to_le_bytes().into_iter();
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
