//! Decides whether a cache's shard that does not serve has failed, and whether its requests should wait for it.
//!
//! Both are guesses from what this node sees, and safety rests on neither: a write is only ever acknowledged by a replica that serves.
//!
//! # Invariants
//! - Nothing counts as failed before a short wait. A node that this process has yet to reach, and its own first lease, get a longer one.
//! - Times begin at a tick of this core, so a node that starts, or wakes from a pause, does not blame others for the time before.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use generation_env::types::view::View;
use generation_placement::cluster::cache;
use generation_proto::outage::Outage;

/// The short wait is this part of a lease.
const SHORT_WAIT_DIVISOR: u32 = 10;

/// After so many leases without a node, the recreation of its shards is overdue. It takes about two, or three with an election.
const OVERDUE_LEASES: u32 = 4;

/// The contact with another node, or with the controller that grants the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    /// This process has never had it, and has waited since then.
    Awaited(Instant),
    Up,
    Lost(Instant),
}

impl Contact {
    fn next(previous: Option<Self>, is_up: bool, now: Instant) -> Self {
        match previous {
            _ if is_up => Self::Up,
            None => Self::Awaited(now),
            Some(Self::Up) => Self::Lost(now),
            Some(missing) => missing,
        }
    }

    /// For how long it has been missing, not counting the first `grace` of one that is awaited.
    fn missing_for(self, now: Instant, grace: Duration) -> Duration {
        match self {
            Self::Awaited(since) => now.saturating_duration_since(since + grace),
            Self::Up => Duration::ZERO,
            Self::Lost(since) => now.saturating_duration_since(since),
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    nodes: RefCell<BTreeMap<u64, Contact>>,
    /// The versions of the peers' liveness and of the view that `nodes` reflects.
    inputs: Cell<Option<(u64, u64)>>,
    lease: Cell<Option<Contact>>,
}

impl Outages {
    /// Records whether this node has a lease, and which nodes are alive. `liveness_version` changes with that.
    pub(super) fn tick(
        &self,
        now: Instant,
        view: &View,
        is_leased: bool,
        (liveness_version, is_alive): (u64, impl Fn(u64) -> bool),
    ) {
        if view.version == 0 {
            return;
        }
        self.lease.set(Some(Contact::next(self.lease.get(), is_leased, now)));
        let inputs = Some((liveness_version, view.version));
        if self.inputs.replace(inputs) != inputs {
            let before = self.nodes.take();
            let contact = |node: &u64| (*node, Contact::next(before.get(node).copied(), is_alive(*node), now));
            self.nodes.replace(view.members.keys().map(contact).collect());
        }
    }

    /// The outage of a shard that this node does not serve, if it has one.
    ///
    /// `holders` are the nodes of which it needs a majority. `is_replaced` means that its records have given up its group, or are about to.
    pub(super) fn of(&self, now: Instant, view: &View, holders: &[u64], is_replaced: bool) -> Option<Outage> {
        let cluster = view.cluster.as_deref()?;
        let lease = cache::lease(cluster)?;
        let nodes = self.nodes.borrow();
        let has_lasted = |contact: Option<Contact>, time| contact.is_some_and(|it| it.missing_for(now, lease) >= time);
        let lack_majority = |of: &[u64], time: Duration| {
            let missing = of.iter().filter(|node| has_lasted(nodes.get(node).copied(), time));
            !of.is_empty() && 2 * missing.count() >= of.len()
        };
        let short_wait = lease / SHORT_WAIT_DIVISOR;
        if !is_replaced && !lack_majority(holders, short_wait) {
            return None;
        }
        let overdue = lease * OVERDUE_LEASES;
        let is_postponed = Duration::from_millis(cluster.config()?.replace_after_ms) >= overdue && !is_replaced;
        Some(Outage {
            is_miss: cache::has_one_copy(cluster),
            is_lasting: has_lasted(self.lease.get(), lease)
                || lack_majority(&view.controller, lease)
                || lack_majority(holders, if is_postponed { lease } else { overdue }) && !is_replaced,
        })
    }

    /// The outage of a replica on this node for lack of a lease, if it has one.
    pub(crate) fn without_lease(&self, now: Instant, view: &View) -> Option<Outage> {
        let lease = cache::lease(view.cluster.as_deref()?)?;
        let has_failed = self.lease.get()?.missing_for(now, lease) >= lease / SHORT_WAIT_DIVISOR;
        self.of(now, view, &[], has_failed)
    }
}
