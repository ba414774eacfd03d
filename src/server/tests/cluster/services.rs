//! One client in a long-running service: many watches, readers that stop, many waiters, a cluster that is wiped, and the client's end.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use generation_client::{Change, Client, ClientConfig, CollectionItem, CollectionKind, WatchEvent, WatchStream};
use tokio::time::timeout;

use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT};
use crate::site::{MANAGED, Site, free_ports};

const HOUR: Duration = Duration::from_hours(1);

async fn event(watch: &mut WatchStream) -> WatchEvent {
    timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap().unwrap().unwrap()
}

async fn change(watch: &mut WatchStream) -> Change {
    match event(watch).await {
        WatchEvent::Change(change) => change,
        other => panic!("{other:?}"),
    }
}

async fn counter(client: &Client, name: &str) -> u64 {
    let stats = client.stats_of(1).await.unwrap().stats;
    let of_cores = stats.iter().filter(|(found, _)| found.ends_with(name));
    of_cores
        .map(|(_, value)| *value)
        .reduce(|sum, value| sum + value)
        .unwrap()
}

async fn until(condition: impl AsyncFn() -> bool) {
    let waiting = async {
        while !condition().await {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT_TIMEOUT, waiting).await.unwrap();
}

#[test]
fn ten_thousand_watches_get_their_own_changes_and_end_when_they_are_dropped() {
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "2", "--cores", "2"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let starts = stream::iter(0..10_000).map(|user| client.watch(format!("user:{user}:")).start());
        let mut watches: Vec<_> = starts.buffered(500).try_collect().await.unwrap();
        let key = |user| format!("user:{user}:name");
        assert!(
            client
                .multi_put((0..10_000).map(|user| (key(user), "new")))
                .await
                .iter()
                .all(Result::is_ok)
        );
        client.put("page", vec![1; 100_000]).await.unwrap();
        for (user, watch) in watches.iter_mut().enumerate() {
            assert_eq!(change(watch).await.key, key(user));
        }
        // The first one has opened the streams that the last one still uses.
        let mut last = watches.pop().unwrap();
        drop(watches);
        until(async || counter(&client, "watchers").await <= 4).await;
        let fields = [CollectionItem::new("a", "1")];
        client
            .load_collection(key(9_999), CollectionKind::Hash, &fields)
            .await
            .unwrap();
        let replaced = change(&mut last).await;
        assert!(replaced.became_collection() && replaced.expiry_ms().is_none());
        client.delete(key(9_999)).await.unwrap();
        assert!(!change(&mut last).await.became_collection());
    });
}

#[test]
fn unread_watches_scans_and_collections_hold_up_nothing_and_lose_nothing() {
    const WRITES: u64 = 2_000;
    let cluster = Cluster::start(&["--nodes", "1", "--shards", "1"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let mut watches = join_all((0..40).map(async |_| client.watch("feed:").start().await.unwrap())).await;
        let key = |number| format!("feed:{number}");
        for first in (0..WRITES).step_by(100) {
            assert!(
                client
                    .multi_put((first..first + 100).map(|number| (key(number), [7; 4_000])))
                    .await
                    .iter()
                    .all(Result::is_ok)
            );
        }
        // Together, the next pages exceed the connection's flow control, and so do the collections.
        let mut scans: Vec<_> = (0..80).map(|_| client.entries().page_size(250).stream()).collect();
        for scan in &mut scans {
            scan.try_next().await.unwrap();
        }
        let fields = [CollectionItem::new("a", vec![1; 1 << 20])];
        client
            .load_collection("hash", CollectionKind::Hash, &fields)
            .await
            .unwrap();
        let mut reads = Vec::new();
        for _ in 0..80 {
            let mut read = client.collection("hash").into_future();
            assert!(read.as_mut().now_or_never().is_none());
            reads.push(read);
            client.keys().page_size(1).stream().try_next().await.unwrap();
        }
        client.put("page", vec![1; 100_000]).await.unwrap();
        assert!(
            counter(&client, "watch_notices").await < 40 * WRITES / 4,
            "unread watches are sent their changes"
        );
        for number in 0..WRITES {
            assert_eq!(change(&mut watches[7]).await.key, key(number));
        }
    });
}

#[test]
fn waiters_for_a_lock_take_it_in_order_with_a_few_requests_each() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let order = RefCell::new(Vec::new());
        let lock = client.lock("lock").ttl(HOUR);
        let first = lock.acquire().await.unwrap();
        let take = async |waiter| {
            let guard = lock.acquire().await.unwrap();
            order.borrow_mut().push(waiter);
            guard.release().await.unwrap();
        };
        let waiters = tokio::task::unconstrained(join_all((0..100).map(take)));
        let hurried = async {
            assert!(lock.try_acquire().await.unwrap().is_none());
            assert!(lock.acquire_within(Duration::from_millis(10)).await.unwrap().is_none());
            drop(first);
        };
        tokio::join!(waiters, hurried);
        assert!(order.take().into_iter().eq(0..100));
        assert!(client.metrics().requests < 600, "{:?}", client.metrics());
    });
}

#[test]
fn close_releases_dropped_locks_and_ends_everything_else() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    block_on(async {
        let client = connect(&cluster.config()).await;
        let other = connect(&cluster.config()).await;
        let [held, dropped, abandoned] = ["held", "dropped", "abandoned"].map(|name| client.lock(name).ttl(HOUR));
        let guard = held.acquire().await.unwrap();
        let mut watch = client.watch("quiet").start().await.unwrap();
        let mut observer = held.observe();
        observer.changed().await.unwrap();
        let closing = async {
            drop(dropped.acquire().await.unwrap());
            assert!(abandoned.acquire().now_or_never().is_none());
            client.close().await;
        };
        let all = async {
            tokio::join!(
                held.acquire(),
                observer.changed(),
                watch.try_next(),
                guard.lost(),
                closing
            )
        };
        let (waited, holder, next_event, ..) = timeout(WAIT_TIMEOUT, Box::pin(all)).await.unwrap();
        for error in [waited.unwrap_err(), holder.unwrap_err(), next_event.unwrap_err()] {
            assert_eq!(error.code(), "client_closed");
        }
        for (name, is_taken) in [("held", true), ("dropped", false), ("abandoned", false)] {
            assert_eq!(other.lock(name).holder().await.unwrap().is_some(), is_taken, "{name}");
        }
    });
}

#[test]
fn nothing_that_a_client_remembers_outlives_a_cluster_that_is_initialised_again() {
    let mut site = Site::new();
    let addrs = free_ports::<1>().map(|port| format!("127.0.0.1:{port}"));
    site.configure(1, &format!("listen = \"{}\"\n{MANAGED}", addrs[0]));
    let config = site.seeds(&addrs);
    site.start(1);
    site.run("cluster init --shards 4 --timeout 30s");
    assert_eq!(site.run("cluster config get auto_split").trim(), "auto_split off");
    block_on(async {
        let builder = Client::builder()
            .config(ClientConfig::load(&config).unwrap())
            .timeout(WAIT_TIMEOUT);
        let client = builder
            .near_cache("config", 1 << 20)
            .connect()
            .await
            .unwrap()
            .exactly_once();
        let live = client.live_map::<generation_client::cache::Utf8>("").start_lazy();
        // The same shards, fewer, and more.
        for shards in [4, 1, 3] {
            for _ in 0..20 {
                client
                    .multi_put([("config", "old"), ("a", ""), ("b", ""), ("c", "")])
                    .await;
            }
            let cached = async || client.get("config").read_your_writes().await.unwrap();
            until(async || cached().await.meta.is_near).await;
            let watch = client.watch_key("config").with_entries().patience(HOUR);
            let mut running = watch.clone().start().await.unwrap();
            while !matches!(event(&mut running).await, WatchEvent::Listed { .. }) {}
            let token = running.token().clone();
            let scan = client.keys().page_size(1);
            let cursor = scan.page(scan.first()).await.unwrap().next.unwrap();

            until(async || live.contains_key("b")).await;

            site.stop(1);
            std::fs::remove_dir_all(site.path("data-1")).unwrap();
            site.start(1);
            site.run(&format!("cluster init --shards {shards} --timeout 30s"));
            let fresh = connect(&config).await.exactly_once();
            // The new log gets longer than the former one.
            for key in ["config"].into_iter().chain(["{config}busy"; 150]) {
                fresh.put(key, "new").await.unwrap();
            }

            let resumed = fresh.watch_key("config").with_entries().resume(token);
            for mut watch in [running, resumed.start().await.unwrap()] {
                assert!(matches!(event(&mut watch).await, WatchEvent::Compacted { .. }));
                while !matches!(event(&mut watch).await, WatchEvent::Change(change) if change.value == "new") {}
            }
            assert_eq!(client.get("config").await.unwrap().value().unwrap(), "new");
            assert_eq!(cached().await.value().unwrap(), "new");
            assert_eq!(client.map().await.unwrap().shards.len(), shards);
            until(async || live.entries().iter().map(|(_, value)| value.as_str()).eq(["new"; 2])).await;
            assert_eq!(client.incr("a", 1).await.unwrap().counter, 1);
            let refusal = scan.page(cursor).await.unwrap_err().to_string();
            assert!(refusal.contains("start the scan again"), "{refusal}");
        }
    });
}
