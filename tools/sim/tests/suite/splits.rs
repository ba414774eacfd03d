//! Shards are split under faults.

use generation_env::types::failpoints::SPLIT_PUBLISHED;
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::SCENARIOS;

#[test]
fn every_scenario_of_splits_splits_and_holds() {
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.name.starts_with("splits-")) {
        let mut published = 0;
        for seed in 1..=2 {
            let run = run(scenario, seed, &Omission::default());
            let line = replay_line(scenario, seed, &Omission::default());
            assert_eq!(run.violations, [], "{line}");
            published += run.points.get(SPLIT_PUBLISHED).map_or(0, |(passed, _)| *passed);
        }
        assert!(published > 0, "{}", scenario.name);
    }
}
