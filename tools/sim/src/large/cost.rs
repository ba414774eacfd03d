//! The cost of a request by the size of the cluster, under the same load for each node.
//!
//! There is one shard of three replicas for each node. Nodes have one core, `sync` durability, and the default intervals of
//! heartbeats, pings and gossip. One client sends reads and writes of random keys in turn.
//!
//! All figures are counts, so a seed gives the same on every machine.

use std::time::Duration;

use generation_env::types::config::Durability;
use generation_env::types::peers::PeerLimits;
use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use super::{Cluster, LargeError, LargeSetup, NodeSettings};
use crate::dice::Dice;
use crate::sim::Sim;
use crate::workload::{Endpoint, Way};
use crate::world::NodeTotals;

const PHASE: &str = "cost";
/// The default of `gossip.interval`.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the client sends as many requests as there are nodes.
const TICK: Duration = Duration::from_millis(2);
/// Ticks of a measurement: one second.
const TICKS: u32 = 500;
const VALUE: [u8; 100] = [7; 100];

/// The counts of one cluster.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Cost {
    /// Datagrams that nodes send for a request, with the replies and pings and without gossip.
    pub datagrams: f64,
    /// Their bytes.
    pub bytes: f64,
    /// Bytes of gossip for a request.
    pub gossip_bytes: f64,
    /// Syncs for a request.
    pub syncs: f64,
    /// The busiest core's share of the datagrams.
    pub busiest_share: f64,
    /// Datagrams a second of the median node without load, gossip included.
    pub idle_median: u64,
    /// The same of the busiest node.
    pub idle_max: u64,
}

/// Forms a cluster, and measures one second without load and one with it.
pub fn measure(nodes: u16, seed: u64) -> Result<Cost, LargeError> {
    if !(3..=1_000).contains(&nodes) {
        return Err(LargeError::Setup("costs are measured on 3 to 1,000 nodes"));
    }
    let setup = LargeSetup {
        nodes: nodes.into(),
        shards: nodes,
        seed,
        ..LargeSetup::default()
    };
    let settings = NodeSettings {
        heartbeat: PeerLimits::default().ping_interval,
        gossip_interval: GOSSIP_INTERVAL,
        durability: Durability::Sync,
    };
    let mut cluster = Cluster::new(&setup, settings);
    cluster.bootstrap(PHASE, setup.nodes)?;

    let before = cluster.sim.done();
    cluster.sim.run_for(TICK * TICKS);
    let idle = growth(&cluster.sim, &before, |node| node.datagrams + node.gossip_messages);

    let mut client = Client {
        endpoint: Endpoint::new(cluster.sim.client(generation_quic::Limits::default()), setup.nodes),
        dice: Dice::new(seed),
        pending: Vec::new(),
        succeeded: 0,
    };
    cluster.wait(PHASE, "the client is connected", |cluster| {
        client.connect(&mut cluster.sim)
    })?;
    let before = cluster.sim.done();
    let requests = TICKS * u32::from(nodes);
    for number in 1..=requests {
        client.send(&mut cluster.sim, number.is_multiple_of(2));
        if number.is_multiple_of(nodes.into()) {
            cluster.sim.run_for(TICK);
            client.receive(&mut cluster.sim);
        }
    }
    cluster.wait(PHASE, "every request is answered", |cluster| {
        client.receive(&mut cluster.sim)
    })?;
    if client.succeeded < requests {
        return Err(LargeError::Failed(requests - client.succeeded));
    }
    let per_request =
        |of: fn(&NodeTotals) -> u64| growth(&cluster.sim, &before, of).iter().sum::<u64>() as f64 / f64::from(requests);
    let sent = growth(&cluster.sim, &before, |node| node.datagrams);
    Ok(Cost {
        datagrams: per_request(|node| node.datagrams),
        bytes: per_request(|node| node.bytes),
        gossip_bytes: per_request(|node| node.gossip_bytes),
        syncs: per_request(|node| node.syncs),
        busiest_share: sent[setup.nodes - 1] as f64 / sent.iter().sum::<u64>() as f64,
        idle_median: idle[setup.nodes / 2],
        idle_max: idle[setup.nodes - 1],
    })
}

/// The growth of a counter on each node, in ascending order.
fn growth(sim: &Sim, before: &[NodeTotals], of: fn(&NodeTotals) -> u64) -> Vec<u64> {
    let mut grown: Vec<u64> = sim
        .done()
        .iter()
        .zip(before)
        .map(|(now, before)| of(now) - of(before))
        .collect();
    grown.sort_unstable();
    grown
}

/// A client with a connection to every node. It repeats no request.
struct Client {
    endpoint: Endpoint,
    dice: Dice,
    pending: Vec<(ConnectionKey, u64)>,
    succeeded: u32,
}

impl Client {
    /// Returns whether it has the map and all connections.
    fn connect(&mut self, sim: &mut Sim) -> bool {
        self.endpoint.tick_map(sim);
        let open = (0..sim.nodes())
            .filter(|node| matches!(self.endpoint.way(sim, *node, 0), Way::Open(..)))
            .count();
        open == sim.nodes() && self.endpoint.routes.is_some()
    }

    fn send(&mut self, sim: &mut Sim, writes: bool) {
        let key = &self.dice.roll().to_le_bytes();
        if let Some(routes) = &self.endpoint.routes
            && let Some(target) = self.endpoint.target(sim.now(), routes.shard_of(key), 0)
            && let Way::Open(connection, stream) = self.endpoint.way(sim, target.node as usize - 1, target.core)
        {
            let operation = if writes {
                Operation::Put { key, value: &VALUE }
            } else {
                Operation::Get { key }
            };
            let id = sim.clients[self.endpoint.client].send(connection, stream, operation, RequestOptions::default());
            self.pending.push((connection, id));
        }
    }

    /// Counts the replies, and returns whether all have arrived.
    fn receive(&mut self, sim: &mut Sim) -> bool {
        self.endpoint.listen(sim);
        self.pending.retain(|&(connection, id)| {
            let status = sim.clients[self.endpoint.client]
                .response(connection, id)
                .map(|reply| reply.meta.status());
            self.succeeded += u32::from(matches!(status, Some(Some(Status::Ok | Status::NotFound))));
            status.is_none()
        });
        self.pending.is_empty()
    }
}
