//! The entries that are in use survive a change of leader.

use std::time::Duration;

use generation_client::Client;

use crate::load::{block_on, connect};
use crate::processes::{Cluster, wait_until};

fn keys(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{name}-{number}")).collect()
}

fn with_client<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Client) -> T) -> T {
    block_on(async {
        let client = connect(&cluster.config()).await;
        let result = work(&client.exactly_once()).await;
        client.close().await;
        result
    })
}

async fn fill(client: &Client, keys: &[String]) {
    for some in keys.chunks(100) {
        for result in client.multi_put(some.iter().map(|key| (key, "value"))).await {
            result.unwrap();
        }
    }
}

/// Fills the shard, and reads its oldest entries for a while. Returns those.
fn prepare(cluster: &Cluster, name: &str) -> Vec<String> {
    let hot = keys(&format!("{name}-hot"), 200);
    with_client(cluster, async |client| {
        fill(client, &hot).await;
        fill(client, &keys(&format!("{name}-cold"), 1_600)).await;
        for _ in 0..6 {
            assert!(client.multi_get(&hot).await.iter().all(Result::is_ok));
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
    });
    cluster.wait_until_alike(3);
    hot
}

/// How many of `hot` are left after new entries have taken the place of a third of all.
fn survivors(cluster: &Cluster, hot: &[String]) -> usize {
    with_client(cluster, async |client| {
        fill(client, &keys(&format!("new-{}", hot[0]), 800)).await;
        let results = client.multi_get(hot).await;
        results
            .into_iter()
            .filter(|read| read.as_ref().unwrap().value().is_some())
            .count()
    })
}

#[test]
fn entries_in_use_survive_a_failover_and_the_return_of_a_restarted_leader() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1", "--max-records", "2000"]);
    cluster.wait_until_alike(3);

    let hot = prepare(&cluster, "a");
    let first = cluster.leader(0);
    cluster.kill(&[first]);
    wait_until("another leader", || cluster.leader(0) != first);
    assert_eq!(survivors(&cluster, &hot), hot.len());
    cluster.restart_well(first);
    cluster.wait_until_alike(3);

    // Every replica restarts in turn, so whichever leads has seen none of the reads.
    let hot = prepare(&cluster, "b");
    for node in 1..=3 {
        cluster.restart_well(node);
        wait_until("the eviction order to be fetched", || {
            let stats = with_client(&cluster, async |client| client.stats_of(node as u64).await);
            stats.is_ok_and(|stats| stats.get("shard.0.recency_pending") == Some(0))
        });
    }
    assert_eq!(survivors(&cluster, &hot), hot.len());
    cluster.stop();
}
