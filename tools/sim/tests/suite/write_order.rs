//! A connection's writes across slots in a database that does not evict: they take effect in order, and share log entries within a shard.

use std::time::Duration;

use generation_engine::databases::Retention;
use generation_proto::format;
use generation_sim::{Dice, Host, NodeSetup, OldRelease, Resp};

use crate::batches::{across_slots, procedures};
use crate::chains::{call, connect, mixed_commands, replies, send};
use crate::common::Cluster;
use crate::in_place::cluster_with;

/// Three nodes on which only database 0 does not evict. Returns them with the leader of shard 0 first.
fn store(change: impl FnOnce(&mut NodeSetup)) -> (Cluster, [usize; 3]) {
    cluster_with(|setup| {
        setup.databases[0].retention = Retention::NoEvict;
        change(setup);
    })
}

fn commands(lines: &str) -> Vec<String> {
    lines.split(';').map(|line| line.trim().to_owned()).collect()
}

#[test]
fn writes_of_any_kind_to_one_shard_share_a_procedure_once_all_nodes_know_that() {
    let writes = [
        "HSET hash# field 1",
        "SET string# 1",
        "GET string#",
        "EVAL return(redis.call('incr',KEYS[1])) 1 script#",
        "MULTI;LPUSH list# 1;EXEC",
        "INCR hash#:count",
        "EXPIRE hash# 100",
    ];
    let pipeline = commands(&across_slots(&writes.join(";")).join(";"));
    for (format, expected) in [(format::PINS, 20 * 4), (format::NEWEST, 1)] {
        let (mut cluster, [leader, ..]) = store(|setup| {
            let until = Duration::MAX;
            (setup.old_release, setup.clock_read_cost) = (Some(OldRelease { format, until }), Duration::ZERO);
        });
        let connection = connect(&mut cluster.sim, leader, 0);
        let before = procedures(&mut cluster, leader);
        let replies = call(&mut cluster.sim, connection, &pipeline);
        assert!(replies.chunks(9).all(|some| some == &replies[..9]), "{replies:?}");
        assert!(
            !replies.iter().any(|reply| matches!(reply, Resp::Error(_))),
            "{replies:?}"
        );
        assert_eq!(procedures(&mut cluster, leader) - before, expected, "format {format}");
    }
}

#[test]
fn a_pipeline_gets_the_replies_of_separate_commands() {
    for shards in [1, 2] {
        let (mut cluster, nodes) = store(|setup| setup.shards = shards);
        let mut dice = Dice::new(shards.into());
        let sim = &mut cluster.sim;
        for node in nodes {
            let connection = connect(sim, node, 0);
            let mut pipeline = mixed_commands(&mut dice, &["a", "{a}2", "b", "c", "d"]);
            pipeline.push("FLUSHDB".to_owned());
            let separate = pipeline.chunks(1).flat_map(|command| call(sim, connection, command));
            let separate: Vec<_> = separate.collect();
            assert!(call(sim, connection, &pipeline) == separate, "{shards} shards");
        }
    }
}

#[test]
fn no_write_passes_one_that_waits_for_a_script_and_reads_do_not_wait() {
    for shards in [1, 2] {
        let (mut cluster, [node, ..]) = store(|setup| setup.shards = shards);
        let sim = &mut cluster.sim;
        let [script, producer, reader] = [(); 3].map(|()| connect(sim, node, 0));
        let source = "redis.call('RPUSH', KEYS[1], 1) for _ = 1, 1e7 do end return 1";
        script.send(sim, &["EVAL", source, "1", "a"]);
        sim.run_for(Duration::from_millis(100));
        // With two shards, `b` and `c` are in the other one.
        let pipeline = commands("RPUSH d 1; RPUSH a 1; RPUSH b 1; RPUSH d 1; GET c");
        send(sim, producer, &pipeline);
        sim.run_for(Duration::from_millis(100));
        let seen = call(sim, reader, &commands("LLEN d; LLEN b; SET c later"));
        assert_eq!(seen[..2], [1, 0].map(Resp::Integer), "{shards} shards");
        assert_eq!(script.reply(sim), None);
        let replies = replies(sim, producer, 5);
        assert_eq!(replies[..4], [1, 2, 1, 2].map(Resp::Integer));
        assert_eq!(replies[4], Resp::Null);
    }
}

#[test]
fn a_script_that_pauses_behind_another_slots_write_runs_once() {
    let (mut cluster, [leader, ..]) = store(|_| ());
    let connection = connect(&mut cluster.sim, leader, 0);
    let source = "redis.call('INCR', KEYS[1]) for _ = 1, 1e6 do end return redis.call('INCR', KEYS[1])";
    let pipeline = [
        &["INCR", "b"][..],
        &["EVAL", source, "1", "c"],
        &["INCR", "b"],
        &["INCR", "c"],
    ];
    connection.send_all(&mut cluster.sim, &pipeline.map(<[_]>::to_vec));
    assert_eq!(
        replies(&mut cluster.sim, connection, 4),
        [1, 2, 2, 3].map(Resp::Integer)
    );
}

#[test]
fn a_chain_across_slots_whose_leader_fails_before_it_replies_runs_once() {
    let (mut cluster, [leader, follower, witness]) = store(|_| ());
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
}
