//! Hands leader announcements and silent nodes from the connections to the task that processes them.
//!
//! Only the newest announcement of each shard is kept, so the mailbox is bounded by the number of shards.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use generation_proto::ShardLeader;
use tokio::sync::Notify;

use crate::front::transport::revocations::Revocations;

/// Updates that have not been processed yet.
#[derive(Debug, Default)]
struct Updates {
    leaders: BTreeMap<u16, ShardLeader>,
    /// A node that has fallen silent.
    silent: Option<u64>,
}

/// The queue from the connections to the listener task.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    updates: Mutex<Updates>,
    has_leaders: AtomicBool,
    arrived: Notify,
    /// The connections update these directly, so that they hold before the next reply is read.
    pub(crate) revocations: Revocations,
}

impl Mailbox {
    fn put(&self, put: impl FnOnce(&mut Updates)) {
        put(&mut self.updates.lock().unwrap_or_else(PoisonError::into_inner));
        self.arrived.notify_one();
    }

    /// Records a node's announcement of shard leaders.
    pub(crate) fn announce(&self, leaders: impl Iterator<Item = ShardLeader>) {
        self.put(|updates| {
            self.has_leaders.store(true, Ordering::Release);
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

    /// Whether announcements are waiting.
    pub(crate) fn has_leaders(&self) -> bool {
        self.has_leaders.load(Ordering::Acquire)
    }

    pub(crate) fn take_leaders(&self) -> BTreeMap<u16, ShardLeader> {
        let mut updates = self.updates.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_leaders.store(false, Ordering::Release);
        std::mem::take(&mut updates.leaders)
    }

    /// Waits for an update. Returns the node that has fallen silent, if one has.
    pub(crate) async fn wait(&self) -> Option<u64> {
        self.arrived.notified().await;
        self.updates
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .silent
            .take()
    }
}
