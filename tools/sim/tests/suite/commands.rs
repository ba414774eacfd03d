//! Redis commands of native clients, driven by the client's own state machine, are executed exactly once through faults.

use std::time::{Duration, Instant};

use generation_client::core::command::{Command, Exchange, Step, Value};
use generation_mutants::mutants::Mutant;
use generation_proto::retry::Attempt;
use generation_proto::splitmix::mix;
use generation_proto::{Operation, RequestOptions, Session, ShardSession};
use generation_quic::{ConnectionKey, StreamId};
use generation_sim::{Host, NodeSetup, Sim};

use crate::common::*;

const MS: Duration = Duration::from_millis(1);

fn cluster(seed: u64) -> Cluster {
    let setup = NodeSetup {
        cores: 1,
        shards: 1,
        nodes: 3,
        replication: Some(replication(4 << 20, 8, 1 << 20)),
        redis_timeout: Some(Duration::from_secs(10)),
        ..NodeSetup::default()
    };
    let mut cluster = Cluster::new(seed, setup);
    cluster.pass(3);
    cluster
}

/// A client with one command at a time. It turns to the next node after each failure.
struct Caller {
    client: usize,
    node: usize,
    link: Option<(ConnectionKey, Option<StreamId>)>,
    session: Session,
    exchange: Exchange<'static>,
    asked: Option<u64>,
    since: Instant,
    doubts: usize,
}

impl Caller {
    fn new(cluster: &mut Cluster, node: usize, line: &str) -> Self {
        let client = cluster.sim.client(generation_quic::Limits::default());
        let id = client as u128 + 1;
        let leader = cluster.leader();
        cluster.call(leader, Operation::OpenSession(ShardSession { id, shard: 0 }));
        let mut caller = Self {
            client,
            node,
            link: None,
            session: Session {
                id,
                seq: 0,
                first_unacked: 0,
            },
            exchange: Exchange::new(&[], 0, 0, 0),
            asked: None,
            since: cluster.sim.now(),
            doubts: 0,
        };
        caller.begin(line);
        caller
    }

    fn begin(&mut self, line: &str) {
        let mut bytes = Vec::new();
        Command::of_words(line.split(' ')).unwrap().encode(&mut bytes);
        self.exchange = Exchange::new(bytes.leak(), 0, 0, self.exchange.slot());
        self.renumber();
    }

    fn renumber(&mut self) {
        self.session.seq += 1;
        self.session.first_unacked = self.session.seq;
    }

    /// Turns to the next node. The last one is not told, so it goes on with what it has.
    fn give_up(&mut self) {
        self.exchange.lost(self.asked.take().is_some());
        self.doubts += usize::from(self.exchange.is_in_doubt());
        (self.link, self.node) = (None, (self.node + 1) % 3);
    }

    /// Sends the next request, or takes its reply.
    fn step(&mut self, sim: &mut Sim) -> Option<Step> {
        let now = sim.now();
        let addr = sim.addr(self.node);
        let client = &mut sim.clients[self.client];
        match (self.link, self.asked) {
            (None, _) => (self.link, self.since) = (Some((client.connect(now, addr, 0), None)), now),
            (Some((key, None)), _) if client.is_connected(key) => {
                self.link = client
                    .open(key)
                    .inspect(|stream| _ = client.hello(key, *stream))
                    .map(|stream| (key, Some(stream)));
            }
            (Some((key, Some(stream))), None) if client.closed(key).is_none() => {
                let session = self.exchange.needs_number().then_some(self.session);
                let mut buffer = Vec::new();
                let operation = self.exchange.request(client.next_id(), Duration::ZERO, &mut buffer);
                let options = RequestOptions {
                    session,
                    deadline_ms: Some(2_000),
                    ..RequestOptions::default()
                };
                (self.asked, self.since) = (Some(client.send(key, stream, operation, options)), now);
            }
            (Some((key, _)), asked) => match asked.and_then(|id| client.response(key, id)) {
                Some(response) => return self.replied(&response),
                None if now > self.since + 1_500 * MS => self.give_up(),
                None => {}
            },
        }
        None
    }

    fn replied(&mut self, response: &generation_sim::Response) -> Option<Step> {
        self.asked = None;
        match Attempt::of_status(response.meta.status) {
            Attempt::Executed => {
                let step = self.exchange.replied(&response.body).unwrap();
                assert!(!matches!(step, Step::Unknown(_)), "{step:?}");
                if matches!(step, Step::Renumber | Step::Waiting) {
                    self.renumber();
                }
                return Some(step);
            }
            Attempt::InDoubt => self.exchange.lost(true),
            _ => self.exchange.refused(),
        }
        None
    }

    fn until(&mut self, sim: &mut Sim, step: &Step) {
        let has_come = (0..20_000).any(|_| {
            sim.run_for(MS);
            self.step(sim).as_ref() == Some(step)
        });
        assert!(has_come, "no {step:?}");
    }

    fn reply(&mut self) -> Value {
        Value::decode(self.exchange.reply()).unwrap()
    }

    fn finish(&mut self, sim: &mut Sim) -> Value {
        self.until(sim, &Step::Done);
        self.reply()
    }

    /// Has a command executed, loses its reply, and repeats it at another node.
    fn finish_elsewhere(&mut self, sim: &mut Sim, line: &str) -> Value {
        self.begin("DEL k");
        self.finish(sim);
        self.begin(line);
        self.step(sim);
        sim.run_for(300 * MS);
        self.give_up();
        self.finish(sim)
    }
}

#[test]
fn a_repetition_gets_the_first_reply_and_executes_nothing() {
    guards_against(Mutant::CommandRunsAgain, || {
        let mut cluster = cluster(1);
        let mut caller = Caller::new(&mut cluster, 0, "PING");
        for line in [
            "RPUSH k a",
            "INCR k",
            "SETNX k a",
            "EVAL return(redis.call('incr',KEYS[1])) 1 k",
        ] {
            assert_eq!(
                caller.finish_elsewhere(&mut cluster.sim, line),
                Value::Integer(1),
                "{line}"
            );
        }
    });
}

#[test]
fn a_request_that_arrives_after_its_repetition_executes_nothing() {
    let mut cluster = cluster(1);
    let mut caller = Caller::new(&mut cluster, 0, "INCR k");
    caller.finish(&mut cluster.sim);
    cluster
        .sim
        .slow_link(&[Host::Client(caller.client)], &[Host::Node(0)], 500 * MS);
    caller.begin("INCR k");
    caller.step(&mut cluster.sim);
    caller.give_up();
    caller.until(&mut cluster.sim, &Step::Renumber);
    cluster.pass(1);
    assert_eq!(caller.finish(&mut cluster.sim), Value::Integer(2));
}

#[test]
fn a_repetition_publishes_nothing_even_if_its_script_has_not_written() {
    guards_against(Mutant::RepeatPublishes, || {
        let mut cluster = cluster(1);
        let mut subscriber = Caller::new(&mut cluster, 2, "SUBSCRIBE c");
        let mut caller = Caller::new(&mut cluster, 0, "PING");
        subscriber.until(&mut cluster.sim, &Step::Listening);
        for write in ["", "redis.call('incr',KEYS[1])"] {
            let script = format!("EVAL {write}return(redis.call('publish','c','!'..string.rep('x',300))) 1 k");
            assert_eq!(caller.finish_elsewhere(&mut cluster.sim, &script), Value::Integer(1));
        }
        subscriber.until(&mut cluster.sim, &Step::Listening);
        assert_eq!(
            String::from_utf8_lossy(subscriber.exchange.reply())
                .matches('!')
                .count(),
            2
        );
    });
}

#[test]
fn a_wait_that_its_client_has_left_takes_nothing() {
    guards_against(Mutant::WaitTakesElement, || {
        let mut cluster = cluster(1);
        let mut gone = Caller::new(&mut cluster, 0, "BLPOP k 0");
        gone.until(&mut cluster.sim, &Step::Waiting);
        gone.step(&mut cluster.sim);
        let mut next = Caller::new(&mut cluster, 1, "BLPOP k 1");
        next.until(&mut cluster.sim, &Step::Waiting);
        Caller::new(&mut cluster, 2, "RPUSH k 7").finish(&mut cluster.sim);
        assert_eq!(next.finish(&mut cluster.sim).convert(), Ok(("k".to_owned(), 7)));
    });
}

fn disturb(cluster: &mut Cluster, round: u64, clients: &[Host]) {
    let victim = (mix(round) % 3) as usize;
    let own = [Host::Node(victim)];
    let others = [1, 2].map(|step| Host::Node((victim + step) % 3));
    match round % 4 {
        0 => cluster.cut_power(victim),
        1 => cluster.sim.partition(&own, &others),
        2 => cluster.sim.cut(&own, clients),
        _ => cluster.kill(victim),
    }
}

#[test]
fn ten_thousand_jobs_arrive_once_through_kills_and_cut_links() {
    const JOBS: u64 = 10_000;
    let mut cluster = cluster(7);
    let mut pushers: Vec<_> = (0..12)
        .map(|job| Caller::new(&mut cluster, job % 3, &format!("RPUSH k {job}")))
        .collect();
    let mut poppers: Vec<_> = (0..18)
        .map(|node| Caller::new(&mut cluster, node % 3, "BLPOP k 0"))
        .collect();
    let clients: Vec<_> = pushers
        .iter()
        .chain(&poppers)
        .map(|caller| Host::Client(caller.client))
        .collect();
    let mut jobs = pushers.len() as u64..JOBS;
    let mut popped = Vec::new();
    for tick in 0..20_000_u64 {
        let sim = &mut cluster.sim;
        sim.run_for(20 * MS);
        pushers.retain_mut(|pusher| {
            pusher.step(sim) != Some(Step::Done)
                || jobs.next().map(|job| pusher.begin(&format!("RPUSH k {job}"))).is_some()
        });
        for popper in &mut poppers {
            if popper.step(sim) == Some(Step::Done) {
                popped.push(popper.reply().convert::<(String, u64)>().unwrap().1);
                popper.begin("BLPOP k 0");
            }
        }
        if tick % 200 == 100 {
            // Requests are under way.
            sim.run_for(MS / 2 * (tick / 200 % 5) as u32);
            disturb(&mut cluster, tick / 200, &clients);
        } else if tick % 200 == 0 {
            sim.heal();
            if let Some(node) = (0..3).find(|node| !sim.is_up(*node)) {
                sim.start(node);
            }
        } else if tick % 200 == 99
            && pushers.is_empty()
            && poppers.iter().any(|popper| popper.exchange.is_waiting())
            && popped.len() as u64 >= JOBS
        {
            break;
        }
    }
    popped.sort_unstable();
    assert!(popped.iter().copied().eq(0..JOBS), "{} jobs", popped.len());
    let doubts: usize = poppers.iter().map(|popper| popper.doubts).sum();
    assert!(doubts >= 20, "only {doubts} pops were in doubt");
}
