//! A node that is restored from a copy of its disk in which it is the only voter.

use generation_proto::cluster::{Survivor, encode_setting};
use generation_raft::shards::Shards;
use generation_sim::{DiskImage, Host};

use super::*;

/// A cluster whose first node has a copy of its disk from before the others had replicas.
struct Restorable {
    sim: Sim,
    lanes: Vec<Lane>,
    copy: DiskImage,
    replicas: usize,
}

impl Restorable {
    /// The copy knows the first `known` nodes.
    fn new(seed: u64, nodes: usize, known: usize, replication_factor: u8) -> Self {
        let mut sim = Sim::new(seed, Weather::default());
        let numbers: Vec<usize> = (0..nodes).map(|_| sim.node(&setup(2))).collect();
        let lanes: Vec<Lane> = numbers.iter().map(|node| admin(&mut sim, *node)).collect();
        found(&mut sim, lanes[0], replication_factor);
        write_all(&mut sim, &lanes, 0);
        // Recorded, but not told: they ask for no replicas yet.
        for lane in &lanes[1..known] {
            let mut body = BytesMut::new();
            describe(&mut sim, *lane).encode(&mut body);
            order(&mut sim, lanes[0], Verb::Join, &body);
        }
        sim.run_for(Duration::from_secs(1));
        let copy = sim.disk_image(0);
        for lane in &lanes[1..] {
            join(&mut sim, lanes[0], *lane);
        }
        let replicas = usize::from(replication_factor).min(nodes);
        let mut this = Self {
            sim,
            lanes,
            copy,
            replicas,
        };
        this.wait_until_whole();
        for key in this.keys() {
            write(&mut this.sim, &this.lanes, 1, &key, b"new");
        }
        this.sim.run_for(Duration::from_secs(3));
        this
    }

    /// One key of each shard.
    fn keys(&mut self) -> Vec<Vec<u8>> {
        let map = map_of(&mut self.sim, self.lanes[1]);
        (0..SHARDS).map(|shard| key_of(&map, shard)).collect()
    }

    fn restore(&mut self) {
        self.sim.kill(0, Kill::Process);
        self.sim.replace_disk(0, self.copy.clone());
        self.restart(0);
    }

    fn restart(&mut self, node: usize) {
        self.sim.kill(node, Kill::Process);
        self.sim.start(node);
        self.lanes[node] = admin(&mut self.sim, node);
    }

    fn isolate(&mut self) {
        let others: Vec<Host> = (1..self.lanes.len()).map(Host::Node).collect();
        self.sim.partition(&[Host::Node(0)], &others);
    }

    /// Waits until all nodes have the same records, and the targets of each shard, and no others, have voting replicas in one state.
    fn wait_until_whole(&mut self) {
        let lanes = &self.lanes;
        let replicas = self.replicas;
        let deadline = self.sim.elapsed() + Duration::from_mins(1);
        eventually(&mut self.sim, |sim| {
            assert!(sim.elapsed() < deadline, "the cluster does not converge");
            sim.run_for(Duration::from_millis(200));
            let records: Vec<Vec<u8>> = lanes.iter().map(|lane| order(sim, *lane, Verb::Records, &[])).collect();
            let cluster = Records::decode(&records[0]).unwrap();
            let is_whole = |shard: u16| {
                let state = |node: usize| {
                    let replica = sim.replicas(node).iter().find_map(|core| core.replica(shard))?;
                    let is_settled = replica.is_sound() && replica.votes() && replica.voters() == replicas;
                    Some((node as u64 + 1, is_settled.then(|| replica.status().state_hash)))
                };
                let states: BTreeMap<u64, Option<u128>> = (0..lanes.len()).filter_map(state).collect();
                let targets = &cluster.shard(shard).unwrap().targets;
                states.len() == replicas
                    && targets.iter().all(|node| {
                        states
                            .get(node)
                            .is_some_and(|state| state.is_some() && *state == states[&targets[0]])
                    })
            };
            if records.iter().any(|other| *other != records[0]) || !(0..SHARDS).all(is_whole) {
                return None;
            }
            let response = ask(sim, lanes[0], Verb::Progress, &[]);
            let is_idle = status(&response) == Status::Ok && Progress::decode(&response.body).unwrap().steps.is_empty();
            is_idle.then_some(())
        });
    }

    /// The ids of the first node's replicas.
    fn ids(&self) -> Vec<u64> {
        let replicas = self
            .sim
            .replicas(0)
            .iter()
            .flat_map(Shards::replicas)
            .collect::<Vec<_>>();
        replicas.iter().map(|(_, replica)| replica.config().id).collect()
    }

    fn quarantined(&self) -> usize {
        let paths = self.sim.disk_image(0).paths();
        let is_kept = |path: &&String| path.contains("quarantine/") && path.ends_with(".snapshot");
        paths.iter().filter(is_kept).count()
    }

    /// Asserts that the cluster converges on the writes that the copy lacks, and that its controller takes orders from any node.
    fn assert_converges(&mut self) {
        self.wait_until_whole();
        for key in self.keys() {
            assert_eq!(read(&mut self.sim, &self.lanes, 0, &key), Some(b"new".to_vec()));
        }
        assert_eq!(
            self.quarantined(),
            usize::from(SHARDS) + 1,
            "each shard and the controller"
        );
        order(&mut self.sim, self.lanes[1], Verb::Drain, &node_body(2));
        order(&mut self.sim, self.lanes[0], Verb::Resume, &node_body(2));
        self.wait_until_whole();
    }

    /// Has the first node, which is cut off, acknowledge writes and orders.
    fn diverge(&mut self) {
        for key in self.keys() {
            write(&mut self.sim, &self.lanes, 0, &key, b"diverged");
        }
        // Enough to pass the version of the real records.
        for round in 0..100 {
            let mut body = BytesMut::new();
            let value = format!("{}s", 20 + round);
            encode_setting("replace_after", &value, &mut body);
            order(&mut self.sim, self.lanes[0], Verb::Configure, &body);
        }
        let versions = [0, 1].map(|node| describe(&mut self.sim, self.lanes[node]).records);
        assert!(versions[0] > versions[1], "{versions:?}");
    }
}

#[test]
fn a_founder_that_has_forgotten_all_other_nodes_rejoins_under_new_ids() {
    let mut cluster = Restorable::new(71, 3, 1, 3);
    cluster.restore();
    cluster.assert_converges();
    let ids = cluster.ids();
    assert!(ids.len() == usize::from(SHARDS) && !ids.contains(&1), "{ids:?}");
    assert!(stat(&mut cluster.sim, cluster.lanes[0], "controller.replica") > 1);
}

#[test]
fn a_sole_voter_that_reaches_its_peers_never_serves_the_old_copy() {
    for known in [2, 3] {
        let mut cluster = Restorable::new(72, 3, known, 3);
        let keys = cluster.keys();
        cluster.restore();
        for key in keys.iter().cycle().take(600) {
            let response = call(&mut cluster.sim, cluster.lanes[0], Operation::Get { key });
            match status(&response) {
                Status::Ok => assert_eq!(&response.body[..], b"new"),
                other => assert_ne!(other, Status::NotFound),
            }
            cluster.sim.run_for(Duration::from_millis(5));
        }
        cluster.assert_converges();
        assert!(!cluster.ids().contains(&1));
    }
}

#[test]
fn a_sole_voter_that_has_served_in_isolation_gives_up_its_writes_and_records() {
    for known in [1, 3] {
        let mut cluster = Restorable::new(73, 3, known, 3);
        cluster.isolate();
        cluster.restore();
        cluster.diverge();
        cluster.restart(0);
        cluster.sim.heal();
        cluster.assert_converges();
        let records = order(&mut cluster.sim, cluster.lanes[0], Verb::Records, &[]);
        assert_eq!(
            Records::decode(&records).unwrap().config().unwrap().replace_after_ms,
            10_000
        );
        // The other core's copy was replaced too.
        cluster.restart(0);
        cluster.assert_converges();
    }
}

/// Neither group has a majority without the first node, and the controller has no other voter at all.
#[test]
fn the_first_of_two_nodes_recovers_shards_and_records_from_the_second() {
    for is_isolated in [false, true] {
        let mut cluster = Restorable::new(74, 2, 1, 3);
        cluster.isolate();
        cluster.restore();
        if is_isolated {
            cluster.diverge();
        }
        cluster.sim.heal();
        cluster.assert_converges();
    }
}

#[test]
fn with_one_replica_only_the_shards_that_have_moved_away_are_given_up() {
    let mut cluster = Restorable::new(75, 3, 1, 1);
    let held = cluster.ids().len();
    cluster.restore();
    cluster.wait_until_whole();
    assert_eq!((held, cluster.ids()), (2, vec![1, 1]));
    assert_eq!(cluster.quarantined(), usize::from(SHARDS) - held + 1);
    let keys = cluster.keys();
    let values = keys.iter().map(|key| read(&mut cluster.sim, &cluster.lanes, 0, key));
    let kept = values.filter(|value| value.as_deref() == Some(b"new")).count();
    assert_eq!(kept, usize::from(SHARDS) - held);
}

#[test]
fn a_real_sole_voter_serves_after_a_restart_with_or_without_its_peers() {
    let mut cluster = Restorable::new(76, 2, 1, 1);
    let map = map_of(&mut cluster.sim, cluster.lanes[0]);
    let shard = map.shards.iter().position(|shard| shard.leader == 1).unwrap();
    let key = key_of(&map, shard as u16);
    for (is_isolated, seconds) in [(false, 1), (true, 4)] {
        if is_isolated {
            cluster.isolate();
        }
        let start = cluster.sim.elapsed();
        cluster.restart(0);
        assert_eq!(read(&mut cluster.sim, &cluster.lanes, 0, &key), Some(b"new".to_vec()));
        assert!(cluster.sim.elapsed() < start + Duration::from_secs(seconds));
    }
    cluster.sim.heal();
    // Its groups still grow, and shrink again.
    for (factor, replicas) in [("3", 2), ("1", 1)] {
        let mut body = BytesMut::new();
        encode_setting("replication", factor, &mut body);
        eventually(&mut cluster.sim, |sim| {
            (status(&ask(sim, cluster.lanes[0], Verb::Configure, &body)) == Status::Ok).then_some(())
        });
        cluster.replicas = replicas;
        cluster.wait_until_whole();
        cluster.restart(1);
        cluster.restart(0);
        cluster.wait_until_whole();
    }
    assert_eq!(cluster.quarantined(), 0);
}

/// Nodes of an abandoned history keep dialling the first node, which does not know them.
#[test]
fn a_node_that_was_bootstrapped_anew_or_recovered_does_not_yield_to_its_old_cluster() {
    for is_recovered in [false, true] {
        let mut cluster = Restorable::new(77, 3, 2, 3);
        cluster.isolate();
        if is_recovered {
            cluster.restore();
            let mut body = BytesMut::new();
            Survivor { node: 1 }.encode(&mut body);
            eventually(&mut cluster.sim, |sim| {
                (status(&ask(sim, cluster.lanes[0], Verb::Found, &body)) == Status::Ok).then_some(())
            });
        } else {
            cluster.sim.kill(0, Kill::Process);
            cluster.sim.renew_directory(0);
            cluster.restart(0);
            found(&mut cluster.sim, cluster.lanes[0], 3);
        }
        cluster.sim.run_for(Duration::from_secs(2));
        write(&mut cluster.sim, &cluster.lanes, 0, b"key", b"own");
        cluster.restart(0);
        cluster.sim.heal();
        cluster.sim.run_for(Duration::from_secs(6));
        assert!(stat(&mut cluster.sim, cluster.lanes[0], "node.connections_unauthorized") > 0);
        assert_eq!(map_of(&mut cluster.sim, cluster.lanes[0]).nodes.len(), 1);
        assert_eq!(read(&mut cluster.sim, &cluster.lanes, 0, b"key"), Some(b"own".to_vec()));
        assert_eq!(cluster.quarantined(), 0);
    }
}
