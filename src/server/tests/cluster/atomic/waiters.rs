//! Many clients that wait for one lock.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_client::Client;
use generation_client::command::Command;
use tokio::task::JoinHandle;

use super::requests::count;
use super::{HOUR, connect, soon};
use crate::backups::json;
use crate::load::block_on;
use crate::processes::Cluster;

fn start() -> Cluster {
    Cluster::start(&["--shards", "2", "--durability", "memory"])
}

/// Waits until the queue of the lock `name` has a key for so many waiters, and the one that names the last.
async fn until_queued(client: &Client, name: &str, waiters: usize) {
    soon(async {
        while count(client, &format!("{name}:waiters:")).await != waiters + usize::from(waiters > 0) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

/// Acquires and releases a lock in a task, which returns the token.
fn take_turn(client: &Client, name: &str) -> JoinHandle<u64> {
    let lock = client.lock(name).ttl(HOUR);
    tokio::spawn(async move {
        let guard = lock.acquire().await.unwrap();
        let token = guard.token();
        assert_eq!(guard.release().await, Ok(true));
        token
    })
}

#[test]
fn a_turn_takes_a_few_requests_however_many_clients_wait() {
    const CLIENTS: usize = 48;
    let cluster = start();
    block_on(async {
        let holder = connect(&cluster).await;
        let clients = join_all((0..CLIENTS).map(|_| connect(&cluster))).await;
        let requests = || clients.iter().map(|client| client.metrics().requests).sum::<u64>();
        let guard = holder.lock("l").ttl(HOUR).acquire().await.unwrap();
        let last_token = Cell::new(guard.token());
        let turns = clients.iter().map(async |client| {
            let guard = client.lock("l").ttl(HOUR).acquire().await.unwrap();
            assert!(last_token.replace(guard.token()) < guard.token());
            assert_eq!(holder.get("l").await.unwrap().version(), guard.token());
            assert_eq!(guard.release().await, Ok(true));
        });
        let release = async {
            until_queued(&holder, "l", CLIENTS).await;
            let start = (requests(), Instant::now());
            guard.release().await.unwrap();
            start
        };
        let (_, (before, released_at)) = soon(async { tokio::join!(join_all(turns), release) }).await;
        // In each second, a waiter also pings its node and checks the queue.
        let allowed = CLIENTS as f64 * 5.0_f64.mul_add(released_at.elapsed().as_secs_f64(), 6.0);
        let sent = requests() - before;
        assert!(sent as f64 <= allowed, "{sent} requests for {CLIENTS} turns");
        until_queued(&holder, "l", 0).await;
    });
}

#[test]
fn an_uncontended_lock_takes_two_requests_and_one_key() {
    let cluster = start();
    block_on(async {
        let client = connect(&cluster).await;
        let other = connect(&cluster).await;
        take_turn(&client, "l").await.unwrap();
        let before = client.metrics().requests;
        for _ in 0..100 {
            take_turn(&client, "l").await.unwrap();
        }
        // A slow turn also starts a watch.
        assert!(client.metrics().requests - before < 300);
        let _guard = client.lock("l").ttl(HOUR).acquire().await.unwrap();
        assert!(other.lock("l").try_acquire().await.unwrap().is_none());
        assert_eq!(count(&client, "").await, 1);
    });
}

#[test]
fn waiters_go_on_after_one_has_stopped_or_given_up() {
    let cluster = start();
    // Its tasks stand still between two calls of `block_on`, like those of a suspended process.
    let suspended = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let client = suspended.block_on(connect(&cluster));
    let lock = client.lock("l").ttl(HOUR);
    let put = client.put("l", "taken over HTTP").ttl(HOUR);
    suspended.block_on(put.into_future()).unwrap();
    let first = suspended.spawn(async move { lock.acquire().await.unwrap().token() });
    suspended.block_on(until_queued(&client, "l", 1));
    let token = block_on(async {
        let [leaving, patient] = [connect(&cluster).await, connect(&cluster).await];
        let keys = async || {
            let keys = patient.keys().prefix("l:waiters:").stream();
            keys.try_collect::<Vec<_>>().await.unwrap()
        };
        // So that no expiry can explain the result.
        for entry in keys().await {
            assert!(entry.expires_at_ms.is_some());
            patient.touch(&entry.key).ttl(HOUR).await.unwrap();
        }
        let abandoned = take_turn(&leaving, "l");
        until_queued(&patient, "l", 2).await;
        let turn = take_turn(&patient, "l");
        until_queued(&patient, "l", 3).await;
        abandoned.abort();
        assert!(abandoned.await.unwrap_err().is_cancelled());
        leaving.close().await;
        let referrals = keys().await;
        let referrals = patient.multi_get(referrals.iter().map(|entry| &entry.key)).await;
        let referrals = referrals.into_iter().filter_map(|read| read.unwrap().into_value());
        assert_eq!(
            referrals.filter(|id| !id.is_empty()).count(),
            2,
            "one key names the last waiter, and one the predecessor of the waiter that has left"
        );
        patient.delete("l").await.unwrap();
        let token = soon(turn).await.unwrap();
        assert!(keys().await.iter().all(|entry| entry.expires_at_ms.is_some()));
        token
    });
    assert!(suspended.block_on(soon(first)).unwrap() > token);
}

#[test]
fn waiters_go_on_after_the_holder_has_expired() {
    let cluster = start();
    block_on(async {
        let clients = join_all((0..3).map(|_| connect(&cluster))).await;
        // A stray brace keeps the name from being the tag of the queue's keys.
        let name = "l}";
        clients[0].put(name, "dead").ttl(HOUR).await.unwrap();
        let turns: Vec<_> = clients.iter().map(|client| take_turn(client, name)).collect();
        until_queued(&clients[0], name, 3).await;
        clients[0].touch(name).ttl(Duration::from_millis(1)).await.unwrap();
        for turn in turns {
            soon(turn).await.unwrap();
        }
        until_queued(&clients[0], name, 0).await;
    });
}

#[test]
fn waiters_need_neither_a_watch_nor_the_queue_nor_a_wider_grant() {
    let cluster = Cluster::start(&["--shards", "1"]);
    for line in [
        "access role set app --grant read,write:l",
        "access unbind client/*",
        "access bind client/web app",
    ] {
        json(&cluster, line);
    }
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(crate::access::client(&cluster, "web", "web").await);
        }
        soon(async { while clients[0].get("other").await.is_ok() {} }).await;
        // The queue of the second lock is refused, because one of its keys has another type.
        let list = clients[0].call(Command::new("RPUSH").key("l2:waiters:last:{l2}").arg("x"));
        list.run().await.unwrap();
        for name in ["l", "l2"] {
            let guard = clients[0].lock(name).ttl(HOUR).acquire().await.unwrap();
            let turns: Vec<_> = clients[1..].iter().map(|client| take_turn(client, name)).collect();
            let hurried = clients[0].lock(name).acquire_within(Duration::from_millis(300)).await;
            assert!(hurried.unwrap().is_none());
            if name == "l" {
                until_queued(&clients[0], name, 2).await;
            }
            guard.release().await.unwrap();
            for turn in turns {
                soon(turn).await.unwrap();
            }
        }
    });
}
