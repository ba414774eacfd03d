//! A model of one shard whose keys are counters. It has sessions, and runs procedures with the runner of a real leader.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use generation_commands::procedure::moves::MoveStep;
use generation_commands::procedure::{Access, Draft, Keyspace, Listing, LongString, Runner};
use generation_proto::placement::Routing;
use generation_proto::procedure::{Procedure, ProcedureReply};
use generation_proto::txn::{Action, Outcome, Step, StepResult, Test, Txn, TxnReply};
use generation_proto::{Frame, Limits, Operation, Request, Status};

use super::{answer, clock};

/// A session's first unacknowledged number, and its replies.
type Session = (u64, BTreeMap<u64, Vec<u8>>);

/// Counters with their versions, and sessions.
#[derive(Default)]
pub(super) struct Shard {
    entries: BTreeMap<Vec<u8>, (i64, u64)>,
    pub(super) sessions: BTreeMap<u128, Session>,
    index: u64,
}

impl Shard {
    pub(super) fn execute(&mut self, frame: &Frame) -> BytesMut {
        let request = Request::decode(frame, &Limits::default()).unwrap();
        let (status, body) = match (request.operation, request.options.session) {
            (Operation::OpenSession(session), _) => {
                self.sessions.entry(session.id).or_default();
                (Status::Ok, Vec::new())
            }
            (operation, None) => {
                assert!(!operation.opcode().is_write(), "a write without a session");
                (Status::Ok, self.apply(operation))
            }
            (operation, Some(option)) => match self.sessions.remove(&option.id) {
                None => (Status::SessionExpired, Vec::new()),
                Some((acked, mut replies)) => {
                    let acked = acked.max(option.first_unacked);
                    let body = (option.seq >= acked).then(|| {
                        replies
                            .entry(option.seq)
                            .or_insert_with(|| self.apply(operation))
                            .clone()
                    });
                    self.sessions.insert(option.id, (acked, replies));
                    body.map_or((Status::InvalidArgument, Vec::new()), |body| (Status::Ok, body))
                }
            },
        };
        answer(frame, status, self.index, &body)
    }

    fn apply(&mut self, operation: Operation<'_>) -> Vec<u8> {
        match operation {
            Operation::Ping { .. } => Vec::new(),
            Operation::Get { key } => self.get(key).0.to_string().into(),
            Operation::Incr { key, delta } => self.set(key, self.get(key).0 + delta).to_le_bytes().into(),
            Operation::Txn(txn) | Operation::TxnRead(txn) => self.transaction(txn),
            Operation::Job(procedure) => self.procedure(procedure),
            _ => panic!("unexpected: {operation:?}"),
        }
    }

    fn procedure(&mut self, procedure: Procedure<'_>) -> Vec<u8> {
        let now = clock::start();
        let mut runner = Runner::new(Rc::new(move || now), 1);
        let program = Bytes::copy_from_slice(procedure.program);
        let mut run = runner.start(program, procedure.slot, (Limits::default(), Routing::default()), 1);
        let mut draft = ShardDraft {
            shard: self,
            reply: Vec::new(),
        };
        let finished = (0..100).find_map(|_| runner.advance(&mut run, &mut draft)).unwrap();
        let reply = ProcedureReply {
            applied: finished.units,
            refusal: None,
            results: Some(&finished.results),
        };
        let mut body = BytesMut::new();
        reply.encode(&mut body);
        body.into()
    }

    fn transaction(&mut self, txn: Txn<'_>) -> Vec<u8> {
        let succeeded = txn
            .compares()
            .all(|compare| matches!(compare.test, Test::Version(_, v) if v == self.get(compare.key).1));
        let done: Vec<_> = txn.then().filter(|_| succeeded).map(|step| self.step(&step)).collect();
        let results = done
            .iter()
            .map(|(result, old)| StepResult {
                value: Some(old.as_bytes()),
                ..*result
            })
            .collect();
        let mut body = BytesMut::new();
        TxnReply {
            succeeded,
            results,
            ..TxnReply::default()
        }
        .encode(&mut body);
        body.into()
    }

    fn step(&mut self, step: &Step<'_>) -> (StepResult<'static>, String) {
        let (old, version) = self.get(step.key);
        let number = match step.action {
            Action::Get => 0,
            Action::Incr { delta, .. } => self.set(step.key, old + delta),
            Action::Put { value, .. } => self.set(step.key, str::from_utf8(value).unwrap().parse().unwrap()),
            action => panic!("unexpected: {action:?}"),
        };
        (
            StepResult {
                outcome: Outcome::Done,
                version,
                number,
                ..StepResult::default()
            },
            old.to_string(),
        )
    }

    /// Every key starts as 0.
    pub(super) fn get(&self, key: &[u8]) -> (i64, u64) {
        self.entries.get(key).copied().unwrap_or((0, 1))
    }

    pub(super) fn set(&mut self, key: &[u8], value: i64) -> i64 {
        self.index += 1;
        self.entries.insert(key.to_vec(), (value, self.index + 1));
        value
    }
}

/// The shard as a procedure sees it. Writes take effect at once, so no unit may fail after it has written.
struct ShardDraft<'a> {
    shard: &'a mut Shard,
    /// The body of the reply to the last transaction.
    reply: Vec<u8>,
}

impl Draft for ShardDraft<'_> {
    fn execute(&mut self, _: u8, txn: Txn<'_>) -> Result<&[u8], String> {
        self.reply = self.shard.transaction(txn);
        Ok(&self.reply)
    }

    fn continue_step(&mut self, _: u8, _: &Step<'_>) -> Result<StepResult<'static>, String> {
        unreachable!("no value is long")
    }

    fn share(&mut self, _: u8, _: &[u8]) -> Result<Option<Rc<dyn LongString>>, String> {
        unreachable!("no value is long")
    }

    fn with_keys(&mut self, _: &[(u8, &[u8], Access)], _: &mut dyn FnMut(&mut dyn Keyspace)) -> Result<(), String> {
        unreachable!("no key holds a collection")
    }

    fn list(&mut self, _: Listing<'_>, _: &mut dyn FnMut(&[u8], u8)) -> Result<(u32, usize), String> {
        unreachable!("no procedure lists keys")
    }

    fn permits(&self, _: u8, _: Txn<'_>) -> bool {
        true
    }

    fn covers(&self, _: u8) -> bool {
        true
    }

    fn check_publish(&mut self, _: u8, _: &[u8]) -> Result<(), String> {
        unreachable!("no procedure publishes")
    }

    fn admit_flush(&mut self, _: u8) -> Result<(), String> {
        unreachable!("no procedure flushes")
    }

    fn admit_slot(&self, _: u16) -> bool {
        true
    }

    fn move_step(&mut self, _: u8, _: MoveStep<'_>) -> Result<i64, String> {
        unreachable!("no key is moved")
    }

    fn keep(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn discard(&mut self) {
        unreachable!("no unit fails")
    }

    /// A leader may stop after any unit, and the gateway has to send the others again.
    fn is_full(&self) -> bool {
        self.shard.index.is_multiple_of(4)
    }
}
