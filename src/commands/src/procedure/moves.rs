//! The steps of a `MOVE` between two shards. Each is an item of a block, and is answered with a number.
//!
//! ```text
//!         from the gateway                                                from the source's leader, after a timeout
//! target  Check ─┐                       ┌─▶ RESTORE, Arrive ─┐           Cancel ─┐
//! source         └─▶ Lock ─▶ Open, DUMP ─┘                    └─▶ Unlock          └─▶ Unlock
//! ```
//!
//! # Invariants
//! - The target's log decides: a move has taken place exactly if its `Arrive` is there.
//! - The source key is locked from before that until it is deleted, or until the move can no longer arrive.
//! - `Cancel` makes every move fail to arrive whose `Check` came before it.
//!
//! # Format
//! A step is a u64 id, the key as a string, u8 action, and three u64 with the action's fields or 0.

use bytes::Buf as _;
use generation_proto::keyspace::DATABASES;

use super::program::{Asks, ProgramWriter, Unit, UnitResult, put_string, take_string};
use crate::number::parse_i64;
use crate::plan::Place;
use crate::value::Protocol;

/// The error of a step whose move has been cancelled. Gateways compare it, so it is protocol between releases.
pub const CANCELLED: &str = "TRYAGAIN The command was not executed: the move of its key was interrupted";

/// The reply of `Check` for a key that exists, and of `Lock` for one that does not.
pub const REFUSED: i64 = -1;

/// The action of a [`MoveStep`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Returns the target's count of cancellations.
    Check,
    /// Locks the source key, and returns its shard.
    Lock {
        /// The destination of the key.
        target: Place,
        /// The time for a short value's move, after which the source's leader ends it.
        timeout_ms: u32,
    },
    /// Lets the rest of its block read the locked key. Returns whether that is pinned.
    Open,
    /// Records that its block has written the key at the target.
    Arrive {
        /// The reply to `Lock`.
        source_shard: u16,
        /// The reply to `Check`.
        cancellations: u64,
        /// The reply to `Open`.
        is_pinned: bool,
    },
    /// Keeps the move from arriving, unless it has. Returns whether it has.
    Cancel {
        /// The reply to `Lock`.
        source_shard: u16,
    },
    /// Ends the lock, if this move still has it. Returns whether it had.
    Unlock {
        /// The source key is to be deleted.
        has_arrived: bool,
    },
    /// Gives the write of its block the keyspace event of `COPY`.
    Copied,
}

/// One step of a move, in the database of its block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveStep<'a> {
    /// The random name of the move.
    pub id: u64,
    /// The key that is moved.
    pub key: &'a [u8],
    /// The action.
    pub action: Action,
}

impl<'a> MoveStep<'a> {
    /// The block that begins with this step.
    pub(super) fn unit(self, database: u8) -> Unit {
        let mut unit = Unit::block(database, database, &[]);
        unit.add_move_step(|out| self.encode(out));
        unit
    }

    /// The program that has only this step.
    pub fn program(self, database: u8) -> Vec<u8> {
        let mut program = ProgramWriter::default();
        program.add(&self.unit(database), false);
        program.finish(Protocol::Resp2, Asks::default())
    }

    /// The number in the results of such a [program](Self::program), unless it has failed.
    pub fn result(mut results: &[u8]) -> Option<i64> {
        let UnitResult::Reply(reply) = UnitResult::take(&mut results)? else {
            return None;
        };
        parse_i64(reply.strip_prefix(b"*1\r\n:")?.trim_ascii_end())
    }

    /// The keyspace event that replaces those of its block, given its reply.
    pub(super) const fn event(self, reply: i64) -> Option<&'static str> {
        match self.action {
            Action::Arrive { .. } => Some("move_to"),
            Action::Unlock { has_arrived: true } if reply == 1 => Some("move_from"),
            Action::Copied => Some("copy_to"),
            _ => None,
        }
    }

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let (code, fields): (u8, [u64; 3]) = match self.action {
            Action::Check => (0, [0; 3]),
            Action::Lock { target, timeout_ms } => (1, [target.slot.into(), target.database.into(), timeout_ms.into()]),
            Action::Open => (2, [0; 3]),
            Action::Arrive {
                source_shard,
                cancellations,
                is_pinned,
            } => (3, [source_shard.into(), cancellations, is_pinned.into()]),
            Action::Cancel { source_shard } => (4, [source_shard.into(), 0, 0]),
            Action::Unlock { has_arrived } => (5, [has_arrived.into(), 0, 0]),
            Action::Copied => (6, [0; 3]),
        };
        out.extend(self.id.to_le_bytes());
        put_string(out, self.key);
        out.push(code);
        out.extend(fields.into_iter().flat_map(u64::to_le_bytes));
    }

    pub(super) fn decode(mut rest: &'a [u8]) -> Option<Self> {
        let id = rest.try_get_u64_le().ok()?;
        let key = take_string(&mut rest)?;
        let code = rest.try_get_u8().ok()?;
        let [first, second, third] = <[_; 3]>::try_from(rest.as_chunks().0).ok()?.map(u64::from_le_bytes);
        let action = match code {
            0 => Action::Check,
            1 => Action::Lock {
                target: Place {
                    slot: first.try_into().ok()?,
                    database: second.try_into().ok().filter(|number| *number < DATABASES)?,
                },
                timeout_ms: third.try_into().ok()?,
            },
            2 => Action::Open,
            3 => Action::Arrive {
                source_shard: first.try_into().ok()?,
                cancellations: second,
                is_pinned: third != 0,
            },
            4 => Action::Cancel {
                source_shard: first.try_into().ok()?,
            },
            5 => Action::Unlock {
                has_arrived: first != 0,
            },
            6 => Action::Copied,
            _ => return None,
        };
        Some(Self { id, key, action })
    }
}
