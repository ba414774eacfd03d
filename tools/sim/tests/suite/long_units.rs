//! A long script sees one moment, and holds up nothing but its own slot.

use std::time::Duration;

use bytes::BytesMut;
use generation_engine::databases::{Retention, Setting};
use generation_proto::{Consistency, Notice, NoticeKind, Operation, Place, PlaceList, RequestOptions, Status, Watch};
use generation_sim::{NodeSetup, Resp, RespConnection, Sim};

use crate::common::{Cluster, Mutant, call_with, guards_against, replication, send, status};
use crate::in_place::{applied, ask, bulk, cluster_with, connect};

/// Takes about half a second.
const SPIN: &str = "for _ = 1, 5e7 do end";

/// Has each command of a script logged by itself.
const fn slice_finely(setup: &mut NodeSetup) {
    setup.node_limits.script_slice = Duration::from_micros(1);
}

fn limit(setup: &mut NodeSetup, retention: Retention, quota_bytes: u64) {
    let database = setup.databases[0].with(Setting::Retention(retention));
    setup.databases[0] = database.with(Setting::Quota(quota_bytes));
}

fn ok() -> Resp {
    Resp::SimpleString(b"OK".into())
}

fn call(sim: &mut Sim, connection: RespConnection, words: &[&str]) -> Resp {
    connection.send(sim, words);
    sim.until(|sim| connection.reply(sim))
}

/// Starts a script that overwrites `{a}`, creates `{a}new` and never ends. Returns once that is logged.
fn start_endless(sim: &mut Sim, node: usize, database: &str) -> RespConnection {
    // It is too long to be sent before the leader asks for it.
    let padding = "-".repeat(1_000);
    let script = format!("redis.call('MSET', '{{a}}', 'half', '{{a}}new', 1) while true do end {padding}");
    let connection = connect(sim, node);
    assert_eq!(call(sim, connection, &["SELECT", database]), ok());
    connection.send(sim, &["EVAL", &script, "1", "{a}"]);
    sim.run_for(Duration::from_millis(200));
    connection
}

/// Fills a cache, and renames a quarter of its keys in one script.
fn rename_listed_keys(change: impl FnOnce(&mut NodeSetup)) {
    let (mut cluster, [leader, ..]) = cluster_with(|setup| {
        setup.databases[0].is_unsharded = true;
        slice_finely(setup);
        change(setup);
    });
    let sim = &mut cluster.sim;
    let value = "v".repeat(1_000);
    let client = connect(sim, leader);
    for number in 0..200 {
        let key = format!("{}:{number}", if number % 4 == 0 { "user" } else { "page" });
        assert_eq!(call(sim, client, &["SET", &key, &value]), ok());
    }
    let count = |sim: &mut Sim, pattern| match call(sim, client, &["KEYS", pattern]) {
        Resp::Array(keys) => keys.len(),
        other => panic!("{other:?}"),
    };
    let users = count(sim, "user:*");
    assert!((10..40).contains(&users), "the cache is not full: {users}");
    let script = "local keys = redis.call('KEYS', 'user:*')
        redis.call('SET', 'report', string.rep('r', 20000))
        for _, key in ipairs(keys) do redis.call('RENAME', key, 'v2:' .. key) end
        return #keys";
    assert_eq!(
        call(sim, client, &["EVAL", script, "0"]),
        Resp::Integer(users.try_into().unwrap())
    );
    assert_eq!([count(sim, "user:*"), count(sim, "v2:*")], [0, users]);
    assert!(count(sim, "*") < 4 * users - 10, "room is made at its end");
}

#[test]
fn a_quota_evicts_no_key_under_a_script() {
    guards_against(Mutant::EvictedUnderUnit, || {
        rename_listed_keys(|setup| limit(setup, Retention::Evict, 100_000));
    });
}

#[test]
fn a_budget_evicts_no_key_under_a_script() {
    guards_against(Mutant::EvictedUnderUnit, || {
        rename_listed_keys(|setup| {
            setup.shard.budget_bytes = 100_000;
            setup.shard.policy = generation_engine::Policy::Lru;
        });
    });
}

fn extend_a_lock_late() {
    let (mut cluster, [leader, one, _]) = cluster_with(|_| ());
    let sim = &mut cluster.sim;
    let [script, reader] = [leader, one].map(|node| connect(sim, node));
    assert_eq!(call(sim, script, &["SET", "{a}lock", "mine", "PX", "200"]), ok());
    let source = format!("{SPIN} return redis.call('PERSIST', KEYS[1])");
    script.send(sim, &["EVAL", &source, "1", "{a}lock"]);
    sim.run_for(Duration::from_millis(300));
    assert_eq!(script.reply(sim), None);
    assert_eq!(call(sim, reader, &["GET", "{a}lock"]), bulk("mine"));
    assert_eq!(sim.until(|sim| script.reply(sim)), Resp::Integer(1));
}

#[test]
fn time_stands_still_from_the_start_of_a_script() {
    guards_against(Mutant::UnitTimeRuns, extend_a_lock_late);
}

#[test]
fn nobody_misses_a_key_that_a_script_still_sees() {
    guards_against(Mutant::ExpiryUnderUnit, extend_a_lock_late);
}

#[test]
fn a_long_script_that_may_only_read_takes_no_entry_and_lets_others_read() {
    let (mut cluster, [leader, one, _]) = cluster_with(|_| ());
    let sim = &mut cluster.sim;
    let script = connect(sim, leader);
    assert_eq!(call(sim, script, &["SET", "{a}lock", "mine", "EX", "99"]), ok());
    let before = applied(sim, leader);
    script.send(sim, &["EVAL_RO", &format!("{SPIN} return 1"), "1", "{a}"]);
    sim.run_for(Duration::from_millis(50));
    assert_eq!(ask(sim, one, &["GET", "{a}"]), bulk("old"));
    assert_eq!((script.reply(sim), applied(sim, leader)), (None, before));
}

/// Copies 60 KB of jobs where 100 KB fit.
fn copy_jobs(change: impl FnOnce(&mut NodeSetup)) {
    let (mut cluster, [leader, ..]) = cluster_with(|setup| {
        slice_finely(setup);
        change(setup);
    });
    let sim = &mut cluster.sim;
    let job = "j".repeat(3_000);
    let client = connect(sim, leader);
    for count in 1..=20 {
        assert_eq!(call(sim, client, &["RPUSH", "{a}due", &job]), Resp::Integer(count));
    }
    let copy = "for _, job in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do redis.call('RPUSH', KEYS[2], job) end";
    let refused = call(sim, client, &["EVAL", copy, "2", "{a}due", "{a}queue"]);
    assert!(
        matches!(&refused, Resp::Error(error) if error.starts_with("OOM")),
        "{refused:?}"
    );
    let moving = format!("{copy} return redis.call('DEL', KEYS[1])");
    assert_eq!(
        call(sim, client, &["EVAL", &moving, "2", "{a}due", "{a}queue"]),
        Resp::Integer(1)
    );
    assert_eq!(call(sim, client, &["LLEN", "{a}queue"]), Resp::Integer(20));
}

#[test]
fn only_what_a_script_leaves_has_to_fit_a_quota_or_a_budget() {
    guards_against(Mutant::PartsFitQuota, || {
        copy_jobs(|setup| limit(setup, Retention::NoEvict, 100_000));
    });
    copy_jobs(|setup| {
        setup.shard.budget_bytes = 100_000;
        setup.shard.policy = generation_engine::Policy::NoEvict;
    });
}

#[test]
fn a_script_ends_although_the_replies_behind_it_fill_the_sessions() {
    guards_against(Mutant::EndNeedsRoom, || {
        let (mut cluster, [_, one, _]) = cluster_with(|setup| setup.node_limits.session_bytes = 256 << 10);
        let sim = &mut cluster.sim;
        let job = "j".repeat(12_000);
        let script = connect(sim, one);
        let workers = [(); 10].map(|()| connect(sim, one));
        for count in 1..=10 {
            assert_eq!(call(sim, script, &["RPUSH", "jobs", &job]), Resp::Integer(count));
        }
        let source = format!("redis.call('INCR', KEYS[1]) {SPIN} return string.rep('r', 100000)");
        script.send(sim, &["EVAL", &source, "1", "{a}n"]);
        sim.run_for(Duration::from_millis(5));
        for worker in workers {
            // Plain pops would travel as one batch.
            worker.send(sim, &["EVAL", "return redis.call('LPOP', KEYS[1])", "1", "jobs"]);
        }
        sim.run_for(Duration::from_millis(1_800));
        assert!(script.reply(sim) == Some(bulk(&"r".repeat(100_000))));
        assert!(workers.iter().all(|worker| worker.reply(sim) == Some(bulk(&job))));
    });
}

#[test]
fn workers_take_long_jobs_beside_a_script_of_their_node() {
    let (mut cluster, [_, one, _]) = cluster_with(|setup| setup.node_limits.session_bytes = 256 << 10);
    let sim = &mut cluster.sim;
    let job = "j".repeat(30_000);
    let script = start_endless(sim, one, "1");
    let worker = connect(sim, one);
    for _ in 0..10 {
        assert_eq!(call(sim, worker, &["RPUSH", "jobs", &job]), Resp::Integer(1));
        assert!(call(sim, worker, &["LPOP", "jobs"]) == bulk(&job));
    }
    assert_eq!(script.reply(sim), None);
}

#[test]
fn keys_are_counted_and_listed_beside_a_script() {
    guards_against(Mutant::UnitCounted, || {
        let (mut cluster, [leader, one, _]) = cluster_with(|_| ());
        let sim = &mut cluster.sim;
        let script = start_endless(sim, leader, "1");
        for node in [leader, one] {
            let Resp::BulkString(info) = ask(sim, node, &["INFO", "keyspace"]) else {
                panic!("no text")
            };
            assert_eq!(info, b"# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\n");
            assert_eq!(ask(sim, node, &["KEYS", "*"]), Resp::Array(vec![bulk("{a}")]));
        }
        assert_eq!(script.reply(sim), None);
    });
}

#[test]
fn watchers_of_another_database_get_each_change_at_once_and_once() {
    guards_against(Mutant::WatchersAwaitUnit, || {
        let (mut cluster, [leader, one, _]) = cluster_with(|_| ());
        let lane = cluster.lane(one);
        let sim = &mut cluster.sim;
        let mut places = BytesMut::new();
        let place = Place {
            shard: 0,
            epoch: 0,
            after: 0,
        };
        let watch = Watch {
            prefix: b"",
            is_key: false,
            values: true,
            places: PlaceList::build([place], &mut places),
        };
        let id = send(sim, lane, Operation::Watch(watch), RequestOptions::default());
        let reported = |sim: &mut Sim| {
            sim.run_for(Duration::from_millis(200));
            let mut values = Vec::new();
            for reply in sim.clients[lane.client].reported(lane.key, id) {
                let notices = Notice::decode_all(&reply.body).map(Result::unwrap);
                values.extend(
                    notices
                        .filter(|notice| notice.kind != NoticeKind::Mark)
                        .map(|notice| notice.value.to_vec()),
                );
            }
            values
        };
        // The watch may begin before this replica has applied the first write.
        reported(sim);
        let script = connect(sim, leader);
        assert_eq!(call(sim, script, &["SELECT", "1"]), ok());
        script.send(sim, &["EVAL", &format!("redis.call('INCR', KEYS[1]) {SPIN}"), "1", "n"]);
        sim.run_for(Duration::from_millis(50));
        assert_eq!(ask(sim, leader, &["SET", "price", "1"]), ok());
        assert_eq!(reported(sim), [b"1"]);
        assert_eq!(script.reply(sim), None);
        sim.until(|sim| script.reply(sim));
        assert_eq!(ask(sim, leader, &["SET", "price", "2"]), ok());
        assert_eq!(reported(sim), [b"2"]);
    });
}

#[test]
fn a_large_block_runs_beside_a_script() {
    guards_against(Mutant::BlockAwaitsUnit, || {
        let (mut cluster, [leader, ..]) = cluster_with(|setup| {
            setup.replication = Some(replication(4 << 20, 16, 16 << 20));
        });
        let sim = &mut cluster.sim;
        let script = start_endless(sim, leader, "1");
        let client = connect(sim, leader);
        for words in [
            &["MULTI"][..],
            &["RPUSH", "{b}", &"j".repeat(600_000)],
            &["INCR", "{b}n"],
        ] {
            call(sim, client, words);
        }
        assert_eq!(call(sim, client, &["EXEC"]), Resp::Array(vec![Resp::Integer(1); 2]));
        sim.run_for(Duration::from_millis(50));
        assert_eq!(script.reply(sim), None);
    });
}

#[test]
fn a_forwarded_write_does_not_wait_with_one_for_the_locked_slot() {
    guards_against(Mutant::BundleAwaitsUnit, || {
        let (mut cluster, [leader, one, _]) = cluster_with(|setup| setup.forwards = true);
        let lane = cluster.lane(one);
        let sim = &mut cluster.sim;
        let script = start_endless(sim, leader, "0");
        let [locked, free] = [b"{a}", b"{b}"].map(|key| {
            let value = b"new";
            send(sim, lane, Operation::Put { key, value }, RequestOptions::default())
        });
        assert_eq!(status(&crate::common::wait(sim, lane, free)), Status::Ok);
        assert_eq!(script.reply(sim), None);
        assert_eq!(status(&crate::common::wait(sim, lane, locked)), Status::Ok);
        assert_eq!(ask(sim, one, &["GET", "{a}"]), bulk("new"));
    });
}

/// Kills all nodes but the leader or but a follower, while a script runs.
fn survive(place: usize) {
    let (mut cluster, nodes) = cluster_with(|_| ());
    let survivor = nodes[place];
    assert_eq!(ask(&mut cluster.sim, survivor, &["GET", "{a}"]), bulk("old"));
    start_endless(&mut cluster.sim, nodes[0], "0");
    for node in nodes.into_iter().filter(|node| *node != survivor) {
        cluster.kill(node);
    }
    cluster.pass(2);
    let read = |cluster: &mut Cluster, key| {
        let options = RequestOptions {
            consistency: Consistency::Stale { max_age_ms: 600_000 },
            ..RequestOptions::default()
        };
        let lane = cluster.lane(survivor);
        let found = call_with(&mut cluster.sim, lane, Operation::Get { key }, options);
        (status(&found), found.body.to_vec())
    };
    assert_eq!(read(&mut cluster, b"{a}"), (Status::Ok, b"old".into()));
    assert_eq!(read(&mut cluster, b"{a}new").0, Status::NotFound);
}

#[test]
fn the_last_node_serves_stale_reads_as_before_a_script() {
    guards_against(Mutant::UnitReadInOutage, || survive(1));
    survive(0);
}

#[test]
fn scripts_and_blocks_that_only_read_run_on_full_disks() {
    guards_against(Mutant::FullDiskRefusesReads, || {
        let (mut cluster, [leader, one, _]) = cluster_with(|setup| {
            setup.replication = Some(replication(256 << 10, 8, 1 << 20));
            slice_finely(setup);
        });
        let sim = &mut cluster.sim;
        let value = "v".repeat(30_000);
        (0..3).for_each(|node| sim.set_disk_weather(node, |disk| disk.capacity_bytes = 0));
        let is_refused = |reply: Resp| matches!(reply, Resp::Error(error) if error.starts_with("MISCONF"));
        assert!((0..200).any(|_| is_refused(ask(sim, leader, &["SET", "page", &value]))));
        // Only one of these has a session.
        for node in [leader, one] {
            let read = "redis.call('EXISTS', KEYS[1]) return redis.call('GET', KEYS[1])";
            assert_eq!(ask(sim, node, &["EVAL", read, "1", "{a}"]), bulk("old"));
            let write = format!("redis.call('SET', KEYS[1], 'new') {read}");
            assert!(is_refused(ask(sim, node, &["EVAL", &write, "1", "{a}"])));
            assert!(is_refused(ask(sim, node, &["RPUSH", "jobs", "1"])));
            assert_eq!(ask(sim, node, &["GET", "{a}"]), bulk("old"));
        }
    });
}
