//! What carries a connection: TLS and revoked certificates, UDP sockets, QUIC endpoints and streams, and tunnels over TCP.
//!
//! Nothing here knows of shards or of the cluster map.

mod acknowledgements;
mod arrivals;
pub(super) mod crypto;
pub(super) mod idle;
pub(super) mod mtu;
pub(super) mod probe;
pub(super) mod quic;
pub(super) mod revocations;
mod signatures;
pub(super) mod socket;
pub(super) mod streams;
pub(super) mod tls;
pub(super) mod tunnel;
