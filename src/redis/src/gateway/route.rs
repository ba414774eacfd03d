//! Chooses the kind of request that carries a Redis command or `MULTI` block to the shard that holds its keys.
//!
//! A procedure, which the shard's leader executes, can express any command on one slot, but simpler requests cost less. [`choose`] picks
//! the cheapest form that can express the command:
//!
//! | command or block | route |
//! |---|---|
//! | one simple command | plain request |
//! | a short read of collections, or operations on strings that fit in one frame | query or transaction |
//! | anything else in one slot | procedure |
//! | keys in several slots | [gather](super::gather), which runs key by key and combines the replies |
//!
//! Every route but a gather is atomic. A gather is therefore chosen only for reads and unconditional writes, and only if the configuration
//! allows `cross_slot`. Any other command or block with keys in several slots has no route, and `choose` returns `None`. The
//! dispatcher refuses some gathers that write, depending on their client and database.
//!
//! The size of a command does not make it a gather. A request whose reply turns out to be too long has changed nothing, and is
//! [repeated](super::oversized) as a procedure.

use generation_mutants::{Mutant, active};
use generation_proto::submission::Submission;
use generation_proto::txn::{Compare, Step};

use super::shared::Shared;
use crate::command::{Command, Kind};
use crate::parser::Args;
use crate::plan::Place;
use crate::value::Protocol;

/// The most arguments of a query. The limit exists because a replica opens all keys of a query without yielding.
const MAX_QUERY_ARGUMENTS: usize = 1_024;

/// The cheapest kind of request that can express a command or block, provided that it is small enough.
#[derive(Clone, Copy)]
pub(super) enum Form<'a> {
    /// The steps of one command.
    Command,
    /// Steps that run if these comparisons hold.
    Transaction(&'a [Compare<'a>]),
    /// A command that is implemented as a function of its keys, such as a command on a collection.
    Function(Command, Args<'a>, Protocol),
    /// A command or block that only a procedure can express.
    Unit,
}

/// The properties of a command or block that decide its route.
#[derive(Clone, Copy)]
pub(super) struct Outline<'a> {
    /// The slot of all its keys; `None` if they have several.
    pub(super) slot: Option<u16>,
    pub(super) database: u8,
    pub(super) form: Form<'a>,
    /// Its steps on strings. Empty unless it consists only of such steps and they have been planned.
    pub(super) steps: &'a [Step<'a>],
    /// Whether it has only reads and unconditional writes, so that it may run key by key.
    pub(super) is_divisible: bool,
}

/// A route, with its slot.
pub(super) enum Route {
    /// A plain request, a query or a transaction.
    Request(Submission, u16),
    Procedure(u16),
    Gather,
}

/// Chooses the route. Returns `None` if the keys are in several slots and the command may not run key by key.
#[expect(clippy::inline_always, reason = "most callers have one form, which leaves one arm")]
#[inline(always)]
pub(super) fn choose(outline: Outline<'_>, shared: &mut Shared) -> Option<Route> {
    let may_gather = (outline.is_divisible || active(Mutant::ConditionGathered)) && shared.config.spans_slots();
    let Some(slot) = outline.slot else {
        return may_gather.then_some(Route::Gather);
    };
    let Outline { database, steps, .. } = outline;
    let frames = &mut shared.frames;
    let limits = &shared.context.limits;
    let request = match outline.form {
        Form::Command => frames.steps(Place::new(slot, database), steps, limits).ok(),
        Form::Transaction(compares) => frames
            .transaction(database, compares, steps, limits)
            .ok()
            .map(Submission::Frame),
        Form::Function(command, args, protocol) if command.spec().kind == Kind::Read => {
            short_query(command, args, protocol, database, shared)
        }
        Form::Function(..) | Form::Unit => None,
    };
    Some(match request {
        Some(request) => Route::Request(request, slot),
        None if may_gather && active(Mutant::LargeBlockGathered) => Route::Gather,
        None => Route::Procedure(slot),
    })
}

/// Builds the query for a read-only command. Returns `None` if its arguments are too many or too long, or include the empty key.
fn short_query(
    command: Command,
    args: Args<'_>,
    protocol: Protocol,
    database: u8,
    shared: &mut Shared,
) -> Option<Submission> {
    let max_bytes = shared.context.limits.max_txn_len();
    if args.len() > MAX_QUERY_ARGUMENTS || args.len_bytes() >= max_bytes || command.keys(args).any(<[u8]>::is_empty) {
        return None;
    }
    let frame = shared.frames.query(database, (command, args), protocol, max_bytes);
    frame.map(Submission::Frame)
}
