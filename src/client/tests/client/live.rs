//! Live maps: what they hold and report when values are bad, room is short, or the node fails.

use std::time::Duration;

use generation_client::cache::Utf8;
use generation_client::{Client, Error, LiveMap, LiveMapError, NotSent, Retryable as _};
use generation_proto::{Opcode, ReplyOptions, Status};

use crate::fake::{Act, Authority, FakeNode, beside};
use crate::until;

const PATIENCE: Duration = Duration::from_secs(20);

async fn start() -> (FakeNode, Client) {
    let authority = Authority::new();
    let node = FakeNode::start(&authority, 1, 1);
    let client = authority.builder(&[&node]).timeout(PATIENCE).connect().await.unwrap();
    (node, client)
}

/// Waits until a condition holds of a map, which must wake its waiter for that.
async fn woken_until(map: &mut LiveMap<String>, condition: impl Fn(&LiveMap<String>) -> bool) {
    while !condition(map) {
        tokio::time::timeout(PATIENCE, map.changed()).await.unwrap().unwrap();
    }
}

/// The entries, as `key=value` with spaces between them.
fn text(map: &LiveMap<String>) -> String {
    let entries = map.entries().into_iter();
    let pairs = entries.map(|(key, value)| format!("{}={value}", key.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_value_that_cannot_be_decoded_is_reported_until_it_is_replaced() {
    let (node, client) = start().await;
    client.multi_put([("f:a", "1"), ("f:b", "2"), ("g:c", "3")]).await;
    let mut map = client.live_map::<Utf8>("f:").start().await.unwrap();
    assert_eq!(text(&map), "a=1 b=2");
    client.put("f:a", vec![0xff]).await.unwrap();
    client.put("f:c", "3").await.unwrap();
    woken_until(&mut map, |map| text(map) == "b=2 c=3").await;
    let undecodable = map.undecodable();
    assert!(matches!(&undecodable[..], [entry] if entry.key == "a" && entry.reason.contains("utf-8")));
    assert!(map.get("a").is_none() && map.is_complete() && map.error().is_none());
    client.put("f:a", "4").await.unwrap();
    woken_until(&mut map, |map| map.undecodable().is_empty()).await;
    assert_eq!(*map.get("a").unwrap(), "4");
    assert_eq!(node.count(Opcode::Get), 0);

    client.close().await;
    while map.changed().await.is_ok() {}
    let closed = map.error();
    assert!(matches!(
        closed,
        Some(LiveMapError::Request(Error::NotSent(NotSent::Closed)))
    ));
    assert_eq!(text(&map), "a=4 b=2 c=3");
}

#[tokio::test]
async fn a_map_keeps_its_limit_and_is_complete_again_when_the_entries_fit() {
    const TWO_ENTRIES_BYTES: usize = 2 * (192 + 2);
    let (_node, client) = start().await;
    let start = || client.live_map::<Utf8>("").max_bytes(TWO_ENTRIES_BYTES).start();
    client.multi_put([("a", "1"), ("b", "2")]).await;
    let mut map = start().await.unwrap();
    client.put("c", "3").await.unwrap();
    woken_until(&mut map, |map| !map.is_complete()).await;
    assert_eq!((text(&map).as_str(), map.len_bytes()), ("a=1 b=2", TWO_ENTRIES_BYTES));
    for error in [map.error().unwrap(), start().await.unwrap_err()] {
        assert!(matches!(error, LiveMapError::TooLarge { .. }), "{error}");
    }
    client.delete("a").await.unwrap();
    woken_until(&mut map, LiveMap::is_complete).await;
    assert_eq!(text(&map), "b=2 c=3");

    // The value that did not fit is corrected, and nothing else changes.
    client.put("b", "too long").await.unwrap();
    woken_until(&mut map, |map| !map.is_complete()).await;
    client.put("b", "4").await.unwrap();
    woken_until(&mut map, LiveMap::is_complete).await;
    assert_eq!(text(&map), "b=4 c=3");
}

#[tokio::test]
async fn a_map_keeps_its_entries_and_ages_while_it_is_refused_and_then_catches_up() {
    let (node, client) = start().await;
    client.multi_put([("a", "1"), ("b", "2")]).await;
    let mut map = client.live_map::<Utf8>("").start().await.unwrap();
    node.script(|seen| match seen.opcode {
        Opcode::Watch => Act::Refuse(Status::PermissionDenied, ReplyOptions::default()),
        _ => Act::Serve,
    });
    node.drop_connections();
    woken_until(&mut map, |map| map.error().is_some()).await;
    let refused_at = std::time::Instant::now();
    let refused = client.live_map::<Utf8>("").start().await.unwrap_err();
    assert!(!refused.is_retryable(), "{refused}");
    let lazy = client.live_map::<Utf8>("").start_lazy();
    client.exactly_once().delete("a").await.unwrap();
    let outage = refused_at.elapsed();
    assert!(map.age().unwrap() > outage + Duration::from_secs(2));
    assert_eq!(text(&map), "a=1 b=2");
    assert!(map.is_complete() && !lazy.is_complete() && lazy.age().is_none());

    node.script(|_| Act::Serve);
    woken_until(&mut map, |map| map.error().is_none()).await;
    assert_eq!(text(&map), "b=2");
    until("the lazy map is complete", || lazy.is_complete()).await;
    assert_eq!(text(&lazy), "b=2");
}

#[tokio::test]
async fn an_idle_map_stays_young() {
    let (_node, client) = start().await;
    let map = client.live_map::<Utf8>("").start().await.unwrap();
    // Only the pings of its watch can confirm it.
    let started_at = std::time::Instant::now();
    let has_been_confirmed = || map.age().unwrap() < started_at.elapsed() + Duration::from_millis(1_500);
    until("the map is confirmed", has_been_confirmed).await;
}

#[test]
fn a_blocking_map_is_kept_without_its_thread() {
    let authority = Authority::new();
    let (_runtime, node) = beside(&authority);
    let client = authority.builder(&[&node]).connect_blocking().unwrap();
    let mut map = client.live_map::<Utf8>("f:").start_lazy();
    assert!(map.wait_until_complete(PATIENCE).unwrap());
    client.put("f:a", "1").send().unwrap();
    while !map.contains_key("a") {
        assert!(map.changed(PATIENCE).unwrap());
    }
    assert_eq!(client.live_map::<Utf8>("f:").start().unwrap().entries(), map.entries());
}
