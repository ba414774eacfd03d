//! A *batch* is the short writes of collections that one turn has for one shard, across slots and connections. They
//! travel as one procedure, in which each is a unit, so they share its frame, admission, session number and log record.
//!
//! # Invariants
//! - A batch travels on the channel of its first member, and all its members would be admitted alike.
//! - No member waits for another's sake. Those that a batch has not run are sent by themselves, with its deadline.
//! - A batch that is in doubt is repeated as it is, so each member runs at most once.

use std::time::Instant;

use generation_proto::procedure::Procedure;
use generation_proto::{Operation, Reply, RequestOptions};
use slab::Slab;

use super::Gateway;
use super::host::Host;
use super::pipeline::State;
use crate::procedure::program::{Asks, Member, ProgramWriter};
use crate::scheduler::{Candidate, ConnectionId, Ending, Owner, Target, UnitOutcome, outcomes};
use crate::value::Protocol;

/// The members and the bytes at which a batch takes no more.
const MAX_MEMBERS: usize = 256;
const MAX_BYTES: usize = 64 << 10;

/// How many of a turn's latest batches a candidate is compared with.
const MAX_OPEN: usize = 64;

/// The properties that all members of a batch share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Key {
    shard: u16,
    database: u8,
    protocol: Protocol,
    identity: usize,
    is_sticky: bool,
    /// The connection of all members, if its grants are restricted.
    only: Option<ConnectionId>,
}

/// A batch that has not been sent.
struct Open {
    key: Key,
    /// The slot of its first member, by which it is routed.
    slot: u16,
    members: Vec<Candidate>,
    program: ProgramWriter,
}

/// The members and the deadline of each batch in flight.
#[derive(Default)]
pub(super) struct Batches(Slab<(Vec<Candidate>, Instant)>);

impl Gateway {
    /// Starts the calls of all candidates.
    pub(super) fn send_batches(&mut self, host: &dyn Host) {
        let (mut candidates, mut open) = (
            std::mem::take(self.shared.requests.calls_mut().candidates()),
            Vec::new(),
        );
        let is_lone = candidates.len() == 1;
        for candidate in candidates.drain(..) {
            if is_lone || self.join(candidate, &mut open, host).is_none() {
                self.send_alone(candidate);
            }
        }
        // Sending a candidate starts no other.
        *self.shared.requests.calls_mut().candidates() = candidates;
        for batch in open {
            match batch.members[..] {
                [only] => self.send_alone(only),
                _ => self.send_batch(batch),
            }
        }
    }

    /// Adds a candidate to one of the open batches or to a new one, if its connection may share a request.
    fn join(&self, candidate: Candidate, open: &mut Vec<Open>, host: &dyn Host) -> Option<()> {
        let pipeline = self.connections[candidate.connection].pipeline();
        let entry = pipeline.get(candidate.seq)?;
        let State::ChainedProcedure(unit) = &entry.state else {
            return None;
        };
        let (slot, sender) = (entry.slot, host.sender(candidate.connection, entry.database)?);
        let key = Key {
            shard: self.shared.requests.calls().shard_of(slot),
            database: entry.database,
            protocol: pipeline.protocol,
            identity: sender.identity,
            is_sticky: sender.is_sticky,
            only: sender.is_restricted.then_some(candidate.connection),
        };
        let batch = match open.iter_mut().rev().take(MAX_OPEN).find(|batch| batch.key == key) {
            Some(batch) if batch.members.len() < MAX_MEMBERS && batch.program.len_bytes() < MAX_BYTES => batch,
            _ => {
                let (members, program) = (Vec::with_capacity(16), ProgramWriter::with_capacity(1_024));
                open.push(Open {
                    key,
                    slot,
                    members,
                    program,
                });
                open.last_mut()?
            }
        };
        let connection = sender.connection;
        batch.program.add_member(unit, Member { slot, connection });
        batch.members.push(candidate);
        Some(())
    }

    fn send_alone(&mut self, Candidate { connection, seq }: Candidate) {
        self.connections[connection].leave_batch(seq, self.shared.requests.deadline(), &mut self.shared);
        self.touch(connection);
    }

    fn send_batch(&mut self, batch: Open) {
        let (shared, carrier) = (&mut self.shared, batch.members[0].connection);
        let asks = Asks {
            wants_events: shared.messages.is_labelling(),
            ..Asks::default()
        };
        let procedure = Procedure {
            slot: Some(batch.slot),
            databases: batch.program.databases,
            program: &batch.program.finish(batch.key.protocol, asks),
            caller: &[],
        };
        let frame = shared
            .requests
            .frames()
            .request(Operation::Job(procedure), RequestOptions::default());
        let owner = Owner::Batch(self.batches.0.insert((batch.members, shared.requests.deadline())));
        self.connections[carrier].pending += 1;
        shared
            .requests
            .start(carrier, owner, Target::Slot(batch.slot), frame.into());
    }

    /// Answers the members that a batch has run, and sends the others by themselves.
    pub(super) fn batch_ended(&mut self, key: usize, reply: &Reply<'_>, ending: &Ending) {
        let (members, deadline) = self.batches.0.remove(key);
        for (Candidate { connection: id, seq }, outcome) in members.into_iter().zip(outcomes(reply)) {
            let (connection, shared) = (&mut self.connections[id], &mut self.shared);
            match (ending, outcome) {
                (Ending::InDoubt, _) => connection.end_member(seq, UnitOutcome::Forgotten, reply, shared),
                (Ending::Refused(_) | Ending::TimedOut(_) | Ending::Stopping, _) | (_, UnitOutcome::NotRun) => {
                    connection.leave_batch(seq, deadline, shared);
                }
                (Ending::Executed, outcome) => connection.end_member(seq, outcome, reply, shared),
            }
            self.touch(id);
        }
    }
}
