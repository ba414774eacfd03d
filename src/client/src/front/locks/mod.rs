//! Distributed locks and leader elections: [`lock`] acquires and observes a lock, and [`lease`] renews and releases it.

pub(super) mod lease;
pub(super) mod lock;
