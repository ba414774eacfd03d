//! The typed cache and queue read what the clients of earlier releases have stored. `write.rs` in each fixture has written it.

use std::time::Duration;

use generation_client::cache::{Dictionary, Json, Raw, Utf8, Zstd};
use generation_client::{Client, Queue};
use generation_testkit::WAIT_TIMEOUT;
use tokio::time::timeout;

use crate::backups::json;
use crate::load::{block_on, connect};
use crate::processes::Cluster;

const DATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data");

#[test]
fn the_cache_and_the_queue_of_0_7_0_are_read() {
    assert_read("0.7.0", &[("held", 2), ("new", 1), ("released", 2)], &[]);
}

#[test]
fn the_cache_and_the_queue_of_0_8_0_are_read() {
    let jobs = [("delayed", 1), ("held", 2), ("new", 1), ("released", 2)];
    assert_read("0.8.0", &jobs, &[("dead", 1)]);
}

/// `jobs` and `dead_letters` are sorted, and have the number of the next delivery.
fn assert_read(version: &str, jobs: &[(&str, u64)], dead_letters: &[(&str, u64)]) {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    json(
        &cluster,
        &format!("backup restore {DATA}/{version}/typed --timeout 60s"),
    );
    let dictionary = std::fs::read(format!("{DATA}/{version}/typed/pages.dict")).unwrap();
    block_on(async {
        let client = connect(&cluster.config()).await;
        assert_values(&client, Dictionary::new(dictionary).unwrap()).await;
        let queue = client.queue::<Utf8>("jobs").lease(Duration::from_secs(1));
        assert_jobs(&queue, jobs).await;
        assert_jobs(&queue.dead_letters(), dead_letters).await;
    });
}

async fn assert_values(client: &Client, dictionary: Dictionary) {
    let text = client.cache::<Utf8>("c:");
    assert_eq!(text.get("text").await.unwrap().unwrap(), "grüner Tee");
    assert_eq!(text.get("loading").await.unwrap(), None);
    let json = client.cache::<Json<Option<Vec<u32>>>>("c:");
    assert_eq!(json.get("json").await.unwrap(), Some(Some(vec![1, 2])));
    assert_eq!(json.get("absent").await.unwrap(), Some(None));
    let raw = client.cache::<Raw>("c:");
    assert_eq!(
        raw.get("escaped").await.unwrap().unwrap(),
        b"\xffgeneration:loading:0"[..]
    );

    let page = "<h1>Product 1</h1><p>This product is in stock, and is shipped within two working days.</p>";
    let zstd = client.cache_with("c:", Zstd::new(Utf8).dictionary(dictionary));
    assert_eq!(zstd.get("short").await.unwrap().unwrap(), "tea");
    for (key, value) in [("compressed", page.repeat(20)), ("trained", page.to_owned())] {
        assert!(raw.get(key).await.unwrap().unwrap().starts_with(b"\xffGZ1"), "{key}");
        assert_eq!(zstd.get(key).await.unwrap().unwrap(), value);
    }
}

/// The queue must deliver these jobs, and no others.
async fn assert_jobs(queue: &Queue<Utf8>, expected: &[(&str, u64)]) {
    let mut worker = queue.worker();
    let mut received = Vec::new();
    for _ in expected {
        let job = timeout(WAIT_TIMEOUT, worker.recv()).await.unwrap().unwrap();
        received.push((job.value().clone(), job.deliveries()));
        assert!(job.ack().await.unwrap());
    }
    received.sort();
    let received: Vec<_> = received.iter().map(|(job, count)| (job.as_str(), *count)).collect();
    assert_eq!(received, expected);
    assert_eq!(queue.backlog().await.unwrap(), 0);
    assert_eq!(queue.delayed().await.unwrap(), 0);
}
