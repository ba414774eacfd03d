//! Caches whose settings and access policy come from their files, and which start without an administrator.

use generation_access::Policy as AccessPolicy;
use generation_access::messages::{self, Current, Versioned};
use generation_placement::cluster::admission;
use generation_placement::cluster::declared::{self, Files};
use generation_proto::access::Verb as AccessVerb;
use generation_proto::cluster::{Survivor, encode_setting};

use super::joining::gossiping;
use super::members::{STOPPED, reconnect, stop_all};
use super::*;

/// Longer than any wait of a node that could start the cache.
const LONG: Duration = Duration::from_secs(25);

fn files(settings: &[(&str, &str)], policy: &AccessPolicy) -> NodeSetup {
    let settings = settings.iter().map(|&(name, value)| (name.into(), value.into()));
    NodeSetup {
        declared: Some(Files {
            nodes: [1, 2, 3].into(),
            settings: settings.collect(),
            access: 0,
        }),
        policy: Some(policy.clone()),
        ..of_cache(1)
    }
}

pub(super) fn usual() -> NodeSetup {
    files(&[("moves_total", "7")], &AccessPolicy::default())
}

/// Lets time pass, with the restarts that nodes ask for.
fn pass(sim: &mut Sim, time: Duration) {
    let end = sim.now() + time;
    while sim.now() < end {
        sim.run_for(Duration::from_millis(100));
        sim.restart_as_requested();
    }
}

fn records_of(sim: &mut Sim, node: usize) -> Records {
    let lane = admin(sim, node);
    Records::decode(&order(sim, lane, Verb::Records, &[])).unwrap()
}

/// Waits until these nodes are the same cache, and each leads its part of the shards. Returns lanes to them.
pub(super) fn started(sim: &mut Sim, nodes: usize) -> Vec<Lane> {
    for _ in 0..60 {
        pass(sim, Duration::from_secs(1));
        let histories: Vec<u64> = (0..nodes)
            .map(|node| admission::history(&records_of(sim, node)))
            .collect();
        let lanes: Vec<Lane> = (0..nodes).map(|node| admin(sim, node)).collect();
        if histories[0] != 0 && histories.iter().all(|history| *history == histories[0]) {
            let shares = shares(&map_of(sim, lanes[0]));
            let each = usize::from(SHARDS) / nodes;
            let votes = lanes[..3].iter().all(|lane| stat(sim, *lane, "controller.votes") == 1);
            if votes && shares.len() == nodes && shares.values().all(|share| *share == (each, each)) {
                sim.run_for(Duration::from_secs(2));
                return lanes;
            }
        }
    }
    panic!("the cache does not start");
}

fn declared_cache(seed: u64, nodes: usize) -> (Sim, Vec<Lane>) {
    let mut sim = gossiping(seed);
    for _ in 0..nodes {
        sim.node(&usual());
    }
    let lanes = started(&mut sim, nodes);
    (sim, lanes)
}

fn wipe(sim: &mut Sim, nodes: &[usize]) {
    for &node in nodes {
        sim.kill(node, Kill::Power);
        sim.renew_directory(node);
    }
    for &node in nodes {
        sim.start(node);
    }
}

fn enforced(sim: &mut Sim, node: usize) -> Current {
    let lane = admin(sim, node);
    let verb = AccessVerb::Enforced;
    messages::decode(&call(sim, lane, Operation::Access { verb, body: &[] }).body).unwrap()
}

#[test]
fn it_starts_again_when_all_directories_or_a_majority_of_them_are_lost() {
    for lost in [&[0, 1, 2][..], &[1, 2]] {
        let (mut sim, lanes) = declared_cache(1, 3);
        let before = records_of(&mut sim, 0);
        let old = write_among(&mut sim, &lanes, b"key", b"old");
        wipe(&mut sim, lost);
        let lanes = started(&mut sim, 3);
        let after = records_of(&mut sim, 0);
        assert_ne!(admission::history(&after), admission::history(&before));
        assert!(after.shard(0).unwrap().epoch > before.shard(0).unwrap().epoch);
        assert_eq!(after.config().unwrap().moves_total, 7);
        assert_eq!(read(&mut sim, &lanes, 0, b"key"), None);
        assert!(write_among(&mut sim, &lanes, b"key", b"new") > old);
    }
}

#[test]
fn an_empty_node_waits_out_a_partition_and_joins_the_cache_that_runs() {
    guards_against(Mutant::SecondCacheBootstrapped, || {
        let (mut sim, lanes) = declared_cache(2, 3);
        let key = key_on(&mut sim, lanes[0], 1);
        put(&mut sim, lanes[1], &key, b"kept");
        sim.partition(&[Host::Node(0)], &[Host::Node(1), Host::Node(2)]);
        wipe(&mut sim, &[0]);
        pass(&mut sim, LONG);
        assert_eq!(records_of(&mut sim, 0).version(), 0);
        sim.heal();
        let lanes = started(&mut sim, 3);
        assert_eq!(read(&mut sim, &lanes, 0, &key).unwrap(), b"kept");
    });
}

#[test]
fn nodes_outside_the_list_stop_serving_before_it_starts_again_and_then_join_it_empty() {
    guards_against(Mutant::HistoriesMixed, || {
        let (mut sim, lanes) = declared_cache(3, 6);
        assert_eq!(records_of(&mut sim, 0).controller().unwrap().targets, [1, 2, 3]);
        let key = key_on(&mut sim, lanes[0], 4);
        put(&mut sim, lanes[4], &key, b"old");
        let halves = [[0, 1, 2], [3, 4, 5]].map(|half| half.map(Host::Node));
        sim.partition(&halves[0], &halves[1]);
        wipe(&mut sim, &[0, 1, 2]);
        let lanes = started(&mut sim, 3);
        write_among(&mut sim, &lanes, &key, b"new");
        for step in 0..40 {
            let lane = admin(&mut sim, 4);
            assert_ne!(&call(&mut sim, lane, Operation::Get { key: &key }).body[..], b"old");
            pass(&mut sim, Duration::from_millis(200));
            if step == 5 {
                sim.heal();
            }
        }
        let lanes = started(&mut sim, 6);
        assert_eq!(read(&mut sim, &lanes, 4, &key).unwrap(), b"new");
    });
}

#[test]
fn it_refuses_to_change_online_what_its_files_declare() {
    let (mut sim, lanes) = declared_cache(4, 3);
    let setting = |name, value| {
        let mut body = BytesMut::new();
        encode_setting(name, value, &mut body);
        body.to_vec()
    };
    let mut survivor = BytesMut::new();
    Survivor { node: 2 }.encode(&mut survivor);
    let version = records_of(&mut sim, 0).version();
    for (verb, body, reason) in [
        (Verb::Configure, setting("moves_total", "8"), "nodes' files"),
        (Verb::Configure, setting("auto_split", "on"), "nodes' files"),
        (Verb::Configure, setting("database.1.quota", "1GiB"), "nodes' files"),
        (Verb::Decommission, node_body(3).to_vec(), "revoke its certificate"),
        (Verb::Found, survivor.to_vec(), "bootstraps itself"),
    ] {
        let message = ask(&mut sim, lanes[1], verb, &body).message.unwrap_or_default();
        assert!(message.contains(reason), "{verb:?}: {message}");
    }
    let Current {
        version: of_policy,
        mut policy,
        ..
    } = enforced(&mut sim, 1);
    policy.revoked.names.insert("client/web".parse().unwrap());
    let verb = AccessVerb::Write;
    let body = messages::encode(&Versioned {
        version: of_policy,
        policy,
    });
    let refused = call(&mut sim, lanes[1], Operation::Access { verb, body: &body });
    assert!(refused.message.unwrap().contains("nodes' files"));
    // A script that sets what is set already goes on.
    order(&mut sim, lanes[1], Verb::Configure, &setting("moves_total", "7"));
    assert_eq!(records_of(&mut sim, 0).version(), version);
}

#[test]
fn files_apply_once_all_nodes_have_them_but_a_revocation_at_once() {
    let (mut sim, _) = declared_cache(5, 3);
    let mut strict = AccessPolicy::default();
    strict.revoked.names.insert("client/web".parse().unwrap());
    let with_revocation = strict.clone();
    strict.bindings.remove("client/*");
    let new = files(&[("moves_per_node", "5")], &strict);
    let moves = |sim: &mut Sim| {
        let config = records_of(sim, 0).config().cloned().unwrap();
        (config.moves_total, config.moves_per_node)
    };
    for node in 0..3 {
        assert_eq!(moves(&mut sim), (7, 2));
        sim.kill(node, Kill::Process);
        sim.reconfigure(node, &new);
        sim.start(node);
        pass(&mut sim, HEALED);
        let lanes = started(&mut sim, 3);
        let (wanted, differ) = if node < 2 { (&with_revocation, 1) } else { (&strict, 0) };
        for (other, lane) in lanes.into_iter().enumerate() {
            assert_eq!(enforced(&mut sim, other).policy, *wanted);
            assert_eq!(stat(&mut sim, lane, "node.files_differ"), differ);
        }
    }
    assert_eq!(moves(&mut sim), (16, 5));

    // A node with the old files joins, and weakens nothing.
    let outdated = sim.node(&usual());
    pass(&mut sim, Duration::from_secs(10));
    assert_eq!(enforced(&mut sim, outdated).policy, strict);
    let lane = admin(&mut sim, outdated);
    assert_eq!(stat(&mut sim, lane, "node.files_differ"), 1);
}

#[test]
fn all_bootstrap_nodes_stop_once_their_shards_have_moved_although_their_votes_cannot() {
    let (mut sim, mut lanes) = declared_cache(8, 6);
    reconnect(&mut sim, &mut lanes);
    write_all(&mut sim, &lanes, 0);
    let took = stop_all(&mut sim, &[0, 1, 2]);
    assert!(took < STOPPED, "{took:?}");
    (0..3).for_each(|node| sim.start(node));
    let lanes = started(&mut sim, 6);
    assert_all(&mut sim, &lanes, 0);
}

#[test]
fn it_does_not_start_with_files_that_differ() {
    let mut sim = gossiping(6);
    let mut strict = AccessPolicy::default();
    strict.bindings.remove("client/*");
    for setup in [usual(), usual(), files(&[("moves_total", "7")], &strict)] {
        sim.node(&setup);
    }
    pass(&mut sim, LONG);
    assert_eq!(records_of(&mut sim, 0).version(), 0);
    sim.reconfigure(2, &usual());
    wipe(&mut sim, &[2]);
    started(&mut sim, 3);
}

#[test]
fn a_running_cache_becomes_declared_once_all_its_files_say_so() {
    let mut sim = gossiping(7);
    let lanes: Vec<Lane> = (0..3)
        .map(|_| sim.node(&of_cache(1)))
        .collect::<Vec<_>>()
        .into_iter()
        .map(|node| admin(&mut sim, node))
        .collect();
    found(&mut sim, lanes[0], 1);
    spread(&mut sim, &lanes, 1);
    for node in 0..3 {
        assert_eq!(declared::files(&records_of(&mut sim, 2)), None);
        sim.kill(node, Kill::Process);
        sim.reconfigure(node, &usual());
        sim.start(node);
        pass(&mut sim, HEALED);
    }
    started(&mut sim, 3);
    assert_eq!(records_of(&mut sim, 0).config().unwrap().moves_total, 7);
}
