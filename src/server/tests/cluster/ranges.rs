//! Ranges of keys are listed in order, through every front end.

use futures_util::{StreamExt as _, TryStreamExt as _};
use generation_client::{Client, ClientConfig, CollectionItem, CollectionKind, Error, OrderedScan, Rejected};
use serde_json::Value;

use crate::backups::{assert_fails, json, run};
use crate::databases::connect;
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// Longer than any page of a shard.
const LONG_BYTES: usize = 300 << 10;

fn key(number: u32) -> String {
    format!("k:{number:03}")
}

fn keys(numbers: impl Iterator<Item = u32>) -> Vec<String> {
    numbers.map(key).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Stores each key as its own value.
async fn store(client: &Client, keys: impl IntoIterator<Item = String>) {
    for result in client.multi_put(keys.into_iter().map(|key| (key.clone(), key))).await {
        result.unwrap();
    }
}

async fn streamed(scan: OrderedScan) -> Vec<String> {
    scan.stream()
        .map_ok(|entry| text(&entry.key))
        .try_collect()
        .await
        .unwrap()
}

fn keys_of<'a>(rows: impl IntoIterator<Item = &'a Value>) -> Vec<&'a str> {
    rows.into_iter().filter_map(|row| row["key"].as_str()).collect()
}

#[test]
fn every_front_end_lists_a_range_in_order_once_its_database_is_ordered() {
    let cluster = Cluster::start(&["--durability", "memory", "--shards", "4"]);
    let api = Api::of(&cluster, 1);
    let remedy = "generation database set 0 --ordered";
    block_on(async {
        let client = connect(&cluster.config()).await;
        store(&client, keys(0..100)).await;
        store(&client, ["j", "k;", "{t}1", "{t}2", "{t}3"].map(String::from)).await;
        client.put(key(41), vec![b'x'; LONG_BYTES]).await.unwrap();
        let items = [CollectionItem::element("item")];
        client
            .load_collection(key(42), CollectionKind::List, &items)
            .await
            .unwrap();
        let refused = client.ordered_keys().page().await;
        assert!(
            matches!(&refused, Err(Error::Rejected(Rejected::InvalidArgument(message))) if message.contains(remedy)),
            "{refused:?}"
        );
    });
    let refused = api.ask("GET /v1/keys?order=asc");
    refused.assert_error(400, "invalid_argument");
    assert!(text(&refused.body).contains(remedy));
    assert_fails(&cluster, "kv keys --order asc --timeout 60s", 1, remedy);

    json(&cluster, "database set 0 --ordered --timeout 60s");
    block_on(async { with_the_client(&connect(&cluster.config()).await).await });
    with_the_blocking_client(&cluster);
    over_http(&api);
    from_the_command_line(&cluster);
}

async fn with_the_client(client: &Client) {
    let all = client.ordered_keys().prefix("k:");
    assert_eq!(streamed(all.clone()).await, keys(0..100));
    assert_eq!(streamed(all.clone().descending().limit(3)).await, keys((97..100).rev()));
    assert_eq!(streamed(all.clone().start(key(7)).end(key(7))).await, keys(0..0));
    let tagged = client.ordered_keys().prefix("{t}").descending();
    assert_eq!(streamed(tagged).await, ["{t}3", "{t}2", "{t}1"]);

    let range = all.clone().start(key(10)).end(key(33)).descending().limit(10);
    let mut pages = Vec::new();
    let mut after = Some(bytes::Bytes::new());
    while let Some(last) = after {
        let page = range.clone().after(last).page().await.unwrap();
        pages.push(page.entries.iter().map(|entry| text(&entry.key)).collect::<Vec<_>>());
        after = page.next;
    }
    assert_eq!(pages, [23..33, 13..23, 10..13].map(|page| keys(page.rev())));

    let page = client.ordered_entries().start(key(40)).limit(4).page().await.unwrap();
    let found: Vec<_> = page
        .entries
        .iter()
        .map(|entry| (entry.value.len(), entry.kind))
        .collect();
    let list = Some(CollectionKind::List);
    assert_eq!(found, [(5, None), (LONG_BYTES, None), (0, list), (5, None)]);
    assert_eq!(page.entries[3].value, key(43));

    for mistake in [all.clone().limit(0), all.after(vec![0; 65_536])] {
        let results: Vec<_> = mistake.stream().collect().await;
        assert!(matches!(
            results[..],
            [Err(Error::Rejected(Rejected::InvalidArgument(_)))]
        ));
    }
}

fn with_the_blocking_client(cluster: &Cluster) {
    let config = ClientConfig::load(cluster.config()).unwrap();
    let builder = Client::builder().config(config).timeout(WAIT_TIMEOUT);
    let client = builder.connect_blocking().unwrap();
    let entries = client.ordered_entries().prefix("k:").after(key(96)).iter();
    let values: Vec<_> = entries.map(|entry| text(&entry.unwrap().value)).collect();
    assert_eq!(values, keys(97..100));
    let page = client.ordered_keys().limit(2).page().unwrap();
    assert_eq!(page.next.unwrap(), key(0));
}

fn over_http(api: &Api) {
    let page = |query: &str| {
        let request = format!("GET /v1/{query}");
        api.send(&request, &["Accept: application/json"], b"").ok_json()
    };
    let query = "keys?prefix=k:&order=desc&limit=30";
    let mut pages = vec![page(query)];
    while let Some(cursor) = pages.last().unwrap()["cursor"].as_str() {
        pages.push(page(&format!("{query}&cursor={cursor}")));
    }
    let rows = pages.iter().flat_map(|page| page["entries"].as_array().unwrap());
    assert_eq!(keys_of(rows), keys((0..100).rev()));

    let matching = page("keys?match=k:0*7&order=asc&limit=3");
    assert_eq!(
        keys_of(matching["entries"].as_array().unwrap()),
        keys([7, 17, 27].into_iter())
    );
    assert_eq!(matching["entries"][0]["value_bytes"], 5);

    let stream = api.ask("GET /v1/entries?start=k:040&end_b64=azowNDQ%3D");
    let lines = serde_json::Deserializer::from_slice(stream.ok()).into_iter::<Value>();
    let lines: Vec<_> = lines
        .map(Result::unwrap)
        .filter(|line| line["key"].is_string() || line["end"] == true)
        .collect();
    assert_eq!(keys_of(&lines), keys(40..44));
    assert_eq!(lines[0]["value"], key(40));
    assert_eq!(lines[1]["value"].as_str().unwrap().len(), LONG_BYTES);
    assert_eq!(lines[2]["type"], "list");
    assert_eq!(lines[4], serde_json::json!({ "end": true, "count": 4, "cursor": null }));

    for mistake in [
        "order=up",
        "order=asc&cursor=0.0",
        "cursor=k.YQ",
        "start=a&start_b64=YQ",
    ] {
        let response = api.ask(&format!("GET /v1/keys?{mistake}"));
        response.assert_error(400, "invalid_argument");
    }
}

fn from_the_command_line(cluster: &Cluster) {
    let rows = json(
        cluster,
        "kv keys --prefix k: --order desc --after k:050 --limit 3 --timeout 60s",
    );
    assert_eq!(keys_of(&rows), keys((47..50).rev()));
    // The prefix is `k:04`.
    let rows = json(cluster, "kv keys --key-b64 --prefix azowNA== --order asc --timeout 60s");
    assert_eq!(keys_of(&rows), keys(40..50));
    let rows = json(cluster, "kv entries --start k:040 --end k:044 --timeout 60s");
    assert_eq!(keys_of(&rows), keys(40..44));
    assert_eq!(rows[2]["type"], "list");
    assert_eq!(rows[3]["value"], key(43));
}

#[test]
fn a_listing_goes_on_across_a_split_a_change_of_placement_and_a_failover() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    for database in [0, 1] {
        json(&cluster, &format!("database set {database} --ordered --timeout 60s"));
    }
    wait_until("a cluster that can split", || {
        run(&cluster, "cluster split 0 --dry-run").status.success()
    });
    block_on(async {
        let writer = connect(&cluster.config()).await.exactly_once();
        // Each shard has several pages of these.
        let value = vec![0; 4 << 10];
        for result in writer
            .multi_put((0..400).map(|number| (key(number), value.clone())))
            .await
        {
            result.unwrap();
        }
        let client = connect(&cluster.config()).await;
        let mut entries = client.ordered_entries().stream().map_ok(|entry| text(&entry.key));
        let mut listed: Vec<_> = entries.by_ref().take(10).try_collect().await.unwrap();
        let json_page = ["Accept: application/json"];
        let first = Api::of(&cluster, 1).send("GET /v1/keys?order=asc&limit=10", &json_page, b"");

        json(&cluster, "database set 1 --unsharded --timeout 60s");
        // The client has yet to learn that the tags do not decide these keys' shards.
        let tagged = ["{a}", "{b}"].map(String::from);
        store(&writer.in_database(1), tagged.clone()).await;
        for key in tagged {
            assert_eq!(streamed(client.ordered_keys().database(1).prefix(&key)).await, [key]);
        }

        json(&cluster, "cluster split --to 3 --wait 5m --timeout 60s");
        let leader = cluster.leader(0);
        cluster.kill(&[leader]);
        listed.extend(entries.try_collect::<Vec<_>>().await.unwrap());
        assert_eq!(listed, keys(0..400));

        let other = Api::of(&cluster, leader % 3 + 1);
        let mut pages = vec![first.ok_json()];
        while let Some(cursor) = pages.last().unwrap()["cursor"].as_str() {
            let request = format!("GET /v1/keys?order=asc&cursor={cursor}");
            pages.push(other.send(&request, &json_page, b"").ok_json());
        }
        let rows = pages.iter().flat_map(|page| page["entries"].as_array().unwrap());
        assert_eq!(keys_of(rows), keys(0..400));
    });
}
