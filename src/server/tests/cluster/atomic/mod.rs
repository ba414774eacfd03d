//! Atomic operations as users meet them: through the clients and the command line. `http::atomic` tests them over HTTP.

mod commands;
mod failover;
mod locks;
mod processes;
mod registrations;
mod requests;
mod turns;
mod waiters;

#[path = "../../../../client/examples/discovery.rs"]
#[expect(dead_code, reason = "the test calls its two roles instead of `main`")]
mod discovery;
#[path = "../../../../client/examples/fenced_lock.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod fenced_lock;
#[path = "../../../../client/examples/rate_limiter.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod rate_limiter;

use std::time::Duration;

use generation_client::{Client, ClientBuilder, ClientConfig};

use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT};

/// A time to live that no test outlasts, so that only a watch can explain a prompt reaction.
const HOUR: Duration = Duration::from_hours(1);

fn builder(cluster: &Cluster) -> ClientBuilder {
    Client::builder()
        .config(ClientConfig::load(cluster.config()).unwrap())
        .timeout(WAIT_TIMEOUT)
}

async fn connect(cluster: &Cluster) -> Client {
    builder(cluster).connect().await.unwrap()
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(WAIT_TIMEOUT, work).await.expect("waited in vain")
}

#[test]
fn options_transactions_and_deletions_work() {
    let cluster = Cluster::start(&["--shards", "2", "--durability", "memory"]);
    block_on(async {
        let client = connect(&cluster).await;
        requests::counters(&client).await;
        requests::options(&client).await;
        requests::transactions(&client).await;
        requests::updates(&client).await;
        requests::prefixes(&client).await;
        rate_limiter::run(&client).await.unwrap();
    });
}

/// The cluster is small enough for a test to fill, and evicts.
#[test]
fn locks_and_elections_work() {
    let cluster = Cluster::start(&[
        "--evict",
        "--shards",
        "2",
        "--max-records",
        "20000",
        "--durability",
        "memory",
    ]);
    block_on(async {
        let client = connect(&cluster).await;
        fenced_lock::run(&client).await.unwrap();
        locks::exclusion(&client).await;
        locks::waiting_and_loss(&client).await;
        locks::renewal(&client).await;
        locks::more_locks_than_streams(&client).await;
        locks::election(&client).await;
        locks::eviction(&client).await;
    });
    locks::without_async(&cluster);
}

#[test]
fn the_command_line_works() {
    let cluster = Cluster::start(&["--shards", "2", "--durability", "memory"]);
    commands::single_keys(&cluster);
    commands::transactions(&cluster);
    commands::prefixes(&cluster);
    if !generation_testkit::setups::is_cache() {
        commands::locks(&cluster);
    }
}

#[test]
fn transfers_locks_and_deletions_survive_a_killed_leader() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    cluster.wait_until_alike(3);
    block_on(failover::run(&cluster));
}
