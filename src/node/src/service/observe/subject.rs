//! What a slow request was about: its database, its first key, and its Redis command.

use std::ops::ControlFlow;

use generation_commands::procedure::{command_of_operation, command_of_query, command_of_transaction, visit_uses};
use generation_proto::diagnostics::{Detail, Key};
use generation_proto::submission::Submission;
use generation_proto::{Limits, Opcode, Operation};

use crate::service::parts::Parts;

/// See the module.
#[derive(Debug, Default)]
pub(in crate::service) struct Subject {
    pub(super) key: Key,
    pub(super) detail: Detail,
}

impl Subject {
    /// That of an operation of which no more is known.
    pub(in crate::service) fn of_operation(opcode: Opcode, database: u8, key: Key) -> Self {
        Self::new(command_of_operation(opcode), database, key)
    }

    /// That of a query with this program.
    pub(in crate::service) fn of_query(program: &[u8], database: u8, key: &[u8]) -> Self {
        Self::new(command_of_query(program), database, Key::new(key))
    }

    /// That of one unit of a procedure: its first command that has a key, or else its first.
    pub(in crate::service) fn of_procedure(program: &[u8], unit: usize) -> Self {
        let mut subject = None;
        visit_uses(program, &mut |used| {
            if used.unit == unit && (subject.is_none() || !used.key.is_empty()) {
                let found = subject.insert(Self::new(Some(used.command), used.database, Key::new(used.key)));
                found.detail.script = String::from_utf8_lossy(used.script).into_owned();
            }
            if used.unit > unit || (used.unit == unit && !used.key.is_empty()) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        subject.unwrap_or_default()
    }

    /// That of a request, and its slot if `slot_of` its database and first key or the request itself says it.
    #[cold]
    pub(super) fn of_request(
        request: &Submission,
        slot_of: impl FnOnce(u8, &[u8]) -> Option<u16>,
    ) -> (Self, Option<u16>) {
        let limits = Limits {
            max_value_len: request.payload().len(),
            ..Limits::default()
        };
        let Ok(request) = request.decode(&limits) else {
            return (Self::default(), None);
        };
        let database = request.options.database;
        let mut key = request.operation.key();
        if let Some(parts) = Parts::of(&request) {
            parts.for_each(|_, part, _| key = key.or(Some(part)));
        }
        let command = match request.operation {
            Operation::Job(procedure) => return (Self::of_procedure(procedure.program, 0), procedure.slot),
            Operation::Query(query) => command_of_query(query.program),
            Operation::Txn(txn) | Operation::TxnRead(txn) => Some(command_of_transaction(txn)),
            operation => command_of_operation(operation.opcode()),
        };
        let subject = Self::new(command, database, key.map_or_default(Key::new));
        (subject, key.and_then(|key| slot_of(database, key)))
    }

    pub(in crate::service) fn new(command: Option<&str>, database: u8, key: Key) -> Self {
        let mut detail = Detail::of_database(database);
        command.unwrap_or_default().clone_into(&mut detail.command);
        Self { key, detail }
    }
}
