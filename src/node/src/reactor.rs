//! A core's loop. One wake-up is one *turn* ([`Core::turn`]), whose stages follow a write on its way:
//!
//! ```text
//! receive ─▶ step ─▶ execute ─▶ step ─▶ reply ─▶ journal ─▶ flush
//! ```
//!
//! Most wake-ups of a cache with one copy are for native requests that need nothing else. Such a *short turn* ([`Core::short_turn`]) visits
//! only the QUIC front end and the service, and goes on as a whole one if a request has left work for any other part.
//!
//! # Invariants
//! - A stage without work costs a few comparisons, and idle shards and connections cost nothing.
//! - Every stage is bounded. What it leaves over makes the next turn follow without a park.

mod budgets;
mod control;
mod evacuation;
mod peer_handler;
pub mod raise;
mod socket;
mod startup;
mod stop;
mod ticker;
mod yielding;

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use generation_commands::procedure::Runner;
use generation_proto::close_code;
use generation_quic::Event;

use self::budgets::BudgetDriver;
use self::control::Control;
use self::evacuation::Evacuation;
use self::socket::Socket;
pub use self::startup::StartError;
use generation_env::types::config::{CoreConfig, NodeLimits};
use generation_env::types::memory::Pool;
use generation_env::types::mesh::{Agreed, MeshMessage};
use generation_env::types::time::{NodeClock, Reading, Verdict, earlier};
use generation_env::{CoreId, Env};
use generation_peers::{Peers, Routed};
use generation_raft::runtime::{Tasks, spawn, within};
use generation_raft::shards::Shards;

use self::startup::{Groups, open_groups};
use self::stop::Stop;
use self::ticker::{Pace, Ticker};
use crate::frontend::bridge::Pipes;
use crate::frontend::quic::{self, Connections};
use crate::frontend::recovery::MoveRecovery;
use crate::frontend::redis::{RedisFrontend, RedisListener, SharedListener, draw_seed};
use crate::service::{Moment, Service};
use crate::shard::relocator::Relocator;

/// Messages taken from the mesh in one turn.
const MESSAGES_PER_TURN: usize = 256;

/// Replies that a watcher gets in one turn.
const NOTICES_PER_TURN: usize = 4;

/// Opens one core of a node, and recovers its shards from its disk. All cores of a node get the same `config`.
///
/// # Panics
/// When `config` has no shards or more than the protocol allows, or the node has more than 256 cores.
pub fn open(env: Env, config: CoreConfig, peers: Peers) -> LocalBoxFuture<'static, Result<Core, StartError>> {
    // A future is compiled by the crate that polls it, unless it is a trait object.
    Box::pin(recover(env, config, peers))
}

async fn recover(env: Env, config: CoreConfig, peers: Peers) -> Result<Core, StartError> {
    let tasks = Tasks::new(&env);
    let mut early = Vec::new();
    let mut may_lack_policy = false;
    let groups = match &config.replication {
        None => None,
        Some(replication) => {
            if replication.membership != generation_env::types::config::Membership::Fixed {
                may_lack_policy = startup::may_lack_policy(&env).await;
            }
            let opening = open_groups(&env, &config, replication, &peers, &tasks, &mut early);
            Some(tasks.drive(Box::pin(opening)).await?)
        }
    };
    let mut core = Core::new(env, &config, peers, tasks, groups);
    if let Some(control) = core.control.as_ref().filter(|_| may_lack_policy) {
        control.doubt_policy(&mut core.service);
    }
    core.messages = early;
    Ok(core)
}

/// Runs one core of a standalone node until it has been asked to stop and has stopped.
///
/// # Panics
/// As [`open`], or if `config` asks for replication and the disk cannot be used.
pub async fn run(env: Env, config: CoreConfig) {
    let peers = Peers::new(&env, &config);
    run_with_peers(env, config, peers).await;
}

/// As [`run`], with peers that the caller uses too.
///
/// # Panics
/// As [`run`].
pub async fn run_with_peers(env: Env, config: CoreConfig, peers: Peers) {
    let core = open(env, config, peers).await;
    core.expect("a core without replication reads nothing").run().await;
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
pub struct Core {
    env: Env,
    socket: Socket,
    peers: Peers,
    connections: Connections,
    pipes: Option<Pipes>,
    redis: Option<Box<RedisFrontend>>,
    recovery: MoveRecovery,
    listener: SharedListener,
    /// The front ends take turns to submit first, so that none starves another.
    first_frontend: u8,
    service: Service,
    budgets: BudgetDriver,
    /// `None` on a node without Raft groups.
    control: Option<Control>,
    /// With the caps of the parts that draw on it. `None` where the process is not measured.
    pool: Option<Box<(Pool, NodeLimits)>>,
    clock: NodeClock,
    ticker: Ticker,
    /// Until when turns may be short: no part but those that they visit has anything to do before then, unless input arrives for it.
    short_until: Option<Instant>,
    /// How long the turn before this one took.
    last_turn: Duration,
    messages: Vec<(CoreId, MeshMessage)>,
    stop: Stop,
    tasks: Tasks,
    is_cache: bool,
    /// The cluster was a cache with one copy at the last tick.
    has_one_copy: bool,
}

/// What the beginning of a turn has found.
#[derive(Clone, Copy)]
struct Input {
    moment: Moment,
    /// More waits than the turn has taken.
    has_more: bool,
    /// Nothing has arrived but datagrams of clients.
    is_of_clients: bool,
}

impl Core {
    /// What moves shards between this core and the others, if the node is replicated.
    pub fn relocator(&self) -> Option<&Rc<Relocator>> {
        Some(&self.control.as_ref()?.context().relocator)
    }

    /// The replicas of its shards, if the node is replicated.
    pub fn replicas(&self) -> Option<&Shards> {
        Some(&self.control.as_ref()?.context().shards)
    }

    /// The controller's replica, if this is core 0 of a node in a managed cluster.
    pub fn controller(&self) -> Option<&Shards> {
        Some(&self.control.as_ref()?.context().controller.as_ref()?.group.shards)
    }

    /// Has the core serve Redis clients too. `config` is the one that it was opened with.
    pub fn serve_redis(&mut self, listener: RedisListener, config: &CoreConfig) {
        let (_, arrivals) = self.listener.get_or_init(|| (listener.config.clone(), Rc::default()));
        if let Some(control) = self.control.as_ref().filter(|_| listener.config.has_listener()) {
            let arrivals = Rc::clone(arrivals);
            control
                .context()
                .leadership
                .notices()
                .listen(move |shard| arrivals.planned_move(shard));
        }
        let frontend = RedisFrontend::new(listener, &self.env, config, self.peers.clone(), Rc::clone(arrivals));
        frontend.share_arbiter(&self.service);
        self.redis = Some(Box::new(frontend));
    }

    /// Serves until the node has been asked to stop and has stopped: in-flight requests answered, connections closed.
    pub fn run(self) -> LocalBoxFuture<'static, ()> {
        // openraft finds the environment through the ambient.
        Box::pin(within(Rc::clone(self.tasks.ambient()), Box::new(self).turns()))
    }

    fn new(env: Env, config: &CoreConfig, peers: Peers, tasks: Tasks, groups: Option<Groups>) -> Self {
        let shared = groups
            .as_ref()
            .map(|groups| (Rc::clone(&groups.context), Rc::clone(&groups.mailbox)));
        let clock = env.clone();
        let runner = Runner::new(Rc::new(move || clock.now()), draw_seed(&env));
        let limits = &config.node_limits;
        let pool = limits.memory_probe.map(|probe| {
            let pool = Pool::new(
                probe,
                limits.memory_bound.clone(),
                limits.pool_signals.clone(),
                env.now(),
            );
            Box::new((pool, limits.clone()))
        });
        let mut core = Self {
            pool,
            listener: groups.as_ref().map_or_default(|groups| Rc::clone(&groups.listener)),
            socket: Socket::new(&env, config),
            connections: Connections::new(config),
            pipes: config.bridge.clone().map(|bridge| Pipes::new(env.core(), bridge)),
            redis: None,
            recovery: MoveRecovery::default(),
            first_frontend: 0,
            service: Service::new(config, (env.core(), env.cores()), &peers, shared, runner),
            budgets: startup::budget_driver(&env, config, &peers, groups.as_ref()),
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
            ticker: Ticker::new(config.node_limits.sweep_interval, env.now()),
            short_until: None,
            last_turn: Duration::ZERO,
            messages: Vec::new(),
            stop: Stop::new(config, env.cores()),
            tasks,
            is_cache: config.is_cache(),
            has_one_copy: false,
            env,
        };
        if let Some(control) = &core.control {
            // The reply of a follower or a disk takes longer than a sleep.
            core.env.forbid_spinning();
            control.show_view(&mut core.service);
            let agreed = control.context().agreement.get();
            core.set_agreed(Some(&agreed));
        }
        core.review_peers(core.env.now(), core.env.unix_ms());
        core
    }

    async fn turns(mut self: Box<Self>) {
        while !self.stop.is_done(&self.service, || self.env.now()) {
            if self.turn() || (self.stop.owes_farewell() && self.send_farewell()) {
                self.short_until = None;
                self.env.yield_now().await;
            } else {
                let deadline = self.next_deadline();
                let park = pin!(self.env.park(Some(deadline)));
                self.tasks.until_work(park).await;
            }
        }
        if let Some(control) = &self.control {
            self.tasks.drive(Box::pin(control.stop())).await;
        }
        self.close_at_once();
    }

    /// Tells the other nodes that this core has sent its last message, if it has. Returns whether it did.
    #[cold]
    fn send_farewell(&mut self) -> bool {
        let nobody = std::collections::BTreeSet::new();
        let Some(behind) = self
            .redis
            .as_deref()
            .map_or(Some(&nobody), RedisFrontend::after_last_message)
        else {
            return false;
        };
        let context = self.service.groups().map(Rc::as_ref);
        let cores = (self.env.core(), self.env.cores());
        self.stop
            .farewell
            .send((context, &self.peers), cores, behind, self.env.now());
        true
    }

    /// One turn. Returns whether there is more to do at once.
    fn turn(&mut self) -> bool {
        // Datagrams and messages of other cores. Peers' requests become tasks, and their replies wake the tasks that wait for them.
        let input = self.receive();
        if let Some(more) = self.short_turn(&input) {
            return more;
        }
        self.short_until = None;
        let mut moment = input.moment;
        if let Some(control) = &self.control {
            control.context().views.set_unix_ms(moment.clock.wall_ms);
        }
        let driver = &mut self.socket.driver;
        let has_input = self.peers.receive(moment.now, moment.clock.system_ms, driver) || input.has_more;
        // Frames that have become durable are acknowledged. Followers append, and leaders commit and apply.
        if self.tasks.has_writes() {
            self.tasks.write();
        }
        self.tasks.step();
        if self.tasks.has_writes()
            && let Some(control) = &self.control
        {
            control.context().beat.share_frame();
        }
        // Applied entries are answered. New requests are executed as one batch per shard, whose writes are proposed as one entry.
        let mut more = self.execute(&mut moment);
        // Leaders append those entries, and queue them for their followers.
        self.tasks.step();
        if self.is_cache {
            // A group of one that has no disk to wait for has applied them already.
            self.service.answer_applied(moment);
        }
        more |= self.reply(moment.now);
        if self.tasks.has_writes() {
            // The followers write while this core does.
            if self.peers.write_queued(moment.now, &mut self.socket.driver) {
                self.transmit(moment.now);
            }
            // One frame holds what all shards have appended. A file in memory has it at once.
            self.tasks.write();
            self.tasks.step();
        }
        more |= self.flush(moment);
        self.count_turn(moment.now);
        if self.ticker.next_round().is_some() {
            self.check_calm(moment.now);
        }
        if has_input || self.has_requests() {
            return true;
        }
        self.service.note_caught_up();
        more || self.tasks.has_work() || self.service.has_backlog() || self.budgets.has_backlog()
    }

    /// Serves the native clients, if nothing else is due. Returns whether there is more to do at once, or `None` if a whole turn must follow.
    #[inline]
    fn short_turn(&mut self, input: &Input) -> Option<bool> {
        let moment = input.moment;
        let now = input.moment.now;
        if self.short_until.is_none_or(|until| until <= now)
            || !input.is_of_clients
            || input.has_more
            || self.tasks.has_work()
            || self.clock.awaits_verdict()
        {
            return None;
        }
        self.service.begin(moment);
        self.connections.read(context!(self, now));
        self.service.turn(moment);
        if self.tasks.has_work() || self.service.has_work_beyond_quic() || self.budgets.is_due(&mut self.service, now) {
            return None;
        }
        self.enforce_limits(now);
        self.connections.write(context!(self, now));
        if self.service.has_notices() || self.service.has_announcements() {
            return None;
        }
        self.service.flush_mesh(&self.env);
        let more = self.transmit(now);
        self.count_turn(now);
        if self.connections.has_readable() {
            return Some(true);
        }
        self.service.note_caught_up();
        Some(more || self.service.has_backlog())
    }

    #[inline]
    fn count_turn(&self, began: Instant) {
        if let Some(control) = &self.control {
            control.context().beat.count_turn(began, || self.env.now());
        }
    }

    /// Takes in datagrams and other cores' messages, and reads the time of the turn.
    fn receive(&mut self) -> Input {
        let mut is_of_clients = self.env.woke_for_datagrams();
        let mut more = self.socket.fetch(&self.env, self.service.stats());
        more |= self.env.mesh_receive(MESSAGES_PER_TURN, &mut self.messages) == MESSAGES_PER_TURN;
        // No message of this turn was sent after this reading, on which the followers' leases rely.
        let now = self.env.now();
        let now_ms = self.env.unix_ms();
        let clock = self.clock.read(now_ms, self.env.since_boot().as_millis() as u64);
        self.tasks.begin(now);
        self.last_turn = self.env.begin_turn(now);
        self.service.count_turn(self.last_turn);

        self.socket.driver.set_unix_ms(now_ms);
        self.socket.receive(&self.env, now, self.service.stats());
        if !self.messages.is_empty() {
            is_of_clients = false;
            self.receive_mesh(now);
        }
        if self.socket.driver.next_timeout().is_some_and(|at| at <= now) {
            self.socket.driver.handle_timeout(now);
        }
        while let Some((key, event)) = self.socket.driver.poll_event() {
            let routed = self.peers.event(now, &mut self.socket.driver, key, &event);
            // The counters follow a new or closed connection in a whole turn.
            is_of_clients &= matches!((&routed, &event), (Routed::Other, Event::Readable(_)));
            match routed {
                Routed::Peer => {}
                Routed::Early => self.service.stats().connections_unauthorized += 1,
                Routed::Refused(remote, reason) => self.service.refused_peer(remote, &reason),
                Routed::Other => self.connections.event(context!(self, now), key, &event),
            }
        }
        let stopping = self.stop.refuses();
        Input {
            moment: Moment { now, clock, stopping },
            has_more: more,
            is_of_clients: is_of_clients && !self.socket.driver.has_datagrams(),
        }
    }

    fn receive_mesh(&mut self, now: Instant) {
        let mut agreed = None;
        for (core, message) in self.messages.drain(..) {
            match self.service.receive(core, message, now) {
                None => {}
                Some(MeshMessage::Datagram(datagram)) => {
                    self.socket.receive_from_core(now, datagram, self.service.stats());
                }
                Some(MeshMessage::Peer(liveness)) => self.peers.liveness(now, &mut self.socket.driver, liveness),
                Some(MeshMessage::Budget(mail)) => self.budgets.receive(&mut self.service, mail),
                Some(MeshMessage::Drained) => self.stop.core_drained(),
                Some(MeshMessage::Evacuated) => self.stop.evacuation.iter_mut().for_each(Evacuation::core_done),
                Some(MeshMessage::Broadcast(mail)) => {
                    if let Some(redis) = &mut self.redis {
                        redis.receive(&mut self.service, core, mail);
                    }
                }
                Some(MeshMessage::Connection(mail)) => {
                    if let Some(redis) = &mut self.redis {
                        redis.receive_connection(mail);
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
    }

    /// Follows the control plane, serves requests, and does the periodic work that is due. Returns whether there is more.
    fn execute(&mut self, moment: &mut Moment) -> bool {
        let now = moment.now;
        self.tasks.serve();
        if let Some(control) = &mut self.control {
            control.poll_controller(&mut self.service);
            control.poll_fitness(&mut self.service, now);
            if self.clock.awaits_verdict() {
                // Requests are refused meanwhile, so this does not wait for a tick.
                self.judge_clock(now, &moment.clock);
            }
        }
        if self.env.stopping() {
            let control = self.control.as_ref();
            let driver = &mut self.socket.driver;
            self.stop.advance(now, &mut self.service, control, driver);
            moment.stopping = self.stop.refuses();
        }
        self.serve(*moment);
        self.enforce_limits(now);
        if self.ticker.next_tick() <= now {
            self.note_wait(now);
            self.tick(*moment);
        }
        self.service.sweep(now, &moment.clock)
    }

    /// Keeps memory and the clients' connections within their limits.
    #[inline]
    fn enforce_limits(&mut self, now: Instant) {
        if self.pool.as_ref().is_some_and(|pool| pool.0.is_due(now)) {
            self.read_pool(now);
        }
        self.connections.tick(context!(self, now));
    }

    /// Has the front ends submit their requests, and executes them.
    fn serve(&mut self, moment: Moment) {
        self.service.begin(moment);
        let first = self.first_frontend;
        self.first_frontend = if first == 2 { 0 } else { first + 1 };
        // In the order native, pipes, Redis, beginning with `first`.
        if first == 1 {
            self.read_pipes(moment);
        }
        if first > 0 {
            self.read_redis(moment);
        }
        self.connections.read(context!(self, moment.now));
        if first != 1 {
            self.read_pipes(moment);
        }
        if first == 0 || self.service.has_commands() {
            self.read_redis(moment);
        }
        let driver = &self.socket.driver;
        self.service.stats().add_driver(&driver.stats(), driver.connections());
        self.service.stats().allocations = self.env.allocations();
        self.service.turn(moment);
        self.budgets.turn(&mut self.service, moment);
        let control = self.control.as_ref();
        if control.is_some_and(|control| control.context().ready.take_leader_change()) {
            self.service.publish_shards();
        }
    }

    fn read_pipes(&mut self, moment: Moment) {
        if let Some(pipes) = &mut self.pipes {
            pipes.read(&mut self.service, moment.now, moment.stopping);
        }
    }

    fn read_redis(&mut self, moment: Moment) {
        if let Some(redis) = &mut self.redis {
            redis.read(&mut self.service, moment);
        } else if self.service.has_commands() {
            self.service.pass_commands();
        }
    }

    /// Sends the clients their replies, and then their notices. Returns whether there are more notices to send at once.
    fn reply(&mut self, now: Instant) -> bool {
        self.write(now);
        // Only a channel without waiting output is notified.
        for _ in 0..NOTICES_PER_TURN {
            if !self.service.has_notices() {
                break;
            }
            if self.service.notify_watchers(now) {
                self.write(now);
            }
        }
        if self.service.announce_leaders() {
            self.write(now);
        }
        self.service.has_notices()
    }

    /// Has the front ends take their output.
    fn write(&mut self, now: Instant) {
        let early = self.redis.as_mut().filter(|redis| redis.has_exchanges());
        let is_written = early.map(|redis| redis.write(&mut self.service)).is_some();
        self.connections.write(context!(self, now));
        if let Some(pipes) = &mut self.pipes {
            pipes.write(&mut self.service);
        }
        if let Some(redis) = self.redis.as_mut().filter(|_| !is_written) {
            redis.write(&mut self.service);
        }
    }

    /// Sends everything that is queued for other cores and nodes, and for clients over QUIC. Returns whether there is more.
    fn flush(&mut self, Moment { now, clock, .. }: Moment) -> bool {
        let more = self
            .peers
            .flush(now, clock.system_ms, &mut self.socket.driver, |liveness| {
                self.service.broadcast(|| MeshMessage::Peer(liveness));
                if let Some(control) = &mut self.control {
                    control.note_liveness(liveness);
                }
            });
        while let Some((node, addr)) = self.peers.next_probe() {
            let env = self.env.clone();
            let peers = self.peers.clone();
            let wake = self.tasks.turn_waker();
            spawn(self.tasks.ambient(), async move {
                if env.is_port_closed(addr).await {
                    peers.port_closed(node);
                    wake();
                }
            });
        }
        self.service.flush_mesh(&self.env);
        self.transmit(now) || more
    }

    /// Returns whether there is more to send at once.
    fn transmit(&mut self, now: Instant) -> bool {
        self.socket.transmit(&self.env, &self.peers, now, self.service.stats())
    }

    /// Whether a front end has more than this turn took.
    fn has_requests(&mut self) -> bool {
        self.connections.has_readable()
            || self.pipes.as_ref().is_some_and(Pipes::has_readable)
            || self.redis.as_deref_mut().is_some_and(RedisFrontend::has_work)
    }

    /// Measures the free memory, and sets the limits of all that draws on it.
    #[cold]
    fn read_pool(&mut self, now: Instant) {
        let Some((pool, caps)) = self.pool.as_deref_mut() else {
            return;
        };
        let held = self.connections.buffered_bytes() + self.redis.as_deref().map_or(0, RedisFrontend::buffered_bytes);
        let held = held + self.pipes.as_ref().map_or(0, Pipes::buffered_bytes);
        // The kernel's buffers drain like the front ends' own. One core counts them for the node.
        let probe = caps.memory_probe.filter(|_| self.env.core() == 0);
        let held = held + probe.map_or(0, |probe| (probe.socket_bytes)() as usize);
        let room = self.service.read_pool(pool, caps, held, now);
        self.connections.follow_pool(context!(self, now), &room, caps);
        if let Some(redis) = &mut self.redis {
            redis.follow_pool(&room, pool);
        }
        if let Some(pipes) = &mut self.pipes {
            pipes.follow_pool(&room, pool);
        }
    }

    /// The periodic work.
    #[cold]
    fn tick(&mut self, Moment { now, clock, stopping }: Moment) {
        let tick = self.ticker.begin(now);
        let control = self.control.as_mut();
        let agreed = control.and_then(|control| control.tick_agreement(&mut self.service, now, tick));
        self.set_agreed(agreed.as_ref());
        self.service.tick(now, &clock, &self.env);
        self.review_peers(now, clock.system_ms);
        self.judge_clock(now, &clock);
        if let Some(control) = &mut self.control {
            control.tick(&mut self.service, now, stopping);
        }
        self.service.set_clock_step(self.clock.held_ms());
        self.service.tick_watches(now);
        self.recovery.tick(&mut self.service, now, stopping);
        if let Some(redis) = &mut self.redis {
            redis.tick(&mut self.service, now);
        }
        self.schedule_tick(now, clock.system_ms);
    }

    fn schedule_tick(&mut self, now: Instant, unix_ms: u64) {
        let control = self.control.as_ref();
        self.has_one_copy = self.is_cache && control.is_some_and(Control::has_one_copy);
        let pace = if !self.has_one_copy || !control.is_some_and(Control::is_calm) {
            Pace::Usual
        } else if self.service.needs_ticks()
            || self.redis.as_deref().is_some_and(RedisFrontend::needs_ticks)
            || self.pipes.as_ref().is_some_and(Pipes::needs_ticks)
        {
            Pace::Calm
        } else {
            Pace::Resting
        };
        // Once a tick has shared a wake-up with the pings, all do.
        let pings = self.peers.next_pings(self.ticker.interval());
        self.ticker.schedule(pace, unix_ms, pings);
        self.peers.rest_until(self.ticker.next_round());
        if let Some(control) = control {
            control.set_period(self.ticker.interval().max(self.ticker.next_tick() - now));
        }
    }

    /// Returns a calm core to its usual pace if something has happened.
    fn check_calm(&mut self, now: Instant) {
        if self.peers.is_alert() || self.control.as_ref().is_some_and(Control::is_disturbed) {
            self.ticker.disturb(now);
            self.peers.rest_until(None);
        }
    }

    /// Measures for how long a tick that is due has waited for a processor, and not for this core's own work.
    #[cold]
    fn note_wait(&mut self, now: Instant) {
        if let Some(control) = &mut self.control {
            let wait = now.saturating_duration_since(self.ticker.next_tick() + self.last_turn);
            control.note_wait(&mut self.service, now, wait);
        }
    }

    /// Has the core's time follow the comparison of the nodes' clocks, from the next turn on.
    #[cold]
    fn judge_clock(&mut self, now: Instant, reading: &Reading) {
        let verdict = match &self.control {
            Some(control) => control.clock_verdict(&mut self.service, now, reading),
            // A standalone node is its own majority.
            None => Verdict::Agreed(reading.base_of(0)),
        };
        self.clock.judge(verdict, reading);
    }

    fn review_peers(&mut self, now: Instant, now_ms: u64) {
        self.peers
            .review(now, now_ms, &mut self.socket.driver, self.service.policy());
    }

    fn set_agreed(&mut self, agreed: Option<&Agreed>) {
        if let Some(agreed) = agreed {
            self.peers.set_format(agreed.format);
        }
        if let Some(max_value_len) = agreed.and_then(|agreed| self.service.set_agreed(agreed)) {
            self.connections.allow_values(max_value_len);
        }
    }

    /// When the next turn is due. It also decides whether the turns until then may be short.
    fn next_deadline(&mut self) -> Instant {
        let others = self.short_until.unwrap_or_else(|| {
            let others = self.deadline_of_whole_turn();
            // The reply to a Redis client's request could come of a native one.
            let may_be_short = self.has_one_copy
                && !self.redis.as_deref().is_some_and(RedisFrontend::has_calls)
                && !self.env.stopping();
            self.short_until = may_be_short.then_some(others);
            others
        });
        let of_clients = earlier(self.connections.next_deadline(), self.service.next_deadline());
        earlier(of_clients, self.socket.driver.next_timeout()).map_or(others, |deadline| deadline.min(others))
    }

    /// The first deadline of the parts that a short turn does not visit.
    fn deadline_of_whole_turn(&self) -> Instant {
        let mut next = self.ticker.next_tick();
        let mut note = |deadline: Option<Instant>| {
            if let Some(deadline) = deadline.filter(|deadline| *deadline < next) {
                next = deadline;
            }
        };
        note(self.tasks.next_deadline());
        note(self.peers.next_deadline());
        note(self.redis.as_deref().and_then(RedisFrontend::next_deadline));
        note(self.control.as_ref().and_then(Control::next_deadline));
        note(self.stop.next_deadline());
        next
    }

    /// Closes what is left, and sends the closing packets.
    fn close_at_once(&mut self) {
        let now = self.env.now();
        self.service.close_all(close_code::SHUTTING_DOWN, stop::REASON);
        self.connections.close_at_once(context!(self, now));
        if let Some(pipes) = &mut self.pipes {
            pipes.write(&mut self.service);
        }
        self.peers.shut_down(now, &mut self.socket.driver);
        self.transmit(now);
    }
}
