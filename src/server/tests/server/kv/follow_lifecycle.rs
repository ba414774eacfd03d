//! How `kv import --follow` starts, resumes and ends.

use rustix::process::Signal;
use serde_json::Value;

use super::dumps::{NONE, differences};
use super::follow::{AT_ONCE, Follower};
use super::node::{Node, wait_until};
use super::valkey::{Valkey, ask};

#[test]
fn fields_that_expire_are_no_writes_and_fields_that_are_deleted_are() {
    let node = Node::start(&["--shards", "1"]);
    let directory = tempfile::tempdir().unwrap();
    let Some(server) = Valkey::start(directory.path(), &format!("{AT_ONCE} --enable-debug-command local")) else {
        return;
    };
    server.ask::<()>("HSET some a 1 b 2 c 3 d 4; HSET all a 1; HEXPIRE some 3600 FIELDS 1 d");
    let follower = Follower::attach(&node, &server.url(), "");
    // The source removes the fields only once the import has their expiry.
    server.ask::<()>(
        "DEBUG SET-ACTIVE-EXPIRE 0; HPEXPIRE some 200 FIELDS 2 a b; HPEXPIRE all 200 FIELDS 1 a; WAIT 1 60000;
             DEBUG SET-ACTIVE-EXPIRE 1",
    );
    wait_until("the expiry", || {
        ["HLEN some", "DBSIZE"].map(|command| server.ask::<u32>(command)) == [2, 1]
    });
    server.ask::<()>("HDEL some c; HDEL some d");
    follower.0.signal(Signal::TERM);
    let last: Value = serde_json::from_str(&std::iter::from_fn(|| follower.0.line()).last().unwrap()).unwrap();
    assert!(last["state"] == "finished" && last["applied"] == 4, "{last}");
    assert_eq!(differences(&node, &server.url(), &[]), NONE);
}

#[test]
fn a_snapshot_that_is_cut_off_is_asked_for_again() {
    let directory = tempfile::tempdir().unwrap();
    let options = format!("{AT_ONCE} --rdbcompression no --rdb-key-save-delay 900000");
    let Some(valkey) = Valkey::start(directory.path(), &options) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    for key in 0..100 {
        valkey.ask::<()>(&format!("SETRANGE {key} 20000 x"));
    }
    let mut follower = Follower::start(&node, &valkey.url(), "");
    wait_until("a part of the snapshot", || {
        valkey.info("total_net_repl_output_bytes").parse::<u64>().unwrap() > 10_000
    });
    valkey.ask::<()>("CONFIG SET rdb-key-save-delay 0; CLIENT KILL TYPE replica");
    follower.await_state(&["caught_up", "idle"]);
    assert!(follower.finish().contains("asking for a new snapshot"));
    assert_eq!(differences(&node, &valkey.url(), &[]), NONE);
}

/// The keys here are those of that release, and must not be changed.
#[test]
fn an_import_of_release_0_5_0_is_resumed() {
    const RUN: &str = "00000000000000aa";
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), AT_ONCE) else {
        return;
    };
    let node = Node::start(&["--shards", "1"]);
    let url = format!("{}/0", valkey.url());
    // This leaves the database followed, and gives the source a backlog.
    Follower::attach(&node, &url, "").0.kill();
    let [saved, marked, _] = [(); 3].map(|()| {
        valkey.ask::<()>("INCR {1}count");
        valkey.info("master_repl_offset")
    });
    let history = valkey.info("master_replid");
    let checkpoint = format!(
        r#"{{"run":"{RUN}","source":"old:6379","slots":[],"history":"{history}","position":{{"offset":{saved},"database":0}},"flush_offset":0,"databases":[0],"libraries":[]}}"#
    );
    let stored = format!(
        "FLUSHDB; SET {{1}}count 2; SET generation:follow:seal {RUN}; SET generation:follow:{{1}}:{RUN}:0 {marked};
         SET generation:follow:checkpoint:0:0:{RUN} {checkpoint}"
    );
    ask::<()>(&mut node.redis(1, 0), &stored);
    Follower::attach(&node, &url, "").finish();
    let left = ["GET {1}count", "DBSIZE"].map(|command| ask::<u32>(&mut node.redis(1, 0), command));
    assert_eq!((left, &*valkey.info("sync_full")), ([3, 1], "1"));
}
