//! Redis clients that keep jobs in a list, a sorted set and a stream. Each queue has one producer and several consumers.

mod caller;
mod drill;
mod ledger;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use self::caller::{Answer, Caller, Pipeline, jobs_in, words};
use self::drill::Drill;
use self::ledger::Ledger;
use crate::check::Violation;
use crate::dice::Dice;
use crate::resp::Resp;
use crate::sim::Sim;

const CONSUMERS: usize = 3;
const DRILLS: usize = 5;

/// More elements than a packed collection holds.
const BURST: u64 = 150;

/// Commands are sent near multiples of this, so that those of different clients share a log entry.
const BEAT_MS: u64 = 100;

const POP_SCRIPT: &str = "return redis.call('LPOP', KEYS[1], ARGV[1])";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    List,
    SortedSet,
    Stream,
}

impl Kind {
    const fn key(self) -> &'static str {
        match self {
            Self::List => "queue-list",
            Self::SortedSet => "queue-zset",
            Self::Stream => "queue-stream",
        }
    }

    fn push(self, jobs: std::ops::Range<u64>) -> Pipeline {
        let key = self.key();
        let each = |command: &dyn Fn(u64) -> String| jobs.clone().map(command).collect::<Vec<_>>().join(" ");
        match self {
            Self::List => vec![words(&format!("RPUSH {key} {}", each(&|job| format!("job-{job}"))))],
            Self::SortedSet => vec![words(&format!(
                "ZADD {key} {}",
                each(&|job| format!("{job} job-{job}"))
            ))],
            Self::Stream => {
                let adds = jobs.map(|job| words(&format!("XADD {key} * name job-{job}")));
                [words("MULTI")]
                    .into_iter()
                    .chain(adds)
                    .chain([words("EXEC")])
                    .collect()
            }
        }
    }

    /// Takes up to `count` jobs without blocking.
    fn pop(self, count: u64) -> Pipeline {
        let key = self.key();
        vec![words(&match self {
            Self::List => format!("LPOP {key} {count}"),
            Self::SortedSet => format!("ZPOPMIN {key} {count}"),
            Self::Stream => format!("XREADGROUP GROUP workers one COUNT {count} STREAMS {key} >"),
        })]
    }

    /// Any way of taking jobs, and how many it takes at most.
    fn any_pop(self, dice: &mut Dice) -> (Pipeline, u64) {
        let key = self.key();
        let count = if dice.chance(30) { BURST } else { 1 + dice.below(3) };
        let one = |command: String| vec![words(&command)];
        match (self, dice.below(6)) {
            (Self::List, 0) => (one(format!("BLPOP {key} 0.7")), 1),
            (Self::List, 1) => (one(format!("BLMPOP 0.7 1 {key} LEFT COUNT {count}")), count),
            (Self::List, 2) => (one(format!("BLMOVE {key} {{{key}}}-taken LEFT RIGHT 0.7")), 1),
            (Self::List, 3) => {
                let command = ["EVAL", POP_SCRIPT, "1", key, &count.to_string()].map(str::to_owned);
                (vec![command.to_vec()], count)
            }
            (Self::SortedSet, 0 | 1) => (one(format!("BZPOPMIN {key} 0.7")), 1),
            (Self::Stream, 0 | 1) => (
                one(format!(
                    "XREADGROUP GROUP workers two COUNT {count} BLOCK 700 STREAMS {key} >"
                )),
                count,
            ),
            (_, 4) => {
                let block = [vec![words("MULTI")], self.pop(count), self.pop(1), vec![words("EXEC")]];
                (block.concat(), count + 1)
            }
            _ => (self.pop(count), count),
        }
    }
}

/// What a client waits for.
#[derive(Debug)]
enum PendingRequest {
    Push(std::ops::Range<u64>),
    Pop { at_most: u64, called: Duration },
    CreateGroup,
}

#[derive(Debug)]
struct Worker {
    caller: Caller,
    request: Option<PendingRequest>,
    idle_until: Instant,
}

#[derive(Debug)]
struct Queue {
    kind: Kind,
    /// The first is the producer.
    workers: Vec<Worker>,
    ledger: Ledger,
    next_job: u64,
    has_group: bool,
    is_drained: bool,
}

impl Queue {
    fn turn(&mut self, sim: &mut Sim, dice: &mut Dice, is_auditing: bool) {
        for number in 0..self.workers.len() {
            if let Some(answer) = self.workers[number].caller.poll(sim, dice) {
                self.answered(sim, number, answer, is_auditing);
                let beat = BEAT_MS * (1 + dice.below(2));
                let pause = beat - sim.elapsed().as_millis() as u64 % BEAT_MS;
                self.workers[number].idle_until = sim.now() + Duration::from_millis(pause);
                sim.wake_at(self.workers[number].idle_until);
            }
            let worker = &self.workers[number];
            if worker.request.is_none()
                && sim.now() >= worker.idle_until
                && let Some((request, pipeline)) = self.next_request(sim, dice, number, is_auditing)
            {
                self.workers[number].request = Some(request);
                self.workers[number].caller.ask(sim, dice, pipeline);
            }
        }
    }

    fn next_request(
        &mut self,
        sim: &Sim,
        dice: &mut Dice,
        worker: usize,
        is_auditing: bool,
    ) -> Option<(PendingRequest, Pipeline)> {
        let pop = |(pipeline, at_most)| {
            let called = sim.elapsed();
            (PendingRequest::Pop { at_most, called }, pipeline)
        };
        if !self.has_group {
            let command = format!("XGROUP CREATE {} workers 0 MKSTREAM", self.kind.key());
            return (worker == 0).then(|| (PendingRequest::CreateGroup, vec![words(&command)]));
        }
        if is_auditing {
            let drains = worker == 0 && !self.is_drained && self.is_idle();
            return drains.then(|| pop((self.kind.pop(BURST), BURST)));
        }
        if worker > 0 {
            return Some(pop(self.kind.any_pop(dice)));
        }
        let count = if dice.chance(20) { BURST } else { 1 + dice.below(5) };
        let jobs = self.next_job..self.next_job + count;
        self.next_job = jobs.end;
        self.ledger.offered(jobs.clone());
        Some((PendingRequest::Push(jobs.clone()), self.kind.push(jobs)))
    }

    fn answered(&mut self, sim: &Sim, worker: usize, answer: Answer, is_auditing: bool) {
        let request = self.workers[worker].request.take().expect("an answer has a question");
        match (request, answer) {
            (PendingRequest::CreateGroup, Answer::Reply(Resp::Error(error))) => {
                self.has_group = error.starts_with("BUSYGROUP");
            }
            (PendingRequest::CreateGroup, Answer::Reply(_)) => self.has_group = true,
            (PendingRequest::Push(jobs), Answer::Reply(Resp::Error(_))) => self.ledger.rejected(jobs),
            (PendingRequest::Push(jobs), Answer::Reply(_)) => self.ledger.acknowledged(jobs),
            (PendingRequest::Pop { at_most, .. }, Answer::Lost) => self.ledger.popped_unseen(at_most),
            (PendingRequest::Pop { .. }, Answer::Reply(Resp::Error(_))) | (_, Answer::Lost) => {}
            (PendingRequest::Pop { called, .. }, Answer::Reply(reply)) => {
                let jobs = jobs_in(&reply);
                self.is_drained |= is_auditing && worker == 0 && jobs.is_empty();
                self.ledger.popped(&jobs, called..sim.elapsed());
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.workers.iter().all(|worker| worker.request.is_none())
    }
}

/// All queues and their clients.
#[derive(Debug)]
pub(crate) struct Queues {
    all: Vec<Queue>,
    drills: Vec<Drill>,
    /// How long a link takes.
    distance: Duration,
    /// When the audit must be over.
    audit_until: Option<Instant>,
    is_late: bool,
    dice: Dice,
}

impl Queues {
    /// `shape` is the number of nodes and of their cores; `timeout` is how long a client waits for a reply.
    pub(crate) fn new(
        sim: &mut Sim,
        shape: (usize, u16),
        (timeout, distance): (Duration, Duration),
        seed: u64,
    ) -> Self {
        let client = sim.client(generation_quic::Limits::default());
        let caller = || Caller::new(client, shape, timeout);
        let worker = || Worker {
            caller: caller(),
            request: None,
            idle_until: sim.now(),
        };
        let queue = |kind| Queue {
            kind,
            workers: std::iter::repeat_with(worker).take(1 + CONSUMERS).collect(),
            ledger: Ledger::default(),
            next_job: 0,
            has_group: kind != Kind::Stream,
            is_drained: false,
        };
        Self {
            all: [Kind::List, Kind::SortedSet, Kind::Stream].map(queue).into(),
            drills: (0..DRILLS).map(|number| Drill::new(number, caller)).collect(),
            distance,
            audit_until: None,
            is_late: false,
            dice: Dice::new(seed),
        }
    }

    /// Producers stop, the queues are drained, and clients block on lists of their own.
    pub(crate) fn audit(&mut self, sim: &mut Sim) {
        let until = sim.now() + Duration::from_mins(1);
        self.audit_until = Some(until);
        sim.wake_at(until);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_late || (self.all.iter().all(|queue| queue.is_drained) && self.drills.iter().all(Drill::is_done))
    }

    pub(crate) fn turn(&mut self, sim: &mut Sim) {
        if self.is_done() {
            return;
        }
        self.is_late = self.audit_until.is_some_and(|until| sim.now() >= until);
        for queue in &mut self.all {
            queue.turn(sim, &mut self.dice, self.audit_until.is_some());
        }
        for drill in self.drills.iter_mut().filter(|_| self.audit_until.is_some()) {
            drill.turn(sim, &mut self.dice);
        }
    }

    /// What was wrong, and how many observations each property was tested against.
    pub(crate) fn judge(&self) -> (Vec<Violation>, BTreeMap<&'static str, u64>) {
        let of_queues = self.all.iter().filter_map(|queue| {
            let what = format!("{}: {}", queue.kind.key(), queue.ledger.fault(queue.is_drained)?);
            Some(Violation {
                property: "queue",
                what,
            })
        });
        let of_drills = drill::fault(&self.drills, self.distance).map(|what| Violation { property: "wake", what });
        let late = self.is_late.then(|| Violation {
            property: "recovery",
            what: "the queues could not be drained".to_owned(),
        });
        let popped = self.all.iter().map(|queue| queue.ledger.pops()).sum();
        let woken = self.drills.iter().filter(|drill| drill.is_judged()).count() as u64;
        (
            of_queues.chain(of_drills).chain(late).collect(),
            [("queue", popped), ("wake", woken)].into(),
        )
    }
}
