//! One node of three is alive and should not lead. The liveness check demands prompt service meanwhile.

use std::time::Duration;

use super::incidents::any_kill;
use super::{Incident, IncidentKind, Plan, Scenario, cluster};
use crate::dice::Dice;
use crate::workload::Liveness;

/// A disk fills up.
pub(super) const FULL_DISK: Scenario = Scenario {
    name: "fitness-full-disk",
    about: "replicated nodes of which one has a full disk, while every request must succeed through every node",
    plan: |dice| {
        let (mut plan, node) = steady(dice, 11_000, (3_000, 1_000, 300));
        if let Some(replication) = &mut plan.setup.replication {
            (replication.segment_bytes, replication.segments) = (4_096 * (20 + dice.below(10)), 4);
        }
        forward_or_not(&mut plan, dice);
        add(
            &mut plan,
            3_000 + dice.below(500),
            8_000,
            IncidentKind::FullDisk { node },
        );
        plan
    },
};

/// A disk hangs, or is slow.
pub(super) const STALLED_DISK: Scenario = Scenario {
    name: "fitness-stalled-disk",
    about: "replicated nodes of which one has a hung or slow disk, while every request must succeed through every node",
    plan: |dice| {
        let sync = dice.chance(400).then(|| ms(60 + dice.below(60)));
        let grace_ms = if sync.is_some() { 5_000 } else { 3_500 };
        let (mut plan, node) = steady(dice, 11_000, (3_000, grace_ms, 300));
        forward_or_not(&mut plan, dice);
        let stalled = IncidentKind::StalledDisk { node, sync };
        add(&mut plan, 3_000 + dice.below(500), 8_000, stalled);
        plan
    },
};

/// Nodes are stopped in turn.
pub(super) const STOPS: Scenario = Scenario {
    name: "fitness-stops",
    about: "replicated nodes that are stopped gracefully and started again, while no request may take more than 50 ms",
    plan: |dice| {
        let (mut plan, first) = steady(dice, 9_000, (3_000, 0, 50));
        (plan.weather.delay, plan.weather.jitter) = (Duration::from_micros(50 + dice.below(200)), Duration::ZERO);
        // Without sessions a write that is cut off stays in doubt.
        plan.workload.sessions = false;
        for turn in 0..3 {
            let node = (first + turn as usize) % plan.nodes;
            let at_ms = 3_200 + turn * 2_000 + dice.below(200);
            add(&mut plan, at_ms, 200 + dice.below(300), IncidentKind::Stop { node });
        }
        plan
    },
};

/// A node fails again and again.
pub(super) const FLAPPING: Scenario = Scenario {
    name: "fitness-flapping",
    about: "replicated nodes of which one keeps failing; after its third failure the next one may delay no request",
    plan: |dice| {
        let (mut plan, node) = steady(dice, 15_500, (8_500, 0, 150));
        add(&mut plan, 0, 15_500, IncidentKind::Unreliable { node });
        for at_ms in [3_000, 4_700, 6_400] {
            let kill = IncidentKind::Kill(vec![node], any_kill(dice));
            add(&mut plan, at_ms, 700 + dice.below(200), kill);
        }
        // By then it has been up for long enough to lead again, had it failed only once.
        let clock_stops = dice.chance(500);
        add(&mut plan, 14_000, 1_000, IncidentKind::Freeze { node, clock_stops });
        plan
    },
};

/// A node boots with a wrong clock, and later the others are restarted, so that no majority of right clocks is left.
pub(super) const WRONG_CLOCK: Scenario = Scenario {
    name: "fitness-wrong-clock",
    about: "replicated nodes of which one boots with a wrong clock, while one or all of the others are restarted",
    plan: |dice| {
        let (mut plan, node) = steady(dice, 15_000, (2_000, 2_000, 300));
        let by_ms = (60_000 + dice.below(7_200_000)).cast_signed() * if dice.chance(750) { 1 } else { -1 };
        add(&mut plan, 4_000, 6_000, IncidentKind::WrongBoot { node, by_ms });
        let absent = (node + 1) % plan.nodes;
        let other = (node + 2) % plan.nodes;
        let at_ms = 3_000 + dice.below(3_000);
        add(
            &mut plan,
            at_ms,
            9_000 - at_ms,
            IncidentKind::Kill(vec![absent], any_kill(dice)),
        );
        if dice.chance(600) {
            let restart = IncidentKind::Kill(vec![node, other], any_kill(dice));
            add(&mut plan, 6_200, 1 + dice.below(500), restart);
        }
        plan.incidents.sort_by_key(|incident| incident.at);
        plan
    },
};

/// A core is stuck, often while its shards are idle.
pub(super) const STUCK_CORE: Scenario = Scenario {
    name: "fitness-stuck-core",
    about: "replicated nodes of which one has a stuck core, while every request must succeed through the other nodes",
    plan: |dice| {
        let (mut plan, node) = steady(dice, 13_000, (3_000, 4_500, 1_500));
        (plan.setup.cores, plan.setup.shards) = (2, 6);
        if dice.chance(400) {
            // Rare requests let the shards quiesce.
            plan.workload.operations = 40;
        }
        let core = dice.below(2) as u16;
        add(
            &mut plan,
            3_500 + dice.below(500),
            9_000,
            IncidentKind::StuckCore { node, core },
        );
        plan
    },
};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A calm plan with steady load and these times of [`Liveness`], in milliseconds, and a node that leads a shard.
fn steady(dice: &mut Dice, calm_ms: u64, (from, grace, limit): (u64, u64, u64)) -> (Plan, usize) {
    let mut plan = cluster::calm(dice);
    plan.calm = ms(calm_ms);
    let workload = &mut plan.workload;
    (workload.spread, workload.operations) = (plan.calm, calm_ms / 20);
    // A replica may rightly be too stale, and a scan is many requests.
    (workload.relaxed_per_mille, workload.scans, workload.sessions) = (0, false, true);
    workload.liveness = Some(Liveness {
        from: ms(from),
        grace: ms(grace),
        limit: ms(limit),
    });
    let node = dice.below(plan.setup.shards.min(3).into()) as usize;
    (plan, node)
}

fn forward_or_not(plan: &mut Plan, dice: &mut Dice) {
    let forwards = dice.chance(600);
    (plan.setup.forwards, plan.workload.any_node) = (forwards, forwards);
}

fn add(plan: &mut Plan, at_ms: u64, lasts_ms: u64, kind: IncidentKind) {
    let at = ms(at_ms);
    let lasts = ms(lasts_ms);
    plan.incidents.push(Incident { at, lasts, kind });
}
