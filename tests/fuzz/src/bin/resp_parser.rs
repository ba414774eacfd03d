//! RESP in arbitrary pieces gives the same commands and the same end as in one piece. A gateway takes it without a panic, and releases the
//! connection once its requests are answered.
#![no_main]

use std::rc::Rc;
use std::time::Instant;

use generation_commands::parser::{ParseLimits, Parser, ProtocolError};
use generation_commands::script::Sharing;
use generation_proto::submission::Chunks;
use generation_proto::{Limits, Request, Status, reply};
use generation_redis::{Config, ConnectionId, Gateway, Host, Moment, Node, State};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    let whole = parse(data, data.len().max(1));
    for step in [1, 7] {
        assert_eq!(parse(data, step), whole, "pieces of {step}");
    }
    serve(data);
});

fn parse(data: &[u8], step: usize) -> (Vec<Vec<Vec<u8>>>, Option<ProtocolError>) {
    let limits = ParseLimits {
        arguments: 64,
        bytes: 2_000,
    };
    let mut parser = Parser::default();
    let mut commands = Vec::new();
    let mut start = 0;
    for end in (step..data.len()).step_by(step).chain([data.len()]) {
        loop {
            match parser.parse(&data[start..end], limits) {
                Ok(Some((args, len))) => {
                    commands.push(args.iter().map(<[u8]>::to_vec).collect());
                    start += len;
                }
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

struct Anyone;

impl Host for Anyone {
    fn authenticate(&mut self, _: ConnectionId, token: Option<&str>) -> Result<String, String> {
        token.map(|_| "anyone".to_owned()).ok_or_else(String::new)
    }

    fn eviction_policy(&self, _: u8) -> String {
        "lru".to_owned()
    }

    fn is_cut_off(&mut self) -> bool {
        false
    }

    fn share(&mut self, _: ConnectionId, _: &Sharing) -> bool {
        false
    }
}

/// Runs the input on a node that refuses every request.
fn serve(data: &[u8]) {
    let now = Instant::now();
    let limits = Limits::default();
    let moment = Moment {
        routing: generation_proto::placement::Routing::default(),
        now,
        unix_ms: 1 << 40,
        limits,
        session_window: 4,
        format: generation_proto::format::NEWEST,
    };
    let node = Node {
        id: 1,
        software: String::new(),
        zone: String::new(),
        core: 0,
        cores: 1,
        shards: 2,
        is_replicated: false,
        is_durable: false,
        slow_log: (std::time::Duration::ZERO, 0),
        script_time: std::time::Duration::from_secs(5),
        peer_timeout: std::time::Duration::from_millis(500),
        buffer_bytes: 1 << 28,
        seed: 1,
        script_seed: 2,
    };
    let mut gateway = Gateway::new(Config::default(), node, Rc::new(Instant::now), moment);
    let id = gateway.open(([127, 0, 0, 1], 1).into()).unwrap();
    gateway.admit(id, "anyone");
    gateway.received(id, data);
    gateway.ended(id, true);
    // Each turn makes progress, and a command takes at least a byte and at most a few turns.
    for _ in 0..4 * data.len() + 4 {
        gateway.begin(moment);
        gateway.advance(&mut Anyone);
        for (_, request) in gateway.poll_requests() {
            let frame = request.to_frame(&mut Chunks::default());
            assert_eq!(
                Request::decode(&frame, &limits).unwrap(),
                request.decode(&limits).unwrap()
            );
            gateway.replied(&reply::refusal(
                frame.opcode,
                frame.request_id,
                Status::PermissionDenied,
                "no",
            ));
        }
        gateway.tick();
        while gateway.poll_changed().is_some() {}
        if gateway.state(id) == State::Closed {
            return;
        }
    }
    panic!("the connection is stuck");
}
