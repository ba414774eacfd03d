//! Clients that reach real nodes through a forwarded TCP port.

mod forwarder;
mod guards;
mod relays;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use generation_client::{Client, ClientBuilder, ClientConfig, Resolve, Resolving, Transport, WatchEvent, WatchStream};
use generation_testkit::ports::free_ports;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

use self::forwarder::Forwarder;
use crate::http::wire::Api;
use crate::load::block_on;
use crate::processes::{Cluster, WAIT_TIMEOUT, wait_until};
use crate::site::Site;

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn http_port(cluster: &Cluster, id: usize) -> SocketAddr {
    cluster.http(id).strip_prefix("http://").unwrap().parse().unwrap()
}

fn builder(config: &Path, seeds: &[SocketAddr]) -> ClientBuilder {
    Client::builder()
        .config(ClientConfig::load(config).unwrap())
        .seeds(seeds.iter().map(ToString::to_string))
        .timeout(WAIT_TIMEOUT)
        .connect_timeout(Duration::from_secs(15))
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !condition().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(WAIT_TIMEOUT, waiting).await.expect(what);
}

/// Writes a key of most shards, and expects the watch to report each once.
async fn write_and_watch(client: &Client, watch: &mut WatchStream, round: &str) {
    let mut keys: Vec<_> = (0..16).map(|n| format!("w:{round}:{n}")).collect();
    for key in &keys {
        client.exactly_once().put(key, "v").await.unwrap();
    }
    while !keys.is_empty() {
        match timeout(WAIT_TIMEOUT, watch.try_next()).await.unwrap().unwrap() {
            Some(WatchEvent::Change(change)) => {
                let place = keys.iter().position(|key| change.key == key.as_bytes());
                keys.remove(place.expect("a change is reported once"));
            }
            other => panic!("{round}: {other:?}"),
        }
    }
}

/// Runs blocking work while the client's runtime goes on.
async fn beside<T: Send + 'static>(mut value: T, work: impl FnOnce(&mut T) + Send + 'static) -> T {
    let working = tokio::task::spawn_blocking(move || {
        work(&mut value);
        value
    });
    working.await.unwrap()
}

#[test]
fn a_proxy_that_routes_by_name_passes_a_tunnel() {
    struct Proxy(SocketAddr);

    impl Resolve for Proxy {
        fn resolve<'r>(&'r self, _seed: &'r str) -> Resolving<'r> {
            Box::pin(std::future::ready(Ok(vec![self.0])))
        }
    }

    let cluster = Cluster::start(&["--nodes", "1"]);
    let proxy = Forwarder::for_host(http_port(&cluster, 1), "up.example.test");
    let builder = builder(&cluster.config(), &[])
        .seeds(["down.example.test:443", "up.example.test:443"])
        .resolver(Proxy(proxy.addr))
        .transport(Transport::Tcp);
    block_on(async {
        let client = builder.connect().await.unwrap();
        client.put("key", "value").await.unwrap();
        assert_eq!(client.detours().over_tcp, [(1, proxy.addr)].into());
    });
}

#[test]
fn one_forwarded_port_reaches_the_whole_cluster_through_failures() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "3"]);
    let port = Forwarder::to(http_port(&cluster, 1));
    let builder = builder(&cluster.config(), &[port.addr]).transport(Transport::Tcp);
    block_on(async {
        let client = builder.connect().await.unwrap();
        for id in 1..=3 {
            client.ping_node(id).await.unwrap();
        }
        assert_eq!(client.detours().over_tcp, [1, 2, 3].map(|id| (id, port.addr)).into());
        assert_eq!(port.connections(), 1);

        for (key, len) in [("large:a", 3 << 20), ("large:b", 300_000), ("large:c", 70_000)] {
            let value: Vec<u8> = (0..len).map(|n: usize| (n % 251) as u8).collect();
            client.put(key, &value).await.unwrap();
            assert!(client.get(key).await.unwrap().value().unwrap() == &value, "{key}");
        }

        // The QUIC connections outlive the TCP connection, so no write is in doubt.
        let tasks = (0..1_000).map(|task| {
            let client = client.clone();
            tokio::spawn(async move {
                for _ in 0..3 {
                    client.incr(format!("n:{}", task % 10), 1).await.unwrap();
                }
            })
        });
        let tasks = join_all(tasks);
        until("the first writes", async || client.get("n:0").await.unwrap().is_found()).await;
        port.cut();
        tasks.await.into_iter().for_each(Result::unwrap);
        for counter in 0..10 {
            assert_eq!(
                client.get(format!("n:{counter}")).await.unwrap().value().unwrap(),
                "300"
            );
        }
        assert!(client.detours().tunnels_opened > 1);

        let mut watch = client.watch("w:").start().await.unwrap();
        write_and_watch(&client, &mut watch, "whole").await;
        // Followers retain changes only once they have heard of the watch. Its position must be past that when a leader dies.
        sleep(Duration::from_secs(2)).await;
        write_and_watch(&client, &mut watch, "retained").await;
        let cluster = beside(cluster, |cluster| cluster.kill(&[2])).await;
        write_and_watch(&client, &mut watch, "failover").await;
        let cluster = beside(cluster, |cluster| {
            cluster.restart_well(2);
            cluster.wait_until_alike(3);
            cluster.kill(&[1]);
            cluster.restart_well(1);
        })
        .await;
        write_and_watch(&client, &mut watch, "restarted relay").await;

        // Another member takes over from a relay that stays away.
        let cluster = beside(cluster, |cluster| {
            cluster.wait_until_alike(3);
            cluster.kill(&[1]);
        })
        .await;
        write_and_watch(&client, &mut watch, "lost relay").await;
        client.close().await;
        let nodes = [2, 3].map(|id| Api::of(&cluster, id));
        wait_until("no tunnel", || {
            nodes.iter().all(|node| node.metric("generation_tunnels") < 1.0)
        });
    });
}

/// A node with HTTPS whose map has an address at which nothing answers. Returns its real address, and that one.
fn hidden_node(http: &str) -> (Site, SocketAddr, SocketAddr) {
    let mut site = Site::new();
    let [real, advertised] = free_ports().map(loopback);
    let text = format!("listen = \"{real}\"\nadvertise = \"{advertised}\"\n[http]\nlisten = \"{real}\"\n{http}");
    site.configure(1, &text);
    site.seeds(&[advertised.to_string()]);
    site.start(1);
    (site, real, advertised)
}

/// Passes datagrams between a node and the latest client of `socket`.
async fn pass_udp(socket: UdpSocket, node: SocketAddr) {
    let mut buffer = vec![0; 1 << 16];
    let mut client = node;
    while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
        client = if from == node { client } else { from };
        let to = if from == node { client } else { node };
        socket.send_to(&buffer[..len], to).await.unwrap();
    }
}

#[test]
fn clients_fall_back_by_themselves_and_return_to_udp() {
    let (site, real, advertised) = hidden_node("");
    let port = Forwarder::to(real);
    let run = |line| {
        let output = site
            .command(line)
            .env("GENERATION_SEEDS", port.addr.to_string())
            .output();
        let output = output.unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    run("kv put greeting hello");
    assert!(run("status").contains(&format!("over TCP through {}", port.addr)));
    run("backup create backups");

    let builder = builder(&site.path("ops.toml"), &[port.addr]);
    let blocking = builder.clone().connect_blocking().unwrap();
    assert_eq!(blocking.get("greeting").send().unwrap().value().unwrap(), "hello");
    assert_eq!(blocking.detours().over_tcp, [(1, port.addr)].into());
    drop(blocking);

    block_on(async {
        let client = builder.connect().await.unwrap();
        let mut watch = client.watch("w:").start().await.unwrap();
        write_and_watch(&client, &mut watch, "tcp").await;
        assert_eq!(client.detours().over_tcp, [(1, port.addr)].into());
        tokio::spawn(pass_udp(UdpSocket::bind(advertised).await.unwrap(), real));
        let mut writes = 0;
        until("the return to UDP", async || {
            writes += 1;
            assert_eq!(client.incr("n", 1).await.unwrap().counter, writes);
            client.detours().over_tcp.is_empty()
        })
        .await;
        assert_eq!(port.resets(), 0);
        drop(port);
        write_and_watch(&client, &mut watch, "udp").await;
    });
}

#[test]
fn a_node_that_is_down_causes_no_tunnel_while_another_answers_over_udp() {
    let cluster = Cluster::start(&["--nodes", "3", "--shards", "1"]);
    let seed = cluster.status()["nodes"][0]["addr"].as_str().unwrap().parse().unwrap();
    cluster.kill(&[3]);
    block_on(async {
        let client = builder(&cluster.config(), &[seed]).connect().await.unwrap();
        // On a busy machine TCP may have won the first race.
        until("UDP", async || client.detours().over_tcp.is_empty()).await;
        let opened = client.detours().tunnels_opened;
        timeout(Duration::from_secs(1), client.ping_node(3)).await.unwrap_err();
        assert_eq!(client.detours().tunnels_opened, opened);
    });
}

#[test]
fn a_node_that_offers_no_tunnel_says_so_and_one_that_is_down_gives_no_answer() {
    for http in ["tunnel = false", "tunnel = false\ntls = false"] {
        let (mut site, real, _) = hidden_node(http);
        let port = Forwarder::to(real);
        let builder = builder(&site.path("ops.toml"), &[port.addr]);
        let refused = block_on(builder.clone().transport(Transport::Tcp).connect()).unwrap_err();
        assert!(refused.to_string().contains("`http.tunnel` is off"), "{refused}");
        site.stop(1);
        let down = block_on(builder.connect_timeout(Duration::from_millis(200)).connect()).unwrap_err();
        assert!(
            matches!(down, generation_client::ConnectError::NoAnswer { .. }),
            "{down}"
        );
    }
}
