//! Copies of a prefix, kept by a plain watch, over HTTP and by a live map, through splits and gaps.

use std::collections::HashMap;

use generation_client::LiveMap;
use generation_client::cache::Utf8;

use super::*;

/// Waits until a condition holds of a live map, which must wake its waiter for that.
async fn until<T>(map: &LiveMap<T>, condition: impl Fn(&LiveMap<T>) -> bool) {
    let mut map = map.clone();
    while !condition(&map) {
        let changed = tokio::time::timeout(WAIT_TIMEOUT, map.changed()).await;
        changed.unwrap_or_else(|_| panic!("{map:?}")).unwrap();
    }
}

/// A copy that forgets the keys of a shard at its gap.
#[derive(Default)]
struct PlainCopy {
    shards: HashMap<String, u64>,
    unlisted: BTreeSet<u64>,
    gaps: usize,
}

impl PlainCopy {
    /// Takes events, each a name with a shard and a key, until a condition holds and no shard is being listed again.
    async fn follow(&mut self, mut next: impl AsyncFnMut() -> (String, u64, String), is_done: fn(&Self) -> bool) {
        while !is_done(self) || !self.unlisted.is_empty() {
            let (event, shard, key) = next().await;
            match event.as_str() {
                "put" => _ = self.shards.insert(key, shard),
                "delete" => _ = self.shards.remove(&key),
                "compacted" => {
                    self.gaps += 1;
                    self.unlisted.insert(shard);
                    self.shards.retain(|_, of_key| *of_key != shard);
                }
                "listed" => _ = self.unlisted.remove(&shard),
                _ => {}
            }
        }
    }

    fn untagged(&self) -> usize {
        self.shards.keys().filter(|key| !key.contains('{')).count()
    }
}

/// A key under the prefix whose tag is in `shard`.
async fn tagged(client: &Client, shard: u16) -> String {
    for key in (0..1000).map(|number| format!("api:{{{number}}}")) {
        if client.get(&key).await.unwrap().meta.shard == shard {
            return key;
        }
    }
    panic!("no key is in shard {shard}")
}

#[test]
fn copies_stay_right_through_gaps_in_a_parent_and_in_a_child() {
    const KEYS: usize = 200;
    let cluster = start("--nodes 1 --shards 1");
    let api = Api::of(&cluster, 1);
    block_on(async {
        let client = connect(&cluster.config()).await.exactly_once();
        let written = client.multi_put((0..KEYS).map(|number| (format!("api:{number}"), "valid")));
        assert!(written.await.iter().all(Result::is_ok));
        let live = client.live_map::<Utf8>("api:").timeout(WAIT_TIMEOUT);
        let live = live.start().await.unwrap();
        let watch = client.watch("api:").with_entries().patience(WAIT_TIMEOUT);
        let mut watch = watch.start().await.unwrap();
        let mut of_watch = async || {
            let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next()).await;
            match event.unwrap().unwrap().unwrap() {
                WatchEvent::Change(change) => {
                    let key = change.key.escape_ascii().to_string();
                    (change.kind.name().to_owned(), change.shard.into(), key)
                }
                WatchEvent::Compacted { shard } => ("compacted".to_owned(), shard.into(), String::new()),
                WatchEvent::Listed { shard } => ("listed".to_owned(), shard.into(), String::new()),
            }
        };
        let mut stream = api.stream("GET /v1/watch?prefix=api:&entries=true", &[]);
        let mut of_http = async || {
            let (data, _) = stream.event();
            let text = |name: &str| data[name].as_str().unwrap_or_default().to_owned();
            (text("event"), data["shard"].as_u64().unwrap_or(0), text("key"))
        };
        let [mut plain, mut over_http] = [(); 2].map(|()| PlainCopy::default());
        plain.follow(&mut of_watch, |copy| copy.untagged() == KEYS).await;
        over_http.follow(&mut of_http, |copy| copy.untagged() == KEYS).await;

        // A long value is a gap in its shard, which is the parent.
        split(&cluster, 2);
        let long = tagged(&client, 0).await;
        client.put(&long, vec![b'x'; 9 << 20]).await.unwrap();
        client.put(&long, "short").await.unwrap();
        plain.follow(&mut of_watch, |copy| copy.gaps > 0).await;
        over_http.follow(&mut of_http, |copy| copy.gaps > 0).await;
        assert_eq!([plain.untagged(), over_http.untagged()], [KEYS; 2]);
        until(&live, |live| {
            assert!(live.entries().len() >= KEYS);
            live.get(&long["api:".len()..]).is_some_and(|value| *value == "short")
        })
        .await;

        // So is a flush of more than 2,048 keys, here in a new child.
        split(&cluster, 4);
        let tag = tagged(&client, 3).await;
        let written = client.multi_put((0..3000).map(|number| (format!("other:{tag}:{number}"), "x")));
        assert!(written.await.iter().all(Result::is_ok));
        client.delete_all().await.unwrap();
        plain.follow(&mut of_watch, |copy| copy.shards.is_empty()).await;
        over_http.follow(&mut of_http, |copy| copy.shards.is_empty()).await;
        until(&live, |live| live.entries().is_empty()).await;
    });
}
