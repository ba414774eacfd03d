//! A tunnel that changes its relay, among nodes that listen on every address as those of `generation setup` do.

use std::process::Command;
use std::time::Duration;

use generation_client::Transport;
use generation_testkit::ports::free_ports;
use generation_testkit::skip;

use super::forwarder::Forwarder;
use super::{builder, loopback};
use crate::load::block_on;
use crate::site::{MANAGED, Site};

/// Set in the process that runs a test in a network namespace.
const IN_NAMESPACE: &str = "TEST_IN_NAMESPACE";

/// Runs the calling test again in a network namespace that has only loopback, and calls `test` there.
fn in_namespace(test: impl FnOnce()) {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        return test();
    }
    let namespace = || {
        let mut command = Command::new("unshare");
        command.args([
            "--map-root-user",
            "--net",
            "sh",
            "-c",
            r#"ip link set lo up && exec "$@""#,
            "sh",
        ]);
        command
    };
    if !namespace()
        .arg("true")
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return skip("it needs a network namespace and iproute2");
    }
    let output = namespace()
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", std::thread::current().name().unwrap()])
        .env(IN_NAMESPACE, "1")
        .output()
        .unwrap();
    let [report, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(report.contains("ok. 1 passed"), "{report}{errors}");
}

#[test]
fn a_connection_goes_on_when_its_own_node_becomes_the_relay() {
    in_namespace(|| {
        for any in ["0.0.0.0", "[::]"] {
            if std::net::UdpSocket::bind(format!("{any}:0")).is_ok() {
                change_relay(any);
            }
        }
    });
}

fn change_relay(any: &str) {
    let mut site = Site::new();
    let [first, second, third, hidden] = free_ports();
    // Node 3 is only listed.
    let addrs = [first, second, third].map(|port| format!("127.0.0.2:{port}"));
    let listed = (1..).zip(&addrs);
    let listed = listed.map(|(id, addr)| format!("{{ id = {id}, addr = \"{addr}\", cores = 1 }}"));
    let nodes = listed.collect::<Vec<_>>().join(", ");
    // Only the forwarder leads to the HTTP port of node 1.
    let http_ports = [loopback(hidden).to_string(), addrs[1].clone()];
    for (id, (port, http)) in (1..).zip([first, second].into_iter().zip(http_ports)) {
        let addresses = format!("listen = \"{any}:{port}\"\nadvertise = \"127.0.0.2:{port}\"");
        let sections = format!("{MANAGED}nodes = [{nodes}]\n[http]\nlisten = \"{http}\"");
        site.configure(id, &format!("{addresses}\nshards = 1\n{sections}"));
        site.start(id);
    }
    let port = Forwarder::to(loopback(hidden));
    let builder = builder(&site.seeds(&addrs), &[port.addr]).transport(Transport::Tcp);
    block_on(async {
        // A connection that gets no replies is replaced after 8.5 s, which a request must not outlast.
        let client = builder.timeout(Duration::from_secs(8)).connect().await.unwrap();
        client.ping_node(2).await.unwrap();
        assert_eq!(client.detours().over_tcp[&2], port.addr);
        drop(port);
        client.ping_node(2).await.unwrap();
        assert_eq!(client.detours().over_tcp[&2].to_string(), addrs[1]);
    });
}
