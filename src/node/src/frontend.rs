//! The protocols by which requests reach the service.

pub(crate) mod quic;
