//! Long replies, which wait at their leader until they are fetched.

use bytes::BytesMut;
use generation_commands::procedure::parcels::{Piece, Reference};
use generation_commands::procedure::program::UnitResult;
use generation_proto::procedure::ProcedureReply;
use generation_proto::{Limits, Operation, Request, Status};

use super::{Core, answer};
use crate::State;

const PARCEL: Reference = Reference {
    id: 7,
    len_bytes: 100 << 20,
};

/// Answers a command with [`PARCEL`], and each fetch with a few bytes. Returns the offsets of the fetches.
fn serve(core: &mut Core) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut reference = Vec::new();
    PARCEL.encode(&mut reference);
    core.run(20, |frame| {
        let Operation::Job(job) = Request::decode(frame, &Limits::default()).unwrap().operation else {
            return answer(frame, Status::Ok, 1, &[]);
        };
        let at = job
            .program
            .windows(reference.len())
            .position(|bytes| bytes == reference);
        let mut results = Vec::new();
        let mut body = BytesMut::new();
        match at.and_then(|at| Piece::decode(&job.program[at..at + reference.len() + 4])) {
            Some(piece) => {
                offsets.push(piece.offset);
                UnitResult::Piece(b"abc").encode(&mut results);
            }
            None => UnitResult::Reply(&reference).encode(&mut results),
        }
        let reply = ProcedureReply {
            applied: 1,
            refusal: None,
            results: Some(&results),
        };
        reply.encode(&mut body);
        answer(frame, Status::Ok, 1, &body)
    });
    offsets
}

#[test]
fn the_leader_is_told_to_drop_the_reply_of_a_client_that_has_gone() {
    let mut core = Core::new(0, &["LPOP models\n"]);
    assert!(serve(&mut core).starts_with(&[0, 3]), "{:?}", core.outputs);
    core.gateway.ended(0, true);
    assert_eq!(serve(&mut core).last(), Some(&PARCEL.len_bytes));
    assert_eq!(core.gateway.state(0), State::Closed);
}
