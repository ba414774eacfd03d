//! Replicated nodes whose links are narrow or long. The links stay so when the faults end, and everything has to serve over them.

use std::time::Duration;

use super::group::{self, Draw};
use super::{IncidentKind, Plan, Scenario, cluster};
use crate::dice::Dice;
use crate::network::{Bandwidth, Bottleneck, Host};
use crate::workload::Liveness;

/// Large values share a narrow link.
pub(super) const NARROW: Scenario = Scenario {
    name: "cluster-narrow",
    about: "replicated nodes that store values of megabytes over one narrow link with a short or long queue, killed, cut off and congested",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        if let Some(replication) = &mut plan.setup.replication {
            replication.segment_bytes = 4 << 20;
            replication.segments = 4;
            replication.snapshot_bytes = 1 << (19 + dice.below(4));
        }
        let workload = &mut plan.workload;
        (workload.keys, workload.operations) = (10 + dice.below(10), 60 + dice.below(60));
        workload.long_value_bytes = (2 << 20) - 4_096;
        (workload.timeout, workload.attempt_timeout) = (Duration::from_secs(20), Duration::from_secs(5));
        add_early_incidents(
            &mut plan,
            dice,
            &[group::kill, group::partition, congestion, congestion],
        );
        // Random loss would decide the rate, and not the link.
        (plan.weather.loss_per_mille, plan.weather.tail_per_mille) = (0, 0);
        plan.weather.jitter = Duration::ZERO;
        let clients = (0..plan.workload.endpoints).map(Host::Client);
        let all: Vec<_> = nodes(plan.nodes).into_iter().chain(clients).collect();
        plan.weather.bottlenecks.push(Bottleneck {
            from: all.clone(),
            to: all,
            bandwidth: Bandwidth::mbit(20 << dice.below(4), Duration::from_millis(10 << dice.below(6))),
        });
        plan
    },
};

/// Nodes are far apart.
pub(super) const DISTANT: Scenario = Scenario {
    name: "cluster-distant",
    about: "replicated nodes with round trips of up to 300 ms and the default heartbeat, killed, cut off and frozen, some reading on leases",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        if let Some(replication) = &mut plan.setup.replication {
            replication.timing.lease_reads = Some(dice.chance(300));
        }
        plan.weather.distance = Duration::from_millis(40 + dice.below(111));
        (plan.calm, plan.workload.spread) = (Duration::from_secs(25), Duration::from_secs(25));
        (plan.workload.timeout, plan.workload.attempt_timeout) = (Duration::from_secs(5), Duration::from_secs(2));
        plan.workload.operations = plan.workload.operations.min(300);
        let kinds = [
            group::kill,
            group::partition,
            group::one_way,
            group::freeze,
            group::slow_disk,
        ];
        add_early_incidents(&mut plan, dice, &kinds);
        plan
    },
};

/// One follower cannot keep up.
pub(super) const SLOW_FOLLOWER: Scenario = Scenario {
    name: "cluster-slow-follower",
    about: "replicated nodes of which one takes in a fraction of what is written, while the others must serve everything",
    plan: |dice| {
        let mut plan = cluster::calm(dice);
        // The first node leads the only shard.
        plan.setup.shards = 1;
        if let Some(replication) = &mut plan.setup.replication {
            (replication.segment_bytes, replication.segments) = (4_096 * 40, 6 + dice.below(4) as usize);
        }
        let workload = &mut plan.workload;
        (workload.operations, workload.value_bytes) = (800, 16_000 + dice.below(16_000));
        // The slow node has joined by then. Writers are rightly slowed for one that joins by a snapshot.
        workload.start = Duration::from_secs(2);
        // The slow node may rightly be too stale.
        workload.relaxed_per_mille = 0;
        workload.timeout = Duration::from_secs(1);
        workload.liveness = Some(Liveness {
            from: Duration::from_secs(3),
            grace: Duration::ZERO,
            limit: workload.timeout,
        });
        plan.weather.bottlenecks.push(Bottleneck {
            from: nodes(plan.nodes),
            to: vec![Host::Node(1 + dice.below(2) as usize)],
            bandwidth: Bandwidth {
                bits_per_second: 300_000 + dice.below(700_000),
                queue_bytes: 4_000 + dice.below(8_000),
            },
        });
        plan
    },
};

/// Adds incidents that end five seconds before the calm: elections and catching up take longer over such links.
fn add_early_incidents(plan: &mut Plan, dice: &mut Dice, kinds: &[Draw]) {
    const EARLIER: Duration = Duration::from_secs(5);
    let machines = plan.nodes;
    plan.calm -= EARLIER;
    group::add_incidents(plan, dice, kinds, machines);
    plan.calm += EARLIER;
}

/// The link into one node is narrower still.
fn congestion(dice: &mut Dice, count: usize, _: usize) -> IncidentKind {
    IncidentKind::Congestion(Bottleneck {
        from: nodes(count),
        to: vec![Host::Node(dice.below(count as u64) as usize)],
        bandwidth: Bandwidth::mbit(1 + dice.below(10), Duration::from_millis(20 + dice.below(500))),
    })
}

fn nodes(count: usize) -> Vec<Host> {
    (0..count).map(Host::Node).collect()
}
