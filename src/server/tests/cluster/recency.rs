//! The entries that are in use stay, however they are read and whichever replica leads, and `status` says what more memory would hit.

use generation_client::Client;

use crate::backups::{assert_fails, json};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, flip, wait_until};

/// The samples for each key that another replica has to get. Samples may be drawn at random, and with so many none of the keys is missed.
const SAMPLES_PER_KEY: u64 = 20;

fn keys(name: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{name}-{number}")).collect()
}

fn with_client<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Client) -> T) -> T {
    block_on(async {
        let client = connect(&cluster.config()).await;
        let result = work(&client.exactly_once()).await;
        client.close().await;
        result
    })
}

async fn fill(client: &Client, keys: &[String]) {
    for some in keys.chunks(100) {
        for result in client.multi_put(some.iter().map(|key| (key, "value"))).await {
            result.unwrap();
        }
    }
}

/// The sum of a counter of shard 0 over three nodes.
fn total(cluster: &Cluster, counter: &str) -> u64 {
    with_client(cluster, async |client| {
        let mut sum = 0;
        for node in 1..=3 {
            let stats = client.stats_of(node).await.unwrap();
            sum += stats.get(&format!("shard.0.{counter}")).unwrap();
        }
        sum
    })
}

/// Repeats `read`, which reads each of `keys` once, until the two replicas that do not serve a key have heard of it often enough.
fn read_until_sampled(cluster: &Cluster, keys: &[String], mut read: impl FnMut()) {
    let wanted = total(cluster, "samples_received") + 2 * SAMPLES_PER_KEY * keys.len() as u64;
    wait_until("the replicas to exchange samples", || {
        for _ in 0..4 {
            read();
        }
        total(cluster, "samples_received") >= wanted
    });
}

fn read_all(cluster: &Cluster, keys: &[String]) {
    with_client(cluster, async |client| {
        assert!(client.multi_get(keys).await.iter().all(Result::is_ok));
    });
}

/// Writes 1,800 entries, and returns the 200 oldest.
fn populate(cluster: &Cluster, name: &str) -> Vec<String> {
    let hot = keys(&format!("{name}-hot"), 200);
    with_client(cluster, async |client| {
        fill(client, &hot).await;
        fill(client, &keys(&format!("{name}-cold"), 1_600)).await;
    });
    hot
}

/// Fills the shard, and reads its oldest entries until every replica knows of that. Returns those.
fn prepare(cluster: &Cluster, name: &str) -> Vec<String> {
    let hot = populate(cluster, name);
    read_until_sampled(cluster, &hot, || read_all(cluster, &hot));
    cluster.wait_until_alike(3);
    hot
}

/// How many of `hot` are left after new entries have taken the place of a third of all.
fn survivors(cluster: &Cluster, hot: &[String]) -> usize {
    with_client(cluster, async |client| {
        fill(client, &keys(&format!("new-{}", hot[0]), 800)).await;
        let results = client.multi_get(hot).await;
        results
            .into_iter()
            .filter(|read| read.as_ref().unwrap().value().is_some())
            .count()
    })
}

/// Starts a cluster with one shard of 2,000 entries.
fn start_with_policy(nodes: &str, policy: &str) -> Cluster {
    let cluster = Cluster::start(&["--nodes", nodes, "--shards", "1"]);
    json(&cluster, &format!("cluster config set policy {policy}"));
    json(&cluster, "cluster config set max_records 2000");
    // The limit was set last, and a write carries both settings into the log.
    wait_until("the settings to be in force", || {
        let stats = with_client(&cluster, async |client| {
            client.delete("absent").await.unwrap();
            client.stats_of(1).await
        });
        stats.is_ok_and(|stats| stats.get("shard.0.max_records") == Some(2_000))
    });
    cluster
}

fn wait_for_order(cluster: &Cluster, node: usize) {
    wait_until("the eviction order to be fetched", || {
        let stats = with_client(cluster, async |client| client.stats_of(node as u64).await);
        stats.is_ok_and(|stats| stats.get("shard.0.recency_pending") == Some(0))
    });
}

fn redis(cluster: &Cluster, node: usize) -> redis::Connection {
    let client = redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(node)));
    client.unwrap().get_connection().unwrap()
}

/// Runs a command for each key, in which `KEY` stands for that. `in_block` puts each into a block of its own.
fn for_each(connection: &mut redis::Connection, keys: &[String], command: &str, in_block: bool) {
    for some in keys.chunks(if in_block { 1 } else { 500 }) {
        let mut pipeline = redis::pipe();
        if in_block {
            pipeline.atomic();
        }
        for key in some {
            let words = command.split(' ').map(|word| if word == "KEY" { key } else { word });
            pipeline.add_command(redis::Cmd::new()).arg(words.collect::<Vec<_>>());
        }
        pipeline.exec(connection).unwrap();
    }
}

fn kept(connection: &mut redis::Connection, keys: &[String]) -> usize {
    redis::cmd("EXISTS").arg(keys).query(connection).unwrap()
}

#[test]
fn commands_that_only_describe_a_key_do_not_keep_it() {
    let mut cluster = Cluster::start(&["--evict", "--nodes", "1", "--shards", "1", "--max-records", "100"]);
    let connection = &mut redis(&cluster, 1);
    let inspections = [
        "TYPE KEY",
        "PTTL KEY",
        "EXISTS KEY",
        "MEMORY USAGE KEY",
        "OBJECT ENCODING KEY",
    ];
    let uses = ["TOUCH KEY", "GET KEY", "GETBIT KEY 0"];
    for (command, in_block) in inspections.iter().chain(&uses).flat_map(|it| [(it, false), (it, true)]) {
        redis::cmd("FLUSHALL").exec(connection).unwrap();
        let oldest = keys("oldest", 10);
        let newer = keys("newer", 140);
        for_each(connection, &[&oldest, &newer[..90]].concat(), "SET KEY v", false);
        for_each(connection, &oldest, command, in_block);
        for_each(connection, &newer[90..], "SET KEY v", false);
        let wanted = if uses.contains(command) { oldest.len() } else { 0 };
        assert_eq!(kept(connection, &oldest), wanted, "{command}, in a block: {in_block}");
    }
    let mut touch = |keys: &[&str]| redis::cmd("TOUCH").arg(keys).query::<usize>(connection).unwrap();
    assert_eq!([touch(&["absent"]), touch(&["oldest-1"])], [0, 1]);
    assert_eq!(touch(&["oldest-1", "absent", "oldest-2"]), 2);
    cluster.stop();
}

#[test]
fn hashes_that_are_read_in_any_way_survive_a_failover() {
    let mut cluster = Cluster::start(&["--evict", "--nodes", "3", "--shards", "1", "--max-records", "2000"]);
    cluster.wait_until_alike(3);
    let first = cluster.leader(0);
    let connection = &mut redis(&cluster, first);
    let follower = &mut redis(&cluster, first % 3 + 1);
    let hot = keys("hot", 150);
    for_each(connection, &hot, "HSET KEY field value", false);
    for_each(connection, &keys("cold", 1_800), "SET KEY v", false);
    read_until_sampled(&cluster, &hot, || {
        for_each(connection, &hot[..50], "HGET KEY field", false);
        for_each(follower, &hot[50..100], "HGET KEY field", false);
        for_each(
            connection,
            &hot[100..],
            "EVAL return(redis.call('HLEN',KEYS[1])) 1 KEY",
            false,
        );
    });
    cluster.wait_until_alike(3);
    cluster.kill(&[first]);
    wait_until("another leader", || cluster.leader(0) != first);
    let connection = &mut redis(&cluster, cluster.leader(0));
    for_each(connection, &keys("new", 800), "SET KEY v", false);
    assert_eq!(kept(connection, &hot), hot.len());
    cluster.restart_well(first);
    cluster.stop();
}

#[test]
fn a_restarted_replica_gets_the_whole_order() {
    let mut cluster = Cluster::start(&["--evict", "--nodes", "3", "--shards", "1", "--max-records", "44000"]);
    cluster.wait_until_alike(3);
    let hot = keys("hot", 40_000);
    let cold = keys("cold", 4_000);
    // Only the leader knows of all these reads, since samples are limited.
    let first = cluster.leader(0);
    with_client(&cluster, async |client| {
        fill(client, &[&hot[..], &cold].concat()).await;
        for some in hot.chunks(1_000) {
            assert!(client.multi_get(some).await.iter().all(Result::is_ok));
        }
    });
    for node in [first % 3 + 1, (first + 1) % 3 + 1, first] {
        cluster.restart_well(node);
        wait_for_order(&cluster, node);
    }
    assert_eq!(survivors(&cluster, &hot[..1_000]), 1_000);
    cluster.stop();
}

#[test]
fn status_says_what_half_and_twice_the_memory_would_hit() {
    let mut cluster = Cluster::start(&["--evict", "--nodes", "1", "--shards", "1", "--max-records", "10000"]);
    assert!(cluster.status()["hit_curve"].is_null());
    // A loop that is longer than the cache never hits under LRU, and one in twice the memory hits from its second pass on.
    let all = keys("key", 15_000);
    with_client(&cluster, async |client| {
        for some in all.chunks(500).cycle().take(10 * 30) {
            let results = client.multi_get(some).await;
            assert!(results.iter().all(|read| read.as_ref().unwrap().value().is_none()));
            fill(client, some).await;
        }
    });
    let curve = cluster.status()["hit_curve"].take();
    let ratio = |point: usize| curve["points"][point]["hit_ratio"].as_f64().unwrap();
    assert!(ratio(1) < 0.02 && ratio(2) < 0.02 && ratio(3) > 0.7, "{curve}");
    cluster.stop();
}

#[test]
fn entries_in_use_survive_a_failover_and_the_return_of_a_restarted_leader() {
    let mut cluster = Cluster::start(&["--evict", "--nodes", "3", "--shards", "1", "--max-records", "2000"]);
    cluster.wait_until_alike(3);

    let hot = prepare(&cluster, "a");
    let first = cluster.leader(0);
    cluster.kill(&[first]);
    wait_until("another leader", || cluster.leader(0) != first);
    assert_eq!(survivors(&cluster, &hot), hot.len());
    cluster.restart_well(first);
    cluster.wait_until_alike(3);

    // Every replica restarts in turn, so whichever leads has seen none of the reads.
    let hot = prepare(&cluster, "b");
    for node in 1..=3 {
        cluster.restart_well(node);
        wait_for_order(&cluster, node);
    }
    assert_eq!(survivors(&cluster, &hot), hot.len());
    cluster.stop();
}

#[test]
fn entries_in_use_survive_a_backup_a_restore_and_a_failover() {
    for policy in ["lru", "s3-fifo"] {
        let mut cluster = start_with_policy("3", policy);
        cluster.wait_until_alike(3);
        let hot = prepare(&cluster, "a");
        let reads = || [total(&cluster, "hits"), total(&cluster, "misses")];
        let before = reads();
        assert_eq!(json(&cluster, "backup create backups")[0]["settings"]["policy"], policy);
        let restored = json(&cluster, "backup restore backups --replace");
        assert_eq!(restored[0]["warnings"].to_string(), "[]");
        assert_eq!(reads(), before);

        let first = cluster.leader(0);
        cluster.kill(&[first]);
        wait_until("another leader", || cluster.leader(0) != first);
        assert_eq!(survivors(&cluster, &hot), hot.len(), "{policy}");
        cluster.restart_well(first);
        cluster.stop();
    }
}

#[test]
fn the_order_reaches_other_shards_and_another_policy_and_its_damage_fails_no_restore() {
    let directory = tempfile::tempdir().unwrap();
    let to = directory.path().display();
    let mut source = start_with_policy("1", "s3-fifo");
    // A tenth of the hot keys are in the small queue. The older, unused entries keep the node from promoting them before the backup.
    // The hot keys are still among the 500 oldest entries, which is how many the target evicts.
    let hot = keys("hot", 200);
    with_client(&source, async |client| {
        for some in [&keys("older", 250), &hot, &keys("newer", 1_350)] {
            fill(client, some).await;
        }
    });
    for _ in 0..3 {
        read_all(&source, &hot);
    }
    let created = json(&source, &format!("backup create {to}"));
    source.stop();

    let mut target = Cluster::start(&["--evict", "--shards", "3", "--max-records", "2100"]);
    let restore = || json(&target, &format!("backup restore {to} --replace")).remove(0);
    assert!(!restore()["warnings"].to_string().contains("eviction order"));
    assert_eq!(survivors(&target, &hot), hot.len());

    let levels = "shard-50000.gbk";
    flip(
        &directory.path().join(created[0]["id"].as_str().unwrap()).join(levels),
        10,
    );
    assert_fails(&target, &format!("backup verify {to}"), 7, levels);
    let restored = restore();
    assert_eq!(restored["restored"], 1_800);
    assert!(restored["warnings"].to_string().contains(levels), "{restored}");
    target.stop();
}
