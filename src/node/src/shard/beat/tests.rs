//! Beats at given times, in microseconds.

use generation_env::types::time::test_origin;

use super::Traffic::{Reads, Writes};
use super::*;

struct Core {
    beat: Beat,
    origin: Instant,
}

impl Core {
    /// Its last commit took 3 ms, and ended long before 10,000.
    fn new() -> Self {
        let beat = Beat::default();
        let origin = test_origin();
        let core = Self { beat, origin };
        core.beat.strike(Writes, origin);
        core.beat.committed(origin, core.at(3_000), 1);
        core
    }

    fn at(&self, micros: u64) -> Instant {
        self.origin + Duration::from_micros(micros)
    }

    /// For a shard that has entries in flight since the times of `own`.
    fn due(&self, traffic: Traffic, since: u64, own: &[u64]) -> Option<u64> {
        let own = own.first().zip(own.last()).map(|(oldest, newest)| InFlight {
            count: own.len(),
            oldest: self.at(*oldest),
            newest: self.at(*newest),
        });
        self.beat.is_due(traffic, (self.at(since), self.at(since)), own);
        let due = self.beat.due(traffic, self.at(since), own)?;
        Some(since.max((due - self.origin).as_micros() as u64))
    }

    /// Turns that take so many microseconds of every thousand, for 21 ms.
    fn work(&self, from: u64, micros: u64) {
        for began in (from..).step_by(1_000).take(21) {
            self.beat.count_turn(self.at(began), || self.at(began + micros));
        }
    }
}

#[test]
fn a_lone_client_never_waits_and_reads_no_clock() {
    let core = Core::new();
    for now in (10_000..11_000).step_by(100) {
        core.beat.arrive(core.at(now), 1);
        assert_eq!(core.due(Writes, now, &[]), Some(now));
        core.beat.strike(Writes, core.at(now));
        core.beat.committed(core.at(now), core.at(now + 90), 1);
        core.beat.count_turn(core.at(now), || panic!("the clock is read"));
    }
}

#[test]
fn all_shards_wait_for_the_same_beat_and_reads_for_their_own() {
    let core = Core::new();
    core.beat.strike(Writes, core.at(10_000));
    assert_eq!(core.due(Writes, 10_000, &[]), Some(10_000), "the same turn");
    assert_eq!(core.due(Writes, 10_000, &[10_000]), Some(10_750));
    assert_eq!(core.due(Writes, 10_400, &[]), Some(10_750));
    assert_eq!(core.due(Reads, 10_400, &[]), Some(10_400));
    core.beat.strike(Reads, core.at(10_400));
    assert_eq!(core.due(Reads, 10_500, &[]), Some(10_900));
    core.beat.answered(Reads, core.at(10_400), core.at(10_600));
    assert_eq!(core.due(Reads, 10_500, &[]), Some(10_500));
}

#[test]
fn the_period_is_shorter_after_a_pause_than_after_a_wait() {
    let core = Core::new();
    for (now, period) in [(10_000, 750), (10_750, 1_000), (11_800, 1_000), (13_000, 750)] {
        // Two shards.
        core.beat.strike(Writes, core.at(now));
        core.beat.strike(Writes, core.at(now));
        assert_eq!(core.due(Writes, now + 1, &[]), Some(now + period), "at {now}");
    }
}

#[test]
fn a_burst_after_a_pause_has_the_usual_period() {
    let core = Core::new();
    core.beat.strike(Writes, core.at(10_000));
    for period in [750, 1_000] {
        core.beat.arrive(core.at(10_001), 1);
        assert_eq!(core.due(Writes, 10_001, &[]), Some(10_000 + period));
    }
}

#[test]
fn nothing_follows_entries_that_are_overdue_or_too_many_but_other_shards_go_on() {
    let core = Core::new();
    core.beat.strike(Writes, core.at(10_000));
    assert_eq!(core.due(Writes, 15_900, &[10_000]), Some(15_900));
    assert_eq!(core.due(Writes, 16_000, &[10_000]), None);
    assert_eq!(core.due(Writes, 12_000, &[10_000; PIPELINE]), None);
    assert_eq!(core.due(Writes, 16_000, &[]), Some(16_000));
}

#[test]
fn a_stall_only_doubles_the_period() {
    let core = Core::new();
    core.beat.committed(core.at(0), core.at(900_000), 0);
    core.beat.strike(Writes, core.at(900_000));
    assert_eq!(core.due(Writes, 900_001, &[]), Some(901_500));
}

#[test]
fn a_beat_lingers_until_most_of_the_answered_clients_of_all_shards_are_back() {
    let core = Core::new();
    core.beat.strike(Writes, core.at(10_000));
    core.beat.committed(core.at(10_000), core.at(13_000), 8);
    core.beat.committed(core.at(10_000), core.at(13_100), 8);
    core.beat.arrive(core.at(13_200), 13);
    assert_eq!(core.due(Writes, 13_200, &[]), Some(14_000));
    core.beat.arrive(core.at(13_300), 1);
    assert_eq!(core.due(Writes, 13_200, &[]), Some(13_200));
}

#[test]
fn a_beat_lingers_only_if_the_clients_came_back_last_time() {
    let core = Core::new();
    for (now, back, lingers) in [
        (10_000, 1, true),
        (20_000, 1, false),
        (30_000, 8, false),
        (40_000, 8, true),
    ] {
        core.beat.strike(Writes, core.at(now - 3_000));
        core.beat.committed(core.at(now - 3_000), core.at(now), 8);
        core.beat.arrive(core.at(now + 100), 1);
        let due = now + if lingers { 1_000 } else { 100 };
        assert_eq!(core.due(Writes, now + 100, &[]), Some(due), "at {now}");
        core.beat.arrive(core.at(now + 200), back - 1);
    }
}

#[test]
fn no_linger_delays_a_write_beyond_its_beat() {
    let core = Core::new();
    core.beat.strike(Writes, core.at(10_000));
    core.beat.arrive(core.at(10_100), 1);
    core.beat.committed(core.at(10_000), core.at(10_400), 8);
    assert_eq!(core.due(Writes, 10_100, &[]), Some(10_500));
}

#[test]
fn a_busy_core_waits_for_its_commit_until_it_has_time_again() {
    let core = Core::new();
    for (from, micros, period) in [(0, 300, 750), (1, 400, 10_000), (2, 300, 10_000), (3, 200, 750)] {
        let now = 10_000 + from * 21_000;
        core.due(Writes, now, &[now]);
        core.work(now, micros);
        core.beat.strike(Writes, core.at(now + 21_000));
        let due = core.beat.due(Writes, core.at(now + 21_001), None);
        assert_eq!(due, Some(core.at(now + 21_000 + period)), "{micros} of 1,000");
    }
}

#[test]
fn a_beat_waits_for_the_next_append_of_another_node_only_while_those_come() {
    let core = Core::new();
    let end_turn = || core.beat.count_turn(core.origin, || core.origin);
    core.beat.arrive(core.at(10_000), 2);
    core.beat.share_frame();
    core.beat.strike(Writes, core.at(10_000));
    end_turn();
    assert_eq!(core.due(Writes, 10_100, &[10_000]), Some(12_000));
    core.beat.share_frame();
    assert_eq!(core.due(Writes, 10_100, &[10_000]), Some(11_000));
    core.beat.strike(Writes, core.at(11_200));
    end_turn();
    core.beat.strike(Writes, core.at(13_200));
    core.beat.arrive(core.at(13_300), 2);
    assert_eq!(core.due(Writes, 13_300, &[13_200]), Some(14_200));
}
