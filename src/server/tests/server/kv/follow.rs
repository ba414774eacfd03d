//! `kv import redis:// --follow` as a replica of real servers.

use std::sync::atomic::{AtomicBool, Ordering};

use generation_testkit::Process;
use rustix::process::Signal;

use super::dumps::{NONE, differences};
use super::node::{Node, generation, wait_until};
use super::valkey::{Valkey, ask};

pub(super) const AT_ONCE: &str = "--repl-diskless-sync-delay 0 --repl-backlog-size 64mb";

/// A running import.
pub(super) struct Follower(pub(super) Process);

impl Follower {
    pub(super) fn start(node: &Node, source: &str, options: &str) -> Self {
        let mut command = generation(node.directory());
        command.env("GENERATION_CONFIG", node.config());
        command.args(["kv", "import", source, "--follow", "--json", "--timeout", "60s"]);
        Self(Process::start(command.args(options.split_whitespace())))
    }

    /// Starts it, and waits until it has caught up.
    pub(super) fn attach(node: &Node, source: &str, options: &str) -> Self {
        let mut follower = Self::start(node, source, options);
        follower.await_state(&["caught_up", "idle"]);
        follower
    }

    #[track_caller]
    pub(super) fn await_state(&mut self, states: &[&str]) {
        let lines = std::iter::from_fn(|| self.0.line());
        let mut lines = lines.map(|line| serde_json::from_str::<serde_json::Value>(&line).unwrap());
        let is_reached = lines.any(|line| states.iter().any(|state| line["state"] == *state));
        assert!(is_reached, "it has ended before {states:?}: {:?}", self.0.end());
    }

    /// Waits until it has stored another snapshot.
    pub(super) fn await_summary(&mut self) {
        assert!(std::iter::from_fn(|| self.0.line()).any(|line| line.contains("\"imported\"")));
    }

    /// Ends it, which must be safe. Returns its warnings.
    #[track_caller]
    pub(super) fn finish(mut self) -> String {
        self.0.signal(Signal::TERM);
        self.await_state(&["finished"]);
        let (code, errors) = self.0.end();
        assert_eq!(code, 0, "{errors}");
        errors
    }

    /// It must end with this exit code, and say `part`.
    #[track_caller]
    pub(super) fn fails(mut self, code: i32, part: &str) {
        let (ended, errors) = self.0.end();
        assert!(
            ended == code && errors.contains(part) && !errors.contains("s3cr3t"),
            "{ended}: {errors}"
        );
    }
}

/// Ends a thread that a scope would wait for, also when the test fails.
pub(super) struct SetOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Waits until a key of the cluster has this value.
pub(super) fn await_value(node: &Node, database: u8, key: &str, value: &str) {
    wait_until("a write to arrive", || {
        node.run(&format!("kv get {key} --database {database}")).text().trim() == value
    });
}

#[test]
fn every_kind_of_write_is_followed() {
    let node = Node::start(&["--shards", "2"]);
    node.must("database set 0 --unsharded");
    Valkey::each(AT_ONCE, |server, _| {
        server.fill();
        let follower = Follower::attach(&node, &server.url(), "--replace");
        server.ask::<()>(
            "INCR number; APPEND text !; SETEX brief 3600 v; SET lock v NX PX 3600000; GETEX lasting PERSIST; EXPIRE wide 3600; INCRBYFLOAT f 0.5;
             SETRANGE empty 3 x; SETBIT bits 9 1; MSET m1 1 m2 2; GETDEL m1; RENAME m2 m3; COPY m3 m4; HINCRBYFLOAT hash:small a 0.25;
             SPOP set:short 2; SMOVE set:small set:wide a; SUNIONSTORE union set:wide set:wider; ZINCRBY zset:small 1 a; ZPOPMIN zset:large;
             BLMOVE list:small moved LEFT RIGHT 1; BLPOP list:nodes 1; LTRIM list:nodes 3 20; PUBLISH channel message;
             XADD events * a 1; XADD events * a 2; XADD events * a 3; XADD events * a 4; XADD events MAXLEN ~ 2 * a 5; XTRIM events MAXLEN 4;
             XGROUP CREATE events g 0; XREADGROUP GROUP g ada COUNT 2 STREAMS events >; XREADGROUP GROUP g bob COUNT 1 NOACK STREAMS events >;
             XAUTOCLAIM events g eve 0 0 COUNT 1; XACK stream workers 1-5; XGROUP DELCONSUMER stream workers idle;
             MULTI; INCR number; RPUSH moved x; EXEC; EVAL redis.call('INCR','number')redis.call('SPOP','set:wider') 0;
             SELECT 5; FLUSHDB; MSET a 1 b 2 c 3; DEL a b; INCR c; SELECT 7; RPUSH later x",
        );
        let mut long = redis::pipe();
        long.rpush("long", (0..20_000).collect::<Vec<u32>>()).atomic();
        for _ in 0..200 {
            long.incr("blocks", 1);
        }
        long.exec(&mut server.connect(0).unwrap()).unwrap();
        let warnings = follower.finish();
        assert!(warnings.contains("several slots"), "{warnings}");
        assert_eq!(differences(&node, &server.url(), &[]), NONE);
        for database in [0, 5, 7] {
            assert_eq!(
                node.must(&format!("kv keys --prefix generation: --database {database}"))
                    .text(),
                ""
            );
        }
        ask::<()>(&mut node.redis(1, 7), "FLUSHDB");
    });
}

#[test]
fn nothing_is_applied_twice_or_in_part_through_broken_connections_restarts_and_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--nodes", "3", "--shards", "2"]);
    // It is refused until every shard answers.
    wait_until("the database", || node.run("database set 1 --unsharded").code == 0);
    let url = valkey.url();
    let is_ending = AtomicBool::new(false);
    // Returns once the follower has gone on, and checks that blocks are whole.
    let goes_on = || {
        let then: Option<u64> = valkey.ask("SELECT 1; GET count");
        let ours = redis::Client::open(format!("{}/1", node.url(2))).unwrap();
        wait_until("more writes to arrive", || {
            // A node may close a connection during a failover.
            let read = ours.get_connection().and_then(|mut connection| {
                redis::pipe()
                    .atomic()
                    .get("count")
                    .llen("list")
                    .query::<(Option<u64>, u64)>(&mut connection)
            });
            read.is_ok_and(|(count, len)| {
                assert_eq!(count.unwrap_or(0), len);
                count > then
            })
        });
    };
    let follower = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut connection = valkey.connect(0).unwrap();
            for n in (0..).take_while(|_| !is_ending.load(Ordering::SeqCst)) {
                ask::<()>(
                    &mut connection,
                    &format!(
                        "SELECT 0; INCR spread:{}; SELECT 1; MULTI; INCR count; RPUSH list {n}; EXEC",
                        n % 50
                    ),
                );
                // It must not outrun the follower.
                if n % 5 == 0 {
                    ask::<()>(&mut connection, "WAIT 1 500");
                }
            }
        });
        let _writing = SetOnDrop(&is_ending);
        let mut follower = Follower::start(&node, &url, "");
        follower.await_state(&["behind", "caught_up"]);
        goes_on();
        assert_eq!(valkey.ask::<u32>("CLIENT KILL TYPE replica"), 1);
        goes_on();
        for _ in 0..2 {
            follower.0.kill();
            follower = Follower::start(&node, &url, "");
            follower.await_state(&["behind", "caught_up"]);
            goes_on();
        }
        node.kill(1);
        goes_on();
        follower
    });
    follower.finish();
    assert_eq!(differences(&node, &url, &[]), NONE);
}

#[test]
fn it_stops_at_what_it_cannot_do_and_says_how_to_go_on() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "--repl-diskless-sync no") else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = format!("{}/0", valkey.url());
    valkey.ask::<()>("HSET hash f v; ACL SETUSER hosted on >s3cr3t ~* +@all -psync -sync");
    Follower::start(&node, &format!("redis://hosted:s3cr3t@127.0.0.1:{}", valkey.port), "").fails(1, "plain import");
    node.must("kv put mine 1 --database 3");
    Follower::start(&node, &url, "--into-database 3").fails(2, "--replace");

    // A copy that cannot begin deletes nothing: the source refuses PSYNC, or its snapshot has what cannot be stored.
    let hosted = format!("redis://hosted:s3cr3t@127.0.0.1:{}/0", valkey.port);
    Follower::start(&node, &hosted, "--into-database 3 --replace").fails(1, "plain import");
    let padding = "-".repeat(17 << 20);
    let library = format!("#!lua name=long\nredis.register_function('long', function() end) {padding}");
    let load = redis::cmd("FUNCTION").arg("LOAD").arg(library).clone();
    load.exec(&mut valkey.connect(0).unwrap()).unwrap();
    Follower::start(&node, &url, "--into-database 3 --replace").fails(1, "--allow-loss");
    valkey.ask::<()>("FUNCTION FLUSH");
    await_value(&node, 3, "mine", "1");

    let mut follower = Follower::attach(&node, &url, "--into-database 3 --replace");
    valkey.ask::<()>("GEOADD {count}all 13.3 38.1 p; INCR count");
    await_value(&node, 3, "count", "1");
    // An option that is missing here takes a new snapshot, until that happens too often.
    let search = "GEOSEARCHSTORE {count}near {count}all BYPOLYGON 3 13 38 14 38 13 39; DEL {count}near";
    for _ in 0..3 {
        valkey.ask::<()>(search);
        follower.await_summary();
        follower.await_state(&["caught_up", "idle"]);
    }
    valkey.ask::<()>(search);
    valkey.ask::<()>("INCR count; SELECT 1; SET unfollowed 1; FLUSHDB");
    follower.fails(1, "cannot apply GEOSEARCHSTORE");
    await_value(&node, 3, "count", "1");
    let follower = Follower::attach(&node, &url, "--into-database 3 --skip-command geosearchstore");
    await_value(&node, 3, "count", "2");

    // A write that fails here is repeated on resuming, and none is applied twice.
    node.must("kv put list text --database 3");
    valkey.ask::<()>("MULTI; INCR {list}count; RPUSH list a; EXEC");
    follower.fails(1, "cannot apply RPUSH of the key \\\"list\\\": WRONGTYPE");
    node.must("kv delete list --database 3");
    let mut follower = Follower::attach(&node, &url, "--into-database 3 --skip-command geosearchstore");
    assert_eq!(differences(&node, &url, &["--database", "3"]), NONE);

    follower.0.kill();
    valkey.ask::<()>("CONFIG SET repl-backlog-size 16kb");
    for _ in 0..8 {
        redis::cmd("SET")
            .arg("filler")
            .arg(vec![0_u8; 1 << 16])
            .exec(&mut valkey.connect(0).unwrap())
            .unwrap();
    }
    Follower::start(&node, &url, "--into-database 3").fails(1, "repl-backlog-size");
    await_value(&node, 3, "count", "2");
    Follower::attach(&node, &url, "--into-database 3 --replace --allow-loss").finish();
    assert_eq!(differences(&node, &url, &["--database", "3"]), NONE);
}

#[test]
fn whoever_may_read_and_write_a_whole_database_may_follow_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--shards", "2"]);
    let url = format!("{}/0", valkey.url());
    node.must("access role set mover --grant read,write@1 --grant read@2 --grant write@2:generation:");
    node.must("access unbind client/*");
    node.must("access bind client/mover mover");
    let data = node.cluster().data();
    let issue = ["certs", "client", "mover", "--ca", "certs"];
    assert!(generation(&data).args(issue).output().unwrap().status.success());
    let config = std::fs::read_to_string(node.config()).unwrap();
    let path = data.join("mover.toml");
    std::fs::write(&path, config.replace("certs/client.", "certs/client-mover.")).unwrap();
    let options = format!("--config {} --into-database", path.display());

    Follower::start(&node, &url, &format!("{options} 2")).fails(1, "may not write every key");
    Follower::start(&node, &url, &format!("{options} 1")).fails(1, "database set 1 --quota");
    node.must("database set 1 --quota 16MiB");
    let follower = Follower::attach(&node, &url, &format!("{options} 1"));
    valkey.ask::<()>("INCR count; RENAME count total");
    follower.finish();
    assert_eq!(differences(&node, &url, &["--database", "1"]), NONE);
    assert!(!node.must("database list --all").text().contains("followed"));
}

#[test]
fn a_write_that_no_frame_holds_is_followed() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = valkey.url();
    let follower = Follower::attach(&node, &url, "");
    let mut writes = redis::pipe();
    let long = vec![b'x'; 9 << 20];
    writes.set_ex("string", &long, 3_600);
    writes.rpush("list", &[&long[..], b"last"]).lpop("list", None);
    let fields: Vec<(u32, u32)> = (0..5_000).map(|number| (number, number)).collect();
    writes.cmd("XADD").arg(&["stream", "1"]).arg(&fields);
    writes.exec(&mut valkey.connect(0).unwrap()).unwrap();
    follower.finish();
    assert_eq!(differences(&node, &url, &[]), NONE);
}

#[test]
fn every_primary_of_a_cluster_is_followed_and_exported_to() {
    let directory = tempfile::tempdir().unwrap();
    let options = format!("--cluster-enabled yes {AT_ONCE}");
    let [Some(first), Some(second)] = [(); 2].map(|()| Valkey::start(directory.path(), &options)) else {
        return;
    };
    first.form_cluster(&second);
    let node = Node::start(&["--shards", "2"]);
    node.must("database set 1 --unsharded");
    let url = format!("{}/0", first.url());
    first.ask::<()>("SET b 1");
    second.ask::<()>("SET a 1; SET {a}2 2");
    let follower = Follower::attach(&node, &url, "--into-database 1");
    // A flush empties only its primary's slots.
    first.ask::<()>("FLUSHALL; RPUSH {b}list x");
    second.ask::<()>("INCR a");
    follower.finish();
    assert_eq!(differences(&node, &url, &["--database", "1"]), NONE);

    ask::<()>(&mut node.redis(1, 1), "INCR a; SADD b member; DEL {a}2");
    node.must(&format!("kv export {url} --database 1 --replace"));
    assert_eq!(
        (first.ask("DBSIZE"), second.ask("DBSIZE"), second.ask("GET a")),
        (2, 1, 3)
    );

    let follower = Follower::attach(&node, &url, "--into-database 1 --replace");
    first.ask::<()>(&format!(
        "CLUSTER SETSLOT 1 MIGRATING {}",
        second.ask::<String>("CLUSTER MYID")
    ));
    follower.fails(5, "slots");
}
