//! Encodes requests.

use generation_proto::procedure::Procedure;
use generation_proto::submission::{Chunks, Submission};
use generation_proto::{Frame, Operation, Request, RequestOptions};

use crate::procedure::program::as_retry;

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
    let Ok(decoded) = request.decode(&generation_proto::Limits::default()) else {
        return;
    };
    if let Operation::Job(procedure) = decoded.operation
        && let Some(program) = &as_retry(procedure.program)
    {
        *request = frame(
            chunks,
            Operation::Job(Procedure { program, ..procedure }),
            decoded.options,
        )
        .into();
    }
}
