//! Shards are split under faults.

use generation_env::types::failpoints::SPLIT_PUBLISHED;
use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::SCENARIOS;

#[test]
fn every_scenario_of_splits_splits_and_holds() {
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.name.starts_with("splits-")) {
        let mut published = 0;
        let mut of_live_copy = [0; 2];
        for seed in 1..=2 {
            let run = run(scenario, seed, &Omission::default());
            let line = replay_line(scenario, seed, &Omission::default());
            assert_eq!(run.violations, [], "{line}");
            if run.plan.workload.has_ranges {
                assert!(run.judged["ranges"] > 100 && run.judged["ranges_evicted"] > 0, "{line}");
            }
            published += run.points.get(SPLIT_PUBLISHED).map_or(0, |(passed, _)| *passed);
            for (sum, name) in of_live_copy.iter_mut().zip(["live_relatives", "live_evictions"]) {
                *sum += run.judged.get(name).unwrap_or(&0);
            }
        }
        assert!(published > 0, "{}", scenario.name);
        assert!(
            scenario.name != "splits-live" || !of_live_copy.contains(&0),
            "{of_live_copy:?}"
        );
    }
}
