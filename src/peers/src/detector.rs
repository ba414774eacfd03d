//! Who is alive: a failure detector over whatever is heard from other nodes.
//!
//! A node is alive once something was heard of it, and suspected after a time of silence. The silence is measured in time this
//! core was *listening*: a core that did not run for a while (a stopped process, a machine that froze, a neighbour that took the
//! processor) has not heard anybody and must not conclude from it that everybody else is gone. So each step counts at most
//! [`MOST_COUNTED`] intervals, however much time has passed since the one before.
//!
//! Of two nodes the one with the smaller id pings, once an interval, unless the two have heard from each other anyway; the other
//! answers. So an idle pair costs one exchange an interval. Where the other one keeps silent, who watches it pings whatever its id: it may
//! not know that it is watched.
//!
//! A node that was silent for a whole interval has its port probed. If its host answers that the port is closed, and the node is still
//! silent, it has exited and is not waited for.
//!
//! A lost packet silences a connection for a round trip or two, so the silence that is tolerated grows with the measured round trip.
//!
//! A step may be [postponed](Detector::postpone) while every node answers. It then counts as one interval at most.
//!
//! Pure: time is an argument, and what is to be done is the result.

use std::time::{Duration, Instant};

/// Intervals one step may count for, at most: one step is late by less than that on a core that runs.
const MOST_COUNTED: u32 = 2;

/// Intervals of silence after which a node is pinged by the one that it should have pinged.
const OWED: u32 = 2;

/// Round trips of silence that are tolerated beyond the [`OWED`] intervals: a ping, and two retransmissions.
const SILENT_ROUND_TRIPS: u32 = 3;

/// The tolerated silence grows to at most this multiple of the configured one.
const MAX_FACTOR: u32 = 10;

/// What is known of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// It is not watched.
    Far,
    /// Nothing was heard since this core began, or since the node went.
    Unknown,
    Alive,
}

#[derive(Debug)]
struct Watched {
    state: State,
    /// When it was last heard of, in time listened.
    last_received: Duration,
    /// Its round trip.
    rtt: Duration,
    /// Whether it was heard of, and spoken to, since the last step.
    received_since_step: bool,
    spoken_lately: bool,
    /// Whether this node is the one that pings.
    pings: bool,
}

/// What a step asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    /// The node was silent for too long.
    Suspected(usize),
    /// The node was silent for an interval, and its port is to be probed.
    Probe(usize),
    /// The node is to be pinged.
    Ping(usize),
}

#[derive(Debug)]
pub(super) struct Detector {
    interval: Duration,
    suspect_after: Duration,
    /// Time listened since the beginning.
    listened: Duration,
    /// Its value before the last step.
    previous: Duration,
    last: Instant,
    next: Instant,
    is_postponed: bool,
    /// An answer has become overdue since the last step.
    has_overdue: bool,
    nodes: Vec<Watched>,
}

impl Detector {
    /// Watches nobody yet.
    pub(super) fn new(now: Instant, interval: Duration, suspect_after: Duration) -> Self {
        Self {
            interval,
            suspect_after,
            listened: Duration::ZERO,
            previous: Duration::ZERO,
            last: now,
            next: now + interval,
            is_postponed: false,
            has_overdue: false,
            nodes: Vec::new(),
        }
    }

    /// Watches one node more; nodes are numbered from 0. `pings`: whether this node is the one of the two that pings.
    pub(super) fn watch(&mut self, pings: bool) {
        self.nodes.push(Watched {
            state: State::Unknown,
            last_received: Duration::ZERO,
            rtt: Duration::ZERO,
            received_since_step: false,
            spoken_lately: false,
            pings,
        });
    }

    /// Watches a node from now on, taking it to be `alive` until it has been silent for too long; or does not.
    pub(super) fn set_near(&mut self, node: usize, near: bool, alive: bool) {
        let watched = &mut self.nodes[node];
        watched.last_received = self.listened;
        watched.state = match (near, alive) {
            (false, _) => State::Far,
            (true, false) => State::Unknown,
            (true, true) => State::Alive,
        };
    }

    /// Watches a node no more; its number is not given again.
    pub(super) fn dismiss(&mut self, node: usize) {
        self.nodes[node].state = State::Far;
    }

    /// Something arrived from a node; `talk` says that it was no sign of life asked for here. `true`: it was not known to be alive, as nobody
    /// is who is not watched.
    pub(super) fn note_message(&mut self, node: usize, talk: bool) -> bool {
        let watched = &mut self.nodes[node];
        if watched.state == State::Far {
            return true;
        }
        watched.last_received = self.listened;
        watched.received_since_step |= talk;
        std::mem::replace(&mut watched.state, State::Alive) != State::Alive
    }

    /// Data arrived from a node, perhaps not a whole message. That keeps a node alive, and does not make it so.
    pub(super) fn note_partial_message(&mut self, node: usize) {
        self.nodes[node].last_received = self.listened;
    }

    /// The round trip to a node was measured.
    pub(super) fn set_rtt(&mut self, node: usize, rtt: Duration) {
        self.nodes[node].rtt = rtt;
    }

    /// Something other than a sign of life was sent to a node.
    pub(super) fn spoken(&mut self, node: usize) {
        self.nodes[node].spoken_lately = true;
    }

    /// The node said that it goes. `true`: it was known to be alive, or is not watched.
    pub(super) fn gone(&mut self, node: usize) -> bool {
        let state = &mut self.nodes[node].state;
        *state == State::Far || std::mem::replace(state, State::Unknown) == State::Alive
    }

    /// The node's port was found closed. `true`: it was alive and has been silent since before the probe, so it has exited.
    pub(super) fn port_closed(&mut self, node: usize) -> bool {
        let watched = &mut self.nodes[node];
        let has_exited = watched.state == State::Alive && watched.last_received < self.previous;
        if has_exited {
            watched.state = State::Unknown;
        }
        has_exited
    }

    /// When the next step is due.
    pub(super) const fn next(&self) -> Instant {
        self.next
    }

    /// Has the next step taken at `at` instead of after an interval.
    pub(super) const fn postpone(&mut self, at: Instant) {
        self.next = at;
        self.is_postponed = true;
    }

    /// Takes a postponement back.
    pub(super) fn resume(&mut self) {
        self.next = self.next.min(self.last + self.interval);
    }

    /// An answer of a node is overdue. A step is due at once, and finds the node silent.
    pub(super) fn overdue(&mut self, node: usize, now: Instant) {
        let watched = &mut self.nodes[node];
        watched.last_received = watched.last_received.min(self.previous);
        self.next = self.next.min(now);
        self.has_overdue = true;
    }

    /// A step, if one is due. To be taken after everything that has arrived was heard.
    pub(super) fn step(&mut self, now: Instant, mut found: impl FnMut(Finding)) {
        if now < self.next() {
            return;
        }
        let passed = now.saturating_duration_since(self.last);
        let was_postponed = std::mem::take(&mut self.is_postponed);
        // A postponed step may come before the next ping of a node that is well.
        let may_probe = std::mem::take(&mut self.has_overdue) || !was_postponed;
        self.last = now;
        self.next = now + self.interval;
        let before = self.listened;
        self.previous = before;
        self.listened += passed.min(self.interval * if was_postponed { 1 } else { MOST_COUNTED });
        let near = self
            .nodes
            .iter_mut()
            .enumerate()
            .filter(|(_, watched)| watched.state != State::Far);
        for (node, watched) in near {
            let silence = self.listened.saturating_sub(watched.last_received);
            let is_owed = watched.state == State::Alive && silence >= self.interval * OWED;
            let was_silent = watched.last_received < before;
            let tolerated = self.interval * OWED + watched.rtt * SILENT_ROUND_TRIPS;
            let tolerated = tolerated.clamp(self.suspect_after, self.suspect_after * MAX_FACTOR);
            if watched.state == State::Alive && silence > tolerated {
                watched.state = State::Unknown;
                found(Finding::Suspected(node));
            } else if watched.state == State::Alive && was_silent && may_probe {
                found(Finding::Probe(node));
            }
            let talked = std::mem::take(&mut watched.received_since_step) & std::mem::take(&mut watched.spoken_lately);
            // The talk may have ended long before a postponed step.
            if (watched.pings || is_owed) && (!talked || was_postponed) {
                found(Finding::Ping(node));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const LIMIT: Duration = Duration::from_millis(500);

    fn detector(start: Instant) -> Detector {
        let mut detector = Detector::new(start, INTERVAL, LIMIT);
        detector.watch(true);
        detector.watch(false);
        detector
    }

    fn findings(detector: &mut Detector, now: Instant) -> Vec<Finding> {
        let mut found = Vec::new();
        detector.step(now, |finding| found.push(finding));
        found
    }

    /// The findings other than probes.
    fn step(detector: &mut Detector, now: Instant) -> Vec<Finding> {
        let mut found = findings(detector, now);
        found.retain(|finding| !matches!(finding, Finding::Probe(_)));
        found
    }

    /// Any instant: all others are counted from it.
    #[allow(clippy::disallowed_methods, reason = "an Instant can be had in no other way")]
    fn origin() -> Instant {
        Instant::now()
    }

    #[test]
    fn a_silent_node_is_suspected_after_the_time_and_not_before() {
        let start = origin();
        let mut detector = detector(start);
        assert!(detector.note_message(0, false), "it was unknown");
        assert!(!detector.note_message(0, false), "it is known");
        for tick in 1..=5 {
            let found = step(&mut detector, start + INTERVAL * tick);
            assert!(!found.contains(&Finding::Suspected(0)), "tick {tick}");
        }
        let found = step(&mut detector, start + INTERVAL * 6);
        assert_eq!(found, [Finding::Suspected(0), Finding::Ping(0)]);
        assert!(!step(&mut detector, start + INTERVAL * 7).contains(&Finding::Suspected(0)));
        assert!(detector.note_message(0, false), "it is back");
    }

    #[test]
    fn a_closed_port_counts_only_for_a_node_that_is_still_silent() {
        let start = origin();
        let mut detector = detector(start);
        detector.note_message(0, false);
        assert!(!findings(&mut detector, start + INTERVAL).contains(&Finding::Probe(0)));
        assert!(!detector.port_closed(0), "it was heard in the last interval");
        assert!(findings(&mut detector, start + INTERVAL * 2).contains(&Finding::Probe(0)));
        detector.note_message(0, false);
        assert!(!detector.port_closed(0), "it was heard after the probe");
        step(&mut detector, start + INTERVAL * 3);
        assert!(findings(&mut detector, start + INTERVAL * 4).contains(&Finding::Probe(0)));
        assert!(detector.port_closed(0));
        assert!(!detector.port_closed(0), "it is reported once");
        assert!(detector.note_message(0, false), "it is back");
    }

    #[test]
    fn a_postponed_step_counts_as_one_interval_and_an_overdue_node_is_probed_at_once() {
        let start = origin();
        let mut detector = detector(start);
        for seconds in 1..10 {
            let at = start + Duration::from_secs(seconds);
            detector.note_message(0, true);
            detector.spoken(0);
            detector.postpone(at);
            assert_eq!(findings(&mut detector, at.checked_sub(INTERVAL).unwrap()), []);
            assert_eq!(findings(&mut detector, at), [Finding::Ping(0)]);
        }
        detector.note_message(0, false);
        let now = start + Duration::from_millis(9_050);
        detector.overdue(0, now);
        assert_eq!(findings(&mut detector, now), [Finding::Probe(0), Finding::Ping(0)]);
        assert!(detector.port_closed(0));
    }

    #[test]
    fn a_distant_node_may_be_silent_for_longer_and_a_near_one_may_not() {
        for (rtt_ms, expected) in [(0, 6), (100, 6), (300, 12), (60_000, 51)] {
            let start = origin();
            let mut detector = detector(start);
            detector.note_message(0, false);
            detector.set_rtt(0, Duration::from_millis(rtt_ms));
            let is_suspected =
                |tick: &u32| step(&mut detector, start + INTERVAL * *tick).contains(&Finding::Suspected(0));
            assert_eq!((1..100).find(is_suspected), Some(expected), "{rtt_ms} ms");
        }
    }

    #[test]
    fn a_node_never_heard_of_is_not_suspected() {
        let start = origin();
        let mut detector = detector(start);
        for tick in 1..50 {
            assert_eq!(step(&mut detector, start + INTERVAL * tick), [Finding::Ping(0)]);
        }
    }

    #[test]
    fn a_stall_of_our_own_counts_little() {
        let start = origin();
        let mut detector = detector(start);
        detector.note_message(0, false);
        detector.note_message(1, false);
        step(&mut detector, start + INTERVAL);
        // Ten seconds in which nothing ran here: as if two intervals had passed.
        let late = start + Duration::from_secs(10);
        assert_eq!(step(&mut detector, late), [Finding::Ping(0), Finding::Ping(1)]);
        detector.note_message(1, false);
        let mut suspected = Vec::new();
        for tick in 1..=3 {
            suspected.extend(step(&mut detector, late + INTERVAL * tick));
        }
        assert!(
            suspected.contains(&Finding::Suspected(0)),
            "it was silent for six intervals listened"
        );
        assert!(!suspected.contains(&Finding::Suspected(1)));
    }

    #[test]
    fn the_smaller_id_pings_unless_the_two_talk() {
        let start = origin();
        let mut detector = detector(start);
        assert_eq!(step(&mut detector, start + INTERVAL / 2), [], "nothing is due");
        assert_eq!(step(&mut detector, start + INTERVAL), [Finding::Ping(0)]);
        detector.note_message(0, true);
        assert_eq!(
            step(&mut detector, start + INTERVAL * 2),
            [Finding::Ping(0)],
            "it hears nothing"
        );
        detector.note_message(0, true);
        detector.spoken(0);
        assert_eq!(step(&mut detector, start + INTERVAL * 3), []);
        // Pings and pongs do not make each other superfluous.
        detector.note_message(0, false);
        detector.spoken(0);
        assert_eq!(step(&mut detector, start + INTERVAL * 4), [Finding::Ping(0)]);
    }

    #[test]
    fn a_node_that_is_dismissed_is_neither_suspected_nor_pinged() {
        let start = origin();
        let mut detector = detector(start);
        detector.note_message(0, false);
        detector.dismiss(0);
        detector.watch(true);
        for tick in 1..20 {
            assert_eq!(step(&mut detector, start + INTERVAL * tick), [Finding::Ping(2)]);
        }
    }

    #[test]
    fn who_is_not_near_is_neither_pinged_nor_missed() {
        let start = origin();
        let mut detector = detector(start);
        detector.note_message(0, false);
        for node in [0, 1] {
            detector.set_near(node, false, true);
        }
        for tick in 1..20 {
            assert_eq!(step(&mut detector, start + INTERVAL * tick), []);
        }
        assert!(
            detector.note_message(1, true) && detector.note_message(1, true),
            "whoever speaks is alive"
        );
        // One that comes near is given its time.
        detector.set_near(1, true, true);
        let mut found = Vec::new();
        for tick in 20..=25 {
            found.push(step(&mut detector, start + INTERVAL * tick));
        }
        let (last, before) = found.split_last().unwrap();
        assert_eq!(last, &[Finding::Suspected(1), Finding::Ping(1)]);
        // It has the larger id and should ping, and does not.
        assert_eq!(before[0], []);
        assert_eq!(before[1], [Finding::Ping(1)]);
        assert!(!before.concat().contains(&Finding::Suspected(1)));
    }

    #[test]
    fn a_node_that_says_it_goes_is_gone_at_once() {
        let mut detector = detector(origin());
        assert!(!detector.gone(0));
        detector.note_message(0, false);
        assert!(detector.gone(0));
        assert!(detector.note_message(0, false));
    }
}
