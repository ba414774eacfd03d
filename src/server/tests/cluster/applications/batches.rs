//! Loads of several keys with one call of the loader.

use std::cell::RefCell;
use std::thread;

use futures_util::future::join_all;
use generation_client::cache::{CacheError, LoadError, Utf8};
use generation_client::{Cache, Op, Transaction};
use generation_launch::TestCluster;
use tokio::runtime::Handle;

use super::{HOUR, Paused, builder, cache_of, connect, load, start, start_in_memory, until};

const SHARDS: u64 = 2;

/// Loads each key's name in upper case, and records the keys of each call of the loader.
async fn load_all(cache: &Cache<Utf8>, keys: &[&str], calls: &RefCell<Vec<String>>) -> Vec<String> {
    let loader = |missing: Vec<&&str>| {
        let values: Vec<String> = missing.iter().map(|key| key.to_uppercase()).collect();
        calls.borrow_mut().push(values.concat());
        async { Ok::<_, ()>(values) }
    };
    cache.get_or_load_many(keys, loader).await.unwrap()
}

#[tokio::test]
async fn one_call_loads_all_keys_that_nobody_else_loads() {
    let cluster = start_in_memory();
    let cache = cache_of(&connect(&cluster).await);
    let other = cache_of(&connect(&cluster).await);
    let calls = RefCell::default();
    cache.put("b", &"stored".to_owned()).await.unwrap();
    let finished = Paused::start(&other, "d").await;
    let cancelled = Paused::start(&other, "e").await;
    let (values, ()) = tokio::join!(load_all(&cache, &["a", "b", "c", "a", "d", "e"], &calls), async {
        until(async || other.get("c").await.unwrap().is_some()).await;
        finished.finish("theirs").await;
        cancelled.call.abort();
    });
    assert_eq!(values, ["A", "stored", "C", "A", "theirs", "E"]);
    assert_eq!(load_all(&other, &["e", "c", "a"], &calls).await, ["E", "C", "A"]);
    assert!(load_all(&cache, &[], &calls).await.is_empty());
    assert_eq!(*calls.borrow(), ["AC", "E"]);
}

#[tokio::test]
async fn overlapping_batches_load_each_key_once_and_do_not_wait_for_each_other() {
    let cluster = start_in_memory();
    let caches = join_all((0..3).map(async |_| cache_of(&connect(&cluster).await))).await;
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "i"];
    let calls = RefCell::default();
    let batches = caches.iter().cycle().take(9).enumerate().map(async |(start, cache)| {
        let mut keys = keys;
        keys.rotate_left(start);
        assert_eq!(load_all(cache, &keys, &calls).await, keys.map(str::to_uppercase));
    });
    join_all(batches).await;
    assert_eq!(calls.borrow().concat().len(), keys.len());
}

#[tokio::test]
async fn a_batch_stores_nothing_that_was_invalidated_or_miscounted() {
    let cluster = start_in_memory();
    let cache = cache_of(&connect(&cluster).await);
    let short = cache.get_or_load_many(["a", "b"], async |_| Ok::<_, ()>(vec![String::new()]));
    assert!(matches!(
        short.await,
        Err(LoadError::Cache(CacheError::ValueCount { keys: 2, values: 1 }))
    ));
    let long = cache.get_or_load_many(vec!["a"; 1_001], async |_| Err(()));
    assert!(matches!(long.await, Err(LoadError::Cache(CacheError::Request(_)))));

    // In a task, because the future has to be `Send`.
    let clone = cache.clone();
    let task = tokio::spawn(async move {
        let cache = &clone;
        let loader = |keys: Vec<String>| async move { cache.invalidate("c").await.map(|()| keys) };
        cache.get_or_load_many(["c", "d"].map(str::to_owned), loader).await
    });
    assert_eq!(task.await.unwrap().unwrap(), ["c", "d"]);
    for (key, is_stored) in [("a", false), ("c", false), ("d", true)] {
        assert_eq!(cache.get(key).await.unwrap().is_some(), is_stored, "{key}");
    }

    let blocking = builder(&cluster);
    let values = thread::spawn(|| {
        let cache = blocking.connect_blocking().unwrap().cache::<Utf8>("c:");
        cache.get_or_load_many(["c", "d"], |keys| Ok::<_, ()>(vec![keys.concat().to_uppercase()]))
    });
    assert_eq!(values.join().unwrap().unwrap(), ["C", "d"]);
}

#[tokio::test]
async fn a_loader_may_return_its_rows_in_any_order_and_leave_some_out() {
    let cluster = start_in_memory();
    let cache = cache_of(&connect(&cluster).await);
    cache.put("b", &"stored".to_owned()).await.unwrap();
    let clone = cache.clone();
    let loader = |missing: Vec<&'static str>| async move {
        assert_eq!(missing, ["a", "absent", "c"]);
        Ok::<_, ()>(["c", "unasked", "a"].map(|key| (key, key.to_uppercase())))
    };
    let call = tokio::spawn(async move { clone.get_or_load_by_key(["a", "b", "absent", "c", "a"], loader).await });
    let expected = [("a", "A"), ("b", "stored"), ("c", "C")].map(|(key, value)| (key, value.to_owned()));
    assert_eq!(call.await.unwrap().unwrap(), expected.into());
    for (key, value) in [("c", Some("C")), ("absent", None), ("unasked", None)] {
        assert_eq!(cache.get(key).await.unwrap().as_deref(), value);
    }
    assert_eq!(super::load(&cache, "absent", "later").await.unwrap(), "later");
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}{number}")).collect()
}

#[tokio::test]
async fn a_batch_reads_claims_and_fills_with_one_request_for_each_shard_and_in_one_task() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client);
    let requests = || client.metrics().requests;
    let tasks = || Handle::current().metrics().num_alive_tasks();
    // This opens the connections.
    client.multi_get(numbered("", 100)).await;

    let keys = numbered("k", 100);
    let requests_before = requests();
    let tasks_before = tasks();
    let loader = |missing: Vec<String>| {
        assert!(requests() <= requests_before + 2 * SHARDS);
        // A connection to a node that is slow has a task that probes it.
        assert!(tasks() <= tasks_before + 1 + SHARDS as usize);
        async { Ok::<_, ()>(missing) }
    };
    assert_eq!(cache.get_or_load_many(keys.clone(), loader).await.unwrap(), keys);
    // On a slow machine the load counts as long, and a fourth round pins its placeholders.
    assert!(requests() <= requests_before + 4 * SHARDS);

    let before = requests();
    let hits = cache.get_or_load_many(keys.clone(), async |_| Err(())).await;
    assert_eq!(hits.unwrap(), keys);
    assert!(requests() <= before + SHARDS);

    let before = requests();
    load(&cache_of(&client), "single", "v").await.unwrap();
    assert_eq!(requests(), before + 3);
}

/// Loads 100 keys, of which another client invalidates one, writes one and claims one again meanwhile.
async fn assert_each_fill_has_its_own_condition(cluster: &TestCluster) {
    let client = connect(cluster).await;
    let cache = cache_of(&client).ttl_with(|value| value.ends_with('0').then_some(HOUR));
    let other = cache_of(&connect(cluster).await);
    // This waits for the leaders.
    client.exactly_once().multi_delete(numbered("", 100)).await;

    let keys = numbered("k", 100);
    let before = client.metrics().requests;
    let reloading = RefCell::new(None);
    let loader = async |missing: Vec<String>| {
        other.invalidate("k1").await.unwrap();
        other.put("k2", &"written".to_owned()).await.unwrap();
        other.invalidate("k3").await.unwrap();
        reloading.replace(Some(Paused::start(&other, "k3").await));
        Ok::<_, ()>(missing)
    };
    assert_eq!(cache.get_or_load_many(keys.clone(), loader).await.unwrap(), keys);
    // A change of leader may add a few.
    assert!(client.metrics().requests < before + 40);
    assert_eq!((cache.metrics().discarded, cache.metrics().unstored), (3, 0));

    reloading.take().unwrap().finish("reloaded").await;
    for (key, read) in keys.iter().zip(client.multi_get(numbered("c:k", 100)).await) {
        let read = read.unwrap();
        let expected = match &key[..] {
            "k1" => None,
            "k2" => Some("written"),
            "k3" => Some("reloaded"),
            key => Some(key),
        };
        assert_eq!(read.value().map(|value| &value[..]), expected.map(str::as_bytes));
        assert_eq!(read.ttl().is_some(), key.ends_with('0'), "{key}");
    }
}

#[tokio::test]
async fn each_fill_has_its_own_condition_with_one_copy() {
    assert_each_fill_has_its_own_condition(&start_in_memory()).await;
}

#[tokio::test]
async fn each_fill_has_its_own_condition_with_three_copies() {
    assert_each_fill_has_its_own_condition(&start(3, &["--memory", "64MiB"])).await;
}

#[tokio::test]
async fn the_placeholders_of_a_long_batch_are_pinned_and_renewed() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client).lease(HOUR / 600);
    let placeholder = async |key: &str| {
        let read = Transaction::new().then(Op::get(format!("c:{key}")));
        client.transaction(&read).await.unwrap().results.remove(0)
    };
    let loader = async |keys: Vec<String>| {
        until(async || placeholder("a").await.pinned && placeholder("b").await.pinned).await;
        let first = placeholder("b").await.expires_at_ms;
        until(async || placeholder("b").await.expires_at_ms > first).await;
        Ok::<_, ()>(keys)
    };
    let keys = ["a", "b"].map(str::to_owned);
    cache.get_or_load_many(keys.clone(), loader).await.unwrap();
    for key in keys {
        assert!(!placeholder(&key).await.pinned);
        assert_eq!(cache.get(&key).await.unwrap(), Some(key));
    }
}

#[tokio::test]
async fn one_batch_refreshes_replaces_and_loads() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let cache = cache_of(&client)
        .ttl(10 * HOUR)
        .stale_if_error(HOUR)
        .refresh_ahead(HOUR);
    for (key, ttl) in [("due", HOUR * 3 / 2), ("expired", HOUR / 2), ("fresh", 5 * HOUR)] {
        for number in 1..=2 {
            client.put(format!("c:{key}{number}"), "old").ttl(ttl).await.unwrap();
        }
    }
    client.put("c:undecodable", [0xfe]).await.unwrap();
    let loaded = ["due1", "due2", "expired1", "expired2", "undecodable", "absent"];
    let keys = [&loaded[..], &["fresh1"]].concat();
    let calls = RefCell::default();
    // A refresh is left to a later call if the cluster is slow.
    until(async || {
        load_all(&cache, &keys, &calls)
            .await
            .iter()
            .filter(|it| *it == "old")
            .count()
            == 1
    })
    .await;
    assert_eq!(calls.borrow().concat().len(), loaded.concat().len());
    for key in loaded {
        assert_eq!(cache.get(key).await.unwrap(), Some(key.to_uppercase()));
    }
}

#[tokio::test]
async fn a_batch_that_fails_removes_its_own_placeholders_with_one_request_for_each_shard() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;
    // This opens the connections.
    client.multi_get(numbered("", 100)).await;
    let before = client.metrics().requests;
    let loader = async |_| {
        other.put("c:0", "written").await.unwrap();
        Err(())
    };
    let failed = cache_of(&client).get_or_load_many(numbered("", 50), loader).await;
    assert!(matches!(failed, Err(LoadError::Loader(_))));
    until(async || {
        let reads = other.multi_get(numbered("c:", 50)).await;
        reads.into_iter().skip(1).all(|read| !read.unwrap().is_found())
    })
    .await;
    assert_eq!(other.get("c:0").await.unwrap().value().unwrap(), "written");
    // The rounds read, claim, perhaps pin, and remove.
    assert!(client.metrics().requests <= before + 4 * SHARDS);
}
