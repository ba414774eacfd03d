//! A reply that comes in parts, all of one version of a collection.
//!
//! Parts are gathered until the reply is whole, so that it can start again if that version is lost with its replica. A reply that is too long
//! for that goes out as it comes, and losing its version then ends the connection. Only a connection's first entry gathers.

use std::collections::VecDeque;

use generation_proto::collection::{QueryReply, Resume};
use generation_proto::{Frame, Reply, Status};

use super::shared::Shared;

#[derive(Debug)]
pub(super) struct Parts {
    /// The query for the first part.
    pub(super) query: Frame,
    /// Where the next part starts, unless all have come.
    next: Option<Resume>,
    is_asking: bool,
    waiting: VecDeque<Vec<u8>>,
    pub(super) bytes: usize,
    /// Some of it is in the output.
    pub(super) has_begun: bool,
}

impl Parts {
    /// Whether a reply to a query is the first of several parts.
    pub(super) fn has_more(reply: &Reply<'_>) -> bool {
        QueryReply::decode(reply.body).is_ok_and(|part| part.next.is_some())
    }

    pub(super) fn new(query: Frame) -> Self {
        Self {
            query,
            next: None,
            is_asking: false,
            waiting: VecDeque::new(),
            bytes: 0,
            has_begun: false,
        }
    }

    /// Takes a reply. Returns whether it has the next part.
    pub(super) fn add(&mut self, reply: &Reply<'_>) -> bool {
        let part = QueryReply::decode(reply.body)
            .ok()
            .filter(|_| reply.meta.status() == Some(Status::Ok));
        let Some(part) = part else { return false };
        let version = reply.meta.version;
        (self.next, self.is_asking) = (part.next.map(|skip| Resume { version, skip }), false);
        self.bytes += part.bytes.len();
        self.waiting.push_back(part.bytes.to_vec());
        true
    }

    /// The query for the next part, if one is due.
    pub(super) fn request(&mut self, shared: &mut Shared) -> Option<Frame> {
        let next = self
            .next
            .filter(|_| !self.is_asking && self.bytes < shared.pressure.output_bytes)?;
        self.is_asking = true;
        Some(shared.frames.resumed(&self.query, next))
    }

    /// The next part for the output, if one is due, and whether it is the last.
    pub(super) fn take(&mut self, max_bytes: usize) -> Option<(Vec<u8>, bool)> {
        self.has_begun |= self.next.is_none() || self.bytes >= max_bytes;
        let part = self.has_begun.then(|| self.waiting.pop_front())??;
        self.bytes -= part.len();
        Some((part, self.next.is_none() && self.waiting.is_empty()))
    }
}
