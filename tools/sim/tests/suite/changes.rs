//! What Redis clients are told of the changes of keys: invalidations and keyspace events.

use std::time::Duration;

use generation_sim::{NodeSetup, Resp, RespConnection, Sim};

use crate::common::*;
use crate::redis::{call, cluster, connect, ok, setup};

/// A connection that tracks, and the one that its invalidations are redirected to.
pub(crate) fn tracking(sim: &mut Sim, node: usize, options: &[&str]) -> [RespConnection; 2] {
    let [reader, target] = [0; 2].map(|_| connect(sim, node));
    let Resp::Integer(id) = call(sim, target, &["CLIENT", "ID"]) else {
        panic!("it has no id")
    };
    call(sim, target, &["SUBSCRIBE", "__redis__:invalidate"]);
    let id = id.to_string();
    let words = [&["CLIENT", "TRACKING", "ON", "REDIRECT", &id], options].concat();
    assert_eq!(call(sim, reader, &words), ok());
    [reader, target]
}

fn text(resp: &Resp) -> String {
    match resp {
        Resp::BulkString(bytes) => String::from_utf8_lossy(bytes).into(),
        Resp::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(" "),
        _ => "everything".into(),
    }
}

/// The messages that a subscriber gets within some milliseconds. Each is its payload, behind the name of its keyspace
/// event if it is one.
pub(crate) fn messages(sim: &mut Sim, subscriber: RespConnection, wait_ms: u64) -> Vec<String> {
    sim.run_for(Duration::from_millis(wait_ms));
    let describe = |message| match message {
        Resp::Array(parts) => match text(&parts[parts.len() - 2]).strip_prefix("__keyevent@0__:") {
            Some(event) => format!("{event} {}", text(&parts[parts.len() - 1])),
            None => text(&parts[parts.len() - 1]),
        },
        other => panic!("{other:?} is no message"),
    };
    std::iter::from_fn(|| subscriber.reply(sim)).map(describe).collect()
}

/// A single node with these flags, a connection to it, and one that subscribes to a pattern.
fn notifying(flags: &str, pattern: &str) -> (Sim, [RespConnection; 2]) {
    let mut sim = cluster(&NodeSetup {
        nodes: 1,
        shards: 1,
        ..setup()
    });
    let [writer, subscriber] = [0; 2].map(|_| connect(&mut sim, 0));
    assert_eq!(
        call(&mut sim, writer, &["CONFIG", "SET", "notify-keyspace-events", flags]),
        ok()
    );
    call(&mut sim, subscriber, &["PSUBSCRIBE", pattern]);
    (sim, [writer, subscriber])
}

pub(crate) fn run(sim: &mut Sim, connection: RespConnection, line: &str) {
    let reply = call(sim, connection, &line.split(' ').collect::<Vec<_>>());
    assert!(!matches!(reply, Resp::Error(_)), "{line}: {reply:?}");
}

/// A script that does something, and then computes for longer than a slice.
fn long(commands: &str) -> String {
    format!("{commands} for _ = 1, 1e6 do end")
}

#[test]
fn a_cache_on_a_replica_that_has_stopped_applying_is_dropped_within_two_seconds() {
    guards_against(Mutant::StalledWatchKept, || {
        let sim = &mut cluster(&NodeSetup { shards: 1, ..setup() });
        let leads = |node: usize| {
            sim.replicas(node)
                .into_iter()
                .flat_map(|core| core.replicas())
                .any(|(_, replica)| replica.leads())
        };
        let follower = (0..3).find(|node| !leads(*node)).unwrap();
        let [reader, target] = tracking(sim, follower, &[]);
        let writer = connect(sim, (follower + 1) % 3);
        run(sim, reader, "GET price");
        sim.set_disk_weather(follower, |disk| disk.is_hung = true);
        assert_eq!(messages(sim, target, 500), [""; 0], "nothing has changed");
        // It goes on applying until the leader has as many appends in flight as it may.
        for _ in 0..24 {
            run(sim, writer, "SET other 1");
            sim.run_for(Duration::from_millis(15));
        }
        run(sim, writer, "SET price 11");
        assert_ne!(messages(sim, target, 2_000), [""; 0]);
    });
}

#[test]
fn a_write_that_a_read_has_seen_neither_invalidates_it_nor_ends_its_tracking() {
    guards_against(Mutant::ChangePostdated, || {
        let sim = &mut cluster(&setup());
        let [reader, target] = tracking(sim, 1, &[]);
        let writer = connect(sim, 0);
        let mut keys: Vec<_> = (0..20).map(|number| format!("price:{number}")).collect();
        for key in &keys {
            run(sim, writer, &format!("SET {key} old"));
            assert_eq!(text(&call(sim, reader, &["GET", key])), "old");
        }
        assert_eq!(messages(sim, target, 500), [""; 0]);
        for key in &keys {
            run(sim, writer, &format!("SET {key} new"));
        }
        let mut reported = messages(sim, target, 500);
        reported.sort();
        keys.sort();
        assert_eq!(reported, keys);
    });
}

#[test]
fn a_key_that_a_script_reads_without_declaring_it_is_tracked() {
    guards_against(Mutant::ScriptReadsUnreported, || {
        let sim = &mut cluster(&setup());
        let [reader, target] = tracking(sim, 1, &[]);
        let writer = connect(sim, 0);
        run(sim, writer, "MSET {p}current {p}7 {p}7 10");
        sim.run_for(Duration::from_millis(500));
        run(
            sim,
            reader,
            "EVAL_RO return(redis.call('get',redis.call('get',KEYS[1]))) 1 {p}current",
        );
        assert_eq!(messages(sim, target, 500), [""; 0]);
        run(sim, writer, "SET {p}7 11");
        assert_eq!(messages(sim, target, 500), ["{p}7"]);
        // More keys than a reply names.
        let many = "for n = 1, 3e3 do redis.call('get', KEYS[1] .. string.rep('x', 100) .. n) end";
        call(sim, reader, &["EVAL_RO", many, "1", "{p}"]);
        assert_eq!(
            messages(sim, target, 500).first().map(String::as_str),
            Some("everything")
        );
    });
}

#[test]
fn the_keys_of_one_command_share_a_message_for_each_prefix() {
    let sim = &mut cluster(&setup());
    let ([_, target], writer) = (
        tracking(sim, 1, &["BCAST", "PREFIX", "a", "PREFIX", "b"]),
        connect(sim, 0),
    );
    run(sim, writer, "MSET a1 v b1 v a2 v c v a3 v a4 v b2 v a1 v");
    assert_eq!(messages(sim, target, 500), ["a1 a2 a3 a4", "b1 b2"]);
}

#[test]
fn an_expiry_is_announced_once_whichever_write_meets_it() {
    guards_against(Mutant::OverwrittenExpiryUntold, || {
        let (mut sim, [writer, subscriber]) = notifying("EA", "__keyevent@0__:*");
        let sim = &mut sim;
        let script = long("redis.call('set', KEYS[1], 1)");
        for (words, events) in [
            (&["SET", "k", "1", "NX"][..], &["set k"][..]),
            (&["APPEND", "k", "1"], &["append k"]),
            (&["RPUSH", "k", "1"], &["rpush k"]),
            (&["MSET", "{k}2", "1", "k", "1"], &["set {k}2", "set k"]),
            (
                &["EVAL", "redis.call('incr', 'k') redis.call('del', 'k')", "1", "k"],
                &["incrby k", "del k"],
            ),
            (&["EVAL", &script, "1", "k"], &["set k"]),
            (&["DEL", "k"], &[]),
        ] {
            run(sim, writer, "SET k old PX 5");
            assert_eq!(messages(sim, subscriber, 3), ["set k", "expire k"]);
            sim.run_for(Duration::from_millis(4));
            call(sim, writer, words);
            let mut reported = messages(sim, subscriber, 1_000);
            let first = reported.iter().position(|event| event.ends_with(" k"));
            assert_eq!(reported.remove(first.unwrap()), "expired k", "{words:?}");
            assert_eq!(reported, events);
        }
    });
}

#[test]
fn a_new_key_is_announced_before_the_event_of_its_command() {
    guards_against(Mutant::CreationUntold, || {
        let (mut sim, [writer, subscriber]) = notifying("EAn", "__keyevent@0__:*");
        for (line, events) in [
            ("SET k 1", "new k, set k"),
            ("SET k 2", "set k"),
            ("MSET k 1 {k}2 1", "set k, new {k}2, set {k}2"),
            ("RPUSH l a", "new l, rpush l"),
            ("LMOVE l {l}2 LEFT LEFT", "new {l}2, lpush {l}2, lpop l, del l"),
            (
                "EVAL redis.call('del','k')redis.call('incr','k') 1 k",
                "del k, new k, incrby k",
            ),
            (
                "EVAL redis.call('incr','t')redis.call('del','t') 1 t",
                "new t, incrby t, del t",
            ),
        ] {
            run(&mut sim, writer, line);
            assert_eq!(messages(&mut sim, subscriber, 1_000).join(", "), events);
        }
        run(&mut sim, writer, "CONFIG SET notify-keyspace-events En");
        run(&mut sim, writer, "SADD s a");
        assert_eq!(messages(&mut sim, subscriber, 1_000), ["new s"]);
    });
}

#[test]
fn a_long_script_announces_each_change_once() {
    guards_against(Mutant::UnitEndUnnamed, || {
        let (mut sim, [writer, subscriber]) = notifying("EA", "__keyevent@0__:*");
        let sim = &mut sim;
        let script = long("redis.call('incr', KEYS[1]) redis.call('del', KEYS[2])");
        run(sim, writer, "SET {k}old 1");
        assert_eq!(messages(sim, subscriber, 100), ["set {k}old"]);
        let other = connect(sim, 0);
        writer.send(sim, &["EVAL", &script, "2", "{k}count", "{k}old"]);
        sim.run_for(Duration::from_millis(2));
        run(sim, other, "INCR beside");
        sim.until(|sim| writer.reply(sim));
        let mut reported = messages(sim, subscriber, 3_000);
        reported.sort();
        assert_eq!(reported, ["del {k}old", "incrby beside", "incrby {k}count"]);
    });
}

#[test]
fn any_pattern_that_matches_gets_keyspace_events() {
    guards_against(Mutant::OpenPatternUnnotified, || {
        for pattern in ["*:expired", "?_keyevent*", "__k*", "*"] {
            let (mut sim, [writer, subscriber]) = notifying("Ex", pattern);
            run(&mut sim, writer, "SET session 1 PX 50");
            assert_eq!(messages(&mut sim, subscriber, 2_000), ["expired session"], "{pattern}");
        }
    });
}
