//! What nodes tell an administrator: whether a change may have been made, what is stuck, and that they were removed.

use generation_proto::cluster::encode_setting;
use generation_proto::map::NodeState as Liveness;
use generation_sim::Host;

use super::disks::progress;
use super::*;

fn setting() -> BytesMut {
    let mut body = BytesMut::new();
    encode_setting("replace_after", "5m", &mut body);
    body
}

fn lists_only_itself_as_down(sim: &mut Sim, lane: Lane, node: u64) -> Option<()> {
    let map = map_of(sim, lane);
    let down = map.nodes.iter().filter(|node| node.state == Liveness::Down);
    down.map(|node| node.id).eq([node]).then_some(())
}

#[test]
fn a_removed_node_sends_its_clients_to_the_members() {
    // The lower id of two dials first.
    for (removed, member) in [(1, 3), (4, 0)] {
        let (mut sim, lanes) = cluster_of(&setup(2), 81, 4, 3);
        let index = removed as usize - 1;
        order(&mut sim, lanes[member], Verb::Decommission, &node_body(removed));
        until(&mut sim, lanes[member], |map| map.nodes.len() == 3);
        for _ in 0..2 {
            let lane = admin(&mut sim, index);
            eventually(&mut sim, |sim| lists_only_itself_as_down(sim, lane, removed));
            sim.run_for(Duration::from_secs(6));
            let lane = admin(&mut sim, index);
            assert!(lists_only_itself_as_down(&mut sim, lane, removed).is_some());
            let refused = ask(&mut sim, lane, Verb::Configure, &setting());
            assert_eq!(status(&refused), Status::ShuttingDown);
            sim.kill(index, Kill::Process);
            sim.start(index);
        }
    }
}

#[test]
fn a_change_whose_reply_from_the_controller_is_lost_is_in_doubt() {
    let (mut sim, lanes) = cluster(82, 3, 3);
    let asked = progress(&mut sim, lanes[0]).leader as usize % 3;
    sim.cut(&[0, 1, 2].map(Host::Node), &[Host::Node(asked)]);
    let lost = ask(&mut sim, lanes[asked], Verb::Configure, &setting());
    assert_eq!(status(&lost), Status::InDoubt);
    // By now it knows that it reaches nobody, and sends nothing.
    let unsent = ask(&mut sim, lanes[asked], Verb::Configure, &setting());
    assert_eq!(status(&unsent), Status::NoQuorum);
}

#[test]
fn a_transfer_of_leadership_is_not_stuck() {
    let (mut sim, lanes) = cluster(83, 3, 3);
    for node in 1..=3 {
        for verb in [Verb::Drain, Verb::Resume] {
            order(&mut sim, lanes[0], verb, &node_body(node));
            for _ in 0..100 {
                assert_eq!(progress(&mut sim, lanes[0]).stuck, [""; 0]);
                sim.run_for(Duration::from_millis(20));
            }
        }
    }
}

#[test]
fn a_shard_that_stays_without_a_leader_is_stuck() {
    let (mut sim, lanes) = cluster(84, 3, 1);
    until(&mut sim, lanes[0], |map| {
        map.shards.iter().any(|shard| shard.leader == 3)
    });
    sim.run_for(Duration::from_secs(10));
    sim.kill(2, Kill::Process);
    eventually(&mut sim, |sim| {
        let stuck = progress(sim, lanes[0]).stuck;
        stuck.iter().any(|line| line.contains("has no leader")).then_some(())
    });
}
