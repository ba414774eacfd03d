//! Finds out from the reply to a procedure what became of each of its units.
//!
//! A leader may end a procedure after any unit, and may lack the room to return the results. So an executed procedure can have units that
//! must be sent again, and units whose effect is unknown.

use generation_commands::procedure::out_of_memory;
use generation_commands::procedure::program::UnitResult;
use generation_proto::procedure::ProcedureReply;
use generation_proto::txn::Outcome;
use generation_proto::{Reply, Status};

use crate::plan::error_of;
use crate::value::Error;

/// What became of one unit of a procedure.
#[derive(Debug)]
pub(crate) enum UnitOutcome<'r> {
    Result(UnitResult<'r>),
    /// The shard has refused it.
    Refused(Error),
    /// It has had no effect, and is to be sent again.
    NotRun,
    /// It may have had an effect, and its result is not known.
    Forgotten,
}

/// The outcomes of an executed procedure's units, in their order. It does not end.
pub(crate) fn outcomes<'r>(reply: &Reply<'r>) -> impl Iterator<Item = UnitOutcome<'r>> + use<'r> {
    let procedure = ProcedureReply::decode(reply.body).unwrap_or(ProcedureReply {
        applied: u16::MAX,
        refusal: Some(Outcome::TooLarge),
        results: None,
    });
    // Without its results, a procedure that has written nothing is as good as not run.
    let is_void = procedure.results.is_none() && reply.meta.version == 0 && procedure.applied != u16::MAX;
    let mut results = procedure.results.unwrap_or_default();
    let explained = lack_of_room(reply);
    (0..).map(
        move |place: usize| match (place.cmp(&procedure.applied.into()), procedure.refusal) {
            (std::cmp::Ordering::Less, _) if is_void => UnitOutcome::NotRun,
            (std::cmp::Ordering::Less, _) => {
                UnitResult::take(&mut results).map_or(UnitOutcome::Forgotten, UnitOutcome::Result)
            }
            (std::cmp::Ordering::Equal, Some(reason)) if place == 0 || !is_void => {
                UnitOutcome::Refused(explained.clone().unwrap_or_else(|| error_of(reason)))
            }
            (std::cmp::Ordering::Equal, None) => {
                UnitResult::take(&mut results).map_or(UnitOutcome::NotRun, UnitOutcome::Result)
            }
            _ => UnitOutcome::NotRun,
        },
    )
}

/// The error for a write that was executed and did not fit, if its leader has said why.
#[inline]
pub(crate) fn lack_of_room(reply: &Reply<'_>) -> Option<Error> {
    let reason = reply.options.message?;
    matches!(reply.meta.status()?, Status::Ok | Status::OutOfMemory).then(|| out_of_memory(reason).into())
}
