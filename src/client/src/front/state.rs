//! The state that all clones of a client share.
//!
//! [`Inner`] owns it. The submodules are its parts: the seeds, the write sessions, and what commands, typed caches and queues remember
//! between calls. The modules `routing` and `requests` add the methods of [`Inner`] that send requests.

pub(super) mod command_keys;
pub(super) mod due_times;
mod failed_shards;
mod first_map;
pub(super) mod flights;
pub(super) mod invalidations;
pub(super) mod outages;
pub(super) mod own_changes;
mod per_shard;
pub(super) mod publishing;
pub(super) mod queue_state;
pub(super) mod rosters;
pub(super) mod running;
pub(super) mod seeds;
pub(super) mod sessions;
pub(super) mod turns;

use std::fmt;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use futures_util::future::{join, join_all};
use generation_proto::{Map, splitmix};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use self::command_keys::CommandKeys;
use self::failed_shards::FailedShards;
use self::first_map::FirstMap;
use self::flights::Flights;
use self::invalidations::Invalidations;
use self::outages::Outages;
use self::own_changes::OwnChanges;
use self::publishing::Publishing;
use self::queue_state::QueueState;
use self::rosters::Rosters;
use self::running::Running;
use self::seeds::{Resolver, Seeds};
use self::sessions::Sessions;
use self::turns::Turns;
use super::connections::health::Health;
use super::connections::manager::ConnectionManager;
use super::runtime::lifetime::{Cleanups, Restartable, Signal};
use super::transport::tls::Identity;
use super::transport::tunnel::{Transport, Tunnel};
use crate::core::consistency::Consistency;
use crate::core::error::ConnectError;
use crate::core::hedge::{HedgePolicy, Latencies};
use crate::core::metrics::Metrics;
use crate::core::refresh::Refresh;
use crate::core::retry::{Budget, RetryPolicy};
use crate::core::routing::Routes;
use crate::core::session::SessionToken;
use crate::core::silence::Hearing;

/// Effectively unlimited, but safe to add to an `Instant`.
pub(super) const FOREVER: Duration = Duration::from_hours(24 * 365 * 10);

/// How long a closing client waits for the releases of locks, the removals of registrations and the acknowledgements of jobs.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How many watches of near caches get a stream of their own, of a connection's 64. Further ones share a stream.
const NEAR_STREAMS: usize = 8;

/// A client's configuration.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) cluster: String,
    pub(crate) seeds: Vec<String>,
    pub(crate) resolver: Resolver,
    pub(crate) refresh_interval: Duration,
    pub(crate) name: String,
    pub(crate) timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) transport: Transport,
    pub(crate) retry: RetryPolicy,
    pub(crate) hedge: Option<HedgePolicy>,
    pub(crate) consistency: Consistency,
    pub(crate) follower_reads: bool,
    pub(crate) zone: Option<String>,
    /// It connects to the node at the seed, even if that was removed from its cluster.
    pub(crate) is_direct: bool,
}

/// The state shared by all clones of a client.
pub(crate) struct Inner {
    pub(super) settings: Settings,
    pub(super) connections: Arc<ConnectionManager>,
    pub(super) seeds: Seeds,
    pub(super) health: Arc<Health>,
    pub(super) routes: RwLock<Routes>,
    pub(super) first_map: FirstMap,
    /// The highest (epoch, index) observed in each shard.
    pub(super) seen: Mutex<Vec<(u32, u64)>>,
    /// A digest of a position of each shard that `seen` covers. Most replies repeat it, and need no lock.
    last_seen: Box<[AtomicU64]>,
    pub(super) budget: Budget,
    /// Latencies of hedged reads: relaxed, then linearizable.
    pub(super) latencies: [Latencies; 2],
    pub(super) counters: Counters,
    /// Whether shards have several replicas.
    pub(super) is_replicated: AtomicBool,
    /// Whether the map has more than one node.
    pub(super) has_several_nodes: AtomicBool,
    /// How many shards `routes` has.
    pub(super) shards: AtomicU16,
    random: Arc<AtomicU64>,
    pub(super) refresh: Mutex<Refresh>,
    /// Notified when a leader changes.
    pub(super) moved: Notify,
    /// The write sessions of all its exactly-once clients.
    pub(super) sessions: Arc<Sessions>,
    /// The keys that its typed caches are loading.
    pub(super) flights: Arc<Flights>,
    /// What its typed caches have put and invalidated.
    pub(super) cache_changes: Mutex<OwnChanges>,
    /// The invalidations of its typed caches that have yet to be delivered.
    pub(super) invalidations: Invalidations,
    pub(super) queues: QueueState,
    /// Its registrations.
    pub(super) rosters: Rosters,
    /// The requests of its typed caches that are known to fail.
    pub(super) outages: Arc<Outages>,
    pub(super) failed_shards: FailedShards,
    /// Permits for [`NEAR_STREAMS`].
    pub(super) near_streams: Semaphore,
    pub(super) background: Restartable,
    /// Raised when the client begins to close. Its connections stay open for the `cleanups`.
    pub(super) closing: Signal,
    pub(super) running: Running,
    pub(super) publishing: Publishing,
    pub(super) command_keys: CommandKeys,
    pub(super) cleanups: Cleanups,
    pub(super) turns: Turns,
    /// A random number, by which it recognizes its own locks.
    pub(super) id: u64,
    /// Origin of [`Inner::now`].
    origin: Instant,
}

/// Event counters. A request that succeeds at once updates none.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) redirects: AtomicU64,
    pub(super) retries: AtomicU64,
    pub(super) hedges: AtomicU64,
    pub(super) hedges_won: AtomicU64,
    pub(super) announced: AtomicU64,
    pub(super) forwarded: AtomicU64,
}

impl Counters {
    /// Counts a retry after `delay`, or a redirect if that is zero.
    pub(super) fn note_attempt(&self, delay: Duration) {
        let counter = if delay.is_zero() {
            &self.redirects
        } else {
            &self.retries
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts leader changes learned from announcements.
    pub(super) fn note_announced(&self, leaders: u64) {
        self.announced.fetch_add(leaders, Ordering::Relaxed);
    }
}

impl Inner {
    pub(crate) async fn connect(identity: Identity, settings: Settings) -> Result<Self, ConnectError> {
        let mut inner = Self::without_map(identity, settings)?;
        let (map, placement) = inner.seeds.map(&inner.connections).await?;
        let mut routes = Routes::new(map).map_err(|error| ConnectError::Handshake {
            peer: inner.settings.seeds.join(", "),
            reason: error.to_string(),
        })?;
        routes.place(placement);
        inner.seen = Mutex::new(vec![(0, 0); usize::from(routes.shards())]);
        inner.last_seen = (0..routes.shards()).map(|_| AtomicU64::new(0)).collect();
        inner.is_replicated = AtomicBool::new(routes.is_replicated());
        inner.has_several_nodes = AtomicBool::new(routes.map().nodes.len() > 1);
        inner.shards = AtomicU16::new(routes.shards());
        inner.routes = RwLock::new(routes);
        inner.first_map.set_known();
        Ok(inner)
    }

    /// The state of a client that has contacted no node.
    pub(crate) fn without_map(identity: Identity, settings: Settings) -> Result<Self, ConnectError> {
        let mut start = [0; 8];
        identity.random(&mut start)?;
        let random = Arc::new(AtomicU64::new(u64::from_le_bytes(start)));
        let origin = Instant::now();
        let health = Arc::new(Health::new(origin));
        let connections = {
            let random = random.clone();
            Arc::new(ConnectionManager::new(
                identity,
                settings.cluster.clone(),
                settings.name.clone(),
                settings.connect_timeout,
                settings.transport,
                health.clone(),
                Box::new(move || next_random(&random)),
            ))
        };
        let seeds = Seeds::new(
            settings.seeds.clone(),
            settings.resolver.clone(),
            settings.connect_timeout,
            settings.is_direct,
        );
        let routes =
            Routes::new(FirstMap::placeholder(&settings.cluster)).expect("invariant: the placeholder covers all slots");
        Ok(Self {
            budget: Budget::new(&settings.retry),
            settings,
            connections,
            seeds,
            health,
            last_seen: (0..generation_proto::limits::MAX_SHARDS)
                .map(|_| AtomicU64::new(0))
                .collect(),
            shards: AtomicU16::new(routes.shards()),
            routes: RwLock::new(routes),
            first_map: FirstMap::default(),
            seen: Mutex::new(vec![(0, 0)]),
            latencies: Default::default(),
            counters: Counters::default(),
            is_replicated: AtomicBool::new(false),
            id: next_random(&random),
            has_several_nodes: AtomicBool::new(false),
            random,
            refresh: Mutex::default(),
            moved: Notify::new(),
            sessions: Arc::default(),
            flights: Arc::default(),
            cache_changes: Mutex::default(),
            invalidations: Invalidations::default(),
            queues: QueueState::default(),
            rosters: Rosters::default(),
            outages: Arc::default(),
            failed_shards: FailedShards::default(),
            near_streams: Semaphore::new(NEAR_STREAMS),
            background: Restartable::default(),
            closing: Signal::default(),
            running: Running::default(),
            publishing: Publishing::default(),
            command_keys: CommandKeys::default(),
            cleanups: Cleanups::default(),
            turns: Turns::default(),
            origin,
        })
    }

    /// The time for [`crate::core`].
    pub(super) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.settings.cluster
    }

    pub(crate) fn current_map(&self) -> Map {
        self.read_routes().current_map()
    }

    pub(crate) fn retries_left(&self) -> u32 {
        self.budget.left()
    }

    pub(crate) fn metrics(&self) -> Metrics {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let connections = self.connections.open_connections();
        let is_silent = |node: u64| {
            let mut of_node = connections.iter().filter(|connection| connection.peer.node == node);
            of_node.any(|connection| connection.is(Hearing::Silent))
        };
        let routes = self.read_routes();
        let nodes = routes.map().nodes.iter();
        Metrics {
            requests: self.health.sent(),
            redirects: read(&self.counters.redirects),
            retries: read(&self.counters.retries),
            hedges: read(&self.counters.hedges),
            hedges_won: read(&self.counters.hedges_won),
            announced: read(&self.counters.announced),
            retries_left: self.budget.left(),
            map_epoch: routes.epoch(),
            near: None,
            nodes: nodes
                .map(|node| {
                    let health = self.health.of(node.id);
                    health.metrics(node.addr.to_string(), is_silent(node.id))
                })
                .collect(),
        }
    }

    pub(crate) fn permits_taken(&self) -> usize {
        self.connections.permits_taken()
    }

    pub(crate) fn random(&self) -> u64 {
        next_random(&self.random)
    }

    pub(crate) fn read_routes(&self) -> std::sync::RwLockReadGuard<'_, Routes> {
        self.routes.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write_routes(&self) -> std::sync::RwLockWriteGuard<'_, Routes> {
        self.routes.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn session_token(&self) -> SessionToken {
        let mut token = SessionToken::new();
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        for (shard, &(epoch, index)) in seen.iter().enumerate().filter(|(_, seen)| seen.1 != 0) {
            token.observe(shard as u16, epoch, index);
        }
        token
    }

    pub(crate) fn on_wire(&self, consistency: &Consistency, shard: u16) -> generation_proto::Consistency {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let shards = self.shards.load(Ordering::Relaxed);
        // A shard that the map lacks was split off, maybe from this one, whose replicas may not know that yet.
        let is_map_behind = match consistency {
            Consistency::ReadYourWrites => seen.len() > shards.into(),
            Consistency::Session(token) => token.reaches(shards),
            Consistency::Linearizable | Consistency::Stale(_) => false,
        };
        if is_map_behind {
            return generation_proto::Consistency::Linearizable;
        }
        consistency.on_wire(shard, seen.get(usize::from(shard)).copied().unwrap_or_default())
    }

    pub(crate) fn observe(&self, shard: u16, epoch: u32, index: u64) {
        // An index has 48 bits.
        let digest = u64::from(epoch) << 48 ^ index;
        // A client that connected before its cluster was bootstrapped may have learnt of more shards since.
        let last = self.last_seen.get(usize::from(shard));
        if index == 0 || last.is_some_and(|last| last.load(Ordering::Acquire) == digest) {
            return;
        }
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if (seen.len()..generation_proto::limits::MAX_SHARDS).contains(&shard.into()) {
            seen.resize(usize::from(shard) + 1, (0, 0));
        }
        if let Some(seen) = seen.get_mut(usize::from(shard)) {
            *seen = (*seen).max((epoch, index));
            if let Some(last) = last {
                last.store(digest, Ordering::Release);
            }
        }
    }

    /// Ends watches and waits for locks, and finishes releases and sessions. Then it closes all connections and notifies the nodes, which
    /// would otherwise keep them until the idle timeout.
    pub(crate) async fn close(self: &Arc<Self>) {
        self.closing.raise();
        let cleanups = async {
            self.cleanups.wait().await;
            self.close_sessions(&self.queues.sessions).await;
        };
        let _ = join(timeout(CLEANUP_TIMEOUT, cleanups), self.close_sessions(&self.sessions)).await;
        let connections = self.connections.close();
        self.moved.notify_waiters();
        join_all(connections.iter().map(|connection| connection.close_sent())).await;
        let tunnels = connections.iter().filter_map(|open| open.peer.tunnel.as_deref());
        join_all(tunnels.map(Tunnel::close)).await;
    }

    /// A request's own timeout, or else the client's.
    pub(super) fn allowed(&self, timeout: Option<Duration>) -> Duration {
        timeout.unwrap_or(self.settings.timeout).min(FOREVER)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.connections.close();
    }
}

/// Prints as the client does, because the public builders that hold it derive `Debug`.
impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("cluster", &self.cluster())
            .finish_non_exhaustive()
    }
}

/// The next number of a generator that threads share: for jitter, not for secrets.
fn next_random(state: &AtomicU64) -> u64 {
    splitmix::next(&mut state.fetch_add(splitmix::GAMMA, Ordering::Relaxed))
}
