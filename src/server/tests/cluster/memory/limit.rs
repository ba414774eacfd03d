//! The real peak of full nodes with nothing but `memory.limit`, under all kinds of pressure at once.

mod bursts;
mod crowds;
mod sockets;

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use redis::RedisResult;

use super::lending::{LIMIT, cache_limited_to, client, stat};
use super::{MIB, confine, frozen_readers, number, overwrite, static_cluster, status_bytes};
use crate::processes::{Cluster, Serving, wait_until};

const TOKEN: &str = "gen_5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a";
const TOKEN_SHA256: &str = "77eb94ff4b8e042f1b5e8d89d641f41ceceaa71534cfa7441433dd0d12ac04a7";

/// Holds about 50 MB while it runs.
const LARGE_SCRIPT: &str = "local t = {} for i = 1, 500 do t[i] = string.rep('x', 100000) .. i end return #t";

/// A client that sends as much of these bytes as the node takes at once, and reads nothing.
fn careless(cluster: &Cluster, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(cluster.redis(1)).unwrap();
    stream.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
    let _ = stream.write_all(&redis::cmd("AUTH").arg(cluster.token()).get_packed_command());
    let _ = stream.write_all(bytes);
    stream
}

/// Writes new keys through node 1, and changes their size after every quarter of the budget.
fn drift(cluster: &Cluster, written: &AtomicUsize, budget: usize, goes_on: impl Fn() -> bool) {
    let mut connection = client(cluster, 1).unwrap();
    while goes_on() {
        let at = written.load(Ordering::Relaxed);
        let value = vec![7_u8; [4_000, 100_000, 12_000, 1_500, 40_000, 300_000][at / (budget / 4) % 6]];
        let mut pipeline = redis::pipe();
        let count = (1 << 20) / value.len();
        for number in 0..count {
            pipeline.set(format!("drift-{at}-{number}"), &value).ignore();
        }
        match pipeline.exec(&mut connection) {
            Ok(()) => drop(written.fetch_add(count * value.len(), Ordering::Relaxed)),
            // A write whose leader changes under this load is in doubt, which ends its connection.
            Err(error) if error.is_io_error() => connection = client(cluster, 1).unwrap(),
            Err(error) => assert!(error.to_string().to_uppercase().contains("TRYAGAIN"), "{error}"),
        }
    }
}

/// Runs large scripts on all shards. Returns how many have succeeded; the others must have said why not.
fn run_scripts(cluster: &Cluster, goes_on: impl Fn() -> bool) -> usize {
    let results = (0..).take_while(|_| goes_on()).map(|key: usize| {
        thread::sleep(Duration::from_millis(300));
        redis::cmd("EVAL")
            .arg((LARGE_SCRIPT, 1, key))
            .query::<usize>(&mut client(cluster, 1)?)
    });
    let has_succeeded = |result: &RedisResult<usize>| {
        let is_explained = |error: &redis::RedisError| {
            matches!(error.code(), Some("OOM" | "TRYAGAIN"))
                || error.is_io_error()
                || error.to_string().contains("script_time")
        };
        assert!(
            result.as_ref().map_or_else(is_explained, |len| *len == 500),
            "{result:?}"
        );
        result.is_ok()
    };
    results.filter(has_succeeded).count()
}

/// Clients that ask for 2 GiB in all and read none of it, and others that stop within commands of 600 MiB in all.
fn hogs(cluster: &Cluster) -> Vec<TcpStream> {
    let reads = (0..16).map(|number| redis::cmd("GET").arg(format!("key-{number}")).get_packed_command());
    let reads = reads.collect::<Vec<_>>().concat();
    let upload = redis::cmd("SET")
        .arg(("half", vec![1_u8; 8 << 20]))
        .get_packed_command();
    let readers = (0..128).map(|_| careless(cluster, &reads));
    readers
        .chain((0..100).map(|_| careless(cluster, &upload[..6 << 20])))
        .collect()
}

/// Ends the loads of a scope also when a check fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "it needs both cores for minutes; `tests/run memory` runs it"]
fn a_full_node_stays_within_its_limit_under_all_pressure_and_through_a_resync_and_a_restart() {
    let files = generation_host::preflight::raise_open_files();
    let cluster = static_cluster(|cluster, id| {
        format!(
            "shards = 4\nmemory.limit = {LIMIT}\nmemory.policy = 'lru'\njournal = {{ size = '512MiB', snapshot_after = '64MiB' }}\n\
             access.bootstrap_token_sha256 = '{TOKEN_SHA256}'\nredis = {{ listen = '{}', tls = false }}\n",
            cluster.redis(id)
        )
    });
    fs::write(cluster.data().join("token"), TOKEN).unwrap();
    let mut nodes = [1, 2, 3].map(|id| Some(Serving::start_node(&cluster, id)));
    cluster.wait_until_alike(3);
    let stat = |id: u64, name: &str| stat(&cluster, id, name);
    let budget = stat(1, "node.memory_budget_bytes") as usize;
    assert_eq!(number(&cluster.status()["nodes"][0]["memory"]["bound_bytes"]), LIMIT);
    assert!(budget as u64 >= LIMIT / 100 * 40, "{budget}");

    let mut peaks = Vec::new();
    let mut note_peak = |node: &Serving| peaks.push(status_bytes(node.pid(), "VmHWM:") / MIB);
    let written = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let goes_on = || !is_over.load(Ordering::Relaxed);
    let write_more = |bytes: usize| {
        for _ in 0..8 {
            let goal = written.load(Ordering::Relaxed) + bytes / 8;
            wait_until("the writer to go on", || written.load(Ordering::Relaxed) >= goal);
        }
    };
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| drift(&cluster, &written, budget, goes_on));
        write_more(budget);
        overwrite(&cluster.config(), (4, 24), 24, MIB as usize);

        let idle: Vec<_> = (0..3_000.min(files / 4)).map(|_| careless(&cluster, b"")).collect();
        scope.spawn(|| run_scripts(&cluster, goes_on));
        let careless = (frozen_readers(&cluster.config(), 16), hogs(&cluster));
        // A node that has lost its disk is sent snapshots, while the others take their own.
        let third = nodes[2].take().unwrap();
        note_peak(&third);
        drop(third);
        fs::remove_dir_all(cluster.node(3)).unwrap();
        nodes[2] = Some(Serving::start_node(&cluster, 3));
        let more = hogs(&cluster);
        write_more(budget / 2);
        assert!(stat(1, "node.memory.pool_empty_ms") > 0, "the load was too light");
        assert!(stat(1, "node.redis_connections") >= idle.len() as u64);
        drop((careless, more));
    });
    cluster.wait_until_alike(3);
    let once = AtomicUsize::new(0);
    wait_until("a large script to succeed", || {
        once.store(0, Ordering::Relaxed);
        run_scripts(&cluster, || once.fetch_add(1, Ordering::Relaxed) == 0) == 1
    });

    let first = nodes[0].take().unwrap();
    note_peak(&first);
    drop(first);
    nodes[0] = Some(Serving::start_node(&cluster, 1));
    cluster.wait_until_alike(3);
    nodes.iter().flatten().for_each(note_peak);
    eprintln!("peaks of {peaks:?} MiB, with a budget of {} MiB", budget >> 20);
    assert!(peaks.iter().all(|peak| peak * MIB <= LIMIT), "{peaks:?}");
}

#[test]
#[ignore = "it needs both cores for minutes; `tests/run memory` runs it"]
fn a_cache_that_has_lent_its_free_memory_stays_within_its_limit_under_all_pressure_and_through_a_move() {
    cache_stays_within(LIMIT);
}

#[test]
#[ignore = "it needs both cores for minutes; `tests/run memory` runs it"]
fn a_cache_of_256_mib_stays_within_its_limit_under_all_pressure_and_through_a_move() {
    cache_stays_within(256 * MIB);
}

fn cache_stays_within(limit: u64) {
    let files = generation_host::preflight::raise_open_files();
    let mut groups = Vec::new();
    let mut cluster = cache_limited_to(3, limit);
    groups.extend(confine(&cluster, 3, limit));
    let written = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let goes_on = || !is_over.load(Ordering::Relaxed);
    let all_bytes = 3 * limit as usize;
    let write_more = |bytes: usize| {
        for _ in 0..8 {
            let goal = written.load(Ordering::Relaxed) + bytes / 8;
            wait_until("the writer to go on", || written.load(Ordering::Relaxed) >= goal);
        }
    };
    let peak = |cluster: &Cluster, id| status_bytes(cluster.pid(id), "VmHWM:") / MIB;
    thread::scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| drift(&cluster, &written, all_bytes, goes_on));
        write_more(all_bytes);
        let resident = status_bytes(cluster.pid(1), "VmRSS:");
        assert!(resident > limit / 100 * 70, "{} MiB", resident / MIB);
        overwrite(&cluster.config(), (4, 24), 24, MIB as usize);

        let idle: Vec<_> = (0..3_000.min(files / 4)).map(|_| careless(&cluster, b"")).collect();
        scope.spawn(|| run_scripts(&cluster, goes_on));
        let careless = (frozen_readers(&cluster.config(), 16), hogs(&cluster));
        write_more(all_bytes / 2);
        assert!(stat(&cluster, 1, "node.redis_connections") >= idle.len() as u64);
        drop(careless);
    });
    // Its shards move to the others, which are full.
    let mut peaks = vec![peak(&cluster, 3)];
    cluster.restart_well(3);
    let once = AtomicUsize::new(0);
    wait_until("a large script to succeed", || {
        once.store(0, Ordering::Relaxed);
        run_scripts(&cluster, || once.fetch_add(1, Ordering::Relaxed) == 0) == 1
    });
    peaks.extend((1..=3).map(|id| peak(&cluster, id)));
    eprintln!("peaks of {peaks:?} MiB in a cache");
    assert!(peaks.iter().all(|peak| peak * MIB <= limit), "{peaks:?}");
}
