//! Sends the requests of a `MOVE` or `COPY` between shards through its connection's pipeline.

use generation_commands::procedure::transfer::{Next, Transfer};

use super::pipeline::Pipeline;
use super::queries;
use super::shared::Shared;
use crate::value::Value;

/// Takes the reply that the pipeline has, and adds the next request. Returns the command's reply, once that is known.
pub(super) fn advance(transfer: &mut Transfer, pipeline: &mut Pipeline, shared: &mut Shared) -> Option<Value<'static>> {
    loop {
        match transfer.advance(|| pipeline.take_first(), &shared.context)? {
            Next::Done(reply) => return Some(reply),
            Next::Run(unit, place) => pipeline.push(queries::procedure(unit, place, shared)),
        }
    }
}
