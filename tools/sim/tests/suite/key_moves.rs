//! `MOVE` between two shards: no client uses both copies, and an interrupted move is finished or undone.

use std::collections::BTreeSet;
use std::time::Duration;

use generation_proto::txn::{Action, Expiry, Program, Step, TxnReply};
use generation_proto::{Limits, RequestOptions, format};
use generation_sim::{NodeSetup, OldRelease, Resp, RespConnection, Sim};

use crate::common::{Cluster, Mutant, guards_against};
use crate::in_place::{ask, bulk, cluster_with, connect};

/// Three nodes, with database 1 in shard 1. Also returns a key that database 0 has in shard 0.
fn cluster(change: impl FnOnce(&mut NodeSetup)) -> (Cluster, String) {
    let (mut cluster, _) = cluster_with(|setup| {
        (setup.shards, setup.databases[1].is_unsharded) = (2, true);
        change(setup);
    });
    let key = String::from_utf8(cluster.key(0, 0)).unwrap();
    assert_eq!(ask(&mut cluster.sim, 0, &["MOVE", &key, "1"]), Resp::Integer(0));
    (cluster, key)
}

fn call(sim: &mut Sim, connection: RespConnection, words: &[&str]) -> Resp {
    connection.send(sim, words);
    sim.until(|sim| connection.reply(sim))
}

/// Connections to the databases 0 and 1.
fn both(sim: &mut Sim, node: usize) -> [RespConnection; 2] {
    ["0", "1"].map(|database| {
        let connection = connect(sim, node);
        call(sim, connection, &["SELECT", database]);
        connection
    })
}

#[test]
fn no_client_uses_both_copies() {
    guards_against(Mutant::MoveKeepsSource, || {
        let (mut cluster, key) = cluster(|_| ());
        let sim = &mut cluster.sim;
        let mover = connect(sim, 0);
        let [here, there] = both(sim, 1);
        // A plain request, a transaction, and a procedure.
        let takers: [&[&str]; 3] = [
            &["DEL", &key],
            &["GETDEL", &key],
            &["EVAL", "return redis.call('DEL', KEYS[1])", "1", &key],
        ];
        let is_found = |reply| reply == Resp::Integer(1) || reply == bulk("job");
        for take in takers {
            let mut outcomes = BTreeSet::new();
            for delay_ms in (0..60).step_by(3) {
                call(sim, mover, &["SET", &key, "job"]);
                mover.send(sim, &["MOVE", &key, "1"]);
                sim.run_for(Duration::from_millis(delay_ms));
                let is_taken = is_found(call(sim, here, take));
                assert_eq!(sim.until(|sim| mover.reply(sim)), Resp::Integer((!is_taken).into()));
                assert_eq!(is_found(call(sim, there, take)), !is_taken);
                outcomes.insert(is_taken);
            }
            assert_eq!(outcomes.len(), 2, "{take:?} came before and after a move");
        }
    });
}

/// Interrupts a move at ever later moments, until it has been answered before that. `fault` is given the gateway's node
/// and the leaders of the source and the target, and returns a node that is up.
fn interrupt(fault: impl Fn(&mut Cluster, [usize; 3]) -> usize) -> BTreeSet<bool> {
    let (mut cluster, key) = cluster(|_| ());
    let mut outcomes = BTreeSet::new();
    for delay_ms in (8..).step_by(6) {
        let [from, to] = [0, 1].map(|shard| cluster.leader_of(shard));
        let gateway = (0..3).find(|node| ![from, to].contains(node)).unwrap();
        let mover = connect(&mut cluster.sim, gateway);
        call(&mut cluster.sim, mover, &["RPUSH", &key, "a", "b"]);
        mover.send(&mut cluster.sim, &["MOVE", &key, "1"]);
        cluster.sim.run_for(Duration::from_millis(delay_ms));
        if let Some(reply) = mover.reply(&mut cluster.sim) {
            assert_eq!(reply, Resp::Integer(1));
            break;
        }
        let survivor = fault(&mut cluster, [gateway, from, to]);
        let sim = &mut cluster.sim;
        let reply = (survivor == gateway).then(|| sim.until(|sim| mover.reply(sim)));
        let [here, there] = both(sim, survivor);
        let is_moved = call(sim, there, &["EXISTS", &key]) == Resp::Integer(1);
        assert!(!is_moved || call(sim, here, &["EXISTS", &key]) == Resp::Integer(0));
        let jobs = Resp::Array(vec![bulk("a"), bulk("b")]);
        let found = [here, there].map(|connection| call(sim, connection, &["LPOP", &key, "9"]) == jobs);
        assert_ne!(found[0], found[1], "after {delay_ms} ms");
        assert!(reply.is_none_or(|reply| reply == Resp::Integer(found[1].into())));
        outcomes.insert(found[1]);
        for node in 0..3 {
            if !cluster.up().contains(&node) {
                cluster.sim.start(node);
            }
        }
        cluster.wait_until_whole();
    }
    outcomes
}

#[test]
fn a_move_whose_gateway_dies_is_finished_or_undone() {
    let outcomes = interrupt(|cluster, [gateway, from, _]| {
        cluster.kill(gateway);
        from
    });
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn a_move_outlives_either_leader() {
    for victim in [1, 2] {
        let outcomes = interrupt(|cluster, nodes| {
            cluster.kill(nodes[victim]);
            nodes[0]
        });
        assert_eq!(outcomes, [true].into());
    }
}

#[test]
fn a_move_is_finished_or_undone_after_all_nodes_restart() {
    let outcomes = interrupt(|cluster, [_, from, _]| {
        (0..3).for_each(|node| cluster.cut_power(node));
        (0..3).for_each(|node| cluster.sim.start(node));
        cluster.wait_until_whole();
        from
    });
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn a_gateway_that_stalls_starts_its_cancelled_move_again() {
    let (mut cluster, key) = cluster(|_| ());
    let leaders = [0, 1].map(|shard| cluster.leader_of(shard));
    let sim = &mut cluster.sim;
    let gateway = (0..3).find(|node| !leaders.contains(node)).unwrap();
    let mover = connect(sim, gateway);
    let [here, there] = both(sim, leaders[0]);
    for delay_ms in (8..44).step_by(4) {
        call(sim, mover, &["RPUSH", &key, "a"]);
        mover.send(sim, &["MOVE", &key, "1"]);
        sim.run_for(Duration::from_millis(delay_ms));
        sim.freeze(gateway, false);
        call(sim, here, &["RPUSH", &key, "b"]);
        sim.thaw(gateway);
        assert_eq!(sim.until(|sim| mover.reply(sim)), Resp::Integer(1));
        let jobs = [there, here].map(|connection| match call(sim, connection, &["LPOP", &key, "9"]) {
            Resp::Array(jobs) => jobs,
            _ => Vec::new(),
        });
        assert_eq!(jobs.concat(), [bulk("a"), bulk("b")], "after {delay_ms} ms");
    }
}

#[test]
fn every_type_arrives_with_its_expiry_also_in_parts_and_before_the_upgrade() {
    for format in [format::PINS, format::NEWEST] {
        let (mut cluster, key) = cluster(|setup| {
            let until = Duration::MAX;
            setup.old_release = Some(OldRelease { format, until });
            setup.node_limits.script_slice = Duration::from_micros(1);
        });
        let sim = &mut cluster.sim;
        let [here, there] = both(sim, 0);
        for commands in [
            "SET # v",
            "RPUSH # a b",
            "SADD # a",
            "ZADD # 1.5 a",
            "HSET # a 1 b 2,HEXPIRE # 900 FIELDS 1 a",
            "XGROUP CREATE # g $ MKSTREAM",
            "XADD # 1 a b,XGROUP CREATE # g 0,XREADGROUP GROUP g c STREAMS # >",
        ] {
            for command in commands.replace('#', &key).split(',') {
                call(sim, here, &command.split(' ').collect::<Vec<_>>());
            }
            assert_eq!(call(sim, here, &["EXPIRE", &key, "999"]), Resp::Integer(1));
            let state =
                |sim: &mut Sim, connection| ["DUMP", "PEXPIRETIME"].map(|name| call(sim, connection, &[name, &key]));
            let before = state(sim, here);
            for command in [&["COPY", &key, &key, "DB", "1"][..], &["MOVE", &key, "1"]] {
                assert_eq!([0; 2].map(|_| call(sim, here, command)), [1, 0].map(Resp::Integer));
                assert_eq!(call(sim, here, &["MOVE", &key, "1"]), Resp::Integer(0));
                assert_eq!(state(sim, there), before, "{commands}");
                call(sim, there, &["DEL", &key]);
            }
            assert_eq!(call(sim, here, &["EXISTS", &key]), Resp::Integer(0));
        }
    }
}

#[test]
fn a_pinned_key_stays_pinned() {
    let (mut cluster, key) = cluster(|_| ());
    let execute = |cluster: &mut Cluster, action| {
        let then = &[Step::new(key.as_bytes(), action)];
        let mut body = bytes::BytesMut::new();
        let txn = Program {
            then,
            ..Program::default()
        }
        .build(&Limits::default(), &mut body);
        cluster.execute(txn.unwrap().operation(), RequestOptions::default())
    };
    let value = b"holder";
    let expiry = Expiry::After(60_000);
    let pin = true;
    execute(&mut cluster, Action::Put { value, expiry, pin });
    for (connection, target) in both(&mut cluster.sim, 0).into_iter().zip(["1", "0"]) {
        assert_eq!(
            call(&mut cluster.sim, connection, &["MOVE", &key, target]),
            Resp::Integer(1)
        );
    }
    // The pin has to be in the log.
    let leader = cluster.leader();
    cluster.kill(leader);
    let response = execute(&mut cluster, Action::Get);
    assert!(TxnReply::decode(&response.body).unwrap().results[0].pinned);
}
