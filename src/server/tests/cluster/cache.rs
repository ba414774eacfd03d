//! Clusters that are caches: they heal without an administrator, keep their entries through planned work, and tell clients of a loss.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use generation_client::cache::Utf8;
use generation_client::{Client, ClientConfig, Error, WatchEvent};
use generation_testkit::{Process, scratch_directory};
use redis::{Commands as _, PushKind};
use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tokio::sync::oneshot;

use crate::commands::{eventually, hosts, serve};
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};
use crate::site::Site;

const KEYS: usize = 200;
const HOUR: Duration = Duration::from_hours(1);

/// Three nodes from `setup --as-cache`.
struct Cache {
    /// Dropped before their directory.
    nodes: Vec<Process>,
    site: Site,
}

impl Cache {
    fn start(init_options: &str) -> Self {
        let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
        site.run(&format!(
            "setup --cluster prod --as-cache --no-redis --memory 64MiB --set data_dir=data --set cores=2 --set shards=6 --set pin=false \
             --set journal.segment=4MiB --set limits.max_value=16KiB --set cluster.heartbeat=200ms \
             --set limits.peer_timeout=3s {}",
            hosts::<3>().join(" ")
        ));
        let nodes = (1..=3).map(|id| serve(&site, id)).collect();
        site.run(&format!(
            "cluster init --join-seeds --wait 2m --timeout 1m {init_options}"
        ));
        Self { nodes, site }
    }

    fn node(&mut self, id: u64) -> &mut Process {
        &mut self.nodes[id as usize - 1]
    }

    fn start_again(&mut self, id: u64) {
        *self.node(id) = serve(&self.site, id);
    }

    fn wipe(&self, id: u64) {
        fs::remove_dir_all(self.site.path(&format!("prod/node-{id}/data"))).unwrap();
    }

    /// Waits until each node leads a shard, and the cluster can spare any of them.
    fn settle(&self) {
        wait_until("a shard on each node", || {
            let output = self.site.output("status --json");
            let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let shards = || status["shards"].as_array().into_iter().flatten();
            (1..=3).all(|node| shards().any(|shard| shard["leader"] == node))
        });
        eventually(&self.site, "cluster rebalance --wait 1m --timeout 1m");
        (1..=3).for_each(|id| eventually(&self.site, &format!("cluster can-stop {id} --wait 1m")));
    }

    /// Writes every key, and returns the versions.
    fn write_all(&self, value: &str) -> Vec<u64> {
        self.for_each_key(async |client, key| Some(client.put(key, value).await.ok()?.version()))
    }

    /// How many keys have `value`. All others must be missing.
    fn count(&self, value: &str) -> usize {
        let read = async |client: &Client, key: &str| Some(client.get(key).no_failure_miss().await.ok()?.into_value());
        let found = self.for_each_key(read);
        found
            .iter()
            .flatten()
            .inspect(|found| assert_eq!(*found, value))
            .count()
    }

    fn for_each_key<T>(&self, attempt: impl AsyncFn(&Client, &str) -> Option<T>) -> Vec<T> {
        block_on(async move {
            let client = connect(&self.site.path("prod/client/client.toml")).await;
            let mut results = Vec::new();
            for key in (0..KEYS).map(|number| format!("key-{number}")) {
                results.push(until(async || attempt(&client, &key).await).await);
            }
            results
        })
    }
}

async fn until<T>(mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let trying = async {
        loop {
            match attempt().await {
                Some(result) => return result,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, trying)
        .await
        .expect("waited in vain")
}

fn holds(directory: &Path, text: &[u8]) -> bool {
    fs::read_dir(directory).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap_or_default();
        path.is_dir() && holds(&path, text) || bytes.windows(text.len()).any(|part| part == text)
    })
}

#[test]
fn can_stop_counts_no_room_on_a_node_that_has_stopped() {
    let mut cache = Cache::start("");
    cache.settle();
    cache.site.run("cluster config set memory_budget 16MiB");
    cache.node(3).stop(Signal::TERM);
    // They fit two nodes, and not one.
    let value = "v".repeat(15_000);
    for round in 0..7 {
        cache.for_each_key(async |client, key| client.put(format!("{key}-{round}"), &value).await.ok());
    }
    wait_until("an estimate of what node 1 has no room for", || {
        let output = cache.site.output("cluster can-stop 2 --json");
        let verdict: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        verdict["evicted_bytes"].as_u64() > Some(2 << 20)
    });
}

#[test]
fn a_spare_directory_joins_by_itself_unless_it_is_revoked() {
    let mut cache = Cache::start("");
    cache.write_all("kept");
    let printed = cache.site.run("setup --cluster prod --add --spare 2");
    assert!(printed.contains("access to all keys"), "{printed}");
    cache.site.run("access revoke --certificate prod/node-5/node.pem");
    let addresses = hosts::<2>();
    for (id, address) in (4..).zip(&addresses) {
        let config = format!("prod/node-{id}/node.toml");
        assert!(!cache.site.read(&config).contains("advertise"));
        // All nodes share this machine.
        let mut command = cache.site.command(&format!("serve --config {config}"));
        command.envs([("GENERATION_LISTEN", address), ("GENERATION_HTTP_LISTEN", address)]);
        cache.nodes.push(cache.site.launch(&mut command, &format!("{id}.log")));
    }
    let status = || serde_json::from_slice::<Value>(&cache.site.output("status --json").stdout).unwrap_or_default();
    wait_until("a shard on node 4", || {
        let status = status();
        let mut shards = status["shards"].as_array().into_iter().flatten();
        shards.any(|shard| shard["leader"] == 4)
    });
    cache.site.run(&format!("cluster join {} --wait 1m", addresses[0]));
    wait_until("the refusal of node 5", || {
        cache.site.read("5.log").contains("is revoked")
    });
    assert_eq!(status()["nodes"].as_array().unwrap().len(), 4);
    assert_eq!(cache.count("kept"), KEYS);
}

#[test]
fn one_of_two_nodes_rejoins_from_a_new_address_only_once_its_predecessor_has_ended() {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    let [first, addresses @ ..] = hosts::<4>();
    site.run(&format!(
        "setup --cluster prod --as-cache --no-redis --memory 64MiB --set cores=1 --set shards=2 --set pin=false \
         --set data_dir=data --seed {first} --spare 1 {first}"
    ));
    let nodes = vec![serve(&site, 1)];
    site.run("cluster init --join-seeds --wait 2m --timeout 1m");
    let cache = Cache { nodes, site };
    let site = &cache.site;
    let start_empty = |machine: usize, assumes_end: bool| {
        let mut command = site.command("serve --config prod/node-2/node.toml");
        let address = &addresses[machine];
        command.envs([("GENERATION_LISTEN", address), ("GENERATION_HTTP_LISTEN", address)]);
        command.env("GENERATION_DATA_DIR", site.path(&format!("data-{machine}")));
        command.env("GENERATION_CLUSTER_ASSUME_PREDECESSOR_ENDED", assumes_end.to_string());
        site.launch(&mut command, &format!("machine-{machine}.log"))
    };
    let status = || serde_json::from_slice::<Value>(&site.output("status --json").stdout).unwrap_or_default();
    let await_member_on = |machine: usize| {
        wait_until("a shard and a vote on node 2", || {
            let status = status();
            let mut shards = status["shards"].as_array().into_iter().flatten();
            status["nodes"][1]["addr"] == addresses[machine] && shards.any(|shard| shard["leader"] == 2)
        });
        eventually(site, "cluster rebalance --wait 1m --timeout 1m");
    };
    let mut paused = start_empty(0, false);
    await_member_on(0);
    cache.write_all("old");

    // The other nodes cannot tell a paused process from one that is cut off, and serves on.
    paused.signal(Signal::STOP);
    let successor = start_empty(1, false);
    wait_until("the successor's wait", || {
        site.read("machine-1.log").contains("may still serve")
    });
    wait_until("node 2 to count as down", || {
        status()["nodes"][1]["state"] == "unreachable"
    });
    let keys = (0..20).map(|key| format!("key-{key}")).collect::<Vec<_>>().join(" ");
    wait_until("a failure miss", || {
        let output = site.output(&format!("kv mget {keys} --json"));
        String::from_utf8_lossy(&output.stdout).contains(r#""failure_miss":true"#)
    });
    assert_eq!(status()["nodes"][1]["addr"], addresses[0]);

    paused.kill();
    await_member_on(1);
    assert!((1..KEYS).contains(&cache.count("old")));

    // A machine that is gone is as silent.
    successor.signal(Signal::STOP);
    let _last = start_empty(2, true);
    await_member_on(2);
    cache.write_all("new");
    assert_eq!(cache.count("new"), KEYS);
}

#[test]
fn a_declared_cache_starts_again_without_its_directories_and_follows_its_policy_file() {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    site.run("access role set reader --grant read --file policy.toml");
    site.run(&format!(
        "setup --cluster prod --as-cache --no-redis --memory 64MiB --set data_dir=data --set cores=2 --set pin=false \
         --set cluster.heartbeat=200ms --set limits.peer_timeout=3s --set cluster.bootstrap_nodes=1,2,3 \
         --set cluster.settings=moves_total=7 --set access.policy_file=../../policy.toml {}",
        hosts::<3>().join(" ")
    ));
    let mut nodes: Vec<_> = (1..=2).map(|id| serve(&site, id)).collect();
    // A script that initialises any cluster waits for this one, although it reaches a node before the cache has started.
    wait_until("node 1", || site.output("stats").status.success());
    for line in ["status", "kv get a"] {
        let output = site.output(line);
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains("bootstraps itself"), "{line}: {said}");
    }
    let mut init = site.command("cluster init --shards 6 --timeout 1m");
    init.stderr(fs::File::create(site.path("init.log")).unwrap());
    let mut init = init.stdout(std::process::Stdio::null()).spawn().unwrap();
    // It warns of the option just before it waits.
    wait_until("init to wait", || site.read("init.log").contains("are ignored"));
    nodes.push(serve(&site, 3));
    let status = init.wait().unwrap();
    assert!(status.success(), "{}", site.read("init.log"));
    let mut cache = Cache { nodes, site };
    cache.settle();
    let first = cache.write_all("first");
    for change in ["cluster config set moves_total 8", "access revoke client/app"] {
        let refusal = String::from_utf8(cache.site.output(change).stderr).unwrap();
        assert!(refusal.contains("from the nodes' files"), "{change}: {refusal}");
    }

    // The third node discards its records by itself.
    cache.nodes[..2].iter_mut().for_each(Process::kill);
    for id in 1..=2 {
        cache.wipe(id);
        cache.start_again(id);
    }
    wait_until("the restart of node 3", || {
        cache.site.read("3.log").contains("restarting empty")
    });
    cache.settle();
    assert_eq!(cache.count("first"), 0);
    let second = cache.write_all("second");
    assert!(first.iter().zip(&second).all(|(first, second)| first < second));
    assert!(cache.site.run("cluster config get moves_total").contains('7'));

    cache
        .site
        .run("access role set writer --grant write --file policy.toml");
    wait_until("the new policy", || cache.site.run("access export").contains("writer"));
}

#[test]
fn the_directories_of_a_declared_cache_have_its_policy_file() {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    let printed = site.run(
        "setup --cluster prod --as-cache --set cluster.bootstrap_nodes=1,2 --set access.policy_file=policy.toml --spare 1 db1 db2",
    );
    let advised = printed
        .lines()
        .find_map(|line| line.trim().strip_prefix("generation access revoke "));
    site.run(&format!("access revoke {}", advised.unwrap()));
    site.run("setup --cluster prod --add --spare 1");
    let [first, second, added] = [1, 2, 4].map(|id| site.read(&format!("prod/node-{id}/policy.toml")));
    assert!(first == added && first != second);
}

#[test]
fn a_seed_that_leads_to_a_named_node_is_no_further_node_and_a_failure_miss_is_marked() {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    let hosts = hosts::<3>();
    site.run(&format!(
        "setup --cluster prod --as-cache --no-redis --memory 64MiB --set data_dir=data --set cores=1 --set pin=false {}",
        hosts.join(" ")
    ));
    let config = site.read("prod/admin/client.toml");
    let repeated = config.replace("seeds = [", &format!("seeds = [{:?}, ", hosts[1]));
    assert_ne!(config, repeated);
    fs::write(site.path("prod/admin/client.toml"), repeated).unwrap();
    let nodes = (1..=3).map(|id| serve(&site, id)).collect();
    let printed = site.run("cluster init --join-seeds --wait 2m --timeout 1m");
    assert!(printed.contains("has 3 nodes and 6 shards"), "{printed}");

    let mut cache = Cache { nodes, site };
    cache.settle();
    cache.site.run("setup --cluster other db1");
    let revoked = cache.site.output("access revoke --certificate other/node-1/node.pem");
    assert!(String::from_utf8(revoked.stderr).unwrap().contains("never accepts"));
    // Without a majority no shard is recreated, so the misses last.
    cache.nodes[1..].iter_mut().for_each(Process::kill);
    let keys = (0..20).map(|key| key.to_string()).collect::<Vec<_>>().join(" ");
    wait_until("a failure miss", || {
        let [text, json] = ["", "--json"].map(|form| cache.site.output(&format!("kv mget {keys} {form}")));
        String::from_utf8_lossy(&text.stderr).contains("may yet return")
            && String::from_utf8_lossy(&json.stdout).contains(r#""found":false,"failure_miss":true"#)
    });
}

#[test]
fn one_copy_serves_again_after_a_restart_and_without_a_lost_node() {
    let mut cache = Cache::start("");
    cache.settle();
    assert!(cache.site.run("status").contains("durability cache"));
    let first = cache.write_all("first");

    cache.node(3).kill();
    cache.start_again(3);
    assert!((1..KEYS).contains(&cache.count("first")));
    let second = cache.write_all("second");
    assert!(first.iter().zip(&second).all(|(first, second)| first < second));

    cache.settle();
    cache.node(1).kill();
    assert!((1..KEYS).contains(&cache.count("second")));
    let third = cache.write_all("third");
    assert!(second.iter().zip(&third).all(|(second, third)| second < third));
    assert_eq!(cache.count("third"), KEYS);
}

#[test]
fn a_node_of_three_copies_rejoins_without_its_directory_and_under_the_same_access_policy() {
    let mut cache = Cache::start("--replication-factor 3");
    cache.settle();
    cache.write_all("kept");
    fs::create_dir(cache.site.path("thief")).unwrap();
    for file in ["client.toml", "ca.pem", "admin.pem", "admin.key"] {
        let [from, to] = ["prod/admin", "thief"].map(|holder| cache.site.path(&format!("{holder}/{file}")));
        fs::copy(from, to).unwrap();
    }
    cache.site.run("certs renew prod/admin/admin.pem --new-key");
    cache
        .site
        .run("access revoke --certificate thief/admin.pem --timeout 1m");
    let is_admitted = |site: &Site| site.output("kv get key-1 --config thief/client.toml").status.success();
    wait_until("the revocation", || !is_admitted(&cache.site));

    // In the end no directory has seen the revocation itself.
    for id in 1..=3 {
        cache.node(id).kill();
        cache.wipe(id);
        cache.start_again(id);
        assert!(!is_admitted(&cache.site));
        cache.settle();
    }
    assert!(!is_admitted(&cache.site));
    assert_eq!(cache.count("kept"), KEYS);

    (1..=3).for_each(|id| cache.node(id).kill());
    (1..=3).for_each(|id| cache.start_again(id));
    assert_eq!(cache.count("kept"), 0);
    assert!(!is_admitted(&cache.site));
}

#[test]
fn a_rolling_restart_keeps_the_entries_and_writes_none_to_a_disk() {
    const VALUE: &str = "a value that no file may hold";
    let mut cache = Cache::start("");
    cache.settle();
    cache.write_all(VALUE);
    for id in 1..=3 {
        cache.node(id).stop(Signal::TERM);
        assert!(!holds(&cache.site.path("prod"), VALUE.as_bytes()));
        cache.start_again(id);
        cache.settle();
    }
    assert_eq!(cache.count(VALUE), KEYS);
}

#[test]
fn what_needs_lasting_data_is_refused_with_the_reason() {
    let cluster = Cluster::start(&["--as-cache", "--shards", "1"]);
    assert_eq!(cluster.status()["durability"], "cache");
    for (line, reason) in [
        ("database set 1 --policy no-evict", "a cache may lose any entry"),
        ("lock job -- true", "a cache may lose a lock"),
        ("backup create backups", "a cache writes no entry"),
        ("cluster recover-shard 0", "a cache"),
    ] {
        let mut command = cluster.command();
        let command = command.env("GENERATION_CONFIG", cluster.config()).args(line.split(' '));
        let output = command.output().unwrap();
        let message = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && message.contains(reason),
            "{line}: {message}"
        );
    }
}

#[test]
fn setup_refuses_to_make_a_store_of_a_cache() {
    let site = Site::in_directory(scratch_directory(), "prod/admin/client.toml");
    let message = site.refusal("setup --cluster prod --as-cache --set durability=sync 127.0.0.1", 2);
    assert!(message.contains("remove --set durability=sync"), "{message}");
}

#[test]
fn near_caches_watches_tracking_clients_and_loads_learn_of_a_loss() {
    let (cluster, owner) = one_shard(&[]);
    let other = owner % 3 + 1;
    let url = format!("redis://:{}@{}/?protocol=resp3", cluster.token(), cluster.redis(other));
    let mut tracking = redis::Client::open(url).unwrap().get_connection().unwrap();
    let (sender, pushes) = mpsc::channel();
    tracking.set_push_sender(sender);
    block_on(async {
        let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
        let client = builder
            .timeout(WAIT_TIMEOUT)
            .near_cache("near", 1 << 20)
            .connect()
            .await
            .unwrap();
        client.put("near", "old").await.unwrap();
        until(async || {
            let requests = client.metrics().requests;
            assert!(client.get("near").stale(HOUR).await.unwrap().is_found());
            (client.metrics().requests == requests).then_some(())
        })
        .await;
        redis::cmd("CLIENT")
            .arg(&["TRACKING", "ON"])
            .exec(&mut tracking)
            .unwrap();
        assert_eq!(tracking.get::<_, String>("near").unwrap(), "old");
        let mut watch = client.watch("near").start().await.unwrap();

        let typed = client.cache::<Utf8>("typed:").lease(HOUR).load_timeout(HOUR);
        let (started, has_started) = oneshot::channel();
        let (finish, may_finish) = oneshot::channel();
        let loader = || async {
            started.send(()).unwrap();
            may_finish.await.map(|()| "loaded before the loss".to_owned())
        };
        let loading = typed.clone();
        let load = tokio::spawn(async move { loading.get_or_load("key", loader).await });
        has_started.await.unwrap();

        cluster.kill(&[owner]);
        let event = tokio::time::timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap();
        assert_eq!(event.unwrap(), Some(WatchEvent::Compacted { shard: 0 }));
        until(async || (!client.get("near").stale(HOUR).no_failure_miss().await.ok()?.is_found()).then_some(())).await;
        // An invalidation of its key may have been lost with the shard.
        finish.send(()).unwrap();
        load.await.unwrap().unwrap();
        assert_eq!(typed.get("key").await.unwrap(), None);
    });
    wait_until("the invalidation", || {
        redis::cmd("PING").exec(&mut tracking).unwrap();
        pushes.try_iter().any(|push| push.kind == PushKind::Invalidate)
    });
}

#[test]
fn the_log_warns_of_a_lost_shard() {
    let (cluster, owner) = one_shard(&[]);
    let has_warned = || cluster.errors().contains("a shard has lost its entries");
    assert!(!has_warned());
    cluster.kill(&[owner]);
    wait_until("the warning", has_warned);
}

/// A cache of three nodes and one shard, and the node that has the shard, once the cluster can spare that node.
fn one_shard(options: &[&str]) -> (Cluster, usize) {
    let cluster = Cluster::start(&[&["--as-cache", "--nodes", "3", "--shards", "1"], options].concat());
    let owner = cluster.leader(0);
    administer(&cluster, &format!("cluster can-stop {owner}"));
    (cluster, owner)
}

/// Runs a command until it succeeds.
fn administer(cluster: &Cluster, line: &str) {
    wait_until(line, || {
        let mut command = cluster.command();
        command.env("GENERATION_CONFIG", cluster.config()).args(line.split(' '));
        command.output().unwrap().status.success()
    });
}

#[test]
fn an_exactly_once_write_that_may_have_reached_a_lost_shard_is_in_doubt_and_not_repeated() {
    let (cluster, owner) = one_shard(&[]);
    block_on(async {
        let client = connect(&cluster.config()).await.exactly_once();
        client.put("key", "first").timeout(WAIT_TIMEOUT).await.unwrap();
        kill_process(cluster.pid(owner), Signal::STOP).unwrap();
        wait_until("every thread to stop", || {
            let threads = fs::read_dir(format!("/proc/{}/task", cluster.pid(owner).as_raw_nonzero())).unwrap();
            let mut states = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok());
            states.all(|status| status.contains("(stopped)"))
        });
        let result = client.put("key", "second").timeout(WAIT_TIMEOUT).await;
        assert!(matches!(result, Err(Error::InDoubt(_))), "{result:?}");
        assert_eq!(
            until(async || client.get("key").no_failure_miss().await.ok())
                .await
                .into_value(),
            None
        );
    });
    cluster.kill(&[owner]);
}

/// The response to an HTTP request that may take a minute.
fn request(cluster: &Cluster, node: usize, (method, path): (&str, &str), body: &str) -> String {
    let mut http = TcpStream::connect(cluster.http(node).trim_start_matches("http://")).unwrap();
    http.set_read_timeout(Some(Duration::from_secs(50))).unwrap();
    let token = cluster.token();
    let len = body.len();
    let mut response = String::new();
    let head =
        format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nConnection: close\r\nContent-Length: {len}");
    write!(http, "{method} {path}?timeout=1m HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    http.read_to_string(&mut response).unwrap();
    response
}

/// The shard is not recreated, so a request that is retried outlasts the test's own timeout, which is shorter than the request's.
#[test]
fn plain_reads_of_a_failed_shard_miss_and_nothing_waits_if_it_cannot_be_recreated() {
    let cluster = Cluster::start(&["--as-cache", "--nodes", "3", "--shards", "1"]);
    // Until this is set, a stall of the owner moves the shard.
    administer(&cluster, "cluster config set replace_after 1h");
    let owner = cluster.leader(0);
    let other = owner % 3 + 1;
    administer(&cluster, &format!("cluster can-stop {owner}"));
    cluster.kill(&[owner]);
    let redis_of = |id| redis::Client::open(format!("redis://:{}@{}", cluster.token(), cluster.redis(id))).unwrap();
    // A node that has not noticed the loss yet forwards a write, which is then in doubt.
    for id in (1..=3).filter(|id| *id != owner) {
        wait_until("the loss to be noticed", || {
            let read = |mut redis| redis::cmd("EXISTS").arg("key").exec(&mut redis);
            let reply = redis_of(id).get_connection().and_then(read);
            reply.is_err_and(|error| error.code() == Some("CLUSTERDOWN"))
        });
    }
    block_on(async {
        let client = until(async || {
            let builder = Client::builder().config(ClientConfig::load(cluster.config()).unwrap());
            builder.timeout(HOUR).near_cache("key", 1 << 20).connect().await.ok()
        })
        .await;
        let requests = async {
            let misses = [
                client.get("key").await,
                client.get("key").stale(HOUR).await,
                client.multi_get(["key"]).await.remove(0),
            ];
            for miss in misses.map(Result::unwrap) {
                assert!(miss.is_failure_miss() && !miss.is_found(), "{miss:?}");
            }
            assert_eq!(client.metrics().near.unwrap().entries, 0);
            let typed = client.cache::<Utf8>("typed:").timeout(HOUR).get("key").await;
            assert!(typed.unwrap_err().to_string().contains("no quorum"));
            [
                client.get("key").no_failure_miss().await.unwrap_err(),
                client.multi_get(["key"]).no_failure_miss().await.remove(0).unwrap_err(),
                client.put("key", "value").await.unwrap_err(),
                client.exactly_once().delete("key").await.unwrap_err(),
            ]
        };
        for error in tokio::time::timeout(WAIT_TIMEOUT, requests).await.unwrap() {
            assert_eq!(error.code(), "no_quorum", "{error}");
            assert!(error.to_string().contains("the old value may remain"), "{error}");
        }
    });
    let mut redis = redis_of(other).get_connection().unwrap();
    redis.set_read_timeout(Some(Duration::from_secs(9))).unwrap();
    assert_eq!(redis.get::<_, Option<String>>("key").unwrap(), None);
    for command in [&["SET", "key", "value"][..], &["HSET", "key", "field", "1"]] {
        let error = redis::cmd(command[0]).arg(&command[1..]).exec(&mut redis).unwrap_err();
        assert_eq!(error.code(), Some("CLUSTERDOWN"), "{error}");
    }
    let batch = r#"{"operations": [{"op": "get", "key": "key"}]}"#;
    for (target, body, status, text) in [
        (("GET", "/v1/kv/key"), "", "404", "generation-failure-miss: true"),
        (("POST", "/v1/batch"), batch, "200", r#""found":false"#),
        (("HEAD", "/v1/kv/key"), "", "503", ""),
        (("DELETE", "/v1/kv/key"), "", "503", "the old value may remain"),
    ] {
        let response = request(&cluster, other, target, body);
        assert!(
            response[9..].starts_with(status) && response.contains(text),
            "{response}"
        );
    }
}

/// The shard is not recreated, and a connection lasts for 10 s without a reply. So a read that stays at the dead node times out.
#[test]
fn reads_in_flight_miss_when_their_node_dies() {
    let cluster = Cluster::start(&["--as-cache", "--nodes", "3", "--shards", "1"]);
    administer(&cluster, "cluster config set replace_after 1h");
    let owner = cluster.leader(0);
    block_on(async {
        // A client for each read, so that none learns of the failure from another.
        let mut clients = Vec::new();
        for _ in 0..4 {
            let client = connect(&cluster.config()).await;
            until(async || client.get("key").no_failure_miss().await.ok()).await;
            clients.push(client);
        }
        cluster.kill(&[owner]);
        let timeout = Duration::from_secs(9);
        let typed = clients[3].cache::<Utf8>("typed:").timeout(timeout);
        let (plain, stale, mut multi, typed) = tokio::join!(
            clients[0].get("key").timeout(timeout),
            clients[1].get("key").stale(HOUR).timeout(timeout),
            clients[2].multi_get(["key", "other"]).timeout(timeout),
            typed.get("key"),
        );
        for miss in [plain, stale, multi.remove(0)] {
            assert!(miss.unwrap().is_failure_miss());
        }
        assert!(typed.unwrap_err().to_string().contains("no quorum"));
    });
}

#[test]
fn native_and_http_deletes_wait_for_the_recreation_of_their_shard() {
    let (cluster, owner) = one_shard(&[]);
    cluster.kill(&[owner]);
    std::thread::scope(|scope| {
        let http = scope.spawn(|| request(&cluster, owner % 3 + 1, ("DELETE", "/v1/kv/key"), ""));
        block_on(async {
            let client = connect(&cluster.config()).await;
            // From here on, the delete is not sent to the dead node, which would leave it in doubt.
            until(async || client.get("key").await.ok()).await;
            assert!(!client.delete("key").timeout(WAIT_TIMEOUT).await.unwrap().found);
        });
        let response = http.join().unwrap();
        assert!(!response[9..].starts_with('5'), "{response}");
    });
}

#[test]
fn a_drain_keeps_the_exact_order_of_eviction() {
    let (cluster, owner) = one_shard(&["--max-records", "1000"]);
    administer(&cluster, "cluster config set policy lru");
    let url = format!("redis://:{}@{}", cluster.token(), cluster.redis(owner));
    let mut redis = redis::Client::open(url).unwrap().get_connection().unwrap();
    wait_until("the policy to be in force", || {
        let setting = redis::cmd("CONFIG")
            .arg(&["GET", "maxmemory-policy"])
            .query::<Vec<String>>(&mut redis);
        setting.unwrap()[1] == "allkeys-lru"
    });
    let keys = |name: &str, count| (0..count).map(|number| format!("{name}-{number}")).collect::<Vec<_>>();
    let old = keys("old", 1_000);
    let write = |keys: &[String]| {
        block_on(async {
            let client = connect(&cluster.config()).await;
            for key in keys {
                until(async || client.put(key, "value").await.ok()).await;
            }
        });
    };
    write(&old);
    administer(&cluster, &format!("cluster drain {owner}"));
    wait_until("the move to end", || cluster.replica(0, owner).is_none());
    write(&keys("new", 70));
    let found = block_on(async { connect(&cluster.config()).await.multi_get(&old).await });
    let evicted = old
        .iter()
        .zip(found)
        .filter(|(_, found)| !found.as_ref().unwrap().is_found());
    let evicted: Vec<_> = evicted.map(|(key, _)| key.clone()).collect();
    assert!(evicted.len() >= 70 && evicted == old[..evicted.len()], "{evicted:?}");
}
