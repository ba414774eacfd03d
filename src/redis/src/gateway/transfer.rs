//! Sends the requests of a `MOVE` or `COPY` between shards through its connection's pipeline.

use generation_proto::txn::{Action, Step};

use super::pipeline::{Entry, Pipeline};
use super::queries;
use super::render::Render;
use super::shared::Shared;
use crate::procedure::transfer::{Next, Transfer};
use crate::value::Value;

/// Takes the reply that the pipeline has, and adds the next request. Returns the command's reply, once that is known.
pub(super) fn advance(transfer: &mut Transfer, pipeline: &mut Pipeline, shared: &mut Shared) -> Option<Value<'static>> {
    loop {
        let entry = match transfer.advance(|| pipeline.take_first(), &shared.context)? {
            Next::Done(reply) => return Some(reply),
            Next::Run(unit, place) => queries::procedure(unit, place, shared),
            Next::ReadVersion(key, place) => {
                let (read, limits) = ([Step::new(&key, Action::Get)], &shared.context.limits);
                let frame = shared.frames.transaction(place.database, &[], &read, limits);
                frame.map(|frame| Entry::of_request(frame.into(), Render::Version, place))
            }
        };
        match entry {
            Ok(entry) => pipeline.push(entry),
            Err(error) => pipeline.push_reply(&error.into()),
        }
    }
}
