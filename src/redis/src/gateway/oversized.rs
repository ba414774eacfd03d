//! Makes a procedure of a plain request or a transaction that has met a value too long for its reply, and so has changed nothing.

use bytes::BytesMut;
use generation_commands::procedure::program::Unit;
use generation_proto::submission::Submission;
use generation_proto::txn::{Program, Step, Test};
use generation_proto::{Opcode, Operation, Reply, Status};

use super::pipeline::Entry;
use super::render::{Piece, Render};
use crate::plan::{Context, Shape, is_too_large};
use crate::value::Protocol;

/// Whether a request has been refused because of a value's length.
#[inline]
pub(super) fn has_met_long_value(reply: &Reply<'_>) -> bool {
    if reply.opcode == Opcode::Get.code() {
        return reply.meta.status == Status::ValueTooLarge.code();
    }
    (reply.opcode == Opcode::Txn.code() || reply.opcode == Opcode::TxnRead.code()) && is_too_large(reply.body)
}

/// The unit that does what an entry's request does.
#[cold]
pub(super) fn unit_of(entry: &Entry, request: &Submission, (cx, protocol): (Context, Protocol)) -> Option<Unit> {
    let (steps, watches): (Vec<_>, Vec<_>) = match request.decode(&cx.limits).ok()?.operation {
        Operation::Get { key } => (vec![Step::get(key)], Vec::new()),
        Operation::Txn(txn) | Operation::TxnRead(txn) => {
            let watches = txn.compares().filter_map(|compare| match compare.test {
                Test::Version(_, version) => Some((compare.key.to_vec(), version)),
                _ => None,
            });
            (txn.then().collect(), watches.collect())
        }
        _ => return None,
    };
    let mut rest = &steps[..];
    let mut buffer = BytesMut::new();
    let mut add = |unit: &mut Unit, shape: Shape, count: usize| {
        let program = Program {
            then: rest.split_off(..count)?,
            ..Program::default()
        };
        unit.add_steps(shape, program.build_spanning(&cx.limits, &mut buffer).ok()?.body());
        Some(())
    };
    match &entry.render {
        Render::Command(shape) => {
            let mut unit = Unit::command(entry.database);
            add(&mut unit, *shape, steps.len()).map(|()| unit)
        }
        Render::Block(pieces) => {
            let mut unit = Unit::block(entry.database, entry.database, &watches);
            for piece in pieces {
                match piece {
                    Piece::Steps(shape, count) => add(&mut unit, *shape, *count)?,
                    Piece::Value(value) => unit.add_reply(value, protocol),
                }
            }
            Some(unit)
        }
        Render::Succeeded | Render::Watch(_) | Render::Query => None,
    }
}
