//! Holds a core's budget coordinator for its two users: the controller, which asks it for room before it places a replica, and
//! `reactor::budgets`, which drives the protocol. The protocol is in [`generation_placement::budget`].

use std::cell::{OnceCell, RefCell};
use std::time::Instant;

use generation_placement::budget::Coordinator;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct CoordinatorCell {
    coordinator: RefCell<Coordinator>,
    /// The origin of the protocol's clock, which is the first time that is converted.
    origin: OnceCell<Instant>,
}

impl CoordinatorCell {
    /// Calls `work` with the coordinator. It must not use this cell.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut Coordinator) -> T) -> T {
        work(&mut self.coordinator.borrow_mut())
    }

    /// Converts a time to the protocol's clock.
    pub(crate) fn now_ms(&self, now: Instant) -> u64 {
        let origin = *self.origin.get_or_init(|| now);
        now.saturating_duration_since(origin).as_millis() as u64
    }
}
