//! One operation of a batch: the native operation that it becomes, and the meaning of that operation's answer.

use bytes::BytesMut;
use generation_client::{Condition as Test, Op, OpResult};
use generation_proto::txn::{Txn, TxnReply};
use generation_proto::{Condition, Operation, Reply, RequestOptions};

use super::Verb;
use crate::api::conditions::ANY_NODE;
use crate::api::options::Options;
use crate::error::ApiError;
use crate::pipe::Answer;

/// The node's answer to a step, or the reason why there is none.
pub(super) type Answered = Result<Answer, ApiError>;

/// A validated operation.
pub(super) struct Step {
    pub(super) verb: Verb,
    pub(super) key: Vec<u8>,
    pub(super) value: Vec<u8>,
    pub(super) delta: i64,
    pub(super) shard: u16,
    /// Whether its shard has one copy, which may be on another node.
    pub(super) has_one_copy: bool,
    pub(super) options: RequestOptions,
    /// A write with an option that only a transaction can carry, and that transaction's body. `value` is then empty.
    pub(super) extended: Option<(Op, BytesMut)>,
}

impl Step {
    /// Takes the options of a write. It becomes a transaction only if it must.
    pub(super) fn apply(&mut self, wanted: &Options, condition: Option<Test>) -> Result<(), ApiError> {
        let plain = match (&condition, self.verb) {
            _ if !wanted.is_only_ttl() || (self.verb == Verb::Incr && wanted.ttl_ms.is_some()) => None,
            (None, _) => Some(Condition::None),
            (Some(Test::Absent), Verb::Put) => Some(Condition::IfAbsent),
            (Some(Test::Version(_, version)), Verb::Put | Verb::Delete) => Some(Condition::IfVersion(*version)),
            _ => None,
        };
        if let Some(condition) = plain {
            (self.options.ttl_ms, self.options.condition) = (wanted.ttl_ms, condition);
            return Ok(());
        }
        let op = match self.verb {
            Verb::Get => Op::get(&self.key),
            Verb::Put => Op::put(&self.key, std::mem::take(&mut self.value)),
            Verb::Delete => Op::delete(&self.key),
            Verb::Incr => Op::incr(&self.key, self.delta),
            Verb::Touch => Op::touch(&self.key),
        };
        let op = condition.into_iter().fold(wanted.apply(op)?, Op::only_if);
        let mut body = BytesMut::new();
        op.encode(&mut body)?;
        self.extended = Some((op, body));
        Ok(())
    }

    pub(super) fn returns_value(&self) -> bool {
        self.verb == Verb::Get || self.extended.as_ref().is_some_and(|(op, _)| op.returns_previous())
    }

    /// The reply, and the result that it holds if the step was a transaction.
    pub(super) fn outcome<'a>(&self, answer: &'a Answered) -> Result<(Reply<'a>, Option<OpResult>), ApiError> {
        let answer = answer.as_ref().map_err(ApiError::clone)?;
        let mut reply = answer.reply();
        let Some((op, _)) = &self.extended else {
            return Ok((reply, None));
        };
        answer.clone().ok()?;
        let results = TxnReply::decode(reply.body)?;
        let result = op.result(&results, reply.meta.server_time_ms)?;
        if results.values_omitted {
            return Err(ApiError::previous_value_lost());
        }
        if result.version != 0 {
            reply.meta.version = result.version;
        }
        Ok((reply, Some(result)))
    }

    pub(super) fn operation(&self) -> Operation<'_> {
        if let Some((_, body)) = &self.extended {
            return Txn::decode(body, &ANY_NODE)
                .expect("invariant: it was encoded under these limits")
                .operation();
        }
        let key = &self.key[..];
        let value = &self.value[..];
        let delta = self.delta;
        match self.verb {
            Verb::Get => Operation::Get { key },
            Verb::Put => Operation::Put { key, value },
            Verb::Delete => Operation::Delete { key },
            Verb::Incr => Operation::Incr { key, delta },
            Verb::Touch => Operation::Touch { key },
        }
    }
}
