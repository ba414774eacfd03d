//! `ROLE`, and the role in `HELLO` and `INFO`.

use super::asked_role::AskedRole;
use super::{Dispatcher, Progress};
use crate::gateway::discovery::view::Role;
use crate::gateway::info::sections;
use crate::parser::Args;
use crate::topology::Port;
use crate::value::Value;

impl Dispatcher<'_> {
    pub(super) fn role_command(&mut self) -> Progress {
        if self.client.is_at_sentinel() {
            let names = Value::Array(self.shared.views().master_names().map(Value::bulk).collect());
            return self.reply(&Value::Array(vec![Value::bulk("sentinel"), names]));
        }
        if self.role_needs_topology() && self.awaits_topology() {
            return Progress::Postponed;
        }
        self.reply(&self.role(None).reply())
    }

    /// This node's role for the client. `info` is the command, if that is `INFO`.
    pub(super) fn role(&self, info: Option<Args<'_>>) -> Role {
        let view = self.shared.views().of(self.client.database);
        let of_port = || view.role(self.shared.node.id, self.client.modes.port());
        self.asked_role(info).unwrap_or_else(of_port)
    }

    /// Whether `HELLO` has to wait until the other nodes are known. It names none, so on most ports it need not.
    pub(super) fn hello_awaits_role(&mut self) -> bool {
        matches!(self.client.modes.port(), Port::Role | Port::Cluster) && self.awaits_topology()
    }

    /// Whether an `INFO` has to wait until the other nodes are known.
    pub(super) fn info_awaits_role(&mut self, args: Args<'_>) -> bool {
        let has_role = self.role_needs_topology() && sections(args).contains(&"Replication");
        (has_role || self.asks_for_primary(args)) && self.awaits_topology()
    }

    fn role_needs_topology(&self) -> bool {
        matches!(self.client.modes.port(), Port::Cluster | Port::Role) || self.client.asked_role == AskedRole::Replica
    }
}
