//! Clients refuse a node whose certificate is revoked, until it is reinstated.

use std::net::SocketAddr;
use std::time::Duration;

use generation_client::{Client, ClientConfig, Transport};
use tokio::time::{sleep, timeout};

use crate::backups::json;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT};

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(WAIT_TIMEOUT, waiting).await.expect(what);
}

async fn connect(cluster: &Cluster, transport: Transport, seeds: &[&str]) -> Client {
    let config = ClientConfig::load(cluster.config()).unwrap();
    let mut builder = Client::builder().config(config).transport(transport);
    if !seeds.is_empty() {
        builder = builder.seeds(seeds.iter().copied());
    }
    builder.timeout(WAIT_TIMEOUT).connect().await.unwrap()
}

/// Whether a node answers soon. A client tries a refused node until its timeout.
async fn answers(client: &Client, node: u64) -> bool {
    let ping = timeout(Duration::from_secs(1), client.ping_node(node)).await;
    ping.is_ok_and(|reply| reply.is_ok())
}

#[test]
fn clients_leave_a_revoked_node_and_relay_and_return_after_a_reinstatement() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "3"]);
    cluster.wait_until_leaders_are_spread(3);
    json(&cluster, "cluster can-stop 3 --wait 2m");
    let relays = [3, 1].map(|node| cluster.http(node).strip_prefix("http://").unwrap());
    let revoked_relay: SocketAddr = relays[0].parse().unwrap();
    block_on(async {
        let direct = connect(&cluster, Transport::Udp, &[]).await;
        let tunneled = connect(&cluster, Transport::Tcp, &relays).await;
        for node in 1..=3 {
            direct.ping_node(node).await.unwrap();
            tunneled.ping_node(node).await.unwrap();
        }
        let uses_relay = || tunneled.detours().over_tcp.values().any(|addr| *addr == revoked_relay);
        assert!(uses_relay());

        let change = async |verb: &str| {
            let mut command = cluster.command();
            command.args([
                "access",
                verb,
                "--certificate",
                "data/certs/node-3.pem",
                "--timeout",
                "1m",
            ]);
            command.env("GENERATION_CONFIG", cluster.config());
            let output = tokio::task::spawn_blocking(move || command.output()).await;
            let output = output.unwrap().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        change("revoke").await;
        for client in [&direct, &tunneled] {
            until("the revocation", async || client.revoked_nodes() == [3]).await;
            until("the connections to close", async || !answers(client, 3).await).await;
            // The shard of the revoked leader is served by its successor.
            for key in 0..20 {
                client.exactly_once().put(format!("k{key}"), "v").await.unwrap();
            }
        }
        until("another relay", async || !uses_relay()).await;

        let later = connect(&cluster, Transport::Udp, &[]).await;
        later.ping_node(1).await.unwrap();
        until("a new client to refuse it", async || {
            !answers(&later, 3).await && later.revoked_nodes() == [3]
        })
        .await;

        change("reinstate").await;
        for client in [&direct, &tunneled, &later] {
            until("the reinstatement", async || answers(client, 3).await).await;
            assert!(client.revoked_nodes().is_empty());
        }
    });
}
