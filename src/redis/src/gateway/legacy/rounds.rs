//! Each slot has a queue of procedures, and a *round* reads, runs and commits one of them. So the clients of one core never conflict with
//! each other. Between cores and nodes, the queue nearest to the leader would win every race, so a queue that keeps winning pauses for long
//! enough that the others get a round in.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use generation_proto::format::Feature;
use generation_proto::limits::MAX_TXN_STEPS;
use generation_proto::txn::Step;
use generation_proto::{Frame, Reply};
use slab::Slab;

use super::view::View;
use crate::command::Command;
use crate::gateway::connection::Connection;
use crate::gateway::render::{Failure, transaction};
use crate::gateway::shared::{LegacyProcedure, Shared};
use crate::procedure::program::{Asks, Item, Kind, ProgramWriter, Unit, UnitResult};
use crate::procedure::{Run, Runner};
use crate::scheduler::{Carrier, ConnectionId, Ending, Owner, Target};
use crate::value::{Error, Value};

/// The keys of one procedure. Each takes a comparison and a step to commit.
const MAX_KEYS: usize = MAX_TXN_STEPS / 2;

/// A queue pauses after this many commits in a row, if they have taken this long.
const STREAK_ROUNDS: u32 = 4;
const STREAK_TIME: Duration = Duration::from_millis(20);

/// The bounds of a pause, which otherwise lasts two rounds.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

const CONTENDED: Error = Error::new("TRYAGAIN The command was not executed: other clients keep changing its keys");

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// It is due for its next read, or will be after a pause.
    Waiting,
    Reading(Vec<Vec<u8>>),
    /// Its first procedure is due to start or to go on.
    Running(View, Option<Box<Run>>),
    /// It commits the procedure that has this reply.
    Committing(Vec<u8>),
}

/// Consecutive commits.
#[derive(Debug, Clone, Copy)]
struct Streak {
    rounds: u32,
    since: Instant,
    /// It is over if no round starts by then.
    until: Instant,
}

struct Queue {
    procedures: VecDeque<LegacyProcedure>,
    phase: Phase,
    began: Instant,
    streak: Option<Streak>,
    paused_until: Instant,
}

/// The queues of one core.
pub(in crate::gateway) struct Rounds {
    runner: Runner,
    queues: BTreeMap<u16, Queue>,
    due: VecDeque<u16>,
    paused: BTreeSet<(Instant, u16)>,
}

/// One queue with what it works on.
struct Round<'a> {
    queue: &'a mut Queue,
    shared: &'a mut Shared,
    connections: &'a mut Slab<Connection>,
    /// The connections whose procedures have ended.
    changed: &'a mut Vec<ConnectionId>,
}

impl Rounds {
    pub(in crate::gateway) fn new(mut runner: Runner) -> Self {
        runner.set_format(Feature::Transactions.format());
        Self {
            runner,
            queues: BTreeMap::new(),
            due: VecDeque::new(),
            paused: BTreeSet::new(),
        }
    }

    pub(in crate::gateway) fn has_work(&self) -> bool {
        !self.due.is_empty()
    }

    pub(in crate::gateway) fn next_deadline(&self) -> Option<Instant> {
        self.paused.first().map(|(at, _)| *at)
    }

    /// Forgets the queues that have nothing to remember.
    pub(in crate::gateway) fn tick(&mut self, now: Instant) {
        self.queues.retain(|_, queue| {
            !matches!(queue.phase, Phase::Idle)
                || queue.paused_until > now
                || queue.streak.is_some_and(|streak| streak.until > now)
        });
    }

    /// Queues the new procedures, and does what is due within the turn's budget. Returns the connections whose procedures have ended.
    pub(in crate::gateway) fn advance(
        &mut self,
        shared: &mut Shared,
        connections: &mut Slab<Connection>,
    ) -> Vec<ConnectionId> {
        let (now, mut changed) = (shared.now, Vec::new());
        for procedure in std::mem::take(&mut shared.legacy_procedures) {
            let slot = procedure.slot;
            let queue = self.queues.entry(slot).or_insert_with(|| Queue::new(now));
            queue.procedures.push_back(procedure);
            self.schedule(slot, now);
        }
        while self.paused.first().is_some_and(|(at, _)| *at <= now) {
            self.due.extend(self.paused.pop_first().map(|(_, slot)| slot));
        }
        shared.renew_budget();
        for _ in 0..self.due.len() {
            let Some(slot) = shared.has_budget().then(|| self.due.pop_front()).flatten() else {
                break;
            };
            let mut round = Round {
                queue: self.queues.get_mut(&slot).expect(ONLY_IDLE),
                shared,
                connections,
                changed: &mut changed,
            };
            match std::mem::take(&mut round.queue.phase) {
                Phase::Running(view, run) => round.run(view, run, &mut self.runner),
                _ => round.read(),
            }
            self.schedule(slot, now);
        }
        changed
    }

    /// Handles the end of a round's call. Returns the connections whose procedures have ended.
    pub(in crate::gateway) fn ended(
        &mut self,
        slot: u16,
        reply: &Reply<'_>,
        ending: Ending,
        shared: &mut Shared,
        connections: &mut Slab<Connection>,
    ) -> Vec<ConnectionId> {
        let (now, mut changed) = (shared.now, Vec::new());
        let mut round = Round {
            queue: self.queues.get_mut(&slot).expect(ONLY_IDLE),
            shared,
            connections,
            changed: &mut changed,
        };
        round.ended(reply, ending);
        self.schedule(slot, now);
        changed
    }

    /// Arranges the next slice of a queue's procedure, or the next round of an idle queue with procedures.
    fn schedule(&mut self, slot: u16, now: Instant) {
        let queue = self.queues.get_mut(&slot).expect(ONLY_IDLE);
        match queue.phase {
            Phase::Running(..) if !self.due.contains(&slot) => self.due.push_back(slot),
            Phase::Idle if !queue.procedures.is_empty() => {
                queue.phase = Phase::Waiting;
                if queue.paused_until > now {
                    self.paused.insert((queue.paused_until, slot));
                } else {
                    self.due.push_back(slot);
                }
            }
            _ => {}
        }
    }
}

const ONLY_IDLE: &str = "invariant: only idle queues are forgotten";

impl Queue {
    fn new(now: Instant) -> Self {
        Self {
            procedures: VecDeque::new(),
            phase: Phase::Idle,
            began: now,
            streak: None,
            paused_until: now,
        }
    }

    fn won(&mut self, now: Instant) {
        let pause = (2 * now.saturating_duration_since(self.began)).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        let going = self.streak.filter(|streak| self.began <= streak.until);
        let (rounds, since) = going.map_or((1, self.began), |streak| (streak.rounds + 1, streak.since));
        self.streak = Some(Streak {
            rounds,
            since,
            until: now + pause,
        });
        if rounds >= STREAK_ROUNDS && since + STREAK_TIME <= now {
            (self.streak, self.paused_until) = (None, now + pause);
        }
    }
}

impl Round<'_> {
    fn read(&mut self) {
        self.queue.began = self.shared.now;
        let procedure = &self.queue.procedures[0];
        if !self.connections[procedure.connection].awaits(procedure.seq) {
            return self.finish(Err(Ending::Stopping));
        }
        let keys = match declared_keys(&procedure.unit) {
            Ok(keys) => keys,
            Err(error) => return self.finish(Err(Ending::Refused(error))),
        };
        if keys.is_empty() {
            self.queue.phase = Phase::Running(View::new(self.shared.context), None);
            return;
        }
        let steps: Vec<_> = keys.iter().map(|key| Step::get(key)).collect();
        let (database, limits) = (procedure.unit.parse().database, self.shared.context.limits);
        let frame = self.shared.frames.transaction(database, &[], &steps, &limits);
        self.call(frame, procedure.deadline, Phase::Reading(keys));
    }

    /// Runs a slice of the first procedure, and commits its changes if that was the last.
    fn run(&mut self, mut view: View, mut run: Option<Box<Run>>, runner: &mut Runner) {
        let (procedure, cx) = (&self.queue.procedures[0], view.context);
        if run.is_none() && runner.has_room() {
            let mut program = ProgramWriter::default();
            program.add(&procedure.unit, true);
            let program = program.finish(procedure.protocol, Asks::default()).into();
            run = Some(Box::new(runner.start(
                program,
                Some(procedure.slot),
                (cx.limits, cx.routing),
                cx.unix_ms,
            )));
            self.shared.counters.scripts += procedure.unit.scripts.len() as u64;
        }
        let before = runner.work();
        let finished = run.as_mut().and_then(|run| runner.advance(run, &mut view));
        self.shared.work += runner.work().wrapping_sub(before);
        let Some(finished) = finished else {
            self.queue.phase = Phase::Running(view, run);
            return;
        };
        let Some(UnitResult::Reply(reply)) = UnitResult::take(&mut &finished.results[..]) else {
            unreachable!("invariant: a unit with a slot and its sources has a reply");
        };
        let changes = view.changes();
        if changes.is_empty() {
            return self.finish(Ok(reply.to_vec()));
        }
        let (database, frames) = (procedure.unit.parse().database, &mut self.shared.frames);
        let frame = frames.transaction(database, &view.compares(), &changes, &cx.limits);
        // A commit that is in doubt needs time to find out, however long its procedure has waited.
        self.call(
            frame,
            self.shared.scheduler.deadline(),
            Phase::Committing(reply.to_vec()),
        );
    }

    fn call(&mut self, frame: Result<Frame, Error>, deadline: Instant, phase: Phase) {
        let frame = match frame {
            Ok(frame) => frame,
            Err(error) => return self.finish(Err(Ending::Refused(error))),
        };
        let LegacyProcedure { connection, slot, .. } = self.queue.procedures[0];
        self.connections[connection].pending += 1;
        self.shared.scheduler.start_call(
            (Carrier::Redis(connection), Owner::Round(slot)),
            Target::Slot(slot),
            frame.into(),
            deadline,
        );
        self.queue.phase = phase;
    }

    fn ended(&mut self, reply: &Reply<'_>, ending: Ending) {
        let txn = match (ending == Ending::Executed).then(|| transaction(reply)) {
            Some(Ok(txn)) => Ok(txn),
            Some(Err(Failure::Aborted(error))) => Err(Ending::Refused(error)),
            Some(Err(Failure::Forgotten)) => Err(Ending::InDoubt),
            None => Err(ending),
        };
        match (std::mem::take(&mut self.queue.phase), txn) {
            (Phase::Reading(keys), Ok(txn)) => {
                let mut view = View::new(self.shared.context);
                view.context.unix_ms = reply.meta.server_time_ms;
                keys.iter()
                    .zip(&txn.results)
                    .for_each(|(key, read)| view.insert(key, read));
                self.queue.phase = Phase::Running(view, None);
            }
            (Phase::Committing(reply), Ok(txn)) if txn.succeeded => {
                self.queue.won(self.shared.now);
                self.finish(Ok(reply));
            }
            (Phase::Committing(_), Ok(_)) => {
                self.shared.counters.conflicts += 1;
                self.queue.streak = None;
                if self.queue.procedures[0].deadline <= self.shared.now {
                    return self.finish(Err(Ending::TimedOut(CONTENDED)));
                }
                // A connection has one procedure in a queue, so the others may go first.
                self.queue.procedures.rotate_left(1);
            }
            (_, Err(ending)) => self.finish(Err(ending)),
            _ => unreachable!("invariant: only a reading or committing queue has a call"),
        }
    }

    /// Ends the first procedure.
    fn finish(&mut self, result: Result<Vec<u8>, Ending>) {
        let procedure = self
            .queue
            .procedures
            .pop_front()
            .expect("invariant: a round has a procedure");
        let connection = &mut self.connections[procedure.connection];
        connection.pending -= 1;
        self.changed.push(procedure.connection);
        match result {
            Ok(reply) => connection.finish(procedure.seq, &Value::Encoded(reply.into()), self.shared),
            Err(ending) => connection.fail(procedure.seq, ending, self.shared),
        }
    }
}

/// The keys that a unit watches and names.
fn declared_keys(unit: &Unit) -> Result<Vec<Vec<u8>>, Error> {
    if unit.databases.count_ones() > 1 {
        return Err(Error::new(
            "ERR this block may use several databases once every node runs this release: finish the upgrade first",
        ));
    }
    let (mut parsed, mut spans, mut keys) = (unit.parse(), Vec::new(), BTreeSet::new());
    if let Kind::Block(watches) = parsed.kind {
        keys.extend(watches.map(|(key, _)| key.to_vec()));
    }
    while let Some(item) = Item::take(&mut parsed.rest, &mut spans) {
        if let Item::Command(args) = item {
            let named = Command::of(args)?.keys(args);
            keys.extend(named.filter(|key| !key.is_empty()).map(<[u8]>::to_vec));
        }
        if keys.len() > MAX_KEYS {
            let limit = format!("ERR a script or block may use {MAX_KEYS} keys until every node runs this release");
            return Err(limit.into());
        }
    }
    Ok(keys.into_iter().collect())
}
