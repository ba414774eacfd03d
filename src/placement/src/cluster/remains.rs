//! The replicas that are left of a shard without a majority, and the one that it restarts from.
//!
//! Replicas are ranked as a Raft election ranks them: by the last entry of their logs. The first therefore has every acknowledged write
//! that any of them has. A longer log may end in entries of a deposed leader, which were never committed.
//!
//! Not here: whether the shard is lost ([`preflight`](super::preflight)).

use generation_mutants::mutants::{Mutant, active};

/// A surviving replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remnant {
    /// Its node.
    pub node: u64,
    /// The index of the last entry of its log.
    pub log_index: u64,
    /// The number of keys that it has applied.
    pub keys: u64,
    /// Whether it had a vote. One without was still being filled, and may lack any part of the data.
    pub votes: bool,
    /// The upper half of its id, which counts the recoveries before its group.
    recoveries: u64,
    /// The term and the leader of its last entry. Release 0.6.0 and earlier do not report them.
    written_by: Option<(u64, u64)>,
}

impl Remnant {
    /// The replica that a node's counters of a shard describe. `None`: it has none, or one that is empty, diverged or failed.
    pub fn of(node: u64, counter: impl Fn(&str) -> Option<u64>) -> Option<Self> {
        let id = counter("replica").filter(|id| *id != 0)?;
        let log_index = counter("log_index").filter(|index| *index != 0)?;
        let is_sound = counter("diverged") != Some(1) && counter("ended").unwrap_or(0) == 0;
        is_sound.then(|| Self {
            node,
            log_index,
            keys: counter("records").unwrap_or(0),
            votes: counter("votes") == Some(1),
            recoveries: id >> u32::BITS,
            written_by: counter("log_term").zip(counter("log_leader")),
        })
    }
}

/// The replica that a shard should restart from.
pub fn most_advanced(remnants: &[Remnant]) -> Option<Remnant> {
    let has_terms =
        remnants.iter().all(|remnant| remnant.written_by.is_some()) && !active(Mutant::SurvivorChosenByLength);
    remnants.iter().copied().max_by_key(|remnant| {
        let written_by = remnant.written_by.filter(|_| has_terms);
        (remnant.recoveries, written_by, remnant.log_index, remnant.votes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remnant(node: u64, counters: &[(&str, u64)]) -> Option<Remnant> {
        let defaults = [("replica", node), ("log_index", 9), ("log_leader", 1)];
        Remnant::of(node, |name| {
            let found = counters.iter().chain(&defaults).find(|(known, _)| *known == name);
            found.map(|(_, value)| *value)
        })
    }

    #[test]
    fn a_later_group_goes_before_a_later_term_and_that_before_a_longer_log() {
        let long = remnant(1, &[("log_term", 2), ("log_index", 50)]).unwrap();
        let late = remnant(2, &[("log_term", 3)]).unwrap();
        let recovered = remnant(3, &[("log_term", 1), ("replica", 1 << 32 | 1)]).unwrap();
        let of_older_release = remnant(4, &[]).unwrap();
        assert_eq!(most_advanced(&[long, late, recovered]), Some(recovered));
        assert_eq!(most_advanced(&[late, long]), Some(late));
        assert_eq!(most_advanced(&[late, long, of_older_release]), Some(long));
        assert_eq!(most_advanced(&[]), None);
    }

    #[test]
    fn an_empty_diverged_or_failed_replica_is_no_source() {
        for counter in [("replica", 0), ("log_index", 0), ("diverged", 1), ("ended", 2)] {
            assert_eq!(remnant(1, &[counter]), None, "{counter:?}");
        }
    }
}
