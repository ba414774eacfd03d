//! Loaders that fail, panic, hang or are cancelled, and placeholders in a full cluster.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::thread;
use std::time::Duration;

use futures_util::FutureExt as _;
use generation_client::cache::{CacheError, LoadError, Utf8};
use generation_testkit::{WAIT_TIMEOUT, wait_until};
use tokio::sync::oneshot;

use super::{HOUR, Paused, builder, cache_of, connect, load, start, start_in_memory, until, waiter};

#[tokio::test]
async fn the_next_caller_loads_after_a_loader_fails_panics_hangs_or_is_cancelled() {
    let cluster = start_in_memory();
    let here = cache_of(&connect(&cluster).await);
    let elsewhere = cache_of(&connect(&cluster).await);

    let paused = Paused::start(&here, "fails").await;
    let local = waiter(&here, "fails", "local").await;
    let remote = waiter(&elsewhere, "fails", "remote").await;
    paused.result.send(Err("no database")).unwrap();
    for call in [paused.call, local] {
        assert!(matches!(call.await.unwrap(), Err(LoadError::Loader(error)) if *error == "no database"));
    }
    assert_eq!(remote.await.unwrap().unwrap(), "remote");

    for key in ["panics", "is cancelled"] {
        let paused = Paused::start(&here, key).await;
        let loads = here.metrics().loads + elsewhere.metrics().loads;
        let local = waiter(&here, key, "local").await;
        let remote = waiter(&elsewhere, key, "remote").await;
        match key {
            "panics" => drop(paused.result),
            _ => paused.call.abort(),
        }
        assert_eq!(paused.call.await.unwrap_err().is_panic(), key == "panics");
        assert_eq!(local.await.unwrap().unwrap(), remote.await.unwrap().unwrap());
        assert_eq!(here.metrics().loads + elsewhere.metrics().loads, loads + 1);
    }

    // The shortest of these limits end a call while it writes its placeholder.
    for limit_ms in [0, 1, 200] {
        let hasty = here.clone().load_timeout(Duration::from_millis(limit_ms));
        let hung = hasty.get_or_load("hangs", pending::<Result<String, ()>>).await;
        assert!(matches!(hung, Err(LoadError::Cache(CacheError::LoadTimeout(_)))));
    }
    assert_eq!(load(&elsewhere, "hangs", "next").await.unwrap(), "next");
}

#[tokio::test]
async fn the_newest_waiter_takes_over_a_load() {
    let cluster = start_in_memory();
    let here = cache_of(&connect(&cluster).await);
    let elsewhere = cache_of(&connect(&cluster).await);
    for (key, first) in [("local", &here), ("remote", &elsewhere)] {
        let paused = Paused::start(first, key).await;
        let mut calls = Vec::new();
        for value in ["oldest", "older", "newest"] {
            calls.push(waiter(&here, key, value).await);
        }
        paused.call.abort();
        for call in calls {
            assert_eq!(call.await.unwrap().unwrap(), "newest");
        }
    }
}

#[tokio::test]
async fn nobody_waits_for_a_call_that_is_no_longer_polled() {
    let cluster = start_in_memory();
    let here = cache_of(&connect(&cluster).await);
    let elsewhere = cache_of(&connect(&cluster).await);

    // Its loader has started.
    let stalling = here.clone().lease(Duration::from_secs(1)).load_timeout(HOUR);
    let has_started = Cell::new(false);
    for (key, next) in [("local", &here), ("remote", &elsewhere)] {
        let (sender, receiver) = oneshot::channel();
        let mut call = pin!(stalling.get_or_load(key, || {
            has_started.set(true);
            receiver
        }));
        tokio::select! {
            _ = &mut call => panic!("the loader has no result yet"),
            () = until(async || has_started.take()) => {}
        }
        assert_eq!(load(next, key, "next").await.unwrap(), "next");
        sender.send("late".to_owned()).unwrap();
        assert_eq!(call.await.unwrap(), "late");
        assert_eq!(here.get(key).await.unwrap().unwrap(), "next");
    }

    // Its task is writing the placeholder.
    let misses = here.metrics().misses;
    let mut call = pin!(load(&here, "claimed", "first"));
    until(async || {
        assert!(call.as_mut().now_or_never().is_none());
        here.metrics().misses > misses
    })
    .await;
    assert_eq!(load(&here, "claimed", "next").await.unwrap(), "next");
    assert_eq!(call.await.unwrap(), "next");

    // It is the newest waiter.
    let paused = Paused::start(&here, "k").await;
    let older = waiter(&here, "k", "older").await;
    let misses = here.metrics().misses;
    let mut call = pin!(load(&here, "k", "newest"));
    tokio::select! {
        _ = &mut call => panic!("the loader has no result yet"),
        () = until(async || here.metrics().misses > misses) => {}
    }
    paused.call.abort();
    assert_eq!(older.await.unwrap().unwrap(), "older");
    assert_eq!(call.await.unwrap(), "older");
}

#[tokio::test]
async fn a_detached_loader_outlives_its_caller() {
    let cluster = start_in_memory();
    let cache = cache_of(&connect(&cluster).await);
    let (sender, receiver) = oneshot::channel();
    let clone = cache.clone();
    let call = tokio::spawn(async move { clone.get_or_load_detached("k", || receiver).await });
    until(async || cache.metrics().loads == 1).await;
    let next = waiter(&cache, "k", "a second load").await;
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    sender.send("first".to_owned()).unwrap();
    assert_eq!(next.await.unwrap().unwrap(), "first");
    assert_eq!(cache.get("k").await.unwrap().unwrap(), "first");

    let clone = cache.clone();
    let loader = || async { panic!("the test makes this loader panic") };
    let call = tokio::spawn(async move { clone.get_or_load_detached::<(), _>("panics", loader).await });
    assert!(call.await.unwrap_err().is_panic());
    assert_eq!(load(&cache, "panics", "next").await.unwrap(), "next");
}

#[tokio::test]
async fn a_placeholder_is_renewed_while_its_loader_runs() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client).lease(Duration::from_secs(6));
    let paused = Paused::start(&cache, "k").await;
    let expiry = async || client.get("c:k").await.unwrap().entry.unwrap().expires_at_ms;
    let first = expiry().await;
    until(async || expiry().await > first).await;
    paused.finish("v").await;
    assert_eq!(cache.get("k").await.unwrap().unwrap(), "v");
}

#[tokio::test]
async fn a_placeholder_is_evicted_only_without_room_for_its_pin_and_then_nothing_is_stored() {
    let cluster = start(1, &["--evict", "--durability", "memory", "--max-records", "200"]);
    let client = connect(&cluster).await;
    let cache = cache_of(&client);
    let pinned = Paused::start(&cache, "{t}pinned").await;
    for n in 0..200 {
        let _ = client.put(format!("{{t}}pin{n}"), "").ttl(HOUR).pinned().await;
    }
    let unpinned = Paused::start(&cache, "{t}unpinned").await;
    for n in 0..20 {
        client.multi_put((0..50).map(|m| (format!("{{t}}{n}:{m}"), ""))).await;
    }
    pinned.finish("kept").await;
    unpinned.finish("dropped").await;
    assert_eq!(cache.get("{t}pinned").await.unwrap().unwrap(), "kept");
    assert_eq!(cache.get("{t}unpinned").await.unwrap(), None);
}

#[test]
fn threads_of_a_blocking_client_share_a_load_that_may_use_the_client() {
    let cluster = start_in_memory();
    let client = builder(&cluster).connect_lazy_blocking().unwrap();
    let cache = client
        .cache::<Utf8>("c:")
        .lease(HOUR)
        .load_timeout(WAIT_TIMEOUT)
        .near(1 << 20, HOUR);
    let loader = || {
        wait_until("all threads to miss", || cache.metrics().misses > 8);
        client.incr("loads", 1).send().map(|reply| reply.counter.to_string())
    };
    thread::scope(|scope| {
        let panicking = scope.spawn(|| cache.get_or_load::<()>("k", || panic!("the test makes this loader panic")));
        assert!(panicking.join().is_err());
        for _ in 0..8 {
            scope.spawn(|| assert_eq!(cache.get_or_load("k", loader).unwrap(), "1"));
        }
    });
    cache.invalidate("k").unwrap();
    assert_eq!(cache.get_or_load("k", loader).unwrap(), "2");
}
