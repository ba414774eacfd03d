//! Hits, codecs and invalidation.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{FutureExt as _, TryStreamExt as _};
use generation_client::WatchEvent;
use generation_client::cache::{CacheError, Json, Raw, Utf8, Zstd};

use super::{HOUR, Paused, builder, cache_of, connect, load, start_in_memory, until, waiter};

#[tokio::test]
async fn values_are_typed_and_one_of_another_format_is_loaded_again() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await.in_database(3);
    let cache = client.cache::<Json<Vec<u32>>>("c:").ttl(HOUR);
    client.put("c:k", "an earlier format").await.unwrap();
    assert!(matches!(cache.get("k").await, Err(CacheError::Decode(_))));
    assert_eq!(
        cache
            .get_or_load("k", || async { Ok::<_, ()>(vec![1, 2]) })
            .await
            .unwrap(),
        [1, 2]
    );
    let stored = client.get("c:k").await.unwrap();
    assert_eq!(stored.value().unwrap(), "[1,2]");
    assert!(stored.ttl().unwrap() > HOUR / 2);

    let requests = client.metrics().requests;
    assert_eq!(cache.get_or_load("k", || async { Err(()) }).await.unwrap(), [1, 2]);
    assert_eq!(client.metrics().requests, requests + 1);

    // A placeholder is hidden, and a value that looks like one is not.
    let raw = client.cache::<Raw>("c:");
    let paused = Paused::start(&cache_of(&client), "slow").await;
    assert_eq!(raw.get("slow").await.unwrap(), None);
    let placeholder = client.get("c:slow").await.unwrap().into_value().unwrap();
    raw.put("copy", &placeholder).await.unwrap();
    assert_eq!(raw.get("copy").await.unwrap(), Some(placeholder));
    paused.finish("v").await;
    assert_eq!(client.get("c:slow").await.unwrap().ttl(), None);
    assert_eq!(
        client.cache::<Raw>("").invalidate_all().await.unwrap_err().code(),
        "invalid_argument"
    );
}

#[tokio::test]
async fn a_dictionary_is_trained_from_stored_values_and_an_unknown_one_causes_a_load() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let text = |number: u32| {
        format!(
            "Product {number} is in stock, and is usually shipped within {} working days.",
            number % 9
        )
    };
    let plain = client.cache::<Zstd<Utf8>>("c:");
    assert!(matches!(
        plain.train_dictionary(1_024).await,
        Err(CacheError::Dictionary(_))
    ));
    client
        .multi_put((0..500).map(|number| (format!("c:{number}"), text(number))))
        .await;

    let dictionary = plain.train_dictionary(1_024).await.unwrap();
    let cache = client.cache_with("c:", Zstd::new(Utf8).dictionary(dictionary));
    assert_eq!(cache.get("7").await.unwrap(), Some(text(7)));
    cache.put("new", &text(999)).await.unwrap();
    assert!(client.get("c:new").await.unwrap().value().unwrap().len() < text(999).len() / 2);
    assert_eq!(cache.get("new").await.unwrap(), Some(text(999)));
    let loaded = plain.get_or_load("new", || async { Ok::<_, ()>(text(1)) });
    assert_eq!(loaded.await.unwrap(), text(1));
}

#[tokio::test]
async fn no_kind_of_invalidation_is_undone_by_a_load() {
    let cluster = start_in_memory();
    let cache = cache_of(&connect(&cluster).await);
    let other = connect(&cluster).await;
    for key in ["invalidate", "all", "delete", "put"] {
        let paused = Paused::start(&cache, key).await;
        match key {
            "invalidate" => cache_of(&other).invalidate(key).await.unwrap(),
            "all" => cache_of(&other).invalidate_all().await.unwrap(),
            "delete" => assert!(other.delete("c:delete").await.unwrap().found),
            _ => cache_of(&other).put(key, &"new".to_owned()).await.unwrap(),
        }
        paused.finish("old").await;
        assert_eq!(load(&cache, key, "new").await.unwrap(), "new", "{key}");
    }
    assert_eq!(cache.metrics().discarded, 4);

    // A later call does not share the result of an invalidated load.
    let paused = Paused::start(&cache, "shared").await;
    other.delete("c:shared").await.unwrap();
    let later = waiter(&cache, "shared", "new").await;
    paused.finish("old").await;
    assert_eq!(later.await.unwrap().unwrap(), "new");

    // Nor does it wait for that load, which cannot fill its successor's placeholder.
    let first = Paused::start(&cache, "twice").await;
    other.delete("c:twice").await.unwrap();
    let second = Paused::start(&cache, "twice").await;
    first.finish("old").await;
    assert_eq!(cache.get("twice").await.unwrap(), None);
    second.finish("new").await;
    assert_eq!(cache.get("twice").await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn a_race_of_loads_and_invalidations_leaves_nothing_stale() {
    const CHANGES: u64 = 200;
    let cluster = start_in_memory();
    let caches = join_all((0..3).map(async |_| connect(&cluster).await.cache::<Json<u64>>("c:"))).await;
    let source = Cell::new(0);
    let invalidated = Cell::new(0);
    let pause = |n: u64| tokio::time::sleep(Duration::from_millis(n % 7));
    let loader = async || {
        let value = source.get();
        pause(value * 3).await;
        Ok::<_, ()>(value)
    };
    let readers = caches.iter().cycle().take(12).map(async |cache| {
        let mut floor = 0;
        while floor < CHANGES {
            floor = invalidated.get();
            let value = cache.get_or_load("k", loader).await.unwrap();
            assert!(value >= floor, "{value} was read after {floor} had replaced it");
        }
    });
    let writer = async {
        for change in 1..=CHANGES {
            source.set(change);
            match change % 4 {
                0 => caches[0].invalidate_all().await.unwrap(),
                _ => caches[0].invalidate("k").await.unwrap(),
            }
            invalidated.set(change);
            pause(change).await;
        }
    };
    join(join_all(readers), writer).await;
    assert_eq!(caches[1].get("k").await.unwrap(), Some(CHANGES));
    assert!(
        caches.iter().any(|cache| cache.metrics().discarded > 0),
        "no load met an invalidation"
    );
}

#[tokio::test]
async fn a_near_hit_needs_no_request_and_follows_invalidations() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await.in_database(5);
    let other = connect(&cluster).await.in_database(5);
    // More near caches than a connection has streams.
    let _others: Vec<_> = (0..70)
        .map(|n| client.cache::<Utf8>(format!("{n}:")).near(1_000, HOUR))
        .collect();
    let cache = cache_of(&client).near(1 << 20, HOUR);
    for value in ["1", "2", "3", "4"] {
        cache.invalidate("k").await.unwrap();
        until(async || {
            let requests = client.metrics().requests;
            assert_eq!(load(&cache, "k", value).await.unwrap(), value);
            client.metrics().requests == requests
        })
        .await;
    }
    cache_of(&other).invalidate("k").await.unwrap();
    until(async || load(&cache, "k", "5").await.unwrap() == "5").await;
}

#[tokio::test]
async fn a_hot_key_costs_one_request_whatever_else_the_client_stores() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client).near(1 << 20, HOUR);
    let sessions = client.cache::<Utf8>("session:");
    let near = || cache.metrics().near.unwrap();
    until(async || cache.get("{t}warm").await.is_ok() && near().hits > 0).await;

    // The first read is paused, and the others share its request unless that takes a second.
    until(async || {
        let misses = near().misses;
        let key = format!("{{t}}{misses}");
        let mut paused = pin!(tokio::task::unconstrained(cache.get(&key)));
        assert!(paused.as_mut().now_or_never().is_none());
        let reads = join_all((0..100).map(|_| cache.get(&key))).await;
        assert!(reads.into_iter().all(|read| read.unwrap().is_none()));
        near().misses == misses + 1
    })
    .await;

    cache.get("{t}hot").await.unwrap();
    for visit in 0..20 {
        sessions.put(format!("{{t}}{visit}"), &String::new()).await.unwrap();
        cache.put("{t}other", &visit.to_string()).await.unwrap();
        assert_eq!(cache.get("{t}other").await.unwrap(), Some(visit.to_string()));
        let hit = tokio::task::unconstrained(cache.get("{t}hot")).now_or_never();
        assert!(hit.is_some(), "it has waited for a request");
    }
}

#[tokio::test]
async fn large_values_leave_a_gap_only_for_their_own_watchers() {
    let cluster = start_in_memory();
    let pages = connect(&cluster).await;
    let settings = pages.in_database(1);
    let mut tokens = Vec::new();
    for client in [&settings, &pages] {
        tokens.push(client.watch("{t}").start().await.unwrap().token().clone());
    }
    // More than the history holds.
    for _ in 0..40 {
        pages.put("{t}page", vec![0; 1_000_000]).await.unwrap();
    }
    settings.put("{t}limit", "1").await.unwrap();
    let mut events = Vec::new();
    for (client, token) in [&settings, &pages].into_iter().zip(tokens) {
        let mut watch = client.watch("{t}").resume(token).start().await.unwrap();
        events.extend(watch.try_next().await.unwrap());
    }
    assert!(matches!(&events[0], WatchEvent::Change(change) if change.value == "1"));
    assert!(matches!(events[1], WatchEvent::Compacted { .. }));
}

#[tokio::test]
async fn databases_share_the_size_of_a_near_cache_and_not_its_entries() {
    let cluster = super::start(1, &["--durability", "memory", "--as-redis"]);
    let client = builder(&cluster).near_cache("", 6_000).connect_lazy().unwrap();
    for database in [0, 1, 15] {
        let client = client.in_database(database);
        for key in 0..10 {
            assert!(!client.get([key]).stale(HOUR).await.unwrap().is_found());
            client.put([key], [database; 500]).await.unwrap();
            until(async || {
                let read = client.get([key]).stale(HOUR).await.unwrap();
                read.meta.is_near && read.value().is_some_and(|value| value[0] == database)
            })
            .await;
            assert!(client.metrics().near.unwrap().bytes <= 6_000);
        }
    }
    assert!(client.in_database(16).get("k").stale(HOUR).await.is_err());
}
