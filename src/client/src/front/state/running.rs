//! Limits the commands that a client has running in each shard.
//!
//! A node answers a slow command in parts, so the [pacer](crate::front::connections::pacer) does not see how long commands queue there. One
//! that queues here instead can still fail as not sent.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Semaphore;

/// Commands that wait for an element or a message do not count.
const MAX_RUNNING: usize = 512;

/// The permits of each shard.
#[derive(Debug, Default)]
pub(crate) struct Running(Mutex<BTreeMap<u16, Arc<Semaphore>>>);

impl Running {
    pub(crate) fn of_shard(&self, shard: u16) -> Arc<Semaphore> {
        let mut shards = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            shards
                .entry(shard)
                .or_insert_with(|| Arc::new(Semaphore::new(MAX_RUNNING))),
        )
    }
}
