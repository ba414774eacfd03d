//! Times to live, refreshes, and old values while a loader fails.

use std::collections::BTreeSet;
use std::time::Duration;

use generation_client::cache::{LoadError, Utf8};
use generation_client::{Cache, Client};
use tokio::sync::oneshot;

use super::{HOUR, Loaded, Paused, cache_of, connect, load, start_in_memory, until, waiter};

/// Stores a value that the cluster keeps for half an hour more.
async fn put_old(client: &Client, key: &str) {
    client.put(format!("c:{key}"), "old").ttl(HOUR / 2).await.unwrap();
}

async fn fail(cache: &Cache<Utf8>, key: &str) -> Loaded {
    cache.get_or_load(key, || async { Err("no database") }).await
}

async fn ttl(client: &Client, key: &str) -> Duration {
    client.get(format!("c:{key}")).await.unwrap().ttl().unwrap()
}

#[tokio::test]
async fn each_value_has_its_own_time_to_live_with_jitter() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client)
        .ttl(10 * HOUR)
        .ttl_with(|value| value.is_empty().then_some(HOUR));
    load(&cache, "empty", "").await.unwrap();
    cache.put("put", &String::new()).await.unwrap();
    load(&cache, "full", "v").await.unwrap();
    assert!(ttl(&client, "empty").await <= HOUR && ttl(&client, "put").await <= HOUR);
    assert!(ttl(&client, "full").await > 9 * HOUR);

    let cache = cache.ttl_jitter(0.45);
    let mut hours = BTreeSet::new();
    for key in (0..40).map(|key| key.to_string()) {
        load(&cache, &key, "v").await.unwrap();
        hours.insert(ttl(&client, &key).await.as_secs() / HOUR.as_secs());
    }
    assert!(hours.len() > 2 && hours.iter().all(|hours| (5..=10).contains(hours)));
}

#[tokio::test]
async fn one_caller_refreshes_while_the_others_get_the_old_value() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;
    let [here, elsewhere] = [&client, &other].map(|client| cache_of(client).ttl(10 * HOUR).refresh_ahead(HOUR));
    for key in ["k", "invalidated", "fails", "detached"] {
        put_old(&client, key).await;
    }

    let refresh = Paused::start_refresh(&here, "k").await;
    for cache in [&here, &elsewhere, &cache_of(&other)] {
        assert_eq!(load(cache, "k", "a second refresh").await.unwrap(), "old");
    }
    refresh.finish("new").await;
    assert_eq!(fail(&elsewhere, "k").await.unwrap(), "new");
    assert!(ttl(&client, "k").await > 9 * HOUR);
    assert_eq!((here.metrics().refreshes, elsewhere.metrics().loads), (1, 0));

    // After an invalidation nobody waits for the refresh, and it stores nothing.
    let refresh = Paused::start_refresh(&here, "invalidated").await;
    elsewhere.invalidate("invalidated").await.unwrap();
    assert_eq!(load(&here, "invalidated", "newer").await.unwrap(), "newer");
    refresh.finish("outdated").await;
    assert_eq!(here.get("invalidated").await.unwrap().unwrap(), "newer");

    let refresh = Paused::start_refresh(&here, "fails").await;
    refresh.result.send(Err("no database")).unwrap();
    assert_eq!(refresh.call.await.unwrap().unwrap(), "old");

    let (sender, receiver) = oneshot::channel();
    assert_eq!(here.get_or_load_detached("detached", || receiver).await.unwrap(), "old");
    drop(sender.send("new".to_owned()));
    until(async || {
        let loader = || async { Ok::<_, ()>("new".to_owned()) };
        here.get_or_load_detached("detached", loader).await.unwrap() == "new"
    })
    .await;
}

#[tokio::test]
async fn an_expired_value_is_served_only_while_its_loader_fails_and_never_after_an_invalidation() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;
    let [here, elsewhere] = [&client, &other].map(|client| cache_of(client).ttl(HOUR).stale_if_error(HOUR));
    for key in ["healthy", "fails", "hangs", "invalidated"] {
        put_old(&client, key).await;
    }

    assert_eq!(here.get("healthy").await.unwrap(), None);
    let reload = Paused::start(&here, "healthy").await;
    let waiters = [
        waiter(&here, "healthy", "a second load").await,
        waiter(&elsewhere, "healthy", "a second load").await,
    ];
    reload.finish("new").await;
    for call in waiters {
        assert_eq!(call.await.unwrap().unwrap(), "new");
    }
    assert!(ttl(&client, "healthy").await > HOUR);

    assert_eq!(fail(&here, "fails").await.unwrap(), "old");
    assert_eq!(here.metrics().stale, 1);
    // Once the failure is known, nobody waits for the next attempt.
    let retry = Paused::start_refresh(&here, "fails").await;
    assert_eq!(load(&here, "fails", "a second load").await.unwrap(), "old");
    retry.finish("new").await;
    assert_eq!(fail(&elsewhere, "fails").await.unwrap(), "new");

    let hasty = here.clone().load_timeout(Duration::from_millis(100));
    assert_eq!(
        hasty
            .get_or_load("hangs", std::future::pending::<Result<_, ()>>)
            .await
            .unwrap(),
        "old"
    );
    elsewhere.invalidate("hangs").await.unwrap();
    assert!(matches!(fail(&here, "hangs").await, Err(LoadError::Loader(_))));

    let reload = Paused::start(&here, "invalidated").await;
    elsewhere.invalidate("invalidated").await.unwrap();
    reload.result.send(Err("no database")).unwrap();
    assert!(matches!(reload.call.await.unwrap(), Err(LoadError::Loader(_))));
}

#[tokio::test]
async fn callers_with_deadlines_get_the_old_value_while_the_loader_hangs() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client).ttl(HOUR).stale_if_error(HOUR).load_timeout(HOUR);
    put_old(&client, "k").await;
    until(async || {
        let call = cache.get_or_load("k", std::future::pending::<Result<String, ()>>);
        let result = tokio::time::timeout(Duration::from_millis(500), call).await;
        result.is_ok_and(|value| value.unwrap() == "old")
    })
    .await;
    until(async || load(&cache, "k", "new").await.unwrap() == "new").await;
}

#[tokio::test]
async fn a_value_that_was_stored_with_a_longer_grace_is_served_only_while_its_loader_fails() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let [before, after] = [24, 1].map(|hours| {
        cache_of(&client)
            .ttl(Duration::from_millis(1))
            .stale_if_error(hours * HOUR)
    });
    for key in ["loaded", "failed"] {
        load(&before, key, "old").await.unwrap();
        assert_eq!(after.get(key).await.unwrap(), None);
    }
    assert_eq!(load(&after, "loaded", "new").await.unwrap(), "new");
    assert_eq!(fail(&after, "failed").await.unwrap(), "old");

    after.clone().ttl(9 * HOUR).put("long", &"v".to_owned()).await.unwrap();
    assert_eq!(after.get("long").await.unwrap().unwrap(), "v");
}

#[tokio::test]
async fn a_hit_renews_the_idle_time_of_a_value_only_when_some_has_passed() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let sessions = cache_of(&client).expire_after_idle(HOUR);
    for key in ["got", "loaded"] {
        put_old(&client, key).await;
    }
    sessions.put("new", &"v".to_owned()).await.unwrap();
    let version = client.get("c:new").await.unwrap().version();
    assert!(sessions.get("new").await.unwrap().is_some() && sessions.get("got").await.unwrap().is_some());
    assert_eq!(fail(&sessions, "loaded").await.unwrap(), "old");
    for key in ["got", "loaded", "new"] {
        until(async || ttl(&client, key).await > HOUR).await;
        assert!(ttl(&client, key).await <= HOUR * 9 / 8);
    }
    assert_eq!(client.get("c:new").await.unwrap().version(), version);
}
