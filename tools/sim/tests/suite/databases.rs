//! Databases with their own placement, policy, quota and reads, under faults.

use std::collections::BTreeMap;

use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;

#[test]
fn their_promises_hold_and_are_held_against_something() {
    let expected: [(&str, &[&str]); 3] = [
        ("redis-unsharded", &["atomicity", "order"]),
        ("databases-fixed", &["retention", "quota", "session_reads"]),
        ("databases-managed", &["retention", "quota", "placement"]),
    ];
    for (name, properties) in expected {
        let scenario = Scenario::of_name(name).unwrap();
        let mut judged: BTreeMap<&str, u64> = BTreeMap::new();
        for seed in 1..3 {
            let run = run(scenario, seed, &Omission::default());
            assert_eq!(
                run.violations,
                [],
                "{}",
                replay_line(scenario, seed, &Omission::default())
            );
            for (property, count) in run.judged {
                *judged.entry(property).or_default() += count;
            }
        }
        for property in properties {
            assert!(judged.get(property) >= Some(&5), "{name}, {property}: {judged:?}");
        }
    }
}
