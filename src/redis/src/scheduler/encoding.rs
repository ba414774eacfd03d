//! Turns units into the requests that carry them to a shard's leader.
//!
//! The format of a procedure's program is in [`crate::procedure::program`]. This module chooses what goes into it, including the marks
//! by which a leader recognizes a retry or a client's number.

use bytes::BytesMut;
use generation_mutants::{Mutant, active};
use generation_proto::format::Feature;
use generation_proto::procedure::Procedure;
use generation_proto::submission::{Chunks, Submission, Verb};
use generation_proto::txn::Program;
use generation_proto::{Frame, Limits, Operation, Request, RequestOptions};

use crate::plan::{Context, Shape};
use crate::procedure::numbered::as_numbered;
use crate::procedure::program::{Asks, ProgramWriter, as_retry};
use crate::procedure::query;
use crate::value::Protocol;

/// A procedure whose program is complete.
pub(crate) struct Encoded {
    pub(super) slot: Option<u16>,
    databases: u16,
    program: Vec<u8>,
}

impl Encoded {
    pub(crate) fn new(units: &ProgramWriter, slot: Option<u16>, protocol: Protocol, asks: Asks<'_>) -> Self {
        Self {
            slot,
            databases: units.databases,
            program: units.finish(protocol, asks),
        }
    }

    /// A procedure without units, which only concerns its session.
    pub(super) fn empty(slot: Option<u16>, databases: u16) -> Self {
        let empty = Self::new(&ProgramWriter::default(), slot, Protocol::Resp2, Asks::default());
        Self { databases, ..empty }
    }

    /// Adds a mark to the program.
    pub(super) fn mark(&mut self, with_mark: fn(&[u8]) -> Option<Vec<u8>>) {
        self.program = with_mark(&self.program).expect("invariant: it was encoded here");
    }

    /// The request for a write with the options of a native client.
    pub(super) fn into_client_request(mut self, mut options: RequestOptions, chunks: &mut Chunks) -> Submission {
        options.session.take_if(|_| active(Mutant::CommandRunsAgain));
        if options.session.is_some() {
            self.mark(as_numbered);
        }
        self.into_request(options, chunks)
    }

    pub(super) fn into_request(self, options: RequestOptions, chunks: &mut Chunks) -> Submission {
        let procedure = Procedure {
            slot: self.slot,
            databases: self.databases,
            program: &self.program,
            caller: &[],
        };
        frame(chunks, Operation::Job(procedure), options).into()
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
        (Submission::Plain(plain), Some(shape))
            if context.supports(Feature::MixedChains) && !matches!(plain.verb(), (Verb::Inspect { .. }, _)) =>
        {
            program.add_plain(database, plain, *shape);
        }
        // Leaders below format 8 take it as a transaction, and all leaders take an inspection so.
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
            // One that returns several values may have to be split, which later writes must not overtake.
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

/// Encodes a request that is not plain.
pub(crate) fn frame(chunks: &mut Chunks, operation: Operation<'_>, options: RequestOptions) -> Frame {
    let len = match operation {
        Operation::Txn(txn) | Operation::TxnRead(txn) => txn.body().len(),
        Operation::Job(procedure) => procedure.program.len(),
        Operation::Query(query) => query.program.len() + query.keys().map(|key| key.len() + 2).sum::<usize>(),
        Operation::Keys(scan) | Operation::Scan(scan) => scan.prefix.len(),
        Operation::DeletePrefix(step) => step.prefix.len(),
        _ => 0,
    };
    let id = 0;
    chunks.frame(&Request { id, options, operation }, len)
}

/// Has a procedure that is in doubt logged even if it writes nothing. Otherwise its earlier attempt could still run, and its reply be lost.
pub(super) fn mark_retry(request: &mut Submission, chunks: &mut Chunks) {
    let Ok(decoded) = request.decode(&Limits::default()) else {
        return;
    };
    if let Operation::Job(Procedure {
        slot,
        databases,
        program,
        ..
    }) = decoded.operation
        && let Some(program) = as_retry(program)
    {
        *request = Encoded {
            slot,
            databases,
            program,
        }
        .into_request(decoded.options, chunks);
    }
}
