//! A core's configuration of the other nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use generation_proto::peer::MAX_PAYLOAD_LEN;
use generation_quic::ClientCrypto;

use crate::types::host::AddressBook;
use crate::types::ids::CoreId;

/// Another node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerNode {
    /// Its id, not 0 and not this node's.
    pub id: u64,
    /// Where it listens. The IP address is unspecified if only [`PeersConfig::addresses`] knows it.
    pub addr: SocketAddr,
    /// Its cores, from 1 to 256.
    pub cores: CoreId,
    /// Identity of its data directory, if known. A peer that presents another one is refused.
    pub directory: Option<u128>,
}

/// Limits and timeouts of the peer transport. Each limit applies to one core of one other node.
#[derive(Debug, Clone)]
pub struct PeerLimits {
    /// Unanswered calls; one more is `Busy`.
    pub calls: usize,
    /// Bytes of messages queued on one lane; a further call or message is `Busy`.
    pub queue_bytes: usize,
    /// Incoming requests being served; one more is refused.
    pub incoming: usize,
    /// Bytes of these requests; one that exceeds the limit is refused.
    pub incoming_bytes: usize,
    /// Bytes of replies queued on one lane; above it the connection is closed.
    pub unread_bytes: usize,
    /// Bytes read from one lane in one turn.
    pub read_bytes: usize,
    /// Longest payload of a message, at most [`MAX_PAYLOAD_LEN`].
    pub message_bytes: usize,
    /// Timeout of a dial, and for an incoming peer to identify itself. On a long path it grows with the round trip.
    pub dial_timeout: Duration,
    /// Backoff after a failed dial. It doubles each time up to `backoff_most`, and jitter shortens it by up to half.
    pub backoff_least: Duration,
    /// Maximum backoff.
    pub backoff_most: Duration,
    /// Ping interval for an otherwise silent node.
    pub ping_interval: Duration,
    /// Silence after which a node is considered dead, counted only while this core was running. At least three ping intervals. On a long
    /// path it grows with the round trip.
    pub suspect_after: Duration,
    /// Largest cluster in which every node monitors every other. In a larger one with gossip, each monitors only its neighbours.
    pub mesh_nodes: usize,
}

impl Default for PeerLimits {
    fn default() -> Self {
        Self {
            calls: 4_096,
            queue_bytes: 32 << 20,
            incoming: 8_192,
            incoming_bytes: 64 << 20,
            unread_bytes: 128 << 20,
            read_bytes: 1 << 20,
            message_bytes: MAX_PAYLOAD_LEN,
            dial_timeout: Duration::from_secs(1),
            backoff_least: Duration::from_millis(20),
            backoff_most: Duration::from_secs(1),
            ping_interval: Duration::from_millis(100),
            suspect_after: Duration::from_millis(500),
            mesh_nodes: 32,
        }
    }
}

/// The other nodes, and this node's identity towards them.
#[derive(Debug, Clone, Default)]
pub struct PeersConfig {
    /// The other nodes. Nodes that are not listed are refused.
    pub nodes: Vec<PeerNode>,
    /// TLS for dialling, with [`generation_proto::ALPN_PEER`]. It verifies that the peer's certificate is from the cluster's authority,
    /// whatever the server name. Without it this node only accepts connections.
    pub crypto: Option<ClientCrypto>,
    /// Identity of this node's data directory.
    pub directory: u128,
    /// Random for each start, and the same for all cores.
    pub incarnation: u64,
    /// Limits and timeouts.
    pub limits: PeerLimits,
    /// Finds nodes by name or gossip. Without it they are dialled only at their listed addresses.
    pub addresses: Option<Arc<dyn AddressBook>>,
}
