//! What clients notice of replicas that move to other nodes.

use super::*;

/// Adds a fourth node while every shard is read at the three others. A removed replica that waited for an entry would hold a read for
/// two heartbeats.
fn read_while_replicas_move(replication_factor: u8) {
    let (mut sim, lanes) = cluster(1, 3, replication_factor);
    let map = until(&mut sim, lanes[0], |map| shares(map).values().all(|share| share.1 == 2));
    sim.run_for(Duration::from_secs(2));
    let keys: Vec<Vec<u8>> = (0..SHARDS).map(|shard| key_of(&map, shard)).collect();
    let node = sim.node(&setup(1));
    let newcomer = admin(&mut sim, node);
    join(&mut sim, lanes[0], newcomer);
    let end = sim.now() + Duration::from_secs(8);
    while sim.now() < end {
        for (lane, key) in lanes.iter().flat_map(|lane| keys.iter().map(move |key| (*lane, key))) {
            let sent = sim.now();
            let response = call(&mut sim, lane, Operation::Get { key });
            let took = sim.now() - sent;
            assert!(took < Timing::default().heartbeat, "{took:?} for {response:?}");
        }
        sim.run_for(Duration::from_millis(20));
    }
    let map = settled(&mut sim, lanes[0], replication_factor.into());
    assert!(shares(&map)[&4].0 > 0, "no replica has moved");
}

#[test]
fn a_former_leader_holds_no_read_after_its_only_copy_has_moved() {
    read_while_replicas_move(1);
}

#[test]
fn a_follower_holds_no_read_after_its_removal() {
    read_while_replicas_move(3);
}
