//! The forms in which a request enters a node's request service.
//!
//! A native client's request arrives as an encoded frame. The Redis gateway runs inside the node, and has already parsed its client's
//! command, so encoding a frame only to decode it again would be wasted work. It submits a simple operation on one key as a [`Plain`]
//! request instead, which stays decoded all the way to its shard's batch, and a procedure as an [`OwnedProcedure`]. A plain request is
//! encoded only if another node must execute it, and a procedure if another core must. Every other request is submitted as a native frame.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::error::RequestError;
use crate::frame::HEADER_LEN;
use crate::placement::{Routing, UNSHARDED, is_marked};
use crate::procedure::Procedure;
use crate::txn::{Action, ExpireIf, Expiry, Program, Step, Test};
use crate::{Condition, Consistency, Frame, Limits, Opcode, Operation, Request, RequestOptions, Session};

/// The size of a chunk, in bytes.
const CHUNK_BYTES: usize = 16 << 10;

/// A longer payload gets its own allocation, so that later requests in the same chunk do not keep it alive.
const SHARED_BYTES: usize = CHUNK_BYTES / 4;

/// Bytes of a request's header and options, at most.
const HEAD_BYTES: usize = 128;

/// Where a frame's header has the length of the options.
const OPTIONS_LEN_AT: usize = 6;

/// Memory that the payloads of short requests share, so that most need no allocation.
#[derive(Debug, Default)]
pub struct Chunks(BytesMut);

impl Chunks {
    /// Returns the bytes that `fill` appends. `len` is an estimate of their length.
    #[inline]
    pub fn payload(&mut self, len: usize, fill: impl FnOnce(&mut BytesMut)) -> Bytes {
        if len > SHARED_BYTES {
            let mut own = BytesMut::with_capacity(len);
            fill(&mut own);
            return own.freeze();
        }
        if self.0.capacity() < len && !self.0.try_reclaim(len) {
            self.0 = BytesMut::with_capacity(CHUNK_BYTES);
        }
        fill(&mut self.0);
        self.0.split().freeze()
    }

    /// Encodes a request whose body has about `len` bytes.
    pub fn frame(&mut self, request: &Request<'_>, len: usize) -> Frame {
        let mut payload = self.payload(HEAD_BYTES + len, |out| request.encode(out));
        let options_len = u16::from_le_bytes([payload[OPTIONS_LEN_AT], payload[OPTIONS_LEN_AT + 1]]);
        payload.advance(HEADER_LEN);
        Frame {
            opcode: request.operation.opcode().code(),
            options_len,
            request_id: request.id,
            payload,
        }
    }
}

/// What a plain request does with its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Reads it.
    Get,
    /// Reads its kind, length and expiry, without its value. A node admits and serves it as a `Get`. Its frame and its
    /// reply are those of a `TxnRead` of one step, except that an absent key may be answered `NotFound`.
    Inspect {
        /// Whether its database allows reads under a leader lease. The frame of a transaction must ask for that explicitly.
        is_leased: bool,
    },
    /// Writes it.
    Put,
    /// Writes it unless it exists.
    PutIfAbsent,
    /// Deletes it.
    Delete,
    /// Adds to its number.
    Incr,
    /// Sets its time to live.
    Touch,
}

impl Verb {
    /// Returns the equivalent step of a transaction. `argument` is as in [`Plain::verb`].
    #[inline]
    pub const fn step<'a>(self, argument: u64, key: &'a [u8], value: &'a [u8]) -> Step<'a> {
        let expiry = if argument == 0 {
            Expiry::Never
        } else {
            Expiry::After(argument)
        };
        let only = ExpireIf::Always;
        let pin = false;
        match self {
            Self::Get => Step::get(key),
            Self::Inspect { .. } => Step::new(key, Action::Get),
            Self::Put => Step::new(key, Action::Put { value, expiry, pin }),
            Self::PutIfAbsent => Step::new(key, Action::Put { value, expiry, pin }).when(Test::Absent),
            Self::Delete => Step::new(key, Action::Delete),
            Self::Incr => {
                let delta = argument.cast_signed();
                let min = i64::MIN;
                let max = i64::MAX;
                let expiry = Expiry::Never;
                Step::new(
                    key,
                    Action::Incr {
                        delta,
                        min,
                        max,
                        expiry,
                    },
                )
            }
            Self::Touch => Step::new(key, Action::Expire { expiry, only }),
        }
    }
}

/// A decoded operation on one key, whose key and value have been checked against the limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plain {
    /// The key, then `gap` bytes that are ignored, then the value.
    bytes: Bytes,
    /// Depending on the verb: the time to live in milliseconds, the increment, or the node in whose session it reads. 0 means none.
    argument: u64,
    /// The id of its session. A byte array needs no alignment, unlike a `u128`, which keeps the request small.
    session: [u8; 16],
    /// Its sequence number in the session, or 0 if it has no session.
    seq: u64,
    /// The difference between `seq` and the session's first unacknowledged sequence number.
    unacked: u16,
    /// The milliseconds after its arrival at which it is no longer started. 0 means that it has no deadline.
    deadline_ms: u16,
    id: u32,
    key_len: u16,
    gap: u8,
    slot: u16,
    /// The database, with the flag [`UNSHARDED`] if the request was routed as one for an unsharded database.
    database: u8,
    verb: Verb,
}

impl Plain {
    /// `bytes` are the key, `gap` others, and the value. `database` is as in [`RequestOptions::database`].
    #[inline]
    pub fn new(
        (verb, argument): (Verb, u64),
        (bytes, key_len, gap): (Bytes, u16, u8),
        (slot, database): (u16, u8),
    ) -> Self {
        Self {
            bytes,
            argument,
            session: [0; 16],
            seq: 0,
            unacked: 0,
            deadline_ms: 0,
            id: 0,
            key_len,
            gap,
            slot,
            database,
            verb,
        }
    }

    /// Gives it a deadline. One that is more than 65 s away is shortened to that.
    #[inline]
    #[must_use]
    pub fn with_deadline(self, deadline_ms: u32) -> Self {
        let deadline_ms = u16::try_from(deadline_ms).unwrap_or(u16::MAX).max(1);
        Self { deadline_ms, ..self }
    }

    /// As [`RequestOptions::deadline_ms`].
    #[inline]
    pub fn deadline_ms(&self) -> Option<u32> {
        (self.deadline_ms != 0).then_some(self.deadline_ms.into())
    }

    /// Its operation's code.
    #[inline]
    pub const fn opcode(&self) -> Opcode {
        match self.verb {
            Verb::Get => Opcode::Get,
            Verb::Inspect { .. } => Opcode::TxnRead,
            Verb::Put | Verb::PutIfAbsent => Opcode::Put,
            Verb::Delete => Opcode::Delete,
            Verb::Incr => Opcode::Incr,
            Verb::Touch => Opcode::Touch,
        }
    }

    /// Its verb and argument: the time to live in milliseconds, the delta, or the node in whose session it reads.
    #[inline]
    pub const fn verb(&self) -> (Verb, u64) {
        (self.verb, self.argument)
    }

    /// Returns the equivalent step of a transaction.
    #[inline]
    pub fn step(&self) -> Step<'_> {
        self.verb.step(self.argument, self.key(), self.value())
    }

    /// The slot that the gateway has routed it by.
    #[inline]
    pub const fn slot(&self) -> u16 {
        self.slot
    }

    /// The database, with the flag [`UNSHARDED`] if the request was routed as one for an unsharded database.
    #[inline]
    pub const fn database(&self) -> u8 {
        self.database
    }

    /// Its key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len.into()]
    }

    /// The value that it puts; empty for another operation.
    #[inline]
    pub fn value(&self) -> &[u8] {
        &self.bytes[usize::from(self.key_len) + usize::from(self.gap)..]
    }

    /// Its number in a session, if it is to be executed exactly once.
    #[inline]
    pub fn session(&self) -> Option<Session> {
        (self.seq != 0).then(|| Session {
            id: u128::from_le_bytes(self.session),
            seq: self.seq,
            first_unacked: self.seq - u64::from(self.unacked),
        })
    }

    /// Whether it has any option other than a session.
    #[inline]
    pub fn has_options(&self) -> bool {
        self.database != 0
            || self.deadline_ms != 0
            || self.verb == Verb::PutIfAbsent
            || (self.argument != 0 && self.verb != Verb::Incr)
    }

    /// The request that its frame would decode to. For [`Verb::Inspect`] it is the `Get` of its key.
    #[inline]
    pub fn request(&self) -> Request<'_> {
        let key = self.key();
        let argument = (self.argument != 0).then_some(self.argument);
        let mut options = RequestOptions {
            session: self.session(),
            deadline_ms: self.deadline_ms(),
            database: self.database & !UNSHARDED,
            ..RequestOptions::default()
        };
        let operation = match self.verb {
            Verb::Get | Verb::Inspect { .. } => {
                options.consistency = argument.map_or(Consistency::Linearizable, Routing::session_of);
                Operation::Get { key }
            }
            Verb::Put | Verb::PutIfAbsent => {
                options.ttl_ms = argument;
                if self.verb == Verb::PutIfAbsent {
                    options.condition = Condition::IfAbsent;
                }
                let value = self.value();
                Operation::Put { key, value }
            }
            Verb::Delete => Operation::Delete { key },
            Verb::Incr => {
                let delta = self.argument.cast_signed();
                Operation::Incr { key, delta }
            }
            Verb::Touch => {
                options.ttl_ms = argument;
                Operation::Touch { key }
            }
        };
        Request {
            id: self.id.into(),
            options,
            operation,
        }
    }

    fn frame(&self, chunks: &mut Chunks) -> Frame {
        if self.verb == Verb::Get && !self.has_options() {
            // The body is the key.
            return Frame {
                opcode: Opcode::Get.code(),
                options_len: 0,
                request_id: self.id.into(),
                payload: self.bytes.clone(),
            };
        }
        let mut request = self.request();
        request.options.database = self.database;
        match self.verb {
            Verb::Inspect { is_leased } => self.transaction_frame(request.options, is_leased, chunks),
            _ => chunks.frame(&request, self.bytes.len()),
        }
    }

    fn transaction_frame(&self, mut options: RequestOptions, is_leased: bool, chunks: &mut Chunks) -> Frame {
        if is_leased && options.consistency == Consistency::Linearizable {
            options.consistency = Routing::SINGLE_COMMAND;
        }
        let program = Program {
            continue_on_error: true,
            then: &[self.step()],
            ..Program::default()
        };
        let mut body = BytesMut::with_capacity(HEAD_BYTES);
        let txn = program.build(&Limits::default(), &mut body);
        let operation = txn.expect("invariant: the key has been checked").operation();
        let id = self.id.into();
        chunks.frame(&Request { id, options, operation }, self.bytes.len())
    }
}

/// A decoded request with a [`Procedure`], to which no caller has been appended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedProcedure {
    /// The id that its reply repeats.
    id: u32,
    /// The options of the request.
    pub options: RequestOptions,
    /// The slot of all its keys, if it has any.
    pub slot: Option<u16>,
    /// The databases that it may use, a bit for each.
    pub databases: u16,
    /// What to run.
    pub program: Bytes,
}

impl OwnedProcedure {
    /// A procedure without options.
    pub fn new(slot: Option<u16>, databases: u16, program: Vec<u8>) -> Box<Self> {
        Box::new(Self {
            id: 0,
            options: RequestOptions::default(),
            slot,
            databases,
            program: program.into(),
        })
    }

    fn body(&self) -> Procedure<'_> {
        Procedure {
            slot: self.slot,
            databases: self.databases,
            program: &self.program,
            caller: &[],
        }
    }

    /// The request that its frame would decode to.
    fn request(&self) -> Request<'_> {
        Request {
            id: self.id.into(),
            options: self.options,
            operation: Operation::Job(self.body()),
        }
    }

    #[inline(never)]
    fn attempt(&self, id: u32, session: Option<&Session>) -> Box<Self> {
        let mut copy = Box::new(Self { id, ..self.clone() });
        copy.options.session = session.copied().or(self.options.session);
        copy
    }
}

/// A request in any form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Submission {
    /// It is a decoded operation on one key.
    Plain(Plain),
    /// It is a decoded procedure. The box keeps the other forms small.
    Procedure(Box<OwnedProcedure>),
    /// It is encoded, and may be malformed.
    Frame(Frame),
}

impl From<Frame> for Submission {
    #[inline]
    fn from(frame: Frame) -> Self {
        Self::Frame(frame)
    }
}

impl Submission {
    /// The id that its reply repeats.
    #[inline]
    pub fn id(&self) -> u64 {
        match self {
            Self::Plain(plain) => plain.id.into(),
            Self::Procedure(procedure) => procedure.id.into(),
            Self::Frame(frame) => frame.request_id,
        }
    }

    /// Its operation's code.
    #[inline]
    pub const fn opcode(&self) -> u8 {
        match self {
            Self::Plain(plain) => plain.opcode().code(),
            Self::Procedure(_) => Opcode::Job.code(),
            Self::Frame(frame) => frame.opcode,
        }
    }

    /// Whether its operation changes entries.
    #[inline]
    pub fn is_write(&self) -> bool {
        match self {
            Self::Plain(plain) => !matches!(plain.verb, Verb::Get | Verb::Inspect { .. }),
            Self::Procedure(_) => true,
            Self::Frame(frame) => Opcode::from_code(frame.opcode).is_some_and(Opcode::is_write),
        }
    }

    /// The memory that [`Self::decode`] borrows keys and values from.
    #[inline]
    pub const fn payload(&self) -> &Bytes {
        match self {
            Self::Plain(plain) => &plain.bytes,
            Self::Procedure(procedure) => &procedure.program,
            Self::Frame(frame) => &frame.payload,
        }
    }

    /// The bytes for which it counts against rate limits and in queues. A procedure counts for as many as the payload of its frame.
    pub fn len_bytes(&self) -> usize {
        match self {
            Self::Procedure(procedure) => procedure.options.encoded_len() + procedure.body().len(),
            Self::Plain(_) | Self::Frame(_) => self.payload().len(),
        }
    }

    /// Whether it was routed by the slot of an unsharded database.
    #[inline]
    pub fn is_unsharded(&self) -> bool {
        match self {
            Self::Plain(plain) => plain.database & UNSHARDED != 0,
            Self::Procedure(_) => false,
            Self::Frame(frame) => is_marked(frame),
        }
    }

    /// The request. Only a frame is checked against `limits`.
    #[inline]
    pub fn decode(&self, limits: &Limits) -> Result<Request<'_>, RequestError> {
        match self {
            Self::Plain(plain) => Ok(plain.request()),
            Self::Procedure(procedure) => Ok(procedure.request()),
            Self::Frame(frame) => Request::decode(frame, limits),
        }
    }

    /// Its frame, unless it is decoded.
    #[inline]
    pub const fn as_frame(&self) -> Option<&Frame> {
        match self {
            Self::Plain(_) | Self::Procedure(_) => None,
            Self::Frame(frame) => Some(frame),
        }
    }

    /// Its frame, for which a decoded request is encoded.
    pub fn to_frame(&self, chunks: &mut Chunks) -> Frame {
        match self {
            Self::Plain(plain) => plain.frame(chunks),
            Self::Procedure(procedure) => chunks.frame(&procedure.request(), procedure.program.len()),
            Self::Frame(frame) => frame.clone(),
        }
    }

    /// A copy for one attempt, with an id and possibly a session. Only a frame in a session has its payload copied.
    #[inline]
    #[must_use]
    pub fn attempt(&self, id: u32, session: Option<&Session>, chunks: &mut Chunks) -> Self {
        match (self, session) {
            (Self::Plain(plain), None) => Self::Plain(Plain { id, ..plain.clone() }),
            (Self::Plain(plain), Some(session)) => Self::Plain(Plain {
                id,
                session: session.id.to_le_bytes(),
                seq: session.seq,
                unacked: (session.seq - session.first_unacked) as u16,
                ..plain.clone()
            }),
            (Self::Procedure(procedure), _) => Self::Procedure(procedure.attempt(id, session)),
            (Self::Frame(frame), None) => Self::Frame(Frame {
                request_id: id.into(),
                ..frame.clone()
            }),
            (Self::Frame(frame), Some(session)) => Self::Frame(in_session(frame, id, session, chunks)),
        }
    }
}

const _: () = assert!(
    crate::limits::SESSION_WINDOW <= 1 << 16,
    "the distance to the first unacknowledged number has 16 bits"
);

#[inline(never)]
fn in_session(frame: &Frame, id: u32, session: &Session, chunks: &mut Chunks) -> Frame {
    /// The session option with its tag and length.
    const SESSION_BYTES: u8 = 34;
    let payload = chunks.payload(usize::from(SESSION_BYTES) + frame.payload.len(), |out| {
        out.put_slice(&[crate::options::request_tag::SESSION, SESSION_BYTES - 2]);
        out.put_u128_le(session.id);
        out.put_u64_le(session.seq);
        out.put_u64_le(session.first_unacked);
        out.put_slice(&frame.payload);
    });
    Frame {
        opcode: frame.opcode,
        options_len: frame.options_len + u16::from(SESSION_BYTES),
        request_id: id.into(),
        payload,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_request_and_its_frame_decode_alike() {
        let session = Session {
            id: 7 << 100,
            seq: 2_000,
            first_unacked: 1_500,
        };
        let mut chunks = Chunks::default();
        let limits = Limits::default();
        let long = [&b"key--"[..], &vec![b'v'; 2 * CHUNK_BYTES]].concat();
        for (verb, argument, bytes, gap) in [
            (Verb::Get, 0, &b"key"[..], 0),
            (Verb::Get, 3, b"key", 0),
            (Verb::Put, 0, b"keyvalue", 0),
            (Verb::Put, 0, b"key", 0),
            (Verb::PutIfAbsent, 500, &long, 2),
            (Verb::Delete, 0, b"key", 0),
            (Verb::Incr, u64::MAX, b"key", 0),
            (Verb::Touch, 0, b"key", 0),
            (Verb::Touch, 9, b"key", 0),
        ] {
            for database in [0, 5, UNSHARDED, 5 | UNSHARDED] {
                let held = Plain::new((verb, argument), (bytes.to_vec().into(), 3, gap), (1, database));
                let session = (verb != Verb::Get).then_some(&session);
                let plain = Submission::Plain(held).attempt(41, session, &mut chunks);
                let frame = Submission::Frame(plain.to_frame(&mut chunks));
                let request = plain.decode(&limits).unwrap();
                assert_eq!(frame.decode(&limits), Ok(request));
                assert_eq!((request.id, request.options.session.as_ref()), (41, session));
                assert_eq!(request.operation.key(), Some(&b"key"[..]));
                assert_eq!(frame.is_unsharded(), database >= UNSHARDED);
                assert_eq!(plain.is_unsharded(), database >= UNSHARDED);
                assert_eq!((plain.opcode(), plain.is_write()), (frame.opcode(), frame.is_write()));
            }
        }
    }

    #[test]
    fn a_decoded_procedure_leaves_its_core_as_the_frame_that_it_stands_for() {
        let session = Session {
            id: 7 << 100,
            seq: 2_000,
            first_unacked: 1_500,
        };
        let chunks = &mut Chunks::default();
        for (slot, session) in [(Some(5), Some(&session)), (None, None)] {
            let decoded = Submission::Procedure(OwnedProcedure::new(slot, 0b101, b"program".into()));
            let encoded = Submission::Frame(decoded.to_frame(chunks));
            let [decoded, encoded] = [decoded, encoded].map(|request| request.attempt(41, session, chunks));
            assert_eq!(Some(&decoded.to_frame(chunks)), encoded.as_frame());
            assert_eq!(decoded.decode(&Limits::default()), encoded.decode(&Limits::default()));
            let facts =
                |request: &Submission| (request.id(), request.opcode(), request.is_write(), request.len_bytes());
            assert_eq!(facts(&decoded), facts(&encoded));
        }
    }

    #[test]
    fn an_inspection_leaves_its_node_as_a_transaction_that_returns_no_value() {
        for (is_leased, node, consistency) in [
            (false, 0, Consistency::Linearizable),
            (true, 0, Routing::SINGLE_COMMAND),
            (true, 3, Routing::session_of(3)),
        ] {
            let plain = Plain::new((Verb::Inspect { is_leased }, node), ("key".into(), 3, 0), (1, 5));
            let frame = plain.frame(&mut Chunks::default());
            let request = Request::decode(&frame, &Limits::default()).unwrap();
            assert_eq!(frame.opcode, plain.opcode().code());
            assert_eq!(
                (request.options.database, request.options.consistency),
                (5, consistency)
            );
            let steps = [Step::new(b"key", Action::Get)];
            assert!(matches!(request.operation, Operation::TxnRead(txn) if txn.then().eq(steps)));
        }
    }

    #[test]
    fn a_chunk_is_used_again_only_when_its_payloads_are_gone() {
        let mut chunks = Chunks::default();
        let mut next = |byte| chunks.payload(SHARED_BYTES, |out| out.resize(SHARED_BYTES, byte));
        let kept = next(1);
        let second_chunk = [next(2), next(2), next(2), next(3)][3].as_ptr();
        for _ in 0..3 {
            next(4);
        }
        assert_eq!(next(5).as_ptr(), second_chunk);
        assert_eq!(kept, [1; SHARED_BYTES][..]);
    }
}
