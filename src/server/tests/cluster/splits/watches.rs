//! Watches of single keys, which follow their keys through two generations of shards and to a new node.

use super::*;

const WATCHES: usize = 200;

/// Increments a watched counter until `is_over`, and requires an event for each count.
async fn count(client: &Client, key: String, mut watch: WatchStream, is_over: impl Fn() -> bool) {
    let mut rounds_after = 0;
    while rounds_after < 2 {
        rounds_after += usize::from(is_over());
        let written = client.incr(&key, 1).await.unwrap().counter;
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next()).await;
        let Ok(Ok(Some(WatchEvent::Change(change)))) = event else {
            panic!("{key}, count {written}: {event:?}")
        };
        assert_eq!(change.value, written.to_string(), "{change:?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

#[test]
fn watches_of_keys_hear_every_change_once_while_a_cluster_grows() {
    let cluster = start("--nodes 3 --cores 2 --shards 2");
    std::thread::scope(|scope| {
        block_on(async {
            let client = connect(&cluster.config()).await.exactly_once();
            let watch = async |number| {
                let key = format!("key:{number}");
                let watch = client.watch_key(&key).patience(WAIT_TIMEOUT).start().await.unwrap();
                (key, watch)
            };
            let watches = join_all((0..WATCHES).map(watch)).await;
            let grower = scope.spawn(|| {
                split(&cluster, 8);
                json(&cluster, "dev add-node --data data");
                json(&cluster, "cluster rebalance --wait 5m --timeout 60s");
            });
            let counts = watches
                .into_iter()
                .map(|(key, watch)| count(&client, key, watch, || grower.is_finished()));
            join_all(counts).await;
            assert_eq!(client.known_map().shards.len(), 8);
        });
    });
}

#[test]
fn a_watch_that_resumes_or_starts_with_a_map_from_before_a_split_neither_repeats_nor_reports_a_gap() {
    /// In the upper half of the slots.
    const KEY: &str = "a";
    let cluster = start("--nodes 1 --shards 1");
    block_on(async {
        let config = cluster.config();
        let client = connect(&config).await.exactly_once();
        let late = join_all([(); 3].map(|()| connect(&config))).await;
        let mut through = client.watch(KEY).patience(WAIT_TIMEOUT).start().await.unwrap();
        // The clients do not run meanwhile, so the late ones keep their maps.
        split(&cluster, 2);
        client.incr(KEY, 1).await.unwrap();
        let of_key = client.watch_key(KEY).with_entries().patience(WAIT_TIMEOUT);
        let mut after = of_key.start().await.unwrap();
        let counted = BTreeMap::from([(KEY.to_owned(), 1)]);
        hear_counts(&mut through, &counted).await;
        hear_counts(&mut after, &counted).await;
        assert_eq!(after.try_next().await.unwrap(), Some(WatchEvent::Listed { shard: 1 }));

        assert!(late.iter().all(|client| client.known_map().shards.len() == 1));
        let watches = [
            late[0].watch(KEY).resume(through.token().clone()),
            late[1].watch_key(KEY).with_entries().resume(after.token().clone()),
            late[2].watch(KEY),
        ];
        let watches = join_all(watches.map(|watch| watch.patience(WAIT_TIMEOUT).start())).await;
        client.incr(KEY, 1).await.unwrap();
        for watch in watches {
            let event = tokio::time::timeout(WAIT_TIMEOUT, watch.unwrap().try_next()).await;
            assert!(
                matches!(&event, Ok(Ok(Some(WatchEvent::Change(change)))) if change.value == "2"),
                "{event:?}"
            );
        }
    });
}
