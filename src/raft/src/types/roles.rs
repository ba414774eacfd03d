//! A group's membership with each replica's role worked out in advance.
//!
//! openraft asks for a role some forty times per log entry, and its own type searches four trees for each answer. All rules stay that
//! type's: this one only keeps its answers.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::errors::MembershipError;
use openraft::membership::{NodeRef, NodeRole, RaftMembership, RaftMembershipEdit, RaftMembershipEditOps};

/// A replica's id within its shard. Drawn from the shard's log and never used twice; not the id of the node it lives on.
pub type ReplicaId = u64;

/// Where a replica lives.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// The node.
    pub node: u64,
}

type Rules = openraft::Membership<ReplicaId, Place>;
type Change = ChangeMembers<ReplicaId, Place>;

#[derive(Debug, PartialEq, Eq)]
struct Member {
    id: ReplicaId,
    place: Place,
    role: NodeRole,
    is_voter: bool,
}

/// The replicas of a shard's group. Clones share them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    rules: Arc<Rules>,
    members: Arc<[Member]>,
}

impl Membership {
    /// A membership with one set of voters, or two during a change. Returns `None` if a set is empty, or a voter has no place.
    pub fn new(voters: Vec<BTreeSet<ReplicaId>>, places: BTreeMap<ReplicaId, Place>) -> Option<Self> {
        Rules::new(voters, places).ok().map(Self::of)
    }

    /// Whether it has one replica, counting learners.
    #[inline]
    pub(crate) fn has_one_member(&self) -> bool {
        self.members.len() == 1
    }

    fn of(rules: Rules) -> Self {
        let members = rules.node_ids().filter_map(|id| {
            let node = RaftMembership::get_node(&rules, &id)?;
            Some(Member {
                id,
                place: *node.node,
                role: node.role,
                is_voter: node.is_write_voter,
            })
        });
        Self {
            members: members.collect(),
            rules: Arc::new(rules),
        }
    }
}

/// All replicas vote.
impl From<BTreeMap<ReplicaId, Place>> for Membership {
    fn from(places: BTreeMap<ReplicaId, Place>) -> Self {
        Self::of(places.into())
    }
}

impl Deref for Membership {
    type Target = Rules;

    #[inline]
    fn deref(&self) -> &Rules {
        &self.rules
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rules.fmt(f)
    }
}

impl RaftMembership for Membership {
    type NodeId = ReplicaId;
    type Node = Place;
    type QuorumSet = <Rules as RaftMembership>::QuorumSet;
    type Iter = <Rules as RaftMembership>::Iter;

    fn read_quorum_set(&self) -> Self::QuorumSet {
        self.rules.read_quorum_set()
    }

    fn write_quorum_set(&self) -> Self::QuorumSet {
        self.rules.write_quorum_set()
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.rules.supports_direct_transition_to(&other.rules)
    }

    #[inline]
    fn get_node(&self, id: &ReplicaId) -> Option<NodeRef<'_, Place>> {
        let member = self.members.iter().find(|member| member.id == *id)?;
        Some(NodeRef {
            node: &member.place,
            role: member.role,
            is_read_voter: member.is_voter,
            is_write_voter: member.is_voter,
        })
    }

    fn node_ids(&self) -> Self::Iter {
        self.rules.node_ids()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        Self::of(self.rules.joint_with(&goal.rules))
    }
}

impl RaftMembershipEdit<Membership> for Change {
    type Error = Infallible;

    fn apply(
        self,
        membership: &Membership,
        retain: bool,
    ) -> Result<Membership, MembershipError<ReplicaId, Infallible>> {
        RaftMembershipEdit::<Rules>::apply(self, &membership.rules, retain).map(Membership::of)
    }
}

impl RaftMembershipEditOps<Membership> for Change {
    fn add_learner(id: ReplicaId, place: Place) -> Self {
        RaftMembershipEditOps::<Rules>::add_learner(id, place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_of_either_set_learners_and_strangers_have_the_roles_that_openraft_gives_them() {
        let places = BTreeMap::from([1, 2, 3, 4].map(|id| (id, Place { node: id + 10 })));
        let [old, new] = [[1, 2], [2, 3]].map(|voters| Membership::new(vec![voters.into()], places.clone()).unwrap());
        for membership in [old.joint_with(&new), old, new, Membership::default()] {
            for id in 1..=5 {
                assert_eq!(
                    membership.get_node(&id),
                    RaftMembership::get_node(&*membership.rules, &id)
                );
            }
        }
    }
}
