//! A leader's store is ahead of its log, and a long script spans entries: nobody sees either before it is final.

use std::time::Duration;

use generation_proto::{Consistency, Operation, RequestOptions, Status};
use generation_sim::{Host, NodeSetup, Resp, RespConnection, Sim, Weather};

use crate::common::{Cluster, Mutant, call_with, guards_against, replication, send, status};

/// Overwrites its key, pushes 400 KB over many slices, and then spins for `ARGV[1]` turns.
const LONG: &str = "redis.call('SET', KEYS[1], 'new')
    for _ = 1, 20 do
      redis.call('RPUSH', KEYS[2], string.rep('x', 20000))
      for _ = 1, 300000 do end
    end
    for _ = 1, tonumber(ARGV[1]) do end
    return 1";

/// Three nodes with one shard, whose key `{a}` is `old`. Returns them with the leader first.
fn cluster() -> (Cluster, [usize; 3]) {
    cluster_with(|_| ())
}

/// The same with another setup.
pub(crate) fn cluster_with(change: impl FnOnce(&mut NodeSetup)) -> (Cluster, [usize; 3]) {
    let mut setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(1 << 20, 16, 64 << 10)),
        redis_timeout: Some(Duration::from_secs(20)),
        clock_read_cost: Duration::from_micros(10),
        ..NodeSetup::default()
    };
    setup.node_limits.script_time = Duration::from_secs(2);
    change(&mut setup);
    let weather = Weather {
        distance: Duration::from_millis(2),
        ..Weather::default()
    };
    let mut cluster = Cluster::start_in(1, setup, weather);
    cluster.wait_until_whole();
    cluster.pass(3);
    let leader = cluster.leader();
    assert_eq!(
        ask(&mut cluster.sim, leader, &["SET", "{a}", "old"]),
        Resp::SimpleString(b"OK".into())
    );
    (cluster, [0, 1, 2].map(|offset| (leader + offset) % 3))
}

pub(crate) fn connect(sim: &mut Sim, node: usize) -> RespConnection {
    let connection = RespConnection::open(sim, 0, node, 0);
    sim.until(|sim| connection.reply(sim));
    connection
}

pub(crate) fn ask(sim: &mut Sim, node: usize, words: &[&str]) -> Resp {
    let connection = connect(sim, node);
    connection.send(sim, words);
    sim.until(|sim| connection.reply(sim))
}

pub(crate) fn bulk(text: &str) -> Resp {
    Resp::BulkString(text.into())
}

/// Starts the long script at a node, and returns when it has logged parts.
fn start_long(sim: &mut Sim, node: usize, turns: &str) -> RespConnection {
    let connection = connect(sim, node);
    let before = applied(sim, node);
    connection.send(sim, &["EVAL", LONG, "2", "{a}", "{a}list", turns]);
    sim.until(|sim| (applied(sim, node) > before + 8).then_some(()));
    connection
}

pub(crate) fn applied(sim: &Sim, node: usize) -> u64 {
    let replicas = sim.replicas(node)[0].replicas();
    replicas[0].1.status().applied.map_or(0, |applied| applied.index)
}

/// A leader that has just been cut off executes a write. A stale read there must not see it.
fn a_stale_read_misses(write: Operation<'_>) {
    let (mut cluster, [leader, one, other]) = cluster();
    let lane = cluster.lane(leader);
    let get = Operation::Get { key: b"{a}" };
    assert_eq!(cluster.call(leader, get).body, &b"old"[..]);
    let sim = &mut cluster.sim;
    sim.partition(&[Host::Node(leader)], &[Host::Node(one), Host::Node(other)]);
    send(sim, lane, write, RequestOptions::default());
    sim.run_for(Duration::from_millis(10));
    let options = RequestOptions {
        consistency: Consistency::Stale { max_age_ms: 60_000 },
        ..RequestOptions::default()
    };
    let found = call_with(sim, lane, get, options);
    assert_eq!((status(&found), &found.body[..]), (Status::Ok, &b"old"[..]));
}

#[test]
fn no_read_sees_a_write_that_is_not_committed() {
    let key = b"{a}";
    let value = b"new";
    guards_against(Mutant::EarlyReply, || {
        a_stale_read_misses(Operation::Put { key, value });
    });
}

#[test]
fn no_read_sees_a_deletion_that_is_not_committed() {
    guards_against(Mutant::DirtyMiss, || {
        a_stale_read_misses(Operation::Delete { key: b"{a}" });
    });
}

#[test]
fn a_deposed_leader_takes_back_what_it_has_executed() {
    guards_against(Mutant::UndoSkipped, || {
        let (mut cluster, [leader, one, other]) = cluster();
        let lane = cluster.lane(leader);
        let sim = &mut cluster.sim;
        sim.partition(&[Host::Node(leader)], &[Host::Node(one), Host::Node(other)]);
        let key = b"{a}";
        let value = b"new";
        send(sim, lane, Operation::Put { key, value }, RequestOptions::default());
        sim.run_for(Duration::from_secs(2));
        let state = |node: usize| sim.replicas(node)[0].replicas()[0].1.clone();
        let deposed = state(leader);
        sim.heal();
        sim.until(|sim| (applied(sim, leader) == applied(sim, one)).then_some(()));
        let value = deposed
            .machine()
            .with(|machine| machine.shard().peek(key).map(|entry| entry.value.to_vec()));
        assert_eq!(value.as_deref(), Some(&b"old"[..]));
    });
}

#[test]
fn a_new_leader_executes_nothing_before_it_has_applied_its_predecessors_entries() {
    guards_against(Mutant::ProposalAcrossTerms, || {
        let (mut cluster, [leader, one, other]) = cluster();
        let increment = Operation::Incr { key: b"n", delta: 1 };
        let lanes = [leader, one, other].map(|node| cluster.lane(node));
        let sim = &mut cluster.sim;
        // One follower gets the first increment, and as the next leader must send it to the other before it can commit.
        sim.run_for(Duration::from_millis(20));
        sim.cut(&[Host::Node(one)], &[Host::Node(leader)]);
        sim.partition(&[Host::Node(other)], &[Host::Node(leader)]);
        send(sim, lanes[0], increment, RequestOptions::default());
        sim.run_for(Duration::from_millis(20));
        sim.partition(&[Host::Node(leader)], &[Host::Node(one), Host::Node(other)]);
        for node in [one, other] {
            sim.set_disk_weather(node, |disk| disk.sync = Duration::from_millis(20));
        }
        let mut attempts = lanes[1..]
            .iter()
            .cycle()
            .map(|lane| call_with(sim, *lane, increment, RequestOptions::default()));
        let done = attempts.find(|response| status(response) == Status::Ok).unwrap();
        assert_eq!(done.body, &2_i64.to_le_bytes()[..]);
    });
}

#[test]
fn an_empty_pop_takes_an_entry_only_when_it_is_sent_again() {
    guards_against(Mutant::RetryUnlogged, || {
        let (mut cluster, [leader, one, _]) = cluster();
        let sim = &mut cluster.sim;
        let connection = connect(sim, one);
        let pop = |sim: &mut Sim, loss: Duration| {
            let before = applied(sim, leader);
            sim.cut(&[Host::Node(leader)], &[Host::Node(one)]);
            connection.send(sim, &["RPOP", "queue"]);
            sim.run_for(loss);
            sim.heal();
            assert_eq!(sim.until(|sim| connection.reply(sim)), Resp::Null);
            applied(sim, leader) - before
        };
        // The first opens the node's session.
        let entries = [0, 0, 3].map(|seconds| pop(sim, Duration::from_secs(seconds)));
        assert_eq!(entries[1..], [0, 1]);
    });
}

#[test]
fn a_long_script_is_whole_for_readers_and_other_slots_go_on() {
    let (mut cluster, [leader, one, other]) = cluster();
    let sim = &mut cluster.sim;
    let script = start_long(sim, leader, "0");
    let [reader, writer] = [one, other].map(|node| connect(sim, node));
    reader.send(sim, &["LLEN", "{a}list"]);
    writer.send(sim, &["APPEND", "{a}", "er"]);
    assert_eq!(ask(sim, one, &["INCR", "{b}"]), Resp::Integer(1));
    assert_eq!(
        [script, reader, writer].map(|connection| connection.reply(sim)),
        [None, None, None]
    );
    let replies = [script, reader, writer].map(|connection| sim.until(|sim| connection.reply(sim)));
    assert_eq!(replies, [1, 20, 5].map(Resp::Integer));
}

#[test]
fn a_script_that_exceeds_its_time_is_undone() {
    let (mut cluster, [leader, one, _]) = cluster();
    let sim = &mut cluster.sim;
    let script = start_long(sim, leader, "1e12");
    let reply = sim.until(|sim| script.reply(sim));
    assert!(
        matches!(&reply, Resp::Error(error) if error.contains("limits.script_time")),
        "{reply:?}"
    );
    assert_eq!(
        ask(sim, one, &["MGET", "{a}", "{a}list"]),
        Resp::Array(vec![bulk("old"), Resp::Null])
    );
}

#[test]
fn a_script_is_killed_through_another_node_and_undone() {
    let (mut cluster, [leader, one, _]) = cluster();
    let sim = &mut cluster.sim;
    let script = start_long(sim, leader, "1e12");
    assert_eq!(ask(sim, one, &["SCRIPT", "KILL"]), Resp::SimpleString(b"OK".into()));
    let reply = sim.until(|sim| script.reply(sim));
    assert!(
        matches!(&reply, Resp::Error(error) if error.contains("SCRIPT KILL")),
        "{reply:?}"
    );
    assert_eq!(ask(sim, one, &["GET", "{a}"]), bulk("old"));
    assert!(matches!(ask(sim, one, &["SCRIPT", "KILL"]), Resp::Error(error) if error.starts_with("NOTBUSY")));
}

#[test]
fn the_next_leader_aborts_a_script_whose_leader_has_died() {
    guards_against(Mutant::AbortForgotten, || {
        let (mut cluster, [leader, one, _]) = cluster();
        start_long(&mut cluster.sim, leader, "1e12");
        cluster.kill(leader);
        assert_eq!(ask(&mut cluster.sim, one, &["GET", "{a}"]), bulk("old"));
        assert_eq!(ask(&mut cluster.sim, one, &["LLEN", "{a}list"]), Resp::Integer(0));
    });
}

#[test]
fn a_snapshot_within_a_script_can_take_it_back() {
    guards_against(Mutant::UnitNotInSnapshot, || {
        let (mut cluster, [leader, one, other]) = cluster();
        let before = applied(&cluster.sim, leader);
        let script = start_long(&mut cluster.sim, leader, "1e12");
        // A snapshot is due once the log is longer than the data, which the script's own writes do not bring about.
        let filler = "f".repeat(250_000);
        for _ in 0..3 {
            ask(&mut cluster.sim, leader, &["SET", "{b}", &filler]);
        }
        let has_snapshot =
            |sim: &Sim, node: usize| sim.replicas(node)[0].replicas()[0].1.status().snapshot > Some(before + 3);
        cluster
            .sim
            .until(|sim| (has_snapshot(sim, one) && has_snapshot(sim, other)).then_some(()));
        assert_eq!(script.reply(&mut cluster.sim), None, "the script is still running");
        (0..3).for_each(|node| cluster.cut_power(node));
        // The leader may have no snapshot yet, and would take the script back from its log.
        cluster.sim.start(one);
        cluster.sim.start(other);
        cluster.pass(3);
        assert_eq!(ask(&mut cluster.sim, one, &["GET", "{a}"]), bulk("old"));
        cluster.sim.start(leader);
        cluster.pass(3);
        assert_eq!(ask(&mut cluster.sim, leader, &["GET", "{a}"]), bulk("old"));
        assert_eq!(ask(&mut cluster.sim, leader, &["LLEN", "{a}list"]), Resp::Integer(0));
    });
}
