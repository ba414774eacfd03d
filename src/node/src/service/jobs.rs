//! Runs the Redis listeners' jobs at their shards' leaders, and logs what they did.
//!
//! ```text
//! queue ─▶ the last entry is applied ─▶ a round of jobs runs on an overlay ─▶ one entry with their effects and replies ─▶ replies
//! ```
//!
//! # Invariants
//! - One identity's jobs on a shard run in the order of their arrival. Among identities, the one with the least recent script time is next.
//! - A shard's other writes go between its rounds, so none starves.
//! - A round takes one slice of each turn. While it is paused its shard's writes wait, and no other shard does.
//! - No job is answered with a result before its entry is applied, even if it wrote nothing. That makes its reads linearizable, and uses
//!   up its number in the session, so that a copy which is still on its way cannot run.
//! - A round whose shard has moved on is answered `Busy`. The engine checks that again when it applies the effects.
//!
//! Not here: what a job's commands do (`generation_redis::job`).

mod fairness;
mod round;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use generation_engine::session::SessionWrite;
use generation_engine::{Overlay, Shard};
use generation_proto::job::JobReply;
use generation_redis::job::Runner;

use self::fairness::{Lines, Pace};
use self::round::{Done, Round};
use super::access::{Access, Caller};
use super::accounts::{Account, Load};
use super::batcher::Batch;
use super::budgets::Budgets;
use super::execute::{BULK_BYTES, Executor};
use super::replies::Replies;
use super::waiting::Waiting;
use crate::env::disk::Disk;
use crate::shard::group::{Group, Refused, Token};
use crate::shard::local::{LocalShards, Member};
use crate::shard::proposer::Write;
use crate::types::origin::Origin;

/// Jobs that wait on a core. Beyond its share of them, an identity is answered `Busy`.
const MAX_QUEUED: Load = Load {
    requests: 65_536,
    bytes: 64 << 20,
};

/// How long a job may wait for its round.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(4);

/// Bytes of a standalone shard's writes that wait for its paused round. More are answered `Busy`.
const MAX_HELD_BYTES: u64 = 16 << 20;

/// A job that has been admitted.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) origin: Origin,
    pub(super) slot: Option<u16>,
    pub(super) databases: u16,
    pub(super) program: Bytes,
    pub(super) account: Rc<Account>,
    /// `None`: it may use all keys of its databases.
    pub(super) caller: Option<Caller>,
    pub(super) session: Option<SessionWrite>,
    pub(super) arrival: Instant,
}

/// The jobs of one shard, or those without keys.
#[derive(Default)]
struct Queue {
    jobs: Lines,
    /// Jobs that have come since the proposer last heard of any.
    arrived: usize,
    /// A round that is paused.
    round: Option<Round>,
    /// The writes of a standalone shard that wait for it.
    held: Waiting,
}

/// What jobs work with, borrowed for one turn.
pub(super) struct Context<'a, 's, D: Disk> {
    pub(super) executor: &'a mut Executor<'s>,
    pub(super) shards: &'a mut LocalShards<D>,
    pub(super) budgets: &'a mut Budgets,
    pub(super) access: &'a mut Access,
}

/// See the module.
pub(super) struct Jobs {
    runner: Runner,
    /// By shard.
    queues: BTreeMap<Option<u16>, Queue>,
    /// The queue that was served last.
    last: Option<u16>,
    queued: Load,
    pace: Pace,
    /// A round was paused when the last turn began, so its lane may have become free just now.
    was_paused: bool,
    /// The work after which this turn takes no further job, in Lua instructions.
    turn_work: usize,
    /// Some queue can go on without waiting for its log.
    has_work: bool,
}

impl Jobs {
    pub(super) fn new(runner: Runner) -> Self {
        Self {
            runner,
            queues: BTreeMap::new(),
            last: None,
            queued: Load { requests: 0, bytes: 0 },
            pace: Pace::default(),
            was_paused: false,
            turn_work: 0,
            has_work: false,
        }
    }

    /// Queues a job for a shard of this core, or for none if it has no keys.
    pub(super) fn submit(&mut self, shard: Option<u16>, job: Queued, replies: &mut Replies) {
        let Some(claim) = job.account.jobs.claim(MAX_QUEUED, self.queued, job.program.len()) else {
            return replies.busy(job.origin);
        };
        self.queued.requests += 1;
        self.queued.bytes += job.program.len();
        let queue = self.queues.entry(shard).or_default();
        queue.jobs.push(job, claim);
        queue.arrived += 1;
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.has_work
    }

    /// When jobs go on after a rest.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pace.rest_until().filter(|_| !self.is_idle())
    }

    /// Takes a standalone shard's writes out of a batch while its round is paused. A replicated shard's wait in its proposer.
    #[inline]
    pub(super) fn hold<D: Disk>(
        &mut self,
        shard: u16,
        member: &Member<D>,
        batch: &mut Batch<'_>,
        executor: &mut Executor<'_>,
    ) {
        if !matches!(member, Member::Standalone(standalone) if standalone.is_held()) {
            return;
        }
        let held = &mut self.queues.entry(Some(shard)).or_default().held;
        batch.merge_writes();
        if held.len_bytes() < MAX_HELD_BYTES {
            held.push(shard, executor.moment.now, &mut batch.operations, executor.replies);
        }
        for (origin, _) in batch.operations.drain(..) {
            executor.replies.busy(origin);
        }
    }

    /// Gives each queue that can go on a slice, up to a turn's work.
    pub(super) fn advance<D: Disk>(&mut self, cx: &mut Context<'_, '_, D>) {
        let mut order: Vec<_> = self.queues.keys().copied().collect();
        let served = order.partition_point(|shard| *shard <= self.last);
        order.rotate_left(served);
        let (work, had_room) = (self.runner.work(), self.runner.has_room());
        let now = cx.executor.moment.now;
        self.turn_work = self.pace.begin(now, cx.executor.stats.operations());
        let least_work = self.least_waiting_work();
        self.has_work = false;
        for shard in order {
            let mut queue = self.queues.remove(&shard).expect("invariant: it was listed just now");
            let is_next =
                queue.round.is_some() || least_work.is_none_or(|least| queue.jobs.least_work() <= Some(least));
            let has_time = is_next && self.runner.work().wrapping_sub(work) < self.turn_work;
            if has_time {
                self.last = shard;
            }
            self.expire(&mut queue, cx.executor);
            self.has_work |= match shard {
                Some(shard) => self.advance_shard(shard, &mut queue, has_time, cx),
                None => self.advance_keyless(&mut queue, has_time, cx),
            };
            if !queue.jobs.is_empty() || queue.round.is_some() {
                self.queues.insert(shard, queue);
            }
        }
        // A queue that was passed over may start now.
        self.has_work |= !had_room && !self.queues.is_empty();
        self.pace.end(
            now,
            self.runner.work().wrapping_sub(work),
            cx.executor.stats.operations(),
        );
        self.has_work &= self.pace.rest_until().is_none();
    }

    /// While a long job takes one of the runner's lanes, the other goes to the identity with this script time, the least of all that wait.
    fn least_waiting_work(&mut self) -> Option<usize> {
        let is_paused = self.queues.values().any(|queue| queue.round.is_some());
        let is_scarce = std::mem::replace(&mut self.was_paused, is_paused) || is_paused;
        let waiting = self.queues.values().filter(|queue| queue.round.is_none());
        is_scarce.then(|| waiting.filter_map(|queue| queue.jobs.least_work()).min())?
    }

    fn expire(&mut self, queue: &mut Queue, executor: &mut Executor<'_>) {
        let now = executor.moment.now;
        while let Some(job) = queue.jobs.pop_older(|arrival| arrival + QUEUE_TIMEOUT <= now) {
            executor.replies.busy(self.dequeued(job).origin);
        }
    }

    fn pop(&mut self, queue: &mut Queue) -> Option<Queued> {
        queue.jobs.pop().map(|job| self.dequeued(job))
    }

    fn dequeued(&mut self, job: Queued) -> Queued {
        self.queued.requests -= 1;
        self.queued.bytes -= job.program.len();
        job
    }

    /// Runs jobs that have no keys, and so no entry to wait for. Returns whether it can go on at once.
    fn advance_keyless<D: Disk>(&mut self, queue: &mut Queue, has_time: bool, cx: &mut Context<'_, '_, D>) -> bool {
        if has_time && (queue.round.is_some() || self.runner.has_room()) {
            let mut round = queue.round.take().unwrap_or_else(|| Round::keyless(cx.executor));
            if self.run(&mut round, queue, None, (cx.executor, cx.access)) {
                for done in round.finish() {
                    let reply = JobReply {
                        applied: done.units,
                        refusal: None,
                        results: Some(&done.results),
                    };
                    let mut body = bytes::BytesMut::new();
                    reply.encode(&mut body);
                    cx.executor.replies.ok(done.origin, &body);
                }
            } else {
                queue.round = Some(round);
            }
        }
        queue.round.is_some() || (!queue.jobs.is_empty() && self.runner.has_room())
    }

    /// Returns whether it can go on at once.
    fn advance_shard<D: Disk>(
        &mut self,
        shard: u16,
        queue: &mut Queue,
        has_time: bool,
        cx: &mut Context<'_, '_, D>,
    ) -> bool {
        let (executor, member) = (&mut *cx.executor, cx.shards.member_mut(shard));
        executor.time = member.time(&executor.moment.clock);
        let tenure = member.leading_term();
        let index = member.with(|state| state.applied_index());
        if let Some(round) = queue.round.take_if(|round| !round.is_at(tenure, index)) {
            round.origins().for_each(|origin| executor.replies.outdated(origin));
        }
        let is_ready = queue.round.is_some() || self.may_start(shard, queue, member, executor);
        if is_ready && has_time {
            let mut round = queue.round.take().or_else(|| {
                let overlay = member.with(|state| Overlay::new(state, executor.time.now_ms))?;
                Some(Round::new((shard, overlay), tenure, executor))
            });
            let has_ended = round
                .as_mut()
                .and_then(|round| member.with(|state| self.run(round, queue, Some(state), (executor, cx.access))));
            match round {
                Some(round) if has_ended == Some(true) => log(shard, round, member, executor, cx.budgets),
                round => queue.round = round,
            }
        }
        let is_wanted = queue.round.is_some() || (!queue.jobs.is_empty() && self.runner.has_room());
        let can_go_on = match member {
            Member::Elsewhere => false,
            Member::Standalone(standalone) => {
                standalone.hold(queue.round.is_some());
                is_wanted
            }
            Member::Group(group) => {
                reserve(group, is_wanted, executor);
                is_wanted && group.proposer.is_ready_for_jobs(executor.moment.now)
            }
        };
        while queue.round.is_none()
            && let Some(held) = queue.held.pop()
        {
            let mut batch = held.batch();
            cx.budgets
                .admit(shard, member, &mut batch, executor.replies, executor.moment.now);
            executor.execute(shard, member, &mut batch);
        }
        cx.shards.occupy(shard);
        can_go_on || queue.round.is_some()
    }

    /// Whether a shard's next round may start. If the shard takes no writes here, its jobs are refused.
    fn may_start<D: Disk>(
        &mut self,
        shard: u16,
        queue: &mut Queue,
        member: &mut Member<D>,
        executor: &mut Executor<'_>,
    ) -> bool {
        let now = executor.moment.now;
        let refused = match member {
            Member::Standalone(_) => return self.runner.has_room(),
            Member::Elsewhere => Refused::Busy,
            Member::Group(group) => match group.may_propose(now) {
                Err(Refused::Busy) if group.proposer.is_full() => return self.is_next(queue, group, now),
                Err(refused) => refused,
                Ok(replica) => {
                    let mut adjustment = Vec::from_iter(group.adjustment(&replica, &executor.moment.clock));
                    let wake = group.wake();
                    group
                        .proposer
                        .propose(&replica, now, executor.time.now_ms, &mut adjustment, &wake);
                    return self.is_next(queue, group, now);
                }
            },
        };
        while let Some(job) = self.pop(queue) {
            executor.replies.not_executed(shard, job.origin, refused);
        }
        false
    }

    /// Asks for a leader's next entry, and returns whether that is due.
    fn is_next<D: Disk>(&self, queue: &mut Queue, group: &mut Group<D>, now: Instant) -> bool {
        group.throttle(now);
        group.proposer.jobs_arrived(now, std::mem::take(&mut queue.arrived));
        group.proposer.reserve(self.runner.has_room() && is_configured(group));
        group.proposer.is_ready_for_jobs(now)
    }

    /// Runs a slice of a round. Returns whether the round has ended.
    fn run(
        &mut self,
        round: &mut Round,
        queue: &mut Queue,
        mut state: Option<&mut Shard>,
        (executor, access): (&mut Executor<'_>, &mut Access),
    ) -> bool {
        let work = self.runner.work();
        loop {
            if !round.is_paused() {
                let has_room =
                    self.runner.work().wrapping_sub(work) < self.turn_work && round.has_room(state.as_deref());
                let Some(job) = has_room.then(|| self.pop(queue)).flatten() else {
                    return true;
                };
                // It has waited while the shard was split.
                if state
                    .as_deref()
                    .zip(job.slot)
                    .is_some_and(|(state, slot)| !state.ownership().has(slot))
                {
                    executor
                        .replies
                        .not_executed(round.shard(), job.origin, Refused::Splitting);
                    continue;
                }
                round.start(job, &mut self.runner);
            }
            if !round.advance(
                &mut self.runner,
                state.as_deref_mut(),
                access,
                (executor.stats, executor.observer),
            ) {
                return false;
            }
        }
    }
}

/// A shard's first entry must be its configuration.
fn is_configured<D: Disk>(group: &Group<D>) -> bool {
    let time_ms =
        |replica: crate::shard::group::Replica<D>| replica.machine().with(|machine| machine.shard().shard_time_ms());
    group.replica().map_or(0, time_ms) > 0
}

/// Keeps a leader's next entry for jobs, or lets its other writes go.
fn reserve<D: Disk>(group: &mut Group<D>, is_wanted: bool, executor: &Executor<'_>) {
    group.proposer.reserve(is_wanted && is_configured(group));
    group.throttle(executor.moment.now);
    if let Some(replica) = group.replica() {
        let wake = group.wake();
        group
            .proposer
            .send(&replica, executor.moment.now, executor.time.now_ms, &wake);
    }
}

/// Puts a round's effects into the log.
fn log<D: Disk>(shard: u16, round: Round, member: &mut Member<D>, executor: &mut Executor<'_>, budgets: &mut Budgets) {
    let (index, stamp_ms) = round.base();
    let (done, now) = (round.finish(), executor.moment.now);
    let max_bytes = executor.limits.max_txn_len();
    let operations = done.iter().map(|done| done.operation(index, max_bytes));
    let mut operations: Vec<_> = done.iter().map(|done| done.origin).zip(operations).collect();
    let is_bulk = || done.iter().map(Done::len_bytes).sum::<usize>() > BULK_BYTES;
    let throttled = member.group().and_then(|group| group.refuses_bulk(now));
    if let Some(refused) = throttled.filter(|_| is_bulk()) {
        for done in &done {
            executor.replies.not_executed(shard, done.origin, refused);
        }
        return;
    }
    if budgets.defers_jobs(shard, member, &operations, executor.replies, now) {
        return;
    }
    executor.stats.writes += done.len() as u64;
    match member {
        Member::Elsewhere => unreachable!("invariant: the round has just run on its shard"),
        Member::Standalone(standalone) => {
            standalone.propose_operations(stamp_ms, &mut operations);
            let mut done = done.iter();
            standalone.drain(|state, origin, reply| {
                let results = done.next().map_or(&[][..], |done| &done.results);
                executor.answer_write((shard, state.applied_index()), origin, (reply, Some(results)), state);
            });
        }
        Member::Group(group) => {
            let replica = group.replica().expect("invariant: the round has just run on it");
            group.meter.count(done.len() as u64);
            let writes = done.iter().zip(operations).map(|(done, (origin, operation))| Write {
                token: Token::Job(Box::new((origin, done.results.clone()))),
                operation,
            });
            if group.proposer.batch_jobs(&replica, now, stamp_ms, writes.collect()) {
                group.mark_ready();
            }
        }
    }
}
