//! Locks and elections in the clients.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _};
use generation_client::{Client, Error, LockLost, Op, Transaction, WatchEvent};

use super::requests::{count, fill};
use super::{HOUR, builder, soon};
use crate::processes::{Cluster, WAIT_TIMEOUT};

pub(super) async fn exclusion(client: &Client) {
    let lock = client.lock("mutex").ttl(HOUR);
    let is_inside = Cell::new(false);
    let tokens = RefCell::new(Vec::new());
    let contender = async || {
        let guard = lock.acquire().await.unwrap();
        assert!(!is_inside.replace(true), "two holders");
        tokens.borrow_mut().push(guard.token());
        client.ping().await.unwrap();
        is_inside.set(false);
        assert_eq!(guard.release().await, Ok(true));
    };
    // More waiters than a connection has streams.
    soon(join_all((0..80).map(|_| contender()))).await;
    assert!(tokens.into_inner().is_sorted_by(|earlier, later| earlier < later));

    client.put("plain", "data").await.unwrap();
    for mistake in [client.lock("plain"), client.lock("short").ttl(Duration::from_millis(1))] {
        assert_eq!(mistake.acquire().await.unwrap_err().code(), "invalid_argument");
    }
}

pub(super) async fn waiting_and_loss(client: &Client) {
    let lock = client.lock("door").ttl(HOUR).owner("host 1");
    let first = lock.try_acquire().await.unwrap().unwrap();
    assert_eq!(lock.holder().await.unwrap().unwrap().owner, "host 1");
    assert!(lock.try_acquire().await.unwrap().is_none());
    assert!(lock.acquire_within(Duration::from_millis(200)).await.unwrap().is_none());

    let release = async move {
        client.ping().await.unwrap();
        drop(first);
    };
    let (second, ()) = soon(async { tokio::join!(lock.acquire(), release) }).await;
    let second = second.unwrap();

    client.delete("door").await.unwrap();
    let third = lock.acquire().await.unwrap();
    assert_eq!(soon(second.lost()).await, LockLost::Removed);
    assert!(!second.is_held());
    assert_eq!(second.release().await, Ok(false));
    assert_eq!(
        third.release().await,
        Ok(true),
        "the old holder released its successor's lock"
    );

    // A holder that has died.
    client
        .put("door", "gone")
        .ttl(Duration::from_millis(300))
        .await
        .unwrap();
    assert_eq!(soon(lock.acquire()).await.unwrap().release().await, Ok(true));
}

pub(super) async fn renewal(client: &Client) {
    let mut changes = client.watch_key("renewed").start().await.unwrap();
    let guard = client
        .lock("renewed")
        .ttl(Duration::from_secs(4))
        .acquire()
        .await
        .unwrap();
    let mut expiries = Vec::new();
    while expiries.len() < 3 {
        if let Some(WatchEvent::Change(change)) = soon(changes.try_next()).await.unwrap() {
            expiries.push(change.expires_at_ms.expect("the lock expired"));
        }
    }
    assert!(expiries.is_sorted_by(|earlier, later| earlier < later));
    let read = client
        .transaction(&Transaction::new().then(Op::get("renewed")))
        .await
        .unwrap();
    assert!(read.results[0].pinned, "a renewal keeps the pin");

    let fenced = Transaction::new()
        .when(guard.key(), guard.condition())
        .then(Op::get("renewed"));
    let holds = async || client.transaction(&fenced).await.unwrap().succeeded;
    assert!(holds().await, "the condition outlasts renewals");
    assert_eq!(guard.release().await, Ok(true));
    assert!(!holds().await);
    let successor = client.lock("renewed").acquire().await.unwrap();
    assert!(!holds().await, "the same client and owner hold it again");
    successor.release().await.unwrap();

    // The entry of a lost lock comes back, as it does with a restore.
    let lock = client.lock("revived").ttl(Duration::from_secs(6));
    let guard = lock.acquire().await.unwrap();
    let entry = client.get("revived").await.unwrap();
    client.delete("revived").await.unwrap();
    soon(guard.lost()).await;
    client.put("revived", entry.value().unwrap().to_vec()).await.unwrap();
    let fenced = Transaction::new()
        .when(guard.key(), guard.condition())
        .then(Op::get("revived"));
    assert!(!client.transaction(&fenced).await.unwrap().succeeded);
    client.delete("revived").await.unwrap();
}

/// Locks leave streams for the client's other work, and those beyond its watches still change hands.
pub(super) async fn more_locks_than_streams(client: &Client) {
    let locks: Vec<_> = (0..100).map(|n| client.lock(format!("many:{n}")).ttl(HOUR)).collect();
    let guards = try_join_all(locks.iter().map(generation_client::Lock::acquire))
        .await
        .unwrap();
    let release = async {
        assert!(
            locks[0]
                .acquire_within(Duration::from_millis(200))
                .await
                .unwrap()
                .is_none()
        );
        assert_eq!(count(client, "many:").await, 100);
        drop(guards);
    };
    let waiters = try_join_all(locks.iter().map(generation_client::Lock::acquire));
    let (guards, ()) = soon(async { tokio::join!(waiters, release) }).await;
    let releases = futures_util::stream::iter(guards.unwrap()).then(generation_client::LockGuard::release);
    assert_eq!(releases.try_collect::<Vec<_>>().await.unwrap(), [true; 100]);
}

pub(super) async fn election(client: &Client) {
    let election = client.election("leader").ttl(HOUR);
    let mut leaders = election.observe();
    assert_eq!(leaders.changed().await, Ok(None));
    let (first, seen) = soon(async { tokio::join!(election.campaign("a:1"), leaders.changed()) }).await;
    let first = first.unwrap();
    let seen = seen.unwrap().unwrap();
    assert_eq!(seen.owner, "a:1");
    let term = first.token();
    let (second, resigned) = soon(async { tokio::join!(election.campaign("b:1"), first.release()) }).await;
    let second = second.unwrap();
    assert!(resigned.unwrap() && second.token() > term);
    assert_eq!(soon(leaders.changed()).await.unwrap().unwrap().owner, "b:1");
    second.release().await.unwrap();
    assert_eq!(election.leader().await, Ok(None));
}

pub(super) async fn eviction(client: &Client) {
    let guard = client.lock("{cold}lock").ttl(HOUR).acquire().await.unwrap();
    client.put("{cold}plain", "v").ttl(HOUR).await.unwrap();
    fill(client, "flood:", 50_000).await;
    assert!(
        !client.get("{cold}plain").await.unwrap().is_found(),
        "the flood evicted nothing"
    );
    assert_eq!(guard.release().await, Ok(true));
}

pub(super) fn without_async(cluster: &Cluster) {
    let client = builder(cluster).connect_blocking().unwrap();
    assert_eq!(client.incr("b:n", 5).ttl(HOUR).at_most(5).send().unwrap().counter, 5);
    assert_eq!(client.put("b:n", "7").keep_ttl().swap().unwrap().previous.unwrap(), "5");
    let copy = client.update(["b:n"]).run(|entries, writes| {
        writes.push(Op::put("b:n", entries[0].as_ref().unwrap().value.repeat(2)));
        Ok::<_, Error>(())
    });
    copy.unwrap();
    let read = client
        .transaction(&Transaction::new().then(Op::get("b:n")))
        .send()
        .unwrap();
    assert_eq!(read.results[0].value.as_ref().unwrap(), "77");
    assert_eq!(client.delete_prefix("b:").send(), Ok(1));

    let lock = client.lock("b:lock").ttl(HOUR);
    drop(lock.acquire().unwrap());
    let guard = lock
        .try_acquire()
        .unwrap()
        .expect("dropping a guard waits for the release");
    assert_eq!(guard.lost_within(Duration::from_millis(1)), Ok(None));
    client.delete("b:lock").send().unwrap();
    assert_eq!(guard.lost_within(WAIT_TIMEOUT), Ok(Some(LockLost::Removed)));
    let election = client.election("b:leader");
    let _leading = election.campaign("me").unwrap();
    assert_eq!(election.observe().changed().unwrap().unwrap().owner, "me");
}
