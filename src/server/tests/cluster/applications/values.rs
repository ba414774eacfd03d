//! Long values, and conditional writes of collections.

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_client::{Client, ClientConfig, CollectionItem, CollectionKind};
use generation_testkit::WAIT_TIMEOUT;
use generation_testkit::processes::Cluster;

use super::{HOUR, cache_of, connect, load, start, start_in_memory, until};

async fn key_count(client: &Client) -> usize {
    client.keys().stream().try_collect::<Vec<_>>().await.unwrap().len()
}

#[tokio::test]
async fn get_and_put_carry_long_values_with_every_option() {
    let cluster = start(1, &["--memory", "512MiB"]);
    let client = connect(&cluster).await.in_database(2);
    // The shortest long value, and one that exceeds any frame.
    let first = "abc".repeat(((8 << 20) + 1) / 3);
    let second = "defgh".repeat((17 << 20) / 5);
    let check = async |value: &str, version, has_ttl| {
        let read = client.get("k").await.unwrap();
        assert!(read.value().is_some_and(|read| read == value), "another value was read");
        assert_eq!(
            (read.version(), read.ttl().map(|ttl| ttl > HOUR / 2 && ttl <= HOUR)),
            (version, has_ttl)
        );
    };
    let written = client.put("k", &first).await.unwrap().version();
    check(&first, written, None).await;
    let put = || client.put("k", &first);
    for refused in [
        put().if_absent(),
        put().if_version(written + 1),
        put().if_value("other"),
    ] {
        assert_eq!(refused.await.unwrap_err().current_version(), Some(written));
    }
    assert_eq!(put().pinned().await.unwrap_err().code(), "invalid_argument");
    let written = client.put("k", &second).if_version(written).await.unwrap().version();
    check(&second, written, None).await;
    let written = put().ttl(HOUR).pinned().await.unwrap().version();
    check(&first, written, Some(true)).await;
    let swapped = client.put("k", &second).keep_ttl().swap().await.unwrap();
    assert!(swapped.previous.unwrap() == first && swapped.previous_version == written);
    check(&second, swapped.write.version(), Some(true)).await;
    let refused = client.multi_get(["k"]).await.remove(0).unwrap_err().to_string();
    assert!(refused.contains("read this key with `get`"), "{refused}");

    let cache = cache_of(&client);
    for value in [&first, "a second load"] {
        assert_eq!(load(&cache, "k", value).await.unwrap().len(), first.len());
    }
    assert_eq!(key_count(&client).await, 2);
}

#[tokio::test]
async fn a_full_cache_makes_room_for_a_value_that_exceeds_its_shards_share() {
    // Database 1 does not evict.
    for (nodes, database) in [("1", 0), ("3", 0), ("3", 1)] {
        let cluster = Cluster::start(&["--evict", "--nodes", nodes, "--shards", "8", "--memory", "48MiB"]);
        if database == 1 {
            let set = cluster
                .command()
                .args(["database", "set", "1", "--policy", "no-evict", "--timeout", "60s"])
                .env("GENERATION_CONFIG", cluster.config())
                .output()
                .unwrap();
            assert!(set.status.success(), "{set:?}");
        }
        let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
        let client = builder.timeout(WAIT_TIMEOUT).connect().await.unwrap().exactly_once();
        for key in 0..1_200 {
            client.put(key.to_string(), vec![7; 50_000]).await.unwrap();
        }
        let long = "v".repeat(12 << 20);
        let database = client.in_database(database);
        database.put("long", &long).await.unwrap();
        let read = database.get("long").await.unwrap();
        assert!(read.value().is_some_and(|read| *read == long));
        let kept = key_count(&client).await;
        assert!(kept > 200, "{kept} entries are left");

        database.put("too long", long.repeat(4)).await.unwrap_err();
        let left = key_count(&client).await;
        assert!(left > kept / 4, "a value that can never fit has left {left} of {kept}");
    }
}

#[tokio::test]
async fn a_cluster_without_long_values_refuses_them_and_the_cache_still_returns_them() {
    let cluster = Cluster::start_without_long_values(&["--shards", "1", "--durability", "memory"]);
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let client = builder.timeout(WAIT_TIMEOUT).connect().await.unwrap();
    let cache = cache_of(&client);
    for long in [(8 << 20) + 1, 9 << 20].map(|len| "v".repeat(len)) {
        for put in [client.put("k", &long), client.put("k", &long).if_absent()] {
            assert_eq!(put.await.unwrap_err().code(), "value_too_large");
        }
        assert_eq!(load(&cache, "k", &long).await.unwrap().len(), long.len());
    }
    assert_eq!(cache.metrics().unstored, 2);
    until(async || key_count(&client).await == 0).await;
}

#[tokio::test]
async fn a_batch_of_the_cache_stores_and_reads_long_values() {
    let cluster = start(1, &["--durability", "memory", "--memory", "256MiB"]);
    let cache = cache_of(&connect(&cluster).await);
    let values = ["v".repeat(9 << 20), "short".to_owned()];
    let loader = async |_| Ok::<_, ()>(values.to_vec());
    cache.get_or_load_many(["long", "short"], loader).await.unwrap();
    let hits = cache.get_or_load_many(["long", "short"], async |_| Err(())).await;
    assert!(hits.is_ok_and(|hits| hits == values), "other values were read");
}

#[tokio::test]
async fn conditional_writes_of_a_collection_lose_no_update() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let score = async || {
        let read = client.collection("rank").await.unwrap();
        read.map_or((0.0, 0), |read| (read.items[0].score().unwrap(), read.meta.version))
    };
    join_all((0..4).map(async |_| {
        let mut increments = 0;
        while increments < 50 {
            let (score, version) = score().await;
            let items = [CollectionItem::scored("tea", score + 1.0)];
            match client
                .load_collection("rank", CollectionKind::SortedSet, &items)
                .if_version(version)
                .await
            {
                Ok(_) => increments += 1,
                Err(error) => assert!(error.current_version() > Some(version), "{error}"),
            }
        }
    }))
    .await;
    let (score, version) = score().await;
    assert_eq!(score.to_string(), "200");

    // Of several parts, the last is refused: a hash's field is no scored member.
    let mut items: Vec<_> = (0..600)
        .map(|n| CollectionItem::scored(format!("{n:01000}"), 1.0))
        .collect();
    items.push(CollectionItem::new("field", "value"));
    let replace = |items| {
        client
            .load_collection("rank", CollectionKind::SortedSet, items)
            .if_version(version)
    };
    assert_eq!(replace(&items).await.unwrap_err().code(), "invalid_argument");
    let written = replace(&items[..600]).await.unwrap();
    let read = client.collection("rank").await.unwrap().unwrap();
    assert_eq!(
        (read.len, read.meta.version, read.expires_at_ms),
        (600, written.version(), None)
    );
    until(async || key_count(&client).await == 1).await;
}
