//! Scripted faults at three replicas of two shards, judged by the checkers of histories.

use generation_raft::replica::Replica;

use super::bus::Replicas;
use super::node::OnFailure;
use super::*;
use crate::check::check;
use crate::network::Host;
use crate::{Kill, Weather};

const NODES: usize = 3;
const SHARDS: u16 = 2;

const SETUP: GroupSetup = GroupSetup {
    nodes: NODES,
    shards: SHARDS,
    clients: 1,
    segment_bytes: 256 << 10,
    segments: 6,
    kept_bytes: 4 << 10,
    replay_bytes: 4 << 10,
    snapshots_per_mille: 2,
    sessions: false,
};

struct Cluster {
    group: Group,
    sim: Sim,
    seed: u64,
}

impl Cluster {
    /// Its groups have leaders, and its clients are idle.
    fn new(seed: u64) -> Self {
        let weather = Weather {
            jitter: Duration::from_micros(500),
            ..Weather::default()
        };
        // Each of six clients pauses for up to 20 ms.
        let workload = WorkloadSetup {
            agents: 6,
            operations: 600,
            spread: Duration::from_secs(1),
            ..WorkloadSetup::default()
        };
        let mut sim = Sim::new(seed, weather);
        let group = Group::new(&mut sim, SETUP, workload, seed, Header::new("replicas", seed));
        let mut cluster = Self { group, sim, seed };
        cluster.set_load(false);
        (0..NODES).for_each(|node| cluster.serve(node));
        cluster.pass_ms(3_000);
        cluster
    }

    fn serve(&mut self, node: usize) {
        self.group.serve(&mut self.sim, node, OnFailure::Stay);
    }

    fn restart(&mut self, node: usize) {
        self.sim.start(node);
        self.serve(node);
    }

    fn pass_ms(&mut self, ms: u64) {
        self.sim.run_for(Duration::from_millis(ms));
    }

    fn set_load(&self, is_on: bool) {
        self.group.shared.left.set(if is_on { u64::MAX } else { 0 });
    }

    fn replicas(&self, node: usize) -> Rc<Replicas> {
        self.group.shared.hosts.replicas(node).expect("the node serves")
    }

    fn replica(&self, node: usize, shard: u16) -> Replica {
        self.replicas(node).shards[usize::from(shard)].clone()
    }

    fn leaders(&self, shard: u16) -> Vec<usize> {
        (0..NODES).filter(|node| self.replica(*node, shard).leads()).collect()
    }

    /// Ends the load, and checks the history and that all replicas reach one state. Returns how many operations were answered.
    fn judge(&mut self, settle_ms: u64) -> u64 {
        self.set_load(false);
        self.pass_ms(settle_ms);
        let seed = self.seed;
        let violations = check(&self.group.take_history());
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
        for shard in 0..SHARDS {
            let states: Vec<_> = (0..NODES).map(|node| self.replica(node, shard).status()).collect();
            let is_same = states
                .windows(2)
                .all(|pair| (pair[0].applied, pair[0].state_hash) == (pair[1].applied, pair[1].state_hash));
            assert!(is_same, "seed {seed}: {states:#?}");
        }
        self.group.counts().done
    }
}

/// A node, and the others.
fn apart(node: usize) -> ([Host; 1], [Host; 2]) {
    ([Host::Node(node)], [1, 2].map(|on| Host::Node((node + on) % NODES)))
}

#[test]
fn a_quiet_cluster_serves_and_replays() {
    let run = || {
        let mut cluster = Cluster::new(7);
        cluster.set_load(true);
        cluster.pass_ms(2_000);
        let answered = cluster.judge(3_000);
        assert!(answered > 500, "{answered}");
        (answered, cluster.sim.trace())
    };
    assert_eq!(run(), run());
}

#[test]
fn nothing_acknowledged_is_lost_whoever_dies() {
    let seeds = std::env::var("SEEDS").map_or(4, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut cluster = Cluster::new(seed);
        let mut dice = Dice::new(seed ^ 0x5eed);
        cluster.set_load(true);
        for _ in 0..10 {
            cluster.pass_ms(200 + dice.below(1_000));
            let how = if dice.chance(500) { Kill::Power } else { Kill::Process };
            let node = dice.below(NODES as u64) as usize;
            match dice.below(10) {
                0..6 => {
                    cluster.sim.kill(node, how);
                    cluster.pass_ms(dice.below(1_500));
                    cluster.restart(node);
                }
                6 => {
                    (0..NODES).for_each(|node| cluster.sim.kill(node, how));
                    cluster.pass_ms(dice.below(500));
                    (0..NODES).for_each(|node| cluster.restart(node));
                }
                7 | 8 => {
                    let (one, others) = apart(node);
                    cluster.sim.cut(&one, &others);
                    // Sometimes it still hears the others.
                    if seed % 2 == 0 {
                        cluster.sim.cut(&others, &one);
                    }
                    cluster.pass_ms(500 + dice.below(1_500));
                    cluster.sim.heal();
                }
                _ => {
                    cluster.sim.set_weather(|weather| weather.loss_per_mille = 100);
                    cluster.pass_ms(1_000);
                    cluster.sim.set_weather(|weather| weather.loss_per_mille = 0);
                }
            }
        }
        let answered = cluster.judge(20_000);
        assert!(answered > 300, "seed {seed}: only {answered} operations were answered");
    }
}

/// A leader whose disk fails acknowledges nothing more, another takes over, and after a restart it is one of three again.
#[test]
fn a_failed_sync_moves_the_leaders_away() {
    let mut cluster = Cluster::new(3);
    let node = cluster.leaders(0)[0];
    cluster.set_load(true);
    cluster.pass_ms(1_000);
    // The sync that fails may be a snapshot's, which is merely written again.
    let has_failed = (0..3).any(|_| {
        cluster.sim.fail_syncs(node, 1);
        cluster.pass_ms(100);
        cluster.replicas(node).journal.failure().is_some()
    });
    assert!(has_failed);
    cluster.pass_ms(6_000);
    for shard in 0..SHARDS {
        let leaders = cluster.leaders(shard);
        assert!(leaders.iter().any(|leader| *leader != node), "{leaders:?}");
    }
    cluster.sim.kill(node, Kill::Power);
    cluster.restart(node);
    cluster.pass_ms(12_000);
    cluster.judge(8_000);
}

/// A leader asks the others whether it still leads, a follower asks its leader: once for all who read in the same turn.
#[test]
fn reads_of_one_turn_share_a_confirmation() {
    const READS: usize = 100;
    let mut cluster = Cluster::new(5);
    for node in 0..NODES {
        let answered = Rc::new(Cell::new(0));
        let before = cluster.sim.sent();
        for _ in 0..READS {
            let replica = cluster.replica(node, 0);
            let answered = Rc::clone(&answered);
            let read = async move {
                replica.linearize().await.unwrap();
                answered.set(answered.get() + 1);
            };
            let env = cluster.sim.env(node, 0).handle();
            cluster.sim.spawn(node, within(ambient(env), read));
        }
        while answered.get() < READS {
            cluster.sim.run_for(Duration::from_micros(100));
        }
        // Heartbeats are among them.
        let messages = cluster.sim.sent() - before;
        assert!(
            (2..20).contains(&messages),
            "{messages} messages for {READS} reads of node {node}"
        );
    }
}

/// While one follower is out of reach, the other is the only one to hand leadership to.
#[test]
fn a_follower_that_lags_is_no_transfer_target() {
    let mut cluster = Cluster::new(4);
    let leader = cluster.leaders(0)[0];
    let [near, far] = [1, 2].map(|on| (leader + on) % NODES);
    let target = |cluster: &Cluster, fit: &[usize]| {
        let replica = cluster.replica(leader, 0);
        assert!(replica.leads());
        let target = replica.transfer_target(|place| fit.contains(&(place.node as usize - 1)));
        target.map(|id| id as usize - 1)
    };
    assert_eq!(target(&cluster, &[far]), Some(far), "as far as the leader");
    let (one, others) = apart(far);
    cluster.sim.partition(&one, &others);
    cluster.set_load(true);
    cluster.pass_ms(5_000);
    assert_eq!(target(&cluster, &[near, far]), Some(near));
    assert_eq!(target(&cluster, &[far]), None);
}
