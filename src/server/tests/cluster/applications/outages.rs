//! A leader that dies, and a cluster that is down.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, TryStreamExt as _};
use generation_client::cache::{CacheError, LoadError, Utf8, WhenUnavailable};
use generation_client::{Client, ClientConfig, State};
use generation_testkit::WAIT_TIMEOUT;
use generation_testkit::processes::Cluster;

use super::{Paused, builder, cache_of, connect, load, start, start_in_memory, until, waiter};

#[tokio::test]
async fn loads_and_invalidations_survive_a_failover() {
    let mut cluster = start(3, &["--memory", "64MiB"]);
    let client = connect(&cluster).await;
    let here = cache_of(&client);
    let elsewhere = cache_of(&connect(&cluster).await);
    let kept = Paused::start(&here, "{t}kept").await;
    let stale = Paused::start(&here, "{t}stale").await;
    let remote = waiter(&elsewhere, "{t}kept", "a second load").await;
    let leader = client.exactly_once().put("{t}", "").await.unwrap().meta.node;
    cluster.kill_node(leader).unwrap();
    let (invalidated, ()) = tokio::join!(elsewhere.invalidate("{t}stale"), kept.finish("kept"));
    invalidated.unwrap();
    stale.finish("old").await;
    assert_eq!(remote.await.unwrap().unwrap(), "kept");
    assert_eq!(load(&here, "{t}stale", "new").await.unwrap(), "new");

    assert!(cluster.kill_node(leader).is_err() && cluster.restart_node(4).is_err());
    cluster.restart_node(leader).unwrap();
    until(async || client.ping_node(leader).await.is_ok()).await;
}

#[tokio::test]
async fn a_batch_is_stored_through_a_failover() {
    let mut cluster = start(3, &["--memory", "64MiB"]);
    let client = connect(&cluster).await;
    let cache = cache_of(&client);
    let keys: Vec<String> = (0..200).map(|number| format!("{{t}}{number}")).collect();
    let mut leader = Some(client.exactly_once().put("{t}", "").await.unwrap().meta.node);
    let kill_leader = |keys| {
        if let Some(leader) = leader.take() {
            cluster.kill_node(leader).unwrap();
        }
        async { Ok::<_, ()>(keys) }
    };
    assert_eq!(cache.get_or_load_many(keys.clone(), kill_leader).await.unwrap(), keys);
    let hits = cache.get_or_load_many(keys.clone(), async |_| Err(())).await;
    assert_eq!(hits.unwrap(), keys);
}

#[tokio::test]
async fn a_lazy_client_starts_without_its_cluster_and_its_cache_fails_or_loads() {
    let mut cluster = Cluster::start(&["--shards", "2"]);
    cluster.stop();
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let client = builder
        .clone()
        .timeout(Duration::from_millis(50))
        .connect_lazy()
        .unwrap();
    assert_eq!(client.put("k", "v").await.unwrap_err().state(), State::NotSent);
    let failed = load(&cache_of(&client), "k", "v").await;
    assert!(matches!(failed, Err(LoadError::Cache(CacheError::Request(_)))));

    let cache = cache_of(&client).when_unavailable(WhenUnavailable::Load);
    let loader = async || {
        until(async || cache.metrics().misses == 20).await;
        Ok::<_, ()>("direct".to_owned())
    };
    let values = join_all((0..20).map(|_| cache.get_or_load("k", loader))).await;
    assert!(values.into_iter().all(|value| value.unwrap() == "direct"));
    assert_eq!((cache.metrics().loads, cache.metrics().unstored), (1, 1));
    let keys = ["a", "b"].map(str::to_owned);
    let echo = async |keys| Ok::<_, ()>(keys);
    assert!(cache_of(&client).get_or_load_many(keys.clone(), echo).await.is_err());
    assert_eq!(cache.get_or_load_many(keys.clone(), echo).await.unwrap(), keys);
    assert!(cache.invalidate("k").await.is_err());
    assert!(
        load(&cache, &"k".repeat(70_000), "a mistake is no outage")
            .await
            .is_err()
    );

    let closed = builder.timeout(WAIT_TIMEOUT).connect_lazy().unwrap();
    let (read, ()) = tokio::join!(closed.get("k").send(), closed.close());
    assert_eq!(read.unwrap_err().code(), "client_closed");

    cluster.start_again();
    let cache = cache.timeout(WAIT_TIMEOUT);
    assert_eq!(load(&cache, "k", "stored").await.unwrap(), "stored");
    assert_eq!(cache.get("k").await.unwrap().unwrap(), "stored");
}

#[tokio::test]
async fn a_cache_loads_at_once_in_a_known_outage_and_stores_again_after_it() {
    let mut cluster = Cluster::start(&["--shards", "2"]);
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let client = builder.timeout(WAIT_TIMEOUT).connect().await.unwrap();
    let cache = cache_of(&client).when_unavailable(WhenUnavailable::Load);
    let cache = cache.timeout(Duration::from_secs(1));
    cluster.stop();
    // A call that is ready after a few turns of the scheduler has not waited for its timeout.
    for key in ["a", "b", "c", "d"] {
        until(async || {
            let mut call = pin!(load(&cache, key, "direct"));
            for _ in 0..20 {
                if let Some(value) = call.as_mut().now_or_never() {
                    return value.unwrap() == "direct";
                }
                tokio::task::yield_now().await;
            }
            assert_eq!(call.await.unwrap(), "direct");
            false
        })
        .await;
    }
    cluster.start_again();
    until(async || {
        load(&cache, "a", "stored").await.unwrap();
        client
            .get("c:a")
            .await
            .unwrap()
            .value()
            .is_some_and(|value| value == "stored")
    })
    .await;
}

#[tokio::test]
async fn any_request_can_be_the_first_of_a_lazy_client() {
    let cluster = start_in_memory();
    let lazy = || builder(&cluster).connect_lazy().unwrap();
    let mut watch = lazy().watch("k").start().await.unwrap();
    for written in lazy()
        .exactly_once()
        .multi_put((0..20).map(|n| (format!("k{n}"), "")))
        .await
    {
        written.unwrap();
        watch.try_next().await.unwrap().unwrap();
    }
    assert_eq!(lazy().keys().stream().try_collect::<Vec<_>>().await.unwrap().len(), 20);
    assert_eq!(lazy().delete_prefix("k").await.unwrap(), 20);
    let acquired = lazy().lock("lock").acquire().await;
    if generation_testkit::setups::is_cache() {
        assert!(acquired.unwrap_err().to_string().contains("a cache may lose a lock"));
    } else {
        assert!(acquired.unwrap().release().await.unwrap());
    }
    let node_count = connect(&cluster).await.known_map().nodes.len();
    assert_eq!(lazy().stats().await.len(), node_count);
    lazy().ping().await.unwrap();

    let idle = lazy();
    until(async || idle.known_map().shards.len() == 2).await;
    let misconfigured = builder(&cluster).cluster("another").connect_lazy().unwrap();
    let refusal = misconfigured.get("k").await.unwrap_err();
    // The errors of several seeds are reported together.
    assert_eq!(
        refusal.code(),
        if node_count == 1 {
            "server_certificate"
        } else {
            "no_seed"
        }
    );
    assert!(refusal.to_string().contains("certificate"), "{refusal}");
}

#[tokio::test]
async fn invalidations_of_an_outage_take_effect_after_it() {
    let mut cluster = Cluster::start(&["--shards", "2"]);
    let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
    let client = builder.timeout(WAIT_TIMEOUT).connect().await.unwrap();
    let cache = cache_of(&client);
    let all = client.cache::<Utf8>("all:");
    for key in ["read", "unread", "cancelled", "put", "other"] {
        load(&cache, key, "old").await.unwrap();
    }
    load(&all, "k", "old").await.unwrap();
    cluster.stop();
    let hasty = Duration::from_millis(100);
    for key in ["read", "unread", "put"] {
        assert!(cache.clone().timeout(hasty).invalidate(key).await.is_err());
    }
    assert!(cache.invalidate("cancelled").now_or_never().is_none());
    assert!(all.clone().timeout(hasty).invalidate_all().await.is_err());
    cluster.start_again();

    assert_eq!(load(&cache, "read", "new").await.unwrap(), "new");
    assert_eq!(all.get("k").await.unwrap(), None);
    cache.put("put", &"new".to_owned()).await.unwrap();
    for key in ["c:unread", "c:cancelled"] {
        until(async || !client.get(key).await.unwrap().is_found()).await;
    }
    for (key, value) in [("read", "new"), ("put", "new"), ("other", "old")] {
        assert_eq!(cache.get(key).await.unwrap().unwrap(), value);
    }
}
