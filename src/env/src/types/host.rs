//! What a node asks of the process that runs it: where other nodes may be, a restart with another layout, and a stop.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;

use generation_proto::cluster::Sizing;

/// Finds nodes that are not at their recorded address. Its answers are hints: a node is identified by its certificate and its data
/// directory, wherever it answers. Any core may call it, and no method blocks.
pub trait AddressBook: Debug + Send + Sync {
    /// The DNS name and port that this node advertises, if it has one.
    fn own_name(&self) -> Option<&str>;

    /// Replaces the DNS names of the other nodes, by id.
    fn set_names(&self, names: BTreeMap<u64, String>);

    /// The addresses that `node` is believed to have, best first. The call also has its name resolved again in the background.
    fn locate(&self, node: u64) -> Vec<SocketAddr>;
}

/// What all nodes of a cluster must be started with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Number of shards.
    pub shards: u16,
    /// The epoch in which the shards were created.
    pub epoch: u32,
}

/// Restarts or stops a node that belongs to no cluster yet, or to one that is lost. No method blocks.
pub trait Restarter: Debug + Send + Sync {
    /// The shard count for `sizing`, or why the node's configuration rules it out.
    fn shards_for(&self, sizing: &Sizing) -> Result<u16, String>;

    /// Whether the node's configuration names a shard count.
    fn has_chosen_shards(&self) -> bool;

    /// Stops the node gracefully and starts it with `layout`. If the shard count changes, the shards' journals are discarded.
    fn restart(&self, layout: Layout);

    /// Stops a node of a cache gracefully, discards its records and its layout, and starts it again.
    fn restart_empty(&self);

    /// Stops the node gracefully and has its process fail, because `node` belongs to a cluster whose format is too old for it.
    fn stop_for_old_peer(&self, node: u64);
}
