//! Thousands of clients that all want an answer at once: each finds a node, asks it for the map, and reads a key where the map says.

use std::time::{Duration, Instant};

use generation_proto::{Operation, RequestOptions, Status};
use generation_quic::ConnectionKey;

use crate::dice::Dice;
use crate::sim::Sim;
use crate::workload::{Endpoint, Way};

/// How often every client is looked at.
const LOOK: Duration = Duration::from_millis(2);

/// How long a node may take to answer.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first pause after a failure; it doubles up to the last.
const PAUSES: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// How long a connection is silent before it is given up.
const IDLE: Duration = Duration::from_secs(3);

/// A request under way.
#[derive(Debug, Clone, Copy)]
struct Asked {
    node: usize,
    core: u16,
    key: ConnectionKey,
    request: u64,
    until: Instant,
}

/// A client.
#[derive(Debug)]
struct Caller {
    endpoint: Endpoint,
    key: Vec<u8>,
    asked: Option<Asked>,
    attempts: u32,
    rests_until: Option<Instant>,
    answered: Option<Instant>,
}

/// All clients.
#[derive(Debug)]
pub(super) struct Callers {
    callers: Vec<Caller>,
    dice: Dice,
}

/// How long clients waited for their answers, ascending.
pub(super) struct Waits(Vec<Duration>);

impl Waits {
    /// How long the part `quantile` of them waited at most.
    #[allow(clippy::cast_sign_loss, reason = "a part of a length")]
    pub(super) fn quantile(&self, quantile: f64) -> Duration {
        let place = (self.0.len() as f64 * quantile).ceil() as usize;
        self.0.get(place.max(1) - 1).copied().unwrap_or_default()
    }
}

/// Cuts all clients off until their connections are lost on both sides.
pub(super) fn cut_off(sim: &mut Sim) {
    sim.set_clients_cut(true);
    sim.run_for(2 * IDLE);
    sim.set_clients_cut(false);
}

impl Callers {
    pub(super) fn new(sim: &mut Sim, count: usize, nodes: usize) -> Self {
        let limits = generation_quic::Limits {
            idle_timeout: IDLE,
            keep_alive: Some(IDLE / 3),
            ..generation_quic::Limits::default()
        };
        let mut dice = Dice::new(sim.trace());
        let callers = (0..count).map(|_| Caller {
            endpoint: Endpoint::new(sim.client(limits.clone()), nodes),
            key: dice.roll().to_le_bytes().to_vec(),
            asked: None,
            attempts: 0,
            rests_until: None,
            answered: None,
        });
        Self {
            callers: callers.collect(),
            dice,
        }
    }

    /// Has every client ask until it has an answer, or until `limit` has passed.
    pub(super) fn call(&mut self, sim: &mut Sim, limit: Duration) -> Waits {
        let began = sim.now();
        for caller in &mut self.callers {
            caller.answered = None;
        }
        while self.waiting() > 0 && sim.now() < began + limit {
            for caller in &mut self.callers {
                caller.turn(sim, &mut self.dice);
            }
            sim.run_for(LOOK);
        }
        let answered = self.callers.iter().filter_map(|caller| caller.answered);
        let mut waits: Vec<Duration> = answered.map(|at| at - began).collect();
        waits.sort_unstable();
        Waits(waits)
    }

    /// How many have no answer.
    pub(super) fn waiting(&self) -> usize {
        self.callers.iter().filter(|caller| caller.answered.is_none()).count()
    }

    /// Closes everything.
    pub(super) fn leave(self, sim: &mut Sim) {
        for caller in self.callers {
            caller.endpoint.leave(sim);
        }
    }
}

impl Caller {
    fn turn(&mut self, sim: &mut Sim, dice: &mut Dice) {
        let now = sim.now();
        if self.answered.is_some() || self.rests_until.is_some_and(|until| now < until) {
            return;
        }
        self.rests_until = None;
        if let Some(asked) = self.asked {
            let response = sim.clients[self.endpoint.client].response(asked.key, asked.request);
            let is_lost = now >= asked.until || !self.endpoint.is_alive(sim, asked.key);
            match response.map(|response| response.meta.status()) {
                Some(Some(Status::Ok | Status::NotFound)) => {
                    self.asked = None;
                    self.attempts = 0;
                    self.answered = Some(now);
                }
                Some(_) => self.fail(now, dice),
                None if is_lost => {
                    self.endpoint.give_up(sim, asked.node, asked.core);
                    self.fail(now, dice);
                }
                None => {}
            }
            return;
        }
        self.endpoint.tick_map(sim);
        self.endpoint.listen(sim);
        let Some(routes) = &self.endpoint.routes else { return };
        let shard = routes.shard_of(&self.key);
        let Some(target) = self.endpoint.target(sim.now(), shard, self.attempts) else {
            self.endpoint.renew_map();
            return self.fail(now, dice);
        };
        let node = target.node as usize - 1;
        let core = target.core;
        match self.endpoint.way(sim, node, core) {
            Way::Pending => {}
            Way::Failed => self.fail(now, dice),
            Way::Open(key, stream) => {
                let operation = Operation::Get { key: &self.key };
                let options = RequestOptions::default();
                let request = sim.clients[self.endpoint.client].send(key, stream, operation, options);
                let until = now + WAIT_TIMEOUT;
                self.asked = Some(Asked {
                    node,
                    core,
                    key,
                    request,
                    until,
                });
            }
        }
    }

    /// Nothing came of it: it is tried again after a pause, and of another node.
    fn fail(&mut self, now: Instant, dice: &mut Dice) {
        self.asked = None;
        self.attempts += 1;
        let [first, last] = PAUSES;
        let longest = (first * (1 << self.attempts.min(10))).min(last);
        self.rests_until = Some(now + longest / 2 + Duration::from_nanos(dice.below(longest.as_nanos() as u64 / 2)));
    }
}
