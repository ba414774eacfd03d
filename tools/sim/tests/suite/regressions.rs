//! Seeds that once failed: each by the name of what was wrong.

use std::collections::BTreeSet;

use generation_sim::runner::{Omission, replay_line, run};
use generation_sim::scenario::Scenario;

/// Runs a seed with some of its incidents, and so many operations.
fn holds(scenario: &str, seed: u64, incidents: &[usize], operations: u64) {
    let scenario = Scenario::of_name(scenario).unwrap();
    let omission = Omission {
        incidents: (0..64)
            .filter(|number| !incidents.contains(number))
            .collect::<BTreeSet<_>>(),
        operations,
    };
    check(scenario, seed, &omission);
}

/// Runs a whole seed.
fn holds_whole(scenario: &str, seed: u64) {
    check(Scenario::of_name(scenario).unwrap(), seed, &Omission::default());
}

fn check(scenario: &Scenario, seed: u64, omission: &Omission) {
    let run = run(scenario, seed, omission);
    assert_eq!(run.violations, [], "{}", replay_line(scenario, seed, omission));
}

/// A power cut came between the name of a segment's file and its space. The file was used as it was, and when the disk was full the
/// journal failed.
#[test]
fn a_short_segment_meets_a_full_disk() {
    holds("cluster-everything", 700_044, &[0, 1, 2, 3, 4], 0);
}

/// A founder lost power when it had made its replica and not yet formed the group. Nobody formed it ever after.
#[test]
fn a_founder_dies_before_it_forms_its_group() {
    holds("cluster-points", 1, &[0], 1);
}

/// Two candidates of one term were both elected: votes are ordered by term and candidate, and a voter granted the greater one too.
#[test]
fn nobody_votes_twice_in_a_term() {
    holds_whole("cluster-points", 7);
}

/// A follower refused a snapshot of an old leader's, and told the next one, which sent the same, that it had taken it. What it was then believed to
/// have it had not.
#[test]
fn a_snapshot_that_was_refused_is_not_said_to_be_there() {
    holds_whole("cluster-watched", 72_319_385_365);
}

/// A replica moved to another core while it took in a snapshot of the leader's. The state went along, and the snapshot did not.
#[test]
fn a_replica_that_moves_takes_the_snapshot_of_its_state_along() {
    holds_whole("cluster-relocated", 72_319_385_366);
}

/// The one replica that had every entry was on a node whose clock was wrong, and such nodes did not campaign. Nobody was ever elected.
#[test]
fn a_node_with_a_wrong_clock_leads_where_nobody_else_can() {
    holds_whole("cluster-memory", 593_866_060_617);
}

/// The clock by which the age of a state was told stands still while a machine is suspended.
#[test]
fn a_state_grows_older_while_the_machine_is_suspended() {
    holds_whole("cluster-leases", 692_947_689_484);
}

/// A node that had kept the cluster's records, and does not any more, was not told, and asked nobody for newer ones.
#[test]
fn a_node_that_does_not_keep_the_records_any_more_learns_that() {
    holds_whole("managed-network", 572_974_128_737);
}

/// A shard that was to have one replica, on a node that was told to leave, was still led from elsewhere. Nodes that leave are not given
/// leaderships, so the leader kept its vote, and the shard was never where it was to go from.
#[test]
fn a_shard_goes_to_a_node_that_leaves_before_it_goes_from_there() {
    holds_whole("managed-gossiping", 876_575_195_240);
}

/// A node joined while its disk was full. It had the cluster's records in memory and said that it had joined; after its next start it knew nobody.
#[test]
fn a_node_joins_when_it_can_keep_the_records() {
    holds_whole("managed-everything", 424_784_945_855);
}

/// The leader of the controller was suspended, and replaced meanwhile. It believed that it led, which is why it asked nobody for newer records.
#[test]
fn who_led_the_controller_learns_that_it_was_replaced() {
    holds_whole("managed-network", 7_000_115);
}

/// Somebody who watched tried to reach a dead node again and again, and those who shared its connections never heard that it cannot be reached.
#[test]
fn a_client_does_not_wait_for_a_node_that_is_gone() {
    holds_whole("cluster-pressure", 210_002_714);
}

/// A new leader counted what it had applied, and not what the leader before it had left in the log: a full cache refused new keys for good.
#[test]
fn a_new_leader_does_not_refuse_what_a_cache_has_room_for() {
    holds_whole("cluster-evicting", 5_000_004_495);
}

/// A frame was written with the block behind it, which had been kept free for marks. Where the next frame had got there first, its first block was
/// gone, though it was acknowledged.
#[test]
fn a_frame_leaves_the_next_one_alone() {
    holds("cluster-founded", 5_074, &[0, 1, 6, 7, 8, 9, 15], 0);
}

/// A node was to have no replica and then one again. For a minute its leader waited for the one that had left, and let no other in.
#[test]
fn nobody_waits_for_a_learner_that_has_left() {
    holds_whole("managed-wavering", 105);
}

/// A node was to leave a shard and then to stay. It asked whether its replica votes, was told so while that vote was being taken by older records,
/// and never asked again: the shard kept a replica elsewhere.
#[test]
fn a_vote_that_is_being_taken_is_not_one_that_stays() {
    holds_whole("managed-wavering", 626_866_808_700);
    holds_whole("managed-wavering", 923_227_348_395);
}

/// No fault of the store's: a put in doubt was taken to have made the version at which its value was read, though a touch in doubt had given it that.
#[test]
fn a_touch_in_doubt_may_have_made_the_version_that_was_read() {
    holds_whole("group-lagging", 469_295_372_769);
}

/// No fault of the store's: a disk failed while the controller's journal was made, which the simulator took for a defect of the node.
#[test]
fn a_disk_may_fail_while_the_controllers_journal_is_made() {
    holds_whole("managed-gossiping", 864_764_890_747);
}

/// No fault of the store's: a replica moved to another core with the snapshot that had been sent there, and all of the log behind it, though it
/// had taken a newer one meanwhile.
#[test]
fn a_replica_may_move_with_an_older_snapshot_and_its_log() {
    holds(
        "cluster-relocated",
        744_393_673_096,
        &[0, 6, 7, 12, 17, 25, 30, 31, 37],
        669,
    );
}

/// Two replicas of a shard were to change cores at once, and handed its leadership to each other for as long as that was tried. The last time the
/// heir had just been stopped. The leader took no writes any more, and as the shard was idle nobody else campaigned.
#[test]
fn a_leadership_that_nobody_takes_is_offered_again() {
    holds_whole("cluster-relocated", 438_366_257_134);
}

/// No fault of the store's: a read was not answered in its time over a slow network, and the simulated client closed the connection, on which a
/// put was being answered.
#[test]
fn a_read_that_takes_too_long_leaves_the_writes_beside_it_alone() {
    holds_whole("managed-wavering", 834_568_457_748);
}

/// A node had asked the controller's leader again and again to decommission another, over a slow network. One of the questions came after that
/// node had been resumed, and it left for good.
#[test]
fn a_node_that_was_resumed_does_not_leave_by_an_order_that_is_late() {
    holds_whole("managed-wavering", 892_983_981_175);
}

/// A node was found to hold nothing and left for good, while a leader behind a slow link was giving it a vote by an older record. The group of
/// two never had a majority again.
#[test]
fn a_node_is_not_gone_while_it_is_being_let_in() {
    holds_whole("managed-wavering", 155_308_363_394);
}

/// No fault of the store's: the administrator passed over the only node that was left, for a connection that had ended with its restart, and asked
/// those that were gone for another round.
#[test]
fn an_administrator_connects_anew_to_a_node_that_was_restarted() {
    holds_whole("managed-wavering", 225_391_297_226);
}

/// A node with a mistyped budget led a shard before its first write, while no majority of equal files was known, and the shard took that budget.
#[test]
fn an_empty_shard_does_not_take_the_budget_of_one_file() {
    holds_whole("cluster-mistyped", 444_558_134_288);
    holds_whole("cluster-mistyped", 70_431_116_314);
}

/// A frame and the reserve behind it did not fit an empty segment, and the journal opened one segment after another.
#[test]
fn a_frame_that_leaves_no_reserve_is_written_to_an_empty_segment() {
    holds_whole("cluster-outrun", 444_558_134_316);
}

/// One of two voters was rolled back and discarded its replica. The other had no majority to admit a new one.
#[test]
fn a_rolled_back_voter_that_its_group_needs_is_not_discarded() {
    holds_whole("cluster-rollback", 939_237_165_226);
    holds_whole("cluster-rollback", 224_626_845_130);
}

/// A founder was rolled back to when it was the only voter. It elected itself, and kept the other two from electing a leader.
#[test]
fn a_rolled_back_founder_does_not_elect_itself() {
    holds_whole("cluster-rollback", 616_906_712_268);
    holds_whole("cluster-rollback", 724_250_256_849);
}
