//! Short writes that share a procedure: each runs once, answers as by itself, and waits for no other.

use std::time::Duration;

use generation_client::core::command::{Exchange, Step, Value};
use generation_engine::databases::Retention;
use generation_proto::{RequestOptions, format};
use generation_sim::{Host, Resp, RespConnection, Sim};

use crate::chains::{call, cluster, connect, replies, send};
use crate::common::{self, Cluster, Mutant, guards_against};
use crate::in_place::{bulk, cluster_with};

/// A command for each of twenty slots, with a number in the place of `#`.
pub(crate) fn across_slots(template: &str) -> Vec<String> {
    (0..20)
        .map(|number| template.replace('#', &number.to_string()))
        .collect()
}

/// The procedures that a node has answered.
pub(crate) fn procedures(cluster: &mut Cluster, node: usize) -> u64 {
    let count = |outcome| {
        cluster
            .stat(node, &format!("core.0.requests.job.{outcome}"))
            .unwrap_or(0)
    };
    ["ok", "invalid_argument"].map(count).iter().sum()
}

/// Has a node read a command of each connection in one turn, and returns their replies.
fn in_one_turn(sim: &mut Sim, node: usize, commands: &[(RespConnection, &str)]) -> Vec<Resp> {
    sim.freeze(node, false);
    for (connection, command) in commands {
        send(sim, *connection, &[(*command).to_owned()]);
    }
    sim.run_for(Duration::from_millis(10));
    sim.thaw(node);
    commands
        .iter()
        .flat_map(|(connection, _)| replies(sim, *connection, 1))
        .collect()
}

#[test]
fn slots_share_a_procedure() {
    for format in [format::PINS, format::NEWEST] {
        let (mut cluster, leader) = cluster(format);
        for node in [leader, (leader + 1) % 3] {
            let connection = connect(&mut cluster.sim, node, 0);
            let before = procedures(&mut cluster, node);
            let sums = call(
                &mut cluster.sim,
                connection,
                &across_slots(&format!("HINCRBY # {node} #")),
            );
            assert_eq!(sums, (0..20).map(Resp::Integer).collect::<Vec<_>>());
            assert_eq!(procedures(&mut cluster, node) - before, 1, "format {format}");
        }
    }
}

#[test]
fn connections_share_a_procedure_and_not_its_errors() {
    let (mut cluster, leader) = cluster(format::NEWEST);
    let [one, two, three, elsewhere] = [0, 0, 0, 1].map(|database| connect(&mut cluster.sim, leader, database));
    call(&mut cluster.sim, one, &["SET string 1".to_owned()]);
    let commands = [
        (one, "RPUSH list a b"),
        (two, "SADD string a"),
        (three, "SADD set a"),
        (elsewhere, "SADD string a b c"),
    ];
    let mut replies = in_one_turn(&mut cluster.sim, leader, &commands);
    assert!(matches!(replies.remove(1), Resp::Error(error) if error.starts_with("WRONGTYPE")));
    assert_eq!(replies, [2, 1, 3].map(Resp::Integer));
    assert_eq!(procedures(&mut cluster, leader), 2);
}

#[test]
fn a_batch_whose_leader_fails_before_it_replies_runs_once() {
    guards_against(Mutant::ChainRepeated, || {
        let (mut cluster, leader) = cluster(format::NEWEST);
        let follower = (leader + 1) % 3;
        let witness = (leader + 2) % 3;
        let sim = &mut cluster.sim;
        let connection = connect(sim, follower, 0);
        let other = connect(sim, witness, 0);
        let ones = vec![Resp::Integer(1); 20];
        sim.cut(&[Host::Node(leader), Host::Node(witness)], &[Host::Node(follower)]);
        send(sim, connection, &across_slots("RPUSH # job"));
        sim.run_for(Duration::from_millis(500));
        assert_eq!(call(sim, other, &across_slots("LLEN #")), ones);
        cluster.kill(leader);
        cluster.sim.heal();
        assert_eq!(replies(&mut cluster.sim, connection, 20), ones);
        assert_eq!(call(&mut cluster.sim, other, &across_slots("LLEN #")), ones);
    });
}

#[test]
fn a_member_waits_for_a_script_on_its_slot_and_the_others_do_not() {
    let (mut cluster, [leader, ..]) = cluster_with(|_| ());
    let sim = &mut cluster.sim;
    let [script, first, middle, reader] = [(); 4].map(|()| connect(sim, leader, 0));
    let source = "redis.call('RPUSH', KEYS[1], 1) for _ = 1, 5e7 do end return redis.call('LLEN', KEYS[1])";
    script.send(sim, &["EVAL", source, "1", "locked"]);
    for (connection, keys) in [(first, ["locked", "x", "y"]), (middle, ["x", "locked", "y"])] {
        sim.run_for(Duration::from_millis(100));
        send(sim, connection, &keys.map(|key| format!("RPUSH {key} 1")));
    }
    sim.run_for(Duration::from_millis(100));
    assert_eq!(
        call(sim, reader, &["LLEN x", "LLEN y"].map(str::to_owned)),
        [2, 2].map(Resp::Integer)
    );
    assert_eq!((script.reply(sim), first.reply(sim)), (None, None));
    assert_eq!(replies(sim, script, 1), [Resp::Integer(1)]);
    replies(sim, first, 3);
    replies(sim, middle, 3);
    assert_eq!(call(sim, reader, &["LLEN locked".to_owned()]), [Resp::Integer(3)]);
}

#[test]
fn a_member_with_a_long_reply_takes_effect_once() {
    let (mut cluster, leader) = cluster(format::NEWEST);
    let sim = &mut cluster.sim;
    let long = "v".repeat(100_000);
    let connection = connect(sim, leader, 0);
    call(sim, connection, &[format!("RPUSH 7 {long}")]);
    call(sim, connection, &across_slots("RPUSH # short short"));
    let expected = (0..20).map(|key| bulk(if key == 7 { &long } else { "short" }));
    assert!(call(sim, connection, &across_slots("LPOP #")).into_iter().eq(expected));
    let lengths = (0..20).map(|key| Resp::Integer(1 + i64::from(key == 7)));
    assert_eq!(
        call(sim, connection, &across_slots("LLEN #")),
        lengths.collect::<Vec<_>>()
    );
}

#[test]
fn native_writes_of_strings_share_a_procedure_which_ends_before_one_that_needs_pieces() {
    let (mut cluster, [leader, ..]) = cluster_with(|setup| {
        setup.replication = Some(common::replication(8 << 20, 8, 32 << 20));
        setup.node_limits.max_long_len = 16 << 20;
        setup.shard.max_value_bytes = generation_engine::MAX_VALUE_BYTES;
    });
    let before = procedures(&mut cluster, leader);
    let lane = cluster.lane(leader);
    let sim = &mut cluster.sim;
    let lines = [
        "APPEND a x\r\n",
        "APPEND b xy\r\n",
        "SETRANGE c 8500000 x\r\n",
        "APPEND a x\r\n",
    ];
    let ask = |sim: &mut Sim, exchange: &mut Exchange<'_>, name| {
        let mut buffer = Vec::new();
        let operation = exchange.request(name, Duration::ZERO, &mut buffer);
        common::send(sim, lane, operation, RequestOptions::default())
    };
    sim.freeze(leader, false);
    let mut asked = Vec::new();
    for (name, line) in (1..).zip(lines) {
        let mut exchange = Exchange::new(line.as_bytes(), 0, 0, 0);
        asked.push((ask(sim, &mut exchange, name), exchange));
    }
    sim.run_for(Duration::from_millis(10));
    sim.thaw(leader);
    for ((mut id, mut exchange), expected) in asked.into_iter().zip([1, 2, 8_500_001, 2]) {
        while exchange.replied(&common::wait(sim, lane, id).body).unwrap() != Step::Done {
            id = ask(sim, &mut exchange, 0);
        }
        assert_eq!(Value::decode(exchange.reply()).unwrap(), Value::Integer(expected));
    }
    // The batch has run the first two, and each of the others was sent by itself.
    assert_eq!(procedures(&mut cluster, leader) - before, 3);
}

#[test]
fn edits_of_a_long_string_share_a_procedure() {
    let (mut cluster, leader) = cluster(format::NEWEST);
    let connection = connect(&mut cluster.sim, leader, 0);
    let padded = call(&mut cluster.sim, connection, &["SETRANGE long 899999 x".to_owned()]);
    assert_eq!(padded, [Resp::Integer(900_000)]);
    let before = procedures(&mut cluster, leader);
    let edits = ["APPEND long x", "SETRANGE long 5000 y"].repeat(10);
    let edits: Vec<_> = edits.into_iter().map(str::to_owned).collect();
    let lengths = (900_001..=900_010).flat_map(|len| [len, len]).map(Resp::Integer);
    assert_eq!(call(&mut cluster.sim, connection, &edits), lengths.collect::<Vec<_>>());
    assert_eq!(procedures(&mut cluster, leader) - before, 1);
}

#[test]
fn a_job_is_credited_to_the_member_that_took_it() {
    let (mut cluster, [leader, ..]) = cluster_with(|setup| {
        let database = &mut setup.databases[0];
        (database.is_unsharded, database.retention, database.quota_bytes) = (true, Retention::NoEvict, 256 << 10);
    });
    let sim = &mut cluster.sim;
    let push = format!("LPUSH queue {}", "x".repeat(1_000));
    let [producer, worker] = [0, 1].map(|host| RespConnection::open(sim, host, leader, 0));
    replies(sim, producer, 1);
    replies(sim, worker, 1);
    call(sim, producer, &vec![push.clone(); 300]);
    call(sim, worker, &[format!("HSET unacked earlier {}", "x".repeat(50_000))]);
    for command in ["RPOP queue", &push].repeat(5) {
        let replies = in_one_turn(sim, leader, &[(producer, &push), (worker, command)]);
        assert!(
            matches!(replies[..], [Resp::Error(_), Resp::BulkString(_) | Resp::Integer(_)]),
            "{replies:?}"
        );
    }
}
