//! Numbered databases and pinned entries in real clusters: isolation, scans and counts, failover, restart, grants and backups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::BytesMut;
use futures_util::TryStreamExt as _;
use generation_client::{Client, ClientConfig, Error, Op, Rejected, Transaction, WatchEvent};
use generation_proto::keyspace::{DATABASES, KeyCounts};
use generation_proto::reply::Page;
use generation_proto::txn::{Action, Expiry, Program, Step, TxnReply};
use generation_proto::{Limits, Operation, RequestOptions, Scan, SlotTable};

use crate::backups::{assert_fails, json};
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT};

const KEYS: usize = 300;

/// The databases that [`fill`] writes to.
const USED: [u8; 3] = [0, 1, 15];

pub(crate) async fn connect(config: &Path) -> Client {
    let config = ClientConfig::load(config).unwrap();
    Client::builder()
        .config(config)
        .timeout(WAIT_TIMEOUT)
        .connect()
        .await
        .unwrap()
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("key:{number}"))
}

fn options(database: u8) -> RequestOptions {
    RequestOptions {
        database,
        ..RequestOptions::default()
    }
}

fn shards(client: &Client) -> std::ops::Range<u16> {
    0..client.known_map().shards.len() as u16
}

/// Stores the same keys in several databases, each with the database's number as its value.
async fn fill(client: &Client) {
    for database in USED {
        let put = client.multi_put(keys().map(|key| (key, database.to_string())));
        assert!(put.database(database).await.iter().all(Result::is_ok));
    }
}

/// Reads, listings and counts show what [`fill`] has stored, and nothing else.
async fn assert_filled(client: &Client) {
    let mut counted = [0; DATABASES as usize];
    for shard in shards(client) {
        let count = Operation::Count {
            shard,
            databases: u16::MAX,
        };
        let (_, body) = client.ask_shard(shard, count, options(0)).await.unwrap();
        for (sum, count) in counted.iter_mut().zip(KeyCounts::decode(&body).unwrap().0) {
            *sum += count.keys as usize;
        }
    }
    for database in 0..DATABASES {
        let stored = keys().filter(|_| USED.contains(&database));
        let wanted: BTreeMap<_, _> = stored.map(|key| (key.into(), database.to_string().into())).collect();
        let listed = client
            .entries()
            .database(database)
            .stream()
            .map_ok(|entry| (entry.key, entry.value));
        assert_eq!(listed.try_collect::<BTreeMap<_, _>>().await.unwrap(), wanted);
        assert_eq!(counted[usize::from(database)], wanted.len());
        let read = client.multi_get(["key:7"]).database(database).await.remove(0).unwrap();
        assert_eq!(read.entry.map(|entry| entry.value).as_ref(), wanted.get(&b"key:7"[..]));
    }
}

/// Runs one step as a transaction, and returns whether its key is pinned afterwards.
async fn is_pinned_after(client: &Client, database: u8, step: Step<'_>) -> bool {
    let map = client.known_map();
    let mut buffer = BytesMut::new();
    let shard = SlotTable::new(&map.ranges, map.shards.len())
        .unwrap()
        .shard_of(step.key);
    let program = Program {
        then: &[step],
        ..Program::default()
    };
    let txn = program.build(&Limits::default(), &mut buffer).unwrap();
    let (_, body) = client
        .ask_shard(shard, txn.operation(), options(database))
        .await
        .unwrap();
    TxnReply::decode(&body).unwrap().results[0].pinned
}

#[test]
fn databases_are_separate_and_a_scan_continues_after_a_failover() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    block_on(async {
        let client = connect(&cluster.config()).await;
        fill(&client).await;
        assert_filled(&client).await;

        let mut watch = client.watch("watched").start().await.unwrap();
        assert!(client.multi_put([("watched", "1")]).database(1).await[0].is_ok());
        assert!(
            client.multi_delete(["watched"]).database(1).await[0]
                .as_ref()
                .unwrap()
                .found
        );
        client.put("watched", "0").await.unwrap();
        let Some(WatchEvent::Change(first)) = watch.try_next().await.unwrap() else {
            panic!("a change")
        };
        assert_eq!(first.value, "0");
        client.delete("watched").await.unwrap();
        drop(watch);

        let mut seen = BTreeSet::new();
        let mut killed = None;
        for shard in shards(&client) {
            let mut scan = Scan {
                shard,
                limit: 20,
                cursor: 0,
                prefix: b"",
            };
            loop {
                let (_, body) = client
                    .ask_shard(shard, Operation::Scan(scan), options(15))
                    .await
                    .unwrap();
                let (page, entries) = Page::decode(&body).unwrap();
                seen.extend(entries.map(|entry| String::from_utf8(entry.unwrap().key.to_vec()).unwrap()));
                if page.done {
                    break;
                }
                scan.cursor = page.next;
                killed.get_or_insert_with(|| {
                    let leader = cluster.leader(0);
                    cluster.kill(&[leader]);
                    leader
                });
            }
        }
        assert_eq!(seen, keys().collect());
        cluster.restart_well(killed.unwrap());
    });
    // From the log, and then from snapshots.
    cluster.wait_until_alike(3);
    json(&cluster, "snapshot now");
    cluster.stop();
    cluster.start_again();
    cluster.wait_until_alike(3);
    block_on(async { assert_filled(&connect(&cluster.config()).await).await });
}

#[test]
fn a_client_of_a_database_touches_no_other() {
    let cluster = Cluster::start(&["--durability", "memory", "--cores", "2", "--shards", "4"]);
    block_on(async {
        let zero = connect(&cluster.config()).await;
        let client = zero.in_database(4).exactly_once();
        zero.put("key:0", "zero").await.unwrap();
        let mut watch = client.watch("key:").start().await.unwrap();
        assert!(
            client
                .multi_put(keys().map(|key| (key, "1")))
                .await
                .iter()
                .all(Result::is_ok)
        );
        for _ in keys() {
            let event = watch.try_next().await.unwrap();
            assert!(
                matches!(&event, Some(WatchEvent::Change(change)) if change.value == "1"),
                "{event:?}"
            );
        }
        assert_eq!(client.incr("key:0", 1).await.unwrap().counter, 2);
        assert_eq!(client.put("key:0", "3").swap().await.unwrap().previous.unwrap(), "2");
        assert_eq!(client.get("key:0").await.unwrap().value().unwrap(), "3");
        let read = Transaction::new().then(Op::get("key:0"));
        assert_eq!(
            client.transaction(&read).await.unwrap().results[0]
                .value
                .as_ref()
                .unwrap(),
            "3"
        );
        assert_eq!(
            client.keys().stream().try_collect::<Vec<_>>().await.unwrap().len(),
            KEYS
        );

        let guard = client.lock("lock").acquire().await.unwrap();
        assert!(client.lock("lock").holder().await.unwrap().is_some());
        assert!(zero.lock("lock").holder().await.unwrap().is_none());
        guard.release().await.unwrap();
        assert_eq!(client.delete_all().await.unwrap(), KEYS as u64);
        assert_eq!(zero.get("key:0").await.unwrap().value().unwrap(), "zero");
        assert!(matches!(
            zero.in_database(DATABASES).get("key:0").await,
            Err(Error::Rejected(_))
        ));
    });
}

#[test]
fn a_backup_keeps_databases_and_pins() {
    let directory = tempfile::tempdir().unwrap();
    let to = directory.path().display();
    let old = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let lock = Action::Put {
        value: b"owner",
        expiry: Expiry::After(3_600_000),
        pin: true,
    };
    block_on(async {
        let client = connect(&old.config()).await;
        fill(&client).await;
        for database in [0, 2] {
            assert!(is_pinned_after(&client, database, Step::new(b"lock", lock)).await);
        }
    });
    json(&old, &format!("backup create {to}"));
    json(&old, &format!("backup verify {to}"));

    let new = Cluster::start(&["--evict", "--shards", "2", "--max-records", "2000"]);
    block_on(async {
        let client = connect(&new.config()).await;
        assert!(client.multi_put([("replaced", "")]).database(9).await[0].is_ok());
        assert_fails(&new, &format!("backup restore {to}"), 2, "not empty");
        let restored = json(&new, &format!("backup restore {to} --replace"));
        assert_eq!(restored[0]["deleted"], 1, "{restored:?}");
        for database in [0, 2] {
            assert!(is_pinned_after(&client, database, Step::get(b"lock")).await);
            assert!(client.multi_delete(["lock"]).database(database).await[0].is_ok());
        }
        assert_filled(&client).await;

        // Writes to one database evict from all, except what is pinned.
        assert!(is_pinned_after(&client, 2, Step::new(b"lock", lock)).await);
        for round in 0..16 {
            let put = client.multi_put((0..500).map(|number| (format!("{round}:{number}"), "")));
            assert!(put.database(3).await.iter().all(Result::is_ok));
        }
        assert!(client.get("key:0").await.unwrap().entry.is_none());
        assert!(is_pinned_after(&client, 2, Step::get(b"lock")).await);
    });
}

#[test]
fn a_grant_holds_in_its_databases_alone() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    json(
        &cluster,
        "access role set client --grant read,write:app/ --grant read,write@1-2",
    );
    json(&cluster, "access explain client/web write other --database 2");
    assert_fails(&cluster, "access explain client/web write app/a --database 3", 1, "");
    block_on(async {
        let client = crate::access::client(&cluster, "web", "web").await;
        let is_denied = |error: &Error| matches!(error, Error::Rejected(Rejected::PermissionDenied(_)));
        for (database, key, is_allowed) in [
            (0, "app/a", true),
            (0, "other", false),
            (1, "other", true),
            (3, "app/a", false),
        ] {
            let put = client
                .multi_put([(key, "")])
                .database(database)
                .await
                .remove(0)
                .map(drop);
            let get = client.multi_get([key]).database(database).await.remove(0).map(drop);
            let scan = client.keys().prefix(key).database(database);
            for result in [put, get, scan.page(scan.first()).await.map(drop)] {
                assert_eq!(
                    result.as_ref().map_err(is_denied),
                    if is_allowed { Ok(&()) } else { Err(true) },
                    "{database} {key}"
                );
            }
        }
        let count = |databases| client.ask_shard(0, Operation::Count { shard: 0, databases }, options(0));
        assert!(count(0b110).await.is_ok() && count(0b111).await.is_err_and(|error| is_denied(&error)));
    });
}
