//! The shards that a cache has lost, for `Stats`. The records tell that a shard was recreated, but neither when nor with how many entries.
//!
//! Core 0 of every node notes each recreation that it sees in the records, so any node that has survived a loss can report it. The counters
//! are `node.shards_lost` and `node.entries_lost`, since the start of the process, and for the last loss of each shard within a day
//! `node.lost_shard.N.age_ms`, `.entries` and `.epoch`, which is the epoch in which it has started empty.
//!
//! # Invariants
//! - A node that starts with old records does not take what it catches up on for new losses: it counts only once it has had a lease, which
//!   it gets with current records. The only member of a cache has missed nothing, and counts at once.
//! - A shard that is recreated again while it forms had no entries, and is no further loss.
//! - The entries are an estimate: the shard's slots, times the entries per slot of the sharded databases in this core's other replicas.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use generation_engine::slots::Slots;
use generation_env::types::stats;
use generation_env::types::view::View;
use generation_placement::cluster::records::Shard;
use generation_placement::cluster::{Cluster, cache};
use generation_raft::shards::Shards;

/// For how long the last loss of a shard is reported.
const RETENTION: Duration = Duration::from_hours(24);

/// For how long a recreated shard is left out of estimates. The shards of one node are recreated in several rounds.
const REFILL: Duration = Duration::from_mins(1);

/// The last loss of one shard.
#[derive(Debug)]
struct Loss {
    at: Instant,
    /// The epoch in which the shard has started empty.
    epoch: u32,
    entries: u64,
}

#[derive(Debug, Default)]
struct Ledger {
    /// The records of the previous tick.
    records: Option<Arc<Cluster>>,
    has_had_lease: bool,
    /// The time of the previous tick.
    now: Option<Instant>,
    last: BTreeMap<u16, Loss>,
    /// Since the start of the process.
    shards_lost: u64,
    entries_lost: u64,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Losses(RefCell<Ledger>);

impl Losses {
    /// Notes the shards that were recreated since the previous tick. `replicas` are those of this core.
    pub(super) fn tick(&self, now: Instant, view: &View, is_leased: bool, replicas: &Shards) {
        let Some(records) = &view.cluster else { return };
        let ledger = &mut *self.0.borrow_mut();
        if ledger.records.as_deref().map(Cluster::version) != Some(records.version()) {
            let before = ledger.records.replace(Arc::clone(records));
            if let Some(before) = before.filter(|before| ledger.has_had_lease || cache::has_one_member(before)) {
                ledger.note(now, &before, view, replicas);
            }
        }
        ledger.has_had_lease |= is_leased;
        ledger.now = Some(now);
    }

    /// Appends the counters.
    pub(crate) fn encode_stats(&self, out: &mut BytesMut) {
        let ledger = self.0.borrow();
        stats::encode_of_node("shards_lost", ledger.shards_lost, out);
        stats::encode_of_node("entries_lost", ledger.entries_lost, out);
        for (shard, loss) in &ledger.last {
            let age = ledger.now.unwrap_or(loss.at).saturating_duration_since(loss.at);
            if age >= RETENTION {
                continue;
            }
            for (name, value) in [
                ("age_ms", age.as_millis() as u64),
                ("epoch", loss.epoch.into()),
                ("entries", loss.entries),
            ] {
                stats::encode_of_node(&format!("lost_shard.{shard}.{name}"), value, out);
            }
        }
    }
}

impl Ledger {
    fn note(&mut self, now: Instant, before: &Cluster, view: &View, replicas: &Shards) {
        let Some(records) = view.cluster.as_deref() else { return };
        let is_lost = |shard: &&Shard| {
            let old = before.shard(shard.number);
            old.is_some_and(|old| old.epoch < shard.epoch && !old.is_forming())
        };
        let recreated: Vec<&Shard> = records.shards().filter(is_lost).collect();
        if recreated.is_empty() {
            return;
        }
        let slots_of = |shard: u16| {
            let split = view.splits.ranges.get(usize::from(shard)).copied();
            let slots = split.unwrap_or_else(|| Slots::even(shard, records.shard_count()));
            u64::from(slots.count())
        };
        let mut held_entries = 0;
        let mut held_slots = 0;
        for (number, replica) in replicas.replicas() {
            let last = self.last.get(&number);
            let is_refilling = last.is_some_and(|loss| now.saturating_duration_since(loss.at) < REFILL)
                || recreated.iter().any(|shard| shard.number == number);
            // A replica that does not vote is still receiving its entries.
            if !is_refilling && replica.votes_for_good() {
                held_entries += replica.machine().with(|machine| sharded_entries(machine.shard()));
                held_slots += slots_of(number);
            }
        }
        for shard in recreated {
            let loss = Loss {
                at: now,
                epoch: shard.epoch,
                entries: held_entries * slots_of(shard.number) / held_slots.max(1),
            };
            tracing::warn!(
                shard = shard.number,
                estimated_entries = loss.entries,
                "a shard has lost its entries, and starts empty"
            );
            self.shards_lost += 1;
            self.entries_lost += loss.entries;
            self.last.insert(shard.number, loss);
        }
    }
}

/// A shard's entries in the databases that are spread over all shards.
fn sharded_entries(shard: &generation_engine::Shard) -> u64 {
    let sharded = (0..).zip(shard.rules()).filter(|(_, rule)| !rule.database.is_unsharded);
    sharded
        .map(|(database, _)| shard.database_stats(database).records)
        .sum()
}
