//! The ways in which a client asks a node for another role than that of its port. valkey-glide needs them, and so do
//! clients that connect without the role port. The role port knows none of them, and no more are added.
//!
//! - The user name `replica` makes a node a replica, and `sentinel` a Sentinel in `ROLE`.
//! - `INFO replication`, with no other section, names the master on the Redis port of any other node. valkey-glide
//!   sends it to all nodes, and takes only one master. `StackExchange.Redis` sends the same in database 0, and would
//!   not write to a replica, so there it does so only for valkey-glide.

use super::Dispatcher;
use super::labels::LIBRARY;
use crate::command::Word;
use crate::gateway::discovery::view::Role;
use crate::parser::Args;
use crate::topology::Port;

/// The role that a user name asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum AskedRole {
    #[default]
    None,
    Replica,
    Sentinel,
}

impl AskedRole {
    pub(super) fn of(user: &[u8], port: Port) -> Self {
        match user {
            _ if port == Port::Role => Self::None,
            b"sentinel" => Self::Sentinel,
            b"replica" => Self::Replica,
            _ => Self::None,
        }
    }
}

impl Dispatcher<'_> {
    /// The role that the client has asked for, if it is not the port's. `info` is the command, if that is `INFO`.
    pub(super) fn asked_role(&self, info: Option<Args<'_>>) -> Option<Role> {
        let (master, endpoints) = self.shared.views().of(self.client.database).master();
        let is_replica = self.client.asked_role == AskedRole::Replica
            || (master != self.shared.node.id && info.is_some_and(|args| self.asks_for_primary(args)));
        is_replica.then(|| Role::Replica(Some(endpoints.standalone.clone())))
    }

    /// Whether an `INFO` is about which node is the one primary.
    pub(super) fn asks_for_primary(&self, args: Args<'_>) -> bool {
        let is_glide = self.client.labels[LIBRARY].to_ascii_lowercase().contains("glide");
        let is_unsharded = self.client.database != 0 && self.shared.home_shard(self.client.database).is_some();
        self.client.modes.port() == Port::Standalone
            && args.len() == 2
            && Word::new(args.at(1)).as_str() == "replication"
            && (is_glide || is_unsharded)
    }
}
