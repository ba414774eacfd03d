//! A replica that returns or joins while its shard is written faster than its link carries.

use std::time::Duration;

use generation_engine::ShardConfig;
use generation_env::types::config::Durability;
use generation_proto::{Operation, Status};
use generation_sim::{Bandwidth, Bottleneck, ClientIdentity, DiskImage, Host, NodeSetup};

use crate::common::*;

const MS: Duration = Duration::from_millis(1);

/// The shard has 1 MB, which is overwritten once a second. A snapshot is due as often.
const KEYS: usize = 50;
const VALUE: &[u8] = &[7; 20_000];
const INTERVAL: Duration = Duration::from_millis(20);

/// Journals of 512 KiB segments that have room for a whole catch-up, and for 2.5 s of writes.
const ROOMY: usize = 128;
const TIGHT: usize = 8;

struct Trial {
    cluster: Cluster,
    leader: usize,
    follower: usize,
    writes: usize,
    refusals: usize,
}

impl Trial {
    fn new(segments: usize, durability: Durability) -> Self {
        let mut replication = replication(512 << 10, segments, 256 << 10);
        replication.durability = durability;
        let setup = NodeSetup {
            cores: 1,
            shards: 1,
            nodes: 3,
            shard: ShardConfig {
                budget_bytes: 64 << 20,
                ..ShardConfig::default()
            },
            replication: Some(replication),
            ..NodeSetup::default()
        };
        let mut cluster = Cluster::new(1, setup);
        let leader = cluster.leader();
        Self {
            cluster,
            leader,
            follower: (leader + 2) % 3,
            writes: 0,
            refusals: 0,
        }
    }

    /// The follower is down, and has missed a snapshot.
    fn with_absence(segments: usize, durability: Durability) -> Self {
        let mut trial = Self::new(segments, durability);
        trial.cluster.kill(trial.follower);
        trial.write(2 * KEYS);
        trial
    }

    fn write(&mut self, count: usize) {
        let lane = self.cluster.lane(self.leader);
        for _ in 0..count {
            self.writes += 1;
            let key = &(self.writes % KEYS).to_le_bytes();
            match status(&call(&mut self.cluster.sim, lane, Operation::Put { key, value: VALUE })) {
                Status::Busy => self.refusals += 1,
                other => assert_eq!(other, Status::Ok),
            }
            self.cluster.sim.run_for(INTERVAL);
        }
    }

    fn limit_link(&mut self, mbit: u64) {
        let from = vec![Host::Node(self.leader)];
        let to = vec![Host::Node(self.follower)];
        let bandwidth = Bandwidth::mbit(mbit, 20 * MS);
        self.cluster
            .sim
            .set_weather(|weather| weather.bottlenecks = vec![Bottleneck { from, to, bandwidth }]);
    }

    fn progress(&mut self, counter: &str) -> Option<u64> {
        let name = format!("shard.0.follower.{}.{counter}", self.follower + 1);
        self.cluster.stat(self.leader, &name)
    }

    fn throttled_ms(&mut self) -> u64 {
        self.cluster.stat(self.leader, "node.journal_throttled_ms").unwrap()
    }

    /// Starts the follower, and writes until it has caught up by one snapshot. Returns whether the writer was slowed.
    fn catch_up(&mut self, mbit: u64) -> bool {
        self.limit_link(mbit);
        self.cluster.sim.start(self.follower);
        let until = self.cluster.sim.now() + 25_000 * MS;
        let mut has_snapshot = false;
        loop {
            self.write(10);
            let snapshots = self.progress("snapshots");
            assert!(snapshots <= Some(1), "it is sent a second snapshot");
            if has_snapshot && self.progress("snapshot_bytes") <= Some(0) {
                // A slow disk would delay the follower's own snapshots too.
                self.cluster
                    .sim
                    .set_disk_weather(self.follower, |disk| disk.append_bytes_per_second = 0);
            }
            has_snapshot |= snapshots == Some(1);
            if has_snapshot
                && self.progress("lag") < Some(20)
                && self.cluster.stat(self.follower, "shard.0.votes") == Some(1)
            {
                return self.throttled_ms() > 0;
            }
            assert!(
                self.cluster.sim.now() < until,
                "it lacks {:?} bytes",
                self.progress("lag_bytes")
            );
        }
    }
}

#[test]
fn the_log_is_held_for_a_follower_that_gains_and_no_writer_is_slowed() {
    guards_against(Mutant::LogNotHeld, || {
        let mut trial = Trial::with_absence(ROOMY, Durability::Sync);
        // Its disk takes longer for the snapshot than the leader takes for the next.
        trial
            .cluster
            .sim
            .set_disk_weather(trial.follower, |disk| disk.append_bytes_per_second = 400_000);
        assert!(!trial.catch_up(100));
        trial.write(KEYS);
        assert_eq!(trial.progress("snapshots"), None);
        assert!(
            trial.cluster.stat(trial.leader, "shard.0.journal_bytes") <= Some(2_500_000),
            "the log is released"
        );
    });
}

#[test]
fn writers_are_slowed_until_a_follower_that_does_not_gain_has_caught_up() {
    guards_against(Mutant::CatchUpOutrun, || {
        let mut trial = Trial::with_absence(ROOMY, Durability::Sync);
        assert!(trial.catch_up(7));
        trial.limit_link(100);
        trial.write(KEYS);
        let before = trial.throttled_ms();
        trial.write(KEYS);
        assert_eq!((trial.throttled_ms(), trial.refusals), (before, 0));
    });
}

#[test]
fn writers_are_slowed_so_that_a_small_journal_lasts() {
    assert!(Trial::with_absence(TIGHT, Durability::Sync).catch_up(4));
}

#[test]
fn a_learner_gets_its_vote_after_one_snapshot() {
    for durability in [Durability::Sync, Durability::Memory] {
        let mut trial = Trial::with_absence(ROOMY, durability);
        trial.cluster.sim.replace_disk(trial.follower, DiskImage::default());
        assert!(trial.catch_up(7));
    }
}

#[test]
fn a_follower_that_is_merely_slow_is_reported_and_slows_nobody() {
    let mut trial = Trial::new(ROOMY, Durability::Sync);
    trial.write(KEYS);
    trial.limit_link(4);
    trial.write(4 * KEYS);
    assert!(trial.progress("stalled_ms") > Some(500));
    assert_eq!(trial.throttled_ms(), 0);
}

#[test]
fn writers_are_not_slowed_for_good_by_a_follower_that_cannot_catch_up() {
    let mut trial = Trial::with_absence(TIGHT, Durability::Sync);
    let from = vec![Host::Node(trial.leader)];
    let to = vec![Host::Node(trial.follower)];
    let bandwidth = Bandwidth {
        bits_per_second: 300_000,
        queue_bytes: 8_000,
    };
    trial
        .cluster
        .sim
        .set_weather(|weather| weather.bottlenecks = vec![Bottleneck { from, to, bandwidth }]);
    trial.cluster.sim.start(trial.follower);
    while trial.progress("snapshots") < Some(3) {
        let before = trial.refusals;
        trial.write(100);
        assert!(trial.refusals - before <= 95, "the two limits have compounded");
        assert!(trial.writes < 70 * KEYS);
    }
    let before = trial.throttled_ms();
    assert!(before > 10_000, "{before}");
    trial.write(5 * KEYS);
    let slowed_ms = trial.throttled_ms() - before;
    assert!(slowed_ms < 1_000, "{slowed_ms}");
}

#[test]
fn a_follower_that_dies_during_its_snapshot_does_not_fill_the_journal() {
    let mut trial = Trial::with_absence(TIGHT, Durability::Sync);
    trial.limit_link(4);
    trial.cluster.sim.start(trial.follower);
    while trial.progress("snapshot_bytes") <= Some(0) {
        trial.write(5);
        assert!(trial.writes < 10 * KEYS);
    }
    trial.cluster.cut_power(trial.follower);
    trial.write(KEYS);
    let before = trial.refusals;
    trial.write(5 * KEYS);
    assert_eq!(trial.refusals, before);
}

/// The second of two faults makes every commit wait for the replica that is still recovering from the first.
#[test]
fn a_snapshot_that_the_majority_waits_for_is_not_paced() {
    let duration = |is_needed: bool| {
        let Trial {
            mut cluster,
            leader,
            follower,
            ..
        } = Trial::with_absence(ROOMY, Durability::Sync);
        let admin = ClientIdentity::Named("generation://sim/admin/ops");
        let admin = cluster.sim.client_with(generation_quic::Limits::default(), admin);
        let admin = lane_of(&mut cluster.sim, admin, leader);
        for batch in 0..100 {
            let keys: Vec<_> = (0..200).map(|key| [batch, key]).collect();
            let items: Vec<_> = keys.iter().map(|key| (&key[..], &VALUE[..500])).collect();
            multi_put(&mut cluster.sim, admin, &items);
        }
        call(&mut cluster.sim, admin, Operation::TakeSnapshot { shard: 0 });
        cluster.sim.set_disk_weather(leader, |disk| disk.read = 2 * MS);
        cluster.sim.set_disk_weather(follower, |disk| disk.read = 2 * MS);
        if is_needed {
            cluster.kill(3 - leader - follower);
            cluster.pass(1);
        }
        cluster.sim.start(follower);
        cluster.call(leader, Operation::Get { key: b"wake" });
        let lane = cluster.lane(leader);
        let name = format!("shard.0.follower.{}.snapshots", follower + 1);
        while cluster.stat(leader, &name) < Some(1) {
            cluster.sim.run_for(20 * MS);
            assert!(cluster.sim.elapsed() < 20_000 * MS);
        }
        let begun = cluster.sim.now();
        let lag = format!("shard.0.follower.{}.lag", follower + 1);
        eventually(&mut cluster.sim, |sim| (stat(sim, lane, &lag) == 0).then_some(()));
        cluster.sim.now() - begun
    };
    let paced = duration(false);
    let unpaced = duration(true);
    assert!(unpaced < paced * 4 / 5, "{unpaced:?} against {paced:?}");
}

#[test]
fn a_follower_that_catches_up_sends_reads_to_the_leader_and_serves_them_afterwards() {
    let mut trial = Trial::with_absence(ROOMY, Durability::Sync);
    trial.limit_link(2);
    let cluster = &mut trial.cluster;
    let follower = trial.follower;
    cluster.sim.start(follower);
    let key = &0_usize.to_le_bytes();
    let is_redirected =
        |cluster: &mut Cluster| status(&cluster.call(follower, Operation::Get { key })) == Status::Moved;
    cluster.sim.run_for(500 * MS);
    cluster.within(1_000 * MS, is_redirected);
    for _ in 0..10 {
        cluster.sim.run_for(20 * MS);
        let began = cluster.sim.now();
        assert!(is_redirected(cluster) && cluster.sim.now() < began + 5 * MS);
    }
    cluster.within(30_000 * MS, |cluster| {
        cluster.call(follower, Operation::Get { key }).body == VALUE
    });
}
