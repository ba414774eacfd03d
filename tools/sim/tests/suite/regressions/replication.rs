//! Elections, reads and evictions in a group with a fixed node list.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use generation_env::types::failpoints;
use generation_proto::{Consistency, Operation, RequestOptions, Status};
use generation_raft::runtime::{ambient, within};
use generation_sim::{Ambush, Host, Kill, Sim, Strike};

use crate::common::*;
use crate::mistakes::{disks, settings, setup};

/// The leader of three nodes, and its followers.
pub(super) fn roles(cluster: &mut Cluster) -> [usize; 3] {
    let leader = cluster.leader();
    [0, 1, 2].map(|offset| (leader + offset) % 3)
}

/// A founder lost power between creating its replica and bootstrapping the group. Nobody bootstrapped it afterwards.
#[test]
fn a_founder_dies_before_it_forms_its_group() {
    for point in [
        failpoints::GROUP_FORMED,
        failpoints::REPLICA_BEGUN,
        failpoints::FRAME_SYNCED,
    ] {
        let mut cluster = Cluster::start(1, setup(3));
        cluster.sim.ambush(Ambush {
            node: Some(0),
            point: Some(point.to_owned()),
            skip: 0,
            strike: Strike::Kill(Kill::Power),
        });
        cluster.sim.until(|sim| (!sim.is_up(0)).then_some(()));
        cluster.sim.start(0);
        cluster.wait_until_whole();
        assert_eq!(cluster.fill("a", 1), 1);
    }
}

/// The only replica with every entry was on a node whose clock was wrong, and such nodes did not campaign.
#[test]
fn a_node_with_a_wrong_clock_leads_where_nobody_else_can() {
    guards_against(Mutant::SkewedNeverCampaigns, || {
        let mut cluster = Cluster::new(1, setup(5));
        let leader = cluster.leader();
        let [skewed, witness, absent @ ..] = [1, 2, 3, 4].map(|offset| (leader + offset) % 5);
        cluster.sim.step_clock(skewed, 600_000);
        cluster.pass(5);
        for node in absent {
            cluster.kill(node);
        }
        assert_eq!(cluster.fill("a", 3), 3);
        // Without the skewed node these two cannot elect each other. They catch up with nobody, not even through a relay.
        let present = [leader, witness, skewed].map(Host::Node);
        cluster.sim.partition(&absent.map(Host::Node), &present);
        for node in absent {
            cluster.sim.start(node);
        }
        cluster.pass(3);
        cluster.kill(leader);
        cluster.kill(witness);
        cluster.sim.heal();
        assert_eq!(cluster.count("a", 3), 3);
    });
}

/// The age of a state was measured by a clock that stands still while the machine is suspended.
#[test]
fn a_state_grows_older_while_the_machine_is_suspended() {
    guards_against(Mutant::AgeForgotten, || {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 1);
        let [leader, follower, other] = roles(&mut cluster);
        let lane = cluster.lane(follower);
        let read = |cluster: &mut Cluster| {
            let options = RequestOptions {
                consistency: Consistency::Stale { max_age_ms: 3_000 },
                ..RequestOptions::default()
            };
            status(&call_with(
                &mut cluster.sim,
                lane,
                Operation::Get { key: b"a0" },
                options,
            ))
        };
        assert_eq!(read(&mut cluster), Status::Ok);
        cluster
            .sim
            .partition(&[Host::Node(follower)], &[leader, other].map(Host::Node));
        cluster.sim.freeze(follower, true);
        cluster.sim.run_for(Duration::from_secs(4));
        cluster.sim.thaw(follower);
        assert_eq!(read(&mut cluster), Status::TooStale);
    });
}

/// A new leader counted what it had applied, and not what its predecessor had left in the log: a full cache refused new keys.
#[test]
fn a_new_leader_does_not_refuse_what_a_cache_has_room_for() {
    guards_against(Mutant::InheritedUncounted, || {
        let mut setup = setup(3);
        setup.shard.max_records = Some(4);
        let mut cluster = Cluster::new(1, setup);
        let [leader, one, other] = roles(&mut cluster);
        cluster.fill("a", 2);
        cluster.pass(1);
        let lanes = [leader, one, other].map(|node| cluster.lane(node));
        let put = |key| Operation::Put { key, value: b"v" };

        // One follower appends two more keys, and never learns that they are committed.
        cluster.fill("a", 1);
        cluster.sim.run_for(Duration::from_millis(20));
        cluster.sim.cut(&[Host::Node(one)], &[Host::Node(leader)]);
        cluster.sim.partition(&[Host::Node(other)], &[Host::Node(leader)]);
        for key in [b"b0", b"b1"] {
            send(&mut cluster.sim, lanes[0], put(key), RequestOptions::default());
        }
        cluster.sim.run_for(Duration::from_millis(50));
        cluster.cut_power(leader);

        // The next leader takes a write before it has committed an entry of its own.
        let delay = Duration::from_millis(30);
        cluster.sim.slow_link(&[Host::Node(one)], &[Host::Node(other)], delay);
        cluster.sim.slow_link(&[Host::Node(other)], &[Host::Node(one)], delay);
        let place = cluster.sim.until(|sim| {
            let leads = |node| sim.replicas(node)[0].replica(0).is_some_and(|replica| replica.leads());
            [one, other].into_iter().position(leads)
        });
        let response = call(&mut cluster.sim, lanes[1 + place], put(b"c0"));
        assert_eq!(status(&response), Status::Ok, "{:?}", response.message);
        assert_eq!(cluster.count("b", 2), 2, "the old leader's last writes were inherited");
    });
}

/// The target of a leader transfer had just stopped. The leader took no more writes, and as the shard was idle nobody campaigned.
#[test]
fn a_leadership_that_nobody_takes_is_offered_again() {
    guards_against(Mutant::TransferNotRepeated, || {
        let mut cluster = Cluster::new(1, setup(3));
        cluster.fill("a", 1);
        cluster.pass(10);
        let [leader, target, _] = roles(&mut cluster);
        let id = cluster.stat(target, "shard.0.replica");
        let term = cluster.stat(leader, "shard.0.term");
        cluster.kill(target);
        cluster.pass(10);
        let replica = cluster.sim.replicas(leader)[0].replica(0).unwrap();
        let transfer = async move { replica.hand_over(id.unwrap()).await.unwrap() };
        let transfer = within(ambient(cluster.sim.env(leader, 0).handle()), transfer);
        cluster.sim.spawn(leader, transfer);
        cluster.pass(5);
        assert!(cluster.stat(leader, "shard.0.term") > term, "nobody was elected");
        assert_eq!(cluster.fill("b", 1), 1);
    });
}

/// A node with a mistyped budget led a shard before its first write, while no majority of equal files was known, and imposed that budget.
#[test]
fn an_empty_shard_does_not_take_the_budget_of_one_file() {
    guards_against(
        Mutant::OwnFileImposed,
        settings::without_a_majority_of_equal_files_an_empty_shard_takes_the_most_lenient,
    );
}

/// One of two voters was rolled back and discarded its replica. The other had no majority to admit a new one.
#[test]
fn a_rolled_back_voter_that_its_group_needs_is_not_discarded() {
    guards_against(
        Mutant::NeededVoterDiscarded,
        disks::one_of_two_voters_that_was_rolled_back_catches_up_under_its_old_id,
    );
}

/// A founder was rolled back to when it was the only voter. It elected itself, and kept the other two from electing a leader.
#[test]
fn a_rolled_back_founder_does_not_elect_itself() {
    guards_against(
        Mutant::FounderUndeferred,
        disks::a_founder_that_was_rolled_back_to_a_group_of_one_follows_the_others,
    );
}

/// openraft ends its backoff from a follower when an append succeeds, and not when a snapshot does.
#[test]
fn a_follower_that_has_caught_up_by_a_snapshot_gets_the_next_entry_at_once() {
    guards_against(Mutant::BackoffKept, || {
        let mut cluster = Cluster::new(1, setup(3));
        let [leader, absent, other] = roles(&mut cluster);
        crate::replicated::catch_up_by_snapshot(&mut cluster, leader, absent);
        cluster.sim.freeze(other, false);
        let lane = cluster.lane(leader);
        let begun = cluster.sim.now();
        put(&mut cluster.sim, lane, b"k", b"v");
        let took = cluster.sim.now() - begun;
        assert!(took < Duration::from_millis(100), "{took:?}");
    });
}

/// A simulated client took the writes that a stopping node had left unanswered for in doubt.
#[test]
fn what_a_stopping_node_leaves_unanswered_was_not_executed() {
    guards_against(Mutant::ShutdownUnheeded, || {
        let mut cluster = Cluster::new(1, setup(3));
        let leader = cluster.leader();
        let lane = cluster.lane(leader);
        let sim = &mut cluster.sim;
        sim.stop(leader);
        let mut sent = Vec::new();
        while !sim.clients[lane.client].is_shut_down(lane.key) {
            assert!(
                sent.len() < 5_000,
                "the client never learns that the node has shut down"
            );
            let incr = Operation::Incr { key: b"n", delta: 1 };
            sent.push(send(sim, lane, incr, RequestOptions::default()));
            sim.run_for(Duration::from_micros(20));
        }
        let answers = sent
            .iter()
            .filter_map(|id| sim.clients[lane.client].response(lane.key, *id));
        let answers: Vec<Status> = answers.map(|answer| status(&answer)).collect();
        assert!(answers.len() < sent.len(), "all {} were answered", sent.len());
        assert!(!answers.contains(&Status::InDoubt), "{answers:?}");
        cluster.kill(leader);
        let executed = answers.iter().filter(|answer| **answer == Status::Ok).count();
        let counter = String::from_utf8(cluster.get("n").body.to_vec()).unwrap();
        assert_eq!(counter.parse().unwrap_or(0), executed);
    });
}

#[test]
fn a_read_does_not_share_a_confirmation_that_began_before_it() {
    guards_against(Mutant::ReadSharesLate, || {
        let mut cluster = Cluster::new(1, setup(3));
        let [leader, follower, _] = roles(&mut cluster);
        let writer = cluster.lane(leader);
        let sim = &mut cluster.sim;
        put(sim, writer, b"k", b"old");
        sim.slow_link(
            &[Host::Node(leader)],
            &[Host::Node(follower)],
            Duration::from_millis(50),
        );
        let read = |sim: &mut Sim| {
            let replica = sim.replicas(follower)[0].replica(0).unwrap();
            let seen = Rc::new(Cell::new(None));
            let result = Rc::clone(&seen);
            let read = async move {
                replica.linearize().await.unwrap();
                let value = replica
                    .machine()
                    .with(|machine| Some(machine.shard().peek(b"k")?.value.to_vec()));
                result.set(value);
            };
            sim.spawn(follower, within(ambient(sim.env(follower, 0).handle()), read));
            seen
        };
        read(sim);
        sim.run_for(Duration::from_millis(5));
        // The leader's reply to the first read is on its way.
        put(sim, writer, b"k", b"new");
        let second = read(sim);
        assert_eq!(sim.until(|_| second.take()), b"new");
    });
}

#[test]
fn an_entry_that_was_read_from_a_snapshot_expires() {
    guards_against(Mutant::TtlNotInSnapshot, || {
        let mut cluster = Cluster::new(1, setup(1));
        cluster.put_for("brief", 20_000);
        let admin = crate::replicated::admin(&mut cluster.sim, 0);
        let taken = call(&mut cluster.sim, admin, Operation::TakeSnapshot { shard: 0 });
        assert_eq!(status(&taken), Status::Ok);
        cluster.restart_with(0, |_| {});
        assert_eq!(status(&cluster.get("brief")), Status::Ok);
        cluster.pass(20);
        assert_eq!(status(&cluster.get("brief")), Status::NotFound);
    });
}
