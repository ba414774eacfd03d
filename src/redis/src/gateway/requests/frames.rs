//! Makes the requests for commands: plain ones, and native frames.

use bytes::{BufMut as _, Bytes, BytesMut};
use generation_commands::procedure::query;
use generation_proto::collection::{Query, Resume};
use generation_proto::placement::Routing;
use generation_proto::submission::{Chunks, Plain, Submission, Verb};
use generation_proto::txn::{Action, Compare, ExpireIf, Expiry, Program, Step, Test, Txn};
use generation_proto::{Consistency, Frame, Limits, Operation, Request, RequestOptions};

use crate::command::Command;
use crate::parser::Args;
use crate::plan::Place;
use crate::value::{Error, PAGE, Protocol};

/// The length from which a value is not copied out of an input that it has nearly to itself, in bytes.
pub(crate) const LONG_BYTES: usize = 16 << 10;

/// The longest program of a query whose buffers are kept for the next one, in bytes.
const KEPT_QUERY_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Frames {
    chunks: Chunks,
    /// Memory for the program and for the keys of the next query.
    query_buffers: [Vec<u8>; 2],
    pub(crate) routing: Routing,
    /// The databases that are read on leases, a bit for each.
    pub(crate) leased: u16,
    /// The input whose commands are being started, if a plain request may keep it.
    pub(crate) input: Option<Bytes>,
}

impl Frames {
    pub(crate) fn request(&mut self, operation: Operation<'_>, options: RequestOptions) -> Frame {
        let len = match operation {
            Operation::Txn(txn) | Operation::TxnRead(txn) => txn.body().len(),
            Operation::Query(query) => query.program.len() + query.keys().map(|key| key.len() + 2).sum::<usize>(),
            Operation::Keys(scan) | Operation::Scan(scan) => scan.prefix.len(),
            Operation::DeletePrefix(step) => step.prefix.len(),
            _ => 0,
        };
        let id = 0;
        self.chunks.frame(&Request { id, options, operation }, len)
    }

    pub(crate) fn in_database(&mut self, database: u8, operation: Operation<'_>) -> Frame {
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
        if matches!(operation, Operation::TxnRead(_) | Operation::Query(_)) {
            options.consistency = self.routing.consistency(database);
        }
        options
    }

    /// A request for some steps of one slot: a plain one if there is one for them, which is cheaper, or else a transaction.
    #[inline]
    pub(crate) fn steps(&mut self, place: Place, steps: &[Step<'_>], limits: &Limits) -> Result<Submission, Error> {
        if let [step] = steps
            && let Some(plain) = self.plain(place, step)
        {
            return Ok(Submission::Plain(plain));
        }
        let is_leased = self.leased >> place.database & 1 == 1 && !steps.iter().any(Step::writes);
        let frame = self.transaction_with(place.database, &[], steps, limits, |options| {
            if is_leased && options.consistency == Consistency::Linearizable {
                options.consistency = Routing::SINGLE_COMMAND;
            }
        });
        frame.map(Submission::Frame)
    }

    /// The plain request that does what a step does.
    #[expect(clippy::inline_always, reason = "a caller that knows the step is left with one arm")]
    #[inline(always)]
    pub(in crate::gateway) fn plain(&mut self, Place { slot, database }: Place, step: &Step<'_>) -> Option<Plain> {
        let ttl_ms = |expiry| match expiry {
            Expiry::Never => Some(0),
            Expiry::After(ms) => Some(ms),
            Expiry::Keep | Expiry::At(_) => None,
        };
        let (verb, argument, value) = match (step.action, step.condition, step.returns_value) {
            (Action::Get, Test::Always, returns_value) => {
                let is_leased = self.leased >> database & 1 == 1;
                let verb = if returns_value {
                    Verb::Get
                } else {
                    Verb::Inspect { is_leased }
                };
                let is_linearizable = matches!(self.routing.consistency(database), Consistency::Linearizable);
                (verb, if is_linearizable { 0 } else { self.routing.node }, &[][..])
            }
            (Action::Put { value, expiry, .. }, Test::Always, false) => (Verb::Put, ttl_ms(expiry)?, value),
            (Action::Put { value, expiry, .. }, Test::Absent, false) => (Verb::PutIfAbsent, ttl_ms(expiry)?, value),
            (Action::Delete, Test::Always, false) => (Verb::Delete, 0, &[][..]),
            (Action::Incr { delta, .. }, Test::Always, false) => (Verb::Incr, delta.cast_unsigned(), &[][..]),
            (
                Action::Expire {
                    expiry,
                    only: ExpireIf::Always,
                },
                Test::Always,
                false,
            ) => (Verb::Touch, ttl_ms(expiry)?, &[][..]),
            _ => return None,
        };
        let key = step.key;
        let key_len = u16::try_from(key.len()).ok().filter(|len| *len > 0)?;
        let kept = (value.len() >= LONG_BYTES).then(|| self.within_input(key, value));
        let (bytes, gap) = kept.flatten().unwrap_or_else(|| {
            let fill = |out: &mut BytesMut| {
                out.extend_from_slice(key);
                if !value.is_empty() {
                    out.extend_from_slice(value);
                }
            };
            (self.chunks.payload(key.len() + value.len(), fill), 0)
        });
        let place = (slot, self.routing.placement.option(database));
        Some(Plain::new((verb, argument), (bytes, key_len, gap), place))
    }

    /// The input from a key to the end of its value, and the bytes between the two.
    #[cold]
    fn within_input(&self, key: &[u8], value: &[u8]) -> Option<(Bytes, u8)> {
        let input = self.input.as_ref()?;
        let offset = |part: &[u8]| part.as_ptr().addr().checked_sub(input.as_ptr().addr());
        let start = offset(key)?;
        let value_at = offset(value)?;
        let gap = u8::try_from(value_at.checked_sub(start + key.len())?).ok()?;
        let end = value_at + value.len();
        (end <= input.len()).then(|| (input.slice(start..end), gap))
    }

    /// A transaction in which, as in Redis, a step's error does not stop the others.
    pub(crate) fn transaction(
        &mut self,
        database: u8,
        compares: &[Compare<'_>],
        then: &[Step<'_>],
        limits: &Limits,
    ) -> Result<Frame, Error> {
        self.transaction_with(database, compares, then, limits, |_| ())
    }

    /// A transaction that reads versions, and that a leader answers without a round trip to its followers.
    pub(crate) fn unconfirmed(&mut self, database: u8, reads: &[Step<'_>], limits: &Limits) -> Result<Frame, Error> {
        self.transaction_with(database, &[], reads, limits, |options| {
            if options.consistency == Consistency::Linearizable {
                options.consistency = Routing::UNCONFIRMED;
            }
        })
    }

    #[inline]
    fn transaction_with(
        &mut self,
        database: u8,
        compares: &[Compare<'_>],
        then: &[Step<'_>],
        limits: &Limits,
        adjust: impl FnOnce(&mut RequestOptions),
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
            Ok(operation) => {
                let mut options = self.options(database, &operation);
                adjust(&mut options);
                Ok(self.request(operation, options))
            }
            Err(error) => Err(format!("ERR too much for one atomic step: {error}, see {PAGE}").into()),
        }
    }

    /// The query for a command that only reads, unless it could be longer than `max_bytes`.
    pub(crate) fn query(
        &mut self,
        database: u8,
        (command, args): (Command, Args<'_>),
        protocol: Protocol,
        max_bytes: usize,
    ) -> Option<Frame> {
        let mut buffers = std::mem::take(&mut self.query_buffers);
        let [program, keys] = &mut buffers;
        let program = query::program(args, protocol, program);
        // A query holds each key twice: in its list of keys, and in its program.
        let frame = (2 * program.len() < max_bytes).then(|| {
            let operation = Operation::Query(Query::new(command.keys(args), program, keys));
            self.request(operation, self.options(database, &operation))
        });
        if program.len() <= KEPT_QUERY_BYTES {
            self.query_buffers = buffers;
        }
        frame
    }

    /// A copy of a query, for a later part. A body begins with its [`Resume`].
    pub(crate) fn resumed(&mut self, frame: &Frame, resume: Resume) -> Frame {
        let (options, body) = frame.payload.split_at(frame.options_len.into());
        let payload = self.chunks.payload(frame.payload.len(), |out| {
            out.put_slice(options);
            out.put_u64_le(resume.version);
            out.put_u64_le(resume.skip);
            out.put_slice(&body[size_of::<Resume>()..]);
        });
        Frame { payload, ..*frame }
    }
}
