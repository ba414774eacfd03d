//! Linearizable reads at a follower, which forms a majority with the leader where there are three voters.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use generation_env::Environment as _;
use generation_env::types::ids::PeerId;
use generation_proto::{Operation, Status};
use generation_sim::Host;

use crate::common::*;
use crate::mistakes::setup;

/// A cluster of one shard with the key `k`. Its nodes, the leader first.
fn cluster<const N: usize>() -> (Cluster, [usize; N]) {
    let mut cluster = Cluster::new(1, setup(N));
    let leader = cluster.leader();
    let lane = cluster.lane(leader);
    put(&mut cluster.sim, lane, b"k", b"old");
    (cluster, std::array::from_fn(|offset| (leader + offset) % N))
}

/// Peer messages that a node has sent to another.
fn messages(cluster: &Cluster, from: usize, to: usize) -> u64 {
    cluster.sim.peers(from, 0).stats(to as u64 + 1).unwrap().messages_sent
}

#[test]
fn a_read_takes_one_call_to_the_leader_and_nothing_of_the_other_follower() {
    let (mut cluster, [leader, follower, other]) = cluster();
    let lane = cluster.lane(follower);
    let links = [(follower, leader), (leader, follower), (leader, other)];
    let before = links.map(|(from, to)| messages(&cluster, from, to));
    for _ in 0..200 {
        assert_eq!(get(&mut cluster.sim, lane, b"k").unwrap(), b"old");
    }
    let sent = [0, 1, 2].map(|link| messages(&cluster, links[link].0, links[link].1) - before[link]);
    assert!(sent[0] < 230 && sent[1] < 230 && sent[2] < 30, "{sent:?}");
}

/// The slower follower's entries are held back, and so are both followers' commit notifications.
#[test]
fn a_read_sees_the_last_write_without_waiting_for_what_is_held_back() {
    let (mut cluster, [leader, followers @ ..]) = cluster::<3>();
    let writer = cluster.lane(leader);
    let readers = followers.map(|node| cluster.lane(node));
    let sim = &mut cluster.sim;
    let timed = |sim: &mut generation_sim::Sim, lane, value: &[u8]| {
        let begun = sim.now();
        assert_eq!(get(sim, lane, b"k").unwrap(), value);
        sim.now() - begun
    };
    let at_rest = (0..5).map(|_| timed(sim, readers[0], b"old")).max().unwrap();
    for round in 0..40 {
        (0..5).for_each(|_| drop(put(sim, writer, b"k", &[round])));
        let took = timed(sim, readers[usize::from(round % 2)], &[round]);
        assert!(took < 3 * at_rest, "round {round}: {took:?}, and {at_rest:?} at rest");
    }
}

/// A follower and its leader are suspended while the others elect and write. Neither has learned of that when the follower is asked.
fn read_beside_a_deposed_leader<const N: usize>(suspended: usize) {
    let (mut cluster, nodes) = cluster::<N>();
    let (old, rest) = nodes.split_at(suspended);
    let lane = cluster.lane(nodes[1]);
    let others: Vec<Lane> = rest.iter().map(|node| cluster.lane(*node)).collect();
    let sim = &mut cluster.sim;
    assert_eq!(get(sim, lane, b"k").unwrap(), b"old");
    let hosts = |nodes: &[usize]| nodes.iter().copied().map(Host::Node).collect::<Vec<_>>();
    sim.partition(&hosts(old), &hosts(rest));
    for node in old {
        sim.freeze(*node, true);
    }
    let key = b"k";
    let value = b"new";
    eventually(sim, |sim| {
        let is_written = |lane: &Lane| status(&call(sim, *lane, Operation::Put { key, value })) == Status::Ok;
        others.iter().any(is_written).then_some(())
    });
    for node in old {
        sim.thaw(*node);
    }
    if suspended == 1 {
        sim.heal();
    }
    let read = call(sim, lane, Operation::Get { key });
    assert!(status(&read) != Status::Ok || read.body[..] == *value, "{read:?}");
}

#[test]
fn a_follower_and_its_leader_are_no_majority_of_five() {
    guards_against(Mutant::PairIsMajority, || read_beside_a_deposed_leader::<5>(2));
}

#[test]
fn a_follower_takes_no_read_index_from_the_leader_that_it_has_deposed() {
    read_beside_a_deposed_leader::<3>(1);
}

#[test]
fn a_leader_gives_a_read_index_only_to_a_voter_that_has_its_vote() {
    const FOLLOWER_KIND: u8 = 122;
    let (mut cluster, [leader, follower, other]) = cluster();
    let mut of = |node, name: &str| cluster.stat(node, &format!("shard.0.{name}")).unwrap();
    let term = of(leader, "term");
    let index = of(leader, "index");
    let led_by = of(leader, "replica");
    let asking = of(follower, "replica");
    let rounds = [
        (0_u16, [asking, term, led_by]),
        (0, [asking, term + 1, led_by]),
        (0, [asking, term - 1, led_by]),
        (0, [asking, term, asking]),
        (0, [asking + 99, term, led_by]),
        (0, [led_by, term, led_by]),
        (999, [asking, term, led_by]),
    ];
    let mut request = Vec::new();
    for (shard, numbers) in rounds {
        request.extend(shard.to_le_bytes());
        request.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
    }
    let sim = &mut cluster.sim;
    let mut ask = |node: usize| -> Vec<u64> {
        let to = PeerId {
            node: node as u64 + 1,
            core: 0,
        };
        let deadline = sim.env(follower, 0).now() + Duration::from_secs(1);
        let peers = sim.peers(follower, 0);
        let reply = Rc::new(Cell::new(None));
        let request = request.clone();
        let sink = Rc::clone(&reply);
        sim.spawn(follower, async move {
            sink.set(Some(peers.call(to, 0, FOLLOWER_KIND, request.into(), deadline).await));
        });
        let reply = eventually(sim, |_| reply.take()).unwrap();
        let indexes = reply
            .chunks(8)
            .map(|index| u64::from_le_bytes(index.try_into().unwrap()));
        indexes.collect()
    };
    assert_eq!(ask(leader), [index, 0, 0, 0, 0, 0, 0]);
    assert_eq!(ask(other), [0; 7]);
}
