//! Changes of a group's voters, with a fixed node list.

use std::collections::BTreeSet;
use std::time::Duration;

use generation_proto::{Operation, Status};
use generation_raft::runtime::{ambient, within};
use generation_raft::types::{Membership, Payload, Place, ReplicaId};
use generation_sim::{DiskImage, Host, Sim};
use openraft::ChangeMembers;

use super::replication::roles;
use crate::common::*;
use crate::mistakes::setup;

/// Has the leader begin a change that nobody asked for.
fn change(sim: &mut Sim, leader: usize, change: ChangeMembers<ReplicaId, Place>) {
    let replica = sim.replicas(leader)[0].replica(0).unwrap();
    let changing = async move { drop(replica.raft().change_membership(change, false).await) };
    let changing = within(ambient(sim.env(leader, 0).handle()), changing);
    sim.spawn(leader, changing);
}

fn replica_id(sim: &Sim, node: usize) -> Option<ReplicaId> {
    Some(sim.replicas(node).first()?.replica(0)?.config().id)
}

fn is_joint(sim: &Sim, node: usize) -> bool {
    sim.replicas(node)[0].replica(0).unwrap().is_between()
}

#[test]
fn a_founder_acknowledges_nothing_while_it_is_the_only_voter() {
    guards_against(Mutant::FewVoters, || {
        let mut cluster = Cluster::start(1, setup(3));
        let founder = cluster
            .sim
            .until(|sim| (0..3).find(|node| replica_id(sim, *node).is_some()));
        let hang = |cluster: &mut Cluster, is_hung| {
            for node in (0..3).filter(|node| *node != founder) {
                cluster.sim.set_disk_weather(node, |disk| disk.is_hung = is_hung);
            }
        };
        hang(&mut cluster, true);
        cluster.pass(5);
        assert_eq!(cluster.stat(founder, "shard.0.leads"), Some(1));
        assert_eq!(cluster.stat(founder, "shard.0.voters"), Some(1));
        let response = cluster.call(founder, Operation::Put { key: b"k", value: b"v" });
        assert_ne!(status(&response), Status::Ok);
        hang(&mut cluster, false);
        assert_eq!(cluster.fill("a", 1), 1);
    });
}

#[test]
fn a_new_leader_completes_the_change_that_its_predecessor_began() {
    guards_against(Mutant::JointLeft, || {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 1);
        let [leader, followers @ ..] = roles(&mut cluster);
        cluster.fill("a", 1);
        let sim = &mut cluster.sim;
        // No append is in flight when the replies are cut off.
        sim.run_for(Duration::from_millis(20));
        // One voter more or less would need no joint configuration.
        let voter = replica_id(sim, followers[0]).unwrap();
        change(sim, leader, ChangeMembers::ReplaceAllVoters(BTreeSet::from([voter])));
        sim.until(|sim| is_joint(sim, leader).then_some(()));
        // The leader never learns that the joint configuration is committed.
        sim.cut(&followers.map(Host::Node), &[Host::Node(leader)]);
        sim.until(|sim| followers.iter().all(|node| is_joint(sim, *node)).then_some(()));
        cluster.kill(leader);
        cluster.within(Duration::from_secs(10), |cluster| !is_joint(&cluster.sim, followers[0]));
    });
}

/// A leader that waits before a change may lose its leadership and regain it. The test appends what another leader would have left behind.
#[test]
fn a_change_is_given_up_if_the_members_have_changed_while_it_waited() {
    let mut cluster = Cluster::new(1, setup(3));
    cluster.fill("a", 1);
    let [leader, other, wiped] = roles(&mut cluster);
    cluster.kill(wiped);
    let sim = &mut cluster.sim;
    sim.replace_disk(wiped, DiskImage::default());
    sim.start(wiped);
    let learner = sim.until(|sim| replica_id(sim, wiped));
    // The promotion's probe entry and the joint configuration wait behind this write, so they are committed together.
    sim.set_disk_weather(other, |disk| disk.is_hung = true);
    let replica = sim.replicas(leader)[0].replica(0).unwrap();
    let writer = replica.clone();
    let writing = async move { drop(writer.raft().write_blank().await) };
    let writing = within(ambient(sim.env(leader, 0).handle()), writing);
    sim.spawn(leader, writing);
    sim.until(|sim| sim.replicas(leader)[0].is_changing(0).then_some(()));
    sim.run_for(Duration::from_millis(20));
    let members = replica.members();
    assert!(members.all.contains_key(&learner) && !members.voters.contains(&learner));
    let sets = vec![members.voters.clone(), BTreeSet::from([replica.config().id])];
    let joint = Membership::new(sets, members.all.clone()).unwrap();
    let appending = async move { drop(replica.raft().append_membership(joint, Payload::Blank, []).await) };
    let appending = within(ambient(sim.env(leader, 0).handle()), appending);
    sim.spawn(leader, appending);
    sim.until(|sim| is_joint(sim, leader).then_some(()));
    sim.run_for(Duration::from_millis(20));
    sim.set_disk_weather(other, |disk| disk.is_hung = false);
    sim.until(|sim| (!sim.replicas(leader)[0].is_changing(0)).then_some(()));
    let members = sim.replicas(leader)[0].replica(0).unwrap().members();
    assert!(is_joint(sim, leader) && !members.voters.contains(&learner));
    cluster.within(Duration::from_secs(20), |cluster| {
        let replica = cluster.sim.replicas(wiped)[0].replica(0);
        replica.is_some_and(|replica| replica.votes())
    });
}

/// A node was to have no replica and then one again. For a minute the leader waited for the learner that had left, and admitted no other.
#[test]
fn nobody_waits_for_a_learner_that_has_left() {
    guards_against(Mutant::LeftLearnerAwaited, || {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 1);
        let [leader, other, wiped] = roles(&mut cluster);
        cluster.kill(wiped);
        let sim = &mut cluster.sim;
        sim.replace_disk(wiped, DiskImage::default());
        sim.start(wiped);
        // It asks for its vote, and receives no entry.
        let learner = sim.until(|sim| replica_id(sim, wiped));
        sim.cut(&[leader, other].map(Host::Node), &[Host::Node(wiped)]);
        sim.run_for(Duration::from_millis(500));
        change(sim, leader, ChangeMembers::RemoveNodes(BTreeSet::from([learner])));
        sim.run_for(Duration::from_millis(100));
        sim.heal();
        cluster.within(Duration::from_secs(20), |cluster| {
            let replica = cluster.sim.replicas(wiped)[0].replica(0);
            replica.is_some_and(|replica| replica.config().id != learner && replica.votes())
        });
    });
}
