//! The configuration, and what all handlers share.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::FromRequestParts;
use generation_client::Client;
use generation_health::Status;
use generation_proto::shares::Holder;
use generation_proto::{Map, Operation, SlotTable};
use http::StatusCode;
use http::request::Parts;
use ipnet::IpNet;
use serde_json::Value;
use tokio::time::Instant;

use crate::backend::{Backend, Credentials, Starting};
use crate::budget::{Budget, Ledger};
use crate::caller::Caller;
use crate::collector::Collector;
use crate::error::ApiError;
use crate::mutex::lock;
use crate::permits::Tenant;
use crate::pipe::{Exchange, Mailbox, Pipe};
use crate::watchers::{Lease, Watchers};

/// How long a copy of the cluster map is used while no reply shows that it is outdated.
const ROUTES_LIFETIME: Duration = Duration::from_secs(1);

/// Polling interval of a request that waits for the node's start.
const START_POLL: Duration = Duration::from_millis(20);

/// How long the node's own client is kept unused. Its connections wake this thread and every node.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The server's limits. `docs/http.md` explains them.
#[derive(Debug, Clone)]
pub struct Config {
    /// The number of threads, at least 1.
    pub threads: usize,
    /// Names that a plaintext listener accepts as `Host`, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Origins whose pages may call the API, or `*`.
    pub cors_origins: Vec<String>,
    /// Proxies whose `X-Forwarded-For` is believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Open connections of the API listener.
    pub max_connections: usize,
    /// The longest request body, in bytes.
    pub max_body_bytes: usize,
    /// Bytes of all bodies in transit.
    pub buffer_bytes: usize,
    /// The time to execute a request.
    pub request_timeout: Duration,
    /// How long a client may stall while it sends or receives.
    pub io_timeout: Duration,
    /// How long a connection may stay without a request.
    pub idle_timeout: Duration,
    /// Where trace spans are exported; `None` turns tracing off.
    pub collector: Option<Collector>,
}

/// The node that the server runs in.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// Its id.
    pub id: u64,
    /// Its cluster's name.
    pub cluster: String,
    /// The software and its version.
    pub software: String,
}

/// Counters of the HTTP server.
#[derive(Debug)]
pub struct Counters {
    /// Open connections.
    pub connections: AtomicU64,
    /// Connections refused at the limit.
    pub connections_refused: AtomicU64,
    /// Connections closed because the client was too slow.
    pub connections_timed_out: AtomicU64,
    /// Open tunnels.
    pub tunnels: AtomicU64,
    /// Datagrams that a tunnel did not relay, because they were not between a client and a member.
    pub tunnel_datagrams_refused: AtomicU64,
    /// By status code.
    responses: [AtomicU64; 600],
}

impl Counters {
    /// The number of responses for each status code that has occurred.
    pub fn responses(&self) -> impl Iterator<Item = (u16, u64)> {
        let counts = self.responses.iter().map(|count| count.load(Ordering::Relaxed));
        (0..).zip(counts).filter(|(_, count)| *count > 0)
    }

    pub(crate) fn count(&self, status: StatusCode) {
        if let Some(count) = self.responses.get(usize::from(status.as_u16())) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A copy of the cluster map.
#[derive(Debug)]
pub(crate) struct Routes {
    pub(crate) map: Map,
    pub(crate) slots: SlotTable,
    /// The slots of the shards that the cluster was founded with. Idempotency keys go by these, so that a split renumbers no write.
    pub(crate) founding: SlotTable,
}

impl Routes {
    /// How many shards the cluster was founded with.
    pub(crate) fn founding_count(&self) -> u16 {
        self.founding.shard_of_slot(generation_proto::limits::SLOTS - 1) + 1
    }

    /// Whether a shard of a cluster of several nodes has one copy.
    pub(crate) fn has_one_copy(&self, shard: u16) -> bool {
        let shard = self.map.shards.get(usize::from(shard));
        self.map.nodes.len() > 1 && shard.is_some_and(|shard| shard.replicas.len() == 1)
    }

    /// The shard of a key of a database.
    pub(crate) fn shard_of(&self, caller: &Caller, database: u8, key: &[u8]) -> u16 {
        self.slots
            .shard_of_slot(caller.routing().placement.slot_of(database, key))
    }

    /// The shard of all keys of a database that begin with `prefix`, if that has a whole `{tag}`.
    pub(crate) fn shard_of_prefix(&self, caller: &Caller, database: u8, prefix: &[u8]) -> Option<u16> {
        let slot = caller.routing().placement.slot_of_prefix(database, prefix)?;
        Some(self.slots.shard_of_slot(slot))
    }

    /// The founding shard of a key of a database.
    pub(crate) fn founding_shard_of(&self, caller: &Caller, database: u8, key: &[u8]) -> u16 {
        self.founding
            .shard_of_slot(caller.routing().placement.slot_of(database, key))
    }
}

/// The state of every router. Clones share it.
#[derive(Clone)]
pub struct AppState(Arc<Shared>);

type Surveyed = Result<Arc<Value>, ApiError>;

struct Shared {
    config: Config,
    node: NodeInfo,
    backend: Arc<dyn Backend>,
    /// The first thread's, for the node's own pipe.
    exchange: Arc<Exchange>,
    budget: Arc<Ledger>,
    /// For responses that need no credentials, so that anonymous clients cannot take the API's memory.
    public_budget: Arc<Ledger>,
    watchers: Watchers,
    counters: Counters,
    is_stopping: AtomicBool,
    local: Mutex<Option<Arc<Pipe>>>,
    /// The map, and when its refresh last began.
    routes: Mutex<Option<(Arc<Routes>, Instant)>>,
    /// The node's own client, and when it was last asked for.
    client: tokio::sync::Mutex<Option<(Client, Instant)>>,
    /// The latest survey, and when it began.
    status: tokio::sync::Mutex<Option<(Instant, Surveyed)>>,
}

impl AppState {
    pub(crate) fn new(
        config: Config,
        node: NodeInfo,
        backend: Arc<dyn Backend>,
        exchange: Arc<Exchange>,
        mailbox: &Mailbox,
    ) -> Self {
        Self(Arc::new(Shared {
            budget: Ledger::within(Arc::clone(&mailbox.memory), config.buffer_bytes),
            public_budget: Ledger::new(config.buffer_bytes),
            watchers: Watchers::new(),
            config,
            node,
            backend,
            exchange,
            counters: Counters {
                connections: AtomicU64::new(0),
                connections_refused: AtomicU64::new(0),
                connections_timed_out: AtomicU64::new(0),
                tunnels: AtomicU64::new(0),
                tunnel_datagrams_refused: AtomicU64::new(0),
                responses: std::array::from_fn(|_| AtomicU64::new(0)),
            },
            is_stopping: AtomicBool::new(false),
            local: Mutex::default(),
            routes: Mutex::default(),
            client: tokio::sync::Mutex::default(),
            status: tokio::sync::Mutex::default(),
        }))
    }

    /// The server's limits.
    pub fn config(&self) -> &Config {
        &self.0.config
    }

    /// This node.
    pub fn node(&self) -> &NodeInfo {
        &self.0.node
    }

    /// The server's counters.
    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Bytes of bodies in transit.
    pub fn buffered_bytes(&self) -> usize {
        self.0.budget.used() + self.0.public_budget.used()
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.0.backend
    }

    /// See [`Backend::starting`].
    pub(crate) fn starting(&self) -> Option<Starting> {
        self.0.backend.starting()
    }

    /// Notes that the node is about to stop.
    pub(crate) fn announce_stop(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Whether clients should move to another node. This one may still serve.
    pub(crate) fn is_stopping(&self) -> bool {
        self.0.is_stopping.load(Ordering::Relaxed)
    }

    /// Waits until the cores run.
    pub(crate) async fn started(&self) {
        while self.starting().is_some() {
            tokio::time::sleep(START_POLL).await;
        }
    }

    /// The node as its own client, for metrics and health checks. Never use it for a request that a client supplied.
    pub async fn local(&self) -> Result<Caller, ApiError> {
        self.started().await;
        let pipe = {
            let mut local = lock(&self.0.local);
            local.take_if(|pipe| pipe.is_closed());
            let own = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
            Arc::clone(local.get_or_insert_with(|| self.0.exchange.open(Credentials::Local, own)))
        };
        Caller::on(pipe, None, self.0.config.request_timeout).await
    }

    /// A native client of the whole cluster, with the node's own permissions. Authorize the caller before you use it for them.
    pub async fn client(&self) -> Result<Client, ApiError> {
        let mut cached = self.0.client.lock().await;
        if let Some((client, used)) = &mut *cached {
            *used = Instant::now();
            return Ok(client.clone());
        }
        let client = self.0.backend.client().connect().await?;
        *cached = Some((client.clone(), Instant::now()));
        tokio::spawn(self.clone().drop_idle_client());
        Ok(client)
    }

    /// Drops the node's own client once it has been unused for [`CLIENT_IDLE_TIMEOUT`].
    async fn drop_idle_client(self) {
        loop {
            let mut cached = self.0.client.lock().await;
            cached.take_if(|(_, used)| used.elapsed() >= CLIENT_IDLE_TIMEOUT);
            let Some(used) = cached.as_ref().map(|(_, used)| *used) else {
                return;
            };
            drop(cached);
            tokio::time::sleep_until(used + CLIENT_IDLE_TIMEOUT).await;
        }
    }

    /// The document of `generation status --json`. Concurrent calls share one survey. Authorize the caller first.
    pub async fn status(&self) -> Result<Arc<Value>, ApiError> {
        let asked = Instant::now();
        let mut latest = self.0.status.lock().await;
        if let Some((_, status)) = latest.as_ref().filter(|(began, _)| *began >= asked) {
            return status.clone();
        }
        let began = Instant::now();
        let survey = async { Ok(Arc::new(Status::of(&self.client().await?).await?.json())) };
        let status: Surveyed = survey.await;
        *latest = Some((began, status.clone()));
        status
    }

    /// Makes the next [`AppState::client`] connect again, with the current certificate files.
    pub(crate) async fn forget_client(&self) {
        *self.0.client.lock().await = None;
        self.0.watchers.forget().await;
    }

    pub(crate) async fn lease_watch(&self, caller: &Caller) -> Result<Lease, ApiError> {
        self.0.watchers.lease(&*self.0.backend, caller.holder()).await
    }

    pub(crate) fn certificate_expiries(&self) -> Vec<(&'static str, u64)> {
        self.0.backend.certificate_expiries()
    }

    pub(crate) fn budget(&self, caller: &Caller) -> Budget {
        self.0.budget.of(caller.holder())
    }

    /// Whether connections have to keep their buffers small.
    pub(crate) fn is_crowded(&self) -> bool {
        let connections = self.0.counters.connections.load(Ordering::Relaxed);
        self.0.budget.is_crowded(connections as usize)
    }

    /// Completes when the node has next measured its free memory for a request that wants some.
    pub(crate) fn next_reading(&self) -> impl Future<Output = ()> {
        self.0.budget.next_reading()
    }

    /// The budget of a route that needs no credentials, or else the API's.
    pub(crate) fn budget_of(&self, is_public: bool, holder: Holder) -> Budget {
        if is_public {
            self.0.public_budget.of(holder)
        } else {
            self.0.budget.of(holder)
        }
    }

    /// Counts a request and its connection for the client that has authenticated.
    pub(crate) async fn assign_permit(&self, tenant: &Tenant, caller: &Caller) -> Result<(), ApiError> {
        let identity = tenant.identity.get_or_init(|| caller.holder());
        let permit = &tenant.permit;
        if permit.assign(identity, false) || (caller.is_administrator().await && permit.assign(identity, true)) {
            return Ok(());
        }
        tenant.refusal.get_or_init(|| ());
        self.0.counters.connections_refused.fetch_add(1, Ordering::Relaxed);
        let message = format!(
            "{} has its share of this node's HTTP connections (`http.max_connections`); close some, or use another node",
            caller.identity()
        );
        Err(ApiError::unavailable("too_many_connections", message))
    }

    /// The cluster map, of `epoch` or later if the node has that.
    pub(crate) async fn routes(&self, caller: &Caller, epoch: u32) -> Result<Arc<Routes>, ApiError> {
        let cached = match &mut *lock(&self.0.routes) {
            Some((routes, asked)) if routes.map.epoch >= epoch && asked.elapsed() < ROUTES_LIFETIME => {
                return Ok(Arc::clone(routes));
            }
            // Other requests go on with the copy while this one refreshes it.
            Some((routes, asked)) => {
                *asked = Instant::now();
                Some(Arc::clone(routes))
            }
            None => None,
        };
        let answer = match caller.ask(Operation::Map).await {
            Ok(answer) => answer,
            Err(error) => return cached.ok_or(error),
        };
        let unreadable = |_| generation_proto::reply::ReplyError("map");
        let (map, placement) = Map::decode_placed(answer.reply().body).map_err(unreadable)?;
        let founding = placement
            .founding()
            .map_or_else(|| map.ranges.clone(), Map::even_ranges);
        let routes = Arc::new(Routes {
            slots: SlotTable::new(&map.ranges, map.shards.len()).map_err(unreadable)?,
            founding: SlotTable::new(&founding, map.shards.len()).map_err(unreadable)?,
            map,
        });
        *lock(&self.0.routes) = Some((Arc::clone(&routes), Instant::now()));
        Ok(routes)
    }
}

impl FromRequestParts<AppState> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &AppState) -> Result<Self, ApiError> {
        let config = state.config();
        let caller = Self::of_request(parts, config.request_timeout, config.collector.is_some()).await?;
        let tenant = parts.extensions.get::<Arc<Tenant>>();
        let tenant = tenant.expect("invariant: every request carries its tenant");
        state.assign_permit(tenant, &caller).await.map(|()| caller)
    }
}
