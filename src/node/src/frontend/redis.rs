//! The Redis front end: TCP sockets on one side of a [`Gateway`], and the service's channels on the other. Each authenticated connection
//! is one client with one direct channel, whose replies reach the gateway while the service executes. The gateway also runs the
//! commands of [native clients](native), so a node without a Redis listener has it too.

pub(crate) mod broadcast;
mod delegates;
mod directory;
mod envelope;
pub(crate) mod farewell;
mod feeds;
mod guests;
mod handshakes;
mod listener;
mod load;
mod mover;
mod native;
mod peers;
mod sharing;
mod socket;
mod tls;
mod unbound;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_commands::script::Sharing;
use generation_env::tcp::{Event, Ration, SocketId, Tcp};
use generation_env::types::config::{CoreConfig, Durability, Membership};
use generation_env::types::identity::Credentials;
use generation_env::types::memory::{Pool, Room};
use generation_env::types::mesh::{BroadcastMail, ConnectionMail};
use generation_env::types::origin::ChannelRef;
use generation_env::types::view::View;
use generation_env::{CoreId, Env};
use generation_mutants::mutants::{Mutant, active};
use generation_proto::format;
use generation_proto::shares::Holder;
use generation_redis::{
    Authority, Carrier, Config, ConnectionId, Feed, FeedOrigin, Gateway, Host, MAX_CLIENTS_REACHED, Memory, Node, Port,
    Sender, State,
};

use self::broadcast::{Arrivals, Broadcasts};
use self::directory::Directory;
use self::feeds::Feeds;
use self::handshakes::Handshakes;
use self::mover::Mover;
use self::native::NativeClients;
use self::peers::{ConnectionPermit, Peers};
use self::sharing::Exchanges;
use self::socket::Socket;
use crate::service::{Frontend, Intake, Listener, Moment, SLOW_REQUESTS, Service};
use crate::shard::group::GroupContext;

/// For how long the verdict on being cut off is reused.
const VERDICT_TIME: Duration = Duration::from_millis(100);

/// About what a connection with TLS takes beside its buffers, and how many a core accepts however little memory is left.
const CONNECTION_BYTES: usize = 16 << 10;
const LEAST_CONNECTIONS: usize = 1_024;

/// The listener's settings, from which the core answers other nodes once it serves Redis clients, and where it leaves their broadcasts.
pub(crate) type SharedListener = Rc<OnceCell<(Config, Rc<Arrivals>)>>;

/// What one core needs to serve Redis clients.
pub struct RedisListener {
    /// The core's listeners: in the order of [`generation_redis::Endpoints::ports`].
    pub tcp: Rc<dyn Tcp>,
    /// `None`: plaintext.
    pub tls: Option<tls::SelectTls>,
    /// Limits and timeouts.
    pub config: Config,
}

impl RedisListener {
    /// One without sockets, whose gateway serves only native clients.
    pub fn unbound(config: Config) -> Self {
        Self {
            tcp: Rc::new(unbound::Unbound),
            tls: None,
            config: Config {
                max_connections: 0,
                ..config
            },
        }
    }
}

/// Borrows what a move works with, and leaves the mover free.
macro_rules! mover_context {
    ($frontend:ident, $gateway:expr, $service:expr) => {
        mover::Context {
            gateway: $gateway,
            service: $service,
            peers: &mut $frontend.peers,
            tcp: &*$frontend.tcp,
            now: $frontend.cluster.now,
            is_stopping: $frontend.cluster.is_stopping,
        }
    };
}

/// Borrows what the gateway needs of its node, and leaves the front end's other fields free.
macro_rules! node_host {
    ($frontend:ident, $service:expr) => {
        NodeHost {
            service: $service,
            peers: &mut $frontend.peers,
            cluster: &mut $frontend.cluster,
        }
    };
}

/// What the gateway asks about other nodes.
struct Cluster {
    exchanges: Exchanges,
    directory: Directory,
    feeds: Feeds,
    /// The start of this turn.
    now: Instant,
    /// Whether the node is cut off, and until when that holds.
    verdict: Option<(bool, Instant)>,
    is_stopping: bool,
}

/// The Redis connections of one core.
pub(crate) struct RedisFrontend {
    tcp: Rc<dyn Tcp>,
    tls: Option<tls::SelectTls>,
    /// Shared with the service from the first connection on.
    gateway: Rc<RefCell<Gateway>>,
    peers: Peers,
    cluster: Cluster,
    broadcasts: Broadcasts,
    mover: Mover,
    handshakes: Handshakes,
    natives: NativeClients,
    /// Channels with deferred requests.
    stalled: Vec<ChannelRef>,
    touched: Vec<ChannelRef>,
    /// Requests at the front of the gateway's list whose channels take none at present.
    paused: usize,
}

impl RedisFrontend {
    pub(crate) fn new(
        listener: RedisListener,
        env: &Env,
        config: &CoreConfig,
        nodes: generation_peers::Peers,
        arrivals: Rc<Arrivals>,
    ) -> Self {
        let replication = config.replication.as_ref();
        let node = Node {
            id: config.node,
            software: config.software.clone(),
            zone: match replication.map(|replication| &replication.membership) {
                Some(Membership::Managed { zone }) => zone.clone(),
                Some(Membership::Fixed) | None => String::new(),
            },
            core: env.core(),
            cores: env.cores(),
            shards: config.shards,
            is_replicated: replication.is_some(),
            script_time: config.node_limits.script_time,
            peer_timeout: config.peers.limits.suspect_after,
            slow_log: (
                config.node_limits.slow_request,
                SLOW_REQUESTS * usize::from(env.cores()),
            ),
            is_durable: replication.is_some_and(|replication| replication.durability == Durability::Sync),
            buffer_bytes: config
                .node_limits
                .unfinished_bytes
                .max(listener.config.min_buffer_bytes()),
            seed: draw_seed(env),
            script_seed: draw_seed(env),
        };
        let moment = generation_redis::Moment {
            now: env.now(),
            unix_ms: env.unix_ms(),
            limits: config.limits,
            session_window: config.node_limits.session_window,
            format: format::OLDEST_RUNNING,
            routing: generation_proto::placement::Routing::default(),
        };
        let connections = listener.config.max_connections.div_ceil(env.cores().into());
        let ports = listener.config.endpoints.ports();
        let shared_state = listener.config.shared_state.clone();
        let cores = (env.core(), env.cores());
        let mover = Mover::new(env.clone(), shared_state.clone());
        let broadcasts = Broadcasts::new(nodes.clone(), arrivals, shared_state, cores, node.seed as u64);
        let env = env.clone();
        Self {
            broadcasts,
            mover,
            natives: NativeClients::new(),
            handshakes: Handshakes::default(),
            gateway: Rc::new(RefCell::new(Gateway::new(
                listener.config,
                node,
                Rc::new(move || env.now()),
                moment,
            ))),
            tcp: listener.tcp,
            tls: listener.tls,
            peers: Peers::new(cores.0, connections, ports),
            cluster: Cluster {
                directory: Directory::new(nodes.clone()),
                feeds: Feeds::new(config.node, nodes.clone()),
                exchanges: Exchanges::new(nodes),
                now: moment.now,
                verdict: None,
                is_stopping: false,
            },
            stalled: Vec::new(),
            touched: Vec::new(),
            paused: 0,
        }
    }

    /// Takes what has arrived, and submits requests while the turn has room.
    pub(crate) fn read(&mut self, service: &mut Service, moment: Moment) {
        let gateway = Rc::clone(&self.gateway);
        let gateway = &mut *gateway.borrow_mut();
        let (limits, session_window) = service.write_limits();
        let now = moment.now;
        let unix_ms = moment.clock.wall_ms;
        let format = service.groups().map(|groups| groups.agreement.get().format);
        gateway.allow_long_values(service.max_long_len());
        gateway.set_leased(service.groups().map_or(0, |groups| groups.agreement.leases.databases()));
        gateway.set_non_evicting(service.non_evicting());
        gateway.begin(generation_redis::Moment {
            now,
            unix_ms,
            limits,
            session_window,
            routing: *service.routing(),
            format: format.unwrap_or(format::NEWEST),
        });
        gateway.set_ranges(service.ranges());
        self.cluster.now = now;
        for (connection, answers) in self.cluster.exchanges.take_ended() {
            gateway.shared(connection, answers.iter().map(|answer| &answer[..]));
        }
        if moment.stopping && !std::mem::replace(&mut self.cluster.is_stopping, true) {
            self.tcp.stop_accepting();
        }
        if self.mover.has_arrivals() {
            service.set_listener(Rc::clone(&self.gateway) as Rc<dyn Listener>);
            self.mover.adopt(&mut mover_context!(self, gateway, service));
            self.broadcasts.resume_visits(gateway, service);
        }
        if self.broadcasts.has_work() {
            self.exchange(gateway, service);
        }
        if self.cluster.feeds.has_work() {
            self.cluster.feeds.advance(gateway, service, now);
        }
        self.poll(gateway, service);
        if !self.handshakes.is_empty() {
            self.advance_handshakes(gateway, service);
        }
        if service.has_commands() {
            service.set_listener(Rc::clone(&self.gateway) as Rc<dyn Listener>);
            self.natives.read(gateway, &mut node_host!(self, service));
        }
        gateway.advance(&mut node_host!(self, service));
        while let Some(broadcast) = gateway.next_broadcast() {
            self.broadcasts.start(broadcast, gateway, service, now);
            self.exchange(gateway, service);
        }
        self.dismiss_over_limit(gateway);
        if !self.stalled.is_empty() {
            self.stalled
                .retain(|&channel| matches!(service.intake(channel), Intake::Retrying));
        }
        self.paused = 0;
        if gateway.queued_requests() > 0 {
            self.submit(gateway, service, now);
        }
    }

    /// Puts its connections under the arbiter of the core.
    pub(crate) fn share_arbiter(&self, service: &Service) {
        let mut gateway = self.gateway.borrow_mut();
        gateway.share_arbiter(service.arbiter(), Frontend::Redis as u8);
    }

    /// The bytes that its connections hold.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.gateway.borrow().buffered_bytes()
    }

    /// Follows a reading of the pool, and tells the pool if a command has lacked memory.
    pub(crate) fn follow_pool(&mut self, room: &Room, pool: &mut Pool) {
        let mut gateway = self.gateway.borrow_mut();
        let permits = &mut self.peers.permits;
        let held = gateway.buffered_bytes();
        gateway.follow_pool(Memory {
            admitted_bytes: room.admits(held, 0, usize::MAX),
            tolerated_bytes: room.tolerates(held, 0, usize::MAX),
            node_free_bytes: room.node_bytes,
            node_possible_bytes: room.possible_bytes,
        });
        let portion = gateway.portion();
        self.tcp.set_ration(Ration {
            receive_bytes: portion.receive_bytes,
            kept_bytes: portion.kept_bytes,
        });
        if gateway.take_shortage() {
            pool.note_shortage();
        }
        pool.note_demand(gateway.take_demand() as u64);
        permits.set_limit(room.count_limit(
            permits.used(),
            CONNECTION_BYTES,
            LEAST_CONNECTIONS,
            self.peers.max_permits,
        ));
        self.natives.follow_pool(room);
    }

    /// Handles a message of another core's front end.
    pub(crate) fn receive(&mut self, service: &mut Service, from: CoreId, mail: BroadcastMail) {
        self.broadcasts
            .receive(from, mail, &mut self.gateway.borrow_mut(), service, self.cluster.now);
    }

    /// Takes a connection of another core, or a notice about one that has moved there.
    pub(crate) fn receive_connection(&mut self, mail: ConnectionMail) {
        self.mover.receive(mail, &mut self.peers);
    }

    /// Once no client is left that could publish, and all messages are out: the nodes that have missed some.
    pub(crate) fn after_last_message(&self) -> Option<&BTreeSet<u64>> {
        let is_done = self.cluster.is_stopping
            && self.peers.by_client.is_empty()
            && self.natives.is_empty()
            && self.gateway.borrow().has_delivered_all();
        is_done.then(|| self.broadcasts.behind())
    }

    /// Whether there is more to do at once.
    #[inline]
    pub(crate) fn has_work(&mut self) -> bool {
        let mut gateway = self.gateway.borrow_mut();
        gateway.has_work()
            || self.broadcasts.has_work()
            || self.cluster.feeds.has_work()
            || !self.handshakes.is_empty()
            || !gateway.waits().is_empty()
            || !self.stalled.is_empty()
            || gateway.queued_requests() > self.paused
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.gateway.borrow().next_deadline()
    }

    /// Whether the service has yet to answer one of its requests.
    #[inline]
    pub(crate) fn has_calls(&self) -> bool {
        self.gateway.borrow().has_calls()
    }

    /// Whether a client may wait for something that [`Self::tick`] does.
    pub(crate) fn needs_ticks(&self) -> bool {
        self.natives.needs_ticks() || self.gateway.borrow().needs_ticks()
    }

    /// Whether [`Self::write`] may give the other front ends output.
    #[inline]
    pub(crate) const fn has_exchanges(&self) -> bool {
        !self.natives.is_empty()
    }

    /// Gives the sockets their output.
    pub(crate) fn write(&mut self, service: &mut Service) {
        let gateway = Rc::clone(&self.gateway);
        let gateway = &mut *gateway.borrow_mut();
        if service.has_output(Frontend::Redis) {
            self.write_channels(gateway, service);
        }
        if service.has_woken() || !gateway.waits().is_empty() {
            for (waiter, wake) in service.exchange_blocked(gateway.waits()) {
                gateway.wake(waiter, wake);
            }
        }
        while let Some(ended) = gateway.poll_direct() {
            self.natives.finish(ended, gateway, &mut node_host!(self, service));
        }
        self.update_sockets(gateway, service);
        // Most sends complete at once. Taking their events here saves a turn.
        if self.tcp.flush() {
            self.poll(gateway, service);
            self.update_sockets(gateway, service);
            self.tcp.flush();
        }
        if gateway.has_candidates() {
            self.mover.review(&mut mover_context!(self, gateway, service));
            self.tcp.flush();
        }
    }

    /// Announces what the feeds have brought, resumes the channels that were full, and follows the orders to close.
    fn write_channels(&mut self, gateway: &mut Gateway, service: &mut Service) {
        let channels = service.channels();
        channels.take_touched(Frontend::Redis, &mut self.touched);
        for &channel in &self.touched {
            let output = channels.get(channel).map_or(&[][..], |channel| channel.output());
            if self.cluster.feeds.announce(channel, output, gateway) {
                channels.consume(channel, output.len());
            }
            if channels.written(channel) {
                self.stalled.push(channel);
            }
        }
        for closing in service.take_closing(Frontend::Redis) {
            self.cluster.feeds.close(closing.client, gateway, service);
            if let Some(&connection) = self.peers.by_client.get(&closing.client) {
                gateway.halt(connection);
            }
        }
    }

    /// The periodic work.
    pub(crate) fn tick(&mut self, service: &mut Service, now: Instant) {
        let gateway = Rc::clone(&self.gateway);
        let gateway = &mut *gateway.borrow_mut();
        let flags = service.groups().and_then(|groups| {
            groups
                .views
                .with(|view| view.cluster.as_ref()?.config()?.keyspace_events.as_ref()?.parse().ok())
        });
        self.cluster.now = now;
        gateway.follow_changes(flags, &mut node_host!(self, service));
        self.cluster.feeds.tick(gateway, service, now, self.cluster.is_stopping);
        let groups = service.groups().map(Rc::as_ref);
        if gateway.wants_topology()
            && let Some(mut topology) = self.cluster.directory.topology(service.map(), groups, now)
        {
            topology.is_cut_off = groups.is_some_and(lacks_majorities);
            gateway.set_topology(topology);
        }
        if let Some(groups) = groups {
            self.broadcasts.tick(gateway, groups, now);
            // The majority goes on publishing.
            if gateway.counters().subscribers > 0 && lacks_majorities(groups) {
                gateway.messages_missed();
            }
        }
        self.follow_notices(gateway, service);
        for connection in gateway.replica_readers() {
            if let Some((client, _)) = self.peers.connections[connection].client {
                service.set_follows_leaders(client);
            }
        }
        self.natives.tick(gateway, &mut node_host!(self, service));
        gateway.tick();
        gateway.sample(|| (service.used_bytes(), service.count_libraries()));
        self.mover.tick(&mover_context!(self, gateway, service));
        self.tcp.resume();
    }

    /// Tells the gateway which shards have left this node, for its hold and its promises.
    fn follow_notices(&mut self, gateway: &mut Gateway, service: &mut Service) {
        let Some(groups) = service.groups() else { return };
        let shards = service.map().shards.iter().filter(|_| gateway.holds_writes());
        let moved: Vec<_> = shards.map(|shard| ![0, groups.node].contains(&shard.leader)).collect();
        let mut host = node_host!(self, service);
        gateway.follow_notices(|shard| moved.get(usize::from(shard)) == Some(&true), &mut host);
    }

    /// Answers other nodes' broadcasts, and gives the gateway the answers to its own.
    fn exchange(&mut self, gateway: &mut Gateway, service: &mut Service) {
        self.broadcasts.poll(gateway, service, self.cluster.now);
        while let Some((id, answers)) = self.broadcasts.next_ended() {
            let mut host = node_host!(self, service);
            gateway.broadcast_ended(id, &answers, &mut host);
        }
        self.broadcasts.follow_preparations(gateway, service, self.cluster.now);
    }

    fn poll(&mut self, gateway: &mut Gateway, service: &mut Service) {
        let mut refused = Vec::new();
        Rc::clone(&self.tcp).poll(&mut |socket, event| {
            if let Event::Accepted(remote, listener) = event {
                service.set_listener(Rc::clone(&self.gateway) as Rc<dyn Listener>);
                refused.extend(
                    self.accept(gateway, socket, remote, listener)
                        .is_none()
                        .then_some(socket),
                );
            } else if let Some(&Some(connection)) = self.peers.by_socket.get(socket) {
                self.handle(gateway, service, connection, &event);
            }
        });
        self.dismiss_over_limit(gateway);
        for socket in refused {
            let reply = self.tls.is_none().then(|| format!("-{MAX_CLIENTS_REACHED}\r\n"));
            self.tcp.close(socket, reply.unwrap_or_default().as_bytes());
        }
    }

    #[inline]
    fn dismiss_over_limit(&mut self, gateway: &mut Gateway) {
        while let Some(connection) = self.peers.over_limit.pop() {
            gateway.count_refusal();
            gateway.halt(connection);
        }
    }

    fn accept(&mut self, gateway: &mut Gateway, socket: SocketId, remote: SocketAddr, listener: usize) -> Option<()> {
        // It may turn out to be an administrator's, so it can have a reserved permit until it authenticates.
        let holder = Holder::at(remote.ip());
        let port = self.peers.ports.get(listener).copied().unwrap_or_default();
        if (port == Port::Sentinel && self.peers.sentinel_permits == 0) || !self.peers.permits.try_take(&holder, 1) {
            gateway.count_refusal();
            return None;
        }
        let Some(connection) = gateway.open(remote) else {
            self.peers.permits.give_back(&holder, 1);
            return None;
        };
        gateway.set_port(connection, port);
        self.peers.sentinel_permits -= usize::from(port == Port::Sentinel);
        let socket = Socket::new(socket, remote, self.tls.clone());
        let core = self.peers.core;
        self.peers
            .insert(connection, socket, ConnectionPermit { core, holder }, port);
        Some(())
    }

    fn handle(&mut self, gateway: &mut Gateway, service: &mut Service, connection: ConnectionId, event: &Event<'_>) {
        let Some(socket) = &mut self.peers.connections[connection].socket else {
            return;
        };
        match *event {
            Event::Accepted(..) => {}
            Event::Received(bytes) if socket.is_plaintext() => {
                let mut host = node_host!(self, service);
                gateway.execute(connection, bytes, &mut host);
            }
            Event::Received(bytes) if socket.is_handshaking() => {
                self.handshakes.push(connection, bytes, socket.is_new());
                // It is read on, which shows whether its client gives up.
                gateway.revisit(connection);
            }
            Event::Received(bytes) => self.decrypt(gateway, service, connection, bytes),
            Event::Backlog(has_backlog) => gateway.note_backlog(connection, has_backlog),
            Event::Sent(left) => {
                socket.is_sending = left > 0;
                gateway.sent(connection, left);
                if !socket.is_plaintext() {
                    gateway.revisit(connection);
                }
            }
            Event::Ended if self.handshakes.defers_end(connection) => {}
            Event::Ended => gateway.ended(connection, false),
            Event::Broken => gateway.ended(connection, true),
            Event::Paused => gateway.propose_move(connection),
        }
    }

    #[cold]
    fn advance_handshakes(&mut self, gateway: &mut Gateway, service: &mut Service) {
        for (connection, flight) in self.handshakes.take() {
            let is_new = self.peers.connections[connection]
                .socket
                .as_ref()
                .is_some_and(Socket::is_new);
            // A client that has gone cannot complete a handshake.
            if !(flight.has_ended && is_new) || socket::is_resp(&flight.bytes) {
                self.decrypt(gateway, service, connection, &flight.bytes);
            }
            if flight.has_ended {
                gateway.ended(connection, false);
            }
        }
    }

    /// Handles bytes that have arrived over TLS.
    fn decrypt(&mut self, gateway: &mut Gateway, service: &mut Service, connection: ConnectionId, bytes: &[u8]) {
        let Some(socket) = &mut self.peers.connections[connection].socket else {
            return;
        };
        match socket.received(bytes, connection, gateway) {
            Ok(false) => {}
            Ok(true) => {
                let mut host = node_host!(self, service);
                if let Ok(identity) = host.authenticate(connection, None) {
                    gateway.admit(connection, &identity);
                }
            }
            Err(error) => {
                tracing::debug!(remote = %socket.remote, %error, "TLS of a Redis connection failed");
                service.stats().redis_tls_failures += 1;
                gateway.ended(connection, true);
            }
        }
    }

    /// Submits the gateway's requests, which come in runs of one carrier.
    fn submit(&mut self, gateway: &mut Gateway, service: &mut Service, now: Instant) {
        let mut requests = gateway.poll_requests();
        let mut paused = Vec::new();
        let mut retrying = Vec::new();
        let mut rest = requests.drain(..);
        while let [(carrier, _), others @ ..] = rest.as_slice() {
            let len = 1 + others.iter().take_while(|(next, _)| next == carrier).count();
            let (_, channel) = self.peers.client_of(*carrier).expect("invariant: it has authenticated");
            let run = rest.by_ref().take(len);
            if !service.has_room() {
                retrying.extend(run);
                continue;
            }
            match service.intake(channel) {
                Intake::Open(mut submitter) => submitter.submit_all(run.map(|(_, request)| request), now),
                Intake::Retrying => retrying.extend(run),
                Intake::Paused => paused.extend(run),
            }
        }
        drop(rest);
        self.paused = paused.len();
        if !paused.is_empty() || !retrying.is_empty() {
            requests.extend(paused.into_iter().chain(retrying));
        }
        gateway.requeue(requests);
    }

    fn update_sockets(&mut self, gateway: &mut Gateway, service: &mut Service) {
        while let Some(connection) = gateway.poll_changed() {
            if self.natives.is_proxy(connection) {
                self.natives.update(connection, gateway, &mut node_host!(self, service));
                continue;
            }
            let open = &mut self.peers.connections[connection].socket;
            if let Some(socket) = open {
                socket.send(connection, gateway, &*self.tcp);
            }
            let state = gateway.state(connection);
            match (&open, state) {
                (Some(socket), State::Reading) if !self.handshakes.is_full(connection) => self.tcp.receive(socket.id),
                (Some(socket), State::ReadingBacklog) if !self.handshakes.is_full(connection) => {
                    self.tcp.receive_more(socket.id);
                }
                _ => {}
            }
            if let Some(socket) = open.take_if(|_| matches!(state, State::Closing | State::Closed)) {
                self.peers.by_socket[socket.id] = None;
                self.handshakes.remove(connection);
                socket.close(&*self.tcp);
            }
            if state == State::Closed {
                self.peers.disconnect(service, connection);
                if let Some(permit) = self.peers.take_permit(connection) {
                    self.peers.free(service, permit);
                }
                self.peers.sentinel_permits += usize::from(self.peers.connections[connection].port == Port::Sentinel);
                gateway.release(connection);
            }
        }
    }
}

struct NodeHost<'a> {
    service: &'a mut Service,
    peers: &'a mut Peers,
    cluster: &'a mut Cluster,
}

impl Host for NodeHost<'_> {
    fn authenticate(&mut self, connection: ConnectionId, token: Option<&str>) -> Result<String, String> {
        let socket = self.peers.connections[connection]
            .socket
            .as_ref()
            .ok_or("the connection is closed")?;
        let token = token.map(|token| Credentials::Token(token.to_owned()));
        let credentials = token.or_else(|| socket.certificate()).ok_or("no certificate")?;
        let client = self.service.connect(Frontend::Redis, &credentials, socket.remote)?;
        if !self.peers.assign_permit(self.service, connection, client) {
            self.service.disconnect(client);
            return Err(MAX_CLIENTS_REACHED.to_owned());
        }
        self.peers.connect(self.service, connection, client);
        Ok(self.service.identity(client).unwrap_or_default().to_owned())
    }

    fn is_administrator(&self, connection: ConnectionId) -> bool {
        let client = self.peers.connections[connection].client;
        client.is_some_and(|(client, _)| self.service.is_administrator(client))
    }

    fn may_add_events(&self, connection: ConnectionId) -> bool {
        self.service.may_add_events(self.peers.client(connection))
    }

    fn eviction_policy(&self, database: u8) -> String {
        self.service.eviction_policy(database)
    }

    fn is_workers_key(&self, database: u8, key: &[u8]) -> bool {
        self.service.is_workers_key(database, key)
    }

    fn is_cut_off(&mut self) -> bool {
        let now = self.cluster.now;
        self.cluster.verdict.take_if(|(_, until)| *until <= now);
        let judge = || {
            (
                self.service.groups().is_some_and(|groups| lacks_majorities(groups)),
                now + VERDICT_TIME,
            )
        };
        self.cluster.verdict.get_or_insert_with(judge).0
    }

    fn other_nodes(&self) -> Option<Vec<u64>> {
        let groups = self.service.groups()?;
        let view = groups.views.get();
        let others = view.members.keys().copied().filter(|node| *node != groups.node);
        (!view.targets.is_empty()).then(|| others.collect())
    }

    fn share(&mut self, connection: ConnectionId, sharing: &Sharing) -> bool {
        let Cluster { exchanges, now, .. } = self.cluster;
        let groups = self.service.groups();
        groups.is_some_and(|groups| exchanges.start(groups, connection, sharing, *now))
    }

    fn may_watch(&self, connection: ConnectionId, start: &[u8]) -> u16 {
        self.service.may_watch(self.peers.client(connection), start)
    }

    fn watch(&mut self, connection: ConnectionId, databases: u16, start: &[u8]) -> u16 {
        if active(Mutant::OpenPatternUnnotified) && start.is_empty() && databases.is_power_of_two() {
            return 0;
        }
        self.service
            .begin_watching(self.peers.client(connection), databases, start)
    }

    fn admit_message(&mut self, connection: ConnectionId, channel: (u8, &[u8]), len: usize) -> Result<bool, String> {
        // No message may follow the farewell. The command waits until its connection is closed.
        if self.cluster.is_stopping {
            return Ok(false);
        }
        self.service
            .admit_message(self.peers.client(connection), channel, len, self.cluster.now)
    }

    fn refuse(&mut self, connection: ConnectionId, operation: &str, action: &str) -> String {
        self.service
            .refuse_action(self.peers.client(connection), operation, action)
    }

    fn admit_flush(&mut self, connection: ConnectionId, operation: &str, database: Option<u8>) -> Result<(), String> {
        self.service
            .admit_flush(self.peers.client(connection), operation, database)
    }

    fn admit_library_change(&mut self, connection: ConnectionId) -> Result<(), String> {
        self.service.admit_library_change(self.peers.client(connection))
    }

    fn audit(&mut self, connection: ConnectionId, operation: &str) {
        self.service.audit_action(self.peers.client(connection), operation);
    }

    fn watchable(&self, connection: ConnectionId) -> Vec<(u16, Vec<u8>)> {
        self.service.watchable(self.peers.client(connection))
    }

    fn awaits_policy(&self, connection: ConnectionId) -> bool {
        self.service.awaits_policy(self.peers.client(connection))
    }

    fn may_read(&self, connection: ConnectionId, database: u8, key: &[u8]) -> bool {
        self.service.may_read(self.peers.client(connection), database, key)
    }

    fn sender(&self, carrier: Carrier, database: u8) -> Option<Sender> {
        self.service.sender(self.peers.client_of(carrier)?.0, database)
    }

    fn has_outage(&self, shard: u16) -> bool {
        self.service.groups().is_some_and(|groups| {
            let now = self.cluster.now;
            let view = groups.views.get();
            groups
                .outage(now, shard)
                .or(groups.outages.without_lease(now, &view))
                .is_some()
        })
    }

    fn authority(&self) -> Authority {
        let of = |view: &View| match view.members.len() {
            _ if view.managed => Authority::Controller,
            ..=1 => Authority::Node,
            _ => Authority::Files,
        };
        self.service
            .groups()
            .map_or(Authority::Node, |groups| groups.views.with(of))
    }

    fn feed(&mut self, database: u8, shard: u16, origin: FeedOrigin) -> Feed {
        self.cluster
            .feeds
            .want((database, shard), origin, self.service, self.cluster.now)
    }

    fn majority(&self) -> usize {
        let Some(groups) = self.service.groups() else { return 1 };
        // While a replica moves, one of the two lists has a node that does not vote.
        let shards = self.service.map().shards.iter();
        let voters = groups.views.with(|view| {
            let voters = shards
                .zip(&view.targets)
                .map(|(shard, targets)| shard.replicas.len().min(targets.len()));
            voters.min()
        });
        voters.unwrap_or(1) / 2 + 1
    }
}

/// Whether this node reaches no majority of the replicas of most shards.
fn lacks_majorities(groups: &GroupContext) -> bool {
    let is_reached = |node: &&u64| **node == groups.node || groups.transport.is_alive(**node);
    groups.views.with(|view| {
        let is_lost =
            |nodes: &&Vec<u64>| !nodes.is_empty() && 2 * nodes.iter().filter(is_reached).count() <= nodes.len();
        2 * view.targets.iter().filter(is_lost).count() > view.targets.len()
    })
}

/// Secret random bits.
pub(crate) fn draw_seed(env: &Env) -> u128 {
    let mut seed = [0; 16];
    env.fill_random(&mut seed);
    u128::from_le_bytes(seed)
}
