//! What a client does about nodes that die: its reads, its scans and what it thinks of each node.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use generation_client::{BreakerState, Client, Cursor};

use crate::load::{Load, assert_all_there, block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

const KEYS: usize = 1_000;
const AGE: Duration = Duration::from_secs(30);

fn key(n: usize) -> String {
    format!("key-{n}")
}

/// Reads each key at its ease until `done`; every read must find its entry.
async fn read_until(client: &Client, what: &str, done: impl Fn(&Client) -> bool) {
    let start = Instant::now();
    for n in (0..KEYS).cycle() {
        if done(client) {
            return;
        }
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "in vain: {what}: {:?}",
            client.metrics()
        );
        let read = if n % 2 == 0 {
            client.get(key(n)).stale(AGE).await
        } else {
            client.get(key(n)).read_your_writes().await
        };
        assert!(read.unwrap().is_found(), "{}", key(n));
    }
}

#[test]
fn relaxed_reads_and_scans_go_on_when_a_node_dies_and_return_to_it() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    cluster.wait_until_alike(3);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let written = client.multi_put((0..KEYS).map(|n| (key(n), "v"))).await;
        assert!(written.iter().all(Result::is_ok));
        read_until(&client, "all three to serve reads", |client| {
            client.metrics().nodes.iter().all(|node| node.requests > 100)
        })
        .await;

        let mut scan = client.keys().page_size(50).stream();
        let mut listed = BTreeSet::new();
        for _ in 0..120 {
            listed.insert(scan.next().await.unwrap().unwrap().key);
        }
        let victim = cluster.leader(0);
        cluster.kill(&[victim]);
        let is = |client: &Client, state| client.metrics().nodes[victim - 1].breaker == state;
        // The scan, which nobody polls, may have a page under way there; whoever has is not asked for anything else, and fails no more.
        let asked = Cell::new(0);
        let unasked = Cell::new(0);
        read_until(&client, "the dead node to be left alone", |client| {
            let requests = client.metrics().nodes[victim - 1].requests;
            let is_asked = asked.replace(requests) != requests;
            unasked.set(if is_asked { 0 } else { unasked.get() + 1 });
            is(client, BreakerState::Open) || unasked.get() > 5 * KEYS
        })
        .await;
        for _ in 0..400 {
            listed.insert(scan.next().await.unwrap().unwrap().key);
        }
        // Another program goes on.
        let cursor: Cursor = scan.cursor().unwrap().to_string().parse().unwrap();
        let other = connect(&cluster.config()).await;
        let mut rest = other.keys().page_size(50).resume(cursor).stream();
        while let Some(entry) = rest.next().await {
            listed.insert(entry.unwrap().key);
        }
        for n in 0..KEYS {
            assert!(listed.contains(key(n).as_bytes()), "{}", key(n));
        }
        other.close().await;

        cluster.restart_well(victim);
        let before = client.metrics().nodes[victim - 1].requests;
        read_until(&client, "the node to serve reads again", |client| {
            is(client, BreakerState::Closed) && client.metrics().nodes[victim - 1].requests > before + 50
        })
        .await;
        client.close().await;
    });
    cluster.stop();
}

#[test]
fn the_first_request_after_a_leader_died_goes_to_its_successor() {
    const SHARDS: u16 = 4;
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    cluster.wait_until_alike(3);
    cluster.wait_until_leaders_are_spread(3);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let mut keys = vec![None; usize::from(SHARDS)];
        for n in 0.. {
            let written = client.put(key(n), "v").await.unwrap();
            keys[usize::from(written.meta.shard)].get_or_insert(n);
            if keys.iter().all(Option::is_some) {
                break;
            }
        }
        // Every node leads, so the client is connected to each.
        let before = client.metrics();
        let victim = cluster.leader(0);
        cluster.kill(&[victim]);
        // Without a request: what it knows it was told.
        let start = Instant::now();
        while client
            .known_map()
            .shards
            .iter()
            .any(|shard| shard.leader == victim as u64)
        {
            assert!(start.elapsed() < WAIT_TIMEOUT, "in vain: {:?}", client.known_map());
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        for n in keys.into_iter().flatten() {
            client.put(key(n), "w").await.unwrap();
        }
        let after = client.metrics();
        assert_eq!(
            after.requests - before.requests,
            u64::from(SHARDS),
            "one round trip each"
        );
        assert_eq!((after.redirects, after.retries), (before.redirects, before.retries));
        assert!(after.announced > before.announced, "{after:?}");
        client.close().await;
    });
    cluster.stop();
}

#[test]
fn a_rolling_restart_fails_no_request_of_a_client_with_default_settings() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4"]);
    cluster.wait_until_alike(3);
    let load = Load::start(cluster.config(), "rolling");
    for node in 1..=3 {
        load.wait_for_more(300);
        cluster.restart_well(node);
        load.wait_for_more(300);
        // A majority has to have what this one has missed before the next one goes.
        wait_until("the node to catch up", || {
            (0..4).all(|shard| {
                let replica = cluster.replica(shard, node);
                let lag = replica.and_then(|replica| replica["lag"].as_str()?.parse::<u64>().ok());
                lag.is_some_and(|lag| lag < 64)
            })
        });
    }
    load.wait_for_more(300);
    assert_eq!(load.failures(), [""; 0]);
    let keys = load.finish();
    assert_all_there(&cluster.config(), &keys);
    cluster.stop();
}
