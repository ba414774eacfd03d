//! Lets the short writes of one turn share a procedure.
//!
//! Most of what a short write of a collection costs is its procedure: admission, a session number, a log record and a reply. A *batch*
//! is one procedure for the writes that a turn has for one shard, across slots and clients. Each write is a *member*, and remains an
//! atomic unit of its own. This module decides which writes go together.
//!
//! # Invariants
//! - A batch travels on the channel of its first member, so all its members must be ones that the node would admit alike.
//! - Either the gateway numbers a batch, or it has no number. A write with a client's number is never a member.

use generation_commands::procedure::program::{Member, ProgramWriter};

use super::call::Carrier;
use super::invocation::{Invocation, Numbering, Sender};
use crate::value::Protocol;

/// The longest unit that may be a member, in bytes.
pub(crate) const MAX_MEMBER_BYTES: usize = 4 << 10;

/// The members and the bytes at which a batch takes no more.
const MAX_MEMBERS: usize = 256;
const MAX_BYTES: usize = 64 << 10;

/// How many of a turn's latest batches a write is compared with.
const MAX_OPEN: usize = 64;

/// The properties that all members of a batch share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Key {
    shard: u16,
    database: u8,
    protocol: Protocol,
    identity: usize,
    is_sticky: bool,
    /// The client of all members, if its grants are restricted.
    only: Option<Carrier>,
    /// For writes of native clients, the [rounded](round_down) time until their deadlines, in milliseconds.
    pub(super) timeout_ms: Option<u32>,
}

/// A batch that has not been sent.
pub(super) struct Batch {
    pub(super) key: Key,
    pub(super) members: Vec<Invocation>,
    pub(super) program: ProgramWriter,
}

/// Adds a write for a shard to one of the open batches, or to a new one.
#[inline]
pub(super) fn join(open: &mut Vec<Batch>, invocation: Invocation, shard: u16, sender: Sender) {
    let key = Key {
        shard,
        database: invocation.place.database,
        protocol: invocation.protocol,
        identity: sender.identity,
        is_sticky: sender.is_sticky,
        only: sender.is_restricted.then_some(invocation.reply_to.of_call().0),
        timeout_ms: match &invocation.numbering {
            Numbering::Gateway => None,
            Numbering::Client(options) => options.deadline_ms.map(round_down),
        },
    };
    let batch = match open.iter_mut().rev().take(MAX_OPEN).find(|batch| batch.key == key) {
        Some(batch) if batch.members.len() < MAX_MEMBERS && batch.program.len_bytes() < MAX_BYTES => batch,
        _ => {
            let members = Vec::with_capacity(16);
            let program = ProgramWriter::with_capacity(1_024);
            open.push(Batch { key, members, program });
            open.last_mut().expect("invariant: it was added just now")
        }
    };
    let slot = invocation.place.slot;
    let connection = sender.connection;
    batch.program.add_member(&invocation.unit, Member { slot, connection });
    batch.members.push(invocation);
}

/// Keeps the five highest bits of a timeout. The result is the batch's timeout, so no member starts after its own deadline, and none loses
/// more than a sixteenth of its time.
const fn round_down(timeout_ms: u32) -> u32 {
    let dropped = timeout_ms.ilog2().saturating_sub(4);
    timeout_ms >> dropped << dropped
}
