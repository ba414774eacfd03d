//! The ways by which requests reach the [service](crate::service): QUIC and Redis on the core itself, and a bridge to other threads.

pub(crate) mod bridge;
pub(crate) mod quic;
pub(crate) mod recovery;
pub(crate) mod redis;
mod unacknowledged;
