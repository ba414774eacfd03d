//! Lets the steps of a batch share a request.
//!
//! A *group* is some steps of one kind on different keys of one shard. It travels as one `MultiGet`, `MultiPut` or `MultiDelete`. Shards do
//! not share a request, because its reply waits for its last key, and a shard that has failed would leave the others' writes in doubt.
//!
//! The node refuses such a request whole if it refuses one key, and the result for a key has no room for a reason or a delay. So a step
//! that has had no effect is sent again alone, unless its result is all that it would get. That gives it its own permission, retries and
//! error.

use std::collections::BTreeMap;

use bytes::BytesMut;
use generation_proto::outage::Outage;
use generation_proto::reply::{MultiResult, ReplyError};
use generation_proto::request::{Item, ItemList, KeyList};
use generation_proto::retry::Attempt;
use generation_proto::{Condition, Opcode, Operation, Reply, ReplyMeta, ReplyOptions, RequestOptions, Status};
use tokio::time::Instant;

use super::Verb;
use super::step::Step;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::pipe::Answer;

/// The most bytes of keys and values in a group of several steps.
const MAX_BYTES: usize = 1 << 20;

const _: () = assert!(
    MAX_BYTES + super::MAX_OPERATIONS * ItemList::ITEM_OVERHEAD < generation_proto::limits::MIN_FRAME_LIMIT,
    "a group fits a frame under any limits"
);

/// The operations for which the protocol has a request with several keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Get,
    Put,
    PutIfAbsent,
    Delete,
}

impl Kind {
    /// `None` for a step that needs a request of its own. One under an idempotency key has a session, and a receipt of its own.
    const fn of(step: &Step) -> Option<Self> {
        match (step.verb, step.options.condition) {
            _ if step.extended.is_some() || step.options.session.is_some() => None,
            (Verb::Get, Condition::None) => Some(Self::Get),
            (Verb::Put, Condition::None) => Some(Self::Put),
            (Verb::Put, Condition::IfAbsent) => Some(Self::PutIfAbsent),
            // If an only copy fails, a delete is repeated. A key's result in a group would not show that cause of its doubt.
            (Verb::Delete, Condition::None) if !step.has_one_copy => Some(Self::Delete),
            _ => None,
        }
    }
}

/// The steps of one request.
#[derive(Debug, Default)]
pub(super) struct Group {
    places: Vec<usize>,
    /// The length of their keys and values.
    len_bytes: usize,
}

/// Divides some steps, which have different keys, into groups.
pub(super) fn form(steps: &[Step], places: impl Iterator<Item = usize>) -> Vec<Group> {
    let mut groups = Vec::new();
    let mut open = BTreeMap::<_, Group>::new();
    for place in places {
        let step = &steps[place];
        let len_bytes = step.key.len() + step.value.len();
        let Some(kind) = Kind::of(step).filter(|_| len_bytes <= MAX_BYTES) else {
            groups.push(Group::alone(place));
            continue;
        };
        let group = open.entry((step.shard, kind)).or_default();
        if group.len_bytes + len_bytes > MAX_BYTES {
            groups.push(std::mem::take(group));
        }
        group.places.push(place);
        group.len_bytes += len_bytes;
    }
    groups.extend(open.into_values());
    groups
}

impl Group {
    pub(super) fn alone(place: usize) -> Self {
        Self {
            places: vec![place],
            len_bytes: 0,
        }
    }

    /// The places of its steps in their batch. There is at least one.
    pub(super) fn places(&self) -> &[usize] {
        &self.places
    }

    /// Executes a group of several steps. Returns the answer that each would have got alone, or `None` if it has to be sent alone.
    pub(super) async fn call(
        &self,
        steps: &[Step],
        caller: &Caller,
        deadline: Instant,
    ) -> Result<Vec<Option<Answer>>, ApiError> {
        let first = &steps[self.places[0]];
        let options = RequestOptions {
            ttl_ms: None,
            ..first.options
        };
        let mut buffer = BytesMut::with_capacity(self.len_bytes + self.places.len() * ItemList::ITEM_OVERHEAD);
        let operation = self.operation(steps, &mut buffer);
        let answer = caller.call_until(deadline, operation, options).await?;
        answers(&answer.reply(), first.operation().opcode(), self.places.len())
    }

    fn operation<'b>(&self, steps: &[Step], buffer: &'b mut BytesMut) -> Operation<'b> {
        let items = self.places.iter().map(|&place| Item {
            key: &steps[place].key,
            value: &steps[place].value,
            ttl_ms: steps[place].options.ttl_ms,
        });
        match Kind::of(&steps[self.places[0]]).expect("invariant: only steps with a kind share a group") {
            Kind::Get => Operation::MultiGet(KeyList::build(items.map(|item| item.key), buffer)),
            Kind::Put | Kind::PutIfAbsent => Operation::MultiPut(ItemList::build(items, buffer)),
            Kind::Delete => Operation::MultiDelete(KeyList::build(items.map(|item| item.key), buffer)),
        }
    }
}

/// Divides the reply to a group of `count` steps into the answers to operations with this opcode.
fn answers(whole: &Reply<'_>, opcode: Opcode, count: usize) -> Result<Vec<Option<Answer>>, ApiError> {
    let answer = |part: &Reply<'_>| is_final(opcode, &part.meta).then(|| Answer::of(part));
    if whole.meta.status() != Some(Status::Ok) {
        return Ok(vec![answer(whole); count]);
    }
    let mut answers = Vec::with_capacity(count);
    for result in MultiResult::decode_all(whole.body) {
        let result = result?;
        answers.push(answer(&Reply {
            id: whole.id,
            opcode: opcode.code(),
            meta: ReplyMeta {
                status: result.status,
                consistency: result.consistency,
                shard: result.shard,
                version: result.version,
                index: result.index,
                ..whole.meta
            },
            options: ReplyOptions {
                expires_at_ms: Some(result.expires_at_ms).filter(|at_ms| *at_ms != 0),
                ..ReplyOptions::default()
            },
            body: result.value,
        }));
    }
    if answers.len() != count {
        return Err(ReplyError("results").into());
    }
    Ok(answers)
}

/// Whether a step with this result must not, or need not, be sent again.
fn is_final(opcode: Opcode, meta: &ReplyMeta) -> bool {
    match meta.status() {
        Some(Status::Ok | Status::NotFound | Status::ConditionFailed) => true,
        _ if opcode.is_write() => Attempt::of_status(meta.status) == Attempt::InDoubt,
        _ => Outage::of(meta).is_some_and(|outage| outage.is_miss),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reply to a group, with these results.
    fn reply<'b>(status: Status, results: &[(Status, u8)], body: &'b mut BytesMut) -> Reply<'b> {
        for &(status, consistency) in results {
            let result = MultiResult {
                status: status.code(),
                consistency,
                ..MultiResult::default()
            };
            result.encode(body);
        }
        Reply {
            id: 0,
            opcode: Opcode::MultiPut.code(),
            meta: ReplyMeta {
                status: status.code(),
                ..ReplyMeta::default()
            },
            options: ReplyOptions::default(),
            body,
        }
    }

    fn statuses(whole: &Reply<'_>, opcode: Opcode, count: usize) -> Vec<Option<Status>> {
        let answers = answers(whole, opcode, count).unwrap();
        answers.into_iter().map(|answer| answer?.status()).collect()
    }

    #[test]
    fn a_step_is_sent_again_only_if_it_has_had_no_effect() {
        let miss = Outage {
            is_miss: true,
            is_lasting: false,
        };
        for (result, is_final_for_get, is_final_for_put) in [
            ((Status::Ok, 0), true, true),
            ((Status::NotFound, 0), true, true),
            ((Status::ConditionFailed, 0), true, true),
            ((Status::InDoubt, 0), false, true),
            ((Status::Internal, 0), false, true),
            ((Status::NoQuorum, miss.code()), true, false),
            ((Status::NoQuorum, 0), false, false),
            ((Status::Busy, 0), false, false),
            ((Status::Moved, 0), false, false),
            ((Status::WrongType, 0), false, false),
            ((Status::OutOfMemory, 0), false, false),
        ] {
            let mut body = BytesMut::new();
            let whole = reply(Status::Ok, &[result, (Status::Ok, 0)], &mut body);
            for (opcode, is_final) in [(Opcode::Get, is_final_for_get), (Opcode::Put, is_final_for_put)] {
                let expected = [is_final.then_some(result.0), Some(Status::Ok)];
                assert_eq!(statuses(&whole, opcode, 2), expected, "{opcode:?}");
            }
        }
    }

    #[test]
    fn a_reply_without_all_results_concerns_every_step() {
        let of_whole = |status| statuses(&reply(status, &[], &mut BytesMut::new()), Opcode::Put, 2);
        assert_eq!(of_whole(Status::PermissionDenied), [None; 2]);
        assert_eq!(of_whole(Status::Internal), [Some(Status::Internal); 2]);
        let mut body = BytesMut::new();
        let short = reply(Status::Ok, &[(Status::Ok, 0)], &mut body);
        let error = answers(&short, Opcode::Put, 2).unwrap_err();
        assert_eq!(error.state, crate::error::Outcome::InDoubt);
    }

    #[test]
    fn a_group_has_one_shard_and_kind_and_a_bounded_length() {
        let step = |verb, shard, condition, value_len| Step {
            verb,
            key: vec![0],
            value: vec![0; value_len],
            delta: 1,
            shard,
            has_one_copy: shard == 1,
            options: RequestOptions {
                condition,
                ..RequestOptions::default()
            },
            extended: None,
        };
        let steps = [
            step(Verb::Get, 0, Condition::None, 0),
            step(Verb::Get, 1, Condition::None, 0),
            step(Verb::Get, 0, Condition::None, 0),
            step(Verb::Put, 0, Condition::None, MAX_BYTES / 2),
            step(Verb::Put, 0, Condition::None, MAX_BYTES),
            step(Verb::Put, 0, Condition::None, 1),
            step(Verb::Put, 0, Condition::None, MAX_BYTES / 2),
            step(Verb::Put, 0, Condition::IfAbsent, 1),
            step(Verb::Delete, 0, Condition::IfVersion(1), 0),
            step(Verb::Delete, 0, Condition::IfVersion(1), 0),
            step(Verb::Delete, 0, Condition::None, 0),
            step(Verb::Delete, 0, Condition::None, 0),
            step(Verb::Delete, 1, Condition::None, 0),
            step(Verb::Delete, 1, Condition::None, 0),
        ];
        let groups = form(&steps, 0..steps.len());
        let mut places: Vec<_> = groups.iter().map(Group::places).collect();
        places.sort_unstable();
        let (others, deletes) = places.split_at(6);
        assert_eq!(others, [&[0, 2][..], &[1], &[3, 5], &[4], &[6], &[7]]);
        assert_eq!(deletes, [&[8][..], &[9], &[10, 11], &[12], &[13]]);
    }
}
