//! Prefixes with a whole `{tag}`, which need only the shard of that tag.

use std::collections::BTreeSet;

use futures_util::TryStreamExt as _;
use generation_client::{Client, WatchEvent, WatchStream};
use generation_proto::slot::slot_of;
use redis::Commands as _;

use crate::backups::{json, run};
use crate::databases::connect;
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

const KEYS: usize = 5;

/// A prefix whose tag has a slot in the last quarter.
fn late_prefix() -> String {
    let mut prefixes = (0..100).map(|number| format!("order:{{user{number}}}:"));
    prefixes.find(|prefix| slot_of(prefix.as_bytes()) >= 12_288).unwrap()
}

async fn fill(client: &Client, prefix: &str) {
    for number in 0..KEYS {
        let client = client.exactly_once();
        client.put(format!("{prefix}{number}"), "placed").await.unwrap();
    }
}

async fn listed(client: &Client, prefix: &str) -> usize {
    let keys = client.keys().prefix(prefix).page_size(2).stream();
    let keys: BTreeSet<_> = keys.map_ok(|entry| entry.key).try_collect().await.unwrap();
    keys.len()
}

/// Takes events until every key has had one.
async fn hear_all(watch: &mut WatchStream) {
    let mut keys = BTreeSet::new();
    while keys.len() < KEYS {
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap();
        if let WatchEvent::Change(change) = event.unwrap().unwrap() {
            keys.insert(change.key);
        }
    }
}

#[test]
fn every_front_end_serves_a_tag_while_other_shards_are_down() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "3"]);
    json(&cluster, "cluster config set replication 1");
    json(&cluster, "cluster rebalance --wait 2m");
    let prefix = &late_prefix();
    block_on(async {
        let client = connect(&cluster.config()).await;
        fill(&client, prefix).await;
        let owner = cluster.leader(2);
        let mut others = [0, 1].map(|shard| cluster.leader(shard)).into_iter();
        cluster.kill(&[others.find(|node| *node != owner).unwrap()]);

        assert_eq!(listed(&client, prefix).await, KEYS);
        hear_all(&mut client.watch(prefix).with_entries().start().await.unwrap()).await;
        assert_eq!(client.delete_prefix(prefix).dry_run().await, Ok(KEYS as u64));

        let url = format!("redis://:{}@{}/0", cluster.token(), cluster.redis(owner));
        let mut redis = redis::Client::open(url).unwrap().get_connection().unwrap();
        let pattern = format!("{prefix}*");
        assert_eq!(redis.keys::<_, Vec<String>>(&pattern).unwrap().len(), KEYS);
        let mut scanned = BTreeSet::new();
        let mut next = Some(0);
        while let Some(cursor) = next {
            let mut scan = redis::cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(2);
            let (cursor, keys): (u64, Vec<String>) = scan.query(&mut redis).unwrap();
            scanned.extend(keys);
            next = Some(cursor).filter(|cursor| *cursor != 0);
        }
        assert_eq!(scanned.len(), KEYS);

        let api = Api::of(&cluster, owner);
        let path = format!("/v1/keys?prefix={}", prefix.replace('{', "%7B").replace('}', "%7D"));
        let lines = api.ask(&format!("GET {path}"));
        assert_eq!(lines.ok().split_inclusive(|byte| *byte == b'\n').count(), KEYS + 1);
        let mut events = api.stream(&format!("GET {}&entries=true", path.replace("keys", "watch")), &[]);
        while events.event().0["event"] != "put" {}
        assert_eq!(api.ask(&format!("DELETE {path}")).ok_json()["count"], KEYS);

        fill(&client, prefix).await;
        assert_eq!(client.delete_prefix(prefix).await, Ok(KEYS as u64));
        assert_eq!(listed(&client, prefix).await, 0);
    });
}

#[test]
fn clients_follow_a_tag_through_a_split_and_changes_of_placement() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "2"]);
    wait_until("a cluster that can split", || {
        run(&cluster, "cluster split 1 --dry-run").status.success()
    });
    let prefix = &late_prefix();
    block_on(async {
        let writer = connect(&cluster.config()).await;
        let watcher = connect(&cluster.config()).await;
        let mut watch = watcher.watch(prefix).with_entries().start().await.unwrap();
        let mut shards = BTreeSet::new();
        for change in [
            "database set 0 --unsharded",
            "database set 0 --sharded",
            "cluster split --to 4 --wait 5m --timeout 60s",
        ] {
            // Neither knows of the change.
            let lister = connect(&cluster.config()).await;
            let deleter = connect(&cluster.config()).await;
            json(&cluster, change);
            fill(&writer, prefix).await;
            shards.insert(writer.get(format!("{prefix}0")).await.unwrap().meta.shard);
            hear_all(&mut watch).await;
            assert_eq!(listed(&lister, prefix).await, KEYS, "{change}");
            assert_eq!(deleter.delete_prefix(prefix).await, Ok(KEYS as u64), "{change}");
            hear_all(&mut watch).await;
        }
        assert_eq!(shards.len(), 3, "each change has moved the tag");
    });
}
