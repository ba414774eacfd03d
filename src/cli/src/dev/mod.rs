//! `generation dev`: nodes to try things on, with throw-away certificates and a `client.toml` that finds them.
//!
//! Each node is a process of its own, `generation serve` with a configuration written here ([`files`], [`nodes`]), so that what is
//! tried on it is what runs elsewhere, and any of them can be killed. This process holds the directory, watches them, and takes
//! requests of other commands ([`control`]).

mod access;
mod control;
mod files;
mod founding;
mod growing;
mod interrupt;
mod nodes;
mod ports;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use generation_commands::notifications::KeyspaceEvents;
use generation_engine::settings::Key;
use generation_host::config::{CACHE_SHARDS_PER_CORE, Durability, EXPECTED_NODES, Log, fitting_shards};
use generation_host::directory::DataDirectory;
use generation_host::logging;
use generation_host::preflight;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::{Exit, Failure, Globals, serve};
use control::{Answer, Asked, Request};
use files::NodePlan;
use founding::{Added, Founding};
use interrupt::Interrupt;
use nodes::Running;

/// Most nodes that are started on one machine.
const MAX_NODES: u16 = 100;

/// Name of the cluster.
const CLUSTER: &str = "dev";
/// How long a node may take to stop before it is killed: as long as it gives itself, and some more.
const STOP: Duration = Duration::from_millis(3_500);

/// The default of `limits.evacuation`.
const EVACUATION: Duration = Duration::from_mins(1);

/// Options of `generation dev`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  \
    generation dev                                   # one node, port 7400, runs until Ctrl-C\n  \
    generation dev --as-redis                        # in place of a Redis server; prints the URL\n  \
    generation dev --nodes 3                         # three nodes, tolerates one failure\n  \
    generation dev --nodes 3 --evict                 # the same, but evicts when it is full\n  \
    generation dev --nodes 3 --as-cache              # a cache: one copy, no disk, heals by itself\n  \
    generation dev --cores 2 --memory 1GiB --json    # prints one JSON line when ready\n  \
    generation kv put greeting hello                 # in another terminal, in the same directory\n  \
    generation dev restart-node 1                    # in another terminal: restart node 1\n  \
    generation dev add-node                          # in another terminal: add a node\n\n\
    Data is stored in the data directory and survives restarts; with --durability memory or --as-cache it is lost when \
    `generation dev` exits. An existing directory must be started with the same nodes, shards and durability it \
    was created with."
)]
pub struct Args {
    #[command(subcommand)]
    command: Option<DevCommand>,
    /// Stand in for a Redis server: every database is unsharded and does not evict, and there is one shard for each core of a
    /// node. Without it, the databases are sharded.
    #[arg(long)]
    as_redis: bool,
    /// Be a cache, for data that can be loaded again: one copy of each entry and none on a disk. A failure may turn an entry into a
    /// miss, and the cluster heals by itself. `cluster config set replication 3` keeps three copies.
    #[arg(long, conflicts_with_all = ["as_redis", "durability"])]
    as_cache: bool,
    /// Be a replicated LRU cache: a full store evicts the least recently used entries instead of refusing writes. It also changes an
    /// existing store, which keeps that policy when it is started without the option.
    #[arg(long, conflicts_with_all = ["as_redis", "as_cache"])]
    evict: bool,
    /// Number of nodes. Each shard has up to three replicas, or five with five nodes, and tolerates the failure of a
    /// minority of them.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = number_of_nodes)]
    nodes: u16,
    /// Number of zones to spread the nodes across; 0 for none.
    #[arg(long, value_name = "Z", default_value_t = 0)]
    zones: u16,
    /// When a write is acknowledged: once a quorum has it on disk (sync) or in memory (memory).
    #[arg(long, value_name = "sync|memory", default_value = "sync", value_parser = durability)]
    durability: Durability,
    /// Number of cores per node.
    #[arg(long, value_name = "C", default_value_t = 1)]
    cores: u16,
    /// Number of shards [default: one per core of all nodes, or two in a cache; a single node with a disk counts as three]
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u16).range(1..=generation_proto::limits::MAX_SHARDS as i64))]
    shards: Option<u16>,
    /// Memory budget for entries, per node. An existing store keeps its budget if this one would evict entries.
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = crate::serve::size)]
    memory: ByteSize,
    /// Maximum number of entries in the cluster, regardless of their size.
    #[arg(long, value_name = "N")]
    max_records: Option<u64>,
    /// Directory for data, certificates and configuration.
    #[arg(long, value_name = "DIR", default_value = ".generation")]
    data: PathBuf,
    /// UDP port of the first node; the other nodes use the following ports, and gossip uses port + 10,000. HTTP uses
    /// the TCP port of the same number, if it is free. 0 picks free ports.
    #[arg(long, value_name = "P", default_value_t = 7400)]
    port: u16,
    /// Keyspace notifications for Redis subscribers, as Redis's flags, such as `Egx`.
    #[arg(long, value_name = "FLAGS", value_parser = keyspace_events)]
    notify_keyspace_events: Option<String>,
    /// Log filter, such as `info` or `info,generation_node=debug`.
    #[arg(long, value_name = "FILTER", env = "GENERATION_LOG", default_value = "warn")]
    log: String,
}

#[derive(Debug, clap::Subcommand)]
enum DevCommand {
    /// Restart a node of the running `generation dev`, or start it if it has exited.
    RestartNode {
        /// Node id, starting from 1.
        id: u64,
        /// Data directory of the running `generation dev`.
        #[arg(long, value_name = "DIR", default_value = ".generation")]
        data: PathBuf,
    },
    /// Start another node and add it to the running cluster.
    AddNode {
        /// Zone of the new node [default: the next zone, round-robin].
        #[arg(long)]
        zone: Option<String>,
        /// Data directory of the running `generation dev`.
        #[arg(long, value_name = "DIR", default_value = ".generation")]
        data: PathBuf,
    },
}

impl Args {
    /// The options that are settings of the cluster.
    fn settings(&self) -> Vec<(Key, String)> {
        let max_records = self
            .max_records
            .map_or_else(|| "unlimited".to_owned(), |limit| limit.to_string());
        let mut settings = vec![
            (Key::Budget, self.memory.as_u64().to_string()),
            (Key::MaxRecords, max_records),
        ];
        settings.extend(self.evict.then(|| (Key::Policy, "lru".to_owned())));
        settings
    }

    const fn durability(&self) -> Durability {
        if self.as_cache {
            Durability::Cache
        } else {
            self.durability
        }
    }

    /// Whether there is one node, which keeps nothing: no cluster at all.
    fn is_alone(&self) -> bool {
        self.nodes == 1 && self.durability == Durability::Memory
    }

    /// How many replicas each shard is to have, once there are nodes enough.
    fn replication_factor(&self) -> u8 {
        if self.nodes == 5 && !self.as_cache {
            5
        } else {
            crate::cluster::default_founding(self.as_cache).replication_factor
        }
    }

    /// The default shard count. A single node that nodes can be added to is sized for three.
    fn fitting_shards(&self) -> u16 {
        if self.as_redis {
            return fitting_shards(1, self.cores, self.memory.as_u64(), self.max_records).min(self.cores.max(1));
        }
        let may_grow = self.nodes == 1 && !self.is_alone();
        let nodes = if may_grow { EXPECTED_NODES } else { self.nodes };
        let cores = self
            .cores
            .saturating_mul(if self.as_cache { CACHE_SHARDS_PER_CORE } else { 1 });
        fitting_shards(nodes, cores, self.memory.as_u64(), self.max_records)
    }
}

/// What the main thread waits for.
enum Happened {
    Signal,
    NodeEnded(u64),
    Asked(Asked),
}

/// Runs `generation dev`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    match &args.command {
        Some(DevCommand::RestartNode { id, data }) => return send_request(data, &Request::RestartNode(*id), globals),
        Some(DevCommand::AddNode { zone, data }) => {
            let exit = send_request(data, &Request::AddNode { zone: zone.clone() }, globals)?;
            if !globals.json
                && let Some(advice) = growing::advice(&data.join("client.toml"))
            {
                eprintln!("note: {advice}");
            }
            return Ok(exit);
        }
        None => {}
    }
    let log = Log {
        filter: args.log.clone(),
        ..Log::default()
    };
    logging::start(&log).map_err(Failure::usage)?;
    // Held before anything is written: nodes that run from here must keep their certificates.
    let _directory = DataDirectory::open(&args.data)?;
    let founding = Founding::of(&args.data, args, || ports::choose(args.port, args.nodes))?;
    let plans = files::write(&args.data, args, &founding, &preflight::cpus())?;
    let (sender, happened) = mpsc::channel();
    let interrupt = Interrupt::default();
    watch_signals(sender.clone(), interrupt.clone())?;
    let mut supervisor = Supervisor {
        nodes: plans.into_iter().map(|plan| (plan, None)).collect(),
        sender,
        interrupt,
        redis: BTreeMap::new(),
        args,
        founding,
    };
    let exit = match supervisor.bring_up(globals) {
        Ok(()) => supervisor.watch(&happened),
        Err(_) if supervisor.interrupt.is_set() => Exit::Ok,
        Err(failure) => return Err(failure),
    };
    supervisor.stop()?;
    Ok(exit)
}

fn number_of_nodes(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(nodes @ 1..=MAX_NODES) => Ok(nodes),
        _ => Err(format!("expected 1 to {MAX_NODES}")),
    }
}

fn durability(text: &str) -> Result<Durability, String> {
    let known = [Durability::Sync, Durability::Memory];
    let found = known.into_iter().find(|durability| durability.name() == text);
    found.ok_or_else(|| "expected sync or memory".to_owned())
}

fn keyspace_events(text: &str) -> Result<String, String> {
    text.parse::<KeyspaceEvents>()?;
    Ok(text.to_owned())
}

/// Has the `generation dev` that runs on `data` do something.
fn send_request(data: &Path, request: &Request, globals: &Globals) -> Result<Exit, Failure> {
    match control::ask(data, request)? {
        Answer::Running {
            id,
            addr,
            pid,
            http,
            redis,
            redis_cluster,
            redis_role,
            sentinel,
        } => serve::print(&if globals.json {
            format!(
                "{}\n",
                serde_json::json!({
                    "id": id, "addr": addr, "pid": pid, "http": http,
                    "redis": redis, "redis_cluster": redis_cluster, "sentinel": sentinel, "redis_role": redis_role,
                })
            )
        } else {
            format!("node {id} is listening on {addr} with pid {pid}\n")
        }),
        Answer::Refused(why) => Err(Failure::new(Exit::Rejected, why)),
    }
}

fn watch_signals(sender: mpsc::Sender<Happened>, interrupt: Interrupt) -> Result<(), Failure> {
    // A terminal's hang-up stops it like Ctrl-C.
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot install signal handlers: {error}")))?;
    thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for _ in signals.forever() {
                interrupt.set();
                if sender.send(Happened::Signal).is_err() {
                    break;
                }
            }
        })
        .map_err(|error| Failure::new(Exit::Rejected, format!("cannot start a thread: {error}")))?;
    Ok(())
}

/// The nodes, those that run and those that do not.
struct Supervisor<'a> {
    nodes: Vec<(NodePlan, Option<Running>)>,
    sender: mpsc::Sender<Happened>,
    interrupt: Interrupt,
    /// By place: where a node has listened for Redis clients, so that a restart keeps the ports.
    redis: BTreeMap<usize, [SocketAddr; 4]>,
    args: &'a Args,
    founding: Founding,
}

impl Supervisor<'_> {
    fn running(&self) -> impl Iterator<Item = &Running> {
        self.nodes.iter().filter_map(|(_, running)| running.as_ref())
    }

    /// Starts all nodes, makes them one cluster, and announces it.
    fn bring_up(&mut self, globals: &Globals) -> Result<(), Failure> {
        let args = self.args;
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.start(&all)?;
        // From now on somebody may write.
        self.founding.note_ready(&args.data)?;
        let sender = self.sender.clone();
        control::listen(&args.data, move |asked| {
            // Nobody listens any more while everything is being stopped.
            let _ = sender.send(Happened::Asked(asked));
        })
        .map_err(|error| Failure::usage(format!("{}: {error}", args.data.display())))?;
        let client_config = args.data.join("client.toml");
        let running: Vec<&Running> = self.running().collect();
        let seeds: Vec<String> = running.iter().map(|node| node.addr.to_string()).collect();
        files::write_client_config(&client_config, &seeds)?;
        let existed = !args.is_alone()
            && growing::grow(
                &client_config,
                &seeds,
                (&self.founding, self.args.shards.is_some()),
                &args.settings(),
                &self.interrupt,
            )?;
        let shown = std::path::absolute(&client_config).unwrap_or_else(|_| client_config.clone());
        serve::print(&announcement(
            &running,
            &shown,
            args,
            (&self.founding, existed),
            &access::shown_token(&args.data, globals.json)?,
            globals.json,
        ))
        .map(drop)
    }

    /// Starts the nodes at these places, all at once, and waits until they serve.
    fn start(&mut self, places: &[usize]) -> Result<(), Failure> {
        let mut starting = Vec::new();
        for &place in places {
            let sender = self.sender.clone();
            let started = nodes::start(&self.nodes[place].0, self.redis.get(&place).copied(), move |id| {
                // Nobody listens any more while everything is being stopped.
                let _ = sender.send(Happened::NodeEnded(id));
            })?;
            starting.push((place, started));
        }
        for (place, started) in starting {
            let running = self.nodes[place].1.insert(started.wait(&self.interrupt)?);
            if let [Some(redis), Some(cluster), Some(sentinel), Some(role)] = [
                running.redis,
                running.redis_cluster,
                running.sentinel,
                running.redis_role,
            ] {
                self.redis.insert(place, [redis, cluster, sentinel, role]);
            }
            if let Some(url) = running.http.as_ref().filter(|_| place == 0) {
                files::write_http_url(&self.args.data, url)?;
            }
        }
        self.interrupt.check()
    }

    /// Serves requests until it is to stop: told so, or no node is left.
    fn watch(&mut self, happened: &mpsc::Receiver<Happened>) -> Exit {
        loop {
            match happened.recv() {
                Ok(Happened::Signal) | Err(mpsc::RecvError) => return Exit::Ok,
                Ok(Happened::Asked(asked)) => {
                    let answer = match asked.request.clone() {
                        Request::RestartNode(id) => self.restart(id),
                        Request::AddNode { zone } => self
                            .add(zone)
                            .unwrap_or_else(|failure| Answer::Refused(failure.message)),
                    };
                    asked.answer(&answer);
                }
                Ok(Happened::NodeEnded(id)) => self.node_ended(id),
            }
            if self.running().next().is_none() {
                return Exit::Rejected;
            }
        }
    }

    /// Takes note of the end of a node that nobody asked for.
    fn node_ended(&mut self, id: u64) {
        let Some((_, running)) = self.nodes.iter_mut().find(|(plan, _)| plan.id == id) else {
            return;
        };
        // One that was started again since has not ended.
        if let Some(status) = running.as_ref().and_then(Running::ended) {
            *running = None;
            tracing::warn!("node {id} exited ({status}); restart it with `generation dev restart-node {id}`");
        }
    }

    fn restart(&mut self, id: u64) -> Answer {
        let Some(place) = self.nodes.iter().position(|(plan, _)| plan.id == id) else {
            let last = self.nodes.len();
            return Answer::Refused(format!("there is no node {id}; nodes are 1 to {last}"));
        };
        if let Some(running) = self.nodes[place].1.take() {
            running.stop();
            // A node of a cache moves its shards away first.
            running.wait(if self.args.as_cache { STOP + EVACUATION } else { STOP });
        }
        let started = self.start(&[place]).and_then(|()| self.add_to_cluster(place));
        match started {
            Ok(()) => match &self.nodes[place].1 {
                Some(running) => Answer::Running {
                    id,
                    addr: running.addr.to_string(),
                    pid: running.pid,
                    http: running.http.clone(),
                    redis: running.redis.map(|address| address.to_string()),
                    redis_cluster: running.redis_cluster.map(|address| address.to_string()),
                    redis_role: running.redis_role.map(|address| address.to_string()),
                    sentinel: running.sentinel.map(|address| address.to_string()),
                },
                None => Answer::Refused(format!("node {id} exited right after starting")),
            },
            Err(failure) => Answer::Refused(format!("{}; see the output of `generation dev`", failure.message)),
        }
    }

    /// Has the node at `place` belong to the cluster: one that has lost its directory, or is new, does not.
    fn add_to_cluster(&self, place: usize) -> Result<(), Failure> {
        match &self.nodes[place].1 {
            Some(running) if !self.args.is_alone() => {
                let others: Vec<String> = self.running().map(|node| node.addr.to_string()).collect();
                growing::add(
                    &self.args.data.join("client.toml"),
                    &running.addr.to_string(),
                    &others,
                    &self.interrupt,
                )
            }
            _ => Ok(()),
        }
    }

    fn add(&mut self, zone: Option<String>) -> Result<Answer, Failure> {
        if self.args.is_alone() {
            let message = "cannot add a node to a standalone in-memory node; start `generation dev` with --nodes 3, or \
                           without --durability memory";
            return Ok(Answer::Refused(message.to_owned()));
        }
        let id = self.nodes.iter().map(|(plan, _)| plan.id).max().unwrap_or(0) + 1;
        let taken: Vec<u16> = self.nodes.iter().map(|(plan, _)| plan.listen.port()).collect();
        let next = taken.iter().max().and_then(|port| port.checked_add(1));
        let next = next.filter(|&port| self.args.port > 0 && ports::probe(port).is_ok());
        let port = next.map_or_else(ports::any, Ok)?;
        let added = Added {
            id,
            port,
            zone: zone.unwrap_or_else(|| self.founding.zone_of(id)),
        };
        let plan = files::write_added(&self.args.data, self.args, &self.founding, &preflight::cpus(), &added)?;
        self.founding.add(&self.args.data, added)?;
        self.nodes.push((plan, None));
        let place = self.nodes.len() - 1;
        self.start(&[place])?;
        self.add_to_cluster(place)?;
        let seeds: Vec<String> = self.running().map(|node| node.addr.to_string()).collect();
        files::write_client_config(&self.args.data.join("client.toml"), &seeds)?;
        match &self.nodes[place].1 {
            Some(running) => Ok(Answer::Running {
                id,
                addr: running.addr.to_string(),
                pid: running.pid,
                http: running.http.clone(),
                redis: running.redis.map(|address| address.to_string()),
                redis_cluster: running.redis_cluster.map(|address| address.to_string()),
                redis_role: running.redis_role.map(|address| address.to_string()),
                sentinel: running.sentinel.map(|address| address.to_string()),
            }),
            None => Ok(Answer::Refused(format!("node {id} exited right after starting"))),
        }
    }

    /// Stops every node, all at once.
    fn stop(&mut self) -> Result<(), Failure> {
        let until = Instant::now() + STOP;
        for running in self.running() {
            running.stop();
        }
        let mut killed = Vec::new();
        for (plan, running) in &mut self.nodes {
            if let Some(running) = running.take()
                && !running.wait(until.saturating_duration_since(Instant::now()))
            {
                killed.push(plan.id);
            }
        }
        if killed.is_empty() {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Rejected,
            format!("nodes {killed:?} did not shut down cleanly"),
        ))
    }
}

fn announcement(
    running: &[&Running],
    client_config: &Path,
    args: &Args,
    (founding, existed): (&Founding, bool),
    token: &str,
    json: bool,
) -> String {
    let shards = founding.shards;
    let first = running.iter().find_map(|node| node.redis);
    let url = first.map(|address| format!("redis://:{token}@{address}/0"));
    if json {
        let nodes: Vec<_> = running
            .iter()
            .map(|node| {
                serde_json::json!({
                    "id": node.id, "addr": node.addr.to_string(), "pid": node.pid, "http": node.http,
                    "redis": node.redis, "redis_cluster": node.redis_cluster, "sentinel": node.sentinel,
                    "redis_role": node.redis_role,
                })
            })
            .collect();
        return format!(
            "{}\n",
            serde_json::json!({ "ready": true, "client_config": client_config, "nodes": nodes, "token": token, "redis_url": url })
        );
    }
    // The configuration is found by itself in the default place only.
    let option = if args.data == Path::new(".generation") {
        String::new()
    } else {
        format!(" --config {}", crate::shell::quoted(client_config))
    };
    let addresses: Vec<String> = running.iter().map(|node| node.addr.to_string()).collect();
    let cores = args.cores;
    let memory = args.memory.display().iec();
    let durability = args.durability().name();
    let redis: Vec<String> = running
        .iter()
        .filter_map(|node| Some(node.redis?.to_string()))
        .collect();
    let redis = redis.join(", ");
    let cluster = running.iter().find_map(|node| Some(node.redis_cluster?.to_string()));
    let cluster = cluster.unwrap_or_default();
    let sentinel = running.iter().find_map(|node| Some(node.sentinel?.to_string()));
    let sentinel = sentinel.unwrap_or_default();
    let role = running.iter().find_map(|node| Some(node.redis_role?.to_string()));
    let role = role.unwrap_or_default();
    let http = running.iter().find_map(|node| node.http.as_deref()).unwrap_or_default();
    format!(
        "Generation is listening on {} (UDP, QUIC): cores {cores}, shards {shards}, memory {memory}, durability \
         {durability}. Press Ctrl-C to stop.\n\
         Client configuration: {}\n\
         Administrator's token: {token}\n\
         HTTP API: {http}/v1, web console: {http}/console/\n\
         Redis: {redis} (the password is the token), Redis Cluster: {cluster}, Sentinel: {sentinel}, role port: {role}\n\n\
         Try, in another terminal:\n  \
         generation kv put{option} greeting hello\n  \
         generation kv get{option} greeting\n  \
         generation kv incr{option} visits\n  \
         generation kv keys{option}\n\n\
         {redis_advice}\n",
        addresses.join(", "),
        client_config.display(),
        redis_advice = match url.filter(|_| founding.as_redis) {
            Some(url) if args.as_redis => format!("The application's URL: {url}"),
            Some(url) => format!(
                "This directory was created with --as-redis, and its databases keep their settings. For sharded databases, choose another \
                 with --data.\nThe application's URL: {url}"
            ),
            None if args.as_cache => "This is a cache: a failure may turn an entry into a miss.".to_owned(),
            None if args.evict => "This store evicts the least recently used entries when it is full.".to_owned(),
            None if existed => "This store keeps its eviction policy, which `generation cluster config get policy` shows.".to_owned(),
            None => "This store refuses writes when it is full; with --evict it evicts instead. In place of a Redis server, use --as-redis."
                .to_owned(),
        },
    )
}
