//! Failure detection on a connection with requests in flight, and how long to wait for a replaced leader.
//!
//! A live node acknowledges packets within milliseconds, however long its replies take. A node that sends nothing after a ping is
//! therefore down or partitioned, which the client notices long before its requests time out. Silence alone fails no request, since
//! the node may recover. The client stops waiting only once the shard has another leader.
//!
//! A client that is short of CPU sends and receives late, because a datagram passes several tasks and each waits for its turn. It would take
//! its own delay for the node's silence, and add to its load with pings. Such a client's polls are late too, so a few late polls do not count.

use std::time::Duration;

/// The polling interval while requests are in flight.
pub const LOOK: Duration = Duration::from_millis(50);

/// The time since the previous poll from which a poll is late. It is also the most that one poll counts for.
const LATE: Duration = Duration::from_millis(100);

/// The late polls that do not count as silence, before the ping and again after it. A request and its reply take up to four turns of the
/// client's tasks.
pub const EXCUSED_LOOKS: u8 = 3;

/// How long a leader that was replaced, and is heard of, may take to say what became of what it was asked before. It answers at once, unless
/// the others cannot reach it.
const LAST_WORD: Duration = Duration::from_secs(1);

/// The liveness of a node with requests in flight, by the time since its last packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Hearing {
    /// Packets are arriving.
    #[default]
    Heard,
    /// The node may only be idle, and should be pinged.
    Quiet,
    /// The node is suspected. Requests that can wait should be held back.
    Silent,
    /// The node has been silent for longer than a live node would be, or its port is closed.
    Gone,
}

impl Hearing {
    const fn after(silence: Duration) -> Self {
        match silence.as_millis() {
            0..100 => Self::Heard,
            100..250 => Self::Quiet,
            250..500 => Self::Silent,
            _ => Self::Gone,
        }
    }
}

/// How long a node has been silent on one connection, counting only the time during which the client was polling.
#[derive(Debug, Clone, Copy, Default)]
pub struct Silence {
    received_count: u64,
    /// When it was looked last, since the node owes an answer.
    looked: Option<Duration>,
    lasted: Duration,
    /// The late polls that were not counted, before the ping and after it.
    excused: [u8; 2],
}

impl Silence {
    /// Polls a node with requests in flight; call it every [`LOOK`]. `received_count` is a counter that increases with everything received from
    /// the node.
    pub fn look(&mut self, received_count: u64, now: Duration) -> Hearing {
        self.look_with_rtt(received_count, now, Duration::ZERO)
    }

    /// As [`look`](Self::look), on a path with this round-trip time. The part of two round trips that exceeds one polling interval
    /// does not count as silence.
    pub fn look_with_rtt(&mut self, received_count: u64, now: Duration, rtt: Duration) -> Hearing {
        let looked = self.looked.replace(now);
        let passed = looked.map_or(Duration::ZERO, |looked| now.saturating_sub(looked));
        if received_count != self.received_count {
            *self = Self {
                received_count,
                looked: self.looked,
                ..Self::default()
            };
            return Hearing::Heard;
        }
        let after = |lasted: Duration| Hearing::after(lasted.saturating_sub((rtt * 2).saturating_sub(LOOK)));
        let is_pinged = after(self.lasted) > Hearing::Heard;
        let excused = &mut self.excused[usize::from(is_pinged)];
        if passed >= LATE && *excused < EXCUSED_LOOKS {
            *excused += 1;
        } else {
            self.lasted += passed.min(LATE);
        }
        after(self.lasted)
    }

    /// Records that no request is in flight.
    pub const fn rest(&mut self) {
        self.looked = None;
        self.lasted = Duration::ZERO;
        self.excused = [0; 2];
    }
}

/// Whether to stop waiting for a reply from a node that was replaced as the shard's leader at `replaced`.
pub fn is_lost(replaced: Duration, hearing: Hearing, now: Duration) -> bool {
    hearing == Hearing::Gone || now.saturating_sub(replaced) >= LAST_WORD
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// What it comes to in the end when it is looked as often as one should, so many times.
    fn listen(silence: &mut Silence, received_count: u64, from: Duration, looks: u32) -> Hearing {
        let looked = (0..looks).map(|look| silence.look(received_count, from + LOOK * look));
        looked.last().unwrap()
    }

    #[test]
    fn only_a_node_that_owes_an_answer_and_says_nothing_is_gone_in_the_end() {
        let mut silence = Silence::default();
        let steps = [
            (2, Hearing::Heard),
            (3, Hearing::Quiet),
            (5, Hearing::Quiet),
            (6, Hearing::Silent),
            (10, Hearing::Silent),
            (11, Hearing::Gone),
            (99, Hearing::Gone),
        ];
        for (looks, hearing) in steps {
            silence.rest();
            assert_eq!(listen(&mut silence, 7, MS, looks), hearing, "after {looks} looks");
        }
        assert_eq!(silence.look(8, MS + LOOK * 100), Hearing::Heard);
        assert_eq!(listen(&mut silence, 8, MS + LOOK * 101, 4), Hearing::Quiet);
        silence.rest();
        assert_eq!(
            silence.look(8, MS + LOOK * 900),
            Hearing::Heard,
            "it owed nothing meanwhile"
        );
    }

    #[test]
    fn a_distant_node_is_not_silent_while_its_answer_may_be_on_the_way() {
        let looks_until_silent = |rtt| {
            let mut silence = Silence::default();
            (0..100).find(|&look| silence.look_with_rtt(0, LOOK * look, rtt) == Hearing::Silent)
        };
        assert_eq!(looks_until_silent(20 * MS), Some(5));
        assert_eq!(looks_until_silent(300 * MS), Some(16));
    }

    #[test]
    fn a_client_that_did_not_run_has_not_listened() {
        let mut silence = Silence::default();
        assert_eq!(silence.look(0, MS), Hearing::Heard);
        assert_eq!(silence.look(0, LOOK * 1000), Hearing::Heard);
        assert_eq!(listen(&mut silence, 0, LOOK * 1001, 2), Hearing::Quiet);
        assert_eq!(silence.look(1, LOOK * 1003), Hearing::Heard);
    }

    #[test]
    fn only_a_client_whose_polls_are_late_waits_longer_and_it_still_finds_a_dead_node() {
        let looks_until = |interval: Duration| {
            [Hearing::Quiet, Hearing::Silent, Hearing::Gone].map(|hearing| {
                let mut silence = Silence::default();
                (0..100)
                    .find(|&look| silence.look(0, interval * look) == hearing)
                    .unwrap()
            })
        };
        assert_eq!(looks_until(LOOK), [2, 5, 10]);
        assert_eq!(looks_until(90 * MS), [2, 3, 6]);
        assert_eq!(looks_until(LATE), [4, 9, 11]);
        assert_eq!(looks_until(10 * LATE), [4, 9, 11]);
    }

    #[test]
    fn a_client_that_is_short_of_cpu_pings_no_node_whose_replies_take_four_turns() {
        let mut silence = Silence::default();
        assert!((0..100).all(|look| silence.look((look / 4).into(), 3 * LATE * look) == Hearing::Heard));
    }

    #[test]
    fn a_replaced_leader_is_waited_for_while_it_is_heard_but_not_for_ever() {
        assert!(is_lost(MS, Hearing::Gone, MS));
        assert!(!is_lost(MS, Hearing::Silent, LAST_WORD));
        assert!(is_lost(MS, Hearing::Heard, MS + LAST_WORD));
    }
}
