//! Defects that no script reproduces. With the defect planted, one of the seeds that follow the original must fail.

use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;

use crate::common::{Mutant, fails_with};

/// A planted bug must show in one of this many seeds.
const SEARCHED_SEEDS: u64 = 200;

/// Replays a seed, which must hold.
fn replay(scenario: &str, seed: u64) {
    let scenario = Scenario::of_name(scenario).unwrap();
    let whole = Omission::default();
    let run = run(scenario, seed, &whole);
    assert_eq!(run.violations, [], "{}", replay_line(scenario, seed, &whole));
}

/// Replays a seed. With the bug, it or one of the following seeds must not hold.
fn holds(scenario: &str, seed: u64, bug: Mutant) {
    replay(scenario, seed);
    fails_with(bug, || {
        (seed..seed + SEARCHED_SEEDS).for_each(|seed| replay(scenario, seed));
    });
}

/// A node was to leave a shard and then to stay. It was told that its replica votes while older records were removing that vote, and never
/// asked again.
#[test]
fn a_vote_that_is_being_taken_is_not_one_that_stays() {
    holds("managed-wavering", 626_866_808_700, Mutant::RemovalUnnoticed);
}
