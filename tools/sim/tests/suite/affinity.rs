//! Leaders that follow their clients: how soon, for which clients, and what comes first.

use std::time::Duration;

use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{NodeSetup, Resp, RespConnection};

use crate::common::*;

const SHARDS: u16 = 3;

/// Time between two rounds of requests, and the requests to each shard in one.
const ROUND: Duration = Duration::from_millis(200);
const REQUESTS: usize = 8;

/// Three nodes of two cores, each leading one shard.
fn cluster(seed: u64) -> Cluster {
    let mut setup = NodeSetup {
        cores: 2,
        shards: SHARDS,
        nodes: 3,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        redis_timeout: Some(Duration::from_secs(10)),
        ..NodeSetup::default()
    };
    setup.node_limits.leaders_follow_clients = true;
    let mut cluster = Cluster::new(seed, setup);
    assert_eq!(led(&mut cluster), [1, 1, 1]);
    cluster
}

fn led(cluster: &mut Cluster) -> [u64; 3] {
    [0, 1, 2].map(|node| cluster.stat(node, "node.shards_led").unwrap())
}

/// Has a Redis client of a node send a command, in which `KEY` stands for keys of every shard. None may fail.
fn use_node(cluster: &mut Cluster, node: usize, command: &str, seconds: u32) {
    // Pipelined commands on one key would be joined into one request.
    let keys = (0..REQUESTS).flat_map(|nth| (0..SHARDS).map(move |shard| (shard, nth)));
    let keys: Vec<_> = keys
        .map(|(shard, nth)| String::from_utf8(cluster.key(shard, nth)).unwrap())
        .collect();
    let sim = &mut cluster.sim;
    let connection = RespConnection::open(sim, 0, node, 1);
    sim.until(|sim| connection.reply(sim));
    for _ in 0..5 * seconds {
        let end = sim.now() + ROUND;
        for key in &keys {
            let words = command.split(' ').map(|word| if word == "KEY" { key } else { word });
            connection.send(sim, &words.collect::<Vec<_>>());
        }
        for _ in &keys {
            let reply = sim.until(|sim| connection.reply(sim));
            assert!(!matches!(reply, Resp::Error(_)), "{command}: {reply:?}");
        }
        sim.run_for(end.saturating_duration_since(sim.now()));
    }
}

/// Has a native client write to each shard's leader.
fn use_leaders(cluster: &mut Cluster, seconds: u32) {
    for _ in 0..5 * seconds {
        for shard in 0..SHARDS {
            let key = &cluster.key(shard, 0);
            let leader = cluster.leader_of(shard);
            let lane = cluster.lane(leader);
            let put = Operation::Put { key, value: b"v" };
            let ids = [put; REQUESTS].map(|put| send(&mut cluster.sim, lane, put, RequestOptions::default()));
            for id in ids {
                let status = status(&wait(&mut cluster.sim, lane, id));
                assert!(matches!(status, Status::Ok | Status::Moved | Status::Busy), "{status}");
            }
        }
        cluster.sim.run_for(ROUND);
    }
}

#[test]
fn every_kind_of_command_moves_the_leaders_to_its_node_once_that_pays_and_keeps_them_there() {
    let commands = [
        ("SET KEY v", 3),
        ("GET KEY", 14),
        ("MGET KEY KEY", 14),
        ("LPUSH KEY v", 3),
        ("EVAL return(1) 1 KEY", 3),
    ];
    for (seed, (command, seconds)) in (1..).zip(commands) {
        let mut cluster = cluster(seed);
        use_node(&mut cluster, 1, command, seconds);
        assert_eq!(led(&mut cluster), [0, 3, 0], "{command}");
        let terms = cluster.terms();
        use_node(&mut cluster, 1, command, 12);
        assert_eq!(cluster.terms(), terms, "{command}");
        let for_clients = [0, 1, 2].map(|shard| cluster.stat(1, &format!("shard.{shard}.leads_for_clients")));
        assert_eq!(for_clients, [Some(1), Some(0), Some(1)], "{command}");
        let transfers = [0, 1, 2].map(|node| cluster.stat(node, "node.transfers_to_clients"));
        assert_eq!(transfers, [Some(1), Some(0), Some(1)], "{command}");
    }
}

#[test]
fn native_clients_neither_move_leaders_nor_keep_them_on_one_node() {
    let mut cluster = cluster(1);
    let terms = cluster.terms();
    use_leaders(&mut cluster, 4);
    assert_eq!(cluster.terms(), terms);
    use_node(&mut cluster, 0, "SET KEY v", 3);
    assert_eq!(led(&mut cluster), [3, 0, 0]);
    use_leaders(&mut cluster, 7);
    assert_eq!(led(&mut cluster), [1, 1, 1]);
}

#[test]
fn an_unfit_node_gives_its_leaderships_up_whatever_its_clients_and_attracts_them_when_it_has_recovered() {
    let mut cluster = cluster(2);
    use_node(&mut cluster, 0, "SET KEY v", 3);
    assert_eq!(led(&mut cluster), [3, 0, 0]);
    cluster.sim.step_clock(0, -5_000);
    use_node(&mut cluster, 0, "SET KEY v", 14);
    assert_eq!(led(&mut cluster)[0], 0);
    let terms = cluster.terms();
    use_node(&mut cluster, 0, "SET KEY v", 12);
    assert_eq!(cluster.terms(), terms);
    cluster.sim.step_clock(0, 5_000);
    use_node(&mut cluster, 0, "SET KEY v", 14);
    assert_eq!(led(&mut cluster), [3, 0, 0]);
}

/// Such a node sends no reports and ignores those that it gets, as one of an older release does.
#[test]
fn a_node_with_the_setting_off_neither_attracts_shards_nor_gives_its_own_away() {
    let mut cluster = cluster(3);
    cluster.restart_with(2, |setup| setup.node_limits.leaders_follow_clients = false);
    cluster.pass(9);
    let terms = cluster.terms();
    use_node(&mut cluster, 2, "SET KEY v", 5);
    assert_eq!((led(&mut cluster), cluster.terms()), ([1, 1, 1], terms));
    use_node(&mut cluster, 0, "SET KEY v", 5);
    assert_eq!(led(&mut cluster), [2, 0, 1]);
}

#[test]
fn clients_that_keep_shifting_move_a_leader_ever_more_rarely() {
    let mut cluster = cluster(4);
    let mut elections = Vec::new();
    for _ in 0..2 {
        let before = cluster.terms()[0].unwrap();
        for shift in 0..14 {
            use_node(&mut cluster, 1 - shift % 2, "SET KEY v", 3);
        }
        elections.push(cluster.terms()[0].unwrap() - before);
    }
    assert!((2..=6).contains(&elections[0]) && elections[1] <= 2, "{elections:?}");
}

#[test]
fn a_light_reader_that_roams_moves_no_leader() {
    let mut cluster = cluster(5);
    let terms = cluster.terms();
    for node in 0..3 {
        use_node(&mut cluster, node, "GET KEY", 9);
    }
    assert_eq!(cluster.terms(), terms);
}

#[test]
fn the_calm_scenario_of_shifting_clients_is_judged() {
    let scenario = Scenario::of_name("shifting-calm").unwrap();
    let run = run(scenario, 100, &Omission::default());
    let line = replay_line(scenario, 100, &Omission::default());
    assert_eq!(run.violations, [], "{line}");
    assert!(run.judged["affinity"] > 200, "{:?}", run.judged);
}
