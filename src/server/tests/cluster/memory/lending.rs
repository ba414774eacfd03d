//! The entries of a cache use the memory that their node has free, and give it back.

use std::fs;

use redis::{Commands as _, Connection, RedisResult};

use super::{MIB, number, status_bytes};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};

pub(super) const LIMIT: u64 = 512 * MIB;
const VALUE_BYTES: usize = 4_000;

/// A cache whose nodes have nothing but `memory.limit`, which is [`LIMIT`].
pub(super) fn limited_cache(nodes: usize) -> Cluster {
    cache_limited_to(nodes, LIMIT)
}

pub(super) fn cache_limited_to(nodes: usize, limit: u64) -> Cluster {
    let mut cluster = Cluster::start(&[
        "--nodes",
        &nodes.to_string(),
        "--cores",
        "1",
        "--as-cache",
        "--memory",
        "16MiB",
    ]);
    for id in 1..=nodes {
        let path = cluster.data().join(format!("node-{id}.toml"));
        let text = fs::read_to_string(&path).unwrap();
        let budget = format!("budget = {}", 16 * MIB);
        fs::write(path, text.replace(&budget, &format!("limit = {limit}"))).unwrap();
        cluster.restart_well(id);
    }
    for id in 1..=nodes as u64 {
        wait_until("a loan", || stat(&cluster, id, "node.memory_budget_bytes") > limit / 2);
    }
    cluster
}

pub(super) fn stat(cluster: &Cluster, id: u64, name: &str) -> u64 {
    let stats = block_on(async { connect(&cluster.config()).await.stats().await });
    let own = stats.into_iter().find(|(node, _)| *node == id);
    own.and_then(|(_, stats)| stats.ok()?.get(name)).unwrap_or(0)
}

pub(super) fn client(cluster: &Cluster, id: usize) -> RedisResult<Connection> {
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(id)))?;
    let connection = client.get_connection_with_timeout(WAIT_TIMEOUT)?;
    connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(connection)
}

#[test]
fn a_cache_fills_its_free_memory_and_gives_it_back_to_a_long_command_and_to_a_budget_that_is_set() {
    let cluster = limited_cache(1);
    assert_eq!(number(&cluster.status()["nodes"][0]["memory"]["bound_bytes"]), LIMIT);
    let mut connection = client(&cluster, 1).unwrap();
    let value = vec![7_u8; VALUE_BYTES];
    for batch in 0..LIMIT as usize / VALUE_BYTES / 250 {
        let mut pipeline = redis::pipe();
        for number in 0..250 {
            pipeline.set(format!("key-{batch}-{number}"), &value).ignore();
        }
        wait_until("a batch to be stored", || pipeline.exec(&mut connection).is_ok());
    }
    let held =
        |connection: &mut Connection| redis::cmd("DBSIZE").query::<u64>(connection).unwrap() * VALUE_BYTES as u64;
    // The budget that follows from the limit is 41 % of it.
    let full = held(&mut connection);
    assert!(full > LIMIT / 2, "{} MiB", full / MIB);

    let mut status = cluster.command();
    let status = status
        .args(["status", "--config"])
        .arg(cluster.config())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("the nodes also lend"),
        "{status:?}"
    );

    let long = vec![7_u8; 24 << 20];
    wait_until("room for a long value", || match connection.set("long", &long) {
        Ok(()) => true,
        Err(error) => {
            assert!(matches!(error.code(), Some("OOM" | "TRYAGAIN")), "{error}");
            false
        }
    });
    assert!(status_bytes(cluster.pid(1), "VmHWM:") <= LIMIT);

    let mut set = cluster.command();
    set.args(["cluster", "config", "set", "memory_budget", "100MiB", "--config"]);
    let output = set.arg(cluster.config()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    // The loan ends with the node's next report, and until then it is added to the new budget.
    wait_until("the loan to end", || {
        stat(&cluster, 1, "node.memory_budget_bytes") == 100 * MIB
    });
    wait_until("the budget to hold", || held(&mut connection) <= 100 * MIB);
    assert_eq!(stat(&cluster, 1, "node.memory_budget_bytes"), 100 * MIB);
}
