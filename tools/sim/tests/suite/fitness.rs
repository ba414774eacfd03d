//! Nodes that are alive and should not lead: faulty clocks, disks, cores and links, stops and repeated failures. And how long a silent leader is waited for.

use std::time::{Duration, Instant};

use generation_proto::diagnostics::{Reason, Report, Topic};
use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::runner::{Omission, run};
use generation_sim::scenario::SCENARIOS;
use generation_sim::{Bandwidth, Bottleneck, ClientIdentity, DiskWeather, Host, NodeSetup};

use crate::common::*;

const SHARDS: u16 = 3;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Three nodes of two cores that forward requests, each leading one shard. A few hundred writes fill their journals.
fn cluster(seed: u64) -> Cluster {
    cluster_with_segments(seed, 160 << 10)
}

fn cluster_with_segments(seed: u64, segment_bytes: u64) -> Cluster {
    let setup = NodeSetup {
        cores: 2,
        shards: SHARDS,
        nodes: 3,
        forwards: true,
        replication: Some(replication(segment_bytes, 5, 256 << 10)),
        ..NodeSetup::default()
    };
    let mut cluster = Cluster::new(seed, setup);
    cluster.eventually("leaders are spread", |cluster| {
        (0..3).all(|node| led(cluster, node) == 1).then_some(())
    });
    cluster.pass(1);
    cluster
}

fn led(cluster: &mut Cluster, node: usize) -> u64 {
    cluster.stat(node, "node.shards_led").unwrap()
}

/// The reasons that both checks of readiness give.
fn unready(cluster: &mut Cluster, node: usize) -> Vec<Reason> {
    let strict = reasons(cluster, node, Topic::Readiness);
    let mut both = reasons(cluster, node, Topic::Serving);
    both.retain(|reason| strict.contains(reason));
    both
}

fn reasons(cluster: &mut Cluster, node: usize, topic: Topic) -> Vec<Reason> {
    let administrator = ClientIdentity::Named("generation://sim/admin/ops");
    let client = cluster
        .sim
        .client_with(generation_quic::Limits::default(), administrator);
    let lane = lane_of(&mut cluster.sim, client, node);
    let reply = call(&mut cluster.sim, lane, Operation::Diagnostics(topic));
    let unready = Report::decode(&reply.body).unwrap().unready;
    unready.into_iter().map(|unready| unready.reason).collect()
}

/// A client of one node that sends one request after the other, and repeats those that fail.
struct User {
    lane: Lane,
    key: Vec<u8>,
    writes: bool,
    /// When the current request was first due, and when its next attempt is.
    since: Instant,
    due: Instant,
    sent: Option<u64>,
}

/// A reader and a writer of every shard on each of some nodes.
struct Load {
    users: Vec<User>,
    pause: Duration,
    in_doubt: usize,
}

impl Load {
    fn new(cluster: &mut Cluster, nodes: &[usize], pause: Duration) -> Self {
        let mut users = Vec::new();
        for &node in nodes {
            let lane = cluster.lane(node);
            for (shard, writes) in (0..SHARDS).flat_map(|shard| [(shard, false), (shard, true)]) {
                let now = cluster.sim.now();
                users.push(User {
                    lane: sibling(&mut cluster.sim, lane),
                    key: cluster.key(shard, 0),
                    writes,
                    since: now,
                    due: now,
                    sent: None,
                });
            }
        }
        let in_doubt = 0;
        Self { users, pause, in_doubt }
    }

    /// Runs for a while, and returns the longest time that a request has taken or is taking.
    fn run(&mut self, cluster: &mut Cluster, time: Duration) -> Duration {
        let sim = &mut cluster.sim;
        let mut longest = Duration::ZERO;
        let until = sim.now() + time;
        while sim.now() < until {
            let now = sim.now();
            for user in &mut self.users {
                longest = longest.max(now.saturating_duration_since(user.since));
                let lane = user.lane;
                let key = &user.key[..];
                if let Some(reply) = user.sent.and_then(|id| sim.clients[lane.client].response(lane.key, id)) {
                    user.sent = None;
                    user.due = now + ms(reply.retry_after_ms.unwrap_or(1).into());
                    self.in_doubt += usize::from(status(&reply) == Status::InDoubt);
                    if matches!(status(&reply), Status::Ok | Status::NotFound) {
                        (user.since, user.due) = (now + self.pause, now + self.pause);
                    }
                }
                if user.sent.is_none() && user.due <= now {
                    let put = Operation::Put { key, value: b"v" };
                    let get = Operation::Get { key };
                    let operation = if user.writes { put } else { get };
                    user.sent = Some(send(sim, lane, operation, RequestOptions::default()));
                }
            }
            sim.run_for(ms(1));
        }
        longest
    }
}

/// Gives the first node's disk a fault under load, and mends it.
fn disk_fault_moves_leaders(fault: impl Fn(&mut DiskWeather), counter: &str, reason: Reason) {
    let mut cluster = cluster(1);
    let mut load = Load::new(&mut cluster, &[0, 1], ms(100));
    cluster.sim.set_disk_weather(0, fault);
    load.run(&mut cluster, Duration::from_secs(7));
    assert_eq!(led(&mut cluster, 0), 0);
    assert_eq!(cluster.stat(0, counter), Some(1));
    assert_eq!(cluster.stat(1, counter), Some(0));
    assert!(unready(&mut cluster, 0).contains(&reason));

    // It is not given its shard back, and its clients are served.
    let terms = |cluster: &mut Cluster| [0, 1, 2].map(|shard| cluster.stat(1, &format!("shard.{shard}.term")));
    let before = terms(&mut cluster);
    let longest = load.run(&mut cluster, Duration::from_secs(7));
    assert!(longest < ms(50), "{longest:?}");
    assert_eq!(terms(&mut cluster), before);

    // Catching up gives it writes to measure.
    cluster.sim.set_disk_weather(0, |disk| *disk = DiskWeather::default());
    load.run(&mut cluster, Duration::from_secs(3));
    cluster.eventually("it leads again", |cluster| (led(cluster, 0) == 1).then_some(()));
    assert_eq!(cluster.stat(0, counter), Some(0));
}

#[test]
fn a_node_with_a_full_disk_hands_over_and_says_why() {
    guards_against(Mutant::FullDiskLeads, || {
        disk_fault_moves_leaders(|disk| disk.capacity_bytes = 0, "node.disk_full", Reason::DiskFull);
    });
}

#[test]
fn a_node_with_a_hung_disk_hands_over_and_says_why() {
    guards_against(Mutant::HungDiskLeads, || {
        disk_fault_moves_leaders(|disk| disk.is_hung = true, "node.disk_hung", Reason::DiskHung);
    });
}

#[test]
fn a_node_with_a_slow_disk_hands_over_and_says_why() {
    disk_fault_moves_leaders(|disk| disk.sync = ms(60), "node.disk_slow", Reason::DiskSlow);
}

fn wait_until_ready(cluster: &mut Cluster, node: usize) {
    cluster.eventually("it is ready", |cluster| {
        reasons(cluster, node, Topic::Serving).is_empty().then_some(())
    });
}

#[test]
fn disks_that_are_all_full_leave_every_node_ready() {
    guards_against(Mutant::SharedFaultUnready, || {
        let mut cluster = cluster(16);
        for node in 0..3 {
            wait_until_ready(&mut cluster, node);
            cluster.sim.set_disk_weather(node, |disk| disk.capacity_bytes = 0);
        }
        Load::new(&mut cluster, &[0, 1], ms(100)).run(&mut cluster, Duration::from_secs(7));
        for node in 0..3 {
            assert!(reasons(&mut cluster, node, Topic::Readiness).contains(&Reason::DiskFull));
            assert_eq!(reasons(&mut cluster, node, Topic::Serving), []);
        }
    });
}

#[test]
fn a_node_is_unready_while_it_is_cut_off_and_until_it_has_caught_up_after_a_start() {
    let mut cluster = cluster(17);
    (0..3).for_each(|node| wait_until_ready(&mut cluster, node));
    cluster.sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
    cluster.pass(2);
    let all = [0, 1, 2].map(|node| reasons(&mut cluster, node, Topic::Serving));
    assert_eq!(all, [vec![Reason::CutOff], vec![], vec![]]);

    cluster.kill(0);
    Load::new(&mut cluster, &[1], ms(10)).run(&mut cluster, ms(500));
    cluster.sim.start(0);
    cluster.pass(5);
    assert!(reasons(&mut cluster, 0, Topic::Serving).contains(&Reason::NoMajority));
    cluster.sim.heal();
    wait_until_ready(&mut cluster, 0);
    for counter in (0..SHARDS).map(|shard| format!("shard.{shard}.log_index")) {
        assert_eq!(cluster.stat(0, &counter), cluster.stat(1, &counter));
    }
}

/// Runs under load while some nodes get the processor for 50 ms in every 250.
fn starve(cluster: &mut Cluster, load: &mut Load, nodes: &[usize], seconds: u64) {
    for _ in 0..seconds * 4 {
        for node in nodes {
            cluster.sim.freeze(*node, false);
        }
        load.run(cluster, ms(200));
        for node in nodes {
            cluster.sim.thaw(*node);
        }
        load.run(cluster, ms(50));
    }
}

#[test]
fn a_starved_node_hands_over_and_says_why_unless_all_are_starved() {
    guards_against(Mutant::StarvedNodeLeads, || {
        let mut cluster = cluster(15);
        let mut load = Load::new(&mut cluster, &[0], ms(300));
        let starved = |cluster: &mut Cluster| [0, 1, 2].map(|node| cluster.stat(node, "node.cpu_starved").unwrap());
        starve(&mut cluster, &mut load, &[1], 16);
        assert_eq!((starved(&mut cluster), led(&mut cluster, 1)), ([0, 1, 0], 0));
        assert!(reasons(&mut cluster, 1, Topic::Serving).contains(&Reason::CpuStarved));
        cluster.eventually("it leads again", |cluster| (led(cluster, 1) == 1).then_some(()));

        let terms = cluster.terms();
        let mut load = Load::new(&mut cluster, &[0], ms(300));
        starve(&mut cluster, &mut load, &[0, 1, 2], 16);
        assert_eq!((starved(&mut cluster), cluster.terms()), ([0; 3], terms));
    });
}

#[test]
fn a_node_with_a_wrong_clock_is_not_ready_until_that_is_corrected() {
    let mut cluster = cluster(13);
    for (by_ms, is_wrong) in [(5_000, true), (-5_000, false)] {
        cluster.sim.step_clock(0, by_ms);
        cluster.pass(1);
        assert_eq!(unready(&mut cluster, 0).contains(&Reason::ClockWrong), is_wrong);
        assert_eq!(cluster.stat(0, "node.clock_wrong"), Some(is_wrong.into()));
    }
}

#[test]
fn a_stuck_core_loses_its_idle_shards_and_its_node_says_why() {
    guards_against(Mutant::StuckCoreKeepsShards, || {
        // Shard 0 is led by core 0 of the first node, and shard 1 by core 1 of the second.
        for (node, core) in [(1, 1), (0, 0)] {
            // Leaders hold their logs for the stuck follower for 10 s, which must not fill the journals.
            let mut cluster = cluster_with_segments(14, 4 << 20);
            let others = [(node + 1) % 3, (node + 2) % 3];
            cluster.pass(3);
            assert_eq!(cluster.stat(node, &format!("shard.{core}.leads")), Some(1));
            assert_eq!(cluster.stat(node, &format!("shard.{core}.quiesced")), Some(1));
            cluster.sim.set_stuck(node, core, true);
            cluster.pass(4);
            assert_eq!(led(&mut cluster, others[0]) + led(&mut cluster, others[1]), 3);
            let longest = Load::new(&mut cluster, &others, ms(100)).run(&mut cluster, Duration::from_secs(7));
            assert!(longest < ms(50), "{longest:?}");

            cluster.sim.set_stuck(node, core, false);
            cluster.pass(1);
            // Core 0 reports on the others.
            if core > 0 {
                assert_eq!(cluster.stat(node, "node.core_stuck"), Some(1));
                assert_eq!(
                    cluster.stat(others[0], &format!("node.unfit_peer.{}", node + 1)),
                    Some(1)
                );
                assert!(unready(&mut cluster, node).contains(&Reason::CoreStuck));
            }
            cluster.eventually("it leads again", |cluster| (led(cluster, node) == 1).then_some(()));
            assert_eq!(cluster.stat(node, "node.core_stuck"), Some(0));
        }
    });
}

#[test]
fn a_busy_cluster_holds_no_election_even_if_all_its_disks_are_slow() {
    let mut cluster = cluster(2);
    let before = cluster.terms();
    let mut load = Load::new(&mut cluster, &[0, 1, 2], ms(5));
    load.run(&mut cluster, Duration::from_secs(1));
    // Every node is held up once, for as long as a long script does.
    for node in 0..3 {
        cluster.sim.freeze(node, false);
        load.run(&mut cluster, ms(250));
        cluster.sim.thaw(node);
        load.run(&mut cluster, ms(250));
    }
    for node in 0..3 {
        cluster.sim.set_disk_weather(node, |disk| disk.sync = ms(60));
    }
    load.run(&mut cluster, Duration::from_secs(5));
    assert_eq!((cluster.terms(), load.in_doubt), (before, 0));
}

fn lose(cluster: &mut Cluster, links: &[(usize, usize)], per_mille: u64) {
    let losses = links
        .iter()
        .map(|&(from, to)| ((Host::Node(from), Host::Node(to)), per_mille));
    cluster
        .sim
        .set_weather(|weather| weather.link_loss_per_mille = losses.collect());
}

fn lossy(cluster: &mut Cluster) -> [u64; 3] {
    [0, 1, 2].map(|node| cluster.stat(node, "node.link_lossy").unwrap())
}

#[test]
fn a_node_that_loses_packets_in_either_direction_hands_over_and_says_why() {
    let links = [(0, 1), (0, 2), (1, 0), (2, 0)];
    for links in [&links[..], &links[..2], &links[2..]] {
        let mut cluster = cluster(10);
        let mut load = Load::new(&mut cluster, &[1, 2], ms(200));
        lose(&mut cluster, links, 200);
        load.run(&mut cluster, Duration::from_secs(15));
        assert_eq!((lossy(&mut cluster), led(&mut cluster, 0)), ([1, 0, 0], 0), "{links:?}");
        let longest = load.run(&mut cluster, Duration::from_secs(3));
        assert!(longest < ms(50), "{links:?}: {longest:?}");

        // Pings are enough to show that the fault lasts.
        cluster.pass(30);
        assert_eq!((lossy(&mut cluster), led(&mut cluster, 0)), ([1, 0, 0], 0), "{links:?}");
        lose(&mut cluster, &[], 0);
        cluster.within(Duration::from_mins(5), |cluster| led(cluster, 0) == 1);
        assert_eq!(lossy(&mut cluster), [0; 3]);
    }
}

#[test]
fn no_node_is_unfit_if_all_links_lose_packets_or_only_one_does() {
    let all = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];
    for (links, per_mille) in [(&all[..], 60), (&all[..], 200), (&all[..2], 200)] {
        let mut cluster = cluster(11);
        let mut load = Load::new(&mut cluster, &[0], ms(200));
        lose(&mut cluster, links, per_mille);
        for _ in 0..3 {
            load.run(&mut cluster, Duration::from_secs(10));
            assert_eq!(lossy(&mut cluster), [0; 3], "{links:?}, {per_mille}");
        }
    }
}

#[test]
fn a_saturated_link_makes_no_node_unfit() {
    for (mbit, queue) in [(2, ms(20)), (4, ms(10))] {
        let mut cluster = cluster(12);
        let leader = cluster.leader();
        let terms = cluster.terms();
        let key = cluster.key(0, 0);
        let link = Bottleneck {
            from: vec![Host::Node(leader)],
            to: (0..3).map(Host::Node).collect(),
            bandwidth: Bandwidth::mbit(mbit, queue),
        };
        cluster.sim.set_weather(|weather| weather.bottlenecks.push(link));
        let lane = cluster.lane(leader);
        let until = cluster.sim.now() + Duration::from_secs(15);
        while cluster.sim.now() < until {
            call(
                &mut cluster.sim,
                lane,
                Operation::Put {
                    key: &key,
                    value: &[1; 10_000],
                },
            );
            cluster.sim.run_for(ms(1));
        }
        assert_eq!((lossy(&mut cluster), cluster.terms()), ([0; 3], terms), "{mbit} Mbit/s");
    }
}

#[test]
fn a_stop_delays_no_request_by_more_than_50_ms() {
    guards_against(Mutant::HandOverUnawaited, || {
        let mut cluster = cluster(3);
        // A stop is no failure, so the leaderships return every time.
        for round in 0..4 {
            let mut load = Load::new(&mut cluster, &[1, 2], ms(10));
            // Every other stop finds the shards quiesced.
            load.run(&mut cluster, ms(round % 2 * 100));
            cluster.sim.stop(0);
            let longest = load.run(&mut cluster, ms(200));
            assert!(cluster.sim.has_stopped(0));
            assert!(longest < ms(50) && load.in_doubt == 0, "round {round}: {longest:?}");
            cluster.kill(0);
            cluster.sim.start(0);
            cluster.pass(9);
            assert_eq!(led(&mut cluster, 0), 1, "round {round}");
        }
    });
}

#[test]
fn a_frozen_or_isolated_leader_costs_at_most_400_ms() {
    guards_against(Mutant::SilenceAwaited, || {
        for (seed, is_frozen, is_busy) in [(4, true, true), (5, true, false), (6, false, true), (7, false, false)] {
            let mut cluster = cluster(seed);
            cluster.pass(2);
            let mut load = Load::new(&mut cluster, &[1, 2], ms(10));
            load.run(&mut cluster, ms(u64::from(is_busy) * 100));
            if is_frozen {
                cluster.sim.freeze(0, true);
            } else {
                cluster.sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
            }
            let longest = load.run(&mut cluster, ms(700));
            assert!((ms(150)..=ms(400)).contains(&longest), "seed {seed}: {longest:?}");
        }
    });
}

#[test]
fn one_node_alone_does_not_find_a_leader_down_early() {
    let mut cluster = cluster(8);
    cluster.pass(2);
    let before = cluster.terms();
    // The detector's timeout counts from the last message.
    Load::new(&mut cluster, &[0, 1], ms(10)).run(&mut cluster, ms(100));
    cluster.sim.partition(&[Host::Node(0)], &[Host::Node(1)]);
    cluster.sim.run_for(ms(380));
    assert!(cluster.sim.peers(1, 0).is_alive(1) && cluster.sim.peers(0, 0).is_alive(2));
    assert_eq!(cluster.terms(), before);
}

#[test]
fn a_node_that_wrongly_suspects_another_deposes_no_leader_of_an_idle_shard() {
    for (one, other) in [(0, 1), (1, 2), (2, 0), (1, 0)] {
        let mut cluster = cluster(8);
        cluster.pass(3);
        let before = cluster.terms();
        lose(&mut cluster, &[(other, one)], 1_000);
        cluster
            .sim
            .until(|sim| (!sim.peers(one, 0).is_alive(other as u64 + 1)).then_some(()));
        lose(&mut cluster, &[], 0);
        cluster.pass(2);
        assert_eq!(cluster.terms(), before, "{one} and {other}");
    }
}

#[test]
fn a_flapping_node_gets_its_leaderships_back_only_after_it_has_stayed_up() {
    guards_against(Mutant::FlapsForgotten, || {
        let mut cluster = cluster(9);
        for expected in [1, 1, 0] {
            cluster.kill(0);
            cluster.pass(2);
            cluster.sim.start(0);
            cluster.pass(8);
            assert_eq!(led(&mut cluster, 0), expected);
            assert_eq!(cluster.stat(1, "node.flapping_peers"), Some(1 - expected));
        }
        cluster.pass(9);
        assert_eq!(led(&mut cluster, 0), 1);
    });
}

#[test]
fn the_scenarios_of_unfit_nodes_hold_and_are_judged() {
    let scenarios = SCENARIOS
        .iter()
        .filter(|scenario| scenario.name.starts_with("fitness-"));
    for scenario in scenarios {
        let run = run(scenario, 1, &Omission::default());
        assert_eq!(run.violations, [], "{}", scenario.name);
        assert!(run.judged["liveness"] > 100, "{}: {:?}", scenario.name, run.judged);
    }
}
