//! Watches of keys: the [`subscriptions`] with single cores, the task in [`feeds`] that merges them, the stream that programs read, and the
//! [`near`] cache, which a watch keeps current.

pub(super) mod feeds;
pub(super) mod near;
mod outbox;
pub(super) mod subscriptions;
pub(super) mod watch;
