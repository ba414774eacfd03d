//! What a core asks of all cores, of its node or of the cluster: to deliver messages, or to answer a question about their clients.
//!
//! One batch of messages or of labels is under way at a time, which keeps them in order. Those that come meanwhile form the next.
//!
//! # Format
//! Nodes exchange requests and answers. Numbers are little-endian, and a *string* is a u32 length and as many bytes. An answer is a list of
//! records, so those of many cores are concatenated. The verb 1 is retired.
//! ```text
//! verb            request, after its u8 verb               record
//! 0 deliver       messages (see crate::message)            u32 number of a message, u32 its receivers
//! 2 look up       u8 topic, names as strings               u16 databases, u32 subscribers, the name as a string
//! 3 clients       see introspection::clients               likewise
//! 4 labels        labels (see crate::notifications)        none
//! 5 count         messages, which are not delivered        as for deliver
//! 6 match within  u8 topic, a pattern as a string, then    as for look up; the empty name: there are too many
//!                 u16 databases and a prefix as a string
//! 7 redirect      see invalidations                        likewise
//! 8 flags         u16 flags of keyspace notifications      one byte from each core that does not apply them yet
//! 18 libraries    nothing: they have changed               none
//! 19 monitor      see introspection::monitor               likewise
//! 26 redirect     as 7, from another node                  as 7
//! 27 listeners    nothing                                  one byte from each core that a Sentinel's client listens to
//! 28 hold         u16 shard; only within a node            one byte from each core that has writes under way
//! 29 ask silence  u64 the node that asks, u8 whether it    u64 node, u16 its cores, u8 whether this core promises
//!                 awaits labels
//! 30 withdraw     u64 the node that may publish            u64 node
//! 31 unreached    u64 each node that has not confirmed     none
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;

use super::silence::Promises;
use super::tracking::Options;
use crate::message::Message;
use crate::notifications::{KeyspaceEvents, Label};
use crate::scheduler::ConnectionId;
use crate::value::Value;

pub(crate) const DELIVER: u8 = 0;
pub(crate) const LOOK_UP: u8 = 2;
pub(crate) const CLIENTS: u8 = 3;
pub(crate) const LABELS: u8 = 4;
pub(crate) const COUNT: u8 = 5;
pub(crate) const MATCH_WITHIN: u8 = 6;
pub(crate) const REDIRECT: u8 = 7;
pub(crate) const FLAGS: u8 = 8;
/// Followed by the name of the identity whose scripts are meant, unless all are.
pub(crate) const KILL: u8 = 9;
pub(crate) const LIBRARIES: u8 = 18;
pub(crate) const MONITOR: u8 = 19;
pub(crate) const REDIRECT_REMOTE: u8 = 26;
pub(crate) const LISTENERS: u8 = 27;
pub(crate) const HOLD: u8 = 28;
pub(crate) const ASK_SILENCE: u8 = 29;
pub(crate) const WITHDRAW: u8 = 30;
pub(crate) const UNREACHED: u8 = 31;

/// A client's id has its node above so many bits. It stays below 2^53, which JavaScript's numbers hold.
const NUMBER_BITS: u32 = 38;
const NUMBERED_NODES: u64 = 1 << (53 - NUMBER_BITS);

/// What the ids of a node's clients begin with.
pub(crate) const fn first_number(node: u64) -> u64 {
    (node.wrapping_sub(1) % NUMBERED_NODES) << NUMBER_BITS
}

/// Messages of a batch, and the bytes beyond which it takes no further one.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 256 << 10;

/// The labels that wait, in bytes. More are dropped, and all nodes are told of the gap.
const MAX_LABEL_BYTES: usize = 8 << 20;

/// Who gets a [`Broadcast`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Every core of this node.
    Node,
    /// Every core of every node.
    Cluster,
    /// Every core of the other node that has the client with this id. If it does not answer, it has missed messages.
    Client(u64),
    /// The cores of this node that have subscribers.
    NodeSubscribers,
    /// Those of every node.
    Subscribers,
    /// The same, for messages: a node that misses them must close its subscribers.
    Delivery {
        /// Messages were lost before these, so every node must.
        has_gap: bool,
    },
}

impl Scope {
    /// Whether a node is asked, if the request leaves this one.
    pub const fn includes(self, node: u64) -> bool {
        !matches!(self, Self::Client(number) if number >> NUMBER_BITS << NUMBER_BITS != first_number(node))
    }
}

/// A request for [`Gateway::answer`](crate::gateway::Gateway::answer) of many cores, the sender's included.
#[derive(Debug)]
pub struct Broadcast {
    /// Identifies it to its sender. Later ones have higher numbers, from 1 on.
    pub id: u64,
    /// Who gets it.
    pub scope: Scope,
    /// Its bytes.
    pub request: Bytes,
}

impl Broadcast {
    /// If a request is `SCRIPT KILL`, which the node answers with a byte for each script: the identity whose scripts it is for, or nothing.
    pub fn script_kill(request: &[u8]) -> Option<&[u8]> {
        request.strip_prefix(&[KILL])
    }

    /// Whether a request looks for connections on all cores, so that it is a [visit](crate::Traffic).
    pub const fn is_visit(request: &[u8]) -> bool {
        matches!(request, [CLIENTS | REDIRECT | REDIRECT_REMOTE, ..])
    }

    /// The node that a request asks a promise of silence for. A core that has yet to report lost messages to it answers
    /// with nothing.
    pub fn silence_asker(request: &[u8]) -> Option<u64> {
        Some(u64::from_le_bytes(
            *request.strip_prefix(&[ASK_SILENCE])?.first_chunk()?,
        ))
    }

    /// The answer of a node that has no Redis listener, and so neither publishes nor has subscribers.
    pub fn answer_without_listener(request: &[u8], node: u64) -> Vec<u8> {
        let mut answer = Vec::new();
        if Self::silence_asker(request).is_some() {
            Promises::put_answer(&mut answer, (node, 1), true);
        } else if Self::is_withdrawal(request) {
            answer.extend(node.to_le_bytes());
        }
        answer
    }

    /// Whether a request withdraws a promise of silence.
    pub const fn is_withdrawal(request: &[u8]) -> bool {
        matches!(request, [WITHDRAW, ..])
    }

    /// If a request is for the node to handle: the nodes that are to be told that they have missed messages.
    pub fn unreached(request: &[u8]) -> Option<impl Iterator<Item = u64>> {
        let (nodes, _) = request.strip_prefix(&[UNREACHED])?.as_chunks();
        Some(nodes.iter().copied().map(u64::from_le_bytes))
    }
}

/// The messages of one command, block or script.
#[derive(Debug)]
pub(crate) struct Publication {
    pub(crate) connection: ConnectionId,
    /// Its entry in the connection's pipeline.
    pub(crate) seq: u64,
    pub(crate) messages: Vec<u8>,
    pub(crate) count: usize,
    /// The reply of a block or script, which is committed. `None` for a command by itself.
    pub(crate) reply: Option<Vec<u8>>,
}

/// A publication that has not been delivered as a whole.
#[derive(Debug)]
struct Queued {
    publication: Publication,
    /// The bytes of its messages that have left.
    sent: usize,
    /// The receivers of those that have been delivered.
    counts: Vec<u64>,
}

/// What is made of the answers to a question.
#[derive(Debug)]
pub(crate) enum Question {
    /// The names that have subscribers.
    Channels,
    CountPatterns,
    CountSubscribers(Vec<Vec<u8>>),
    ListClients,
    /// `is_single`: in the form that takes only an address.
    ActOnClients {
        is_single: bool,
    },
    /// Whether any core has stopped a script.
    KillScript,
    /// None: all cores know that the libraries have changed, and this is the reply.
    Libraries(Value<'static>),
    /// Whether the cores of this scope record for a new monitor.
    Monitor(Scope),
    /// Whether the target of these options exists.
    Redirect(Options),
    /// Whether all cores apply these flags. It is repeated until they do, or until this time.
    Flags(KeyspaceEvents, Instant),
}

/// One of the [notices](crate::gateway::notices). Those of a planned move have its shard.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Notice {
    Listeners(u16),
    Hold(u16),
    Silence,
    Withdrawal,
    Unreached,
}

/// Who waits for a broadcast.
#[derive(Debug)]
pub(crate) enum Waiting {
    /// The publishers of so many messages. A batch of labels has none.
    Publishers(usize),
    Entry(ConnectionId, u64, Question),
    /// An entry whose script needs the counts of these channels.
    Counts(ConnectionId, u64, Vec<u8>),
    /// A connection whose invalidations are on their way to another.
    Redirect(ConnectionId),
    Notice(Notice),
    /// A monitor, with the id of its client.
    Monitor(ConnectionId, u64),
    Nobody,
}

/// The broadcasts that are due or under way, and who waits for each.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    publications: VecDeque<Queued>,
    labels: Vec<u8>,
    /// The last batch had labels, so messages go next.
    was_labels: bool,
    questions: VecDeque<Broadcast>,
    /// Questions for the next tick.
    deferred: Vec<Broadcast>,
    waiting: BTreeMap<u64, Waiting>,
    last_id: u64,
    /// Batches that have had messages or labels.
    batches: u64,
    is_delivering: bool,
    /// A batch is due, even an empty one, and whether messages were lost before it.
    flush: Option<bool>,
}

impl Outbox {
    pub(crate) fn publish(&mut self, publication: Publication) {
        self.publications.push_back(Queued {
            publication,
            sent: 0,
            counts: Vec::new(),
        });
        self.flush(false);
    }

    pub(crate) fn label(&mut self, label: &Label<'_>) {
        let has_gap = self.labels.len() > MAX_LABEL_BYTES;
        if has_gap {
            self.labels.clear();
        }
        label.encode(&mut self.labels);
        self.flush(has_gap);
    }

    pub(crate) fn ask(&mut self, scope: Scope, request: Vec<u8>, waiting: Waiting) {
        let broadcast = self.broadcast(scope, request, waiting);
        self.questions.push_back(broadcast);
    }

    /// Asks at the next tick whether all cores apply some flags, on behalf of an entry.
    pub(crate) fn confirm_flags(&mut self, (id, seq): (ConnectionId, u64), flags: KeyspaceEvents, until: Instant) {
        let request = [&[FLAGS][..], &flags.0.to_le_bytes()].concat();
        let broadcast = self.broadcast(
            Scope::Cluster,
            request,
            Waiting::Entry(id, seq, Question::Flags(flags, until)),
        );
        self.deferred.push(broadcast);
    }

    pub(crate) fn tick(&mut self) {
        self.questions.extend(self.deferred.drain(..));
    }

    /// Makes a batch due. `has_gap`: messages may have been lost.
    pub(crate) fn flush(&mut self, has_gap: bool) {
        self.flush = self.flush.max(Some(has_gap));
    }

    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.questions.is_empty() || (!self.is_delivering && self.flush.is_some())
    }

    /// Whether every message has been delivered, or its loss reported.
    pub(crate) const fn is_delivered(&self) -> bool {
        !self.is_delivering && self.flush.is_none()
    }

    /// How many batches have had messages or labels.
    pub(crate) const fn batches(&self) -> u64 {
        self.batches
    }

    pub(crate) fn next(&mut self) -> Option<Broadcast> {
        if !self.has_work() || !self.questions.is_empty() {
            return self.questions.pop_front();
        }
        self.was_labels = !self.labels.is_empty() && (!self.was_labels || self.publications.is_empty());
        let (request, count) = if self.was_labels {
            ([&[LABELS][..], &std::mem::take(&mut self.labels)].concat(), 0)
        } else {
            self.take_messages()
        };
        self.is_delivering = true;
        self.batches += u64::from(request.len() > 1);
        let has_gap = self.flush.take().unwrap_or(false);
        Some(self.broadcast(Scope::Delivery { has_gap }, request, Waiting::Publishers(count)))
    }

    pub(crate) fn ended(&mut self, id: u64) -> Option<Waiting> {
        self.waiting.remove(&id)
    }

    /// Ends a batch, whose messages had so many receivers. Returns the publications that it completes, each with all its counts.
    pub(crate) fn delivered(&mut self, mut counts: &[u64]) -> Vec<(Publication, Vec<u64>)> {
        let mut complete = Vec::new();
        while let Some(first) = self.publications.front_mut() {
            let lacking = first.publication.count - first.counts.len();
            first
                .counts
                .extend(counts.split_off(..lacking.min(counts.len())).unwrap_or_default());
            if first.counts.len() != first.publication.count {
                break;
            }
            let Some(first) = self.publications.pop_front() else {
                break;
            };
            complete.push((first.publication, first.counts));
        }
        self.is_delivering = false;
        if !self.publications.is_empty() || !self.labels.is_empty() {
            self.flush(false);
        }
        complete
    }

    /// The request for the next messages, and their number.
    fn take_messages(&mut self) -> (Vec<u8>, usize) {
        let mut request = vec![DELIVER];
        let mut count = 0;
        for Queued { publication, sent, .. } in &mut self.publications {
            for message in Message::decode_all(&publication.messages[*sent..]) {
                if count == BATCH_MESSAGES || (count > 0 && request.len() + message.len_bytes() > BATCH_BYTES) {
                    return (request, count);
                }
                message.encode(&mut request);
                (*sent, count) = (*sent + message.len_bytes(), count + 1);
            }
        }
        (request, count)
    }

    fn broadcast(&mut self, scope: Scope, request: Vec<u8>, waiting: Waiting) -> Broadcast {
        self.last_id += 1;
        self.waiting.insert(self.last_id, waiting);
        Broadcast {
            id: self.last_id,
            scope,
            request: request.into(),
        }
    }
}
