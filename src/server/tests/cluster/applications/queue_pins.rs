//! Queues where memory is short: their pins, a full queue, and a cache, which cannot protect a queue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use generation_client::cache::{Json, Utf8};
use generation_client::command::CommandError;
use generation_client::queue::QueueError;
use generation_client::{Client, Error, Queue, Rejected};
use generation_testkit::WAIT_TIMEOUT;
use tokio::time::timeout;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::HOUR;
use super::commands::ask;
use super::queue::{end_pauses, next};
use crate::backups::{json, run};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, wait_until};

/// Writes three times the quota of 2 MiB, which evicts all that can be evicted.
async fn fill(client: &Client) {
    let client = client.exactly_once();
    client.put("unpinned", "").await.unwrap();
    for number in 0..200 {
        client.put(format!("page:{number}"), vec![7; 30_000]).await.unwrap();
    }
    assert!(!client.get("unpinned").await.unwrap().is_found());
}

/// Sends ever smaller jobs until no room is left. Returns how many.
async fn fill_queue(queue: &Queue<Utf8>) -> u64 {
    for size in [50_000, 2_000, 100, 1] {
        let error = loop {
            if let Err(error) = queue.send(&"j".repeat(size)).await {
                break error;
            }
        };
        assert!(error.to_string().starts_with("OOM"), "{error}");
    }
    queue.backlog().await.unwrap()
}

/// Releases each job once, and acknowledges it then.
async fn drain(queue: &Queue<Utf8>, count: u64) {
    let mut worker = queue
        .clone()
        .backoff(Duration::ZERO)
        .lease(Duration::from_secs(3))
        .worker();
    let mut done = 0;
    while done < count {
        let job = timeout(WAIT_TIMEOUT, worker.recv()).await.unwrap().unwrap();
        if job.deliveries() == 1 {
            job.release().await.unwrap();
        } else {
            done += u64::from(job.ack().await.unwrap());
        }
    }
}

#[test]
fn queues_stay_pinned_through_a_restart_a_split_and_a_restore() {
    let mut cluster = Cluster::start(&["--shards", "1"]);
    json(&cluster, "database set 0 --policy evict --quota 2MiB");
    let names = ["a", "b", "c", "d"];
    block_on(async {
        let client = connect(&cluster.config()).await;
        for name in names {
            let queue = client.queue::<Json<u32>>(name).max_deliveries(1);
            queue.send(&1).await.unwrap();
            next(&mut queue.worker()).await.release().await.unwrap();
            queue.send(&2).await.unwrap();
            queue.send_after(&3, HOUR).await.unwrap();
        }
        // A restore writes this one in parts.
        client.queue::<Utf8>("large").send(&"j".repeat(50_000)).await.unwrap();
    });
    let assert_pinned = |cluster: &Cluster| {
        block_on(async {
            let client = connect(&cluster.config()).await;
            fill(&client).await;
            for queue in names.map(|name| client.queue::<Json<u32>>(name)) {
                let counts = [
                    queue.backlog().await,
                    queue.delayed().await,
                    queue.dead_letters().backlog().await,
                ];
                assert_eq!(counts.map(Result::unwrap), [1; 3], "{queue:?}");
            }
            assert_eq!(ask::<u64>(&client, "XLEN large").await, 1);
        });
    };
    json(&cluster, "snapshot now");
    cluster.stop();
    cluster.start_again();
    assert_pinned(&cluster);

    wait_until("a cluster that can split", || {
        run(&cluster, "cluster split 0 --dry-run").status.success()
    });
    json(&cluster, "cluster split --to 2 --wait 5m --timeout 60s");
    assert_pinned(&cluster);

    json(&cluster, "kv delete --prefix page:");
    json(&cluster, "backup create data/backups");
    json(&cluster, "kv delete --all");
    json(&cluster, "backup restore data/backups");
    assert_pinned(&cluster);
}

#[test]
fn a_full_queue_refuses_jobs_and_is_drained_by_its_first_worker() {
    let cluster = Cluster::start(&["--shards", "1", "--durability", "memory"]);
    json(&cluster, "database set 0 --policy evict --quota 2MiB");
    json(&cluster, "database set 1 --policy no-evict --quota 512KiB");
    block_on(async {
        let client = connect(&cluster.config()).await;
        // As 0.7.0 has left it: not pinned, without a group, and above the share of pins.
        for _ in 0..20 {
            let add = client.command("XADD").key("old").args(["*", "job"]);
            add.arg("j".repeat(50_000)).run().await.unwrap();
        }
        let old = client.queue::<Utf8>("old");
        assert_eq!(fill_queue(&old).await, 20);
        fill(&client).await;
        client.lock("lock").acquire().await.unwrap().release().await.unwrap();
        drain(&old, 20).await;

        for database in [0, 1] {
            let client = client.in_database(database);
            let queue = client.queue::<Utf8>("new");
            queue.send(&String::new()).await.unwrap();
            ask::<()>(&client, "XGROUP DESTROY new workers").await;
            let count = fill_queue(&queue).await;
            assert!(count > 10 && queue.send_after(&"j".repeat(100), HOUR).await.is_err());
            drain(&queue, count).await;
        }
    });
}

#[test]
fn a_full_queue_keeps_a_backoff_that_is_longer_than_the_lease() {
    let cluster = Cluster::start(&["--shards", "1", "--durability", "memory"]);
    json(&cluster, "database set 0 --policy evict --quota 2MiB");
    json(&cluster, "database set 1 --policy no-evict --quota 512KiB");
    block_on(async {
        let client = connect(&cluster.config()).await;
        for database in [0, 1] {
            let client = client.in_database(database);
            let queue = client.queue::<Utf8>("q").lease(HOUR).backoff(HOUR * 24);
            let count = fill_queue(&queue).await;
            let mut worker = queue.worker();
            let mut receive = async || timeout(WAIT_TIMEOUT, worker.recv()).await.unwrap().unwrap();
            let mut ids = BTreeSet::new();
            for _ in 0..count {
                let job = receive().await;
                assert!(ids.insert(job.id().to_owned()));
                job.release().await.unwrap();
            }
            if database == 0 {
                fill(&client).await;
            }
            assert_eq!(ask::<u64>(&client, "ZCARD q:paused:{q}").await, count);
            end_pauses(&client).await;
            for _ in 0..count {
                let job = receive().await;
                assert!(ids.remove(job.id()) && job.deliveries() == 2 && job.ack().await.unwrap());
            }
        }
    });
}

/// Counts the warnings of queues on its thread.
#[derive(Clone, Default)]
struct Warnings(Arc<AtomicUsize>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.target().contains("queue")
    }

    fn event(&self, _: &Event<'_>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[test]
fn a_queue_in_a_store_warns_of_nothing() {
    let store = Cluster::start(&["--durability", "memory"]);
    let warnings = Warnings::default();
    let _default = tracing::subscriber::set_default(warnings.clone());
    block_on(async {
        let client = connect(&store.config()).await;
        client.queue::<Json<u32>>("q").send(&1).await.unwrap();
        let accepted = client.queue::<Json<u32>>("accepted").accept_loss();
        accepted.send_after(&7, Duration::ZERO).await.unwrap();
        assert!(next(&mut accepted.worker()).await.ack().await.unwrap());
    });
    assert_eq!(warnings.0.load(Ordering::Relaxed), 0);
}

#[test]
fn a_cache_takes_jobs_only_if_their_loss_is_accepted() {
    let cache = Cluster::start(&["--as-cache"]);
    let warnings = Warnings::default();
    let _default = tracing::subscriber::set_default(warnings.clone());
    block_on(async {
        let config = generation_client::ClientConfig::load(cache.config()).unwrap();
        // A lazy client does not know yet that the cluster is a cache.
        let builder = Client::builder().config(config).timeout(WAIT_TIMEOUT);
        let client = builder.connect_lazy().unwrap();
        let queue = client.queue::<Json<u32>>("q");
        for refused in [queue.send(&1).await.map(drop), queue.send_after(&2, HOUR).await] {
            let Err(QueueError::Command(CommandError::Request(Error::Rejected(Rejected::InvalidArgument(reason))))) =
                &refused
            else {
                panic!("{refused:?}");
            };
            assert!(reason.contains("accept_loss"), "{reason}");
        }
        assert_eq!(ask::<u64>(&client, "EXISTS q").await, 0);

        let accepted = queue.accept_loss();
        accepted.send(&3).await.unwrap();
        accepted.send_after(&4, Duration::ZERO).await.unwrap();
        let mut worker = accepted.worker();
        let mut values = Vec::new();
        for _ in 0..2 {
            let job = next(&mut worker).await;
            values.push(*job.value());
            assert!(job.ack().await.unwrap());
        }
        values.sort_unstable();
        assert_eq!(values, [3, 4]);
    });
    assert_eq!(warnings.0.load(Ordering::Relaxed), 0);
}
