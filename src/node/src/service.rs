//! The request service of one core, which executes the requests of all protocols.
//!
//! Clients reach a node over QUIC, the Redis protocol or HTTP. All of them need the same authorization, routing, batching and limits, so
//! those are implemented once, here, without any knowledge of a transport. The service knows only *clients*, which have an identity, and
//! their *channels*, each of which carries requests in and replies out, as a QUIC stream does.
//!
//! A front end [connects](Service::connect) a client and [opens](Service::open) channels for it. It submits requests through a channel's
//! [intake](Service::intake), and they collect in the inbox. Once per wake-up of the core, a [turn](Service::turn) processes the inbox. The
//! front end then takes the [output](Service::channels), carries out the service's [orders to close](Service::take_closing) connections,
//! and [closes](Service::close) the channels that have ended.
//!
//! A request passes through these modules:
//!
//! ```text
//! inbox ─▶ dispatch ─▶ admission ─▶ router ─┬─▶ batcher ─▶ execute ─▶ shard ─┬─▶ replies ─▶ channels
//!                                           ├─▶ procedures ─▶ shard ─────────┤
//!                                           ├─▶ mesh, to another core ───────┤
//!                                           └─▶ forward, to another node ────┘
//! ```
//!
//! # Invariants
//! - Every submitted request is answered exactly once, unless its channel closes first.
//! - Every queue is bounded. A request that does not fit is answered `Busy`, with a delay after which to retry.
//! - No identity can take all of a resource. Its [account](accounts) limits it to a share, and the [throttle] enforces its roles' rate
//!   limits.
//! - Only this layer translates between the protocol and the engine.

mod access;
mod accounts;
mod admin;
mod admission;
mod allowance;
mod announcer;
mod atomic;
mod batcher;
mod blocking;
mod budgets;
mod channels;
mod clients;
mod commands;
mod counters;
mod delivery;
mod dispatch;
mod execute;
mod expiry;
mod forward;
mod inbox;
mod keyspace;
mod lengths;
mod listener;
mod map;
mod memory;
mod messages;
mod move_holds;
mod observe;
mod openings;
mod outcome;
mod overload;
mod packing;
mod parts;
mod principal;
mod procedures;
mod refusals;
mod replies;
mod retained;
mod router;
mod splits;
mod sticky;
mod tally;
mod throttle;
mod waiting;
mod watches;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use generation_access::{Permission, Policy};
use generation_commands::procedure::Runner;
use generation_engine::databases::{KeyRole, Retention};
use generation_engine::settings::Key;
use generation_env::types::ids::PeerId;
use generation_peers::{Kind, Peers};
use generation_placement::cluster::databases as record;
use generation_proto::limits::DEFAULT_MAX_VALUE_LEN;
use generation_proto::placement::Routing;
use generation_proto::submission::Chunks;
use generation_proto::{Limits, Operation, Request, Status};
use generation_redis::{Wait, Wake};

use self::access::Access;
pub(crate) use self::accounts::Account;
use self::admin::Admin;
use self::admission::Admission;
use self::batcher::Batcher;
use self::blocking::Blocking;
use self::budgets::Budgets;
pub(crate) use self::channels::{Channel, Channels};
use self::clients::Clients;
pub(crate) use self::clients::{ClientId, Closing, Frontend};
use self::counters::Counters;
pub(crate) use self::delivery::Delivery;
use self::dispatch::Dispatcher;
use self::execute::{Executor, Scratch};
use self::expiry::Sweeper;
use self::forward::Forwarder;
pub(crate) use self::forward::Mailbox;
use self::inbox::Inbox;
pub(crate) use self::inbox::{CommandRequest, Intake, Moment};
pub(crate) use self::listener::Listener;
pub(crate) use self::principal::Passport;
use generation_env::types::config::{CoreConfig, NodeLimits};
use generation_env::types::gossip::LeaderHint;
use generation_env::types::identity::Credentials;
use generation_env::types::mesh::{Agreed, Led, MeshMessage};
use generation_env::types::origin::{ChannelRef, Origin};
use generation_env::types::stats::NodeStats;
use generation_env::types::time::{Reading, ShardTime, earlier};
use generation_env::types::view::View;
use generation_env::{CoreId, Env};
use generation_raft::history::Histories;

use self::map::ShardMap;
use self::observe::Observer;
pub(crate) use self::observe::SLOW_REQUESTS;
use self::principal::Principal;
use self::procedures::Procedures;
use self::replies::Replies;
use self::router::Router;
use self::throttle::Throttle;
pub(crate) use self::watches::polls;
use self::watches::{NewWatch, Sink, Watches};
use crate::cluster::databases::KnownDatabases;
use crate::shard::assignment::Assignment;
use crate::shard::group::GroupContext;
use crate::shard::local::LocalShards;

/// Borrows the executor's fields, and leaves the shards and the batcher free.
macro_rules! executor {
    ($service:ident, $moment:ident) => {
        Executor {
            moment: $moment,
            requests: $service.inbox.requests(),
            limits: $service.limits,
            node_limits: &$service.node_limits,
            databases: &$service.databases,
            map: &$service.map,
            replies: &mut $service.replies,
            stats: &mut $service.counters.stats,
            observer: &mut $service.observer,
            scratch: &mut $service.scratch,
            work: 0,
            time: ShardTime::default(),
        }
    };
}

/// Borrows what the work on blocked clients needs.
macro_rules! blocking_context {
    ($service:ident, $now:expr) => {
        &mut blocking::Context {
            now: $now,
            limit_bytes: $service.node_limits.waiter_bytes,
            shards: &mut $service.shards,
            replies: &mut $service.replies,
            router: &$service.router,
            map: &$service.map,
        }
    };
}

/// See the module.
pub(crate) struct Service {
    limits: Limits,
    node_limits: NodeLimits,
    /// [`NodeLimits::max_long_len`] as this node is configured.
    own_long_len: usize,
    eviction_policy: String,
    databases: Rc<KnownDatabases>,
    access: Access,
    clients: Clients,
    inbox: Inbox,
    throttle: Throttle,
    admission: Admission,
    router: Router,
    batcher: Batcher<'static>,
    budgets: Budgets,
    procedures: Procedures,
    blocking: Blocking,
    shards: LocalShards,
    replies: Replies,
    /// `None` on a node without Raft groups.
    forwarder: Option<Forwarder>,
    sweeper: Sweeper,
    packer: packing::Packer,
    map: ShardMap,
    watches: Watches,
    admin: Admin,
    counters: Counters,
    observer: Observer,
    overload: overload::Overload,
    scratch: Scratch,
    chunks: Chunks,
    ready: Vec<u16>,
    /// The split that is not published, until this core knows of its commit.
    awaited_split: Option<generation_placement::cluster::splits::Pending>,
}

/// For front ends.
impl Service {
    /// Authenticates a client. The error is the reason for refusing it.
    pub(crate) fn connect(
        &mut self,
        frontend: Frontend,
        credentials: &Credentials,
        remote: SocketAddr,
    ) -> Result<ClientId, String> {
        let principal = self.access.connect(credentials, remote, &mut self.counters.stats)?;
        self.clients.accounts.follow(self.access.policy());
        Ok(self.clients.connect(frontend, principal, remote))
    }

    /// What another core needs to [adopt](Self::adopt) a client. `None`: its credentials have ended.
    pub(crate) fn passport(&self, client: ClientId) -> Option<Passport> {
        self.clients.get(client)?.principal.passport()
    }

    /// Connects a Redis client that another core has authenticated. The error is the reason for refusing it.
    pub(crate) fn adopt(&mut self, passport: &Passport, remote: SocketAddr) -> Result<ClientId, String> {
        self.access.adopt(passport, remote, &mut self.clients)
    }

    /// The core that has a shard on this node.
    pub(crate) fn core_of(&self, shard: u16) -> CoreId {
        self.router.core_of(shard)
    }

    /// Notes that a client finds the shards' leaders itself, as one of Redis Cluster does.
    pub(crate) fn set_follows_leaders(&mut self, client: ClientId) {
        self.clients.set_follows_leaders(client);
    }

    /// Forgets a client whose channels are closed.
    pub(crate) fn disconnect(&mut self, client: ClientId) {
        self.clients.disconnect(client);
    }

    /// Who a client is.
    pub(crate) fn identity(&self, client: ClientId) -> Option<&str> {
        self.clients.get(client).map(|client| client.principal.name())
    }

    /// The account of a client's identity.
    pub(crate) fn account(&self, client: ClientId) -> Rc<Account> {
        self.clients.account(client)
    }

    /// Whether a client has the `admin` permission.
    pub(crate) fn is_administrator(&self, client: ClientId) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| client.principal.grants.has(Permission::Admin))
    }

    /// Whether a client may use what is reserved: an administrator, or a node.
    pub(crate) fn has_reserve(&self, client: ClientId) -> bool {
        self.is_administrator(client)
            || self
                .clients
                .get(client)
                .is_some_and(|client| client.principal.is_node())
    }

    /// Whether a client has sent `Hello`.
    pub(crate) fn is_greeted(&self, client: ClientId) -> bool {
        self.clients.get(client).is_some_and(|client| client.is_greeted)
    }

    pub(crate) fn open(&mut self, client: ClientId, frontend: Frontend) -> ChannelRef {
        self.replies
            .channels_mut()
            .open(client, frontend, self.clients.account(client))
    }

    /// Sets the listener that takes the replies of direct channels, and whose counters are reported.
    pub(crate) fn set_listener(&mut self, listener: Rc<dyn Listener>) {
        self.replies.channels_mut().set_listener(listener);
    }

    /// Opens a channel whose replies go straight to the [listener](Self::set_listener).
    pub(crate) fn open_direct(&mut self, client: ClientId) -> ChannelRef {
        self.replies
            .channels_mut()
            .open_direct(client, self.clients.account(client))
    }

    /// Whether a front end has channels to write or clients to close.
    #[inline]
    pub(crate) fn has_output(&self, frontend: Frontend) -> bool {
        self.replies.channels().has_touched(frontend) || self.has_closing(frontend)
    }

    /// Whether a front end has clients to close.
    #[inline]
    pub(crate) fn has_closing(&self, frontend: Frontend) -> bool {
        self.clients.has_closing_for(frontend)
    }

    /// Whether [`Service::exchange_blocked`] has clients to wake.
    #[inline]
    pub(crate) fn has_woken(&self) -> bool {
        self.blocking.has_woken()
    }

    /// Drops a channel's output, its deferred requests and all later replies.
    pub(crate) fn close(&mut self, channel: ChannelRef) {
        self.replies.channels_mut().close(channel);
    }

    /// Whether this turn takes more requests.
    pub(crate) fn has_room(&mut self) -> bool {
        self.inbox.has_room()
    }

    /// Where a channel's requests are submitted.
    pub(crate) fn intake(&mut self, channel: ChannelRef) -> Intake<'_> {
        self.inbox.intake(self.replies.channels_mut(), channel)
    }

    /// Answers a request that the front end cannot decode.
    pub(crate) fn reject(&mut self, channel: ChannelRef, id: u64, status: Status, message: &str) {
        if let Some(found) = self.replies.channels_mut().get_mut(channel) {
            found.expect_replies(1);
            let origin = Origin::Channel { channel, id, opcode: 0 };
            self.replies.refuse(origin, status, message);
        }
    }

    /// Answers `Busy` to a request that the front end has discarded for lack of memory.
    pub(crate) fn shed(&mut self, channel: ChannelRef, id: u64, opcode: u8) {
        if let Some(found) = self.replies.channels_mut().get_mut(channel) {
            found.expect_replies(1);
            if channels::is_heavy(opcode) {
                found.begin_heavy();
            }
            let message = "too many long requests are arriving at once: retry, or raise `limits.buffers`";
            self.replies
                .refuse(Origin::Channel { channel, id, opcode }, Status::Busy, message);
        }
    }

    /// The channels, for taking their output.
    pub(crate) fn channels(&mut self) -> &mut Channels {
        self.replies.channels_mut()
    }

    /// Takes the clients that a front end must close.
    pub(crate) fn take_closing(&mut self, frontend: Frontend) -> Vec<Closing> {
        self.clients.take_closing(frontend)
    }

    /// The longest key and value, and the unacknowledged writes that a session may have.
    pub(crate) fn write_limits(&self) -> (Limits, u64) {
        (self.limits, self.node_limits.session_window)
    }

    /// As [`NodeLimits::max_long_len`], once the cluster allows it.
    pub(crate) const fn max_long_len(&self) -> usize {
        self.node_limits.max_long_len
    }

    /// The state of the core's Raft groups, if it has any.
    pub(crate) fn groups(&self) -> Option<&Rc<GroupContext>> {
        self.shards.context()
    }

    /// A database's eviction policy, as the configuration names it.
    pub(crate) fn eviction_policy(&self, database: u8) -> String {
        match self.databases.get()[usize::from(database)].retention {
            Retention::Default => self.eviction_policy.clone(),
            Retention::Evict => "lru".to_owned(),
            retention @ (Retention::NoEvict | Retention::Volatile) => retention.name().to_owned(),
        }
    }

    /// The databases that do not evict, a bit for each.
    #[inline]
    pub(crate) fn non_evicting(&self) -> u16 {
        self.databases.non_evicting(self.eviction_policy != "no-evict")
    }

    /// Whether a key is one with which the workers of a database's queues keep their books.
    pub(crate) fn is_workers_key(&self, database: u8, key: &[u8]) -> bool {
        self.databases.role_of(database, key) == Some(KeyRole::Bookkeeping)
    }

    /// The slots of the shards that requests are routed to.
    pub(crate) fn ranges(&self) -> &[generation_proto::map::SlotRange] {
        &self.router.partition().ranges
    }

    /// Where the databases are, and how they are read.
    #[inline]
    pub(crate) fn routing(&self) -> &Routing {
        self.router.routing()
    }

    /// Registers the new waits of the Redis listener's blocked clients, and returns the clients to wake.
    #[inline]
    pub(crate) fn exchange_blocked(&mut self, waits: &mut Vec<Wait>) -> Vec<(u64, Wake)> {
        self.blocking.exchange(waits)
    }

    /// Stops this core's long procedures of an identity, or of all if that is empty. Returns how many there are.
    pub(crate) fn kill_scripts(&mut self, identity: &[u8]) -> usize {
        self.procedures.kill(identity)
    }

    pub(crate) fn stats(&mut self) -> &mut NodeStats {
        &mut self.counters.stats
    }
}

/// For the reactor.
impl Service {
    /// `groups` is `None` on a node without Raft groups.
    pub(crate) fn new(
        config: &CoreConfig,
        (core, cores): (CoreId, CoreId),
        peers: &Peers,
        groups: Option<(Rc<GroupContext>, Rc<Mailbox>)>,
        mut runner: Runner,
    ) -> Self {
        // With groups, it depends on what their nodes agree on.
        let max_long_len = if groups.is_none() {
            config.node_limits.max_long_len
        } else {
            0
        };
        runner.allow_long_values(max_long_len);
        let context = groups.as_ref().map(|(context, _)| Rc::clone(context));
        let (assignment, histories, is_managed) = match &context {
            Some(context) => (
                context.assignment.clone(),
                Rc::clone(&context.histories),
                context.views.with(|view| view.managed),
            ),
            // A standalone shard's watchers are notified in the turn that changes it, so nothing needs waking.
            None => (
                Assignment::at_home(config.shards, cores),
                Histories::new(config.node_limits.watch_history_bytes, || ()),
                false,
            ),
        };
        histories.limit_values(
            atomic::Lengths {
                limits: config.limits,
                max_long_len,
            }
            .in_reply(),
        );
        let has_replicas = context
            .as_ref()
            .is_some_and(|context| !context.shards.resident().is_empty());

        let mut clients = Clients::new(config);
        let mut replies = Replies::new(cores, config);
        let mailbox = groups.as_ref().map(|(_, mailbox)| Rc::clone(mailbox));
        let forwarder = groups.map(|(context, mailbox)| {
            let client = clients.connect(Frontend::Forwarder, Principal::unchecked("forwarder"), config.addr);
            let channel = replies
                .channels_mut()
                .open(client, Frontend::Forwarder, clients.account(client));
            Forwarder::new(context, peers.clone(), channel, mailbox)
        });
        let databases = match &context {
            Some(context) => Rc::clone(&context.agreement.databases),
            None => Rc::new(KnownDatabases::new(
                &config.databases,
                (config.node, config.shards),
                true,
            )),
        };
        let router = Router::new(databases.partition(), core, cores, assignment);
        let mut service = Self {
            budgets: Budgets::default(),
            procedures: Procedures::new(runner.slicing(config.node_limits.script_slice)),
            blocking: Blocking::new((config.node, core), peers.clone(), mailbox.clone()),
            limits: config.limits,
            node_limits: NodeLimits {
                max_long_len,
                ..config.node_limits.clone()
            },
            own_long_len: config.node_limits.max_long_len,
            eviction_policy: match config.shard.policy {
                generation_engine::Policy::Lru => "lru",
                generation_engine::Policy::S3Fifo => "s3-fifo",
                generation_engine::Policy::NoEvict => "no-evict",
            }
            .to_owned(),
            access: Access::new(config, core, has_replicas),
            clients,
            inbox: Inbox::default(),
            throttle: Throttle::new(config.node_limits.unread_bytes / 2),
            admission: Admission::new(config, core, cores),
            batcher: Batcher::new(config.shards),
            shards: LocalShards::new(config, context, |shard| router.is_local(shard)),
            router,
            replies,
            forwarder,
            packer: packing::Packer::default(),
            sweeper: Sweeper::default(),
            map: ShardMap::new(config, cores, is_managed, peers.clone()),
            watches: Watches::new(config.shards, &config.node_limits, histories, mailbox),
            admin: Admin::new(config, Rc::clone(&databases)),
            counters: Counters::new(config, core, peers.clone(), Rc::clone(&databases)),
            databases,
            observer: Observer::new(core, &config.node_limits),
            overload: overload::Overload::default(),
            scratch: Scratch::default(),
            chunks: Chunks::default(),
            ready: Vec::new(),
            awaited_split: None,
        };
        service.resize_tables();
        service.shards.set_standalone_rules(&service.databases);
        service.follow_databases(None);
        service
    }

    /// Prepares a turn. The front ends submit their requests after this.
    pub(crate) fn begin(&mut self, moment: Moment) {
        self.replies.set_time(moment.clock.wall_ms);
        self.access.set_time(moment.now, moment.clock.credentials_ms());
        if self.router.refresh() {
            self.resize_tables();
        }
        if self.awaited_split.is_some() {
            self.follow_commit();
        }
        self.forward(moment.now, Forwarder::has_work, Forwarder::advance);
        self.inbox.begin(self.node_limits.requests_per_turn);
        if !self.throttle.is_idle() {
            self.throttle.release(&mut self.inbox, moment);
        }
    }

    /// Executes the submitted requests, and answers earlier ones that have been decided.
    pub(crate) fn turn(&mut self, moment: Moment) {
        if self.inbox.has_limited() {
            self.enforce_limits(moment);
        }
        self.execute(moment);
        if !self.inbox.requests().is_empty() && self.inbox.has_room() {
            // What the forwarder executes on this node belongs to this turn, whose messages to other nodes it shares.
            self.execute(moment);
        }
        if self.procedures.is_active() {
            self.advance_procedures(moment);
        }
        if self.blocking.is_active() {
            self.blocking.advance(blocking_context!(self, moment.now));
        }
        self.observer
            .collect(&moment, self.replies.channels_mut(), &self.clients);
    }

    /// Answers the writes that were applied since [`Service::turn`].
    pub(crate) fn answer_applied(&mut self, moment: Moment) {
        if self.shards.has_ready() {
            self.resume(moment);
            self.forward(moment.now, Forwarder::has_work, Forwarder::advance);
        }
    }

    #[cold]
    fn enforce_limits(&mut self, moment: Moment) {
        let cx = &mut throttle::Context {
            moment,
            limits: &self.limits,
            replies: &mut self.replies,
            stats: &mut self.counters.stats,
        };
        for account in self.throttle.screen(&mut self.inbox, cx) {
            self.report_spending(&account, false);
        }
    }

    /// Tells the other cores what an identity has spent of its limits, if that is much or a report `is_due`.
    fn report_spending(&mut self, account: &Account, is_due: bool) {
        if let Some(spent) = account.allowance.take_report(is_due) {
            self.broadcast(|| MeshMessage::Spent(Arc::clone(&account.name), spent));
        }
    }

    fn tick_accounts(&mut self, now: Instant) {
        let accounts = &mut self.clients.accounts;
        accounts.follow(self.access.policy());
        let limited = accounts.iter().filter(|account| account.allowance.is_limited());
        for account in limited.cloned().collect::<Vec<_>>() {
            self.report_spending(&account, true);
        }
        self.clients.accounts.tick(now);
        self.clients.openings.tick(now);
    }

    fn execute(&mut self, moment: Moment) {
        self.shards.poll(moment.now);
        if self.inbox.requests().is_empty() && !self.shards.has_ready() && !self.admin.has_completed() {
            return;
        }
        self.resume(moment);
        self.admin.reply_completed(&mut self.replies);
        if !self.inbox.requests().is_empty() {
            self.dispatch(moment);
        }
        self.shards.flush(moment.now, &moment.clock);
        self.forward(moment.now, Forwarder::has_work, Forwarder::advance);
    }

    /// Executes the requests in the inbox.
    #[inline(never)]
    fn dispatch(&mut self, moment: Moment) {
        let stats = &mut self.counters.stats;
        (stats.requests, stats.streams_paused) = (self.inbox.submitted(), self.inbox.pauses());
        stats.streams = (self.replies.channels().len() - usize::from(self.forwarder.is_some())) as u64;
        let requests = self.inbox.requests_mut();
        let channels = self.replies.channels_mut();
        self.observer.begin(&moment, requests, channels, &self.limits);
        let dispatcher = Dispatcher {
            moment,
            limits: self.limits,
            session_window: self.node_limits.session_window,
            key_bytes: self.node_limits.key_bytes,
            max_long_len: self.node_limits.max_long_len,
            admission: &self.admission,
            access: &mut self.access,
            clients: &mut self.clients,
            router: &self.router,
            batcher: std::mem::take(&mut self.batcher),
            shards: &mut self.shards,
            replies: &mut self.replies,
            forwarder: self.forwarder.as_mut(),
            procedures: &mut self.procedures,
            budgets: &mut self.budgets,
            blocking: &self.blocking,
            map: &mut self.map,
            watches: &mut self.watches,
            admin: &mut self.admin,
            counters: &mut self.counters,
            observer: &mut self.observer,
            chunks: &mut self.chunks,
            deferred: &mut self.scratch.deferred,
        };
        let batcher = dispatcher.run(self.inbox.requests());
        batcher.prefetch(&self.shards);
        let mut executor = executor!(self, moment);
        self.batcher = batcher.drain(|shard, batch| {
            let member = self.shards.member_mut(shard);
            self.budgets.admit(shard, member, batch, executor.replies, moment.now);
            executor.execute(shard, member, batch);
            self.procedures.follow_evictions(shard, member);
            self.shards.occupy(shard);
        });
        self.observer.executed(&moment, self.inbox.requests(), &self.router);
        self.inbox.end(&mut self.scratch.deferred, self.replies.channels_mut());
    }

    #[inline(never)]
    fn advance_procedures(&mut self, moment: Moment) {
        self.procedures.advance(&mut procedures::Context {
            executor: &mut executor!(self, moment),
            shards: &mut self.shards,
            budgets: &mut self.budgets,
            access: &mut self.access,
            forwarder: self.forwarder.as_ref(),
        });
        self.forward(moment.now, Forwarder::has_work, Forwarder::advance);
    }

    /// The writes that wait for memory and the shards that they wait in, for the driver of the budget protocol.
    #[inline]
    pub(crate) const fn budgets(&mut self) -> (&mut Budgets, &mut LocalShards) {
        (&mut self.budgets, &mut self.shards)
    }

    /// Executes the writes that no longer wait for an increase. Returns whether there were any.
    pub(crate) fn execute_released(&mut self, moment: Moment) -> bool {
        let released = std::mem::take(&mut self.budgets.released);
        for (shard, held) in &released {
            let mut batch = held.batch();
            let member = self.shards.member_mut(*shard);
            for (late, _) in batch
                .operations
                .extract_if(.., |(waiter, _)| moment.is_past(waiter.deadline))
            {
                self.replies.late(late.token);
            }
            self.budgets
                .refuse_oversized(*shard, member, &mut batch, &mut self.replies, moment.now);
            let mut executor = executor!(self, moment);
            executor.execute(*shard, member, &mut batch);
            self.procedures.follow_evictions(*shard, member);
            // The shard has left this core.
            for (origin, _) in batch.operations.drain(..) {
                self.replies.moving(origin.token);
            }
            self.shards.occupy(*shard);
        }
        if !released.is_empty() {
            self.shards.flush(moment.now, &moment.clock);
        }
        !released.is_empty()
    }

    /// Whether another turn must follow at once.
    pub(crate) fn has_backlog(&self) -> bool {
        let forwarder = self.forwarder.as_ref();
        !self.inbox.requests().is_empty()
            || self.clients.has_closing()
            || self.procedures.has_work()
            || self.blocking.has_backlog()
            || forwarder.is_some_and(|forwarder| forwarder.has_work(&self.replies))
    }

    /// Whether [`Service::turn`] has left work for anything but the QUIC front end and the mesh.
    #[inline]
    pub(crate) fn has_work_beyond_quic(&self) -> bool {
        self.has_commands()
            || self.shards.has_ready()
            || self.has_output(Frontend::Redis)
            || self.has_output(Frontend::Bridge)
            || self.has_woken()
    }

    /// Whether subscribers are to be [told of leader changes](Service::announce_leaders).
    #[inline]
    pub(crate) fn has_announcements(&mut self) -> bool {
        self.map.announcer().has_work(self.replies.channels())
    }

    /// Handles a message of another core. Returns it if it is not for the service.
    pub(crate) fn receive(&mut self, core: CoreId, message: MeshMessage, now: Instant) -> Option<MeshMessage> {
        match message {
            MeshMessage::Requests(requests) => {
                self.counters.stats.requests_of_other_cores += requests.len() as u64;
                self.inbox.add_from_core(core, requests, now);
            }
            MeshMessage::Replies(replies) => self.replies.answered(core, replies),
            MeshMessage::Shards(views) => views.into_iter().for_each(|view| self.map.update(view)),
            MeshMessage::Blocking(node, message) => self.blocking.receive(node, message),
            MeshMessage::Spent(name, spent) => self.clients.accounts.of(&name).allowance.spent_elsewhere(spent, now),
            MeshMessage::StickyRequests(counts) => self.count_sticky(&counts),
            MeshMessage::Hints(hints) => self.set_hints(&hints),
            MeshMessage::Watch(request) => {
                if let Ok(decoded) = Request::decode(&request.frame, &self.limits)
                    && let Operation::Watch(watch) = decoded.operation
                {
                    // A shard that has moved on meanwhile is reported as gone.
                    self.grow(request.shards.iter().max().map_or(0, |last| last + 1));
                    let is_local = |shard| request.shards.contains(&shard);
                    let number = request.number;
                    let sink = (Sink::Core { core, number }, self.clients.accounts.of(&request.identity));
                    self.watches.watch(
                        sink,
                        NewWatch {
                            watch: &watch,
                            database: decoded.options.database,
                            has_edits: request.has_edits,
                            credit_bytes: generation_proto::credit::of(&request.frame),
                            is_routed: watch.is_key || generation_proto::prefix::is_routed(&request.frame),
                        },
                        is_local,
                        Vec::new(),
                        now,
                        &mut self.shards,
                    );
                }
            }
            MeshMessage::Unwatch(number) => self.watches.unwatch_for(core, number),
            MeshMessage::Notices(number, notices) => self.watches.relay(core, number, notices, &mut self.replies),
            MeshMessage::NoticesTaken(number) => self.watches.taken(core, number),
            other => return Some(other),
        }
        None
    }

    /// Queues a message that must reach another core.
    pub(crate) fn post(&mut self, core: CoreId, message: MeshMessage) {
        self.replies.post(core, message);
    }

    /// Queues a message for every other core.
    pub(crate) fn broadcast(&mut self, message: impl Fn() -> MeshMessage) {
        for core in (0..self.router.cores()).filter(|&core| core != self.router.core()) {
            self.replies.post(core, message());
        }
    }

    /// The nodes and the shards' leaders, as this core knows them.
    pub(crate) const fn map(&self) -> &generation_proto::Map {
        self.map.get()
    }

    /// Whether the peers say that this node was removed from the cluster.
    pub(crate) const fn is_removed(&self) -> bool {
        self.replies.is_removed()
    }

    /// Sets [`Service::is_removed`].
    pub(crate) const fn set_removed(&mut self, is_removed: bool) {
        self.replies.set_removed(is_removed);
    }

    /// Sends what this turn has queued for other cores.
    pub(crate) fn flush_mesh(&mut self, env: &Env) {
        self.replies.flush(env, &mut self.counters.stats);
    }

    /// Whether [`Service::routing`] follows the databases' record. Until then it has every database as sharded.
    pub(crate) fn knows_databases(&self) -> bool {
        self.databases.is_known()
    }

    /// Whether there are notices for watchers.
    pub(crate) fn has_notices(&self) -> bool {
        self.watches.has_work(self.replies.channels())
    }

    /// Sends watchers their notices. Returns whether that made output.
    pub(crate) fn notify_watchers(&mut self, now: Instant) -> bool {
        let meta = self.replies.meta(Status::Ok);
        self.watches.notify(&mut self.shards, &mut self.replies, &meta, now)
    }

    /// Sends subscribers the leader changes. Returns whether that made output.
    #[inline]
    pub(crate) fn announce_leaders(&mut self) -> bool {
        if !self.has_announcements() {
            return false;
        }
        let meta = self.replies.meta_with_policy(self.access.version());
        let sent = self.map.announcer().publish(self.replies.channels_mut(), &meta);
        self.counters.stats.leaders_told += sent;
        sent > 0
    }

    /// Updates the map from this core's shards, and sends the changes to the other cores.
    pub(crate) fn publish_shards(&mut self) {
        self.publish(None);
    }

    fn publish(&mut self, only: Option<Vec<u16>>) {
        self.map.refresh(&mut self.shards, &self.router, only);
        let changes = self.map.take_unsent();
        if !changes.is_empty() {
            self.broadcast(|| MeshMessage::Shards(changes.clone()));
        }
    }

    /// Whether work is under way whose speed or precision depends on the interval of [`Service::tick`].
    pub(crate) fn needs_ticks(&self) -> bool {
        self.packer.is_behind()
            || self.watches.needs_ticks()
            || self.blocking.is_active()
            || self.access.is_reverifying()
            || self
                .clients
                .accounts
                .iter()
                .any(|account| account.allowance.is_limited())
    }

    /// The periodic work of the shards, and the start of the sweep.
    pub(crate) fn tick(&mut self, now: Instant, reading: &Reading, env: &Env) {
        self.counters.reply_bytes = self.replies.buffered_bytes();
        self.access.tick(&mut self.clients, &mut self.counters.stats);
        self.map.announcer().note_policy(self.access.version());
        self.replies.copy_counters(&mut self.counters.stats);
        self.overload.tick(now, &mut self.counters.stats);
        self.tick_accounts(now);
        self.procedures.runner().tick(now, self.shards.budget_with_spare());
        self.shards.vacate();
        self.admin.tick(&mut self.shards, now);
        let attended = self.shards.tick(now, reading);
        retained::enforce(&mut self.shards, &attended, self.node_limits.old_version_bytes);
        self.tick_affinity(now);
        self.observer.tick(now, &mut self.shards);
        self.packer
            .tick(&mut self.shards, &attended, self.inbox.submitted(), env);
        self.sweeper
            .begin(&mut self.shards, &attended, self.counters.stats.writes);
        self.publish((!self.shards.is_full_pass()).then_some(attended));
        self.follow_databases(Some(now));
        self.blocking.tick(blocking_context!(self, now));
        self.forward(now, |_, _| true, Forwarder::tick);
    }

    /// Passes the counts of sticky requests to their shards' cores, and advances the leader affinity of this core's shards.
    fn tick_affinity(&mut self, now: Instant) {
        for (core, counts) in self.clients.sticky.take(&self.router) {
            if core == self.router.core() {
                self.count_sticky(&counts);
            } else {
                self.post(core, MeshMessage::StickyRequests(counts));
            }
        }
        let Some(context) = self.shards.context() else { return };
        let role_of = |shard| {
            let member = (usize::from(shard) < self.router.capacity()).then(|| self.shards.member(shard));
            member?.group()?.role()
        };
        let send = |node, shard, report| context.transport.notify(node, shard, Kind::Affinity.code(), report);
        context.leadership.affinity().tick(now, role_of, send);
    }

    fn count_sticky(&self, counts: &[(u16, u32)]) {
        let Some(context) = self.shards.context() else { return };
        for &(shard, requests) in counts {
            context.leadership.affinity().count_own(shard, requests);
        }
    }

    /// Transfers the leaderships that other nodes should have.
    pub(crate) fn tick_leaderships(&mut self, now: Instant) {
        self.shards.tick_leaderships(now, |shard| self.router.is_local(shard));
    }

    /// Keeps the histories of the shards that are watched, here or at another replica.
    pub(crate) fn tick_watches(&mut self, now: Instant) {
        self.watches.tick(now, &mut self.shards);
    }

    /// Advances the expiry sweep, and after it the packing of memory. Returns whether more is left.
    #[inline]
    pub(crate) fn sweep(&mut self, now: Instant, reading: &Reading) -> bool {
        let writes = self.counters.stats.writes;
        (self.sweeper.has_work() && self.sweeper.advance(&mut self.shards, now, reading, writes))
            || (self.packer.has_work() && self.packer.advance(&mut self.shards))
    }

    /// Applies the cluster's settings. Returns the longest value, if one is set.
    pub(crate) fn set_agreed(&mut self, agreed: &Agreed) -> Option<usize> {
        if let Some(policy) = agreed.effective.get(Key::Policy) {
            self.eviction_policy = Key::Policy.display(policy, 1);
        }
        if let Some(window) = agreed.effective.get(Key::SessionWindow) {
            self.node_limits.session_window = window;
        }
        self.limits.max_value_len = agreed.effective.get(Key::MaxValue)? as usize;
        self.replies.set_limits(self.limits);
        // Any other setting than the default limits all values.
        let is_allowed = self.limits.max_value_len == DEFAULT_MAX_VALUE_LEN;
        self.node_limits.max_long_len = if is_allowed { self.own_long_len } else { 0 };
        self.procedures
            .runner()
            .allow_long_values(self.node_limits.max_long_len);
        if let Some(context) = self.shards.context() {
            let limits = self.limits;
            let max_long_len = self.node_limits.max_long_len;
            context
                .histories
                .limit_values(atomic::Lengths { limits, max_long_len }.in_reply());
        }
        Some(self.limits.max_value_len)
    }

    /// Applies the membership and the access policy of a managed cluster.
    pub(crate) fn set_view(&mut self, view: &View) {
        let controller = self.shards.context().and_then(|context| context.controller.as_ref());
        self.map
            .set_view(view, controller.map(|controller| controller.group.addr()));
        self.replies.set_map_epoch(view.epoch);
        self.follow_splits(view);
        if let Some(cluster) = &view.cluster {
            self.databases.replace(&record::of(cluster), 0);
            self.databases.worker_keys.replace(record::worker_keys(cluster));
            self.follow_databases(None);
        }
        self.access.set_view(view);
        self.review_clients();
    }

    /// Enforces the access policy of records that may not be persisted.
    pub(crate) fn set_policy(&mut self, cluster: &generation_placement::cluster::Cluster) {
        self.access.confirm(cluster);
        self.review_clients();
    }

    /// Serves only administrators until the next [`Service::set_policy`].
    pub(crate) fn doubt_policy(&mut self) {
        self.access.doubt_stored();
    }

    /// Serves only administrators while a peer is known to have a newer policy.
    pub(crate) fn set_policy_behind(&mut self, is_behind: bool) {
        self.access.set_behind(is_behind);
        self.review_clients();
    }

    fn review_clients(&mut self) {
        self.map.announcer().note_policy(self.access.version());
        self.clients.accounts.follow(self.access.policy());
        self.access.review(&mut self.clients, &mut self.counters.stats);
    }

    /// Records that a connection for the peer protocol was refused.
    pub(crate) fn refused_peer(&mut self, remote: Option<SocketAddr>, reason: &str) {
        self.access.refused_peer(remote, reason, &mut self.counters.stats);
    }

    /// The access policy in force.
    pub(crate) fn policy(&self) -> &Arc<Policy> {
        self.access.policy()
    }

    /// Notes for how long this node may have missed a newer policy of the controller.
    pub(crate) fn set_policy_age(&mut self, age: Duration) {
        self.access.set_controller_age(age);
    }

    /// Records the leaders that other nodes report.
    pub(crate) fn set_hints(&mut self, hints: &[(LeaderHint, PeerId)]) {
        self.map.invalidate();
        let Some(context) = self.shards.context() else { return };
        let mut known = context.hints.borrow_mut();
        known.clear();
        for (hint, leader) in hints {
            let newest = known.entry(hint.shard).or_default();
            *newest = (*newest).max((hint.epoch, hint.term, leader.node));
            context.views.learn(leader.node, hint.shard, leader.core);
        }
    }

    #[inline]
    pub(crate) fn count_turn(&mut self, duration: std::time::Duration) {
        self.counters.turn_times.record(duration, 1);
    }

    /// Notes that a turn has left no input waiting.
    #[inline]
    pub(crate) const fn note_caught_up(&mut self) {
        self.overload.has_caught_up = true;
    }

    pub(crate) fn set_clock_step(&mut self, step_ms: u64) {
        self.counters.clock_step_ms = step_ms;
    }

    /// The shards that this node leads.
    pub(crate) fn led(&self) -> Vec<Led> {
        self.map.led()
    }

    /// The other nodes that share a shard with this one.
    pub(crate) fn replica_peers(&self) -> impl Iterator<Item = u64> {
        self.map.replica_peers()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let waiting = earlier(self.throttle.next_deadline(), self.procedures.next_deadline());
        earlier(
            earlier(self.shards.next_deadline(), self.blocking.next_deadline()),
            waiting,
        )
    }

    /// Orders every client closed.
    pub(crate) fn close_all(&mut self, code: u32, reason: &str) {
        self.clients.close_all(code, reason);
    }

    /// Whether nothing is in flight with other cores or through the forwarder, which could still ask them.
    pub(crate) fn is_mesh_idle(&self) -> bool {
        self.replies.is_idle() && self.forwarder.as_ref().is_none_or(Forwarder::is_idle)
    }

    /// Whether every request is answered, and every reply taken.
    pub(crate) fn is_settled(&self) -> bool {
        self.replies.channels().is_settled()
    }

    /// Whether no client and no request is left.
    pub(crate) fn is_empty(&self) -> bool {
        self.is_mesh_idle()
            && self.admin.is_idle()
            && self.procedures.is_idle()
            && self.shards.is_idle()
            && self.clients.is_empty()
    }

    /// Routes by the databases' newest settings. Only with the time can a change of placement end.
    fn follow_databases(&mut self, now: Option<Instant>) {
        if self.shards.context().is_none() && self.databases.take_standalone_record() {
            self.shards.set_standalone_rules(&self.databases);
            if let Some(now) = now {
                self.databases.cast_votes(self.shards.standalone_shards(), now);
            }
        }
        if let Some((context, standings)) = self.shards.context().zip(self.map.standings()) {
            self.databases.follow(standings, &context.agreement.get(), now);
            if self.databases.is_changing() {
                context.shards.dormancy().disturb();
            }
        }
        if let Some(agreement) = self.shards.context().map(|context| &context.agreement) {
            agreement.leases.follow(&self.databases.get(), &self.databases.file);
        }
        if self
            .router
            .set_routing(self.databases.routing(), self.databases.placed())
        {
            self.watches
                .end_misplaced(|database, key, shard| self.router.has_left(database, key, shard));
        }
    }

    fn resume(&mut self, moment: Moment) {
        self.shards.take_ready(&mut self.ready);
        if self.ready.is_empty() {
            return;
        }
        let mut executor = executor!(self, moment);
        for shard in self.ready.drain(..) {
            if let Some(group) = self.shards.member_mut(shard).group_mut() {
                executor.resume(shard, group);
            }
            self.shards.occupy(shard);
        }
    }

    fn forward(
        &mut self,
        now: Instant,
        is_due: impl FnOnce(&Forwarder, &Replies) -> bool,
        work: impl FnOnce(&mut Forwarder, &mut forward::Context<'_>),
    ) {
        if let Some(forwarder) = &mut self.forwarder
            && is_due(forwarder, &self.replies)
        {
            let cx = &mut forward::Context {
                now,
                procedure_time: generation_commands::procedure::timing::WAIT_FACTOR * self.node_limits.script_time,
                map: &self.map,
                inbox: &mut self.inbox,
                replies: &mut self.replies,
                stats: &mut self.counters.stats,
                observer: &mut self.observer,
            };
            work(forwarder, cx);
        }
    }
}
