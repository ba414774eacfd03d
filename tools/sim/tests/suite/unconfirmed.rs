//! What a leader does for Redis clients before a majority has answered, and what it must not let them see.

use std::time::Duration;

use generation_sim::{Host, NodeSetup, Resp, RespConnection, Sim};

use crate::common::{Cluster, Mutant, guards_against, replication};

/// Three nodes with one shard, and the one that leads it.
fn cluster() -> (Sim, usize) {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        redis_timeout: Some(Duration::from_secs(20)),
        ..NodeSetup::default()
    };
    let mut cluster = Cluster::new(1, setup);
    let leader = cluster.leader();
    (cluster.sim, leader)
}

pub(crate) fn connect(sim: &mut Sim, node: usize) -> RespConnection {
    let connection = RespConnection::open(sim, 0, node, 0);
    assert_eq!(sim.until(|sim| connection.reply(sim)), status("OK"));
    connection
}

fn send(sim: &mut Sim, connection: RespConnection, command: &str) {
    connection.send(sim, &command.split(' ').collect::<Vec<_>>());
}

pub(crate) fn call(sim: &mut Sim, connection: RespConnection, command: &str) -> Resp {
    send(sim, connection, command);
    sim.until(|sim| connection.reply(sim))
}

fn status(text: &str) -> Resp {
    Resp::SimpleString(text.into())
}

fn popped(key: &str, element: &str) -> Resp {
    Resp::Array(vec![Resp::BulkString(key.into()), Resp::BulkString(element.into())])
}

/// Cuts a node off from the other nodes, and not from its clients.
pub(crate) fn isolate(sim: &mut Sim, node: usize) {
    let others = [1, 2].map(|step| Host::Node((node + step) % 3));
    sim.partition(&[Host::Node(node)], &others);
}

/// The reply to a block that sets `result`.
fn execute(sim: &mut Sim, connection: RespConnection) -> Resp {
    assert_eq!(call(sim, connection, "MULTI"), status("OK"));
    assert_eq!(call(sim, connection, "SET {key}result 1"), status("QUEUED"));
    call(sim, connection, "EXEC")
}

#[test]
fn a_waiter_gets_no_element_that_only_a_deposed_leader_has_popped() {
    guards_against(Mutant::WaiterAnsweredEarly, || {
        let (mut sim, leader) = cluster();
        let [worker, other] = [leader, (leader + 1) % 3].map(|node| connect(&mut sim, node));
        assert_eq!(call(&mut sim, worker, "RPUSH queue job"), Resp::Integer(1));
        isolate(&mut sim, leader);
        send(&mut sim, worker, "BRPOP queue 0");
        assert_eq!(call(&mut sim, other, "BRPOP queue 0"), popped("queue", "job"));
        sim.heal();
        sim.run_for(Duration::from_secs(3));
        assert_eq!(worker.reply(&mut sim), None);
        assert_eq!(call(&mut sim, other, "RPUSH queue next"), Resp::Integer(1));
        assert_eq!(sim.until(|sim| worker.reply(sim)), popped("queue", "next"));
    });
}

#[test]
fn a_waiter_that_an_uncommitted_push_has_woken_gets_its_element_once_and_after_the_commit() {
    let (mut sim, leader) = cluster();
    let [worker, producer, other] = [leader, leader, (leader + 1) % 3].map(|node| connect(&mut sim, node));
    assert_eq!(call(&mut sim, producer, "RPUSH elsewhere job"), Resp::Integer(1));
    send(&mut sim, worker, "BRPOP queue 0");
    sim.run_for(Duration::from_millis(20));
    isolate(&mut sim, leader);
    send(&mut sim, producer, "RPUSH queue job");
    assert_eq!(call(&mut sim, other, "LLEN queue"), Resp::Integer(0));
    assert_eq!(worker.reply(&mut sim), None);
    sim.heal();
    assert_eq!(sim.until(|sim| producer.reply(sim)), Resp::Integer(1));
    assert_eq!(sim.until(|sim| worker.reply(sim)), popped("queue", "job"));
    assert_eq!(call(&mut sim, other, "LLEN queue"), Resp::Integer(0));
}

#[test]
fn a_block_is_aborted_if_a_deposed_leader_has_watched_its_key() {
    let script = |is_written: bool| {
        let (mut sim, leader) = cluster();
        let [watcher, other] = [leader, (leader + 1) % 3].map(|node| connect(&mut sim, node));
        assert_eq!(call(&mut sim, watcher, "WATCH key"), status("OK"));
        assert_eq!(execute(&mut sim, watcher), Resp::Array(vec![status("OK")]));

        // It sleeps through the election.
        isolate(&mut sim, leader);
        sim.freeze(leader, true);
        let write = if is_written { "SET key 1" } else { "SET other 1" };
        assert_eq!(call(&mut sim, other, write), status("OK"));
        sim.thaw(leader);
        assert_eq!(call(&mut sim, watcher, "WATCH key"), status("OK"));
        sim.heal();
        if is_written {
            assert_eq!(call(&mut sim, watcher, "GET key"), Resp::BulkString("1".into()));
            assert_eq!(call(&mut sim, other, "DEL key"), Resp::Integer(1));
        } else {
            assert_eq!(call(&mut sim, watcher, "GET other"), Resp::BulkString("1".into()));
        }
        assert_eq!(execute(&mut sim, watcher), Resp::Null);

        assert_eq!(call(&mut sim, watcher, "WATCH key"), status("OK"));
        assert_eq!(execute(&mut sim, watcher), Resp::Array(vec![status("OK")]));
    };
    script(true);
    // The new leader remembers the key's removal. Only without one does the abort rest on the term alone.
    guards_against(Mutant::WatchOutlivesTerm, || script(false));
}

#[test]
fn a_pop_across_slots_takes_from_the_first_key_that_has_an_element_whichever_has_served_it_last() {
    let (mut sim, leader) = cluster();
    let [worker, producer] = [leader; 2].map(|node| connect(&mut sim, node));
    let pop = "BLPOP high default low 0.05";
    let rounds: [(&[&str], &[&str]); 4] = [
        (&["low"; 4], &["low"; 3]),
        (&["default", "high"], &["high", "default", "low"]),
        (&["high"; 3], &["high"; 3]),
        (&["low"], &["low"]),
    ];
    for (pushed, expected) in rounds {
        for key in pushed {
            call(&mut sim, producer, &format!("RPUSH {key} job"));
        }
        for key in expected {
            assert_eq!(call(&mut sim, worker, pop), popped(key, "job"));
        }
    }
    assert_eq!(call(&mut sim, worker, pop), Resp::Null);
    send(&mut sim, worker, "BLPOP high default low 0");
    sim.run_for(Duration::from_millis(50));
    call(&mut sim, producer, "RPUSH default job");
    assert_eq!(sim.until(|sim| worker.reply(sim)), popped("default", "job"));
    call(&mut sim, producer, "SET default text");
    assert!(matches!(call(&mut sim, worker, pop), Resp::Error(error) if error.starts_with("WRONGTYPE")));
}
