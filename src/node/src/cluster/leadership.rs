//! Who should lead the shards of this core, and handing over those that another node should.
//!
//! Every node computes the same from what it knows of the others ([`crate::types::view::View::leaders`]): leaders are spread evenly over the nodes that are
//! fit, and return when a node does. A node is fit that lives, whose clock is right, and that is neither drained nor on its way out.
//!
//! # What holds
//! - Nothing is handed over before the nodes, and who should lead what, have been the same for [`SETTLED`], and the shard been led from here for as
//!   long: a node that stops hands over what it leads while everybody still knows it alive, and must not be given it back.
//!   Where nobody was missed lately and the shard does not go back to whom it came from, [`FRESH`] is enough: so leaders are where they belong
//!   a moment after a cluster is founded, or has grown.
//! - A node that is to have no replica of a shard hands it over without waiting, and where the one that should lead cannot, after [`STUCK`]
//!   to another of those that are to have one: its replica cannot leave before, and nothing else changes about the shard until it has.
//! - Leadership goes only to a replica with a vote that has the log, as good as, while the group's members are not changing; at most
//!   [`AT_ONCE`] shards of a core are handed over at a time.
//! - The target must first append a probe entry. A node whose journal has failed is alive and may have the whole log, and a transfer to
//!   it would leave the shard without a leader until an election.
//! - **Nothing goes back and forth**: a shard that was handed over, or could not be, is left alone for a time that doubles.
//! - A node whose clock is wrong does not campaign as long as others may be elected, and hands over to anybody fit where the one that should
//!   lead cannot.
//!
//! Not here: how writes are held back meanwhile (`group`), what clocks are wrong (`clocks`).

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use openraft_rt::AsyncRuntime as _;

use crate::env::disk::Disk;
use crate::raft::runtime::Runtime;
use crate::raft::transport::PeerReplica as Replica;
use crate::raft::types::ReplicaId;
use crate::types::clocks::Clocks;
use crate::types::view::Views;

/// How long what is known of the nodes must have been the same.
const SETTLED: Duration = Duration::from_secs(5);

/// The same where nobody can be about to stop.
const FRESH: Duration = Duration::from_millis(500);

/// How long a shard that is to leave this node waits for the one that should lead it, before another of those that are to have it will do.
const STUCK: Duration = Duration::from_secs(30);

/// Shards of a core handed over at a time.
const AT_ONCE: usize = 2;

/// How long a shard is left alone after the first time.
const REST: Duration = Duration::from_secs(10);

/// How often that doubles: five minutes and some.
const MOST_DOUBLINGS: u32 = 5;

/// How long a probe counts. A target that has not appended it by then is probed again.
const PROBE: Duration = Duration::from_secs(3);

/// An empty entry that a transfer target has to append.
#[derive(Debug, Clone, Copy)]
struct Probe {
    term: u64,
    /// The last index of the log before it.
    after: u64,
    until: Instant,
}

/// A shard that was handed over, or was to be.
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
    clocks: RefCell<Clocks>,
    /// Whether this node may campaign.
    may_lead: Rc<Cell<bool>>,
    fit: RefCell<Fit>,
    /// What the nodes were last looked at for: the count of news of them, and the view.
    looked: Cell<Option<(u64, u64)>>,
    tried: RefCell<BTreeMap<u16, Tried>>,
    probes: RefCell<BTreeMap<u16, Probe>>,
    /// In which term a shard is led from here, and since when.
    led: RefCell<BTreeMap<u16, (u64, Instant)>>,
    /// Who led a shard before, on another node.
    former: RefCell<BTreeMap<u16, u64>>,
    under_way: Rc<Cell<usize>>,
}

/// The nodes that are fit.
#[derive(Debug)]
struct Fit {
    nodes: BTreeSet<u64>,
    /// Since when they have been these, and have been to lead the same.
    since: Instant,
    /// The view that was looked at last.
    version: u64,
    /// When one of them was fit no more.
    missed: Option<Instant>,
    /// By shard: the node that should lead it; not worked out before this core leads something.
    leaders: OnceCell<Vec<Option<u64>>>,
}

/// A hand-over under way; it ends with this value.
#[derive(Debug)]
pub(crate) struct Ticket(Rc<Cell<usize>>);

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Leadership {
    pub(crate) fn new(node: u64, views: Views, now: Instant) -> Self {
        Self {
            node,
            views,
            clocks: RefCell::default(),
            may_lead: Rc::new(Cell::new(true)),
            fit: RefCell::new(Fit {
                nodes: BTreeSet::new(),
                since: now,
                version: 0,
                missed: None,
                leaders: OnceCell::new(),
            }),
            looked: Cell::new(None),
            tried: RefCell::default(),
            probes: RefCell::default(),
            led: RefCell::default(),
            former: RefCell::default(),
            under_way: Rc::default(),
        }
    }

    /// Whether a node should lead what it can.
    pub(crate) fn is_fit(&self, node: u64) -> bool {
        self.fit.borrow().nodes.contains(&node)
    }

    /// Whether this node may campaign, for whoever has its replicas do so.
    pub(crate) fn may_lead(&self) -> Rc<Cell<bool>> {
        Rc::clone(&self.may_lead)
    }

    /// What is known of the clocks.
    pub(crate) fn clocks(&self) -> Clocks {
        self.clocks.borrow().clone()
    }

    /// Takes in what was found out about the clocks.
    pub(crate) fn set_clocks(&self, clocks: Clocks) {
        let is_right = !clocks.wrong.contains(&self.node);
        if self.may_lead.replace(is_right) != is_right {
            let skew_ms = clocks.skew_ms;
            if is_right {
                tracing::info!(
                    skew_ms,
                    "this node's clock is back in sync; it is eligible for leadership again"
                );
            } else {
                tracing::error!(
                    skew_ms,
                    "this node's clock is out of sync, so it will not lead any shard: check its time synchronisation"
                );
            }
        }
        self.clocks.replace(clocks);
        self.looked.set(None);
    }

    /// Looks at the nodes, if there are `news` of them: their count. To be called now and then, before [`Leadership::transfer_target`].
    pub(crate) fn look(&self, now: Instant, news: u64, is_alive: impl Fn(u64) -> bool) {
        let (view, clocks) = (self.views.get(), self.clocks.borrow());
        let looked = Some((news, view.version));
        if self.looked.replace(looked) == looked {
            return;
        }
        let fit = view.members.iter().filter(|(node, member)| {
            let lives = **node == self.node || is_alive(**node);
            lives && member.may_lead && !clocks.wrong.contains(node)
        });
        let found: BTreeSet<u64> = fit.map(|(node, _)| *node).collect();
        let mut fit = self.fit.borrow_mut();
        if fit.nodes != found || fit.version != view.version {
            let mut leaders = OnceCell::new();
            if fit.nodes == found
                && let Some(known) = fit.leaders.get()
            {
                let newer = view.leaders(&found);
                if *known == newer {
                    // What has changed is how busy shards are, or who holds them.
                    fit.version = view.version;
                    return;
                }
                leaders = newer.into();
            }
            *fit = Fit {
                missed: if fit.nodes.is_subset(&found) {
                    fit.missed
                } else {
                    Some(now)
                },
                leaders,
                nodes: found,
                since: now,
                version: view.version,
            };
            // What failed for what the nodes were then may go well now.
            self.tried.borrow_mut().clear();
        }
    }

    /// The replica to hand a shard of this core to, if another should lead it and one may be handed over now.
    pub(crate) fn transfer_target<D: Disk>(
        &self,
        shard: u16,
        replica: &Replica<D>,
        now: Instant,
    ) -> Option<(ReplicaId, Ticket)> {
        if !replica.leads() {
            if let Some(leader) = replica.leader() {
                self.former.borrow_mut().insert(shard, leader.place.node);
            }
            return None;
        }
        let (mut led, term) = (self.led.borrow_mut(), replica.term());
        let since = led.entry(shard).or_insert((term, now));
        if since.0 != term {
            *since = (term, now);
        }
        let fit = self.fit.borrow();
        let leaders = fit.leaders.get_or_init(|| self.views.get().leaders(&fit.nodes));
        let home = *leaders.get(usize::from(shard))?;
        if home == Some(self.node) || self.under_way.get() >= AT_ONCE {
            return None;
        }
        let targets = self.views.with(|view| view.targets(shard).to_vec());
        let stays = targets.contains(&self.node);
        if home.is_none() && stays {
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
        let choose = |responds: &dyn Fn(u64) -> bool| {
            let among = |is: &dyn Fn(u64) -> bool| replica.heir(|place| is(place.node) && responds(place.node));
            let mut transfer_target = among(&|node| home.map_or_else(|| targets.contains(&node), |home| node == home));
            // Where it should not be here, and whoever should have it cannot take it: its journal may have failed.
            let is_unfit = !fit.nodes.contains(&self.node);
            if transfer_target.is_none() && (!self.may_lead.get() || is_unfit && has_passed(SETTLED, fit.since)) {
                transfer_target = among(&|node| fit.nodes.contains(&node));
            }
            if transfer_target.is_none() && !stays && has_passed(STUCK, fit.since) && has_passed(STUCK, since.1) {
                transfer_target = among(&|node| fit.nodes.contains(&node) && targets.contains(&node));
            }
            transfer_target
        };
        choose(&|_| true)?;
        let after = self.probe(shard, replica, now);
        let transfer_target = choose(&|node| replica.has_appended(node, after))?;
        let times = tried.get(&shard).map_or(0, |tried| tried.times);
        let not_before = now + REST * (1 << times.min(MOST_DOUBLINGS));
        let times = times + 1;
        tried.insert(shard, Tried { not_before, times });
        self.under_way.set(self.under_way.get() + 1);
        Some((transfer_target, Ticket(Rc::clone(&self.under_way))))
    }

    /// The index after which a transfer target must have appended an entry. Starts a probe unless a recent one is under way.
    fn probe<D: Disk>(&self, shard: u16, replica: &Replica<D>, now: Instant) -> u64 {
        let (mut probes, term) = (self.probes.borrow_mut(), replica.term());
        if let Some(probe) = probes
            .get(&shard)
            .filter(|probe| probe.term == term && now < probe.until)
        {
            return probe.after;
        }
        let (after, until) = (replica.last_index(), now + PROBE);
        probes.insert(shard, Probe { term, after, until });
        let replica = replica.clone();
        drop(Runtime::spawn(async move { replica.probe().await }));
        after
    }
}
