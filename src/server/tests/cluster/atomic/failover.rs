//! Transfers, a lock and a deletion by prefix, all under way when their shard's leader is killed.

use std::cell::Cell;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_client::{Client, Error, LockLost, Op};

use super::requests::{count, fill, number};
use super::{HOUR, connect, soon};
use crate::processes::Cluster;

const ACCOUNTS: [&str; 3] = ["{bank}a", "{bank}b", "{bank}c"];
const PAGES: usize = 30_000;

/// Moves 1 between two accounts, and counts the transfer. Every read must see a total of 0.
async fn transfer(client: &Client, from: usize) {
    let update = client.update(ACCOUNTS).run(|entries, writes| {
        let balances: Vec<i64> = entries.iter().map(|entry| number(entry.as_ref())).collect();
        assert_eq!(balances.iter().sum::<i64>(), 0, "{balances:?}");
        let to = (from + 1) % ACCOUNTS.len();
        writes.push(Op::put(ACCOUNTS[from], (balances[from] - 1).to_string()));
        writes.push(Op::put(ACCOUNTS[to], (balances[to] + 1).to_string()));
        writes.push(Op::incr("{bank}transfers", 1));
        Ok::<_, Error>(())
    });
    update.await.unwrap();
}

pub(super) async fn run(cluster: &Cluster) {
    let client = connect(cluster).await.exactly_once();
    fill(&client, "{bank}page:", PAGES).await;
    let lock = client.lock("{bank}lock").ttl(HOUR);
    let guard = lock.acquire().await.unwrap();
    let first_token = guard.token();
    let victim = cluster.leader(client.get(ACCOUNTS[0]).await.unwrap().meta.shard.into());
    let mut deletions = client.watch("{bank}page:").keys_only().start().await.unwrap();

    let transfers = Cell::new(0);
    let is_over = Cell::new(false);
    let teller = async |from| {
        while !is_over.get() {
            transfer(&client, from).await;
            transfers.set(transfers.get() + 1);
        }
    };
    let kill = async {
        deletions.try_next().await.unwrap();
        cluster.kill(&[victim]);
        drop(deletions);
        transfer(&client, 0).await;
        is_over.set(true);
        assert_eq!(guard.release().await, Ok(true));
    };
    let all = async {
        let deletion = client.delete_prefix("{bank}page:").send();
        tokio::join!(deletion, lock.acquire(), join_all((0..3).map(teller)), kill)
    };
    let (deleted, successor, ..) = soon(Box::pin(all)).await;
    assert_eq!((deleted, count(&client, "{bank}page:").await), (Ok(PAGES as u64), 0));
    assert!(successor.unwrap().token() > first_token);
    let counted = client.get("{bank}transfers").await.unwrap();
    assert_eq!(number(counted.entry.as_ref()), transfers.get() + 1);

    // Without a majority, a holder gives up by its own clock.
    let guard = client
        .lock("outage")
        .ttl(Duration::from_secs(3))
        .acquire()
        .await
        .unwrap();
    cluster.kill(&[victim % 3 + 1]);
    assert!(matches!(soon(guard.lost()).await, LockLost::NotRenewed { .. }));
    assert!(!guard.is_held());
}
