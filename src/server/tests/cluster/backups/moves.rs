//! A backup has every key that `MOVE` carries between shards meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};

use generation_backup::{CreateOptions, create, destination::open};
use generation_testkit::WAIT_TIMEOUT;
use redis::Connection;

use super::{command, destination, fill, json};
use crate::carrying::{ask, redis};
use crate::load::{block_on, connect};
use crate::processes::Cluster;

const KEYS: usize = 40;

/// A cluster with half of the keys in the sharded database 0, and half in the unsharded database 1.
fn start(options: &[&str]) -> Cluster {
    let cluster = Cluster::start(&[options, &["--shards", "4"]].concat());
    json(&cluster, "database set 1 --unsharded");
    let mut connection = redis(&cluster);
    for key in 0..KEYS {
        ask::<()>(&mut connection, &format!("SELECT {}; SET moved:{key} {key}", key % 2));
    }
    cluster
}

/// Moves every key to the other database, for the time with this number.
fn move_all(connection: &mut Connection, round: usize) {
    for key in 0..KEYS {
        let from = (key + round) % 2;
        let moved: u64 = ask(connection, &format!("SELECT {from}; MOVE moved:{key} {}", 1 - from));
        assert_eq!(moved, 1);
    }
}

fn assert_has_all_keys(backups: &str) {
    let new = Cluster::start(&["--shards", "1"]);
    json(&new, &format!("backup restore {backups}"));
    let mut connection = redis(&new);
    for key in 0..KEYS {
        let values: [Option<usize>; 2] =
            [0, 1].map(|database| ask(&mut connection, &format!("SELECT {database}; GET moved:{key}")));
        assert!(values.contains(&Some(key)), "key {key} is missing");
    }
}

#[test]
fn keys_keep_moving_during_a_backup_and_none_is_missed() {
    for options in [["--nodes", "3"], ["--durability", "memory"]] {
        let (_directory, to) = destination();
        let cluster = start(&options);
        fill(&cluster, "filler:", 2_000);
        let mut connection = redis(&cluster);
        let mut backup = command(&cluster, &format!("backup create {to} --rate 64KiB"))
            .spawn()
            .unwrap();
        let mut round = 0;
        while backup.try_wait().unwrap().is_none() {
            move_all(&mut connection, round);
            round += 1;
        }
        assert!(backup.wait().unwrap().success());
        assert_has_all_keys(&to);
    }
}

#[test]
fn a_backup_starts_again_if_keys_move_while_its_holds_have_run_out() {
    let (_directory, to) = destination();
    let cluster = start(&[]);
    let options = CreateOptions {
        allow_unencrypted: false,
        // With a rate, no image is started ahead of its turn.
        rate: (1 << 30).try_into().ok(),
        timeout: WAIT_TIMEOUT,
        recipients_file: None,
    };
    // The backup stands still in its first shard, and renews no hold.
    let has_moved = AtomicBool::new(false);
    let observer = |_| {
        if !has_moved.swap(true, Ordering::Relaxed) {
            move_all(&mut redis(&cluster), 0);
        }
    };
    block_on(async {
        let client = connect(&cluster.config()).await;
        create(&client, &*open(&to).unwrap(), options, &observer).await.unwrap();
    });
    assert_has_all_keys(&to);
}
