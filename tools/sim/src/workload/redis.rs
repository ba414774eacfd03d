//! Redis clients: each has one connection to a random node, and one pipeline under way on it. Nothing is ever sent again.
//! Sentinel and cluster clients ask that node first, and then connect to the one that it names ([`discovery`]).
//!
//! An error means that a command had no effect. A write that has no reply when the connection ends is in doubt.

mod commands;
mod discovery;
mod loads;
mod replies;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use generation_client::core::routing::Routes;
use generation_proto::limits::SLOTS;

pub(super) use self::commands::Author;
use self::commands::{Command, Failure, Role};
use self::loads::Process;
use super::endpoint::Endpoint;
use super::{Log, WorkloadSetup};
use crate::dice::Dice;
use crate::history::{Event, Outcome};
use crate::ports::Port;
use crate::resp::{Resp, RespConnection, encode};
use crate::sim::Sim;

/// How long connecting and authenticating may take, and the pause before the next attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
const RECONNECT_PAUSE: Duration = Duration::from_millis(20);

/// Pipelines begin near multiples of this, so that those of different clients meet.
const BEAT: Duration = Duration::from_millis(100);

/// The longest delay of a pipeline after its beat, and of its second segment after the first.
const STAGGER: Duration = Duration::from_millis(4);

/// What Redis clients do.
#[derive(Debug, Clone, Copy)]
pub struct RedisClients {
    /// How many there are.
    pub count: usize,
    /// How long they wait for the next reply before they close the connection.
    pub timeout: Duration,
    /// Whether every write must get a reply: no node dies, and no fault outlasts the nodes' retries.
    pub keeps_connections: bool,
    /// Whether most scripts are long, and also write entries that expire to databases 2 and 3.
    pub has_ballast: bool,
    /// Whether two in three connections are those of Sentinel and cluster clients.
    pub discovers: bool,
}

#[derive(Debug)]
struct Link {
    connection: RespConnection,
    process: Process,
    port: Port,
    /// The epoch of the node's shards.
    epoch: u32,
    /// Commands without a reply, and the ids of their operations.
    awaited: VecDeque<(Command, Vec<u64>)>,
    deadline: Instant,
    /// The rest of the pipeline, and when it is sent.
    unsent: Option<(Instant, Vec<u8>)>,
    /// After `WATCH`: the operations that have read the watched key.
    watched: Option<Vec<u64>>,
}

/// A Redis client.
#[derive(Debug)]
pub(super) struct RedisAgent {
    number: u32,
    endpoint: usize,
    setup: RedisClients,
    link: Option<Link>,
    idle_until: Instant,
    /// The audit, until it is sent.
    audit: Vec<Command>,
    /// The next pipeline gets a new connection.
    moves: bool,
    /// Where a node has sent it.
    sent_to: Option<(usize, Port)>,
    dice: Dice,
}

impl RedisAgent {
    pub(super) fn new(number: u32, endpoint: usize, setup: RedisClients, now: Instant, seed: u64) -> Self {
        Self {
            number,
            endpoint,
            setup,
            link: None,
            idle_until: now,
            audit: Vec::new(),
            moves: false,
            sent_to: None,
            dice: Dice::new(seed),
        }
    }

    pub(super) const fn endpoint(&self) -> usize {
        self.endpoint
    }

    /// Has it read everything and run scripts, on a new connection: its node may have gone without a word.
    pub(super) fn audit(&mut self, author: &mut Author, setup: &WorkloadSetup) {
        self.audit = author.audit(setup);
        (self.moves, self.sent_to, self.setup.discovers) = (true, None, false);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.audit.is_empty() && self.link.as_ref().is_none_or(|link| link.awaited.is_empty())
    }

    /// Does what can be done at the present moment.
    pub(super) fn turn(
        &mut self,
        sim: &mut Sim,
        endpoint: &Endpoint,
        (author, setup): (&mut Author, &WorkloadSetup),
        log: &mut Log,
    ) {
        let Some(routes) = &endpoint.routes else { return };
        self.receive(sim, routes, author, log);
        let is_busy = self.link.as_ref().is_some_and(|link| !link.awaited.is_empty());
        if is_busy || sim.now() < self.idle_until || (log.left == 0 && self.audit.is_empty()) {
            return;
        }
        if std::mem::take(&mut self.moves) {
            self.disconnect(sim, log);
        }
        if self.link.is_none() {
            return self.connect(sim, endpoint, routes, log);
        }
        let pipeline = if self.audit.is_empty() {
            log.left -= 1;
            self.moves = self.dice.chance(100);
            author.pipeline(setup)
        } else {
            std::mem::take(&mut self.audit)
        };
        self.send(sim, pipeline, log);
    }

    fn connect(&mut self, sim: &mut Sim, endpoint: &Endpoint, routes: &Routes, log: &mut Log) {
        let nodes = routes.current_map().nodes;
        let Some(node) = nodes.get(self.dice.below(nodes.len() as u64) as usize) else {
            return;
        };
        let sent_to = self.sent_to.take().filter(|_| self.setup.discovers);
        let (node, port) = sent_to.unwrap_or_else(|| {
            let ports = if self.setup.discovers { Port::ALL.len() } else { 1 };
            (
                (node.id - 1) as usize,
                Port::ALL[self.dice.below(ports as u64) as usize],
            )
        });
        let core = self.dice.below(sim.cores(node).into()) as u16;
        log.attached(sim, self.number, endpoint.client, Some(node));
        let deadline = sim.now() + CONNECT_TIMEOUT;
        sim.wake_at(deadline);
        let connection = RespConnection::open_at(sim, endpoint.client, (node, core), port);
        let mut awaited = VecDeque::from([(Command::bare(Role::Auth { node }, &["AUTH"]), Vec::new())]);
        if let Some(words) = discovery::question(port).filter(|_| sent_to.is_none()) {
            connection.send(sim, words);
            awaited.push_back((
                Command::bare(Role::Discover, words).failing(Failure::Possible),
                Vec::new(),
            ));
        }
        self.link = Some(Link {
            connection,
            process: Process::of(sim, node),
            port,
            epoch: 0,
            awaited,
            deadline,
            unsent: None,
            watched: None,
        });
    }

    fn send(&mut self, sim: &mut Sim, pipeline: Vec<Command>, log: &mut Log) {
        let link = self.link.as_mut().expect("invariant: it is connected");
        let now = sim.now();
        let at = sim.elapsed().as_nanos() as u64;
        let mut bytes = Vec::new();
        for command in pipeline {
            bytes.extend(encode(&command.words));
            let ids = command.ops.iter().map(|(op, _)| log.call(at, self.number, op.clone()));
            let ids = ids.collect();
            link.awaited.push_back((command, ids));
        }
        if self.dice.chance(400) {
            let rest = bytes.split_off(1 + self.dice.below(bytes.len() as u64 - 1) as usize);
            let later = now + up_to(STAGGER, &mut self.dice);
            link.unsent = Some((later, rest));
            sim.wake_at(later);
        }
        link.connection.write(sim, bytes);
        link.deadline = now + self.setup.timeout;
        sim.wake_at(link.deadline);
    }

    /// Takes the replies that have arrived, and gives up a connection that is closed or silent.
    fn receive(&mut self, sim: &mut Sim, routes: &Routes, author: &mut Author, log: &mut Log) {
        let Some(link) = &mut self.link else { return };
        let now = sim.now();
        let at = sim.elapsed().as_nanos() as u64;
        if let Some((_, rest)) = link.unsent.take_if(|(at, _)| *at <= now) {
            link.connection.write(sim, rest);
        }
        let mut is_turned_away = false;
        while let Some(reply) = link.connection.reply(sim) {
            let (command, ids) = link.awaited.pop_front().expect("a node answers each command once");
            // A node that could not store the access policy judges no token until the controller has confirmed it.
            let is_loading = matches!(&reply, Resp::Error(error) if error.starts_with("LOADING"));
            if is_loading && matches!(command.role, Role::Auth { .. }) {
                is_turned_away = true;
                break;
            }
            let mut outcomes = replies::outcomes(&command, &reply, routes, (link.port, link.epoch));
            author.loads.excuse(sim, &command.words, &mut outcomes);
            if let Some(listener) = discovery::moved(&reply) {
                (self.moves, self.sent_to) = (true, Some(listener));
            }
            let is_done = matches!(outcomes.first(), Some(Outcome::Done(_)));
            let mut request = ids.clone();
            match (command.role, &reply) {
                (Role::Auth { node }, _) => link.epoch = sim.epoch(node),
                (Role::Discover, _) => {
                    let slot = self.dice.below(SLOTS.into()) as u16;
                    (self.moves, self.sent_to) = (true, discovery::answer(&reply, slot));
                }
                (Role::Load, Resp::BulkString(hash)) => author.loads.add(hash, link.process),
                (Role::Watch, Resp::SimpleString(_)) => link.watched = Some(Vec::new()),
                // What was read of a watched key still holds when the block runs.
                (Role::Exec, _) => {
                    request.extend(link.watched.take().filter(|_| is_done).unwrap_or_default());
                }
                _ => link.watched.iter_mut().for_each(|watched| watched.extend(&ids)),
            }
            link.finish(at, (command.role, &ids), outcomes, &request, log);
            if !link.awaited.is_empty() {
                link.deadline = now + self.setup.timeout;
                sim.wake_at(link.deadline);
            } else if !matches!(command.role, Role::Auth { .. }) {
                let awake = sim.elapsed() + up_to(log.think, &mut self.dice);
                let beat = BEAT * awake.as_nanos().div_ceil(BEAT.as_nanos()) as u32;
                self.idle_until = now + beat.saturating_sub(sim.elapsed()) + up_to(STAGGER, &mut self.dice);
                sim.wake_at(self.idle_until);
            }
        }
        if is_turned_away || link.connection.is_closed(sim) || (!link.awaited.is_empty() && now >= link.deadline) {
            self.disconnect(sim, log);
            self.idle_until = self.idle_until.max(now + RECONNECT_PAUSE);
            sim.wake_at(self.idle_until);
        }
    }

    fn disconnect(&mut self, sim: &mut Sim, log: &mut Log) {
        let Some(mut link) = self.link.take() else { return };
        link.connection.close(sim, self.dice.chance(500));
        for (command, ids) in std::mem::take(&mut link.awaited) {
            let outcomes = command.ops.iter().map(|(op, _)| {
                let code = "connection_lost".to_owned();
                if op.is_write() {
                    Outcome::InDoubt { code }
                } else {
                    Outcome::Refused { code }
                }
            });
            let at = sim.elapsed().as_nanos() as u64;
            link.finish(at, (command.role, &ids), outcomes.collect(), &ids, log);
        }
    }
}

impl Link {
    /// Records how a command's operations ended, and that `operations` were one request, unless it ran key by key.
    fn finish(&self, at: u64, (role, ids): (Role, &[u64]), outcomes: Vec<Outcome>, operations: &[u64], log: &mut Log) {
        for (&id, outcome) in ids.iter().zip(outcomes) {
            log.returned(at, id, outcome);
        }
        let len = if role == Role::KeyByKey { 1 } else { usize::MAX };
        for request in operations.chunks(len) {
            log.history.events.push(Event::Request {
                at,
                connection: self.connection.number as u32,
                operations: request.to_vec(),
            });
        }
    }
}

fn up_to(most: Duration, dice: &mut Dice) -> Duration {
    Duration::from_nanos(dice.below(most.as_nanos() as u64 + 1))
}
