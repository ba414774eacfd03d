//! Turns units into the requests that carry them to a shard's leader.
//!
//! The format of a procedure's program is in [`generation_commands::procedure::program`]. This module chooses what goes into it, including the marks
//! by which a leader recognizes a retry or a client's number.

use bytes::BytesMut;
use generation_commands::procedure::program::{Asks, ProgramWriter};
use generation_commands::procedure::query;
use generation_proto::Operation;
use generation_proto::submission::{OwnedProcedure, Submission, Verb};
use generation_proto::txn::Program;

use crate::plan::{Context, Shape};
use crate::value::Protocol;

/// The procedure that runs some units.
pub(crate) fn procedure_of(
    units: ProgramWriter,
    slot: Option<u16>,
    protocol: Protocol,
    asks: Asks<'_>,
) -> Box<OwnedProcedure> {
    OwnedProcedure::new(slot, units.databases, units.finish(protocol, asks))
}

/// A procedure without units, which only concerns its session.
pub(super) fn empty_procedure(slot: Option<u16>) -> Box<OwnedProcedure> {
    procedure_of(ProgramWriter::default(), slot, Protocol::Resp2, Asks::default())
}

/// Replaces a procedure's program by a copy with a mark, unless it is of a kind that has no marks.
pub(super) fn mark(procedure: &mut OwnedProcedure, with_mark: fn(&[u8]) -> Option<Vec<u8>>) {
    if let Some(program) = with_mark(&procedure.program) {
        procedure.program = program.into();
    }
}

/// Adds the unit that does what a request does, if there is one. `shape` is that of the reply, if the request is a single command.
#[inline]
pub(crate) fn add_request(
    program: &mut ProgramWriter,
    (request, database): (&Submission, u8),
    shape: Option<&Shape>,
    context: &Context,
    buffer: &mut BytesMut,
) -> Option<()> {
    match (request, shape) {
        (Submission::Plain(plain), Some(shape)) if !matches!(plain.verb(), (Verb::Inspect { .. }, _)) => {
            program.add_plain(database, plain, *shape);
        }
        // A plain item has no verb for an inspection, so that travels as a transaction.
        (Submission::Plain(plain), _) => {
            let steps = Program {
                continue_on_error: true,
                then: &[plain.step()],
                ..Program::default()
            };
            let body = steps.build(&context.limits, buffer).ok()?.body();
            if request.is_write() {
                program.add_transaction(database, body);
            } else {
                program.add_read_only_transaction(database, body);
            }
        }
        _ => match request.decode(&context.limits).ok()?.operation {
            // One that returns several values may be too large for its reply, and later writes must not overtake its repetition.
            Operation::Txn(txn) if txn.then().filter(|step| step.returns_value).count() < 2 => {
                program.add_transaction(database, txn.body());
            }
            Operation::TxnRead(txn) if txn.compares().next().is_none() => {
                program.add_read_only_transaction(database, txn.body());
            }
            Operation::Query(read) => program.add_query(database, query::item_of(read.program)),
            _ => return None,
        },
    }
    Some(())
}
