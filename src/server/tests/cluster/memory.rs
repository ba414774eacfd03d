//! A node's process stays within the limit that it states.

mod lending;
mod limit;
mod moves;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::load::{block_on, connect};
use crate::processes::{Cluster, Serving, WAIT_TIMEOUT, wait_until};

const MIB: u64 = 1 << 20;

/// A line of a process's status, in bytes.
pub(crate) fn status_bytes(pid: Pid, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.expect("the node is running").split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() << 10
}

fn number(text: &Value) -> u64 {
    text.as_str().unwrap().parse().unwrap()
}

/// Has `writers` overwrite `keys` keys until so many values of `len` bytes were acknowledged.
fn overwrite(config: &Path, (writers, keys): (usize, usize), values: usize, len: usize) {
    let next = AtomicUsize::new(0);
    let value = vec![7; len];
    let start = Instant::now();
    block_on(async {
        let client = connect(config).await;
        let writer = async |_| {
            while let number = next.fetch_add(1, Ordering::Relaxed)
                && number < values
            {
                // With a short timeout, the client would slow down before a node reaches any limit.
                let key = format!("key-{}", number % keys);
                let timeout = Duration::from_secs(30);
                while let Err(error) = client.put(key.clone(), &value).timeout(timeout).await {
                    assert!(start.elapsed() < WAIT_TIMEOUT, "{error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        };
        join_all((0..writers).map(writer)).await;
        client.close().await;
    });
}

/// A control group below this process's, which limits the memory of one process.
pub(crate) struct Cgroup(PathBuf);

impl Cgroup {
    /// `None` where this process may not make one.
    pub(crate) fn around(pid: Pid, limit_bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let (parent, limit) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("/sys/fs/cgroup/memory{path}"), "memory.limit_in_bytes"),
            None => (
                format!("/sys/fs/cgroup{}", own.trim().strip_prefix("0::")?),
                "memory.max",
            ),
        };
        let pid = pid.as_raw_nonzero().to_string();
        let path = Path::new(&parent).join(format!("generation-test-{pid}"));
        fs::create_dir(&path).ok()?;
        let group = Self(path);
        fs::write(group.0.join(limit), limit_bytes.to_string()).ok()?;
        fs::write(group.0.join("cgroup.procs"), pid).ok()?;
        Some(group)
    }
}

/// Puts each of the first `nodes` into a group with its limit, in which the kernel ends one that exceeds that. The groups can be removed
/// only after the cluster has been dropped.
fn confine(cluster: &Cluster, nodes: usize, limit_bytes: u64) -> Vec<Cgroup> {
    let groups: Vec<_> = (1..=nodes)
        .filter_map(|id| Cgroup::around(cluster.pid(id), limit_bytes))
        .collect();
    eprintln!("{} of {nodes} nodes have a control group", groups.len());
    groups
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Three stopped nodes of a static cluster, with empty directories, and with these further `settings` for each.
fn static_cluster(settings: impl Fn(&Cluster, usize) -> String) -> Cluster {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "2"]);
    let status = cluster.status();
    cluster.stop();
    let addr = |id: usize| &status["nodes"][id - 1]["addr"];
    let nodes = [1, 2, 3].map(|id| format!("{{ id = {id}, addr = {}, cores = 1 }}", addr(id)));
    for id in 1..=3 {
        fs::remove_dir_all(cluster.node(id)).unwrap();
        let text = format!(
            "listen = {}\ndata_dir = 'node-{id}'\npin = false\n\
             cluster = {{ id = '{:032}', nodes = [{}] }}\n\
             tls = {{ ca = 'certs/ca.pem', certificate = 'certs/node-{id}.pem', key = 'certs/node-{id}.key' }}\n{}",
            addr(id),
            1,
            nodes.join(", "),
            settings(&cluster, id),
        );
        fs::write(cluster.data().join(format!("node-{id}.toml")), text).unwrap();
    }
    cluster
}

fn tight_cluster(durability: &str) -> Cluster {
    static_cluster(|_, _| {
        format!(
            "shards = 2\ndurability = '{durability}'\nmemory = {{ budget = '32MiB', limit = '240MiB' }}\n\
             sessions.memory = '1MiB'\nnetwork.socket_buffer = '2MiB'\njournal = {{ size = '96MiB', segment = '8MiB' }}\n\
             [limits]\nmax_value = '1MiB'\nlog = '16MiB'\nbuffers = '16MiB'\nwatch_history = '1MiB'\n\
             connections_per_core = 256\n"
        )
    })
}

/// Clients that ask for many long values, and then neither read nor acknowledge anything until they are dropped.
fn frozen_readers(config: &Path, count: usize) -> tokio::runtime::Runtime {
    readers_frozen_after(config, count, Duration::from_millis(300))
}

fn readers_frozen_after(config: &Path, count: usize, time: Duration) -> tokio::runtime::Runtime {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        for client in join_all((0..count).map(|_| connect(config))).await {
            for number in 0..24 {
                let client = client.clone();
                tokio::spawn(async move { client.get(format!("key-{number}")).await.is_ok() });
            }
        }
        tokio::time::sleep(time).await;
    });
    runtime
}

fn survives_under_a_limit_at_its_bound(durability: &str) {
    let cluster = tight_cluster(durability);
    let mut groups = Vec::new();
    let nodes = [1, 2, 3].map(|id| Serving::start_node(&cluster, id));
    cluster.wait_until_alike(3);
    let memory = &cluster.status()["nodes"][0]["memory"];
    let bound = number(&memory["bound_bytes"]);
    assert!(bound < 256 * MIB, "{bound}");
    groups.extend(nodes.iter().filter_map(|node| Cgroup::around(node.pid(), bound)));

    let config = cluster.config();
    let long = MIB as usize;
    overwrite(&config, (64, 28), 80, long);
    let readers = frozen_readers(&config, 32);
    let leaders = [cluster.leader(0), cluster.leader(1)];
    let follower = nodes[(0..3).find(|place| !leaders.contains(&(place + 1))).unwrap()].pid();
    kill_process(follower, Signal::STOP).unwrap();
    overwrite(&config, (64, 28), 120, long);
    kill_process(follower, Signal::CONT).unwrap();
    overwrite(&config, (8, 28), 40, long);
    drop(readers);
    cluster.wait_until_alike(3);

    let peaks = nodes.each_ref().map(|node| status_bytes(node.pid(), "VmHWM:") / MIB);
    eprintln!(
        "{durability}: peaks of {peaks:?} MiB, bound {} MiB, {} control groups",
        bound / MIB,
        groups.len()
    );
    assert!(peaks.iter().all(|peak| peak * MIB <= bound));
    let busy: u64 = block_on(async {
        let stats = connect(&config).await.stats().await;
        stats
            .into_iter()
            .filter_map(|(_, stats)| stats.ok()?.get("node.requests_busy"))
            .sum()
    });
    assert!(busy > 0, "the load was too light to reach a limit");
    if durability == "sync" {
        wait_until("applied and replicated entries to leave memory", || {
            let status = cluster.status();
            let logs = "/memory/parts/logs/used_bytes";
            (0..3).all(|node| status["nodes"][node].pointer(logs).is_some_and(|used| used == "0"))
        });
    }
}

#[test]
fn with_a_journal_a_node_survives_overload_under_a_limit_at_its_bound() {
    survives_under_a_limit_at_its_bound("sync");
}

#[test]
fn without_a_journal_a_node_survives_overload_under_a_limit_at_its_bound() {
    survives_under_a_limit_at_its_bound("memory");
}

#[test]
fn overwrites_do_not_grow_a_log_in_memory_under_the_default_limits() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--durability", "memory"]);
    cluster.wait_until_alike(3);
    let before = status_bytes(cluster.pid(1), "VmRSS:");
    overwrite(&cluster.config(), (32, 100), 1_600, 100_000);
    let growth = status_bytes(cluster.pid(1), "VmHWM:") - before;
    assert!(
        growth < 128 * MIB,
        "{} MiB more after 160 MB of overwrites",
        growth / MIB
    );
    cluster.stop();
}

#[test]
fn a_start_needs_no_more_memory_than_serving() {
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "4", "--memory", "128MiB"]);
    cluster.wait_until_alike(3);
    overwrite(&cluster.config(), (8, 1_000), 1_000, 100_000);
    cluster.wait_until_alike(3);
    let serving = status_bytes(cluster.pid(1), "VmHWM:");
    assert!(cluster.restart(1).status.success());
    cluster.wait_until_alike(3);
    let starting = status_bytes(cluster.pid(1), "VmHWM:");
    assert!(
        starting <= serving + serving / 10,
        "{} MiB at the start, {} MiB while serving",
        starting / MIB,
        serving / MIB
    );
    cluster.stop();
}
