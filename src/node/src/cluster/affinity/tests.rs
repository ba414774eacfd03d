//! Three nodes with one shard, whose requests and reports are delivered by hand.

use generation_env::types::time::test_origin;

use super::*;

const TICK: Duration = Duration::from_millis(100);

/// Requests in each tick.
#[derive(Clone, Copy, Default)]
struct Load {
    /// Of sticky clients, by node. Followers forward the writes and serve the reads.
    writes: [u32; 3],
    reads: [u32; 3],
    /// Of clients that go to the leader.
    direct: u32,
}

fn writes(writes: [u32; 3]) -> Load {
    Load {
        writes,
        ..Load::default()
    }
}

struct Group {
    nodes: [Affinity; 3],
    leader: usize,
    now: Instant,
    operations: u64,
    last_index: u64,
    reports: usize,
}

impl Group {
    /// Node 0 leads.
    fn new(is_enabled: [bool; 3]) -> Self {
        let now = test_origin();
        Self {
            nodes: [0, 1, 2].map(|node| Affinity::new(node as u64, is_enabled[node], now)),
            leader: 0,
            now,
            operations: 0,
            last_index: 0,
            reports: 0,
        }
    }

    /// The leader's preference after each of so many ticks.
    fn run(&mut self, ticks: usize, load: Load) -> Vec<Option<u64>> {
        (0..ticks).map(|_| self.tick(load)).collect()
    }

    fn tick(&mut self, load: Load) -> Option<u64> {
        self.now += TICK;
        let leader = &self.nodes[self.leader];
        let now = self.now;
        self.operations += u64::from(load.writes.iter().sum::<u32>() + load.reads[self.leader] + load.direct);
        self.last_index += u64::from(load.writes.iter().sum::<u32>());
        for (node, affinity) in self.nodes.iter().enumerate() {
            if load.writes[node] + load.reads[node] > 0 {
                affinity.count_own(0, load.writes[node] + load.reads[node]);
            }
            if node == self.leader {
                continue;
            }
            if load.writes[node] > 0 {
                leader.count_forwarded(0, node as u64, load.writes[node] as usize);
            }
            let report_to = Some(self.leader as u64);
            let send = |_, shard, report: Bytes| {
                self.reports += 1;
                leader.receive(shard, node as u64, &report, now);
            };
            affinity.tick(now, |_| Some(Role::Follower { report_to }), send);
        }
        let term = self.leader as u64;
        let operations = self.operations;
        let role = Role::Leader {
            term,
            operations,
            last_index: self.last_index,
        };
        leader.tick(now, |_| Some(role), |_, _, _| panic!("a leader reports nothing"));
        leader.preferred_leader(0, now, |_| true)
    }

    fn is_idle(&self) -> bool {
        let mut states = self.nodes.iter().flat_map(|node| &node.state);
        states.all(|state| state.borrow().shards.is_empty())
    }
}

#[test]
fn writes_attract_a_shard_after_two_seconds_and_reads_once_they_have_repaid_the_move() {
    let reads = |reads| Load {
        reads,
        ..Load::default()
    };
    for (load, ticks) in [(writes([1, 8, 1]), 19), (reads([5, 40, 5]), 19), (reads([1, 8, 1]), 59)] {
        let preferred = Group::new([true; 3]).run(ticks + 11, load);
        assert_eq!(preferred.iter().position(|node| *node == Some(1)), Some(ticks));
        assert_eq!(preferred[ticks..], [Some(1); 11]);
    }
}

#[test]
fn reads_of_a_replica_attract_nothing_while_the_leaders_clients_write() {
    let reads = Load {
        reads: [0, 400, 0],
        ..Load::default()
    };
    let mut group = Group::new([true; 3]);
    for _ in 0..10 {
        let mut preferred = group.run(
            1,
            Load {
                writes: [1, 0, 0],
                ..reads
            },
        );
        preferred.extend(group.run(50, reads));
        assert!(!preferred.contains(&Some(1)));
    }
    assert_eq!(group.run(100, reads)[99], Some(1), "the writes have ended");
}

#[test]
fn bursts_attract_a_shard_although_the_nodes_sample_different_numbers_of_them() {
    for offset in 0..5 {
        let mut group = Group::new([true; 3]);
        group.nodes[1].state.as_ref().unwrap().borrow_mut().sampled_at += TICK * offset;
        let preferred: Vec<_> = (0..40).map(|tick| group.tick(writes([0, tick % 2 * 16, 0]))).collect();
        assert_eq!(preferred[25..], [Some(1); 15], "offset {offset}");
    }
}

#[test]
fn nothing_is_attracted_by_a_smaller_share_a_trickle_or_a_burst() {
    let mostly_direct = Load {
        direct: 10,
        ..writes([0, 20, 0])
    };
    for load in [writes([2, 7, 1]), writes([0, 1, 0]), mostly_direct] {
        assert!(!Group::new([true; 3]).run(100, load).contains(&Some(1)));
    }
    let mut group = Group::new([true; 3]);
    for _ in 0..5 {
        assert!(!group.run(10, writes([0, 1_000, 0])).contains(&Some(1)));
        assert!(!group.run(10, Load::default()).contains(&Some(1)));
    }
}

#[test]
fn a_node_that_does_not_report_attracts_nothing_and_its_writes_count_against_the_others() {
    for load in [writes([0, 10, 0]), writes([0, 10, 10]), writes([10, 10, 0])] {
        assert_eq!(Group::new([true, false, true]).run(100, load)[30..], [None; 70]);
    }
    assert_eq!(Group::new([false, true, true]).run(50, writes([0, 10, 0])), [None; 50]);
}

#[test]
fn a_new_leader_retains_a_shard_with_less_than_attracted_it_until_its_clients_have_left() {
    let mut group = Group::new([true; 3]);
    group.run(22, writes([1, 8, 1]));
    group.leader = 1;
    assert_eq!(group.run(300, writes([2, 7, 1])), [Some(1); 300]);
    assert_eq!(group.run(50, Load::default()), [Some(1); 50], "a pause changes nothing");
    assert!(group.nodes[1].retains(0));
    assert_eq!(group.run(60, Load::default()).last(), Some(&None));
    assert!(group.is_idle());
}

#[test]
fn a_new_leader_soon_releases_a_shard_whose_clients_are_spread_or_follow_it() {
    let mostly_direct = Load {
        direct: 20,
        ..writes([0, 10, 0])
    };
    for load in [writes([0, 10, 10]), mostly_direct] {
        let mut group = Group::new([true; 3]);
        group.run(22, load);
        group.leader = 1;
        assert_eq!(group.run(100, load)[20..], [None; 80]);
    }
}

#[test]
fn clients_that_follow_the_leader_cost_no_state_and_no_message() {
    let mut group = Group::new([true; 3]);
    let direct = Load {
        direct: 1_000,
        ..Load::default()
    };
    assert_eq!(group.run(50, direct), [None; 50]);
    assert!(group.is_idle() && group.reports == 0);
}

#[test]
fn only_an_eligible_node_attracts_or_retains() {
    for node in [0, 1] {
        let mut group = Group::new([true; 3]);
        let mut load = Load::default();
        load.writes[node] = 10;
        assert_eq!(group.run(50, load)[49], Some(node as u64));
        let preferred = group.nodes[0].preferred_leader(0, group.now, |other| other != node as u64);
        assert_eq!(preferred, None);
    }
}

#[test]
fn short_reports_are_ignored_and_huge_rates_do_not_overflow() {
    let mut group = Group::new([true; 3]);
    group.nodes[0].receive(0, 1, &[0xff; 7], group.now);
    assert!(group.is_idle());
    for node in [1, 2] {
        group.nodes[0].receive(0, node, &[0xff; 12], group.now);
    }
    assert_eq!(group.run(20, Load::default()), [None; 20]);
}
