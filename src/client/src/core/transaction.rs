//! Transactions as callers build them, and their results. [`generation_proto::txn`] is the wire form.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use generation_proto::limits::{MAX_KEY_LEN, MAX_VALUE_LEN};
use generation_proto::txn::{Action, Compare, ExpireIf, Expiry, Outcome, Program, Relation, Step, Test, Txn, TxnReply};
use generation_proto::{Limits, RequestError};

use super::error::Rejected;
use super::reply::{Entry, Meta, ttl};

/// The largest limits that a node can have. The node applies its own.
const ANY_NODE: Limits = Limits {
    max_key_len: MAX_KEY_LEN,
    max_value_len: MAX_VALUE_LEN,
};

/// A condition on one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Present,
    /// Compares the version, which is 0 for an absent key.
    Version(Relation, u64),
    /// Compares the value byte by byte. Only [`Relation::NotEqual`] holds for an absent key.
    Value(Relation, Vec<u8>),
}

impl Condition {
    /// No entry has this version.
    #[cfg(feature = "tokio")]
    pub(crate) const NEVER: Self = Self::version(u64::MAX);

    /// The entry has this version; 0: it is absent.
    pub const fn version(version: u64) -> Self {
        Self::Version(Relation::Equal, version)
    }

    /// The entry has this value.
    pub fn value(value: impl AsRef<[u8]>) -> Self {
        Self::Value(Relation::Equal, value.as_ref().to_vec())
    }

    fn test(&self) -> Test<'_> {
        match self {
            Self::Absent => Test::Absent,
            Self::Present => Test::Present,
            Self::Version(relation, version) => Test::Version(*relation, *version),
            Self::Value(relation, value) => Test::Value(*relation, value),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Verb {
    Get,
    Put(Vec<u8>),
    Delete,
    Incr(i64),
    Touch,
    Rename(Vec<u8>),
}

/// One operation of a [`Transaction`]. It sees the effects of those before it.
///
/// An option that does not apply to the operation makes the transaction fail with [`Rejected::InvalidArgument`].
#[must_use = "an operation does nothing outside a transaction"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    key: Vec<u8>,
    verb: Verb,
    pub(crate) expiry: Option<Expiry>,
    pub(crate) pin: bool,
    min: Option<i64>,
    max: Option<i64>,
    pub(crate) conditions: Vec<Condition>,
    returns_value: bool,
}

impl Op {
    fn new(key: &[u8], verb: Verb) -> Self {
        Self {
            key: key.to_vec(),
            returns_value: verb == Verb::Get,
            verb,
            expiry: None,
            pin: false,
            min: None,
            max: None,
            conditions: Vec::new(),
        }
    }

    /// Reads an entry.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), Verb::Get)
    }

    /// Writes an entry, which does not expire unless an option says so.
    pub fn put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), Verb::Put(value.as_ref().to_vec()))
    }

    /// Removes an entry.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), Verb::Delete)
    }

    /// Adds to an ASCII decimal number. An absent key counts as 0.
    pub fn incr(key: impl AsRef<[u8]>, delta: i64) -> Self {
        Self::new(key.as_ref(), Verb::Incr(delta))
    }

    /// Sets an entry's expiry, or removes it unless an option gives one.
    pub fn touch(key: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), Verb::Touch)
    }

    /// Moves an entry of any type to another key.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn rename(key: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Self {
        Self::renaming(key.as_ref(), to.as_ref())
    }

    /// The step that moves the entry of `key` to the key `to`.
    pub(crate) fn renaming(key: &[u8], to: &[u8]) -> Self {
        Self::new(key, Verb::Rename(to.to_vec()))
    }

    /// The time to live, in whole milliseconds and at least one. An increment sets it only on a counter that it creates.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.expiry = Some(Expiry::After(whole_ms(ttl)));
        self
    }

    /// As [`Op::ttl`], with a time on the clock of the shard's leader. A time in the past deletes the entry.
    pub fn expires_at(mut self, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        self.expiry = Some(Expiry::At(whole_ms(since_epoch)));
        self
    }

    /// For a put: the entry keeps its expiry and its pin.
    pub const fn keep_ttl(mut self) -> Self {
        self.expiry = Some(Expiry::Keep);
        self
    }

    /// For a put with an expiry: the entry is never evicted.
    pub const fn pinned(mut self) -> Self {
        self.pin = true;
        self
    }

    /// For an increment: a smaller result aborts the transaction.
    pub const fn at_least(mut self, min: i64) -> Self {
        self.min = Some(min);
        self
    }

    /// For an increment: a larger result aborts the transaction.
    pub const fn at_most(mut self, max: i64) -> Self {
        self.max = Some(max);
        self
    }

    /// Skips this operation, and only this one, unless the condition holds for its key. An operation takes one condition.
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Returns the value from before the operation in [`OpResult::value`].
    pub const fn returning_previous(mut self) -> Self {
        self.returns_value = true;
        self
    }

    /// The operation's key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Whether it is an increment, whose result has a [counter](OpResult::counter).
    pub const fn is_incr(&self) -> bool {
        matches!(self.verb, Verb::Incr(_))
    }

    /// Whether it is a read.
    pub const fn is_get(&self) -> bool {
        matches!(self.verb, Verb::Get)
    }

    /// Whether it is a write with [`Op::returning_previous`].
    pub const fn returns_previous(&self) -> bool {
        self.returns_value && !self.is_get()
    }

    /// Encodes the operation as a request of its own, whose reply [`Op::result`] reads.
    pub fn encode<'b>(&self, buffer: &'b mut BytesMut) -> Result<Txn<'b>, Rejected> {
        let program = Program {
            // So that a refused increment reports the counter.
            continue_on_error: true,
            then: &[self.step()?],
            ..Program::default()
        };
        program.build(&ANY_NODE, buffer).map_err(rejection)
    }

    /// The result of an operation that was sent alone. A failed condition is an error, and a missing key is not.
    pub fn result(&self, reply: &TxnReply<'_>, server_time_ms: u64) -> Result<OpResult, Rejected> {
        let result = reply.results.first().copied().unwrap_or_default();
        Err(match reply.abort.map_or(result.outcome, |abort| abort.reason) {
            Outcome::Done | Outcome::NotFound => return Ok(OpResult::new(self, &result, server_time_ms)),
            Outcome::ConditionFailed => Rejected::ConditionFailed {
                current: result.previous_version,
            },
            Outcome::NotANumber => Rejected::NotANumber,
            Outcome::Overflow => Rejected::Overflow,
            Outcome::WrongType => Rejected::WrongType,
            Outcome::OutOfMemory => Rejected::OutOfMemory,
            Outcome::OutOfBounds => Rejected::OutOfBounds {
                counter: result.number,
                ttl: OpResult::new(self, &result, server_time_ms).ttl,
            },
            reason => Rejected::Aborted {
                operation: None,
                reason,
            },
        })
    }

    fn step(&self) -> Result<Step<'_>, Rejected> {
        let is_put = matches!(self.verb, Verb::Put(_));
        let takes_expiry = !matches!(self.verb, Verb::Get | Verb::Delete | Verb::Rename(_));
        let is_bounded = self.min.is_some() || self.max.is_some();
        let mistakes = [
            (
                self.expiry.is_some() && !takes_expiry,
                "a get or delete takes no expiry",
            ),
            (
                self.expiry == Some(Expiry::Keep) && !is_put,
                "only a put can keep the time to live",
            ),
            (self.pin && !is_put, "only a put can pin an entry"),
            (is_bounded && !self.is_incr(), "only an increment takes bounds"),
            (
                self.conditions.len() > 1,
                "an operation takes one condition; a transaction can compare several",
            ),
        ];
        if let Some((_, message)) = mistakes.iter().find(|(is_made, _)| *is_made) {
            return Err(Rejected::InvalidArgument((*message).to_owned()));
        }
        let expiry = self.expiry.unwrap_or_default();
        let action = match &self.verb {
            Verb::Get => Action::Get,
            Verb::Put(value) => Action::Put {
                value,
                expiry,
                pin: self.pin,
            },
            Verb::Delete => Action::Delete,
            Verb::Rename(to) => Action::Rename { to, if_absent: false },
            Verb::Incr(delta) => Action::Incr {
                delta: *delta,
                min: self.min.unwrap_or(i64::MIN),
                max: self.max.unwrap_or(i64::MAX),
                expiry,
            },
            Verb::Touch => Action::Expire {
                expiry,
                only: ExpireIf::Always,
            },
        };
        Ok(Step {
            key: &self.key,
            action,
            condition: self.conditions.first().map_or(Test::Always, Condition::test),
            returns_value: self.returns_value,
        })
    }
}

/// Comparisons and two lists of operations. If all comparisons hold, the first list runs, and otherwise the second, atomically.
///
/// All keys must be in one slot: use one key, or give them the same `{tag}`.
#[must_use = "a transaction does nothing until a client executes it"]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Transaction {
    compares: Vec<(Vec<u8>, Condition)>,
    then: Vec<Op>,
    otherwise: Vec<Op>,
}

impl Transaction {
    /// An empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a comparison.
    pub fn when(mut self, key: impl AsRef<[u8]>, condition: Condition) -> Self {
        self.compares.push((key.as_ref().to_vec(), condition));
        self
    }

    /// Adds an operation that runs if all comparisons hold.
    pub fn then(mut self, op: Op) -> Self {
        self.then.push(op);
        self
    }

    /// Adds an operation that runs if a comparison does not hold.
    pub fn otherwise(mut self, op: Op) -> Self {
        self.otherwise.push(op);
        self
    }

    /// The operations that run, given [`TransactionReply::succeeded`].
    pub fn operations(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    /// Validates and encodes the transaction.
    pub fn encode<'b>(&self, buffer: &'b mut BytesMut) -> Result<Txn<'b>, Rejected> {
        let txn = self.encode_spanning(buffer)?;
        (!txn.spans_slots()).then_some(txn).ok_or(Rejected::CrossSlot)
    }

    /// [`Transaction::encode`] for an unsharded database, in which the keys need no common tag.
    pub fn encode_spanning<'b>(&self, buffer: &'b mut BytesMut) -> Result<Txn<'b>, Rejected> {
        let compares = self.compares.iter().map(|(key, condition)| Compare {
            key,
            test: condition.test(),
        });
        let compares: Vec<_> = compares.collect();
        let steps = self.then.iter().chain(&self.otherwise).map(Op::step);
        let steps = steps.collect::<Result<Vec<_>, _>>()?;
        let (then, otherwise) = steps.split_at(self.then.len());
        let program = Program {
            continue_on_error: false,
            compares: &compares,
            then,
            otherwise,
        };
        program.build_spanning(&ANY_NODE, buffer).map_err(rejection)
    }

    /// Interprets the reply to the transaction.
    pub fn results(&self, reply: &TxnReply<'_>, meta: Meta) -> Result<TransactionReply, Rejected> {
        if let Some(abort) = reply.abort {
            return Err(Rejected::Aborted {
                operation: Some(abort.step),
                reason: abort.reason,
            });
        }
        let results = self.operations(reply.succeeded).iter().zip(&reply.results);
        let results = results.map(|(op, result)| OpResult::new(op, result, meta.server_time_ms));
        Ok(TransactionReply {
            succeeded: reply.succeeded,
            results: results.collect(),
            values_omitted: reply.values_omitted,
            meta,
        })
    }
}

/// What a transaction did.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionReply {
    /// Whether all comparisons held.
    pub succeeded: bool,
    /// One result for each operation of the list that ran.
    pub results: Vec<OpResult>,
    /// The results lack their values: an exactly-once client lost the first reply, which was too long for its session to keep
    /// ([`generation_proto::limits::MAX_KEPT_REPLY_LEN`]).
    pub values_omitted: bool,
    /// The reply's metadata. Its version is the highest that the transaction wrote.
    pub meta: Meta,
}

/// The result of one [`Op`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpResult {
    /// `false` for a get, delete or touch of an absent key.
    pub found: bool,
    /// Whether it was skipped because of [`Op::only_if`].
    pub skipped: bool,
    /// The value that a get read, or the previous one with [`Op::returning_previous`]. `None`: the key was absent.
    pub value: Option<Bytes>,
    /// The number after an increment; 0 for other operations.
    pub counter: i64,
    /// The entry's version after the operation; 0: absent.
    pub version: u64,
    /// The entry's version before the operation; 0: absent.
    pub previous_version: u64,
    /// The entry's expiry after the operation, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// The time to live that was left when the node answered.
    pub ttl: Option<Duration>,
    /// Whether the entry is pinned after the operation.
    pub pinned: bool,
}

impl OpResult {
    fn new(op: &Op, result: &generation_proto::txn::StepResult<'_>, server_time_ms: u64) -> Self {
        let expires_at_ms = Some(result.expires_at_ms).filter(|at| *at != 0);
        let skipped = result.outcome == Outcome::ConditionFailed;
        Self {
            found: if skipped {
                result.version != 0
            } else {
                result.outcome != Outcome::NotFound
            },
            skipped,
            value: result.value.map(Bytes::copy_from_slice),
            counter: if op.is_incr() { result.number } else { 0 },
            version: result.version,
            previous_version: result.previous_version,
            expires_at_ms,
            ttl: ttl(expires_at_ms, server_time_ms),
            pinned: result.pinned,
        }
    }

    /// The entry that a get found.
    pub fn into_entry(self) -> Option<Entry> {
        Some(Entry {
            value: self.value?,
            version: self.previous_version,
            expires_at_ms: self.expires_at_ms,
        })
    }
}

/// A duration in its wire form: whole milliseconds, at least one.
pub(crate) fn whole_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1)
}

fn rejection(error: RequestError) -> Rejected {
    match error {
        RequestError::EmptyKey => Rejected::EmptyKey,
        RequestError::KeyTooLarge { len, limit } => Rejected::KeyTooLarge { len, limit },
        RequestError::ValueTooLarge { len, limit } => Rejected::ValueTooLarge { len, limit },
        RequestError::CrossSlot => Rejected::CrossSlot,
        other => Rejected::InvalidArgument(other.to_string()),
    }
}
