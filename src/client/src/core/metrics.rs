//! The client's own metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::breaker::BreakerState;
use super::near::NearMetrics;

/// The client's counters, and its view of each node. Counters never decrease.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metrics {
    /// Requests sent to nodes, including retries, hedges and the client's internal requests.
    pub requests: u64,
    /// Retries that followed a redirect without a delay.
    pub redirects: u64,
    /// Retries after a backoff. They are charged to the retry budget, except after a failure to connect.
    pub retries: u64,
    /// Reads that were also sent to a second replica.
    pub hedges: u64,
    /// Hedged reads that the second replica answered first.
    pub hedges_won: u64,
    /// Leader changes learned from the nodes' announcements.
    pub announced: u64,
    /// Retries and hedges left in the budget.
    pub retries_left: u32,
    /// The epoch of the cluster map.
    pub map_epoch: u32,
    /// The metrics of the near cache, if it is enabled.
    pub near: Option<NearMetrics>,
    /// One element per node, in the order of the cluster map.
    pub nodes: Vec<NodeMetrics>,
}

/// The client's view of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeMetrics {
    /// The node's id.
    pub node: u64,
    /// Its address.
    pub addr: String,
    /// Requests sent to it.
    pub requests: u64,
    /// Requests in flight.
    pub outstanding: u32,
    /// The moving average of its read latency; `None` without samples.
    pub latency: Option<Duration>,
    /// The state of its circuit breaker. Session and stale reads avoid the node unless it is closed.
    pub breaker: BreakerState,
    /// Whether it has requests in flight and no packets arrive from it.
    pub silent: bool,
    /// Failures since its last reply.
    pub failures: u32,
    /// How long it has been unresponsive, if it has failed since its last reply.
    pub silent_for: Option<Duration>,
}

/// The counters of the client's UDP sockets. They never decrease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SocketMetrics {
    /// Sends that the kernel refused, each of one datagram or a batch. QUIC treats them as lost. A few are probes for a larger packet
    /// size. A count that keeps rising points to a route, a firewall or the send buffer of this machine.
    pub refused_sends: u64,
}

/// How the client reaches nodes whose own addresses it cannot reach. It is all empty for a client that reaches every node directly.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DetourMetrics {
    /// Requests that a node was asked to forward to a leader. Each costs one more round trip between nodes.
    pub forwarded: u64,
    /// The nodes that do not answer this client, and whose requests go to others.
    pub bypassed: Vec<u64>,
    /// The nodes that are reached at a seed's address instead of their own, with that address.
    pub through_seeds: BTreeMap<u64, SocketAddr>,
    /// The nodes that are reached through a tunnel over TCP instead of UDP, each with the address of the node that relays.
    pub over_tcp: BTreeMap<u64, SocketAddr>,
    /// TCP connections that were opened for tunnels.
    pub tunnels_opened: u64,
}
