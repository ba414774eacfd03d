//! `generation setup`: a ready directory for each node of a cluster, and for an administrator and a client.
//!
//! `ca/` holds what must stay with the operator: the CA's key, and the record from which `--add` continues. Everything is checked before
//! the first file is written, and no existing file is replaced except that record and the clients' seeds.

mod application;
mod declared;
mod host;
mod listener_certificate;
mod memory;
mod password;
mod seeds;
mod spares;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytesize::ByteSize;
use generation_backup::gitignore;
use generation_health::redundancy::TWO_REPLICAS;
use generation_host::config::{Sources, gossip_port};
use generation_host::tls::identity::{Role, check_name};
use generation_host::tls::issue::Authority;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::certs::{DAY, ensure_gossip_keys, load_authority, write_file};
use super::serve::{exact_size, print};
use super::{Exit, Failure, Globals};
use crate::cluster::Preset;
use crate::shell::quoted;
use application::{Application, Endpoint, URL_FILE};
use host::Host;
use listener_certificate::ListenerCertificate;

const UNIT: &str = include_str!("generation.service");
const INSTALL: &str = include_str!("install");

/// The record's file, below the output directory.
const RECORD: &str = "ca/cluster.toml";

const CA_DAYS: u32 = 3650;

const TWO_NODES_OF_CACHE: &str =
    "when one of a cache's two nodes fails, its shards wait for its return; add a third node to survive any failure";

/// Most gossip seeds in a node's configuration.
const MAX_SEEDS: usize = 8;

/// Options of `generation setup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation setup --cluster prod --memory-limit 8GiB db1.example db2.example db3.example\n  \
    generation setup --cluster prod --as-redis --load-balancer redis.example db1 db2 db3\n  \
    generation setup --cluster prod --add db4.example\n  \
    generation setup --cluster cache --as-cache --zones a,b,c 10.0.0.1 10.0.1.1 10.0.2.1\n  \
    generation setup --cluster cache --as-cache --seed cache.example --spare 20 10.0.0.1 10.0.0.2 10.0.0.3\n\n\
    No host is contacted. The command prints how to copy the directories and start the cluster. Keep the output \
    directory private: its ca/ subdirectory can sign certificates, and is needed to add nodes and to renew.")]
#[expect(clippy::struct_excessive_bools, reason = "they are the command's flags")]
pub struct Args {
    /// The nodes, by the names or addresses at which clients and other nodes reach them. The default port is 7400.
    #[arg(required_unless_present = "spare", value_name = "HOST[:PORT]")]
    hosts: Vec<Host>,
    /// Cluster name, included in every certificate.
    #[arg(long, default_value = "generation")]
    cluster: String,
    /// Output directory [default: the cluster name].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Add the nodes to the cluster in the output directory, with the next ids and the same settings.
    #[arg(long)]
    add: bool,
    /// Make a cache, for data that can be loaded again: one copy of each entry and none on a disk. A failure may turn an entry into a
    /// miss, and the cluster heals by itself. `cluster init --replication-factor 3` keeps three copies.
    #[arg(long, conflicts_with_all = ["add", "as_redis"])]
    as_cache: bool,
    /// Make a replicated LRU cache: a full store evicts the least recently used entries instead of refusing writes.
    #[arg(long, conflicts_with_all = ["add", "as_redis", "as_cache"])]
    evict: bool,
    /// Also write this many directories for later nodes of a cache. They name no address, and a node that starts with one joins by
    /// itself. Each gives access to all keys until its certificate is revoked.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1000))]
    spare: Option<u16>,
    /// A name that always resolves to running nodes, through which nodes and clients find the cluster after its first hosts are gone.
    /// It goes into the nodes' certificates (repeatable).
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with = "add")]
    seed: Vec<Host>,
    /// The most memory that each node takes. The budget for entries follows from it.
    #[arg(long, value_name = "SIZE", value_parser = crate::serve::size)]
    memory_limit: Option<ByteSize>,
    /// Memory budget for entries on each node [default: by --memory-limit, or 1GiB].
    #[arg(long, value_name = "SIZE", value_parser = crate::serve::size)]
    memory: Option<ByteSize>,
    /// The failure domain of each host, in the same order.
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    zones: Vec<String>,
    /// Set a key in each node's configuration, such as cores=4 (repeatable).
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Listen on IPv6 as well as IPv4, for host names that have IPv6 addresses.
    #[arg(long)]
    ipv6: bool,
    /// Write no Redis listener and no Sentinel. Otherwise they have ports 6379 and 26379, or for another node port ones as far from it.
    #[arg(long)]
    no_redis: bool,
    /// Also write the role port, 10000 above the Redis port, for Redis clients that read from replicas or take a list
    /// of servers.
    #[arg(long, conflicts_with = "no_redis")]
    redis_role: bool,
    /// Use the CA in this directory, and its gossip.keys if it has any, instead of creating them.
    #[arg(long, value_name = "DIR", conflicts_with = "add")]
    ca: Option<PathBuf>,
    /// The cluster's id, 32 hexadecimal digits, to continue an existing node's data [default: random].
    #[arg(long, value_name = "HEX", conflicts_with = "add")]
    id: Option<String>,
    /// Validity period of the certificates in days.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
    #[command(flatten)]
    application: application::Options,
}

/// What later nodes must share with the first.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    id: String,
    /// By node id, from 1. That of a spare directory is empty.
    nodes: Vec<String>,
    settings: Vec<String>,
    /// The values of `--seed`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    seeds: Vec<String>,
    /// The names of load balancers, which are in every node's certificate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    load_balancers: Vec<String>,
    ipv6: bool,
    /// The nodes listen for Redis clients.
    #[serde(default)]
    redis: bool,
    /// The nodes have a role port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    redis_role: bool,
}

/// A node that is about to be written.
struct Node {
    id: u64,
    /// For a spare directory, another node's, of which only the port applies.
    host: Host,
    is_spare: bool,
    gossip_port: u16,
    config: String,
    /// Where Redis clients reach it.
    redis: Option<Endpoint>,
    sentinel: Option<Host>,
    role: Option<Host>,
    memory: memory::Sizes,
    is_cache: bool,
    /// The ids of `cluster.bootstrap_nodes`.
    bootstrap_nodes: Vec<u64>,
    policy_file: Option<PathBuf>,
}

/// Runs `generation setup`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    check_name(&args.cluster).map_err(|error| Failure::usage(format!("--cluster: {error}")))?;
    let out = args.out.clone().unwrap_or_else(|| args.cluster.clone().into());
    let mut record = if args.add {
        Record::read(&out)?
    } else {
        Record::new(args, &out)?
    };
    let nodes = plan(args, &mut record)?;
    let taken = nodes.iter().map(|node| node.directory(&out)).find(|path| path.exists());
    if let Some(path) = taken {
        return Err(Failure::usage(format!(
            "{} already exists; move it away",
            path.display()
        )));
    }
    let application = Application::new(
        &args.application,
        &out.join("ca"),
        nodes[0].redis.as_ref(),
        nodes[0].is_cache,
    )?;
    declared::check(&nodes[0], &record, &application)?;
    let policy = declared::policy(&nodes[0], &out)?;
    let policy = policy.as_ref().map(|(name, text)| (*name, text.as_str(), 0o600));
    let own_certificate: Vec<_> = application
        .certificate
        .iter()
        .flat_map(ListenerCertificate::files)
        .collect();
    if !args.add {
        write_authority(args, &out.join("ca"), &own_certificate)?;
    }
    let (authority, trusted) = load_authority(&out.join("ca"))?;
    let gossip_keys = read(&out.join("ca/gossip.keys"))?;
    let seed_names = Record::hosts(&record.seeds)?.into_iter().map(|seed| seed.name);
    let shared_names: Vec<String> = record.load_balancers.iter().cloned().chain(seed_names).collect();
    let issued = nodes.iter().map(|node| {
        let own = (!node.is_spare).then_some(&node.host.name);
        let hosts: Vec<String> = own.into_iter().chain(&shared_names).cloned().collect();
        authority.issue(Role::Node(node.id), &hosts, DAY * args.days, SystemTime::now())
    });
    let issued = issued.collect::<Result<Vec<_>, _>>()?;
    // First, so that an interruption never lets an id be used twice.
    record.write(&out)?;
    for (node, issued) in nodes.iter().zip(&issued) {
        let header = format!(
            "# Node {} of cluster {} ({}).\n# `generation serve --print-default-config` describes every key.\n\n",
            node.id,
            authority.cluster(),
            record.id
        );
        let files = [
            ("node.toml", &*(header + &node.config), 0o600),
            ("ca.pem", &trusted, 0o644),
            ("node.pem", &issued.certificate_pem, 0o644),
            ("node.key", &issued.key_pem, 0o600),
            ("gossip.keys", &gossip_keys, 0o600),
            ("generation.service", UNIT, 0o644),
            ("install", INSTALL, 0o755),
        ];
        write_directory(
            &node.directory(&out),
            &[&files[..], &own_certificate, policy.as_slice()].concat(),
        )?;
    }
    let mut reseeded = Vec::new();
    if args.add {
        reseeded = seeds::add(&out, &args.hosts);
    } else {
        write_clients(args, &out, (&record, &application), (&authority, &trusted))?;
    }
    let warnings = [
        nodes[0].memory.warning(),
        application.warning(&record.load_balancers),
        args.hosts.iter().find_map(Host::warning),
        spares::warning(args.spare, &record),
        (record.nodes.len() == 2).then(|| {
            if nodes[0].is_cache {
                TWO_NODES_OF_CACHE
            } else {
                TWO_REPLICAS
            }
            .to_owned()
        }),
    ];
    for warning in warnings.into_iter().flatten() {
        eprintln!("warning: {warning}");
    }
    let (named, spares) = nodes.split_at(args.hosts.len());
    if !globals.json {
        let steps = next_steps(&out, named, &application, args.add);
        return print(&(steps + &seeds::advice(&reseeded) + &spares::advice(&out, spares)));
    }
    let redis_url = application.shown_url(true).filter(|_| !args.add);
    let written = summary(
        &out,
        (authority.cluster(), &record.id),
        (named, spares),
        redis_url.as_deref(),
    );
    print(&format!("{written}\n"))
}

/// The output with `--json`.
fn summary(
    out: &Path,
    (cluster, id): (&str, &str),
    (named, spares): (&[Node], &[Node]),
    redis_url: Option<&str>,
) -> serde_json::Value {
    let path = |path: PathBuf| path.display().to_string();
    let spares = spares
        .iter()
        .map(|node| json!({ "id": node.id, "directory": path(node.directory(out)) }));
    let nodes = named.iter().map(|node| {
        let bounds = node.memory.json();
        json!({
            "id": node.id, "addr": node.host.to_string(), "directory": path(node.directory(out)), "memory_bounds": bounds,
            "redis": node.redis.as_ref().map(|redis| redis.url("")), "sentinel": node.sentinel.as_ref().map(Host::to_string),
            "redis_role": node.role.as_ref().map(Host::to_string),
        })
    });
    json!({
        "cluster": cluster,
        "id": id,
        "nodes": nodes.collect::<Vec<_>>(),
        "spares": spares.collect::<Vec<_>>(),
        "admin": path(out.join("admin/client.toml")),
        "client": path(out.join("client/client.toml")),
        "redis_url": redis_url,
    })
}

impl Args {
    /// The options that set keys of the configuration, as `KEY=VALUE`.
    fn all_settings(&self) -> impl Iterator<Item = String> {
        let memory = self.memory.map(|size| format!("memory.budget={}", exact_size(size)));
        let limit = self
            .memory_limit
            .map(|size| format!("memory.limit={}", exact_size(size)));
        let cache = self
            .as_cache
            .then(|| ["durability=cache", "memory.policy=s3-fifo"].map(str::to_owned));
        let cache = cache.into_iter().flatten();
        let evict = self.evict.then(|| "memory.policy=lru".to_owned());
        let implied = cache
            .chain(evict)
            .chain(limit)
            .chain(memory)
            .chain(self.application.settings());
        implied.chain(self.settings.iter().cloned())
    }
}

impl Record {
    fn new(args: &Args, out: &Path) -> Result<Self, Failure> {
        if fs::read_dir(out).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(Failure::usage(format!(
                "{} is not empty; pass --add to add nodes to its cluster, or choose another directory with --out",
                out.display()
            )));
        }
        let is_durability = |setting: &&String| setting.split('=').next().is_some_and(|key| key.trim() == "durability");
        if let Some(setting) = args.settings.iter().find(is_durability).filter(|_| args.as_cache) {
            return Err(Failure::usage(format!(
                "--as-cache sets the durability: remove --set {setting} for a cache, or --as-cache for a store"
            )));
        }
        let mut id = [0; 16];
        getrandom::fill(&mut id).map_err(|error| Failure::new(Exit::Rejected, error.to_string()))?;
        Ok(Self {
            id: args
                .id
                .clone()
                .unwrap_or_else(|| format!("{:032x}", u128::from_le_bytes(id))),
            nodes: Vec::new(),
            settings: args.all_settings().collect(),
            seeds: args.seed.iter().map(Host::to_string).collect(),
            load_balancers: args
                .application
                .load_balancer
                .iter()
                .map(|host| host.name.clone())
                .collect(),
            ipv6: args.ipv6,
            redis: !args.no_redis,
            redis_role: args.redis_role,
        })
    }

    fn read(out: &Path) -> Result<Self, Failure> {
        let path = out.join(RECORD);
        let text = read(&path).map_err(|failure| {
            let remedy = "name the directory of an earlier `generation setup` with --cluster or --out";
            Failure::usage(format!("{}; {remedy}", failure.message))
        })?;
        toml::from_str(&text).map_err(|error| Failure::usage(format!("{}: {}", path.display(), error.message())))
    }

    /// Parses the addresses of a list, and skips the places of spare directories.
    fn hosts(list: &[String]) -> Result<Vec<Host>, Failure> {
        let hosts = list.iter().filter(|host| !host.is_empty()).map(|host| host.parse());
        let hosts: Result<_, String> = hosts.collect();
        hosts.map_err(|error| Failure::usage(format!("{RECORD}: {error}")))
    }

    fn write(&self, out: &Path) -> Result<(), Failure> {
        let fields = toml::to_string(self).expect("invariant: strings and lists are TOML");
        let text = format!(
            "# Read by `generation setup --add`. A node's id is its place in the list, so remove none.\n{fields}"
        );
        write_file(&out.join(RECORD), text.as_bytes(), 0o600, true)
    }
}

impl Node {
    fn directory(&self, out: &Path) -> PathBuf {
        out.join(format!("node-{}", self.id))
    }
}

/// Writes a new CA and gossip key to `directory`, or copies those of `--ca`. `others` are further files for it.
fn write_authority(args: &Args, directory: &Path, others: &[(&str, &str, u32)]) -> Result<(), Failure> {
    let (authority, trusted) = if let Some(existing) = &args.ca {
        load_authority(existing)?
    } else {
        let new = Authority::new(&args.cluster, DAY * CA_DAYS.max(args.days), SystemTime::now())?;
        let trusted = new.certificate_pem().to_owned();
        (new, trusted)
    };
    if authority.cluster() != args.cluster {
        let name = authority.cluster();
        return Err(Failure::usage(format!(
            "--ca: this CA belongs to cluster {name}; pass --cluster {name}"
        )));
    }
    let existing = args
        .ca
        .as_ref()
        .map(|ca| ca.join("gossip.keys"))
        .filter(|path| path.exists());
    let gossip_keys = existing.as_deref().map(read).transpose()?;
    let mut files = vec![("ca.pem", &*trusted, 0o644), ("ca.key", authority.key_pem(), 0o600)];
    files.extend(gossip_keys.as_deref().map(|keys| ("gossip.keys", keys, 0o600)));
    files.extend(others);
    write_directory(directory, &files)?;
    ensure_gossip_keys(&directory.join("gossip.keys"))
}

/// Writes the directories of the administrator and of the applications. `trusted` is the text of `ca.pem`.
fn write_clients(
    args: &Args,
    out: &Path,
    (record, application): (&Record, &Application<'_>),
    (authority, trusted): (&Authority, &str),
) -> Result<(), Failure> {
    let seeds = record.nodes.iter().chain(&record.seeds).filter(|seed| !seed.is_empty());
    let cluster = &args.cluster;
    let seeds = toml::Value::from(seeds.cloned().collect::<Vec<_>>());
    let preset = application.preset().text();
    let url = application.url().map(|url| url + "\n");
    for (name, role, (file, text)) in [
        ("admin", Role::Admin("ops".into()), (Preset::FILE, preset)),
        ("client", Role::Client("app".into()), (URL_FILE, url)),
    ] {
        let issued = authority.issue(role, &[], DAY * args.days, SystemTime::now())?;
        let config = format!(
            "cluster = \"{cluster}\"\nseeds = {seeds}\nca = \"ca.pem\"\ncertificate = \"{name}.pem\"\nkey = \"{name}.key\"\n"
        );
        let files = [
            ("client.toml", &*config, 0o644),
            ("ca.pem", trusted, 0o644),
            (&format!("{name}.pem"), &issued.certificate_pem, 0o644),
            (&format!("{name}.key"), &issued.key_pem, 0o600),
        ];
        let own = text.as_deref().map(|text| (file, text, 0o600));
        write_directory(&out.join(name), &[&files[..], own.as_slice()].concat())?;
    }
    Ok(())
}

/// Gives each host an id in `record`, and a configuration that has been checked.
fn plan(args: &Args, record: &mut Record) -> Result<Vec<Node>, Failure> {
    check_hosts(args, record)?;
    let hosts = &args.hosts;
    let spares = usize::from(args.spare.unwrap_or(0));
    let first_id = record.nodes.len() as u64 + 1;
    record.nodes.extend(hosts.iter().map(Host::to_string));
    record.nodes.extend(vec![String::new(); spares]);
    let all = Record::hosts(&record.nodes)?;
    let lasting = Record::hosts(&record.seeds)?;
    let Some(first) = all.first() else {
        return Err(Failure::usage("name the hosts of the first nodes, as well as --spare"));
    };
    let named = hosts.iter().map(|host| (host, false));
    let hosts = named.chain(std::iter::repeat_n((first, true), spares));
    let nodes = (first_id..)
        .zip(hosts)
        .enumerate()
        .map(|(place, (id, (host, is_spare)))| {
            let others = all.iter().rev().filter(|other| is_spare || *other != host);
            let mut seeds: Vec<&Host> = others.take(MAX_SEEDS).chain(&lasting).collect();
            seeds.reverse();
            plan_node(args, record, (id, host, is_spare), args.zones.get(place), &seeds)
        });
    nodes.collect()
}

fn check_hosts(args: &Args, record: &Record) -> Result<(), Failure> {
    let hosts = &args.hosts;
    let zones = &args.zones;
    if !zones.is_empty() && zones.len() != hosts.len() {
        let zones = zones.len();
        let hosts = hosts.len();
        return Err(Failure::usage(format!(
            "--zones names {zones} zones for {hosts} hosts; give one for each host"
        )));
    }
    for (place, host) in hosts.iter().enumerate() {
        if hosts[..place].contains(host) {
            return Err(Failure::usage(format!(
                "{host} is named twice; each node needs its own host or port"
            )));
        }
        if let Some(earlier) = record.nodes.iter().rposition(|node| *node == host.to_string()) {
            eprintln!(
                "warning: node {} has the address {host} too; run only one of them",
                earlier + 1
            );
        }
    }
    Ok(())
}

fn plan_node(
    args: &Args,
    record: &Record,
    (id, host, is_spare): (u64, &Host, bool),
    zone: Option<&String>,
    seeds: &[&Host],
) -> Result<Node, Failure> {
    let listen = host.listen(args.ipv6 || record.ipv6).to_string();
    let mut sources = Sources::default();
    let own = [
        ("listen", &*listen),
        ("advertise", &host.to_string()),
        ("data_dir", "/var/lib/generation"),
        ("gossip.key_file", "gossip.keys"),
        ("tls.ca", "ca.pem"),
        ("tls.certificate", "node.pem"),
        ("tls.key", "node.key"),
        ("http.listen", &listen),
    ];
    for (key, value) in own.into_iter().filter(|(key, _)| !is_spare || *key != "advertise") {
        sources.set(key, value, &host.to_string())?;
    }
    if record.redis && !args.no_redis {
        let role = (record.redis_role || args.redis_role).then(|| ("redis.role_listen", host.role()));
        let usual = [
            ("redis.listen", host.redis()),
            ("redis.sentinel_listen", host.sentinel()),
        ];
        for (key, listener) in usual.into_iter().chain(role) {
            let listen = listener.listen(args.ipv6 || record.ipv6);
            sources.set(key, &listen.to_string(), &host.to_string())?;
        }
    }
    sources.set("cluster.id", &record.id, "--id")?;
    if let Some(zone) = zone {
        sources.set("cluster.zone", zone, "--zones")?;
    }
    for setting in record.settings.iter().cloned().chain(args.all_settings()) {
        let (key, value) = setting
            .split_once('=')
            .ok_or_else(|| Failure::usage("--set takes KEY=VALUE, such as cores=4"))?;
        sources.set(key.trim(), value.trim(), "--set")?;
    }
    if !sources.is_set("memory.limit") && !sources.is_set("memory.budget") {
        sources.set("memory.budget", "1GiB", "--memory")?;
    }
    let chosen = sources.config()?.gossip.listen.map(|listen| listen.port());
    let gossip_port_of = |host: &Host| chosen.unwrap_or_else(|| gossip_port(host.port));
    if !sources.is_set("gossip.seeds") {
        let seeds: Vec<String> = seeds
            .iter()
            .map(|seed| seed.at(gossip_port_of(seed)).to_string())
            .collect();
        sources.set("gossip.seeds", &toml::Value::from(seeds).to_string(), &host.to_string())?;
    }
    let config = sources.config()?;
    config.validate()?;
    if is_spare && !config.is_cache() {
        return Err(Failure::usage(
            "--spare needs a cache, because only its nodes join by themselves; add nodes to a store with --add HOST",
        ));
    }
    let memory = memory::Sizes::of(config.clone(), args.application.as_redis);
    Ok(Node {
        id,
        host: host.clone(),
        is_spare,
        gossip_port: gossip_port_of(host),
        config: sources.to_file(),
        redis: config.redis.listen.map(|listen| Endpoint {
            host: host.at(listen.port()),
            is_tls: config.redis.tls,
        }),
        sentinel: config.redis.sentinel_listen.map(|listen| host.at(listen.port())),
        role: config.redis.role_listen.map(|listen| host.at(listen.port())),
        memory,
        is_cache: config.is_cache(),
        bootstrap_nodes: config.cluster.bootstrap_nodes.clone(),
        policy_file: config.access.policy_file.clone(),
    })
}

fn read(path: &Path) -> Result<String, Failure> {
    fs::read_to_string(path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Makes a directory that only its owner can enter and that Git ignores, with `files`: their names, contents and modes.
fn write_directory(directory: &Path, files: &[(&str, &str, u32)]) -> Result<(), Failure> {
    gitignore::create_directory(directory, 0o700)
        .map_err(|error| Failure::usage(format!("{}: {error}", directory.display())))?;
    let mut files = files.iter();
    files.try_for_each(|(name, text, mode)| write_file(&directory.join(name), text.as_bytes(), *mode, false))
}

fn next_steps(out: &Path, nodes: &[Node], application: &Application<'_>, is_addition: bool) -> String {
    if nodes.is_empty() {
        return String::new();
    }
    let mut text = format!(
        "Wrote {}. Keep it private: {} can sign certificates.\n\n1. Copy and start each node. Its host needs the `generation` binary.\n\n",
        out.display(),
        out.join("ca").display()
    );
    for node in nodes {
        let id = node.id;
        let name = &node.host.name;
        let directory = quoted(node.directory(out));
        if nodes.iter().filter(|other| other.host.name == *name).count() > 1 {
            // The installer sets up one node on a host.
            let _ = writeln!(
                text,
                "   on {name}, with a copy of {directory}: GENERATION_DATA_DIR=data generation serve --config node-{id}/node.toml"
            );
            continue;
        }
        let target = if name.contains(':') {
            format!("'[{name}]:'")
        } else {
            format!("{name}:")
        };
        let _ = writeln!(
            text,
            "   scp -rp {directory} {target} && ssh -t {name} sudo node-{id}/install"
        );
    }
    text.push('\n');
    if let Some(node) = nodes.first() {
        let _ = writeln!(text, "   {}", node.memory.text());
    }
    for (port, gossip_port) in nodes
        .iter()
        .map(|node| (node.host.port, node.gossip_port))
        .collect::<BTreeSet<_>>()
    {
        let _ = writeln!(
            text,
            "   Open port {port} (UDP, and TCP for HTTPS) to nodes and clients, and UDP port {gossip_port} between nodes."
        );
    }
    let listeners = nodes.iter().filter_map(|node| node.redis.as_ref());
    for port in listeners.map(|redis| redis.host.port).collect::<BTreeSet<_>>() {
        let _ = writeln!(text, "   Open TCP port {port} to Redis clients.");
    }
    let sentinels = nodes.iter().filter_map(|node| node.sentinel.as_ref());
    for port in sentinels.map(|host| host.port).collect::<BTreeSet<_>>() {
        let _ = writeln!(text, "   Open TCP port {port} to Sentinel clients.");
    }
    let roles = nodes.iter().filter_map(|node| node.role.as_ref());
    for port in roles.map(|host| host.port).collect::<BTreeSet<_>>() {
        let _ = writeln!(
            text,
            "   Open TCP port {port} to Redis clients that read from replicas."
        );
    }
    text.push('\n');
    let admin = quoted(out.join("admin/client.toml"));
    if let ids @ [_, ..] = &nodes[0].bootstrap_nodes[..] {
        let _ = writeln!(
            text,
            "2. The cache starts by itself once nodes {ids:?} run, and other nodes join it.\n\n   \
             generation status --config {admin}\n\n   \
             Its tokens and revocations are those of `access.policy_file`, which `generation access --file FILE` edits.\n   \
             Give every node the same file."
        );
        return text;
    }
    let _ = if is_addition {
        let hosts: Vec<String> = nodes.iter().map(|node| node.host.to_string()).collect();
        let hosts = hosts.join(" ");
        writeln!(
            text,
            "2. Join the cluster.\n\n   generation cluster join {hosts} --wait 10m --config {admin}"
        )
    } else {
        writeln!(
            text,
            "2. Form the cluster.\n\n   export GENERATION_CONFIG={admin}\n   generation cluster init --join-seeds --wait 1m\n\n   \
             Rust clients connect with the files in {}.",
            out.join("client").display()
        )
    };
    if !is_addition {
        // With its workers' reserve it fills the budget.
        let quota = (!nodes[0].is_cache).then(|| exact_size(ByteSize(nodes[0].memory.least_budget() / 4)));
        text += &application.last_step(out, nodes.len(), quota.as_deref());
    }
    text
}
