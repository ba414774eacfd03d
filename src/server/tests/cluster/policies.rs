//! The eviction policy that a store has by default, and the one that an omitted `memory.policy` inherits.

use std::fs;

use redis::Commands as _;

use crate::backups::json;
use crate::processes::{Cluster, wait_until};
use crate::site::{MANAGED, Site, free_ports};

const VALUE_BYTES: usize = 10_000;

/// More values than the budget of these tests holds.
const TOO_MANY: usize = 300;

fn connect(cluster: &Cluster) -> redis::Connection {
    let url = format!("redis://:{}@{}", cluster.token(), cluster.redis(1));
    redis::Client::open(url).unwrap().get_connection().unwrap()
}

fn set(connection: &mut redis::Connection, number: usize) -> redis::RedisResult<()> {
    connection.set(number, "v".repeat(VALUE_BYTES))
}

fn status(cluster: &Cluster) -> String {
    let mut status = cluster.command();
    status.env("GENERATION_CONFIG", cluster.config()).arg("status");
    String::from_utf8(status.output().unwrap().stdout).unwrap()
}

#[test]
fn a_new_store_warns_before_it_is_full_and_then_refuses_writes_and_keeps_every_key() {
    for setup in [["--nodes", "3"], ["--durability", "memory"]] {
        let cluster = Cluster::start(&[&setup[..], &["--shards", "2", "--memory", "2MiB"]].concat());
        let mut connection = connect(&cluster);
        (0..100).for_each(|number| set(&mut connection, number).unwrap());
        assert!(!status(&cluster).contains("cannot be evicted"));

        (100..170).for_each(|number| set(&mut connection, number).unwrap());
        wait_until("a warning", || status(&cluster).contains("writes will be refused"));

        let refused = (170..TOO_MANY).find_map(|number| Some((number, set(&mut connection, number).err()?)));
        let (acknowledged, refusal) = refused.unwrap();
        for remedy in ["OOM", "memory_budget SIZE", "--policy evict`"] {
            assert!(refusal.to_string().contains(remedy), "{refusal}");
        }
        let keys = Vec::from_iter(0..acknowledged);
        assert_eq!(connection.exists::<_, usize>(keys).unwrap(), acknowledged);
    }
}

#[test]
fn a_store_that_is_asked_to_evict_takes_every_write_without_a_warning() {
    for setup in [["--nodes", "3"], ["--durability", "memory"]] {
        let cluster = Cluster::start(&[&setup[..], &["--evict", "--shards", "2", "--memory", "2MiB"]].concat());
        json(&cluster, "database set 1 --quota 1MiB");
        let mut connection = connect(&cluster);
        (0..TOO_MANY).for_each(|number| set(&mut connection, number).unwrap());
        assert_eq!(connection.exists::<_, bool>(0), Ok(false));
        assert!(!status(&cluster).contains("cannot be evicted"));
    }
}

/// This is the state of a stand-in for Redis that an earlier release has created.
#[test]
fn a_cluster_that_evicts_is_warned_of_if_none_of_its_databases_does() {
    let cluster = Cluster::start(&["--as-redis", "--memory", "2MiB"]);
    json(&cluster, "cluster config set policy lru");
    let mut connection = connect(&cluster);
    let refused = (0..TOO_MANY).find(|number| set(&mut connection, *number).is_err());
    wait_until("a warning", || status(&cluster).contains("are refused"));

    json(&cluster, "database set 0 --policy evict");
    wait_until("room", || set(&mut connection, refused.unwrap()).is_ok());
}

#[test]
fn a_restart_of_dev_with_less_memory_evicts_nothing() {
    let mut cluster = Cluster::start(&["--evict", "--shards", "1", "--memory", "4MiB"]);
    let mut connection = connect(&cluster);
    (0..TOO_MANY).for_each(|number| set(&mut connection, number).unwrap());
    cluster.stop();
    cluster.set_option("--memory", "1MiB");
    cluster.start_again();
    assert!(cluster.errors().contains("--allow-eviction"), "{}", cluster.errors());
    assert!(status(&cluster).contains("of 4.0 MiB used"));
    let keys = Vec::from_iter(0..TOO_MANY);
    assert_eq!(connect(&cluster).exists::<_, usize>(keys).unwrap(), TOO_MANY);
}

/// Writes the file of a node of four shards that hold two entries each.
fn configure(site: &Site, id: u64, text: &str, policy: Option<&str>) {
    site.configure(id, &format!("shards = 4\n{text}"));
    let name = format!("node-{id}.toml");
    let policy = policy.map_or_default(|policy| format!("policy = \"{policy}\"\n"));
    let section = format!("[memory]\nmax_records = 8\n{policy}");
    fs::write(site.path(&name), site.read(&name).replace("[memory]\n", &section)).unwrap();
}

/// Overfills every shard. Either all of them evict, or all refuse.
fn assert_policy(site: &Site, policy: &str) {
    let puts = (0..24).map(|key| site.output(&format!("kv put {key} value --timeout 30s")));
    let refusals: Vec<_> = puts.filter(|put| !put.status.success()).collect();
    for refusal in &refusals {
        assert!(
            String::from_utf8_lossy(&refusal.stderr).contains("entries"),
            "{refusal:?}"
        );
    }
    // The key 0 is there from the start, and the 24 keys have at least two in each shard.
    assert_eq!(refusals.len(), if policy == "lru" { 0 } else { 16 }, "under {policy}");
    assert!(!site.run("status").contains("differs"));
}

#[test]
fn a_standalone_node_keeps_the_policy_of_its_directory_in_unwritten_shards_and_at_a_bootstrap() {
    for (first, expected) in [(Some("lru"), "lru"), (None, "no-evict")] {
        let mut site = Site::new();
        let addrs = free_ports::<1>().map(|port| format!("127.0.0.1:{port}"));
        let text = format!("cores = 2\nlisten = \"{}\"\n", addrs[0]);
        site.seeds(&addrs);
        configure(&site, 1, &text, first);
        site.start(1);
        site.run("kv put 0 value --timeout 30s");
        site.kill(1);

        configure(&site, 1, &text, None);
        site.start(1);
        assert_policy(&site, expected);
        site.stop(1);

        let id = site.read("data-1/identity");
        configure(&site, 1, &format!("{text}[cluster]\nid = \"{}\"\n", id.trim()), None);
        site.start(1);
        site.run("cluster init --timeout 1m");
        assert_eq!(
            site.run("cluster config get policy").trim(),
            format!("policy {expected}")
        );
    }
}

#[test]
fn nodes_in_memory_that_restart_one_by_one_keep_the_policy_of_the_running_cluster() {
    let mut site = Site::new();
    let addrs = free_ports::<3>().map(|port| format!("127.0.0.1:{port}"));
    site.seeds(&addrs);
    let listed = (1..).zip(&addrs);
    let listed = listed.map(|(id, addr)| format!("{{ id = {id}, addr = \"{addr}\", cores = 1 }}"));
    let nodes = listed.collect::<Vec<_>>().join(", ");
    let text = |addr| format!("listen = \"{addr}\"\ndurability = \"memory\"\n{MANAGED}nodes = [{nodes}]");
    for (id, addr) in (1..).zip(&addrs) {
        configure(&site, id, &text(addr), Some("lru"));
        site.start(id);
    }
    site.run("kv put 0 value --timeout 30s");
    for (id, addr) in (1..).zip(&addrs) {
        site.run(&format!("cluster can-stop {id} --wait 1m --timeout 30s"));
        site.stop(id);
        configure(&site, id, &text(addr), None);
        site.start(id);
    }
    assert_policy(&site, "lru");
}
