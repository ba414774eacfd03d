//! `generation dev --as-redis`, and what a user is told who has left it out.

use std::process::Command;

use generation_testkit::site::Site;
use serde_json::json;

use super::node::{Node, free_port, wait_until};
use super::valkey::ask;

const KINDS: [&[&str]; 2] = [&["--cores", "2"], &["--cores", "2", "--durability", "memory"]];

#[test]
fn every_database_is_unsharded_and_kept_until_it_is_set_otherwise() {
    for kind in KINDS {
        let node = Node::start(&[kind, &["--as-redis", "--shards", "2"]].concat());
        let listed = node.must("database list --all --json").json_lines();
        for (number, row) in (0..).zip(listed) {
            assert!(row["placement"] == "unsharded" && row["policy"] == "no-evict", "{row}");
            assert_eq!(row["shard"], number % 2);
        }
        ask::<()>(&mut node.redis(1, 15), "RPUSH jobs 1; RENAME jobs work");
        let set = node.must("database set 0 --sharded --policy evict --quota 1MiB --result-keys done:* --json");
        let set = set.json();
        assert!(
            set["placement"] == "sharded" && set["result_keys"][0] == "done:*",
            "{set}"
        );
    }
}

#[test]
fn an_evicted_queue_is_a_warning_and_the_refusal_to_unshard_says_how_to_move_the_keys() {
    for kind in KINDS {
        let node = Node::start(&[kind, &["--evict", "--shards", "2"]].concat());
        node.must("database set 0 --quota 128KiB");
        let mut client = node.redis(1, 0);
        let value = "x".repeat(8_000);
        let mut fill = |command: &str| {
            for number in 0..40 {
                ask::<()>(&mut client, &format!("{command}{number} {value}"));
            }
        };
        let is_warned = || node.run("status").text().contains("WARNING: database 0 has evicted");
        fill("SET cached:");
        fill("SADD tags:");
        assert!(!is_warned());
        fill("RPUSH queue:");
        wait_until("the warning", is_warned);
        node.must("database set 0 --policy no-evict --quota none");
        assert!(!is_warned());

        let keys: u32 = ask(&mut client, "DBSIZE");
        let refusal = node.run("database set 0 --unsharded --policy volatile --quota 2MiB --reads session --worker-keys none --result-keys it's:*");
        let (_, commands) = refusal.stderr.split_once('\n').unwrap();
        let script = format!("generation() {{ \"$0\" \"$@\" --timeout 1m; }}\n{commands}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_generation")]);
        // The commands must not go to the shell's default cluster.
        let moved = shell
            .current_dir(node.directory())
            .env("GENERATION_CONFIG", "another-cluster.toml")
            .output();
        assert!(moved.as_ref().unwrap().status.success(), "{moved:?}");
        assert_eq!(ask::<u32>(&mut client, "RENAME queue:39 work; DBSIZE"), keys);
        let row = node.must("database list --json").json();
        let settings = ["policy", "quota_bytes", "reads", "worker_keys", "result_keys"].map(|name| &row[name]);
        assert_eq!(json!(settings), json!(["volatile", 2 << 20, "session", [], ["it's:*"]]));
    }
}

#[test]
fn a_node_with_a_journal_and_no_controller_points_to_its_file() {
    let mut site = Site::new();
    let address = format!("127.0.0.1:{}", free_port());
    site.configure(1, &format!("listen = \"{address}\"\nshards = 1"));
    site.seeds(&[address]);
    site.start(1);
    let refusal = site.refusal("database set 1 --unsharded --timeout 1m", 1);
    assert!(refusal.contains("[[databases]]"), "{refusal}");
}
