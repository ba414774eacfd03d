//! Shards that move or split in a cache with nothing but `memory.limit`: no entry that fits is evicted, and no node exceeds its limit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use redis::Connection;
use serde_json::Value;

use super::lending::{LIMIT, client, limited_cache, stat};
use super::{MIB, status_bytes};
use crate::processes::{Cluster, wait_until};

const VALUE_BYTES: usize = 4_000;
const BATCH: usize = 250;

fn write(connection: &mut Connection, batch: usize) -> bool {
    let mut pipeline = redis::pipe();
    for number in 0..BATCH {
        pipeline
            .set(format!("key-{batch}-{number}"), &[7_u8; VALUE_BYTES][..])
            .ignore();
    }
    pipeline.exec(connection).is_ok()
}

/// Writes so many bytes of values under new keys, and returns the batches that this took.
fn fill(cluster: &Cluster, first_batch: usize, bytes: u64) -> usize {
    let mut connection = client(cluster, 1).unwrap();
    let batches = bytes as usize / VALUE_BYTES / BATCH;
    for batch in first_batch..first_batch + batches {
        wait_until("a batch to be stored", || write(&mut connection, batch));
    }
    batches
}

fn count(cluster: &Cluster) -> usize {
    let mut count = None;
    wait_until("the number of keys", || {
        let connection = client(cluster, 1);
        count = connection.and_then(|mut it| redis::cmd("DBSIZE").query(&mut it)).ok();
        count.is_some()
    });
    count.unwrap()
}

fn administer(cluster: &Cluster, arguments: &str) -> Value {
    let mut command = cluster.command();
    command.args(arguments.split(' ')).args(["--json", "--config"]);
    let output = command.arg(cluster.config()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn assert_within_limit(cluster: &Cluster, nodes: usize) {
    let peaks = (1..=nodes).map(|id| status_bytes(cluster.pid(id), "VmHWM:") / MIB);
    let peaks: Vec<u64> = peaks.collect();
    eprintln!("peaks of {peaks:?} MiB");
    assert!(peaks.iter().all(|peak| peak * MIB <= LIMIT), "{peaks:?}");
}

#[test]
#[ignore = "it needs both cores for a minute; `tests/run memory` runs it"]
fn a_drain_under_writes_keeps_the_entries_that_fit_and_can_stop_says_which_do_not() {
    let cluster = limited_cache(3);
    let room = |id| stat(&cluster, id, "node.memory_budget_bytes");
    let batches = fill(&cluster, 0, (room(1) + room(2)) / 100 * 75);
    let evicted_bytes = || administer(&cluster, "cluster can-stop 3 --wait 1m")["evicted_bytes"].as_u64();
    assert_eq!((count(&cluster), evicted_bytes()), (batches * BATCH, Some(0)));

    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for batch in (0..batches).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                // A write whose leader changes may be in doubt, which ends its connection.
                let _ = client(&cluster, 1).map(|mut connection| write(&mut connection, batch));
            }
        });
        let drain = scope.spawn(|| administer(&cluster, "cluster drain 3 --wait 2m")).join();
        is_over.store(true, Ordering::Relaxed);
        drain.unwrap();
    });
    assert_eq!(count(&cluster), batches * BATCH);
    assert_within_limit(&cluster, 3);

    administer(&cluster, "cluster resume 3");
    administer(&cluster, "cluster rebalance --wait 2m");
    fill(&cluster, batches, LIMIT);
    assert!(evicted_bytes() > Some(LIMIT / 4));
}

#[test]
#[ignore = "it needs both cores for a minute; `tests/run memory` runs it"]
fn a_split_of_a_full_cache_evicts_nothing() {
    let cluster = limited_cache(1);
    let written = fill(&cluster, 0, LIMIT) * BATCH;
    // Entries that have overshot their target are cut back for 2 s, and a cut takes another second.
    let mut before = written;
    let mut changed_at = Instant::now();
    wait_until("the loan to settle", || {
        let now = count(&cluster);
        if std::mem::replace(&mut before, now) != now {
            changed_at = Instant::now();
        }
        changed_at.elapsed() > Duration::from_secs(3)
    });
    assert!(before < written, "the cache is not full");
    let shards = cluster.status()["shards"].as_array().unwrap().len();
    let mut least = before;
    thread::scope(|scope| {
        let split = scope.spawn(|| administer(&cluster, &format!("cluster split --to {} --wait 2m", 2 * shards)));
        while !split.is_finished() {
            least = least.min(count(&cluster));
        }
    });
    // A split may use a part of the reserve for 5 s after its end.
    let ended_at = Instant::now();
    wait_until("the reserve to be returned", || {
        least = least.min(count(&cluster));
        ended_at.elapsed() > Duration::from_secs(7)
    });
    assert!(least >= before - before / 200, "{least} of {before}");
    assert_within_limit(&cluster, 1);
}
