//! Carries a gateway's [`Broadcast`] to the other cores and nodes, and gathers their answers.
//!
//! ```text
//! core ─┬─▶ mesh ─▶ the node's other cores
//!       └─▶ one core of each other node ─▶ mesh ─▶ its other cores
//! ```
//!
//! # Invariant
//! A node that may have missed messages closes its subscribers before it delivers later ones of the same sender. It does so when the sender
//! says that it has, and when it loses a node without a [farewell](super::farewell), unless that one has promised to be
//! silent, or is a [guest](super::guests) that cannot have published.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use generation_env::CoreId;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::{BroadcastMail, MeshMessage};
use generation_env::types::view::{CONTROLLER, View};
use generation_mutants::mutants::{Mutant, active};
use generation_peers::{Answer, Kind, Liveness, Peers};
use generation_raft::runtime::Runtime;
use generation_redis::{Broadcast, Gateway, Preparation, Scope, SharedState};
use openraft_rt::AsyncRuntime as _;

use super::envelope::Envelope;
use super::farewell::Departures;
use super::guests::SilentGuests;
use crate::service::Service;
use crate::shard::group::GroupContext;

/// How long the answer of a node that is up is awaited.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after which a planned move asks again whether the writes that had begun are answered.
const DRAIN_POLL: Duration = Duration::from_millis(2);

/// The answer of a node that has no Redis listener to a request of another.
pub(crate) fn answer_without_listener(mut payload: Bytes, node: u64) -> Bytes {
    let is_request = Envelope::take(&mut payload).is_some_and(|envelope| !envelope.is_farewell);
    let answer = is_request.then(|| Broadcast::answer_without_listener(&payload, node));
    answer.unwrap_or_default().into()
}

/// Whether this node has records, and they do not list a peer.
fn is_guest(service: &Service, node: u64) -> bool {
    let is_unlisted = |view: &View| !view.members.is_empty() && !view.members.contains_key(&node);
    service.groups().is_some_and(|context| context.views.with(is_unlisted))
}

/// What has arrived from other nodes and from this core's shards, for the core's next turn.
#[derive(Default)]
pub(crate) struct Arrivals(RefCell<Vec<Arrival>>);

enum Arrival {
    Request(PeerId, Bytes, Answer),
    /// A round, a node, and its answer if there is one.
    Answer(u64, u64, Option<Bytes>),
    Liveness(u64, Liveness),
    /// A shard of this core is to move, and whether writes are held for that already.
    Move(u16, bool),
}

impl Arrivals {
    pub(crate) fn request(&self, from: PeerId, payload: Bytes, answer: Answer) {
        self.0.borrow_mut().push(Arrival::Request(from, payload, answer));
    }

    pub(crate) fn planned_move(&self, shard: u16) {
        self.0.borrow_mut().push(Arrival::Move(shard, false));
    }

    pub(crate) fn liveness(&self, node: u64, change: Liveness) {
        self.0.borrow_mut().push(Arrival::Liveness(node, change));
    }
}

/// Who gets the answers of a round.
enum Asker {
    Gateway { id: u64, is_delivery: bool },
    Peer(Answer),
}

/// A request whose answers are being gathered.
struct Round {
    asker: Asker,
    answers: Vec<u8>,
    /// Those that have not answered.
    cores: usize,
    nodes: Vec<u64>,
    /// It keeps the node's connections on their cores.
    is_visit: bool,
}

/// The broadcasts of one core.
pub(super) struct Broadcasts {
    peers: Peers,
    arrivals: Rc<Arrivals>,
    shared_state: SharedState,
    core: CoreId,
    cores: CoreId,
    run: u64,
    rounds: BTreeMap<u64, Round>,
    last_round: u64,
    /// The nodes that have not been told that they missed messages of this core.
    behind: BTreeSet<u64>,
    /// The nodes for whose loss the subscribers have been closed.
    lost: BTreeSet<u64>,
    departures: Departures,
    silent_guests: SilentGuests,
    /// By ticket: the core and the round of a request that the gateway has yet to answer.
    tickets: BTreeMap<u64, (CoreId, u64)>,
    last_ticket: u64,
    /// The visits that wait for a connection which is on its way to this core, each with its core and round.
    deferred: Vec<((CoreId, u64), Bytes)>,
    /// By sender: its run, and its last batch. One that has timed out can arrive after its successor.
    batches: BTreeMap<PeerId, (u64, u64)>,
    ended: Vec<(u64, Vec<u8>)>,
}

impl Broadcasts {
    pub(super) fn new(
        peers: Peers,
        arrivals: Rc<Arrivals>,
        shared_state: SharedState,
        (core, cores): (CoreId, CoreId),
        run: u64,
    ) -> Self {
        Self {
            peers,
            arrivals,
            shared_state,
            core,
            cores,
            run,
            rounds: BTreeMap::new(),
            last_round: 0,
            behind: BTreeSet::new(),
            lost: BTreeSet::new(),
            departures: Departures::default(),
            silent_guests: SilentGuests::default(),
            tickets: BTreeMap::new(),
            last_ticket: 0,
            deferred: Vec::new(),
            batches: BTreeMap::new(),
            ended: Vec::new(),
        }
    }

    /// Whether something has arrived, or is being answered.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.ended.is_empty() || !self.arrivals.0.borrow().is_empty() || !self.tickets.is_empty()
    }

    /// The nodes that have not been told that they missed messages of this core.
    pub(super) const fn behind(&self) -> &BTreeSet<u64> {
        &self.behind
    }

    /// The next broadcast of this core that has ended, with its answers.
    pub(super) fn next_ended(&mut self) -> Option<(u64, Vec<u8>)> {
        self.ended.pop()
    }

    pub(super) fn start(&mut self, broadcast: Broadcast, gateway: &mut Gateway, service: &mut Service, now: Instant) {
        let Broadcast { id, scope, request } = broadcast;
        let is_delivery = matches!(scope, Scope::Delivery { .. } | Scope::Client(_));
        let number = self.open(Asker::Gateway { id, is_delivery }, scope, &request, gateway, service);
        if let Some(context) = service
            .groups()
            .filter(|_| !matches!(scope, Scope::Node | Scope::NodeSubscribers))
        {
            self.call_nodes(context, (number, scope), &request, now);
        }
        self.settle(number);
    }

    /// Handles what other nodes have sent, and the answers that the gateway has finished.
    pub(super) fn poll(&mut self, gateway: &mut Gateway, service: &mut Service, now: Instant) {
        while let Some((ticket, answer)) = gateway.next_answer() {
            if let Some(asker) = self.tickets.remove(&ticket) {
                self.hand_back(asker, answer, service);
            }
        }
        for arrival in self.arrivals.0.take() {
            match arrival {
                Arrival::Request(from, payload, answer) => self.serve((from, payload, answer), gateway, service, now),
                Arrival::Answer(number, node, answer) => self.answered(number, node, answer.as_deref()),
                Arrival::Move(shard, false) => gateway.prepare_move(shard),
                Arrival::Move(shard, true) => gateway.hold_for_move(shard),
                Arrival::Liveness(node, Liveness::Up) => {
                    self.departures.note(node, Liveness::Up, now);
                    self.silent_guests.note(node, Liveness::Up, is_guest(service, node));
                    self.lost.remove(&node);
                }
                Arrival::Liveness(node, change) => {
                    let has_departed = self.departures.note(node, change, now);
                    let is_silent = self.silent_guests.note(node, change, is_guest(service, node));
                    if self.lost.insert(node) && !has_departed && !is_silent {
                        gateway.node_lost(node);
                    }
                    if change == Liveness::Restarted {
                        self.lost.remove(&node);
                    }
                    for number in self.rounds.keys().copied().collect::<Vec<_>>() {
                        self.answered(number, node, None);
                    }
                }
            }
        }
    }

    /// Lets the shards move whose clients are prepared, and has the others ask again.
    pub(super) fn follow_preparations(&self, gateway: &mut Gateway, service: &mut Service, now: Instant) {
        let mut is_any_ready = false;
        while let Some((shard, preparation)) = gateway.next_preparation() {
            let Some(context) = service.groups() else { return };
            let notices = context.leadership.notices();
            if preparation == Preparation::Ready {
                notices.clear(shard);
                is_any_ready = true;
            } else if notices.is_pending(shard) {
                let arrivals = Rc::clone(&self.arrivals);
                let ready = Rc::clone(&context.ready);
                context.shards.spawn(async move {
                    Runtime::sleep(DRAIN_POLL).await;
                    arrivals.0.borrow_mut().push(Arrival::Move(shard, true));
                    ready.wake();
                });
            }
        }
        if is_any_ready {
            service.tick_leaderships(now);
        }
    }

    /// Handles a message of another core.
    pub(super) fn receive(
        &mut self,
        from: CoreId,
        mail: BroadcastMail,
        gateway: &mut Gateway,
        service: &mut Service,
        now: Instant,
    ) {
        match mail {
            BroadcastMail::Request {
                round,
                has_gap,
                request,
            } => {
                if let Some(answer) = self.execute((from, round), has_gap, &request, (gateway, service)) {
                    self.hand_back((from, round), answer, service);
                }
            }
            BroadcastMail::Answer { round, answer } => self.hand_back((self.core, round), answer, service),
            BroadcastMail::Farewell { node, core, cores } => self.departures.add(PeerId { node, core }, cores, now),
        }
    }

    /// Answers the visits that have waited for connections to arrive.
    pub(super) fn resume_visits(&mut self, gateway: &mut Gateway, service: &mut Service) {
        for (asker, request) in std::mem::take(&mut self.deferred) {
            if let Some(answer) = self.execute(asker, false, &request, (gateway, service)) {
                self.hand_back(asker, answer, service);
            }
        }
    }

    /// Gives the gateway the request of a core's round. Returns its answer, unless that comes later.
    fn execute(
        &mut self,
        asker: (CoreId, u64),
        has_gap: bool,
        request: &Bytes,
        (gateway, service): (&mut Gateway, &mut Service),
    ) -> Option<Vec<u8>> {
        if let Some(identity) = Broadcast::script_kill(request) {
            return Some(vec![1; service.kill_scripts(identity)]);
        }
        if has_gap {
            self.messages_missed(gateway);
        }
        if let Some(nodes) = Broadcast::unreached(request) {
            let own = service.groups().map(|context| context.node);
            for node in nodes {
                if Some(node) == own {
                    self.messages_missed(gateway);
                } else {
                    self.behind.insert(node);
                }
            }
            return Some(Vec::new());
        }
        if Broadcast::silence_asker(request).is_some_and(|node| self.behind.contains(&node)) {
            return Some(Vec::new());
        }
        if active(Mutant::WithdrawalIgnored) && Broadcast::is_withdrawal(request) {
            return service.groups().map(|context| context.node.to_le_bytes().into());
        }
        if Broadcast::is_visit(request)
            && !active(Mutant::VisitMissesMove)
            && (!self.deferred.is_empty() || self.shared_state.traffic().is_expecting(self.core))
        {
            self.deferred.push((asker, request.clone()));
            return None;
        }
        self.last_ticket += 1;
        let answer = gateway.answer(self.last_ticket, request);
        if answer.is_none() {
            self.tickets.insert(self.last_ticket, asker);
        }
        answer
    }

    fn messages_missed(&mut self, gateway: &mut Gateway) {
        self.silent_guests.note_gap();
        gateway.messages_missed();
    }

    /// Takes one core's answer to the round that has asked for it.
    fn hand_back(&mut self, (core, number): (CoreId, u64), answer: Vec<u8>, service: &mut Service) {
        if core != self.core {
            return service.post(
                core,
                MeshMessage::Broadcast(BroadcastMail::Answer { round: number, answer }),
            );
        }
        if let Some(round) = self.rounds.get_mut(&number) {
            round.cores -= 1;
            round.answers.extend(answer);
        }
        self.settle(number);
    }

    /// Has the nodes that are behind told so, once they can be reached.
    pub(super) fn tick(&mut self, gateway: &mut Gateway, context: &GroupContext, now: Instant) {
        context.views.with(|view| {
            self.departures.tick(|node| view.members.contains_key(&node), now);
            self.behind.retain(|node| view.members.contains_key(node));
            self.batches.retain(|from, _| view.members.contains_key(&from.node));
        });
        if self.behind.iter().any(|node| self.peers.is_alive(*node)) {
            gateway.flush_messages();
        }
    }

    /// Starts a round on this node, and returns its number.
    fn open(
        &mut self,
        asker: Asker,
        scope: Scope,
        request: &Bytes,
        gateway: &mut Gateway,
        service: &mut Service,
    ) -> u64 {
        self.last_round += 1;
        let has_gap = scope == Scope::Delivery { has_gap: true };
        let mut round = Round {
            asker,
            answers: Vec::new(),
            cores: 1,
            nodes: Vec::new(),
            is_visit: Broadcast::is_visit(request),
        };
        if round.is_visit {
            self.shared_state.traffic().begin_visit();
        }
        let is_asked = |core: &CoreId| match scope {
            Scope::Client(_) => false,
            Scope::Node | Scope::Cluster => *core != self.core,
            _ => *core != self.core && self.shared_state.has_subscribers(*core),
        };
        for core in (0..self.cores).filter(is_asked) {
            let mail = BroadcastMail::Request {
                round: self.last_round,
                has_gap,
                request: request.clone(),
            };
            service.post(core, MeshMessage::Broadcast(mail));
            round.cores += 1;
        }
        if let Some(answer) = self.execute((self.core, self.last_round), has_gap, request, (gateway, service)) {
            round.cores -= 1;
            round.answers = answer;
        }
        self.rounds.insert(self.last_round, round);
        self.last_round
    }

    fn call_nodes(&mut self, context: &GroupContext, (number, scope): (u64, Scope), request: &[u8], now: Instant) {
        let (batch, has_gap) = match scope {
            Scope::Delivery { has_gap } => (number, has_gap),
            _ => (0, false),
        };
        let is_for_all_cores = matches!(scope, Scope::Cluster | Scope::Client(_));
        let mut payloads: [Option<Bytes>; 2] = Default::default();
        let view = context.views.get();
        for (&node, member) in view
            .members
            .iter()
            .filter(|(node, _)| **node != context.node && scope.includes(**node))
        {
            if !self.peers.is_alive(node) {
                self.behind
                    .extend((batch != 0 || matches!(scope, Scope::Client(_))).then_some(node));
                continue;
            }
            let envelope = Envelope {
                has_missed: batch != 0 && (self.behind.remove(&node) || has_gap),
                is_for_all_cores,
                is_farewell: false,
                run: self.run,
                batch,
            };
            let payload = payloads[usize::from(envelope.has_missed)].get_or_insert_with(|| envelope.wrap(request));
            let core = self.core % member.cores;
            let call = self.peers.call(
                PeerId { node, core },
                CONTROLLER,
                Kind::Broadcast.code(),
                payload.clone(),
                now + TIMEOUT,
            );
            let arrivals = Rc::clone(&self.arrivals);
            let ready = Rc::clone(&context.ready);
            context.shards.spawn(async move {
                let answer = Arrival::Answer(number, node, call.await.ok());
                arrivals.0.borrow_mut().push(answer);
                ready.wake();
            });
            if let Some(round) = self.rounds.get_mut(&number) {
                round.nodes.push(node);
            }
        }
    }

    fn serve(
        &mut self,
        (from, mut payload, answer): (PeerId, Bytes, Answer),
        gateway: &mut Gateway,
        service: &mut Service,
        now: Instant,
    ) {
        // Dropping the answer refuses the request.
        let Some(envelope @ Envelope { run, batch, .. }) = Envelope::take(&mut payload) else {
            return;
        };
        let farewell_cores = envelope.is_farewell.then(|| payload.try_get_u16_le().unwrap_or(1));
        if Broadcast::is_withdrawal(&payload) && self.silent_guests.contains(from.node) {
            return;
        }
        // The other cores do not see a guest restart, so its farewell would excuse its next process there.
        if let Some(cores) = farewell_cores.filter(|_| !is_guest(service, from.node)) {
            self.departures.add(from, cores, now);
            for other in (0..self.cores).filter(|other| *other != self.core) {
                let PeerId { node, core } = from;
                service.post(
                    other,
                    MeshMessage::Broadcast(BroadcastMail::Farewell { node, core, cores }),
                );
            }
        }
        if batch != 0 {
            self.silent_guests.note_messages(from.node);
            let last = self.batches.entry(from).or_insert((run, 0));
            if last.0 == run && last.1 >= batch {
                return;
            }
            *last = (run, batch);
        }
        let scope = if envelope.is_for_all_cores && !envelope.has_missed {
            Scope::Node
        } else {
            Scope::Delivery {
                has_gap: envelope.has_missed,
            }
        };
        let number = self.open(Asker::Peer(answer), scope, &payload, gateway, service);
        self.settle(number);
    }

    fn answered(&mut self, number: u64, node: u64, answer: Option<&[u8]>) {
        let Some(round) = self.rounds.get_mut(&number).filter(|round| round.nodes.contains(&node)) else {
            return;
        };
        round.nodes.retain(|other| *other != node);
        match (answer, &round.asker) {
            (Some(answer), _) => round.answers.extend_from_slice(answer),
            (None, Asker::Gateway { is_delivery: true, .. }) => _ = self.behind.insert(node),
            (None, _) => {}
        }
        self.settle(number);
    }

    /// Ends a round that has all its answers.
    fn settle(&mut self, number: u64) {
        let is_whole = |round: &Round| round.cores == 0 && round.nodes.is_empty();
        if self.rounds.get(&number).is_some_and(is_whole)
            && let Some(round) = self.rounds.remove(&number)
        {
            if round.is_visit {
                self.shared_state.traffic().end_visit();
            }
            match round.asker {
                Asker::Gateway { id, .. } => self.ended.push((id, round.answers)),
                Asker::Peer(answer) => answer.reply(round.answers.into()),
            }
        }
    }
}
