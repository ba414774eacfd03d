//! One core's part in splits: it copies a parent, has the child follow it, and prunes both.
//!
//! ```text
//! child's founder ── Copy ──────────▶ parent's leader   a snapshot, which becomes the child's seed; other replicas join as usual
//! child's leader ─── Follow ────────▶                   applied entries, which it logs as `Replay`
//!                 ── Follow, ready ─▶                   logs `Seal`; its writes wait
//!                 ── Follow, seal ──▶                   logs `Commit`
//!   logs `Activate` ◀── Committed
//! controller ─────── Status ────────▶                   Committed: it publishes the child · Cancelled: it drops the attempt
//! ```
//!
//! # Invariants
//! - Every step follows from the records and the two shards' applied states, so any successor goes on. Only the copy is lost with a
//!   restart, which costs an attempt.
//! - The parent's writes wait for at most [`Splitter::seal_timeout`], whatever becomes of the child or the controller.
//!
//! Not here: what the operations do (`generation_engine::split`), and which split is next (`controller::splits`).

mod child;
pub(crate) mod message;
mod parent;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_engine::split::{Attempt, Pruning, Split};
use generation_env::types::failpoints;
use generation_env::types::ids::{CoreId, home};
use generation_env::types::mesh::MeshMessage;
use generation_env::types::splits::SplitSignals;
use generation_peers::Kind;
use generation_placement::cluster::splits::Pending;
use generation_raft::history::Histories;
use generation_raft::machine::MachineConfig;
use generation_raft::placement::Placement;
use generation_raft::replica::Replica;
use generation_raft::runtime::pass;
use generation_raft::runtime::{CoreInstant, LocalOneshot, OneshotSender, Runtime};
use generation_raft::shards::{Shards, Space};
use generation_raft::transport::Transport;
use openraft_rt::{AsyncRuntime as _, Instant as _, Oneshot as _, OneshotSender as _};

use self::message::{Ask, Reply};
use self::parent::Source;
use super::quiescer::Quiescer;

/// How long a reply may take. It can include a commit and megabytes of entries.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before a step is tried again.
const PAUSE: Duration = Duration::from_millis(20);

/// How many times as long as a step of pruning took the leader rests, and at most. Parent and child often prune on the same cores.
const PRUNING_REST: u32 = 2;
const LONGEST_PRUNING_REST: Duration = Duration::from_millis(30);

/// What a splitter works with.
pub(crate) struct Parts {
    /// This core, and how many there are.
    pub(crate) cores: (CoreId, CoreId),
    /// The identity of the node's data directory.
    pub(crate) directory: u128,
    pub(crate) shards: Shards,
    pub(crate) transport: Transport,
    pub(crate) placement: Rc<Placement>,
    pub(crate) quiescer: Rc<Quiescer>,
    pub(crate) histories: Rc<Histories>,
    pub(crate) signals: SplitSignals,
    /// The state machine configuration of a shard.
    pub(crate) machine: Box<dyn Fn(u16) -> MachineConfig>,
    /// The core of this node that has a shard.
    pub(crate) core_of: Box<dyn Fn(u16) -> CoreId>,
    /// Sends to another core. Returns whether there was room.
    pub(crate) send: Box<dyn Fn(CoreId, MeshMessage) -> bool>,
    /// Has the reactor look at a shard's waiting requests.
    pub(crate) wake: Box<dyn Fn(u16)>,
}

/// See the module.
pub(crate) struct Splitter {
    parts: Parts,
    /// The shards below this number have been placed on their cores.
    placed: Cell<u16>,
    /// The shards that a task is working for.
    busy: RefCell<BTreeSet<u16>>,
    source: RefCell<Source>,
    /// The requests to other cores, by ticket, and the last ticket.
    calls: RefCell<(BTreeMap<u64, OneshotSender<Bytes>>, u64)>,
    /// The node that last answered for a shard.
    leaders: RefCell<BTreeMap<u16, u64>>,
}

impl Splitter {
    /// The first `placed` shards have been placed at the start.
    pub(crate) fn new(parts: Parts, placed: u16) -> Rc<Self> {
        Rc::new(Self {
            parts,
            placed: Cell::new(placed),
            busy: RefCell::default(),
            source: RefCell::new(Source::new(0)),
            calls: RefCell::default(),
            leaders: RefCell::default(),
        })
    }

    /// Starts whatever is due. Call it periodically, and when the view has changed.
    pub(crate) fn tick(self: &Rc<Self>) {
        let view = self.parts.placement.views.get();
        if view.splits.attempts == 0 {
            return;
        }
        self.place(view.targets.len() as u16);
        let pending = view.splits.unpublished.as_ref();
        self.parts.shards.keep_log_of(pending.map(|pending| pending.parent));
        self.source.borrow_mut().release_unless(pending);
        if let Some(pending) = pending.filter(|pending| self.founds(pending)) {
            let pending = pending.clone();
            self.work(pending.child, async move |this| Box::pin(this.found(&pending)).await);
        }
        for (shard, replica) in self.parts.shards.replicas() {
            let ownership = replica.ownership();
            if ownership.following.is_some() {
                // The parent's watchers go on here, from the first change on.
                self.parts.histories.watched_elsewhere(shard);
            }
            if !replica.leads() {
                continue;
            }
            if ownership.following.is_some() {
                self.work(shard, async move |this| this.follow(shard, &replica).await);
            } else if ownership.seal.is_some() {
                self.work(shard, async move |this| this.limit_seal(shard, &replica).await);
            } else if ownership.pruning != Pruning::Done
                && view.splits.ranges.get(usize::from(shard)) == ownership.slots.as_ref()
            {
                self.work(shard, async move |this| this.prune(shard, &replica).await);
            }
        }
    }

    /// Whether this node knows that the parent has committed the split.
    pub(crate) fn is_committed(&self, pending: &Pending) -> bool {
        let has_applied = |shard| {
            let ownership = self.parts.shards.replica(shard).map(|replica| replica.ownership());
            ownership.is_some_and(|ownership| ownership.committed == pending.attempt)
        };
        if has_applied(pending.parent) || has_applied(pending.child) {
            self.parts.signals.note_committed(pending.attempt);
        }
        self.parts.signals.is_committed(pending.attempt)
    }

    /// Records that a shard has answered a request, which the child of a split does only after the commit.
    pub(crate) fn note_served(&self, shard: u16) {
        self.parts.placement.views.with(|view| {
            if let Some(pending) = view
                .splits
                .unpublished
                .as_ref()
                .filter(|pending| pending.child == shard)
            {
                self.parts.signals.note_committed(pending.attempt);
            }
        });
    }

    /// Answers a request to a shard of this core.
    pub(crate) async fn answer(self: &Rc<Self>, shard: u16, payload: Bytes) -> Bytes {
        let reply = match (Ask::decode(payload), self.parts.shards.replica(shard)) {
            (None, _) => return Bytes::new(),
            (Some((_, Ask::OldClients)), _) => Reply::Number(self.parts.signals.old_clients()),
            (Some(_), None) => Reply::Elsewhere(0),
            (Some((attempt, ask)), Some(replica)) => self.answer_as_replica(shard, &replica, attempt, ask).await,
        };
        reply.encode()
    }

    /// Handles a request of another core, or with `shard` `None` its reply.
    pub(crate) fn receive(self: &Rc<Self>, from: CoreId, ticket: u64, shard: Option<u16>, payload: Bytes) {
        if let Some(shard) = shard {
            let this = Rc::clone(self);
            self.parts.shards.spawn(async move {
                let reply = this.answer(shard, payload).await;
                (this.parts.send)(from, MeshMessage::Split(ticket, None, reply));
            });
        } else if let Some(caller) = self.calls.borrow_mut().0.remove(&ticket) {
            // The caller may have given up.
            let _ = caller.send(payload);
        }
    }

    /// Asks a shard's leader. Returns its node with the reply; `None` if none was found.
    pub(crate) async fn ask_leader(self: &Rc<Self>, shard: u16, attempt: Attempt, ask: &Ask) -> Option<(u64, Reply)> {
        let mut nodes = self.parts.placement.views.with(|view| view.targets(shard).to_vec());
        nodes.extend(self.leaders.borrow().get(&shard));
        let mut asked = BTreeSet::from([0]);
        while let Some(node) = nodes.pop() {
            if !asked.insert(node) {
                continue;
            }
            match self.ask(node, shard, attempt, ask).await {
                None => {}
                Some(Reply::Elsewhere(leader)) => nodes.push(leader),
                Some(reply) => {
                    self.leaders.borrow_mut().insert(shard, node);
                    return Some((node, reply));
                }
            }
        }
        None
    }

    /// Asks one node, which may be this one.
    pub(crate) async fn ask(self: &Rc<Self>, node: u64, shard: u16, attempt: Attempt, ask: &Ask) -> Option<Reply> {
        let (parts, payload) = (&self.parts, ask.encode(attempt));
        let core = (parts.core_of)(shard);
        let reply = if node != parts.placement.node {
            let deadline = (CoreInstant::now() + CALL_TIMEOUT).get();
            let call = parts
                .transport
                .is_alive(node)
                .then(|| parts.transport.call(node, shard, Kind::Split.code(), payload, deadline));
            call?.await.ok()?
        } else if core == parts.cores.0 {
            Box::pin(self.answer(shard, payload)).await
        } else {
            self.ask_core(core, shard, payload).await?
        };
        Reply::decode(reply)
    }

    async fn ask_core(&self, core: CoreId, shard: u16, payload: Bytes) -> Option<Bytes> {
        let (sender, receiver) = LocalOneshot::channel();
        let ticket = {
            let (waiting, last) = &mut *self.calls.borrow_mut();
            *last += 1;
            waiting.insert(*last, sender);
            *last
        };
        let mut reply = None;
        if (self.parts.send)(core, MeshMessage::Split(ticket, Some(shard), payload)) {
            reply = Runtime::timeout(CALL_TIMEOUT, receiver).await.ok().and_then(Result::ok);
        }
        self.calls.borrow_mut().0.remove(&ticket);
        reply
    }

    /// Takes on the new shards whose home is this core.
    fn place(self: &Rc<Self>, count: u16) {
        let (core, cores) = self.parts.cores;
        let first = self.placed.replace(count.max(self.placed.get()));
        for shard in (first..count).filter(|shard| home(*shard, cores) == core && (self.parts.core_of)(*shard) == core)
        {
            let this = Rc::clone(self);
            self.parts.shards.spawn(async move {
                let Parts {
                    shards,
                    placement,
                    machine,
                    ..
                } = &this.parts;
                while let Err(error) = Box::pin(shards.settle(Rc::clone(placement), machine(shard))).await
                    && !shards.journal().is_stopped()
                {
                    tracing::error!(shard, %error, "cannot take on a new shard; retrying");
                    Runtime::sleep(CALL_TIMEOUT).await;
                }
            });
        }
    }

    /// Runs a task for a shard, unless one is running.
    fn work(self: &Rc<Self>, shard: u16, task: impl AsyncFnOnce(&Rc<Self>) + 'static) {
        if self.busy.borrow_mut().insert(shard) {
            let this = Rc::clone(self);
            self.parts.shards.spawn(async move {
                task(&this).await;
                this.busy.borrow_mut().remove(&shard);
            });
        }
    }

    async fn prune(&self, shard: u16, replica: &Replica) {
        while replica.ownership().pruning != Pruning::Done && self.has_room() {
            let began = CoreInstant::precise();
            if !self.log(shard, replica, Split::Prune).await {
                return;
            }
            pass(failpoints::SPLIT_PRUNED);
            let took = CoreInstant::precise() - began;
            Runtime::sleep((took * PRUNING_REST).min(LONGEST_PRUNING_REST)).await;
        }
    }

    /// Returns whether the operation was applied, whatever its effect.
    async fn log(&self, shard: u16, replica: &Replica, split: Split<'_>) -> bool {
        self.parts.quiescer.asked(shard, CoreInstant::now().get());
        let is_applied = replica.log_split(split).await;
        (self.parts.wake)(shard);
        is_applied
    }

    /// Whether the core takes entries that could wait.
    fn has_room(&self) -> bool {
        let shards = &self.parts.shards;
        shards.space() != Space::Low && !shards.lacks_memory(true) && shards.failure().is_none()
    }

    /// Whether this attempt is the one that the records want, and is not published.
    fn pending(&self, attempt: Attempt) -> Option<Pending> {
        let pending = self.parts.placement.views.with(|view| view.splits.unpublished.clone());
        pending.filter(|pending| pending.attempt == attempt && !self.parts.shards.journal().is_stopped())
    }
}
