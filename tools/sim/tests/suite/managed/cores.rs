//! Nodes of several cores: which core leads, and which cores talk to each other.

use std::collections::BTreeSet;

use super::*;

/// A cluster with a shard for each core, three replicas of each, and nodes that forward.
fn one_shard_a_core(nodes: usize, cores: u16) -> (Sim, Vec<Lane>) {
    let setup = NodeSetup {
        shards: nodes as u16 * cores,
        nodes,
        forwards: true,
        ..setup(cores)
    };
    cluster_of(&setup, 1, nodes, 3)
}

/// Waits until so many cores lead a shard.
fn wait_for_leading_cores(sim: &mut Sim, lane: Lane, count: usize) {
    eventually(sim, |sim| {
        sim.run_for(Duration::from_millis(200));
        let map = map_of(sim, lane);
        let leading = map.shards.iter().filter_map(|shard| {
            let replica = shard.replicas.iter().find(|replica| replica.node == shard.leader)?;
            Some((replica.node, replica.core))
        });
        (leading.collect::<BTreeSet<_>>().len() == count).then_some(())
    });
}

#[test]
fn every_core_leads_one_shard() {
    let (mut sim, lanes) = one_shard_a_core(3, 4);
    wait_for_leading_cores(&mut sim, lanes[0], 12);
}

/// With as many cores as nodes, nodes that simply took turns would each lead on one core.
#[test]
fn every_core_of_a_fixed_list_of_nodes_leads_one_shard() {
    let setup = NodeSetup {
        cores: 3,
        shards: 9,
        ..crate::replicated::setup()
    };
    let mut cluster = Cluster::new(1, setup);
    let lane = cluster.lane(0);
    wait_for_leading_cores(&mut cluster.sim, lane, 9);
}

/// Has a client at each core of the first node write a key of each shard, all at once. Returns the most peer connections that a core of that
/// node has then, and prints that with the datagrams for each write.
fn forward_from_every_core(nodes: usize, cores: u16) -> u64 {
    const ROUNDS: usize = 4;
    let (mut sim, lanes) = one_shard_a_core(nodes, cores);
    sim.run_for(Duration::from_secs(8));
    let map = map_of(&mut sim, lanes[0]);
    let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
    let mut keys = BTreeMap::new();
    for key in (0..100 * map.shards.len()).map(|number| format!("key-{number}").into_bytes()) {
        keys.insert(table.shard_of(&key), key);
    }
    let client = sim.client(generation_quic::Limits::default());
    let clients: Vec<Lane> = (0..cores).map(|core| lane(&mut sim, client, core as u8)).collect();
    let round = |sim: &mut Sim| {
        let mut under_way = Vec::new();
        for (lane, key) in clients
            .iter()
            .flat_map(|lane| keys.values().map(move |key| (*lane, key)))
        {
            let put = Operation::Put { key, value: b"v" };
            under_way.push((lane, send(sim, lane, put, RequestOptions::default())));
        }
        let is_done = |(lane, id)| status(&wait(sim, lane, id)) == Status::Ok;
        under_way.into_iter().map(is_done).filter(|is_done| !is_done).count() == 0
    };
    // Connections are made, and shards wake.
    eventually(&mut sim, |sim| round(sim).then_some(()));
    let before = sim.sent();
    assert!((0..ROUNDS).all(|_| round(&mut sim)));
    let datagrams = (sim.sent() - before) as f64 / (ROUNDS * clients.len() * keys.len()) as f64;
    let connections = |core| {
        let peers = sim.peers(0, core);
        let others = (2..=nodes as u64).filter_map(|node| peers.stats(node));
        others.map(|stats| stats.connections).sum::<u64>()
    };
    let connections = (0..cores).map(connections).max().unwrap();
    println!("{nodes} nodes of {cores} cores: {connections} connections a core, {datagrams:.2} datagrams a write");
    connections
}

/// A core has a connection to and from the same core of each other node, at most.
fn a_core_talks_to_its_counterparts(nodes: usize, cores: u16) {
    let connections = forward_from_every_core(nodes, cores);
    assert!(connections <= 2 * (nodes as u64 - 1), "{connections} connections");
}

#[test]
fn a_write_leaves_its_node_through_the_core_of_its_shard() {
    guards_against(Mutant::AnyCoreForwards, || a_core_talks_to_its_counterparts(4, 4));
}

#[test]
#[ignore = "takes minutes"]
fn a_large_cluster_needs_few_connections() {
    guards_against(Mutant::AnyCoreForwards, || a_core_talks_to_its_counterparts(12, 32));
}
