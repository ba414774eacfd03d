//! Distributed locks and leader elections: [`lock`] acquires and observes a lock, [`wait_queue`] orders the clients that wait for it, and
//! [`lease`] renews and releases it.

pub(super) mod lease;
pub(super) mod lock;
mod wait_queue;
