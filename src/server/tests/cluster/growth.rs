//! How a cluster gets its shard count, and how a standalone node becomes a cluster.

use std::fs;

use futures_util::{FutureExt as _, TryStreamExt as _};
use generation_client::WatchEvent;

use crate::load::{Load, assert_all_there, block_on, connect};
use crate::processes::WAIT_TIMEOUT;
use crate::site::{MANAGED, Site, free_ports};

#[test]
fn init_chooses_the_shard_count_and_joining_nodes_adopt_it() {
    let mut site = Site::new();
    let addrs = free_ports::<4>().map(|port| format!("127.0.0.1:{port}"));
    for ((id, addr), more) in (1..).zip(&addrs).zip(["", "cores = 2", "", "shards = 4"]) {
        site.configure(id, &format!("listen = \"{addr}\"\n{more}\n{MANAGED}"));
        site.start(id);
    }
    let config = site.seeds(&addrs[..1]);
    block_on(async {
        let early = connect(&config).await;
        assert_eq!(early.known_map().shards.len(), 3);
        let mut watch = Box::pin(early.watch("").patience(WAIT_TIMEOUT).start());
        assert!(watch.as_mut().now_or_never().is_none());
        let said = site.run("cluster init --nodes 5 --timeout 30s");
        assert!(said.contains("with 5 shards"), "{said}");
        let deadline = std::time::Instant::now() + WAIT_TIMEOUT;
        while early.map().await.is_err() {
            assert!(std::time::Instant::now() < deadline);
        }
        let mut watch = watch.await.unwrap();
        // Read-your-writes covers the shards that the client did not know at first.
        for key in 0.. {
            let _ = early.put(format!("early-{key}"), "value").await;
            if early.session_token().seen(4).1 > 0 {
                break;
            }
            assert!(key < 1_000);
        }
        // So does the watch.
        while !matches!(watch.try_next().await.unwrap(), Some(WatchEvent::Change(change)) if change.shard == 4) {}
    });
    assert_eq!(site.run("cluster config get auto_split").trim(), "auto_split 600000ms");
    assert!(site.refusal("cluster init --shards 2", 1).contains("already belongs"));
    let load = Load::start(config.clone(), "kept");
    load.wait_for_more(100);
    let keys = load.finish();
    site.run(&format!(
        "cluster join {} {} --wait 2m --timeout 30s",
        addrs[1], addrs[2]
    ));
    let refusal = site.refusal(&format!("cluster join {}", addrs[3]), 1);
    assert!(
        refusal.contains("has 5 shards") && refusal.contains("remove `shards`"),
        "{refusal}"
    );

    site.stop(2);
    site.start(2);
    site.stop(1);
    let config = site.seeds(&addrs[1..2]);
    assert_eq!(site.shards(), 5);
    assert_all_there(&config, &keys);
}

#[test]
fn a_standalone_node_keeps_its_shards_and_grows_into_a_cluster_under_its_clients() {
    let mut site = Site::new();
    let addrs = free_ports::<3>().map(|port| format!("127.0.0.1:{port}"));
    let listen = addrs.clone().map(|addr| format!("listen = \"{addr}\"\n"));
    // The default of the first release.
    site.configure(1, &format!("{}shards = 16", listen[0]));
    site.start(1);
    let load = Load::start(site.seeds(&addrs[..1]), "kept");
    load.wait_for_more(200);
    site.stop(1);

    site.configure(1, &format!("{}{MANAGED}", listen[0]));
    let id = fs::read_to_string(site.path("data-1/identity")).unwrap();
    for line in [
        "serve --config node-1.toml",
        "serve --config node-1.toml --check-config",
    ] {
        let refusal = site.refusal(line, 2);
        assert!(
            refusal.contains("cluster.id") && refusal.contains(id.trim()),
            "{refusal}"
        );
    }
    for (node, listen) in (1..).zip(&listen) {
        site.configure(node, &format!("{listen}[cluster]\nid = \"{}\"", id.trim()));
        site.start(node);
    }
    let said = site.run("cluster init --timeout 30s");
    assert!(said.contains("with 16 shards"), "{said}");
    load.wait_for_more(100);
    site.run(&format!(
        "cluster join {} {} --wait 2m --timeout 30s",
        addrs[1], addrs[2]
    ));
    load.wait_for_more(100);

    // The client has only ever been told of node 1.
    site.stop(1);
    load.wait_for_more(200);
    site.start(1);
    let config = site.seeds(&addrs);
    site.run("cluster can-stop 2 --wait 2m");
    site.stop(2);
    load.wait_for_more(200);
    assert_all_there(&config, &load.finish());
}
