//! A cluster whose nodes come and go: founded by one, joined by others.

mod access;
mod administration;
mod cache;
mod cores;
mod disks;
mod growth;
mod load;
mod moves;
mod recovery;
mod regressions;
mod remedies;
mod rollback;
mod survivors;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::common::*;
use bytes::BytesMut;
use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_env::types::ids::PeerId;
use generation_placement::cluster::Cluster as Records;
use generation_placement::cluster::records::NodeState;
use generation_proto::cluster::{Founding, NodeInfo, Progress, Verb};
use generation_proto::{Consistency, Map, Operation, RequestOptions, SlotTable, Status};
use generation_quic::CloseReason;
use generation_sim::{ClientIdentity, Kill, NodeSetup, Sim, Weather};

const SHARDS: u16 = 6;

fn setup(cores: u16) -> NodeSetup {
    NodeSetup {
        cores,
        shards: SHARDS,
        nodes: 8,
        replication: Some(Replication {
            cluster: 1,
            durability: Durability::Sync,
            segment_bytes: 4_096 * 30,
            segments: 5,
            snapshot_bytes: 4_096 * 20,
            timing: Timing::default(),
            membership: Membership::Managed { zone: String::new() },
        }),
        ..NodeSetup::default()
    }
}

/// A lane of an administrator's to a node.
fn admin(sim: &mut Sim, node: usize) -> Lane {
    let named = ClientIdentity::Named("generation://sim/admin/ops");
    let client = sim.client_with(generation_quic::Limits::default(), named);
    lane_of(sim, client, node)
}

fn ask(sim: &mut Sim, lane: Lane, verb: Verb, body: &[u8]) -> generation_sim::Response {
    call(sim, lane, Operation::Cluster { verb, body })
}

/// The same, of which nothing is expected but that it is done.
fn order(sim: &mut Sim, lane: Lane, verb: Verb, body: &[u8]) -> Vec<u8> {
    let response = ask(sim, lane, verb, body);
    assert_eq!(status(&response), Status::Ok, "{verb:?}: {:?}", response.message);
    response.body.to_vec()
}

fn describe(sim: &mut Sim, lane: Lane) -> NodeInfo {
    NodeInfo::decode(&order(sim, lane, Verb::Describe, &[])).unwrap()
}

fn found(sim: &mut Sim, lane: Lane, replication_factor: u8) {
    let mut body = BytesMut::new();
    Founding {
        replication_factor,
        replace_after_ms: 10_000,
    }
    .encode(&mut body);
    order(sim, lane, Verb::Found, &body);
}

/// Takes a node into the cluster that another belongs to, as the command line does.
fn join(sim: &mut Sim, member: Lane, newcomer: Lane) {
    let info = describe(sim, newcomer);
    let mut body = BytesMut::new();
    info.encode(&mut body);
    order(sim, member, Verb::Join, &body);
    // Whoever is asked may not have heard of it yet.
    eventually(sim, |sim| {
        let records = order(sim, member, Verb::Records, &[]);
        let adopted = ask(sim, newcomer, Verb::Adopt, &records);
        (status(&adopted) == Status::Ok).then_some(())
    });
}

fn map_of(sim: &mut Sim, lane: Lane) -> Map {
    Map::decode(&call(sim, lane, Operation::Map).body).unwrap()
}

/// Waits until every shard has its leader on one of `replicas` nodes that have a replica, as the node of `lane` sees it.
fn settled(sim: &mut Sim, lane: Lane, replicas: usize) -> Map {
    let mut last = None;
    for _ in 0..6_000 {
        let map = map_of(sim, lane);
        let whole = |shard: &generation_proto::map::Shard| {
            shard.leader != 0
                && shard.replicas.len() == replicas
                && shard.replicas.iter().any(|replica| replica.node == shard.leader)
        };
        if map.shards.iter().all(whole) {
            return map;
        }
        last = Some(map);
        sim.run_for(Duration::from_millis(10));
    }
    panic!("it never settles: {last:?}");
}

/// A cluster of so many nodes, settled, with a lane of an administrator's to each.
fn cluster(seed: u64, nodes: usize, replication_factor: u8) -> (Sim, Vec<Lane>) {
    cluster_of(&setup(1), seed, nodes, replication_factor)
}

fn cluster_of(setup: &NodeSetup, seed: u64, nodes: usize, replication_factor: u8) -> (Sim, Vec<Lane>) {
    cluster_with(&vec![setup.clone(); nodes], seed, replication_factor)
}

/// The same of nodes that are set up differently.
fn cluster_with(setups: &[NodeSetup], seed: u64, replication_factor: u8) -> (Sim, Vec<Lane>) {
    let mut sim = Sim::new(seed, Weather::default());
    let nodes: Vec<usize> = setups.iter().map(|setup| sim.node(setup)).collect();
    let lanes: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
    found(&mut sim, lanes[0], replication_factor);
    for lane in &lanes[1..] {
        join(&mut sim, lanes[0], *lane);
    }
    let replicas = usize::from(replication_factor).min(nodes.len());
    settled(&mut sim, lanes[0], replicas);
    // A group that grows can bear less than one that has grown.
    eventually(&mut sim, |sim| {
        let map = map_of(sim, lanes[0]);
        let all_vote = |(number, leader): (usize, u64)| {
            let lane = leader.checked_sub(1).map(|place| lanes[place as usize]);
            lane.is_some_and(|lane| stat(sim, lane, &format!("shard.{number}.voters")) == replicas as u64)
        };
        let leaders = map.shards.iter().map(|shard| shard.leader);
        leaders.enumerate().all(all_vote).then_some(())
    });
    (sim, lanes)
}

/// Replicas and leaderships by node, as a map shows them.
fn shares(map: &Map) -> BTreeMap<u64, (usize, usize)> {
    let mut shares: BTreeMap<u64, (usize, usize)> = map.nodes.iter().map(|node| (node.id, (0, 0))).collect();
    for shard in &map.shards {
        for replica in &shard.replicas {
            shares.entry(replica.node).or_default().0 += 1;
        }
        shares.entry(shard.leader).or_default().1 += 1;
    }
    shares
}

/// Waits until the map of a node is as it should be.
fn until(sim: &mut Sim, lane: Lane, is: impl Fn(&Map) -> bool) -> Map {
    let mut last = None;
    for _ in 0..12_000 {
        let map = map_of(sim, lane);
        if is(&map) {
            return map;
        }
        last = Some(shares(&map));
        sim.run_for(Duration::from_millis(10));
    }
    let progress = order(sim, lane, Verb::Progress, &[]);
    panic!("it never is: {last:?}, {:?}", Progress::decode(&progress));
}

fn node_body(node: u64) -> [u8; 8] {
    node.to_le_bytes()
}

/// Writes a key to whichever node leads its shard.
fn write(sim: &mut Sim, lanes: &[Lane], at: usize, key: &[u8], value: &[u8]) {
    eventually(sim, |sim| {
        let map = map_of(sim, lanes[at]);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let leader = map.shards[usize::from(table.shard_of(key))].leader;
        let lane = *lanes.get(usize::try_from(leader).ok()?.checked_sub(1)?)?;
        let response = call(sim, lane, Operation::Put { key, value });
        (status(&response) == Status::Ok).then_some(())
    });
}

fn read(sim: &mut Sim, lanes: &[Lane], at: usize, key: &[u8]) -> Option<Vec<u8>> {
    eventually(sim, |sim| {
        let map = map_of(sim, lanes[at]);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let leader = map.shards[usize::from(table.shard_of(key))].leader;
        let lane = *lanes.get(usize::try_from(leader).ok()?.checked_sub(1)?)?;
        let response = call(sim, lane, Operation::Get { key });
        match status(&response) {
            Status::Ok => Some(Some(response.body.to_vec())),
            Status::NotFound => Some(None),
            _ => None,
        }
    })
}

fn write_all(sim: &mut Sim, lanes: &[Lane], at: usize) {
    for number in 0..24 {
        write(
            sim,
            lanes,
            at,
            format!("key-{number}").as_bytes(),
            format!("value-{number}").as_bytes(),
        );
    }
}

fn assert_all(sim: &mut Sim, lanes: &[Lane], at: usize) {
    for number in 0..24 {
        let value = read(sim, lanes, at, format!("key-{number}").as_bytes());
        assert_eq!(value, Some(format!("value-{number}").into_bytes()), "key-{number}");
    }
}

#[test]
fn replicas_and_leaders_spread_over_nodes_that_join() {
    let (mut sim, mut lanes) = cluster(5, 3, 3);
    write_all(&mut sim, &lanes, 0);
    let node = sim.node(&setup(1));
    lanes.push(admin(&mut sim, node));
    join(&mut sim, lanes[1], lanes[3]);
    // Six shards of three replicas on four nodes.
    let map = until(&mut sim, lanes[0], |map| {
        let shares = shares(map);
        let held: Vec<usize> = shares.values().map(|(held, _)| *held).collect();
        let led: Vec<usize> = shares.values().map(|(_, led)| *led).collect();
        let spread = |counts: &[usize]| counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1;
        held.len() == 4 && held.iter().sum::<usize>() == 18 && spread(&held) && spread(&led)
    });
    assert!(map.shards.iter().all(|shard| shard.replicas.len() == 3));
    assert_all(&mut sim, &lanes, 3);
    // What has left leaves the disks too.
    sim.run_for(Duration::from_secs(2));
    for (node, lane) in (1..).zip(&lanes) {
        let held = (0..SHARDS).filter(|shard| count(&mut sim, *lane, &format!("shard.{shard}.replica")) > 0);
        let held = held.count();
        assert_eq!(held, shares(&map)[&node].0, "node {node}");
    }
}

/// How many counters of a name there are.
fn count(sim: &mut Sim, lane: Lane, name: &str) -> usize {
    let response = call(sim, lane, Operation::Stats);
    let stats = generation_proto::reply::Stat::decode_all(&response.body).map(Result::unwrap);
    stats.filter(|stat| stat.name == name).count()
}

#[test]
fn a_drained_node_leads_nothing_until_it_is_resumed() {
    let (mut sim, lanes) = cluster(6, 3, 3);
    until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
    order(&mut sim, lanes[2], Verb::Drain, &node_body(2));
    until(&mut sim, lanes[0], |map| {
        let shares = shares(map);
        shares[&2] == (6, 0) && shares[&1].1 == 3 && shares[&3].1 == 3
    });
    order(&mut sim, lanes[2], Verb::Drain, &node_body(1));
    let refused = ask(&mut sim, lanes[2], Verb::Drain, &node_body(3));
    assert_eq!(status(&refused), Status::InvalidArgument, "nobody would lead");
    for node in [1, 2] {
        order(&mut sim, lanes[2], Verb::Resume, &node_body(node));
    }
    until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
}

/// A node asks the controller's leader again where an answer is lost, and the first question may come after what was ordered next.
#[test]
fn an_order_that_is_asked_twice_does_not_undo_the_next_one() {
    /// What nodes ask under the controller's number for administrators.
    const ASK: u8 = 71;
    let (mut sim, lanes) = cluster(21, 3, 3);
    let leader = Progress::decode(&order(&mut sim, lanes[0], Verb::Progress, &[]))
        .unwrap()
        .leader;
    let asks = (leader % 3) as usize;
    let late = |sim: &mut Sim, known: u64| {
        let payload = [&[Verb::Drain.code()], &known.to_le_bytes()[..], &node_body(2)].concat();
        let deadline = sim.now() + Duration::from_secs(5);
        let to = PeerId { node: leader, core: 0 };
        let call = sim.peers(asks, 0).call(to, u16::MAX, ASK, payload.into(), deadline);
        let answer = Rc::new(RefCell::new(None));
        let sink = Rc::clone(&answer);
        sim.spawn(asks, async move {
            sink.replace(Some(call.await.unwrap()[0]));
        });
        let answer = sim.until(|_| answer.take());
        Status::from_code(answer).unwrap()
    };
    let known = describe(&mut sim, lanes[asks]).records;
    order(&mut sim, lanes[asks], Verb::Drain, &node_body(2));
    order(&mut sim, lanes[asks], Verb::Resume, &node_body(2));
    assert_eq!(late(&mut sim, known), Status::ConditionFailed);
    let state = |sim: &mut Sim| {
        let records = Records::decode(&order(sim, lanes[leader as usize - 1], Verb::Records, &[])).unwrap();
        (records.node(2).unwrap().state, records.version())
    };
    let (is, newest) = state(&mut sim);
    assert_eq!(is, NodeState::Up);
    // By someone who knows of both it is an order.
    assert_eq!(late(&mut sim, newest), Status::Ok);
    assert_eq!(state(&mut sim).0, NodeState::Draining);
}

/// A key of a shard.
fn key_of(map: &Map, shard: u16) -> Vec<u8> {
    let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
    let mut keys = (0..).map(|number| format!("key-{number}").into_bytes());
    keys.find(|key| table.shard_of(key) == shard).unwrap()
}

/// Has clients read each shard `rates[shard]` times a second from whoever leads it, more or less by `jitter` in 100. Who leads in the end, and in
/// which terms.
fn read_for(sim: &mut Sim, lanes: &[Lane], seconds: u64, rates: &[u64], jitter: u64) -> Vec<(u64, u64)> {
    const STEPS: u64 = 4;
    let map = map_of(sim, lanes[0]);
    let keys: Vec<Vec<u8>> = (0..SHARDS).map(|shard| key_of(&map, shard)).collect();
    for second in 0..seconds {
        for _ in 0..STEPS {
            let end = sim.elapsed() + Duration::from_secs(1) / STEPS as u32;
            let map = map_of(sim, lanes[0]);
            for (number, (shard, key)) in (0..).zip(map.shards.iter().zip(&keys)) {
                // Up in one second and down in the next, each shard at its own.
                let rate = match (second + number) % 3 {
                    0 => rates[number as usize] * (100 + jitter) / 100,
                    1 => rates[number as usize] * (100 - jitter) / 100,
                    _ => rates[number as usize],
                };
                let wanted = vec![key.as_slice(); (rate / STEPS) as usize];
                if let Some(leader) = usize::try_from(shard.leader).unwrap().checked_sub(1) {
                    multi_get(sim, lanes[leader], &wanted);
                }
            }
            sim.run_for(end.saturating_sub(sim.elapsed()));
        }
    }
    let map = map_of(sim, lanes[0]);
    map.shards.iter().map(|shard| (shard.leader, shard.term)).collect()
}

#[test]
fn busy_shards_are_led_by_different_nodes_and_stay_there() {
    let (mut sim, lanes) = cluster(16, 3, 3);
    read_for(&mut sim, &lanes, 10, &[0; SHARDS as usize], 0);
    let map = until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led == 2));
    // Two of one node are busy.
    let busy: Vec<usize> = (0..usize::from(SHARDS))
        .filter(|shard| map.shards[*shard].leader == 1)
        .collect();
    let rates: Vec<u64> = (0..usize::from(SHARDS))
        .map(|shard| if busy.contains(&shard) { 4_000 } else { 400 })
        .collect();
    let led = read_for(&mut sim, &lanes, 50, &rates, 20);
    assert_ne!(led[busy[0]].0, led[busy[1]].0, "{led:?}");
    assert!(
        shares(&map_of(&mut sim, lanes[0])).values().all(|(_, led)| *led == 2),
        "{led:?}"
    );
    let moved = map
        .shards
        .iter()
        .zip(&led)
        .filter(|(shard, (_, term))| shard.term != *term);
    assert_eq!(moved.count(), 2, "one exchange is enough: {led:?}");
    assert_eq!(
        read_for(&mut sim, &lanes, 30, &rates, 20),
        led,
        "and nothing moves any more"
    );
}

#[test]
fn a_decommissioned_node_leaves_once_everything_is_elsewhere() {
    let (mut sim, lanes) = cluster(7, 4, 3);
    write_all(&mut sim, &lanes, 0);
    order(&mut sim, lanes[0], Verb::Decommission, &node_body(2));
    let left = |map: &Map| {
        map.nodes.len() == 3
            && map
                .shards
                .iter()
                .all(|shard| shard.leader != 0 && shard.replicas.len() == 3)
    };
    until(&mut sim, lanes[0], left);
    sim.kill(1, Kill::Process);
    assert_all(&mut sim, &lanes, 0);
    let refused = ask(&mut sim, lanes[0], Verb::Decommission, &node_body(3));
    assert_eq!(
        status(&refused),
        Status::InvalidArgument,
        "three replicas need three nodes"
    );
}

/// Four nodes whose budget was raised far above that in the first three's files. The fourth holds more than those files allow together.
fn cluster_with_a_raised_budget() -> (Sim, Vec<Lane>) {
    let mut setups = vec![setup(1); 4];
    for setup in &mut setups {
        let replication = setup.replication.as_mut().unwrap();
        (replication.segment_bytes, replication.segments) = (1 << 20, 16);
        replication.snapshot_bytes = 8 << 20;
    }
    for small in &mut setups[..3] {
        small.shard.budget_bytes = 64 << 10;
    }
    let (mut sim, lanes) = cluster_with(&setups, 17, 3);
    let mut body = BytesMut::new();
    generation_proto::cluster::encode_setting("memory_budget", "96MiB", &mut body);
    order(&mut sim, lanes[0], Verb::Configure, &body);
    sim.run_for(Duration::from_secs(3));
    let map = until(&mut sim, lanes[0], |map| shares(map).values().all(|(_, led)| *led > 0));
    let shard = map.shards.iter().position(|shard| shard.leader == 4).unwrap() as u16;
    let tag = String::from_utf8(key_of(&map, shard)).unwrap();
    let value = vec![7; 16 << 10];
    for number in 0..200 {
        write(&mut sim, &lanes, 3, format!("{{{tag}}}{number}").as_bytes(), &value);
    }
    let held = stat(&mut sim, lanes[3], &format!("shard.{shard}.used_bytes"));
    assert!(held > 3 << 20, "{held}");
    (sim, lanes)
}

#[test]
fn a_raised_budget_makes_room_without_a_restart() {
    let (mut sim, lanes) = cluster_with_a_raised_budget();
    sim.run_for(Duration::from_secs(10));
    order(&mut sim, lanes[1], Verb::Decommission, &node_body(4));
    until(&mut sim, lanes[0], |map| !shares(map).contains_key(&4));
}

#[test]
fn a_node_does_not_leave_where_the_others_have_no_room_for_what_it_holds() {
    let (mut sim, mut lanes) = cluster_with_a_raised_budget();
    for (node, lane) in lanes.iter_mut().enumerate().take(3) {
        sim.kill(node, Kill::Process);
        sim.start(node);
        sim.run_for(Duration::from_secs(5));
        *lane = admin(&mut sim, node);
    }
    assert_eq!(
        stat(&mut sim, lanes[0], "node.memory_budget_bytes"),
        96 << 20,
        "a file lowers no budget"
    );
    let small = format!("{}KiB", 64 * SHARDS);
    let budgets = (1..=3).map(|node| (format!("node.{node}.memory_budget"), small.as_str()));
    for (name, value) in [("policy".to_owned(), "no-evict")].into_iter().chain(budgets) {
        let mut body = BytesMut::new();
        generation_proto::cluster::encode_setting(&name, value, &mut body);
        order(&mut sim, lanes[0], Verb::Configure, &body);
        sim.run_for(Duration::from_secs(1));
    }
    let message = eventually(&mut sim, |sim| {
        let asked = ask(sim, lanes[1], Verb::Decommission, &node_body(4));
        if status(&asked) == Status::Ok {
            // The controller has not heard yet what the nodes hold by now.
            order(sim, lanes[1], Verb::Resume, &node_body(4));
            return None;
        }
        asked.message
    });
    assert!(message.contains("add a node, or memory"), "{message}");
}

#[test]
fn it_is_said_how_far_a_replica_is_behind() {
    let (mut sim, mut lanes) = cluster(18, 3, 3);
    let node = sim.node(&setup(1));
    lanes.push(admin(&mut sim, node));
    join(&mut sim, lanes[0], lanes[3]);
    // It is frozen when it has a replica, before that gets its vote.
    let (map, shard) = sim.until(|sim| {
        let map = map_of(sim, lanes[0]);
        let shard = map.shards.iter().position(|shard| shard.replicas.len() == 4)?;
        Some((map, shard as u16))
    });
    sim.freeze(node, false);
    let key = key_of(&map, shard);
    for number in 0..300 {
        write(&mut sim, &lanes, 0, &key, format!("value-{number}").as_bytes());
    }
    let steps = |sim: &mut Sim| {
        let progress = order(sim, lanes[1], Verb::Progress, &[]);
        Progress::decode(&progress).unwrap().steps
    };
    let behind = eventually(&mut sim, |sim| {
        steps(sim).into_iter().find(|step| step.contains("entries behind"))
    });
    assert!(behind.contains("node 4 is catching up (about "), "{behind}");
    sim.thaw(node);
    eventually(&mut sim, |sim| steps(sim).is_empty().then_some(()));
}

#[test]
fn two_nodes_do_not_leave_at_once_where_only_one_can_be_spared() {
    let (mut sim, lanes) = cluster(7, 4, 3);
    let leave = |sim: &mut Sim, lane: Lane, node: u64| {
        let body = node_body(node);
        let operation = Operation::Cluster {
            verb: Verb::Decommission,
            body: &body,
        };
        send(sim, lane, operation, RequestOptions::default())
    };
    let asked = [(lanes[0], 3), (lanes[1], 4)].map(|(lane, node)| (lane, leave(&mut sim, lane, node)));
    let answers = asked.map(|(lane, id)| status(&wait(&mut sim, lane, id)));
    let [kept, left] = [Status::InvalidArgument, Status::Ok].map(|wanted| answers.contains(&wanted));
    assert!(kept && left, "{answers:?}");
}

#[test]
fn a_dead_nodes_replicas_are_made_elsewhere_and_it_finds_its_place_taken() {
    let (mut sim, lanes) = cluster(8, 4, 3);
    write_all(&mut sim, &lanes, 0);
    sim.kill(3, Kill::Process);
    let without = |map: &Map| {
        let on_three = |shard: &generation_proto::map::Shard| {
            shard.replicas.len() == 3 && shard.replicas.iter().all(|replica| replica.node != 4)
        };
        map.shards.iter().all(|shard| shard.leader != 0 && on_three(shard))
    };
    until(&mut sim, lanes[0], without);
    assert_all(&mut sim, &lanes, 0);
    // It comes back with all it had, and gets what is its share by then.
    sim.start(3);
    let lane = admin(&mut sim, 3);
    let map = until(&mut sim, lanes[0], |map| {
        shares(map)[&4].0 >= 4 && shares(map).values().map(|(held, _)| held).sum::<usize>() == 18
    });
    assert!(map.shards.iter().all(|shard| shard.replicas.len() == 3));
    let lanes = vec![lanes[0], lanes[1], lanes[2], lane];
    assert_all(&mut sim, &lanes, 0);
}

/// What the first node says to whoever comes as another node.
fn refusal_of(sim: &mut Sim, uri: &'static str) -> String {
    let limits = generation_quic::Limits::default();
    let client = sim.client_of(limits, ClientIdentity::Named(uri), generation_proto::ALPN_PEER);
    let now = sim.now();
    let addr = sim.addr(0);
    let key = sim.clients[client].connect(now, addr, 0);
    match sim.until(|sim| sim.clients[client].closed(key).cloned()) {
        CloseReason::Application { reason, .. } => String::from_utf8(reason.to_vec()).unwrap(),
        other => panic!("{other}"),
    }
}

#[test]
fn a_node_that_comes_back_after_its_replacement_serves_nobody_and_disturbs_nobody() {
    let (mut sim, mut lanes) = cluster(17, 3, 3);
    write_all(&mut sim, &lanes, 0);
    let node = sim.node(&setup(1));
    lanes.push(admin(&mut sim, node));
    join(&mut sim, lanes[0], lanes[3]);
    let replace = [node_body(2), node_body(4)].concat();
    let refused = ask(&mut sim, lanes[0], Verb::Replace, &replace);
    assert!(refused.message.unwrap().contains("is alive"));
    sim.kill(1, Kill::Process);
    eventually(&mut sim, |sim| {
        let answer = ask(sim, lanes[0], Verb::Replace, &replace);
        (status(&answer) == Status::Ok).then_some(())
    });
    let is_replaced = |map: &Map| {
        let is_whole = |shard: &generation_proto::map::Shard| shard.leader != 0 && shard.replicas.len() == 3;
        map.nodes.len() == 3 && map.shards.iter().all(is_whole)
    };
    until(&mut sim, lanes[0], is_replaced);
    assert_all(&mut sim, &lanes, 0);
    for number in 0..24 {
        write(&mut sim, &lanes, 0, format!("key-{number}").as_bytes(), b"newer");
    }
    // Until leaders have come to rest.
    sim.run_for(Duration::from_secs(20));
    let terms = |map: &Map| -> Vec<(u64, u64)> { map.shards.iter().map(|shard| (shard.leader, shard.term)).collect() };
    let before = map_of(&mut sim, lanes[0]);
    sim.start(1);
    let back = admin(&mut sim, 1);
    let begun = sim.elapsed();
    while sim.elapsed() < begun + Duration::from_secs(20) {
        for number in 0..6 {
            let key = format!("key-{number}").into_bytes();
            for consistency in [Consistency::Linearizable, Consistency::Stale { max_age_ms: 1_000 }] {
                let options = RequestOptions {
                    consistency,
                    ..RequestOptions::default()
                };
                let answer = call_with(&mut sim, back, Operation::Get { key: &key }, options);
                let answered = status(&answer);
                assert!(![Status::Ok, Status::NotFound].contains(&answered), "{answer:?}");
            }
            let put = Operation::Put {
                key: &key,
                value: b"lost",
            };
            assert_ne!(status(&call(&mut sim, back, put)), Status::Ok);
        }
        sim.run_for(Duration::from_millis(100));
    }
    let lanes = lanes_to(&mut sim, 4);
    let after = map_of(&mut sim, lanes[0]);
    assert_eq!(terms(&after), terms(&before), "no group has noticed");
    assert_eq!(after.nodes.len(), 3);
    assert_eq!(read(&mut sim, &lanes, 0, b"key-0").unwrap(), b"newer");
    // The others tell it why, and so does whoever is asked to take it in again.
    assert!(refusal_of(&mut sim, "generation://sim/node/2").contains("was removed"));
    let mut body = BytesMut::new();
    describe(&mut sim, back).encode(&mut body);
    let refused = ask(&mut sim, lanes[0], Verb::Join, &body);
    assert_eq!(status(&refused), Status::InvalidArgument);
    assert!(refused.message.unwrap().contains("a new id and an empty directory"));
}

/// Lanes of an administrator's to all nodes, made anew: after restarts.
fn lanes_to(sim: &mut Sim, nodes: usize) -> Vec<Lane> {
    (0..nodes).map(|node| admin(sim, node)).collect()
}

/// Each core keeps a copy of the records, and all but core 0's may be of long ago when the power fails. Shards that have moved away since were
/// formed again from it, empty.
#[test]
fn a_group_is_formed_once_however_old_a_cores_records_are() {
    let mut sim = Sim::new(13, Weather::default());
    for _ in 0..2 {
        sim.node(&setup(2));
    }
    let lanes = lanes_to(&mut sim, 2);
    found(&mut sim, lanes[0], 1);
    settled(&mut sim, lanes[0], 1);
    sim.run_for(Duration::from_secs(1));
    let founded = sim.disk_image(0);
    join(&mut sim, lanes[0], lanes[1]);
    until(&mut sim, lanes[0], |map| {
        shares(map).values().all(|held_and_led| *held_and_led == (3, 3))
    });
    write_all(&mut sim, &lanes, 0);
    for node in [0, 1] {
        sim.kill(node, Kill::Power);
    }
    let mut disk = sim.disk_image(0);
    let kept: Vec<String> = disk
        .paths()
        .into_iter()
        .filter(|path| path.ends_with("cluster/records"))
        .collect();
    assert_eq!(kept.len(), 2, "{kept:?}");
    disk.bring_back(&kept[1], &founded);
    sim.replace_disk(0, disk);
    sim.start(0);
    sim.run_for(Duration::from_secs(5));
    sim.start(1);
    sim.run_for(Duration::from_secs(5));
    let lanes = lanes_to(&mut sim, 2);
    assert_all(&mut sim, &lanes, 0);
    assert_all(&mut sim, &lanes, 1);
}

/// A group of five bears the loss of two. When it was to have three members, votes were left to nodes that had just died, and it stood still
/// until they were back.
#[test]
fn votes_are_not_left_to_nodes_that_have_just_died() {
    let (mut sim, lanes) = cluster(14, 5, 5);
    eventually(&mut sim, |sim| {
        let records = order(sim, lanes[0], Verb::Records, &[]);
        let records = Records::decode(&records).unwrap();
        (records.controller()?.targets.len() == 5).then_some(())
    });
    sim.run_for(Duration::from_secs(5));
    write_all(&mut sim, &lanes, 0);
    let progress = order(&mut sim, lanes[0], Verb::Progress, &[]);
    let leader = Progress::decode(&progress).unwrap().leader;
    let victims: Vec<u64> = (1..=5).filter(|node| *node != leader).take(2).collect();
    for victim in &victims {
        sim.kill(*victim as usize - 1, Kill::Power);
    }
    let mut body = BytesMut::new();
    generation_proto::cluster::encode_setting("replication", "3", &mut body);
    let at = leader as usize - 1;
    order(&mut sim, lanes[at], Verb::Configure, &body);
    sim.run_for(Duration::from_secs(5));
    write_all(&mut sim, &lanes, at);
    assert_all(&mut sim, &lanes, at);
}

/// A group of one goes on alone when whoever was to join it dies at the last moment.
#[test]
fn a_vote_is_not_given_to_a_node_that_has_just_died() {
    for after_ms in [0, 1, 2, 4, 8, 16, 32] {
        let mut sim = Sim::new(15, Weather::default());
        for _ in 0..2 {
            sim.node(&setup(1));
        }
        let lanes = lanes_to(&mut sim, 2);
        found(&mut sim, lanes[0], 3);
        settled(&mut sim, lanes[0], 1);
        join(&mut sim, lanes[0], lanes[1]);
        until(&mut sim, lanes[0], |map| {
            map.shards.iter().any(|shard| shard.replicas.len() == 2)
        });
        sim.run_for(Duration::from_millis(after_ms));
        let voters = |sim: &mut Sim| -> u64 {
            let of = |shard| stat(sim, lanes[0], &format!("shard.{shard}.voters"));
            (0..SHARDS).map(of).max().unwrap()
        };
        if voters(&mut sim) > 1 {
            // Two of two are needed from here on.
            break;
        }
        sim.kill(1, Kill::Power);
        sim.run_for(Duration::from_secs(3));
        write_all(&mut sim, &lanes, 0);
    }
}

/// Leaders were handed over again some seconds after the cluster had said that it was ready.
#[test]
fn leaders_stay_once_a_cluster_is_founded() {
    let (mut sim, lanes) = cluster(16, 3, 3);
    sim.run_for(Duration::from_secs(3));
    let founded = map_of(&mut sim, lanes[0]);
    assert!(shares(&founded).values().all(|(_, led)| *led == 2), "{founded:?}");
    sim.run_for(Duration::from_secs(15));
    let later = map_of(&mut sim, lanes[0]);
    let terms = |map: &Map| -> Vec<(u64, u64)> { map.shards.iter().map(|shard| (shard.leader, shard.term)).collect() };
    assert_eq!(terms(&later), terms(&founded));
}

#[test]
fn the_controller_outlives_its_leader() {
    let (mut sim, lanes) = cluster(9, 3, 3);
    eventually(&mut sim, |sim| {
        let records = order(sim, lanes[0], Verb::Records, &[]);
        let records = Records::decode(&records).unwrap();
        (records.controller()?.targets.len() == 3).then_some(())
    });
    sim.run_for(Duration::from_secs(3));
    sim.kill(0, Kill::Process);
    eventually(&mut sim, |sim| {
        let response = ask(sim, lanes[1], Verb::Drain, &node_body(2));
        (status(&response) == Status::Ok).then_some(())
    });
    let progress = order(&mut sim, lanes[2], Verb::Progress, &[]);
    assert!([2, 3].contains(&Progress::decode(&progress).unwrap().leader));
}

/// Whether every shard has a leader, as the node of `lane` sees it.
fn is_led(sim: &mut Sim, lane: Lane) -> bool {
    map_of(sim, lane).shards.iter().all(|shard| shard.leader != 0)
}

/// Nodes that keep nothing take every shard that two of them shared with them when they restart at once.
#[test]
fn shards_that_lost_their_majority_begin_anew_when_that_is_asked_for() {
    let mut setup = setup(1);
    setup.replication.as_mut().unwrap().durability = Durability::Memory;
    // A moment after they were created anew all nodes restart, and what had begun is lost as well.
    for (seed, restart_after_ms) in [
        (31, None),
        (32, Some(1)),
        (33, Some(30)),
        (34, Some(100)),
        (35, Some(400)),
    ] {
        let (mut sim, lanes) = cluster_of(&setup, seed, 3, 3);
        write_all(&mut sim, &lanes, 0);
        let epochs = |map: &Map| -> Vec<u32> { map.shards.iter().map(|shard| shard.epoch).collect() };
        let before = epochs(&map_of(&mut sim, lanes[0]));
        let survivor = seed as usize % 3;
        let restart = |sim: &mut Sim, nodes: &[usize]| {
            for node in nodes {
                sim.kill(*node, Kill::Process);
            }
            for node in nodes {
                sim.start(*node);
            }
            lanes_to(sim, 3)
        };
        let others: Vec<usize> = (0..3).filter(|node| *node != survivor).collect();
        let mut lanes = restart(&mut sim, &others);
        sim.run_for(Duration::from_secs(9));
        let early = ask(&mut sim, lanes[survivor], Verb::Recover, &[]);
        assert_ne!(status(&early), Status::Ok, "an election may still help");
        let recover = |sim: &mut Sim, lane| {
            let answer = ask(sim, lane, Verb::Recover, &[]);
            (status(&answer) == Status::Ok).then(|| answer.body.len())
        };
        // Shards do not all count as lost at the same moment.
        let mut recovered = 0;
        eventually(&mut sim, |sim| {
            recovered += recover(sim, lanes[survivor])?;
            (recovered >= 2 * usize::from(SHARDS)).then_some(())
        });
        assert_eq!(recovered, 2 * usize::from(SHARDS));
        if let Some(after_ms) = restart_after_ms {
            sim.run_for(Duration::from_millis(after_ms));
            lanes = restart(&mut sim, &[0, 1, 2]);
            eventually(&mut sim, |sim| {
                recover(sim, lanes[0]);
                is_led(sim, lanes[0]).then_some(())
            });
        }
        let map = settled(&mut sim, lanes[0], 3);
        let raised = epochs(&map);
        // What had not begun yet when all restarted was not lost again.
        let most = 1 + u32::from(restart_after_ms.is_some());
        let mut both = before.iter().zip(&raised);
        assert!(
            both.all(|(before, raised)| (before + 1..=before + most).contains(raised)),
            "seed {seed}: {raised:?}"
        );
        assert_eq!(read(&mut sim, &lanes, 0, b"key-0"), None, "it is lost, and said to be");
        write_all(&mut sim, &lanes, 0);
        // Whoever formed a group has nothing when it comes back, and does not form it again.
        for node in 0..3 {
            sim.run_for(Duration::from_secs(5));
            lanes = restart(&mut sim, &[node]);
            settled(&mut sim, lanes[(node + 1) % 3], 3);
            assert_all(&mut sim, &lanes, (node + 1) % 3);
        }
        assert_eq!(epochs(&map_of(&mut sim, lanes[0])), raised, "seed {seed}");
    }
}

/// Every shard of a core shares its journal, and what a shard without a majority has of its log cannot go.
#[test]
fn a_shard_without_a_majority_does_not_stop_the_others() {
    let (mut sim, lanes) = cluster(41, 4, 3);
    write_all(&mut sim, &lanes, 0);
    let map = settled(&mut sim, lanes[0], 3);
    let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
    let key_of = |shard: usize| {
        let mut keys = (0..).map(|number| format!("more-{number}").into_bytes());
        keys.find(|key| usize::from(table.shard_of(key)) == shard).unwrap()
    };
    let lost = 0;
    let leader = map.shards[0].leader;
    let others = map.shards[lost].replicas.iter().map(|replica| replica.node);
    let dead: Vec<u64> = others.filter(|node| *node != leader).collect();
    let is_served = |shard: &generation_proto::map::Shard| {
        let left = shard.replicas.iter().filter(|replica| !dead.contains(&replica.node));
        left.count() == 2
    };
    let served = map.shards.iter().position(is_served).unwrap();
    for node in &dead {
        sim.kill(*node as usize - 1, Kill::Power);
    }
    // Its leader does not know yet, and appends what nobody will ever commit.
    let survivor = leader as usize - 1;
    let put = Operation::Put {
        key: &key_of(lost),
        value: b"in doubt",
    };
    send(&mut sim, lanes[survivor], put, RequestOptions::default());
    until(&mut sim, lanes[survivor], |map| {
        let leader = map.shards[served].leader;
        leader != 0 && !dead.contains(&leader)
    });
    // Many times what a journal holds.
    let key = key_of(served);
    for number in 0..100 {
        write(&mut sim, &lanes, survivor, &key, &vec![number; 20_000]);
    }
    for node in &dead {
        sim.start(*node as usize - 1);
    }
    let lanes = lanes_to(&mut sim, 4);
    settled(&mut sim, lanes[survivor], 3);
    assert_all(&mut sim, &lanes, survivor);
    assert_eq!(read(&mut sim, &lanes, survivor, &key).unwrap(), vec![99; 20_000]);
}

#[test]
fn nodes_that_do_not_belong_are_told_why() {
    let (mut sim, lanes) = cluster(10, 3, 3);
    let info = NodeInfo {
        records: 0,
        ..describe(&mut sim, lanes[2])
    };
    let mut refused = |info: &NodeInfo, part: &str| {
        let mut body = BytesMut::new();
        info.encode(&mut body);
        let response = ask(&mut sim, lanes[0], Verb::Join, &body);
        assert_eq!(status(&response), Status::InvalidArgument, "{info:?}");
        let message = response.message.unwrap();
        assert!(message.contains(part), "{message}");
    };
    refused(
        &NodeInfo {
            cluster: "other".into(),
            ..info.clone()
        },
        "other",
    );
    refused(
        &NodeInfo {
            cluster_id: 77,
            ..info.clone()
        },
        "cluster",
    );
    refused(
        &NodeInfo {
            directory: 77,
            ..info.clone()
        },
        "directory",
    );
    refused(
        &NodeInfo {
            node: 9,
            ..info.clone()
        },
        "directory",
    );
    refused(
        &NodeInfo {
            node: 9,
            directory: 88,
            ..info.clone()
        },
        "address",
    );
    refused(
        &NodeInfo {
            shards: 3,
            node: 9,
            ..info.clone()
        },
        "shards = 6",
    );
    refused(
        &NodeInfo {
            is_managed: false,
            node: 9,
            ..info.clone()
        },
        "cluster.id",
    );
    let again = ask(&mut sim, lanes[1], Verb::Found, &[0; 16]);
    assert_eq!(status(&again), Status::InvalidArgument);
    // Saying the same again changes nothing.
    let mut body = BytesMut::new();
    info.encode(&mut body);
    let before = describe(&mut sim, lanes[0]).records;
    order(&mut sim, lanes[0], Verb::Join, &body);
    assert_eq!(describe(&mut sim, lanes[0]).records, before);
}

#[test]
fn two_clusters_founded_apart_are_never_one() {
    let mut sim = Sim::new(12, Weather::default());
    let nodes: Vec<usize> = (0..2).map(|_| sim.node(&setup(1))).collect();
    let lanes: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
    for lane in &lanes {
        found(&mut sim, *lane, 3);
    }
    let mut body = BytesMut::new();
    describe(&mut sim, lanes[1]).encode(&mut body);
    let refused = ask(&mut sim, lanes[0], Verb::Join, &body);
    assert_eq!(status(&refused), Status::InvalidArgument);
    assert!(refused.message.unwrap().contains("separately bootstrapped"));
    let records = order(&mut sim, lanes[0], Verb::Records, &[]);
    let refused = ask(&mut sim, lanes[1], Verb::Adopt, &records);
    assert_eq!(status(&refused), Status::InvalidArgument, "{:?}", refused.message);
    settled(&mut sim, lanes[1], 1);
}

#[test]
fn a_node_without_a_cluster_says_so_and_forms_none_by_itself() {
    let mut sim = Sim::new(11, Weather::default());
    for _ in 0..3 {
        sim.node(&setup(1));
    }
    let lane = admin(&mut sim, 0);
    sim.run_for(Duration::from_secs(20));
    assert!(map_of(&mut sim, lane).shards.iter().all(|shard| shard.leader == 0));
    let refused = ask(&mut sim, lane, Verb::Drain, &node_body(1));
    assert_eq!(status(&refused), Status::InvalidArgument);
    assert!(refused.message.unwrap().contains("cluster init"));
    let client = sim.client(generation_quic::Limits::default());
    let plain = lane_of(&mut sim, client, 0);
    assert_eq!(
        status(&ask(&mut sim, plain, Verb::Describe, &[])),
        Status::PermissionDenied
    );
}

#[test]
fn a_cluster_grows_from_one_node_to_three_and_keeps_what_it_has() {
    for cores in [1, 2] {
        let mut sim = Sim::new(3, Weather::default());
        let nodes: Vec<usize> = (0..3).map(|_| sim.node(&setup(cores))).collect();
        let lanes: Vec<Lane> = nodes.iter().map(|node| admin(&mut sim, *node)).collect();
        assert_eq!(describe(&mut sim, lanes[0]).records, 0);
        found(&mut sim, lanes[0], 3);
        settled(&mut sim, lanes[0], 1);
        put(&mut sim, lanes[0], b"key", b"value");
        join(&mut sim, lanes[0], lanes[1]);
        join(&mut sim, lanes[0], lanes[2]);
        let map = settled(&mut sim, lanes[0], 3);
        assert_eq!(map.nodes.len(), 3);
        let table = SlotTable::new(&map.ranges, map.shards.len()).unwrap();
        let leader = map.shards[usize::from(table.shard_of(b"key"))].leader;
        let lane = lanes[leader as usize - 1];
        assert_eq!(get(&mut sim, lane, b"key").as_deref(), Some(&b"value"[..]));
        // The one that founded it may go.
        eventually(&mut sim, |sim| {
            (0..SHARDS)
                .all(|shard| stat(sim, lanes[1], &format!("shard.{shard}.voters")) == 3)
                .then_some(())
        });
        sim.kill(0, Kill::Process);
        let map = eventually(&mut sim, |sim| {
            let map = map_of(sim, lanes[1]);
            map.shards
                .iter()
                .all(|shard| ![0, 1].contains(&shard.leader))
                .then_some(map)
        });
        let leader = map.shards[usize::from(table.shard_of(b"key"))].leader;
        let lane = lanes[leader as usize - 1];
        assert_eq!(get(&mut sim, lane, b"key").as_deref(), Some(&b"value"[..]));
    }
}
