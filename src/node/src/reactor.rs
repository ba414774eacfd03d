//! A core's loop. Each *turn* receives what has arrived, executes its requests as one batch per shard, writes the replies, and flushes every
//! connection once.

mod control;
mod peer_handler;
mod socket;
mod startup;
mod yielding;

use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_engine::format;
use generation_engine::mutants::{Mutant, active};
use generation_proto::close_code;

use generation_redis::job::Runner;

use self::control::Control;
use self::socket::Socket;
pub use self::startup::StartError;
use self::startup::{Groups, open_groups};
use crate::env::rooted::Rooted;
use crate::env::{CoreId, Env};
use crate::frontend::bridge::Pipes;
use crate::frontend::quic::{self, Connections};
use crate::frontend::redis::{RedisFrontend, RedisListener, SharedListener, draw_seed};
use crate::peers::{Peers, Routed};
use crate::raft::runtime::{Ambient, ambient, within};
use crate::raft::shards::Shards;
use crate::raft::transport::PeerTransport;
use crate::service::{Moment, Service};
use crate::shard::relocator::Relocator;
use crate::types::config::{CoreConfig, NodeLimits};
use crate::types::mesh::{Agreed, MeshMessage};
use crate::types::time::{NodeClock, Verdict};

/// Rounds that the replicas' tasks get before each turn: an entry passes through several of them.
const ROUNDS_PER_TURN: usize = 4;

/// Messages taken from the mesh in one turn.
const MESSAGES_PER_TURN: usize = 256;

/// Replies that a watcher gets in one turn.
const NOTICES_PER_TURN: usize = 4;

/// Consecutive turns, and their total time, after which the core's other tasks run. A replica that is silent for too long loses its
/// leadership.
const TURNS_PER_YIELD: u32 = 16;
const TIME_PER_YIELD: Duration = Duration::from_millis(10);

/// How often the hand-overs before a stop are advanced.
const HAND_OVER_STEP: Duration = Duration::from_millis(5);

/// For how long a node still serves after its hand-overs, so that requests on their way to it are redirected and not cut off.
const HAND_OVER_LINGER: Duration = Duration::from_millis(20);

const STOPPING: &str = "the node is stopping";

/// Opens one core of a node, and recovers its shards from its disk. All cores of a node get the same `config`.
///
/// # Panics
/// When `config` has no shards or more than the protocol allows, or the node has more than 256 cores.
pub async fn open<E: Env>(env: E, config: CoreConfig, peers: Peers) -> Result<Core<E>, StartError> {
    let ambient = ambient(env.clone());
    let mut early = Vec::new();
    let groups = match &config.replication {
        None => None,
        Some(replication) => {
            let opening = open_groups(&env, &config, replication, &peers, &ambient, &mut early);
            Some(within(Rc::clone(&ambient), opening).await?)
        }
    };
    let mut core = Core::new(env, &config, peers, ambient, groups);
    core.messages = early;
    Ok(core)
}

/// Runs one core of a standalone node until it has been asked to stop and has stopped.
///
/// # Panics
/// As [`open`], or if `config` asks for replication and the disk cannot be used.
pub async fn run<E: Env>(env: E, config: CoreConfig) {
    let peers = Peers::new(&env, &config);
    run_with_peers(env, config, peers).await;
}

/// As [`run`], with peers that the caller uses too.
///
/// # Panics
/// As [`run`].
pub async fn run_with_peers<E: Env>(env: E, config: CoreConfig, peers: Peers) {
    let core = open(env, config, peers).await;
    core.expect("a core without replication reads nothing").run().await;
}

/// The first part of a stop, in which the core serves as usual while its leaderships move.
#[derive(Debug)]
struct HandingOver {
    next_step: Instant,
    /// When it ends unless a leadership is still waited for, and when it ends in any case.
    until: Instant,
    deadline: Instant,
}

/// The rest of a stop.
#[derive(Debug)]
struct Stopping {
    /// When it ends, whatever is in flight.
    deadline: Instant,
    /// The other cores were notified that this one sends them no more requests.
    is_drained: bool,
    /// Clients are being closed.
    is_closing: bool,
}

/// Borrows the QUIC front end's context, and leaves its connections free.
macro_rules! context {
    ($core:ident, $now:expr) => {
        &mut quic::Context {
            now: $now,
            driver: &mut $core.socket.driver,
            service: &mut $core.service,
        }
    };
}

/// One core of a node.
pub struct Core<E: Env> {
    env: E,
    ambient: Rc<dyn Ambient>,
    limits: NodeLimits,
    socket: Socket,
    peers: Peers,
    connections: Connections,
    pipes: Option<Pipes>,
    redis: Option<Box<RedisFrontend>>,
    listener: SharedListener,
    /// The front ends take turns to submit first, so that none starves another.
    first_frontend: u8,
    service: Service<E::Disk>,
    /// `None` on a node without Raft groups.
    control: Option<Control<E>>,
    clock: NodeClock,
    next_tick: Instant,
    messages: Vec<(CoreId, MeshMessage)>,
    handing_over: Option<HandingOver>,
    stopping: Option<Stopping>,
    /// Other cores that send this one no more requests.
    drained_cores: CoreId,
}

impl<E: Env> Core<E> {
    /// What moves shards between this core and the others, if the node is replicated.
    pub fn relocator(&self) -> Option<&Rc<Relocator<E::Disk>>> {
        Some(&self.control.as_ref()?.context().relocator)
    }

    /// The replicas of its shards, if the node is replicated.
    pub fn replicas(&self) -> Option<&Shards<E::Disk, PeerTransport>> {
        Some(&self.control.as_ref()?.context().shards)
    }

    /// The controller's replica, if this is core 0 of a node in a managed cluster.
    pub fn controller(&self) -> Option<&Shards<Rooted<E::Disk>, PeerTransport>> {
        Some(&self.control.as_ref()?.context().controller.as_ref()?.shards)
    }

    /// Has the core serve Redis clients too. `config` is the one that it was opened with.
    pub fn serve_redis(&mut self, listener: RedisListener, config: &CoreConfig) {
        let (_, arrivals) = self.listener.get_or_init(|| (listener.config.clone(), Rc::default()));
        let frontend = RedisFrontend::new(listener, &self.env, config, self.peers.clone(), Rc::clone(arrivals));
        self.redis = Some(Box::new(frontend));
    }

    /// Serves until the node has been asked to stop and has stopped: in-flight requests answered, connections closed.
    pub fn run(self) -> impl Future<Output = ()> {
        // openraft finds the environment through the ambient.
        within(Rc::clone(&self.ambient), Box::new(self).turns())
    }

    fn new(
        env: E,
        config: &CoreConfig,
        peers: Peers,
        ambient: Rc<dyn Ambient>,
        groups: Option<Groups<E::Disk>>,
    ) -> Self {
        let shared = groups
            .as_ref()
            .map(|groups| (Rc::clone(&groups.context), Rc::clone(&groups.mailbox)));
        let clock = env.clone();
        let runner = Runner::new(Rc::new(move || clock.now()), draw_seed(&env));
        let mut core = Self {
            listener: groups
                .as_ref()
                .map(|groups| Rc::clone(&groups.listener))
                .unwrap_or_default(),
            ambient,
            limits: config.node_limits.clone(),
            socket: Socket::new(&env, config),
            connections: Connections::new(config),
            pipes: config.bridge.clone().map(|bridge| Pipes::new(env.core(), bridge)),
            redis: None,
            first_frontend: 0,
            service: Service::new(config, (env.core(), env.cores()), &peers, shared, runner),
            control: groups.map(|groups| {
                Control::new(
                    env.clone(),
                    config.clone(),
                    peers.clone(),
                    groups.context,
                    groups.upkeep,
                    groups.assessor,
                )
            }),
            peers,
            clock: NodeClock::new(env.core() == 0),
            next_tick: env.now() + config.node_limits.sweep_interval,
            messages: Vec::new(),
            handing_over: None,
            stopping: None,
            drained_cores: 0,
            env,
        };
        if let Some(control) = &core.control {
            control.show_view(&mut core.service);
            let agreed = control.context().agreement.get();
            core.set_agreed(Some(&agreed));
        }
        core.review_peers(core.env.now(), core.env.unix_ms());
        core
    }

    async fn turns(mut self: Box<Self>) {
        let (mut turns, mut yielded) = (0, self.env.now());
        while !self.is_done() {
            let more = self.turn();
            turns += 1;
            // A turn with a slice of a script is long, so other tasks run after each.
            if !more || (self.service.runs_jobs() && self.control.is_some()) {
                if !more {
                    self.env.park(Some(self.next_deadline())).await;
                }
                if self.control.is_some() {
                    // The replicas finish their work first, so that all their messages leave in one turn.
                    for _ in 0..ROUNDS_PER_TURN {
                        self.env.yield_now().await;
                    }
                }
            } else if turns >= TURNS_PER_YIELD || self.env.now().saturating_duration_since(yielded) >= TIME_PER_YIELD {
                self.env.yield_now().await;
            } else {
                continue;
            }
            (turns, yielded) = (0, self.env.now());
        }
        if let Some(control) = &self.control {
            control.stop().await;
        }
        self.close_at_once();
    }

    /// One turn. Returns whether there is more to do at once.
    fn turn(&mut self) -> bool {
        let (now, now_ms) = (self.env.now(), self.env.unix_ms());
        let clock = self.clock.read(now_ms, self.env.since_boot().as_millis() as u64);
        let mut more = self.receive(now, now_ms);
        self.stop_if_asked(now);
        let stopping = self.stopping.is_some();
        let moment = Moment { now, clock, stopping };
        self.execute(moment);
        self.write(now);
        more |= self.notify_watchers(now);
        more |= self.flush_peers(now, now_ms);
        self.service.flush_mesh(&self.env);
        self.connections.tick(context!(self, now));
        if self.next_tick <= now {
            self.tick(moment);
            more |= self.service.has_notices();
        }
        if let Some(control) = &self.control {
            control.context().views.set_unix_ms(clock.wall_ms);
        }
        more |= self.service.sweep(now, &clock);
        // After this turn's replies, because only a channel without waiting output is notified.
        self.service.announce_leaders();
        self.write(now);
        more |= self.socket.transmit(&self.env, &self.peers, now, self.service.stats());
        more || self.service.has_backlog()
            || self.connections.has_readable()
            || self.pipes.as_ref().is_some_and(Pipes::has_readable)
            || self.redis.as_deref_mut().is_some_and(RedisFrontend::has_work)
    }

    /// Takes in datagrams, other cores' messages and other nodes'. Returns whether there is more.
    fn receive(&mut self, now: Instant, now_ms: u64) -> bool {
        self.socket.driver.set_unix_ms(now_ms);
        let mut more = self.socket.receive(&self.env, now, self.service.stats());
        more |= self.receive_mesh(now);
        if self.socket.driver.next_timeout().is_some_and(|at| at <= now) {
            self.socket.driver.handle_timeout(now);
        }
        while let Some((key, event)) = self.socket.driver.poll_event() {
            match self.peers.event(now, &mut self.socket.driver, key, &event) {
                Routed::Peer => {}
                Routed::Early => self.service.stats().connections_unauthorized += 1,
                Routed::Refused(remote, reason) => self.service.refused_peer(remote, &reason),
                Routed::Other => self.connections.event(context!(self, now), key, &event),
            }
        }
        more |= self.peers.receive(now, now_ms, &mut self.socket.driver);
        if let Some(control) = &mut self.control {
            control.poll_controller(&mut self.service);
            control.poll_fitness(&mut self.service, now);
        }
        more
    }

    fn receive_mesh(&mut self, now: Instant) -> bool {
        let count = self.env.mesh_receive(MESSAGES_PER_TURN, &mut self.messages);
        let mut agreed = None;
        for (core, message) in self.messages.drain(..) {
            match self.service.receive(core, message, now) {
                None => {}
                Some(MeshMessage::Datagram(datagram)) => {
                    self.socket.receive_from_core(now, datagram, self.service.stats());
                }
                Some(MeshMessage::Peer(liveness)) => self.peers.liveness(now, &mut self.socket.driver, liveness),
                Some(MeshMessage::Drained) => self.drained_cores += 1,
                Some(MeshMessage::Broadcast(mail)) => {
                    if let Some(redis) = &mut self.redis {
                        redis.receive(&mut self.service, core, mail);
                    }
                }
                Some(message) => {
                    if let Some(control) = &self.control {
                        agreed = control.receive(&mut self.service, core, message).or(agreed);
                    }
                }
            }
        }
        self.set_agreed(agreed.as_ref());
        count == MESSAGES_PER_TURN
    }

    /// Has the front ends submit their requests, and executes them.
    fn execute(&mut self, moment: Moment) {
        self.service.begin(moment);
        self.first_frontend = (self.first_frontend + 1) % 3;
        for frontend in self.first_frontend..self.first_frontend + 3 {
            match (frontend % 3, &mut self.pipes, &mut self.redis) {
                (0, ..) => self.connections.read(context!(self, moment.now)),
                (1, Some(pipes), _) => pipes.read(&mut self.service, moment.now, moment.stopping),
                (2, _, Some(redis)) => redis.read(&mut self.service, moment),
                _ => {}
            }
        }
        let driver = &self.socket.driver;
        self.service.stats().add_driver(&driver.stats(), driver.connections());
        self.service.stats().allocations = self.env.allocations();
        self.service.turn(moment);
        self.service.balance(moment);
        let control = self.control.as_ref();
        if control.is_some_and(|control| control.context().ready.take_leader_change()) {
            self.service.publish_shards();
        }
    }

    /// Has the front ends take their output.
    fn write(&mut self, now: Instant) {
        self.connections.write(context!(self, now));
        if let Some(pipes) = &mut self.pipes {
            pipes.write(&mut self.service);
        }
        if let Some(redis) = &mut self.redis {
            redis.write(&mut self.service);
        }
    }

    /// Returns whether there are more notices to send at once.
    fn notify_watchers(&mut self, now: Instant) -> bool {
        for _ in 0..NOTICES_PER_TURN {
            if !self.service.has_notices() {
                return false;
            }
            if self.service.notify_watchers(now) {
                self.write(now);
            }
        }
        self.service.has_notices()
    }

    /// Hands the messages for other nodes to the transport. Returns whether there is more to do at once.
    fn flush_peers(&mut self, now: Instant, now_ms: u64) -> bool {
        let more = self.peers.flush(now, now_ms, &mut self.socket.driver, |liveness| {
            self.service.broadcast(|| MeshMessage::Peer(liveness));
        });
        while let Some((node, addr)) = self.peers.next_probe() {
            let (env, peers) = (self.env.clone(), self.peers.clone());
            self.env.spawn(async move {
                if env.is_port_closed(addr).await {
                    peers.port_closed(node);
                    env.wake();
                }
            });
        }
        more
    }

    /// The periodic work.
    fn tick(&mut self, Moment { now, clock, stopping }: Moment) {
        self.next_tick = now + self.limits.sweep_interval;
        let control = self.control.as_mut();
        let agreed = control.and_then(|control| control.tick_agreement(&mut self.service, now));
        self.set_agreed(agreed.as_ref());
        self.service.tick(now, &clock);
        self.review_peers(now, clock.wall_ms);
        if let Some(control) = &mut self.control {
            control.tick(&mut self.service, now, stopping);
        }
        // A standalone node is its own majority.
        let verdict = self.control.as_ref().map_or(Verdict::Agreed, Control::clock_verdict);
        self.clock.judge(verdict, &clock);
        self.service.set_clock_step(self.clock.held_ms());
        self.service.tick_watches(now);
        if let Some(redis) = &mut self.redis {
            redis.tick(&mut self.service, now);
        }
    }

    fn review_peers(&mut self, now: Instant, now_ms: u64) {
        self.peers
            .review(now, now_ms, &mut self.socket.driver, self.service.policy());
    }

    fn set_agreed(&mut self, agreed: Option<&Agreed>) {
        if let Some(agreed) = agreed {
            self.peers.set_relaying(agreed.format >= format::JOBS);
        }
        if let Some(max_value_len) = agreed.and_then(|agreed| self.service.set_agreed(agreed)) {
            self.connections.allow_values(max_value_len);
        }
    }

    fn next_deadline(&self) -> Instant {
        let deadlines = [
            self.socket.driver.next_timeout(),
            self.connections.next_deadline(),
            self.peers.next_deadline(),
            self.redis.as_deref().and_then(RedisFrontend::next_deadline),
            self.service.next_deadline(),
            self.control.as_ref().and_then(Control::next_deadline),
            self.handing_over.as_ref().map(|phase| phase.next_step),
            self.stopping.as_ref().map(|stopping| stopping.deadline),
        ];
        deadlines.into_iter().flatten().fold(self.next_tick, Instant::min)
    }

    /// Advances the hand-overs before a stop. Returns whether they are over.
    fn hand_over(&mut self, now: Instant) -> bool {
        let Some(control) = &self.control else { return true };
        let phase = self.handing_over.get_or_insert(HandingOver {
            next_step: now,
            until: now + HAND_OVER_LINGER,
            deadline: now + self.limits.drain,
        });
        if now < phase.next_step {
            return false;
        }
        phase.next_step = now + HAND_OVER_STEP;
        if !control.hand_over(&mut self.service, now) {
            phase.until = now + HAND_OVER_LINGER;
        }
        let is_over =
            |phase: &mut HandingOver| now >= phase.until.min(phase.deadline) || active(Mutant::HandOverUnawaited);
        self.handing_over.take_if(is_over).is_some()
    }

    /// Advances a stop: hand leaderships over, refuse new requests, wait for those in flight, close.
    fn stop_if_asked(&mut self, now: Instant) {
        if !self.env.stopping() || (self.stopping.is_none() && !self.hand_over(now)) {
            return;
        }
        let deadline = now + self.limits.drain;
        let stopping = self.stopping.get_or_insert_with(|| {
            self.socket.driver.refuse_new();
            Stopping {
                deadline,
                is_drained: false,
                is_closing: false,
            }
        });
        if !stopping.is_drained && self.service.is_mesh_idle() {
            stopping.is_drained = true;
            self.service.broadcast(|| MeshMessage::Drained);
        }
        if !stopping.is_closing && (stopping.deadline <= now || (stopping.is_drained && self.service.is_settled())) {
            stopping.is_closing = true;
            // The acknowledgements of the last replies get as long again.
            stopping.deadline = deadline;
            self.service.close_all(close_code::SHUTTING_DOWN, STOPPING);
        }
    }

    fn is_done(&self) -> bool {
        let Some(stopping) = &self.stopping else { return false };
        let is_idle = || self.drained_cores + 1 >= self.env.cores() && self.service.is_empty();
        stopping.is_closing && (stopping.deadline <= self.env.now() || is_idle())
    }

    /// Closes what is left, and sends the closing packets.
    fn close_at_once(&mut self) {
        let now = self.env.now();
        self.service.close_all(close_code::SHUTTING_DOWN, STOPPING);
        self.connections.close_at_once(context!(self, now));
        if let Some(pipes) = &mut self.pipes {
            pipes.write(&mut self.service);
        }
        self.peers.shut_down(now, &mut self.socket.driver);
        self.socket.transmit(&self.env, &self.peers, now, self.service.stats());
    }
}
