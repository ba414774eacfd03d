//! One core's part in splits. Each replica of a parent divides its own copy, so no entry crosses the network.
//!
//! ```text
//! records: preparing   every replica of the parent   separates the child's entries from the others, while it serves
//! records: pending     the parent's leader           logs `Divide` once all voters are prepared
//!                      every replica of the parent   applies it, and hands the seed to the child's core, which starts a voter
//! controller ── Status ──▶ the parent                Committed: it publishes the child · Cancelled: it drops the attempt
//! ```
//!
//! # Invariants
//! - Every step follows from the records and the two shards' applied states, so any successor goes on. Only what was prepared is lost
//!   with a restart.
//! - Nothing waits for the controller between the division and the child's first write.
//!
//! Not here: what the operations do (`generation_engine::split`), and which split is next (`controller::splits`).

mod child;
mod copying_split;
pub(crate) mod message;
mod parent;
mod usage;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_engine::slots::Slots;
use generation_engine::split::{Attempt, Pruning, Split};
use generation_env::types::failpoints;
use generation_env::types::ids::{CoreId, home};
use generation_env::types::mesh::MeshMessage;
use generation_env::types::splits::SplitSignals;
use generation_env::types::view::View;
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
pub(crate) use self::parent::is_splitting;
use super::agreement::Agreement;
use super::quiescer::Quiescer;

/// How long a reply may take. It can include a commit.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before a step is tried again.
const PAUSE: Duration = Duration::from_millis(20);

/// How many times as long as a step of pruning took the leader rests, and at most.
const PRUNING_REST: u32 = 2;
const LONGEST_PRUNING_REST: Duration = Duration::from_millis(30);

/// What a splitter works with.
pub(crate) struct Parts {
    /// This core, and how many there are.
    pub(crate) cores: (CoreId, CoreId),
    pub(crate) shards: Shards,
    pub(crate) transport: Transport,
    pub(crate) placement: Rc<Placement>,
    pub(crate) agreement: Rc<Agreement>,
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

/// What is done for a shard, by one task of each kind at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Prepare,
    Lead,
    HandOn,
    Start,
    Save,
    ShareUsage,
}

/// See the module.
pub(crate) struct Splitter {
    parts: Parts,
    /// The shards below this number have been placed on their cores.
    placed: Cell<u16>,
    /// The tasks that are running.
    busy: RefCell<BTreeSet<(u16, Task)>>,
    /// The parents whose replicas here are ready for the division, with the slots that they give.
    prepared: RefCell<BTreeMap<u16, Slots>>,
    /// The number of tasks that hold seeds which are not in the signals yet.
    handing_on: Cell<usize>,
    /// The last attempt that this core has cancelled, and why.
    failure: RefCell<(Attempt, String)>,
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
            prepared: RefCell::default(),
            handing_on: Cell::new(0),
            failure: RefCell::default(),
            calls: RefCell::default(),
            leaders: RefCell::default(),
        })
    }

    /// Starts whatever is due. Call it periodically, and when the view has changed.
    pub(crate) fn tick(self: &Rc<Self>) {
        let view = self.parts.placement.views.get();
        if view.splits.attempts == 0 && view.splits.given.is_empty() {
            return;
        }
        self.place(view.targets.len() as u16);
        self.await_seeds(&view);
        for (shard, replica) in self.parts.shards.replicas() {
            self.tick_shard(shard, &replica);
            if replica.leads() {
                if self.has_quota_group(&view, shard, &replica) {
                    let own = replica.clone();
                    self.work((shard, Task::ShareUsage), async move |this| {
                        Box::pin(this.share_usage(shard, &own)).await;
                    });
                }
                self.lead(&view, shard, replica);
            }
        }
    }

    /// Has the shards of this core started that wait for a seed or have got one.
    fn await_seeds(self: &Rc<Self>, view: &View) {
        let mut shards = self.parts.shards.awaited_seeds();
        for (shard, attempt) in self.parts.signals.seeds() {
            if usize::from(shard) >= view.targets.len() {
                // Its attempt was dropped, unless the records are older than that.
                if let Some(seed) = self.take_seed_up_to(shard, attempt.min(view.splits.attempts)) {
                    self.parts.shards.discard_seed(seed);
                }
            } else if (self.parts.core_of)(shard) == self.parts.cores.0 {
                shards.insert(shard);
            }
        }
        for shard in shards {
            self.work((shard, Task::Start), async move |this| this.await_seed(shard).await);
        }
    }

    /// Starts what any replica has to do.
    fn tick_shard(self: &Rc<Self>, shard: u16, replica: &Replica) {
        let machine = replica.machine();
        let own = replica.clone();
        let is_prepared = machine.with(|machine| machine.shard().prepared_bytes().is_some());
        if machine.has_offspring() {
            self.work((shard, Task::HandOn), async move |this| this.hand_on(&own).await);
        } else if machine.needs_snapshot() {
            self.work((shard, Task::Save), async move |_| own.snapshot().await);
        } else if self.given_by(shard).is_some() || (is_prepared && !self.lacks_published_split(shard, replica)) {
            self.work((shard, Task::Prepare), async move |this| {
                this.prepare(shard, &own).await;
            });
        }
        if replica.ownership().following.is_some() {
            // The parent's watchers go on here, from the first change on.
            self.parts.histories.watched_elsewhere(shard);
        }
    }

    /// Starts what a leader has to log.
    fn lead(self: &Rc<Self>, view: &View, shard: u16, replica: Replica) {
        let ownership = replica.ownership();
        let task = (shard, Task::Lead);
        let is_own = |pending: &Pending| pending.parent == shard && pending.founder.is_none();
        if ownership.following.is_some() {
            self.work(task, async move |this| this.finish_copy(shard, &replica).await);
        } else if let Some(seal) = ownership.seal {
            self.work(task, async move |this| this.unseal(shard, &replica, seal.attempt).await);
        } else if ownership.pruning != Pruning::Done {
            if view.splits.ranges.get(usize::from(shard)) == ownership.slots.as_ref() {
                self.work(task, async move |this| this.prune(shard, &replica).await);
            }
        } else if let Some(pending) = view.splits.unpublished.clone().filter(is_own) {
            self.work(task, async move |this| Box::pin(this.divide(&replica, &pending)).await);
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
            (Some((attempt, Ask::Seed)), _) => Reply::Number(self.seed_status(shard, attempt) as u64),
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
        let parts = &self.parts;
        let payload = ask.encode(attempt);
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
                this.await_seeds(&placement.views.get());
            });
        }
    }

    /// Runs a task for a shard, unless one of its kind is running.
    fn work(self: &Rc<Self>, name: (u16, Task), task: impl AsyncFnOnce(&Rc<Self>) + 'static) {
        if self.busy.borrow_mut().insert(name) {
            let this = Rc::clone(self);
            self.parts.shards.spawn(async move {
                task(&this).await;
                this.busy.borrow_mut().remove(&name);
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
