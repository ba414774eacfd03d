//! Loads of several keys with one call of the loader.

use std::cell::RefCell;
use std::thread;

use futures_util::future::join_all;
use generation_client::Cache;
use generation_client::cache::{CacheError, LoadError, Utf8};

use super::{Paused, builder, cache_of, connect, start_in_memory, until};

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
