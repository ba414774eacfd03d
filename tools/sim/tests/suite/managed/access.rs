//! How soon the controller's access policy reaches the nodes, and what a node does without the controller.

use generation_env::types::paths::RECORDS_FILE;
use generation_proto::access::Verb as Access;
use generation_proto::close_code::UNAUTHORIZED;
use generation_sim::{GossipSetup, Host, Resp, RespConnection};

use super::*;
use crate::unconfirmed as redis;

const WEB: &str = "generation://sim/client/web";

/// Replaces `version` with the default policy, but for one revoked name and a client's token `abc`.
fn revoke(sim: &mut Sim, lane: Lane, version: u64, name: &str) -> String {
    let body = format!(
        r#"{{"version":{version},"policy":{{
            "roles":{{"admin":[{{"allow":["admin"]}}],"client":[{{"allow":["read","write","watch"]}}]}},
            "tokens":{{"app":{{"sha256":"ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad","roles":["client"]}}}},
            "bindings":{{"admin/*":["admin"],"client/*":["client"]}},
            "revoked":{{"names":["{name}"]}}}}}}"#
    );
    let verb = Access::Write;
    let body = body.as_bytes();
    let response = call(sim, lane, Operation::Access { verb, body });
    assert_eq!(status(&response), Status::Ok, "{:?}", response.message);
    String::from_utf8(response.body.to_vec()).unwrap()
}

fn client(sim: &mut Sim, uri: &'static str) -> usize {
    sim.client_with(generation_quic::Limits::default(), ClientIdentity::Named(uri))
}

fn is_closed(sim: &Sim, lane: Lane) -> bool {
    let reason = sim.clients[lane.client].closed(lane.key);
    matches!(reason, Some(CloseReason::Application { code, .. }) if *code == u64::from(UNAUTHORIZED))
}

/// Whether a core of a node turns a new connection away.
fn is_refused(sim: &mut Sim, uri: &'static str, node: usize, core: u8) -> bool {
    let client = client(sim, uri);
    let now = sim.now();
    let addr = sim.addr(node);
    let key = sim.clients[client].connect(now, addr, core);
    sim.run_for(Duration::from_millis(500));
    let reason = sim.clients[client].closed(key);
    matches!(reason, Some(CloseReason::Application { code, .. }) if *code == u64::from(UNAUTHORIZED))
}

#[test]
fn a_revocation_closes_connections_on_every_node_within_two_seconds_however_slow_gossip_is() {
    let mut sim = Sim::new(1, Weather::default());
    sim.gossip(GossipSetup {
        interval: Duration::from_secs(5),
        seeds: vec![0],
    });
    let nodes: Vec<usize> = (0..7).map(|_| sim.node(&setup(1))).collect();
    let admins: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
    found(&mut sim, admins[0], 3);
    for lane in &admins[1..] {
        join(&mut sim, admins[0], *lane);
    }
    settled(&mut sim, admins[0], 3);
    // Each round meets the nodes' periodic requests for records in another phase.
    for version in 0..4 {
        let (name, uri) = [("client/web", WEB), ("client/db", "generation://sim/client/db")][version as usize % 2];
        let client = client(&mut sim, uri);
        let lanes: Vec<Lane> = nodes.iter().map(|node| lane_of(&mut sim, client, *node)).collect();
        sim.run_for(Duration::from_millis(700));
        assert!(!lanes.iter().any(|lane| is_closed(&sim, *lane)));
        revoke(&mut sim, admins[6], version, name);
        sim.run_for(Duration::from_secs(1));
        assert!(lanes.iter().all(|lane| is_closed(&sim, *lane)), "round {version}");
    }
}

#[test]
fn a_node_that_is_cut_off_enforces_its_last_policy_and_reports_its_age() {
    let (mut sim, admins) = cluster_of(&setup(2), 2, 3, 3);
    revoke(&mut sim, admins[0], 0, "client/web");
    sim.run_for(Duration::from_secs(2));
    assert_eq!(stat(&mut sim, admins[2], "node.access_policy_age_ms"), 0);
    sim.partition(&[Host::Node(2)], &[Host::Node(0), Host::Node(1)]);
    sim.run_for(Duration::from_secs(10));
    let age_ms = stat(&mut sim, admins[2], "node.access_policy_age_ms");
    assert!((7_000..=10_500).contains(&age_ms), "{age_ms}");
    assert_eq!(stat(&mut sim, admins[0], "node.access_policy_age_ms"), 0);

    revoke(&mut sim, admins[0], 1, "client/db");
    sim.kill(2, Kill::Power);
    sim.start(2);
    sim.run_for(Duration::from_secs(2));
    assert!(is_refused(&mut sim, WEB, 2, 0) && is_refused(&mut sim, WEB, 2, 1));

    sim.heal();
    let lane = admin(&mut sim, 2);
    eventually(&mut sim, |sim| {
        (stat(sim, lane, "node.access_policy_version") == 2).then_some(())
    });
    eventually(&mut sim, |sim| {
        (stat(sim, lane, "node.access_policy_age_ms") == 0).then_some(())
    });
    assert!(!is_refused(&mut sim, WEB, 2, 0) && !is_refused(&mut sim, WEB, 2, 1));
}

/// Whether a node tells a client to try again, because it lacks the newest policy.
fn is_told_to_retry(sim: &mut Sim, lane: Lane) -> bool {
    let options = RequestOptions {
        consistency: Consistency::Stale { max_age_ms: u32::MAX },
        ..RequestOptions::default()
    };
    let response = call_with(sim, lane, Operation::Get { key: b"k" }, options);
    status(&response) == Status::NoQuorum
        && response
            .message
            .is_some_and(|message| message.contains("access policy"))
}

/// A connection that has the role `client`, by its token.
fn redis_client(sim: &mut Sim, node: usize, core: u16) -> RespConnection {
    let connection = RespConnection::open(sim, 0, node, core);
    sim.until(|sim| connection.reply(sim));
    assert_eq!(
        redis::call(sim, connection, "AUTH abc"),
        Resp::SimpleString("OK".into())
    );
    connection
}

/// Three nodes with a policy, and on the last one a client that watches a prefix and a Redis client that has subscribed.
fn cluster_with_listeners() -> (Sim, Vec<Lane>, Lane, RespConnection) {
    let setup = NodeSetup {
        redis_timeout: Some(Duration::from_secs(20)),
        ..setup(2)
    };
    let (mut sim, admins) = cluster_of(&setup, 2, 3, 3);
    revoke(&mut sim, admins[0], 0, "client/old");
    sim.run_for(Duration::from_secs(2));
    let watching = client(&mut sim, "generation://sim/client/db");
    let watcher = lane_of(&mut sim, watching, 2);
    let watch = Operation::Access {
        verb: Access::AuthorizeWatch,
        body: b"\0k",
    };
    assert_eq!(status(&call(&mut sim, watcher, watch)), Status::Ok);
    let subscriber = redis_client(&mut sim, 2, 1);
    assert!(matches!(
        redis::call(&mut sim, subscriber, "SUBSCRIBE news"),
        Resp::Array(_)
    ));
    (sim, admins, watcher, subscriber)
}

#[test]
fn a_node_that_returns_serves_only_administrators_until_it_has_the_newer_policy() {
    let (mut sim, admins, watcher, _) = cluster_with_listeners();
    let [revoked, kept] = [WEB, "generation://sim/client/db"].map(|uri| {
        let client = client(&mut sim, uri);
        lane_of(&mut sim, client, 2)
    });
    let app = redis_client(&mut sim, 2, 1);
    let others = [Host::Node(0), Host::Node(1)];
    sim.partition(&[Host::Node(2)], &others);
    sim.run_for(Duration::from_secs(5));
    // The policy is so long that it takes several round trips more than the notice.
    let mut names: Vec<String> = (0..8_000).map(|number| format!("client/old-{number}")).collect();
    names.push("client/web".to_owned());
    revoke(&mut sim, admins[0], 1, &names.join(r#"",""#));
    sim.run_for(Duration::from_secs(1));
    assert!(!is_told_to_retry(&mut sim, revoked) && !is_closed(&sim, watcher));

    // The partition returns as soon as the notice has arrived, so the node cannot fetch the policy.
    sim.heal();
    sim.slow_link(&others, &[Host::Node(2)], Duration::from_millis(100));
    while stat(&mut sim, admins[2], "node.access_policy_error") == 0 {
        assert_eq!(stat(&mut sim, admins[2], "node.access_policy_version"), 1);
        sim.run_for(Duration::from_millis(5));
    }
    sim.partition(&[Host::Node(2)], &others);
    sim.run_for(Duration::from_secs(3));
    assert_eq!(stat(&mut sim, admins[2], "node.access_policy_version"), 1);
    assert!(is_told_to_retry(&mut sim, revoked) && is_told_to_retry(&mut sim, kept));
    assert!(!is_told_to_retry(&mut sim, admins[2]) && is_closed(&sim, watcher));
    for (command, code) in [
        ("FLUSHDB", "TRYAGAIN"),
        ("FUNCTION FLUSH", "TRYAGAIN"),
        ("AUTH new", "LOADING"),
    ] {
        let reply = redis::call(&mut sim, app, command);
        assert!(
            matches!(&reply, Resp::Error(error) if error.starts_with(code)),
            "{command}: {reply:?}"
        );
    }

    app.send(&mut sim, &["SET", "k", "v"]);
    sim.heal();
    assert_eq!(sim.until(|sim| app.reply(sim)), Resp::SimpleString("OK".into()));
    eventually(&mut sim, |sim| is_closed(sim, revoked).then_some(()));
    assert!(!is_told_to_retry(&mut sim, kept));
}

#[test]
fn an_ordinary_change_refuses_no_client_of_a_node_that_gets_it_late() {
    let (mut sim, admins, watcher, subscriber) = cluster_with_listeners();
    sim.slow_link(
        &[Host::Node(0), Host::Node(1)],
        &[Host::Node(2)],
        Duration::from_millis(100),
    );
    for version in 1..4 {
        revoke(&mut sim, admins[0], version, &format!("client/old-{version}"));
        while stat(&mut sim, admins[2], "node.access_policy_version") == version {
            assert!(!is_told_to_retry(&mut sim, watcher));
            sim.run_for(Duration::from_millis(20));
        }
    }
    assert!(!is_closed(&sim, watcher) && !subscriber.is_closed(&sim));
}

#[test]
fn a_node_whose_disk_is_full_or_hangs_enforces_each_new_policy() {
    guards_against(Mutant::PolicyAwaitsDisk, || {
        for is_hung in [false, true] {
            let (mut sim, admins) = cluster_of(&setup(2), 7, 3, 3);
            sim.set_disk_weather(2, |disk| {
                disk.is_hung = is_hung;
                disk.capacity_bytes *= u64::from(is_hung);
            });
            sim.run_for(Duration::from_secs(5));
            // The second arrives while the node is still trying to store the first.
            for (version, name) in [(0, "client/web"), (1, "client/db")] {
                revoke(&mut sim, admins[0], version, name);
                sim.run_for(Duration::from_secs(3));
                for core in 0..2 {
                    assert_eq!(
                        is_refused(&mut sim, WEB, 2, core),
                        version == 0,
                        "{is_hung} {name} {core}"
                    );
                }
                assert_eq!(stat(&mut sim, admins[2], "node.disk_full"), u64::from(!is_hung));
            }
        }
    });
}

#[test]
fn a_restart_does_not_bring_back_a_policy_that_a_full_disk_has_kept() {
    guards_against(Mutant::OutdatedPolicyTrusted, || {
        let (mut sim, admins) = cluster_of(&setup(2), 8, 4, 3);
        // A member of the controller would find the policy in its own replica.
        let members = disks::records(&mut sim, admins[0])
            .controller()
            .unwrap()
            .targets
            .clone();
        let node = (1..4).find(|node| !members.contains(&(*node as u64 + 1))).unwrap();
        revoke(&mut sim, admins[0], 0, "client/db");
        sim.run_for(Duration::from_secs(2));
        sim.set_disk_weather(node, |disk| disk.capacity_bytes = 0);
        revoke(&mut sim, admins[0], 1, "client/web");
        sim.run_for(Duration::from_secs(2));
        sim.kill(node, Kill::Process);
        sim.set_disk_weather(node, |disk| *disk = generation_sim::DiskWeather::default());
        let others: Vec<Host> = (0..4).filter(|other| *other != node).map(Host::Node).collect();
        sim.partition(&[Host::Node(node)], &others);
        sim.start(node);
        sim.run_for(Duration::from_secs(1));
        let revoked = client(&mut sim, WEB);
        let lane = lane_of(&mut sim, revoked, node);
        let refused = call(&mut sim, lane, Operation::Put { key: b"k", value: b"" });
        assert!(refused.message.unwrap_or_default().contains("access policy"));

        sim.heal();
        eventually(&mut sim, |sim| is_closed(sim, lane).then_some(()));
        let reinstated = client(&mut sim, "generation://sim/client/db");
        let lane = lane_of(&mut sim, reinstated, node);
        assert_eq!(stat(&mut sim, lane, "node.access_policy_error"), 0);
    });
}

#[test]
fn a_node_that_has_its_data_but_has_lost_its_policy_serves_no_client() {
    let (mut sim, admins) = cluster(6, 6, 3);
    revoke(&mut sim, admins[0], 0, "client/web");
    // A member of the controller would find the records in its own replica.
    let node = eventually(&mut sim, |sim| {
        let held = shares(&map_of(sim, admins[0]));
        let holds = |node: usize| held.get(&(node as u64 + 1)).is_some_and(|(replicas, _)| *replicas > 0);
        let records = Records::decode(&order(sim, admins[0], Verb::Records, &[])).unwrap();
        let members = &records.controller()?.targets;
        (0..6).find(|&node| holds(node) && members.len() == 5 && !members.contains(&(node as u64 + 1)))
    });
    sim.run_for(Duration::from_secs(5));
    sim.kill(node, Kill::Process);
    let files = sim.disk_image(node).paths();
    let records = files.iter().find(|path| path.ends_with(RECORDS_FILE));
    sim.flip(node, records.unwrap(), 40, 1);
    sim.start(node);
    sim.run_for(Duration::from_secs(1));
    let client = client(&mut sim, "generation://sim/client/db");
    let lane = lane_of(&mut sim, client, node);
    let state = [
        "node.access_policy_version",
        "node.access_policy_error",
        "controller.replica",
    ];
    assert_eq!(state.map(|name| stat(&mut sim, lane, name)), [0, 1, 0]);
    let refused = call(&mut sim, lane, Operation::Get { key: b"k" });
    assert_eq!(status(&refused), Status::NoQuorum);
    assert!(refused.message.unwrap().contains("access policy"));
}

#[test]
fn of_two_changes_to_one_version_only_the_first_is_stored_and_it_can_be_repeated() {
    let (mut sim, admins) = cluster(3, 3, 3);
    revoke(&mut sim, admins[0], 0, "client/a");
    assert_eq!(
        revoke(&mut sim, admins[1], 1, "client/b"),
        r#"{"stored":true,"version":2}"#
    );
    assert_eq!(
        revoke(&mut sim, admins[2], 1, "client/c"),
        r#"{"stored":false,"version":2}"#
    );
    assert_eq!(
        revoke(&mut sim, admins[2], 1, "client/b"),
        r#"{"stored":true,"version":2}"#
    );
}

#[test]
fn a_node_certificate_is_accepted_only_while_its_node_is_a_member() {
    const FOURTH: &str = "generation://sim/node/4";
    let (mut sim, admins) = cluster(4, 3, 3);
    let blank = sim.node(&setup(1));
    assert!(is_refused(&mut sim, FOURTH, 0, 0));
    // Not even at its own node, so it cannot have that bootstrap a cluster. Nor does a blank node know the members.
    assert!(is_refused(&mut sim, FOURTH, blank, 0));
    assert!(is_refused(&mut sim, "generation://sim/node/1", blank, 0));

    let newcomer = admin(&mut sim, blank);
    join(&mut sim, admins[0], newcomer);
    sim.run_for(Duration::from_secs(2));
    let client = client(&mut sim, FOURTH);
    let lane = lane_of(&mut sim, client, 0);
    eventually(&mut sim, |sim| {
        (status(&ask(sim, admins[0], Verb::Decommission, &node_body(4))) == Status::Ok).then_some(())
    });
    eventually(&mut sim, |sim| is_closed(sim, lane).then_some(()));
    assert!(is_refused(&mut sim, FOURTH, 0, 0));
}

#[test]
fn a_node_that_bootstraps_a_cluster_of_its_own_is_no_member_of_the_first() {
    let (mut sim, admins) = cluster(5, 3, 3);
    let stranger = sim.node(&setup(1));
    let lane = admin(&mut sim, stranger);
    found(&mut sim, lane, 1);
    sim.run_for(Duration::from_secs(3));
    assert!(!is_refused(&mut sim, "generation://sim/node/4", stranger, 0));
    assert!(is_refused(&mut sim, "generation://sim/node/4", 0, 0));
    assert_eq!(map_of(&mut sim, admins[0]).nodes.len(), 3);
}
