//! Defects of the controller that the simulator once found. See `regressions.rs` at the root of this suite.

mod splits;

use generation_proto::cluster::encode_setting;
use generation_sim::{DiskWeather, Host};

use super::disks::{progress, records};
use super::*;

pub(super) fn set_replication(sim: &mut Sim, lane: Lane, replicas: u8) {
    let mut body = BytesMut::new();
    encode_setting("replication", &replicas.to_string(), &mut body);
    order(sim, lane, Verb::Configure, &body);
}

/// Keeps a member of the controller away until another node has replaced it. On its return it must learn the newer records.
fn replaced_member_catches_up(is_leader: bool, leave: impl Fn(&mut Sim, usize), come_back: impl Fn(&mut Sim, usize)) {
    let (mut sim, lanes) = cluster(71, 4, 3);
    sim.run_for(Duration::from_secs(5));
    let leader = progress(&mut sim, lanes[0]).leader;
    let members = |sim: &mut Sim, lane| records(sim, lane).controller().unwrap().targets.clone();
    let is_chosen = |node: &u64| (*node == leader) == is_leader;
    let absent = members(&mut sim, lanes[0]).into_iter().find(is_chosen).unwrap();
    let node = absent as usize - 1;
    let witness = lanes[absent as usize % 4];
    leave(&mut sim, node);
    eventually(&mut sim, |sim| (!members(sim, witness).contains(&absent)).then_some(()));
    sim.run_for(Duration::from_secs(5));
    let newest = describe(&mut sim, witness).records;
    come_back(&mut sim, node);
    let lane = admin(&mut sim, node);
    eventually(&mut sim, |sim| (describe(sim, lane).records >= newest).then_some(()));
}

/// A node that was removed from the controller while it was cut off took itself for a member, and asked nobody for newer records.
#[test]
fn a_node_that_does_not_keep_the_records_any_more_learns_that() {
    let cut_off = |sim: &mut Sim, node| sim.partition(&[Host::Node(node)], &[0, 1, 2, 3].map(Host::Node));
    guards_against(Mutant::MemberNeverPulls, || {
        replaced_member_catches_up(false, cut_off, |sim, _| sim.heal());
    });
}

/// The controller's leader was suspended and replaced. It believed that it still led, and asked nobody for newer records.
#[test]
fn who_led_the_controller_learns_that_it_was_replaced() {
    guards_against(Mutant::MemberNeverPulls, || {
        replaced_member_catches_up(true, |sim, node| sim.freeze(node, true), Sim::thaw);
    });
}

/// A shard that was to have one replica, on a leaving node, was led from elsewhere. Leaving nodes got no leaderships, so it never moved.
#[test]
fn a_shard_goes_to_a_node_that_leaves_before_it_goes_from_there() {
    guards_against(Mutant::LeavingNeverLeads, || {
        let (mut sim, lanes) = cluster(72, 3, 3);
        write_all(&mut sim, &lanes, 0);
        // It leads nothing when the only replicas of some shards are assigned to it.
        order(&mut sim, lanes[0], Verb::Drain, &node_body(3));
        until(&mut sim, lanes[0], |map| shares(map)[&3].1 == 0);
        set_replication(&mut sim, lanes[0], 1);
        eventually(&mut sim, |sim| {
            let records = records(sim, lanes[0]);
            records.shards().any(|shard| shard.targets == [3]).then_some(())
        });
        order(&mut sim, lanes[0], Verb::Decommission, &node_body(3));
        until(&mut sim, lanes[0], |map| map.nodes.len() == 2);
        assert_all(&mut sim, &lanes, 0);
    });
}

/// A node joined while its disk was full. It had the records only in memory, and knew nobody after its next start.
#[test]
fn a_node_joins_when_it_can_keep_the_records() {
    guards_against(Mutant::JoinUnpersisted, || {
        let (mut sim, lanes) = cluster(73, 1, 1);
        let node = sim.node(&setup(1));
        let newcomer = admin(&mut sim, node);
        let mut body = BytesMut::new();
        describe(&mut sim, newcomer).encode(&mut body);
        order(&mut sim, lanes[0], Verb::Join, &body);
        let records = order(&mut sim, lanes[0], Verb::Records, &[]);
        sim.set_disk_weather(node, |disk| disk.capacity_bytes = 0);
        assert_eq!(
            status(&ask(&mut sim, newcomer, Verb::Adopt, &records)),
            Status::DiskFailed
        );

        sim.set_disk_weather(node, |disk| *disk = DiskWeather::default());
        eventually(&mut sim, |sim| {
            (status(&ask(sim, newcomer, Verb::Adopt, &records)) == Status::Ok).then_some(())
        });
        sim.partition(&[Host::Node(0)], &[Host::Node(node)]);
        sim.kill(node, Kill::Power);
        sim.start(node);
        let newcomer = admin(&mut sim, node);
        assert!(describe(&mut sim, newcomer).records > 0);
    });
}

/// A disk failed while the controller's journal was created, which the simulator took for a defect of the node.
#[test]
fn a_disk_may_fail_while_the_controllers_journal_is_made() {
    let mut sim = Sim::new(75, Weather::default());
    sim.node(&setup(1));
    sim.until(|sim| {
        let paths = sim.disk_image(0).paths();
        paths.iter().any(|path| path.contains("controller")).then_some(())
    });
    sim.fail_syncs(0, 1);
    sim.run_for(Duration::from_secs(1));
    assert!(!sim.is_up(0), "the node started on a failing disk");

    sim.start(0);
    let lanes = [admin(&mut sim, 0)];
    found(&mut sim, lanes[0], 1);
    settled(&mut sim, lanes[0], 1);
    write_all(&mut sim, &lanes, 0);
    assert_all(&mut sim, &lanes, 0);
}

/// A repeated request to decommission a node arrived after that node had been resumed, and it left for good.
#[test]
fn a_node_that_was_resumed_does_not_leave_by_an_order_that_is_late() {
    guards_against(
        Mutant::LateOrderObeyed,
        an_order_that_is_asked_twice_does_not_undo_the_next_one,
    );
}

/// A node that knew of its removal still forwarded writes. They left on connections that its peers were about to
/// refuse, and so ended in doubt.
#[test]
fn a_removed_node_refuses_writes_instead_of_leaving_them_in_doubt() {
    let setup = NodeSetup {
        forwards: true,
        ..setup(1)
    };
    let (mut sim, lanes) = cluster_of(&setup, 76, 4, 3);
    write_all(&mut sim, &lanes, 0);
    order(&mut sim, lanes[0], Verb::Decommission, &node_body(4));
    sim.until(|sim| sim.peers(3, 0).is_expelled().then_some(()));
    let mut sent = Vec::new();
    for number in 0..1_000_u32 {
        let key = &number.to_be_bytes();
        let put = Operation::Put { key, value: b"v" };
        sent.push(send(&mut sim, lanes[3], put, RequestOptions::default()));
        sim.run_for(Duration::from_micros(300));
    }
    for id in sent {
        let status = status(&wait(&mut sim, lanes[3], id));
        assert!(matches!(status, Status::NoQuorum | Status::Busy), "{status}");
    }
}
