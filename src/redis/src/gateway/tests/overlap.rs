//! Reads whose replies come out of order, and chains that are not executed.

use generation_proto::{Frame, Opcode, Status};

use super::{Core, Shard, answer};

/// A core with one client.
fn core(input: &str) -> Core {
    Core::new(0, &[input])
}

fn opcodes(frames: &[Frame]) -> Vec<Opcode> {
    frames
        .iter()
        .filter_map(|frame| Opcode::from_code(frame.opcode))
        .collect()
}

#[test]
fn reads_of_any_kind_are_sent_once_in_whatever_order_they_are_answered() {
    let mut core = core("GET a\nMGET a a\nMGET b a\nPING\nMGET a b\nGET b\n");
    let mut shard = Shard::default();
    shard.set(b"a", 1);
    let frames = core.turn();
    assert_eq!(frames.len(), 7);
    for frame in frames.iter().rev() {
        core.reply(&shard.execute(frame));
        assert!(core.turn().is_empty());
    }
    let replies: Vec<_> = core.outputs[0].lines().filter(|line| !line.starts_with('$')).collect();
    assert_eq!(replies.join(" "), "1 *2 1 1 *2 0 1 +PONG *2 1 0 0");
}

#[test]
fn reads_that_have_seen_an_older_state_are_repeated_together() {
    let mut core = core(&"GET a\n".repeat(5));
    let mut shard = Shard::default();
    for (place, frame) in core.turn().iter().enumerate().rev() {
        if place == 0 {
            shard.set(b"a", 1);
        }
        core.reply(&shard.execute(frame));
    }
    let repeated = [core.turn(), core.turn()].concat();
    assert_eq!(repeated.len(), 4);
    for frame in &repeated {
        core.reply(&shard.execute(frame));
    }
    core.turn();
    assert_eq!(core.outputs[0], "$1\r\n1\r\n".repeat(5));
}

#[test]
fn a_paged_string_is_not_older_than_the_one_before_it() {
    for order in [[0, 1], [1, 0]] {
        let mut core = core("GET a\nGET a\n");
        let mut shard = Shard::default();
        core.is_paged = true;
        let frames = core.turn();
        let older = shard.execute(&frames[1]);
        shard.set(b"a", 1);
        let replies = [shard.execute(&frames[0]), older];
        for place in order {
            core.reply(&replies[place]);
        }
        core.run(4, |frame| shard.execute(frame));
        assert_eq!(core.outputs[0], "$1\r\n1\r\n".repeat(2));
    }
}

#[test]
fn a_read_across_slots_that_fails_for_one_key_gets_one_error() {
    let mut core = core("MGET a b\nMGET a c\n");
    let mut shard = Shard::default();
    core.run(3, |frame| match &frame.payload[..] {
        b"b" => answer(frame, Status::PermissionDenied, 0, &[]),
        _ => shard.execute(frame),
    });
    let (error, rest) = core.outputs[0].split_once("\r\n").unwrap();
    assert!(error.starts_with("-NOPERM"), "{error}");
    assert_eq!(rest, "*2\r\n$1\r\n0\r\n$1\r\n0\r\n");
}

#[test]
fn the_reads_of_a_chain_are_answered_while_writes_are_not() {
    for (status, code) in [(Status::DiskFailed, "-MISCONF"), (Status::Busy, "-TRYAGAIN")] {
        let mut core = core("INCR a\nGET a\nINCR a\nINCR a\nGET a\n");
        let mut shard = Shard::default();
        core.run(1, |frame| shard.execute(frame));
        let chain = core.turn();
        assert_eq!(opcodes(&chain), [Opcode::Job]);
        core.moment.now += std::time::Duration::from_mins(2);
        core.turn();
        core.reply(&answer(&chain[0], status, 0, &[]));
        core.run(20, |frame| match Opcode::from_code(frame.opcode) {
            Some(Opcode::Get) => shard.execute(frame),
            _ => answer(frame, status, 0, &[]),
        });
        let replies = core.outputs[0].lines().filter(|line| !line.starts_with('$'));
        let replies: Vec<_> = replies.filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(replies, [code, "0", code, code, "0"]);
    }
}
