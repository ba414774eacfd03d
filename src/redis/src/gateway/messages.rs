//! Pub/sub, keyspace events and client-side caching on one core.

pub(super) mod audiences;
pub(super) mod backlog;
pub(super) mod gate;
pub(super) mod hold;
pub(super) mod outbox;
pub(super) mod registry;
pub(super) mod sequencer;
pub(super) mod silence;
pub(super) mod tracking;
