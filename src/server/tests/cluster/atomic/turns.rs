//! Concurrent read-modify-write calls of one client.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::{join_all, try_join_all};
use generation_client::{Client, Error, Op, WatchEvent};

use super::requests::number;
use super::{connect, soon};
use crate::load::block_on;
use crate::processes::Cluster;

/// Reads all keys and increments the first. `calls` counts the calls of the closure.
async fn increment(client: &Client, keys: &[&str], calls: &Cell<u32>) -> Result<(), Error> {
    let update = client.update(keys).run(|entries, writes| {
        calls.set(calls.get() + 1);
        writes.push(Op::put(keys[0], (number(entries[0].as_ref()) + 1).to_string()));
        Ok(())
    });
    update.await
}

async fn stored(client: &Client, key: &str) -> i64 {
    number(client.get(key).await.unwrap().entry.as_ref())
}

#[test]
fn updates_take_turns_at_the_keys_that_they_write() {
    let cluster = Cluster::start(&["--shards", "2", "--durability", "memory"]);
    block_on(async {
        let client = connect(&cluster).await.exactly_once();
        let calls = Cell::new(0);
        increment(&client, &["stock"], &calls).await.unwrap();
        let before = client.metrics().requests;
        let burst = (0..256).map(|_| increment(&client, &["stock"], &calls));
        try_join_all(burst).await.unwrap();
        let requests = client.metrics().requests - before;
        assert!(requests <= 4 * 256, "{requests} requests");
        assert_eq!(stored(&client, "stock").await, 257);

        calls.set(0);
        let readers = (0..64).map(async |n| increment(&client, &[&format!("{{t}}{n}"), "{t}shared"], &calls).await);
        try_join_all(readers).await.unwrap();
        assert_eq!(
            calls.get(),
            64,
            "updates have waited for a key that none of them writes"
        );
    });
}

#[test]
fn paused_and_dropped_updates_block_no_other() {
    let cluster = Cluster::start(&["--shards", "2", "--durability", "memory"]);
    block_on(async {
        let client = connect(&cluster).await;
        for (key, is_dropped) in [("paused", false), ("dropped", true)] {
            let keys = [key];
            let calls = Cell::new(0);
            // So many that their delays would exceed the timeout if they added up.
            let mut burst = Box::pin(join_all((0..1500).map(|_| increment(&client, &keys, &calls))));
            while calls.get() < 1500 {
                assert!(
                    tokio::time::timeout(Duration::from_millis(1), &mut burst)
                        .await
                        .is_err()
                );
            }
            let paused = (!is_dropped).then_some(burst);
            soon(increment(&client, &keys, &calls)).await.unwrap();
            if let Some(burst) = paused {
                assert!(burst.await.iter().all(Result::is_ok));
                assert_eq!(stored(&client, key).await, 1501);
            }
        }
    });
}

/// Such a put uploads its value again if the entry has changed, and gives up after eight uploads.
#[test]
fn puts_of_large_values_that_keep_the_expiry_take_turns() {
    let cluster = Cluster::start(&["--shards", "1", "--durability", "memory", "--memory", "512MiB"]);
    block_on(async {
        let client = connect(&cluster).await;
        let value = vec![7; (8 << 20) + 1];
        let mut changes = client.watch("large:staging:").keys_only().start().await.unwrap();
        let puts = (0..4).map(|_| client.put("large", &value).keep_ttl().into_future());
        try_join_all(puts).await.unwrap();
        client.put("large:staging:end", "").await.unwrap();
        let mut uploads = BTreeSet::new();
        while let Some(WatchEvent::Change(change)) = soon(changes.try_next()).await.unwrap()
            && change.key != "large:staging:end"
        {
            uploads.insert(change.key);
        }
        // Without turns there are ten. A stall of this process can cause one more than four.
        assert!((4..8).contains(&uploads.len()), "{} uploads", uploads.len());
    });
}
