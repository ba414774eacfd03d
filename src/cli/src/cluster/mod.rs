//! `generation cluster`: a cluster's life, from the first node to the last that leaves.
//!
//! Everything here is asked of any node and done by the controller; what it takes is an administrator's certificate. Every command may be
//! repeated: what is so already is not done again.

mod can_stop;
mod change;
mod declared;
mod detection;
mod narrator;
mod preset;
mod recover;
mod recover_shard;
mod removal;
mod seeds;
mod show;
mod sizing;
mod split;

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use generation_client::{Client, ClientConfig};
use generation_engine::settings::Key;
use generation_host::config::{CACHE_SHARDS_PER_CORE, EXPECTED_NODES};
use generation_placement::cluster::{admission, cache, preflight};
use generation_proto::cluster::{Founding, NodeInfo, Sizing, Verb, encode_setting};
use generation_proto::map::Map;
use serde_json::json;

use super::connection::{Connection, block_on, positive_duration, with_port};
use super::eviction::Consent;
use super::{Exit, Failure, Globals, serve};
use can_stop::CanStop;
use change::{unfinished, unfinished_if};
use detection::Detection;
use narrator::Narrator;
pub(crate) use preset::Preset;
use recover::Recover;
use recover_shard::RecoverShard;
use removal::{Decommission, Replace};
pub use show::View;
pub use split::advice;
pub(crate) use split::set_automatic_splits;

/// How often it is looked how far something is.
const PAUSE: Duration = Duration::from_millis(100);

/// The same in large clusters, where every poll asks every node.
const PAUSE_PER_NODE: Duration = Duration::from_millis(5);

/// Attempts to add a node to a cache that it may be joining by itself.
const OPEN_JOIN_ATTEMPTS: u32 = 3;

/// Options of `generation cluster`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation cluster init                          # bootstrap on the node in client.toml\n  \
    generation cluster init --join-seeds --wait 1m   # and add its other seeds\n  \
    generation cluster join 10.0.0.2:7400 10.0.0.3:7400\n  \
    generation cluster status\n  \
    generation cluster can-stop 2                    # exit code 0 if no shard would lose its majority\n  \
    generation cluster drain 2 && generation cluster resume 2\n  \
    generation cluster decommission 3 --wait 10m\n  \
    generation cluster split --to 12 --wait 10m\n  \
    generation cluster move-shard 3 --node 2 --core 1\n  \
    generation cluster recover-shard --all           # after permanent quorum loss; see its help\n  \
    generation cluster recover 10.0.0.1:7400         # when only one node is left; see its help\n  \
    generation cluster config set replication 5\n\n\
    These commands manage nodes that have `cluster.id` but no `cluster.nodes` in their configuration. A new node \
    belongs to no cluster until you bootstrap one on it (init) or add it to one (join). Every command but can-stop \
    requires an admin certificate.\n\n\
    With --wait, a line on standard error shows the progress, unless --json is set. If the time runs out, the exit \
    code is 6 and the change continues.")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Bootstrap a new cluster with one node.
    Init(Init),
    /// Add nodes to the cluster.
    Join(Join),
    /// Show nodes, current and target replica placement, and controller progress.
    Status(Status),
    /// Check whether every shard would keep its majority without a node.
    CanStop(CanStop),
    /// Transfer all leadership away from a node before maintenance. Its replicas stay, except in a cache with one copy.
    Drain(OfNode),
    /// Allow a drained node to lead shards again.
    Resume(OfNode),
    /// Move a node's replicas to other nodes, then remove it from the cluster.
    Decommission(Decommission),
    /// Permanently remove a dead node and rebuild its replicas now, without waiting for `replace-after`.
    Replace(Replace),
    /// Start rebalancing replicas now, and report progress.
    Rebalance(Rebalance),
    /// Split shards while the cluster serves, so that more nodes or cores can be used.
    Split(split::Split),
    /// Move a shard to another core of a node. Its replicas on other nodes are not affected.
    MoveShard(MoveShard),
    /// Restart shards that have permanently lost quorum from their surviving replicas. The latest writes may be lost.
    RecoverShard(RecoverShard),
    /// Recover a cluster that has permanently lost its majority from one node's data. The latest writes may be lost.
    Recover(Recover),
    /// Show or change the cluster configuration.
    Config(Setting),
}

#[derive(Debug, clap::Args)]
struct Init {
    #[command(flatten)]
    connection: Connection,
    /// Number of nodes that the cluster is expected to reach. It gets one shard for each of their cores [default: 3, or more with --join-seeds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "shards")]
    nodes: Option<u16>,
    /// Number of shards, instead of deriving it from --nodes. Unless it is the usual count for these nodes, `auto_split` is off, and only
    /// `cluster split` raises it later.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u16).range(1..=generation_proto::limits::MAX_SHARDS as i64))]
    shards: Option<u16>,
    /// Make every database unsharded and `no-evict`, as on a Redis server, with one shard for each core of a node. After
    /// `generation setup --as-redis` this is the default.
    #[arg(long)]
    as_redis: bool,
    /// Replicas per shard, once there are enough nodes: 1, 3 or 5 [default: 3, or 1 in a cache]
    #[arg(long, value_name = "N")]
    replication_factor: Option<u8>,
    /// How long a node must be down before its replicas are rebuilt on other nodes [default: 2m, or 1s in a cache]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    replace_after: Option<Duration>,
    /// Bootstrap on the first of the client configuration's seeds, and add all the others.
    #[arg(long)]
    join_seeds: bool,
    /// With --join-seeds, the maximum time to wait for the nodes to start, and then for their replicas.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration, requires = "join_seeds")]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct Join {
    #[command(flatten)]
    connection: Connection,
    /// Addresses of the nodes to add. The default port is 7400.
    #[arg(required = true, value_name = "HOST[:PORT]")]
    nodes: Vec<String>,
    /// Maximum time to wait until every planned replica on a running node votes and has caught up; 0s does not wait. Up to 30 s of it
    /// are for the nodes to start, and for the cluster to notice that a node has lost its disk.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct Status {
    #[command(flatten)]
    connection: Connection,
    /// Maximum time to wait until the cluster answers and every planned replica votes and has caught up; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct OfNode {
    #[command(flatten)]
    connection: Connection,
    /// The node's id.
    node: u64,
    /// Maximum time to wait for completion; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct Rebalance {
    #[command(flatten)]
    connection: Connection,
    /// Maximum time to wait for completion; 0s does not wait.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct MoveShard {
    #[command(flatten)]
    connection: Connection,
    /// The shard to move.
    shard: u16,
    /// The node's id.
    #[arg(long, value_name = "NODE")]
    node: u64,
    /// The target core, starting from 0.
    #[arg(long, value_name = "CORE")]
    core: u16,
    /// Timeout for the move, which rewrites all of the shard's data.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = positive_duration)]
    wait: Duration,
}

#[derive(Debug, clap::Args)]
struct Setting {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, clap::Subcommand)]
enum What {
    /// Print all settings, or a single one.
    Get {
        /// Name of the setting.
        name: Option<String>,
    },
    /// Change a setting. It takes effect on all nodes within seconds.
    #[command(after_help = "Examples:\n  \
        generation cluster config set replication 5\n  \
        generation cluster config set policy no-evict\n  \
        generation cluster config set memory_budget 4GiB            # of every node\n  \
        generation cluster config set memory_budget 8GiB --node 3\n\n\
        `generation cluster config get` lists all settings.")]
    Set {
        /// Name of the setting.
        name: String,
        /// New value.
        value: String,
        /// Change the `memory_budget` of this node only.
        #[arg(long, value_name = "NODE")]
        node: Option<u64>,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Runs `generation cluster`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    match &args.command {
        Command::Init(init) => init.run(globals),
        Command::Join(join) => join.run(globals),
        Command::Status(status) => status.run(globals),
        Command::CanStop(can_stop) => can_stop.run(globals),
        Command::Drain(of) => of.run(Verb::Drain, globals),
        Command::Resume(of) => of.run(Verb::Resume, globals),
        Command::Decommission(decommission) => decommission.run(globals),
        Command::Replace(replace) => replace.run(globals),
        Command::Rebalance(rebalance) => rebalance.run(globals),
        Command::Split(split) => split.run(globals),
        Command::MoveShard(moved) => moved.run(globals),
        Command::RecoverShard(recovered) => recovered.run(globals),
        Command::Recover(recover) => recover.run(globals),
        Command::Config(setting) => match &setting.what {
            What::Get { name } => show::setting(&setting.connection, name.as_deref(), globals),
            What::Set {
                name,
                value,
                node,
                consent,
            } => set(&setting.connection, name, value, *node, *consent, globals),
        },
    }
}

/// What was done, for people or machines.
fn done(globals: &Globals, json: &serde_json::Value, text: &str) -> Result<Exit, Failure> {
    serve::print(&if globals.json {
        format!("{json}\n")
    } else {
        format!("{text}\n")
    })
}

/// Asks `client`'s cluster, or the node it is connected to.
pub async fn ask(client: &Client, verb: Verb, body: &[u8]) -> Result<Bytes, Failure> {
    Ok(client.ask_cluster(None, verb, body).await?)
}

/// A node that belongs to `client`'s cluster. It is not `newcomer`, which may be listed there and know nothing of it, unless the cluster
/// has no other.
pub async fn member(client: &Client, newcomer: u64) -> Result<u64, Failure> {
    let mut map = client.map().await?;
    // A node that is cut off answers too, but cannot reach the controller.
    map.nodes
        .sort_by_key(|node| node.state == generation_proto::map::NodeState::Down);
    let is_alone = map.nodes.len() == 1;
    for node in map.nodes.iter().filter(|node| node.id != newcomer || is_alone) {
        let described = client.ask_cluster(Some(node.id), Verb::Describe, &[]).await;
        let info = described.ok().and_then(|body| NodeInfo::decode(&body));
        if info.is_some_and(|info| info.records > 0) {
            return Ok(node.id);
        }
    }
    Err(Failure::new(
        Exit::Unavailable,
        "no cluster member is reachable to add the node; check that the members are running, or bootstrap a new \
         cluster with `generation cluster init`",
    ))
}

/// Whether a node that `client` knows belongs to a cluster. One that does not answer may: then it is an error.
pub async fn is_formed(client: &Client) -> Result<bool, Failure> {
    let mut silent = None;
    for node in client.map().await?.nodes {
        let described = client.ask_cluster(Some(node.id), Verb::Describe, &[]).await;
        match described.map(|body| NodeInfo::decode(&body)) {
            Ok(Some(info)) if info.records > 0 => return Ok(true),
            Ok(_) => {}
            Err(error) => silent = Some(error),
        }
    }
    silent.map_or(Ok(false), |error| Err(error.into()))
}

/// Connects to the node at `addr`, and returns its id. The client's map may list others, so requests for this node must name it.
async fn connect_to(config: &ClientConfig, addr: &str) -> Result<(Client, u64), Failure> {
    let there = ClientConfig {
        seeds: vec![with_port(addr)],
        ..config.clone()
    };
    let builder = Client::builder()
        .config(there)
        .name(concat!("generation-cli/", env!("CARGO_PKG_VERSION")));
    Ok(builder.connect_to_seed().await?)
}

/// What some node of `client`'s map says of itself.
pub async fn describe(client: &Client) -> Result<NodeInfo, Failure> {
    describe_node(client, None).await
}

async fn describe_node(client: &Client, node: Option<u64>) -> Result<NodeInfo, Failure> {
    let body = client.ask_cluster(node, Verb::Describe, &[]).await?;
    let info = NodeInfo::decode(&body);
    info.ok_or_else(|| {
        Failure::new(
            Exit::Rejected,
            "cannot decode the node's description; check that the node runs the same release as this command",
        )
    })
}

impl Init {
    /// What `generation setup` and the options give a new cluster.
    fn preset(&self) -> Result<Preset, Failure> {
        let mut preset = Preset::read(&self.connection.config()?)?;
        preset.as_redis |= self.as_redis;
        Ok(preset)
    }

    /// Bootstraps a cluster on the node that `client` is connected to, and returns a client of it. `seeds` nodes are about to form it,
    /// if that is known.
    async fn bootstrap(&self, client: Client, seeds: usize, preset: &Preset) -> Result<Client, Failure> {
        let seeds = u16::try_from(seeds).unwrap_or(u16::MAX);
        let sizing = Sizing {
            nodes: match self.nodes {
                Some(nodes) => nodes.max(seeds),
                None if seeds > EXPECTED_NODES => seeds,
                None => 0,
            },
            shards: self.shards.unwrap_or(0),
            epoch: sizing::first_epoch(&client).await,
        };
        let info = describe(&client).await?;
        let config = self.connection.config()?;
        let is_cache = is_cache(&client, info.node).await?;
        if is_cache && preset.as_redis {
            return Err(Failure::usage(format!("--as-redis: {}", cache::MUST_EVICT)));
        }
        if is_cache && has_counter(&client, info.node, "node.declared").await? {
            declared::await_start(self, &client, info.node).await?;
            return Ok(client);
        }
        let client = if preset.as_redis && self.nodes.is_none() && self.shards.is_none() {
            let by_cores = Sizing {
                nodes: 0,
                shards: info.cores,
                ..sizing
            };
            match sizing::apply(client.clone(), &config, &info, by_cores).await {
                // The node's own `shards`, its memory or its data allow no other count.
                Err(failure) if failure.exit == Exit::Rejected => {
                    sizing::apply(
                        client,
                        &config,
                        &info,
                        Sizing {
                            shards: info.shards,
                            ..by_cores
                        },
                    )
                    .await?
                }
                sized => sized?,
            }
        } else {
            sizing::apply(client, &config, &info, sizing).await?
        };
        let usual = default_founding(is_cache);
        let founding = Founding {
            replication_factor: self.replication_factor.unwrap_or(usual.replication_factor),
            replace_after_ms: self
                .replace_after
                .map_or(usual.replace_after_ms, |time| time.as_millis() as u64),
        };
        found(&client, &founding).await?;
        let per_core = if is_cache { CACHE_SHARDS_PER_CORE } else { 1 };
        let usual = (info.cores.saturating_mul(per_core)).saturating_mul(seeds.max(EXPECTED_NODES));
        if self.shards.is_some_and(|chosen| chosen != usual) {
            set_automatic_splits(&client, false).await.map_err(unfinished)?;
        }
        Ok(client)
    }

    fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let preset = self.preset()?;
        if self.join_seeds {
            let nodes = block_on(seeds::form(self, &preset, globals))?;
            let first = &nodes[0];
            let ids = nodes.iter().map(|info| info.node).collect::<Vec<_>>();
            let json =
                json!({ "cluster": first.cluster, "node": first.node, "joined": ids[1..], "shards": first.shards });
            return done(
                globals,
                &json,
                &format!(
                    "cluster {} has {} nodes and {} shards\n{}",
                    first.cluster,
                    ids.len(),
                    first.shards,
                    self.explain(first.shards, &preset)
                ),
            );
        }
        let info = block_on(async {
            let client = self.connection.connect().await?;
            let client = self.bootstrap(client, 0, &preset).await?;
            preset.apply(&client).await.map_err(unfinished)?;
            let info = describe(&client).await.map_err(unfinished)?;
            client.close().await;
            Ok(info)
        })?;
        let json = json!({ "cluster": info.cluster, "node": info.node, "shards": info.shards });
        let text = format!(
            "bootstrapped cluster {} on node {} at {} with {} shards; add \
             nodes with `generation cluster join`\n{}",
            info.cluster,
            info.node,
            info.addr,
            info.shards,
            self.explain(info.shards, &preset)
        );
        done(globals, &json, &text)
    }

    /// Why the cluster has this many shards.
    fn explain(&self, shards: u16, preset: &Preset) -> &'static str {
        match self.shards {
            Some(asked) if asked == shards => "`generation cluster split` adds shards later; they cannot be merged",
            Some(_) => {
                "--shards was ignored: the cluster was already initialised; `generation cluster split` adds shards"
            }
            None if preset.as_redis && self.nodes.is_none() => {
                "with --as-redis a node has one shard for each core by default; `generation database list` shows the databases"
            }
            None => {
                "the shard count follows from the expected nodes (--nodes), their cores and their memory budget; `auto_split` or \
                 `generation cluster split` raises it later"
            }
        }
    }
}

/// What a new cluster is given unless options say otherwise.
pub(crate) const fn default_founding(is_cache: bool) -> Founding {
    Founding {
        replication_factor: if is_cache { 1 } else { 3 },
        replace_after_ms: if is_cache { cache::REPLACE_AFTER_MS } else { 120_000 },
    }
}

/// Whether a node is configured as part of a cache.
async fn is_cache(client: &Client, node: u64) -> Result<bool, Failure> {
    has_counter(client, node, "node.cache").await
}

async fn has_counter(client: &Client, node: u64, wanted: &str) -> Result<bool, Failure> {
    let counters = client.stats_of(node).await?.stats;
    Ok(counters.iter().any(|(name, _)| name == wanted))
}

/// Has the node that `client` is connected to found a cluster.
pub async fn found(client: &Client, founding: &Founding) -> Result<(), Failure> {
    let mut body = BytesMut::new();
    founding.encode(&mut body);
    change::send(client, None, Verb::Found, &body).await?;
    Ok(())
}

impl Status {
    fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        if !self.wait.is_zero() {
            block_on(async {
                let began = tokio::time::Instant::now();
                let client = loop {
                    match self.connection.connect().await {
                        Err(failure) if failure.exit == Exit::Unavailable && began.elapsed() < self.wait => {
                            tokio::time::sleep(PAUSE).await;
                        }
                        connected => break connected?,
                    }
                };
                let left = self.wait.saturating_sub(began.elapsed()).max(PAUSE);
                let settled = wait_until(&client, left, View::is_settled).await;
                client.close().await;
                settled
            })?;
        }
        show::status(&self.connection, globals)
    }
}

impl Join {
    /// Adds the nodes that `joined` lacks, and returns the client that it has used.
    async fn add(&self, config: &ClientConfig, joined: &mut Vec<NodeInfo>) -> Result<Client, Failure> {
        let client = self.connection.connect().await?;
        for addr in &self.nodes[joined.len()..] {
            joined.push(join(&client, config, addr).await?);
        }
        Ok(client)
    }

    fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let config = self.connection.config()?;
        let joined = block_on(async {
            let detection = Detection::begin(self.wait);
            let mut joined = Vec::new();
            // Each attempt connects anew, because the seed that has answered may be the node that knows nothing.
            let client = loop {
                let failure = match self.add(&config, &mut joined).await {
                    Ok(client) => break client,
                    Err(failure) => failure,
                };
                let has_changed = joined.iter().any(|info| info.records == 0);
                let waited = detection.wait_out(failure, &[detection::OTHER_DIRECTORY]).await;
                waited.map_err(|failure| unfinished_if(has_changed, failure))?;
            };
            let silent = |view: &View| joined.iter().map(|info| info.node).find(|node| !view.responds(*node));
            let unplanned = |view: &View| {
                joined
                    .iter()
                    .map(|info| info.node)
                    .find(|node| !view.is_planned_for(*node))
            };
            let rest = |view: &View| {
                let silent = silent(view).map(|node| format!("node {node} does not respond yet"));
                silent.or_else(|| {
                    unplanned(view).map(|node| format!("the controller has not heard from node {node} yet"))
                })
            };
            let is_done = |view: &View| rest(view).is_none() && view.is_settled_where_up();
            wait_aloud(globals, &client, detection.left(), is_done, rest).await?;
            show::warn_after_join(&client).await;
            if let Some(advice) = advice(&client).await {
                eprintln!("note: {advice}");
            }
            client.close().await;
            Ok(joined)
        })?;
        let ids: Vec<u64> = joined.iter().map(|info| info.node).collect();
        let json = json!({ "joined": ids });
        let all: Vec<String> = joined
            .iter()
            .map(|info| {
                let what = if info.records > 0 {
                    "is already a member"
                } else {
                    "has joined"
                };
                format!("node {} at {} {what}", info.node, info.addr)
            })
            .collect();
        done(globals, &json, &all.join("\n"))
    }
}

/// Takes the node at `addr` into the cluster of `client`, of which `config` is the configuration.
pub async fn join(client: &Client, config: &ClientConfig, addr: &str) -> Result<NodeInfo, Failure> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        match join_once(client, config, addr).await {
            // A node that joins by itself restarts once, at any step of this.
            Err(failure)
                if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt)
                    && attempts < OPEN_JOIN_ATTEMPTS
                    && is_open(client).await =>
            {
                tokio::time::sleep(PAUSE * 5 * attempts).await;
            }
            joined => return joined,
        }
    }
}

/// Whether nodes join the cluster by themselves.
async fn is_open(client: &Client) -> bool {
    let records = client.ask_cluster(None, Verb::Records, &[]).await.ok();
    let cluster = records.and_then(|records| generation_placement::cluster::Cluster::decode(&records).ok());
    cluster.is_some_and(|cluster| admission::is_open(&cluster))
}

async fn join_once(client: &Client, config: &ClientConfig, addr: &str) -> Result<NodeInfo, Failure> {
    let (newcomer, node) = connect_to(config, addr).await?;
    let info = describe_node(&newcomer, Some(node)).await?;
    let member = member(client, info.node).await?;
    let (_, records) = show::records_of(client, [member].into_iter()).await?;
    check_format(&records, &newcomer, node).await?;
    let joins_cache = cache::lease(&records).is_some();
    if is_cache(&newcomer, node).await? != joins_cache {
        let (is, remedy) = if joins_cache {
            ("is", "set")
        } else {
            ("is not", "remove")
        };
        let message = format!(
            "the cluster {is} a cache: {remedy} `durability = \"cache\"` on node {node}, and restart it with an empty data directory"
        );
        return Err(Failure::new(Exit::Rejected, message));
    }
    // A node of another cluster is left as it is; the controller refuses it below.
    let is_ours = records.config().is_some_and(|config| config.id == info.cluster_id);
    let newcomer = match sizing::of_cluster(&records).filter(|_| is_ours) {
        Some(sizing) => sizing::apply(newcomer, config, &info, sizing).await?,
        None => newcomer,
    };
    let info = describe_node(&newcomer, Some(node)).await?;
    let mut body = BytesMut::new();
    info.encode(&mut body);
    change::send(client, Some(member), Verb::Join, &body).await?;
    let adopted = adopt((client, member), (&newcomer, node)).await;
    adopted.map_err(unfinished)?;
    newcomer.close().await;
    Ok(info)
}

/// Gives a node that was added the records of a member.
async fn adopt((client, member): (&Client, u64), (newcomer, node): (&Client, u64)) -> Result<(), Failure> {
    // Whoever is asked may not have heard of it yet.
    let mut adopted = Ok(Bytes::new());
    for _ in 0..50 {
        let records = client.ask_cluster(Some(member), Verb::Records, &[]).await?;
        adopted = change::send(newcomer, Some(node), Verb::Adopt, &records).await;
        if adopted.is_ok() {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    adopted.map(drop)
}

/// Refuses a node whose release or `cluster.max_format` rules out the format that the cluster of `records` uses.
async fn check_format(
    records: &generation_placement::cluster::Cluster,
    newcomer: &Client,
    node: u64,
) -> Result<(), Failure> {
    let Some(in_use) = records.config().map(|config| config.format) else {
        return Ok(());
    };
    let counters = newcomer.stats_of(node).await?.stats;
    let get = |wanted| {
        counters
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|(_, format)| *format)
    };
    if let Some(cap) = get("node.max_format")
        && get("node.format").unwrap_or(0).max(cap) < in_use.into()
    {
        let message = format!(
            "node {node} has `cluster.max_format = {cap}`, but the cluster uses format {in_use}; raise or remove the setting, and \
             restart the node"
        );
        return Err(Failure::new(Exit::Rejected, message));
    }
    let Some(supported) = get("node.newest_format").filter(|newest| *newest < in_use.into()) else {
        return Ok(());
    };
    let message = format!(
        "node {node} supports format {supported}, but the cluster uses format {in_use}; upgrade the node first"
    );
    Err(Failure::new(Exit::Rejected, message))
}

/// See [`View::is_settled`].
pub fn is_settled(view: &View) -> bool {
    view.is_settled()
}

/// Waits until something is so of the cluster; the failure says how far it is.
pub async fn wait_until(client: &Client, wait: Duration, so: impl Fn(&View) -> bool) -> Result<(), Failure> {
    look_until(client, wait, so, |_| ()).await
}

/// The same after a change, with the progress on standard error. `rest` is how much is left, if not the placement of the shards.
async fn wait_aloud(
    globals: &Globals,
    client: &Client,
    wait: Duration,
    so: impl Fn(&View) -> bool,
    rest: impl Fn(&View) -> Option<String>,
) -> Result<(), Failure> {
    let mut narrator = Narrator::new(globals);
    let notify = |view: &View| narrator.show(&rest(view).unwrap_or_else(|| view.placed()), view.alarms());
    look_until(client, wait, so, notify).await.map_err(unfinished)
}

/// The same with `notify`, which is shown the cluster as often as it is not so yet.
async fn look_until(
    client: &Client,
    wait: Duration,
    so: impl Fn(&View) -> bool,
    mut notify: impl FnMut(&View),
) -> Result<(), Failure> {
    if wait.is_zero() {
        return Ok(());
    }
    let until = tokio::time::Instant::now() + wait;
    loop {
        let view = match View::of(client).await {
            // The node that was asked may have been removed or stopped just now.
            Err(failure)
                if matches!(failure.exit, Exit::Unavailable | Exit::InDoubt) && tokio::time::Instant::now() < until =>
            {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            view => view?,
        };
        if so(&view) {
            return Ok(());
        }
        notify(&view);
        if tokio::time::Instant::now() >= until {
            return Err(Failure::new(
                Exit::Unavailable,
                format!("timed out waiting: {}", view.outstanding()),
            ));
        }
        tokio::time::sleep(PAUSE.max(PAUSE_PER_NODE * view.node_count() as u32)).await;
    }
}

impl OfNode {
    fn run(&self, verb: Verb, globals: &Globals) -> Result<Exit, Failure> {
        self.run_after(verb, globals, async |_| Ok(()))
    }

    /// Makes the change unless `check` refuses it.
    fn run_after(
        &self,
        verb: Verb,
        globals: &Globals,
        check: impl AsyncFnOnce(&Client) -> Result<(), Failure>,
    ) -> Result<Exit, Failure> {
        let node = self.node;
        block_on(async {
            let client = self.connection.connect().await?;
            check(&client).await?;
            change::send(&client, None, verb, &node.to_le_bytes()).await?;
            let is_done = |view: &View| match verb {
                Verb::Drain => view.led_by(node) == 0,
                Verb::Decommission => view.is_gone(node),
                _ => view.is_settled_on(node),
            };
            let rest = |view: &View| match verb {
                Verb::Drain => Some(format!("node {node} still leads {} shards", view.led_by(node))),
                Verb::Decommission => Some(format!("node {node} has {} replicas left", view.held_by(node))),
                _ => None,
            };
            wait_aloud(globals, &client, self.wait, is_done, rest).await?;
            client.close().await;
            Ok(())
        })?;
        let (name, text) = match verb {
            Verb::Drain => (
                "drain",
                format!("draining node {node}: it transfers its leaderships and takes no new ones"),
            ),
            Verb::Decommission if !self.wait.is_zero() => ("decommission", format!("node {node} is decommissioned")),
            Verb::Decommission => (
                "decommission",
                format!("decommissioning node {node}: it is removed once its replicas have moved to other nodes"),
            ),
            _ => ("resume", format!("node {node} can lead shards again")),
        };
        done(globals, &json!({ name: node }), &text)
    }
}

impl Rebalance {
    fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let (settled, outstanding) = block_on(async {
            let client = self.connection.connect().await?;
            change::send(&client, None, Verb::Rebalance, &[]).await?;
            wait_aloud(globals, &client, self.wait, View::is_settled, |_| None).await?;
            let view = View::of(&client).await.map_err(unfinished)?;
            client.close().await;
            Ok((view.is_settled(), view.outstanding()))
        })?;
        let text = if settled {
            "replicas are balanced".to_owned()
        } else {
            format!("rebalancing: {outstanding}")
        };
        done(globals, &json!({ "rebalanced": settled }), &text)
    }
}

impl MoveShard {
    fn run(&self, globals: &Globals) -> Result<Exit, Failure> {
        let shard = self.shard;
        let node = self.node;
        let core = self.core;
        block_on(async {
            let client = self.connection.connect().await?;
            let moved = client.move_shard(node, shard, core, self.wait).await;
            moved.map_err(change::unanswered)?;
            client.close().await;
            Ok(())
        })?;
        let text = format!("shard {shard} is on core {core} of node {node}");
        done(globals, &json!({ "shard": shard, "node": node, "core": core }), &text)
    }
}

/// Changes a setting of the cluster.
pub async fn configure(client: &Client, name: &str, value: &str) -> Result<(), Failure> {
    if name.len() > generation_proto::limits::MAX_NAME_LEN {
        return Err(Failure::usage("the setting's name is too long"));
    }
    let mut body = BytesMut::new();
    encode_setting(name, value, &mut body);
    change::send(client, None, Verb::Configure, &body).await?;
    Ok(())
}

fn set(
    connection: &Connection,
    name: &str,
    value: &str,
    node: Option<u64>,
    consent: Consent,
    globals: &Globals,
) -> Result<Exit, Failure> {
    if node.is_some() && preflight::Setting::find(name) != Ok(preflight::Setting::Shared(Key::Budget)) {
        return Err(Failure::usage(
            "--node applies only to `memory_budget`; other settings are the same on all nodes",
        ));
    }
    let setting = (name, value);
    let name = &node.map_or_else(|| name.to_owned(), preflight::node_budget_setting);
    block_on(async {
        let client = connection.connect().await?;
        consent.check_setting(&client, setting, node).await?;
        configure(&client, name, value).await?;
        client.close().await;
        Ok(())
    })?;
    done(globals, &json!({ name: value }), &format!("{name} set to {value}"))
}

/// How many replicas of shards a map shows on a node, and how many shards the node leads.
pub(crate) fn held_and_led(map: &Map, node: u64) -> (usize, usize) {
    let holds = |shard: &&generation_proto::map::Shard| shard.replicas.iter().any(|replica| replica.node == node);
    let held = map.shards.iter().filter(holds).count();
    let led = map.shards.iter().filter(|shard| shard.leader == node).count();
    (held, led)
}
