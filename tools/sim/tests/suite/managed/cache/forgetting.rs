//! A cache forgets the nodes that stay down, and lets them join again.

use generation_placement::cluster::departures::FORGET_AFTER_MS;

use super::joining::{JOINED, closed_cache, gossiping};
use super::members::{add, assert_kept, cache_in, reconnect, records_of, settle, stop_all};
use super::*;

const FORGET_AFTER: Duration = Duration::from_millis(FORGET_AFTER_MS);

fn forgotten(sim: &mut Sim, at: usize) -> Vec<u64> {
    let records = records_of(sim, at);
    let forgotten = records.nodes().filter(|node| node.is_forgotten());
    forgotten.map(|node| node.id).collect()
}

#[test]
fn forgotten_nodes_of_an_upgraded_cache_return_unless_they_were_decommissioned() {
    let (mut sim, mut lanes) = closed_cache(1);
    (1..5).for_each(|_| add(&mut sim, &mut lanes, 0));
    settle(&mut sim, 0, 5);
    reconnect(&mut sim, &mut lanes);
    write_all(&mut sim, &lanes, 0);

    stop_all(&mut sim, &[1, 2, 3]);
    add(&mut sim, &mut lanes, 0);
    settle(&mut sim, 0, 3);
    // Its replicas stay targets until it is forgotten, because no other node can take them.
    sim.partition(&[Host::Node(4)], &[Host::Node(0), Host::Node(5)]);
    sim.run_for(FORGET_AFTER / 2);
    assert!(forgotten(&mut sim, 0).is_empty());
    sim.run_for(FORGET_AFTER / 2 + JOINED);
    assert_eq!(forgotten(&mut sim, 0), [2, 3, 4, 5]);
    reconnect(&mut sim, &mut lanes);
    assert_eq!(map_of(&mut sim, lanes[0]).nodes.len(), 2);

    order(&mut sim, lanes[0], Verb::Decommission, &node_body(4));
    sim.heal();
    sim.renew_directory(2);
    (1..4).for_each(|node| restart(&mut sim, &mut lanes, node));
    settle(&mut sim, 0, 5);
    assert!(records_of(&mut sim, 0).node(4).unwrap().is_removed());
    assert_kept(&mut sim, &mut lanes, 1);
}

#[test]
fn a_node_returns_after_all_that_it_knew_were_replaced() {
    for is_forgotten in [false, true] {
        let (mut sim, mut lanes) = cache_in(gossiping(2), &of_cache(1), 2, 1);
        reconnect(&mut sim, &mut lanes);
        write_all(&mut sim, &lanes, 0);
        stop_all(&mut sim, &[0]);
        add(&mut sim, &mut lanes, 1);
        settle(&mut sim, 2, 2);
        stop_all(&mut sim, &[1]);
        if is_forgotten {
            sim.run_for(FORGET_AFTER + JOINED);
            assert_eq!(forgotten(&mut sim, 2), [1, 2]);
            // A sole member that has restarted informs a node only after it has compared their records.
            sim.kill(2, Kill::Process);
            restart(&mut sim, &mut lanes, 2);
            sim.run_for(JOINED);
            reconnect(&mut sim, &mut lanes);
            write_all(&mut sim, &lanes, 2);
        }
        restart(&mut sim, &mut lanes, 0);
        settle(&mut sim, 2, 2);
        assert_kept(&mut sim, &mut lanes, 0);
    }
}
