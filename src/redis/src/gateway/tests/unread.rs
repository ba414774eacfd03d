//! Clients that send more than a connection takes at once.

use std::time::Duration;

use super::{Anyone, Core};
use crate::{Memory, State};

const MIB: usize = 1 << 20;

/// A core with one connection, which may have 1 MiB of unread replies.
fn core(node_free_bytes: usize) -> Core {
    let mut core = Core::new(0, &[""]);
    let shared = &mut core.gateway.shared;
    (shared.node.buffer_bytes, shared.config.max_output_bytes) = (4 * MIB, MIB);
    core.gateway.follow_pool(Memory {
        node_possible_bytes: 0,
        admitted_bytes: 4 * MIB,
        tolerated_bytes: 4 * MIB,
        node_free_bytes,
    });
    core
}

/// Sends everything, as far as the connection reads, and only then takes the replies.
fn exchange(core: &mut Core, mut input: &[u8]) -> Vec<String> {
    let start = core.moment.now;
    while !input.is_empty() {
        assert!(core.moment.now < start + Duration::from_secs(10), "both sides wait");
        if core.gateway.state(0) == State::Reading {
            core.gateway
                .execute(0, input.split_off(..input.len().min(60_000)).unwrap(), &mut Anyone);
        } else {
            core.moment.now += Duration::from_millis(50);
            core.gateway.tick();
        }
        core.gateway.begin(core.moment);
        core.gateway.advance(&mut Anyone);
        while core.gateway.poll_changed().is_some() {
            core.gateway.take_output(0, |bytes| {
                core.outputs[0] += str::from_utf8(&std::mem::take(bytes)).unwrap();
            });
        }
    }
    core.gateway.sent(0, 0);
    while core.turn().is_empty() && (core.gateway.has_work() || core.gateway.has_output(0)) {}
    std::mem::take(&mut core.outputs[0])
        .lines()
        .filter(|line| !line.starts_with('$'))
        .map(str::to_owned)
        .collect()
}

fn echo(len: usize) -> String {
    format!("*2\r\n$4\r\nECHO\r\n${len}\r\n{}\r\n", "v".repeat(len))
}

#[test]
fn a_pipeline_that_is_sent_before_any_reply_is_read_is_answered() {
    let replies = exchange(&mut core(1_000 * MIB), echo(1_000).repeat(40_000).as_bytes());
    assert!(replies == vec!["v".repeat(1_000); 40_000], "{}", replies.len());
}

#[test]
fn the_end_of_a_pipeline_that_does_not_fit_gets_an_error_for_each_command() {
    let mut core = core(4 * MIB);
    let mut input = echo(1_000).repeat(10_000);
    input += &(echo(MIB) + "\r\nMULTI\r\nINCR a\r\n");
    let replies = exchange(&mut core, input.as_bytes());
    let executed = replies.iter().take_while(|reply| reply.starts_with('v')).count();
    assert!(
        replies.len() == 10_003 && (1_000..10_000).contains(&executed),
        "{executed} of {}",
        replies.len()
    );
    assert!(
        replies[executed..]
            .iter()
            .all(|reply| reply.starts_with("-OOM The command was not executed"))
    );
    let replies = exchange(&mut core, b"INCR b\r\nEXEC\r\nPING\r\n");
    assert!(
        replies[1].starts_with("-EXECABORT") && replies[2] == "+PONG",
        "{replies:?}"
    );
}

#[test]
fn a_command_over_a_limit_is_skipped_and_its_connection_stays() {
    let mut core = core(MIB);
    core.gateway.shared.config.max_request_bytes = 3 * MIB;
    let wide = format!("*300001\r\n$3\r\nDEL\r\n{}", "$1\r\nk\r\n".repeat(300_000));
    let replies = exchange(&mut core, (wide + &echo(4 * MIB) + "PING\r\n").as_bytes());
    assert!(
        replies[0].starts_with("-OOM ") && replies[0].contains("300001 arguments"),
        "{replies:?}"
    );
    assert!(
        replies[1].starts_with("-ERR a command may have 3145728 bytes"),
        "{replies:?}"
    );
    assert_eq!(replies[2..], ["+PONG"]);
}
