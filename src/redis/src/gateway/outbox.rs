//! What a core asks of all cores, of its node or of the cluster: to deliver messages, or to answer a question about their clients.
//!
//! One batch of messages is under way at a time, which keeps them in order. Those that come meanwhile form the next.
//!
//! # Format
//! Nodes of format 6 and later exchange requests and answers. Numbers are little-endian, and a *string* is a u32 length and as many bytes.
//! An answer is a list of records, so those of many cores are concatenated.
//! ```text
//! verb         request, after its u8 verb                  record
//! 0 deliver    messages (see crate::message)               u32 number of a message, u32 its receivers
//! 1 match      u8 topic, a pattern                         u16 databases, u32 subscribers, the name as a string;
//! 2 look up    u8 topic, names as strings                  the empty name: there are too many
//! 3 clients    see super::clients                          likewise
//! ```

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::calls::ConnectionId;

pub(super) const DELIVER: u8 = 0;
pub(super) const MATCH: u8 = 1;
pub(super) const LOOK_UP: u8 = 2;
pub(super) const CLIENTS: u8 = 3;

/// Messages and bytes beyond which a batch takes no further publication.
const BATCH_MESSAGES: usize = 256;
const BATCH_BYTES: usize = 256 << 10;

/// Who gets a [`Broadcast`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Every core of this node.
    Node,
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

/// A request for [`Gateway::answer`](super::Gateway::answer) of many cores, the sender's included.
#[derive(Debug)]
pub struct Broadcast {
    /// Identifies it to its sender. Later ones have higher numbers, from 1 on.
    pub id: u64,
    /// Who gets it.
    pub scope: Scope,
    /// Its bytes.
    pub request: Bytes,
}

/// The messages of one command, block or script.
#[derive(Debug)]
pub(super) struct Publication {
    pub(super) connection: ConnectionId,
    /// Its entry in the connection's pipeline.
    pub(super) seq: u64,
    pub(super) messages: Vec<u8>,
    pub(super) count: usize,
    /// The reply of a block or script, which is committed. `None` for a command by itself.
    pub(super) reply: Option<Vec<u8>>,
}

/// What is made of the answers to a question.
#[derive(Debug)]
pub(super) enum Question {
    /// The names that have subscribers.
    Channels,
    CountPatterns,
    CountSubscribers(Vec<Vec<u8>>),
    ListClients,
    /// `is_single`: in the form that takes only an address.
    KillClients {
        is_single: bool,
    },
}

/// Who waits for a broadcast.
#[derive(Debug)]
pub(super) enum Waiting {
    Publishers(Vec<Publication>),
    Entry(ConnectionId, u64, Question),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    publications: VecDeque<Publication>,
    questions: VecDeque<Broadcast>,
    waiting: BTreeMap<u64, Waiting>,
    last_id: u64,
    is_delivering: bool,
    /// A batch is due even if it is empty, and whether messages were lost before it.
    flush: Option<bool>,
}

impl Outbox {
    pub(super) fn publish(&mut self, publication: Publication) {
        self.publications.push_back(publication);
    }

    pub(super) fn ask(&mut self, scope: Scope, request: Vec<u8>, waiting: Waiting) {
        let broadcast = self.broadcast(scope, request, waiting);
        self.questions.push_back(broadcast);
    }

    /// Makes a batch due. `has_gap`: messages may have been lost.
    pub(super) fn flush(&mut self, has_gap: bool) {
        self.flush = self.flush.max(Some(has_gap));
    }

    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.questions.is_empty() || (!self.is_delivering && (self.flush.is_some() || !self.publications.is_empty()))
    }

    pub(super) fn next(&mut self) -> Option<Broadcast> {
        if !self.has_work() || !self.questions.is_empty() {
            return self.questions.pop_front();
        }
        let (mut request, mut batch, mut count) = (vec![DELIVER], Vec::new(), 0);
        while let Some(next) = self.publications.front()
            && (batch.is_empty() || (count < BATCH_MESSAGES && request.len() + next.messages.len() <= BATCH_BYTES))
        {
            request.extend_from_slice(&next.messages);
            count += next.count;
            batch.extend(self.publications.pop_front());
        }
        self.is_delivering = true;
        let has_gap = self.flush.take().unwrap_or(false);
        Some(self.broadcast(Scope::Delivery { has_gap }, request, Waiting::Publishers(batch)))
    }

    pub(super) fn ended(&mut self, id: u64) -> Option<Waiting> {
        let waiting = self.waiting.remove(&id)?;
        self.is_delivering &= !matches!(waiting, Waiting::Publishers(_));
        Some(waiting)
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
