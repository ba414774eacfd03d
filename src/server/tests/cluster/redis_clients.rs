//! redis-rs against real nodes. Other libraries, and the comparison with Valkey, are in `tests/redis`.

use std::fs;

use redis::cluster::ClusterClient;
use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use redis::{Commands as _, Connection, ConnectionAddr, TlsCertificates, TlsMode};

use crate::backups::json;
use crate::processes::{Cluster, wait_until};

fn connect(cluster: &Cluster, node: usize, protocol: &str) -> Connection {
    let url = format!(
        "redis://:{}@{}/1?protocol={protocol}",
        cluster.token(),
        cluster.redis(node)
    );
    let client = redis::Client::open(url).unwrap();
    client
        .get_connection_with_timeout(std::time::Duration::from_mins(1))
        .unwrap()
}

#[test]
fn pipelined_writes_count_once_and_in_order_when_a_leader_is_killed() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    let leader = cluster.leader(0);
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut connections = [
        connect(&cluster, followers[0], "resp2"),
        connect(&cluster, followers[1], "resp3"),
    ];
    let mut count = 0;
    std::thread::scope(|scope| {
        let mut killer = None;
        let mut rounds_after = 0;
        for round in 0.. {
            if round == 2 {
                killer = Some(scope.spawn(|| cluster.kill(&[leader])));
            }
            let mut pipeline = redis::pipe();
            for _ in 0..20 {
                pipeline
                    .incr("count", 1)
                    .cmd("EVAL")
                    .arg("return redis.call('incr', KEYS[1])")
                    .arg(1)
                    .arg("count");
            }
            let replies: Vec<u64> = pipeline.query(&mut connections[round % 2]).unwrap();
            assert_eq!(replies, (count + 1..=count + 40).collect::<Vec<_>>());
            count += 40;
            rounds_after += usize::from(killer.as_ref().is_some_and(std::thread::ScopedJoinHandle::is_finished));
            if rounds_after == 2 {
                break;
            }
        }
    });
    let [first, second] = &mut connections;
    let doubled: (u64,) = redis::transaction(first, &["count"], |connection, pipeline| {
        let current: u64 = connection.get("count")?;
        pipeline.incr("count", current).query(connection)
    })
    .unwrap();
    assert_eq!(doubled.0, 2 * count);
    let keys: Vec<String> = second.scan().unwrap().map(Result::unwrap).collect();
    assert_eq!(keys, ["count"]);
}

fn over_tls(address: &str) -> ConnectionAddr {
    let (host, port) = address.split_once(':').unwrap();
    ConnectionAddr::TcpTls {
        host: host.to_owned(),
        port: port.parse().unwrap(),
        insecure: false,
        tls_params: None,
    }
}

#[test]
fn sentinel_and_cluster_clients_survive_the_loss_of_their_node_over_tls() {
    let _ = generation_client::crypto_provider().install_default();
    let mut cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    json(&cluster, "database set 1 --unsharded");
    for id in 1..=3 {
        let path = cluster.data().join(format!("node-{id}.toml"));
        let text = fs::read_to_string(&path).unwrap();
        let (head, redis) = text.split_once("[redis]").unwrap();
        fs::write(path, format!("{head}[redis]{}", redis.replacen("tls = false", "", 1))).unwrap();
        cluster.restart_well(id);
    }
    let certificates = TlsCertificates {
        client_tls: None,
        root_cert: Some(fs::read(cluster.data().join("certs/ca.pem")).unwrap()),
    };
    let sentinels = [1, 2, 3].map(|id| over_tls(cluster.redis(id)));
    let mut sentinel = SentinelClientBuilder::new(sentinels, "db1", SentinelServerType::Master)
        .unwrap()
        .set_client_to_sentinel_username("sentinel")
        .set_client_to_sentinel_password(cluster.token())
        .set_client_to_sentinel_tls_mode(TlsMode::Secure)
        .set_client_to_sentinel_certificates(certificates.clone())
        .set_client_to_redis_password(cluster.token())
        .set_client_to_redis_tls_mode(TlsMode::Secure)
        .set_client_to_redis_certificates(certificates.clone())
        .set_client_to_redis_db(1)
        .build()
        .unwrap();
    let seeds = [1, 2, 3].map(|id| format!("rediss://:{}@{}", cluster.token(), cluster.redis_cluster(id)));
    let client = ClusterClient::builder(seeds).certs(certificates).build().unwrap();
    wait_until("a list of all nodes", || {
        let nodes = client
            .get_connection()
            .and_then(|mut any| redis::cmd("CLUSTER").arg("NODES").query::<String>(&mut any));
        nodes.is_ok_and(|nodes| nodes.matches("slave").count() == 2)
    });

    let mut counts = [0_u64; 2];
    for is_first in [true, false] {
        wait_until("the leader as the master", || {
            let master = sentinel
                .get_client()
                .map(|client| client.get_connection_info().addr().to_string());
            master.is_ok_and(|master| master == cluster.redis(cluster.leader(0)))
        });
        let before = counts;
        wait_until("both counters", || {
            let direct = sentinel.get_connection().and_then(|mut master| master.incr("n", 1));
            // A blocking connection keeps dialling a master that is dead, so each attempt takes a new one.
            let sharded = client.get_connection().and_then(|mut sharded| sharded.incr("n", 1));
            counts = [direct, sharded].map(Result::unwrap_or_default);
            !counts.contains(&0)
        });
        assert!(counts[0] > before[0] && counts[1] > before[1], "{counts:?}");
        if is_first {
            cluster.kill(&[cluster.leader(0)]);
        }
    }
}
