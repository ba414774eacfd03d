//! The controller of a cache follows the nodes that stop, die and return.

use generation_proto::cluster::{Survivor, encode_setting};

use super::*;

/// The time within which a planned stop ends.
pub(super) const STOPPED: Duration = Duration::from_secs(15);

/// A cache of `count` nodes whose shards are spread, and whose controller is complete.
fn cache_of(seed: u64, count: usize, cores: u16, copies: u8) -> (Sim, Vec<Lane>) {
    cache_in(Sim::new(seed, Weather::default()), &of_cache(cores), count, copies)
}

/// The same, given the setup of the first node.
pub(super) fn cache_in(mut sim: Sim, first: &NodeSetup, count: usize, copies: u8) -> (Sim, Vec<Lane>) {
    let mut lanes = Vec::new();
    let first = sim.node(first);
    lanes.push(admin(&mut sim, first));
    let mut body = BytesMut::new();
    Founding {
        replication_factor: copies,
        replace_after_ms: REPLACE_AFTER_MS,
    }
    .encode(&mut body);
    order(&mut sim, lanes[0], Verb::Found, &body);
    for _ in 1..count {
        add(&mut sim, &mut lanes, 0);
    }
    settle(&mut sim, 0, count);
    (sim, lanes)
}

pub(super) fn add(sim: &mut Sim, lanes: &mut Vec<Lane>, through: usize) {
    let node = sim.node(&of_cache(sim.cores(through)));
    lanes.push(admin(sim, node));
    lanes[through] = admin(sim, through);
    join(sim, lanes[through], lanes[node]);
}

pub(super) fn records_of(sim: &mut Sim, node: usize) -> Records {
    let lane = admin(sim, node);
    Records::decode(&order(sim, lane, Verb::Records, &[])).unwrap()
}

/// Waits until a cache of `running` nodes has the controller that it should, each node leads a shard, and nothing moves.
pub(super) fn settle(sim: &mut Sim, at: usize, running: usize) {
    let lane = admin(sim, at);
    let voters = [1, 2, 3, 3, 5][running.min(5) - 1];
    eventually(sim, |sim| {
        sim.run_for(Duration::from_millis(200));
        let progress = Progress::decode(&ask(sim, lane, Verb::Progress, &[]).body)?;
        let leading = shares(&map_of(sim, lane))
            .into_iter()
            .filter(|(node, (_, led))| *node > 0 && *led > 0);
        let records = Records::decode(&order(sim, lane, Verb::Records, &[])).unwrap();
        let is_complete = records.controller()?.targets.len() == voters && leading.count() == running;
        (is_complete && progress.steps.is_empty() && progress.stuck.is_empty()).then_some(())
    });
    sim.run_for(Duration::from_secs(2));
}

/// Stops nodes at once, and returns how long that took.
pub(super) fn stop_all(sim: &mut Sim, nodes: &[usize]) -> Duration {
    let began = sim.now();
    for node in nodes {
        sim.stop(*node);
    }
    sim.until(|sim| nodes.iter().all(|node| sim.has_stopped(*node)).then_some(()));
    for node in nodes {
        sim.kill(*node, Kill::Process);
    }
    sim.now() - began
}

/// Replaces the lanes of the running nodes, which time out while they are unused.
pub(super) fn reconnect(sim: &mut Sim, lanes: &mut [Lane]) {
    for (node, lane) in lanes.iter_mut().enumerate() {
        if sim.is_up(node) {
            *lane = admin(sim, node);
        }
    }
}

pub(super) fn assert_kept(sim: &mut Sim, lanes: &mut [Lane], at: usize) {
    // A lease that nobody renews has ended by then.
    sim.run_for(Duration::from_secs(3));
    reconnect(sim, lanes);
    assert_all(sim, lanes, at);
}

/// Runs until a node has appended a joint membership of the controller.
fn await_joint_membership(sim: &mut Sim, node: usize) {
    sim.until(|sim| sim.controller(node)?.is_between().then_some(()));
}

fn assert_never_serves(sim: &mut Sim, node: usize, key: &[u8], old: &[u8]) {
    let lane = admin(sim, node);
    for _ in 0..20 {
        assert_ne!(&call(sim, lane, Operation::Get { key }).body[..], old);
        sim.run_for(Duration::from_millis(100));
    }
}

#[test]
fn nodes_that_stop_together_hand_over_their_votes_and_entries() {
    for copies in [1, 3] {
        for (count, stopped) in [(6, &[0, 1, 2][..]), (5, &[1, 3]), (4, &[0, 1, 2]), (5, &[0, 1, 2, 4])] {
            let (mut sim, mut lanes) = cache_of(1, count, 1 + u16::from(count == 4), copies);
            reconnect(&mut sim, &mut lanes);
            write_all(&mut sim, &lanes, 0);
            let took = stop_all(&mut sim, stopped);
            assert!(took < STOPPED, "{copies} copies, {stopped:?} of {count}: {took:?}");
            let survivor = (0..count).find(|node| !stopped.contains(node)).unwrap();
            assert_kept(&mut sim, &mut lanes, survivor);
            settle(&mut sim, survivor, count - stopped.len());
        }
    }
}

#[test]
fn a_cache_shrinks_to_one_node_and_grows_again() {
    for copies in [1, 3] {
        let (mut sim, mut lanes) = cache_of(2, 4, 1, copies);
        reconnect(&mut sim, &mut lanes);
        write_all(&mut sim, &lanes, 0);
        for node in 0..3 {
            assert!(stop_all(&mut sim, &[node]) < STOPPED, "{copies} copies, node {node}");
        }
        assert_kept(&mut sim, &mut lanes, 3);
        sim.renew_directory(1);
        (0..3).for_each(|node| restart(&mut sim, &mut lanes, node));
        settle(&mut sim, 3, 4);
        assert_kept(&mut sim, &mut lanes, 0);
    }
}

#[test]
fn a_node_without_shards_waits_for_its_vote_to_move() {
    guards_against(Mutant::StopKeepsVote, || {
        let (mut sim, mut lanes) = cache_of(3, 3, 1, 1);
        reconnect(&mut sim, &mut lanes);
        write_all(&mut sim, &lanes, 0);
        for id in [1, 2] {
            order(&mut sim, lanes[2], Verb::Drain, &node_body(id));
        }
        until(&mut sim, lanes[2], |map| shares(map)[&3] == (6, 6));
        sim.run_for(Duration::from_secs(2));
        stop_all(&mut sim, &[0, 1]);
        sim.run_for(Duration::from_secs(3));
        assert!(sim.controller(2).unwrap().alone().is_some());
        assert_kept(&mut sim, &mut lanes, 2);
    });
}

#[test]
fn all_nodes_stop_quickly_and_start_again_in_any_order() {
    // With the longer delay, the members shrink meanwhile.
    for (copies, delay_ms) in [(1, 0), (3, 100), (1, 1_200)] {
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let (mut sim, mut lanes) = cache_of(4, 3, 1, copies);
            for node in 0..2 {
                sim.stop(node);
                sim.run_for(Duration::from_millis(delay_ms));
            }
            assert!(stop_all(&mut sim, &[0, 1, 2]) < Duration::from_secs(1));
            for (started, node) in (1..).zip(order) {
                restart(&mut sim, &mut lanes, node);
                sim.run_for(Duration::from_secs(3));
                if started == 2 && delay_ms <= 100 {
                    let running = [order[0], order[1]].map(|node| admin(&mut sim, node));
                    write_among(&mut sim, &running, b"key", b"any two are a majority");
                }
            }
            settle(&mut sim, 0, 3);
        }
    }
}

#[test]
fn a_cache_whose_nodes_were_replaced_survives_a_failure() {
    for is_graceful in [true, false] {
        let (mut sim, mut lanes) = cache_of(5, 3, 1, 1);
        for old in 0..2 {
            add(&mut sim, &mut lanes, 2);
            settle(&mut sim, 2, 4);
            if is_graceful {
                stop_all(&mut sim, &[old]);
            } else {
                sim.kill(old, Kill::Power);
                sim.run_for(HEALED);
            }
            settle(&mut sim, 2, 3);
        }
        reconnect(&mut sim, &mut lanes);
        let key = key_on(&mut sim, lanes[3], 2);
        sim.kill(2, Kill::Power);
        let killed_at = sim.now();
        write_among(&mut sim, &lanes[3..], &key, b"new");
        assert!(sim.now() < killed_at + HEALED);
    }
}

#[test]
fn the_members_follow_deaths_down_to_two() {
    let (mut sim, mut lanes) = cache_of(6, 5, 1, 1);
    for dead in 0..3 {
        sim.kill(dead, Kill::Power);
        sim.run_for(Duration::from_secs(if dead < 2 { 6 } else { 22 }));
        settle(&mut sim, 4, 4 - dead);
    }
    reconnect(&mut sim, &mut lanes);
    write_all(&mut sim, &lanes, 4);
}

#[test]
fn two_nodes_restart_in_turn_with_or_without_their_directories() {
    for (copies, loses_directory) in [(1, false), (1, true), (3, true)] {
        let (mut sim, mut lanes) = cache_of(7, 2, 2, copies);
        reconnect(&mut sim, &mut lanes);
        write_all(&mut sim, &lanes, 0);
        for node in [1, 0] {
            assert!(stop_all(&mut sim, &[node]) < STOPPED);
            assert_kept(&mut sim, &mut lanes, 1 - node);
            if loses_directory {
                sim.renew_directory(node);
            }
            restart(&mut sim, &mut lanes, node);
            settle(&mut sim, 1 - node, 2);
        }
        assert_kept(&mut sim, &mut lanes, 0);
    }
}

#[test]
fn either_of_two_nodes_serves_its_half_until_the_other_returns() {
    for (dead, loses_directory) in [(0, false), (1, false), (0, true), (1, true)] {
        let (mut sim, mut lanes) = cache_of(8, 2, 2, 1);
        reconnect(&mut sim, &mut lanes);
        let left = 1 - dead;
        let lost = key_on(&mut sim, lanes[0], dead);
        let kept = key_on(&mut sim, lanes[0], left);
        put(&mut sim, lanes[dead], &lost, b"lost");
        put(&mut sim, lanes[left], &kept, b"kept");
        sim.kill(dead, Kill::Power);
        // Longer than the planner waits for a majority of the nodes.
        for _ in 0..250 {
            assert_eq!(get(&mut sim, lanes[left], &kept).unwrap(), b"kept");
            sim.run_for(Duration::from_millis(100));
        }
        if loses_directory {
            sim.renew_directory(dead);
        }
        restart(&mut sim, &mut lanes, dead);
        settle(&mut sim, left, 2);
        reconnect(&mut sim, &mut lanes);
        assert_eq!(read(&mut sim, &lanes, left, &lost), None);
        assert_eq!(read(&mut sim, &lanes, left, &kept).unwrap(), b"kept");
    }
}

#[test]
fn a_member_of_two_needs_a_lease_again_once_it_has_accepted_a_third() {
    guards_against(Mutant::BothHalvesServe, || {
        let (mut sim, mut lanes) = cache_of(9, 2, 1, 1);
        let follower = usize::from(sim.controller(0).unwrap().leads());
        add(&mut sim, &mut lanes, 0);
        await_joint_membership(&mut sim, follower);
        // It acknowledges the change, and never learns that it is committed.
        sim.cut(&[Host::Node(1 - follower), Host::Node(2)], &[Host::Node(follower)]);
        reconnect(&mut sim, &mut lanes);
        let records = records_of(&mut sim, follower);
        let staying = records.shards().find(|shard| shard.targets == [follower as u64 + 1]);
        let key = key_of(&map_of(&mut sim, lanes[follower]), staying.unwrap().number);
        assert_eq!(status(&put(&mut sim, lanes[follower], &key, b"old")), Status::Ok);
        sim.cut(&[Host::Node(follower)], &[Host::Node(1 - follower), Host::Node(2)]);
        write_among(&mut sim, &[lanes[1 - follower], lanes[2]], &key, b"new");
        assert_never_serves(&mut sim, follower, &key, b"old");
    });
}

#[test]
fn a_member_of_two_stops_serving_if_its_log_may_have_recreated_a_shard() {
    guards_against(Mutant::UnappliedRecreationIgnored, || {
        let (mut sim, mut lanes) = cache_of(10, 2, 1, 1);
        let follower = usize::from(sim.controller(0).unwrap().leads());
        let leader = 1 - follower;
        let old = records_of(&mut sim, follower).version();
        sim.kill(follower, Kill::Process);
        restart(&mut sim, &mut lanes, follower);
        reconnect(&mut sim, &mut lanes);
        eventually(&mut sim, |sim| {
            (describe(sim, lanes[follower]).records > old).then_some(())
        });
        // It acknowledges each further entry, and is left in doubt about the one that suspends its shard.
        let replica = sim.controller(follower).unwrap();
        loop {
            let before = replica.last_log_id();
            sim.until(|_| (replica.last_log_id() > before).then_some(()));
            sim.cut(&[Host::Node(leader)], &[Host::Node(follower)]);
            sim.run_for(Duration::from_millis(20));
            if generation_placement::cluster::cache::recoveries(&records_of(&mut sim, leader)) > 0 {
                break;
            }
            sim.heal();
        }
        sim.run_for(HEALED);
        assert_eq!(stat(&mut sim, lanes[follower], "node.cache_fenced"), 1);
    });
}

#[test]
fn a_member_that_has_handed_over_its_vote_does_not_revive_the_controller() {
    guards_against(Mutant::VoteHandedOverTwice, || {
        let (mut sim, mut lanes) = cache_of(11, 2, 1, 1);
        sim.stop(0);
        await_joint_membership(&mut sim, 0);
        sim.cut(&[Host::Node(1)], &[Host::Node(0)]);
        sim.until(|sim| sim.controller(1)?.alone());
        sim.kill(0, Kill::Process);
        sim.heal();
        let mut body = BytesMut::new();
        encode_setting("moves_total", "7", &mut body);
        reconnect(&mut sim, &mut lanes);
        order(&mut sim, lanes[1], Verb::Configure, &body);

        // The only member loses the only copy of that setting.
        sim.kill(1, Kill::Power);
        sim.renew_directory(1);
        (0..2).for_each(|node| restart(&mut sim, &mut lanes, node));
        for _ in 0..150 {
            sim.run_for(Duration::from_millis(100));
            let mut replicas = (0..2).filter_map(|node| sim.controller(node));
            assert!(!replicas.any(|replica| replica.leads()));
        }

        sim.kill(1, Kill::Process);
        sim.run_for(Duration::from_secs(12));
        reconnect(&mut sim, &mut lanes);
        let survivor = Survivor { node: 1 };
        let mut body = BytesMut::new();
        survivor.encode(&mut body);
        let refused = ask(&mut sim, lanes[0], Verb::Found, &body);
        assert!(refused.message.unwrap().contains("--others-are-stopped"));
        body.clear();
        survivor.encode_with_others_stopped(&mut body);
        order(&mut sim, lanes[0], Verb::Found, &body);
        write_among(&mut sim, &lanes[..1], b"key", b"recovered");
    });
}

#[test]
fn a_shard_that_has_reached_a_node_which_then_stops_moves_on() {
    let (mut sim, mut lanes) = cache_of(12, 3, 1, 1);
    reconnect(&mut sim, &mut lanes);
    write_all(&mut sim, &lanes, 0);
    sim.stop(0);
    let successor = sim.until(|sim| {
        let mut replicas = sim.replicas(0)[0].replicas().into_iter();
        let members = replicas
            .find(|(_, replica)| replica.members().voters.len() == 2)?
            .1
            .members();
        members.all.values().map(|place| place.node as usize - 1).max()
    });
    assert!(stop_all(&mut sim, &[0, successor]) < STOPPED);
    assert_kept(&mut sim, &mut lanes, 3 - successor);
}
