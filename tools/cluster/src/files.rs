//! What the nodes and the clients of a run read: certificates, gossip keys, a configuration each.
//!
//! All of it is made by the program that is tested, through its command line, as an operator would.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use crate::LoadError;
use crate::program::NodePlan;
use crate::program::Program;

/// Name of the cluster.
const CLUSTER: &str = "load";

/// Longest value, and a journal segment that it fits: small, for there are many nodes.
const MAX_VALUE: &str = "64KiB";
const SEGMENT: &str = "4MiB";

/// Gossip seeds of a node beside the first nodes.
const LATER_SEEDS: usize = 8;

/// Where a node is to be.
#[derive(Debug, Clone)]
pub struct Place {
    /// Where it serves.
    pub listen: SocketAddr,
    /// Where it gossips.
    pub gossip: SocketAddr,
    /// Its zone; 0 = none.
    pub zone: u64,
    /// Its data; relative to the directory of all files.
    pub data_dir: String,
}

/// The nodes that there are to be.
#[derive(Debug, Clone)]
pub struct Layout {
    /// Where each is; their ids count from 1.
    pub places: Vec<Place>,
    /// So many of them are there in the beginning.
    pub first: usize,
    /// Cores of each node.
    pub cores: u16,
    /// Shards.
    pub shards: u16,
    /// As a node's configuration has it.
    pub durability: String,
    /// As a node's configuration has it.
    pub memory: String,
    /// As a node's configuration has it.
    pub policy: String,
}

/// Everything a run needs on disk.
#[derive(Debug)]
pub struct Plan {
    /// The nodes, by id, those that join later included.
    pub nodes: Vec<NodePlan>,
    /// The clients' configuration: it names the nodes of the beginning, until one is decommissioned.
    pub client: PathBuf,
    /// A configuration that names the first node alone, which founds the cluster.
    pub founder: PathBuf,
}

/// Writes it all.
pub fn write(program: &Program, layout: &Layout) -> Result<Plan, LoadError> {
    let directory = &program.directory;
    program.run(&["certs", "ca", "--cluster", CLUSTER])?;
    program.run(&["certs", "admin", "load"])?;
    program.run(&["certs", "gossip-key"])?;
    let identity = identity();
    let first = &layout.places[..layout.first];
    let mut nodes = Vec::new();
    for (id, place) in (1_u64..).zip(&layout.places) {
        program.run(&["certs", "node", &id.to_string()])?;
        let zone_name = if place.zone == 0 {
            String::new()
        } else {
            format!("zone-{}", place.zone)
        };
        // The first nodes may all be gone when a later one starts.
        let predecessors = layout.places[..id as usize - 1].iter().skip(layout.first).rev();
        let others = first.iter().filter(|other| other.gossip != place.gossip);
        let others = others.chain(predecessors.take(LATER_SEEDS));
        let seeds: Vec<String> = others.map(|other| other.gossip.to_string()).collect();
        let text = format!(
            "listen = \"{addr}\"\ndata_dir = \"{data_dir}\"\ncores = {cores}\npin = false\nshards = {shards}\n\
             durability = \"{durability}\"\n\n\
             [cluster]\nid = \"{identity}\"\nzone = \"{zone_name}\"\n\n\
             [gossip]\nkey_file = \"certs/gossip.keys\"\nlisten = \"{gossip}\"\nseeds = {seeds:?}\n\n\
             [tls]\nca = \"certs/ca.pem\"\ncertificate = \"certs/node-{id}.pem\"\nkey = \"certs/node-{id}.key\"\n\n\
             [memory]\nbudget = \"{memory}\"\npolicy = \"{policy}\"\n\n[journal]\nsegment = \"{SEGMENT}\"\n\n\
             [limits]\nmax_value = \"{MAX_VALUE}\"\n",
            addr = place.listen,
            data_dir = place.data_dir,
            gossip = place.gossip,
            cores = layout.cores,
            shards = layout.shards,
            durability = layout.durability,
            memory = layout.memory,
            policy = layout.policy,
        );
        let plan = NodePlan {
            id,
            addr: place.listen,
            zone: place.zone,
            config: directory.join(format!("node-{id}.toml")),
            log: directory.join(format!("node-{id}.log")),
        };
        put(&plan.config, &text)?;
        nodes.push(plan);
    }
    let seeds: Vec<SocketAddr> = first.iter().map(|place| place.listen).collect();
    let client = directory.join("client.toml");
    let founder = directory.join("founder.toml");
    write_client(&client, &seeds)?;
    write_client(&founder, &seeds[..1])?;
    Ok(Plan { nodes, client, founder })
}

/// The files that a node reads, relative to the directory of all files.
pub fn of_node(id: u64) -> [String; 5] {
    [
        format!("node-{id}.toml"),
        format!("certs/node-{id}.pem"),
        format!("certs/node-{id}.key"),
        "certs/ca.pem".to_owned(),
        "certs/gossip.keys".to_owned(),
    ]
}

/// Writes a client's configuration, or replaces one that clients may be reading.
pub fn write_client(path: &Path, seeds: &[SocketAddr]) -> Result<(), LoadError> {
    let seeds: Vec<String> = seeds.iter().map(SocketAddr::to_string).collect();
    let new = path.with_extension("new");
    put(
        &new,
        &format!(
            "cluster = \"{CLUSTER}\"\nseeds = {seeds:?}\nca = \"certs/ca.pem\"\ncertificate = \"certs/admin-load.pem\"\n\
             key = \"certs/admin-load.key\"\n"
        ),
    )?;
    fs::rename(new, path).map_err(LoadError::system(&format!("cannot write {}", path.display())))
}

fn put(path: &Path, text: &str) -> Result<(), LoadError> {
    fs::write(path, text).map_err(LoadError::system(&format!("cannot write {}", path.display())))
}

/// Ports below belong to services.
const FIRST_PORT: u16 = 10_000;
/// The ports from here on are left to the clusters of other tests.
const END_PORT: u16 = 12_000;

/// Addresses of this machine with ports that nobody listens on, nor is given by chance: a node may take its own long after others have
/// opened thousands of sockets. Only where the system gives any port by chance are these such.
pub fn free_addresses(count: u64) -> io::Result<Vec<SocketAddr>> {
    free_addresses_at(Ipv4Addr::LOCALHOST.into(), count)
}

/// [`free_addresses`] at any address of this machine.
pub fn free_addresses_at(address: IpAddr, count: u64) -> io::Result<Vec<SocketAddr>> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let first_by_chance: Option<u16> = range.split_whitespace().next().and_then(|first| first.parse().ok());
    let ports = FIRST_PORT..first_by_chance.unwrap_or(FIRST_PORT).min(END_PORT);
    // Runs beside each other begin at different places.
    let begin = std::process::id() as usize * 97 % ports.len().max(1);
    let in_turn = ports.clone().skip(begin).chain(ports.take(begin));
    // All are held until all are chosen, so that they differ.
    let mut sockets: Vec<UdpSocket> = in_turn
        .filter_map(|port| UdpSocket::bind((address, port)).ok())
        .take(count as usize)
        .collect();
    while (sockets.len() as u64) < count {
        sockets.push(UdpSocket::bind((address, 0))?);
    }
    sockets.iter().map(UdpSocket::local_addr).collect()
}

/// An identity for a cluster that lives as long as this process.
fn identity() -> String {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let nanoseconds = since.map_or(1, |since| since.as_nanos());
    format!("{:032x}", nanoseconds << 32 | u128::from(std::process::id()))
}
