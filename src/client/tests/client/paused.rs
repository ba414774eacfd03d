//! Futures that are not polled for a while, as in a buffered stream. No other request may wait for them.

use std::future::IntoFuture as _;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use generation_client::Client;
use generation_proto::{Opcode, ReplyOptions, Status, overload};

use crate::fake::{Act, Authority, FakeNode};
use crate::until;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn start() -> (FakeNode, Client) {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).timeout(TIMEOUT).connect().await.unwrap();
    client.get("k").await.unwrap();
    (node, client)
}

/// Polls a future once.
fn pause<F: Future + Unpin>(mut future: F) -> F {
    assert!((&mut future).now_or_never().is_none());
    future
}

/// Makes more numbered writes than a session's window has.
async fn fill_window(client: &Client) {
    let writes = stream::iter(0..1_100).map(|_| client.incr("n", 1).into_future());
    writes.buffer_unordered(32).try_collect::<Vec<_>>().await.unwrap();
}

#[tokio::test]
async fn a_numbered_write_holds_neither_the_opening_of_its_session_nor_its_window() {
    let (_node, client) = start().await;
    let client = client.exactly_once();
    let paused = pause(client.incr("n", 1).into_future());
    fill_window(&client).await;
    paused.await.unwrap();
    assert_eq!(client.get("n").await.unwrap().value().unwrap(), "1101");
}

#[tokio::test]
async fn a_numbered_write_times_out_without_being_polled() {
    let (node, client) = start().await;
    let client = client.exactly_once();
    client.incr("n", 1).await.unwrap();
    node.script(|seen| {
        if seen.opcode == Opcode::Put {
            Act::Never
        } else {
            Act::Serve
        }
    });
    let paused = pause(client.put("n", "0").timeout(Duration::from_millis(300)).into_future());
    fill_window(&client).await;
    assert!(paused.await.is_err());
}

#[tokio::test]
async fn a_numbered_write_has_no_task_until_it_is_retried() {
    let (node, client) = start().await;
    let client = client.exactly_once();
    client.incr("n", 1).await.unwrap();
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    let paused = [(); 20].map(|()| pause(client.incr("n", 1).into_future()));
    assert_eq!(tasks(), before);
    fill_window(&client).await;
    futures_util::future::try_join_all(paused).await.unwrap();

    node.script(|seen| match (seen.opcode, seen.nth) {
        (Opcode::Put, 0) => Act::ServeAndClose,
        _ => Act::Serve,
    });
    let paused = pause(client.put("k", "v").into_future());
    until("it is sent again", || node.count(Opcode::Put) >= 2).await;
    fill_window(&client).await;
    paused.await.unwrap();
}

#[tokio::test]
async fn answered_requests_hold_no_permit() {
    let (_node, client) = start().await;
    let paused = [(); 100].map(|()| pause(client.get("k").into_future()));
    until("their permits are free", || client.in_flight() == 0).await;
    futures_util::future::try_join_all(paused).await.unwrap();
}

#[tokio::test]
async fn large_writes_that_wait_for_room_keep_none_of_it() {
    let (node, client) = start().await;
    let value = vec![7; 900_000];
    let paused = ["a", "b", "c", "d", "e", "f"].map(|key| pause(client.put(key, &value).into_future()));
    client.put("last", &value).await.unwrap();
    futures_util::future::try_join_all(paused).await.unwrap();
    assert_eq!(node.count(Opcode::Put), 7);
}

#[tokio::test]
async fn paced_writes_keep_no_place_in_the_window() {
    let (node, client) = start().await;
    node.script(|seen| match (seen.opcode, seen.nth) {
        (Opcode::Put, 0) => Act::Refuse(Status::Busy, ReplyOptions::message(overload::OVERLOADED)),
        _ => Act::Serve,
    });
    client.put("k", "v").await.unwrap();
    let value = vec![7; 60 << 10];
    let paused = [(); 40].map(|()| pause(client.put("k", &value).into_future()));
    client.put("k", "v").await.unwrap();
    futures_util::future::try_join_all(paused).await.unwrap();
}
