//! Connections of two identities on a core whose pool is empty.

use std::collections::VecDeque;
use std::time::Duration;

use generation_proto::Status;

use super::{Anyone, Core, answer};
use crate::{ConnectionId, Memory, State};

const MIB: usize = 1 << 20;

fn core() -> Core {
    let mut core = Core::new(0, &[]);
    core.gateway.shared.node.buffer_bytes = 128 * MIB;
    read_pool(&mut core, 100 * MIB);
    core
}

fn open(core: &mut Core, identity: &str, input: &[u8]) -> ConnectionId {
    let id = core.gateway.open(([127, 0, 0, 1], 1).into()).unwrap();
    core.gateway.admit(id, identity);
    core.gateway.received(id, input);
    core.outputs.push(String::new());
    id
}

fn read_pool(core: &mut Core, admitted_bytes: usize) {
    core.gateway.follow_pool(Memory {
        admitted_bytes,
        tolerated_bytes: 100 * MIB,
        node_free_bytes: admitted_bytes,
        node_possible_bytes: 0,
    });
}

/// Answers every read with 1 MiB. The sockets take all output and send none of it, and `outputs` gets a mark for each reply.
fn serve_without_sending(core: &mut Core) {
    for _ in 0..4 {
        core.gateway.begin(core.moment);
        core.gateway.advance(&mut Anyone);
        while let Some(id) = core.gateway.poll_changed() {
            core.gateway.take_output(id, |bytes| {
                core.outputs[id] += &"#".repeat(bytes.len() / MIB);
                bytes.clear();
            });
        }
        for (_, request) in core.gateway.poll_requests() {
            let frame = request.to_frame(&mut generation_proto::submission::Chunks::default());
            core.reply(&answer(&frame, Status::Ok, 1, &vec![b'v'; MIB]));
        }
    }
}

#[test]
fn the_identity_that_holds_the_most_waits_for_long_replies_until_stalled_connections_are_closed() {
    wait_for_long_replies(core());
    wait_for_long_replies(Core {
        is_paged: true,
        ..core()
    });
}

fn wait_for_long_replies(mut core: Core) {
    let hogs: Vec<_> = (0..8).map(|_| open(&mut core, "greedy", b"GET k\n")).collect();
    serve_without_sending(&mut core);
    read_pool(&mut core, 0);
    // The first one gets the overdraft, and stalls too.
    let late = open(&mut core, "greedy", b"GET k\n");
    let other = open(&mut core, "modest", b"GET k\n");
    let later = open(&mut core, "greedy", b"GET k\n");
    // This one still waits when the others have stalled.
    open(&mut core, "greedy", b"GET k\n");
    serve_without_sending(&mut core);
    assert_eq!((&*core.outputs[later], &*core.outputs[other]), ("", "#"));
    core.gateway.sent(other, 0);
    assert!(core.gateway.next_deadline().is_some());
    assert!(hogs.iter().all(|id| core.gateway.state(*id) == State::Reading));

    for _ in 0..20 {
        core.moment.now += Duration::from_millis(100);
        serve_without_sending(&mut core);
        // A slow client is not a stalled one.
        core.gateway.sent(hogs[7], MIB);
        read_pool(&mut core, 0);
    }
    assert_eq!((&*core.outputs[late], &*core.outputs[later]), ("#", "#"));
    assert!(hogs.iter().any(|id| core.gateway.state(*id) == State::Closed));
    assert_eq!([hogs[7], other].map(|id| core.gateway.state(id)), [State::Reading; 2]);
}

#[test]
fn the_oldest_waiter_proceeds_even_if_the_waiters_hold_all_the_room() {
    for is_paged in [false, true] {
        let mut core = Core { is_paged, ..core() };
        // A connection that waits for a reply is not read from, so its incomplete command keeps its memory.
        let input = "GET k\n".repeat(2) + "*2\r\n$4\r\nECHO\r\n$600000\r\n" + &"v".repeat(550_000);
        read_pool(&mut core, 0);
        let ids: Vec<_> = (0..12).map(|_| open(&mut core, "readers", input.as_bytes())).collect();
        // Less than the timeout of stalled clients passes.
        for _ in 0..60 {
            core.moment.now += Duration::from_millis(5);
            serve_without_sending(&mut core);
            for id in &ids {
                core.gateway.sent(*id, 0);
            }
            serve_without_sending(&mut core);
            read_pool(&mut core, 0);
        }
        assert!(core.gateway.buffered_bytes() > 4 * MIB);
        assert!(ids.iter().all(|id| core.outputs[*id] == "##"), "{:?}", core.outputs);
    }
}

#[test]
fn a_client_that_has_gone_waits_no_longer() {
    let mut core = core();
    for _ in 0..8 {
        open(&mut core, "readers", b"GET k\n");
    }
    serve_without_sending(&mut core);
    read_pool(&mut core, 0);
    // This one gets the overdraft.
    open(&mut core, "readers", b"GET k\n");
    let gone = open(&mut core, "readers", b"GET k\n");
    serve_without_sending(&mut core);
    assert_eq!(core.gateway.state(gone), State::Full);
    core.gateway.ended(gone, true);
    serve_without_sending(&mut core);
    assert_eq!(core.gateway.state(gone), State::Closed);
}

#[test]
fn long_commands_take_turns_and_none_is_lost() {
    let mut core = core();
    let command = format!("*2\r\n$4\r\nECHO\r\n${}\r\n{}\r\n", 2 * MIB, "v".repeat(2 * MIB)).into_bytes();
    let start = &command[..MIB];
    let middle = &command[MIB..=MIB];
    let end = &command[MIB + 1..];
    let mut left: Vec<_> = (0..8).map(|_| open(&mut core, "greedy", start)).collect();
    let other = open(&mut core, "modest", start);
    core.turn();
    read_pool(&mut core, 0);
    for &id in left.iter().chain([&other]) {
        core.gateway.received(id, middle);
    }
    core.turn();
    assert_eq!(core.gateway.state(other), State::Reading);
    for _ in 0..8 {
        let reading = left.extract_if(.., |id| core.gateway.state(*id) == State::Reading);
        let reading: Vec<_> = reading.collect();
        assert!(
            reading.len() == 1 || core.gateway.buffered_bytes() < 5 * MIB,
            "{reading:?}"
        );
        for id in reading {
            core.gateway.received(id, end);
        }
        core.turn();
        read_pool(&mut core, 0);
        core.turn();
    }
    assert!(core.outputs[..8].iter().all(|output| output.len() > 2 * MIB));
}

/// Has `count` clients send a command with `len` bytes at once, to a core with a cap of 8 MiB. The first `silent` ones stop after
/// their first piece. Returns the most that the connections have held.
fn burst(count: usize, len: usize, silent: usize) -> usize {
    let mut core = core();
    core.gateway.shared.node.buffer_bytes = 8 * MIB;
    let command = format!("*2\r\n$6\r\nSELECT\r\n${len}\r\n{}\r\n", "v".repeat(len)).into_bytes();
    let pieces = |id| command.chunks(64 << 10).take(if id < silent { 1 } else { usize::MAX });
    let mut unsent: Vec<_> = (0..count).map(|_| pieces(open(&mut core, "workers", b""))).collect();
    let mut peak = 0;
    for _ in 0..2_000 {
        core.moment.now += Duration::from_millis(10);
        read_pool(&mut core, 100 * MIB);
        for (id, pieces) in unsent.iter_mut().enumerate() {
            if core.gateway.state(id) == State::Reading
                && let Some(piece) = pieces.next()
            {
                core.gateway.received(id, piece);
            }
        }
        core.turn();
        core.gateway.tick();
        peak = peak.max(core.gateway.buffered_bytes());
    }
    assert!(core.outputs[silent..].iter().all(|output| output.starts_with("-ERR ")));
    assert_eq!(core.gateway.counters().overloading, 0);
    peak
}

#[test]
fn a_burst_of_long_commands_waits_and_keeps_its_connections() {
    assert!(burst(24, MIB, 2) <= 8 * MIB);
    // Their first pieces alone exceed the cap.
    assert!(burst(150, 300 << 10, 0) <= 24 * MIB);
}

/// Has 1,000 clients of a core with an empty pool send `input` at once, of which their sockets pass on what each may take. The shard
/// answers a few requests in each turn. Returns the most that the connections have held, and their outputs.
fn crowd(input: &[u8]) -> (usize, Vec<String>) {
    let mut core = core();
    let mut unsent: Vec<_> = (0..1_000).map(|_| (open(&mut core, "crowd", b""), input)).collect();
    let mut requests = VecDeque::new();
    let start = core.moment.now;
    let mut peak = 0;
    while !unsent.is_empty() || core.gateway.buffered_bytes() > 0 {
        assert!(core.moment.now < start + Duration::from_secs(30), "they all wait");
        read_pool(&mut core, 0);
        unsent.retain_mut(|(id, rest)| {
            let most_bytes = match core.gateway.state(*id) {
                State::Reading => core.gateway.portion().receive_bytes,
                State::ReadingBacklog => 64 << 10,
                _ => return true,
            };
            let piece = rest.split_off(..most_bytes.min(rest.len())).unwrap();
            core.gateway.received(*id, piece);
            core.gateway.note_backlog(*id, !rest.is_empty());
            !rest.is_empty()
        });
        requests.extend(core.turn());
        peak = peak.max(core.gateway.buffered_bytes());
        for frame in requests.drain(..requests.len().min(200)) {
            core.reply(&answer(&frame, Status::NotFound, 1, b""));
        }
        assert_eq!(core.gateway.counters().overloading, 0);
    }
    (peak, core.outputs)
}

#[test]
fn a_crowd_holds_little_whether_its_commands_are_long_wide_or_pipelined() {
    let bulk = |len: usize| format!("${len}\r\n{}\r\n", "v".repeat(len));
    let long = format!("*2\r\n$6\r\nSELECT\r\n{}", bulk(40_000));
    let wide = format!("*101\r\n$6\r\nSELECT\r\n{}", bulk(1_000).repeat(100));
    let pipelined = format!("*2\r\n$3\r\nGET\r\n{}", bulk(30)).repeat(50);
    for (input, replies) in [(long, 1), (wide, 1), (pipelined, 50)] {
        let (peak, outputs) = crowd(input.as_bytes());
        assert!(peak <= 10 * MIB, "{peak}");
        assert!(outputs.iter().all(|output| output.lines().count() == replies));
    }
}

#[test]
fn a_reply_of_many_keys_is_gathered_only_as_far_as_the_node_has_memory() {
    for (free_bytes, values) in [(100 * MIB, 24), (20 * MIB, 0)] {
        let mut core = core();
        core.gateway.follow_pool(Memory {
            admitted_bytes: 100 * MIB,
            tolerated_bytes: 100 * MIB,
            node_free_bytes: free_bytes,
            node_possible_bytes: 0,
        });
        let keys: Vec<_> = (0..24).map(|key| key.to_string()).collect();
        let id = open(&mut core, "reader", format!("MGET {}\n", keys.join(" ")).as_bytes());
        for _ in 0..8 {
            serve_without_sending(&mut core);
        }
        assert_eq!(core.outputs[id].len(), values);
    }
}
