//! Clients of two front ends and two identities, of which some are slow and some stop, on a core that is short of memory and pauses.

use super::survey::STALL_TIMEOUT;
use super::*;
use crate::splitmix;

const SEEDS: u64 = 10_000;
const CLIENTS: u64 = 8;
const STEP: Duration = Duration::from_millis(200);

/// More steps than all clients take one after the other.
const MOST_STEPS: usize = 200;

/// The room of one front end, of which its grants take their part.
struct Free(usize);

impl Room for Free {
    fn take(&mut self, candidate: &Candidate) -> bool {
        candidate.granted.bytes + candidate.request.bytes <= self.0
    }

    fn allows_overdraft(&self, _: &Request, _: Duration) -> bool {
        true
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    /// The number counts the requests before its own.
    Waiting(usize),
    Transferring,
    Gone,
}

#[derive(Debug)]
struct Client {
    request: Request,
    state: State,
    /// The steps that each piece of its transfer takes. `None`: it stops.
    steps_per_piece: Option<u64>,
    steps: u64,
    overdrawn_at: Option<Instant>,
}

impl Client {
    const PIECES: u64 = 2;

    fn pieces(&self) -> u64 {
        self.steps_per_piece.map_or(0, |each| self.steps / each)
    }

    fn shares_lane(&self, other: &Request) -> bool {
        let lane = |request: &Request| {
            let is_short = request.bytes <= request.class.short_bytes();
            (request.holder.frontend, request.identity, request.class, is_short)
        };
        lane(&self.request) == lane(other)
    }
}

struct Model {
    arbiter: Arbiter,
    clients: Vec<Client>,
    requests: usize,
    now: Instant,
    random: u64,
}

impl Model {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut model = Self {
            arbiter: Arbiter {
                bug,
                ..Arbiter::default()
            },
            clients: Vec::new(),
            requests: 0,
            now: clock::start(),
            random: seed,
        };
        for number in 0..CLIENTS {
            let frontend = u8::from(model.roll(4) == 0);
            let request = Request {
                holder: Holder { frontend, number },
                identity: Identity::of(&(model.roll(4) == 0)),
                class: [Class::Input, Class::Output][model.roll(2)],
                bytes: [32 << 10, 1 << 20, 2 << 20, 4 << 20][model.roll(4)],
            };
            let steps_per_piece = [Some(1), Some(1), Some(4), None][model.roll(4)];
            model.clients.push(Client {
                request,
                state: State::New,
                steps_per_piece,
                steps: 0,
                overdrawn_at: None,
            });
        }
        model
    }

    fn roll(&mut self, sides: u64) -> usize {
        (splitmix::next(&mut self.random) % sides) as usize
    }

    /// Runs until only clients that have stopped are left.
    fn run(&mut self) -> Result<(), &'static str> {
        let most_free = [0, 2 << 20, 6 << 20][self.roll(3)];
        for _ in 0..MOST_STEPS {
            let is_done = |client: &Client| match client.state {
                State::Transferring => client.steps_per_piece.is_none(),
                state => state == State::Gone,
            };
            if self.clients.iter().all(is_done) {
                return Ok(());
            }
            // After a pause the core reports before it has seen what its clients have done.
            if self.roll(10) == 0 {
                self.now += Duration::from_mins(1);
                self.report()?;
            }
            self.now += STEP;
            let room = &mut Free(most_free * self.roll(2));
            self.advance_clients(room)?;
            for frontend in 0..2 {
                while let Some((request, decision)) = self.arbiter.poll(frontend, room, self.now) {
                    self.begin(request, decision)?;
                    // A reply is read again.
                    if request.class == Class::Output && self.arbiter.request(request, room, self.now) != decision {
                        return Err("a grant cannot be used");
                    }
                }
            }
            self.report()?;
        }
        Err("a waiter does not proceed")
    }

    fn advance_clients(&mut self, room: &mut Free) -> Result<(), &'static str> {
        for place in 0..self.clients.len() {
            let arrives = self.roll(3) == 0;
            let client = &mut self.clients[place];
            let request = client.request;
            match client.state {
                State::New if arrives => {
                    self.requests += 1;
                    client.state = State::Waiting(self.requests);
                    match self.arbiter.request(request, room, self.now) {
                        Decision::Wait => {}
                        decision => self.begin(request, decision)?,
                    }
                }
                State::Transferring => {
                    client.steps += 1;
                    if client.pieces() == Client::PIECES {
                        self.end(request.holder);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn begin(&mut self, request: Request, decision: Decision) -> Result<(), &'static str> {
        let place = request.holder.number as usize;
        let State::Waiting(age) = self.clients[place].state else {
            return Err("a holder is resumed that does not wait");
        };
        let is_older = |other: &Client| matches!(other.state, State::Waiting(other) if other < age);
        if self
            .clients
            .iter()
            .any(|other| other.shares_lane(&request) && is_older(other))
        {
            return Err("the oldest waiter is overtaken");
        }
        if decision == Decision::Overdraft {
            let overdraws = |other: &Client| {
                let timeout = other.request.class.overdraft_timeout();
                other.overdrawn_at.is_some_and(|at| self.now < at + timeout)
            };
            if self.clients.iter().any(overdraws) {
                return Err("two holders overdraw");
            }
            self.clients[place].overdrawn_at = Some(self.now);
        }
        self.clients[place].state = State::Transferring;
        Ok(())
    }

    fn end(&mut self, holder: Holder) {
        let client = &mut self.clients[holder.number as usize];
        self.arbiter.release(holder, client.request.class);
        client.state = State::Gone;
        client.overdrawn_at = None;
    }

    fn report(&mut self) -> Result<(), &'static str> {
        for frontend in 0..2 {
            let is_held =
                |client: &&Client| client.state == State::Transferring && client.request.holder.frontend == frontend;
            let usages = self.clients.iter().filter(is_held).map(|client| Usage {
                progress: Some(client.pieces()),
                ..usage(client.request.holder, client.request.identity, client.request.bytes)
            });
            for (holder, _) in self.arbiter.report(frontend, usages, self.now) {
                let client = &mut self.clients[holder.number as usize];
                if client.overdrawn_at.take().is_some_and(|at| self.now < at + PATIENCE) {
                    return Err("an overdraft ends early");
                }
            }
            for holder in self.arbiter.stalled(frontend) {
                let client = &self.clients[holder.number as usize];
                // A slow client is close enough to the timeout for several pauses to add up to it.
                if client.steps_per_piece == Some(1) {
                    return Err("a client that makes progress is closed");
                }
                self.end(holder);
            }
        }
        Ok(())
    }
}

fn usage(holder: Holder, identity: Identity, held_bytes: usize) -> Usage {
    Usage {
        holder,
        identity,
        held_bytes,
        progress: None,
        is_spared: false,
    }
}

fn first_failure(bug: Option<Bug>) -> Option<(u64, &'static str)> {
    (0..SEEDS).find_map(|seed| Some((seed, Model::new(seed, bug).run().err()?)))
}

#[test]
fn the_oldest_waiter_proceeds_one_holder_overdraws_and_a_pause_closes_nobody() {
    assert_eq!(first_failure(None), None);
}

#[test]
fn the_model_catches_each_planted_bug() {
    for (bug, symptom) in [
        (Bug::NewcomerOvertakes, "the oldest waiter is overtaken"),
        (Bug::SecondOverdraft, "two holders overdraw"),
        (Bug::PauseCounts, "a client that makes progress is closed"),
    ] {
        assert_eq!(first_failure(Some(bug)).map(|(_, found)| found), Some(symptom));
    }
}

#[test]
fn only_a_holder_without_any_progress_stalls() {
    let mut arbiter = Arbiter::default();
    let start = clock::start();
    let [frozen, slow, waiting] = [0, 1, 2].map(|number| Holder { frontend: 0, number });
    for step in 0..20_u32 {
        let usages = [(frozen, Some(7)), (slow, Some(u64::from(step / 6))), (waiting, None)];
        let usages = usages.into_iter().map(|(holder, progress)| Usage {
            progress,
            ..usage(holder, Identity::of("all"), 1 << 20)
        });
        arbiter.report(0, usages, start + STEP * step);
        let has_stalled = STEP * step >= STALL_TIMEOUT;
        assert_eq!(arbiter.stalled(0), Vec::from_iter(has_stalled.then_some(frozen)));
    }
}

#[test]
fn a_holder_that_asks_for_more_goes_before_those_that_have_not_begun() {
    let mut arbiter = Arbiter::default();
    let now = clock::start();
    let [overdrawn, begun, new] = [0, 1, 2].map(|number| Request {
        holder: Holder { frontend: 0, number },
        identity: Identity::of("all"),
        class: Class::Input,
        bytes: 100,
    });
    let room = &mut Free(100);
    let decisions = [begun, overdrawn, new, begun].map(|request| arbiter.request(request, room, now));
    assert_eq!(decisions[..2], [Decision::Grant, Decision::Overdraft]);
    assert_eq!(decisions[2..], [Decision::Wait; 2]);
    assert_eq!(arbiter.release(overdrawn.holder, Class::Input), 100);
    assert_eq!(arbiter.poll(0, room, now), Some((begun, Decision::Overdraft)));
    assert_eq!(arbiter.release(begun.holder, Class::Input), 200);
    assert_eq!(arbiter.poll(0, room, now), Some((new, Decision::Grant)));
}

#[test]
fn the_identity_that_holds_the_most_in_all_front_ends_loses_its_largest_holders() {
    let mut arbiter = Arbiter::default();
    let now = clock::start();
    let of = |frontend, number, name: &str, bytes| usage(Holder { frontend, number }, Identity::of(name), bytes);
    let spared = Usage {
        is_spared: true,
        ..of(0, 1, "a", 50)
    };
    let usages = [of(0, 0, "a", 30), spared, of(0, 2, "b", 70), of(0, 3, "c", 1)];
    let victims = |arbiter: &Arbiter, bytes| {
        let victims = arbiter.victims(usages.into_iter(), bytes, now);
        victims.iter().map(|usage| usage.holder.number).collect::<Vec<_>>()
    };
    assert_eq!(victims(&arbiter, 120), [0, 2, 1]);
    arbiter.report(1, [of(1, 0, "b", 20), of(1, 1, "c", 1_000)].into_iter(), now);
    assert_eq!(victims(&arbiter, 1), [2]);
}

#[cfg(test)]
mod clock {
    use std::time::Instant;

    #[expect(clippy::disallowed_methods, reason = "an instant cannot be made otherwise")]
    pub(super) fn start() -> Instant {
        Instant::now()
    }
}
