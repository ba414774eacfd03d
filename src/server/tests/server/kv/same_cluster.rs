//! No import or export has one cluster at both ends, and two clusters can be copied to each other.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

use generation_client::ClientConfig;

use super::node::{Node, Run, generation, numbered, wait_until};
use super::valkey::Valkey;

const KEYS: u32 = 20;

/// Text that a proxy replaces in both directions, and its replacement of the same length.
type Rewrite = &'static [(&'static str, &'static str)];

const TRANSPARENT: Rewrite = &[];
const WITHOUT_INFO: Rewrite = &[("\nINFO\r", "\nNONE\r")];
const WITH_OWN_INFO: Rewrite = &[
    ("server_name:generation", "server_name:some-proxy"),
    ("run_id", "run_no"),
];

/// Starts a proxy to a node's listener, and returns its URL.
fn proxy(node: &Node, id: usize, rewrite: Rewrite) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let upstream = node.cluster().redis(id).to_owned();
    std::thread::spawn(move || {
        for client in listener.incoming().map(Result::unwrap) {
            let server = TcpStream::connect(&upstream).unwrap();
            let copies = (server.try_clone().unwrap(), client.try_clone().unwrap());
            for (from, to) in [(client, server), copies] {
                std::thread::spawn(move || relay(from, to, rewrite));
            }
        }
    });
    format!("redis://:{}@{address}", node.cluster().token())
}

fn relay(mut from: TcpStream, mut to: TcpStream, rewrite: Rewrite) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        for (old, new) in rewrite {
            if let Some(at) = buffer[..len].windows(old.len()).position(|text| text == old.as_bytes()) {
                buffer[at..at + new.len()].copy_from_slice(new.as_bytes());
            }
        }
        if to.write_all(&buffer[..len]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
}

/// A cluster with keys in database 1.
fn filled(nodes: &str) -> Node {
    let node = Node::start(&["--nodes", nodes, "--shards", "3"]);
    let lines = numbered("order:", 1..=KEYS, "paid");
    let run = node.kv_with_input(
        &["import", "-", "--database", "1", "--timeout", "60s"],
        lines.as_bytes(),
    );
    assert_eq!(run.code, 0, "{run:?}");
    node
}

/// The number of keys in the databases 1 and 2.
fn sizes(node: &Node) -> [u32; 2] {
    [1, 2].map(|database| {
        let mut size = None;
        // A shard may be electing its leader.
        wait_until("the keys to be counted", || {
            size = redis::cmd("DBSIZE").query(&mut node.redis(1, database)).ok();
            size.is_some()
        });
        size.unwrap()
    })
}

/// Leaves the role `client` only this grant.
fn restrict(node: &Node, grant: &str) {
    node.must(&format!("access role set client --grant {grant}"));
}

/// Runs a command with a certificate that has the role `client`.
fn as_client(node: &Node, line: &str) -> Run {
    let certs = node.cluster().data().join("certs");
    let config = certs.join("app.toml");
    if !config.exists() {
        let mut command = generation(node.directory());
        let signed = command.args(["certs", "client", "app", "--out"]).arg(&certs).output();
        assert!(signed.as_ref().unwrap().status.success(), "{signed:?}");
        let ClientConfig { cluster, seeds, .. } = ClientConfig::load(node.config()).unwrap();
        let files = "ca = 'ca.pem'\ncertificate = 'client-app.pem'\nkey = 'client-app.key'";
        std::fs::write(&config, format!("cluster = {cluster:?}\nseeds = {seeds:?}\n{files}\n")).unwrap();
    }
    node.run(&format!("{line} --config {}", config.display()))
}

#[track_caller]
fn assert_refused(run: &Run, exit: i32, code: &str) {
    assert!(run.code == exit && run.error()["code"] == code, "{run:?}");
}

/// Every kind of copy between `node` and `url` must be refused, and leave the keys of [`filled`].
#[track_caller]
fn assert_every_copy_is_refused(node: &Node, url: &str) {
    for line in [
        format!("export {url}/1 --database 1 --replace"),
        format!("export {url} --merge"),
        format!("export {url}/2 --database 1"),
        format!("import {url}"),
        format!("import {url}/1 --into-database 2"),
        format!("import {url}/1 --verify"),
        format!("import {url}/1 --follow --replace"),
        format!("import {url}/1 --into-database 2 --follow"),
    ] {
        let run = node.run(&format!("kv {line} --json"));
        assert_eq!(sizes(node), [KEYS, 0], "{line}: {run:?}");
        assert_refused(&run, 2, "same_cluster");
        assert!(!run.stderr.contains(&node.cluster().token()), "{run:?}");
    }
}

#[test]
fn every_listener_of_the_own_cluster_is_refused_by_any_address() {
    let node = filled("3");
    let cluster_port = format!(
        "redis://:{}@{}",
        node.cluster().token(),
        node.cluster().redis_cluster(2)
    );
    for url in [
        node.url(1),
        node.url(2).replace("127.0.0.1", "localhost"),
        node.url(3).replace("//:", "//replica:"),
        cluster_port,
        proxy(&node, 3, TRANSPARENT),
    ] {
        assert_every_copy_is_refused(&node, &url);
    }
}

#[test]
fn a_proxy_that_hides_the_node_is_refused_by_a_probe_key() {
    let node = filled("1");
    for rewrite in [WITHOUT_INFO, WITH_OWN_INFO] {
        assert_every_copy_is_refused(&node, &proxy(&node, 1, rewrite));
    }
    // Whoever may not write the probe key cannot rule it out.
    restrict(&node, "read");
    let url = proxy(&node, 1, WITH_OWN_INFO);
    let run = as_client(&node, &format!("kv export {url}/1 --replace --json"));
    assert_refused(&run, 1, "unidentified_server");
    assert_eq!(sizes(&node), [KEYS, 0]);
}

#[test]
fn the_check_needs_no_permission_at_either_end() {
    let node = filled("1");
    restrict(&node, "read@1");
    node.must("access role set writer --grant write@1");
    let token = node.must("access token create writer --role writer");
    let url = format!("redis://:{}@{}", token.text().trim(), node.cluster().redis(1));
    let run = as_client(&node, &format!("kv export {url}/1 --replace --json"));
    assert_refused(&run, 2, "same_cluster");
    assert_eq!(sizes(&node), [KEYS, 0]);
}

#[test]
fn clusters_with_the_same_name_ids_and_keys_are_copied_to_each_other() {
    let node = filled("1");
    let other = filled("1");
    restrict(&node, "read");
    let url = other.url(1);
    for line in [
        format!("kv export {url}/1 --replace"),
        format!("kv export {url}/2 --database 1"),
        format!("kv import {url}/2 --into-database 1 --verify"),
    ] {
        let run = as_client(&node, &line);
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }
    node.must(&format!("kv import {}/2", proxy(&other, 1, WITHOUT_INFO)));
    assert_eq!([sizes(&node), sizes(&other)], [[KEYS; 2]; 2]);
}

#[test]
fn another_cluster_is_copied_to_while_the_node_of_its_id_is_down() {
    let node = filled("3");
    let other = Node::start(&["--shards", "1"]);
    node.kill(1);
    node.must(&format!("kv export {}/1", other.url(1)));
    assert_eq!(sizes(&other), [KEYS, 0]);
}

#[test]
fn a_redis_user_who_is_denied_info_needs_no_probe_key() {
    let directory = tempfile::tempdir().unwrap();
    let Some(valkey) = Valkey::start(directory.path(), "") else {
        return;
    };
    valkey.ask::<()>("ACL SETUSER reader on >word ~* +@all -info");
    let node = Node::start(&["--shards", "1"]);
    restrict(&node, "read");
    let url = format!("redis://reader:word@127.0.0.1:{}/0", valkey.port);
    let run = as_client(&node, &format!("kv import {url} --verify"));
    assert_eq!(run.code, 0, "{run:?}");
}
