//! The checks that keep commands from taking a majority away.

use std::fs;

use generation_testkit::Process;

use crate::commands::{eventually, hosts, serve, set_up};
use crate::processes::wait_until;
use crate::site::Site;

fn three_nodes() -> (Site, [Process; 3]) {
    let site = set_up(&hosts::<3>());
    let nodes = [1, 2, 3].map(|id| serve(&site, id));
    site.run("cluster init --join-seeds --wait 2m --timeout 1m");
    (site, nodes)
}

#[test]
fn one_of_concurrent_stops_is_reserved_until_its_restart_release_or_expiry() {
    let (site, mut nodes) = three_nodes();
    let reserve = |id: u64| {
        site.output(&format!("cluster can-stop {id} --reserve 1h --timeout 1m"))
            .status
            .success()
            .then_some(id)
    };
    let mut agreed = Vec::new();
    wait_until("a reservation", || {
        std::thread::scope(|scope| {
            let commands = [1, 2, 3].map(|id| scope.spawn(move || reserve(id)));
            agreed.extend(commands.into_iter().filter_map(|command| command.join().unwrap()));
        });
        !agreed.is_empty()
    });
    let [first] = agreed[..] else {
        panic!("{agreed:?} may all stop")
    };
    let second = first % 3 + 1;
    let refusal = site.refusal(&format!("cluster can-stop {second} --timeout 1m"), 4);
    assert!(
        refusal.contains(&format!("node {first}: its stop is reserved")),
        "{refusal}"
    );
    assert_eq!(
        site.run("status --timeout 1m").matches("its stop is reserved").count(),
        1
    );

    nodes[first as usize - 1].kill();
    nodes[first as usize - 1] = serve(&site, first);
    eventually(&site, &format!("cluster can-stop {second} --reserve 1h"));
    site.run(&format!("cluster can-stop {second} --release --timeout 1m"));
    eventually(&site, &format!("cluster can-stop {first} --reserve 1s"));
    eventually(&site, &format!("cluster can-stop {second}"));

    let as_node = site.read("prod/admin/client.toml").replace("admin.", "node.");
    fs::write(site.path("prod/node-1/client.toml"), as_node).unwrap();
    eventually(
        &site,
        "cluster can-stop 1 --reserve 1h --config prod/node-1/client.toml",
    );
    for holder in ["node-1", "client"] {
        let line = format!("cluster can-stop 2 --release --config prod/{holder}/client.toml --timeout 1m");
        assert!(site.refusal(&line, 1).contains("`admin` permission"));
    }
    assert!(
        site.refusal("cluster can-stop 1 --reserve 25h", 2)
            .contains("1s to 24h")
    );
}

#[test]
fn revocations_keep_a_majority_unless_they_are_forced_and_new_certificates_restore_it() {
    let (site, _nodes) = three_nodes();
    let access = |verb: &str, id: u64| format!("access {verb} --certificate prod/node-{id}/node.pem");
    let assert_refused = |line: &str, code| {
        let refusal = site.refusal(&format!("{line} --timeout 1m"), code);
        assert!(refusal.contains("revokes a certificate in use"), "{refusal}");
    };
    // Node 1 is the first seed, so commands reach the node that is cut off.
    eventually(&site, &access("revoke", 1));
    assert_refused(&access("revoke", 2), 4);
    site.refusal("cluster can-stop 2 --timeout 1m", 4);
    eventually(&site, "kv put greeting hello");

    assert_refused(&access("revoke --file policy.toml", 2), 4);
    site.run(&access("revoke --file policy.toml --force", 2));
    assert_refused("access apply policy.toml --dry-run", 4);
    assert_refused("access apply policy.toml", 4);
    site.run(&access("reinstate --timeout 1m", 1));

    eventually(&site, &access("revoke", 3));
    // The reply may be lost with the majority.
    wait_until("the forced revocation to stop the controller", || {
        let output = site.output(&access("revoke --force --timeout 2s", 2));
        String::from_utf8_lossy(&output.stderr).contains("a revocation has cut off nodes 2, 3")
    });
    for id in [2, 3] {
        site.run(&format!("certs renew prod/node-{id}/node.pem --new-key"));
    }
    eventually(&site, "cluster can-stop 1");
    assert_eq!(site.run("kv get greeting --timeout 1m").trim(), "hello");
}
