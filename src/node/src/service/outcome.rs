//! The outcome under which a reply is counted and traced.
//!
//! A transaction, a procedure or a multi-key request is answered `Ok` once it has been evaluated, and what became of it is in the body. Its
//! outcome is that of its worst part. A missing key or a failed condition is the outcome only if it is that of every part.

use generation_proto::procedure::ProcedureReply;
use generation_proto::reply::MultiResult;
use generation_proto::txn::TxnReply;
use generation_proto::{Class, Opcode, Status};

/// The status code that stands for a reply.
#[inline]
pub(super) fn of_reply(opcode: u8, status: u8, body: &[u8]) -> u8 {
    if status == Status::Ok.code() && has_parts(opcode) {
        of_body(opcode, body)
    } else {
        status
    }
}

/// Whether an `Ok` reply to this operation may hold failures.
#[inline]
pub(super) const fn has_parts(opcode: u8) -> bool {
    // Every reply asks, and decoding the opcode costs more than a look-up.
    const TABLE: [bool; 256] = {
        use Opcode::{Job, Load, MultiDelete, MultiGet, MultiPut, MultiTxn, Renew, Txn, TxnRead};
        let mut table = [false; 256];
        let mut code = 0;
        while code < table.len() {
            let opcode = Opcode::from_code(code as u8);
            table[code] = matches!(
                opcode,
                Some(Txn | TxnRead | Job | Load | MultiGet | MultiPut | MultiDelete | MultiTxn | Renew)
            );
            code += 1;
        }
        table
    };
    TABLE[opcode as usize]
}

#[inline(never)]
fn of_body(opcode: u8, body: &[u8]) -> u8 {
    match Opcode::from_code(opcode) {
        Some(Opcode::Txn | Opcode::TxnRead) => worst(TxnReply::statuses(body).map(Status::code)),
        Some(Opcode::Job | Opcode::Load) => {
            let Ok(reply) = ProcedureReply::decode(body) else {
                return Status::Internal.code();
            };
            if let Some(refusal) = reply.refusal {
                return refusal.status().code();
            }
            let statuses = generation_commands::procedure::statuses(reply.results.unwrap_or_default());
            worst(statuses.into_iter().map(Status::code))
        }
        _ => worst(MultiResult::decode_all(body).map_while(|result| Some(result.ok()?.status))),
    }
}

fn worst(parts: impl Iterator<Item = u8>) -> u8 {
    parts
        .reduce(|a, b| if severity(b) > severity(a) { b } else { a })
        .unwrap_or(Status::Ok.code())
}

const fn severity(code: u8) -> u8 {
    match (Status::from_code(code), Status::class_of_code(code)) {
        (Some(Status::NotFound), _) => 0,
        (Some(Status::ConditionFailed), _) => 1,
        (_, Class::Ok) => 2,
        // Alerts watch it, so a client's own mistake must not hide it.
        (Some(Status::OutOfMemory), _) => 6,
        (_, Class::Answer) => 3,
        (_, Class::Rejected) => 4,
        (Some(Status::Moved), _) => 5,
        (_, Class::NotProposed) => 7,
        (_, Class::InDoubt) => 8,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_as_its_worst_part() {
        use Status::{Busy, ConditionFailed, InDoubt, Moved, NotANumber, NotFound, Ok, OutOfMemory};
        for (parts, expected) in [
            (&[][..], Ok),
            (&[NotFound, NotFound], NotFound),
            (&[NotFound, Ok, ConditionFailed], Ok),
            (&[Ok, NotANumber], NotANumber),
            (&[NotANumber, OutOfMemory, Moved, Ok], OutOfMemory),
            (&[Busy, InDoubt, OutOfMemory], InDoubt),
        ] {
            assert_eq!(
                worst(parts.iter().map(|part| part.code())),
                expected.code(),
                "{parts:?}"
            );
        }
    }
}
