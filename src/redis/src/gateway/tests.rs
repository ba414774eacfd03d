//! Gateways in front of a model [shard] whose requests are reordered, refused and lost, by seed.

mod cross_slot;
mod direct;
mod overlap;
mod parcels;
mod pressure;
mod routes;
mod shard;
mod timeouts;
mod unread;

use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use generation_commands::script::Sharing;
use generation_proto::format;
use generation_proto::keyspace::KeyCounts;
use generation_proto::prefix::Deleted;
use generation_proto::submission::{Chunks, Submission};
use generation_proto::{Frame, Limits, Map, Operation, Reply, ReplyMeta, ReplyOptions, Request, Status};

use self::shard::Shard;
use super::discovery::events::Masters;
use crate::{Config, ConnectionId, Endpoint, Endpoints, Gateway, Host, Moment, Node, State, Topology};

generation_mutants::planted! {
    a_read_behind_one_that_fails_sees_no_older_state_than_those_before_that: OverlapUnchecked,
}

struct Anyone;

impl Host for Anyone {
    fn authenticate(&mut self, _: ConnectionId, _: Option<&str>) -> Result<String, String> {
        Ok("anyone".to_owned())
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

fn answer(frame: &Frame, status: Status, index: u64, body: &[u8]) -> BytesMut {
    let meta = ReplyMeta {
        status: status.code(),
        index,
        ..ReplyMeta::default()
    };
    let mut out = BytesMut::new();
    Reply {
        id: frame.request_id,
        opcode: frame.opcode,
        meta,
        options: ReplyOptions::default(),
        body,
    }
    .encode(&mut out);
    out
}

/// Has a new gateway withdraw the promise of silence that its predecessor may have made. Until then its scripts wait.
fn open_gate(gateway: &mut Gateway) {
    assert!(gateway.shared.messages.gate().is_narrowed());
    gateway.follow_notices(|_| false, &mut Anyone);
    let withdrawal = gateway.next_broadcast().unwrap();
    let answer = gateway.answer(withdrawal.id, &withdrawal.request).unwrap();
    gateway.broadcast_ended(withdrawal.id, &answer, &mut Anyone);
    assert!(!gateway.shared.messages.gate().is_narrowed());
}

/// One core's gateway, and what its clients have received.
struct Core {
    gateway: Gateway,
    moment: Moment,
    outputs: Vec<String>,
    /// Its shard holds every string as pages.
    is_paged: bool,
}

impl Core {
    fn new(core: u16, inputs: &[&str]) -> Self {
        let now = clock::start();
        let moment = Moment {
            routing: generation_proto::placement::Routing::default(),
            now,
            unix_ms: 1,
            limits: Limits::default(),
            session_window: 3,
            format: format::NEWEST,
        };
        let node = Node {
            id: 1,
            software: String::new(),
            zone: String::new(),
            core,
            cores: 2,
            shards: 1,
            is_replicated: true,
            is_durable: true,
            slow_log: (Duration::ZERO, 0),
            script_time: Duration::from_secs(5),
            peer_timeout: Duration::from_millis(500),
            buffer_bytes: 1 << 20,
            seed: u128::from(core) << 64,
            script_seed: core.into(),
        };
        let config = Config {
            request_timeout: Duration::from_mins(1),
            ..Config::default()
        };
        let mut gateway = Gateway::new(config, node, Rc::new(move || now), moment);
        open_gate(&mut gateway);
        for input in inputs {
            let id = gateway.open(([127, 0, 0, 1], 1).into()).unwrap();
            gateway.admit(id, "anyone");
            gateway.received(id, input.as_bytes());
        }
        Self {
            gateway,
            moment,
            outputs: vec![String::new(); inputs.len()],
            is_paged: core == 1,
        }
    }

    /// Lets some time pass. Returns the new requests.
    fn turn(&mut self) -> Vec<Frame> {
        self.moment.now += Duration::from_millis(2);
        self.gateway.begin(self.moment);
        self.gateway.advance(&mut Anyone);
        while let Some(id) = self.gateway.poll_changed() {
            let mut output = Vec::new();
            self.gateway.take_output(id, |bytes| output.append(bytes));
            if !output.is_empty() {
                self.outputs[id] += str::from_utf8(&output).unwrap();
                self.gateway.sent(id, 0);
            }
        }
        let requests = self.gateway.poll_requests().into_iter();
        let mut chunks = Chunks::default();
        requests.map(|(_, request)| request.to_frame(&mut chunks)).collect()
    }

    fn reply(&mut self, mut encoded: &[u8]) {
        let reply = Reply::decode_first(&mut encoded).unwrap();
        if self.is_paged {
            let value = bytes::Bytes::copy_from_slice(reply.body);
            self.gateway.replied_paged(&Reply { body: &[], ..reply }, &value);
        } else {
            self.gateway.replied(&reply);
        }
    }

    /// Runs for a while, with `handle` as the service.
    fn run(&mut self, turns: usize, mut handle: impl FnMut(&Frame) -> BytesMut) {
        for _ in 0..turns {
            for frame in self.turn() {
                self.reply(&handle(&frame));
            }
        }
    }
}

struct Dice(u64);

impl Dice {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % sides
    }

    fn take<T>(&mut self, items: &mut Vec<T>) -> Option<T> {
        (!items.is_empty()).then(|| items.swap_remove(self.roll(items.len())))
    }
}

const INCR: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1";
const GET: &str = "EVAL \"return redis.call('get', KEYS[1])\" 1";

/// A pipeline on keys of its own, two of which are in slots that all clients use, and the replies that it must get.
fn workload(client: usize, dice: &mut Dice) -> (String, String) {
    let keys = [format!("{{a}}{client}"), format!("{{b}}{client}"), format!("c{client}")];
    let mut values = [0; 3];
    let mut input = String::new();
    let mut output = String::new();
    let bulk = |value: u64| format!("${}\r\n{value}\r\n", value.to_string().len());
    for _ in 0..40 {
        let place = dice.roll(keys.len());
        let key = &keys[place];
        let old = values[place];
        let new = format!(":{}\r\n", old + 1);
        let (command, reply, step) = match dice.roll(12) {
            0..3 => (format!("INCR {key}"), new, 1),
            3..6 => (format!("GET {key}"), bulk(old), 0),
            6 => (format!("GETSET {key} {}", old + 1), bulk(old), 1),
            7 | 8 => (format!("{INCR} {key}"), new, 1),
            9 => (format!("{GET} {key}"), bulk(old), 0),
            10 => (
                format!("MULTI\nINCR {key}\nEXEC"),
                format!("+OK\r\n+QUEUED\r\n*1\r\n{new}"),
                1,
            ),
            _ => (
                format!("MGET {}", keys.join(" ")),
                format!("*3\r\n{}", values.map(bulk).concat()),
                0,
            ),
        };
        values[place] += step;
        writeln!(input, "{command}").unwrap();
        output += &reply;
    }
    (input, output)
}

#[test]
fn commands_take_effect_once_and_in_order_whatever_happens_to_their_requests() {
    for seed in 0..40 {
        let mut dice = Dice(seed);
        let mut shard = Shard::default();
        let (inputs, expected): (Vec<_>, Vec<_>) = (0..3).map(|client| workload(client, &mut dice)).unzip();
        // Both cores also race for one key, and one reads a key that changes all the time.
        let race = format!("{INCR} shared\n").repeat(5);
        let reads = "GET clock\n".repeat(20);
        let mut cores = [
            Core::new(0, &[&inputs[0], &inputs[1], &inputs[2], &race]),
            Core::new(1, &[&race, &reads]),
        ];
        // In a database that does not evict, writes wait for those in other slots, and share chains with them.
        cores[0].gateway.set_non_evicting(u16::from(seed % 2 == 1));
        let mut requests = Vec::new();
        let mut replies = Vec::new();
        let mut late = Vec::new();
        let mut quiet = 0;
        while quiet < 300 {
            for (place, core) in cores.iter_mut().enumerate() {
                requests.extend(core.turn().into_iter().map(|frame| (place, frame)));
            }
            quiet = if requests.is_empty() && replies.is_empty() {
                quiet + 1
            } else {
                0
            };
            shard.set(b"clock", shard.get(b"clock").0 + 1);
            if let Some((core, frame)) = dice.take(&mut requests) {
                let fate = dice.roll(10);
                let status = [
                    Status::Busy,
                    Status::Moved,
                    Status::InDoubt,
                    Status::InDoubt,
                    Status::InDoubt,
                ]
                .get(fate);
                match fate {
                    3 => drop(shard.execute(&frame)),
                    4 => late.push(frame.clone()),
                    _ => {}
                }
                replies.push((
                    core,
                    status.map_or_else(|| shard.execute(&frame), |status| answer(&frame, *status, 0, &[])),
                ));
            }
            if dice.roll(20) == 0 {
                dice.take(&mut late).map(|frame| shard.execute(&frame));
            }
            if dice.roll(3) > 0
                && let Some((core, reply)) = dice.take(&mut replies)
            {
                cores[core].reply(&reply);
            }
        }
        assert_eq!(cores[0].outputs[..3], expected, "seed {seed}");
        let numbers = |output: &str| -> Vec<i64> {
            output
                .lines()
                .filter_map(|line| line.trim_start_matches(':').parse().ok())
                .collect()
        };
        let mut won = [numbers(&cores[0].outputs[3]), numbers(&cores[1].outputs[0])].concat();
        won.sort_unstable();
        assert_eq!(won, (1..=10).collect::<Vec<_>>(), "seed {seed}");
        let seen = numbers(&cores[1].outputs[1]);
        assert!(seen.len() == 20 && seen.is_sorted(), "seed {seed}: {seen:?}");
    }
}

#[test]
fn an_expired_session_is_replaced_unless_a_write_is_in_doubt() {
    let mut core = Core::new(0, &["INCR a\n"]);
    let mut shard = Shard::default();
    core.run(10, |frame| shard.execute(frame));
    shard.sessions.clear();
    core.gateway.received(0, b"INCR a\n");
    core.run(10, |frame| shard.execute(frame));
    core.gateway.received(0, b"PING\nINCR a\n");
    core.run(1, |frame| {
        shard.execute(frame);
        shard.sessions.clear();
        answer(frame, Status::InDoubt, 0, &[])
    });
    core.gateway.received(0, b"GETSET a 9\nPING\n");
    core.run(100, |frame| shard.execute(frame));
    assert_eq!(core.outputs[0], ":1\r\n:2\r\n+PONG\r\n");
    assert_eq!((core.gateway.state(0), shard.get(b"a").0), (State::Closed, 3));
}

#[test]
fn at_its_deadline_a_write_fails_only_if_no_attempt_was_in_doubt() {
    for (first, expected, state) in [
        (Status::Busy, "-CLUSTERDOWN", State::Reading),
        (Status::DeadlineExceeded, "-CLUSTERDOWN", State::Reading),
        (Status::InDoubt, "", State::Closed),
        (Status::Internal, "", State::Closed),
    ] {
        let mut core = Core::new(0, &["INCR a\n"]);
        let mut shard = Shard::default();
        core.run(1, |frame| shard.execute(frame));
        core.run(1, |frame| answer(frame, first, 0, &[]));
        core.run(31_000, |frame| answer(frame, Status::NoQuorum, 0, &[]));
        assert_eq!(
            (core.outputs[0].split(' ').next(), core.gateway.state(0)),
            (Some(expected), state)
        );
    }
}

#[test]
fn a_read_behind_one_that_fails_sees_no_older_state_than_those_before_that() {
    let mut core = Core::new(0, &["GET k\nGET k\nGET k\n"]);
    let reads = core.turn();
    core.reply(&answer(&reads[1], Status::Ok, 8, b"old"));
    core.reply(&answer(&reads[0], Status::Ok, 10, b"new"));
    let repeated = core.turn();
    core.reply(&answer(&reads[2], Status::Ok, 8, b"old"));
    core.reply(&answer(&repeated[0], Status::InvalidArgument, 0, &[]));
    core.run(3, |frame| answer(frame, Status::Ok, 10, b"new"));
    let output = &core.outputs[0];
    assert_eq!(
        (output.matches("new").count(), output.matches("old").count()),
        (2, 0),
        "{output}"
    );
}

/// Feeds `input` in pieces, and returns the keys and values that are put, each with whether it has stayed in the input's own layout.
fn puts_of(mut input: &[u8], mut piece_len: impl FnMut() -> usize) -> Vec<(Vec<u8>, Vec<u8>, bool)> {
    let mut core = Core::new(0, &[""]);
    let mut puts = Vec::new();
    let mut idle_turns = 0;
    core.moment.session_window = 1_024;
    while idle_turns < 5 {
        core.gateway.begin(core.moment);
        match input.split_off(..piece_len().min(input.len())) {
            Some(piece @ [_, ..]) => core.gateway.execute(0, piece, &mut Anyone),
            _ => idle_turns += 1,
        }
        core.gateway.advance(&mut Anyone);
        for (_, request) in core.gateway.poll_requests() {
            if let Submission::Plain(plain) = &request {
                let has_gap = request.payload().len() > plain.key().len() + plain.value().len();
                puts.push((plain.key().to_vec(), plain.value().to_vec(), has_gap));
            }
            core.reply(&answer(&request.to_frame(&mut Chunks::default()), Status::Ok, 1, &[]));
        }
        while core.gateway.poll_changed().is_some() {}
    }
    let mut output = Vec::new();
    core.gateway.take_output(0, |bytes| output.append(bytes));
    assert_eq!(output, b"+OK\r\n".repeat(puts.len()));
    puts.sort();
    puts
}

fn set(key: &[u8], value: &[u8], options: &[&[u8]]) -> Vec<u8> {
    let mut command = format!("*{}\r\n", 3 + options.len()).into_bytes();
    for word in [b"SET", key, value].iter().chain(options) {
        command.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    command
}

#[test]
fn commands_are_the_same_however_their_bytes_are_cut() {
    for seed in 0..60 {
        let mut dice = Dice(seed);
        let mut input = Vec::new();
        let mut expected = Vec::new();
        for number in 0..20 {
            let most = [10, 300, 3_000, 70_000][dice.roll(4)];
            let value: Vec<u8> = (0..dice.roll(most)).map(|at| (at + number) as u8).collect();
            let key = format!("key{number:02}").into_bytes();
            let options: [&[u8]; 2] = [b"EX", b"100"];
            input.extend(set(&key, &value, &options[..2 * dice.roll(2)]));
            expected.push((key, value));
        }
        let most = [40, 700, 9_000, 100_000][seed as usize % 4];
        let puts = puts_of(&input, || 1 + dice.roll(most));
        assert!(
            puts.into_iter().map(|(key, value, _)| (key, value)).eq(expected),
            "seed {seed}"
        );
    }
}

#[test]
fn a_long_value_that_arrives_in_pieces_stays_where_they_were_joined() {
    let value = vec![7; 300_000];
    let puts = puts_of(&set(b"key", &value, &[b"NX"]), || 64 << 10);
    assert!(puts == [(b"key".to_vec(), value, true)]);
}

#[test]
fn a_connection_that_was_idle_still_times_out() {
    let mut core = Core::new(0, &["PING\n"]);
    let wait = |core: &mut Core| {
        core.turn();
        core.moment.now += Config::default().io_timeout + Duration::from_secs(2);
        core.turn();
        core.gateway.tick();
        core.turn();
        core.gateway.state(0)
    };
    assert_eq!(wait(&mut core), State::Reading);
    core.gateway.execute(0, b"*1\r\n$4\r\nPI", &mut Anyone);
    assert_eq!(wait(&mut core), State::Closed);
    assert_eq!(core.gateway.counters().timed_out, 1);
}

#[test]
fn a_command_that_arrives_during_a_barrier_waits_for_it() {
    for pieces in [
        ["DBSIZE\n", "GET a\n"],
        ["DBS", &format!("IZE\n{}", "GET a\n".repeat(99))],
    ] {
        let mut core = Core::new(0, &[""]);
        core.turn();
        for piece in pieces {
            core.gateway.execute(0, piece.as_bytes(), &mut Anyone);
        }
        let opcodes: Vec<u8> = core.turn().iter().map(|frame| frame.opcode).collect();
        assert_eq!(opcodes, [generation_proto::Opcode::Count.code()]);
    }
}

/// The output of a command on a node that knows of three shards, and learns of a fourth while shard 0 answers. Each has one key.
fn on_a_node_that_missed_a_split(command: &str) -> String {
    let mut core = Core::new(0, &[command]);
    core.gateway.set_ranges(&Map::even_ranges(3));
    for _ in 0..5 {
        for frame in core.turn() {
            let mut body = BytesMut::new();
            let shard = match Request::decode(&frame, &Limits::default()).unwrap().operation {
                Operation::Scan(scan) => {
                    // The head of a last page without entries.
                    body.extend([0_u8; 12].into_iter().chain([1, 0, 0, 0]));
                    scan.shard
                }
                Operation::Count { shard, .. } => {
                    let mut counts = KeyCounts::default();
                    counts.0[0].keys = 1;
                    counts.encode(&mut body);
                    shard
                }
                operation => panic!("unexpected: {operation:?}"),
            };
            if shard == 0 {
                core.gateway.set_ranges(&Map::even_ranges(4));
            }
            core.reply(&answer(&frame, Status::Ok, 1, &body));
        }
    }
    core.outputs.remove(0)
}

#[test]
fn a_node_that_missed_a_split_covers_the_new_shard() {
    let scan = |shard: u64| on_a_node_that_missed_a_split(&format!("SCAN {}\n", shard << 32));
    let goes_on = format!("*2\r\n$11\r\n{}\r\n*0\r\n", 3_u64 << 32);
    assert_eq!([scan(2), scan(3)], [goes_on.clone(), goes_on]);
    assert_eq!(scan(4), "-ERR invalid cursor\r\n");
    assert_eq!(on_a_node_that_missed_a_split("DBSIZE\n"), ":4\r\n");
}

#[test]
fn a_flush_sends_one_deletion_for_each_shard_and_database() {
    for (command, expected) in [
        ("SELECT 3\nFLUSHDB\n", &[(0, 3), (1, 3), (2, 3)][..]),
        ("PING\nFLUSHALL\n", &[(0, 0), (0, 5), (1, 0), (1, 5), (2, 0), (2, 5)]),
    ] {
        let mut core = Core::new(0, &[command]);
        core.gateway.set_ranges(&Map::even_ranges(2));
        let mut deletions = Vec::new();
        for _ in 0..20 {
            for frame in core.turn() {
                let request = Request::decode(&frame, &Limits::default()).unwrap();
                let mut body = BytesMut::new();
                match request.operation {
                    Operation::Count { .. } => {
                        let mut counts = KeyCounts::default();
                        counts.0[0].keys = 1;
                        counts.0[5].keys = 1;
                        counts.encode(&mut body);
                    }
                    Operation::DeletePrefix(deletion) => {
                        deletions.push((deletion.shard, request.options.database));
                        Deleted { count: 1, next: None }.encode(&mut body);
                        // A shard is split meanwhile.
                        core.gateway.set_ranges(&Map::even_ranges(3));
                    }
                    _ => {}
                }
                core.reply(&answer(&frame, Status::Ok, 1, &body));
            }
        }
        deletions.sort_unstable();
        assert_eq!(deletions, expected, "{command}");
        assert_eq!(core.outputs[0].lines().nth(1), Some("+OK"), "{command}");
    }
}

#[test]
fn a_command_that_the_memory_cannot_hold_is_skipped_and_answered() {
    let mut core = Core::new(0, &["PING\r\n*5\r\n$3\r\nSET\r\n$1\r\na\r\n$9000000\r\n"]);
    core.gateway.allow_long_values(512 << 20);
    core.gateway.follow_pool(super::Memory {
        admitted_bytes: 1 << 20,
        tolerated_bytes: 1 << 20,
        node_free_bytes: 20 << 20,
        node_possible_bytes: 0,
    });
    let piece = vec![b'*'; 100_000];
    let rest = ["\r", "\n$", "2\r\nEX\r\n$1", "\r\n9\r\nPI", "NG\r\n"];
    for bytes in std::iter::repeat_n(&piece[..], 90).chain(rest.map(str::as_bytes)) {
        assert!(core.turn().is_empty() && core.gateway.buffered_bytes() < 1 << 10);
        core.gateway.received(0, bytes);
    }
    core.turn();
    let replies: Vec<_> = core.outputs[0].lines().collect();
    assert_eq!((replies.len(), replies[0], replies[2]), (3, "+PONG", "+PONG"));
    assert!(
        replies[1].starts_with("-OOM ") && replies[1].contains("9000032 bytes"),
        "{replies:?}"
    );
}

#[test]
fn a_command_waits_a_while_for_memory_that_the_node_can_free() {
    for is_freed in [true, false] {
        let mut core = Core::new(0, &["*3\r\n$3\r\nSET\r\n$1\r\na\r\n$9000000\r\n"]);
        core.gateway.allow_long_values(512 << 20);
        let memory = |node_free_bytes| super::Memory {
            admitted_bytes: 64 << 20,
            tolerated_bytes: 64 << 20,
            node_free_bytes,
            node_possible_bytes: 100 << 20,
        };
        core.gateway.follow_pool(memory(20 << 20));
        core.turn();
        assert_eq!(core.gateway.state(0), State::Full);
        assert_eq!(core.gateway.take_demand() / 1_000_000, 27);
        core.gateway
            .follow_pool(memory(if is_freed { 30 << 20 } else { 20 << 20 }));
        core.moment.now += Duration::from_secs(3);
        core.turn();
        core.gateway.tick();
        assert_eq!(core.gateway.state(0), State::Reading);
        core.gateway
            .received(0, &[&vec![b'x'; 9_000_000][..], b"\r\n"].concat());
        core.turn();
        assert_eq!(
            core.outputs[0].contains("bytes of memory"),
            !is_freed,
            "{}",
            core.outputs[0]
        );
    }
}

#[test]
fn one_connection_at_a_time_receives_a_command_above_the_ordinary_limit() {
    let mut core = Core::new(0, &["*3\r\n$3\r\nSET\r\n$1\r\na\r\n$99000000\r\n"; 2]);
    core.gateway.allow_long_values(512 << 20);
    core.turn();
    core.gateway.received(0, &vec![0; 2 << 20]);
    core.turn();
    let states = [0, 1].map(|id| core.gateway.state(id));
    assert_eq!(states, [super::State::Reading, super::State::Full]);
    core.gateway.ended(0, true);
    core.turn();
    core.gateway.release(0);
    core.gateway.tick();
    assert_eq!(core.gateway.state(1), super::State::Reading);
}

#[test]
fn the_texts_that_released_gateways_compare_are_unchanged() {
    assert_eq!(
        crate::collections::pace::LONG.0,
        "ERR this read is long, and needs every node to run this release: finish the upgrade first"
    );
    assert_eq!(
        generation_proto::diagnostics::NODE_REMOVED,
        "this node was removed from the cluster: connect to one of its members"
    );
}

#[test]
fn a_lost_master_is_reported_down_as_a_replica_however_long_the_election_takes() {
    for election_ticks in 1..15 {
        let shared = &mut Core::new(0, &[]).gateway.shared;
        let host = "lost".to_owned();
        let mut masters = None;
        let mut events = Vec::new();
        let mut lost = Some(Endpoints {
            standalone: Endpoint { host, port: 2 },
            ..Endpoints::default()
        });
        for tick in 0..20 {
            let topology = Topology {
                others: lost.take().into_iter().map(|endpoints| (2, endpoints)).collect(),
                leaders: vec![if tick < election_ticks { 2 } else { 1 }],
                is_cut_off: false,
            };
            shared.now += Duration::from_millis(100);
            shared.discovery.update(topology, shared.now);
            events.extend(
                masters
                    .get_or_insert_with(|| Masters::new(shared.views(), shared.now))
                    .catch_up(shared.views(), shared.now),
            );
        }
        events.retain(|(channel, text)| *channel == "+sdown" && text.starts_with("slave lost:2 lost 2 @ db0 "));
        assert_eq!(events.len(), 1, "{election_ticks}");
    }
}

#[cfg(test)]
mod clock {
    use std::time::Instant;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    pub(super) fn start() -> Instant {
        Instant::now()
    }
}
