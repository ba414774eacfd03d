//! Writes what an atomic operation answers.

use std::sync::Arc;

use crate::codec::{Reader, put_at, u64_at};
use crate::version::Version;

/// An answer begins with the highest version written, and its kind. The body follows.
const PREFIX_LEN: usize = 9;
const KIND_TXN: u8 = 0;
const KIND_DELETED: u8 = 1;
const KIND_PROCEDURE: u8 = 2;

/// The head of a transaction's body: flags, reason of an abort, and the number of results or the step at fault.
const TXN_HEAD_LEN: usize = 4;
const SUCCEEDED: u8 = 1;
const VALUES_OMITTED: u8 = 2;

/// A result without its value, and its flags.
const RESULT_LEN: usize = 38;
const HAS_VALUE: u8 = 1;
const PINNED: u8 = 2;

pub(crate) const DELETED_LEN: usize = PREFIX_LEN + 13;

/// The length of an answer with so many results and no values.
pub(crate) const fn bare_len(results: usize) -> usize {
    PREFIX_LEN + TXN_HEAD_LEN + results * RESULT_LEN
}

/// What became of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "they are the protocol's")]
pub enum StepOutcome {
    Done = 0,
    NotFound = 1,
    ConditionFailed = 2,
    NotANumber = 3,
    Overflow = 4,
    OutOfBounds = 5,
    ValueTooLarge = 6,
    OutOfMemory = 7,
    PinLimit = 8,
    TooLarge = 9,
    WrongType = 10,
}

/// A step's result beside its value.
#[derive(Debug, Clone, Copy)]
pub struct StepResult {
    /// What became of it.
    pub outcome: StepOutcome,
    /// The key's version before it.
    pub previous: Version,
    /// The key's version after it.
    pub version: Version,
    /// The key's expiry after it, by the wall clock.
    pub expires_at_ms: u64,
    /// Whether the key is pinned after it.
    pub pinned: bool,
    /// A counter, a length, or the negative kind of a collection.
    pub number: i64,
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
        &self.0[PREFIX_LEN..]
    }

    /// The same answer without the values of its results, marked as such if it had any.
    #[must_use]
    pub fn without_values(&self) -> Self {
        self.strip().unwrap_or_else(|| self.clone())
    }

    pub(crate) fn deleted(version: Version, count: u32, next: Option<u64>) -> Self {
        let mut bytes = [0; DELETED_LEN];
        put_at(&mut bytes, 0, version.get().to_le_bytes());
        bytes[8] = KIND_DELETED;
        put_at(&mut bytes, PREFIX_LEN, next.unwrap_or(0).to_le_bytes());
        put_at(&mut bytes, PREFIX_LEN + 8, count.to_le_bytes());
        bytes[DELETED_LEN - 1] = next.is_none().into();
        Self(bytes.into())
    }

    /// A procedure's head is as long as a transaction's: flags, the reason for refusing a unit, and the number of units before that one.
    pub(crate) fn of_procedure(
        version: Version,
        applied: u16,
        refusal: Option<StepOutcome>,
        reply: Option<&[u8]>,
    ) -> Self {
        let mut head = [0; bare_len(0)];
        put_at(&mut head, 0, version.get().to_le_bytes());
        head[8] = KIND_PROCEDURE;
        head[PREFIX_LEN] = if reply.is_some() { 0 } else { VALUES_OMITTED };
        head[PREFIX_LEN + 1] = refusal.map_or(0, |reason| reason as u8);
        put_at(&mut head, PREFIX_LEN + 2, applied.to_le_bytes());
        Self([&head, reply.unwrap_or_default()].concat().into())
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
        let mut bytes = [&self.0[..bare_len(0)], reply].concat();
        bytes[PREFIX_LEN] &= !VALUES_OMITTED;
        Self(bytes.into())
    }

    /// Whether it is a procedure's.
    pub fn is_of_job(&self) -> bool {
        self.0[8] == KIND_PROCEDURE
    }

    /// Whether it is that of a transaction which has aborted because it needed a string where there is a collection.
    pub fn has_met_collection(&self) -> bool {
        self.0[8] == KIND_TXN && self.0[PREFIX_LEN + 1] == StepOutcome::WrongType as u8
    }

    /// Whether the shard has refused the transaction, or a unit of the procedure, for lack of room.
    pub fn lacks_room(&self) -> bool {
        self.0[8] != KIND_DELETED && self.0[PREFIX_LEN + 1] == StepOutcome::OutOfMemory as u8
    }

    /// As a session table's image holds it.
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        (bytes.len() >= bare_len(0)).then(|| Self(bytes.into()))
    }

    /// `None` if there is no value to remove.
    fn strip(&self) -> Option<Self> {
        if self.is_of_job() {
            let mut head = self.0[..bare_len(0)].to_vec();
            head[PREFIX_LEN] |= VALUES_OMITTED;
            return Some(Self(head.into()));
        }
        let mut reader = Reader::new(&self.0);
        let mut out = reader.take(bare_len(0)).filter(|head| head[8] == KIND_TXN)?.to_vec();
        while let Some(result) = reader.take(RESULT_LEN) {
            let value_len = Reader::new(&result[2..]).u32()?;
            reader.take(value_len as usize)?;
            if result[1] & HAS_VALUE != 0 {
                out[PREFIX_LEN] |= VALUES_OMITTED;
            }
            out.extend([result[0], result[1] & !HAS_VALUE, 0, 0, 0, 0]);
            out.extend_from_slice(&result[6..]);
        }
        (out[PREFIX_LEN] & VALUES_OMITTED != 0).then(|| Self(out.into()))
    }
}

/// Builds a transaction's answer.
#[derive(Debug)]
pub(crate) struct AnswerWriter {
    bytes: Vec<u8>,
    results: u16,
    /// Where the current result begins.
    at: usize,
}

impl AnswerWriter {
    pub(crate) fn new(succeeded: bool, steps: usize) -> Self {
        let mut bytes = Vec::with_capacity(bare_len(steps));
        bytes.resize(bare_len(0), 0);
        bytes[PREFIX_LEN] = u8::from(succeeded) * SUCCEEDED;
        Self {
            bytes,
            results: 0,
            at: 0,
        }
    }

    /// Begins the next result with its value, which is known before its step runs.
    pub(crate) fn begin(&mut self, value: Option<&[u8]>) {
        self.at = self.bytes.len();
        self.results += 1;
        self.bytes.resize(self.at + RESULT_LEN, 0);
        if let Some(value) = value {
            self.bytes[self.at + 1] = HAS_VALUE;
            put_at(&mut self.bytes, self.at + 2, (value.len() as u32).to_le_bytes());
            self.bytes.extend_from_slice(value);
        }
    }

    /// Completes the result that was begun.
    pub(crate) fn end(&mut self, result: &StepResult) {
        let out = &mut self.bytes[self.at..];
        out[0] = result.outcome as u8;
        out[1] |= u8::from(result.pinned) * PINNED;
        put_at(out, 6, result.previous.get().to_le_bytes());
        put_at(out, 14, result.version.get().to_le_bytes());
        put_at(out, 22, result.expires_at_ms.to_le_bytes());
        put_at(out, 30, result.number.to_le_bytes());
    }

    pub(crate) fn finish(mut self, version: Version) -> Answer {
        put_at(&mut self.bytes, 0, version.get().to_le_bytes());
        put_at(&mut self.bytes, PREFIX_LEN + 2, self.results.to_le_bytes());
        Answer(self.bytes.into())
    }

    /// Drops the results.
    pub(crate) fn abort(mut self, step: u16, reason: StepOutcome) -> Answer {
        self.bytes.truncate(bare_len(0));
        self.bytes[PREFIX_LEN + 1] = reason as u8;
        self.results = step;
        self.finish(Version::ABSENT)
    }
}
