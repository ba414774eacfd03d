//! Shards that are split in real clusters, under their clients and through failures.

mod copies;
mod quotas;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::process::Command;
use std::sync::{Mutex, Once};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_backup::{
    CreateOptions, DataDirectory, Existing, PolicyChoice, Progress, RestoreOptions, Source, create, destination,
    restore,
};
use generation_client::{Client, ClientConfig, Op, Transaction, WatchEvent, WatchStream};
use redis::Commands as _;

use crate::backups::{Entries, assert_fails, entries, fill, json, run};
use crate::databases::connect;
use crate::http::wire::Api;
use crate::load::{Load, assert_all_there, block_on};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// A cluster that is ready to split.
fn start(options: &str) -> Cluster {
    let cluster = Cluster::start(&options.split(' ').collect::<Vec<_>>());
    wait_until("a cluster that can split", || {
        run(&cluster, "cluster split 0 --dry-run").status.success()
    });
    cluster
}

fn split(cluster: &Cluster, shards: usize) {
    let said = json(cluster, &format!("cluster split --to {shards} --wait 5m --timeout 60s"));
    assert_eq!(said[0]["shards"], shards);
}

fn keys() -> impl Iterator<Item = String> {
    (0..32).map(|number| format!("key:{number}"))
}

/// Takes changes until every key has its last count, and requires each count to follow the one before.
async fn hear_counts(watch: &mut WatchStream, last: &BTreeMap<String, i64>) {
    let mut heard = BTreeMap::new();
    while heard != *last {
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next())
            .await
            .unwrap()
            .unwrap();
        let Some(WatchEvent::Change(change)) = event else {
            panic!("{event:?}")
        };
        let count = heard
            .entry(String::from_utf8(change.key.to_vec()).unwrap())
            .or_insert(0);
        *count += 1;
        assert_eq!(change.value, count.to_string(), "{change:?}");
    }
}

#[test]
fn counters_watches_and_a_near_cache_see_every_write_once_and_in_order() {
    let cluster = start("--nodes 3 --cores 2 --shards 1");
    let config = cluster.config();
    std::thread::scope(|scope| {
        block_on(async {
            let client = connect(&config).await.exactly_once();
            let cached = Client::builder()
                .config(ClientConfig::load(&config).unwrap())
                .timeout(WAIT_TIMEOUT);
            let cached = cached.near_cache("key:", 1 << 20).connect().await.unwrap();
            let mut watch = client.watch("key:").patience(WAIT_TIMEOUT).start().await.unwrap();
            let splitter = scope.spawn(|| split(&cluster, 4));
            let count = async |key: String| {
                let mut count = 0;
                let mut version = 0;
                let mut rounds_after = 0;
                while rounds_after < 2 {
                    rounds_after += usize::from(splitter.is_finished());
                    let reply = client.incr(&key, 1).await.unwrap();
                    assert!(
                        reply.counter == count + 1 && reply.version() > version,
                        "{key}: {reply:?}"
                    );
                    (count, version) = (reply.counter, reply.version());
                    cached.get(&key).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                (key, count)
            };
            let last: BTreeMap<String, i64> = join_all(keys().map(count)).await.into_iter().collect();
            hear_counts(&mut watch, &last).await;
            for (key, count) in &last {
                let fresh = async {
                    while *cached.get(key).await.unwrap().value().unwrap() != count.to_string() {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                };
                tokio::time::timeout(WAIT_TIMEOUT, fresh).await.unwrap();
            }
            assert_eq!(client.known_map().shards.len(), 4);
        });
    });
}

#[test]
fn no_write_is_lost_when_nodes_die_during_splits() {
    let mut cluster = start("--nodes 3 --shards 1");
    let stored = fill(&cluster, "key:", 2_000);
    let load = Load::start(cluster.config(), "kept");
    let leader = cluster.leader(0);
    json(&cluster, "cluster split --to 2 --timeout 60s");
    load.wait_for_more(50);
    cluster.kill(&[leader]);
    cluster.restart_well(leader);
    let splits = |cluster: &Cluster, options: &str| {
        wait_until("a split", || {
            run(cluster, &format!("cluster split {options}")).status.success()
        });
    };
    splits(&cluster, "--to 2 --wait 5m");
    splits(&cluster, "--to 3");
    load.wait_for_more(100);
    cluster.kill(&[1, 2, 3]);
    cluster.wait_for_end();
    let written = load.finish();
    cluster.start_again();
    splits(&cluster, "--to 3 --wait 5m");

    json(&cluster, "snapshot now");
    cluster.stop();
    cluster.start_again();
    cluster.wait_until_alike(3);
    assert_all_there(&cluster.config(), &written);
    let mut listed = entries(&cluster);
    listed.retain(|key, _| key.starts_with("key:"));
    assert!(listed == stored);
}

#[test]
fn what_clients_hold_from_before_a_split_is_good_afterwards() {
    let cluster = start("--nodes 3 --shards 2");
    let stored = fill(&cluster, "entry:", 400);
    json(&cluster, "database set 1 --unsharded");
    let url = |database| format!("redis://:{}@{}/{database}", cluster.token(), cluster.redis(2));
    let [mut sharded, mut unsharded] =
        [0, 1].map(|database| redis::Client::open(url(database)).unwrap().get_connection().unwrap());
    let pairs: Vec<(String, u8)> = keys().map(|key| (key, 1)).collect();
    wait_until("an unsharded database", || unsharded.mset::<_, _, ()>(&pairs).is_ok());
    let mut scan = |cursor: u64| -> (u64, Vec<String>) {
        redis::cmd("SCAN")
            .arg(cursor)
            .arg("MATCH")
            .arg("entry:*")
            .arg("COUNT")
            .arg(20)
            .query(&mut sharded)
            .unwrap()
    };
    let (mut cursor, mut scanned) = scan(0);
    let api = Api::of(&cluster, 1);
    let keyed = |key: &str| {
        let header = format!("Idempotency-Key: {key}");
        let mut reply = api
            .send(&format!("POST /v1/incr/keyed-{key}"), &[&header], b"")
            .ok_json();
        (reply["value"].take(), reply["version"].take())
    };
    let first: Vec<_> = keys().map(|key| keyed(&key)).collect();

    block_on(async {
        let [client, deleter] = [connect(&cluster.config()).await, connect(&cluster.config()).await];
        // It stays open, so that the nodes keep the changes.
        let paused = client.watch("key:").start().await.unwrap();
        let token = paused.token().clone();
        let scan = client.keys().prefix("entry:").page_size(20);
        let page = scan.page(scan.first()).await.unwrap();
        let locks = join_all(keys().take(8).map(async |key| {
            client
                .lock(format!("lock-{key}"))
                .ttl(WAIT_TIMEOUT)
                .acquire()
                .await
                .unwrap()
        }))
        .await;
        let mut versions = Vec::new();
        for key in keys() {
            versions.push(client.incr(key, 1).await.unwrap().version());
        }

        let mut splitting = cluster.command();
        splitting
            .env("GENERATION_CONFIG", cluster.config())
            .args("cluster split --to 5 --wait 5m".split(' '));
        // The locks are renewed meanwhile.
        let output = tokio::task::spawn_blocking(move || splitting.output())
            .await
            .unwrap()
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        for (key, version) in keys().zip(versions) {
            assert!(client.put(key, "2").if_version(version).await.unwrap().version() > version);
        }
        let mut watch = client.watch("key:").resume(token).start().await.unwrap();
        hear_counts(&mut watch, &keys().map(|key| (key, 2)).collect()).await;
        let rest: Vec<_> = scan.resume(page.next.unwrap()).stream().try_collect().await.unwrap();
        let listed: BTreeSet<_> = page.entries.into_iter().chain(rest).map(|entry| entry.key).collect();
        assert!(listed.iter().eq(stored.keys()));
        for lock in locks {
            lock.release().await.unwrap();
        }
        assert_eq!(deleter.delete_prefix("key:").await.unwrap(), 32);
    });

    assert_eq!(keys().map(|key| keyed(&key)).collect::<Vec<_>>(), first);
    while cursor != 0 {
        let (next, keys) = scan(cursor);
        cursor = next;
        scanned.extend(keys);
    }
    assert!(BTreeSet::from_iter(&scanned).into_iter().eq(stored.keys()));
    assert_eq!(redis::cmd("DBSIZE").query::<usize>(&mut sharded).unwrap(), 400 + 32);
    assert_eq!(
        unsharded.mget::<_, Vec<u8>>(keys().collect::<Vec<_>>()).unwrap(),
        [1; 32]
    );
    assert_eq!(redis::cmd("DBSIZE").query::<usize>(&mut unsharded).unwrap(), 32);

    check_cluster_clients(&cluster, &stored);
}

/// Clients in cluster mode find every slot, and the entries.
fn check_cluster_clients(cluster: &Cluster, stored: &Entries) {
    let seed = format!("redis://:{}@{}", cluster.token(), cluster.redis_cluster(1));
    let mut direct = redis::Client::open(seed.as_str()).unwrap().get_connection().unwrap();
    let slots: Vec<Vec<redis::Value>> = redis::cmd("CLUSTER").arg("SLOTS").query(&mut direct).unwrap();
    let number = |value: &redis::Value| {
        if let redis::Value::Int(number) = value {
            *number
        } else {
            panic!("{value:?}")
        }
    };
    assert_eq!(
        slots
            .iter()
            .map(|range| number(&range[1]) + 1 - number(&range[0]))
            .sum::<i64>(),
        16_384
    );
    let mut routed = redis::cluster::ClusterClient::new([seed])
        .unwrap()
        .get_connection()
        .unwrap();
    for (key, value) in stored.iter().take(64) {
        assert_eq!(routed.get::<_, String>(key).unwrap(), *value);
    }
}

#[test]
fn backups_from_before_during_and_after_splits_have_every_entry() {
    let directory = tempfile::tempdir().unwrap();
    let to = directory.path().display();
    let mut cluster = start("--nodes 3 --shards 1");
    let stored = fill(&cluster, "key:", 1_000);
    let back_up = |cluster: &Cluster| {
        json(cluster, &format!("backup create {to}"))[0]["id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let mut ids = vec![back_up(&cluster)];
    json(&cluster, "cluster split --to 3");
    ids.push(back_up(&cluster));
    split(&cluster, 3);
    ids.push(back_up(&cluster));
    json(&cluster, "snapshot now");
    cluster.stop();

    let other = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    let sources = ids.iter().map(|id| format!("{to} --id {id}"));
    for source in sources.chain([cluster.node(1).display().to_string()]) {
        json(&other, "kv delete --prefix key:");
        json(&other, &format!("backup restore {source}"));
        assert!(entries(&other) == stored, "{source}");
    }
}

#[test]
fn a_backup_has_the_shards_that_were_split_off_after_it_began() {
    let cluster = start("--nodes 3 --shards 2");
    let stored = fill(&cluster, "key:", 1_000);
    let config = cluster.config();
    let program = cluster.command().get_program().to_owned();
    let once = Once::new();
    // The first shard's image is being read, and the second's is not taken yet.
    let observer = |_| {
        once.call_once(|| {
            // One after the other, so that the second shard's child is the last.
            for shard in [0, 1] {
                let mut command = Command::new(&program);
                let line = format!("cluster split {shard} --wait 5m --timeout 60s");
                let output = command.env("GENERATION_CONFIG", &config).args(line.split(' ')).output();
                assert!(output.as_ref().unwrap().status.success(), "{output:?}");
            }
        });
    };
    let options = CreateOptions {
        rate: NonZeroU64::new(1 << 30),
        timeout: 10 * WAIT_TIMEOUT,
        recipients_file: None,
        allow_unencrypted: false,
    };
    let to = destination::open(cluster.data().join("backups").to_str().unwrap()).unwrap();
    let manifest = block_on(async { create(&connect(&config).await, &*to, options, &observer).await.unwrap() });
    assert_eq!(manifest.shards.len(), 4);
    json(&cluster, "kv delete --prefix key:");
    let restored = json(&cluster, "backup restore data/backups");
    assert!(entries(&cluster) == stored, "{restored:?}");
}

#[test]
fn a_restore_is_whole_although_shards_are_split_in_each_of_its_stages() {
    let mut origin = Cluster::start(&["--shards", "1"]);
    let mut stored = fill(&origin, "key:", 500);
    let highest = block_on(async {
        let client = connect(&origin.config()).await;
        let mut highest = 0;
        for key in keys().map(|key| format!("pinned-{key}")) {
            let pin = Transaction::new().then(Op::put(&key, "kept").ttl(100 * WAIT_TIMEOUT).pinned());
            highest = client.transaction(&pin).await.unwrap().results[0].version;
            stored.insert(key, "kept".to_owned());
        }
        highest
    });
    json(&origin, "snapshot now");
    origin.stop();

    let cluster = start("--nodes 3 --shards 1");
    fill(&cluster, "replaced:", 10_000);
    let source = Source::Snapshots(DataDirectory::open(&origin.node(1)).unwrap());
    let options = RestoreOptions {
        prefix: Vec::new(),
        database: None,
        existing: Existing::Replace,
        policy: PolicyChoice::Keep,
        allow_eviction: false,
        allow_emptying: false,
        dry_run: false,
        checkpoint: cluster.data().join("checkpoint"),
        resume: false,
        rate: None,
        timeout: WAIT_TIMEOUT,
    };
    // The restore and its client stand still meanwhile, so they go on with the old map.
    let stages = Mutex::new(Vec::new());
    let config = cluster.config();
    let program = cluster.command().get_program().to_owned();
    let observer = |progress: Progress| {
        let mut stages = stages.lock().unwrap();
        if !stages.contains(&progress.stage) {
            stages.push(progress.stage);
            let line = format!("cluster split --to {} --wait 5m --timeout 60s", stages.len() + 1);
            let mut command = Command::new(&program);
            let output = command.env("GENERATION_CONFIG", &config).args(line.split(' ')).output();
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        }
    };
    block_on(async {
        let client = connect(&cluster.config()).await;
        restore(&client, &source, &options, &observer, async |_| unreachable!())
            .await
            .unwrap();
        for key in keys() {
            assert!(client.get(key).await.unwrap().version() > highest);
        }
    });
    assert_eq!(stages.lock().unwrap().len(), 3);
    assert!(entries(&cluster) == stored);
}

#[test]
fn an_interrupted_restore_is_resumed_after_a_split() {
    let cluster = start("--nodes 3 --shards 1");
    let stored = fill(&cluster, "key:", 5_000);
    json(&cluster, "backup create data/backups");
    fill(&cluster, "replaced:", 10);
    let line = "backup restore data/backups --replace --checkpoint data/checkpoint";
    let mut slow = cluster.command();
    slow.env("GENERATION_CONFIG", cluster.config());
    let mut slow = slow.args(line.split(' ')).args(["--rate", "64KiB"]).spawn().unwrap();
    wait_until("a checkpoint", || cluster.data().join("checkpoint").exists());
    slow.kill().unwrap();
    slow.wait().unwrap();
    split(&cluster, 2);
    json(&cluster, &format!("{line} --resume"));
    assert!(entries(&cluster) == stored);
}

#[test]
fn a_join_gives_advice_which_auto_split_follows() {
    let mut cluster = start("--nodes 3 --shards 1");
    let stored = fill(&cluster, "key:", 200);
    assert_fails(&cluster, "cluster split 7", 1, "no shard 7");
    let capacity = |cluster: &Cluster| json(cluster, "cluster status").remove(0)["capacity"].take();
    assert!(capacity(&cluster)["advised_shards"].is_null());
    let setting = run(&cluster, "cluster config get auto_split").stdout;
    assert_eq!(String::from_utf8_lossy(&setting).trim(), "auto_split off");

    json(&cluster, "dev add-node --data data");
    wait_until("advice", || capacity(&cluster)["advised_shards"] == 4);
    let before = capacity(&cluster)["usable_bytes"].as_u64().unwrap();
    json(&cluster, "cluster config set auto_split 1s");
    wait_until("the splits", || capacity(&cluster)["advised_shards"].is_null());
    assert!(capacity(&cluster)["usable_bytes"].as_u64().unwrap() > before * 13 / 10);
    assert!(entries(&cluster) == stored);
    cluster.stop();
}

#[test]
fn a_subscriber_to_keyspace_events_stays_and_hears_of_the_new_shard() {
    let cluster = start("--nodes 3 --shards 1 --notify-keyspace-events EA");
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(1))).unwrap();
    let mut connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut events = connection.as_pubsub();
    events.subscribe("__keyevent@0__:set").unwrap();
    split(&cluster, 2);
    let mut writer = client.get_connection().unwrap();
    for key in keys() {
        writer.set::<_, _, ()>(&key, 1).unwrap();
        assert_eq!(events.get_message().unwrap().get_payload::<String>().unwrap(), key);
    }
}

#[test]
fn collections_and_blocked_clients_cross_a_split() {
    let cluster = start("--nodes 3 --shards 1");
    let connect = |node| {
        let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(node))).unwrap();
        let connection = client.get_connection().unwrap();
        connection.set_read_timeout(Some(4 * WAIT_TIMEOUT)).unwrap();
        connection
    };
    let mut writer = connect(1);
    let elements = (0..2_000_u32).collect::<Vec<_>>();
    for key in keys().take(8) {
        writer.rpush::<_, _, ()>(key, &elements).unwrap();
    }
    std::thread::scope(|scope| {
        let wait = |key: String| {
            scope.spawn(move || {
                connect(2)
                    .blpop::<_, (String, u8)>(format!("queue-{key}"), 0.0)
                    .unwrap()
            })
        };
        let waiters: Vec<_> = keys().take(8).map(wait).collect();
        split(&cluster, 3);
        for (key, waiter) in keys().zip(waiters) {
            writer.rpush::<_, _, ()>(format!("queue-{key}"), 7).unwrap();
            assert_eq!(waiter.join().unwrap().1, 7);
            assert_eq!(writer.lrange::<_, Vec<u32>>(key, 0, -1).unwrap(), elements);
        }
    });
}

#[test]
fn functions_cross_a_split_and_a_backup_has_their_newest_code() {
    let cluster = start("--nodes 3 --shards 1");
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(1))).unwrap();
    let mut connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(4 * WAIT_TIMEOUT)).unwrap();
    let load = |connection: &mut redis::Connection, step: u8| {
        let body = format!("return redis.call('INCRBY', keys[1], {step})");
        let source = format!("#!lua name=counters\nredis.register_function('add', function(keys) {body} end)");
        let mut command = redis::cmd("FUNCTION");
        command.arg("LOAD").arg("REPLACE").arg(source);
        assert_eq!(command.query::<String>(connection).unwrap(), "counters");
    };
    let assert_adds_up_to = |connection: &mut redis::Connection, sum: u8| {
        for key in keys() {
            let mut command = redis::cmd("FCALL");
            command.arg("add").arg(1).arg(&key);
            assert_eq!(command.query::<u8>(connection).unwrap(), sum, "{key}");
        }
    };
    load(&mut connection, 1);
    assert_adds_up_to(&mut connection, 1);
    split(&cluster, 3);
    assert_adds_up_to(&mut connection, 2);

    // The new shards keep their copies of the first code.
    load(&mut connection, 10);
    assert_adds_up_to(&mut connection, 12);
    json(&cluster, "backup create data/backups");
    redis::cmd("FUNCTION")
        .arg("FLUSH")
        .query::<()>(&mut connection)
        .unwrap();
    json(&cluster, "backup restore data/backups --replace");
    assert_adds_up_to(&mut connection, 22);
}

#[test]
fn a_split_needs_the_nodes_of_its_shard_and_no_others() {
    let mut cluster = start("--nodes 4 --shards 1");
    let stored = fill(&cluster, "key:", 100);
    json(&cluster, "cluster rebalance --wait 5m");
    let plan = json(&cluster, "cluster split --to 2 --dry-run")[0]["plan"].to_string();
    let nodes = plan.split_once("on nodes").unwrap().1;
    let (holders, others): (Vec<usize>, Vec<usize>) = (1..=4).partition(|node| nodes.contains(&node.to_string()));

    cluster.kill(&[holders[0]]);
    wait_until("a refusal", || {
        let refusal = run(&cluster, "cluster split --to 2 --dry-run").stderr;
        String::from_utf8_lossy(&refusal).contains(&format!("node {} is down", holders[0]))
    });
    cluster.restart_well(holders[0]);
    json(&cluster, "cluster rebalance --wait 5m");
    cluster.kill(&others);
    wait_until("a split without the other node", || {
        run(&cluster, "cluster split --to 2 --dry-run").status.success()
    });
    split(&cluster, 2);
    assert!(entries(&cluster) == stored);
}

#[test]
fn a_split_that_may_wait_outlasts_a_short_absence_of_a_node() {
    let mut cluster = start("--nodes 3 --shards 1");
    cluster.kill(&[3]);
    wait_until("a refusal", || {
        let refusal = run(&cluster, "cluster split --to 2 --dry-run").stderr;
        String::from_utf8_lossy(&refusal).contains("node 3 is down")
    });
    let mut command = cluster.command();
    command.env("GENERATION_CONFIG", cluster.config());
    let mut splitting = command
        .args("cluster split --to 2 --wait 5m".split(' '))
        .spawn()
        .unwrap();
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(splitting.try_wait().unwrap(), None);
    cluster.restart_well(3);
    assert!(splitting.wait().unwrap().success());
}
