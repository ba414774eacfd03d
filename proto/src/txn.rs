//! Transactions: comparisons, then one of two lists of steps, executed atomically on the keys of one slot.
//!
//! A transaction of one step is also how the richer single-key operations are expressed. A [`Txn`] borrows its encoded body, which
//! is validated once, when it is decoded. `PROTOCOL.md` draws the bytes.
//! A shard's log stores the same bytes, as a [`Body`].
//!
//! ```
//! use generation_proto::txn::{Action, Expiry, Program, Step};
//!
//! let hit = Action::Incr { delta: 1, min: i64::MIN, max: 100, expiry: Expiry::After(60_000) };
//! let program = Program { then: &[Step::new(b"hits", hit)], ..Program::default() };
//! let mut buffer = bytes::BytesMut::new();
//! let txn = program.build(&generation_proto::Limits::default(), &mut buffer)?;
//! assert!(!txn.is_read_only());
//! # Ok::<(), generation_proto::RequestError>(())
//! ```

mod body;
mod codec;
mod list;
mod reply;

use std::cell::Cell;

use bytes::BytesMut;

pub use self::body::Body;
use self::body::Layout;
pub use self::list::TxnList;
pub use self::reply::{Abort, Outcome, ReplyHead, ReplyWriter, StepResult, TxnReply};
use crate::error::{RequestError, check_key, check_value, in_range};
use crate::limits::{Limits, MAX_TXN_STEPS};
use crate::slot::slot_of;

/// How an entry's version or value relates to a given one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Relation {
    /// The same.
    Equal = 0,
    /// The negation of `Equal`.
    NotEqual = 1,
    /// The entry's is smaller.
    Less = 2,
    /// The entry's is greater.
    Greater = 3,
}

/// A condition on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Test<'a> {
    /// Always holds.
    #[default]
    Always,
    /// The key is absent.
    Absent,
    /// The key is present.
    Present,
    /// Compares the version, which is 0 for an absent key.
    Version(Relation, u64),
    /// Compares the value byte by byte. Only `NotEqual` holds for an absent key.
    Value(Relation, &'a [u8]),
}

/// One of the conditions that choose a transaction's list of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compare<'a> {
    /// The key.
    pub key: &'a [u8],
    /// What must hold.
    pub test: Test<'a>,
}

/// When an entry expires. A time that has passed deletes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum Expiry {
    /// It does not expire, and is not pinned.
    #[default]
    Never,
    /// It keeps its expiry and its pin. A new entry does not expire.
    Keep,
    /// After this many milliseconds.
    After(u64),
    /// At this time, in milliseconds since the Unix epoch by the leader's clock.
    At(u64),
}

/// A condition on an entry's current expiry. An entry without one counts as expiring last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
pub enum ExpireIf {
    /// Always holds.
    #[default]
    Always = 0,
    /// The entry has no expiry.
    Unset = 1,
    /// The entry has an expiry.
    Set = 2,
    /// The new expiry is later.
    Later = 3,
    /// The new expiry is earlier.
    Earlier = 4,
    /// The entry has an expiry, and the new one is earlier.
    SetAndEarlier = 5,
}

/// What a step does to its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<'a> {
    /// Reads the version, expiry and length; the value too with [`Step::returns_value`].
    Get,
    /// Writes a value.
    Put {
        /// The value.
        value: &'a [u8],
        /// When it expires.
        expiry: Expiry,
        /// Exempts the entry from eviction. Needs [`Expiry::After`] or [`Expiry::At`].
        pin: bool,
    },
    /// Removes the entry.
    Delete,
    /// Adds to an ASCII decimal `i64`. An absent key counts as 0.
    Incr {
        /// What to add.
        delta: i64,
        /// The smallest sum allowed.
        min: i64,
        /// The largest sum allowed.
        max: i64,
        /// The expiry of a counter that this step creates. An existing one keeps its own.
        expiry: Expiry,
    },
    /// Sets or removes the expiry. A pin lasts while the entry has an expiry.
    Expire {
        /// The new expiry.
        expiry: Expiry,
        /// A condition on the current one.
        only: ExpireIf,
    },
    /// Appends to the value, creating the entry if it is absent. Keeps the expiry.
    Append {
        /// What to append.
        value: &'a [u8],
    },
    /// Overwrites a part of the value, padding it with zeros up to `offset`. Keeps the expiry. An empty `value` changes nothing.
    SetRange {
        /// Where to begin, in bytes.
        offset: u32,
        /// What to write there.
        value: &'a [u8],
    },
    /// Moves the value, expiry and pin to another key.
    Rename {
        /// The new key.
        to: &'a [u8],
        /// Only if the new key is absent.
        if_absent: bool,
    },
}

/// One step. It sees what the earlier steps of its transaction did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step<'a> {
    /// The key.
    pub key: &'a [u8],
    /// What to do.
    pub action: Action<'a>,
    /// If this does not hold, the step is skipped with [`Outcome::ConditionFailed`], and the transaction goes on.
    pub condition: Test<'a>,
    /// Returns the value that the key had before the step, whatever the outcome.
    pub returns_value: bool,
}

impl<'a> Step<'a> {
    /// A step without a condition that returns no value.
    pub const fn new(key: &'a [u8], action: Action<'a>) -> Self {
        Self {
            key,
            action,
            condition: Test::Always,
            returns_value: false,
        }
    }

    /// A step that reads an entry with its value.
    pub const fn get(key: &'a [u8]) -> Self {
        Self::new(key, Action::Get).returning_value()
    }

    /// A step that writes a value which does not expire.
    pub const fn put(key: &'a [u8], value: &'a [u8]) -> Self {
        let expiry = Expiry::Never;
        let pin = false;
        Self::new(key, Action::Put { value, expiry, pin })
    }

    /// The same step under a condition.
    #[must_use]
    pub const fn when(self, condition: Test<'a>) -> Self {
        Self { condition, ..self }
    }

    /// The same step, returning the previous value.
    #[must_use]
    pub const fn returning_value(self) -> Self {
        Self {
            returns_value: true,
            ..self
        }
    }

    /// Whether the step can change an entry.
    pub const fn writes(&self) -> bool {
        !matches!(self.action, Action::Get)
    }

    /// Whether the step reveals something of its key's value.
    pub const fn reads(&self) -> bool {
        self.returns_value
            || matches!(self.condition, Test::Value(..))
            || !matches!(self.action, Action::Put { .. } | Action::Delete | Action::Expire { .. })
    }

    /// The step's key, and the new one of a rename.
    #[inline]
    pub fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let to = match self.action {
            Action::Rename { to, .. } => Some(to),
            _ => None,
        };
        std::iter::once(self.key).chain(to)
    }

    /// Checks it as [`Program::build`] does.
    #[inline]
    pub fn check(&self, limits: &Limits) -> Result<(), RequestError> {
        check_step(self, limits)
    }
}

/// A transaction to be encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Program<'p> {
    /// A step's [error](Outcome::is_error) is its result, and the transaction goes on. Otherwise it aborts the transaction.
    pub continue_on_error: bool,
    /// The comparisons.
    pub compares: &'p [Compare<'p>],
    /// The steps if all comparisons hold.
    pub then: &'p [Step<'p>],
    /// The steps if one does not.
    pub otherwise: &'p [Step<'p>],
}

impl Program<'_> {
    /// Encodes the transaction into `buffer` (cleared first), and validates it as a node with `limits` would.
    pub fn build<'a>(&self, limits: &Limits, buffer: &'a mut BytesMut) -> Result<Txn<'a>, RequestError> {
        self.build_spanning(limits, buffer)?.in_one_slot()
    }

    /// [`Program::build`] for an unsharded database, in which the keys need no common tag.
    pub fn build_spanning<'a>(&self, limits: &Limits, buffer: &'a mut BytesMut) -> Result<Txn<'a>, RequestError> {
        check_count(
            self.compares.len() + self.then.len() + self.otherwise.len(),
            MAX_TXN_STEPS,
        )?;
        for compare in self.compares {
            check_compare(compare, limits)?;
        }
        for step in self.then.iter().chain(self.otherwise) {
            check_step(step, limits)?;
        }
        buffer.clear();
        codec::encode(self, buffer);
        Txn::decode_spanning(buffer, limits)
    }
}

/// A valid transaction, borrowed from its encoded body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Txn<'a> {
    body: &'a [u8],
    layout: Layout,
    /// The length of the first key.
    key_len: u16,
    spans_slots: bool,
}

impl<'a> Txn<'a> {
    /// Validates the body of a `Txn` or `TxnRead` request.
    pub fn decode(body: &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        Self::decode_spanning(body, limits)?.in_one_slot()
    }

    /// [`Txn::decode`] for an unsharded database, in which the keys need no common tag.
    pub fn decode_spanning(body: &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        in_range("the length of the transaction", body.len(), 0, limits.max_txn_len())?;
        let first = Cell::new(None);
        let spans_slots = Cell::new(false);
        let note_slot = |key: &'a [u8]| match first.get() {
            None => first.set(Some((key, slot_of(key)))),
            Some((first, slot)) => spans_slots.set(spans_slots.get() || (first != key && slot != slot_of(key))),
        };
        let layout = Layout::read(
            body,
            MAX_TXN_STEPS,
            |compare| check_compare(compare, limits).map(|()| note_slot(compare.key)),
            |step| check_step(step, limits).map(|()| step.keys().for_each(note_slot)),
        )?;
        Ok(Self {
            body,
            layout,
            key_len: first.get().map_or(0, |(key, _)| key.len() as u16),
            spans_slots: spans_slots.get(),
        })
    }

    /// Whether its keys are in several slots of a sharded database.
    pub const fn spans_slots(&self) -> bool {
        self.spans_slots
    }

    const fn in_one_slot(self) -> Result<Self, RequestError> {
        if self.spans_slots {
            Err(RequestError::CrossSlot)
        } else {
            Ok(self)
        }
    }

    /// The encoded body.
    pub const fn body(&self) -> &'a [u8] {
        self.body
    }

    /// The body as a log stores it. It is not parsed again.
    pub const fn as_body(&self) -> Body<'a> {
        Body {
            bytes: self.body,
            layout: self.layout,
        }
    }

    /// The first key, by which it is routed.
    pub const fn key(&self) -> &'a [u8] {
        let (_, rest) = self.body.split_at(codec::first_key_at(self.layout.has_compares()));
        rest.split_at(self.key_len as usize).0
    }

    /// As [`Program::continue_on_error`].
    pub const fn continues_on_error(&self) -> bool {
        self.as_body().continues_on_error()
    }

    /// Whether every step is a `Get`.
    pub const fn is_read_only(&self) -> bool {
        self.layout.is_read_only()
    }

    /// The comparisons, in order.
    pub fn compares(&self) -> impl Iterator<Item = Compare<'a>> + use<'a> {
        self.as_body().compares()
    }

    /// The steps if all comparisons hold.
    pub fn then(&self) -> impl Iterator<Item = Step<'a>> + use<'a> {
        self.as_body().steps(true)
    }

    /// The steps if a comparison does not hold.
    pub fn otherwise(&self) -> impl Iterator<Item = Step<'a>> + use<'a> {
        self.as_body().steps(false)
    }

    /// The steps of both lists.
    pub fn steps(&self) -> impl Iterator<Item = Step<'a>> + use<'a> {
        self.then().chain(self.otherwise())
    }

    /// The keys that either list may change, with repetitions.
    pub fn written_keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.steps().filter(Step::writes).flat_map(|step| step.keys())
    }
}

fn check_count(count: usize, max_steps: usize) -> Result<(), RequestError> {
    let what = "the number of comparisons and steps in the transaction";
    in_range(what, count, 1, max_steps)
}

fn check_test(test: &Test<'_>, limits: &Limits) -> Result<(), RequestError> {
    match test {
        Test::Value(_, value) => check_value(value, limits),
        _ => Ok(()),
    }
}

fn check_compare(compare: &Compare<'_>, limits: &Limits) -> Result<(), RequestError> {
    check_key(compare.key, limits)?;
    check_test(&compare.test, limits)
}

fn check_step(step: &Step<'_>, limits: &Limits) -> Result<(), RequestError> {
    check_key(step.key, limits)?;
    check_test(&step.condition, limits)?;
    match step.action {
        Action::Put {
            pin: true,
            expiry: Expiry::Never | Expiry::Keep,
            ..
        } => Err(RequestError::InvalidStep("a pinned entry needs a time to live")),
        Action::Incr { min, max, .. } if min > max => Err(RequestError::InvalidStep(
            "the lower bound of an increment is above its upper bound",
        )),
        Action::Put { value, .. } | Action::Append { value } | Action::SetRange { value, .. } => {
            check_value(value, limits)
        }
        Action::Rename { to, .. } => check_key(to, limits),
        Action::Get | Action::Delete | Action::Incr { .. } | Action::Expire { .. } => Ok(()),
    }
}
