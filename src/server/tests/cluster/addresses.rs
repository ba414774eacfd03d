//! DNS names, IPv6, and nodes that return at other addresses. Names that change their address are tested by `tests/manual/operator-tasks`.

use std::net::UdpSocket;
use std::time::Duration;

use futures_util::future::join;
use generation_client::{Client, ClientConfig, Transport};
use generation_host::config::gossip_port;

use crate::load::{Load, assert_all_there, block_on};
use crate::processes::{WAIT_TIMEOUT, wait_until};
use crate::site::{MANAGED, Site, free_ports};

/// Starts nodes 1 to 3 at these ports of `host`, with gossip, and returns their addresses.
fn start_at(site: &mut Site, host: &str, ports: [u16; 3]) -> [String; 3] {
    let seeds = ports.map(|port| format!("{host}:{}", gossip_port(port)));
    let addrs = ports.map(|port| format!("{host}:{port}"));
    for (id, addr) in (1..).zip(&addrs) {
        let gossip = format!("[gossip]\nkey_file = \"certs/gossip.keys\"\nseeds = {seeds:?}");
        site.configure(
            id,
            &format!("listen = \"{addr}\"\ncores = 2\nshards = 4\n{MANAGED}{gossip}"),
        );
        site.start(id);
    }
    addrs
}

#[test]
fn all_nodes_return_at_new_addresses_and_at_each_others() {
    let mut site = Site::new();
    let addrs = start_at(&mut site, "127.0.0.1", free_ports());
    site.seeds(&addrs[..1]);
    site.run("cluster init --timeout 30s");
    site.run(&format!(
        "cluster join {} {} --wait 2m --timeout 30s",
        addrs[1], addrs[2]
    ));
    let load = Load::start(site.seeds(&addrs), "before");
    load.wait_for_more(200);
    let mut keys = load.finish();

    let has_ipv6 = UdpSocket::bind("[::1]:0").is_ok();
    let host = if has_ipv6 { "[::1]" } else { "127.0.0.1" };
    let [a, b, c] = free_ports();
    let mut load = None;
    for ports in [[a, b, c], [b, c, a]] {
        (1..=3).for_each(|id| site.stop(id));
        let addrs = start_at(&mut site, host, ports);
        let config = site.seeds(&addrs);
        site.wait_for_nodes("cluster status", "addr", &addrs);
        // The second time, a running client finds another node at each of its addresses.
        let load = load.get_or_insert_with(|| Load::start(config, "after"));
        load.wait_for_more(200);
    }
    keys.extend(load.unwrap().finish());
    assert_all_there(&site.path("ops.toml"), &keys);
}

#[test]
fn advertised_names_are_recorded_and_static_lists_take_names() {
    let mut site = Site::new();
    let ports = free_ports::<3>();
    let names = ports.map(|port| format!("localhost:{port}"));
    let addrs = ports.map(|port| format!("127.0.0.1:{port}"));
    for ((id, name), addr) in (1..).zip(&names).zip(&addrs) {
        site.configure(id, &format!("listen = \"{addr}\"\nadvertise = \"{name}\"\n{MANAGED}"));
        site.start(id);
    }
    site.seeds(&names[..1]);
    assert!(site.run("cluster init --timeout 30s").contains("with 3 shards"));
    site.run(&format!(
        "cluster join {} {} --wait 2m --timeout 30s",
        names[1], names[2]
    ));
    site.wait_for_nodes("cluster status", "name", &names);
    site.wait_for_nodes("cluster status", "addr", &addrs);
    drop(site);

    let mut site = Site::new();
    let listed = (1..).zip(&names);
    let listed = listed.map(|(id, name)| format!("{{ id = {id}, addr = \"{name}\", cores = 1 }}"));
    let nodes = listed.collect::<Vec<_>>().join(", ");
    for (id, addr) in (1..).zip(&addrs) {
        site.configure(
            id,
            &format!("listen = \"{addr}\"\nshards = 3\n{MANAGED}nodes = [{nodes}]"),
        );
        site.start(id);
    }
    let config = site.seeds(&names[..1]);
    site.wait_for_nodes("status", "addr", &addrs);
    let load = Load::start(config.clone(), "static");
    load.wait_for_more(200);
    assert_all_there(&config, &load.finish());
}

#[test]
fn a_node_at_the_address_of_a_stopped_one_is_reached_and_is_not_taken_for_it() {
    let mut site = Site::new();
    let addrs = free_ports::<3>().map(|port| format!("127.0.0.1:{port}"));
    let start = |site: &mut Site, id, addr: &str| {
        let http = format!("[http]\nlisten = \"{addr}\"");
        site.configure(id, &format!("listen = \"{addr}\"\nshards = 1\n{MANAGED}{http}"));
        site.start(id);
    };
    (1..).zip(&addrs).for_each(|(id, addr)| start(&mut site, id, addr));
    let config = site.seeds(&addrs[..1]);
    site.run("cluster init --timeout 30s");
    site.run(&format!(
        "cluster join {} {} --wait 2m --timeout 30s",
        addrs[1], addrs[2]
    ));
    site.stop(3);
    start(&mut site, 4, &addrs[2]);
    // The address is refused until the controller has seen its previous node stop.
    let joining = format!("cluster join {} --timeout 30s", addrs[2]);
    wait_until("the join", || site.output(&joining).status.success());
    site.wait_for_nodes(
        "cluster status",
        "liveness",
        &["up", "up", "down", "up"].map(String::from),
    );

    for transport in [Transport::Udp, Transport::Tcp] {
        let builder = Client::builder().config(ClientConfig::load(&config).unwrap());
        let builder = builder.transport(transport).timeout(WAIT_TIMEOUT);
        block_on(async {
            let client = builder
                .connect_timeout(Duration::from_secs(15))
                .connect()
                .await
                .unwrap();
            // First without a connection to the address, and then with one.
            for _ in 0..2 {
                let stopped = tokio::time::timeout(Duration::from_millis(500), client.stats_of(3));
                let (stopped, running) = join(stopped, client.stats_of(4)).await;
                assert!(!matches!(stopped, Ok(Ok(_))), "{transport:?}");
                running.unwrap();
            }
        });
    }
}
