//! Lets the steps of a batch share a request.
//!
//! A *group* is some steps of one kind on different keys of one shard. It travels as one `MultiGet`, `MultiPut`, `MultiDelete` or
//! `MultiTxn`. Shards do not share a request, because its reply waits for its last key, and a shard that has failed would leave the others'
//! writes in doubt.
//!
//! The node refuses such a request whole if it refuses one key, and the result for a key has no room for a reason or a delay. So a step
//! that has had no effect is sent again alone, unless its result is all that it would get. That gives it its own permission, retries and
//! error.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use generation_client::Rejected;
use generation_proto::outage::Outage;
use generation_proto::reply::{MultiResult, ReplyError};
use generation_proto::request::{Item, ItemList, KeyList};
use generation_proto::retry::Attempt;
use generation_proto::txn::TxnList;
use generation_proto::{Condition, Operation, Reply, ReplyMeta, ReplyOptions, RequestOptions, Status};

use super::Verb;
use super::step::{Answered, Step};
use crate::error::ApiError;
use crate::pipe::Answer;

/// The most bytes of keys and values in a group of several steps.
const MAX_BYTES: usize = 1 << 20;

/// The most bytes that a step takes in a request beside its key and values.
const STEP_OVERHEAD: usize = TxnList::TXN_OVERHEAD;

const _: () = assert!(
    STEP_OVERHEAD >= ItemList::ITEM_OVERHEAD
        && MAX_BYTES + super::MAX_OPERATIONS * STEP_OVERHEAD < generation_proto::limits::MIN_FRAME_LIMIT,
    "a group fits a frame under any limits"
);

/// The requests with several keys. A transaction can express any write, but costs the node more than the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Get,
    Put,
    PutIfAbsent,
    Delete,
    Txn,
}

impl Kind {
    /// `None` for a step that needs a request of its own. One under an idempotency key has a session, and a receipt of its own.
    fn of(step: &Step) -> Option<Self> {
        match (step.verb, step.options.condition) {
            _ if step.options.session.is_some() => None,
            (Verb::Get, _) => Some(Self::Get),
            // The result of a write in a group has no room for the previous value.
            _ if step.extended.is_some() => (!step.returns_value()).then_some(Self::Txn),
            (Verb::Put, Condition::None) => Some(Self::Put),
            (Verb::Put, Condition::IfAbsent) => Some(Self::PutIfAbsent),
            // If an only copy fails, a delete is repeated. A key's result in a group would not show that cause of its doubt.
            (Verb::Delete, Condition::None) => (!step.has_one_copy).then_some(Self::Delete),
            _ => Some(Self::Txn),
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
        let len_bytes = step.len_bytes();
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

    /// Its request, which may be laid out in `buffer`.
    pub(super) fn request<'b>(&self, steps: &'b [Step], buffer: &'b mut BytesMut) -> (Operation<'b>, RequestOptions) {
        let first = &steps[self.places[0]];
        if self.places.len() == 1 {
            return (first.operation(), first.options);
        }
        buffer.reserve(self.len_bytes + self.places.len() * STEP_OVERHEAD);
        let members = self.places.iter().map(|&place| &steps[place]);
        let kind = Kind::of(first).expect("invariant: only steps with a kind share a group");
        let operation = match kind {
            Kind::Get => Operation::MultiGet(KeyList::build(members.map(|step| &step.key[..]), buffer)),
            Kind::Put | Kind::PutIfAbsent => {
                let items = members.map(|step| Item {
                    key: &step.key,
                    value: &step.value,
                    ttl_ms: step.options.ttl_ms,
                });
                Operation::MultiPut(ItemList::build(items, buffer))
            }
            Kind::Delete => Operation::MultiDelete(KeyList::build(members.map(|step| &step.key[..]), buffer)),
            Kind::Txn => Operation::MultiTxn(TxnList::build(members.map(Step::txn_step), buffer)),
        };
        let options = RequestOptions {
            ttl_ms: None,
            condition: match kind {
                Kind::PutIfAbsent => Condition::IfAbsent,
                _ => Condition::None,
            },
            ..first.options
        };
        (operation, options)
    }

    /// Divides the reply to its request. `each` gets the place of each step with the answer that the step would have got alone, or with
    /// `None` if it has to be sent alone.
    pub(super) fn divide(
        &self,
        steps: &[Step],
        answer: Result<&Answer, &ApiError>,
        mut each: impl FnMut(usize, Option<Answered>),
    ) {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) => {
                return self
                    .places
                    .iter()
                    .for_each(|&place| each(place, Some(Err(error.clone()))));
            }
        };
        let whole = answer.reply();
        let is_alone = self.places.len() == 1;
        let mut results = MultiResult::decode_all(whole.body);
        for &place in &self.places {
            let step = &steps[place];
            let answered = if is_alone || whole.meta.status() != Some(Status::Ok) {
                (is_alone || is_final(step, &whole.meta)).then(|| step.answer(&whole, || answer.slice(whole.body)))
            } else if let Some(Ok(result)) = results.next() {
                answer_of(step, &result, &whole.meta, answer)
            } else {
                Some(Err(ReplyError("results").into()))
            };
            each(place, answered);
        }
    }
}

/// The answer to a step that has this result in a reply with the fixed part `whole`, or `None` if the step has to be sent alone.
fn answer_of(step: &Step, result: &MultiResult<'_>, whole: &ReplyMeta, answer: &Answer) -> Option<Answered> {
    let meta = ReplyMeta {
        status: result.status,
        consistency: result.consistency,
        shard: result.shard,
        version: result.version,
        index: result.index,
        ..*whole
    };
    if !is_final(step, &meta) {
        return None;
    }
    if step.extended.is_some() && meta.status() == Some(Status::ConditionFailed) {
        let current = result.version;
        return Some(Err(Rejected::ConditionFailed { current }.into()));
    }
    // The reply to a plain write has no expiry.
    let has_expiry = result.expires_at_ms != 0 && (step.verb == Verb::Get || step.extended.is_some());
    let reply = Reply {
        id: 0,
        opcode: step.plain_operation().opcode().code(),
        meta,
        options: ReplyOptions {
            expires_at_ms: has_expiry.then_some(result.expires_at_ms),
            ..ReplyOptions::default()
        },
        body: result.value,
    };
    Some(step.answer(&reply, || match (step.verb, result.value) {
        (Verb::Incr, []) => Bytes::from_static(&[0; size_of::<i64>()]),
        (_, value) => answer.slice(value),
    }))
}

/// Whether a step with this result in a group must not, or need not, be sent again.
fn is_final(step: &Step, meta: &ReplyMeta) -> bool {
    match meta.status() {
        Some(Status::Ok | Status::NotFound) => true,
        // An increment that would leave its bounds has the same status, and its error names the counter.
        Some(Status::ConditionFailed) => step.verb != Verb::Incr,
        _ if step.verb == Verb::Get => Outage::of(meta).is_some_and(|outage| outage.is_miss),
        _ => Attempt::of_status(meta.status) == Attempt::InDoubt,
    }
}

#[cfg(test)]
mod tests {
    use generation_proto::Opcode;

    use super::*;
    use crate::api::options::Options;
    use crate::error::Outcome;

    fn step(verb: Verb, shard: u16, condition: Condition, value_len: usize) -> Step {
        Step {
            verb,
            key: Bytes::from_static(b"k"),
            value: vec![0; value_len].into(),
            delta: 1,
            shard,
            has_one_copy: shard == 1,
            options: RequestOptions {
                condition,
                ..RequestOptions::default()
            },
            extended: None,
        }
    }

    /// The answers to a group of two steps, whose reply has this status and these results. An error is given by its state.
    fn answers(verb: Verb, status: Status, results: &[(Status, u8)]) -> Vec<Option<Result<(), Outcome>>> {
        let mut body = BytesMut::new();
        for &(status, consistency) in results {
            let result = MultiResult {
                status: status.code(),
                consistency,
                ..MultiResult::default()
            };
            result.encode(&mut body);
        }
        let reply = Answer::of(&Reply {
            id: 0,
            opcode: Opcode::MultiPut.code(),
            meta: ReplyMeta {
                status: status.code(),
                ..ReplyMeta::default()
            },
            options: ReplyOptions::default(),
            body: &body,
        });
        let steps = [(); 2].map(|()| step(verb, 0, Condition::None, 0));
        let mut answers = Vec::new();
        form(&steps, 0..2)[0].divide(&steps, Ok(&reply), |_, answer| {
            answers.push(answer.map(|answer| answer.map(drop).map_err(|error| error.state)));
        });
        answers
    }

    #[test]
    fn a_step_is_sent_again_only_if_it_has_had_no_effect() {
        let miss = Outage {
            is_miss: true,
            is_lasting: false,
        };
        let done = Some(Ok(()));
        let rejected = Some(Err(Outcome::Rejected));
        let in_doubt = Some(Err(Outcome::InDoubt));
        for (result, expected) in [
            ((Status::Ok, 0), [done; 3]),
            ((Status::NotFound, 0), [done; 3]),
            ((Status::ConditionFailed, 0), [rejected, rejected, None]),
            ((Status::InDoubt, 0), [None, in_doubt, in_doubt]),
            ((Status::Internal, 0), [None, in_doubt, in_doubt]),
            ((Status::NoQuorum, miss.code()), [done, None, None]),
            ((Status::NoQuorum, 0), [None; 3]),
            ((Status::Busy, 0), [None; 3]),
            ((Status::Moved, 0), [None; 3]),
            ((Status::WrongType, 0), [None; 3]),
            ((Status::NotANumber, 0), [None; 3]),
            ((Status::OutOfMemory, 0), [None; 3]),
        ] {
            for (verb, expected) in [Verb::Get, Verb::Put, Verb::Incr].into_iter().zip(expected) {
                let answers = answers(verb, Status::Ok, &[result, (Status::Ok, 0)]);
                assert_eq!(answers, [expected, done], "{verb:?} with {result:?}");
            }
        }
    }

    #[test]
    fn a_step_without_a_result_has_that_of_the_whole_reply_or_is_in_doubt() {
        let in_doubt = Some(Err(Outcome::InDoubt));
        assert_eq!(answers(Verb::Put, Status::PermissionDenied, &[]), [None; 2]);
        assert_eq!(answers(Verb::Put, Status::Internal, &[]), [in_doubt; 2]);
        let short = answers(Verb::Put, Status::Ok, &[(Status::Ok, 0)]);
        assert_eq!(short, [Some(Ok(())), in_doubt]);
    }

    #[test]
    fn a_group_has_one_shard_and_kind_and_a_bounded_length() {
        let extended = |previous| {
            let mut step = step(Verb::Put, 0, Condition::None, 1);
            let options = Options {
                keep_ttl: true,
                previous,
                ..Options::default()
            };
            step.apply(&options, None).unwrap();
            step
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
            step(Verb::Delete, 0, Condition::None, 0),
            step(Verb::Delete, 0, Condition::None, 0),
            step(Verb::Delete, 1, Condition::None, 0),
            step(Verb::Delete, 1, Condition::None, 0),
            step(Verb::Delete, 0, Condition::IfVersion(1), 0),
            step(Verb::Incr, 0, Condition::None, 0),
            step(Verb::Touch, 0, Condition::None, 0),
            extended(false),
            extended(true),
        ];
        let groups = form(&steps, 0..steps.len());
        let mut places: Vec<_> = groups.iter().map(Group::places).collect();
        places.sort_unstable();
        assert_eq!(places[..6], [&[0, 2][..], &[1], &[3, 5], &[4], &[6], &[7]]);
        assert_eq!(places[6..], [&[8, 9][..], &[10], &[11], &[12, 13, 14, 15], &[16]]);
    }
}
