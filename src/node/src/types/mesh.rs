//! Messages between the cores of one node.
//!
//! A request for another core's shard travels as the frame it came in. Its answer comes back encoded, so that the core which
//! holds the connection only has to append it to the right stream. Every forwarded request is answered, once: the sender keeps a
//! ticket until then.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use generation_engine::cluster::Cluster;
use generation_engine::settings::Settings;
use generation_proto::Frame;
use generation_proto::map::Shard;

use crate::types::clocks::Clocks;
use crate::types::datagram::Datagram;
use crate::types::gossip::LeaderHint;
use crate::types::ids::{CoreId, PeerId};

/// One message from a core to another core of the same node.
#[derive(Debug)]
pub enum MeshMessage {
    /// A datagram of a connection the receiver owns.
    Datagram(Datagram),
    /// Requests for shards the receiver owns: all that one turn of the sender found.
    Requests(Vec<ForwardedRequest>),
    /// Answers to requests of the receiver.
    Replies(ForwardedReplies),
    /// The sender is stopping, and none of its requests are under way with the receiver any more.
    Drained,
    /// What core 0 has found out about another node.
    Peer(PeerLiveness),
    /// What has changed about shards of the sender.
    Shards(Vec<ShardView>),
    /// What core 0 has found out about the clocks of the cluster.
    Clocks(Clocks),
    /// From core 0: the format and the settings that are in force.
    Agreed(Box<Agreed>),
    /// The sender's journal has failed.
    Failed,
    /// Newer records of the cluster.
    Cluster(Arc<Cluster>),
    /// Who leads shards on other nodes, as these say.
    Hints(Vec<(LeaderHint, PeerId)>),
    /// A client of the sender watches shards of the receiver.
    Watch(WatchRequest),
    /// It does not any more, by the sender's number.
    Unwatch(u64),
    /// What has happened in shards of the sender, encoded, for a watcher by the receiver's number. There is no more before these were taken.
    Notices(u64, Bytes),
    /// The sender's watcher of this number has taken them.
    NoticesTaken(u64),
    /// What the sender's disk has of shards, before it starts any replica.
    Held(Held),
    /// A shard has moved to a core.
    Assigned(u16, CoreId),
    /// Where a shard is on another node, as that node says: node, shard, core.
    AssignedElsewhere(u64, u16, CoreId),
    /// About a replica that moves between the sender and the receiver.
    Relocation(Relocation),
}

/// A request to watch shards, among them some of another core.
#[derive(Debug)]
pub struct WatchRequest {
    /// What the core that has the client's stream calls the watcher.
    pub number: u64,
    /// The shards that the receiver is to watch, of those the request names.
    pub shards: Vec<u16>,
    /// The request.
    pub frame: Frame,
}

/// A shard as the core that owns it sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardView {
    /// Its number.
    pub number: u16,
    /// Who leads it and who belongs to it, for the map.
    pub shard: Shard,
    /// What is to be known of it where this node leads it.
    pub led: Option<Led>,
}

/// What is known of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerLiveness {
    /// The node.
    pub node: u64,
    /// Whether it is alive.
    pub alive: bool,
    /// Which of its starts it lives since, as it said itself; 0: not known.
    pub incarnation: u64,
    /// Where the process of that start answers, if this node keeps an eye on it itself.
    pub answers_at: Option<SocketAddr>,
}

/// A request for a shard of another core.
#[derive(Debug)]
pub struct ForwardedRequest {
    /// Names the request to its sender; comes back with every answer.
    pub ticket: u32,
    /// From when on it must not be executed any more.
    pub deadline: Option<Instant>,
    /// Of a request with several keys: the places of those that the receiver is to answer, ascending.
    pub positions: Box<[u32]>,
    /// The request.
    pub frame: Frame,
}

/// Answers, laid end to end in one buffer.
#[derive(Debug, Default)]
pub struct ForwardedReplies {
    /// What the answers' lengths count off.
    pub bytes: Bytes,
    /// The answers, in the order of their bytes.
    pub answers: Vec<ForwardedReply>,
}

/// One answer, or one result of a request with several keys.
#[derive(Debug, Clone, Copy)]
pub struct ForwardedReply {
    /// The request's ticket.
    pub ticket: u32,
    /// For a result of a request with several keys: the key's place among them.
    pub position: Option<u32>,
    /// Bytes of the encoded reply frame, or of the encoded result.
    pub len: u32,
}

/// What is in force on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Agreed {
    /// The newest format that may be used.
    pub(crate) format: u8,
    /// The values that the cluster has decided. For the other keys each shard keeps what it has.
    pub(crate) decided: Settings,
    /// A value for every key: for this node's limits, and for shards that have had no write yet.
    pub(crate) effective: Settings,
    /// Whether `effective` rests on the cluster's records, or on the files of a majority of the nodes.
    pub(crate) is_informed: bool,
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
    /// Version of the shard's record that the core goes by.
    pub record: u64,
    /// What its entries take, roughly.
    pub bytes: u64,
    /// Operations it serves a second, once that is known.
    pub load: Option<u64>,
    /// Whether its members are changing, or a change has begun that the log does not show yet.
    pub changing: bool,
    /// The nodes whose replicas vote.
    pub voters: BTreeSet<u64>,
    /// The nodes whose replicas do not vote yet, and how many log entries these lack, roughly; 0: no more than a voter may.
    pub learners: BTreeMap<u64, u64>,
}

impl Led {
    /// What others go by.
    pub(crate) const fn hint(&self) -> LeaderHint {
        LeaderHint {
            shard: self.shard,
            epoch: self.epoch,
            term: self.term,
        }
    }
}

/// What a core's disk has of shards.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Held {
    /// The shards whose replica it has.
    pub replicas: BTreeSet<u16>,
    /// The shards of which it has a whole copy of another core's replica.
    pub copies: BTreeSet<u16>,
}

/// A step in moving a replica between two cores. Only the relocator knows its content.
#[derive(Debug)]
pub struct Relocation(pub(crate) Box<dyn Any + Send>);
