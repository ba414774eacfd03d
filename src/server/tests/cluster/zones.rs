//! Clients that have a zone: which replica serves their linearizable reads. And the zone that a node names to Redis clients.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::cache::Utf8;
use generation_client::command::Command;
use generation_client::{Cache, Client, ClientBuilder, ClientConfig, Op, Transaction};
use redis::Value;
use rustix::process::{Signal, kill_process};

use crate::backups::json;
use crate::load::{block_on, connect};
use crate::processes::{Cluster, WAIT_TIMEOUT};

/// Three nodes, of which node N is in `zone-N`, and one shard.
const THREE_ZONES: [&str; 6] = ["--nodes", "3", "--zones", "3", "--shards", "1"];

/// The calls that read linearizably.
#[derive(Debug, Clone, Copy)]
enum Read {
    Get,
    MultiGet,
    Transaction,
    Collection,
    Scan,
    Cache,
    Command,
    CommandInSession,
    Pipeline,
}

impl Read {
    const ALL: [Self; 9] = [
        Self::Get,
        Self::MultiGet,
        Self::Transaction,
        Self::Collection,
        Self::Scan,
        Self::Cache,
        Self::Command,
        Self::CommandInSession,
        Self::Pipeline,
    ];

    /// Reads what [`write`] has written.
    async fn value(self, client: &Client) -> String {
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let hget = || Command::new("hGet").key("hash").arg("field");
        match self {
            Self::Get => text(client.get("key").await.unwrap().value().unwrap()),
            Self::MultiGet => text(client.multi_get(["key"]).await.remove(0).unwrap().value().unwrap()),
            Self::Transaction => {
                let transaction = Transaction::new().then(Op::get("key"));
                let reply = client.transaction(&transaction).await.unwrap();
                text(reply.results[0].value.as_ref().unwrap())
            }
            Self::Collection => text(&client.collection("hash").await.unwrap().unwrap().items[0].value),
            Self::Scan => {
                let scan = client.entries().prefix("key");
                text(&scan.page(scan.first()).await.unwrap().entries[0].value)
            }
            Self::Cache => cache(client).get("key").await.unwrap().unwrap(),
            Self::Command => client.call(hget()).fetch().await.unwrap(),
            Self::CommandInSession => client.exactly_once().call(hget()).fetch().await.unwrap(),
            Self::Pipeline => {
                let pipeline = client.pipeline([Command::new("EXISTS").key("key"), hget()]);
                pipeline.fetch::<(u64, String)>().await.unwrap().1
            }
        }
    }
}

fn cache(client: &Client) -> Cache<Utf8> {
    client.cache("cached:").timeout(WAIT_TIMEOUT)
}

async fn write(client: &Client, value: &str) {
    let client = client.exactly_once();
    let hset = client.command("HSET").key("hash").arg("field").arg(value);
    hset.timeout(WAIT_TIMEOUT).run().await.unwrap();
    cache(&client).put("key", &value.to_owned()).await.unwrap();
    client.put("key", value).timeout(WAIT_TIMEOUT).await.unwrap();
}

/// A node that does not lead the shard.
fn follower(cluster: &Cluster) -> u64 {
    cluster.leader(0) as u64 % 3 + 1
}

fn in_zone_of(cluster: &Cluster, node: u64) -> ClientBuilder {
    Client::builder()
        .config(ClientConfig::load(cluster.config()).unwrap())
        .timeout(WAIT_TIMEOUT)
        .connect_timeout(WAIT_TIMEOUT)
        .zone(format!("zone-{node}"))
}

/// Runs `work`, and returns the nodes to which the client has sent requests meanwhile.
async fn asked(client: &Client, work: impl Future) -> Vec<u64> {
    let before = client.metrics().nodes;
    work.await;
    let nodes = client.metrics().nodes.into_iter().zip(before);
    let asked = nodes.filter(|(after, before)| after.requests > before.requests);
    asked.map(|(node, _)| node.node).collect()
}

/// Repeats until it holds. A follower that a busy machine has held up is avoided for a while.
async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, waiting).await.expect(what);
}

/// The linearizable reads that a node's own replicas have served after a round.
async fn served(client: &Client, node: u64) -> u64 {
    let stats = client.stats_of(node).await.unwrap().stats;
    let served = stats.iter().filter(|(name, _)| name.ends_with(".reads_by_round"));
    served.map(|(_, count)| count).sum()
}

async fn wait_until_all_stay_at(client: &Client, follower: u64) {
    for read in Read::ALL {
        let stays = async || asked(client, read.value(client)).await == [follower];
        eventually(&format!("{read:?} is sent to the follower"), stays).await;
    }
}

#[test]
fn every_linearizable_read_is_served_in_the_zone_and_sees_the_last_write() {
    let cluster = Cluster::start(&THREE_ZONES);
    let follower = follower(&cluster);
    block_on(async {
        let writer = connect(&cluster.config()).await;
        let client = in_zone_of(&cluster, follower).connect().await.unwrap();
        let mut version = 0;
        for read in Read::ALL {
            let stays = async || {
                version += 1;
                let value = version.to_string();
                let before = served(&writer, follower).await;
                write(&writer, &value).await;
                let reading = async { assert_eq!(read.value(&client).await, value, "{read:?}") };
                asked(&client, reading).await == [follower] && served(&writer, follower).await > before
            };
            eventually(&format!("{read:?} is served by the follower"), stays).await;
        }
    });
}

#[test]
fn the_leader_gets_what_a_follower_would_serve_worse() {
    let cluster = Cluster::start(&THREE_ZONES);
    json(&cluster, "database set 1 --lease on");
    json(&cluster, "database set 2 --reads session");
    let follower = follower(&cluster);
    block_on(async {
        let client = in_zone_of(&cluster, follower).connect().await.unwrap();
        let declining = in_zone_of(&cluster, follower).follower_reads(false);
        let declining = declining.connect().await.unwrap();
        let leased = client.in_database(1);
        let of_sessions = client.in_database(2);
        for client in [&client, &leased, &of_sessions] {
            write(client, "value").await;
        }
        let get = Command::new("GET").key("key");
        let set = Command::new("SET").key("key").arg("value");
        let is_near = |nodes: Vec<u64>| nodes.contains(&follower);
        eventually("only the reads that gain by it go to the follower", async || {
            client.map().await.unwrap();
            // The first and the last show that the follower is not merely being avoided.
            let went = [
                asked(&client, Read::Command.value(&client)).await,
                asked(&client, Read::Get.value(&leased)).await,
                asked(&client, Read::MultiGet.value(&leased)).await,
                asked(&client, Read::Command.value(&leased)).await,
                asked(&client, Read::Command.value(&of_sessions)).await,
                asked(&client, client.call(set.clone()).run()).await,
                asked(&client, client.pipeline([get.clone(), set.clone()]).run()).await,
                asked(&client, client.block([get.clone()]).run()).await,
                asked(&declining, Read::Get.value(&declining)).await,
                asked(&client, Read::Get.value(&of_sessions)).await,
            ];
            went.map(is_near) == [true, false, false, false, false, false, false, false, false, true]
        })
        .await;
    });
}

#[test]
fn a_cache_with_three_copies_is_read_at_its_leader() {
    let cluster = Cluster::start(&[&THREE_ZONES[..], &["--as-cache"]].concat());
    json(&cluster, "cluster config set replication 3");
    json(&cluster, "database set 0 --lease off");
    cluster.wait_until_alike(3);
    let follower = follower(&cluster);
    block_on(async {
        let client = in_zone_of(&cluster, follower).connect().await.unwrap();
        let mut in_a_row = 0;
        eventually("the leader serves", async || {
            client.ping_node(follower).await.unwrap();
            let node = client.get("key").await.unwrap().meta.node;
            let shard = &client.known_map().shards[0];
            let is_leaders = node == shard.leader && shard.replicas.len() == 3;
            in_a_row = if is_leaders { in_a_row + 1 } else { 0 };
            in_a_row == 10
        })
        .await;
    });
}

#[test]
fn reads_leave_a_frozen_follower_and_return_to_it_without_going_back_in_time() {
    let cluster = Cluster::start(&THREE_ZONES);
    let follower = follower(&cluster);
    let pid = cluster.pid(follower as usize);
    block_on(async {
        let writer = connect(&cluster.config()).await;
        write(&writer, "old").await;
        let client = in_zone_of(&cluster, follower).connect().await.unwrap();
        wait_until_all_stay_at(&client, follower).await;
        let read_all = || join_all(Read::ALL.map(|read| read.value(&client)));
        kill_process(pid, Signal::STOP).unwrap();
        assert_eq!(read_all().await, ["old"; 9]);
        write(&writer, "new").await;
        kill_process(pid, Signal::CONT).unwrap();
        eventually("the follower serves again", async || {
            // The last map may list it as down.
            client.map().await.unwrap();
            let reading = async { assert_eq!(read_all().await, ["new"; 9]) };
            asked(&client, reading).await == [follower]
        })
        .await;
    });
}

#[test]
fn reads_in_a_zone_go_on_when_the_leader_is_killed() {
    let cluster = Cluster::start(&THREE_ZONES);
    let follower = follower(&cluster);
    block_on(async {
        let client = in_zone_of(&cluster, follower).connect().await.unwrap();
        write(&client, "value").await;
        wait_until_all_stay_at(&client, follower).await;
        cluster.kill(&[(follower as usize + 1) % 3 + 1]);
        let values = join_all(Read::ALL.map(|read| read.value(&client))).await;
        assert_eq!(values, ["value"; 9]);
        wait_until_all_stay_at(&client, follower).await;
    });
}

#[test]
fn info_and_hello_name_the_zone_of_a_node_that_has_one() {
    for (zones, zone) in [("1", Some("zone-1")), ("0", None)] {
        let cluster = Cluster::start(&["--zones", zones, "--shards", "1"]);
        let url = format!("redis://:{}@{}", cluster.token(), cluster.redis(1));
        let redis = redis::Client::open(url).unwrap();
        let mut connection = redis.get_connection_with_timeout(WAIT_TIMEOUT).unwrap();
        let info: String = redis::cmd("INFO").arg("server").query(&mut connection).unwrap();
        let line = format!("\r\navailability_zone:{}\r\n", zone.unwrap_or_default());
        assert!(info.contains(&line), "{info}");
        let hello: HashMap<String, Value> = redis::cmd("HELLO").query(&mut connection).unwrap();
        let expected = zone.map(|zone| Value::BulkString(zone.into()));
        assert_eq!(hello.get("availability_zone"), expected.as_ref());
    }
}
