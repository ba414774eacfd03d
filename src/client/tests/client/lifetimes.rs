//! Runtimes that end or pause, handles that are made for one request, and what a request allocates.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::fake::{Authority, FakeNode, beside};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn within_a_minute<F: IntoFuture>(runtime: &Runtime, work: F) -> F::Output {
    runtime.block_on(async { timeout(Duration::from_mins(1), work).await.unwrap() })
}

#[test]
fn a_client_works_on_another_runtime_while_its_first_is_idle_and_after_that_has_ended() {
    let authority = Authority::new();
    let (_nodes, node) = beside(&authority);
    let first = runtime();
    let second = runtime();
    let client = first
        .block_on(authority.builder(&[&node]).near_cache("k", 1 << 20).connect())
        .unwrap();
    let cached = async || loop {
        let read = client.get("k").stale(Duration::from_hours(1)).await.unwrap();
        if read.meta.is_near {
            break read.into_value();
        }
    };
    assert_eq!(within_a_minute(&first, cached()), None);
    let mut watch = first.block_on(client.watch("quiet").start()).unwrap();
    assert_eq!(within_a_minute(&second, client.incr("k", 1)).unwrap().counter, 1);
    drop(first);
    assert_eq!(within_a_minute(&runtime(), client.incr("k", 1)).unwrap().counter, 2);
    assert_eq!(within_a_minute(&second, cached()).unwrap(), "2");
    assert_eq!(
        within_a_minute(&second, watch.try_next()).unwrap_err().code(),
        "client_closed"
    );
}

#[test]
fn the_first_write_after_a_pause_beyond_the_idle_timeout_succeeds() {
    let authority = Authority::new();
    let (_nodes, node) = beside(&authority);
    let paused = runtime();
    let client = paused.block_on(authority.builder(&[&node]).connect()).unwrap();
    within_a_minute(&paused, client.incr("k", 1)).unwrap();
    runtime().block_on(crate::until("the node forgets the client", || {
        node.open_connections() == 0
    }));
    assert_eq!(within_a_minute(&paused, client.incr("k", 1)).unwrap().counter, 2);
    assert_eq!(client.metrics().retries, 0);
}

#[test]
fn exactly_once_handles_share_a_session_that_any_handle_closes() {
    let authority = Authority::new();
    let (_nodes, node) = beside(&authority);
    let client = authority.builder(&[&node]).connect_blocking().unwrap();
    for count in 1..=20 {
        assert_eq!(client.exactly_once().incr("k", 1).send().unwrap().counter, count);
    }
    assert_eq!(node.sessions(), 1);
    let mut watch = client.watch("quiet").start().unwrap();
    client.close();
    assert_eq!(node.sessions(), 0);
    assert_eq!(watch.next().unwrap().unwrap_err().code(), "client_closed");
    assert!(watch.next().is_none());
}

#[tokio::test]
async fn the_futures_of_common_requests_stay_small() {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).connect().await.unwrap();
    let sizes = [
        size_of_val(&client.get("k").send()),
        size_of_val(&client.put("k", "v").send()),
    ];
    assert!(sizes.iter().all(|bytes| *bytes <= 1280), "{sizes:?}");
}
