//! The engine reads every transaction that the protocol accepts. Whatever it reads, from a request or a log entry, it applies within
//! its invariants, and a transaction that aborts changes nothing. The same holds under an idempotency key, whose log entries and
//! image the input also damages.
#![no_main]

use bytes::BytesMut;
use generation_engine::atomic::{Atomic, Request, Txn};
use generation_engine::batch::{Batch, BatchWriter, Operation};
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::keys::Claim;
use generation_engine::session::{KeyShare, SessionLimits, SessionTable, SessionWrite};
use generation_engine::{Policy, ShardConfig};
use generation_proto::txn::{self, Body as Program, TxnReply};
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
        assert_eq!(program, Some(decoded.as_body()));
        assert_eq!(program.and_then(|program| program.keys().next()), Some(decoded.key()));
    }
    if let Some(program) = program {
        execute(program);
        repeat(program, data);
    }
    load(data);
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
        let mut replies = Vec::new();
        let mut changes = 0;
        machine.apply_notifying(2 * round + 1, &batch, |_, reply| replies.push(reply), |_| changes += 1);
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

/// Sends a transaction twice under an idempotency key.
fn repeat(program: Program<'_>, noise: &[u8]) {
    let mut machine = Machine::new(ShardConfig::default(), SessionLimits::default(), 1);
    let share = KeyShare {
        owner: 1,
        limit_kib: 1 << 10,
        claimed_at_s: u32::MAX,
    };
    let write = Operation::Atomic(Atomic {
        request: Request::Txn(Txn {
            program,
            lead_ms: -3,
            max_value_len: 1_000,
            max_len: 4_000,
        }),
        database: 0,
        session: Some(SessionWrite {
            session: 1,
            seq: 1,
            first_unacked: 1,
            share: Some(share),
        }),
    });
    let mut writer = BatchWriter::new();
    for operation in [
        Operation::ClaimKey(Claim {
            key: 2,
            request: 3,
            share,
        }),
        write,
        write,
        Operation::ExpireKeys,
    ] {
        writer.push(&operation).expect("they fit an entry");
    }
    let entry = writer.finish(1_000);
    let mut replies = Vec::new();
    let mut image = Vec::new();
    machine.apply(
        1,
        &Batch::parse(&entry).expect("what we write can be read"),
        |_, reply| replies.push(reply),
    );
    assert!(matches!(replies[1], Reply::Receipt(_)) && replies[1] == replies[2]);
    machine.sessions_mut().image_begin();
    let _ = machine.sessions_mut().keys_mut().image_slice(usize::MAX, &mut image);
    assert_eq!(load(&image), Some(machine.sessions().digest()));

    // The request id of the frame says where to do damage, and how.
    let damaged = |mut bytes: Vec<u8>| {
        for change in noise[frame::HEADER_LEN - 8..frame::HEADER_LEN].chunks(4) {
            let place = usize::from(u16::from_le_bytes([change[0], change[1]])) % bytes.len();
            bytes[place] ^= change[2];
        }
        bytes
    };
    load(&damaged(image));
    if let Ok(batch) = Batch::parse(&damaged(entry)) {
        machine.apply(2, &batch, |_, _| ());
    }
    machine.check();
}

/// The digest of the idempotency keys of an image, if it is one.
fn load(image: &[u8]) -> Option<u128> {
    let mut table = SessionTable::new(SessionLimits::default());
    table.keys_mut().load(image).ok()?;
    table.check();
    Some(table.digest())
}
