//! openraft's type parameters, replica ids, and the configuration of a state machine.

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

/// How often a shard [had been recovered](generation_placement::cluster::records::Recovery) when a replica of this id joined its group: each time
/// begins a range of ids of its own, so that no replica of the group that was lost is ever taken for one of those that came after it.
pub const fn recoveries_of(id: ReplicaId) -> u16 {
    (id >> ID_RANGE_BITS) as u16
}

/// What a node says in place of an id that has no replica, and knows how often the shard was recovered.
pub(crate) const fn none_since(recoveries: u16) -> ReplicaId {
    (recoveries as u64) << ID_RANGE_BITS
}

/// Whether this stands for no replica.
pub(crate) const fn is_none(id: ReplicaId) -> bool {
    id as u32 == 0
}

/// Bits of an id within its range. Together an id has 48 at most, which any JSON number holds.
const ID_RANGE_BITS: u32 = 32;

/// Who led, and in which term.
pub type LeaderId = leader_id_adv::LeaderId<u64, ReplicaId>;

/// Identifies an entry of a shard's log.
pub type LogId = openraft::LogId<LeaderId>;

/// What a replica has promised.
pub type Vote = openraft::impls::Vote<LeaderId>;

/// A membership with the entry that set it.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;

/// What an entry holds.
pub type Payload = openraft::EntryPayload<Commands, Membership>;

/// An entry of a shard's log.
pub type Entry = openraft::Entry<LeaderId, Payload>;

/// What a snapshot is of.
pub type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;

/// openraft's view of this project.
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
    /// Stands for commands that are still on the disk. No batch is empty.
    pub(crate) const ELIDED: Self = Self(Bytes::new());

    /// Whether it is [`Commands::ELIDED`].
    #[inline]
    pub(crate) const fn is_elided(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has these bytes. They share their memory unless the entry was read back.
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

/// What the operations of a log entry answered, in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replies {
    /// One each.
    pub replies: Vec<Reply>,
    /// When applying the entry began and ended, if somebody waits for it.
    pub applying: Option<(Instant, Instant)>,
}

/// Called once with what became of a proposal.
pub struct Callback<T>(Box<dyn FnOnce(T)>);

impl<T> Callback<T> {
    /// From a function.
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

/// The engine's form of a log id.
pub(crate) fn to_journal(log_id: &LogId) -> journal::LogId {
    journal::LogId {
        term: log_id.leader_id.term,
        leader: log_id.leader_id.node_id,
        index: log_id.index,
    }
}

/// openraft's form of a log id.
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
    /// The cluster.
    pub cluster: u128,
    /// The shard.
    pub shard: u32,
    /// Its epoch.
    pub epoch: u32,
    /// The configuration it begins with.
    pub shard_config: ShardConfig,
    /// Limits of the session table it begins with.
    pub sessions: SessionLimits,
    /// Ids below are taken by its first replicas.
    pub next_replica_id: u64,
}

impl MachineConfig {
    /// The configuration after `times` recoveries, each of which has its own epoch and range of replica ids.
    #[must_use]
    pub fn recovered(&self, times: u16) -> Self {
        Self {
            epoch: self.epoch.saturating_add(times.into()),
            next_replica_id: none_since(times) + self.next_replica_id,
            ..self.clone()
        }
    }
}
