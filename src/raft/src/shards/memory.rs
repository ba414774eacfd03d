//! Keeps the logs of a core, and what its snapshots copy, within their limits of memory.
//!
//! ```text
//! fill   0 ────────── 40 % ─────────── 60 % ──────────── 75 % ────────────── 100 %
//!           snapshots ┘  writers delayed ┘  bulk refused ┘  all writes refused ┘
//! ```
//!
//! # Invariants
//! - With a disk, an entry leaves memory once it is durable, applied and replicated. Without one, only a snapshot releases it.
//! - A follower refuses entries only while a snapshot can make room for them, so it never blocks the commit that it waits for.
//!
//! Not here: the journal's space on the disk ([`super::compaction`]).

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::memory::{Charge, Claims};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::Shards;
use crate::journal::URGENT_FILL;
use crate::machine::StateMachine;
use crate::machine::memory::CoreClaims;
use crate::replica::Replica;
use crate::runtime::{CoreInstant, Runtime};
use crate::snapshot::Pacing;

/// The fill from which a log without a disk is shortened by snapshots.
const SNAPSHOT_FILL: f32 = 0.4;

/// The fill from which bulk writes are refused. The rest is kept for small ones.
const BULK_FILL: f32 = 0.75;

/// The longest time that an entry is held back at once, and that an append waits for room.
const DELAY: Duration = Duration::from_millis(140);

/// Polling interval of an append that waits for room.
const POLL: Duration = Duration::from_millis(5);

/// The most snapshots that run at once when memory is urgently needed.
const MAX_RUNNING: usize = 4;

/// How long a purge may be overdue before another snapshot asks for it again.
const PURGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The log of a cache's group of one is purged when it has this size, and otherwise at this interval. A purge costs as much as a write
/// that travels alone, so a shard with few writes would spend much of its time on more frequent ones.
const UNREAD_LOG_BYTES: usize = 16 << 10;
const UNREAD_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The claims of a core's replicas, if they count against a budget.
pub(super) type SharedClaims = OnceCell<Rc<CoreClaims>>;

impl Shards {
    /// Has the replicas that start from here on share a node's budget with those of its other cores.
    pub fn share_budget(&self, claims: &Claims) {
        self.0.claims.get_or_init(|| Rc::new(CoreClaims::new(claims.clone())));
    }

    /// The bytes that the replicas of all cores claim of the node's budget.
    pub fn claimed_bytes(&self) -> u64 {
        self.0.claims.get().map_or(0, |core| core.total_bytes())
    }

    /// Says that this core has read its replicas from its disk. Followers grow only when all cores that share the budget have.
    pub fn end_start(&self) {
        if let Some(core) = self.0.claims.get() {
            core.end_start();
        }
    }

    pub(super) fn add_claim(&self, machine: &StateMachine) {
        if let Some(core) = self.0.claims.get() {
            machine.claim_from(core);
        }
    }

    /// Publishes what these replicas hold, and has those freed that were dropped.
    fn review_claims(&self, replicas: &[(u16, Replica)]) {
        let Some(core) = self.0.claims.get() else { return };
        // A log is shortened only as far as it is applied.
        let journal = &self.0.journal;
        let needs_purge = journal.is_short() || (!journal.is_durable() && journal.memory_fill(0) >= BULK_FILL);
        for (_, replica) in replicas {
            replica.review_arrival();
            replica.machine().review_claim(needs_purge || replica.leads());
        }
        if let Some(freeing) = core.take_dropped() {
            self.spawn(freeing);
        }
    }

    /// Sets the limits. See [`NodeLimits::log_bytes`](generation_env::types::config::NodeLimits::log_bytes) and [`NodeLimits::snapshot_copy_bytes`](generation_env::types::config::NodeLimits::snapshot_copy_bytes).
    pub fn limit_memory(&self, log_bytes: usize, snapshot_copy_bytes: usize) {
        self.0.journal.limit_memory(log_bytes);
        self.0.pacing.limit_bytes.set((snapshot_copy_bytes / 2).max(1));
    }

    /// A charge for entries that are being batched. They count as part of the log.
    pub fn charge_batches(&self) -> Charge {
        self.0.batched.charge()
    }

    /// Bytes held by logs, and by snapshots.
    pub fn memory_bytes(&self) -> (usize, usize) {
        let pacing = &self.0.pacing;
        let logs = self.0.journal.memory_bytes() + self.0.batched.get();
        (logs, pacing.copied.get() + pacing.replaced.get())
    }

    /// Whether there is no memory for more writes, or for more bulk writes.
    pub fn lacks_memory(&self, is_bulk: bool) -> bool {
        self.fill(self.0.batched.get()) >= if is_bulk { BULK_FILL } else { 1.0 }
    }

    /// How long writers are to be held back for lack of memory.
    pub(super) fn memory_debt(&self) -> Duration {
        if self.fill(0) >= URGENT_FILL {
            DELAY
        } else {
            Duration::ZERO
        }
    }

    /// Waits briefly until a follower has room for more entries. Returns whether it has.
    pub(super) async fn wait_for_memory(&self, shard: u16, replica: &Replica) -> bool {
        let journal = &self.0.journal;
        let is_full = || {
            let applied = || replica.machine().applied().map(|applied| applied.index);
            let can_shorten = || !journal.is_durable() && Some(journal.in_memory(shard.into()).0) <= applied();
            (journal.memory_fill(0) >= BULK_FILL && can_shorten())
                || (self.0.pacing.copy_fill() >= 1.0 && replica.machine().is_building())
        };
        for _ in 0..DELAY.as_millis() / POLL.as_millis() {
            if !is_full() {
                return true;
            }
            Runtime::sleep(POLL).await;
        }
        false
    }

    fn fill(&self, more_bytes: usize) -> f32 {
        self.0.journal.memory_fill(more_bytes).max(self.0.pacing.copy_fill())
    }
}

/// Frees the memory of log entries.
#[derive(Debug, Default)]
pub(super) struct Reclaimer {
    /// Since when each of these logs has waited for its purge.
    unpurged: BTreeMap<u16, Instant>,
    /// Bytes in memory at the last step.
    last_bytes: usize,
    /// When the short logs of a cache are purged next.
    short_logs_due_at: Option<Instant>,
}

impl Reclaimer {
    /// One step for the replicas that have not ended. Returns whether the next step should come soon.
    pub(super) async fn step(&mut self, shards: &Shards, replicas: &[(u16, Replica)]) -> bool {
        shards.review_claims(replicas);
        let journal = shards.journal();
        if journal.is_durable() {
            for (shard, replica) in replicas {
                release(shards, *shard, replica);
            }
        }
        if shards.0.disk.is_volatile() {
            self.drop_unread_logs(shards, replicas).await;
        }
        journal.trim_memory();
        let fill = journal.memory_fill(0);
        let bytes = journal.memory_bytes();
        let has_changed = std::mem::replace(&mut self.last_bytes, bytes) != bytes;
        if journal.is_durable() || fill < SNAPSHOT_FILL {
            self.unpurged.clear();
            let is_precopying = || replicas.iter().any(|(_, replica)| replica.machine().is_precopying());
            return !journal.is_durable() && has_changed && (fill >= SNAPSHOT_FILL / 2.0 || is_precopying());
        }
        let leisure = (URGENT_FILL - fill) / (URGENT_FILL - SNAPSHOT_FILL);
        shards.0.pacing.set_leisure(leisure.max(0.0).into());
        let running = replicas.iter().filter(|(_, replica)| replica.machine().is_building());
        let most = if fill >= URGENT_FILL { MAX_RUNNING } else { 1 };
        if running.count() < most
            && let Some(replica) = self.next(shards, replicas, fill)
        {
            replica.snapshot().await;
        }
        has_changed || fill >= URGENT_FILL
    }

    /// Purges the applied entries of a cache that no follower will ask for. Only a group of three or more commits without a follower that may
    /// return, and even that keeps no log while it sends a pre-copy.
    async fn drop_unread_logs(&mut self, shards: &Shards, replicas: &[(u16, Replica)]) {
        let now = CoreInstant::now().get();
        let is_due = self.short_logs_due_at.is_none_or(|at| at <= now);
        if is_due {
            self.short_logs_due_at = Some(now + UNREAD_LOG_INTERVAL);
        }
        for (shard, replica) in replicas {
            let machine = replica.machine();
            if (is_due || shards.journal().in_memory((*shard).into()).1 >= UNREAD_LOG_BYTES)
                && machine.applied().map(|applied| applied.index) > machine.snapshot_index()
                && (replica.members().all.len() <= 2 || machine.is_precopying())
            {
                replica.snapshot().await;
            }
        }
    }

    /// The replica whose snapshot frees the most for its cost.
    fn next<'r>(&mut self, shards: &Shards, replicas: &'r [(u16, Replica)], fill: f32) -> Option<&'r Replica> {
        let now = CoreInstant::now().get();
        // A short log is worth a snapshot only if writes are refused otherwise.
        let least = if fill < BULK_FILL {
            self.last_bytes / replicas.len().max(1) / 2
        } else {
            1
        };
        let waiting = std::mem::take(&mut self.unpurged);
        let candidates = replicas.iter().filter_map(|(shard, replica)| {
            let machine = replica.machine();
            let (first, bytes) = shards.journal().in_memory((*shard).into());
            if bytes < least || machine.is_building() || machine.applied()?.index < first {
                return None;
            }
            if machine.snapshot_index() >= Some(first) {
                // openraft postpones a purge for a lagging follower, and may lose its leadership before it gets back to it.
                let since = waiting.get(shard).copied().unwrap_or(now);
                self.unpurged.insert(*shard, since);
                if fill < URGENT_FILL || now < since + PURGE_TIMEOUT {
                    return None;
                }
            }
            let cost = machine.sizes().image_bytes + Pacing::FIXED_COST_BYTES;
            Some((bytes as f64 / cost as f64, *shard, replica))
        });
        let (_, shard, replica) = candidates.max_by(|a, b| a.0.total_cmp(&b.0))?;
        self.unpurged.remove(&shard);
        Some(replica)
    }
}

/// Drops the entries from memory that neither the state machine nor a live follower will ask for.
fn release(shards: &Shards, shard: u16, replica: &Replica) {
    let Some(applied) = replica.machine().applied() else {
        return;
    };
    if shards.journal().in_memory(shard.into()).1 == 0 {
        return;
    }
    let mut index = applied.index;
    if replica.leads() {
        let members = replica.members();
        let matched = replica.matched();
        for (id, place) in &members.all {
            if *id != replica.config().id && shards.0.transport.is_alive(place.node) {
                index = index.min(matched.get(id).copied().unwrap_or(0));
            }
        }
    }
    shards.journal().release(shard.into(), index);
}
