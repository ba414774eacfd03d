//! What a split needs of a replica's log.
//!
//! Not here: the order of the steps (`cluster::splitter`), and how the child's group begins (`joining::birth`).

use std::time::Duration;

use generation_engine::batch::{BatchWriter, Operation};
use generation_engine::split::{Attempt, Ownership, Split};

use crate::replica::Replica;

/// How long an entry of a split may take to commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

impl Replica {
    /// Which slots its applied state has.
    pub fn ownership(&self) -> Ownership {
        self.machine().with(|machine| *machine.shard().ownership())
    }

    /// Whether it is known to have been in its group before an attempt was decided. No other disk can then have run this node's voter of
    /// the child.
    pub fn predates(&self, attempt: Attempt) -> bool {
        self.machine().predates(self.config().id, attempt)
    }

    /// Logs an operation. Returns whether it was applied in time, whatever its effect.
    pub async fn log_split(&self, split: Split<'_>) -> bool {
        let mut batch = BatchWriter::new();
        // A leader that was quiesced accepts no proposal before it has renewed its lease.
        batch.push(&Operation::Split(split)).is_ok()
            && (self.is_confirmed() || self.renew().await)
            && self.commit(batch, COMMIT_TIMEOUT).await.is_some()
    }
}
