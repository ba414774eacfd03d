//! Writes across slots: which are refused, which wait for each other, and when their replies are sent.
//!
//! The keys `a` and `d` are in one shard, and `b` and `c` in the other.

use std::time::Duration;

use generation_proto::submission::Chunks;
use generation_proto::{Frame, Map, Opcode, Status, format};

use super::{Anyone, Core, answer};
use crate::Port;

/// A core with one client, on which only database 1 evicts.
fn core(input: &str) -> Core {
    let mut core = Core::new(0, &[input]);
    core.gateway.set_ranges(&Map::even_ranges(2));
    core.gateway.set_non_evicting(!0b10);
    core
}

/// The requests that a core sends until it has to wait for one of them.
fn round(core: &mut Core) -> Vec<Frame> {
    let mut frames = Vec::new();
    for _ in 0..5 {
        for frame in core.turn() {
            if frame.opcode == Opcode::OpenSession.code() {
                core.reply(&answer(&frame, Status::Ok, 1, &[]));
            } else {
                frames.push(frame);
            }
        }
    }
    frames
}

/// The number of requests in each round, if all are answered with `status`.
fn rounds(core: &mut Core, status: Status) -> Vec<usize> {
    let next = || {
        let frames = round(core);
        for frame in &frames {
            core.reply(&answer(frame, status, 1, &[]));
        }
        Some(frames.len()).filter(|count| *count > 0)
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn a_write_waits_for_the_previous_one_and_a_read_only_for_its_slot() {
    for (input, expected) in [
        ("SET a 1\nSET b 1\nSET d 1\nSET c 1\n", &[1, 1, 1, 1][..]),
        ("SET a 1\nGET b\nSET b 1\nGET c\nGET d\n", &[4, 1]),
        ("SET a 1\nSELECT 2\nSET b 1\n", &[1, 1]),
        ("SET a 1\nSELECT 1\nSET b 1\nSELECT 0\nSET c 1\n", &[2, 1]),
        ("SELECT 1\nSET a 1\nSET b 1\nSET d 1\nSET c 1\n", &[4]),
    ] {
        assert_eq!(rounds(&mut core(input), Status::Ok), expected, "{input}");
    }
}

#[test]
fn every_kind_of_write_waits_and_no_kind_of_read() {
    for (command, waits) in [
        ("SET b 1 EX 5 GET", true),
        ("MSET b 1 {b}2 1", true),
        ("HSET b field 1", true),
        ("SORT b STORE b", true),
        ("EVAL return(1) 1 b", true),
        ("MULTI\nINCR b\nEXEC", true),
        ("MULTI\nLPUSH b 1\nEXEC", true),
        ("MULTI\nEVAL return(1) 1 b\nEXEC", true),
        ("MGET b {b}2", false),
        ("HGETALL b", false),
        ("EVAL_RO return(1) 1 b", false),
        ("MULTI\nHGETALL b\nLLEN b\nEXEC", false),
    ] {
        let rounds_in = |database| {
            let input = format!("SELECT {database}\nSET a 1\n{command}\n");
            rounds(&mut core(&input), Status::Ok)
        };
        assert_eq!(rounds_in(0), if waits { &[1, 1][..] } else { &[2] }, "{command}");
        // The database that evicts shows that nothing else holds the command back.
        assert_eq!(rounds_in(1), [2], "{command}");
    }
}

#[test]
fn writes_in_two_slots_of_a_shard_share_a_chain_from_format_12_on() {
    for (format, opcode) in [(format::PINS, Opcode::Put), (format::SAFE_DEFAULTS, Opcode::Job)] {
        let mut core = core("SET a 1\nSET d 1\n");
        core.moment.format = format;
        let opcodes: Vec<_> = round(&mut core).iter().map(|frame| frame.opcode).collect();
        assert_eq!(opcodes, [opcode.code()], "format {format}");
    }
}

#[test]
fn a_write_in_doubt_is_followed_by_none() {
    let mut core = core("SET a 1\nSET b 1\n");
    let first = round(&mut core);
    core.moment.now += Duration::from_mins(2);
    core.turn();
    core.reply(&answer(&first[0], Status::InDoubt, 0, &[]));
    assert!(round(&mut core).is_empty());
    assert_eq!((core.gateway.counters().in_doubt, &core.outputs[0][..]), (1, ""));
}

#[test]
fn the_writes_behind_one_that_timed_out_get_one_attempt_each() {
    let mut core = core("SET a 1\nSET b 1\nSET d 1\n");
    let first = round(&mut core);
    core.moment.now += Duration::from_mins(2);
    core.turn();
    core.reply(&answer(&first[0], Status::Busy, 0, &[]));
    assert_eq!(rounds(&mut core, Status::Busy), [1, 1]);
    assert_eq!(core.outputs[0].matches("-TRYAGAIN").count(), 3);
}

#[test]
fn only_a_write_key_by_key_is_refused() {
    for (input, is_refused) in [
        ("MSET a 1 b 1", true),
        ("DEL a b", true),
        ("UNLINK a b", true),
        ("MULTI\nSET a 1\nEXPIRE b 1\nEXEC", true),
        ("MULTI\nLLEN a\nDEL b\nEXEC", true),
        ("SELECT 1\nMULTI\nSET a 1\nSELECT 0\nSET b 1\nEXEC", true),
        ("MSET a 1 {a}2 1", false),
        ("MGET a b", false),
        ("EXISTS a b", false),
        ("TOUCH a b", false),
        ("MULTI\nGET a\nLLEN b\nEXEC", false),
        ("BLPOP a b 1", false),
        ("SELECT 1\nMSET a 1 b 1", false),
        ("MULTI\nGET a\nSELECT 1\nSET b 1\nEXEC", false),
    ] {
        let mut core = core(&format!("{input}\n"));
        assert_eq!(round(&mut core).is_empty(), is_refused, "{input}");
        let names_remedies = ["-CROSSSLOT", "{tag}", "set 0 --unsharded"].map(|part| core.outputs[0].contains(part));
        assert_eq!(names_remedies, [is_refused; 3], "{input}: {}", core.outputs[0]);
    }
}

#[test]
fn a_setting_decides_what_spans_slots_and_leaves_the_order() {
    for (setting, input, expected) in [
        (true, "MSET a 1 b 1\n", &[2][..]),
        (true, "SET a 1\nSET b 1\n", &[1, 1]),
        (false, "MGET a b\n", &[]),
        (false, "SELECT 1\nMSET a 1 b 1\n", &[]),
        (false, "SET a 1\nSET b 1\n", &[1, 1]),
    ] {
        let mut core = core(input);
        core.gateway.shared.config.cross_slot = Some(setting);
        assert_eq!(rounds(&mut core, Status::Ok), expected, "{setting}: {input}");
    }
}

#[test]
fn the_role_port_follows_the_same_rules() {
    let mut core = core("MSET a 1 b 1\nSET a 1\nSET b 1\n");
    core.gateway.set_port(0, Port::Role);
    assert_eq!(rounds(&mut core, Status::Ok), [1, 1]);
    assert!(core.outputs[0].starts_with("-CROSSSLOT"));
}

/// The number of replies in each send, at a node that answers in the same turn all but the writes of the key `slow`.
fn replies_by_send(input: &str) -> Vec<usize> {
    let mut core = core(&format!("SELECT 1\n{input}"));
    let mut chunks = Chunks::default();
    let mut sends = Vec::new();
    for _ in 0..100 {
        core.gateway.begin(core.moment);
        core.gateway.advance(&mut Anyone);
        for (_, request) in core.gateway.poll_requests() {
            if !request.payload().starts_with(b"slow") {
                core.reply(&answer(&request.to_frame(&mut chunks), Status::Ok, 1, &[]));
            }
        }
        while let Some(id) = core.gateway.poll_changed() {
            let mut output = Vec::new();
            core.gateway.take_output(id, |bytes| output.append(bytes));
            if !output.is_empty() {
                sends.push(output.len() / "+OK\r\n".len());
                core.gateway.sent(id, 0);
            }
        }
    }
    sends
}

#[test]
fn the_replies_to_consecutive_barriers_share_a_send_unless_one_has_to_wait() {
    let write = "MSET a 1 b 1\n";
    // The reply to `SELECT` leaves while the sessions are being opened.
    assert_eq!(replies_by_send(write), [1, 1]);
    assert_eq!(replies_by_send(&write.repeat(20)), [1, 16, 4]);
    assert_eq!(replies_by_send(&format!("{write}{write}MSET a 1 slow 1\n")), [1, 2]);
}
