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
