//! Native and HTTP requests that meet a collection.

use std::time::Duration;

use futures_util::TryStreamExt as _;
use generation_client::{
    Client, ClientConfig, CollectionItem, CollectionKind, Error, Op, Rejected, Transaction, WatchEvent,
};
use serde_json::json;

use super::{ask, fill_small, redis};
use crate::http::wire::Api;
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

#[test]
fn the_client_refuses_lists_and_carries_collections_through_a_failover() {
    let cluster = Cluster::start_without_long_values(&["--nodes", "3", "--shards", "1"]);
    fill_small(&mut redis(&cluster));
    block_on(async {
        let client = connect(&cluster.config()).await;
        let read = Transaction::new().then(Op::put("{list}2", "")).then(Op::get("list"));
        let errors = [
            client.get("list").await.unwrap_err(),
            client.multi_get(["text", "list"]).await.remove(1).unwrap_err(),
            client.exactly_once().incr("list", 1).await.unwrap_err(),
            client.delete("list").take().await.unwrap_err(),
            client.transaction(&read).await.unwrap_err(),
            client.collection("text").await.unwrap_err(),
        ];
        assert_eq!(errors, [const { Error::Rejected(Rejected::WrongType) }; 6]);
        assert_eq!(client.collection("{list}2").await, Ok(None));
        let page = client.collection("list").page(1, 1).await.unwrap().unwrap();
        assert_eq!(
            (page.items, page.next, page.total),
            (vec![CollectionItem::element("b")], Some(2), 3)
        );

        let keys: Vec<_> = client.keys().stream().try_collect().await.unwrap();
        assert!(keys.len() == 8 && keys.iter().all(|entry| entry.value.is_empty()));
        let mut entries = client.entries().page_size(2).stream();
        assert_eq!(entries.try_next().await.unwrap().unwrap().key, "text");
        assert_eq!((entries.try_next().await, entries.collections_passed()), (Ok(None), 7));

        for watch in [client.watch_key("list"), client.watch("list").keys_only()] {
            let mut events = watch.with_entries().start().await.unwrap();
            loop {
                match events.try_next().await.unwrap().unwrap() {
                    WatchEvent::Listed { .. } => break,
                    event => assert!(!matches!(event, WatchEvent::Change(_)), "{event:?}"),
                }
            }
        }

        let items: Vec<_> = (0..600)
            .map(|n| CollectionItem::element(format!("{n:01000}")))
            .collect();
        let load = |kind| client.load_collection("text", kind, &items).timeout(WAIT_TIMEOUT);
        assert_eq!(
            load(CollectionKind::List).if_absent().await,
            Err(Rejected::Present.into())
        );
        assert_eq!(
            load(CollectionKind::Stream).await.unwrap_err().code(),
            "invalid_argument"
        );
        load(CollectionKind::List).await.unwrap();
        let long = [CollectionItem::element(vec![0; 20 << 20])];
        let refused = client.load_collection("text", CollectionKind::List, &long).await;
        assert_eq!(refused.unwrap_err().code(), "value_too_large");

        // The replica that retains the version dies after a change, so the read begins again.
        let leader = cluster.leader(0);
        let mut offsets = Vec::new();
        let read = client.collection("text").timeout(WAIT_TIMEOUT);
        let last = read.for_each_page(|page| {
            if offsets.is_empty() {
                ask::<()>(&mut redis(&cluster), "RPUSH text last");
                cluster.kill(&[leader]);
            }
            offsets.push(page.offset);
            Ok::<_, Error>(())
        });
        assert_eq!(last.await.unwrap().unwrap().total, 601);
        assert_eq!(offsets[..2], [0, 0]);
        assert!(read.await.unwrap().unwrap().items[..600] == items);
    });
}

#[test]
fn a_near_cache_drops_a_key_that_becomes_a_collection() {
    let cluster = Cluster::start(&["--shards", "1"]);
    redis(&cluster);
    let builder = Client::builder()
        .config(ClientConfig::load(cluster.config()).unwrap())
        .timeout(WAIT_TIMEOUT);
    let other = builder.clone().connect_blocking().unwrap();
    let client = builder.near_cache("", 1 << 20).connect_blocking().unwrap();
    other.put("key", "string").send().unwrap();
    let get = || client.get("key").stale(Duration::from_mins(10)).send();
    wait_until("a cached read", || get().unwrap().meta.is_near);
    let members = [CollectionItem::member("x")];
    other
        .load_collection("key", CollectionKind::Set, &members)
        .send()
        .unwrap();
    wait_until("the rejection", || get() == Err(Rejected::WrongType.into()));
    assert_eq!(client.collection("key").send().unwrap().unwrap().items, members);
}

#[test]
fn http_refuses_lists_and_shows_collections() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "2"]);
    fill_small(&mut redis(&cluster));
    let api = Api::of(&cluster, 1);
    for request in [
        "GET /v1/kv/list",
        "POST /v1/incr/list",
        "DELETE /v1/kv/list?previous=true",
        "GET /v1/items/text",
    ] {
        api.ask(request).assert_error(409, "wrong_type");
    }
    let get = r#"[{"op":"get","key":"list"}]"#;
    api.send("POST /v1/txn", &[], format!(r#"{{"then":{get}}}"#).as_bytes())
        .assert_error(409, "wrong_type");
    let batch = api.send("POST /v1/batch", &[], format!(r#"{{"operations":{get}}}"#).as_bytes());
    assert_eq!(batch.ok_json()["results"][0]["error"]["code"], "wrong_type");
    api.ask("GET /v1/items/absent").assert_error(404, "not_found");
    api.ask("GET /v1/items/list?limit=0")
        .assert_error(400, "invalid_argument");

    let page = api.ask("GET /v1/items/list?offset=1&limit=1").ok_json();
    assert_eq!(
        json!([page["type"], page["length"], page["items"], page["next"]]),
        json!(["list", 3, [{ "value": "b" }], 2])
    );
    assert_eq!(api.ask("GET /v1/items/list?offset=9").ok_json()["items"], json!([]));
    let binary = api.ask("GET /v1/items/%ff%00").ok_json();
    assert!(
        binary["items"]
            .as_array()
            .unwrap()
            .contains(&json!({ "field": "", "value_b64": "DQr+" }))
    );
    let stream = api.ask("GET /v1/items?key=stream").ok_json();
    assert_eq!([&stream["length"], &stream["total"]], [2, 7]);
    assert_eq!(stream["items"][6]["consumer"], "ada");
    assert!(api.ask("GET /v1/items/hash").ok_json()["ttl_ms"].is_u64());

    for route in ["keys", "entries"] {
        let list = |query: &str| {
            api.send(&format!("GET /v1/{route}?{query}"), &["Accept: application/json"], b"")
                .ok_json()
        };
        let hash = &list("match=ha*")["entries"][0];
        assert_eq!(
            json!([hash["key"], hash["type"], hash["value"]]),
            json!(["hash", "hash", null])
        );
        let mut cursor = json!("0.0");
        let mut count = 0;
        while let Some(at) = cursor.as_str() {
            let mut page = list(&format!("limit=3&cursor={at}"));
            let len = page["entries"].as_array().unwrap().len();
            assert!(len <= 3);
            (cursor, count) = (page["cursor"].take(), count + len);
        }
        assert_eq!(count, 8);
    }
    assert!(api.ask("GET /openapi.json").ok_json()["paths"]["/v1/items/{key}"]["get"].is_object());
    assert_eq!(
        api.stream("GET /v1/watch?key=list&entries=true", &[])
            .event()
            .0
            .get("error"),
        None
    );
    api.ask("POST /v1/touch/list?ttl=1h").ok();
    api.ask("DELETE /v1/kv/list").ok();
    api.send("PUT /v1/kv/set", &[], b"string").ok();
    assert_eq!(api.ask("GET /v1/kv/set").ok(), b"string");
}
