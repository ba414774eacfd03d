//! Transactions and prefix deletions through whole nodes.

use std::time::Duration;

use bytes::BytesMut;
use generation_engine::ShardConfig;
use generation_proto::prefix::{DeletePrefix, Deleted, Walk};
use generation_proto::reply::MultiResult;
use generation_proto::txn::{Action, Compare, Expiry, Outcome, Program, Relation, Step, Test, TxnList, TxnReply};
use generation_proto::{Limits, Map, Operation, RequestOptions, Session, ShardSession, Status};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;
use generation_sim::{Host, Kill, NodeSetup, Response, Sim};

use crate::common::*;
use crate::replicated::{complete_with, key_of, keys_of, setup};

fn txn(then: &[Step<'_>]) -> Operation<'static> {
    build(&Program {
        then,
        ..Program::default()
    })
}

fn build(program: &Program<'_>) -> Operation<'static> {
    let buffer: &mut BytesMut = Box::leak(Box::default());
    program.build(&Limits::default(), buffer).unwrap().operation()
}

/// Repeats a request until it is answered `Ok`.
fn insist(sim: &mut Sim, lane: Lane, operation: Operation<'_>, options: RequestOptions) -> Response {
    eventually(sim, |sim| {
        Some(call_with(sim, lane, operation, options)).filter(|response| status(response) == Status::Ok)
    })
}

/// Three forwarding nodes, a lane to the first, a shard that another node leads, and that node. Session 9 is open in the shard.
fn cluster(seed: u64) -> (Sim, Lane, u16, usize) {
    let (mut sim, lane) = complete_with(
        seed,
        &NodeSetup {
            forwards: true,
            ..setup()
        },
    );
    await_newest_format(&mut sim, lane);
    let map = Map::decode(&call(&mut sim, lane, Operation::Map).body).unwrap();
    let (shard, led) = (0..).zip(&map.shards).find(|(_, shard)| shard.leader != 1).unwrap();
    insist(
        &mut sim,
        lane,
        Operation::OpenSession(ShardSession { id: 9, shard }),
        RequestOptions::default(),
    );
    (sim, lane, shard, led.leader as usize - 1)
}

fn numbered(seq: u64) -> RequestOptions {
    RequestOptions {
        session: Some(Session {
            id: 9,
            seq,
            first_unacked: seq,
        }),
        ..RequestOptions::default()
    }
}

#[test]
fn a_forwarded_transaction_whose_leader_dies_is_executed_once_and_keeps_its_reply() {
    let (mut sim, lane, shard, leader) = cluster(1);
    let key = &key_of(shard);
    insist(&mut sim, lane, txn(&[Step::put(key, b"a")]), numbered(1));
    let append = txn(&[Step::new(key, Action::Append { value: b"b" }).returning_value()]);
    sim.cut(&[Host::Node(leader)], &[Host::Node(0)]);
    assert_eq!(status(&call_with(&mut sim, lane, append, numbered(2))), Status::InDoubt);
    sim.kill(leader, Kill::Power);
    sim.heal();
    let response = insist(&mut sim, lane, append, numbered(2));
    let result = TxnReply::decode(&response.body).unwrap().results[0];
    assert_eq!(
        (result.value, result.number, result.version),
        (Some(&b"a"[..]), 2, response.meta.version)
    );
    assert_eq!(get(&mut sim, lane, key).unwrap(), b"ab");
}

#[test]
fn each_transaction_of_a_list_keeps_its_condition_at_another_core_or_node() {
    let setup = NodeSetup {
        cores: 3,
        shards: 8,
        ..NodeSetup::default()
    };
    let (sim, lane, ..) = cluster(7);
    for (mut sim, lane) in [one_node(7, &setup), (sim, lane)] {
        let keys: Vec<Vec<u8>> = (0..30).map(|number| format!("key-{number}").into_bytes()).collect();
        let values: [&[u8]; 2] = [b"expected", b"other"];
        let mut versions = Vec::new();
        for (key, value) in keys.iter().zip(values.iter().cycle()) {
            let written = insist(&mut sim, lane, Operation::Put { key, value }, RequestOptions::default());
            versions.push(written.meta.version);
        }
        let expected = Test::Value(Relation::Equal, b"expected");
        let steps = keys.iter().map(|key| Step::put(key, b"new").when(expected));
        let mut buffer = BytesMut::new();
        let response = call(&mut sim, lane, Operation::MultiTxn(TxnList::build(steps, &mut buffer)));
        let results: Vec<_> = MultiResult::decode_all(&response.body).map(Result::unwrap).collect();
        assert_eq!(results.len(), keys.len());
        for (place, result) in results.iter().enumerate() {
            let stored = get(&mut sim, lane, &keys[place]).unwrap();
            let (status, value) = [(Status::Ok, &b"new"[..]), (Status::ConditionFailed, b"other")][place % 2];
            assert_eq!((result.status, &stored[..]), (status.code(), value), "key {place}");
            assert_eq!(result.version == versions[place], status == Status::ConditionFailed);
            assert!(result.value.is_empty());
        }
    }
}

#[test]
fn a_read_only_transaction_writes_nothing_and_serves_nothing_late() {
    let standalone = one_node(2, &NodeSetup::default());
    let (sim, lane, shard, _) = cluster(2);
    for (mut sim, lane) in [standalone, (sim, lane)] {
        let key = &key_of(shard);
        let options = RequestOptions {
            database: 3,
            ..RequestOptions::default()
        };
        let value = &b"v"[..];
        let expiry = Expiry::After(3_000);
        let pin = true;
        let written = insist(
            &mut sim,
            lane,
            txn(&[Step::new(key, Action::Put { value, expiry, pin })]),
            options,
        );
        let expires_at_ms = TxnReply::decode(&written.body).unwrap().results[0].expires_at_ms;
        assert!((2_900..=3_000).contains(&(expires_at_ms - written.meta.server_time_ms)));
        assert_eq!(get(&mut sim, lane, key), None, "it is in another database");
        loop {
            let read = insist(&mut sim, lane, txn(&[Step::get(key)]), options);
            let result = TxnReply::decode(&read.body).unwrap().results[0];
            if result.outcome == Outcome::NotFound {
                assert!(read.meta.server_time_ms >= expires_at_ms);
                break;
            }
            assert!(read.meta.server_time_ms < expires_at_ms);
            assert_eq!((result.value, read.meta.index), (Some(value), written.meta.index));
            sim.run_for(Duration::from_millis(7));
        }
    }
}

#[test]
fn a_prefix_deletion_goes_on_under_the_next_leader_with_an_exact_count() {
    let (mut sim, lane, shard, leader) = cluster(3);
    let keys: Vec<_> = keys_of(shard).take(300).collect();
    multi_put(
        &mut sim,
        lane,
        &keys.iter().map(|key| (&key[..], &b"v"[..])).collect::<Vec<_>>(),
    );
    let prefix = &b"key-1"[..];
    let limit = 40;
    let mut count = 0;
    let mut next = Some(0);
    let mut seq = 0;
    while let Some(cursor) = next {
        seq += 1;
        let step = Operation::DeletePrefix(DeletePrefix {
            shard,
            dry_run: false,
            limit,
            cursor,
            prefix,
        });
        if seq == 3 {
            sim.cut(&[Host::Node(leader)], &[Host::Node(0)]);
            assert_eq!(status(&call_with(&mut sim, lane, step, numbered(seq))), Status::InDoubt);
            sim.kill(leader, Kill::Power);
            sim.heal();
        }
        let deleted = Deleted::decode(&insist(&mut sim, lane, step, numbered(seq)).body).unwrap();
        (count, next) = (count + deleted.count as usize, deleted.next);
    }
    assert_eq!(
        (count, seq),
        (keys.iter().filter(|key| key.starts_with(prefix)).count(), 8)
    );
    for key in &keys {
        assert_eq!(get(&mut sim, lane, key).is_none(), key.starts_with(prefix));
    }
}

#[test]
fn a_prefix_deletion_logs_only_the_steps_that_find_a_key() {
    let (mut sim, lane, shard, _) = cluster(5);
    let keys: Vec<_> = keys_of(shard).take(3_000).collect();
    for keys in keys.chunks(100) {
        let items: Vec<_> = keys.iter().map(|key| (&key[..], &b"v"[..])).collect();
        multi_put(&mut sim, lane, &items);
    }
    let index = |sim: &mut Sim| call(sim, lane, Operation::Get { key: &keys[0] }).meta.index;
    let mut seq = 0;
    for (prefix, is_dry_run) in [("absent", false), ("key-2", true), ("key-123", false)] {
        let prefix = prefix.as_bytes();
        let before = index(&mut sim);
        let mut walk = Walk::new(shard, prefix, is_dry_run);
        let mut count = 0;
        let mut steps = 0;
        while let Some(step) = walk.request() {
            let mut options = RequestOptions::default();
            if !step.dry_run {
                (seq, steps) = (seq + 1, steps + 1);
                options = numbered(seq);
            }
            let reply = Deleted::decode(&insist(&mut sim, lane, Operation::DeletePrefix(step), options).body).unwrap();
            assert!(step.dry_run || reply.count > 0);
            count += walk.advance(reply, Duration::ZERO) as usize;
        }
        assert_eq!(count, keys.iter().filter(|key| key.starts_with(prefix)).count());
        assert_eq!(index(&mut sim) - before, steps);
    }
    assert!(seq > 0);
    for key in keys.iter().filter(|key| key.starts_with(b"key-12")) {
        assert_eq!(get(&mut sim, lane, key).is_none(), key.starts_with(b"key-123"));
    }
}

#[test]
fn the_oldest_key_survives_a_transaction_that_compares_it_and_needs_room() {
    let shard = ShardConfig {
        max_records: Some(3),
        ..ShardConfig::default()
    };
    let (mut sim, lane) = one_node(
        4,
        &NodeSetup {
            shards: 1,
            shard,
            ..NodeSetup::default()
        },
    );
    for key in [&b"{t}old"[..], b"second", b"third"] {
        put(&mut sim, lane, key, b"v");
    }
    let guarded = build(&Program {
        compares: &[Compare {
            key: b"{t}old",
            test: Test::Present,
        }],
        then: &[Step::put(b"{t}new", b"v")],
        ..Program::default()
    });
    call(&mut sim, lane, guarded);
    let held = [&b"{t}old"[..], b"{t}new", b"second"].map(|key| get(&mut sim, lane, key).is_some());
    assert_eq!(held, [true, true, false]);
}

#[test]
fn banks_and_locks_hold_under_fixed_seeds() {
    for name in ["bank", "locks"] {
        let scenario = Scenario::of_name(name).unwrap();
        let mut judged = 0;
        for seed in 4..6 {
            let run = run(scenario, seed, &Omission::default());
            assert_eq!(
                run.violations,
                [],
                "{}",
                replay_line(scenario, seed, &Omission::default())
            );
            // The property does not apply to every plan.
            judged += run.judged.get("transactions").unwrap_or(&0);
        }
        assert!(judged > 0, "{name}");
    }
}
