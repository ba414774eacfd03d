//! Reads of keys that are being written: they get the committed value, and do not wait for the write. They do wait for an expiry that is due.

use std::time::Duration;

use generation_proto::{Operation, RequestOptions, Status};
use generation_sim::{NodeSetup, Resp, RespConnection, Sim};

use crate::chains;
use crate::common::*;
use crate::in_place::{ask, bulk, cluster_with, connect};

const MS: Duration = Duration::from_millis(1);

/// The time of a commit once the disks are slow. A read takes about 4 ms.
const SYNC: Duration = Duration::from_millis(80);

fn slow_down(sim: &mut Sim, nodes: &[usize]) {
    for node in nodes {
        sim.set_disk_weather(*node, |disk| (disk.sync, disk.jitter_percent) = (SYNC, 0));
    }
}

/// Runs the `setup` commands at a leader, slows all disks, and sends it the `pending` writes, each for a log entry of its own.
/// Returns the cluster, the leader and the writes' connections. The key `{a}` starts as `old`.
fn while_writing(setup: &[&[&str]], pending: &[&[&str]]) -> (Cluster, usize, Vec<RespConnection>) {
    let (mut cluster, nodes) = cluster_with(|_| ());
    let sim = &mut cluster.sim;
    let leader = nodes[0];
    for command in setup {
        assert!(!matches!(ask(sim, leader, command), Resp::Error(_)));
    }
    let writers: Vec<_> = pending.iter().map(|_| connect(sim, leader)).collect();
    sim.run_for(20 * MS);
    slow_down(sim, &nodes);
    for (writer, command) in writers.iter().zip(pending) {
        writer.send(sim, command);
        sim.run_for(3 * MS);
    }
    let replica = sim.replicas(leader)[0].replica(0).unwrap();
    let uncommitted = replica
        .machine()
        .with(|state| state.executed_index() - state.log_index());
    assert_eq!(uncommitted, pending.len() as u64);
    (cluster, leader, writers)
}

fn assert_unanswered(sim: &mut Sim, writers: &[RespConnection]) {
    assert!(writers.iter().all(|writer| writer.reply(sim).is_none()));
}

#[test]
fn a_read_gets_the_committed_value_before_the_writes_end() {
    let script = || {
        let (mut cluster, leader, writers) = while_writing(&[], &[&["SET", "{a}", "first"], &["DEL", "{a}"]]);
        assert_eq!(cluster.call(leader, Operation::Get { key: b"{a}" }).body, &b"old"[..]);
        let sim = &mut cluster.sim;
        assert_eq!(ask(sim, leader, &["STRLEN", "{a}"]), Resp::Integer(3));
        assert_unanswered(sim, &writers);
        sim.until(|sim| writers[1].reply(sim));
        assert_eq!(ask(sim, leader, &["GET", "{a}"]), Resp::Null);
    };
    guards_against(Mutant::NewestUndoRead, script);
    fails_with(Mutant::EarlyReply, script);
}

#[test]
fn a_read_gets_the_committed_lifetime_and_all_of_a_large_value() {
    let large = "x".repeat(50_000);
    let (mut cluster, leader, writers) = while_writing(
        &[&["SET", "{a}large", &large]],
        &[&["EXPIRE", "{a}", "100"], &["APPEND", "{a}large", "more"]],
    );
    let sim = &mut cluster.sim;
    assert_eq!(ask(sim, leader, &["TTL", "{a}"]), Resp::Integer(-1));
    assert!(ask(sim, leader, &["GET", "{a}large"]) == bulk(&large));
    assert!(ask(sim, leader, &["MGET", "{a}", "{a}large"]) == Resp::Array(vec![bulk("old"), bulk(&large)]));
    assert_unanswered(sim, &writers);
}

#[test]
fn a_read_sees_the_write_before_it_in_its_pipeline() {
    guards_against(Mutant::ReadPassesOwnWrite, || {
        let (mut cluster, _, writers) = while_writing(&[], &[&["SET", "{a}", "new"]]);
        let sim = &mut cluster.sim;
        let writer = writers[0];
        writer.send(sim, &["GET", "{a}"]);
        sim.until(|sim| writer.reply(sim));
        assert_eq!(sim.until(|sim| writer.reply(sim)), bulk("new"));
    });
}

#[test]
fn a_read_of_several_keys_sees_no_part_of_a_transaction() {
    guards_against(Mutant::TransactionHalfRead, || {
        let write = ["MSET", "{a}", "new", "{a}2", "new", "{a}3", "new"];
        let (mut cluster, leader, writers) = while_writing(&[&["SET", "{a}2", "old"]], &[&write]);
        let found = ask(&mut cluster.sim, leader, &["MGET", "{a}", "{a}2", "{a}3"]);
        assert_eq!(found, Resp::Array(vec![bulk("old"), bulk("old"), Resp::Null]));
        assert_unanswered(&mut cluster.sim, &writers);
    });
}

#[test]
fn reads_wait_for_an_edit_of_a_collection_and_for_a_flush() {
    let cases: [(&[&str], &[&str], Resp); 3] = [
        (
            &["HSET", "hash", "field", "new"],
            &["HGET", "hash", "field"],
            bulk("new"),
        ),
        (&["SET", "hash", "new"], &["GET", "hash"], bulk("new")),
        (&["FLUSHDB"], &["GET", "{a}"], Resp::Null),
    ];
    for (write, read, expected) in cases {
        let (mut cluster, leader, _) = while_writing(&[&["HSET", "hash", "field", "old"]], &[write]);
        let began = cluster.sim.now();
        assert_eq!(ask(&mut cluster.sim, leader, read), expected);
        assert!(cluster.sim.now() > began + SYNC / 2, "{read:?}");
    }
}

/// One follower has the write on its disk, and is no majority without one of the slow disks.
#[test]
fn a_follower_shows_no_write_that_the_next_read_at_the_leader_lacks() {
    guards_against(Mutant::FollowerAheadOfCommit, || {
        let (mut cluster, [leader, follower, other]) = cluster_with(|_| ());
        let lanes = [follower, leader].map(|node| cluster.lane(node));
        let sim = &mut cluster.sim;
        let key = b"{a}";
        sim.run_for(20 * MS);
        slow_down(sim, &[leader, other]);
        let write = send(
            sim,
            lanes[1],
            Operation::Put { key, value: b"new" },
            RequestOptions::default(),
        );
        let mut seen = Vec::new();
        while seen.len() < 60 {
            seen.extend(lanes.map(|lane| get(sim, lane, key).unwrap() == b"new"));
        }
        assert_eq!(status(&wait(sim, lanes[1], write)), Status::Ok);
        assert!(seen.is_sorted() && !seen[5] && seen[59], "{seen:?}");
    });
}

#[test]
fn the_only_voter_answers_no_query_or_transaction_with_what_has_just_expired() {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 1,
        replication: Some(replication(1 << 20, 16, 64 << 10)),
        redis_timeout: Some(Duration::from_secs(10)),
        ..NodeSetup::default()
    };
    let sim = &mut Cluster::new(1, setup).sim;
    let connection = chains::connect(sim, 0, 0);
    for (expiry, read, counts) in [
        ("PEXPIRE h 500", "HLEN h", [2, 0]),
        ("HPEXPIRE h 500 FIELDS 1 f", "HLEN h", [2, 1]),
        ("PEXPIRE h 500", "EXISTS h h", [2, 0]),
    ] {
        chains::call(sim, connection, &["HSET h f v g v", expiry].map(str::to_owned));
        for count in counts {
            assert_eq!(
                chains::call(sim, connection, &[read.to_owned()]),
                [Resp::Integer(count)],
                "{expiry}"
            );
            sim.run_for(Duration::from_millis(500));
        }
    }
}
