//! Whether a node that owes answers still says anything at all, and how long a leader that was replaced is waited for.
//!
//! Whoever lives acknowledges what it receives within milliseconds, however long it takes to answer. So a node that is asked for a sign of
//! life and of which nothing arrives is gone, or cut off, long before the time of the requests under way to it is over. Silence alone
//! decides nothing: the node may come back. Once another node leads the shard, the answer of a silent one is not worth waiting for.

use std::time::Duration;

/// How often it is looked whether something was heard, while answers are owed.
pub const LOOK: Duration = Duration::from_millis(50);

/// What one look may count for, at most: a client that did not run for a while has not listened either.
const MOST_COUNTED: Duration = Duration::from_millis(100);

/// How long a leader that was replaced, and is heard of, may take to say what became of what it was asked before. It answers at once, unless
/// the others cannot reach it.
const LAST_WORD: Duration = Duration::from_secs(1);

/// What is heard of a node that owes answers, by how long there was nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Hearing {
    /// It says something.
    #[default]
    Heard,
    /// It may have nothing to say: it should be asked for a sign of life.
    Quiet,
    /// What can wait should not be sent to it.
    Silent,
    /// Longer than a node that lives is ever kept from answering, or its port is closed.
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

/// The silence of one node, on one connection, in time that was listened.
#[derive(Debug, Clone, Copy, Default)]
pub struct Silence {
    heard: u64,
    /// When it was looked last, since the node owes an answer.
    looked: Option<Duration>,
    lasted: Duration,
}

impl Silence {
    /// The node owes an answer. `heard` grows with whatever arrives from it. To be asked every [`LOOK`].
    pub fn look(&mut self, heard: u64, now: Duration) -> Hearing {
        self.look_with_rtt(heard, now, Duration::ZERO)
    }

    /// As [`look`](Self::look), on a path with this round trip. Two of them are not counted as silence, as far as they exceed one look.
    pub fn look_with_rtt(&mut self, heard: u64, now: Duration, rtt: Duration) -> Hearing {
        let looked = self.looked.replace(now);
        let passed = looked.map_or(Duration::ZERO, |looked| now.saturating_sub(looked));
        if heard == self.heard {
            self.lasted += passed.min(MOST_COUNTED);
        } else {
            self.heard = heard;
            self.lasted = Duration::ZERO;
        }
        Hearing::after(self.lasted.saturating_sub((rtt * 2).saturating_sub(LOOK)))
    }

    /// The node owes nothing any more.
    pub const fn rest(&mut self) {
        self.looked = None;
        self.lasted = Duration::ZERO;
    }
}

/// Whether an answer is not worth waiting for any longer, of a node that was replaced as the shard's leader at `replaced`.
pub fn is_lost(replaced: Duration, hearing: Hearing, now: Duration) -> bool {
    hearing == Hearing::Gone || now.saturating_sub(replaced) >= LAST_WORD
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// What it comes to in the end when it is looked as often as one should, so many times.
    fn listen(silence: &mut Silence, heard: u64, from: Duration, looks: u32) -> Hearing {
        let looked = (0..looks).map(|look| silence.look(heard, from + LOOK * look));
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
