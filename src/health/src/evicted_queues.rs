//! The databases that have evicted lists or streams. Those are queues more often than cached values, and nobody else is told of the loss.

use generation_engine::databases::Retention;
use serde_json::{Value, json};

use crate::databases::Report;

/// One such database.
#[derive(Debug)]
pub(crate) struct EvictedQueues {
    database: u8,
    /// Since the start of the replicas.
    count: u64,
}

/// Those that still evict.
pub(crate) fn of(report: &Report) -> Vec<EvictedQueues> {
    let each = report.in_use().filter_map(|(database, listed)| {
        let count = listed.queue_evictions;
        (count > 0 && listed.settings.retention != Retention::NoEvict).then_some(EvictedQueues { database, count })
    });
    each.collect()
}

impl EvictedQueues {
    pub(crate) fn text(&self) -> String {
        let Self { database, count } = self;
        let what = if *count == 1 {
            "list or stream"
        } else {
            "lists or streams"
        };
        format!(
            "database {database} has evicted {count} {what}, with any jobs in them: unless it is only a cache, run \
             `generation database set {database} --policy no-evict`"
        )
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "database": self.database, "count": self.count, "message": self.text() })
    }
}
