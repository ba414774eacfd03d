//! A reply that comes in parts, all of one version of a collection or of one parcel.
//!
//! Parts are gathered until the reply is whole, so that it can start again if that version is lost with its replica. A reply that is too long
//! for that goes out as it comes, and losing its version then ends the connection. Only a connection's first entry gathers.

use std::collections::VecDeque;

use generation_commands::procedure::parcels::Reference;
use generation_commands::procedure::program::{Asks, ProgramWriter, Unit, UnitResult};
use generation_proto::collection::{QueryReply, Resume};
use generation_proto::procedure::ProcedureReply;
use generation_proto::submission::Submission;
use generation_proto::{Frame, Reply, Status};

use super::shared::Shared;
use crate::scheduler::procedure_of;
use crate::value::Protocol;

/// Where the parts come from.
#[derive(Debug)]
pub(super) enum Source {
    /// The query for the first part.
    Query(Frame),
    /// A parcel at the leader, and the unit that it answers if that has written nothing, and so may run again.
    Parcel(Reference, Option<Box<Unit>>),
}

/// The request for the piece of a parcel that starts at `offset`.
pub(super) fn fetch(parcel: Reference, offset: usize, slot: Option<u16>) -> Submission {
    let mut program = ProgramWriter::default();
    program.add_fetch(parcel, offset);
    Submission::Procedure(procedure_of(program, slot, Protocol::Resp2, Asks::default()))
}

#[derive(Debug)]
pub(super) struct Parts {
    pub(super) source: Source,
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

    pub(super) fn new(source: Source) -> Self {
        Self {
            next: matches!(source, Source::Parcel(..)).then_some(Resume { version: 0, skip: 0 }),
            source,
            is_asking: false,
            waiting: VecDeque::new(),
            bytes: 0,
            has_begun: false,
        }
    }

    /// Takes a reply. Returns whether it has the next part.
    pub(super) fn add(&mut self, reply: &Reply<'_>) -> bool {
        let part = match self.source {
            _ if reply.meta.status() != Some(Status::Ok) => None,
            Source::Query(_) => QueryReply::decode(reply.body).ok().map(|part| (part.bytes, part.next)),
            Source::Parcel(parcel, _) => self.piece(parcel, reply),
        };
        let Some((bytes, next)) = part else { return false };
        let version = reply.meta.version;
        (self.next, self.is_asking) = (next.map(|skip| Resume { version, skip }), false);
        self.bytes += bytes.len();
        if !bytes.is_empty() || next.is_none() {
            self.waiting.push_back(bytes.to_vec());
        }
        true
    }

    /// The bytes that a fetch has brought, and the offset of the next. It brings none if the leader had no room for its reply.
    fn piece<'r>(&self, parcel: Reference, reply: &Reply<'r>) -> Option<(&'r [u8], Option<u64>)> {
        let bytes = match ProcedureReply::decode(reply.body).ok()?.results {
            None => &[],
            Some(mut results) => match UnitResult::take(&mut results)? {
                UnitResult::Piece(bytes @ [_, ..]) => bytes,
                _ => return None,
            },
        };
        let next = self.next?.skip + bytes.len() as u64;
        Some((bytes, (next < parcel.len_bytes as u64).then_some(next)))
    }

    /// Whether a request for its next part is in flight.
    pub(super) const fn is_asking(&self) -> bool {
        self.is_asking
    }

    /// All of it, once it has come.
    pub(super) fn take_whole(&mut self) -> Option<(Vec<u8>, bool)> {
        self.next
            .is_none()
            .then(|| (std::mem::take(&mut self.waiting).make_contiguous().concat(), true))
    }

    /// The request for the next part, if one is due.
    pub(super) fn request(&mut self, slot: Option<u16>, max_bytes: usize, shared: &mut Shared) -> Option<Submission> {
        let next = self.next.filter(|_| !self.is_asking && self.bytes < max_bytes)?;
        self.is_asking = true;
        Some(match &self.source {
            Source::Query(query) => shared.frames.resumed(query, next).into(),
            Source::Parcel(parcel, _) => fetch(*parcel, next.skip as usize, slot),
        })
    }

    /// The parcel that its leader still keeps for it, if any.
    pub(super) fn unfetched(&self) -> Option<Reference> {
        match self.source {
            Source::Parcel(parcel, _) => self.next.map(|_| parcel),
            Source::Query(_) => None,
        }
    }

    /// The next part for the output, if one is due, and whether it is the last.
    pub(super) fn take(&mut self, max_bytes: usize) -> Option<(Vec<u8>, bool)> {
        self.has_begun |= self.next.is_none() || self.bytes >= max_bytes;
        let part = self.has_begun.then(|| self.waiting.pop_front())??;
        self.bytes -= part.len();
        Some((part, self.next.is_none() && self.waiting.is_empty()))
    }
}
