//! What replicas say to each other, byte by byte.
//!
//! All numbers are little-endian. A *log id* is u64 term, u64 leader, u64 index; an *optional log id* is u8 0, or u8 1 and a log id.
//! A *vote* is u64 term, u64 leader, u8 1 if a quorum has granted it, else 0.
//! ```text
//! request   0  u64  replica that is meant: a replica that has taken the place of another does not answer for it
//!           8  by kind:
//!  1 Vote          vote, optional last log id, u8 1 if leadership was handed over, else 0
//!  2 PreVote       the same
//!  3 Append        vote, optional log id before, optional log id committed, u32 number of entries, entries
//!  4 Snapshot      vote, u128 snapshot, u64 offset, chunks as in the file. Without chunks: where to begin?
//!  5 Transfer      vote of the leader, u64 replica that shall lead, optional last log id
//!  6 ReadIndex     nothing more
//!  8 Confirm       vote
//!  9 Commit        as Append, without entries, and without an answer
//! 10 AccessSamples not to a replica, and without an answer: u64 hashes of keys whose entries the sender has served
//! 105 EvictionOrder not to a replica. u64 0 for the first page, or the number in the last reply. The reply is u64 that number, 0 in the
//!   last page, and for each entry, hottest first, u64 the hash of its key and u8 its recency.
//!
//! join      0  u64  node that has nothing of the shard, or a replica without a vote. This is not to a replica: it may ask anybody
//!           8  u64  its replica, 0 if it has none
//!
//! entry     0  u8   0 blank, 1 commands, 2 membership
//!           1  log id
//!          25  u32  length
//!          29  commands, or membership as in the log
//!
//! reply     0  u8   0 refused: no such replica here, or it has stopped. Else 1 and by kind:
//!  1, 2            vote, u8 1 if granted, else 0, optional last log id
//!  3               u8 0 accepted; 2 conflict; 3 higher vote, vote
//!  4               u8 0 go on, u64 offset; 1 installed, vote
//!  5               u8 0 accepted; 1 other vote: vote expected, vote found; 2 not flushed: optional log ids expected and found
//!  6               u8 0 read at, log id; 1 no leader here: u8 1 if one is known, u64 replica, u64 node; 2 no quorum
//!  8               u8 1 if the replica follows that leader, else 0
//!  7 Join          u8 0 nothing of the shard here; 1 this replica does not lead: u64 node that does, 0 unknown; 2 wait; 3 admitted under an id: u64 replica;
//!                  4 it votes already; 5 there is no such replica
//! ```

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use generation_peers::Payload as Pieces;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use super::membership;
use super::types::{Commands, Entry, LeaderId, LogId, Payload, Place, ReplicaId, Types, Vote};

/// Bytes that are no message of this protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed message between replicas")]
pub(crate) struct Malformed;

/// A request for a vote or a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Campaign {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// The leader of the term before has asked the candidate to take over.
    pub(crate) is_transfer: bool,
}

impl From<VoteRequest<Types>> for Campaign {
    fn from(request: VoteRequest<Types>) -> Self {
        Self {
            vote: request.vote,
            last_log_id: request.last_log_id,
            is_transfer: request.leadership_transfer_from.is_some(),
        }
    }
}

/// What is said to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AppendReply {
    Accepted,
    /// The follower lacks the entry before it.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for AppendReply {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(_) => Self::Accepted,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Chunks of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chunks {
    pub(crate) vote: Vote,
    pub(crate) snapshot: u128,
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

/// What is said to chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChunksReply {
    /// This offset comes next.
    GoOn(u64),
    /// Complete, installed or not needed, or refused in the name of a later leader; the receiver's vote.
    Installed(Vote),
}

/// What is said to a follower that wants to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadIndexReply {
    /// What was committed then.
    At(LogId),
    /// This is not the leader.
    NotLeader(Option<(ReplicaId, Place)>),
    /// No quorum has confirmed the leader.
    NoQuorum,
}

/// Who wants to join a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Join {
    pub(crate) node: u64,
    /// Or [none](super::types::is_none).
    pub(crate) replica: ReplicaId,
}

/// What is said to that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinReply {
    /// This node has had no replica of the shard either, or none since it was recovered as often as whoever asks knows.
    Blank,
    /// There is a replica here, and it does not lead; the node of the one that does, 0 where it does not know.
    NotLeader(u64),
    /// It is being seen to.
    Wait,
    /// The node may start a replica of this id.
    Admitted(ReplicaId),
    /// The replica votes.
    Member,
    /// The group has no such replica.
    Unknown,
}

/// A message that has a form on the wire.
pub trait Wire: Sized {
    /// Appends its encoding.
    fn encode(&self, out: &mut BytesMut);

    /// Reads it from the front of `input`. `None`: that is malformed.
    fn decode(input: &mut Bytes) -> Option<Self>;

    /// Bytes to reserve for it, so that encoding allocates once.
    fn capacity(&self) -> usize {
        HEAD_BYTES
    }
}

/// Room for a message without its entries or chunks, and for the fixed part of an entry.
const HEAD_BYTES: usize = 96;

/// The kind of an entry with commands.
const COMMANDS: u8 = 1;

/// Encodes a request to a replica.
pub(crate) fn request(to: ReplicaId, message: &impl Wire) -> Bytes {
    let mut out = BytesMut::with_capacity(message.capacity());
    out.put_u64_le(to);
    message.encode(&mut out);
    out.freeze()
}

/// Encodes an append to a replica, in a buffer that is reused. Long commands are not copied.
pub(crate) fn append(to: ReplicaId, request: &AppendEntriesRequest<Types>, out: &mut BytesMut) -> Pieces {
    fn long(entry: &Entry) -> Option<&Bytes> {
        match &entry.payload {
            Payload::Normal(Commands(bytes)) if bytes.len() >= Pieces::LONG_BYTES => Some(bytes),
            Payload::Normal(_) | Payload::Blank | Payload::Membership(_) => None,
        }
    }
    let long_bytes: usize = request.entries.iter().filter_map(long).map(Bytes::len).sum();
    let capacity = request.capacity() - long_bytes;
    let mut pieces = Pieces::default();
    out.reserve(capacity);
    out.put_u64_le(to);
    put_append_head(request, out);
    for entry in &request.entries {
        if let Some(commands) = long(entry) {
            put_entry_head(COMMANDS, entry, commands.len(), out);
            pieces.push(out.split().freeze());
            pieces.push(commands.clone());
        } else {
            entry.encode(out);
        }
    }
    if !out.is_empty() {
        pieces.push(out.split().freeze());
    }
    if capacity > KEPT_BYTES {
        *out = BytesMut::new();
    }
    pieces
}

/// The largest buffer for appends that is kept.
const KEPT_BYTES: usize = 16 << 10;

/// Encodes the reply to an append.
pub(crate) fn append_reply(response: Option<&AppendReply>) -> Bytes {
    match response {
        Some(AppendReply::Accepted) => Bytes::from_static(&[1, 0]),
        other => reply(other),
    }
}

fn put_append_head(request: &AppendEntriesRequest<Types>, out: &mut BytesMut) {
    request.vote.encode(out);
    request.prev_log_id.encode(out);
    request.leader_commit.encode(out);
    out.put_u32_le(request.entries.len() as u32);
}

fn put_entry_head(kind: u8, entry: &Entry, len: usize, out: &mut BytesMut) {
    out.put_u8(kind);
    entry.log_id.encode(out);
    out.put_u32_le(len as u32);
}

/// Encodes a message to a node, whichever replica is there.
pub fn message(message: &impl Wire) -> Bytes {
    let mut out = BytesMut::new();
    message.encode(&mut out);
    out.freeze()
}

/// Which replica a request is meant for; the rest is the message.
pub(crate) fn addressee(request: &mut Bytes) -> Result<ReplicaId, Malformed> {
    take_u64(request).ok_or(Malformed)
}

/// Encodes a reply; `None` refuses.
pub(crate) fn reply(message: Option<&impl Wire>) -> Bytes {
    let mut out = BytesMut::with_capacity(HEAD_BYTES);
    out.put_u8(u8::from(message.is_some()));
    if let Some(message) = message {
        message.encode(&mut out);
    }
    out.freeze()
}

/// Decodes a reply; `None`: refused.
pub(crate) fn read_reply<T: Wire>(mut bytes: Bytes) -> Result<Option<T>, Malformed> {
    match take_u8(&mut bytes) {
        Some(0) if bytes.is_empty() => Ok(None),
        Some(1) => read(bytes).map(Some),
        _ => Err(Malformed),
    }
}

/// Decodes a message to its last byte.
pub(crate) fn read<T: Wire>(mut bytes: Bytes) -> Result<T, Malformed> {
    let message = T::decode(&mut bytes).ok_or(Malformed)?;
    if bytes.is_empty() { Ok(message) } else { Err(Malformed) }
}

fn take_u8(input: &mut Bytes) -> Option<u8> {
    input.try_get_u8().ok()
}

fn take_u32(input: &mut Bytes) -> Option<u32> {
    input.try_get_u32_le().ok()
}

fn take_u64(input: &mut Bytes) -> Option<u64> {
    input.try_get_u64_le().ok()
}

fn take_bytes(input: &mut Bytes, len: usize) -> Option<Bytes> {
    (input.len() >= len).then(|| input.split_to(len))
}

impl Wire for bool {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(*self));
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        match take_u8(input)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Wire for LogId {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.leader_id.term);
        out.put_u64_le(self.leader_id.node_id);
        out.put_u64_le(self.index);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let leader_id = LeaderId {
            term: take_u64(input)?,
            node_id: take_u64(input)?,
        };
        Some(LogId::new(leader_id, take_u64(input)?))
    }
}

impl<T: Wire> Wire for Option<T> {
    fn encode(&self, out: &mut BytesMut) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        if bool::decode(input)? {
            T::decode(input).map(Some)
        } else {
            Some(None)
        }
    }
}

impl Wire for Vote {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.leader_id.term);
        out.put_u64_le(self.leader_id.node_id);
        self.committed.encode(out);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let leader_id = LeaderId {
            term: take_u64(input)?,
            node_id: take_u64(input)?,
        };
        Some(Vote {
            leader_id,
            committed: bool::decode(input)?,
        })
    }
}

impl Wire for Entry {
    fn encode(&self, out: &mut BytesMut) {
        let members;
        let (kind, payload): (u8, &[u8]) = match &self.payload {
            Payload::Blank => (0, &[]),
            Payload::Normal(Commands(bytes)) => (COMMANDS, bytes),
            Payload::Membership(membership) => {
                members = membership::encode(membership);
                (2, &members)
            }
        };
        out.reserve(29 + payload.len());
        put_entry_head(kind, self, payload.len(), out);
        out.put_slice(payload);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let kind = take_u8(input)?;
        let log_id = LogId::decode(input)?;
        let len = take_u32(input)? as usize;
        let bytes = take_bytes(input, len)?;
        let payload = match kind {
            0 if bytes.is_empty() => Payload::Blank,
            COMMANDS => Payload::Normal(Commands(bytes)),
            2 => Payload::Membership(membership::decode(&bytes)?),
            _ => return None,
        };
        Some(Entry { log_id, payload })
    }
}

/// Hashes of the keys whose entries a follower has served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uses(pub Vec<u64>);

impl Wire for Uses {
    fn encode(&self, out: &mut BytesMut) {
        self.0.iter().for_each(|hash| out.put_u64_le(*hash));
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let hashes = std::iter::from_fn(|| take_u64(input));
        Some(Self(hashes.collect()))
    }
}

impl Wire for generation_engine::OrderPage {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.next);
        for &(hash, recency) in &self.entries {
            out.put_u64_le(hash);
            out.put_u8(recency);
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let next = take_u64(input)?;
        let mut entries = Vec::new();
        while let Some(hash) = take_u64(input) {
            entries.push((hash, take_u8(input)?));
        }
        Some(Self { next, entries })
    }
}

impl Wire for Join {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.node);
        out.put_u64_le(self.replica);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let node = take_u64(input)?;
        let replica = take_u64(input)?;
        Some(Self { node, replica })
    }
}

impl Wire for JoinReply {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Blank => out.put_u8(0),
            Self::NotLeader(leader) => {
                out.put_u8(1);
                out.put_u64_le(*leader);
            }
            Self::Wait => out.put_u8(2),
            Self::Admitted(replica) => {
                out.put_u8(3);
                out.put_u64_le(*replica);
            }
            Self::Member => out.put_u8(4),
            Self::Unknown => out.put_u8(5),
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(match take_u8(input)? {
            0 => Self::Blank,
            1 => Self::NotLeader(take_u64(input)?),
            2 => Self::Wait,
            3 => Self::Admitted(take_u64(input)?),
            4 => Self::Member,
            5 => Self::Unknown,
            _ => return None,
        })
    }
}

impl Wire for Campaign {
    fn encode(&self, out: &mut BytesMut) {
        self.vote.encode(out);
        self.last_log_id.encode(out);
        self.is_transfer.encode(out);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            vote: Vote::decode(input)?,
            last_log_id: Option::decode(input)?,
            is_transfer: bool::decode(input)?,
        })
    }
}

impl Wire for VoteResponse<Types> {
    fn encode(&self, out: &mut BytesMut) {
        self.vote.encode(out);
        self.vote_granted.encode(out);
        self.last_log_id.encode(out);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            vote: Vote::decode(input)?,
            vote_granted: bool::decode(input)?,
            last_log_id: Option::decode(input)?,
        })
    }
}

impl Wire for AppendEntriesRequest<Types> {
    fn capacity(&self) -> usize {
        let entries = self.entries.iter().map(|entry| match &entry.payload {
            Payload::Normal(commands) => HEAD_BYTES + commands.0.len(),
            Payload::Blank | Payload::Membership(_) => HEAD_BYTES,
        });
        HEAD_BYTES + entries.sum::<usize>()
    }

    fn encode(&self, out: &mut BytesMut) {
        put_append_head(self, out);
        for entry in &self.entries {
            entry.encode(out);
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let vote = Vote::decode(input)?;
        let prev_log_id = Option::decode(input)?;
        let leader_commit = Option::decode(input)?;
        let count = take_u32(input)?;
        // The number is not believed: memory grows with what is there.
        let mut entries = Vec::new();
        for _ in 0..count {
            entries.push(Entry::decode(input)?);
        }
        Some(Self {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        })
    }
}

impl Wire for AppendReply {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Accepted => out.put_u8(0),
            Self::Conflict => out.put_u8(2),
            Self::HigherVote(vote) => {
                out.put_u8(3);
                vote.encode(out);
            }
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(match take_u8(input)? {
            0 => Self::Accepted,
            2 => Self::Conflict,
            3 => Self::HigherVote(Vote::decode(input)?),
            _ => return None,
        })
    }
}

impl Wire for Chunks {
    fn encode(&self, out: &mut BytesMut) {
        self.vote.encode(out);
        out.put_u128_le(self.snapshot);
        out.put_u64_le(self.offset);
        out.put_slice(&self.bytes);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        let vote = Vote::decode(input)?;
        let snapshot = input.try_get_u128_le().ok()?;
        let offset = take_u64(input)?;
        let bytes = take_bytes(input, input.len())?;
        Some(Self {
            vote,
            snapshot,
            offset,
            bytes,
        })
    }
}

impl Wire for ChunksReply {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::GoOn(offset) => {
                out.put_u8(0);
                out.put_u64_le(*offset);
            }
            Self::Installed(vote) => {
                out.put_u8(1);
                vote.encode(out);
            }
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        match take_u8(input)? {
            0 => take_u64(input).map(Self::GoOn),
            1 => Vote::decode(input).map(Self::Installed),
            _ => None,
        }
    }
}

impl Wire for TransferLeaderRequest<Types> {
    fn encode(&self, out: &mut BytesMut) {
        self.from_leader().encode(out);
        out.put_u64_le(*self.to_node_id());
        self.last_log_id().copied().encode(out);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self::new(
            Vote::decode(input)?,
            take_u64(input)?,
            Option::decode(input)?,
        ))
    }
}

impl Wire for TransferLeaderResponse<Types> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Ok(()) => out.put_u8(0),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                out.put_u8(1);
                expected.encode(out);
                actual.encode(out);
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                out.put_u8(2);
                expected.encode(out);
                actual.encode(out);
            }
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(match take_u8(input)? {
            0 => Ok(()),
            1 => Err(TransferLeaderError::VoteChanged {
                expected: Vote::decode(input)?,
                actual: Vote::decode(input)?,
            }),
            2 => Err(TransferLeaderError::LogNotFlushed {
                expected: Option::decode(input)?,
                actual: Option::decode(input)?,
            }),
            _ => return None,
        })
    }
}

impl Wire for () {
    fn encode(&self, _: &mut BytesMut) {}

    fn decode(_: &mut Bytes) -> Option<Self> {
        Some(())
    }
}

impl Wire for ReadIndexReply {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::At(log_id) => {
                out.put_u8(0);
                log_id.encode(out);
            }
            Self::NotLeader(leader) => {
                out.put_u8(1);
                leader.is_some().encode(out);
                let (replica, place) = leader.unwrap_or_default();
                out.put_u64_le(replica);
                out.put_u64_le(place.node);
            }
            Self::NoQuorum => out.put_u8(2),
        }
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        match take_u8(input)? {
            0 => LogId::decode(input).map(Self::At),
            1 => {
                let known = bool::decode(input)?;
                let replica = take_u64(input)?;
                let node = take_u64(input)?;
                Some(Self::NotLeader(known.then_some((replica, Place { node }))))
            }
            2 => Some(Self::NoQuorum),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    fn log_id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 3, node_id: 7 }, index)
    }

    /// Reads back what was written, and refuses it cut anywhere and with more behind it.
    fn survives<T: Wire + Debug>(message: &T) {
        let mut bytes = request(9, message);
        assert_eq!(addressee(&mut bytes), Ok(9));
        let back: T = read(bytes.clone()).unwrap();
        assert_eq!(format!("{back:?}"), format!("{message:?}"));
        for cut in 0..bytes.len() {
            // Chunks end where the message does, so theirs may be cut.
            if format!("{message:?}").starts_with("Chunks") && cut >= 41 {
                continue;
            }
            assert!(read::<T>(bytes.slice(..cut)).is_err(), "{message:?} cut at {cut}");
        }
        let reply: Option<T> = read_reply(reply(Some(message))).unwrap();
        assert_eq!(format!("{:?}", reply.unwrap()), format!("{message:?}"));
    }

    #[test]
    fn an_append_in_pieces_has_the_same_bytes_and_shares_its_long_commands() {
        let long = Bytes::from(vec![7; Pieces::LONG_BYTES]);
        let commands = [long.clone(), long.slice(1..), long.clone(), long.clone(), Bytes::new()];
        let entries = (1..).zip(commands).map(|(index, commands)| Entry {
            log_id: log_id(index),
            payload: Payload::Normal(Commands(commands)),
        });
        let message = AppendEntriesRequest {
            vote: Vote::new_committed(5, 1),
            prev_log_id: Some(log_id(0)),
            entries: entries.collect(),
            leader_commit: Some(log_id(0)),
        };
        let pieces = append(9, &message, &mut BytesMut::new());
        assert_eq!(pieces.clone().into_bytes(), request(9, &message));
        let is_shared = |piece: &Bytes| piece.as_ptr() == long.as_ptr();
        assert_eq!(pieces.into_pieces().filter(is_shared).count(), 3);
    }

    #[test]
    fn messages_are_read_as_they_were_written() {
        let vote = Vote::new(4, 2);
        let committed = Vote::new_committed(5, 1);
        survives(&Campaign::from(VoteRequest::new(vote, None)));
        survives(&Campaign {
            vote,
            last_log_id: Some(log_id(8)),
            is_transfer: true,
        });
        survives(&VoteResponse {
            vote: committed,
            vote_granted: true,
            last_log_id: Some(log_id(1)),
        });
        let members: std::collections::BTreeMap<u64, Place> = [(1, Place { node: 2 })].into();
        survives(&AppendEntriesRequest {
            vote: committed,
            prev_log_id: Some(log_id(0)),
            entries: vec![
                Entry {
                    log_id: log_id(1),
                    payload: Payload::Blank,
                },
                Entry {
                    log_id: log_id(2),
                    payload: Payload::Normal(Commands(Bytes::from_static(b"abc"))),
                },
                Entry {
                    log_id: log_id(3),
                    payload: Payload::Membership(crate::types::Membership::new(vec![[1].into()], members).unwrap()),
                },
            ],
            leader_commit: None,
        });
        survives(&AppendReply::Accepted);
        survives(&AppendReply::Conflict);
        survives(&AppendReply::HigherVote(vote));
        survives(&Chunks {
            vote,
            snapshot: 1 << 99,
            offset: 4096,
            bytes: Bytes::from_static(b"chunk"),
        });
        survives(&ChunksReply::GoOn(12));
        survives(&ChunksReply::Installed(vote));
        survives(&TransferLeaderRequest::new(committed, 4, Some(log_id(3))));
        survives::<TransferLeaderResponse<Types>>(&Ok(()));
        survives::<TransferLeaderResponse<Types>>(&Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id(3)),
            actual: None,
        }));
        survives(&ReadIndexReply::At(log_id(3)));
        survives(&ReadIndexReply::NotLeader(Some((3, Place { node: 8 }))));
        survives(&ReadIndexReply::NoQuorum);
    }

    #[test]
    fn a_number_of_entries_is_not_believed() {
        let mut out = BytesMut::new();
        Vote::new(1, 1).encode(&mut out);
        None::<LogId>.encode(&mut out);
        None::<LogId>.encode(&mut out);
        out.put_u32_le(u32::MAX);
        assert!(read::<AppendEntriesRequest<Types>>(out.freeze()).is_err());
    }
}
