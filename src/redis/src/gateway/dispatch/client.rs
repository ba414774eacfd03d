//! The state that a client's commands build.

use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use super::labels::{LIBRARY, Role};
use super::modes::Modes;
use super::transaction::Transaction;
use crate::command::Command;
use crate::config::Config;
use crate::gateway::barrier::Barrier;
use crate::gateway::blocked::Streak;
use crate::gateway::calls::ConnectionId;
use crate::gateway::clients::Interruption;
use crate::gateway::gather::Gathers;
use crate::gateway::subscriber::{Publications, Subscriptions};
use crate::topology::Port;

/// See the module.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(in crate::gateway) struct Client {
    pub(in crate::gateway) id: ConnectionId,
    /// Its id in replies, which is unique in the cluster.
    pub(in crate::gateway) number: u64,
    pub(in crate::gateway) remote: SocketAddr,
    pub(in crate::gateway) since: Instant,
    pub(in crate::gateway) modes: Modes,
    pub(in crate::gateway) identity: Option<Rc<str>>,
    pub(in crate::gateway) anonymous_since: Instant,
    pub(in crate::gateway) subscriptions: Subscriptions,
    pub(in crate::gateway) publications: Publications,
    pub(in crate::gateway) transaction: Transaction,
    pub(in crate::gateway) gathers: Gathers,
    pub(in crate::gateway) barrier: Barrier,
    /// `CLIENT UNBLOCK` has asked to end its barrier, which it does once no attempt is in flight.
    pub(in crate::gateway) interruption: Option<Interruption>,
    pub(in crate::gateway) streak: Streak,
    pub(in crate::gateway) database: u8,
    /// The command that is being timed, the end of its entries, and its start.
    pub(in crate::gateway) timed: Option<(Command, u64, Instant)>,
    /// A broadcast has started and is not yet in its connection's `pending`.
    pub(in crate::gateway) has_asked: bool,
    /// Other nodes have been asked for the scripts of its next command.
    pub(in crate::gateway) has_fetched: bool,
    /// Its next command waits until all earlier ones are answered.
    pub(in crate::gateway) awaits_idle: bool,
    /// Its next command waits for the next tick: its credentials were refused, its database's placement is changing, or the nodes'
    /// addresses are not known yet.
    pub(in crate::gateway) is_throttled: bool,
    /// Since when its next command has waited for its database's placement to change.
    pub(super) awaits_placement_since: Option<Instant>,
    /// It has sent `READONLY`, so its reads are not redirected.
    pub(super) reads_anywhere: bool,
    /// The one that its user name asks for.
    pub(super) asked_role: Role,
    pub(super) last_command: Option<Command>,
    /// What `CLIENT SETNAME` and `CLIENT SETINFO` set: its name, and its library's name and version.
    pub(super) labels: [String; 3],
}

impl Client {
    pub(in crate::gateway) fn new(id: ConnectionId, number: u64, remote: SocketAddr, now: Instant) -> Self {
        Self {
            id,
            number,
            remote,
            since: now,
            modes: Modes::new(),
            identity: None,
            anonymous_since: now,
            subscriptions: Subscriptions::default(),
            publications: Publications::default(),
            transaction: Transaction::default(),
            gathers: Gathers::default(),
            barrier: Barrier::None,
            interruption: None,
            streak: Streak::default(),
            database: 0,
            timed: None,
            has_asked: false,
            has_fetched: false,
            awaits_idle: false,
            is_throttled: false,
            awaits_placement_since: None,
            reads_anywhere: false,
            asked_role: Role::Master,
            last_command: None,
            labels: Default::default(),
        }
    }

    /// Whether it is connected to the Redis Cluster port.
    #[inline]
    pub(in crate::gateway) const fn is_cluster(&self) -> bool {
        matches!(self.modes.port(), Port::Cluster)
    }

    /// Whether it has authenticated, or need not.
    pub(in crate::gateway) fn is_admitted(&self, config: &Config) -> bool {
        self.identity.is_some() || (self.modes.port() == Port::Sentinel && !config.sentinel_auth)
    }

    pub(super) fn role(&self) -> Role {
        if self.modes.port() == Port::Sentinel {
            Role::Sentinel
        } else {
            self.asked_role
        }
    }

    pub(super) fn library(&self) -> &str {
        &self.labels[LIBRARY]
    }

    /// Whether a barrier is running.
    #[inline]
    pub(in crate::gateway) const fn is_busy(&self) -> bool {
        !matches!(self.barrier, Barrier::None)
    }

    /// The memory that it holds, in bytes.
    #[inline]
    pub(in crate::gateway) fn size(&self) -> usize {
        self.transaction.size()
            + self.gathers.size()
            + self.barrier.size()
            + self.subscriptions.size()
            + self.modes.tracked_bytes()
    }
}
