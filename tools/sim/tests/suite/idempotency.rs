//! Writes under idempotency keys, sent as the HTTP API sends them, to nodes that forward.

use std::time::Duration;

use bytes::BytesMut;
use generation_engine::ShardConfig;
use generation_proto::txn::{Program, Step};
use generation_proto::{Idempotency, Limits, Operation, RequestOptions, Session, ShardSession, Status, format};
use generation_sim::{ClientIdentity, Host, NodeSetup, OldRelease, Response};

use crate::common::*;

const INCR: Operation<'_> = Operation::Incr { key: b"n", delta: 1 };

fn setup() -> NodeSetup {
    NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        forwards: true,
        shard: ShardConfig {
            budget_bytes: 16 << 20,
            ..ShardConfig::default()
        },
        replication: Some(replication(1 << 20, 5, 1 << 20)),
        ..NodeSetup::default()
    }
}

fn id(key: u64) -> u128 {
    u128::from(ShardSession::KEY_PREFIX) << 96 | u128::from(key)
}

fn keyed(key: u64) -> RequestOptions {
    RequestOptions {
        session: Some(Session {
            id: id(key),
            seq: 1,
            first_unacked: 1,
        }),
        idempotency: Some(Idempotency {
            owner: 1,
            request: 0,
            claimed_at_s: 0,
        }),
        ..RequestOptions::default()
    }
}

/// Only an administrator may do what the HTTP listener does.
fn admin(cluster: &mut Cluster, node: usize) -> Lane {
    let identity = ClientIdentity::Named("generation://sim/admin/ops");
    let client = cluster.sim.client_with(generation_quic::Limits::default(), identity);
    lane_of(&mut cluster.sim, client, node)
}

/// Asks the live nodes in turn, until the answer is final.
fn execute(cluster: &mut Cluster, operation: Operation<'_>, options: RequestOptions) -> Response {
    let mut nodes = cluster.up().into_iter().cycle();
    cluster.eventually("a final answer", |cluster| {
        let lane = admin(cluster, nodes.next().unwrap());
        let response = call_with(&mut cluster.sim, lane, operation, options);
        (!matches!(status(&response), Status::Busy | Status::NoQuorum | Status::InDoubt)).then_some(response)
    })
}

fn claim(cluster: &mut Cluster, key: u64, request: u64) -> Status {
    status(&send_claim(cluster, key, request))
}

fn send_claim(cluster: &mut Cluster, key: u64, request: u64) -> Response {
    let options = RequestOptions {
        idempotency: Some(Idempotency {
            owner: 1,
            request,
            claimed_at_s: 0,
        }),
        ..RequestOptions::default()
    };
    let claim = Operation::OpenSession(ShardSession { id: id(key), shard: 0 });
    execute(cluster, claim, options)
}

/// Claims a key, and returns the options of its write.
fn claimed(cluster: &mut Cluster, key: u64) -> RequestOptions {
    let date = send_claim(cluster, !key, 0).body;
    let mut options = keyed(key);
    options.idempotency.as_mut().unwrap().claimed_at_s = date[..].try_into().map_or(0, u32::from_le_bytes);
    options
}

fn is_dated(options: RequestOptions) -> bool {
    options.idempotency.unwrap().claimed_at_s != 0
}

fn counter(cluster: &mut Cluster, options: RequestOptions) -> i64 {
    let response = execute(cluster, INCR, options);
    assert_eq!(status(&response), Status::Ok, "{:?}", response.message);
    i64::from_le_bytes(response.body[..].try_into().unwrap())
}

#[test]
fn a_write_whose_leader_dies_at_any_moment_counts_once() {
    guards_against(Mutant::SessionReplayed, || {
        let mut cluster = Cluster::new(1, setup());
        for (key, delay_us) in (1..).zip([100_000, 0, 700, 1_500, 3_000]) {
            let leader = cluster.leader();
            let entry = (leader + 1) % 3;
            let lane = admin(&mut cluster, entry);
            cluster.sim.cut(&[Host::Node(entry)], &[Host::Client(lane.client)]);
            send(&mut cluster.sim, lane, INCR, keyed(key));
            cluster.sim.run_for(Duration::from_micros(delay_us));
            cluster.cut_power(leader);
            cluster.sim.heal();
            assert_eq!(counter(&mut cluster, keyed(key)), key.cast_signed());
            cluster.sim.start(leader);
            cluster.pass(2);
        }
    });
}

#[test]
fn claims_and_whole_replies_survive_snapshots_and_restarts_and_then_expire() {
    let mut cluster = Cluster::new(2, setup());
    let plain = RequestOptions::default();
    let value = &vec![7; 70_000][..];
    let put = execute(&mut cluster, Operation::Put { key: b"k", value }, plain);
    assert_eq!(status(&put), Status::Ok, "{:?}", put.message);
    let then = &[Step::put(b"k", b"new").returning_value()];
    let mut buffer = BytesMut::new();
    let program = Program {
        then,
        ..Program::default()
    };
    let swap = Operation::Txn(program.build(&Limits::default(), &mut buffer).unwrap());
    assert_eq!(claim(&mut cluster, 9, 100), Status::Ok);
    let first = execute(&mut cluster, swap, keyed(1));
    assert!(first.body.ends_with(value));

    for node in 0..3 {
        cluster.eventually("a snapshot", |cluster| {
            let lane = admin(cluster, node);
            let taken = call(&mut cluster.sim, lane, Operation::TakeSnapshot { shard: 0 });
            (status(&taken) == Status::Ok && taken.meta.index >= first.meta.index).then_some(())
        });
    }
    (0..3).for_each(|node| cluster.cut_power(node));
    (0..3).for_each(|node| cluster.sim.start(node));
    let again = execute(&mut cluster, swap, keyed(1));
    let whole = |Response { meta, body, .. }: &Response| (meta.version, meta.index, meta.server_time_ms, body.clone());
    assert!(whole(&again) == whole(&first));
    assert_eq!(claim(&mut cluster, 9, 101), Status::ConditionFailed);
    assert_eq!(claim(&mut cluster, 9, 100), Status::Ok);

    let used = |cluster: &mut Cluster, node| cluster.stat(node, "node.memory.idempotency_keys.used_bytes");
    assert!(used(&mut cluster, 0) > Some(70_000));
    // The claims last for ten minutes, and so does the longest wait of the simulator.
    cluster.pass(301);
    cluster.pass(301);
    execute(&mut cluster, INCR, plain);
    cluster.eventually("the sweep", |cluster| {
        (0..3).all(|node| used(cluster, node) == Some(0)).then_some(())
    });
    assert_eq!(claim(&mut cluster, 9, 101), Status::Ok);
}

#[test]
fn an_outage_of_all_nodes_does_not_count_towards_the_retention() {
    let mut cluster = Cluster::new(5, setup());
    cluster.pass(2);
    let first = claimed(&mut cluster, 1);
    assert_eq!(counter(&mut cluster, first), 1);
    // The write of this one is not sent yet.
    claimed(&mut cluster, 2);
    for is_in_snapshots in [false, true] {
        for node in (0..3).filter(|_| is_in_snapshots) {
            let lane = admin(&mut cluster, node);
            let taken = call(&mut cluster.sim, lane, Operation::TakeSnapshot { shard: 0 });
            assert_eq!(status(&taken), Status::Ok);
        }
        (0..3).for_each(|node| cluster.cut_power(node));
        cluster.pass(330);
        cluster.pass(330);
        (0..3).for_each(|node| cluster.sim.start(node));
        cluster.pass(10);
        for key in [1, 2] {
            let repeated = claimed(&mut cluster, key);
            assert_eq!(counter(&mut cluster, repeated), key.cast_signed());
        }
    }
}

#[test]
fn claims_get_dates_once_all_nodes_have_format_12() {
    let old_release = Some(OldRelease {
        format: format::PINS,
        until: Duration::from_secs(1),
    });
    let mut cluster = Cluster::new(3, NodeSetup { old_release, ..setup() });
    cluster.pass(2);
    for node in 0..3 {
        let options = claimed(&mut cluster, 1);
        assert!(!is_dated(options));
        assert_eq!(counter(&mut cluster, options), 1);
        cluster.restart_with(node, |_| ());
        cluster.pass(2);
    }
    let mut keys = 2..;
    cluster.eventually("a date", |cluster| {
        is_dated(claimed(cluster, keys.next()?)).then_some(())
    });
    let options = claimed(&mut cluster, 1);
    assert_eq!(counter(&mut cluster, options), 1);
}

#[test]
fn a_key_holds_that_an_earlier_release_has_stored_as_a_session() {
    let mut cluster = Cluster::new(3, setup());
    let open = Operation::OpenSession(ShardSession { id: id(1), shard: 0 });
    execute(&mut cluster, open, RequestOptions::default());
    let in_session = RequestOptions {
        idempotency: None,
        ..keyed(1)
    };
    assert_eq!(counter(&mut cluster, in_session), 1);
    for node in 0..3 {
        cluster.restart_with(node, |_| ());
        cluster.pass(2);
    }
    cluster.eventually("a claim", |cluster| {
        (claim(cluster, 9, 100) == Status::Ok).then_some(())
    });
    assert_eq!(counter(&mut cluster, keyed(1)), 1);
    assert_eq!(counter(&mut cluster, keyed(2)), 2);
}

#[test]
fn a_forwarded_transaction_is_counted_by_its_outcome_where_its_client_is() {
    let mut cluster = Cluster::new(4, setup());
    let then = &[Step::new(b"absent", generation_proto::txn::Action::Delete)];
    let mut buffer = BytesMut::new();
    let program = Program {
        then,
        ..Program::default()
    };
    let delete = Operation::Txn(program.build(&Limits::default(), &mut buffer).unwrap());
    let entry = (cluster.leader() + 1) % 3;
    assert_eq!(status(&cluster.call(entry, delete)), Status::Ok);
    for node in 0..3 {
        let count = cluster.stat(node, "node.requests.txn.not_found");
        assert_eq!(count, (node == entry).then_some(1));
    }
}
