//! Rebuilds the states of a core's shards at a start, in one pass over the journal.
//!
//! # Invariants
//! - The shards go through their past together, and each snapshot is loaded when the first entry behind it comes. So
//!   they never hold more than they once held at the same time, even if one of them has since given its memory to
//!   another.
//! - What an entry deletes is freed before the next is applied. The core's shards share one claim on the node's budget, so
//!   the core waits for another that has yet to give up the memory.
//! - Only committed entries are applied, and neither log nor snapshot is changed.
//! - No error is reported here. A state stays where the error has left it. Its replica goes on from there when it
//!   starts, and what becomes of a shard that cannot be read is decided then.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use generation_env::types::memory::Holding;
use generation_env::types::progress::Work;

use super::Shards;
use crate::machine::memory::{FREED_PER_STEP, Reservation, holding_of};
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
        let mut machines = BTreeMap::new();
        let mut indexes = BTreeMap::new();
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
        let mut replayer = Replayer {
            reservation: inner
                .claims
                .get()
                .map(|core| Reservation::new(core, Holding::default())),
            holding: Holding::default(),
        };
        let apply = async |entries: Vec<(u32, Entry)>| {
            for (shard, entry) in entries {
                if let Some(machine) = machines.get(&shard)
                    && let Err(error) = replayer.apply(machine, &entry).await
                {
                    tracing::debug!(shard, %error, "a shard's replay has ended early");
                    machines.remove(&shard);
                }
                inner.progress.advance(Work::Replay, 1);
            }
            replayer.publish();
            yield_now().await;
        };
        if let Err(error) = inner.journal.replay(&indexes, apply).await {
            tracing::warn!(%error, "cannot replay the journal in one pass; each shard reads its own log");
        }
        for (_, machine) in inner.replayed.borrow().values() {
            self.add_claim(machine);
        }
    }
}

/// Applies the entries of all shards of a core within the node's budget.
struct Replayer {
    reservation: Option<Reservation>,
    /// The sum over the shards, at the latest of their times.
    holding: Holding,
}

impl Replayer {
    async fn apply(&mut self, machine: &StateMachine, entry: &Entry) -> io::Result<()> {
        let other_bytes = self.holding.bytes - machine.with(|machine| holding_of(machine).bytes);
        if self.reservation.is_some()
            && machine.applied().is_none()
            && let Some(file) = machine.snapshot_file()
            && let Some(holding) = Box::pin(snapshot::holding(&file)).await
        {
            self.claim(other_bytes, holding).await;
        }
        let result = machine.replay(entry).await;
        let holding = machine.with(|machine| {
            // No tick runs yet, and no request waits for the core.
            while machine.shard().deleted_bytes() > 0 && machine.shard_mut().free_deleted(FREED_PER_STEP) {}
            holding_of(machine)
        });
        self.claim(other_bytes, holding).await;
        result
    }

    async fn claim(&mut self, other_bytes: u64, own: Holding) {
        self.holding = Holding {
            bytes: other_bytes + own.bytes,
            time_ms: self.holding.time_ms.max(own.time_ms),
        };
        if let Some(reservation) = &self.reservation
            && reservation.is_outgrown(self.holding.bytes)
        {
            reservation.grow(self.holding).await;
        }
    }

    fn publish(&self) {
        if let Some(reservation) = &self.reservation {
            reservation.publish(self.holding);
        }
    }
}
