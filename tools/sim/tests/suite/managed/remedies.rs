//! Faults that all nodes share or that end by themselves, for which nothing is rebuilt. `replace_after` is 10 s.

use generation_env::types::failpoints;
use generation_placement::cluster::records::Cause;
use generation_proto::diagnostics::{Reason, Report, Topic};
use generation_sim::runner::{Omission, run};
use generation_sim::scenario::SCENARIOS;
use generation_sim::{Ambush, Host, Strike};

use super::disks::{progress, records};
use super::*;

/// A cluster in which nothing moves any more.
fn quiet_cluster(seed: u64, nodes: usize) -> (Sim, Vec<Lane>, Map) {
    let (mut sim, lanes) = cluster(seed, nodes, 3);
    sim.run_for(Duration::from_secs(10));
    assert_eq!(progress(&mut sim, lanes[0]).steps, [""; 0]);
    let map = map_of(&mut sim, lanes[0]);
    (sim, lanes, map)
}

/// Sends a write to the leader of each shard every 250 ms, and waits for none.
fn write_for(sim: &mut Sim, lanes: &[Lane], map: &Map, shards: u16, seconds: u64) {
    for _ in 0..seconds * 4 {
        for shard in 0..shards {
            let key = &key_of(map, shard);
            let lane = lanes[map.shards[usize::from(shard)].leader as usize - 1];
            send(
                sim,
                lane,
                Operation::Put { key, value: b"v" },
                RequestOptions::default(),
            );
        }
        sim.run_for(Duration::from_millis(250));
    }
}

fn set_hung(sim: &mut Sim, nodes: &[usize], is_hung: bool) {
    for node in nodes {
        sim.set_disk_weather(*node, |disk| disk.is_hung = is_hung);
    }
}

/// The controller's leader, and the other nodes.
fn controller_leader(sim: &mut Sim, lanes: &[Lane]) -> (usize, Vec<usize>) {
    let leader = progress(sim, lanes[0]).leader as usize - 1;
    (leader, (0..lanes.len()).filter(|node| *node != leader).collect())
}

/// Checks that the count of replicas that were ever started stays at `begun`.
fn assert_nothing_rebuilt(sim: &mut Sim, begun: u64) {
    sim.run_for(Duration::from_secs(8));
    let lane = admin(sim, 0);
    settled(sim, lane, 3);
    assert_eq!(replicas_begun(sim), begun);
}

fn replicas_begun(sim: &Sim) -> u64 {
    sim.points_passed()[failpoints::REPLICA_BEGUN]
}

#[test]
fn a_stall_of_shared_storage_rebuilds_nothing_although_one_disk_returns_late() {
    guards_against(Mutant::SharedFaultCounted, || {
        let (mut sim, lanes, map) = quiet_cluster(71, 5);
        let (leader, others) = controller_leader(&mut sim, &lanes);
        let begun = replicas_begun(&sim);
        // The controller's leader hangs last and recovers first, so that it stays, and sees the whole stall.
        for nodes in [&others[..], &[leader]] {
            set_hung(&mut sim, nodes, true);
            write_for(&mut sim, &lanes, &map, SHARDS, 1);
        }
        sim.run_for(Duration::from_secs(14));
        set_hung(&mut sim, &[leader], false);
        sim.run_for(Duration::from_secs(1));
        set_hung(&mut sim, &others[1..], false);
        sim.run_for(Duration::from_secs(9));
        set_hung(&mut sim, &others[..1], false);
        assert_nothing_rebuilt(&mut sim, begun);
    });
}

#[test]
fn an_outage_of_the_network_rebuilds_nothing_although_one_node_returns_late() {
    guards_against(Mutant::SharedFaultCounted, || {
        let (mut sim, lanes, _) = quiet_cluster(72, 5);
        let ((_, others), begun) = (controller_leader(&mut sim, &lanes), replicas_begun(&sim));
        let isolate = |sim: &mut Sim, node: usize| {
            let rest: Vec<Host> = (0..5).filter(|other| *other != node).map(Host::Node).collect();
            sim.partition(&[Host::Node(node)], &rest);
        };
        (0..5).for_each(|node| isolate(&mut sim, node));
        sim.run_for(Duration::from_secs(15));
        sim.heal();
        isolate(&mut sim, others[0]);
        sim.run_for(Duration::from_secs(7));
        sim.heal();
        assert_nothing_rebuilt(&mut sim, begun);
    });
}

#[test]
fn a_hang_that_ends_just_before_its_time_rebuilds_nothing() {
    guards_against(Mutant::EndedFaultCounted, || {
        let (mut sim, lanes, map) = quiet_cluster(73, 4);
        let ((_, others), begun) = (controller_leader(&mut sim, &lanes), replicas_begun(&sim));
        set_hung(&mut sim, &others[..1], true);
        write_for(&mut sim, &lanes, &map, SHARDS, 1);
        sim.run_for(Duration::from_secs(9));
        set_hung(&mut sim, &others[..1], false);
        assert_nothing_rebuilt(&mut sim, begun);
    });
}

#[test]
fn a_replacement_is_cancelled_when_the_node_returns() {
    guards_against(Mutant::RebuildNeverCancelled, || {
        let (mut sim, lanes, _) = quiet_cluster(74, 5);
        let (leader, others) = controller_leader(&mut sim, &lanes);
        let before = records(&mut sim, lanes[leader]);
        // The first node that begins a new replica gets no further.
        sim.ambush(Ambush {
            node: None,
            point: Some(failpoints::REPLICA_BEGUN.to_owned()),
            skip: 0,
            strike: Strike::Freeze,
        });
        sim.kill(others[0], Kill::Process);
        let successor = sim.until(|sim| (0..5).find(|node| sim.is_frozen(*node)));
        let lane = lanes[*others[1..].iter().find(|node| **node != successor).unwrap()];
        sim.start(others[0]);
        sim.run_for(Duration::from_secs(5));
        let after = records(&mut sim, lane);
        let successor = successor as u64 + 1;
        let is_new = |number| !before.shard(number).unwrap().targets.contains(&successor);
        let mut candidates = after.shards().filter(|shard| is_new(shard.number));
        assert!(candidates.all(|shard| !shard.targets.contains(&successor) || shard.cause != Cause::Dead));
    });
}

#[test]
fn equally_slow_disks_accuse_nobody_although_most_nodes_are_idle() {
    guards_against(Mutant::IdleDiskFast, || {
        let (mut sim, lanes, map) = quiet_cluster(75, 6);
        // The idle nodes remember fast writes.
        write_for(&mut sim, &lanes, &map, SHARDS, 2);
        for node in 0..6 {
            sim.set_disk_weather(node, |disk| disk.sync = Duration::from_millis(60));
        }
        for _ in 0..4 {
            write_for(&mut sim, &lanes, &map, 1, 2);
            assert!(lanes.iter().all(|lane| stat(&mut sim, *lane, "node.disk_slow") == 0));
        }
    });
}

#[test]
fn the_survivors_of_two_lost_nodes_stay_ready_and_become_so_after_a_restart() {
    let (mut sim, mut lanes, _) = quiet_cluster(76, 5);
    let reasons = |sim: &mut Sim, lane, topic| {
        let reply = call(sim, lane, Operation::Diagnostics(topic));
        let unready = Report::decode(&reply.body).unwrap().unready;
        unready.iter().map(|unready| unready.reason).collect::<Vec<_>>()
    };
    let targets = records(&mut sim, lanes[0]).shard(0).unwrap().targets.clone();
    let [survivor, lost @ ..] = [0, 1, 2].map(|place| targets[place] as usize - 1);
    eventually(&mut sim, |sim| {
        reasons(sim, lanes[survivor], Topic::Serving).is_empty().then_some(())
    });
    for node in lost {
        sim.kill(node, Kill::Power);
    }
    sim.run_for(Duration::from_secs(4));
    assert_eq!(reasons(&mut sim, lanes[survivor], Topic::Serving), []);
    assert!(reasons(&mut sim, lanes[survivor], Topic::Readiness).contains(&Reason::NoMajority));

    sim.kill(survivor, Kill::Process);
    sim.start(survivor);
    lanes[survivor] = admin(&mut sim, survivor);
    assert_ne!(reasons(&mut sim, lanes[survivor], Topic::Serving), []);
    eventually(&mut sim, |sim| {
        reasons(sim, lanes[survivor], Topic::Serving).is_empty().then_some(())
    });
}

#[test]
fn the_scenarios_of_shared_and_passing_faults_hold_and_are_judged() {
    for scenario in SCENARIOS
        .iter()
        .filter(|scenario| scenario.name.starts_with("remedies-"))
    {
        let run = run(scenario, 1, &Omission::default());
        assert_eq!(run.violations, [], "{}", scenario.name);
        assert!(
            run.judged["rebuilds"] > 50 && run.judged["readiness"] > 20,
            "{:?}",
            run.judged
        );
    }
}
