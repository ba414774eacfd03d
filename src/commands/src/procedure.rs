//! A *procedure* is what a shard's leader runs on its own state: one connection's scripts, blocks and writes for one slot,
//! or for several slots of the shard in turn, or a batch of single commands for the shard.
//!
//! It is a list of *units*. Each is one command, block or script, and takes effect as a whole, with versions and events of its own. The
//! leader may stop after any unit, and the gateway then sends the rest again.
//!
//! Not here: when a procedure runs, how its effects are logged, and who may use which key. Those are the node's, behind [`Draft`].

pub mod calls;
mod element;
pub mod events;
pub mod follower;
pub mod moves;
pub mod numbered;
pub mod parcels;
pub mod program;
mod publish;
pub mod query;
mod run;
#[cfg(test)]
mod tests;
pub mod timing;
pub mod transfer;
mod uses;

use std::rc::Rc;

use generation_proto::txn::{Outcome, Program, Step, StepResult, Txn, TxnReply};
use generation_proto::{Limits, Status};

pub use self::element::ElementChange;
use self::program::UnitResult;
pub use self::program::{
    Member, batch_len, commands_in, is_followers, is_retry, parcel_bytes, program_of_load, program_of_load_piece,
    spans_slots,
};
pub use self::query::{Answered, Unanswered, answer};
pub use self::run::BRIEF_REPLY_BYTES;
pub use self::run::{Finished, Run, Runner};
pub use self::uses::{
    Use, command_of_operation, command_of_query, command_of_transaction, may_write, units_in, visit_some_uses,
    visit_uses,
};
pub use crate::collections::waiting::Awaited;
pub use crate::collections::{Access, Clock, Element, Held, Keyspace, Setting};
pub use crate::rope::LongString;
pub use crate::value::{EMPTY_KEY, out_of_memory};

/// A request for the keys of an unsharded database.
#[derive(Debug, Clone, Copy)]
pub struct Listing<'a> {
    /// The database.
    pub database: u8,
    /// The caller must be allowed to read all keys that begin with it. Only those are listed.
    pub prefix: &'a [u8],
    /// A cursor and about how many keys to look at from there.
    pub page: (u32, usize),
}

/// The state that a procedure runs on. Nobody else sees its writes until the node has committed them.
///
/// An error is the text of a Redis error reply. It ends the current unit, which is then discarded.
pub trait Draft {
    /// Runs a transaction as a part of the current unit, and returns the body of its reply.
    fn execute(&mut self, database: u8, txn: Txn<'_>) -> Result<&[u8], String>;

    /// Runs a step that is within `limits`, as a transaction of only that step does. The inner error is why that aborts.
    fn step(
        &mut self,
        database: u8,
        step: &Step<'_>,
        limits: &Limits,
    ) -> Result<Result<StepResult<'_>, Outcome>, String> {
        let program = Program {
            continue_on_error: true,
            then: std::slice::from_ref(step),
            ..Program::default()
        };
        let mut buffer = bytes::BytesMut::new();
        let txn = program
            .build_spanning(limits, &mut buffer)
            .map_err(|error| stopped(&error))?;
        let reply = TxnReply::decode(self.execute(database, txn)?).map_err(|error| stopped(&error))?;
        let reason = reply.abort.map_or(Outcome::TooLarge, |abort| abort.reason);
        Ok(reply.results.first().copied().ok_or(reason))
    }

    /// About how many bytes the last step has copied or hashed to write into a string, beside those that it was given.
    fn edit_bytes(&self) -> usize {
        0
    }

    /// Runs a step that adds a piece to what the last one has written, and so needs no rights of its own.
    fn continue_step(&mut self, database: u8, step: &Step<'_>) -> Result<StepResult<'static>, String>;

    /// A key's string as the current unit sees it, if it has one. Later writes do not change it.
    fn share(&mut self, database: u8, key: &[u8]) -> Result<Option<Rc<dyn LongString>>, String>;

    /// Calls `run` with some keys as the current unit sees them, each given with its database and with what the caller must be allowed.
    /// Its edits are a part of that unit.
    fn with_keys(&mut self, keys: &[(u8, &[u8], Access)], run: &mut dyn FnMut(&mut dyn Keyspace))
    -> Result<(), String>;

    /// [`Draft::with_keys`] for one key that `run` only describes, which does not count as a use.
    fn inspect_key(&mut self, database: u8, key: &[u8], run: &mut dyn FnMut(&mut dyn Keyspace)) -> Result<(), String> {
        self.with_keys(&[(database, key, Access::Read)], run)
    }

    /// Visits keys as the current unit sees them, each with the code of its kind or 0. Returns the next cursor, 0 at the end, and how many entries it has looked at.
    fn list(&mut self, listing: Listing<'_>, visit: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String>;

    /// Whether the procedure's caller may run a transaction, in whichever slot.
    fn permits(&self, database: u8, txn: Txn<'_>) -> bool;

    /// Whether the procedure has come with its caller's grants for a database.
    fn covers(&self, database: u8) -> bool;

    /// Checks that the procedure's caller may publish on a channel.
    fn check_publish(&mut self, database: u8, channel: &[u8]) -> Result<(), String>;

    /// Checks that the procedure's caller may empty a database, and logs that it does.
    fn admit_flush(&mut self, database: u8) -> Result<(), String>;

    /// Whether the procedure runs in the term that a reply to `WATCH` has named.
    fn is_in_term(&self, _term_id: u64) -> bool {
        false
    }

    /// Whether a key may have been written by a log entry after `index`, also if it has gone since.
    fn may_be_written_after(&self, _database: u8, _key: &[u8], _index: u64) -> bool {
        true
    }

    /// Whether a unit can run at once in another slot than the procedure's: the shard has that slot, and no long unit has locked it.
    fn admit_slot(&self, _slot: u16) -> bool {
        false
    }

    /// Makes the current unit a batch's member. Returns whether its slot is [admitted](Self::admit_slot).
    fn admit_member(&mut self, _member: Member) -> bool {
        false
    }

    /// Executes a step of a move between shards as a part of the current unit, and returns its reply.
    fn move_step(&mut self, database: u8, step: moves::MoveStep<'_>) -> Result<i64, String>;

    /// Lets the current unit use the reserve above a quota, so that a full queue can be drained.
    fn admit_to_reserve(&mut self) {}

    /// Makes the current unit a [follower]'s. It may use only databases that are followed, and finds their expired keys too.
    fn act_as_follower(&mut self) {}

    /// Whether the current unit is a follower's.
    fn is_follower(&self) -> bool {
        false
    }

    /// Ends the current unit. Later ones see its writes.
    fn keep(&mut self) -> Result<(), String>;

    /// Forgets the writes of the current unit.
    fn discard(&mut self);

    /// Whether the unit that was discarded is to run again later, so that the procedure ends before it.
    fn is_deferred(&self) -> bool {
        false
    }

    /// Whether the units so far should be logged before another one runs.
    fn is_full(&self) -> bool;

    /// Whether the current unit has written enough for one slice.
    fn wants_pause(&self) -> bool {
        false
    }
}

/// The error for a unit that has exceeded a limit.
pub fn stopped(reason: &dyn std::fmt::Display) -> String {
    format!("ERR the script or block was stopped and has changed nothing: {reason}")
}

/// What became of a procedure's units and of their steps, each status once. An error that has no status of its own is `InvalidArgument`.
pub fn statuses(mut results: &[u8]) -> Vec<Status> {
    let mut statuses = Vec::new();
    let mut add = |status| {
        if !statuses.contains(&status) {
            statuses.push(status);
        }
    };
    while let Some(result) = UnitResult::take(&mut results) {
        match result {
            UnitResult::Transaction(body) => TxnReply::statuses(body).for_each(&mut add),
            UnitResult::Reply(reply) | UnitResult::Published { reply, .. } => add(status_of(reply)),
            UnitResult::NeedsFullProcedure
            | UnitResult::NeedsSlot(_)
            | UnitResult::NeedsCounts(_)
            | UnitResult::NeedsPiece(_)
            | UnitResult::Piece(_) => {}
        }
    }
    statuses
}

fn status_of(reply: &[u8]) -> Status {
    match reply.strip_prefix(b"-") {
        None => Status::Ok,
        Some(error) if error.starts_with(b"OOM ") => Status::OutOfMemory,
        Some(error) if error.starts_with(b"NOPERM ") => Status::PermissionDenied,
        Some(_) => Status::InvalidArgument,
    }
}
