//! The request of a command that runs as a function on its keys: a query if it only reads, and otherwise a procedure.

use generation_commands::procedure::program::Unit;
use generation_commands::procedure::query;
use generation_proto::Operation;
use generation_proto::submission::Submission;

use super::pipeline::{Entry, Pipeline};
use super::render::Render;
use super::route::{self, Form, Outline, Route};
use super::shared::Shared;
use crate::command::Command;
use crate::parser::Args;
use crate::plan::Place;
use crate::value::Protocol;

/// Makes a procedure of a query that was [too long](query::is_long) for one.
#[cold]
pub(super) fn make_procedure(pipeline: &mut Pipeline, seq: u64, request: &Submission, shared: &Shared) {
    let operation = request.decode(&shared.context.limits).map(|request| request.operation);
    let (Some(entry), Ok(Operation::Query(read))) = (pipeline.get_mut(seq), operation) else {
        unreachable!("invariant: the entry is a query that was encoded here");
    };
    let unit = query::unit_of(read.program, entry.database);
    pipeline.make_procedure(seq, unit);
}

/// The entry for a command whose keys have been checked, and are in this slot of this database.
pub(super) fn entry(command: Command, args: Args<'_>, place: Place, protocol: Protocol, shared: &mut Shared) -> Entry {
    let outline = Outline {
        slot: Some(place.slot),
        database: place.database,
        form: Form::Function(command, args, protocol),
        steps: &[],
        is_divisible: false,
    };
    if let Some(Route::Request(query, _)) = route::choose(outline, shared) {
        return Entry::of_request(query, Render::Query, place);
    }
    procedure(shared.unit(place.database, command, args), place, shared)
}

/// The entry for a unit in this slot of this database. A long one travels as a parcel.
#[inline]
pub(super) fn procedure(mut unit: Unit, place: Place, shared: &mut Shared) -> Entry {
    if unit.is_parcel() || unit.len_bytes() > Unit::MAX_WHOLE_BYTES {
        unit.make_parcel(shared.draw_name());
    }
    Entry::of_procedure(unit, place)
}
