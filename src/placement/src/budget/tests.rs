//! The ledger against leaders that are slow, lose messages and change, and the whole loop over real shards.

mod machines;
mod model;

use std::collections::BTreeMap;

use generation_engine::{Command, Condition, Policy, Shard, ShardConfig, Victim, cost};
use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;

fn one_node(bytes: u64, shards: usize) -> Topology {
    Topology {
        starting: BTreeMap::new(),
        splitting: None,
        parents: Vec::new(),
        nodes: [(1, bytes)].into(),
        shards: vec![vec![1]; shards],
    }
}

fn idle(budget_bytes: u64, used_bytes: u64) -> Usage {
    Usage {
        budget_bytes,
        ceiling_bytes: budget_bytes,
        used_bytes,
        can_evict: true,
        ..Usage::default()
    }
}

fn context(node: u64) -> PollContext {
    PollContext {
        node,
        now_ms: 0,
        is_periodic: true,
        nonce: node << 32,
    }
}

/// Leaders that carry out every order at once.
struct Obedient {
    ledger: Ledger,
    topology: Topology,
    shards: Vec<Usage>,
    now_ms: u64,
}

impl Obedient {
    fn new(topology: Topology, shards: Vec<Usage>) -> Self {
        Self {
            ledger: Ledger::default(),
            topology,
            shards,
            now_ms: 0,
        }
    }

    fn settle(&mut self) -> Vec<Option<Terms>> {
        for _ in 0..200 {
            self.now_ms += 10;
            for (shard, usage) in (0..).zip(&self.shards) {
                let report = Report {
                    shard,
                    acknowledged: u64::MAX,
                    usage: *usage,
                    ..Report::default()
                };
                self.ledger.hear(1, report, self.now_ms);
            }
            let round = self.ledger.round(&self.topology, self.now_ms);
            if round.orders.is_empty() {
                return round.terms;
            }
            for (_, order) in round.orders {
                let usage = &mut self.shards[usize::from(order.shard)];
                assert!(order.budget_bytes >= usage.fixed_bytes());
                assert_eq!(order.may_evict, order.budget_bytes < usage.used_bytes);
                (usage.budget_bytes, usage.ceiling_bytes) = (order.budget_bytes, order.budget_bytes);
                usage.used_bytes = usage.used_bytes.min(order.budget_bytes);
            }
        }
        panic!("orders do not cease: {:?}", self.shards);
    }

    fn budgets(&self) -> Vec<u64> {
        self.shards.iter().map(|usage| usage.budget_bytes).collect()
    }
}

#[test]
fn an_even_split_with_room_is_left_alone() {
    let mut cluster = Obedient::new(
        one_node(64 * MIB, 16),
        (0..16).map(|n| idle(4 * MIB, n * MIB / 4)).collect(),
    );
    let terms = cluster.settle();
    assert_eq!(cluster.budgets(), [4 * MIB; 16]);
    let limit_bytes = 64 * MIB - 15 * (4 * MIB / MIN_SHARE);
    assert_eq!(
        terms[0],
        Some(Terms {
            can_borrow: true,
            limit_bytes
        })
    );
}

#[test]
fn under_no_evict_writes_wait_for_the_last_tenth_of_a_node() {
    for can_evict in [true, false] {
        let mut ledger = Ledger::default();
        for shard in 0..4 {
            let usage = Usage {
                can_evict,
                waiting_bytes: 4 * MIB,
                ..idle(9 * MIB, 9 * MIB)
            };
            let report = Report {
                shard,
                usage,
                ..Report::default()
            };
            ledger.hear(1, report, 0);
        }
        let terms = ledger.round(&one_node(40 * MIB, 4), 0).terms[0].unwrap();
        assert_eq!(terms.can_borrow, !can_evict);
    }
}

#[test]
fn twice_the_nodes_give_twice_the_budget_and_a_small_node_limits_only_its_own_shards() {
    let mut topology = Topology {
        starting: BTreeMap::new(),
        splitting: None,
        parents: Vec::new(),
        nodes: (1..=6).map(|node| (node, 8 * MIB)).collect(),
        shards: (0..8)
            .map(|shard| if shard < 4 { vec![1, 2, 3] } else { vec![4, 5, 6] })
            .collect(),
    };
    let mut cluster = Obedient::new(topology.clone(), vec![idle(MIB, MIB); 8]);
    cluster.settle();
    assert_eq!(cluster.budgets(), [2 * MIB; 8]);
    topology.nodes.insert(6, 2 * MIB);
    cluster.topology = topology;
    cluster.settle();
    assert_eq!(cluster.budgets(), [[2 * MIB; 4], [MIB / 2; 4]].concat());
}

#[test]
fn a_large_entry_gets_room_in_a_full_cache_but_never_from_pins_or_under_no_evict() {
    for can_evict in [true, false] {
        let mut shards = vec![
            Usage {
                can_evict,
                ..idle(MIB, MIB)
            };
            16
        ];
        shards[1].pinned_bytes = MIB / 4;
        (shards[0].waiting_bytes, shards[0].largest_bytes) = (6 * MIB, 6 * MIB);
        let mut cluster = Obedient::new(one_node(16 * MIB, 16), shards);
        let terms = cluster.settle()[0].unwrap();
        assert!((can_evict || !terms.can_borrow) && terms.limit_bytes > 6 * MIB);
        assert_eq!(cluster.budgets()[0] >= 6 * MIB, can_evict);
        assert_eq!(cluster.budgets()[1], MIB);
    }
}

#[test]
fn nothing_is_evicted_for_a_shard_whose_writes_have_ended() {
    let was_written = Usage {
        is_evicting: true,
        ..idle(2 * MIB, MIB)
    };
    let older = Usage {
        least_age_ms: 5_000,
        most_age_ms: 5_000,
        ..idle(2 * MIB, 2 * MIB)
    };
    let mut cluster = Obedient::new(one_node(3 * MIB, 2), vec![was_written, older]);
    cluster.settle();
    assert_eq!(cluster.budgets(), [MIB, 2 * MIB]);
}

#[test]
fn nothing_is_evicted_for_entries_that_another_shard_is_already_evicting() {
    let shrinking = Usage {
        ceiling_bytes: 2 * MIB,
        ..idle(MIB, 2 * MIB)
    };
    let mut ledger = Ledger::default();
    for (shard, usage) in [(0, shrinking), (1, idle(2 * MIB, 2 * MIB))] {
        let report = Report {
            shard,
            usage,
            ..Report::default()
        };
        ledger.hear(1, report, 0);
    }
    assert_eq!(ledger.round(&one_node(3 * MIB, 2), 0).orders, []);
}

#[test]
fn a_shard_that_answers_first_does_not_evict_for_one_that_is_slow() {
    let topology = one_node(3 * MIB, 2);
    let mut ledger = Ledger::default();
    let report = |shard, acknowledged, bytes| Report {
        shard,
        acknowledged,
        usage: idle(bytes, bytes),
        ..Report::default()
    };
    for shard in 0..2 {
        ledger.hear(1, report(shard, 0, 2 * MIB), 0);
    }
    let (_, order) = ledger.round(&topology, 0).orders[0];
    ledger.hear(1, report(order.shard, order.number, order.budget_bytes), 10);
    assert_eq!(ledger.round(&topology, 10).orders, []);
}

#[test]
fn a_replica_is_admitted_only_after_room_was_made() {
    let topology = Topology {
        starting: BTreeMap::new(),
        splitting: None,
        parents: Vec::new(),
        nodes: [(1, 4 * MIB), (2, 4 * MIB)].into(),
        shards: vec![vec![1], vec![2]],
    };
    let mut cluster = Obedient::new(topology.clone(), vec![idle(4 * MIB, MIB); 2]);
    assert!(!cluster.ledger.admit(&topology, 0, 2, 0), "nothing is known yet");
    cluster.settle();
    assert!(cluster.ledger.admit(&topology, 0, 2, cluster.now_ms));
    assert_eq!(cluster.budgets(), [2 * MIB; 2]);
    assert!(cluster.shards.iter().all(|usage| usage.used_bytes == MIB));
}

#[test]
fn no_room_is_made_on_a_node_that_a_replica_is_no_longer_meant_for() {
    let topology = Topology {
        nodes: [(1, 4 * MIB), (2, 4 * MIB), (3, 4 * MIB)].into(),
        shards: vec![vec![1], vec![2], vec![3]],
        ..Topology::default()
    };
    let mut cluster = Obedient::new(topology.clone(), vec![idle(4 * MIB, 4 * MIB); 3]);
    cluster.settle();
    for node in [2, 3] {
        assert!(!cluster.ledger.admit(&topology, 0, node, cluster.now_ms));
    }
    cluster.settle();
    assert_eq!(cluster.budgets(), [2 * MIB, 4 * MIB, 2 * MIB]);
}

#[test]
fn room_is_made_for_the_start_of_a_recreated_shard_and_not_for_the_budget_that_it_had() {
    for has_reported in [false, true] {
        let start = Start {
            epoch: 1,
            budget_bytes: MIB / 4,
        };
        let topology = Topology {
            starting: [(1, start)].into(),
            ..one_node(48 * MIB, 2)
        };
        let mut cluster = Obedient::new(topology, vec![idle(48 * MIB, 48 * MIB)]);
        if has_reported {
            let lost = Report {
                shard: 1,
                members: vec![2],
                usage: idle(40 * MIB, 40 * MIB),
                ..Report::default()
            };
            cluster.ledger.hear(2, lost, 0);
        }
        cluster.settle();
        assert_eq!(cluster.budgets(), [48 * MIB - MIB / 4], "{has_reported}");
    }
}

/// Shard 1 is on node 2 all the same: it is leaving that node.
#[test]
fn nothing_is_admitted_to_any_node_before_every_shard_has_reported() {
    let topology = Topology {
        nodes: [1, 2, 3].map(|node| (node, 4 * MIB)).into(),
        shards: vec![vec![1], vec![3]],
        ..Topology::default()
    };
    let report = |shard, members| Report {
        shard,
        members,
        usage: idle(3 * MIB, MIB),
        ..Report::default()
    };
    let mut ledger = Ledger::default();
    ledger.hear(1, report(0, vec![1]), 0);
    assert!(!ledger.admit(&topology, 0, 2, 0));
    assert!(
        ledger.admit(&topology, 0, 2, 10_000),
        "a shard without a leader stops no repair"
    );
    ledger.hear(3, report(1, vec![2, 3]), 10_000);
    assert!(!ledger.admit(&topology, 0, 2, 10_000));
}

/// Shard 0 has given half of its budget to a child that does not report yet, so that half only appears to be free.
#[test]
fn nothing_is_lent_or_admitted_on_the_nodes_of_a_shard_whose_split_is_not_published() {
    for splitting in [Some(0), None] {
        let topology = Topology {
            nodes: [(1, 8 * MIB), (2, 8 * MIB)].into(),
            shards: vec![vec![1], vec![1], vec![2], vec![2]],
            splitting,
            ..Topology::default()
        };
        let waiting = Usage {
            waiting_bytes: MIB,
            ..idle(4 * MIB, 4 * MIB)
        };
        let mut ledger = Ledger::default();
        for (shard, usage) in (0..).zip([idle(2 * MIB, MIB), waiting, idle(MIB, MIB), waiting]) {
            let report = Report {
                shard,
                usage,
                ..Report::default()
            };
            ledger.hear(1, report, 0);
        }
        let is_published = splitting.is_none();
        assert_eq!(ledger.admit(&topology, 2, 1, 0), is_published);
        let round = ledger.round(&topology, 0);
        let ordered = |shard| round.orders.iter().find(|(_, order)| order.shard == shard);
        let is_raised = |shard| ordered(shard).is_some_and(|(_, order)| order.budget_bytes > 4 * MIB);
        assert_eq!([is_raised(1), is_raised(3)], [is_published, true]);
        assert!(is_published || ordered(0).is_none());
    }
}

#[test]
fn nothing_is_evicted_if_a_child_reports_before_its_parent() {
    let mut cluster = Obedient::new(one_node(8 * MIB, 2), vec![idle(4 * MIB, 4 * MIB); 2]);
    cluster.settle();
    let topology = Topology {
        parents: vec![0],
        ..one_node(8 * MIB, 3)
    };
    for shard in [2, 0] {
        let report = Report {
            shard,
            acknowledged: u64::MAX,
            usage: idle(2 * MIB, 2 * MIB),
            ..Report::default()
        };
        cluster.ledger.hear(1, report, cluster.now_ms);
        let round = cluster.ledger.round(&topology, cluster.now_ms);
        assert_eq!((round.orders, round.terms[1].is_some()), (vec![], shard == 0));
    }
}

#[test]
fn a_shard_without_writes_keeps_a_little_headroom_beside_one_that_grows() {
    let growing = Usage {
        inflow_bytes: 1,
        ..idle(4 * MIB, 4 * MIB - MIB / 4)
    };
    let mut cluster = Obedient::new(one_node(8 * MIB, 2), vec![growing, idle(4 * MIB, 4 * MIB - MIB / 4)]);
    cluster.settle();
    assert!(cluster.budgets()[1] > 4 * MIB - MIB / 6, "{:?}", cluster.budgets());
}

#[test]
fn no_raise_takes_the_room_of_a_replica_that_is_admitted_during_the_round() {
    let topology = Topology {
        nodes: [(1, 4 * MIB), (2, 8 * MIB)].into(),
        shards: vec![vec![1], vec![2]],
        ..Topology::default()
    };
    for is_admitted in [false, true] {
        let mut ledger = Ledger::default();
        for shard in 0..2 {
            let report = Report {
                shard,
                usage: idle(4 * MIB, MIB),
                ..Report::default()
            };
            ledger.hear(1, report, 0);
        }
        let mut draft = ledger.begin(&topology, 0);
        assert!(draft.advance());
        assert!(!is_admitted || ledger.admit(&topology, 0, 2, 0));
        assert_eq!(ledger.finish(draft, &topology).orders.is_empty(), is_admitted);
    }
}

#[test]
fn a_shard_stops_counting_as_evicting_once_deletions_have_made_room() {
    let mut shard = Shard::new(ShardConfig::default());
    let mut gauge = Gauge::default();
    let mut apply = |shard: &mut Shard, commands: &[Command<'_>]| {
        for command in commands {
            shard.begin(shard.applied_index() + 1, 0);
            shard.apply(command);
        }
        gauge.measure(shard, 1);
        gauge.usage(shard, 1).is_evicting
    };
    let keys: Vec<[u8; 8]> = (0..100_u64).map(u64::to_be_bytes).collect();
    let value = &[0; 100][..];
    let condition = Condition::None;
    let puts = keys.iter().map(|key| Command::Put {
        key,
        value,
        expires_at_ms: 0,
        condition,
    });
    assert!(!apply(&mut shard, &puts.collect::<Vec<_>>()));
    shard.set_budget(shard.used_bytes(), None);
    assert!(!apply(&mut shard, &[]));
    let mut victims = Vec::new();
    shard.propose_victims(1, 0, &mut victims);
    let Victim { hash, version } = victims[0];
    assert!(apply(&mut shard, &[Command::Evict { hash, version }]));
    let deletions = keys.iter().skip(90).map(|key| Command::Delete { key, condition });
    assert!(!apply(&mut shard, &deletions.collect::<Vec<_>>()));
}

#[test]
fn nothing_is_lent_beside_a_shard_that_has_never_reported() {
    let waiting = Usage {
        waiting_bytes: MIB,
        ..idle(MIB, MIB)
    };
    let mut cluster = Obedient::new(one_node(16 * MIB, 3), vec![waiting; 2]);
    assert_eq!(cluster.settle(), [None; 3]);
    assert_eq!(cluster.budgets(), [MIB; 2]);
}

#[test]
fn a_new_coordinator_lends_nothing_on_a_node_that_a_silent_shard_may_be_leaving() {
    let topology = Topology {
        starting: BTreeMap::new(),
        splitting: None,
        parents: Vec::new(),
        nodes: [(1, 16 * MIB), (2, 16 * MIB)].into(),
        shards: vec![vec![1], vec![2]],
    };
    let usage = Usage {
        waiting_bytes: MIB,
        ..idle(MIB, MIB)
    };
    let mut ledger = Ledger::default();
    for (now_ms, orders) in [(0, 0), (10_000, 1)] {
        ledger.hear(
            1,
            Report {
                usage,
                ..Report::default()
            },
            now_ms,
        );
        assert_eq!(ledger.round(&topology, now_ms).orders.len(), orders);
    }
}

/// A shard whose leader accepts an order at one time and commits it at another.
#[derive(Debug, Clone, Default)]
struct Slow {
    report: Report,
    committed: u64,
    proposed: Option<u64>,
}

proptest! {
    #[test]
    fn no_node_is_overcommitted_whatever_is_delayed_lost_or_reordered(
        capacities in prop::collection::vec(4 * MIB..64 * MIB, 1..6),
        placement in prop::collection::vec(1_u8..32, 1..12),
        events in prop::collection::vec((0_u8..12, any::<usize>(), 0..8 * MIB), 1..400),
    ) {
        let count = capacities.len() as u64;
        let holders = |set: &u8| (0..5).filter(|bit| set >> bit & 1 == 1).map(|bit| bit % count).collect();
        let topology = Topology { nodes: (0..).zip(capacities).collect(), shards: placement.iter().map(holders).collect(), ..Topology::default() };
        let graph = Graph::new(&topology);
        let mut shards: Vec<Slow> = (0..placement.len())
            .map(|shard| Slow { committed: graph.even_share(shard), ..Slow::default() })
            .collect();
        let mut ledger = Ledger::default();
        let mut reports = Vec::<Report>::new();
        let mut orders = Vec::<Order>::new();
        let mut now_ms = 0;
        for (event, choice, bytes) in events {
            now_ms += bytes % 200;
            let number = choice % shards.len();
            let shard = &mut shards[number];
            match event {
                0..=2 => {
                    let budget_bytes = shard.proposed.unwrap_or(shard.committed);
                    shard.report.shard = number as u16;
                    shard.report.usage = Usage {
                        ceiling_bytes: budget_bytes.max(shard.committed),
                        waiting_bytes: if bytes % 3 == 0 { bytes } else { 0 },
                        least_age_ms: bytes % 10_000,
                        most_age_ms: bytes % 10_000 + bytes % 1_000,
                        is_evicting: bytes % 2 == 0,
                        ..idle(budget_bytes, bytes.min(shard.committed))
                    };
                    reports.push(shard.report.clone());
                }
                3..=5 if !reports.is_empty() => {
                    // Any report may arrive, and again, but mostly a recent one.
                    let back = if event == 3 { choice % reports.len() } else { 0 };
                    ledger.hear(0, reports[reports.len() - 1 - back].clone(), now_ms);
                }
                6 | 7 => orders.extend(ledger.round(&topology, now_ms).orders.into_iter().map(|(_, order)| order)),
                8 | 9 if !orders.is_empty() => {
                    let order = orders.swap_remove(choice % orders.len());
                    let shard = &mut shards[usize::from(order.shard)];
                    if order.tenure == shard.report.tenure && order.number > shard.report.acknowledged {
                        shard.committed = shard.proposed.replace(order.budget_bytes).unwrap_or(shard.committed);
                        shard.report.acknowledged = order.number;
                    }
                }
                10 => shard.committed = shard.proposed.take().unwrap_or(shard.committed),
                11 if bytes % 4 == 0 => {
                    let inherited = shard.proposed.take().filter(|_| bytes % 8 == 0);
                    shard.committed = inherited.unwrap_or(shard.committed);
                    shard.report.tenure.term.number += 1;
                    shard.report.acknowledged = 0;
                }
                _ => {}
            }
            for (node, capacity) in graph.capacities.iter().enumerate() {
                prop_assert!(graph.load(node, |shard| shards[shard].committed) <= *capacity);
            }
        }
    }

    #[test]
    fn growing_shards_do_not_take_headroom_from_each_other_for_ever(
        shards in prop::collection::vec((0..MIB, 0..MIB / 4, any::<bool>(), any::<bool>()), 2..9),
        spare in 0..4 * MIB,
    ) {
        let usage = |&(used, inflow_bytes, waits, is_evicting): &(u64, u64, bool, bool)| Usage {
            inflow_bytes,
            waiting_bytes: if waits { inflow_bytes } else { 0 },
            is_evicting,
            ..idle(used + 1, used)
        };
        let shards: Vec<Usage> = shards.iter().map(usage).collect();
        let needed: u64 = shards.iter().map(|usage| usage.needed_bytes() + 1).sum();
        Obedient::new(one_node(needed + spare, shards.len()), shards).settle();
    }

    #[test]
    fn orders_cease_and_evict_nothing_that_fits(
        capacity in 8 * MIB..64 * MIB,
        shards in prop::collection::vec((0..2 * MIB, 0..100_000_u64, any::<bool>()), 1..17),
    ) {
        let usage = |&(used, age_ms, can_evict): &(u64, u64, bool)| Usage {
            least_age_ms: age_ms,
            most_age_ms: age_ms,
            can_evict,
            ..idle(2 * MIB, used)
        };
        let mut cluster = Obedient::new(one_node(capacity, shards.len()), shards.iter().map(usage).collect());
        let fixed: u64 = cluster.shards.iter().map(|usage| usage.fixed_bytes() + 1).sum();
        let used = |cluster: &Obedient| cluster.shards.iter().map(|usage| usage.used_bytes).sum::<u64>();
        let before = used(&cluster);
        cluster.settle();
        prop_assert!(cluster.budgets().iter().sum::<u64>() <= capacity.max(fixed));
        prop_assert!(used(&cluster) == before || before > capacity - capacity / MIN_SHARE - 16);
    }
}

/// Real shards on one node, each its own leader, with a round every 100 ms.
struct Node {
    shards: Vec<(Shard, Gauge)>,
    ledger: Ledger,
    topology: Topology,
    now_ms: u64,
}

const VALUE: [u8; 100] = [0; 100];

impl Node {
    fn new(shards: usize, entries: u64, policy: Policy) -> Self {
        let bytes = entries * cost(8, VALUE.len());
        let config = ShardConfig {
            budget_bytes: bytes / shards as u64,
            policy,
            ..ShardConfig::default()
        };
        Self {
            shards: (0..shards).map(|_| (Shard::new(config), Gauge::default())).collect(),
            ledger: Ledger::default(),
            topology: one_node(bytes, shards),
            now_ms: 0,
        }
    }

    fn evict(shard: &mut Shard, bytes: u64) {
        let mut victims = Vec::new();
        shard.begin(shard.applied_index() + 1, 0);
        shard.propose_victims(bytes, 0, &mut victims);
        for Victim { hash, version } in victims {
            shard.apply(&Command::Evict { hash, version });
        }
    }

    fn put(&mut self, shard: usize, key: u64) {
        let shard = &mut self.shards[shard].0;
        let key = &key.to_le_bytes();
        Self::evict(shard, cost(8, VALUE.len()));
        shard.apply(&Command::Put {
            key,
            value: &VALUE,
            expires_at_ms: 0,
            condition: Condition::None,
        });
    }

    fn tick(&mut self) {
        self.now_ms += 100;
        for (number, (shard, gauge)) in (0..).zip(&mut self.shards) {
            gauge.measure(shard, self.now_ms);
            let usage = gauge.usage(shard, self.now_ms);
            self.ledger.hear(
                1,
                Report {
                    shard: number,
                    acknowledged: u64::MAX,
                    usage,
                    ..Report::default()
                },
                self.now_ms,
            );
        }
        for (_, order) in self.ledger.round(&self.topology, self.now_ms).orders {
            let shard = &mut self.shards[usize::from(order.shard)].0;
            Self::evict(shard, shard.config().budget_bytes.saturating_sub(order.budget_bytes));
            shard.set_budget(order.budget_bytes, None);
        }
    }

    fn records(&self, shard: usize) -> u64 {
        self.shards[shard].0.stats().records
    }
}

#[test]
fn shards_that_are_written_at_different_rates_keep_their_entries_equally_long() {
    let rates = [5, 10, 20, 45];
    let mut node = Node::new(rates.len(), 8_000, Policy::Lru);
    for tick in 0..1_000 {
        for (shard, rate) in rates.into_iter().enumerate() {
            (0..rate).for_each(|number| node.put(shard, tick * 100 + number));
        }
        node.tick();
    }
    // One cache of this size would keep each entry for 100 ticks.
    let ticks: Vec<u64> = (0..)
        .zip(rates)
        .map(|(shard, rate)| node.records(shard) / rate)
        .collect();
    assert!(ticks.iter().all(|ticks| (80..=125).contains(ticks)), "{ticks:?}");
}

#[test]
fn shards_under_the_same_load_hit_as_often_as_with_even_shares() {
    let hits = |policy, borrows: bool| {
        let mut node = Node::new(16, 3_200, policy);
        let mut random = 1_u64;
        let mut hits = 0;
        for access in 1..=100_000_u64 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            // A loop that just fits, and keys that are used once.
            let key = if random >> 62 == 0 {
                random >> 20
            } else {
                access % 1_700
            };
            let shard = (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) as usize;
            if node.shards[shard].0.get(&key.to_le_bytes()).is_some() {
                hits += 1;
            } else {
                node.put(shard, key);
            }
            if borrows && access % 64 == 0 {
                node.tick();
            }
        }
        hits
    };
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let even = hits(policy, false);
        let borrowing = hits(policy, true);
        assert!(borrowing + 500 > even, "{policy:?}: {borrowing} against {even}");
    }
}

#[test]
fn an_idle_shard_gives_its_budget_back_and_one_that_is_only_read_keeps_what_is_read() {
    for policy in [Policy::Lru, Policy::S3Fifo] {
        let mut node = Node::new(3, 9_000, policy);
        for shard in 0..2 {
            (0..2_900).for_each(|key| node.put(shard, key));
        }
        let mut misses = 0;
        for tick in 0..600 {
            for key in 0..1_000_u64 {
                if node.shards[1].0.get(&key.to_le_bytes()).is_none() {
                    node.put(1, key);
                    misses += 1;
                }
            }
            if tick >= 100 {
                (0..50).for_each(|number| node.put(2, tick * 100 + number));
            }
            node.tick();
        }
        // S3-FIFO takes any entry once it has passed over too many.
        assert!(
            misses <= if policy == Policy::Lru { 0 } else { 1_000 },
            "{policy:?}: {misses}"
        );
        let records = [0, 1, 2].map(|shard| node.records(shard));
        assert!(
            records[0] < 300 && records[1] < 1_600 && records[2] > 6_500,
            "{policy:?}: {records:?}"
        );
    }
}

#[test]
fn a_large_new_entry_is_not_evicted_with_the_old_entries_of_its_shard() {
    let mut node = Node::new(2, 8_000, Policy::Lru);
    (0..400).for_each(|key| node.put(0, key));
    (0..300).for_each(|_| node.tick());
    let large = vec![0; 3_000 * cost(8, VALUE.len()) as usize];
    node.shards[0].0.apply(&Command::Put {
        key: b"large",
        value: &large,
        expires_at_ms: 0,
        condition: Condition::None,
    });
    // The other shard runs out of room while its victims are as old as the large entry.
    (0..4_000).for_each(|key| node.put(1, key));
    for tick in 1..=12 {
        (0..200).for_each(|number| node.put(1, tick * 10_000 + number));
        node.tick();
    }
    assert!(node.shards[0].0.get(b"large").is_some());
}

#[test]
fn a_late_report_of_an_earlier_tenure_in_the_same_term_is_ignored() {
    let report = |nonce, bytes| Report {
        tenure: Tenure {
            nonce,
            ..Tenure::default()
        },
        usage: idle(bytes, 0),
        ..Report::default()
    };
    // An earlier and a later tenure of the same core, and one of another core or process.
    for (nonce, counts) in [((1 << 32) + 6, false), ((1 << 32) + 8, true), (9, true)] {
        let mut ledger = Ledger::default();
        ledger.hear(1, report((1 << 32) + 7, 2 * MIB), 0);
        ledger.hear(1, report(nonce, MIB), 0);
        assert_eq!(ledger.total_bytes(1) == Some(MIB), counts, "{nonce}");
    }
}
