//! Log compaction for the replicas of a core: sizes the journal, starts snapshots, paces them, and sets the write rate.
//!
//! # Invariants
//! - The journal may hold [`Replication::JOURNAL_PER_DATA`] times the data, so that the snapshots it forces cost less than half of the bytes written.
//! - It leaves the disk space that the next snapshots need.
//! - A snapshot is also due when a start would spend too much on the log behind the last one: bytes, time or memory.
//! - One large snapshot runs at a time. Small ones overlap when they are behind, because they mostly wait for syncs.
//! - A log that no snapshot releases, as when a slow follower holds its purge back, slows writers only once the journal is short of
//!   room. That is when its cause is removed, and the remaining space has to last until then. A [recovery](super::recovery) may ask
//!   for a lower rate, and for a larger journal.
//! - Writers are not throttled while snapshots cannot be written: they are soon told that the disk is full.
//!
//! Not here: the arithmetic ([`super::schedule`]), and how a snapshot is written.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_env::types::config::Replication;
use openraft_rt::Instant as _;

use super::Shards;
use super::recovery::Demand;
use super::schedule::{Backlog, Log, Speed};
use crate::machine::{ReplayCost, Sizes};
use crate::replica::Replica;
use crate::runtime::CoreInstant;
use crate::snapshot::Pacing;

/// The most snapshots that the journal has running at once.
const MAX_RUNNING: usize = 4;

/// Another snapshot may start when no more than this remains of the running ones.
const OVERLAP_BYTES: u64 = 4 << 20;

/// How long a purge may be overdue before another snapshot asks for it again.
const PURGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait after a log could not be rewritten.
const CARRY_RETRY: Duration = Duration::from_secs(1);

/// The time that a core's logs may take to replay, at least.
const REPLAY_TIME: Duration = Duration::from_secs(5);

/// The nanoseconds of replay that are worth a byte of snapshot. Writing that takes a few, so these snapshots cost a
/// fraction of the work that has made them due.
const REPLAY_NANOS_PER_BYTE: u64 = 20;

/// A replay may exceed a shard's budget by this much, and by a quarter of the budget.
const REPLAY_EXCESS_BYTES: u64 = 1 << 20;

type Replicas = [(u16, Replica)];

/// A log that retains a segment, and that a new snapshot would not release.
#[derive(Debug, Clone, Copy)]
enum Blocked {
    /// Its snapshot is new enough, and the purge has not happened yet.
    Unpurged(u32),
    /// The entries are not known to be committed.
    Uncommitted(u32),
}

/// What compaction remembers between its steps.
#[derive(Debug)]
pub(super) struct Compaction {
    speed: Speed,
    /// The time of the last step, the snapshot work done by then, and whether it left snapshots running without pauses.
    last: (Instant, u64, bool),
    /// Journal bytes written and bytes of data when the journal was last resized.
    sized_for: Option<(u64, u64)>,
    /// Since when each of these logs has waited for its purge.
    unpurged: BTreeMap<u32, Instant>,
    next_carry: Instant,
    /// The journal bytes written, if the last step found nothing to do or to wait for.
    settled_at: Option<u64>,
}

impl Compaction {
    pub(super) fn new() -> Self {
        let now = CoreInstant::now().get();
        Self {
            speed: Speed::default(),
            last: (now, 0, false),
            sized_for: None,
            unpurged: BTreeMap::new(),
            next_carry: now + CARRY_RETRY,
            settled_at: None,
        }
    }

    /// Whether a step would find nothing to do, like the last. Without a disk the entries take memory, which is planned for in every step.
    pub(super) fn is_settled(&self, shards: &Shards) -> bool {
        let journal = shards.journal();
        self.settled_at == Some(journal.written_bytes()) && journal.is_durable() && !journal.is_short()
    }

    /// One step for the replicas that have not ended, which are sorted by shard. Returns whether the next step should come soon.
    pub(super) async fn step(&mut self, shards: &Shards, replicas: &Replicas, demand: Demand) -> bool {
        let written_bytes = shards.journal().written_bytes();
        let mut is_busy = shards.0.deferring.get();
        if let Some((_, replica)) = replicas.iter().find(|(_, replica)| replica.machine().needs_snapshot()) {
            is_busy = true;
            replica.snapshot().await;
        }
        if !shards.0.deferring.get() {
            self.resize(shards, replicas, demand.held_bytes);
        }
        let (backlog, blocked) = backlog(shards, replicas);
        // One that is being retried after an error holds up no other.
        let machines = replicas.iter().map(|(_, replica)| replica.machine());
        let running = machines.filter(|machine| machine.is_building() && !machine.is_unwritten());
        let running = running.count();
        self.pace(shards, &backlog, running > 0, demand.rate);
        let overlaps = backlog.is_behind() && running < MAX_RUNNING && backlog.running_bytes <= OVERLAP_BYTES;
        let next = backlog.next();
        if let Some(replica) = next.and_then(|shard| find(replicas, shard)) {
            if running == 0 || overlaps {
                replica.snapshot().await;
            }
        } else if replicas.iter().any(|(_, replica)| replica.machine().is_building()) {
            is_busy = true;
        } else if let Some(replica) = due(shards, replicas) {
            is_busy = true;
            replica.snapshot().await;
        }
        self.unblock(shards, replicas, &blocked).await;
        let is_pressing = next.is_some() || backlog.is_behind() || demand.rate.is_some();
        self.settled_at = (!is_busy && !is_pressing && blocked.is_empty()).then_some(written_bytes);
        is_pressing
    }

    /// Lets the journal's limit follow the data, or the log that is held for a recovery.
    fn resize(&mut self, shards: &Shards, replicas: &Replicas, held_bytes: u64) {
        let mut data = 0;
        let mut unsaved = 0;
        let mut largest = 0;
        let mut written = 0;
        for (_, replica) in replicas {
            let sizes = replica.machine().sizes();
            data += sizes.data_bytes;
            unsaved += sizes.image_bytes.saturating_sub(sizes.saved_bytes);
            largest = largest.max(sizes.image_bytes);
            written += sizes.written_bytes;
        }
        let journal = shards.journal();
        let state = Some((journal.written_bytes(), data));
        // An idle core does not ask the file system, unless it waits for space.
        if std::mem::replace(&mut self.sized_for, state) == state && !journal.is_short() {
            return;
        }
        // Each snapshot grows to the size of its shard, and a new one is written beside the old. Other cores are assumed to need as much.
        let reserve = (unsaved + largest + OVERLAP_BYTES.min(data)).saturating_sub(written) * u64::from(shards.0.cores);
        let wanted = data
            .max(shards.0.snapshot_bytes)
            .max(held_bytes)
            .saturating_mul(Replication::JOURNAL_PER_DATA);
        journal.resize(wanted, reserve);
    }

    /// Sets the pauses of snapshots and the rate of writers, which is at most `limit`.
    fn pace(&mut self, shards: &Shards, backlog: &Backlog, is_running: bool, limit: Option<f64>) {
        let now = CoreInstant::now().get();
        let work = shards.0.pacing.work_bytes();
        let is_behind = backlog.is_behind();
        let (then, before, hurried) = std::mem::replace(&mut self.last, (now, work, is_behind));
        if hurried && (is_running || work > before) {
            self.speed.record(work - before, now.saturating_duration_since(then));
        }
        shards.0.pacing.set_leisure(backlog.leisure());
        let rate = (is_behind && !shards.is_full()).then(|| backlog.sustainable_rate(&self.speed));
        let rate = rate.into_iter().chain(limit).reduce(f64::min);
        let written = shards.journal().written_bytes();
        shards.0.throttle.borrow_mut().set_rate(now, written, rate);
    }

    /// Deals with blocked logs in the oldest segment, once half of the journal is in use.
    async fn unblock(&mut self, shards: &Shards, replicas: &Replicas, blocked: &[Blocked]) {
        let journal = shards.journal();
        let now = CoreInstant::now().get();
        let is_in_the_way = |shard| journal.forced_snapshot(|other| other != shard).is_some();
        let waiting = std::mem::take(&mut self.unpurged);
        for &log in blocked {
            match log {
                Blocked::Unpurged(shard) => {
                    let since = waiting.get(&shard).copied().unwrap_or(now);
                    // openraft postpones a purge for a lagging follower, and may lose its leadership before it gets back to it.
                    let is_overdue = now >= since + PURGE_TIMEOUT && journal.is_short() && is_in_the_way(shard);
                    match find(replicas, shard) {
                        Some(replica) if is_overdue => replica.snapshot().await,
                        _ => drop(self.unpurged.insert(shard, since)),
                    }
                }
                Blocked::Uncommitted(shard) if now >= self.next_carry && is_in_the_way(shard) => {
                    let carried = journal.carry_forward(shard).await.unwrap_or_else(|error| {
                        tracing::warn!(shard, %error, "cannot rewrite a shard's log to free journal space");
                        false
                    });
                    if !carried {
                        self.next_carry = now + CARRY_RETRY;
                    }
                }
                Blocked::Uncommitted(_) => {}
            }
        }
    }
}

/// The snapshots to take, and the logs that no snapshot releases.
fn backlog(shards: &Shards, replicas: &Replicas) -> (Backlog, Vec<Blocked>) {
    let usage = shards.journal().usage();
    let mut backlog = Backlog {
        capacity_bytes: usage.capacity_bytes,
        target_bytes: usage.target_bytes,
        round_bytes: 0,
        running_bytes: 0,
        logs: Vec::new(),
    };
    let mut blocked = Vec::new();
    if usage.holds.is_empty() {
        return (backlog, blocked);
    }
    for (_, replica) in replicas {
        let machine = replica.machine();
        let sizes = replica.machine().sizes();
        backlog.round_bytes += sizes.image_bytes + Pacing::FIXED_COST_BYTES;
        if machine.is_building() && !machine.is_unwritten() {
            backlog.running_bytes += sizes.remaining_bytes + Pacing::FIXED_COST_BYTES;
        }
    }
    let is_short = shards.journal().is_short();
    for hold in usage.holds {
        let Some(machine) = find(replicas, hold.shard).map(Replica::machine) else {
            continue;
        };
        let snapshot = machine.snapshot_index();
        let applied = machine.applied().map(|applied| applied.index);
        let obstacle = if machine.is_building() {
            None
        } else if snapshot >= Some(hold.up_to) {
            Some(Blocked::Unpurged(hold.shard))
        } else {
            (snapshot >= applied).then_some(Blocked::Uncommitted(hold.shard))
        };
        blocked.extend(obstacle);
        if obstacle.is_some() && !is_short {
            continue;
        }
        let is_waiting = obstacle.is_none() && !machine.is_building();
        let work_bytes = is_waiting.then(|| machine.sizes().image_bytes + Pacing::FIXED_COST_BYTES);
        backlog.logs.push(Log {
            shard: hold.shard,
            age_bytes: hold.age_bytes,
            work_bytes,
        });
    }
    (backlog, blocked)
}

/// A replica whose log would cost a start too much.
fn due<'r>(shards: &Shards, replicas: &'r Replicas) -> Option<&'r Replica> {
    let mut total = Duration::ZERO;
    let mut slowest = None;
    for (shard, replica) in replicas {
        let machine = replica.machine();
        if machine.applied().map(|applied| applied.index) <= machine.snapshot_index() {
            continue;
        }
        let sizes = machine.sizes();
        let cost = machine.replay_cost();
        // Longer than the shard itself, so that these snapshots never cost more than the log.
        let grown_bytes = shards.journal().grown_bytes((*shard).into(), machine.snapshot_index());
        let is_long = grown_bytes > shards.0.snapshot_bytes.max(sizes.data_bytes);
        if is_long || exceeds_budget(sizes, cost) {
            return Some(replica);
        }
        total += cost.time;
        let worth = cost
            .time
            .div_duration_f64(replay_time(sizes.image_bytes + Pacing::FIXED_COST_BYTES));
        if worth >= slowest.map_or(1.0, |(most, _)| most) {
            slowest = Some((worth, replica));
        }
    }
    let is_slow = total > REPLAY_TIME.max(replay_time(shards.0.snapshot_bytes));
    slowest.filter(|_| is_slow).map(|(_, replica)| replica)
}

/// Whether a replay would take memory that the shard has given up since. Shards on other cores have it now, and they do
/// not wait for that replay to pass. Nor do those of a follower that catches up.
fn exceeds_budget(sizes: Sizes, cost: ReplayCost) -> bool {
    let allowed = sizes.budget_bytes.max(sizes.data_bytes);
    cost.peak_bytes.saturating_sub(allowed) > allowed / 4 + REPLAY_EXCESS_BYTES
}

/// The time of replay that is worth so many bytes of snapshot.
const fn replay_time(bytes: u64) -> Duration {
    Duration::from_nanos(bytes.saturating_mul(REPLAY_NANOS_PER_BYTE))
}

fn find(replicas: &Replicas, shard: u32) -> Option<&Replica> {
    let place = replicas.binary_search_by_key(&shard, |(number, _)| u32::from(*number));
    place.ok().map(|place| &replicas[place].1)
}
