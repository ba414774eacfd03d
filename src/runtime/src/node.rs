//! One node of this process: from a checked configuration to running cores, and from a request to stop to their end.

mod dry_run;
mod raise;
mod read_only;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use generation_backup::destination::Destination;
use generation_engine::journal::RecoveryError;
use generation_engine::journal::identity::IdentityError;
use generation_engine::{MAX_VALUE_BYTES, Policy, ShardConfig};
use generation_env::types::access::{AccessConfig, PolicyFile};
use generation_env::types::bridge::Bridge;
use generation_env::types::cache;
use generation_env::types::config::{CoreConfig, Durability, Membership, NodeLimits, Replication, Timing};
use generation_env::types::databases::DatabasesConfig;
use generation_env::types::gossip::{Fact, Gossip, Place, Update};
use generation_env::types::host::Layout;
use generation_env::types::identity::Authorize;
use generation_env::types::memory::{MemoryBound, MemoryProbe};
use generation_env::types::paths::CONTROLLER_DIRECTORY;
use generation_env::types::peers::{PeerLimits, PeerNode, PeersConfig};
use generation_env::types::policy::StoredPolicies;
use generation_env::types::progress::StartProgress;
use generation_env::types::splits::SplitSignals;
use generation_env::types::ticks::CoreTicks;
use generation_env::{CoreId, Environment as _};
use generation_host::config::{self, Config, ConfigError, IoBackend, JournalShare};
use generation_host::directory::{DataDirectory, DirectoryError};
use generation_host::gossip_keys::{KeyFileError, KeyRing};
use generation_host::policy_file::{self, PolicyFileError, Reloaded};
use generation_host::preflight::{self, PreflightError};
use generation_host::tls::https::Https;
use generation_host::tls::identity::{Identity, Role};
use generation_host::tls::load::{Certificates, LoadError};
use generation_host::tls::reload;
use generation_node::raise::Refusal;
use generation_node::{RedisListener, StartError};
use generation_peers::Peers;
use generation_quic::{ClientCrypto, ServerCrypto};
use generation_raft::journal::OpenError;
use generation_raft::replica::ReplicaError;

use crate::addresses::{self, Addresses};
use crate::backend::{Backend, Choice};
use crate::backups::Backups;
use crate::env::Shared;
use crate::executors::{ExecutorError, Executors, IdleCore, StartFailure, core_directory};
use crate::gossip::{GossipError, UdpGossip};
use crate::http::{Http, HttpError, Unstarted};
use crate::layout::{self, LayoutError, Restart};
use crate::net::port::{self, PortError};
use crate::redis::{ListenError, Listener};

/// Why a node did not start, or how it ended.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificates.
    #[error(transparent)]
    Tls(#[from] LoadError),
    /// The access policy's file.
    #[error("access.policy_file: {0}")]
    PolicyFile(#[from] PolicyFileError),
    /// TLS refuses its own configuration.
    #[error("TLS cannot be set up: {0}")]
    Crypto(String),
    /// The machine lacks something.
    #[error(transparent)]
    Preflight(#[from] PreflightError),
    /// The port.
    #[error(transparent)]
    Port(#[from] PortError),
    /// The gossip keys.
    #[error(transparent)]
    GossipKeys(#[from] KeyFileError),
    /// Gossip.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The data directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The format of the data directory or of the cluster is too old.
    #[error(transparent)]
    Format(#[from] Refusal),
    /// The thread of the backup schedule.
    #[error("cannot start the backup schedule: {0}")]
    Backups(std::io::Error),
    /// The thread that resolves names.
    #[error("cannot start the resolver thread: {0}")]
    Resolver(std::io::Error),
    /// The HTTP server.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The Redis listener.
    #[error(transparent)]
    Redis(#[from] ListenError),
    /// The executors.
    #[error(transparent)]
    Executors(#[from] ExecutorError),
    /// What a core keeps is of another cluster, node or release, or cannot be read or written.
    #[error("{}: {error}", .directory.display())]
    Core {
        /// The core's directory.
        directory: PathBuf,
        /// What it said.
        error: Box<StartError>,
    },
    /// What a core keeps is damaged.
    #[error(
        "{file}: {damage}; nothing was changed. If the other nodes are healthy and form a majority, run \
         `generation repair --data-dir {directory} --discard {file}` and follow its instructions: this node's \
         replicas then rejoin under new ids and resync from peers. A standalone node must be restored from a \
         backup of {directory}",
        file = .file.display(), directory = .directory.display()
    )]
    Damaged {
        /// The node's data directory.
        directory: PathBuf,
        /// The damaged file, or the directory it is missing from.
        file: PathBuf,
        /// What is wrong, and where.
        damage: String,
    },
}

impl From<LayoutError> for NodeError {
    fn from(error: LayoutError) -> Self {
        match error {
            LayoutError::Config(error) => error.into(),
            LayoutError::Directory(error) => error.into(),
        }
    }
}

impl NodeError {
    /// The configuration key that the error is about.
    pub fn key(&self, config: &Config) -> Option<&'static str> {
        match self {
            Self::Config(ConfigError::Value { key, .. }) | Self::Http(HttpError::Listen { key, .. }) => Some(key),
            Self::Redis(error) => Some(error.key),
            Self::Tls(error) => {
                let mut files = reload::files(config).into_iter();
                files.find(|(_, path)| path == error.path()).map(|(key, _)| key)
            }
            Self::PolicyFile(_) => Some("access.policy_file"),
            Self::Preflight(error) => error.key(),
            Self::Port(_) => Some("listen"),
            Self::GossipKeys(_) => Some("gossip.key_file"),
            Self::Gossip(GossipError::Port(_)) => Some("gossip.listen"),
            Self::Format(Refusal::Capped { .. }) => Some("cluster.max_format"),
            Self::Directory(DirectoryError::Durability { .. }) => Some("durability"),
            Self::Directory(_) | Self::Core { .. } => Some("data_dir"),
            _ => None,
        }
    }

    /// Why `core` of the node with this data directory was not opened.
    fn of_core(data: &Path, core: CoreId, error: StartError) -> Self {
        let own = core_directory(data, core);
        match error {
            StartError::Controller(error) => Self::of_directory(data, own.join(CONTROLLER_DIRECTORY), *error),
            StartError::OfCore(core, error) => Self::of_core(data, core, *error),
            error => Self::of_directory(data, own, error),
        }
    }

    /// Why what a core, or its part in the controller, keeps in the directory `own` was not opened.
    fn of_directory(data: &Path, own: PathBuf, error: StartError) -> Self {
        let damaged = |file: PathBuf, damage: String| Self::Damaged {
            directory: data.to_owned(),
            file,
            damage,
        };
        let core = |directory: PathBuf, error: StartError| Self::Core {
            directory,
            error: Box::new(error),
        };
        match error {
            StartError::Journal(OpenError::Corrupt {
                error: RecoveryError::ForeignJournal { .. } | RecoveryError::UnsupportedVersion { .. },
                ..
            }) => core(own, error),
            StartError::Journal(OpenError::Corrupt { file, error }) => damaged(own.join(file), error.to_string()),
            StartError::Journal(OpenError::Identity(error @ IdentityError::Damaged)) => {
                damaged(own.join("journal/identity"), error.to_string())
            }
            StartError::Replica(ReplicaError::Snapshots { shard, error }) if error.kind() == ErrorKind::InvalidData => {
                let own = own.join("snapshots");
                let verify = format!("`generation snapshot verify {}` names the file", own.display());
                damaged(
                    own,
                    format!("a snapshot of shard {shard} is corrupt ({error}; {verify})"),
                )
            }
            error => core(own, error),
        }
    }
}

/// What was found good before anything is touched.
pub struct Prepared {
    /// The node's certificates.
    pub certificates: Arc<Certificates>,
    /// What works, but probably not as well as intended: one line for each.
    pub warning: Option<String>,
    /// The shard count and the epoch that it is to serve with.
    pub layout: Layout,
    /// The most memory that it will take.
    pub memory_bound: MemoryBound,
    /// The backend that its cores are to use.
    pub io: Choice,
    /// With how many cores it is to serve.
    cores: u16,
    /// What its journals take, if it has any.
    journal: Option<JournalShare>,
    /// Where its backups go, if it takes any.
    destination: Option<Arc<dyn Destination>>,
    https: Arc<Https>,
    redis_tls: Arc<Https>,
}

impl Prepared {
    /// Checks the configuration, the certificates, the gossip keys, and what the machine must have.
    pub fn new(config: &Config) -> Result<Self, NodeError> {
        config.validate()?;
        let destination = config.backup.open()?;
        let certificates = Certificates::load(config.tls_files())?;
        let member = config.member(node_id(&certificates.identity()))?;
        let cores = member.map(|member| member.cores).or(config.cores);
        let cores = cores.unwrap_or_else(|| config.default_cores(preflight::processors()));
        let config = &layout::resolve(config, cores)?;
        // The budget may depend on the cores.
        Config {
            cores: Some(cores),
            ..config.clone()
        }
        .validate()?;
        preflight::check(config, cores)?;
        let io = Choice::of(config.io_backend)?;
        if let Some(path) = &config.gossip.key_file {
            KeyRing::load(path)?;
        }
        if let Some(path) = &config.access.policy_file {
            policy_file::load(path)?;
        }
        let journal = config
            .is_replicated()
            .then(|| config.journal_share(cores, preflight::raise_open_files()))
            .transpose()?;
        Ok(Self {
            memory_bound: memory_bound(config, cores),
            https: Https::load(
                "http",
                config.http.certificate.as_deref(),
                config.http.key.as_deref(),
                &certificates,
            )?,
            redis_tls: Https::load(
                "redis",
                config.redis.certificate.as_deref(),
                config.redis.key.as_deref(),
                &certificates,
            )?,
            warning: journal
                .and_then(|share| config.journal_warning(&share, cores))
                .into_iter()
                .chain(config.backup.warning())
                .chain(config.backup.placement_warning(&config.data_dir))
                .chain(addresses::warning(config, node_id(&certificates.identity())))
                .chain(preflight::socket_warning(config))
                .chain(config.memory_warning(cores, preflight::memory_bytes()))
                .reduce(|first, second| format!("{first}\n{second}")),
            certificates,
            layout: Layout {
                shards: config.shards,
                epoch: config.cluster.epoch,
            },
            io,
            cores,
            journal,
            destination,
        })
    }
}

fn node_id(identity: &Identity) -> u64 {
    match identity.role {
        Role::Node(id) => id,
        Role::Client(_) | Role::Admin(_) => unreachable!("Certificates::load takes a node's only"),
    }
}

/// A node that runs.
pub struct Node {
    /// Who it is.
    pub identity: Identity,
    /// Where it listens.
    pub address: SocketAddr,
    /// Its certificates, for reloading them.
    pub certificates: Arc<Certificates>,
    /// Whether it has stopped itself in order to be started again, which is the caller's to do.
    pub restart: Arc<Restart>,
    gossip: Option<Arc<UdpGossip>>,
    backups: Backups,
    http: Option<Http>,
    redis: Option<(Arc<Listener>, Arc<Https>)>,
    executors: Executors<()>,
    directory: DataDirectory,
}

impl Node {
    /// Checks what the machine must have and starts the node. It serves when this returns. `directory` is the data
    /// directory if the caller holds it already. `progress` counts the start's work. `ended` is called, on any thread,
    /// for each core that has ended.
    pub fn start(
        config: &Config,
        directory: Option<DataDirectory>,
        progress: StartProgress,
        ended: impl Fn(CoreId) + Clone + Send + 'static,
    ) -> Result<Self, NodeError> {
        Self::start_with_bridge(config, directory, None, progress, ended)
    }

    /// As [`Node::start`], with a front end of the caller's. A node has one bridge, so `[http]` must have no listener.
    pub fn start_with_bridge(
        config: &Config,
        directory: Option<DataDirectory>,
        bridge: Option<Arc<dyn Bridge>>,
        progress: StartProgress,
        ended: impl Fn(CoreId) + Clone + Send + 'static,
    ) -> Result<Self, NodeError> {
        let ended = Mutex::new(ended);
        let ended = move |core| ended.lock().unwrap_or_else(PoisonError::into_inner)(core);
        Self::open(config, directory, bridge, progress, Arc::new(ended))
    }

    /// It has no type parameter, so that the executors' generic code is compiled here once, and not in each caller's crate.
    fn open(
        config: &Config,
        directory: Option<DataDirectory>,
        bridge: Option<Arc<dyn Bridge>>,
        progress: StartProgress,
        ended: Arc<dyn Fn(CoreId) + Send + Sync>,
    ) -> Result<Self, NodeError> {
        let prepared = Prepared::new(config)?;
        for warning in prepared.warning.iter().flat_map(|all| all.lines()) {
            tracing::warn!("{warning}");
        }
        let least_format = prepared.least_format(config, directory.is_some())?;
        let Prepared {
            certificates,
            layout,
            io,
            cores,
            journal,
            destination,
            https,
            redis_tls,
            ..
        } = prepared;
        let directory = match directory {
            Some(directory) => directory,
            None => DataDirectory::open(&config.data_dir)?,
        };
        directory.made_for(config.durability)?;
        let written = config;
        let restart = Restart::new(config, cores);
        let config = &effective(written, layout, node_id(&certificates.identity()), &directory)?;
        let bound = memory_bound(config, cores);
        crate::net::buffers::start(&bound);
        crate::memory_thread::reserve_heap(bound.total_bytes());
        let port = port::open(config.listen, cores, config.socket_buffer_bytes(cores))?;
        let address = port.address;
        let identity = directory.identity()?;
        let (idle, backend) = start_cores(config, cores, io)?;
        let start = Start {
            epoch: epoch(config, journal.as_ref(), &directory)?,
            directory: identity,
            secret: directory.secret()?,
            journal,
            cores,
            backend,
        };
        let mut core = core_config(config, &certificates, address, &start)?;
        core.node_limits.least_format = least_format;
        let gossip = gossip(config, &directory, &core, address)?;
        core.gossip = gossip.clone().map(|gossip| -> Arc<dyn Gossip> { gossip });
        core.restarter = Some(Arc::clone(&restart) as _);
        if journal.is_some() {
            let addresses = Addresses::start(written, (core.node, core.addr), gossip.as_ref(), Arc::clone(&restart));
            core.peers.addresses = Some(addresses.map_err(NodeError::Resolver)?);
        }
        let mut backups = Backups::new(config, &core, address);
        core.backup_schedule = Some(backups.report());
        (core.bridge, core.progress) = (bridge, progress);
        let http = Unstarted::bind(config, &mut core, address, cores, https)?;
        let listener = Listener::bind(config, (&written.advertised(core.node), core.addr), cores, &redis_tls)?;
        let redis = listener.clone().map(|listener| (listener, redis_tls));
        let http = http.map(Unstarted::start).transpose()?;
        let data = directory.path().to_owned();
        let gateway = config.redis.gateway();
        let executors = Executors::open(
            idle,
            port,
            directory.path(),
            move |env| {
                let mut core = core.clone();
                core.mtu_discovery = !env.may_fragment();
                let peers = Peers::new(&env.handle(), &core);
                let listener = listener.clone();
                let data = data.clone();
                let gateway = gateway.clone();
                async move {
                    let opened = generation_node::open(env.handle(), core.clone(), peers).await;
                    let mut opened = opened.map_err(|error| NodeError::of_core(&data, env.core(), error))?;
                    let listener = listener.map(|listener| listener.open(&env)).transpose()?;
                    opened.serve_redis(listener.unwrap_or_else(|| RedisListener::unbound(gateway)), &core);
                    Ok::<_, NodeError>(opened.run())
                }
            },
            move |core| ended(core),
        );
        let executors = executors.map_err(|failure| match failure {
            StartFailure::Executor(error) => error.into(),
            StartFailure::Open { error, .. } => error,
        })?;
        directory.delete_removed_cores();
        attach(&executors, &restart, http.as_ref(), gossip.as_deref());
        backups
            .schedule(&config.backup, destination)
            .map_err(NodeError::Backups)?;
        Ok(Self {
            identity: certificates.identity(),
            address,
            certificates,
            restart,
            gossip,
            http,
            redis,
            backups,
            executors,
            directory,
        })
    }

    /// Its id.
    pub fn id(&self) -> u64 {
        node_id(&self.identity)
    }

    /// What it hears and tells beside its shards, if it gossips.
    pub fn gossip(&self) -> Option<&Arc<UdpGossip>> {
        self.gossip.as_ref()
    }

    /// The URL of its HTTP API, if it serves one.
    pub fn http_url(&self) -> Option<&str> {
        self.http.as_ref()?.urls.api.as_deref()
    }

    /// Where it listens for Redis clients, if it does.
    pub fn redis_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref().map(|(listener, _)| listener.address)
    }

    /// Where it listens for Redis Cluster clients, if it does.
    pub fn redis_cluster_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref()?.0.cluster_address
    }

    /// Where it gives its true role to Redis clients, if it does.
    pub fn redis_role_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref()?.0.role_address
    }

    /// Where its Sentinel listens, if it has one.
    pub fn sentinel_address(&self) -> Option<SocketAddr> {
        self.redis.as_ref()?.0.sentinel_address
    }

    /// The URL of its metrics listener, if it has one.
    pub fn metrics_url(&self) -> Option<&str> {
        self.http.as_ref()?.urls.metrics.as_deref()
    }

    /// Reads its certificates again. On an error those in use stay in use.
    pub fn reload_certificates(&self) -> Result<(), LoadError> {
        self.certificates.reload()?;
        self.redis.iter().try_for_each(|(_, tls)| tls.reload())?;
        self.http.as_ref().map_or(Ok(()), Http::reload_certificates)
    }

    /// Replaces its backup schedule, and abandons a backup that is running. On an error the present schedule goes on.
    pub fn reschedule_backups(&mut self, backup: &config::Backup) -> Result<(), NodeError> {
        let destination = backup.open()?;
        backup.check_writable()?;
        self.backups.schedule(backup, destination).map_err(NodeError::Backups)
    }

    /// Sends load balancers and HTTP clients to other nodes. It serves on until it is stopped.
    pub fn announce_stop(&self) {
        if let Some(http) = &self.http {
            http.announce_stop();
        }
    }

    /// A handle to stop it from any thread.
    pub fn shared(&self) -> Arc<Shared> {
        self.executors.shared()
    }

    /// Waits until it has ended.
    pub fn join(self) -> Result<(), NodeError> {
        drop(self.backups);
        self.executors.join()?;
        // After the cores, whose last replies it delivers.
        drop(self.http);
        if let Some(node) = self.restart.old_peer() {
            return Err(Refusal::OldPeer { node }.into());
        }
        Ok(self.restart.finish(&self.directory)?)
    }
}

/// Starts the cores' threads, and logs their backend. The rings of all cores may fail where the one ring of the probe did not.
fn start_cores(config: &Config, cores: u16, mut io: Choice) -> Result<(Vec<IdleCore<()>>, Backend), ExecutorError> {
    let cpus = preflight::pinned(config, cores);
    let start = |backend| IdleCore::start_all(backend, cores, cpus.as_deref(), config.redis.listen.is_some());
    let idle = match start(io.backend) {
        Err(error) if io.backend == Backend::IoUring && config.io_backend == IoBackend::Auto => {
            let remedy = preflight::shortage::remedy(&error.to_string());
            let remedy = remedy.map_or_default(|remedy| format!("; {remedy}"));
            io = Choice::fallback(&format_args!("io_uring fails ({error}){remedy}"));
            start(io.backend)?
        }
        started => started?,
    };
    tracing::info!("I/O backend: {io}");
    Ok((idle, io.backend))
}

/// The epoch of the map that the node starts with.
fn epoch(config: &Config, journal: Option<&JournalShare>, directory: &DataDirectory) -> Result<u32, DirectoryError> {
    let clustered = !config.cluster.nodes.is_empty() || config.cluster.is_managed();
    match journal {
        None => directory.next_epoch(config.cluster.epoch),
        Some(_) if clustered => Ok(config.cluster.epoch),
        Some(_) => directory.first_epoch(),
    }
}

/// `written` with the node's layout, and with the address of its advertised name.
fn effective(written: &Config, layout: Layout, node: u64, directory: &DataDirectory) -> Result<Config, NodeError> {
    let mut config = written.clone();
    (config.shards, config.cluster.epoch) = (layout.shards, layout.epoch);
    if layout.epoch != written.cluster.epoch {
        directory.keep_layout(layout)?;
    }
    if written.advertised(node).name().is_some() {
        config.advertise = Some(addresses::own(written, node, directory)?.into());
    } else if written.detects_address() {
        config.advertise = Some(addresses::detect(written)?.into());
    }
    Ok(config)
}

/// The core that is woken when gossip has brought something.
const GOSSIP_CORE: CoreId = 0;

/// Starts gossip, if it is configured. The node tells where it is and which release it is of.
fn gossip(
    config: &Config,
    directory: &DataDirectory,
    core: &CoreConfig,
    address: SocketAddr,
) -> Result<Option<Arc<UdpGossip>>, NodeError> {
    if config.gossip.key_file.is_none() {
        return Ok(None);
    }
    let generation = directory.next_generation()?;
    let Some(settings) = config.gossip_settings(address, core.node, &core.cluster, generation) else {
        return Ok(None);
    };
    let gossip = UdpGossip::start(settings)?;
    let place = Place {
        addr: core.addr,
        zone: config.cluster.zone.clone(),
    };
    for fact in [Fact::Place(place), Fact::Release(core.software.clone())] {
        gossip.publish(Update::Announce(fact));
    }
    tracing::info!(address = %gossip.address(), generation, "gossiping");
    Ok(Some(Arc::new(gossip)))
}

/// What a start finds in, or takes from, the data directory.
struct Start {
    epoch: u32,
    /// Identity of the directory.
    directory: u128,
    /// Key material of the transport.
    secret: [u8; 32],
    journal: Option<JournalShare>,
    cores: u16,
    backend: Backend,
}

fn other_nodes(config: &Config, node: u64) -> Vec<PeerNode> {
    let others = config.cluster.nodes.iter().filter(|member| member.id != node);
    let others = others.map(|member| PeerNode {
        id: member.id,
        addr: (member.addr.socket_addr()).unwrap_or((Ipv4Addr::UNSPECIFIED, member.addr.port()).into()),
        cores: member.cores,
        directory: None,
    });
    others.collect()
}

const fn durability(config: &Config) -> Durability {
    match config.durability {
        config::Durability::Sync => Durability::Sync,
        config::Durability::Memory => Durability::Memory,
        config::Durability::Cache => Durability::Cache,
    }
}

fn policy(config: &Config) -> Policy {
    match config.policy() {
        config::Policy::Lru => Policy::Lru,
        config::Policy::S3Fifo => Policy::S3Fifo,
        config::Policy::NoEvict => Policy::NoEvict,
    }
}

fn core_config(
    config: &Config,
    certificates: &Arc<Certificates>,
    address: SocketAddr,
    start: &Start,
) -> Result<CoreConfig, NodeError> {
    let crypto = |error: &dyn std::fmt::Display| NodeError::Crypto(error.to_string());
    let tls = certificates
        .server_config(&[generation_proto::ALPN_CLIENT, generation_proto::ALPN_PEER])
        .map_err(|error| crypto(&error))?;
    let dialling = certificates
        .dialling_config(generation_proto::ALPN_PEER)
        .map_err(|error| crypto(&error))?;
    let identity = certificates.identity();
    let node = node_id(&identity);
    let cluster = identity.cluster;
    let shards = u64::from(config.shards);
    let mut seed = [0; 16];
    let mut incarnation = [0; 8];
    for bytes in [&mut seed[..], &mut incarnation[..]] {
        getrandom::fill(bytes).map_err(|error| crypto(&error))?;
    }
    let (low, high) = seed.split_at(8);
    let word = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("invariant: eight bytes"));
    let mut advertised = config.advertised(node).socket_addr().unwrap_or(config.listen);
    if config.advertise.is_none() {
        // The real port, where any was asked for.
        advertised.set_port(address.port());
    }
    let quic_limits = generation_quic::Limits::default();
    Ok(CoreConfig {
        cluster: cluster.clone(),
        node,
        addr: advertised,
        shards: config.shards,
        epoch: start.epoch,
        replication: start.journal.map(|journal| Replication {
            // A node that is alone is a cluster by itself.
            cluster: config.cluster.id.unwrap_or(start.directory),
            durability: durability(config),
            segment_bytes: journal.segment_bytes,
            segments: journal.segments,
            snapshot_bytes: journal.snapshot_bytes,
            timing: Timing {
                lease_reads: config.cluster.lease_reads,
                ..Timing::of(config.cluster.heartbeat)
            },
            membership: if config.cluster.is_managed() {
                Membership::Managed {
                    zone: config.cluster.zone.clone(),
                }
            } else {
                Membership::Fixed
            },
        }),
        shard: ShardConfig {
            budget_bytes: config.budget_bytes(start.cores) / shards,
            max_records: config.memory.max_records.map(|records| records / shards),
            policy: policy(config),
            seed: [word(low), word(high)],
            // What the log holds was let in by whoever led then, and every replica has to take it, whatever its own file says.
            max_value_bytes: MAX_VALUE_BYTES,
        },
        stored_policies: (config.memory.policy.is_none()).then(|| StoredPolicies::new(start.cores)),
        // The configuration has been validated.
        databases: DatabasesConfig {
            worker_keys: config.worker_keys().unwrap_or_default(),
            ..DatabasesConfig::new(&config.database_settings().unwrap_or_default())
        },
        limits: generation_proto::Limits {
            max_value_len: config.limits.max_value.as_u64() as usize,
            ..generation_proto::Limits::default()
        },
        node_limits: node_limits(config, start.cores),
        quic_limits: generation_quic::Limits {
            connections: config.limits.connections_per_core,
            // Half of the connections that are kept for other nodes.
            handshakes: (config.limits.connections_per_core / 16).clamp(1, quic_limits.handshakes),
            idle_timeout: config.limits.idle_timeout,
            probed_udp_payload: generation_client::probed_udp_payload(),
            ..quic_limits
        },
        mtu_discovery: true,
        crypto: ServerCrypto::new(Arc::new(tls)).map_err(|error| crypto(&error))?,
        secret: start.secret,
        authorize: authorize(cluster),
        access: access(config, certificates)?,
        peers: PeersConfig {
            nodes: other_nodes(config, node),
            crypto: Some(ClientCrypto::new(Arc::new(dialling)).map_err(|error| crypto(&error))?),
            directory: cache_identity(config, node).unwrap_or(start.directory),
            // 0 would say that it is not known.
            incarnation: word(&incarnation) | 1,
            limits: PeerLimits {
                suspect_after: config.limits.peer_timeout,
                ..PeerLimits::default()
            },
            addresses: None,
        },
        gossip: None,
        restarter: None,
        declared: config.declared()?,
        software: concat!("generation ", env!("CARGO_PKG_VERSION")).to_owned(),
        uses_io_uring: start.backend == Backend::IoUring,
        backup_schedule: None,
        bridge: None,
        forward_native: false,
        splits: SplitSignals::default(),
        ticks: CoreTicks::default(),
        progress: StartProgress::default(),
    })
}

/// Lets the node's other threads wake its cores.
fn attach<T: Send + 'static>(
    executors: &Executors<T>,
    restart: &Restart,
    http: Option<&Http>,
    gossip: Option<&UdpGossip>,
) {
    restart.attach(executors.shared());
    if let Some(http) = http {
        http.attach(executors.shared());
    }
    if let Some(gossip) = gossip {
        let shared = executors.shared();
        gossip.wake_with(move || shared.notify(GOSSIP_CORE));
    }
}

/// What a node of a cache shows its peers in place of its data directory's identity.
fn cache_identity(config: &Config, node: u64) -> Option<u128> {
    let cluster = config.cluster.id.filter(|_| config.is_cache())?;
    Some(cache::peer_identity(cluster, node))
}

/// The limit of the process on this machine.
fn memory_bound(config: &Config, cores: u16) -> MemoryBound {
    MemoryBound {
        machine_bytes: Some(preflight::memory_bytes()),
        ..config.memory_bound(cores)
    }
}

fn node_limits(config: &Config, cores: u16) -> NodeLimits {
    NodeLimits {
        drain: config.limits.drain,
        evacuation: config.limits.evacuation,
        max_long_len: config.limits.max_long_len(),
        script_time: config.limits.script_time,
        script_slice: config.limits.script_slice,
        connections_per_address: config.limits.connections_per_address,
        watch_history_bytes: usize::try_from(config.limits.watch_history.as_u64()).unwrap_or(usize::MAX),
        session_window: config.sessions.window,
        session_idle: config.sessions.idle_timeout,
        slow_request: config.monitoring.slow_request,
        trace_ratio: config.monitoring.tracing(),
        balance_cores: config.balance_cores,
        leaders_follow_clients: config.cluster.leaders_follow_clients,
        assume_predecessor_ended: config.cluster.assume_predecessor_ended,
        max_format: config.cluster.max_format,
        memory_bound: memory_bound(config, cores),
        memory_probe: Some(MemoryProbe {
            resident_bytes: generation_host::process::resident_bytes,
            program_bytes: generation_host::process::program_bytes,
            socket_bytes: crate::net::buffers::held_bytes,
            release: crate::memory_thread::release,
            retain: crate::memory_thread::retain,
            unmap_program: crate::memory_thread::unmap_program,
        }),
        ..config.memory_limits(cores)
    }
}

fn access(config: &Config, certificates: &Arc<Certificates>) -> Result<AccessConfig, NodeError> {
    let file = config.access.policy_file.as_deref().map(Reloaded::start).transpose()?;
    Ok(AccessConfig {
        file: file.map(|file| -> Arc<dyn PolicyFile> { file }),
        bootstrap_token: config.access.bootstrap_token_sha256,
        awaits_policy: config.access.await_policy,
        certificates: Some(Arc::clone(certificates) as _),
    })
}

/// Who a peer is: whom its certificate names, if it names somebody of this cluster.
fn authorize(cluster: String) -> Authorize {
    Arc::new(move |certificates| {
        let own = certificates.first().ok_or("no certificate was presented")?;
        let identity = Identity::from_certificate(own).map_err(|error| format!("unusable certificate: {error}"))?;
        if identity.cluster != cluster {
            return Err(format!("{identity} does not belong to cluster {cluster}"));
        }
        let (role, name) = match identity.role {
            Role::Node(id) => (generation_env::types::identity::Role::Node, id.to_string()),
            Role::Client(name) => (generation_env::types::identity::Role::Client, name),
            Role::Admin(name) => (generation_env::types::identity::Role::Admin, name),
        };
        Ok(generation_env::types::identity::Identity { role, name })
    })
}
