//! A cluster that the run starts on its hosts.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use generation_cluster_load::files::{Layout, Place};
use generation_cluster_load::program::Program;
use generation_cluster_load::{LoadError, files, observe};
use serde::Serialize;

use crate::hosts::Hosts;
use crate::keyspace::Keyspace;
use crate::machine::Loss;
use crate::nodes::Nodes;
use crate::script::Script;

/// How long the cluster may take to be whole, at the beginning and at the end.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
/// How long even leaders are waited for.
pub(crate) const EVEN: Duration = Duration::from_secs(20);

/// How a cluster came up.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Startup {
    /// How many nodes.
    pub(crate) nodes: u64,
    /// Until every node served, in milliseconds.
    pub(crate) serving_ms: f64,
    /// Until one of them had founded a cluster and taken in the others, in milliseconds.
    pub(crate) joined_ms: f64,
    /// Until every node knew of every node and leader, in milliseconds.
    pub(crate) known_ms: f64,
    /// Until every shard had a leader and all its replicas, in milliseconds.
    pub(crate) whole_ms: f64,
}

/// A running cluster. It ends when this is dropped.
pub(crate) struct Cluster<'a> {
    pub(crate) script: &'a Script,
    pub(crate) hosts: &'a Hosts,
    /// The command line on this machine.
    pub(crate) program: &'a Program,
    pub(crate) nodes: Nodes<'a>,
    pub(crate) keyspace: Keyspace,
    places: Vec<Place>,
}

impl<'a> Cluster<'a> {
    /// Starts a script's cluster, with its files in the program's directory, and waits until its leaders are spread.
    pub(crate) fn start(
        script: &'a Script,
        hosts: &'a Hosts,
        program: &'a Program,
    ) -> Result<(Self, Startup), LoadError> {
        let layout = layout(script, hosts)?;
        let plan = files::write(program, &layout)?;
        let nodes = Nodes::install(hosts, &program.directory, plan.nodes, script.cluster.cpu_percent)?;
        let cluster = Self {
            script,
            hosts,
            program,
            nodes,
            keyspace: Keyspace::whole(plan.client),
            places: layout.places,
        };
        let startup = cluster.bootstrap(&plan.founder)?;
        observe::wait_until_even(cluster.client(), EVEN)?;
        Ok((cluster, startup))
    }

    /// The clients' configuration.
    pub(crate) fn client(&self) -> &Path {
        &self.keyspace.config
    }

    /// Whether the nodes and so many loads at once may compete for CPUs.
    pub(crate) fn shares_cpus(&self, loads: usize) -> bool {
        let script = self.script;
        self.hosts
            .share_cpus(script.all_nodes(), script.cluster.cores, loads * script.load.threads)
    }

    /// Describes a loss of packets between two nodes, their gossip included.
    pub(crate) fn loss(&self, ids: [u64; 2], percent: u32) -> Loss {
        let ends = ids.map(|id| &self.places[id as usize - 1]);
        self.hosts
            .loss(vec![ends.map(|end| end.listen), ends.map(|end| end.gossip)], percent)
    }

    /// Waits until every shard has a leader and all its replicas.
    pub(crate) fn wait_until_whole(&self, timeout: Duration) -> Result<Duration, LoadError> {
        let nodes = self.nodes.ids().len() as u64;
        observe::wait_until_whole(self.client(), nodes, nodes.min(self.script.cluster.replicas), timeout)
    }

    /// Starts the nodes, has the first of them found a cluster and take in the others, and waits until every node knows where
    /// everything is, and until every shard has all its replicas.
    fn bootstrap(&self, founder: &Path) -> Result<Startup, LoadError> {
        let began = Instant::now();
        let since = || began.elapsed().as_secs_f64() * 1e3;
        let cluster = &self.script.cluster;
        let first = self.nodes.enrol(cluster.nodes);
        let ids: Vec<u64> = first.iter().map(|plan| plan.id).collect();
        let addrs: Vec<SocketAddr> = first.iter().map(|plan| plan.addr).collect();
        self.nodes.start(&ids)?;
        let serving_ms = since();
        let replace_after = humantime::format_duration(cluster.replace_after).to_string();
        let replicas = cluster.replicas.to_string();
        let words = [
            "init",
            "--replication-factor",
            &replicas,
            "--replace-after",
            &replace_after,
        ];
        self.program.cluster(founder, &words.map(str::to_owned))?;
        if cluster.auto_split != "off" {
            let words = ["config", "set", "auto_split", &cluster.auto_split];
            self.program.cluster(founder, &words.map(str::to_owned))?;
        }
        if addrs.len() > 1 {
            let mut words = vec!["join".to_owned()];
            words.extend(addrs.iter().skip(1).map(SocketAddr::to_string));
            self.program.cluster(founder, &words)?;
        }
        let joined_ms = since();
        observe::wait_until_known(self.client(), &addrs, WAIT_TIMEOUT)?;
        let known_ms = since();
        self.wait_until_whole(WAIT_TIMEOUT)?;
        Ok(Startup {
            nodes: cluster.nodes,
            serving_ms,
            joined_ms,
            known_ms,
            whole_ms: since(),
        })
    }
}

/// Finds ports for all nodes of a script.
fn layout(script: &Script, hosts: &Hosts) -> Result<Layout, LoadError> {
    let cluster = &script.cluster;
    let mut places = BTreeMap::new();
    for (host, ids) in hosts.of_nodes(1..=script.all_nodes()) {
        let sockets = host.free_sockets(2 * ids.len() as u64)?;
        for (id, pair) in ids.into_iter().zip(sockets.chunks(2)) {
            places.insert(
                id,
                Place {
                    listen: pair[0],
                    gossip: pair[1],
                    zone: cluster.zone_of(id),
                    data_dir: format!("node-{id}"),
                },
            );
        }
    }
    Ok(Layout {
        places: places.into_values().collect(),
        cores: cluster.cores,
        first: cluster.nodes as usize,
        shards: cluster.shards,
        durability: cluster.durability.clone(),
        memory: cluster.memory.clone(),
        policy: cluster.policy.clone(),
    })
}
