//! Binds an idempotency key to the placement of its database.
//!
//! A write's receipt stays in the shard that executed it. Under another placement a repetition would go to another shard, and be executed
//! again. So the lowest bit of the request's digest says whether the database was unsharded; its slot never changes.

use generation_proto::Idempotency;
use generation_proto::placement::Placement;
use http::StatusCode;

use crate::error::{ApiError, Outcome};

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Binding(pub(crate) Idempotency);

impl Binding {
    pub(crate) fn new(mut key: Idempotency, placement: &Placement, database: u8) -> Self {
        key.request = key.request & !1 | u64::from(placement.home(database).is_some());
        Self(key)
    }

    /// The same request under the other placement.
    pub(crate) const fn other(mut self) -> Self {
        self.0.request ^= 1;
        self
    }

    pub(crate) fn fits(self, placement: &Placement, database: u8) -> bool {
        Self::new(self.0, placement, database).0 == self.0
    }

    /// The error for a request that no longer [fits](Binding::fits).
    pub(crate) fn broken() -> ApiError {
        let message = "the database's placement has changed since this Idempotency-Key was first sent; the request may have been \
                       executed before the database was emptied, and is not executed again: use a new key";
        ApiError {
            state: Outcome::InDoubt,
            ..ApiError::new(StatusCode::GONE, "placement_changed", message)
        }
    }
}
