//! The types with which openraft is instantiated, the layout of replica ids, and the configuration of a state machine.
//!
//! # Replica ids
//! openraft's "node" is a *replica* here: one member of one shard's Raft group. Its [`Place`] names the node that hosts it.
//! ```text
//! bits 32-47  the shard's recovery number when the replica joined
//! bits  0-31  a counter, from 1; 0 stands for no replica
//! ```
//! A shard is [recovered](generation_placement::cluster::records::Recovery) when it has lost its majority and starts again as a new group.
//! Each recovery has its own range of ids, so a survivor of the lost group is never mistaken for a member of the new one. The child of a
//! split begins with the number of the split's attempt. An id has at most 48 bits, so a JSON number holds it exactly.

mod roles;

use std::fmt;
use std::time::Instant;

use bytes::Bytes;
use generation_engine::machine::Reply;
use generation_engine::session::SessionLimits;
use generation_engine::{ShardConfig, journal};
use openraft::impls::leader_id_adv;
use openraft::raft::responder::Responder;
use openraft::{OptionalSend, RaftTypeConfig};

pub use self::roles::{Membership, Place, ReplicaId};
use super::runtime::Runtime;

/// Returns the recovery number that the shard had when the replica with this id joined its group.
pub const fn recoveries_of(id: ReplicaId) -> u16 {
    (id >> ID_RANGE_BITS) as u16
}

/// Returns the id that stands for no replica in the range of this recovery number. It is also the start of that range.
///
/// A node without a replica sends it in a request to join, which tells the receiver the latest recovery that the node knows of.
pub(crate) const fn none_since(recoveries: u16) -> ReplicaId {
    (recoveries as u64) << ID_RANGE_BITS
}

/// Returns whether an id stands for no replica, in any range.
pub(crate) const fn is_none(id: ReplicaId) -> bool {
    id as u32 == 0
}

/// Width of the counter in a replica id, in bits.
const ID_RANGE_BITS: u32 = 32;

/// A term, and the replica that leads or campaigns in it.
pub type LeaderId = leader_id_adv::LeaderId<u64, ReplicaId>;

/// The id of a log entry: its index, and the leader that appended it.
pub type LogId = openraft::LogId<LeaderId>;

/// A replica's latest vote: the term, the candidate, and whether a majority is known to have elected that candidate.
pub type Vote = openraft::impls::Vote<LeaderId>;

/// A membership, with the id of the log entry that set it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;

/// The contents of a log entry: commands, a membership, or nothing in a new leader's first entry.
pub type Payload = openraft::EntryPayload<Commands, Membership>;

/// An entry of a shard's log.
pub type Entry = openraft::Entry<LeaderId, Payload>;

/// The id of the last log entry that a snapshot covers, and the membership at that entry.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// The marker type that binds openraft's type parameters to the types of this module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Types;

impl RaftTypeConfig for Types {
    type D = Commands;
    type R = Replies;
    type NodeId = ReplicaId;
    type Node = Place;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::impls::ChangeMembers<ReplicaId, Place>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// The commands of one log entry: an encoded [`generation_engine::batch::Batch`].
#[derive(Clone, PartialEq, Eq)]
pub struct Commands(pub Bytes);

impl Commands {
    /// A placeholder for commands that have not been read from the journal. The state machine reads them when it applies the entry.
    ///
    /// It cannot be mistaken for real commands, because an encoded batch always has a header.
    pub(crate) const ELIDED: Self = Self(Bytes::new());

    /// Returns whether it is the placeholder [`Commands::ELIDED`].
    #[inline]
    pub(crate) const fn is_elided(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether it equals `bytes`. It compares addresses first: an entry shares the memory of its proposal, unless it was read back
    /// from the journal.
    #[inline]
    pub(crate) fn is_same(&self, bytes: &[u8]) -> bool {
        std::ptr::eq(&raw const *self.0, bytes) || self.0 == bytes
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "commands of {} bytes", self.0.len())
    }
}

impl fmt::Display for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying a log entry, which openraft returns to its proposer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replies {
    /// The reply to each operation, in the entry's order.
    pub replies: Vec<Reply>,
    /// The times at which applying the entry began and ended. They are measured only if a proposer waits for the entry.
    pub applying: Option<(Instant, Instant)>,
}

/// A function that openraft calls once with the outcome of a proposal.
pub struct Callback<T>(Box<dyn FnOnce(T)>);

impl<T> Callback<T> {
    /// Wraps a function.
    pub fn new(call: impl FnOnce(T) + 'static) -> Self {
        Self(Box::new(call))
    }
}

impl<T: 'static> Responder<Types, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

impl<T> fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callback").finish_non_exhaustive()
    }
}

/// Converts openraft's log id to the one that journals and snapshots store.
pub(crate) fn to_journal(log_id: &LogId) -> journal::LogId {
    journal::LogId {
        term: log_id.leader_id.term,
        leader: log_id.leader_id.node_id,
        index: log_id.index,
    }
}

/// Converts a stored log id to openraft's.
pub(crate) fn from_journal(log_id: journal::LogId) -> LogId {
    let leader_id = LeaderId {
        term: log_id.term,
        node_id: log_id.leader,
    };
    LogId::new(leader_id, log_id.index)
}

/// A state machine's identity and initial configuration.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// The cluster's id. A snapshot of another cluster is refused.
    pub cluster: u128,
    /// The shard's number.
    pub shard: u32,
    /// The shard's epoch, which grows with each recovery. Log indexes of different epochs cannot be compared.
    pub epoch: u32,
    /// The shard's configuration until its log sets one.
    pub shard_config: ShardConfig,
    /// The limits of the session table until the shard's log sets them.
    pub sessions: SessionLimits,
    /// The first id that the group gives to a joining replica. Its founding replicas have the lower ones.
    pub next_replica_id: u64,
}

impl MachineConfig {
    /// Returns the configuration after `times` recoveries, each of which has its own epoch and range of replica ids.
    #[must_use]
    pub fn recovered(&self, times: u16) -> Self {
        Self {
            epoch: self.epoch.saturating_add(times.into()),
            next_replica_id: none_since(times) + self.next_replica_id,
            ..self.clone()
        }
    }
}
