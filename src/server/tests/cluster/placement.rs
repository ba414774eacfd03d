//! The settings of databases for native clients: changes of placement under clients that do not know of them, and backups.

use std::fs;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use generation_client::{Client, Error, Item, Op, Rejected, Transaction, WatchEvent};
use generation_proto::{Operation, RequestOptions};
use serde_json::Value;

use crate::backups::{assert_fails, json};
use crate::databases::connect;
use crate::load::block_on;
use crate::processes::{Cluster, Serving};

fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|number| format!("key:{number}"))
}

/// Adds one to every key, at once.
async fn add_to_all(client: &Client) -> Result<(), Error> {
    let add = keys()
        .map(|key| Op::incr(key, 1))
        .fold(Transaction::new(), Transaction::then);
    client.transaction(&add).await.map(drop)
}

fn settings(cluster: &Cluster, database: usize) -> [Value; 5] {
    let listed = &json(cluster, "database list --all")[database];
    ["placement", "policy", "quota_bytes", "reads", "ordered"].map(|name| listed[name].clone())
}

#[test]
fn clients_follow_a_change_of_placement_whatever_they_ask_first() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "4", "--durability", "memory"]);
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..6 {
            clients.push(connect(&cluster.config()).await);
        }
        let [reader, writer, batcher, adder, watcher, bystander] = &clients[..] else {
            unreachable!()
        };
        assert_eq!(add_to_all(adder).await, Err(Rejected::CrossSlot.into()));
        for flag in ["--unsharded", "--sharded", "--unsharded"] {
            let mut early = Vec::new();
            let is_unsharded = flag == "--unsharded";
            for key in keys().take(8) {
                early.push(bystander.watch_key(key).start().await.unwrap());
            }
            json(&cluster, &format!("database set 0 {flag}"));
            let mut watch = watcher.watch_key("key:1").start().await.unwrap();
            for key in keys() {
                writer.exactly_once().put(&key, "1").await.unwrap();
                assert_eq!(reader.get(&key).await.unwrap().value().unwrap(), "1");
            }
            assert!(matches!(watch.try_next().await, Ok(Some(WatchEvent::Change(_)))));
            assert_eq!(add_to_all(adder).await.is_ok(), is_unsharded);

            // A watch gets its event or ends with an error. None waits at a shard that its key has left.
            let mut ended = 0;
            for mut watch in early {
                ended += usize::from(watch.try_next().await.is_err());
            }
            assert!(ended > 0);

            // This request is routed by key, and does not say so.
            let by_key = writer.ask_shard(0, Operation::Get { key: b"key:1" }, RequestOptions::default());
            if is_unsharded {
                assert!(by_key.await.unwrap_err().to_string().contains("has routed by key"));
            }
            let other = if is_unsharded { "--sharded" } else { "--unsharded" };
            assert_fails(
                &cluster,
                &format!("database set 0 {other} --policy no-evict"),
                1,
                "only while it is empty",
            );
            assert_eq!(settings(&cluster, 0)[1], "default");
            let deleted = batcher.multi_delete(keys()).await;
            assert!(deleted.into_iter().all(|deleted| deleted.unwrap().found));
        }
    });
    assert_fails(&cluster, "database set 1 --quota 1KiB", 1, "at least 256KiB");
}

#[test]
fn a_key_that_has_expired_does_not_prevent_a_change_of_placement() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "1"]);
    block_on(async {
        let client = connect(&cluster.config()).await.exactly_once();
        // The sweep pauses after a round over so many, so some are still stored when the change begins.
        for batch in 0..30 {
            let entries =
                (0..1_000).map(|number| Item::new(format!("{batch}:{number}"), "1").ttl(Duration::from_millis(1)));
            let written = client.multi_put(entries).await;
            assert!(written.iter().all(Result::is_ok));
        }
    });
    json(&cluster, "database set 0 --unsharded");
    assert_eq!(settings(&cluster, 0)[0], "unsharded");
}

#[test]
fn a_backup_restores_the_settings_unless_they_are_in_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let to = directory.path().display();
    let old = Cluster::start(&["--nodes", "1", "--shards", "4"]);
    json(
        &old,
        "database set 1 --unsharded --policy no-evict --quota 1MiB --reads session --ordered",
    );
    json(&old, "database set 2 --quota 2MiB");
    block_on(async {
        let client = connect(&old.config()).await.in_database(1);
        add_to_all(&client).await.unwrap();
        client
            .put("lock", "owner")
            .pinned()
            .ttl(std::time::Duration::from_hours(1))
            .await
            .unwrap();
    });
    json(&old, &format!("backup create {to}"));
    let assert_restored = |cluster: &Cluster| {
        block_on(async {
            let client = connect(&cluster.config()).await.in_database(1);
            add_to_all(&client).await.unwrap();
            assert_eq!(client.get("key:7").await.unwrap().value().unwrap(), "2");
            assert_eq!(client.get("lock").await.unwrap().value().unwrap(), "owner");
        });
    };

    let new = Cluster::start(&["--nodes", "1", "--shards", "3"]);
    json(&new, "database set 2 --quota 3MiB");
    block_on(async {
        connect(&new.config())
            .await
            .in_database(1)
            .put("old", "")
            .await
            .unwrap()
    });
    let restored = &json(&new, &format!("backup restore {to} --replace"))[0];
    assert_eq!(restored["set_databases"], serde_json::json!([1]));
    assert!(
        restored["warnings"]
            .to_string()
            .contains("`database.2.quota` is 3MiB in this cluster"),
        "{restored}"
    );
    assert_eq!(settings(&new, 1), settings(&old, 1));
    assert_restored(&new);

    let mut alone = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    assert_eq!(json(&alone, "database set 2 --unsharded")[0]["placement"], "unsharded");
    alone.stop();
    let file = alone.data().join("node-1.toml");
    let text = fs::read_to_string(&file).unwrap() + "\n[[databases]]\nnumber = 1\nunsharded = true\n";
    fs::write(file, text).unwrap();
    let serving = Serving::start(&alone);
    let restored = &json(&alone, &format!("backup restore {to}"))[0];
    assert!(
        restored["warnings"].to_string().contains("`database.1.policy`"),
        "{restored}"
    );
    assert_restored(&alone);
    serving.stop();
}
