//! Commands and locks whose futures are not polled for a while. No other call may wait for them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use generation_client::Error;
use generation_client::command::{Command, CommandError};
use generation_testkit::WAIT_TIMEOUT;
use generation_testkit::processes::Cluster;
use tokio::time::timeout;

use super::commands::ask;
use super::{HOUR, Stopped, connect, start, start_in_memory, until};

/// Polls a future once.
fn pause<F: Future>(future: F) -> std::pin::Pin<Box<F>> {
    let mut future = Box::pin(future);
    // A task that has used up its cooperative budget would not begin it.
    assert!(tokio::task::unconstrained(&mut future).now_or_never().is_none());
    future
}

#[tokio::test]
async fn commands_keep_neither_permits_nor_numbers() {
    let cluster = start_in_memory();
    let client = connect(&cluster).await.exactly_once();
    let paused: Vec<_> = (0..1_100).map(|_| pause(ask::<u64>(&client, "INCR n"))).collect();
    until(async || ask::<u64>(&client, "INCRBY n 0").await == 1_100).await;
    let mut counts = join_all(paused).await;
    counts.sort_unstable();
    assert!(counts.into_iter().eq(1..=1_100));
}

#[tokio::test]
async fn short_commands_have_no_task_and_keep_neither_permits_nor_numbers() {
    let cluster = start_in_memory();
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    for client in [connect(&cluster).await, connect(&cluster).await.exactly_once()] {
        ask::<()>(&client, "SET n 0").await;
        let before = tasks();
        // They take all permits of the shard.
        let paused: Vec<_> = (0..511).map(|_| pause(ask::<u64>(&client, "INCR n"))).collect();
        let block = pause(client.block([Command::new("EXISTS").key("n")]).fetch::<(bool,)>());
        assert_eq!(tasks(), before);
        // These take more numbers than the session's window has.
        join_all((0..1_100).map(|_| ask::<u64>(&client, "INCR n"))).await;
        assert_eq!(block.await, Ok((true,)));
        assert_eq!(BTreeSet::from_iter(join_all(paused).await).len(), 511);
        assert_eq!(ask::<u64>(&client, "GET n").await, 1_611);
    }
}

#[tokio::test]
async fn a_command_is_retried_and_times_out_without_being_polled() {
    let cluster = Cluster::start(&["--shards", "1", "--cores", "1", "--durability", "memory"]);
    let client = crate::load::connect(&cluster.config()).await.exactly_once();
    ask::<()>(&client, "SET n 0").await;
    let stopped = Stopped::new(cluster.pid(1));
    let repetitions = || client.metrics().retries + client.metrics().redirects;
    let before = repetitions();
    let retried = pause(ask::<u64>(&client, "INCR n"));
    let late = pause(client.command("INCR").key("l").timeout(Duration::from_millis(50)).run());
    until(async || repetitions() > before).await;
    drop(stopped);
    // These take more numbers than the session's window has.
    join_all((0..1_100).map(|_| ask::<u64>(&client, "INCR m"))).await;
    assert_eq!((retried.await, ask(&client, "GET n").await), (1, 1));
    assert!(matches!(late.await, Err(CommandError::Request(Error::InDoubt(_)))));
}

#[tokio::test]
async fn a_blocking_pop_takes_nothing_and_lets_the_next_waiter_pass() {
    let cluster = start(1, &["--durability", "memory", "--cores", "1"]);
    let client = connect(&cluster).await.exactly_once();
    let pop = || ask::<(String, u64)>(&client, "BLPOP q 0");
    // The node would give up on each after 30 s.
    let paused = [(); 8].map(|()| pause(pop()));
    until(async || {
        ask::<String>(&client, "INFO clients")
            .await
            .contains("blocked_clients:8")
    })
    .await;
    let mut next = pause(pop());
    until(async || {
        ask::<String>(&client, "INFO clients")
            .await
            .contains("blocked_clients:9")
    })
    .await;
    ask::<()>(&client, "RPUSH q 0").await;
    assert_eq!(timeout(WAIT_TIMEOUT, &mut next).await.unwrap().1, 0);
    ask::<()>(&client, "RPUSH q 1 2 3 4 5 6 7 8").await;
    let mut popped: Vec<_> = join_all(paused).await.into_iter().map(|(_, job)| job).collect();
    popped.sort_unstable();
    assert!(popped.into_iter().eq(1..=8));
}

#[tokio::test]
async fn a_waiter_for_a_lock_keeps_neither_its_turn_nor_the_lock() {
    let cluster = start_in_memory();
    let lock = connect(&cluster).await.lock("l").ttl(HOUR);
    let first = lock.acquire().await.unwrap();
    let paused = pause(lock.acquire());
    first.release().await.unwrap();
    let next = timeout(WAIT_TIMEOUT, lock.acquire()).await.unwrap().unwrap();
    let token = next.token();
    next.release().await.unwrap();
    let last = paused.await.unwrap();
    assert!(last.is_held() && last.token() > token);
}
