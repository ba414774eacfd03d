//! Hands leader announcements and silent nodes from the connections to the task that processes them.
//!
//! Only the newest announcement of each shard is kept, so the mailbox is bounded by the number of shards.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use generation_proto::ShardLeader;
use tokio::sync::Notify;

/// Updates that have not been processed yet.
#[derive(Debug, Default)]
pub(super) struct Updates {
    pub(super) leaders: BTreeMap<u16, ShardLeader>,
    /// A node that has fallen silent.
    pub(super) silent: Option<u64>,
    pub(super) closed: bool,
}

/// The queue from the connections to the listener task.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    updates: Mutex<Updates>,
    arrived: Notify,
}

impl Mailbox {
    fn put(&self, put: impl FnOnce(&mut Updates)) {
        put(&mut self.updates.lock().unwrap_or_else(PoisonError::into_inner));
        self.arrived.notify_one();
    }

    /// Records a node's announcement of shard leaders.
    pub(crate) fn announce(&self, leaders: impl Iterator<Item = ShardLeader>) {
        self.put(|updates| {
            for announced in leaders {
                let newest = updates.leaders.entry(announced.shard).or_insert(announced);
                if (announced.leader.epoch, announced.leader.term) > (newest.leader.epoch, newest.leader.term) {
                    *newest = announced;
                }
            }
        });
    }

    /// Records that a node with pending requests has fallen silent.
    pub(crate) fn silent(&self, node: u64) {
        self.put(|updates| updates.silent = Some(node));
    }

    /// Ends the listener task.
    pub(crate) fn close(&self) {
        self.put(|updates| updates.closed = true);
    }

    pub(super) async fn take(&self) -> Updates {
        self.arrived.notified().await;
        std::mem::take(&mut self.updates.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
