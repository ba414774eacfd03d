//! Applies leader announcements to the routes.
//!
//! Each connection subscribes once ([`Operation::Leaders`](generation_proto::Operation::Leaders)), so a client that is connected to any live
//! node learns of an election as soon as it ends. A client whose only node falls silent connects to others.

use std::sync::{Arc, Weak};

use crate::core::refresh::Reason;
use crate::front::connections::mailbox::Mailbox;
use crate::front::connections::manager::Key;
use crate::front::state::Inner;

/// Number of nodes to connect to when the only connected one falls silent. One is too few, because it may be down too.
const FALLBACK_NODES: usize = 2;

/// Processes the mailbox until the client is dropped.
pub(crate) async fn listen(inner: Weak<Inner>, mailbox: Arc<Mailbox>) {
    loop {
        let silent = mailbox.wait().await;
        let Some(inner) = inner.upgrade() else { return };
        inner.apply_announcements();
        if let Some(node) = silent {
            inner.connect_to_others(node);
            inner.mark_replaced();
        }
    }
}

impl Inner {
    /// Applies the announcements that are waiting. They are taken under the lock of the routes, so when this returns, a reader of the
    /// routes sees all that have arrived.
    pub(crate) fn apply_announcements(self: &Arc<Self>) {
        if !self.connections.mailbox().has_leaders() {
            return;
        }
        let mut routes = self.write_routes();
        let mut moved = 0;
        let mut unknown = false;
        for announced in self.connections.mailbox().take_leaders().values() {
            if routes.hear(announced) {
                moved += 1;
                unknown |= routes.leader(announced.shard).is_none();
            }
        }
        unknown |= routes.is_outdated();
        drop(routes);
        if unknown {
            self.refresh_soon(Reason::Leader, None);
        }
        if moved > 0 {
            tracing::debug!(shards = moved, "leaders changed");
            self.counters.note_announced(moved);
            self.leaders_moved();
        }
    }

    /// Connects to other nodes if `silent` is the only connected one, so that they can announce its successor.
    fn connect_to_others(self: &Arc<Self>, silent: u64) {
        let mut others: Vec<(Key, u64)> = {
            let routes = self.read_routes();
            let others = routes.map().nodes.iter().filter(|node| node.id != silent);
            others.map(|node| (Key::of_node(node), node.id)).collect()
        };
        let connected = self.connections.open_keys();
        if others.is_empty()
            || others
                .iter()
                .any(|(other, _)| connected.iter().any(|key| key.node == other.node))
        {
            return;
        }
        let first = self.random() as usize % others.len();
        others.rotate_left(first);
        others.sort_by_key(|(_, node)| self.health.of(*node).is_down());
        for (key, _) in others.into_iter().take(FALLBACK_NODES) {
            // Opened in the background.
            self.connections.is_ready(key);
        }
    }
}
