//! An autoscaler stops the nodes that it has just started.

use generation_sim::{Bandwidth, Bottleneck};

use super::members::{STOPPED, reconnect, records_of, settle, stop_all};
use super::*;

/// A node has 1.5 MiB, which is room for two such shards and not for three.
const SHARE_BYTES: u64 = 256 << 10;
const KEYS_PER_SHARD: usize = 60;
const VALUE_BYTES: usize = 10_000;

fn targets(sim: &mut Sim) -> Vec<Vec<u64>> {
    let records = records_of(sim, 0);
    records.shards().map(|shard| shard.targets.clone()).collect()
}

#[test]
fn a_scale_out_that_is_taken_back_leaves_the_shards_and_their_entries_where_they_are() {
    let mut setup = of_cache(1);
    setup.shard.budget_bytes = SHARE_BYTES;
    let (mut sim, mut lanes) = cache_with(40, &setup, 1);
    let map = map_of(&mut sim, lanes[0]);
    let tags = (0..SHARDS).map(|shard| String::from_utf8(key_of(&map, shard)).unwrap());
    let keys: Vec<Vec<u8>> = tags
        .flat_map(|tag| (0..KEYS_PER_SHARD).map(move |number| format!("{{{tag}}}{number}").into_bytes()))
        .collect();
    for key in &keys {
        write(&mut sim, &lanes, 0, key, &[7; VALUE_BYTES]);
    }
    let before = targets(&mut sim);

    let new = [(); 3].map(|()| sim.node(&setup));
    // A shard takes five seconds to arrive.
    let slow = |node: usize| Bottleneck {
        from: (0..3).map(Host::Node).collect(),
        to: vec![Host::Node(node)],
        bandwidth: Bandwidth::mbit(1, Duration::from_millis(50)),
    };
    sim.set_weather(|weather| weather.bottlenecks = new.map(slow).into());
    for node in new {
        let lane = admin(&mut sim, node);
        join(&mut sim, lanes[0], lane);
    }
    eventually(&mut sim, |sim| (targets(sim) != before).then_some(()));
    sim.run_for(Duration::from_millis(500));
    let took = stop_all(&mut sim, &new);
    assert!(took < STOPPED, "{took:?}");

    settle(&mut sim, 0, 3);
    assert_eq!(targets(&mut sim), before);
    reconnect(&mut sim, &mut lanes);
    let kept = keys.iter().filter(|key| read(&mut sim, &lanes, 0, key).is_some());
    assert_eq!(kept.count(), keys.len());
}
