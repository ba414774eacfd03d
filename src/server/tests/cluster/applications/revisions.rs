//! Writes of a typed cache that apply only while the value is the one that was read.

use std::thread;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use generation_client::Cache;
use generation_client::cache::{Json, Revision, Utf8};

use super::{HOUR, Paused, builder, cache_of, connect, start_in_memory, until};

async fn put(cache: &Cache<Utf8>, key: &str, value: &str) {
    cache.put(key, &value.to_owned()).await.unwrap();
}

async fn revision_of(cache: &Cache<Utf8>, key: &str) -> Revision {
    cache.get_for_update(key).await.unwrap().unwrap().1
}

async fn save(cache: &Cache<Utf8>, key: &str, revision: &Revision) -> bool {
    cache
        .put_if_unchanged(key, &"saved".to_owned(), revision)
        .await
        .unwrap()
}

#[tokio::test]
async fn a_session_that_has_ended_or_changed_is_not_saved() {
    let cluster = start_in_memory();
    let here = cache_of(&connect(&cluster).await).expire_after_idle(HOUR);
    let elsewhere = cache_of(&connect(&cluster).await);
    put(&here, "k", "ada").await;
    let revision = revision_of(&here, "k").await;

    elsewhere.invalidate("k").await.unwrap();
    assert!(!save(&here, "k", &revision).await);
    assert!(here.get_for_update("k").await.unwrap().is_none());

    let loading = Paused::start(&elsewhere, "k").await;
    assert!(here.get_for_update("k").await.unwrap().is_none());
    assert!(!save(&here, "k", &revision).await);
    loading.finish("bob").await;
    assert!(!save(&here, "k", &revision).await);
    assert_eq!(here.get("k").await.unwrap().unwrap(), "bob");

    // An equal value is the one that was read.
    put(&elsewhere, "k", "ada").await;
    assert!(save(&here, "k", &revision).await);
    assert!(!save(&here, "k", &revision).await);
    assert!(here.put_if_unchanged("other", &String::new(), &revision).await.is_err());

    // The client keeps an invalidation that was cancelled.
    let revision = revision_of(&here, "k").await;
    assert!(here.invalidate("k").now_or_never().is_none());
    assert!(!save(&here, "k", &revision).await);
    assert_eq!(here.get("k").await.unwrap(), None);
}

#[tokio::test]
async fn the_renewal_of_an_idle_time_is_no_change() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await;
    let sessions = cache_of(&client).expire_after_idle(HOUR);
    client.put("c:k", "ada").ttl(HOUR / 2).await.unwrap();
    let revision = revision_of(&sessions, "k").await;
    let has_idle_time = async || client.get("c:k").await.unwrap().ttl() > Some(HOUR);
    until(has_idle_time).await;
    assert!(save(&sessions, "k", &revision).await);
    assert_eq!(sessions.get("k").await.unwrap().unwrap(), "saved");
    assert!(has_idle_time().await);
}

#[tokio::test]
async fn concurrent_updates_behind_near_caches_lose_nothing() {
    let cluster = start_in_memory();
    let open = async |_| connect(&cluster).await.cache::<Json<u32>>("c:").near(1 << 20, HOUR);
    let caches = join_all((0..3).map(open)).await;
    caches[0].put("k", &0).await.unwrap();
    let increments = caches.iter().map(async |cache| {
        let mut saved = 0;
        while saved < 20 {
            let (count, revision) = cache.get_for_update("k").await.unwrap().unwrap();
            let is_saved = cache.put_if_unchanged("k", &(count + 1), &revision).await.unwrap();
            saved += u32::from(is_saved);
            assert!(cache.get("k").await.unwrap() > Some(count), "the change is not seen");
        }
    });
    join_all(increments).await;
    assert_eq!(caches[0].get_for_update("k").await.unwrap().unwrap().0, 60);

    let blocking = builder(&cluster);
    let thread = thread::spawn(|| {
        let cache = blocking.connect_blocking().unwrap().cache::<Json<u32>>("c:");
        let (count, revision) = cache.get_for_update("k").unwrap().unwrap();
        [1, 2].map(|step| cache.put_if_unchanged("k", &(count + step), &revision).unwrap())
    });
    assert_eq!(thread.join().unwrap(), [true, false]);
}
