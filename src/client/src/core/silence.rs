//! Failure detection on a connection with requests in flight, and how long to wait for a replaced leader.
//!
//! A live node acknowledges packets within milliseconds, however long its replies take. A node that sends nothing after a ping is
//! therefore down or partitioned, which the client notices long before its requests time out. Silence alone fails no request, since
//! the node may recover. The client stops waiting only once the shard has another leader.

use std::time::Duration;

/// The polling interval while requests are in flight.
pub const LOOK: Duration = Duration::from_millis(50);

/// What one look may count for, at most: a client that did not run for a while has not listened either.
const MOST_COUNTED: Duration = Duration::from_millis(100);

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
        if received_count == self.received_count {
            self.lasted += passed.min(MOST_COUNTED);
        } else {
            self.received_count = received_count;
            self.lasted = Duration::ZERO;
        }
        Hearing::after(self.lasted.saturating_sub((rtt * 2).saturating_sub(LOOK)))
    }

    /// Records that no request is in flight.
    pub const fn rest(&mut self) {
        self.looked = None;
        self.lasted = Duration::ZERO;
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
        assert_eq!(silence.look(0, LOOK * 1000), Hearing::Quiet);
        assert_eq!(silence.look(1, LOOK * 1001), Hearing::Heard);
    }

    #[test]
    fn a_replaced_leader_is_waited_for_while_it_is_heard_but_not_for_ever() {
        assert!(is_lost(MS, Hearing::Gone, MS));
        assert!(!is_lost(MS, Hearing::Silent, LAST_WORD));
        assert!(is_lost(MS, Hearing::Heard, MS + LAST_WORD));
    }
}
