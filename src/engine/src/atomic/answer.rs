//! The answer of an atomic operation, as sessions and receipts store it.
//!
//! # Format
//! ```text
//! u64 highest version written, u8 kind (0 transaction, 1 deletion by prefix, 2 procedure), body of the reply
//! ```
//! `generation_proto` encodes the body.

use std::sync::Arc;

use generation_proto::prefix::Deleted;
use generation_proto::procedure::ProcedureReply;
use generation_proto::txn::{Abort, ReplyHead, ReplyWriter, TxnReply};

use super::{StepOutcome, StepResult};
use crate::codec::{put_at, u64_at};
use crate::version::Version;

const KIND_AT: usize = 8;
const BODY_AT: usize = 9;

const KIND_TXN: u8 = 0;
const KIND_DELETED: u8 = 1;
const KIND_PROCEDURE: u8 = 2;

pub(crate) const DELETED_LEN: usize = BODY_AT + Deleted::LEN;

/// The length of an answer with so many results and no values.
pub(crate) const fn bare_len(results: usize) -> usize {
    BODY_AT + ReplyHead::LEN + results * StepResult::OVERHEAD
}

/// What an atomic operation answers. A function of the log alone, and cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer(Arc<[u8]>);

impl Answer {
    /// The highest version that the operation assigned; absent if it wrote nothing.
    pub fn version(&self) -> Version {
        u64_at(&self.0, 0).into()
    }

    /// The body of the reply.
    pub fn body(&self) -> &[u8] {
        &self.0[BODY_AT..]
    }

    /// The same answer without the values of its results, marked as such if it had any.
    #[must_use]
    pub fn without_values(&self) -> Self {
        let prefix = &self.0[..BODY_AT];
        let stripped = match self.0[KIND_AT] {
            KIND_PROCEDURE => Some([prefix, &self.head().with_values_omitted(true).to_bytes()].concat()),
            KIND_TXN => TxnReply::omit_values(prefix, self.body()),
            _ => None,
        };
        stripped.map_or_else(|| self.clone(), |bytes| Self(bytes.into()))
    }

    /// Starts the answer of a transaction with at most so many results, for [`Answer::of_txn`].
    pub(crate) fn txn_writer(succeeded: bool, results: usize) -> ReplyWriter {
        ReplyWriter::new(&prefix(Version::ABSENT, KIND_TXN), succeeded, results)
    }

    pub(crate) fn of_txn(version: Version, writer: ReplyWriter) -> Self {
        let mut bytes = writer.finish();
        put_at(&mut bytes, 0, prefix(version, KIND_TXN));
        Self(bytes.into())
    }

    pub(crate) fn of_abort(abort: Abort, mut writer: ReplyWriter) -> Self {
        writer.abort(abort);
        Self::of_txn(Version::ABSENT, writer)
    }

    pub(crate) fn deleted(version: Version, count: u32, next: Option<u64>) -> Self {
        let mut bytes = [0; DELETED_LEN];
        put_at(&mut bytes, 0, prefix(version, KIND_DELETED));
        put_at(&mut bytes, BODY_AT, Deleted { count, next }.to_bytes());
        Self(bytes.into())
    }

    pub(crate) fn of_procedure(
        version: Version,
        applied: u16,
        refusal: Option<StepOutcome>,
        results: Option<&[u8]>,
    ) -> Self {
        let reply = ProcedureReply {
            applied,
            refusal,
            results,
        };
        let prefix = prefix(version, KIND_PROCEDURE);
        let head = reply.head().to_bytes();
        Self([&prefix[..], &head, results.unwrap_or_default()].concat().into())
    }

    /// The answer of a procedure that has written nothing in so many units.
    pub fn of_reads(units: u16, reply: &[u8]) -> Self {
        Self::of_procedure(Version::ABSENT, units, None, Some(reply))
    }

    /// The answer of a procedure whose first unit has found no room.
    pub fn of_no_room() -> Self {
        Self::of_procedure(Version::ABSENT, 0, Some(StepOutcome::OutOfMemory), Some(&[]))
    }

    /// The answer of a procedure, with the reply that was not logged.
    #[must_use]
    pub fn with_reply(&self, reply: &[u8]) -> Self {
        let head = self.head().with_values_omitted(false).to_bytes();
        Self([&self.0[..BODY_AT], &head, reply].concat().into())
    }

    /// Whether it is a procedure's.
    pub fn is_of_job(&self) -> bool {
        self.0[KIND_AT] == KIND_PROCEDURE
    }

    /// Whether it is that of a transaction which has aborted because it needed a string where there is a collection.
    pub fn has_met_collection(&self) -> bool {
        self.0[KIND_AT] == KIND_TXN && self.head().has_reason(StepOutcome::WrongType)
    }

    /// Whether the shard has refused the transaction, or a unit of the procedure, for lack of room.
    pub fn lacks_room(&self) -> bool {
        self.0[KIND_AT] != KIND_DELETED && self.head().has_reason(StepOutcome::OutOfMemory)
    }

    /// As a session table's image holds it.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() >= bare_len(0)).then(|| Self(bytes.into()))
    }

    fn head(&self) -> ReplyHead {
        ReplyHead::take(&mut self.body()).expect("invariant: no answer is shorter than a head")
    }
}

fn prefix(version: Version, kind: u8) -> [u8; BODY_AT] {
    let mut prefix = [kind; BODY_AT];
    put_at(&mut prefix, 0, version.get().to_le_bytes());
    prefix
}
