//! Elections after a leader's node has died, in which several followers campaign.

use std::time::Duration;

use generation_sim::{NodeSetup, Weather};

use crate::common::*;

const SHARDS: u16 = 15;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// For each shard, the term of its leader, if it has one.
fn led_terms(cluster: &Cluster) -> Vec<Option<u64>> {
    let mut terms = vec![None; SHARDS.into()];
    let cores = cluster.up().into_iter().flat_map(|node| cluster.sim.replicas(node));
    for (shard, replica) in cores.flat_map(|core| core.replicas()) {
        if replica.leads() {
            terms[usize::from(shard)] = Some(replica.term());
        }
    }
    terms
}

/// Kills a node. Returns how long it takes until every shard is led, and the most terms that one has used a second later.
fn fail_over(seed: u64, nodes: usize, rtt: Duration, sync: Duration) -> (Duration, u64) {
    let setup = NodeSetup {
        cores: 1,
        shards: SHARDS,
        nodes,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        ..NodeSetup::default()
    };
    let weather = Weather {
        distance: rtt / 2,
        ..Weather::default()
    };
    let mut cluster = Cluster::start_in(seed, setup, weather);
    cluster.wait_until_whole();
    cluster.pass(15);
    cluster.sim.run_for(ms(seed * 37));
    for node in 0..nodes {
        cluster.sim.set_disk_weather(node, |disk| {
            (disk.sync, disk.jitter_percent) = (sync, 10);
        });
    }
    let before = led_terms(&cluster);
    let node = seed as usize % nodes;
    if seed.is_multiple_of(2) {
        cluster.kill(node);
    } else {
        cluster.cut_power(node);
    }
    let began = cluster.sim.now();
    while led_terms(&cluster).contains(&None) && cluster.sim.now() < began + ms(10_000) {
        cluster.sim.run_for(ms(5));
    }
    let took = cluster.sim.now() - began;
    cluster.pass(1);
    let after = led_terms(&cluster).into_iter().zip(before);
    let terms = after.map(|(after, before)| after.expect("a leader") - before.unwrap());
    (took, terms.max().unwrap())
}

/// Requires at most one split vote, and a leader of every shard within `limit`.
fn elects(seeds: &[u64], nodes: usize, rtt: Duration, sync: Duration, limit: Duration) {
    for &seed in seeds {
        let (took, terms) = fail_over(seed, nodes, rtt, sync);
        assert!(took <= limit && terms <= 2, "seed {seed}: {took:?}, {terms} terms");
    }
}

#[test]
fn followers_with_slow_disks_do_not_interrupt_each_other() {
    guards_against(Mutant::ElectionInterrupted, || {
        elects(&[0, 1], 3, ms(1), ms(30), ms(600));
        elects(&[2, 3], 5, ms(1), ms(60), ms(900));
    });
}

#[test]
fn distant_followers_do_not_interrupt_each_other() {
    elects(&[1, 7, 10], 3, ms(30), ms(2), ms(500));
}

#[test]
fn election_timers_do_not_interrupt_a_candidate_on_the_longest_path() {
    elects(&[6, 8], 3, ms(350), ms(2), ms(3_600));
    elects(&[1, 9], 5, ms(350), ms(2), ms(3_600));
}
