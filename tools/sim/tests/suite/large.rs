//! A large cluster, made small: every phase comes to its end.

use generation_sim::large::{LargeError, LargeSetup, PHASES, cost, run};

#[test]
fn thirty_nodes_come_through_every_phase() {
    let setup = LargeSetup {
        nodes: 30,
        shards: 16,
        clients: 60,
        ..LargeSetup::default()
    };
    let outcome = run(&setup, |_| {}).unwrap();
    let names = outcome.phases.iter().map(|phase| phase.name.as_str());
    assert!(names.eq(PHASES.iter().map(|(name, _)| *name)));
    let took_s = |phase: &str, what: &str| {
        let phase = outcome.phases.iter().find(|other| other.name == phase).unwrap();
        phase.took_ms[what] / 1e3
    };
    // Gossip takes a few rounds of a second to everybody; a dead node is missed after three, of which the first had begun before.
    assert!(
        (0.1..15.0).contains(&took_s("map change", "known to all")),
        "{outcome:?}"
    );
    assert!(
        (2.0..4.0).contains(&took_s("zone failover", "all led again")),
        "{outcome:?}"
    );
    assert!(took_s("zone failover", "replicated again") > 15.0, "{outcome:?}");
}

#[test]
fn too_few_nodes_are_refused() {
    let setup = LargeSetup {
        nodes: 5,
        ..LargeSetup::default()
    };
    assert!(matches!(run(&setup, |_| {}), Err(LargeError::Setup(_))));
}

#[test]
fn a_request_costs_about_the_same_on_twice_the_nodes() {
    let [three, six] = [3, 6].map(|nodes| cost::measure(nodes, 1).unwrap());
    for ratio in [
        six.datagrams / three.datagrams,
        six.bytes / three.bytes,
        six.syncs / three.syncs,
    ] {
        assert!((0.7..1.3).contains(&ratio), "{three:?}, {six:?}");
    }
    assert!(six.busiest_share < three.busiest_share, "{three:?}, {six:?}");
}
