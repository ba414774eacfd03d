//! Keeps the replicas of a node within its budget while they are at different points of their logs.
//!
//! At any one time the shards of a node fit its budget. Replicas that catch up are at different times, so one may take memory that
//! another has yet to give up. Each therefore publishes what it holds and the time that it has reached. While the sum exceeds the
//! budget, a replica that grows waits for those that are at an earlier time.
//!
//! # Invariants
//! - Waits have no cycle, because a replica waits only for earlier ones.
//! - A replica that neither advances nor waits holds up others for at most [`TIMEOUT`]: it may be idle, or have no leader.
//! - The lock is taken for a change of [`Claim::STEP_BYTES`] and by periodic work, never for a request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// For how long an earlier replica may make no progress before others stop waiting for it. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The sum may exceed the budget by this share of it, as a divisor, and by at least so many bytes.
const SLACK_SHARE: u64 = 16;
const LEAST_SLACK_BYTES: u64 = 16 << 20;

/// The memory of a replica's entries at a point of its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Holding {
    /// The cost of the entries.
    pub bytes: u64,
    /// The wall-clock time of that point, in milliseconds since the Unix epoch. It is 0 while memory is being freed.
    pub time_ms: u64,
}

#[derive(Debug, Default)]
struct Row {
    holding: Holding,
    advanced_at: Option<Instant>,
    is_waiting: bool,
}

#[derive(Debug, Default)]
struct Table {
    rows: BTreeMap<u64, Row>,
    last_id: u64,
    total_bytes: u64,
    budget_bytes: Option<u64>,
    /// When a replica first found the budget exceeded, until the sum is within it again.
    exceeded_at: Option<Instant>,
    starting_cores: usize,
    loads: usize,
    rearrangements: usize,
}

impl Table {
    fn set(&mut self, id: u64, holding: Holding) -> &mut Row {
        let row = self.rows.entry(id).or_default();
        self.total_bytes = self.total_bytes - row.holding.bytes + holding.bytes;
        row.holding = holding;
        if Some(self.total_bytes) <= self.budget_bytes {
            self.exceeded_at = None;
        }
        row
    }

    fn holds_back(&mut self, time_ms: u64, now: Instant) -> bool {
        let limit = |budget: u64| budget.saturating_add((budget / SLACK_SHARE).max(LEAST_SLACK_BYTES));
        if self.budget_bytes.is_none_or(|budget| self.total_bytes <= limit(budget)) {
            return false;
        }
        let since = *self.exceeded_at.get_or_insert(now);
        self.rows.values().any(|row| {
            let is_active = row.is_waiting || now < row.advanced_at.map_or(since, |at| at.max(since)) + TIMEOUT;
            is_active && row.holding.time_ms < time_ms && row.holding.bytes >= Claim::STEP_BYTES
        })
    }
}

/// The claims of one node. Clones are the same.
#[derive(Debug, Clone, Default)]
pub struct Claims(Arc<Mutex<Table>>);

impl Claims {
    /// Sets the node's budget. Nobody waits before that.
    pub fn set_budget(&self, budget_bytes: u64) {
        self.table().budget_bytes = Some(budget_bytes);
    }

    /// The node's budget; 0 before it is set.
    pub fn budget_bytes(&self) -> u64 {
        self.table().budget_bytes.unwrap_or(0)
    }

    /// The sum of all claims, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.table().total_bytes
    }

    /// Counts a core as starting, until the result is dropped.
    pub fn begin_start(&self) -> StartingCore {
        self.table().starting_cores += 1;
        StartingCore(self.clone())
    }

    /// Whether the sum lacks what some core has yet to read from its disk.
    pub fn is_incomplete(&self) -> bool {
        self.table().starting_cores > 0
    }

    /// Counts a snapshot as being loaded, until the result is dropped.
    pub fn begin_load(&self) -> SnapshotLoad {
        self.table().loads += 1;
        SnapshotLoad(self.clone())
    }

    /// Whether the sum may include entries of a snapshot that are not in memory yet.
    pub fn is_loading(&self) -> bool {
        self.table().loads > 0
    }

    /// Counts a split or a move as under way, until the result is dropped.
    pub fn begin_rearrangement(&self) -> Rearrangement {
        self.table().rearrangements += 1;
        Rearrangement(self.clone())
    }

    /// Whether a split or a move holds memory that it will soon return.
    pub fn is_rearranging(&self) -> bool {
        let table = self.table();
        table.rearrangements + table.loads > 0
    }

    /// Adds a claim.
    pub fn claim(&self, holding: Holding) -> Claim {
        let mut table = self.table();
        table.last_id += 1;
        let claims = self.clone();
        let id = table.last_id;
        table.set(id, holding);
        Claim { claims, id, holding }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A core that is reading its replicas from its disk.
#[derive(Debug)]
pub struct StartingCore(Claims);

impl Drop for StartingCore {
    fn drop(&mut self) {
        self.0.table().starting_cores -= 1;
    }
}

/// A snapshot that a replica is loading.
#[derive(Debug)]
pub struct SnapshotLoad(Claims);

impl Drop for SnapshotLoad {
    fn drop(&mut self) {
        self.0.table().loads -= 1;
    }
}

/// A split or a move of a shard. A cache evicts for its memory only once the pool is empty.
#[derive(Debug)]
pub struct Rearrangement(Claims);

impl Drop for Rearrangement {
    fn drop(&mut self) {
        self.0.table().rearrangements -= 1;
    }
}

/// One replica's part of the budget. It counts until it is dropped.
#[derive(Debug)]
pub struct Claim {
    claims: Claims,
    id: u64,
    holding: Holding,
}

impl Claim {
    /// The growth after which a replica asks whether it [has to wait](Self::must_wait).
    pub const STEP_BYTES: u64 = 256 << 10;

    /// The holding that was published last.
    pub const fn holding(&self) -> Holding {
        self.holding
    }

    /// Publishes a holding that the replica has reached, and that it makes progress.
    pub fn advance(&mut self, holding: Holding, now: Instant) {
        self.holding = holding;
        self.claims.table().set(self.id, holding).advanced_at = Some(now);
    }

    /// Publishes a holding that the replica is about to have.
    pub fn reserve(&mut self, holding: Holding) {
        self.holding = holding;
        self.claims.table().set(self.id, holding);
    }

    /// Whether the replica has to wait before it takes more. If so, it asks again soon, or [stops waiting](Self::stop_waiting).
    pub fn must_wait(&self, now: Instant) -> bool {
        let mut table = self.claims.table();
        let must_wait = table.holds_back(self.holding.time_ms, now);
        table.set(self.id, self.holding).is_waiting = must_wait;
        must_wait
    }

    /// Notes that the replica goes on regardless.
    pub fn stop_waiting(&self) {
        self.claims.table().set(self.id, self.holding).is_waiting = false;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut table = self.claims.table();
        table.set(self.id, Holding::default());
        table.rows.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(time_ms: u64, mib: u64) -> Holding {
        Holding {
            bytes: mib << 20,
            time_ms,
        }
    }

    #[expect(clippy::disallowed_methods, reason = "only differences count")]
    fn node<const N: usize>(holdings: [Holding; N]) -> ([Claim; N], Instant) {
        let claims = Claims::default();
        claims.set_budget(100 << 20);
        (holdings.map(|holding| claims.claim(holding)), Instant::now())
    }

    #[test]
    fn later_replicas_wait_for_as_long_as_an_earlier_one_advances_and_holds_their_memory() {
        let ([mut early, middle, late], mut now) = node([at(1, 90), at(50, 20), at(60, 20)]);
        for time_ms in 2..10 {
            assert_eq!(
                [&early, &middle, &late].map(|claim| claim.must_wait(now)),
                [false, true, true]
            );
            early.advance(at(time_ms, 90), now);
            now += TIMEOUT / 2;
        }
        early.advance(at(10, 60), now);
        assert!(!middle.must_wait(now) && !late.must_wait(now));
    }

    #[test]
    fn a_silent_replica_is_awaited_once_and_a_dropped_one_not_at_all() {
        let ([_silent, mut late], now) = node([at(1, 90), at(50, 40)]);
        assert!(late.must_wait(now) && !late.must_wait(now + TIMEOUT));
        late.advance(at(51, 50), now + TIMEOUT);
        assert!(!late.must_wait(now + TIMEOUT));

        let ([early, late], now) = node([at(1, 90), at(50, 40)]);
        drop(early);
        assert!(!late.must_wait(now));
    }
}
