//! Leader placement: which node should lead each shard of this core, and when to transfer leadership.
//!
//! Every node computes the same placement from its view ([`generation_env::types::view::View::leaders`]): leaders are spread evenly over the fit
//! nodes, and return when a node does. A node is *fit* if it is alive, its clock is right, and it is neither drained nor leaving.
//!
//! A node with a faulty disk, a stuck or starved core or lossy links, or that is shutting down, *yields*: it spreads its shards over the others by the
//! same rule, at once. The others keep their placement and only withhold transfers from it, as they do from a flapping node ([`super::fitness`]), so
//! nodes need not agree on who yields.
//!
//! A fit node whose clients send nearly all of a shard's requests takes the place of that shard's preferred leader ([`super::affinity`]).
//! Only the shard's leader knows of it, and the placement of the other shards stays as it is.
//!
//! # Invariants
//! - No transfer starts until the fit nodes and the placement have been stable for [`SETTLED`], and this node has led the shard for as
//!   long. A node that shuts down transfers its leaderships while it is still considered alive, and must not get them back. If no node was
//!   lost recently and the shard does not return to its previous leader, [`FRESH`] is enough, so leaders settle quickly after a cluster is
//!   bootstrapped or has grown.
//! - A node that should have no replica of a shard transfers it without waiting. If the preferred leader cannot take it for [`STUCK`], any
//!   other target will do, because the replica cannot leave before that, and the shard's placement cannot change until it has left.
//! - Leadership goes only to a voter that has nearly the whole log, and not during a membership change. A core runs at most [`AT_ONCE`]
//!   transfers at a time.
//! - A leader that may stay does so until a follower has caught up by its snapshot, because another would send its own.
//! - The target must first append a probe entry. A node whose journal has failed is alive and may have the whole log, and a transfer to it
//!   would leave the shard without a leader until an election.
//! - **No flapping**: after a transfer, successful or not, a shard backs off exponentially, until it has been left alone for
//!   [`FORGOTTEN`].
//! - A node that yields or has a wrong clock does not campaign while others can be elected, and transfers to any fit node if the preferred
//!   leader is unavailable.
//!
//! Not here: how writes are held back meanwhile (`shard::group`), and which clocks are wrong (`types::clocks`).

mod placed;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::fitness::Fitness;
use generation_env::types::view::{View, Views};
use generation_mutants::mutants::{Mutant, active};
use generation_raft::replica::Replica;
use generation_raft::runtime::Runtime;
use generation_raft::types::ReplicaId;
use openraft_rt::AsyncRuntime as _;

use self::placed::{Placed, PlacedLeaders};
use super::affinity::Affinity;
use super::notices::MoveNotices;

/// How long the set of fit nodes must have been stable.
const SETTLED: Duration = Duration::from_secs(5);

/// The same, if no node can be about to shut down.
const FRESH: Duration = Duration::from_millis(500);

/// How long a shard that leaves this node waits for its preferred leader before any other target will do.
const STUCK: Duration = Duration::from_secs(30);

/// Concurrent transfers per core.
const AT_ONCE: usize = 2;

/// A shard's backoff after its first transfer.
const REST: Duration = Duration::from_secs(10);

/// How often the backoff doubles, which caps it at just over five minutes.
const MOST_DOUBLINGS: u32 = 5;

/// For how long after its backoff has ended a shard's transfers still count towards the next one.
const FORGOTTEN: Duration = Duration::from_mins(10);

/// The backoff of a node that yields.
const YIELD_RETRY: Duration = Duration::from_secs(1);

/// How long a probe is valid. A target that has not appended it by then is probed again.
const PROBE: Duration = Duration::from_secs(3);

/// An empty entry that a transfer target has to append.
#[derive(Debug, Clone, Copy)]
struct Probe {
    term: u64,
    /// The last index of the log before it.
    after: u64,
    until: Instant,
}

/// The backoff state of a shard after a transfer or an attempt at one.
#[derive(Debug, Clone, Copy)]
struct Tried {
    not_before: Instant,
    times: u32,
}

/// The leaderships of one core's groups.
#[derive(Debug)]
pub(crate) struct Leadership {
    node: u64,
    views: Views,
    affinity: Affinity,
    notices: MoveNotices,
    /// Transfers that were started towards a shard's clients.
    transfers_to_clients: Cell<u64>,
    fitness: RefCell<Fitness>,
    is_stopping: Cell<bool>,
    /// Whether this node may campaign.
    may_lead: Rc<Cell<bool>>,
    fit: RefCell<Fit>,
    /// The liveness change count and view version of the last evaluation.
    looked: Cell<Option<(u64, u64)>>,
    tried: RefCell<BTreeMap<u16, Tried>>,
    probes: RefCell<BTreeMap<u16, Probe>>,
    /// For each shard led here, the term and when it began.
    led: RefCell<BTreeMap<u16, (u64, Instant)>>,
    /// The previous leader of each shard, on another node.
    former: RefCell<BTreeMap<u16, u64>>,
    under_way: Rc<Cell<usize>>,
}

/// The nodes that are fit.
#[derive(Debug)]
struct Fit {
    nodes: BTreeSet<u64>,
    /// Since when these nodes and their leader placement have been unchanged.
    since: Instant,
    /// Version of the view that was evaluated last.
    version: u64,
    /// When a node last ceased to be fit.
    missed: Option<Instant>,
    /// The preferred leader of each shard, computed once this core leads something.
    leaders: RefCell<PlacedLeaders>,
}

/// A transfer in progress. Dropping it frees its permit.
#[derive(Debug)]
pub(crate) struct Ticket(Rc<Cell<usize>>);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Leadership {
    pub(crate) fn new(node: u64, views: Views, follows_clients: bool, now: Instant) -> Self {
        Self {
            node,
            views,
            affinity: Affinity::new(node, follows_clients, now),
            notices: MoveNotices::default(),
            transfers_to_clients: Cell::new(0),
            fitness: RefCell::default(),
            is_stopping: Cell::new(false),
            may_lead: Rc::new(Cell::new(true)),
            fit: RefCell::new(Fit {
                nodes: BTreeSet::new(),
                since: now,
                version: 0,
                missed: None,
                leaders: RefCell::default(),
            }),
            looked: Cell::new(None),
            tried: RefCell::default(),
            probes: RefCell::default(),
            led: RefCell::default(),
            former: RefCell::default(),
            under_way: Rc::default(),
        }
    }

    /// Whether a node is fit to lead.
    pub(crate) fn is_fit(&self, node: u64) -> bool {
        self.fit.borrow().nodes.contains(&node) && self.fitness.borrow().is_able(node)
    }

    pub(crate) const fn node(&self) -> u64 {
        self.node
    }

    pub(crate) const fn affinity(&self) -> &Affinity {
        &self.affinity
    }

    pub(crate) const fn notices(&self) -> &MoveNotices {
        &self.notices
    }

    /// Announces that a shard is to move, and returns whether it has to wait. It does not leave an impaired node later for
    /// that.
    pub(crate) fn announce_move(&self, shard: u16) -> bool {
        !self.fitness.borrow().is_impaired() && !active(Mutant::MoveUnheld) && self.notices.announce(shard)
    }

    /// Whether this node leads a shard only because of its clients.
    pub(crate) fn leads_for_clients(&self, shard: u16) -> bool {
        let fit = self.fit.borrow();
        self.affinity.retains(shard)
            && self.may_attract(&fit, shard, self.node)
            && self.placed_leader(&fit, shard) != Placed::On(Some(self.node))
    }

    /// The number of transfers that were started towards a shard's clients.
    pub(crate) fn transfers_to_clients(&self) -> u64 {
        self.transfers_to_clients.get()
    }

    /// Whether a node's clients may decide that it leads a shard.
    fn may_attract(&self, fit: &Fit, shard: u16, node: u64) -> bool {
        fit.nodes.contains(&node)
            && self.fitness.borrow().is_trusted(node)
            && self.views.with(|view| view.targets(shard).contains(&node))
    }

    /// The preferred leader of a shard, whatever its clients.
    fn placed_leader(&self, fit: &Fit, shard: u16) -> Placed {
        let mut leaders = fit.leaders.borrow_mut();
        let view = self.views.get();
        if !leaders.is_begun() {
            leaders.update(&view, &fit.nodes);
        }
        leaders.of(&view, shard)
    }

    /// Whether this node hands over all its leaderships.
    pub(crate) fn yields(&self) -> bool {
        self.is_stopping.get() || self.fitness.borrow().is_impaired()
    }

    /// Whether a node may take over from this one while it yields. Rather than leave a shard to an election, a node that shuts down gives it
    /// to any that stays.
    pub(crate) fn may_succeed(&self, node: u64) -> bool {
        self.is_fit(node) || (self.is_stopping.get() && !self.fitness.borrow().stopping.contains(&node))
    }

    /// Makes this node yield, because it shuts down.
    pub(crate) fn stop(&self) {
        self.is_stopping.set(true);
        self.looked.set(None);
    }

    /// What core 0 has last found.
    pub(crate) fn fitness(&self) -> Ref<'_, Fitness> {
        self.fitness.borrow()
    }

    pub(crate) fn set_fitness(&self, fitness: Fitness) {
        self.fitness.replace(fitness);
        self.looked.set(None);
    }

    /// Overrides what core 0 has last found about stuck cores, because it may be one of them.
    pub(crate) fn set_stuck_core(&self, has_stuck_core: bool) {
        if std::mem::replace(&mut self.fitness.borrow_mut().has_stuck_core, has_stuck_core) != has_stuck_core {
            self.looked.set(None);
        }
    }

    /// Whether this node may campaign, as a flag shared with the quiescer.
    pub(crate) fn may_lead(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.may_lead)
    }

    /// Re-evaluates the nodes if `liveness_changes`, the count of liveness changes, or the view has changed. Call it periodically, before
    /// [`Leadership::transfer_target`].
    pub(crate) fn look(&self, now: Instant, liveness_changes: u64, is_alive: impl Fn(u64) -> bool) {
        let view = self.views.get();
        let looked = Some((liveness_changes, view.version));
        if self.looked.replace(looked) != looked {
            self.find_fit(&view, now, is_alive);
        }
        let fit = &mut *self.fit.borrow_mut();
        let leaders = fit.leaders.get_mut();
        // Most new views change only the load or placement of shards.
        if leaders.is_begun() && leaders.update(&view, &fit.nodes) {
            fit.since = now;
            self.tried.borrow_mut().clear();
        }
    }

    /// Determines which nodes are fit.
    fn find_fit(&self, view: &View, now: Instant, is_alive: impl Fn(u64) -> bool) {
        let fitness = self.fitness.borrow();
        let fit = view.members.iter().filter(|(node, member)| {
            let lives = if **node == self.node {
                !self.yields()
            } else {
                is_alive(**node)
            };
            lives && member.may_lead && fitness.clocks.may_lead(**node)
        });
        let found: BTreeSet<u64> = fit.map(|(node, _)| *node).collect();
        // Where every disk is faulty, the faults are no reason to delay elections.
        let defers = self.yields() && found.iter().any(|node| fitness.is_able(*node));
        self.may_lead.set(fitness.clocks.may_lead(self.node) && !defers);
        let mut fit = self.fit.borrow_mut();
        if fit.nodes == found && fit.leaders.get_mut().is_begun() {
            fit.version = view.version;
        } else if fit.nodes != found || fit.version != view.version {
            *fit = Fit {
                missed: if fit.nodes.is_subset(&found) {
                    fit.missed
                } else {
                    Some(now)
                },
                leaders: RefCell::default(),
                nodes: found,
                since: now,
                version: view.version,
            };
            // Transfers that failed with the old set of nodes may succeed with the new one.
            self.tried.borrow_mut().clear();
        }
    }

    /// The replica to transfer a shard to, if another node should lead it and a transfer may start.
    pub(crate) fn transfer_target(&self, shard: u16, replica: &Replica, now: Instant) -> Option<(ReplicaId, Ticket)> {
        if !replica.leads() {
            if let Some(leader) = replica.leader() {
                self.former.borrow_mut().insert(shard, leader.place.node);
            }
            return None;
        }
        let mut led = self.led.borrow_mut();
        let term = replica.term();
        let since = led.entry(shard).or_insert((term, now));
        if since.0 != term {
            *since = (term, now);
        }
        let fit = self.fit.borrow();
        let placed = match self.placed_leader(&fit, shard) {
            Placed::On(node) => node,
            // Any successor will do rather than none.
            Placed::Pending if self.yields() => None,
            Placed::Pending | Placed::Unpublished => return None,
        };
        let may_attract = |node| self.may_attract(&fit, shard, node);
        let near_clients = self.affinity.preferred_leader(shard, now, may_attract);
        let home = near_clients.or(placed);
        if self.yields() {
            return self.successor(shard, replica, now, home);
        }
        if home == Some(self.node) || self.under_way.get() >= AT_ONCE {
            return None;
        }
        let targets = self.views.with(|view| view.targets(shard).to_vec());
        let stays = targets.contains(&self.node);
        if home.is_none() && (stays || active(Mutant::LeavingNeverLeads)) {
            return None;
        }
        let has_passed = |time: Duration, since: Instant| now.saturating_duration_since(since) >= time;
        let nobody_stops = fit.missed.is_none_or(|missed| has_passed(SETTLED, missed))
            && self.former.borrow().get(&shard).copied() != home;
        let settled = if !stays {
            Duration::ZERO
        } else if nobody_stops {
            FRESH
        } else {
            SETTLED
        };
        if !has_passed(settled, since.1) || !has_passed(settled, fit.since) {
            return None;
        }
        let mut tried = self.tried.borrow_mut();
        if tried.get(&shard).is_some_and(|tried| now < tried.not_before) || replica.members().changing {
            return None;
        }
        let fitness = self.fitness.borrow();
        let must_go = !stays || !fit.nodes.contains(&self.node);
        if !must_go && replica.is_resyncing_follower(now) {
            return None;
        }
        let accepts = |node| fitness.is_trusted(node) || (must_go && fitness.is_able(node));
        let is_evacuated = |node| self.views.cache().is_some() && fitness.stopping.contains(&node);
        let choose = |responds: &dyn Fn(u64) -> bool| {
            let among = |is: &dyn Fn(u64) -> bool| {
                replica.transfer_target(|place| is(place.node) && accepts(place.node) && responds(place.node))
            };
            let mut transfer_target = among(&|node| home.map_or_else(|| targets.contains(&node), |home| node == home));
            // The fallback when this node should not lead and the preferred leader cannot, for example because its journal has failed.
            let is_unfit = !fit.nodes.contains(&self.node);
            if transfer_target.is_none() && (!self.may_lead.get() || is_unfit && has_passed(SETTLED, fit.since)) {
                transfer_target = among(&|node| fit.nodes.contains(&node));
            }
            let is_stuck = has_passed(STUCK, fit.since) && has_passed(STUCK, since.1);
            if transfer_target.is_none() && !stays && (is_stuck || home.is_some_and(is_evacuated)) {
                transfer_target = among(&|node| fit.nodes.contains(&node) && targets.contains(&node));
            }
            // The targets can change again only when this replica has left, and a stopping node waits for that.
            if transfer_target.is_none() && !stays && targets.iter().copied().all(is_evacuated) {
                transfer_target =
                    replica.transfer_target(|place| targets.contains(&place.node) && responds(place.node));
            }
            transfer_target
        };
        choose(&|_| true)?;
        let after = self.probe(shard, replica, now);
        let transfer_target = choose(&|node| replica.has_appended(node, after))?;
        let recent = tried.get(&shard).filter(|tried| now < tried.not_before + FORGOTTEN);
        let times = recent.map_or(0, |tried| tried.times);
        let not_before = now + REST * (1 << times.min(MOST_DOUBLINGS));
        let times = times + 1;
        tried.insert(shard, Tried { not_before, times });
        if let Some(node) = near_clients {
            tracing::info!(shard, node, "most of the shard's requests arrive through another node");
            self.transfers_to_clients.update(|count| count + 1);
        }
        Some((transfer_target, self.ticket()))
    }

    /// The transfer target of a shard while this node yields. Nothing is waited for but the probe.
    fn successor(&self, shard: u16, replica: &Replica, now: Instant, home: Option<u64>) -> Option<(ReplicaId, Ticket)> {
        let mut tried = self.tried.borrow_mut();
        if tried.get(&shard).is_some_and(|tried| now < tried.not_before) || replica.members().changing {
            return None;
        }
        let is_trusted = |node| self.is_fit(node) && self.fitness.borrow().is_trusted(node);
        let ranks: [&dyn Fn(u64) -> bool; 3] = [&is_trusted, &|node| self.is_fit(node), &|node| self.may_succeed(node)];
        let best = |is: &dyn Fn(u64) -> bool| replica.transfer_target(|place| is(place.node));
        let is_eligible = ranks.into_iter().find(|rank| best(rank).is_some())?;
        let after = self.probe(shard, replica, now);
        let is_ready = |node| is_eligible(node) && replica.has_appended(node, after);
        let target = best(&|node| Some(node) == home && is_ready(node)).or_else(|| best(&is_ready))?;
        let not_before = now + YIELD_RETRY;
        tried.insert(shard, Tried { not_before, times: 0 });
        Some((target, self.ticket()))
    }

    fn ticket(&self) -> Ticket {
        self.under_way.update(|count| count + 1);
        Ticket(Rc::clone(&self.under_way))
    }

    /// The index after which a transfer target must have appended an entry. Starts a probe unless a recent one is under way.
    fn probe(&self, shard: u16, replica: &Replica, now: Instant) -> u64 {
        let mut probes = self.probes.borrow_mut();
        let term = replica.term();
        if let Some(probe) = probes
            .get(&shard)
            .filter(|probe| probe.term == term && now < probe.until)
        {
            return probe.after;
        }
        let after = replica.last_index();
        let until = now + PROBE;
        probes.insert(shard, Probe { term, after, until });
        let replica = replica.clone();
        drop(Runtime::spawn(async move { replica.probe().await }));
        after
    }
}
