//! A followed copy equals what a real replica holds, or the import fails and says why.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use redis::Value;
use rustix::process::Signal;

use super::dumps::{NONE, differences};
use super::follow::{AT_ONCE, Follower, SetOnDrop, await_value};
use super::node::{Node, wait_until};
use super::valkey::{PASSWORD, Valkey, ask, import};

const WRITES: &str = include_str!("../../../../../tests/data/every-write.redis");

/// Runs a line of [`WRITES`]. Returns whether the server has accepted all of it.
fn run_line(server: &Valkey, (number, line): (usize, &str)) -> bool {
    let mut connection = server.connect(0).unwrap();
    let mut payload = Vec::new();
    let mut is_accepted = true;
    for command in line
        .trim_start_matches(['~', '!'])
        .replace('%', &number.to_string())
        .split(';')
    {
        let mut words = redis::Cmd::new();
        for word in command.split_whitespace() {
            words.arg(if word == "PAYLOAD" {
                &payload[..]
            } else {
                word.as_bytes()
            });
        }
        match words.query(&mut connection) {
            Ok(Value::BulkString(bytes)) if command.contains("DUMP") => payload = bytes,
            reply => is_accepted &= reply.is_ok(),
        }
    }
    is_accepted
}

fn write_commands(server: &Valkey) -> BTreeSet<String> {
    let text = |value: &Value| <String as redis::FromRedisValue>::from_redis_value_ref(value).unwrap();
    let rows = server.ask::<Vec<Vec<Value>>>("COMMAND").into_iter();
    let writes = rows.filter(|row| row[2].as_sequence().unwrap().iter().any(|flag| text(flag) == "write"));
    writes.map(|row| text(&row[0]).to_uppercase()).collect()
}

fn is_followed(node: &Node, database: u8) -> bool {
    node.must("database list --all --json").json_lines()[usize::from(database)]["followed"] == true
}

/// What [`differences`] leaves out: how often the pending entries of a stream were delivered.
fn details(connection: &mut redis::Connection, key: &str) -> Vec<(String, String, u64)> {
    let pending: Vec<(String, String, u64, u64)> = ask(connection, &format!("XPENDING {key} g - + 99"));
    pending
        .into_iter()
        .map(|(id, consumer, _, count)| (id, consumer, count))
        .collect()
}

fn every_write_ends_as_on_a_replica(placement: &str) {
    let node = Node::start(&["--shards", "2"]);
    node.must(&format!("database set 0 --{placement}"));
    let lines = || WRITES.lines().enumerate().filter(|(_, line)| !line.starts_with('#'));
    Valkey::each(
        &format!("{AT_ONCE} --stream-node-max-entries 2"),
        |server, directory| {
            // `MIGRATE` reaches a replica as `DEL`, and `TRIMSLOTS` follows a move of slots, which ends an import. The others come below.
            let listed = WRITES
                .split([';', '\n', '~', '!'])
                .filter_map(|command| command.split_whitespace().next());
            let listed: BTreeSet<&str> = listed.chain(["MIGRATE", "TRIMSLOTS", "SWAPDB", "FLUSHALL"]).collect();
            let mut missing = write_commands(server);
            missing.retain(|name| !listed.contains(name.as_str()));
            assert_eq!(missing, BTreeSet::new());

            let replica = server.replica(directory, "");
            let follower = Follower::attach(&node, &server.url(), "--replace --allow-loss");
            server.ask::<()>("SET flushed 1; FLUSHALL");
            for line in lines().filter(|(_, line)| !line.starts_with('!')) {
                run_line(server, line);
            }
            server.ask::<()>("SET last 1; WAIT 2 300000");
            follower.finish();
            replica.await_primary(server);
            assert_eq!(differences(&node, &replica.url(), &[]), NONE);
            for (number, _) in lines().filter(|(_, line)| line.starts_with("XGROUP CREATE %a g")) {
                let key = format!("{number}a");
                assert_eq!(
                    details(&mut node.redis(1, 0), &key),
                    details(&mut replica.connect(0).unwrap(), &key),
                    "{key}"
                );
            }

            // A new snapshot has the result of a write that cannot be applied.
            let mut follower = Follower::attach(&node, &server.url(), "--replace --allow-loss");
            for line in lines().filter(|(_, line)| line.starts_with('!')) {
                if run_line(server, line) {
                    follower.await_summary();
                    follower.await_state(&["caught_up", "idle"]);
                    assert!(follower.finish().contains("copying_again"), "{line:?}");
                    replica.await_primary(server);
                    assert_eq!(differences(&node, &replica.url(), &[]), NONE, "{line:?}");
                    follower = Follower::attach(&node, &server.url(), "--replace --allow-loss");
                }
            }
            server.ask::<()>("SWAPDB 0 1; INCR after");
            follower.await_summary();
            follower.await_state(&["caught_up", "idle"]);
            assert!(follower.finish().contains("copying_again"));
            replica.await_primary(server);
            assert_eq!(differences(&node, &replica.url(), &[]), NONE);
            ask::<()>(&mut node.redis(1, 0), "FLUSHALL");
        },
    );
}

#[test]
fn every_write_of_every_server_is_applied_in_an_unsharded_database() {
    every_write_ends_as_on_a_replica("unsharded");
}

#[test]
fn every_write_of_every_server_is_applied_in_a_sharded_database() {
    every_write_ends_as_on_a_replica("sharded");
}

/// The tests above show this for a live Redis 6.2, where there is one.
#[test]
fn a_claim_of_a_deleted_entry_is_applied_as_the_release_of_its_source_does() {
    let node = Node::start(&["--shards", "1"]);
    let mut log = redis::pipe();
    let writes = "XADD s 1 f 1; XGROUP CREATE s g 0; XCLAIM s g ada 0 1 FORCE JUSTID; XDEL s 1; XCLAIM s g eve 0 1 2 RETRYCOUNT 2 FORCE JUSTID";
    for write in writes.split(';') {
        let words: Vec<&str> = write.split_whitespace().collect();
        log.cmd(words[0]).arg(&words[1..]);
    }
    std::fs::write(node.directory().join("log.aof"), log.get_packed_pipeline()).unwrap();
    std::fs::write(node.directory().join("log.manifest"), "file log.aof seq 1 type i\n").unwrap();
    // Only the logs of Redis 7 and later have a manifest.
    let kept = ("1-0".to_owned(), "eve".to_owned(), 2);
    for (source, pending) in [("log.aof", vec![kept]), ("log.manifest", Vec::new())] {
        node.must(&format!("kv import {source} --replace"));
        assert_eq!(details(&mut node.redis(1, 0), "s"), pending, "{source}");
    }
    let mut claim = redis::cmd("XCLAIM");
    claim.arg(&["s", "g", "eve", "0", "1", "KEEPDELETED"]);
    assert!(claim.exec(&mut node.redis(1, 0)).is_err());
}

#[test]
fn only_the_source_removes_keys_until_the_import_ends_or_is_given_up() {
    only_the_source_removes_keys(&["--shards", "2"]);
}

#[test]
fn a_standalone_node_follows_without_a_controller() {
    only_the_source_removes_keys(&["--shards", "2", "--durability", "memory"]);
}

fn only_the_source_removes_keys(options: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), &format!("{AT_ONCE} --enable-debug-command yes")) else {
        return;
    };
    let node = Node::start(options);
    let url = valkey.url();
    // The snapshot has keys that have expired, as a slow one does.
    valkey.ask::<()>("DEBUG SET-ACTIVE-EXPIRE 0; SET stale 1 PX 1; SADD gone x; PEXPIRE gone 1; SELECT 1; SET kept 1; SET unseen 5 PX 1");
    let mut follower = Follower::attach(&node, &url, "");
    let mut ours = node.redis(1, 0);
    assert_eq!((ask(&mut ours, "EXISTS stale gone"), is_followed(&node, 0)), (0, true));
    assert!(node.run("status").text().contains("database 0 is followed: only"));

    // They must outlast the next step at the source, also on a slow machine.
    valkey.ask::<()>("HSET session user ada; PEXPIRE session 8000; SET bucket 7 PX 8000; WAIT 1 60000");
    follower.0.kill();
    valkey.ask::<()>("HSET session seen now; PERSIST session; INCR bucket; RENAME bucket total; PERSIST total; SELECT 1; FLUSHDB; INCR unseen");
    wait_until("the keys to expire here", || {
        ask::<u32>(&mut ours, "EXISTS session bucket") == 0
    });
    assert_eq!(
        ask::<u32>(&mut ours, "EVAL return(redis.call('EXISTS','session')) 1 session"),
        0
    );
    let mut follower = Follower::attach(&node, &url, "");
    await_value(&node, 1, "unseen", "1");
    assert_eq!((ask(&mut ours, "HLEN session"), ask(&mut ours, "GET total")), (2, 8));

    // Once it is given up, keys may have expired, so it must not resume.
    follower.0.kill();
    node.must("database set 1 --unfollow");
    Follower::start(&node, &url, "").fails(1, "no longer followed");
    Follower::attach(&node, &url, "--replace").finish();
    assert!(!is_followed(&node, 0) && !is_followed(&node, 1));
    wait_until("the sweep", || ask::<u32>(&mut ours, "DBSIZE") == 2);
}

#[test]
fn only_the_source_removes_fields() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = valkey.url();
    let mut follower = Follower::attach(&node, &url, "");
    let mut ours = node.redis(1, 0);
    // They must outlast the next step at the source, also on a slow machine.
    valkey.ask::<()>("HSETEX online PX 5000 FIELDS 2 ada 1 bob 1; WAIT 1 60000");
    wait_until("the fields", || ask::<u32>(&mut ours, "HLEN online") == 2);
    follower.0.kill();
    valkey.ask::<()>("HINCRBY online ada 1; HPERSIST online FIELDS 1 ada");
    wait_until("the fields to expire here", || {
        ask::<u32>(&mut ours, "HLEN online") == 0
    });
    assert_eq!(node.must("kv export - --prefix online").text(), "");
    Follower::attach(&node, &url, "").finish();
    assert_eq!(ask::<Vec<String>>(&mut ours, "HGETALL online"), ["ada", "2"]);
}

#[test]
fn what_does_not_fit_is_an_error_and_an_emptied_copy_is_not_resumed() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = valkey.url();
    node.must("database set 1 --policy evict --quota 256KiB");
    let follower = Follower::attach(&node, &url, "--max-buffer 1MiB");
    let mut fill = redis::pipe();
    for number in 0..2_000 {
        fill.set(number, vec![b'x'; 1_000]);
    }
    fill.exec(&mut valkey.connect(1).unwrap()).unwrap();
    follower.fails(1, "Raise the quota");
    node.must("database set 1 --quota 8MiB");
    let mut follower = Follower::attach(&node, &url, "");
    assert_eq!(differences(&node, &url, &[]), NONE);
    follower.0.kill();
    node.must("kv delete --all --database 1");
    Follower::start(&node, &url, "").fails(1, "has been emptied");

    let follower = Follower::attach(&node, &url, "--replace");
    node.must("kv delete --all --database 1");
    follower.fails(1, "has been emptied");
}

#[test]
fn a_checkpoint_goes_with_its_history_and_a_replica_needs_its_primary() {
    let directory = tempfile::tempdir().unwrap();
    let Some(primary) = Valkey::start(
        directory.path(),
        &format!("{AT_ONCE} --repl-ping-replica-period 1 --masterauth {PASSWORD}"),
    ) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    primary.ask::<()>("INCR count");
    let mut follower = Follower::attach(&node, &primary.url(), "");
    let [successor, forked] =
        [(); 2].map(|()| primary.replica(directory.path(), &format!("{AT_ONCE} --repl-ping-replica-period 1")));
    forked.ask::<()>("REPLICAOF NO ONE");
    primary.ask::<()>("INCR count; WAIT 2 60000");

    // The import has applied everything, and still never acknowledges as much as `FAILOVER` asks for.
    let acknowledged = primary.info("slave0");
    // Sentinel promotes only a replica to which it can connect.
    assert!(acknowledged.contains(",port=0,"), "{acknowledged}");
    let acknowledged = acknowledged
        .split(',')
        .find_map(|field| field.strip_prefix("offset="))
        .unwrap();
    assert!(acknowledged.parse::<u64>().unwrap() < primary.info("master_repl_offset").parse().unwrap());
    primary.ask::<()>("FAILOVER");
    wait_until("the failover", || {
        successor.info("role") == "master" && primary.info("master_failover_state") == "no-failover"
    });
    successor.ask::<()>("INCR count");
    await_value(&node, 0, "count", "3");
    follower.0.kill();

    Follower::start(&node, &forked.url(), "").fails(2, "--replace");
    Follower::attach(&node, &successor.url(), "").0.kill();
    let mut follower = Follower::attach(&node, &primary.url(), "");
    primary.ask::<()>("CONFIG SET masterauth wrong; CLIENT KILL TYPE master");
    follower.await_state(&["disconnected"]);
    follower.0.signal(Signal::TERM);
    follower.fails(5, "lost its primary");
    for options in [&[][..], &["--verify"]] {
        assert!(
            import(&node, &primary.url(), options, 5)
                .stderr
                .contains("lost its primary")
        );
    }
    primary.ask::<()>(&format!("CONFIG SET masterauth {PASSWORD}"));
    primary.await_primary(&successor);
    Follower::attach(&node, &primary.url(), "").finish();

    // The copy has a write that the new primary never got.
    let mut follower = Follower::attach(&node, &successor.url(), "--replace");
    primary.ask::<()>("REPLICAOF NO ONE");
    successor.ask::<()>("INCR count; WAIT 1 60000");
    follower.0.kill();
    Follower::start(&node, &primary.url(), "").fails(1, "whose last writes it lacks");
}

/// A few commands on short-lived keys, some of which leave their trace in lasting ones.
fn random_commands(random: &mut impl FnMut(u64) -> u64) -> String {
    let key = random(40);
    let other = random(40);
    let ttl_ms = 50 + random(1_950);
    let number = random(1_000);
    let commands = match random(12) {
        0 => format!("SET limit:{key} 0 PX {ttl_ms} NX; INCR limit:{key}"),
        1 => format!("MULTI; HSET session:{key} f{number} 1; PEXPIRE session:{key} {ttl_ms}; EXEC"),
        2 => format!("ZADD bucket:{key} {number} m{other}; PEXPIRE bucket:{key} {ttl_ms} NX"),
        3 => format!("RPUSH queue:{key} {number}; PEXPIRE queue:{key} {ttl_ms} GT; PEXPIRE queue:{key} {ttl_ms} NX"),
        4 => format!("ZUNIONSTORE total:{} 2 total:{} bucket:{key}", other % 4, other % 4),
        5 => format!("LMOVE queue:{key} done:{other} LEFT RIGHT"),
        6 => format!("COPY session:{key} archive:{number} REPLACE; PERSIST archive:{number}"),
        7 => format!("PERSIST limit:{key}; RENAME limit:{key} count:{number}"),
        8 => format!(
            "XGROUP CREATE events:{key} g 0 MKSTREAM; XADD events:{key} * n {number}; PEXPIRE events:{key} {ttl_ms}"
        ),
        9 => format!(
            "XREADGROUP GROUP g worker STREAMS events:{key} >; COPY events:{key} log:{other} REPLACE; PERSIST log:{other}"
        ),
        10 => format!("GETEX limit:{key} PX {ttl_ms}; MOVE limit:{key} 2"),
        _ => format!("APPEND text:{key} {number}; INCR writes"),
    };
    format!("SELECT {}; {commands}", random(2))
}

#[test]
fn a_random_workload_with_short_lives_ends_as_on_a_replica_through_kills_of_every_party() {
    let directory = tempfile::tempdir().unwrap();
    let Some(first) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let successor = first.replica(directory.path(), AT_ONCE);
    let replica = successor.replica(directory.path(), AT_ONCE);
    let node = Node::start(&["--nodes", "3", "--shards", "2"]);
    wait_until("the database", || node.run("database set 1 --unsharded").code == 0);
    let url = Mutex::new(first.url());
    let rounds = AtomicU64::new(0);
    let is_ending = AtomicBool::new(false);
    let mut state: u64 = std::env::var("TEST_SEED").map_or(1, |seed| seed.parse().expect("TEST_SEED is a number"));
    println!("TEST_SEED={state}");
    let mut random = |bound: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % bound
    };
    // It lasts about as long as the longest life.
    let work = || {
        let wanted = rounds.load(Ordering::SeqCst) + 200;
        wait_until("the workload", || rounds.load(Ordering::SeqCst) >= wanted);
    };
    let follower = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut connection = None;
            while !is_ending.load(Ordering::SeqCst) {
                let mut commands = redis::pipe();
                for command in random_commands(&mut random).split(';') {
                    let words: Vec<&str> = command.split_whitespace().collect();
                    commands.cmd(words[0]).arg(&words[1..]);
                }
                let connect = || {
                    redis::Client::open(url.lock().unwrap().as_str())
                        .unwrap()
                        .get_connection()
                        .ok()
                };
                connection = connection.take().or_else(connect).and_then(|mut connection| {
                    commands
                        .ignore_errors()
                        .exec(&mut connection)
                        .is_ok()
                        .then_some(connection)
                });
                rounds.fetch_add(connection.is_some().into(), Ordering::SeqCst);
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        });
        let _writing = SetOnDrop(&is_ending);
        let follow = |source: &Valkey| {
            let mut follower = Follower::start(&node, &source.url(), "");
            follower.await_state(&["behind", "caught_up"]);
            work();
            follower
        };
        work();
        for _ in 0..2 {
            follow(&first).0.kill();
            work();
        }
        let mut follower = follow(&first);
        // A write that only the import has got would rightly end it.
        first.ask::<()>("CLIENT PAUSE 600000 WRITE");
        successor.await_primary(&first);
        drop(first);
        successor.ask::<()>("REPLICAOF NO ONE");
        *url.lock().unwrap() = successor.url();
        work();
        follower.0.kill();
        let follower = follow(&successor);
        let mut leader = None;
        wait_until("the database's leader", || {
            leader = node.must("database list --json").json_lines()[1]["leader"].as_u64();
            leader.is_some()
        });
        node.kill(leader.unwrap());
        work();
        follower
    });
    wait_until("all short lives to end", || {
        (0..3).all(|database| {
            successor
                .info(&format!("db{database}"))
                .split(',')
                .nth(1)
                .is_none_or(|count| count == "expires=0")
        })
    });
    // On a slow machine the import is far behind.
    assert_eq!(successor.ask::<u32>("SET last 1; WAIT 2 300000"), 2);
    follower.finish();
    replica.await_primary(&successor);
    assert!(replica.ask::<u64>("DBSIZE") > 20);
    assert_eq!(differences(&node, &replica.url(), &[]), NONE);
}
