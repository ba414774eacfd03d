//! Messages between the cores of one node.
//!
//! A request for another core's shard travels as its original frame. The reply comes back encoded, so the core that has the connection only
//! appends it to the right stream. Every forwarded request is answered exactly once, and the sender keeps a ticket until then.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use generation_engine::DATABASES;
use generation_engine::databases::{Database, Vote};
use generation_engine::settings::Settings;
use generation_placement::cluster::Cluster;
use generation_proto::Frame;
use generation_proto::format::{self, Feature};
use generation_proto::map::Shard;

use crate::types::databases::Standing;
use crate::types::datagram::Datagram;
use crate::types::fitness::{CpuWait, DiskState, Fitness};
use crate::types::gossip::LeaderHint;
use crate::types::ids::{CoreId, PeerId};

/// One message from a core to another core of the same node.
#[derive(Debug)]
pub enum MeshMessage {
    /// A datagram of a connection the receiver owns.
    Datagram(Datagram),
    /// All requests of one turn of the sender for shards that the receiver owns.
    Requests(Vec<ForwardedRequest>),
    /// Replies to requests of the receiver.
    Replies(ForwardedReplies),
    /// What an identity has spent of its limits on the sender since the last report.
    Spent(std::sync::Arc<str>, Spent),
    /// The sender is stopping, and has no more requests in flight to the receiver.
    Drained,
    /// The sender is stopping, and no longer waits for its shards to move to other nodes.
    Evacuated,
    /// From core 0: the end of the node's lease in a cache, in time since boot.
    Leased(std::time::Duration),
    /// From core 0: the liveness of another node.
    Peer(PeerLiveness),
    /// Changes of the sender's shards.
    Shards(Vec<ShardView>),
    /// From core 0: the format and the settings that are in force.
    Agreed(Box<Agreed>),
    /// The sender's journal has failed.
    Failed,
    /// Newer records of the cluster.
    Cluster(Arc<Cluster>),
    /// From core 0: records whose access policy is to be enforced, whether or not they are persisted.
    Policy(Arc<Cluster>),
    /// From core 0: whether a peer has announced a newer access policy than this node has.
    PolicyBehind(bool),
    /// Leader hints from other nodes.
    Hints(Vec<(LeaderHint, PeerId)>),
    /// A client of the sender watches shards of the receiver.
    Watch(WatchRequest),
    /// Ends the watch with this number of the sender.
    Unwatch(u64),
    /// Encoded changes of the sender's shards, for the receiver's watcher of this number. No more follow until they are acknowledged.
    Notices(u64, Bytes),
    /// Acknowledges the notices for the sender's watcher of this number.
    NoticesTaken(u64),
    /// The replicas on the sender's disk, sent before it starts any of them.
    Held(Held),
    /// A shard has moved to a core.
    Assigned(u16, CoreId),
    /// Another node's announcement of a shard's core: node, shard, core.
    AssignedElsewhere(u64, u16, CoreId),
    /// A step in moving a replica between the sender and the receiver.
    Relocation(Relocation),
    /// A message about shard budgets.
    Budget(BudgetMail),
    /// A message about blocked clients, and the node that it is for.
    Blocking(u64, Bytes),
    /// A request about a split to this shard, or with `None` the reply to one, under the asking core's ticket.
    Split(u64, Option<u16>, Bytes),
    /// For core 0: the state of the sender's disk.
    Disk(DiskState),
    /// For core 0: how long the sender waits for a processor.
    CpuWait(CpuWait),
    /// From core 0: which nodes are fit to lead.
    Fitness(Box<Fitness>),
    /// Shards of the receiver, each with the requests that the sender's sticky clients have sent to it.
    StickyRequests(Vec<(u16, u32)>),
    /// From core 0: whether the peers say that this node was removed from the cluster.
    Removed(bool),
    /// Between the Redis front ends.
    Broadcast(BroadcastMail),
    /// About a Redis connection that changes cores.
    Connection(ConnectionMail),
}

/// A Redis connection on its way to another core, or a notice about one that has moved. Only the Redis front end knows its content.
#[derive(Debug)]
pub struct ConnectionMail(pub Box<dyn Any + Send>);

/// A Redis gateway's request to the gateway of another core, or the answer.
#[derive(Debug)]
pub enum BroadcastMail {
    /// It is answered exactly once.
    Request {
        /// Identifies it to its sender.
        round: u64,
        /// Published messages were missed before it.
        has_gap: bool,
        /// Its bytes.
        request: Bytes,
    },
    /// A core of another node has no messages left to send.
    Farewell {
        /// Its node.
        node: u64,
        /// The core.
        core: u16,
        /// How many cores that node has.
        cores: u16,
    },
    /// The answer to a request.
    Answer {
        /// That of the request.
        round: u64,
        /// Its bytes.
        answer: Vec<u8>,
    },
}

/// An encoded message between the budget coordinator and a shard's leader.
#[derive(Debug)]
pub enum BudgetMail {
    /// For the receiving core.
    Inbound {
        /// The node that sent it.
        from: u64,
        /// The message.
        payload: Bytes,
    },
    /// For core 0 to send on.
    Outbound {
        /// The node that it is for.
        to: u64,
        /// The message.
        payload: Bytes,
        /// If not, it can wait for other traffic.
        is_urgent: bool,
    },
}

/// A use of the limits of an identity's roles.
#[derive(Debug, Clone, Copy)]
pub struct Spent {
    /// Reads and writes.
    pub operations: u64,
    /// Bytes of requests and replies.
    pub bytes: u64,
}

/// A watch request that includes shards of another core.
#[derive(Debug)]
pub struct WatchRequest {
    /// The watcher's number on the core that has the client's stream.
    pub number: u64,
    /// The shards of the request that the receiver is to watch.
    pub shards: Vec<u16>,
    /// Whether it is also told of the edits of collections.
    pub has_edits: bool,
    /// Who watches.
    pub identity: std::sync::Arc<str>,
    /// The request.
    pub frame: Frame,
}

/// A shard as the core that owns it sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardView {
    /// Its number.
    pub number: u16,
    /// Its leader and members, for the map.
    pub shard: Shard,
    /// The leader's report, if this node leads it.
    pub led: Option<Led>,
    /// With a fixed node list: what this node's replica has applied of the databases' settings.
    pub standing: Standing,
}

/// The liveness of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLiveness {
    /// The node.
    pub node: u64,
    /// Whether it is alive.
    pub alive: bool,
    /// Whether it is not alive for a better reason than silence here: its port is closed, it has shut down, or another node finds it
    /// silent too.
    pub has_exited: bool,
    /// Whether the link to it is broken, so that it is reached through a third node.
    pub is_relayed: bool,
    /// Its current incarnation, as it announced it; 0 if unknown.
    pub incarnation: u64,
    /// The address of that incarnation, if this node monitors it directly.
    pub answers_at: Option<SocketAddr>,
}

/// A request for a shard of another core.
#[derive(Debug)]
pub struct ForwardedRequest {
    /// Identifies the request to its sender, and comes back with every reply.
    pub ticket: u32,
    /// It must not be executed after this.
    pub deadline: Option<Instant>,
    /// The receiver is to forward it to the shard's leader, on whichever node that is.
    pub may_leave: bool,
    /// For a multi-key request: the positions of the keys that the receiver is to answer, ascending.
    pub positions: Box<[u32]>,
    /// The request.
    pub request: generation_proto::submission::Submission,
}

/// Replies, concatenated in one buffer.
#[derive(Debug, Default)]
pub struct ForwardedReplies {
    /// The encoded replies.
    pub bytes: Bytes,
    /// Their descriptors, in buffer order.
    pub answers: Vec<ForwardedReply>,
}

/// One reply, or one result of a multi-key request.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedReply {
    /// The request's ticket.
    pub ticket: u32,
    /// For a result of a multi-key request: the key's position.
    pub position: Option<u32>,
    /// Bytes of the encoded reply frame, or of the encoded result.
    pub len: u32,
}

/// What is in force on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Agreed {
    /// The newest format that may be used.
    pub format: u8,
    /// Whether the cluster is known to have `format`. A node that has stored none assumes the oldest that it runs with.
    pub is_confirmed: bool,
    /// The values that the cluster has decided. For the other keys each shard keeps what it has.
    pub decided: Settings,
    /// A value for every key: for this node's limits, and for shards that have had no write yet.
    pub effective: Settings,
    /// Whether `effective` rests on the cluster's records, or on the files of a majority of the nodes.
    pub is_informed: bool,
    /// With a fixed node list: the settings of each database that a majority of the files has.
    pub databases: [Option<Database>; DATABASES as usize],
}

impl Agreed {
    /// Whether all nodes understand `feature`.
    #[inline]
    pub const fn supports(&self, feature: Feature) -> bool {
        format::supports(self.format, feature)
    }
}

/// A shard as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Led {
    /// The shard, or [the controller](crate::types::view::CONTROLLER).
    pub shard: u16,
    /// The core that leads it.
    pub core: CoreId,
    /// The shard's epoch.
    pub epoch: u32,
    /// The term it is led in.
    pub term: u64,
    /// Version of the shard's record that the core uses.
    pub record: u64,
    /// Approximate size of its entries.
    pub bytes: u64,
    /// Operations per second, once measured.
    pub load: Option<u64>,
    /// Whether its members are changing, or a change has begun that the log does not show yet.
    pub changing: bool,
    /// The nodes whose replicas vote.
    pub voters: BTreeSet<u64>,
    /// The nodes with learners, and the approximate lag of each in log entries; 0 if it is within what a voter may lag.
    pub learners: BTreeMap<u64, u64>,
    /// Its votes on changes of placement.
    pub votes: Vec<Vote>,
}

impl Led {
    /// The hint that is announced to other nodes.
    pub const fn hint(&self) -> LeaderHint {
        LeaderHint {
            shard: self.shard,
            epoch: self.epoch,
            term: self.term,
        }
    }
}

/// The replicas on a core's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Held {
    /// The shards whose replica it has.
    pub replicas: BTreeSet<u16>,
    /// The shards for which it has a complete copy of another core's replica.
    pub copies: BTreeSet<u16>,
}

/// A step in moving a replica between two cores. Only the relocator knows its content.
#[derive(Debug)]
pub struct Relocation(pub Box<dyn Any + Send>);
