//! Answers `GET` and `MGET` with nil while the only copy of a cache's shard has failed.
//!
//! The value may yet return. So such a [failure miss](Outage::is_miss) is invalidated at once for a client that tracks keys, and is not given
//! to a block, nor to a client that watches keys, whose next block could overwrite a value that it has not seen.

use generation_proto::outage::Outage;
use generation_proto::submission::Submission;
use generation_proto::{Opcode, Operation, Reply};

use super::Connection;
use crate::gateway::pipeline::{Class, State};
use crate::gateway::render::Render;
use crate::gateway::shared::Shared;
use crate::plan::Shape;
use crate::scheduler::Owner;
use crate::value::Value;

fn allows_miss(refusal: &Reply<'_>) -> bool {
    Outage::of(&refusal.meta).is_some_and(|outage| outage.is_miss)
}

impl Connection {
    /// Whether a refused read does not wait for its shard. A `Get` never does, because its node has counted it as a miss.
    pub(in crate::gateway) fn ends_in_outage(&self, owner: Owner, refusal: &Reply<'_>) -> bool {
        allows_miss(refusal)
            && (refusal.opcode == Opcode::Get.code()
                || matches!(owner, Owner::Entry(seq) if self.shape_of_miss(seq).is_some()))
    }

    /// The shape of an entry's reply, if that may be a failure miss.
    fn shape_of_miss(&self, seq: u64) -> Option<Shape> {
        let entry = self.pipeline.get(seq)?;
        let client = &self.client;
        let Render::Command(shape @ (Shape::Value | Shape::ValueOrNil | Shape::Values)) = entry.render else {
            return None;
        };
        // The client of a native command gets the error, as for all other commands.
        let is_plain =
            client.native.is_none() && client.transaction.watches().is_empty() && !client.gathers.has_block();
        (entry.class == Class::Read && is_plain).then_some(shape)
    }

    /// Answers a refused entry as a failure miss, if it is one. Returns whether it did.
    #[cold]
    pub(super) fn finish_as_miss(
        &mut self,
        seq: u64,
        request: &Submission,
        refusal: &Reply<'_>,
        shared: &mut Shared,
    ) -> bool {
        let Some(shape) = self.shape_of_miss(seq).filter(|_| allows_miss(refusal)) else {
            return false;
        };
        let keys: Vec<&[u8]> = match request.decode(&shared.context.limits).map(|request| request.operation) {
            Ok(Operation::Get { key }) => vec![key],
            Ok(Operation::TxnRead(txn)) => txn.then().map(|step| step.key).collect(),
            _ => return false,
        };
        if refusal.opcode != Opcode::Get.code() {
            shared.failure_misses += keys.len() as u64;
        }
        let entry = self.pipeline.get(seq).expect("invariant: it has a shape");
        let database = entry.database;
        let next = entry.next;
        let min_index = entry.min_index;
        for key in &keys {
            shared.messages.tracking_mut().refuse(self.client.id, database, key);
        }
        if let Some(next) = self.pipeline.get_mut(next) {
            // What the reads before it have seen is not known, so a read that overlaps it is repeated.
            next.min_index = if matches!(next.state, State::Started) {
                u64::MAX
            } else {
                min_index
            };
        }
        let nil = match shape {
            Shape::Values => Value::Array(vec![Value::Nil; keys.len()]),
            _ => Value::Nil,
        };
        self.finish(seq, &nil, shared);
        true
    }
}
