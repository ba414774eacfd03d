//! One operation of a batch: the native operation that it becomes, and the meaning of that operation's answer.

use bytes::{Bytes, BytesMut};
use generation_client::{Condition as Test, Op};
use generation_proto::txn::{self, Relation, Txn, TxnReply};
use generation_proto::{
    Condition, Opcode, Operation, Reply, ReplyMeta, ReplyOptions, RequestOptions, Status, submission,
};

use super::Verb;
use crate::api::conditions::ANY_NODE;
use crate::api::options::Options;
use crate::api::row::{self, Row};
use crate::error::ApiError;
use crate::pipe::failure_miss;
use crate::state::Routes;

/// The node's answer to a step, or the reason why the step has failed.
pub(super) type Answered = Result<Done, ApiError>;

/// The parts of a reply that a result needs. Its status is `Ok` or `NotFound`.
#[derive(Debug, Clone)]
pub(super) struct Done {
    opcode: u8,
    meta: ReplyMeta,
    expires_at_ms: Option<u64>,
    /// It shares the memory of the frame in which it arrived.
    pub(super) body: Bytes,
}

/// A validated operation.
pub(super) struct Step {
    pub(super) verb: Verb,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) delta: i64,
    pub(super) shard: u16,
    /// Whether its shard has one copy, which may be on another node.
    pub(super) has_one_copy: bool,
    pub(super) options: RequestOptions,
    /// If this is set, `value` is empty.
    pub(super) extended: Option<Box<Extended>>,
}

/// A write with an option that only a transaction can carry.
pub(super) struct Extended {
    op: Op,
    /// The body of that transaction.
    body: BytesMut,
}

impl Extended {
    fn txn(&self) -> Txn<'_> {
        Txn::decode(&self.body, &ANY_NODE).expect("invariant: it was encoded under these limits")
    }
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
        self.extended = Some(Box::new(Extended { op, body }));
        Ok(())
    }

    pub(super) fn returns_value(&self) -> bool {
        self.verb == Verb::Get || self.extended.as_ref().is_some_and(|it| it.op.returns_previous())
    }

    /// The bytes of its key and values, or a little more.
    pub(super) fn len_bytes(&self) -> usize {
        match &self.extended {
            Some(extended) => extended.body.len(),
            None => self.key.len() + self.value.len(),
        }
    }

    /// The operation that it is when it is sent alone.
    pub(super) fn operation(&self) -> Operation<'_> {
        match &self.extended {
            Some(extended) => extended.txn().operation(),
            None => self.plain_operation(),
        }
    }

    /// The operation that it would be without options.
    pub(super) fn plain_operation(&self) -> Operation<'_> {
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

    /// The step of a transaction that has the same effect.
    pub(super) fn txn_step(&self) -> txn::Step<'_> {
        if let Some(extended) = &self.extended {
            return extended.txn().then().next().expect("invariant: it has one step");
        }
        let ttl_ms = self.options.ttl_ms.unwrap_or(0);
        let (verb, argument) = match self.verb {
            Verb::Get => (submission::Verb::Get, 0),
            Verb::Put => (submission::Verb::Put, ttl_ms),
            Verb::Delete => (submission::Verb::Delete, 0),
            Verb::Incr => (submission::Verb::Incr, self.delta.cast_unsigned()),
            Verb::Touch => (submission::Verb::Touch, ttl_ms),
        };
        let test = match self.options.condition {
            Condition::None => txn::Test::Always,
            Condition::IfAbsent => txn::Test::Absent,
            Condition::IfVersion(version) => txn::Test::Version(Relation::Equal, version),
        };
        verb.step(argument, &self.key, &self.value).when(test)
    }

    /// The answer that a reply stands for. `body` returns the reply's body without a copy.
    pub(super) fn answer(&self, reply: &Reply<'_>, body: impl FnOnce() -> Bytes) -> Answered {
        let meta = match reply.meta.status() {
            Some(Status::Ok | Status::NotFound) => reply.meta,
            _ => match failure_miss(reply).filter(|_| self.verb == Verb::Get) {
                Some(miss) => miss.meta,
                None => return Err(ApiError::of_reply(reply)),
            },
        };
        Ok(Done {
            opcode: reply.opcode,
            meta,
            expires_at_ms: reply.options.expires_at_ms,
            body: body(),
        })
    }

    /// Appends its result as JSON. After an error, nothing has been appended.
    pub(super) fn append_result(&self, json: &mut Vec<u8>, done: &Done, routes: &Routes) -> Result<(), ApiError> {
        let mut reply = Reply {
            id: 0,
            opcode: done.opcode,
            meta: done.meta,
            options: ReplyOptions {
                expires_at_ms: done.expires_at_ms,
                ..ReplyOptions::default()
            },
            body: &done.body,
        };
        let Some(extended) = self.extended.as_ref().filter(|_| done.opcode == Opcode::Txn.code()) else {
            row::append(json, &Row::of_reply(&self.key, &reply, self.options.ttl_ms, routes)?);
            return Ok(());
        };
        let results = TxnReply::decode(reply.body)?;
        let result = extended.op.result(&results, reply.meta.server_time_ms)?;
        if results.values_omitted {
            return Err(ApiError::previous_value_lost());
        }
        if result.version != 0 {
            reply.meta.version = result.version;
        }
        row::append(json, &Row::of_result(&extended.op, &result, &reply.meta, routes));
        Ok(())
    }
}
