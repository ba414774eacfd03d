//! From three directories to a cluster, whose CA is then replaced under load.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use generation_client::{Client, ClientConfig};

use super::{HANG, Site, wait_until};

const TOKEN: &str = "a-token-for-this-test";
const HOLDERS: [&str; 4] = ["node-1", "node-2", "node-3", "client"];

/// Publishes each holder's directory as Kubernetes updates a volume: a new copy, then one symbolic link is swapped.
fn publish(site: &Site, version: usize) {
    for holder in HOLDERS {
        let volume = site.path(holder);
        let copy = format!("..{version}");
        fs::create_dir_all(volume.join(&copy)).unwrap();
        for file in fs::read_dir(site.path(&format!("prod/{holder}")))
            .unwrap()
            .map(Result::unwrap)
        {
            let name = file.file_name().into_string().unwrap();
            fs::copy(file.path(), volume.join(&copy).join(&name)).unwrap();
            if version == 0 {
                symlink(format!("..data/{name}"), volume.join(name)).unwrap();
            }
        }
        symlink(copy, volume.join("..new")).unwrap();
        fs::rename(volume.join("..new"), volume.join("..data")).unwrap();
    }
    for id in (1..=3).filter(|_| version > 0) {
        let reloads = || site.read(&format!("{id}.log")).matches("certificates reloaded").count();
        wait_until("the node has reloaded", || reloads() >= version);
    }
}

/// Increments a key through a node's HTTP API, which forwards to the leader.
fn incr_over_http(port: u16, key: u64) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: 0\r\nConnection: close");
    write!(stream, "POST /v1/incr/{key}?timeout=1m HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    true
}

/// Stops the load when the test ends, however it does.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn form(site: &Site) {
    site.fails("kv put a b", 5, "the cluster is not initialised");
    let status = site.ok("status");
    assert!(
        status.contains("not initialised") && !status.contains("recover"),
        "{status}"
    );
    for _ in 0..2 {
        assert!(site.ok("cluster init --join-seeds --wait 2m").contains("has 3 nodes"));
    }
    for id in 1..=3 {
        let log = site.read(&format!("{id}.log"));
        assert!(!log.contains("refused") && !log.contains("denied"), "{log}");
    }
}

#[test]
fn a_new_cluster_changes_its_ca_without_a_failed_request() {
    let digest = ring::digest::digest(&ring::digest::SHA256, TOKEN.as_bytes());
    let mut options =
        "--set cluster.heartbeat=500ms --set http.tls=false --set access.bootstrap_token_sha256=".to_owned();
    digest
        .as_ref()
        .iter()
        .for_each(|byte| write!(options, "{byte:02x}").unwrap());
    let site = Site::new(3, &options);
    publish(&site, 0);
    let _nodes = [1, 2, 3].map(|id| {
        site.launch(
            &mut site.command(&format!("serve --config node-{id}/node.toml")),
            &format!("{id}.log"),
        )
    });
    form(&site);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let config = ClientConfig::load(site.path("client/client.toml")).unwrap();
    let client = runtime
        .block_on(Client::builder().config(config).timeout(HANG).connect())
        .unwrap();
    let counters = |id| -> BTreeMap<String, u64> {
        runtime
            .block_on(client.stats_of(id))
            .unwrap()
            .stats
            .into_iter()
            .collect()
    };
    let stopped = AtomicBool::new(false);
    let acknowledged = AtomicU64::new(0);
    let is_running = |_: &u64| !stopped.load(Relaxed);
    let keys = || (0..16).cycle().take_while(is_running);
    std::thread::scope(|scope| {
        let _stop = Stop(&stopped);
        // Neither load has a session, so a connection that is cut shows as a write in doubt.
        let writer = async || {
            for key in keys() {
                client.incr(key.to_string(), 1).await.unwrap();
                acknowledged.fetch_add(1, Relaxed);
            }
        };
        let runtime = &runtime;
        let mut loads =
            vec![scope.spawn(move || drop(runtime.block_on(futures_util::future::join_all((0..4).map(|_| writer())))))];
        for &port in &site.ports {
            let acknowledged = &acknowledged;
            loads.push(scope.spawn(move || {
                for key in keys() {
                    acknowledged.fetch_add(incr_over_http(port, key).into(), Relaxed);
                }
            }));
        }
        let go_on = |seconds| {
            let start = std::time::Instant::now();
            let before = acknowledged.load(Relaxed);
            wait_until("the load has gone on", || {
                assert!(loads.iter().all(|load| !load.is_finished()), "a request has failed");
                start.elapsed().as_secs() >= seconds && acknowledged.load(Relaxed) > before + 100
            });
        };
        site.ok("certs rotate-ca prod");
        publish(&site, 1);
        go_on(2);

        let before = [1, 2, 3].map(counters);
        site.ok("certs renew prod --new-key");
        publish(&site, 2);
        // Each node has a new connection to each peer, and the old ones are gone.
        for (id, before) in (1..).zip(&before) {
            wait_until("the peers have reconnected", || {
                let now = counters(id);
                (1..=3).filter(|peer| *peer != id).all(|peer| {
                    let name = |counter| format!("core.0.peer.{peer}.{counter}");
                    now[&name("connects")] > before[&name("connects")] && now[&name("connections")] <= 2
                })
            });
        }
        // Clients read their files every second, and show no sign of it.
        go_on(6);

        site.ok("certs rotate-ca prod --finish");
        publish(&site, 3);
        go_on(1);
    });

    let value = |key: u64| {
        site.ok(&format!("kv get {key} --timeout 1m"))
            .trim()
            .parse::<u64>()
            .unwrap()
    };
    assert_eq!((0..16).map(value).sum::<u64>(), acknowledged.load(Relaxed));
    for id in 1..=3 {
        let log = site.read(&format!("{id}.log"));
        assert!(!log.contains("no longer trusted"), "{log}");
    }
    // The first copy of the client's files has a certificate of the old CA.
    fs::copy(site.path("client/ca.pem"), site.path("client/..0/ca.pem")).unwrap();
    site.fails("kv get 0 --config client/..0/client.toml", 5, "certificate");
}
