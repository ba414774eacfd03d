//! The index of an ordered database: its setting, and what it saves the requests by prefix.

use futures_util::TryStreamExt as _;
use generation_client::{Client, Item, WatchEvent};

use crate::backups::{assert_fails, json};
use crate::databases::connect;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT};

/// More keys than one page of a scan examines.
const KEYS: u64 = 18_000;

/// The prefix of ten of them.
const PREFIX: &str = "key:0123";

async fn fill(client: &Client, keys: u64) {
    let client = client.exactly_once();
    for batch in 0..keys / 1_000 {
        let entries = (0..1_000).map(|number| Item::new(format!("key:{batch:02}{number:03}"), "value"));
        assert!(client.multi_put(entries).await.iter().all(Result::is_ok));
    }
}

fn used_bytes(cluster: &Cluster) -> u64 {
    json(cluster, "database list")[0]["used_bytes"].as_u64().unwrap()
}

#[test]
fn a_prefix_takes_one_page_and_one_log_entry_once_its_database_is_ordered() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1", "--durability", "memory"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        fill(&client, KEYS).await;
        let scan = client.keys().prefix(PREFIX);
        let begun = scan.page(scan.first()).await.unwrap();
        let plain_bytes = used_bytes(&cluster);
        assert_eq!(json(&cluster, "database set 0 --ordered")[0]["ordered"], true);
        assert_eq!(used_bytes(&cluster), plain_bytes + 8 * KEYS);

        let built = async { while scan.page(scan.first()).await.unwrap().next.is_some() {} };
        tokio::time::timeout(WAIT_TIMEOUT, built).await.unwrap();
        let rest = scan.page(begun.next.unwrap()).await.unwrap();
        assert_eq!(begun.entries.len() + rest.entries.len(), 10);
        assert_eq!(client.delete_prefix(PREFIX).dry_run().await, Ok(10));

        let mut watch = client.watch(PREFIX).start().await.unwrap();
        assert_eq!(client.delete_prefix(PREFIX).await, Ok(10));
        let mut indexes = Vec::new();
        while indexes.len() < 10 {
            if let WatchEvent::Change(change) = watch.try_next().await.unwrap().unwrap() {
                indexes.push(change.version >> 16);
            }
        }
        assert_eq!(indexes, [indexes[0]; 10]);

        cluster.kill(&[cluster.leader(0)]);
        let left = client.delete_prefix("key:012").timeout(WAIT_TIMEOUT);
        assert_eq!(left.await, Ok(90));
    });
}

#[test]
fn an_index_that_does_not_fit_is_refused_and_one_that_evicts_needs_consent() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "1", "--durability", "memory"]);
    block_on(async { fill(&connect(&cluster.config()).await, 2_000).await });
    let plain_bytes = used_bytes(&cluster);
    let quota_bytes = plain_bytes + 8 * 2_000 - 1;
    json(
        &cluster,
        &format!("database set 0 --policy no-evict --quota {quota_bytes}B"),
    );
    assert_fails(&cluster, "database set 0 --ordered --allow-eviction", 1, "does not fit");
    assert_fails(
        &cluster,
        "database set 0 --ordered --policy evict",
        1,
        "--allow-eviction",
    );
    assert_eq!(json(&cluster, "database list")[0]["ordered"], false);
    json(
        &cluster,
        &format!("database set 0 --ordered --quota {}B", quota_bytes + 1),
    );
    assert_eq!(used_bytes(&cluster), quota_bytes + 1);
    assert_eq!(json(&cluster, "database set 0 --unordered")[0]["ordered"], false);
    assert_eq!(used_bytes(&cluster), plain_bytes);
}
