//! Whether the process that had this node's id before has ended, which a member of two must know before it [takes its vote](super::lost_vote).
//!
//! That process grants itself its lease, so it serves for as long as it runs, even if no node reaches it. Silence therefore proves nothing,
//! however long it lasts. The process counts as ended if one of these holds:
//!
//! - This node has its address or its DNS name, or another node answers at its address.
//! - Its host answers that nothing listens on its port. A firewall that rejects packets can imitate that.
//! - The operator has stated it in this node's configuration.

use std::cell::Cell;
use std::net::SocketAddr;

use generation_env::Env;
use generation_env::types::config::CoreConfig;
use generation_placement::cluster::Cluster;

use super::group::RecordGroup;

/// A process, as its node's record describes it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    id: u128,
    pub(super) addr: SocketAddr,
}

/// See the module.
pub(super) struct Predecessor {
    env: Env,
    /// The value of `cluster.assume_predecessor_ended`.
    is_assumed_ended: bool,
    /// The process whose port was found closed. Hosts limit the rate of such answers, so the next probe may get none.
    exited: Cell<Option<u128>>,
}

impl Predecessor {
    pub(super) const fn new(env: Env, config: &CoreConfig) -> Self {
        Self {
            env,
            is_assumed_ended: config.node_limits.assume_predecessor_ended,
            exited: Cell::new(None),
        }
    }

    /// The process that `records` have under this node's id, unless it has ended. `name` is this node's DNS name.
    pub(super) async fn unless_ended(
        &self,
        group: &RecordGroup,
        name: Option<&str>,
        records: &Cluster,
    ) -> Option<Process> {
        let own = &group.own.info;
        let record = records.node(own.node)?;
        let addr = record.addr;
        let process = Process {
            id: record.directory,
            addr,
        };
        let is_replaced = addr == own.addr
            || name.is_some_and(|name| records.name_of(own.node) == Some(name))
            || records
                .nodes()
                .any(|node| group.peers.answers_at(node.id) == Some(addr));
        let has_ended = self.is_assumed_ended || is_replaced || self.has_exited(process).await;
        (!has_ended).then_some(process)
    }

    /// Whether the host of `process` has answered that nothing listens on its port.
    pub(super) async fn has_exited(&self, process: Process) -> bool {
        if self.exited.get() != Some(process.id) && self.env.is_port_closed(process.addr).await {
            self.exited.set(Some(process.id));
        }
        self.exited.get() == Some(process.id)
    }
}
