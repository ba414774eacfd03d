//! The requests that commands and blocks become.

use generation_proto::{Opcode, Status};

use super::{Core, answer};

generation_mutants::planted! {
    one_slot_takes_one_request_at_any_size: LargeBlockGathered,
    only_what_is_useful_key_by_key_spans_slots: ConditionGathered,
}

/// The first requests for some input, which stay unanswered.
fn requests(input: &str) -> Vec<Opcode> {
    let mut core = Core::new(0, &[input]);
    let mut opcodes = Vec::new();
    for _ in 0..50 {
        for frame in core.turn() {
            match Opcode::from_code(frame.opcode).unwrap() {
                Opcode::OpenSession => core.reply(&answer(&frame, Status::Ok, 1, &[])),
                opcode => opcodes.push(opcode),
            }
        }
    }
    opcodes
}

fn block(writes: usize) -> String {
    format!("MULTI\nGET a\n{}EXEC\n", "SET a 1\n".repeat(writes))
}

#[test]
fn one_slot_takes_one_request_at_any_size() {
    for (input, opcode) in [
        ("SET a 1\n", Opcode::Put),
        ("MGET a a\n", Opcode::TxnRead),
        ("HGET a f\n", Opcode::Query),
        (&block(2), Opcode::Txn),
        (&block(2_000), Opcode::Job),
        (&format!("MGET{}\n", " a".repeat(2_000)), Opcode::Job),
    ] {
        assert_eq!(requests(input), [opcode], "{input:.30}");
    }
}

#[test]
fn only_what_is_useful_key_by_key_spans_slots() {
    assert_eq!(requests("MGET a b\n"), [Opcode::Get; 2]);
    assert_eq!(requests("MULTI\nINCR a\nINCR b\nEXEC\n"), []);
}
