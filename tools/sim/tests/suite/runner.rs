//! The simulator's own machinery. As unit tests these would compile the whole node a second time.

use generation_env::types::config::{Durability, Membership, Replication, Timing};
use generation_sim::runner::{Omission, run, shrink};
use generation_sim::scenario::{Incident, IncidentKind, Plan, Scenario};
use generation_sim::{NodeSetup, Sim, Weather};

/// A node that loses what it holds when it is killed, and nobody has permitted that.
const FORGETS: Scenario = Scenario {
    name: "single-restarts",
    about: "one node that must not come back empty, and does",
    plan: |dice| {
        let restarts = Scenario::of_name("single-restarts").expect("there is one");
        Plan {
            forgetful: false,
            ..(restarts.plan)(dice)
        }
    },
};

#[test]
fn a_failing_run_is_made_smaller_and_fails_still() {
    let whole = run(&FORGETS, 1, &Omission::default());
    let (omission, smaller) = shrink(&FORGETS, 1, |_| {}).expect("it fails");
    assert_eq!(smaller.violations[0].property, whole.violations[0].property);
    assert!(smaller.history.events.len() < whole.history.events.len() / 2);
    let incidents = smaller.plan.incidents.iter().enumerate();
    let left: Vec<_> = incidents
        .filter(|(number, _)| !omission.incidents.contains(number))
        .collect();
    assert!(
        matches!(
            left[..],
            [(
                _,
                Incident {
                    kind: IncidentKind::Kill(..),
                    ..
                }
            )]
        ),
        "{left:?}"
    );
}

#[test]
fn a_run_that_holds_is_not_made_smaller() {
    let calm = Scenario::of_name("single-calm").expect("there is one");
    assert!(shrink(calm, 1, |_| {}).is_none());
}

/// Otherwise thousands of seeds take all the memory there is.
#[test]
fn nothing_is_left_of_a_simulation() {
    let replication = |membership| Replication {
        cluster: 1,
        durability: Durability::Sync,
        segment_bytes: 1 << 17,
        segments: 5,
        snapshot_bytes: 1 << 16,
        timing: Timing::default(),
        membership,
    };
    let memberships = [
        None,
        Some(replication(Membership::Fixed)),
        Some(replication(Membership::Managed { zone: String::new() })),
    ];
    for replication in memberships {
        let what = format!("{:?}", replication.as_ref().map(|replication| &replication.membership));
        let setup = NodeSetup {
            nodes: 3,
            replication,
            ..NodeSetup::default()
        };
        let mut sim = Sim::new(1, Weather::default());
        for _ in 0..3 {
            sim.node(&setup);
        }
        sim.client(generation_quic::Limits::default());
        sim.run_for(std::time::Duration::from_secs(3));
        let is_freed = sim.is_freed();
        drop(sim);
        assert!(is_freed(), "{what}");
    }
}
