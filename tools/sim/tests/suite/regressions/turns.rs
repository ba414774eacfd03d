//! The stages of a core's turn.

use std::time::Duration;

use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::NodeSetup;

use crate::common::*;
use crate::mistakes::setup;

const SYNC: Duration = Duration::from_millis(20);

/// Sends a write to each of `shards` in one turn of `node`. Returns when the first and the last were answered.
fn write_together(cluster: &mut Cluster, node: usize, shards: &[u16]) -> (Duration, Duration) {
    let lane = cluster.lane(node);
    let keys: Vec<_> = shards.iter().map(|shard| cluster.key(*shard, 0)).collect();
    let sim = &mut cluster.sim;
    let began = sim.elapsed();
    let put = |key| Operation::Put { key, value: b"v" };
    let ids: Vec<_> = keys
        .iter()
        .map(|key| send(sim, lane, put(key), RequestOptions::default()))
        .collect();
    let mut times = Vec::new();
    for id in ids {
        assert_eq!(status(&wait(sim, lane, id)), Status::Ok);
        times.push(sim.elapsed().saturating_sub(began));
    }
    (times[0], times[times.len() - 1])
}

#[test]
fn a_write_is_answered_after_its_sync_which_leader_and_followers_make_together() {
    guards_against(Mutant::AcknowledgedAtSeal, || {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 1);
        for node in 0..3 {
            let slow = |disk: &mut generation_sim::DiskWeather| (disk.sync, disk.jitter_percent) = (SYNC, 0);
            cluster.sim.set_disk_weather(node, slow);
        }
        let leader = cluster.leader();
        // The first may have to wake the shard.
        write_together(&mut cluster, leader, &[0]);
        cluster.sim.run_for(3 * SYNC);
        let (took, _) = write_together(&mut cluster, leader, &[0]);
        assert!((SYNC..SYNC * 3 / 2).contains(&took), "{took:?}");
    });
}

#[test]
fn every_shard_with_input_is_served_in_the_same_turn_and_frame() {
    guards_against(Mutant::ShardSkipped, || {
        let mut cluster = Cluster::new(1, NodeSetup { shards: 8, ..setup(1) });
        let slow = |disk: &mut generation_sim::DiskWeather| (disk.sync, disk.jitter_percent) = (SYNC, 0);
        cluster.sim.set_disk_weather(0, slow);
        // A shard's first write follows the entry with its configuration.
        write_together(&mut cluster, 0, &[0, 1, 2, 3, 4, 5, 6, 7]);
        cluster.pass(1);
        let (first, last) = write_together(&mut cluster, 0, &[0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(first, last);
        assert!(last < SYNC * 3 / 2, "{last:?}");
    });
}

#[test]
fn appends_and_confirmations_that_are_lost_are_repeated() {
    let mut cluster = Cluster::new(1, setup(3));
    let leader = cluster.leader();
    let terms = cluster.terms();
    // Every commit and every read needs the other follower.
    cluster.kill((leader + 1) % 3);
    cluster.sim.set_weather(|weather| weather.loss_per_mille = 50);
    for round in 0..200_u8 {
        let lane = cluster.lane(leader);
        let value = [round];
        assert_eq!(status(&put(&mut cluster.sim, lane, b"k", &value)), Status::Ok);
        assert_eq!(get(&mut cluster.sim, lane, b"k").unwrap(), value);
    }
    assert_eq!(cluster.stat(leader, "shard.0.term"), terms[0]);
}

/// Periodic work skips idle shards in nine ticks of ten, but not those with entries to expire.
#[test]
fn an_idle_shard_removes_an_expired_entry_at_the_next_tick() {
    let mut cluster = Cluster::new(1, setup(3));
    for ttl_ms in [8_000, 8_300, 8_600] {
        cluster.put_for("brief", ttl_ms);
        let leader = cluster.leader();
        let replica = cluster.sim.replicas(leader)[0].replica(0).unwrap();
        let begun = cluster.sim.now();
        let is_empty = || replica.machine().with(|machine| machine.shard().stats().records == 0);
        cluster.sim.until(|_| is_empty().then_some(()));
        let late = (cluster.sim.now() - begun).saturating_sub(Duration::from_millis(ttl_ms));
        assert!(late < Duration::from_millis(150), "{late:?}");
    }
}
