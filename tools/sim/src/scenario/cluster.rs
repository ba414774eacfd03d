//! Three whole nodes with a replica of every shard, behind their real transport.

use std::time::Duration;

use generation_engine::{Policy, ShardConfig};
use generation_env::types::config::{Durability, Membership, Replication, Timing};

use super::group::{self, Draw};
use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Removals, Scenario};
use crate::dice::Dice;
use crate::failpoints::{Kill, Strike};
use crate::network::{ClosedPorts, Host, Weather};
use crate::sim::NodeSetup;
use crate::storage::DiskWeather;
use crate::workload::WorkloadSetup;

/// When faults end.
const CALM_AT: Duration = Duration::from_secs(15);

/// Nothing goes wrong.
pub(super) const CALM: Scenario = Scenario {
    name: "cluster-calm",
    about: "replicated nodes, nothing goes wrong",
    plan: calm,
};

/// Machines lose power.
pub(super) const CRASHES: Scenario = Scenario {
    name: "cluster-crashes",
    about: "replicated nodes that are killed one by one and all at once, by power cuts and at named points",
    plan: |dice| with_incidents(dice, group::DEATHS),
};

/// The network and the clocks are bad.
pub(super) const NETWORK: Scenario = Scenario {
    name: "cluster-network",
    about: "replicated nodes behind a bad network, frozen, with wrong clocks",
    plan: |dice| with_incidents(dice, group::NETWORKS),
};

/// All of it.
pub(super) const EVERYTHING: Scenario = Scenario {
    name: "cluster-everything",
    about: "replicated nodes with every fault there is, full and failing disks included",
    plan: |dice| with_incidents(dice, group::ALL),
};

/// Struck where it hurts.
pub(super) const AMBUSHES: Scenario = Scenario {
    name: "cluster-ambushes",
    about: "replicated nodes, three or five, that are struck at chosen points of their code",
    plan: |dice| {
        let mut plan = of_size(dice);
        let kinds = [
            group::ambush,
            group::ambush,
            group::ambush,
            group::kill,
            group::partition,
            group::storm_of,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Struck everywhere.
pub(super) const POINTS: Scenario = Scenario {
    name: "cluster-points",
    about: "three replicated nodes that lose power at every named point of their code, and are cut off",
    plan: |dice| {
        let mut plan = calm(dice);
        let cuts = [group::partition, group::partition, group::slow_link];
        group::add_incidents(&mut plan, dice, &cuts, 3);
        for point in group::points_without_splits() {
            // Nodes join when they start, and hardly ever later.
            let latest = if point.starts_with("join.") { 1 } else { 10_000 };
            let at = Duration::from_millis(dice.below(latest));
            let kind = IncidentKind::Ambush {
                point,
                skip: dice.below(2),
                strike: Strike::Kill(Kill::Power),
            };
            let lasts = plan.calm.saturating_sub(at);
            plan.incidents.push(Incident { at, lasts, kind });
        }
        // A leader that only its clients reach appends entries that are truncated later.
        for (node, at_ms) in [(0, 7_000), (1, 11_000)] {
            let others = (0..plan.nodes).filter(|other| *other != node).map(Host::Node);
            plan.incidents.push(Incident {
                at: Duration::from_millis(at_ms),
                lasts: Duration::from_millis(2_500),
                kind: IncidentKind::Partition(vec![Host::Node(node)], others.collect()),
            });
        }
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// Disks are lost.
pub(super) const REPLACED: Scenario = Scenario {
    name: "cluster-replaced",
    about: "replicated nodes, three or five, that come back without their disks, are struck meanwhile, and cut off",
    plan: |dice| {
        let mut plan = of_size(dice);
        let kinds = [
            group::lose,
            group::lose,
            group::lose,
            group::bury,
            group::ambush,
            group::kill,
            group::partition,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Nothing is kept.
pub(super) const MEMORY: Scenario = Scenario {
    name: "cluster-memory",
    about: "replicated nodes, three or five, that keep nothing on disks and die one by one",
    plan: |dice| {
        let mut plan = of_size(dice);
        if let Some(replication) = &mut plan.setup.replication {
            replication.durability = Durability::Memory;
        }
        let kinds = [
            group::lose,
            group::lose,
            group::bury,
            group::partition,
            group::freeze,
            group::one_way,
            group::storm_of,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Leaders trust their leases.
pub(super) const LEASES: Scenario = Scenario {
    name: "cluster-leases",
    about: "replicated nodes that read on leases, with clocks that run apart, suspended and cut off",
    plan: |dice| {
        let mut plan = of_size(dice);
        if let Some(replication) = &mut plan.setup.replication {
            replication.timing.lease_reads = Some(true);
        }
        // A new leader and one that does not know of it are asked for the same few keys.
        (plan.setup.shards, plan.workload.keys) = (1, 2);
        (plan.workload.agents, plan.workload.operations) = (4, 1_000);
        let kinds = [
            group::drift,
            group::drift,
            group::partition,
            group::partition,
            group::one_way,
            group::freeze,
            group::freeze,
            group::freeze,
            group::kill,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// There is not room for all.
pub(super) const PRESSURE: Scenario = Scenario {
    name: "cluster-pressure",
    about: "replicated nodes that evict and expire entries, behind a bad network, killed and with wrong clocks",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.removals = Removals::Untold;
        press(&mut plan, dice);
        plan.setup.differs = dice.chance(500);
        plan.workload.watchers = dice.below(2) as usize;
        let kinds = [
            group::kill,
            group::bury,
            group::ambush,
            group::partition,
            group::clock,
            group::clock,
            group::drift,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// There is not room for all, and a few take most of it.
pub(super) const BYTES: Scenario = Scenario {
    name: "cluster-bytes",
    about: "replicated nodes with a small budget for many short entries and a few long ones, killed, cut off and frozen",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.removals = Removals::Untold;
        plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
        plan.setup.shards = 1 + dice.below(2) as u16;
        plan.setup.shard.budget_bytes = 8_000 + dice.below(24_000);
        (plan.workload.keys, plan.workload.value_bytes) = (50 + dice.below(150), 16);
        plan.workload.long_value_bytes = plan.setup.shard.budget_bytes * 3 / 4;
        plan.workload.operations = 600 + dice.below(1_000);
        plan.workload.watchers = dice.below(2) as usize;
        let kinds = [
            group::kill,
            group::partition,
            group::one_way,
            group::freeze,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Somebody watches.
pub(super) const WATCHED: Scenario = Scenario {
    name: "cluster-watched",
    about: "replicated nodes whose keys are watched at any replica, with entries that are evicted and expire, killed, cut off and replaced",
    plan: |dice| {
        let mut plan = of_size(dice);
        if dice.chance(500) {
            plan.removals = Removals::Untold;
            press(&mut plan, dice);
        }
        plan.workload.watchers = 1 + dice.below(3) as usize;
        // Some forget while they are watched.
        plan.setup.node_limits.watch_history_bytes = if dice.chance(500) { 2_000 } else { 1 << 20 };
        plan.setup.node_limits.watch_linger = Duration::from_secs(1 + dice.below(10));
        let kinds = [
            group::lose,
            group::kill,
            group::ambush,
            group::partition,
            group::partition,
            group::one_way,
            group::storm_of,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Shards change cores.
pub(super) const RELOCATED: Scenario = Scenario {
    name: "cluster-relocated",
    about: "replicated nodes whose shards move between their cores all the time, killed, struck while they move, with slow disks, cut off",
    plan: |dice| {
        let mut plan = of_size(dice);
        let kinds = [
            group::ambush_of_moves,
            group::ambush_of_moves,
            group::ambush_of_moves,
            group::kill,
            group::slow_disk,
            group::partition,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        if dice.chance(200) {
            if let Some(replication) = &mut plan.setup.replication {
                replication.durability = Durability::Memory;
            }
            // Who keeps nothing dies only when the others are whole.
            plan.incidents.retain(|incident| !is_deadly(&incident.kind));
        }
        add_relocations(&mut plan, dice);
        plan
    },
};

/// Disks rot.
pub(super) const ROTTEN: Scenario = Scenario {
    name: "cluster-rotten",
    about: "replicated nodes, three or five, that find flipped bits and misplaced blocks on their disks when they start, are killed, struck and cut off",
    plan: |dice| {
        let mut plan = of_size(dice);
        let kinds = [
            group::rot,
            group::rot,
            group::rot,
            group::rot,
            group::kill,
            group::ambush,
            group::partition,
            group::slow_disk,
        ];
        add_incidents(&mut plan, dice, &kinds);
        if dice.chance(500) {
            // All there is to rot are journals.
            keep_logs(&mut plan);
        }
        plan
    },
};

/// Not everybody sees the same network.
pub(super) const PARTIAL: Scenario = Scenario {
    name: "cluster-partial",
    about: "replicated nodes, three or five, that do not reach each other while others reach both, and clients that reach only some",
    plan: |dice| {
        let mut plan = of_size(dice);
        let kinds = [
            group::partial,
            group::partial,
            group::partial,
            group::shut_out,
            group::shut_out,
            group::kill,
            group::freeze,
        ];
        let machines = plan.nodes + plan.workload.endpoints;
        group::add_incidents(&mut plan, dice, &kinds, machines);
        if dice.chance(500) {
            let first = dice.below(plan.nodes as u64) as usize;
            plan.severed = Some((Host::Node(first), Host::Node((first + 1) % plan.nodes)));
        }
        plan
    },
};

/// There is not room for all, and it is known what had to go.
pub(super) const EVICTING: Scenario = Scenario {
    name: "cluster-evicting",
    about: "replicated nodes that evict and expire entries, and whose logs must explain whatever is missing, killed, cut off, with wrong clocks",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.removals = Removals::Logged;
        press(&mut plan, dice);
        keep_logs(&mut plan);
        let kinds = [
            group::kill,
            group::ambush,
            group::partition,
            group::one_way,
            group::clock,
            group::clock,
            group::drift,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Leaders fail while they write.
pub(super) const DOUBTS: Scenario = Scenario {
    name: "cluster-doubts",
    about: "replicated nodes whose disks fail, and that are cut off, while many writes without numbers to few keys are under way",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.workload.sessions = false;
        (plan.workload.keys, plan.workload.counters) = (2, 2);
        (plan.workload.agents, plan.workload.operations) = (6, 3_000);
        let kinds = [
            group::failed_sync,
            group::failed_sync,
            group::failed_sync,
            group::partition,
            group::freeze,
        ];
        add_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// Appends and read rounds overtake each other.
pub(super) const REORDERED: Scenario = Scenario {
    name: "cluster-reordered",
    about: "replicated nodes, three or five, with several appends and read rounds in flight, which are reordered, repeated and lost",
    plan: |dice| {
        let mut plan = of_size(dice);
        // Around the time up to which short appends are datagrams, and longer than the time between two of them.
        plan.weather.delay = Duration::from_micros(50);
        plan.weather.distance = Duration::from_micros(300 + dice.below(1_500));
        plan.weather.jitter = Duration::from_micros(500 + dice.below(2_000));
        plan.weather.duplicate_per_mille = dice.below(20);
        plan.setup.shards = 1 + dice.below(3) as u16;
        if dice.chance(300) {
            // The cores are busy at times.
            plan.setup.clock_read_cost = Duration::from_micros(10);
        }
        // Datagrams and both lanes.
        (plan.workload.value_bytes, plan.workload.long_value_bytes) = (16 << dice.below(7), 6_000);
        (plan.workload.endpoints, plan.workload.agents) = (2, 6);
        (plan.workload.keys, plan.workload.operations) = (12 + dice.below(30), 3_000);
        (plan.calm, plan.workload.spread) = (Duration::from_secs(4), Duration::from_secs(2));
        plan.workload.watchers = dice.below(2) as usize;
        add_incidents(
            &mut plan,
            dice,
            &[group::kill, group::partition, group::one_way, group::freeze],
        );
        // Longer than a follower waits for a missing append, and short enough to keep the clients writing.
        plan.weather.tail = Duration::from_millis(40);
        plan
    },
};

/// Several want to lead at once.
pub(super) const CONTESTED: Scenario = Scenario {
    name: "cluster-contested",
    about: "replicated nodes, three or five, that lose their leaders often and lose patience at nearly the same time",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.setup.shards = 4;
        if let Some(replication) = &mut plan.setup.replication {
            replication.timing.election_max =
                replication.timing.election_min + Duration::from_millis(50 + dice.below(50));
        }
        plan.weather.delay = Duration::from_millis(1 + dice.below(10));
        let kinds = [group::kill, group::freeze, group::freeze, group::partition];
        for _ in 0..3 {
            let before = std::mem::take(&mut plan.incidents);
            add_incidents(&mut plan, dice, &kinds);
            plan.incidents.extend(before);
        }
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// A deposed leader wakes up, and can ask a follower of the new one.
pub(super) const DEPOSED: Scenario = Scenario {
    name: "cluster-deposed",
    about: "replicated nodes that are suspended, and wake with clients that reach nobody else and a link to one other node",
    plan: |dice| {
        let mut plan = calm(dice);
        plan.setup.shards = 9;
        if let Some(replication) = &mut plan.setup.replication {
            // Until its next heartbeat, nothing tells the old leader of the new one.
            replication.timing = generation_env::types::config::Timing::of(Duration::from_millis(400));
        }
        (plan.workload.endpoints, plan.workload.agents) = (2, 6);
        (plan.workload.keys, plan.workload.operations) = (18, 3_000);
        (plan.workload.timeout, plan.workload.relaxed_per_mille) = (Duration::from_millis(200), 0);
        (plan.calm, plan.workload.spread) = (Duration::from_secs(28), Duration::from_secs(28));
        for turn in 0..3 {
            let at = Duration::from_millis(3_000 + turn * 8_000);
            let node = dice.below(3) as usize;
            let client = dice.below(2) as usize;
            let asleep = Duration::from_millis(4_000 + dice.below(800));
            let lasts = asleep + Duration::from_millis(600);
            let others: Vec<_> = (0..3).filter(|other| *other != node).map(Host::Node).collect();
            let clock_stops = true;
            let kinds = [
                (asleep, IncidentKind::Freeze { node, clock_stops }),
                (lasts, IncidentKind::Partition(vec![Host::Node(node)], vec![others[1]])),
                (lasts, IncidentKind::Partition(vec![Host::Client(client)], others)),
            ];
            plan.incidents
                .extend(kinds.map(|(lasts, kind)| Incident { at, lasts, kind }));
        }
        plan
    },
};

/// Leaders sleep while others are elected, and wake where nobody tells them.
pub(super) const SUSPENDED: Scenario = Scenario {
    name: "cluster-suspended",
    about: "replicated nodes that read on leases and are suspended, each with clients that reach nobody else",
    plan: |dice| {
        let mut plan = of_size(dice);
        if let Some(replication) = &mut plan.setup.replication {
            replication.timing.lease_reads = Some(true);
        }
        plan.setup.shards = 2 << dice.below(2);
        (plan.workload.endpoints, plan.workload.agents) = (2, 3);
        (plan.workload.keys, plan.workload.operations) = (2 + dice.below(4), 2_000);
        for turn in 0..4 {
            let at = Duration::from_millis(1_000 + turn * 3_300);
            let node = dice.below(plan.nodes as u64) as usize;
            let client = dice.below(2) as usize;
            let asleep = Duration::from_millis(700 + dice.below(1_500));
            let clock_stops = true;
            plan.incidents.push(Incident {
                at,
                lasts: asleep,
                kind: IncidentKind::Freeze { node, clock_stops },
            });
            let others = (0..plan.nodes).filter(|other| *other != node).map(Host::Node);
            let others = others.chain([Host::Client(1 - client)]).collect();
            plan.incidents.push(Incident {
                at,
                lasts: asleep + Duration::from_millis(100 + dice.below(500)),
                kind: IncidentKind::Partition(vec![Host::Node(node), Host::Client(client)], others),
            });
        }
        plan
    },
};

/// Nodes fail while they form their groups.
pub(super) const FOUNDED: Scenario = Scenario {
    name: "cluster-founded",
    about: "replicated nodes, three or five, that are cut off from each other while they form their groups, and lose their disks then",
    plan: |dice| {
        let mut plan = of_size(dice);
        plan.setup.shards = 1 + dice.below(2) as u16;
        plan.workload.operations = 1_000 + dice.below(1_000);
        add_incidents(&mut plan, dice, &[group::lose, group::kill, group::partition]);
        // Groups are formed within a fraction of a second, each by another node.
        let first = dice.below(plan.setup.shards.into()) as usize;
        let others = (0..plan.nodes).filter(|node| *node != first).map(Host::Node);
        let at = Duration::from_millis(dice.below(150));
        let alone = Duration::from_millis(1_000 + dice.below(1_500));
        plan.incidents.push(Incident {
            at,
            lasts: alone + Duration::from_millis(dice.below(1_000)),
            kind: IncidentKind::Partition(vec![Host::Node(first)], others.collect()),
        });
        plan.incidents.push(Incident {
            at: at + alone,
            lasts: Duration::from_millis(1 + dice.below(1_000)),
            kind: IncidentKind::Lose(first, any_kill(dice)),
        });
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// Gives shards room for fewer entries than there are keys, and some entries a time to live.
fn press(plan: &mut Plan, dice: &mut Dice) {
    plan.setup.shard.policy = [Policy::Lru, Policy::S3Fifo][dice.below(2) as usize];
    plan.setup.shard.max_records = Some(2 + dice.below(6));
    plan.workload.keys = 8 + dice.below(20);
    plan.workload.perishable_per_mille = 300;
}

/// Has nothing dropped from the logs, and no snapshots taken.
fn keep_logs(plan: &mut Plan) {
    if let Some(replication) = &mut plan.setup.replication {
        (replication.segment_bytes, replication.segments) = (1 << 20, 100);
        replication.snapshot_bytes = 1 << 40;
    }
}

fn is_deadly(kind: &IncidentKind) -> bool {
    matches!(kind, IncidentKind::Kill(..) | IncidentKind::Ambush { .. })
}

/// Gives nodes several cores, and has shards move between them.
pub(super) fn add_relocations(plan: &mut Plan, dice: &mut Dice) {
    plan.setup.cores = 2 + dice.below(2) as u16;
    let count = 10 + dice.below(60);
    let nodes = plan.nodes as u64;
    let cores = plan.setup.cores;
    let shards = plan.setup.shards;
    let moves = super::incidents::draw(dice, count, plan.calm, |dice| IncidentKind::Relocation {
        node: dice.below(nodes) as usize,
        shard: dice.below(shards.into()) as u16,
        core: dice.below(cores.into()) as u16,
    });
    plan.incidents.extend(moves);
    plan.incidents.sort_by_key(|incident| incident.at);
}

/// Three nodes or five, and nothing goes wrong.
fn of_size(dice: &mut Dice) -> Plan {
    let mut plan = calm(dice);
    plan.nodes = if dice.chance(700) { 3 } else { 5 };
    plan.setup.nodes = plan.nodes;
    // Entries of several sectors, so that a frame can be torn in the middle of one.
    plan.workload.value_bytes = if dice.chance(500) { 64 } else { 3_000 };
    plan
}

fn add_incidents(plan: &mut Plan, dice: &mut Dice, kinds: &[Draw]) {
    let machines = plan.nodes;
    group::add_incidents(plan, dice, kinds, machines);
}

pub(super) fn calm(dice: &mut Dice) -> Plan {
    Plan {
        nodes: 3,
        group: None,
        setup: NodeSetup {
            cores: 1 + dice.below(2) as u16,
            shards: 1 << dice.below(3),
            shard: ShardConfig {
                policy: Policy::NoEvict,
                budget_bytes: 16 << 20,
                ..ShardConfig::default()
            },
            nodes: 3,
            replication: Some(Replication {
                cluster: u128::from(dice.roll()),
                durability: Durability::Sync,
                segment_bytes: 4_096 * (20 + dice.below(60)),
                segments: 4 + dice.below(8) as usize,
                snapshot_bytes: 4_096 * (10 + dice.below(200)),
                timing: Timing::default(),
                membership: Membership::Fixed,
            }),
            ..NodeSetup::default()
        },
        forgetful: false,
        removals: Removals::None,
        weather: calm_weather(dice),
        disk: DiskWeather::default(),
        shuffle: dice.chance(500),
        workload: WorkloadSetup {
            endpoints: 1 + dice.below(2) as usize,
            agents: 2 + dice.below(3) as usize,
            keys: 2 + dice.below(8),
            // With few of them shards are left alone for long enough to keep still.
            operations: if dice.chance(400) {
                20 + dice.below(60)
            } else {
                300 + dice.below(700)
            },
            spread: CALM_AT,
            sessions: dice.chance(500),
            ..WorkloadSetup::default()
        },
        orders: Vec::new(),
        gossip: None,
        incidents: Vec::new(),
        severed: None,
        calm: CALM_AT,
    }
}

fn calm_weather(dice: &mut Dice) -> Weather {
    let delay_us = 50 + dice.below(1_000);
    Weather {
        delay: Duration::from_micros(delay_us),
        jitter: Duration::from_micros(dice.below(2_000)),
        // Without a draw of its own, which would change the plan of every seed.
        closed_ports: if delay_us.is_multiple_of(2) {
            ClosedPorts::Reported
        } else {
            ClosedPorts::Unreported
        },
        ..Weather::default()
    }
}

fn with_incidents(dice: &mut Dice, kinds: &[Draw]) -> Plan {
    let mut plan = calm(dice);
    group::add_incidents(&mut plan, dice, kinds, 3);
    plan
}
