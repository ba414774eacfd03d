//! Reads on a leader's lease: which reads use one, and everything that ends it.

use std::time::Duration;

use generation_engine::databases::{LeaseUse, Retention};
use generation_engine::slots::{Slots, slot_of};
use generation_engine::split::Split;
use generation_proto::{Operation, RequestOptions, Status, format};
use generation_raft::replica::Replica;
use generation_raft::runtime::{ambient, within};
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::SCENARIOS;
use generation_sim::{DiskImage, Host, NodeSetup, OldRelease, Resp, Weather};
use openraft::ChangeMembers;

use crate::common::*;
use crate::unconfirmed::{self as redis, isolate};

const MS: Duration = Duration::from_millis(1);
const GET: Operation<'_> = Operation::Get { key: b"key" };

fn setup() -> NodeSetup {
    let mut setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(1 << 20, 8, 1 << 20)),
        redis_timeout: Some(Duration::from_secs(20)),
        ..NodeSetup::default()
    };
    setup.replication.as_mut().unwrap().timing.lease_reads = None;
    setup.databases[0].lease = LeaseUse::On;
    setup.databases[1].retention = Retention::Evict;
    (setup.databases[2].retention, setup.databases[2].lease) = (Retention::NoEvict, LeaseUse::On);
    setup.databases[3].lease = LeaseUse::Off;
    setup
}

fn of_format_11() -> NodeSetup {
    NodeSetup {
        old_release: Some(OldRelease {
            format: format::PINS,
            until: Duration::MAX,
        }),
        ..setup()
    }
}

/// The reads that a node has answered on a lease, and after a round.
fn counts(cluster: &mut Cluster, node: usize) -> [u64; 2] {
    ["lease", "round"].map(|how| cluster.stat(node, &format!("node.reads_by_{how}")).unwrap())
}

/// A cluster whose leader has just earned a lease and used it, with that leader and its followers.
fn leased() -> (Cluster, usize, [usize; 2]) {
    let mut cluster = Cluster::new(1, setup());
    cluster.pass(5);
    let leader = cluster.leader();
    let lanes = [0, 1, 2].map(|node| cluster.lane(node));
    put(&mut cluster.sim, lanes[leader], b"key", b"old");
    cluster.sim.run_for(20 * MS);
    for _ in 0..2 {
        assert_eq!(&cluster.call(leader, GET).body[..], b"old");
    }
    assert_eq!(counts(&mut cluster, leader), [1, 1]);
    (cluster, leader, [1, 2].map(|step| (leader + step) % 3))
}

/// Has one of some nodes replace the value, and returns how long that took.
fn overwrite(cluster: &mut Cluster, nodes: [usize; 2]) -> Duration {
    let start = cluster.sim.now();
    let write = Operation::Put {
        key: b"key",
        value: b"new",
    };
    while !nodes
        .iter()
        .any(|node| status(&cluster.call(*node, write)) == Status::Ok)
    {
        cluster.sim.run_for(MS);
        assert!(cluster.sim.now() < start + 5_000 * MS);
    }
    cluster.sim.now() - start
}

fn replica(cluster: &Cluster, node: usize) -> Replica {
    cluster.sim.replicas(node)[0].replica(0).unwrap()
}

fn spawn(cluster: &mut Cluster, node: usize, task: impl Future<Output = ()> + 'static) {
    let task = within(ambient(cluster.sim.env(node, 0).handle()), task);
    cluster.sim.spawn(node, task);
}

#[test]
fn steady_reads_renew_the_lease_in_the_background() {
    let (mut cluster, leader, _) = leased();
    for _ in 0..100 {
        cluster.sim.run_for(10 * MS);
        cluster.call(leader, GET);
    }
    assert_eq!(counts(&mut cluster, leader), [101, 1]);
}

#[test]
fn sparse_reads_keep_the_lease_until_a_second_after_the_last() {
    let (mut cluster, leader, followers) = leased();
    for _ in 0..5 {
        cluster.sim.run_for(900 * MS);
        cluster.call(leader, GET);
    }
    assert_eq!(counts(&mut cluster, leader), [6, 1]);
    let mut messages_after = |pause: Duration| {
        let sent = |cluster: &Cluster| -> u64 {
            let peers = cluster.sim.peers(leader, 0);
            let to = |node: &usize| peers.stats(*node as u64 + 1).unwrap().messages_sent;
            followers.iter().map(to).sum()
        };
        cluster.sim.run_for(pause);
        let before = sent(&cluster);
        cluster.sim.run_for(900 * MS);
        sent(&cluster) - before
    };
    let renewing = messages_after(Duration::ZERO);
    let idle = messages_after(1_000 * MS);
    assert!(idle + 15 < renewing, "{renewing} messages, then {idle}");
    cluster.call(leader, GET);
    assert_eq!(counts(&mut cluster, leader), [6, 2]);
}

#[test]
fn commands_use_the_lease_of_their_database_and_transactions_do_not() {
    let (mut cluster, leader, _) = leased();
    let connection = redis::connect(&mut cluster.sim, leader);
    for (commands, expected) in [
        (
            "GET key; EXISTS key; TTL key; HGETALL hash; LRANGE list 0 -1; SCAN 0",
            [6, 0],
        ),
        ("MULTI; GET key; EXEC", [0, 1]),
        ("WATCH key; MULTI; EXEC", [0, 1]),
        ("EVAL return(redis.call('get',KEYS[1])) 1 key", [0, 1]),
        ("SELECT 1; GET key; EXISTS key; HGETALL hash", [0, 3]),
        ("SELECT 2; GET key", [1, 0]),
        ("SELECT 3; GET key", [0, 1]),
    ] {
        cluster.call(leader, GET);
        let before = counts(&mut cluster, leader);
        for command in commands.split("; ") {
            let reply = redis::call(&mut cluster.sim, connection, command);
            assert!(!matches!(reply, Resp::Error(_)), "{command}: {reply:?}");
        }
        let after = counts(&mut cluster, leader);
        assert_eq!([0, 1].map(|how| after[how] - before[how]), expected, "{commands}");
    }
}

#[test]
fn a_read_on_the_lease_sees_no_older_state_than_the_block_before_it() {
    let (mut cluster, leader, followers) = leased();
    let connection = redis::connect(&mut cluster.sim, leader);
    cluster
        .sim
        .slow_link(&followers.map(Host::Node), &[Host::Node(leader)], 8 * MS);
    for command in [&["MULTI"][..], &["GET", "key"], &["EXEC"], &["GET", "key"]] {
        connection.send(&mut cluster.sim, command);
    }
    cluster.sim.run_for(2 * MS);
    // The write is committed while the reply to the block's round is still on its way.
    cluster.sim.heal();
    overwrite(&mut cluster, [leader; 2]);
    let [.., block, read] = [(); 4].map(|()| cluster.sim.until(|sim| connection.reply(sim)));
    let new = || Resp::BulkString("new".into());
    assert_eq!((block, read), (Resp::Array(vec![new()]), new()));
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_as_soon_as_without_leases_and_reads_no_more() {
    let (mut cluster, leader, followers) = leased();
    isolate(&mut cluster.sim, leader);
    assert!(overwrite(&mut cluster, followers) < 450 * MS);
    assert_ne!(status(&cluster.call(leader, GET)), Status::Ok);
}

#[test]
fn a_leader_that_was_suspended_does_not_trust_its_lease() {
    let script = || {
        let (mut cluster, leader, followers) = leased();
        cluster.sim.freeze(leader, true);
        isolate(&mut cluster.sim, leader);
        overwrite(&mut cluster, followers);
        cluster.sim.thaw(leader);
        assert_ne!(status(&cluster.call(leader, GET)), Status::Ok);
    };
    guards_against(Mutant::LeaseWithoutMargin, script);
    // Only a leader that has not run can have an old reading of the clock: any other has tried to renew its lease since.
    fails_with(Mutant::LeaseClockEarly, script);
}

#[test]
fn a_transfer_ends_the_lease_and_waits_for_no_promise() {
    guards_against(Mutant::LeaseKeptInTransfer, || {
        let (mut cluster, leader, followers) = leased();
        cluster.sim.cut(&followers.map(Host::Node), &[Host::Node(leader)]);
        let own = replica(&cluster, leader);
        let target = replica(&cluster, followers[0]).config().id;
        spawn(
            &mut cluster,
            leader,
            async move { own.hand_over(target).await.unwrap() },
        );
        assert!(overwrite(&mut cluster, followers) < 60 * MS);
        assert_ne!(status(&cluster.call(leader, GET)), Status::Ok);
    });
}

#[test]
fn a_change_of_voters_ends_the_lease() {
    guards_against(Mutant::LeaseKeptInChange, || {
        let (mut cluster, leader, followers) = leased();
        isolate(&mut cluster.sim, leader);
        let change = ChangeMembers::RemoveVoters([replica(&cluster, followers[0]).config().id].into());
        let own = replica(&cluster, leader);
        spawn(&mut cluster, leader, async move {
            drop(own.raft().change_membership(change, false).await);
        });
        cluster.sim.run_for(10 * MS);
        assert_ne!(status(&cluster.call(leader, GET)), Status::Ok);
    });
}

#[test]
fn promises_that_are_over_when_they_arrive_give_no_lease() {
    guards_against(Mutant::LeaseFromReply, || {
        let weather = Weather {
            distance: 110 * MS,
            ..Weather::default()
        };
        let mut cluster = Cluster::start_in(1, setup(), weather);
        cluster.wait_until_whole();
        cluster.pass(7);
        let leader = cluster.leader();
        let lane = cluster.lane(leader);
        assert_eq!(cluster.stat(leader, "node.leased_databases").unwrap() & 1, 1);
        // Each arrives just after the round of the one before.
        let reads = [(); 10].map(|()| {
            cluster.sim.run_for(250 * MS);
            send(&mut cluster.sim, lane, GET, RequestOptions::default())
        });
        for id in reads {
            assert_eq!(status(&wait(&mut cluster.sim, lane, id)), Status::NotFound);
        }
        assert_eq!(counts(&mut cluster, leader), [0, 10]);
    });
}

#[test]
fn a_store_has_leases_only_where_they_are_turned_on_also_after_an_upgrade_and_on_a_new_disk() {
    for setup in [setup(), of_format_11()] {
        let mut cluster = Cluster::new(1, setup);
        let check = |cluster: &mut Cluster| {
            cluster.pass(12);
            for node in 0..3 {
                assert_eq!(cluster.stat(node, "node.format"), Some(format::NEWEST.into()));
                assert_eq!(cluster.stat(node, "node.leased_databases").unwrap(), 0b0101);
            }
        };
        for _ in 0..2 {
            (0..3).for_each(|node| cluster.restart_with(node, |setup| setup.old_release = None));
            check(&mut cluster);
        }
        cluster.kill(1);
        cluster.sim.replace_disk(1, DiskImage::default());
        cluster.sim.start(1);
        check(&mut cluster);
    }
}

/// A node whose records are behind does not route by the split.
#[test]
fn a_lease_does_not_cover_the_keys_that_the_log_has_given_away() {
    guards_against(Mutant::LeaseKeptInSplit, || {
        let (mut cluster, leader, _) = leased();
        let parent = replica(&cluster, leader);
        spawn(&mut cluster, leader, async move {
            assert!(parent.log_split(Split::Seal(1)).await);
            let seal = parent.ownership().seal.unwrap();
            let end = slot_of(b"key");
            assert!(parent.log_split(Split::Commit(seal, Slots { first: 0, end })).await);
        });
        cluster.sim.run_for(10 * MS);
        assert_eq!(status(&cluster.call(leader, GET)), Status::Busy);
    });
}

#[test]
fn every_scenario_of_leases_holds() {
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.name.starts_with("leases-")) {
        let line = replay_line(scenario, 1, &Omission::default());
        assert_eq!(run(scenario, 1, &Omission::default()).violations, [], "{line}");
    }
}
