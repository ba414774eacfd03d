//! The request of a command that runs as a function on its keys: a query if it only reads, and otherwise a job.

use generation_proto::collection::Query;
use generation_proto::limits::MAX_BATCH;

use super::pipeline::Entry;
use super::render::Render;
use super::shared::{Leaders, Shared};
use crate::command::{Command, Kind};
use crate::job::program::Unit;
use crate::job::{NEEDS_UPGRADE, query};
use crate::parser::Args;
use crate::value::{Error, Protocol};

/// The entry for a command whose keys have been checked, and are in this slot of this database.
pub(super) fn entry(
    (command, args): (Command, Args<'_>),
    (slot, database): (u16, u8),
    protocol: Protocol,
    shared: &mut Shared,
) -> Result<Entry, Error> {
    if shared.leaders == Leaders::RunTransactions {
        return Err(Error::new(NEEDS_UPGRADE));
    }
    if command.spec().kind == Kind::Read && args.len() <= MAX_BATCH {
        let (program, mut keys) = (query::program(args, protocol), Vec::new());
        // Its keys are in it twice.
        if 2 * program.len() < shared.context.limits.max_txn_len() {
            let frame = shared
                .frames
                .query(database, Query::new(command.keys(args), &program, &mut keys));
            return Ok(Entry::of_request(frame.into(), Render::Query, (slot, database)));
        }
    }
    let mut unit = Unit::command(database);
    unit.add_command(command, args);
    Entry::of_job(unit, (slot, database))
}
