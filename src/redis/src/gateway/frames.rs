//! Encodes native requests. Their payloads share chunks of memory, so that most need no allocation.

use bytes::{Buf as _, BufMut as _, BytesMut};
use generation_proto::collection::{Query, Resume};
use generation_proto::frame::HEADER_LEN;
use generation_proto::options::request_tag;
use generation_proto::placement::Routing;
use generation_proto::txn::{Action, Compare, ExpireIf, Expiry, Program, Step, Test, Txn};
use generation_proto::{Condition, Frame, Limits, Operation, Request, RequestOptions, Session};

use crate::value::{Error, PAGE};

/// The size of a chunk, and the room below which the next one starts.
const CHUNK_BYTES: usize = 16 << 10;
const ROOM_BYTES: usize = 512;

/// The session option with its tag and length.
const SESSION_BYTES: u8 = 34;

/// Where a frame's header has the length of the options.
const OPTIONS_LEN_AT: usize = 6;

#[derive(Debug, Default)]
pub(super) struct Frames {
    chunk: BytesMut,
    pub(super) routing: Routing,
}

impl Frames {
    #[inline]
    pub(super) fn request(&mut self, operation: Operation<'_>, options: RequestOptions) -> Frame {
        self.make_room();
        Request {
            id: 0,
            options,
            operation,
        }
        .encode(&mut self.chunk);
        let options_len = u16::from_le_bytes([self.chunk[OPTIONS_LEN_AT], self.chunk[OPTIONS_LEN_AT + 1]]);
        self.chunk.advance(HEADER_LEN);
        self.finish(operation.opcode().code(), options_len)
    }

    pub(super) fn in_database(&mut self, database: u8, operation: Operation<'_>) -> Frame {
        self.request(
            operation,
            RequestOptions {
                database,
                ..RequestOptions::default()
            },
        )
    }

    /// The options of an operation on keys of a database.
    #[inline]
    fn options(&self, database: u8, operation: &Operation<'_>) -> RequestOptions {
        let mut options = RequestOptions {
            database: self.routing.placement.option(database),
            ..RequestOptions::default()
        };
        if matches!(
            operation,
            Operation::Get { .. } | Operation::TxnRead(_) | Operation::Query(_)
        ) {
            options.consistency = self.routing.consistency(database);
        }
        options
    }

    /// A request for some steps: a plain operation if there is one for them, which is cheaper, or else a transaction.
    #[inline]
    pub(super) fn steps(&mut self, database: u8, steps: &[Step<'_>], limits: &Limits) -> Result<Frame, Error> {
        if let [step] = steps
            && let Some((operation, ttl_ms, condition)) = plain(step)
        {
            return Ok(self.request(
                operation,
                RequestOptions {
                    ttl_ms,
                    condition,
                    ..self.options(database, &operation)
                },
            ));
        }
        self.transaction(database, &[], steps, limits)
    }

    /// A transaction in which, as in Redis, a step's error does not stop the others.
    pub(super) fn transaction(
        &mut self,
        database: u8,
        compares: &[Compare<'_>],
        then: &[Step<'_>],
        limits: &Limits,
    ) -> Result<Frame, Error> {
        let program = Program {
            continue_on_error: true,
            compares,
            then,
            otherwise: &[],
        };
        let mut body = BytesMut::with_capacity(128);
        let built = match self.routing.placement.home(database) {
            Some(_) => program.build_spanning(limits, &mut body),
            None => program.build(limits, &mut body),
        };
        match built.map(Txn::operation) {
            Ok(operation) => Ok(self.request(operation, self.options(database, &operation))),
            Err(error) => Err(format!("ERR too much for one atomic step: {error}, see {PAGE}").into()),
        }
    }

    pub(super) fn query(&mut self, database: u8, query: Query<'_>) -> Frame {
        let operation = Operation::Query(query);
        self.request(operation, self.options(database, &operation))
    }

    /// A copy of a query, for a later part. A body begins with its [`Resume`].
    pub(super) fn resumed(&mut self, frame: &Frame, resume: Resume) -> Frame {
        let (options, body) = frame.payload.split_at(frame.options_len.into());
        self.make_room();
        self.chunk.put_slice(options);
        self.chunk.put_u64_le(resume.version);
        self.chunk.put_u64_le(resume.skip);
        self.chunk.put_slice(&body[size_of::<Resume>()..]);
        self.finish(frame.opcode, frame.options_len)
    }

    /// A copy of a write, in a session.
    pub(super) fn in_session(&mut self, frame: &Frame, session: &Session) -> Frame {
        self.make_room();
        self.chunk.put_slice(&[request_tag::SESSION, SESSION_BYTES - 2]);
        self.chunk.put_u128_le(session.id);
        self.chunk.put_u64_le(session.seq);
        self.chunk.put_u64_le(session.first_unacked);
        self.chunk.put_slice(&frame.payload);
        self.finish(frame.opcode, frame.options_len + u16::from(SESSION_BYTES))
    }

    #[inline]
    fn make_room(&mut self) {
        if self.chunk.capacity() < ROOM_BYTES {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
    }

    #[inline]
    fn finish(&mut self, opcode: u8, options_len: u16) -> Frame {
        // Later frames must not keep a long value's memory alive.
        let is_long = self.chunk.len() > CHUNK_BYTES;
        let payload = if is_long {
            std::mem::take(&mut self.chunk)
        } else {
            self.chunk.split()
        };
        Frame {
            opcode,
            options_len,
            request_id: 0,
            payload: payload.freeze(),
        }
    }
}

/// The plain operation that does what a step does, with its TTL and its condition.
#[inline]
fn plain<'a>(step: &Step<'a>) -> Option<(Operation<'a>, Option<u64>, Condition)> {
    let key = step.key;
    let (operation, expiry) = match (step.action, step.condition, step.returns_value) {
        (Action::Get, Test::Always, true) => (Operation::Get { key }, Expiry::Never),
        (Action::Put { value, expiry, .. }, Test::Always | Test::Absent, false) => {
            (Operation::Put { key, value }, expiry)
        }
        (Action::Delete, Test::Always, false) => (Operation::Delete { key }, Expiry::Never),
        (Action::Incr { delta, .. }, Test::Always, false) => (Operation::Incr { key, delta }, Expiry::Never),
        (
            Action::Expire {
                expiry,
                only: ExpireIf::Always,
            },
            Test::Always,
            false,
        ) => (Operation::Touch { key }, expiry),
        _ => return None,
    };
    let condition = if step.condition == Test::Absent {
        Condition::IfAbsent
    } else {
        Condition::None
    };
    match expiry {
        Expiry::Never => Some((operation, None, condition)),
        Expiry::After(ms) => Some((operation, Some(ms), condition)),
        Expiry::Keep | Expiry::At(_) => None,
    }
}

/// The step that a plain write was made from.
pub(super) fn plain_step<'a>(request: &Request<'a>) -> Option<Step<'a>> {
    let expiry = request.options.ttl_ms.map_or(Expiry::Never, Expiry::After);
    let (min, max, only, pin) = (i64::MIN, i64::MAX, ExpireIf::Always, false);
    let action = match request.operation {
        Operation::Put { value, .. } => Action::Put { value, expiry, pin },
        Operation::Delete { .. } => Action::Delete,
        Operation::Incr { delta, .. } => Action::Incr {
            delta,
            min,
            max,
            expiry,
        },
        Operation::Touch { .. } => Action::Expire { expiry, only },
        _ => return None,
    };
    let is_if_absent = request.options.condition == Condition::IfAbsent;
    let condition = if is_if_absent { Test::Absent } else { Test::Always };
    Some(Step::new(request.operation.key()?, action).when(condition))
}
