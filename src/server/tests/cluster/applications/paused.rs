//! Commands and locks whose futures are not polled for a while. No other call may wait for them.

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use generation_testkit::WAIT_TIMEOUT;
use tokio::time::timeout;

use super::commands::ask;
use super::{HOUR, connect, start, start_in_memory, until};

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
