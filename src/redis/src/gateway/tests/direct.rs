//! Direct commands of native clients.

use std::time::Duration;

use bytes::BytesMut;
use generation_commands::procedure::batch_len;
use generation_commands::procedure::program::UnitResult;
use generation_commands::script::Sharing;
use generation_proto::command::{Outcome, Program};
use generation_proto::procedure::ProcedureReply;
use generation_proto::slot::slot_of;
use generation_proto::submission::{Chunks, Submission};
use generation_proto::{Frame, Limits, Opcode, Operation, Request, Session, Status};

use super::{Anyone, Core, Shard, answer};
use crate::{Carrier, ConnectionId, Direct, Host, Sender, Standing, Terms};

const REPLY: &[u8] = b"$1\r\n0\r\n";

/// The log index in the replies of [`run_procedures`].
const INDEX: u64 = 7;

/// A node whose clients may all share requests.
struct OneIdentity;

impl Host for OneIdentity {
    fn authenticate(&mut self, id: ConnectionId, token: Option<&str>) -> Result<String, String> {
        Anyone.authenticate(id, token)
    }

    fn eviction_policy(&self, database: u8) -> String {
        Anyone.eviction_policy(database)
    }

    fn is_cut_off(&mut self) -> bool {
        false
    }

    fn share(&mut self, _: ConnectionId, _: &Sharing) -> bool {
        false
    }

    fn sender(&self, _: Carrier, _: u8) -> Option<Sender> {
        Some(Sender {
            identity: 0,
            is_restricted: false,
            is_sticky: false,
            connection: 0,
        })
    }
}

fn terms(core: &Core) -> Terms {
    Terms {
        database: 0,
        slot: 0,
        flags: 0,
        waited: Duration::ZERO,
        session: None,
        idempotency: None,
        deadline: core.moment.now + Duration::from_secs(1),
    }
}

/// Sends what has been submitted, and answers each unit with its place in its procedure. Returns the procedures' numbers of units.
fn run_procedures(core: &mut Core) -> Vec<usize> {
    let mut lengths = Vec::new();
    core.gateway.advance(&mut OneIdentity);
    let mut handle = |frame: &Frame| {
        let mut body = BytesMut::new();
        if let Operation::Job(procedure) = Request::decode(frame, &Limits::default()).unwrap().operation {
            let units = batch_len(procedure.program).unwrap_or(1);
            let mut results = Vec::new();
            for place in 0..units {
                UnitResult::Reply(format!(":{place}\r\n").as_bytes()).encode(&mut results);
            }
            let reply = ProcedureReply {
                applied: units as u16,
                refusal: None,
                results: Some(&results),
            };
            reply.encode(&mut body);
            lengths.push(units);
        }
        answer(frame, Status::Ok, INDEX, &body)
    };
    // A first round may only open a session.
    for _ in 0..2 {
        for (_, request) in core.gateway.poll_requests() {
            core.reply(&handle(&request.to_frame(&mut Chunks::default())));
        }
    }
    lengths
}

/// Runs a `GET` until its shard has answered.
fn ended_read(core: &mut Core) -> Box<Direct> {
    let terms = terms(core);
    let command = b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n";
    core.gateway.begin_direct((0, 1), terms, command).unwrap();
    let mut shard = Shard::default();
    core.run(1, |frame| shard.execute(frame));
    core.gateway.poll_direct().unwrap().1
}

// Rates are computed from the differences of this counter, so it must never fall.
#[test]
fn a_reply_counts_as_sent_once_and_only_when_it_is_taken() {
    let mut core = Core::new(0, &[]);
    let sent_bytes = |core: &Core| core.gateway.counters().sent_bytes as usize;

    let direct = ended_read(&mut core);
    assert!(core.gateway.take_answer(&direct, REPLY.len() - 1).is_none());
    assert_eq!(sent_bytes(&core), 0);
    let proxy = core.gateway.open_native(([127, 0, 0, 1], 1).into(), "anyone");
    core.gateway.hand_over(*direct, proxy);
    assert_eq!(sent_bytes(&core), 0);
    let mut output = Vec::new();
    core.gateway.take_output(proxy, |bytes| output.append(bytes));
    assert_eq!((&output[..], sent_bytes(&core)), (REPLY, REPLY.len()));

    let direct = ended_read(&mut core);
    assert_eq!(core.gateway.take_answer(&direct, REPLY.len()).unwrap().2, REPLY);
    assert_eq!(sent_bytes(&core), 2 * REPLY.len());
}

#[test]
fn simple_writes_without_a_number_are_plain_requests_with_their_clients_deadline() {
    let mut core = Core::new(0, &[]);
    let terms = terms(&core);
    let cases = [
        ("INCRBY a 5", Opcode::Incr, &5_i64.to_le_bytes()[..], ":5\r\n"),
        ("SET b 1 EX 5", Opcode::Put, &[], "+OK\r\n"),
    ];
    for (line, opcode, body, expected) in cases {
        let command = format!("{line}\r\n");
        core.gateway.begin_direct((0, 1), terms, command.as_bytes()).unwrap();
        let [(_, request @ Submission::Plain(_))] = &core.gateway.poll_requests()[..] else {
            panic!("{line} is not one plain request");
        };
        let frame = request.to_frame(&mut Chunks::default());
        let sent = Request::decode(&frame, &Limits::default()).unwrap();
        assert_eq!(sent.operation.opcode(), opcode);
        assert_eq!((sent.options.deadline_ms, sent.options.session), (Some(1_000), None));

        core.reply(&answer(&frame, Status::Ok, INDEX, body));
        let (_, direct) = core.gateway.poll_direct().unwrap();
        let (_, meta, output) = core.gateway.take_answer(&direct, usize::MAX).unwrap();
        assert_eq!((output, meta.index), (expected.as_bytes(), INDEX));
    }
}

#[test]
fn a_plain_write_that_is_in_doubt_is_not_sent_again() {
    let mut core = Core::new(0, &[]);
    core.gateway.begin_direct((0, 1), terms(&core), b"INCR a\r\n").unwrap();
    let frame = core.gateway.poll_requests()[0].1.to_frame(&mut Chunks::default());
    core.reply(&answer(&frame, Status::InDoubt, 0, &[]));

    let (_, direct) = core.gateway.poll_direct().unwrap();
    assert_eq!(core.gateway.take_answer(&direct, usize::MAX).unwrap().0, Standing::Lost);
    assert!(!core.gateway.has_calls());
}

#[test]
fn other_writes_of_any_type_share_a_procedure_unless_they_have_a_number() {
    let mut core = Core::new(0, &[]);
    let lines = [
        "GETSET a 1",
        "APPEND b x",
        "SET c 1 NX",
        "INCRBYFLOAT d 1",
        "GETDEL e",
        "HSET f g h",
    ];
    let unnumbered = terms(&core);
    for (exchange, line) in (0..).zip(lines) {
        let command = format!("{line}\r\n");
        core.gateway
            .begin_direct((0, exchange), unnumbered, command.as_bytes())
            .unwrap();
    }
    let numbered = Terms {
        slot: slot_of(b"a"),
        session: Some(Session {
            id: 1,
            seq: 1,
            first_unacked: 1,
        }),
        ..unnumbered
    };
    core.gateway.begin_direct((1, 0), numbered, b"INCR a\r\n").unwrap();

    assert_eq!(run_procedures(&mut core), [1, lines.len()]);
    for _ in 0..=lines.len() {
        let (_, direct) = core.gateway.poll_direct().unwrap();
        let (_, _, output) = core.gateway.take_answer(&direct, usize::MAX).unwrap();
        assert_eq!(output, format!(":{}\r\n", direct.exchange).as_bytes());
    }
}

#[test]
fn the_writes_of_a_pipeline_share_a_procedure_and_its_client_learns_their_index() {
    let mut core = Core::new(0, &[]);
    let proxy = core.gateway.open_native(([127, 0, 0, 1], 1).into(), "anyone");
    let terms = Terms {
        flags: Program::PIPELINE,
        ..terms(&core)
    };
    core.gateway.begin_exchange(proxy, terms);
    let commands = b"HSET a f v\r\nSADD b m\r\nLPUSH c e\r\n";
    core.gateway.feed(proxy, commands, true, &mut OneIdentity);

    assert_eq!(run_procedures(&mut core), [3]);
    let (standing, meta) = core.gateway.standing(proxy);
    assert_eq!((standing, meta.index), (Standing::Open(Outcome::Done), INDEX));
    let mut output = Vec::new();
    core.gateway.take_output(proxy, |bytes| output.append(bytes));
    assert_eq!(output, b":0\r\n:1\r\n:2\r\n");
}
