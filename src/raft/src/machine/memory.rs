//! A replica's [claim](Claims) on its node's budget, and the freeing of its entries when it is dropped.
//!
//! A replica claims a snapshot before it loads it. The growth by a log entry is known only once that is applied, so the wait comes
//! before the next one. A leader never waits, and neither does a replica whose journal needs it to go on.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::machine::Machine;
use generation_engine::{DroppedEntries, Progress};
use generation_env::types::memory::{Claim, Claims, Holding, Rearrangement, SnapshotLoad, StartingCore};
use openraft_rt::AsyncRuntime as _;

use crate::runtime::{Runtime, current, yield_now};

/// Polling interval of a replica that waits for others.
const POLL: Duration = Duration::from_millis(5);

/// The blocks that one turn frees: 4 MiB of long values.
pub(crate) const FREED_PER_STEP: usize = 1_024;

/// The memory of a state. An excess over its own budget is not counted, because no other replica would give that up.
pub(crate) fn holding_of(machine: &Machine) -> Holding {
    let shard = machine.shard();
    let deleted_bytes = machine.shard().deleted_bytes();
    Holding {
        bytes: shard.used_bytes().min(shard.config().budget_bytes) + deleted_bytes,
        time_ms: if deleted_bytes < Claim::STEP_BYTES {
            machine.wall_time_ms()
        } else {
            0
        },
    }
}

/// Frees entries, a step in each turn, and calls `stepped` after each.
pub(crate) async fn free(mut entries: DroppedEntries, mut stepped: impl FnMut()) {
    while entries.free(FREED_PER_STEP) == Progress::More {
        stepped();
        yield_now().await;
    }
}

/// The part of the node's claims that the replicas of one core share.
#[derive(Debug)]
pub(crate) struct CoreClaims {
    node: Claims,
    start: RefCell<Option<StartingCore>>,
    /// The entries of dropped replicas, which count until they are freed.
    dropped: RefCell<Vec<(DroppedEntries, Claim)>>,
}

impl CoreClaims {
    pub(crate) fn new(node: Claims) -> Self {
        Self {
            start: RefCell::new(Some(node.begin_start())),
            node,
            dropped: RefCell::default(),
        }
    }

    pub(crate) fn total_bytes(&self) -> u64 {
        self.node.total_bytes()
    }

    pub(crate) fn end_start(&self) {
        self.start.take();
    }

    /// Whether this core has started before another, whose replicas may need all of the budget.
    fn is_early(&self) -> bool {
        self.start.borrow().is_none() && self.node.is_incomplete()
    }

    /// The work that frees the replicas which were dropped since the last call, if there are any.
    pub(crate) fn take_dropped(&self) -> Option<impl Future<Output = ()> + use<>> {
        let dropped = self.dropped.take();
        (!dropped.is_empty()).then_some(async move {
            for (entries, mut claim) in dropped {
                free(entries, || claim.advance(claim.holding(), current().now())).await;
            }
        })
    }
}

/// The claim of one replica, or of all that a core replays together.
#[derive(Debug)]
pub(crate) struct Reservation {
    core: Rc<CoreClaims>,
    claim: RefCell<Claim>,
    /// The size of the entries above which the replica asks for more.
    granted_bytes: Cell<u64>,
    /// The claim is for a snapshot that is being loaded, and not for the present state.
    is_loading: Rc<Cell<bool>>,
    is_exempt: Cell<bool>,
}

impl Reservation {
    pub(crate) fn new(core: &Rc<CoreClaims>, holding: Holding) -> Self {
        Self::with_claim(core, core.node.claim(holding), holding)
    }

    /// Goes on with the claim that a state has had while no replica ran it.
    pub(super) fn with_claim(core: &Rc<CoreClaims>, mut claim: Claim, holding: Holding) -> Self {
        claim.reserve(holding);
        Self {
            core: Rc::clone(core),
            claim: RefCell::new(claim),
            granted_bytes: Cell::new(holding.bytes + Claim::STEP_BYTES),
            is_loading: Rc::default(),
            is_exempt: Cell::new(false),
        }
    }

    /// Whether entries of this size have to [ask for more](Self::grow).
    #[inline]
    pub(crate) fn is_outgrown(&self, used_bytes: u64) -> bool {
        let granted_bytes = self.granted_bytes.get();
        let next_bytes = used_bytes + Claim::STEP_BYTES;
        if !(used_bytes..=next_bytes).contains(&granted_bytes) {
            self.granted_bytes.set(next_bytes);
        }
        used_bytes > granted_bytes
    }

    /// Publishes the present holding, if it has changed.
    pub(crate) fn publish(&self, holding: Holding) {
        let mut claim = self.claim.borrow_mut();
        if !self.is_loading.get() && holding != claim.holding() {
            claim.advance(holding, current().now());
        }
    }

    /// Notes progress that does not show in the holding.
    pub(super) fn note_progress(&self, now: Instant) {
        let claim = &mut *self.claim.borrow_mut();
        claim.advance(claim.holding(), now);
    }

    /// Says whether the replica must go on whatever it holds.
    pub(super) fn exempt(&self, is_exempt: bool) {
        if !self.is_exempt.replace(is_exempt) && is_exempt {
            self.claim.borrow().stop_waiting();
        }
    }

    /// Publishes a larger holding, and waits until the node has room for more.
    pub(crate) async fn grow(&self, holding: Holding) {
        self.publish(holding);
        self.wait().await;
    }

    /// Keeps the claim from following the state, which a snapshot replaces, until the result is dropped.
    pub(super) fn begin_loading(&self) -> Loading {
        self.is_loading.set(true);
        Loading {
            is_loading: Rc::clone(&self.is_loading),
            _load: self.core.node.begin_load(),
        }
    }

    /// Claims the memory of the snapshot that is [being loaded](Self::begin_loading), and waits until the node has room for it.
    pub(super) async fn reserve(&self, holding: Holding) {
        self.claim.borrow_mut().reserve(holding);
        self.wait().await;
    }

    pub(super) fn begin_rearrangement(&self) -> Rearrangement {
        self.core.node.begin_rearrangement()
    }

    /// Leaves entries of this cost, which no state has, to the core.
    pub(super) fn free_later(&self, entries: DroppedEntries, bytes: u64) {
        let claim = self.core.node.claim(Holding { bytes, time_ms: 0 });
        self.core.dropped.borrow_mut().push((entries, claim));
    }

    /// Takes the claim out, for a state that moves to another core.
    pub(super) fn take_claim(&self) -> Claim {
        let claim = self.claim.replace(self.core.node.claim(Holding::default()));
        claim.stop_waiting();
        claim
    }

    /// Claims the memory of the child of a split, and lowers this claim to what the parent has kept.
    pub(super) fn divide(&self, parent: Holding, child: Holding) -> Claim {
        let claim = self.core.node.claim(child);
        self.publish(parent);
        claim
    }

    /// Leaves the entries of a replica that is dropped to its core.
    pub(super) fn release(self, machine: &mut Machine) {
        let bytes = machine.shard().used_bytes() + machine.shard().deleted_bytes();
        let mut claim = self.claim.into_inner();
        if bytes >= Claim::STEP_BYTES {
            claim.reserve(Holding { bytes, time_ms: 0 });
            self.core
                .dropped
                .borrow_mut()
                .push((machine.shard_mut().drop_entries(), claim));
        }
    }

    async fn wait(&self) {
        // A wait for a start is not published, so the starting core never waits for it in turn beyond the claims' timeout.
        while !self.is_exempt.get() && (self.claim.borrow().must_wait(current().now()) || self.core.is_early()) {
            Runtime::sleep(POLL).await;
        }
    }
}

/// See [`Reservation::begin_loading`].
pub(super) struct Loading {
    is_loading: Rc<Cell<bool>>,
    _load: SnapshotLoad,
}

impl Drop for Loading {
    fn drop(&mut self) {
        self.is_loading.set(false);
    }
}
