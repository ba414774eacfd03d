//! The engine reads every transaction that the protocol accepts. Whatever it reads, from a request or a log entry, it applies within
//! its invariants, and a transaction that aborts changes nothing.
#![no_main]

use bytes::BytesMut;
use generation_engine::atomic::{Atomic, Program, Request, Txn};
use generation_engine::batch::{Batch, BatchWriter, Operation};
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionLimits;
use generation_engine::{Policy, ShardConfig};
use generation_proto::txn::{self, TxnReply};
use generation_proto::{Limits, frame};
use libfuzzer_sys::fuzz_target;

const LIMITS: Limits = Limits {
    max_key_len: 100,
    max_value_len: 1000,
};

fuzz_target!(|data: &[u8]| {
    // The corpus consists of request frames.
    let body = data.get(frame::HEADER_LEN..).unwrap_or_default();
    let program = Program::parse(body);
    if let Ok(decoded) = txn::Txn::decode(body, &LIMITS) {
        check_encoding(&decoded);
        assert_eq!(program.and_then(|program| program.keys().next()), Some(decoded.key()));
    }
    if let Some(program) = program {
        execute(program);
    }
});

fn check_encoding(decoded: &txn::Txn<'_>) {
    let program = txn::Program {
        continue_on_error: decoded.continues_on_error(),
        compares: &decoded.compares().collect::<Vec<_>>(),
        then: &decoded.then().collect::<Vec<_>>(),
        otherwise: &decoded.otherwise().collect::<Vec<_>>(),
    };
    assert_eq!(program.build(&LIMITS, &mut BytesMut::new()), Ok(*decoded));
}

fn execute(program: Program<'_>) {
    let config = ShardConfig {
        budget_bytes: 2_000,
        policy: Policy::NoEvict,
        ..ShardConfig::default()
    };
    let mut machine = Machine::new(config, SessionLimits::default(), 1);
    let txn = Txn {
        program,
        lead_ms: -3,
        max_value_len: LIMITS.max_value_len as u32,
        max_len: 4_000,
    };
    let operation = Operation::Atomic(Atomic {
        request: Request::Txn(txn),
        database: 0,
        session: None,
    });
    // Later rounds meet what the earlier ones have left.
    for round in 1..=3 {
        let mut writer = BatchWriter::new();
        writer.push(&operation).expect("a transaction fits an entry");
        let entry = writer.finish(1_000 * round);
        let batch = Batch::parse(&entry).expect("what we write can be read");
        assert!(batch.operations().eq([operation]));
        machine.shard_mut().begin(2 * round, 1_000 * round);
        let before = machine.shard().state_hash();
        let (mut replies, mut changes) = (Vec::new(), 0);
        machine.apply_telling(2 * round + 1, &batch, |_, reply| replies.push(reply), |_| changes += 1);
        machine.check();
        let [Reply::Atomic(answer)] = &replies[..] else {
            panic!("{replies:?}")
        };
        let reply = TxnReply::decode(answer.body()).expect("the protocol reads what the engine writes");
        assert!(reply.abort.is_none() || changes == 0);
        assert_eq!(changes == 0, machine.shard().state_hash() == before);
        assert!(machine.shard().stats().used_bytes <= config.budget_bytes);
    }
}
