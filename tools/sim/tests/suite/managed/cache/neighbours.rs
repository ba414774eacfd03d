//! What a node that joins, returns empty or departs means for the other nodes and their clients.

use generation_placement::cluster::growth::REQUEST_SETTING;
use generation_sim::{Resp, RespConnection};

use super::declared::{started, usual};
use super::joining::{JOINED, gossiping};
use super::members::{cache_in, records_of, settle, stop_all};
use super::*;
use crate::chains::replies;
use crate::managed::growth::configure;
use crate::redis::{call as command, connect};

fn with_redis(setup: NodeSetup) -> NodeSetup {
    NodeSetup {
        redis_timeout: Some(Duration::from_secs(20)),
        ..setup
    }
}

/// A subscriber on each core of a node.
fn subscribers(sim: &mut Sim, node: usize) -> Vec<RespConnection> {
    let cores = 0..sim.cores(node);
    let subscribe = |core| {
        let connection = RespConnection::open(sim, 0, node, core);
        connection.send(sim, &["SUBSCRIBE", "news"]);
        assert!(matches!(replies(sim, connection, 2)[1], Resp::Array(_)));
        connection
    };
    cores.map(subscribe).collect()
}

/// Asserts that all get a message of a node, and that they are closed when it fails right afterwards.
fn assert_served_until_failure(sim: &mut Sim, subscribers: &[RespConnection], node: usize) {
    let publisher = connect(sim, node);
    let receivers = command(sim, publisher, &["PUBLISH", "news", "hello"]);
    assert_eq!(receivers, Resp::Integer(subscribers.len().try_into().unwrap()));
    for subscriber in subscribers {
        assert!(matches!(replies(sim, *subscriber, 1)[0], Resp::Array(_)));
    }
    sim.kill(node, Kill::Power);
    sim.run_for(Duration::from_secs(2));
    assert!(subscribers.iter().all(|subscriber| subscriber.is_closed(sim)));
}

#[test]
fn a_first_join_with_its_restart_closes_no_subscriber() {
    let setup = with_redis(NodeSetup { cores: 2, ..usual() });
    let mut sim = gossiping(30);
    for _ in 0..3 {
        sim.node(&setup);
    }
    started(&mut sim, 3);
    let subscribers: Vec<_> = (0..3).flat_map(|node| subscribers(&mut sim, node)).collect();
    let node = sim.node(&setup);
    eventually(&mut sim, |sim| {
        sim.run_for(Duration::from_millis(50));
        sim.restart_as_requested();
        records_of(sim, 0).node(4).map(drop)
    });
    assert_eq!(sim.starts(node), sim.starts(1), "each has restarted once");
    sim.run_for(Duration::from_secs(2));
    assert_served_until_failure(&mut sim, &subscribers, node);
}

#[test]
fn a_member_that_stops_before_it_has_records_closes_no_subscriber() {
    let (mut sim, _) = cache_with(31, &with_redis(of_cache(2)), 1);
    let subscribers = subscribers(&mut sim, 0);
    stop_all(&mut sim, &[2]);
    let process = records_of(&mut sim, 0).node(3).unwrap().directory;
    sim.renew_directory(2);
    sim.start(2);
    sim.until(|sim| (sim.peers(0, 1).is_alive(3) && sim.peers(2, 0).is_alive(1)).then_some(()));
    stop_all(&mut sim, &[2]);
    assert_eq!(records_of(&mut sim, 0).node(3).unwrap().directory, process);
    sim.start(2);
    settle(&mut sim, 0, 3);
    assert_served_until_failure(&mut sim, &subscribers, 2);
}

#[test]
fn a_node_that_has_not_learnt_of_a_split_has_requests_for_the_child_repeated() {
    let (mut sim, lanes) = cache_with(32, &with_redis(of_cache(1)), 1);
    configure(&mut sim, lanes[0], REQUEST_SETTING, &format!("to {}", SHARDS + 1));
    let child = usize::from(SHARDS);
    until(&mut sim, lanes[0], |map| {
        map.shards.get(child).is_some_and(|shard| shard.leader != 0)
    });
    settle(&mut sim, 0, 3);
    let owner = map_of(&mut sim, lanes[0]).shards[child].leader as usize - 1;
    let client = connect(&mut sim, (owner + 1) % 3);
    sim.kill(owner, Kill::Process);
    sim.renew_directory(owner);
    sim.start(owner);

    let count = Operation::Count {
        shard: SHARDS,
        databases: 1,
    };
    let lane = admin(&mut sim, owner);
    assert_eq!(status(&call(&mut sim, lane, count)), Status::Busy);
    let snapshot = Operation::TakeSnapshot { shard: 99 };
    assert_eq!(status(&call(&mut sim, lane, snapshot)), Status::InvalidArgument);
    let cursor = (u64::from(SHARDS) << 32).to_string();
    eventually(&mut sim, |sim| match command(sim, client, &["SCAN", &cursor]) {
        Resp::Error(error) => {
            assert!(!error.starts_with("ERR"), "{error}");
            None
        }
        _ => Some(()),
    });
}

#[test]
fn a_node_that_has_departed_is_seldom_dialled_and_returns_without_delay() {
    let (mut sim, _) = cache_in(gossiping(33), &of_cache(1), 4, 1);
    stop_all(&mut sim, &[3]);
    sim.run_for(Duration::from_secs(10));
    let dials = |sim: &Sim| [0, 1, 2].map(|node| sim.peers(node, 0).stats(4).unwrap().dials);
    let before = dials(&sim);
    sim.run_for(Duration::from_secs(30));
    for (before, after) in before.into_iter().zip(dials(&sim)) {
        assert!((1..=2).contains(&(after - before)), "from {before} to {after} dials");
    }

    // It returns early in a pause.
    let before = dials(&sim);
    sim.until(|sim| (dials(sim)[0] > before[0]).then_some(()));
    sim.run_for(Duration::from_secs(2));
    sim.renew_directory(3);
    sim.start(3);
    sim.run_for(JOINED / 3);
    assert!((0..3).all(|node| sim.peers(node, 0).is_alive(4)));
    let lane = admin(&mut sim, 3);
    assert!(describe(&mut sim, lane).records > 0);
}
