//! An import that evicts or skips a key does not exit with 0, unless an option asks for that.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;

use super::follow::{AT_ONCE, Follower};
use super::node::{Node, finish, numbered, wait_until};
use super::valkey::{Valkey, import};

/// Entries of [`value`] that take twice the memory of a [`small_store`].
const KEYS: u32 = 4_000;

fn value() -> String {
    "v".repeat(1_000)
}

/// A store of 2 MiB whose database 0 has this policy.
fn small_store(policy: &str) -> Node {
    let node = Node::start(&["--shards", "1", "--memory", "2MiB"]);
    node.must(&format!("database set 0 --policy {policy}"));
    node
}

#[test]
fn a_file_that_does_not_fit_fails_unless_eviction_is_allowed() {
    let large = Node::start(&["--shards", "1"]);
    let path = |name: &str| large.directory().join(name).display().to_string();
    fs::write(path("all.ndjson"), numbered("k", 1..=KEYS, &value())).unwrap();
    import(&large, &path("all.ndjson"), &[], 0);
    large.must("kv export all.rdb");

    let evicting = small_store("evict");
    let refusing = small_store("no-evict");
    refusing.must("kv put earlier kept");
    for source in [path("all.ndjson"), path("all.rdb"), large.url(1)] {
        let run = import(&evicting, &source, &[], 1);
        assert_eq!(run.error()["code"], "evicted", "{run:?}");
        assert!(run.json()["resume_from"].is_null(), "{run:?}");
        let run = import(&evicting, &source, &["--allow-eviction"], 0);
        assert!(
            run.json()["imported"] == KEYS && run.stderr.contains("evicted"),
            "{run:?}"
        );

        for options in [&[][..], &["--allow-eviction"]] {
            assert_eq!(import(&refusing, &source, options, 1).error()["code"], "out_of_memory");
        }
        assert_eq!(refusing.must("kv get earlier").text().trim(), "kept");
    }
}

#[test]
fn an_import_stops_at_an_eviction_before_its_input_ends() {
    let node = small_store("evict");
    let mut child = node.spawn(&["import", "-", "--json", "--timeout", "60s"]);
    let mut input = child.stdin.take().unwrap();
    // The import may stop before it has read all of this.
    drop(input.write_all(numbered("k", 1..=KEYS, &value()).as_bytes()));
    wait_until("the import to stop", || child.try_wait().unwrap().is_some());
    assert_eq!(finish(child, input).error()["code"], "evicted");
}

#[test]
fn a_log_or_a_followed_server_that_displaces_another_database_fails() {
    let node = small_store("evict");
    let fill = || {
        let lines = numbered("cached", 1..=KEYS / 3, &value());
        let run = node.kv_with_input(
            &["import", "-", "--allow-eviction", "--timeout", "60s"],
            lines.as_bytes(),
        );
        assert_eq!(run.code, 0, "{run:?}");
    };
    let mut log = String::new();
    for key in 1_000..1_000 + KEYS / 4 {
        write!(log, "*3\r\n$3\r\nSET\r\n$4\r\n{key}\r\n$1000\r\n{}\r\n", value()).unwrap();
    }
    let path = node.directory().join("appendonly.aof").display().to_string();
    fs::write(&path, log).unwrap();
    let options = ["--from-database", "0", "--into-database", "1", "--replace"];
    fill();
    assert_eq!(import(&node, &path, &options, 1).error()["code"], "evicted");
    import(&node, &path, &[&options[..], &["--allow-eviction"]].concat(), 0);

    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    node.must("kv delete --all --database 1");
    fill();
    let url = format!("{}/0", valkey.url());
    let follower = Follower::attach(&node, &url, "--into-database 1");
    let writes: Vec<String> = (0..KEYS / 4).map(|key| format!("SET {key} {}", value())).collect();
    valkey.ask::<()>(&writes.join(";"));
    follower.fails(1, "--allow-eviction");
    Follower::attach(&node, &url, "--into-database 1 --allow-eviction").finish();
    assert_eq!(node.must("kv keys --database 1").text().lines().count(), writes.len());
}

#[test]
fn a_server_with_a_type_that_generation_lacks_fails_unless_the_loss_is_allowed() {
    Valkey::each("", |server, _| {
        // Of the tested servers, only recent releases of Redis have such a type without a module.
        let mut connection = server.connect(0).unwrap();
        let vector = ["vectors", "VALUES", "2", "1", "0", "first"];
        if redis::cmd("VADD").arg(&vector).exec(&mut connection).is_err() {
            return;
        }
        server.ask::<()>("SET text 1");
        let node = Node::start(&[]);
        for verify in [&[][..], &["--verify"]] {
            assert_eq!(import(&node, &server.url(), verify, 1).error()["code"], "unsupported");
            assert_eq!(node.must("kv keys").text(), "text\n");
            for option in ["--allow-loss", "--skip-collections"] {
                import(&node, &server.url(), &[verify, &[option]].concat(), 0);
            }
        }
    });
}
