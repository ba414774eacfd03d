//! Limits the commands that a client has running in each shard.
//!
//! A node answers a slow command in parts, so the [pacer](crate::front::connections::pacer) does not see how long commands queue there. One
//! that queues here instead can still fail as not sent.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::per_shard::PerShard;

/// Commands that wait for an element or a message do not count.
const MAX_RUNNING: usize = 512;

/// The permits of each shard.
#[derive(Debug, Default)]
pub(crate) struct Running(PerShard<Arc<Semaphore>>);

impl Running {
    pub(crate) fn of_shard(&self, shard: u16) -> &Arc<Semaphore> {
        self.0.get_or_init(shard, || Arc::new(Semaphore::new(MAX_RUNNING)))
    }
}
