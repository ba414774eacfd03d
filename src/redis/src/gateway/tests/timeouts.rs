//! Requests that the node does not answer.

use std::time::Duration;

use generation_commands::script::Sharing;
use generation_proto::{Frame, Opcode, Status};

use super::{Anyone, Core, Shard, answer};
use crate::{Carrier, ConnectionId, Host, Sender, State};

const TIMEOUT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

/// A node on which the commands of different connections share batches.
struct Batching;

impl Host for Batching {
    fn authenticate(&mut self, connection: ConnectionId, token: Option<&str>) -> Result<String, String> {
        Anyone.authenticate(connection, token)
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
            identity: 1,
            is_restricted: false,
            is_sticky: false,
            connection: 0,
        })
    }
}

fn core(inputs: &[&str]) -> Core {
    let mut core = Core::new(0, inputs);
    core.gateway.shared.config.request_timeout = TIMEOUT;
    core.gateway.begin(core.moment);
    core.gateway.advance(&mut Batching);
    core
}

/// Opens the sessions that the gateway asks for, and returns its one other request.
fn sent(core: &mut Core, shard: &mut Shard) -> Frame {
    let mut held = Vec::new();
    for _ in 0..20 {
        for frame in core.turn() {
            if frame.opcode == Opcode::OpenSession.code() {
                core.reply(&shard.execute(&frame));
            } else {
                held.push(frame);
            }
        }
    }
    assert_eq!(held.len(), 1, "{:?}", core.outputs);
    held.remove(0)
}

/// Lets time pass with ticks, and returns the new requests.
fn wait(core: &mut Core, time: Duration) -> Vec<Frame> {
    let end = core.moment.now + time;
    let mut requests = Vec::new();
    while core.moment.now < end {
        core.moment.now += Duration::from_millis(98);
        core.gateway.begin(core.moment);
        core.gateway.tick();
        requests.extend(core.turn());
    }
    requests
}

#[test]
fn a_read_is_refused_and_its_late_reply_reaches_no_other_command() {
    let mut core = core(&["GET a\r\n"]);
    let mut shard = Shard::default();
    shard.set(b"b", 2);
    let lost = sent(&mut core, &mut shard);
    wait(&mut core, TIMEOUT);
    assert_eq!(core.outputs[0], "");
    wait(&mut core, SECOND);
    assert!(std::mem::take(&mut core.outputs[0]).starts_with("-TRYAGAIN "));

    core.gateway.execute(0, b"GET b\r\n", &mut Anyone);
    let next = sent(&mut core, &mut shard);
    for frame in [lost, next] {
        core.reply(&shard.execute(&frame));
    }
    core.turn();
    assert_eq!(core.outputs[0], "$1\r\n2\r\n");
    assert!(!core.gateway.has_calls());
}

#[test]
fn a_write_closes_its_connection_and_is_not_sent_again() {
    for inputs in [&["SET a 1\r\n"][..], &["LPOP a\r\n"], &["LPOP a\r\n", "HDEL b f\r\n"]] {
        let mut core = core(inputs);
        let lost = sent(&mut core, &mut Shard::default());
        assert!(wait(&mut core, TIMEOUT).is_empty());
        assert_eq!(core.gateway.state(0), State::Reading);
        assert!(wait(&mut core, SECOND).is_empty());
        // The connection on whose channel the reply is due is not released before that.
        assert_eq!(core.gateway.state(0), State::Closing);
        core.reply(&answer(&lost, Status::Busy, 0, &[]));
        assert!(wait(&mut core, SECOND).is_empty() && !core.gateway.has_calls());
        assert!((0..inputs.len()).all(|id| core.gateway.state(id) == State::Closed && core.outputs[id].is_empty()));
    }
}

#[test]
fn a_write_whose_session_does_not_open_is_refused() {
    let mut core = core(&["SET a 1\r\n"]);
    let requests = wait(&mut core, TIMEOUT + SECOND);
    assert!(requests.iter().all(|frame| frame.opcode == Opcode::OpenSession.code()));
    assert!(core.outputs[0].starts_with("-TRYAGAIN "));
}

#[test]
fn a_script_also_gets_the_time_for_which_it_may_run() {
    let mut core = core(&["EVAL \"return redis.call('del', KEYS[1])\" 1 a\r\n"]);
    sent(&mut core, &mut Shard::default());
    let script_time = core.gateway.shared.node.script_time;
    wait(&mut core, TIMEOUT + 3 * script_time);
    assert_eq!(core.gateway.state(0), State::Reading);
    wait(&mut core, SECOND);
    assert_eq!(core.gateway.state(0), State::Closing);
}

#[test]
fn a_write_whose_last_attempt_is_refused_after_its_deadline_is_not_in_doubt() {
    let mut core = core(&["SET a 1\r\n"]);
    for _ in 0..2 {
        let attempt = sent(&mut core, &mut Shard::default());
        wait(&mut core, 9 * SECOND);
        core.reply(&answer(&attempt, Status::Busy, 0, &[]));
    }
    core.turn();
    assert!(core.outputs[0].starts_with("-TRYAGAIN "));
}
