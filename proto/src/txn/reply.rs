//! The body of the reply to a transaction. The reply's status is `Ok` whenever the transaction was evaluated, also if it aborted.
//!
//! Sessions store these bytes, and the state hash of a replica covers them, so a change here is a change of the stored format.

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{I64, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::error::ReplyError;
use crate::status::Status;
use crate::wire::{take, take_array, take_bytes};

/// The reply's flags.
const SUCCEEDED: u8 = 1;
const VALUES_OMITTED: u8 = 2;

/// A result's flags.
const HAS_VALUE: u8 = 1;
const PINNED: u8 = 2;

/// What became of a step. Only `Done` changes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Outcome {
    /// Done as asked.
    #[default]
    Done = 0,
    /// The key of a get, delete, expire or rename is absent.
    NotFound = 1,
    /// The step's condition, its condition on the expiry, or a rename's `if_absent` does not hold.
    ConditionFailed = 2,
    /// The value to increment is not an ASCII decimal `i64`.
    NotANumber = 3,
    /// The sum does not fit an `i64`.
    Overflow = 4,
    /// The sum is outside the increment's bounds.
    OutOfBounds = 5,
    /// The value would be longer than the node accepts.
    ValueTooLarge = 6,
    /// The writes do not fit the shard's budget. Always aborts.
    OutOfMemory = 7,
    /// Pinned entries would take more than their share of the shard's budget. Always aborts.
    PinLimit = 8,
    /// The values returned, or those built, exceed [`crate::Limits::max_txn_len`]. Always aborts.
    TooLarge = 9,
    /// The step needs a string, and the key holds a collection.
    WrongType = 10,
}

impl Outcome {
    const ALL: [Self; 11] = [
        Self::Done,
        Self::NotFound,
        Self::ConditionFailed,
        Self::NotANumber,
        Self::Overflow,
        Self::OutOfBounds,
        Self::ValueTooLarge,
        Self::OutOfMemory,
        Self::PinLimit,
        Self::TooLarge,
        Self::WrongType,
    ];

    /// Whether it aborts a transaction that does not [continue on errors](super::Program::continue_on_error).
    pub const fn is_error(self) -> bool {
        !matches!(self, Self::Done | Self::NotFound | Self::ConditionFailed)
    }

    /// The closest status.
    pub const fn status(self) -> Status {
        match self {
            Self::Done => Status::Ok,
            Self::NotFound => Status::NotFound,
            Self::ConditionFailed | Self::OutOfBounds => Status::ConditionFailed,
            Self::NotANumber => Status::NotANumber,
            Self::Overflow => Status::Overflow,
            Self::WrongType => Status::WrongType,
            Self::ValueTooLarge | Self::TooLarge => Status::ValueTooLarge,
            Self::OutOfMemory | Self::PinLimit => Status::OutOfMemory,
        }
    }

    /// A description for a person.
    pub const fn message(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::NotFound => "the key is absent",
            Self::ConditionFailed => "the condition does not hold",
            Self::NotANumber => "the value is not a decimal 64-bit integer",
            Self::Overflow => "the sum does not fit a 64-bit integer",
            Self::OutOfBounds => "the sum is outside the increment's bounds",
            Self::ValueTooLarge => "the value would be longer than the node accepts",
            Self::OutOfMemory => "the writes do not fit the shard's memory budget or the database's quota",
            Self::PinLimit => "pinned entries have used up their share of the shard's memory budget",
            Self::TooLarge => "the transaction returns or builds too many bytes: split it",
            Self::WrongType => "the key holds a hash, list, set, sorted set or stream, and not a string",
        }
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.get(usize::from(code)).copied()
    }
}

/// Why a transaction changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abort {
    /// The step at fault, from 0, in the list that was chosen. For a lack of memory it is the last step that wrote.
    pub step: u16,
    /// Its error.
    pub reason: Outcome,
}

/// The result of one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StepResult<'a> {
    /// What became of the step.
    pub outcome: Outcome,
    /// The key's version before the step; 0: absent.
    pub previous_version: u64,
    /// The key's version after the step; 0: absent. For a rename that is done, this and the next two describe the new key.
    pub version: u64,
    /// The key's expiry after the step, in milliseconds since the Unix epoch; 0: none.
    pub expires_at_ms: u64,
    /// Whether the key is pinned after the step.
    pub pinned: bool,
    /// After an increment the counter, which is unchanged if it is out of bounds or would overflow. After a get, append or set-range
    /// the value's length, or after a get of a collection the negative code of its [kind](crate::collection::Kind). Otherwise 0.
    pub number: i64,
    /// The value before the step, if it was asked for, the key was present, and values are not [omitted](TxnReply::values_omitted).
    pub value: Option<&'a [u8]>,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct ResultHead {
    outcome: u8,
    flags: u8,
    value_len: U32,
    previous_version: U64,
    version: U64,
    expires_at_ms: U64,
    number: I64,
}

impl ResultHead {
    #[inline]
    fn new(result: &StepResult<'_>, value_len: Option<usize>) -> Self {
        Self {
            outcome: result.outcome as u8,
            flags: (u8::from(value_len.is_some()) * HAS_VALUE) | (u8::from(result.pinned) * PINNED),
            value_len: U32::new(value_len.unwrap_or(0) as u32),
            previous_version: result.previous_version.into(),
            version: result.version.into(),
            expires_at_ms: result.expires_at_ms.into(),
            number: result.number.into(),
        }
    }
}

impl<'a> StepResult<'a> {
    /// Bytes a result takes beside its value.
    pub const OVERHEAD: usize = size_of::<ResultHead>();

    /// The body of the reply to a transaction of only this step, without its value.
    #[inline]
    pub fn to_body(&self) -> [u8; ReplyHead::LEN + size_of::<ResultHead>()] {
        let mut body = [0; ReplyHead::LEN + size_of::<ResultHead>()];
        body[..ReplyHead::LEN].copy_from_slice(&ReplyHead::new(true, None, 1).to_bytes());
        body[ReplyHead::LEN..].copy_from_slice(ResultHead::new(self, None).as_bytes());
        body
    }

    /// Reads the body of a reply without allocating, if its transaction has succeeded with exactly one whole result.
    #[inline]
    pub fn from_body(mut body: &'a [u8]) -> Option<Self> {
        ReplyHead::take(&mut body).filter(|head| *head == ReplyHead::new(true, None, 1))?;
        Self::decode(&mut body).filter(|_| body.is_empty())
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_slice(ResultHead::new(self, self.value.map(<[u8]>::len)).as_bytes());
        out.put_slice(self.value.unwrap_or_default());
    }

    fn decode(rest: &mut &'a [u8]) -> Option<Self> {
        let head: &ResultHead = take(rest)?;
        let value = take_bytes(rest, head.value_len.get() as usize)?;
        Some(Self {
            outcome: Outcome::from_code(head.outcome)?,
            previous_version: head.previous_version.get(),
            version: head.version.get(),
            expires_at_ms: head.expires_at_ms.get(),
            pinned: head.flags & PINNED != 0,
            number: head.number.get(),
            value: (head.flags & HAS_VALUE != 0).then_some(value),
        })
    }
}

/// The first bytes of the reply to a transaction or a [procedure](crate::procedure::ProcedureReply).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplyHead {
    flags: u8,
    /// The code of the [`Outcome`] that ended the execution, or 0.
    pub(crate) reason: u8,
    /// The number of results or of applied units, or the step at fault.
    pub(crate) number: u16,
}

impl ReplyHead {
    /// Its encoded length, in bytes.
    pub const LEN: usize = 4;

    #[inline]
    pub(crate) fn new(succeeded: bool, reason: Option<Outcome>, number: u16) -> Self {
        Self {
            flags: u8::from(succeeded) * SUCCEEDED,
            reason: reason.map_or(0, |reason| reason as u8),
            number,
        }
    }

    /// Takes a head off the front of a body. `None` when there are too few bytes.
    #[inline]
    pub fn take(body: &mut &[u8]) -> Option<Self> {
        let [flags, reason, low, high] = take_array(body)?;
        let number = u16::from_le_bytes([low, high]);
        Some(Self { flags, reason, number })
    }

    /// Encodes it.
    pub const fn to_bytes(self) -> [u8; Self::LEN] {
        let [low, high] = self.number.to_le_bytes();
        [self.flags, self.reason, low, high]
    }

    /// Whether the transaction has aborted, or a unit was refused, for this reason.
    pub const fn has_reason(self, reason: Outcome) -> bool {
        self.reason == reason as u8
    }

    /// The same head, marking the values or results that follow as omitted, or as present.
    #[must_use]
    pub const fn with_values_omitted(self, are_omitted: bool) -> Self {
        let flags = (self.flags & !VALUES_OMITTED) | if are_omitted { VALUES_OMITTED } else { 0 };
        Self { flags, ..self }
    }

    pub(crate) const fn values_omitted(self) -> bool {
        self.flags & VALUES_OMITTED != 0
    }

    const fn succeeded(self) -> bool {
        self.flags & SUCCEEDED != 0
    }
}

/// Encodes the body of a [`TxnReply`] while the steps run, so that each returned value is copied once.
#[derive(Debug)]
pub struct ReplyWriter {
    bytes: Vec<u8>,
    head: ReplyHead,
    /// The offset of the head, which follows the caller's prefix.
    head_at: usize,
    /// The length of the current result's value, which ends `bytes`.
    value_len: Option<usize>,
}

impl ReplyWriter {
    /// Starts a body after `prefix`, with capacity for so many results without values.
    #[inline]
    pub fn new(prefix: &[u8], succeeded: bool, results: usize) -> Self {
        let mut bytes = Vec::with_capacity(prefix.len() + ReplyHead::LEN + results * StepResult::OVERHEAD);
        bytes.extend_from_slice(prefix);
        bytes.extend([0; ReplyHead::LEN]);
        Self {
            bytes,
            head: ReplyHead::new(succeeded, None, 0),
            head_at: prefix.len(),
            value_len: None,
        }
    }

    /// Begins the next result with its value, which is known before its step runs.
    #[inline]
    pub fn begin(&mut self, value: Option<&[u8]>) {
        self.head.number += 1;
        self.value_len = value.map(<[u8]>::len);
        self.bytes.extend([0; StepResult::OVERHEAD]);
        if let Some(value) = value {
            self.bytes.extend_from_slice(value);
        }
    }

    /// Completes the result that was begun last, and ignores `result.value`.
    ///
    /// # Panics
    /// May panic if no result was begun.
    #[inline]
    pub fn end(&mut self, result: &StepResult<'_>) {
        let end = self.bytes.len() - self.value_len.unwrap_or(0);
        let head = ResultHead::new(result, self.value_len);
        self.bytes[end - StepResult::OVERHEAD..end].copy_from_slice(head.as_bytes());
    }

    /// Replaces the results with an abort.
    pub fn abort(&mut self, abort: Abort) {
        self.bytes.truncate(self.head_at + ReplyHead::LEN);
        self.head = ReplyHead::new(self.head.succeeded(), Some(abort.reason), abort.step);
    }

    /// Returns the prefix and the body.
    #[inline]
    pub fn finish(mut self) -> Vec<u8> {
        self.bytes[self.head_at..][..ReplyHead::LEN].copy_from_slice(&self.head.to_bytes());
        self.bytes
    }
}

/// What a transaction did.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnReply<'a> {
    /// All comparisons held, so the first list was chosen.
    pub succeeded: bool,
    /// The transaction aborted: nothing was changed, and there are no results.
    pub abort: Option<Abort>,
    /// This answers a retry, and the session kept the results without their values ([`crate::limits::MAX_KEPT_REPLY_LEN`]).
    pub values_omitted: bool,
    /// One result for each step of the chosen list.
    pub results: Vec<StepResult<'a>>,
}

impl<'a> TxnReply<'a> {
    /// Appends the body.
    pub fn encode(&self, out: &mut BytesMut) {
        let number = self.abort.map_or(self.results.len() as u16, |abort| abort.step);
        let head = ReplyHead::new(self.succeeded, self.abort.map(|abort| abort.reason), number);
        out.put_slice(&head.with_values_omitted(self.values_omitted).to_bytes());
        for result in &self.results {
            result.encode(out);
        }
    }

    /// Reads the body.
    pub fn decode(body: &'a [u8]) -> Result<Self, ReplyError> {
        Self::read(body).ok_or(ReplyError("transaction results"))
    }

    /// What became of a transaction, read from the body without allocating: the reason of an abort, or `ConditionFailed` if the
    /// comparisons failed, and then the [status](Outcome::status) of each step. Of the second list, only errors are given.
    pub fn statuses(body: &'a [u8]) -> impl Iterator<Item = Status> + use<'a> {
        let mut rest = body;
        let head = ReplyHead::take(&mut rest).unwrap_or(ReplyHead::new(true, None, 0));
        let has_succeeded = head.succeeded();
        let abort = Outcome::from_code(head.reason).filter(|reason| reason.is_error());
        let steps = std::iter::from_fn(move || StepResult::decode(&mut rest)).map(|result| result.outcome);
        abort
            .or((!has_succeeded).then_some(Outcome::ConditionFailed))
            .into_iter()
            .chain(steps.filter(move |outcome| has_succeeded || outcome.is_error()))
            .map(Outcome::status)
    }

    /// Returns `prefix`, and then `body` without its values and marked as such. `None` if it has neither values nor that mark, or
    /// ends within a value. Codes and flags are copied without being checked.
    pub fn omit_values(prefix: &[u8], mut body: &[u8]) -> Option<Vec<u8>> {
        let head = ReplyHead::take(&mut body)?;
        let mut is_omitted = head.values_omitted();
        let mut out = [prefix, &head.with_values_omitted(true).to_bytes()].concat();
        while let Some(result) = take::<ResultHead>(&mut body) {
            take_bytes(&mut body, result.value_len.get() as usize)?;
            is_omitted |= result.flags & HAS_VALUE != 0;
            let bare = ResultHead {
                flags: result.flags & !HAS_VALUE,
                value_len: U32::ZERO,
                ..*result
            };
            out.extend_from_slice(bare.as_bytes());
        }
        is_omitted.then_some(out)
    }

    fn read(mut rest: &'a [u8]) -> Option<Self> {
        let head = ReplyHead::take(&mut rest)?;
        let ReplyHead { reason, number, .. } = head;
        let mut reply = Self {
            succeeded: head.succeeded(),
            values_omitted: head.values_omitted(),
            ..Self::default()
        };
        if reason == 0 {
            let results = (0..number).map(|_| StepResult::decode(&mut rest));
            reply.results = results.collect::<Option<_>>()?;
        } else {
            let reason = Outcome::from_code(reason).filter(|reason| reason.is_error())?;
            reply.abort = Some(Abort { step: number, reason });
        }
        rest.is_empty().then_some(reply)
    }
}
