//! Nodes that join a cache without an administrator.

use generation_placement::cluster::admission;
use generation_proto::cluster::Survivor;
use generation_proto::format;
use generation_sim::GossipSetup;

use super::growth::configure;
use super::members::{records_of, settle};
use super::*;

/// The time within which a node joins, if it may.
pub(super) const JOINED: Duration = Duration::from_secs(10);

pub(super) fn gossiping(seed: u64) -> Sim {
    let mut sim = Sim::new(seed, Weather::default());
    sim.gossip(GossipSetup {
        interval: Duration::from_millis(200),
        seeds: vec![0, 1, 2],
    });
    sim
}

/// Starts three nodes, and bootstraps a cluster on the first.
fn bootstrapped(seed: u64, setup: &NodeSetup) -> (Sim, Vec<Lane>) {
    let mut sim = gossiping(seed);
    let nodes: Vec<usize> = (0..3).map(|_| sim.node(setup)).collect();
    let lanes: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
    found(&mut sim, lanes[0], 1);
    (sim, lanes)
}

/// A cache of one node, with three copies, that admits no node by itself, like one that was created with format 10.
pub(super) fn closed_cache(seed: u64) -> (Sim, Vec<Lane>) {
    let mut sim = gossiping(seed);
    let node = sim.node(&of_cache(1));
    let lane = admin(&mut sim, node);
    // Unlike a bootstrap, the recovery of a node without records writes no record of admission.
    let mut body = BytesMut::new();
    Survivor { node: 1 }.encode(&mut body);
    order(&mut sim, lane, Verb::Found, &body);
    configure(&mut sim, lane, "replace_after", &format!("{REPLACE_AFTER_MS}ms"));
    settle(&mut sim, node, 1);
    assert!(!admission::is_open(&records_of(&mut sim, node)));
    (sim, vec![lane])
}

fn has_joined(sim: &mut Sim, node: usize) -> bool {
    sim.run_for(JOINED);
    let lane = admin(sim, node);
    describe(sim, lane).records > 0
}

#[test]
fn new_nodes_join_by_themselves_and_take_shards_with_their_entries() {
    for cores in [1, 2] {
        let (mut sim, mut lanes) = bootstrapped(1, &of_cache(cores));
        spread(&mut sim, &lanes, 1);
        write_all(&mut sim, &lanes, 0);
        for _ in 0..3 {
            let node = sim.node(&of_cache(cores));
            lanes.push(admin(&mut sim, node));
        }
        until(&mut sim, lanes[0], |map| {
            map.nodes.len() == 6 && shares(map).values().all(|share| *share == (1, 1))
        });
        // As a released script does.
        join(&mut sim, lanes[0], lanes[5]);
        assert_all(&mut sim, &lanes, 0);
    }
}

#[test]
fn a_decommissioned_node_stays_out() {
    guards_against(Mutant::RemovedNodeRejoins, || {
        let (mut sim, lanes) = bootstrapped(2, &of_cache(1));
        spread(&mut sim, &lanes, 1);
        let node = sim.node(&of_cache(1));
        until(&mut sim, lanes[0], |map| shares(map).get(&4) == Some(&(1, 1)));
        order(&mut sim, lanes[0], Verb::Decommission, &node_body(4));
        eventually(&mut sim, |sim| {
            let records = Records::decode(&order(sim, lanes[0], Verb::Records, &[])).unwrap();
            (records.node(4)?.state == NodeState::Gone).then_some(())
        });
        sim.kill(node, Kill::Process);
        sim.renew_directory(node);
        sim.start(node);
        assert!(!has_joined(&mut sim, node));
        assert!(sim.peers(node, 0).is_expelled());
    });
}

#[test]
fn no_node_joins_a_store_or_an_upgraded_cache_by_itself() {
    let (mut sim, _) = bootstrapped(3, &setup(1));
    assert!(!has_joined(&mut sim, 1));

    let (mut sim, _) = closed_cache(4);
    sim.node(&of_cache(1));
    assert!(!has_joined(&mut sim, 1));
}

#[test]
fn a_node_of_another_cache_or_an_older_format_stays_out() {
    let (mut sim, _) = bootstrapped(5, &of_cache(1));
    let mut foreign = of_cache(1);
    let mut capped = of_cache(1);
    foreign.replication.as_mut().unwrap().cluster = 2 << 8;
    capped.node_limits.max_format = Some(format::PINS);
    for setup in [foreign, capped] {
        let node = sim.node(&setup);
        assert!(!has_joined(&mut sim, node));
    }
}

#[test]
fn a_node_with_the_records_of_an_earlier_bootstrap_gets_no_lease() {
    guards_against(Mutant::HistoriesMixed, || {
        let (mut sim, mut lanes) = bootstrapped(6, &of_cache(1));
        spread(&mut sim, &lanes, 1);
        let key = key_on(&mut sim, lanes[0], 2);
        put(&mut sim, lanes[2], &key, b"old");
        sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
        for node in 0..2 {
            sim.kill(node, Kill::Power);
            sim.renew_directory(node);
            restart(&mut sim, &mut lanes, node);
        }
        found(&mut sim, lanes[0], 1);
        sim.run_for(HEALED);
        sim.heal();
        for _ in 0..100 {
            sim.run_for(Duration::from_millis(100));
            assert_ne!(&call(&mut sim, lanes[2], Operation::Get { key: &key }).body[..], b"old");
        }
        assert_eq!(map_of(&mut sim, lanes[0]).nodes.len(), 2);
    });
}
