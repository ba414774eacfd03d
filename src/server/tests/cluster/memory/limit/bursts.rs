//! Bursts of requests on every front end of a full cache are answered, evict next to nothing, and stay within the limit.

use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use redis::Commands as _;

use crate::http::wire::Api;
use crate::load::{block_on, connect};
use crate::memory::lending::{LIMIT, cache_limited_to, client, limited_cache, stat};
use crate::memory::{MIB, confine, frozen_readers, overwrite, readers_frozen_after, status_bytes};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

/// The number of long values, which [`overwrite`] names.
const KEYS: usize = 24;

/// The cost of a short entry against the budget, roughly.
const ENTRY_BYTES: u64 = 4_200;

fn entries(cluster: &Cluster) -> u64 {
    redis::cmd("DBSIZE").query(&mut client(cluster, 1).unwrap()).unwrap()
}

/// Fills a cache with short entries, and stores the long values.
pub(super) fn fill(cluster: &Cluster, limit: u64) {
    let mut connection = client(cluster, 1).unwrap();
    let value = vec![7_u8; 4_000];
    for batch in 0..limit / ENTRY_BYTES / 200 {
        let mut pipeline = redis::pipe();
        for number in 0..250 {
            pipeline.set(format!("short-{batch}-{number}"), &value).ignore();
        }
        wait_until("a batch to be stored", || pipeline.exec(&mut connection).is_ok());
    }
    // A full cache evicts a new long value soon, unless that has been read three times.
    let value = vec![7_u8; MIB as usize];
    for key in (0..KEYS).map(|number| format!("key-{number}")) {
        let mut pipeline = redis::pipe();
        pipeline.set(&key, &value).get(&key).get(&key).get(&key);
        wait_until("a long value to be stored", || pipeline.exec(&mut connection).is_ok());
    }
}

/// Runs `count` clients at once, each with its number.
fn burst(count: usize, run: impl Fn(usize) + Sync) {
    thread::scope(|scope| {
        for number in 0..count {
            let run = &run;
            scope.spawn(move || run(number));
        }
    });
}

fn redis_reads(cluster: &Cluster) {
    burst(100, |number| {
        // A connection that is late to read may be closed while others wait for its memory.
        wait_until("a pipeline of reads to be answered", || {
            let mut pipeline = redis::pipe();
            for offset in 0..4 {
                pipeline.get(format!("key-{}", (number + offset) % KEYS));
            }
            let values = client(cluster, 1).and_then(|mut connection| pipeline.query::<Vec<Vec<u8>>>(&mut connection));
            let lens = values.map(|values| values.iter().map(|value| value.len() as u64).collect::<Vec<_>>());
            lens.inspect(|lens| assert_eq!(*lens, [MIB; 4])).is_ok()
        });
    });
}

fn redis_writes(cluster: &Cluster, clients: usize, len_bytes: u64) {
    let value = vec![7_u8; len_bytes as usize];
    burst(clients, |number| {
        wait_until("a write to be acknowledged", || {
            let key = format!("key-{}", number % 2);
            client(cluster, 1).is_ok_and(|mut connection| connection.set::<_, _, ()>(key, &value).is_ok())
        });
    });
}

fn native_reads(cluster: &Cluster) {
    let config = cluster.config();
    let frozen = frozen_readers(&cluster.config(), 4);
    block_on(join_all((0..KEYS).map(async |number| {
        let client = connect(&config).await;
        let read = async {
            while client.get(format!("key-{number}")).await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, read).await.unwrap();
        client.close().await;
    })));
    drop(frozen);
}

fn http_reads(cluster: &Cluster) {
    let api = Api::of(cluster, 1);
    burst(50, |number| {
        wait_until("a read to be answered", || {
            let response = api.once(&format!("GET /v1/kv/key-{}", number % KEYS), &[], b"");
            response.is_ok_and(|response| response.status == 200)
        });
    });
}

#[test]
fn native_clients_that_freeze_do_not_keep_the_buffers_of_a_full_cache() {
    let cluster = cache_limited_to(1, 192 * MIB);
    fill(&cluster, 192 * MIB);
    // A node leaves frozen clients alone while they hold less than is free. What one holds depends on the moment at which it freezes, so
    // their number grows until memory is short.
    let mut frozen = Vec::new();
    wait_until("a connection to be closed for its replies", || {
        frozen.push(readers_frozen_after(&cluster.config(), 4, Duration::from_millis(20)));
        thread::sleep(Duration::from_millis(500));
        stat(&cluster, 1, "node.connections_overloading") > 0
    });
}

#[test]
#[ignore = "it fills 512 MiB; `tests/run memory` runs it"]
fn bursts_wait_and_leave_a_full_cache_its_entries() {
    let mut groups = Vec::new();
    let cluster = limited_cache(1);
    groups.extend(confine(&cluster, 1, LIMIT));
    let native_writes =
        |writers, len_bytes: u64| overwrite(&cluster.config(), (writers, KEYS), 2 * KEYS, len_bytes as usize);
    fill(&cluster, LIMIT);
    redis_reads(&cluster);
    let full = entries(&cluster);
    assert!(full * ENTRY_BYTES > LIMIT / 100 * 68, "{full} entries");

    let loads: [(&str, u64, &dyn Fn()); 7] = [
        ("Redis reads", 16, &|| redis_reads(&cluster)),
        ("native reads", 16, &|| native_reads(&cluster)),
        ("HTTP reads", 16, &|| http_reads(&cluster)),
        ("Redis writes", 24, &|| redis_writes(&cluster, 64, MIB)),
        ("native writes", 24, &|| native_writes(32, MIB)),
        // These evict for two values, and for the one that is arriving.
        ("the longest Redis writes", 64, &|| redis_writes(&cluster, 16, 8 * MIB)),
        ("the longest native writes", 64, &|| {
            overwrite(&cluster.config(), (8, 2), 8, 8 << 20);
        }),
    ];
    for (name, most_evicted_mib, load) in loads {
        load();
        let evicted_mib = full.saturating_sub(entries(&cluster)) * ENTRY_BYTES / MIB;
        let peak_bytes = status_bytes(cluster.pid(1), "VmHWM:");
        eprintln!(
            "after {name}: {evicted_mib} MiB evicted in all, a peak of {} MiB",
            peak_bytes / MIB
        );
        assert!(evicted_mib <= most_evicted_mib && peak_bytes <= LIMIT, "{name}");
    }
}
