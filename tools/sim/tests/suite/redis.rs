//! Redis clients through whole nodes: fixed seeds, and what scripts may not do to their neighbours.

use std::collections::BTreeMap;
use std::time::Duration;

use generation_env::types::config::Timing;
use generation_proto::format;
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{Host, Kill, NodeSetup, OldRelease, Resp, RespConnection, Sim, Weather};

use crate::common::{Cluster, replication};

const INCREMENT: &str = "return redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1)";

/// Three nodes of one core, whose processors take time. Each leads one shard.
pub(crate) fn setup() -> NodeSetup {
    NodeSetup {
        cores: 1,
        shards: 3,
        nodes: 3,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        redis_timeout: Some(Duration::from_secs(10)),
        clock_read_cost: Duration::from_micros(5),
        ..NodeSetup::default()
    }
}

/// A cluster that has settled.
pub(crate) fn cluster(setup: &NodeSetup) -> Sim {
    let weather = Weather {
        delay: Duration::from_micros(500),
        ..Weather::default()
    };
    let mut sim = Cluster::start_in(1, setup.clone(), weather).sim;
    sim.run_for(Duration::from_secs(5));
    sim
}

pub(crate) fn connect(sim: &mut Sim, node: usize) -> RespConnection {
    let connection = RespConnection::open(sim, 0, node, 0);
    assert_eq!(sim.until(|sim| connection.reply(sim)), ok());
    connection
}

pub(crate) fn call(sim: &mut Sim, connection: RespConnection, words: &[&str]) -> Resp {
    connection.send(sim, words);
    sim.until(|sim| connection.reply(sim))
}

pub(crate) fn ok() -> Resp {
    Resp::SimpleString(b"OK".to_vec())
}

fn terms(sim: &Sim) -> Vec<u64> {
    let replicas = (0..3)
        .flat_map(|node| sim.replicas(node))
        .flat_map(|core| core.replicas());
    replicas.map(|(_, replica)| replica.status().term).collect()
}

/// A client that sends one command again as soon as it is answered.
struct Repeater {
    connection: RespConnection,
    words: &'static [&'static str],
    sent_at: Duration,
    slowest: Duration,
    answered: u64,
}

impl Repeater {
    fn new(sim: &mut Sim, node: usize, words: &'static [&'static str]) -> Self {
        Self {
            connection: connect(sim, node),
            words,
            sent_at: Duration::ZERO,
            slowest: Duration::ZERO,
            answered: 0,
        }
    }
}

/// Runs the clients until the first has `count` replies, and then waits for all replies. Only the first may get errors, if `fails`.
fn repeat(sim: &mut Sim, clients: &mut [Repeater], count: u64, fails: bool) {
    for client in &mut *clients {
        client.sent_at = sim.elapsed();
        client.connection.send(sim, client.words);
    }
    let mut waiting = clients.len();
    let mut is_over = false;
    sim.until(|sim| {
        for (number, client) in clients.iter_mut().enumerate() {
            assert!(!client.connection.is_closed(sim), "{:?}", client.words);
            let Some(reply) = client.connection.reply(sim) else {
                continue;
            };
            assert_eq!(
                matches!(reply, Resp::Error(_)),
                fails && number == 0,
                "{:?}: {reply:?}",
                client.words
            );
            client.slowest = client.slowest.max(sim.elapsed().saturating_sub(client.sent_at));
            (client.answered, client.sent_at) = (client.answered + 1, sim.elapsed());
            is_over |= number == 0 && client.answered == count;
            if is_over {
                waiting -= 1;
            } else {
                client.connection.send(sim, client.words);
            }
        }
        (waiting == 0).then_some(())
    });
}

fn holds(name: &str, seeds: std::ops::Range<u64>) {
    let scenario = Scenario::of_name(name).unwrap();
    let mut judged: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in seeds {
        let run = run(scenario, seed, &Omission::default());
        assert_eq!(
            run.violations,
            [],
            "{}",
            replay_line(scenario, seed, &Omission::default())
        );
        for (property, count) in run.judged {
            *judged.entry(property).or_default() += count;
        }
    }
    for property in ["atomicity", "order", "exactly_once", "watches", "bank"] {
        assert!(judged[property] > 5, "{judged:?}");
    }
}

#[test]
fn fixed_seeds_hold_on_one_node() {
    holds("redis-single", 1..3);
}

#[test]
fn fixed_seeds_hold_on_replicated_nodes() {
    holds("redis-cluster", 1..4);
}

#[test]
fn fixed_seeds_hold_while_nodes_come_and_go() {
    holds("redis-managed", 1..3);
}

#[test]
fn fixed_seeds_hold_before_and_during_an_upgrade() {
    holds("redis-upgrade", 1..3);
}

#[test]
fn fixed_seeds_hold_while_scripts_span_entries() {
    holds("redis-long", 1..3);
}

#[test]
fn fixed_seeds_hold_while_nearly_every_script_is_long() {
    holds("redis-sliced", 1..3);
}

#[test]
fn lost_replies_are_only_a_delay() {
    holds("redis-doubts", 1..2);
}

#[test]
fn every_acknowledged_job_is_popped_once_and_in_order() {
    let scenario = Scenario::of_name("redis-queues").unwrap();
    let mut woken = 0;
    for seed in 1..3 {
        let run = run(scenario, seed, &Omission::default());
        let replay = replay_line(scenario, seed, &Omission::default());
        assert!(run.violations.is_empty(), "{replay}: {:?}", run.violations);
        assert!(run.judged["queue"] > 100, "{replay}: {:?}", run.judged);
        woken += run.judged["wake"];
    }
    assert!(woken > 0);
}

#[test]
fn the_same_seed_twice_is_the_same_history() {
    let scenario = Scenario::of_name("redis-cluster").unwrap();
    let [first, second] = [(); 2].map(|()| run(scenario, 7, &Omission::default()));
    assert_eq!(first.trace, second.trace);
    assert_eq!(first.history, second.history);
}

#[test]
fn a_script_does_not_starve_beside_plain_writers_of_its_key() {
    for node in 0..3 {
        let mut sim = cluster(&setup());
        let mut clients = vec![Repeater::new(&mut sim, node, &["EVAL", INCREMENT, "1", "hot"])];
        clients.extend((0..6).map(|writer| Repeater::new(&mut sim, writer % 3, &["INCR", "hot"])));
        repeat(&mut sim, &mut clients, 20, false);
        for client in &clients {
            assert!(client.slowest < Duration::from_millis(50), "{:?}", client.slowest);
        }
        let sum: u64 = clients.iter().map(|client| client.answered).sum();
        let found = call(&mut sim, clients[0].connection, &["GET", "hot"]);
        assert_eq!(found, Resp::BulkString(sum.to_string().into()));
    }
}

#[test]
fn a_script_does_not_starve_beside_scripts_that_read_a_hot_key() {
    const COPY: &str = "for i = 1, 100000 do end return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]) or 0)";
    for node in 0..3 {
        let mut sim = cluster(&setup());
        let mut clients = vec![Repeater::new(&mut sim, node, &["EVAL", INCREMENT, "1", "{u}quiet"])];
        clients.extend((0..2).map(|_| Repeater::new(&mut sim, node, &["EVAL", COPY, "2", "{u}hot", "{u}copy"])));
        clients.extend((0..3).map(|writer| Repeater::new(&mut sim, writer, &["INCR", "{u}hot"])));
        repeat(&mut sim, &mut clients, 10, false);
        for client in &clients {
            assert!(client.slowest < Duration::from_millis(200), "{:?}", client.slowest);
        }
    }
}

/// A script that computes for many slices.
const COMPUTE: &[&str] = &["EVAL", "for i = 1, 2000000 do end return 1", "1", "a"];

/// A cluster of one shard, in which a slice of [`COMPUTE`] takes far longer than a message.
fn cluster_with_slow_scripts() -> Sim {
    let setup = NodeSetup {
        shards: 1,
        clock_read_cost: Duration::from_micros(20),
        ..setup()
    };
    let weather = Weather {
        delay: Duration::from_micros(20),
        ..Weather::default()
    };
    let mut sim = Cluster::start_in(1, setup, weather).sim;
    sim.run_for(Duration::from_secs(5));
    sim
}

#[test]
fn a_script_is_not_paused_for_a_request_that_has_been_answered() {
    let mut sim = cluster_with_slow_scripts();
    let [alone, after_read] = [false, true].map(|reads| {
        sim.run_for(Duration::from_secs(2));
        let mut script = [Repeater::new(&mut sim, 0, COMPUTE)];
        if reads {
            call(&mut sim, script[0].connection, &["GET", "a"]);
        }
        repeat(&mut sim, &mut script, 1, false);
        script[0].slowest
    });
    assert!(after_read < alone * 5 / 4, "{after_read:?}, and {alone:?} alone");
}

#[test]
fn requests_that_take_several_turns_keep_their_share_beside_a_script() {
    let mut sim = cluster_with_slow_scripts();
    let requests: [&[&str]; 2] = [&["SET", "b", "1"], &["GET", "b"]];
    for (node, words) in (0..3).flat_map(|node| requests.map(|words| (node, words))) {
        let mut alone = [Repeater::new(&mut sim, node, words)];
        let began = sim.elapsed();
        repeat(&mut sim, &mut alone, 10, false);
        let usual = sim.elapsed().saturating_sub(began) / 10;

        let mut clients = [COMPUTE, words].map(|words| Repeater::new(&mut sim, node, words));
        repeat(&mut sim, &mut clients, 1, false);
        let [script, other] = clients;
        let mean = script.slowest / other.answered as u32;
        assert!(
            mean < 3 * usual,
            "{words:?} at node {node}: {mean:?}, and {usual:?} alone"
        );
    }
}

#[test]
fn scripts_that_run_to_their_limit_cause_no_election() {
    let mut setup = setup();
    setup.clock_read_cost = Duration::from_micros(50);
    setup.replication.as_mut().unwrap().timing = Timing::of(Duration::from_millis(15));
    (setup.peer_limits.ping_interval, setup.peer_limits.suspect_after) =
        (Duration::from_millis(15), Duration::from_millis(75));
    let mut sim = cluster(&setup);
    let before = terms(&sim);
    let mut script_time = Duration::MAX;
    for node in 0..3 {
        let mut clients = vec![Repeater::new(&mut sim, node, &["EVAL", "while true do end", "1", "a"])];
        // These keys are in the two other shards.
        for words in [&["INCR", "b"], &["INCR", "c"]] {
            clients.extend((0..3).map(|through| Repeater::new(&mut sim, through, words)));
        }
        repeat(&mut sim, &mut clients, 1, true);
        script_time = script_time.min(clients[0].slowest);
        assert_eq!(terms(&sim), before);
        for client in &clients[1..] {
            assert!(
                client.slowest < script_time / 2,
                "{:?} of {script_time:?}",
                client.slowest
            );
        }
    }
    // A node that stalls for as long as one script does lose its shard.
    sim.freeze(0, false);
    sim.run_for(script_time);
    sim.thaw(0);
    assert_ne!(terms(&sim), before, "{script_time:?}");
}

#[test]
fn a_script_that_was_loaded_through_one_node_runs_through_the_others() {
    let mut sim = cluster(&setup());
    let [first, others @ ..] = [0, 1, 2].map(|node| connect(&mut sim, node));
    let Resp::BulkString(hash) = call(&mut sim, first, &["SCRIPT", "LOAD", INCREMENT]) else {
        panic!("it was not loaded");
    };
    let hash = String::from_utf8(hash).unwrap();
    for other in others {
        for key in ["a", "b", "c"] {
            assert_eq!(call(&mut sim, other, &["EVALSHA", &hash, "1", key]), ok());
        }
    }
}

#[test]
fn a_script_that_one_node_has_is_fetched_through_a_relay_and_ends_with_that_node() {
    let mut sim = cluster(&NodeSetup { cores: 2, ..setup() });
    let loader = connect(&mut sim, 0);
    sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
    let [used, unused] = ["return 1", "return 2"].map(|script| {
        let Resp::BulkString(hash) = call(&mut sim, loader, &["SCRIPT", "LOAD", script]) else {
            panic!("it was not loaded");
        };
        String::from_utf8(hash).unwrap()
    });
    sim.heal();
    sim.cut(&[Host::Node(1)], &[Host::Node(0)]);
    sim.run_for(Duration::from_secs(4));
    let other = RespConnection::open(&mut sim, 0, 1, 1);
    assert_eq!(sim.until(|sim| other.reply(sim)), ok());
    assert_eq!(call(&mut sim, other, &["EVALSHA", &used, "1", "a"]), Resp::Integer(1));

    sim.kill(0, Kill::Process);
    sim.start(0);
    sim.run_for(Duration::from_secs(4));
    let restarted = connect(&mut sim, 0);
    assert_eq!(
        call(&mut sim, restarted, &["EVALSHA", &used, "1", "a"]),
        Resp::Integer(1)
    );
    let reply = call(&mut sim, other, &["EVALSHA", &unused, "1", "a"]);
    assert!(
        matches!(&reply, Resp::Error(error) if error.starts_with("NOSCRIPT")),
        "{reply:?}"
    );
}

#[test]
fn scripts_may_use_undeclared_keys_throughout_an_upgrade() {
    let mut sim = cluster(&NodeSetup {
        old_release: Some(OldRelease {
            format: format::PINS,
            until: Duration::from_secs(1),
        }),
        ..setup()
    });
    let derived = ["EVAL", "return redis.call('INCR', KEYS[1] .. ':derived')", "1", "{k}"];
    for (node, count) in (0..3).zip(1..) {
        let connection = connect(&mut sim, 0);
        assert_eq!(call(&mut sim, connection, &["EVAL", INCREMENT, "1", "{k}"]), ok());
        assert_eq!(call(&mut sim, connection, &derived), Resp::Integer(count));
        sim.kill(node, Kill::Process);
        sim.start(node);
        sim.run_for(Duration::from_secs(5));
    }
    let connection = connect(&mut sim, 0);
    assert_eq!(call(&mut sim, connection, &derived), Resp::Integer(4));
}

#[test]
fn cluster_clients_are_redirected_and_every_promise_holds() {
    let scenario = Scenario::of_name("redis-discovery").unwrap();
    let whole = Omission::default();
    let mut is_redirected = false;
    for seed in 1..=2 {
        let run = run(scenario, seed, &whole);
        assert_eq!(run.violations, [], "{}", replay_line(scenario, seed, &whole));
        is_redirected |= run.history.to_text().contains("MOVED");
    }
    assert!(is_redirected);
}
