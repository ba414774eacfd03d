//! Races that no script reproduces, and defects of the simulated clients. Their seeds are replayed.
//!
//! The planted bug of each is a coarser one in the same mechanism, or one that the same check finds. It shows that the run can fail.

use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;

use crate::common::{Mutant, fails_with};

/// A planted bug must show in one of this many seeds.
const SEARCHED_SEEDS: u64 = 200;

/// Replays a seed, which must hold.
fn replay(scenario: &str, seed: u64) {
    let (scenario, whole) = (Scenario::of_name(scenario).unwrap(), Omission::default());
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

/// Votes are ordered by term and candidate. A voter granted the greater of two in one term as well, and both candidates were elected.
#[test]
fn nobody_votes_twice_in_a_term() {
    holds("cluster-contested", 7, Mutant::VotesTwice);
}

/// A follower refused an old leader's snapshot, and told the next leader, which sent the same one, that it had installed it.
#[test]
fn a_snapshot_that_was_refused_is_not_said_to_be_there() {
    holds("cluster-watched", 72_319_385_365, Mutant::SnapshotUntold);
}

/// A replica moved to another core while it installed the leader's snapshot. The state went along, and the snapshot did not.
#[test]
fn a_replica_that_moves_takes_the_snapshot_of_its_state_along() {
    holds("cluster-relocated", 72_319_385_366, Mutant::GivenReplicaKept);
}

/// A frame was written with the block behind it. Where the next frame had been written first, it lost its first block.
#[test]
fn a_frame_leaves_the_next_one_alone() {
    holds("cluster-founded", 5_074, Mutant::FrameUnsynced);
}

/// A node was to leave a shard and then to stay. It was told that its replica votes while older records were removing that vote, and never
/// asked again.
#[test]
fn a_vote_that_is_being_taken_is_not_one_that_stays() {
    holds("managed-wavering", 626_866_808_700, Mutant::RemovalUnnoticed);
}

/// A node was to have no replica and then one again. For a minute the leader waited for the learner that had left, and admitted no other.
#[test]
fn nobody_waits_for_a_learner_that_has_left() {
    holds("managed-wavering", 105, Mutant::RemovalUnnoticed);
}

/// A node was found to hold nothing and left for good, while a leader with an older record was giving it a vote. The planner's tests script
/// its part.
#[test]
fn a_node_is_not_gone_while_it_is_being_let_in() {
    holds("managed-wavering", 155_308_363_394, Mutant::RemovalUnnoticed);
}

/// A simulated watcher kept redialling a dead node, and the clients that shared its connections never learned that it was unreachable.
#[test]
fn a_client_does_not_wait_for_a_node_that_is_gone() {
    holds("cluster-pressure", 210_002_714, Mutant::UnreachableAwaited);
}

/// A read timed out on a slow network, and the simulated client closed the connection on which a put was being answered.
#[test]
fn a_read_that_takes_too_long_leaves_the_writes_beside_it_alone() {
    holds("managed-wavering", 834_568_457_748, Mutant::ReplyBeforeCommit);
}

/// The simulated administrator passed over the only remaining node, because its connection had ended with a restart.
#[test]
fn an_administrator_connects_anew_to_a_node_that_was_restarted() {
    holds("managed-wavering", 225_391_297_226, Mutant::RemovalUnnoticed);
}

/// A node that stopped had said that it would execute nothing more. The simulated client sent it a write, and took that for in doubt.
#[test]
fn a_write_that_a_stopping_node_has_not_read_is_not_in_doubt() {
    holds("fitness-stops", 770_222, Mutant::HandOverUnawaited);
}

/// A leader was still backing off from a follower that had caught up by a snapshot, and a request waited for that until its client gave up.
/// A run is long, so the planted bug is left to the script in `replication.rs`.
#[test]
fn requests_are_served_once_the_faults_have_ended() {
    replay("cluster-deposed", 101);
}
