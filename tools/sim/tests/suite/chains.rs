//! Pipelines that mix reads and writes: they answer as separate commands do, run once, and keep long replies out of the log.

use std::time::Duration;

use generation_proto::format;
use generation_sim::{Dice, Host, NodeSetup, OldRelease, Resp, RespConnection, Sim, Weather};

use crate::common::{Cluster, Mutant, guards_against, replication};

const DISTANCE: Duration = Duration::from_millis(1);

/// Three nodes with one shard, and its leader. Database 1 is unsharded.
pub(crate) fn cluster(format: u8) -> (Cluster, usize) {
    let mut setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(8 << 20, 8, 32 << 20)),
        redis_timeout: Some(Duration::from_secs(10)),
        old_release: Some(OldRelease {
            format,
            until: Duration::MAX,
        }),
        ..NodeSetup::default()
    };
    setup.databases[1].is_unsharded = true;
    let weather = Weather {
        distance: DISTANCE,
        ..Weather::default()
    };
    let mut cluster = Cluster::start_in(1, setup, weather);
    cluster.wait_until_whole();
    cluster.pass(3);
    let leader = cluster.leader();
    (cluster, leader)
}

/// A connection whose node has opened its session.
pub(crate) fn connect(sim: &mut Sim, node: usize, database: u8) -> RespConnection {
    let connection = RespConnection::open(sim, 0, node, 0);
    replies(sim, connection, 1);
    call(sim, connection, &[format!("SELECT {database}"), "DEL none".to_owned()]);
    connection
}

pub(crate) fn send(sim: &mut Sim, connection: RespConnection, commands: &[String]) {
    let commands: Vec<Vec<_>> = commands.iter().map(|command| command.split(' ').collect()).collect();
    connection.send_all(sim, &commands);
}

pub(crate) fn replies(sim: &mut Sim, connection: RespConnection, count: usize) -> Vec<Resp> {
    let mut next = || {
        sim.until(|sim| {
            let reply = connection.reply(sim);
            assert!(reply.is_some() || !connection.is_closed(sim));
            reply
        })
    };
    (0..count).map(|_| next()).collect()
}

pub(crate) fn call(sim: &mut Sim, connection: RespConnection, commands: &[String]) -> Vec<Resp> {
    send(sim, connection, commands);
    replies(sim, connection, commands.len())
}

/// Random commands of every form that a request can have, on few keys of changing types and lengths.
pub(crate) fn mixed_commands(dice: &mut Dice, keys: &[&str]) -> Vec<String> {
    const COMMANDS: [&str; 26] = [
        "SET K V",
        "SET K 7 EX 100000",
        "SETNX K V",
        "SET K V XX",
        "GETSET K V",
        "APPEND K V",
        "INCRBY K -3",
        "DEL K",
        "DEL K L",
        "EXPIRE K 100000",
        "RPUSH K V V",
        "LPOP K",
        "HSET K field V",
        "GET K",
        "GET K",
        "MGET K",
        "MGET K L",
        "EXISTS K L",
        "STRLEN K",
        "TYPE K",
        "GETRANGE K 1 2",
        "GETRANGE K 1 -1",
        "LRANGE K 0 -1",
        "HGETALL K",
        "MULTI;GET K;STRLEN L;EXEC",
        "EVAL return(redis.call('type',KEYS[1])) 1 K",
    ];
    let mut commands = Vec::new();
    for _ in 0..300 {
        let template = COMMANDS[dice.below(COMMANDS.len() as u64) as usize];
        let [key, other] = [(); 2].map(|()| keys[dice.below(keys.len() as u64) as usize]);
        let value = "1".repeat([1, 2, 3, 3_000, 5_000][dice.below(5) as usize]);
        let word = |word| match word {
            "K" => key,
            "L" => other,
            "V" => &value,
            _ => word,
        };
        let filled = template
            .split(';')
            .map(|command| command.split(' ').map(word).collect::<Vec<_>>().join(" "));
        commands.extend(filled);
    }
    commands.push(format!("DEL {}", keys.join(" ")));
    commands
}

#[test]
fn a_pipeline_gets_the_replies_of_separate_commands() {
    const KEYS: [&str; 4] = ["{a}1", "{a}2", "{a}3", "b"];
    for format in [format::PINS, format::NEWEST] {
        let (mut cluster, leader) = cluster(format);
        let mut dice = Dice::new(format.into());
        let sim = &mut cluster.sim;
        for (node, database) in [(leader, 0), (leader, 1), ((leader + 1) % 3, 0), ((leader + 1) % 3, 1)] {
            let connection = connect(sim, node, database);
            let commands = mixed_commands(&mut dice, &KEYS);
            let separate = commands.chunks(1).flat_map(|command| call(sim, connection, command));
            let separate: Vec<_> = separate.collect();
            let pipelined = call(sim, connection, &commands);
            for (place, command) in commands.iter().enumerate() {
                assert!(
                    pipelined[place] == separate[place],
                    "format {format}, command {place}: {command:.40}"
                );
            }
        }
    }
}

#[test]
fn long_replies_stay_out_of_the_log() {
    let (mut cluster, leader) = cluster(format::NEWEST);
    let sim = &mut cluster.sim;
    let value = "v".repeat(500_000);
    let connection = connect(sim, leader, 1);
    let before = sim.sent();
    call(sim, connection, &[format!("SET string {value}")]);
    let datagrams_of_value = sim.sent() - before;
    call(sim, connection, &[format!("RPUSH list {value}")]);
    sim.run_for(Duration::from_secs(1));
    let bulk = Resp::BulkString(value.into());
    let list = Resp::Array(vec![bulk.clone()]);
    let both = Resp::Array(vec![bulk.clone(), Resp::Null]);
    for (read, reply) in [
        ("GET string", bulk),
        ("LRANGE list 0 -1", list),
        ("MGET string none", both),
    ] {
        let commands = ["DEL n", read, "INCR n", read, "INCR n", read].map(str::to_owned);
        let before = sim.sent();
        let replies = call(sim, connection, &[&commands[1..], &commands[..1]].concat());
        let [one, two] = [1, 2].map(Resp::Integer);
        assert!(
            replies == [reply.clone(), one.clone(), reply.clone(), two, reply, one],
            "{read}"
        );
        let datagrams = sim.sent() - before;
        assert!(
            datagrams < datagrams_of_value / 2,
            "{read}: {datagrams} of {datagrams_of_value}"
        );
    }
}

/// Sends increments and reads through a follower that hears nothing of their commit, and then has `recover` end that.
fn a_chain_in_doubt_runs_once(recover: fn(&mut Cluster, usize)) {
    let (mut cluster, leader) = cluster(format::NEWEST);
    let follower = (leader + 1) % 3;
    let witness = (leader + 2) % 3;
    let sim = &mut cluster.sim;
    let connection = connect(sim, follower, 1);
    let other = connect(sim, witness, 1);
    sim.cut(&[Host::Node(leader), Host::Node(witness)], &[Host::Node(follower)]);
    let commands: Vec<_> = ["GET n", "INCR n"].repeat(20).into_iter().map(str::to_owned).collect();
    send(sim, connection, &commands);
    let bulk = |count: i64| Resp::BulkString(count.to_string().into());
    sim.run_for(Duration::from_millis(500));
    assert_eq!(call(sim, other, &commands[..1]), [bulk(20)]);
    assert_eq!(connection.reply(sim), None);
    recover(&mut cluster, leader);
    let sim = &mut cluster.sim;
    sim.heal();
    let expected = (0..20).flat_map(|count| {
        [
            if count == 0 { Resp::Null } else { bulk(count) },
            Resp::Integer(count + 1),
        ]
    });
    assert_eq!(replies(sim, connection, commands.len()), expected.collect::<Vec<_>>());
    assert_eq!(call(sim, connection, &commands[..1]), [bulk(20)]);
}

#[test]
fn a_chain_whose_reply_is_lost_runs_once() {
    a_chain_in_doubt_runs_once(|cluster, _| cluster.sim.run_for(Duration::from_secs(3)));
}

#[test]
fn the_next_leader_answers_the_reads_of_a_chain_as_they_ran() {
    guards_against(Mutant::ChainRepeated, || a_chain_in_doubt_runs_once(Cluster::kill));
}
