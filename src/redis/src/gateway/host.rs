//! The services that a gateway needs of its node.

use crate::scheduler::{Carrier, ConnectionId, Sender};
use crate::script::Sharing;
use crate::value::Error;

/// The error for a connection that finds no room. [`Host::authenticate`] may give it as its reason.
pub const MAX_CLIENTS_REACHED: &str = "ERR max number of clients reached";

/// The reason for refusing a token or an action that the node cannot judge yet. Clients are told to try again.
pub const NO_POLICY_YET: &str = "this node does not have the cluster's access policy yet";

/// The error for an action that the [`Host`] has refused for this reason.
pub(crate) fn refusal(reason: &str) -> Error {
    match reason {
        NO_POLICY_YET => format!("TRYAGAIN The command was not executed: {reason}").into(),
        _ => format!("NOPERM {reason}").into(),
    }
}

/// What a gateway asks of its node.
pub trait Host {
    /// Authenticates a connection by a token, or without one by its certificate, and gives it a channel under that identity. Returns the
    /// identity, or the reason for refusing it. The connection has no request in flight.
    fn authenticate(&mut self, id: ConnectionId, token: Option<&str>) -> Result<String, String>;

    /// Whether a connection's identity may act on what belongs to others.
    fn is_administrator(&self, _id: ConnectionId) -> bool {
        false
    }

    /// Whether a connection's identity may turn on keyspace notifications.
    fn may_add_events(&self, _id: ConnectionId) -> bool {
        false
    }

    /// A database's eviction policy, as the configuration names it.
    fn eviction_policy(&self, database: u8) -> String;

    /// Whether a key is one with which the workers of a database's queues keep their books.
    fn is_workers_key(&self, _database: u8, _key: &[u8]) -> bool {
        false
    }

    /// Whether this node cannot reach a majority of most shards.
    fn is_cut_off(&mut self) -> bool;

    /// Whether a shard is of a cache, and does not serve because of a failure.
    fn has_outage(&self, _shard: u16) -> bool {
        false
    }

    /// The other nodes of the cluster, unless this one has yet to learn of them.
    fn other_nodes(&self) -> Option<Vec<u64>> {
        Some(Vec::new())
    }

    /// Sends a message to other nodes' script caches, and returns whether there were any. If so, their answers must be given to
    /// [`Gateway::shared`](super::Gateway::shared), in bounded time.
    fn share(&mut self, id: ConnectionId, sharing: &Sharing) -> bool;

    /// The databases in which a connection may watch every key or channel that begins with `start`, a bit for each.
    fn may_watch(&self, _id: ConnectionId, _start: &[u8]) -> u16 {
        0
    }

    /// The same among `databases`. The connection is to be closed when it loses any of them.
    fn watch(&mut self, _id: ConnectionId, _databases: u16, _start: &[u8]) -> u16 {
        0
    }

    /// Whether a connection's limits let it publish `len` bytes on a database's channel now. The error is the reason for refusing it.
    fn admit_message(&mut self, id: ConnectionId, _channel: (u8, &[u8]), _len: usize) -> Result<bool, String> {
        Err(self.refuse(id, "Publish", "publish"))
    }

    /// Audits that a connection may not do something, and returns the reason.
    fn refuse(&mut self, _id: ConnectionId, _operation: &str, action: &str) -> String {
        format!("the client may not {action}")
    }

    /// Decides and logs a connection's flush of one database, or with `None` of all. The error is the reason for refusing it.
    fn admit_flush(&mut self, _id: ConnectionId, _operation: &str, _database: Option<u8>) -> Result<(), String> {
        Ok(())
    }

    /// Decides whether a connection may change the libraries of functions. The error is the reason for refusing it.
    fn admit_library_change(&mut self, _id: ConnectionId) -> Result<(), String> {
        Ok(())
    }

    /// Audits an administrator's command.
    fn audit(&mut self, _id: ConnectionId, _operation: &str) {}

    /// The prefixes that a connection may watch, each with its databases, a bit for each.
    fn watchable(&self, _id: ConnectionId) -> Vec<(u16, Vec<u8>)> {
        Vec::new()
    }

    /// Whether a connection has no permissions only until the node has the cluster's access policy.
    fn awaits_policy(&self, _id: ConnectionId) -> bool {
        false
    }

    /// Whether a connection may read a key.
    fn may_read(&self, _id: ConnectionId, _database: u8, _key: &[u8]) -> bool {
        false
    }

    /// Describes a client whose commands on a database may share a request with others.
    fn sender(&self, _carrier: Carrier, _database: u8) -> Option<Sender> {
        None
    }

    /// Who decides the settings that all nodes share.
    fn authority(&self) -> Authority {
        Authority::Node
    }

    /// Has a database's changes given to [`Gateway::notify`](super::Gateway::notify), for as long as this is asked at every tick. Returns
    /// the state of one of its shards.
    fn feed(&mut self, _database: u8, _shard: u16, _origin: FeedOrigin) -> Feed {
        Feed::Unavailable
    }

    /// How many replicas have an acknowledged write, at least.
    fn majority(&self) -> usize {
        1
    }
}

/// Who decides the settings that all nodes share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Authority {
    /// The cluster's controller.
    Controller,
    /// The configuration files of a fixed node list.
    Files,
    /// This node, which is the only one.
    Node,
}

/// From where the changes of a shard may be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedOrigin {
    /// From this node's replica. Clients of the Redis Cluster port ask other nodes for the other shards.
    Local,
    /// From another node too, if this one has no replica.
    Anywhere,
}

impl FeedOrigin {
    pub(crate) const fn for_port(is_cluster: bool) -> Self {
        if is_cluster { Self::Local } else { Self::Anywhere }
    }
}

/// Whether the changes of a database in a shard are followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feed {
    /// They are.
    Ready,
    /// It is to be asked again.
    Starting,
    /// This node cannot follow them.
    Unavailable,
}
