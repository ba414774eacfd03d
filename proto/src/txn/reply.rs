//! The body of the reply to a transaction. The reply's status is `Ok` whenever the transaction was evaluated, also if it aborted.

use bytes::{BufMut as _, BytesMut};
use zerocopy::byteorder::little_endian::{I64, U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::error::ReplyError;
use crate::status::Status;
use crate::wire::{take, take_bytes};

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

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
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

impl<'a> StepResult<'a> {
    /// Bytes a result takes beside its value.
    pub const OVERHEAD: usize = size_of::<ResultHead>();

    fn encode(&self, out: &mut BytesMut) {
        let value = self.value.unwrap_or_default();
        let head = ResultHead {
            outcome: self.outcome as u8,
            flags: (u8::from(self.value.is_some()) * HAS_VALUE) | (u8::from(self.pinned) * PINNED),
            value_len: U32::new(value.len() as u32),
            previous_version: self.previous_version.into(),
            version: self.version.into(),
            expires_at_ms: self.expires_at_ms.into(),
            number: self.number.into(),
        };
        out.put_slice(head.as_bytes());
        out.put_slice(value);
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
        out.put_u8((u8::from(self.succeeded) * SUCCEEDED) | (u8::from(self.values_omitted) * VALUES_OMITTED));
        out.put_u8(self.abort.map_or(0, |abort| abort.reason as u8));
        out.put_u16_le(self.abort.map_or(self.results.len() as u16, |abort| abort.step));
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
        let (&[flags, reason, ..], mut rest) = body.split_first_chunk::<4>().unwrap_or((&[SUCCEEDED, 0, 0, 0], &[]));
        let has_succeeded = flags & SUCCEEDED != 0;
        let abort = Outcome::from_code(reason).filter(|reason| reason.is_error());
        let steps = std::iter::from_fn(move || StepResult::decode(&mut rest)).map(|result| result.outcome);
        abort
            .or((!has_succeeded).then_some(Outcome::ConditionFailed))
            .into_iter()
            .chain(steps.filter(move |outcome| has_succeeded || outcome.is_error()))
            .map(Outcome::status)
    }

    fn read(mut rest: &'a [u8]) -> Option<Self> {
        let &[flags, reason]: &[u8; 2] = take(&mut rest)?;
        let number = take::<U16>(&mut rest)?.get();
        let mut reply = Self {
            succeeded: flags & SUCCEEDED != 0,
            values_omitted: flags & VALUES_OMITTED != 0,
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
