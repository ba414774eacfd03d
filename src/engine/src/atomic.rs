//! Log operations on several entries: transactions, the steps of a deletion by prefix, and the effects of procedures.
//!
//! A transaction's body and every [`Answer`] have the layout of the client protocol (`PROTOCOL.md`), so a node copies them between
//! frames and the log without re-encoding. A body from a disk or a peer need only be well formed ([`Program::parse`]):
//! replay depends on no limit or rule for requests.
//!
//! # Format
//! After the code, flags and session of [`crate::batch`], little-endian:
//! ```text
//! 5 Txn           u8 database, i64 lead_ms, u32 max_value_len, u32 max_len, u32 body length, body
//! 6 DeletePrefix  u8 database, u8 flags (1 dry run, 2 confined: from format 8, 4 found: from format 12), u16 limit,
//!                 u64 cursor, u16 prefix length, prefix; if found: u64 next cursor or 0, u16 count, count u64 hashes
//! 7, 8 Effects    as drawn in `effects`
//! ```
//!
//! Not here: what they do (`shard::txn`, `shard::prefix`, `shard::flush`).

pub(crate) mod answer;
pub(crate) mod effects;
mod growth;
#[cfg(test)]
mod tests;

pub use answer::Answer;
pub use effects::{Effects, EffectsWriter, MAX_EFFECTS, Scope, Stage};

use generation_proto::txn::{Action, Body as Program, Outcome as StepOutcome, Step, StepResult};

use crate::codec::{Reader, code};
use crate::config::{DATABASES, MAX_KEY_BYTES};
use crate::sequence::SessionWrite;

/// Most comparisons and steps in one transaction.
pub const MAX_STEPS: usize = Program::MAX_STEPS;

/// Most entries that one step of a deletion by prefix examines.
pub const MAX_PREFIX_STEP: u16 = 4096;

/// Most keys of a shard that watchers are told of one by one when their database is flushed.
pub const MAX_NOTIFIED_BY_FLUSH: u16 = 2048;

/// The most that an operation takes in an entry beside its session and its body or prefix.
const OVERHEAD: usize = 21;

/// An operation that takes effect as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Atomic<'a> {
    /// What to do.
    pub request: Request<'a>,
    /// The database of its keys.
    pub database: u8,
    /// Its number in its client's session.
    pub session: Option<SessionWrite>,
}

/// See [`Atomic`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request<'a> {
    /// A transaction.
    Txn(Txn<'a>),
    /// One step of a deletion by prefix.
    DeletePrefix(DeletePrefix<'a>),
    /// What a procedure did at the leader. Each effect names its own database.
    Effects(Effects<'a>),
}

/// A transaction, with what it needs to know of the node that accepted it. Every replica thus decides alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Txn<'a> {
    /// Comparisons and steps.
    pub program: Program<'a>,
    /// By how much shard time is ahead of the wall clock, by which expiry times are given and returned.
    pub lead_ms: i64,
    /// The longest value that a step may leave.
    pub max_value_len: u32,
    /// The longest answer, and the most bytes of values that the steps may build.
    pub max_len: u32,
}

/// What steps need to know of the node that accepted them.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// As [`Txn::lead_ms`].
    pub lead_ms: i64,
    /// As [`Txn::max_value_len`].
    pub max_value_len: u32,
    /// As [`Txn::max_len`].
    pub max_len: u32,
}

impl Bounds {
    /// For effects, which the leader has checked.
    pub(crate) const NONE: Self = Self {
        lead_ms: 0,
        max_value_len: u32::MAX,
        max_len: u32::MAX,
    };
}

impl From<&Txn<'_>> for Bounds {
    fn from(txn: &Txn<'_>) -> Self {
        Self {
            lead_ms: txn.lead_ms,
            max_value_len: txn.max_value_len,
            max_len: txn.max_len,
        }
    }
}

/// The database and the bounds of a step that runs by itself.
#[derive(Debug, Clone, Copy)]
pub struct StepContext {
    /// The database of its keys.
    pub database: u8,
    /// The clock and the limits of the node that accepted it.
    pub bounds: Bounds,
}

/// Examines the entries from `cursor` on, in hash order, and deletes those with the prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeletePrefix<'a> {
    /// Empty for all keys.
    pub prefix: &'a [u8],
    /// As [`crate::Cursor`].
    pub cursor: u64,
    /// Entries to examine, from 1 to [`MAX_PREFIX_STEP`].
    pub limit: u16,
    /// Counts and deletes nothing.
    pub dry_run: bool,
    /// Examines only the entries of its database, and may be a [flush](Self::is_flush). Only logs of formats 5 to 7
    /// have a step without it.
    pub is_confined: bool,
    /// The keys that the leader has found from `cursor` on. The step then examines only those.
    pub found: Option<Found<'a>>,
}

/// The result of [`Shard::find_deleted`](crate::Shard::find_deleted). A replica needs no index of its keys to follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found<'a> {
    /// The hashes of the keys, ascending and little-endian. They are at most the step's limit.
    pub(crate) hashes: &'a [[u8; 8]],
    /// The cursor at which the search has ended, or 0 if it has reached the end of the shard.
    pub(crate) next: u64,
}

impl<'a> Found<'a> {
    pub(crate) fn hashes(self) -> impl Iterator<Item = u64> {
        self.hashes.iter().copied().map(u64::from_le_bytes)
    }

    const fn len_bytes(self) -> usize {
        10 + size_of_val(self.hashes)
    }

    fn is_valid(self, limit: u16) -> bool {
        self.hashes.len() <= limit.into() && self.hashes().is_sorted_by(|a, b| a < b)
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend(self.next.to_le_bytes());
        out.extend((self.hashes.len() as u16).to_le_bytes());
        out.extend_from_slice(self.hashes.as_flattened());
    }

    fn decode(reader: &mut Reader<'a>) -> Option<Self> {
        let next = reader.u64()?;
        let count = reader.u16()?;
        let (hashes, _) = reader.take(8 * usize::from(count))?.as_chunks();
        Some(Self { hashes, next })
    }
}

impl DeletePrefix<'_> {
    /// Whether it empties its database at once, whatever its limit.
    pub const fn is_flush(&self) -> bool {
        self.is_confined && self.prefix.is_empty() && self.cursor == 0 && !self.dry_run
    }
}

impl<'a> Atomic<'a> {
    /// The most positions of its log entry that it takes: each change has a version of its own.
    pub fn positions(&self) -> usize {
        match &self.request {
            Request::Txn(txn) => txn.program.most_changes().max(1),
            Request::DeletePrefix(step) if step.is_flush() => MAX_NOTIFIED_BY_FLUSH.into(),
            Request::DeletePrefix(step) => step.limit.into(),
            Request::Effects(effects) => effects.changes().max(1),
        }
    }

    /// The most bytes that it takes in an entry, beside code, flags and session.
    pub fn len_bytes(&self) -> usize {
        OVERHEAD
            + match &self.request {
                Request::Txn(txn) => txn.program.bytes().len(),
                Request::DeletePrefix(step) => step.prefix.len() + step.found.map_or(0, Found::len_bytes),
                Request::Effects(effects) => effects.len_bytes(),
            }
    }

    /// The first key of a transaction.
    pub fn first_key(&self) -> Option<&'a [u8]> {
        match &self.request {
            Request::Txn(txn) => txn.program.keys().next(),
            Request::DeletePrefix(_) | Request::Effects(_) => None,
        }
    }

    /// The longest its answer can be without values.
    pub(crate) fn bare_answer_len(&self) -> usize {
        match &self.request {
            Request::Txn(txn) => answer::bare_len(txn.program.most_steps()),
            Request::DeletePrefix(_) => answer::DELETED_LEN,
            Request::Effects(_) => answer::bare_len(0),
        }
    }

    /// By how much shard time is ahead of the wall clock; 0 if its answer has no times.
    pub(crate) const fn lead_ms(&self) -> i64 {
        match &self.request {
            Request::Txn(txn) => txn.lead_ms,
            Request::DeletePrefix(_) | Request::Effects(_) => 0,
        }
    }

    /// Whether its fields are in range.
    pub(crate) fn is_valid(&self) -> bool {
        self.database < DATABASES
            && match &self.request {
                Request::Txn(_) => true,
                Request::Effects(_) => self.database == 0,
                Request::DeletePrefix(step) => {
                    (1..=MAX_PREFIX_STEP).contains(&step.limit)
                        && step.prefix.len() <= MAX_KEY_BYTES
                        && step
                            .found
                            .is_none_or(|found| step.is_confined && found.is_valid(step.limit))
                }
            }
    }

    pub(crate) const fn code(&self) -> u8 {
        match self.request {
            Request::Txn(_) => code::TXN,
            Request::DeletePrefix(_) => code::DELETE_PREFIX,
            Request::Effects(Effects {
                stage: Stage::Checked, ..
            }) => code::EFFECTS,
            Request::Effects(_) => code::STAGED_EFFECTS,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.database);
        match &self.request {
            Request::Txn(txn) => {
                let body = txn.program.bytes();
                out.extend(txn.lead_ms.to_le_bytes());
                for len in [txn.max_value_len, txn.max_len, body.len() as u32] {
                    out.extend(len.to_le_bytes());
                }
                out.extend_from_slice(body);
            }
            Request::DeletePrefix(step) => {
                out.push(
                    u8::from(step.dry_run) | u8::from(step.is_confined) << 1 | u8::from(step.found.is_some()) << 2,
                );
                out.extend(step.limit.to_le_bytes());
                out.extend(step.cursor.to_le_bytes());
                out.extend((step.prefix.len() as u16).to_le_bytes());
                out.extend_from_slice(step.prefix);
                if let Some(found) = step.found {
                    found.encode(out);
                }
            }
            Request::Effects(effects) => effects.encode(out),
        }
    }

    pub(crate) fn decode(code: u8, session: Option<SessionWrite>, reader: &mut Reader<'a>) -> Option<Self> {
        let database = reader.u8()?;
        let request = if code == code::TXN {
            let lead_ms = reader.i64()?;
            let max_value_len = reader.u32()?;
            let max_len = reader.u32()?;
            let len = reader.u32()?;
            Request::Txn(Txn {
                program: Program::parse(reader.take(len as usize)?)?,
                lead_ms,
                max_value_len,
                max_len,
            })
        } else if code != code::DELETE_PREFIX {
            Request::Effects(Effects::decode(reader, code == code::STAGED_EFFECTS)?)
        } else {
            let flags = reader.u8().filter(|flags| *flags <= 7)?;
            let limit = reader.u16()?;
            let cursor = reader.u64()?;
            let len = reader.u16()?;
            Request::DeletePrefix(DeletePrefix {
                prefix: reader.take(len.into())?,
                cursor,
                limit,
                dry_run: flags & 1 != 0,
                is_confined: flags & 2 != 0,
                found: if flags & 4 == 0 {
                    None
                } else {
                    Some(Found::decode(reader)?)
                },
            })
        };
        let atomic = Self {
            request,
            database,
            session,
        };
        atomic.is_valid().then_some(atomic)
    }
}
