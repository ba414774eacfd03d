//! Whether a replica is *indispensable*: its group can neither commit an entry nor elect a leader without it.
//!
//! That holds if it is one of at most two voters in every set of voters of its committed membership and of any later one in its log. No
//! other membership can be in effect anywhere, provided that the group [always changes its voters jointly](Replica::enter_joint_consensus):
//! the entry that began it would have needed this replica. Both sets of a joint membership count by themselves, because once that is
//! committed, the new set goes on alone.
//!
//! So the log of an indispensable replica has every committed entry, although it may not know which those are.

use std::collections::BTreeSet;

use bytes::Bytes;
use generation_mutants::mutants::{Mutant, active};
use openraft::{Precondition, RaftState};

use super::Replica;
use crate::types::{Commands, LogId, Membership, Payload, ReplicaId, StoredMembership, Types};

/// Whether `membership`, and whatever completes it, has no majority without `voter`.
pub(crate) fn needs(membership: &StoredMembership, voter: ReplicaId) -> bool {
    let sets = membership.membership().get_joint_config();
    !sets.is_empty() && sets.iter().all(|set| set.contains(&voter) && set.len() <= 2)
}

/// The end of an indispensable replica's log.
#[derive(Debug)]
pub struct LogTail {
    /// The index of the last entry.
    pub last_index: u64,
    /// The commands of the entries that are not applied. Any of them may be committed.
    pub unapplied: Vec<Bytes>,
}

impl Replica {
    /// Commits the joint membership of the `present` voters and `voters`, and returns its log id.
    ///
    /// openraft omits that step if all majorities of the two intersect. The new voters alone then commit the change, so one of two could
    /// drop the other, or outvote it with a third, without its knowledge.
    pub(crate) async fn enter_joint_consensus(
        &self,
        present: &StoredMembership,
        voters: &BTreeSet<ReplicaId>,
    ) -> Result<LogId, String> {
        let places = present.membership().nodes().map(|(id, place)| (*id, *place));
        let joint = match &present.membership().get_joint_config()[..] {
            [old] => Membership::new(vec![old.clone(), voters.clone()], places.collect()),
            _ => None,
        };
        let joint = joint.ok_or("the members have changed")?;
        let is_unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: *present.log_id(),
        };
        let appended = self.0.raft.append_membership(joint, Payload::Blank, [is_unchanged]);
        appended
            .await
            .map(|response| response.log_id)
            .map_err(|error| error.to_string())
    }

    /// The end of the log, if this replica is indispensable. Each entry that was committed before the call is then applied or in the result.
    pub async fn tail_if_indispensable(&self) -> Option<LogTail> {
        if !self.is_sound() || self.has_ended() || self.0.sole_voter.is_unproven() {
            return None;
        }
        let id = self.0.config.id;
        // The metrics may not show an entry yet that the leader was told of.
        let is_needed = move |state: &RaftState<Types>| {
            let memberships = &state.membership_state;
            needs(memberships.committed(), id)
                && (needs(memberships.effective(), id) || active(Mutant::BothHalvesServe))
        };
        if self.0.raft.with_raft_state(is_needed).await != Ok(true) {
            return None;
        }
        let last_index = self.0.log.last_index();
        let mut next = self.0.machine.applied()?.index + 1;
        let mut unapplied = Vec::new();
        while next <= last_index {
            let entries = self.0.log.read_from(next, last_index + 1).await.ok()?;
            next = entries.last()?.log_id.index + 1;
            unapplied.extend(entries.into_iter().filter_map(|entry| match entry.payload {
                Payload::Normal(Commands(bytes)) => Some(bytes),
                Payload::Blank | Payload::Membership(_) => None,
            }));
        }
        Some(LogTail { last_index, unapplied })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Place;

    #[test]
    fn a_voter_is_needed_only_if_each_set_needs_it() {
        let needs_first = |sets: &[&[u64]]| {
            let nodes: BTreeMap<_, _> = (1..=3).map(|node| (node, Place { node })).collect();
            let sets = sets.iter().map(|set| set.iter().copied().collect()).collect();
            needs(&StoredMembership::new(None, Membership::new(sets, nodes).unwrap()), 1)
        };
        assert!(needs_first(&[&[1]]) && needs_first(&[&[1, 2]]) && needs_first(&[&[1, 2], &[1]]));
        assert!(!needs_first(&[&[2]]) && !needs_first(&[&[1, 2, 3]]));
        assert!(!needs_first(&[&[1, 2], &[2]]) && !needs_first(&[&[1, 2], &[1, 2, 3]]));
        assert!(!needs(&StoredMembership::default(), 1));
    }
}
