//! Putting keys back beside a running application: one database of a backup, and large collections.

use super::node::{Node, wait_until};
use super::valkey::ask;

#[test]
fn one_database_is_restored_and_the_others_are_left_alone() {
    let node = Node::start(&["--shards", "2"]);
    node.must("database set 1 --unsharded --policy no-evict");
    let mut redis = node.redis(1, 1);
    ask::<()>(
        &mut redis,
        "RPUSH queue a b; SET count 2; SELECT 2; SET session:1 old; SET session:2 old",
    );
    node.must("backup create backups");
    ask::<()>(&mut redis, "SET session:1 new; DEL session:2; SELECT 1; FLUSHDB");

    let restored = node.must("backup restore backups --database 1 --json").json();
    assert_eq!(restored["restored"], 2);
    assert_eq!(ask::<Vec<String>>(&mut redis, "LRANGE queue 0 -1"), ["a", "b"]);
    let refused = node.run("backup restore backups --database 1");
    assert!(
        refused.code == 2 && refused.stderr.contains("database 1 is not empty"),
        "{refused:?}"
    );
    assert_eq!(
        node.run("backup restore backups --database 9 --into-database 1 --replace")
            .code,
        2
    );
    ask::<()>(&mut redis, "SET later 1");
    assert_eq!(
        node.must("backup restore backups --database 1 --replace --json").json()["deleted"],
        3
    );

    let restored = node
        .must("backup restore backups --database 1 --into-database 4 --json")
        .json();
    assert_eq!(restored["set_databases"], serde_json::json!([4]));
    // These keys are in different slots, so the block needs the placement of database 1.
    let moved: (u32, u32) = ask(&mut redis, "SELECT 4; MULTI; LLEN queue; INCR count; EXEC");
    assert_eq!(moved, (2, 3));
    let sessions: Vec<Option<String>> = ask(&mut redis, "SELECT 2; MGET session:1 session:2");
    assert_eq!(sessions, [Some("new".to_owned()), None]);
}

#[test]
fn a_large_collection_appears_whole_to_a_waiting_worker() {
    const JOBS: usize = 2_000;
    let node = Node::start(&["--shards", "2"]);
    let mut redis = node.redis(1, 0);
    let jobs: Vec<String> = (0..JOBS).map(|n| format!("{n:01000}")).collect();
    redis::pipe()
        .rpush("queue", &jobs)
        .expire("queue", 3_600)
        .exec(&mut redis)
        .unwrap();
    node.must("backup create backups");
    node.must("kv export queue.ndjson");
    for line in ["backup restore backups --merge", "kv import queue.ndjson"] {
        ask::<()>(&mut redis, "DEL queue");
        std::thread::scope(|scope| {
            let worker = scope.spawn(|| ask::<(String, String)>(&mut node.redis(1, 0), "BRPOP queue 120"));
            wait_until("the worker", || {
                ask::<String>(&mut redis, "INFO clients").contains("blocked_clients:1")
            });
            node.must(line);
            assert_eq!(worker.join().unwrap().1, jobs[JOBS - 1], "{line}");
        });
        assert!(ask::<Vec<String>>(&mut redis, "LRANGE queue 0 -1") == jobs[..JOBS - 1]);
        assert!((1_800..=3_600).contains(&ask::<i64>(&mut redis, "TTL queue")));
        assert_eq!(node.must("kv keys").text(), "queue\n");
    }
    assert_eq!(node.must("kv import queue.ndjson --if-absent --json").json()["kept"], 1);

    // There is room for it once, and not twice.
    node.must("database set 0 --policy no-evict --quota 6MiB");
    assert_eq!(node.run("kv import queue.ndjson").code, 1);
    assert_eq!(
        (ask(&mut redis, "LLEN queue"), ask(&mut redis, "DBSIZE")),
        (JOBS - 1, 1)
    );
    node.must("backup restore backups --merge");
    assert_eq!((ask(&mut redis, "LLEN queue"), ask(&mut redis, "DBSIZE")), (JOBS, 1));
}
