//! Rebuilds the states of a core's shards at a start, in one pass over the journal.
//!
//! # Invariants
//! - The shards go through their past together, and each snapshot is loaded when the first entry behind it comes. So
//!   they never hold more than they once held at the same time, even if one of them has since given its memory to
//!   another.
//! - Only committed entries are applied, and neither log nor snapshot is changed.
//! - No error is reported here. A state stays where the error has left it. Its replica goes on from there when it
//!   starts, and what becomes of a shard that cannot be read is decided then.

use std::collections::BTreeMap;
use std::rc::Rc;

use generation_env::types::progress::Work;

use super::Shards;
use crate::machine::{MachineConfig, StateMachine};
use crate::runtime::yield_now;
use crate::snapshot;
use crate::types::{Entry, recoveries_of};

impl Shards {
    /// Replays the logs of those of these shards that have a replica here. Their replicas go on with the states when
    /// they are [settled](Shards::settle).
    pub async fn replay(&self, configs: impl IntoIterator<Item = MachineConfig>) {
        let inner = &*self.0;
        let resident: BTreeMap<_, _> = self.resident().into_iter().collect();
        let sizes = snapshot::sizes(&inner.disk).await.unwrap_or_default();
        let (mut machines, mut indexes) = (BTreeMap::new(), BTreeMap::new());
        for config in configs {
            let shard = config.shard;
            let Some(&id) = resident.get(&shard) else { continue };
            let config = config.recovered(recoveries_of(id));
            let Ok(machine) = StateMachine::open(Rc::clone(&inner.ambient), inner.disk.clone(), config).await else {
                continue;
            };
            machine.count_on(inner.progress.clone());
            let snapshot_bytes = sizes.get(&(shard as u16)).copied();
            inner.progress.expect(Work::Snapshots, snapshot_bytes.unwrap_or(0));
            if let Some(committed) = inner.journal.committed_after(shard, machine.snapshot_id()) {
                inner
                    .progress
                    .expect(Work::Replay, committed.end() - committed.start() + 1);
                indexes.insert(shard, committed);
                machines.insert(shard, machine.clone());
            }
            inner.replayed.borrow_mut().insert(shard as u16, (id, machine));
        }
        let apply = async |entries: Vec<(u32, Entry)>| {
            for (shard, entry) in entries {
                if let Some(machine) = machines.get(&shard)
                    && let Err(error) = machine.replay(&entry).await
                {
                    tracing::debug!(shard, %error, "a shard's replay has ended early");
                    machines.remove(&shard);
                }
                inner.progress.advance(Work::Replay, 1);
            }
            yield_now().await;
        };
        if let Err(error) = inner.journal.replay(&indexes, apply).await {
            tracing::warn!(%error, "cannot replay the journal in one pass; each shard reads its own log");
        }
    }
}
