//! Makes the replicas that [catch up](crate::catch_up) with this core's leaders win against writers.
//!
//! ```text
//! a held log takes   0 ──────────────────────── 50 % ──────────────────────────── 100 % of the room
//!                      the journal grows if it may ┘ no pacing; the core's writers ┘ the log is purged
//!                                                    are limited so that it lasts
//! ```
//!
//! # Invariants
//! - A held log never fills the journal: it is given up when the journal is short of room because of it.
//! - No writer is slowed for a node that is down, or that reports a fault of its disk or its links.
//! - A [pre-copy](crate::snapshot::precopy) says itself how long its writers wait. Only whether they may be slowed is decided here.
//!
//! # Peer message
//! [`Kind::Hurry`], one-way and empty, from a leader to a follower with every sample while that is not to pause.
//!
//! Not here: how a rate is enforced ([`super::throttle`]).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use openraft_rt::Instant as _;

use super::Shards;
use super::throttle::Throttle;
use crate::catch_up::{MIN_WRITE_SHARE, RateMeter};
use crate::replica::{Replica, SAMPLE_INTERVAL};
use crate::runtime::CoreInstant;

/// The state that a core's requests and its periodic work share.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// The limits on single shards, over the bytes of their logs.
    throttles: RefCell<BTreeMap<u16, Throttle>>,
    /// For how long the limits that were lifted have held writers back.
    lifted: Cell<Duration>,
    impaired: RefCell<BTreeSet<u64>>,
}

impl Shared {
    pub(super) fn throttled(&self) -> Duration {
        self.lifted.get() + self.throttles.borrow().values().map(Throttle::total).sum()
    }
}

/// The needs of the readers, for compaction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// Journal bytes that they keep in use.
    pub(super) held_bytes: u64,
    /// The limit on the journal's writes, in bytes per second.
    pub(super) rate: Option<f64>,
}

impl Shards {
    /// Records the nodes that report a fault, for which no writer is slowed. Call it periodically.
    pub fn set_impaired(&self, nodes: &BTreeSet<u64>) {
        self.0.recovery.impaired.borrow_mut().clone_from(nodes);
    }

    /// Has the shards of a stopping cache move at full speed. If they are the only copies, `lost_at` is the stop's deadline: entries that
    /// cannot be sent by then are evicted, so that the others arrive.
    pub fn hurry_moves(&self, lost_at: Option<Instant>) {
        self.0.pacing.is_stopping.set(true);
        self.0.pacing.lost_at.set(lost_at);
    }

    /// Whether the shards of a stopping cache could miss their deadline if anything else of size were sent.
    pub fn need_whole_link(&self) -> bool {
        self.0.pacing.needs_whole_link.get()
    }

    /// Like [`Shards::debt`], and includes the limit that a replica which catches up puts on this shard.
    #[inline]
    pub fn debt_of(&self, shard: u16, now: Instant) -> Duration {
        if self.0.recovery.throttles.borrow().is_empty() {
            self.debt(now)
        } else {
            self.debt_while_recovering(shard, now)
        }
    }

    #[cold]
    fn debt_while_recovering(&self, shard: u16, now: Instant) -> Duration {
        let mut throttles = self.0.recovery.throttles.borrow_mut();
        let appended = self.journal().appended_bytes(shard.into());
        let own = throttles.get_mut(&shard).map(|throttle| {
            let precopied = self.replica(shard).map(|replica| replica.machine().precopy_debt());
            throttle
                .impose(now, precopied.unwrap_or_default())
                .max(throttle.debt(now, appended))
        });
        self.debt(now).max(own.unwrap_or_default())
    }

    /// Replaces the limits on single shards. A shard without a rate is limited only by its pre-copy.
    fn limit_shards(&self, now: Instant, rates: &BTreeMap<u16, Option<f64>>) {
        let mut throttles = self.0.recovery.throttles.borrow_mut();
        let lifted = &self.0.recovery.lifted;
        for (_, throttle) in throttles.extract_if(.., |shard, _| !rates.contains_key(shard)) {
            lifted.update(|total| total + throttle.total());
        }
        for (&shard, &rate) in rates {
            let throttle = throttles.entry(shard).or_insert_with(|| {
                if rate.is_some() {
                    tracing::info!(shard, "writers are slowed until a replica has caught up");
                }
                Throttle::default()
            });
            throttle.set_rate(now, self.journal().appended_bytes(shard.into()), rate);
        }
    }
}

/// The periodic work.
#[derive(Debug)]
pub(super) struct Recovery {
    /// The time of the last sample, and the journal's bytes by then.
    sampled: (Instant, u64),
    /// The journal's rate while no reader limits it.
    unlimited: RateMeter,
    /// A reader has limited it since the last sample.
    has_limited: bool,
}

impl Recovery {
    pub(super) fn new() -> Self {
        Self {
            sampled: (CoreInstant::now().get(), 0),
            unlimited: RateMeter::default(),
            has_limited: false,
        }
    }

    /// One step for the replicas that have not ended.
    pub(super) async fn step(&mut self, shards: &Shards, replicas: &[(u16, Replica)]) -> Demand {
        let now = CoreInstant::now().get();
        let journal = shards.journal();
        if now >= self.sampled.0 + SAMPLE_INTERVAL {
            self.sample(shards, replicas, now);
        }
        let mut demand = Demand::default();
        let mut rates = BTreeMap::new();
        for (shard, replica) in replicas.iter().filter(|(_, replica)| replica.has_retention_work()) {
            let mut held = None;
            replica.for_each_holder(now, |node, catch_up| {
                let space = journal.space_behind((*shard).into(), catch_up.index());
                if space.is_some_and(|space| space.left_bytes == 0) && journal.needs_purge() {
                    return;
                }
                held = Some(catch_up.index().min(held.unwrap_or(u64::MAX)));
                let is_sound =
                    |node| shards.0.transport.is_alive(node) && !shards.0.recovery.impaired.borrow().contains(&node);
                if !catch_up.is_recovering(now) || !is_sound(node) || active(Mutant::CatchUpOutrun) {
                    return;
                }
                if catch_up.is_precopy() {
                    if catch_up.may_slow_writers() {
                        rates.entry(*shard).or_insert(None);
                    }
                    return;
                }
                demand.held_bytes = demand.held_bytes.max(space.map_or(0, |space| space.held_bytes));
                let scarce = space.filter(|space| space.held_bytes >= space.left_bytes);
                if scarce.is_some() {
                    catch_up.end_pacing();
                }
                if !catch_up.may_slow_writers() {
                    return;
                }
                if let Some(space) = scarce {
                    let rate = space.left_bytes as f64 / catch_up.seconds_to_release(now);
                    let rate = rate.max(self.unlimited.rate() * MIN_WRITE_SHARE);
                    demand.rate = Some(rate.min(demand.rate.unwrap_or(rate)));
                }
                if let Some(rate) = catch_up.write_limit() {
                    let lowest: &mut Option<f64> = rates.entry(*shard).or_default();
                    *lowest = Some(rate.min(lowest.unwrap_or(rate)));
                }
            });
            replica.purge(held).await;
        }
        shards.limit_shards(now, &rates);
        self.has_limited |= demand.rate.is_some_and(|rate| rate < self.unlimited.rate()) || !rates.is_empty();
        demand
    }

    fn sample(&mut self, shards: &Shards, replicas: &[(u16, Replica)], now: Instant) {
        let written_bytes = shards.journal().written_bytes();
        let (then, before) = std::mem::replace(&mut self.sampled, (now, written_bytes));
        if !std::mem::take(&mut self.has_limited) {
            self.unlimited
                .record(written_bytes - before, now.saturating_duration_since(then));
        }
        for (shard, replica) in replicas {
            replica.sample_readers(now);
            if !replica.has_retention_work() {
                continue;
            }
            replica.for_each_holder(now, |node, catch_up| {
                if !catch_up.is_paced() {
                    shards
                        .0
                        .transport
                        .notify(node, *shard, Kind::Hurry.code(), Bytes::new());
                }
            });
        }
    }
}
