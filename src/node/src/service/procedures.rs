//! Queues and runs *procedures*, which are Redis commands, `MULTI` blocks and Lua scripts, at the leader of their shard.
//!
//! A procedure decides what to write from what it reads, and each of its *units* (one command, block or script) must be atomic. It
//! therefore runs directly on the leader's state, inside the shard's next log entry, which records its effects. The procedures that share
//! an entry are a *round*.
//!
//! A script can also run for a long time on a core that has other work. Procedures therefore run in *slices* of bounded work. One whose
//! unit outlasts a slice becomes *long*: it locks its slot, and continues in later turns and entries.
//!
//! ```text
//! queue ─▶ the next entry is due ─▶ a round of procedures runs in it ─▶ the other writes join ─▶ commit ─▶ replies
//!                                    └─▶ nothing was written ─▶ ReadIndex ─▶ replies
//! ```
//!
//! # Invariants
//! - One identity's procedures on a slot run in the order of their arrival. Among identities, the one with the least recent script time is
//!   next.
//! - A shard's other writes go into the entries of its rounds, or into entries between them, so procedures cannot starve them.
//! - A core runs one [long](long_running) procedure at a time, and a slice of it in each turn.
//! - No procedure is answered before all that it has seen is committed. If its entry is rolled back while it runs, as after a change of
//!   leader, it is answered `Busy`. A [hint](Finished::is_hint) does not wait for the commit. It only tells a gateway where to attempt a
//!   blocking command, and no client sees it.
//! - A shard whose disk is full still runs procedures, and refuses the units that write.
//!
//! | module | mechanism |
//! |---|---|
//! | `wait_queues`, `fairness` | the procedures that wait, and how they share the core |
//! | `round` | the procedures of one entry |
//! | `running`, `draft` | one running procedure, and its view of the shard |
//! | `catalog` | a request about the libraries of functions |
//! | `long_running`, `memory_guard` | a procedure that spans entries, and the memory that it takes |
//!
//! The effects of a procedure's commands are defined in `generation_commands::procedure`.

mod catalog;
mod draft;
mod fairness;
mod long_running;
mod memory_guard;
mod round;
mod running;
mod wait_queues;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use generation_commands::procedure::timing::WAIT_FACTOR;
use generation_commands::procedure::{Finished, Runner};
use generation_engine::atomic::Scope;
use generation_engine::session::SessionWrite;
use generation_engine::{Claimant, Need};
use generation_env::types::config::NodeLimits;
use generation_env::types::memory::{Pool, Room};
use generation_env::types::origin::Origin;
use generation_env::types::time::ShardTime;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::procedure::ProcedureReply;
use generation_raft::runtime::current;

use self::draft::{Terms, Work};
use self::fairness::{Pace, Permit};
use self::long_running::{Basis, Long};
use self::round::{Round, Turn};
use self::running::{Running, Tools};
use self::wait_queues::{Total, WaitQueues};
use super::access::{Access, Caller};
use super::accounts::Account;
use super::budgets::Budgets;
use super::execute::Executor;
use super::forward::Forwarder;
use super::move_holds::MoveHolds;
use super::replies::Replies;
use crate::shard::group::{Group, Refused};
use crate::shard::local::{LocalShards, Member};
use crate::shard::proposer;

/// A procedure that has been admitted.
#[derive(Debug)]
pub(super) struct Queued {
    pub(super) origin: Origin,
    pub(super) slot: Option<u16>,
    pub(super) databases: u16,
    pub(super) program: Bytes,
    pub(super) account: Rc<Account>,
    pub(super) claimant: Claimant,
    /// `None`: it may use all keys of its databases.
    pub(super) caller: Option<Caller>,
    pub(super) session: Option<SessionWrite>,
    pub(super) arrival: Instant,
    /// It does not start after this, because its client would not get the answer.
    pub(super) start_by: Option<Instant>,
    /// The room that it has lacked at its first run.
    pub(super) need: Option<Box<Need>>,
    /// Its first run has shown that it has to be long.
    pub(super) is_long: bool,
    /// It is a native request, whose client learns of a lack of room from the answer's head.
    pub(super) is_load: bool,
    /// Its units after the first, if it is a batch. Each counts as a request of its own.
    pub(super) batched: u16,
}

impl Queued {
    /// The keys whose lock it waits for. A batch has none, because it ends before a member whose slot is locked.
    fn scope(&self) -> Scope {
        Scope {
            slot: self.slot.unwrap_or_default(),
            databases: if self.batched == 0 { self.databases } else { 0 },
        }
    }
}

/// The procedures of one shard, or those without keys.
struct Queue {
    wait_queues: WaitQueues,
    /// Procedures that have come since the proposer last heard of any.
    arrived: usize,
    /// A round whose entry is open for a suspended procedure.
    round: Option<Box<Round>>,
    long: Option<Box<Long>>,
    /// Whether the shard had a lock, and the core's permit was free, when procedures were last parked.
    parked_under: (bool, bool),
    /// Its last round has left procedures behind.
    is_behind: bool,
    /// The shard's disk is full.
    is_read_only: bool,
}

impl Queue {
    fn new(wait_queues: WaitQueues) -> Self {
        Self {
            wait_queues,
            arrived: 0,
            round: None,
            long: None,
            parked_under: (false, true),
            is_behind: false,
            is_read_only: false,
        }
    }

    const fn is_paused(&self) -> bool {
        self.round.is_some() || self.long.is_some()
    }
}

/// What procedures work with, borrowed for one turn.
pub(super) struct Context<'a, 's> {
    pub(super) executor: &'a mut Executor<'s>,
    pub(super) shards: &'a mut LocalShards,
    pub(super) budgets: &'a mut Budgets,
    pub(super) access: &'a mut Access,
    pub(super) forwarder: Option<&'a Forwarder>,
}

impl Context<'_, '_> {
    /// A count that rises with each read and write of this core, and with the reads that followers serve by its confirmation.
    fn request_count(&self) -> u64 {
        self.executor.stats.operations() + self.forwarder.map_or(0, Forwarder::read_rounds)
    }

    /// Whether a request that is no procedure needs a later turn of this core, and does not wait for a procedure.
    fn has_other_requests(&self) -> bool {
        self.shards.has_plain_requests()
            || self.executor.replies.awaits_plain_replies()
            || self.forwarder.is_some_and(Forwarder::awaits_plain_replies)
    }
}

/// See the module.
pub(super) struct Procedures {
    runner: Runner,
    /// By shard.
    queues: BTreeMap<Option<u16>, Queue>,
    /// The queue that was served last.
    last: Option<u16>,
    queued: Total,
    queue_limit_bytes: usize,
    pace: Pace,
    permit: Permit,
    move_holds: MoveHolds,
    spare: Option<Box<Work>>,
    /// A procedure was paused when the last turn began, so its lane may have become free just now.
    was_paused: bool,
    /// The runner's work when this turn began, and how much may follow, in Lua instructions.
    turn_work: (usize, usize),
    /// Some queue can go on without waiting for its log.
    has_work: bool,
}

impl Procedures {
    pub(super) fn new(runner: Runner) -> Self {
        Self {
            runner,
            queues: BTreeMap::new(),
            last: None,
            queued: Total::default(),
            queue_limit_bytes: NodeLimits::QUEUED_PROCEDURE_BYTES,
            pace: Pace::default(),
            permit: Permit::default(),
            move_holds: MoveHolds::default(),
            spare: None,
            was_paused: false,
            turn_work: (0, 0),
            has_work: false,
        }
    }

    /// Queues a procedure for a shard of this core, or for none if it has no keys.
    pub(super) fn submit(&mut self, shard: Option<u16>, procedure: Queued, replies: &mut Replies) {
        let queue = self
            .queues
            .entry(shard)
            .or_insert_with(|| Queue::new(WaitQueues::new(Rc::clone(&self.queued))));
        let requests = 1 + usize::from(procedure.batched);
        match queue.wait_queues.push(procedure, self.queue_limit_bytes) {
            Some(refused) => replies.busy(refused.origin),
            None => queue.arrived += requests,
        }
    }

    /// Follows a reading of the pool. Only a long procedure has the time to take much of it.
    pub(super) fn follow_pool(&mut self, room: &Room, pool: &mut Pool) {
        self.queue_limit_bytes = room.admits(self.queued.get().1, 4 << 20, NodeLimits::QUEUED_PROCEDURE_BYTES);
        self.runner.set_free_bytes(room.node_bytes);
        for long in self.queues.values_mut().filter_map(|queue| queue.long.as_mut()) {
            if long.memory_guard.follow_pool(room) {
                pool.note_shortage();
            }
        }
        if self.runner.take_shortage() {
            pool.note_shortage();
        }
        pool.note_long_write(self.runner.take_longest_parcel_bytes(), room);
    }

    /// The runner, for its settings.
    pub(super) const fn runner(&mut self) -> &mut Runner {
        &mut self.runner
    }

    /// The leases under which moves wait.
    pub(super) const fn move_holds(&mut self) -> &mut MoveHolds {
        &mut self.move_holds
    }

    /// Stops the long scripts of an identity, or of all if that is empty. Returns how many there are.
    pub(super) fn kill(&mut self, identity: &[u8]) -> usize {
        let long = self.queues.values_mut().filter_map(|queue| queue.long.as_mut());
        let long = long.filter(|long| long.running.run.has_script());
        let meant =
            long.filter(|long| identity.is_empty() || long.running.procedure.account.name.as_bytes() == identity);
        meant.map(|long| long.is_killed = true).count()
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether this turn has to call [`Self::advance`].
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !self.is_idle() || self.pace.may_pause()
    }

    /// Gives a standalone shard a queue while its writes wait for evictions. They then go on like those that wait for a procedure.
    #[inline]
    pub(super) fn follow_evictions(&mut self, shard: u16, member: &Member) {
        if matches!(member, Member::Standalone(standalone) if standalone.is_evicting()) {
            let new = || Queue::new(WaitQueues::new(Rc::clone(&self.queued)));
            self.queues.entry(Some(shard)).or_insert_with(new);
            self.has_work = true;
        }
    }

    /// Whether another turn must follow at once.
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        self.has_work
    }

    /// When procedures go on after a pause.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.pace
            .paused_until()
            .or(self.permit.gap_until())
            .filter(|_| !self.is_idle())
    }

    /// Gives each queue that can go on a slice, up to a turn's work.
    pub(super) fn advance(&mut self, cx: &mut Context<'_, '_>) {
        let mut order: Vec<_> = self.queues.keys().copied().collect();
        let served = order.partition_point(|shard| *shard <= self.last);
        order.rotate_left(served);
        let now = cx.executor.moment.now;
        let before = (self.runner.has_room(), self.permit.is_free());
        let clock = || current().now();
        let others = cx.request_count();
        let most = self.pace.begin(now, others, || cx.has_other_requests(), clock);
        self.turn_work = (self.runner.work(), most);
        self.permit.advance(now);
        let least_work = self.least_waiting_work();
        self.has_work = false;
        for shard in order {
            let mut queue = self.queues.remove(&shard).expect("invariant: it was listed just now");
            let is_next =
                queue.is_paused() || least_work.is_none_or(|least| queue.wait_queues.least_work() <= Some(least));
            let has_time = is_next && self.work_done() < self.turn_work.1;
            if has_time {
                self.last = shard;
            }
            while let Some(procedure) = queue.wait_queues.pop_overdue(Some(now)) {
                cx.executor.replies.busy(procedure.origin);
            }
            let (can_go_on, is_awaited) = match shard {
                Some(shard) => self.advance_shard(shard, &mut queue, has_time, cx),
                None => (self.advance_keyless(&mut queue, has_time, cx), false),
            };
            self.has_work |= can_go_on;
            if is_awaited || !queue.wait_queues.is_empty() || queue.is_paused() {
                self.queues.insert(shard, queue);
            }
        }
        // A queue that was passed over may start now.
        self.has_work |=
            !self.queues.is_empty() && ((!before.0 && self.runner.has_room()) || (!before.1 && self.permit.is_free()));
        self.pace.end(self.work_done(), cx.request_count(), clock);
        self.has_work &= self.pace.paused_until().is_none();
    }

    fn work_done(&self) -> usize {
        self.runner.work().wrapping_sub(self.turn_work.0)
    }

    /// While a paused procedure takes one of the runner's lanes, the other goes to the identity with this script time, the least of all
    /// that wait.
    fn least_waiting_work(&mut self) -> Option<usize> {
        let is_paused = self.queues.values().any(Queue::is_paused);
        let is_scarce = std::mem::replace(&mut self.was_paused, is_paused) || is_paused;
        let waiting = self.queues.values().filter(|queue| !queue.is_paused());
        is_scarce.then(|| waiting.filter_map(|queue| queue.wait_queues.least_work()).min())?
    }

    /// Runs procedures that have no keys, and so no entry to wait for. One that pauses while the core has a long procedure starts again
    /// later. Returns whether it can go on at once.
    fn advance_keyless(&mut self, queue: &mut Queue, has_time: bool, cx: &mut Context<'_, '_>) -> bool {
        let now = cx.executor.moment.now;
        cx.executor.time = ShardTime::of_wall_clock(cx.executor.moment.clock.wall_ms);
        if self.permit.is_free() {
            queue.wait_queues.unpark();
        }
        let tools = &mut Tools {
            runner: &mut self.runner,
            executor: cx.executor,
            access: cx.access,
            terms: Terms {
                shard: 0,
                term_id: 0,
                is_read_only: false,
                holds_moves: false,
                load_claim: None,
                borrow_above_bytes: 0,
                max_bytes: 0,
            },
        };
        let (before, most) = self.turn_work;
        while has_time
            && tools.runner.has_room()
            && tools.runner.work().wrapping_sub(before) < most
            && let Some(procedure) = queue
                .wait_queues
                .pop(now, |procedure| procedure.is_long && !self.permit.is_free())
        {
            let mut running = Running::start(procedure, self.spare.take().unwrap_or_default(), None, tools);
            let finished = running.advance(None, tools);
            match finished.or_else(|| (running.run.units() > 0).then(|| running.cut(None, None))) {
                Some(finished) => {
                    answer_at_once(running.procedure.origin, &finished, tools.executor.replies);
                    self.spare = Some(running.work);
                }
                None if self.permit.is_free() => {
                    self.permit.take(now);
                    queue.long = Some(Box::new(Long::new(running, Basis::new(None, 0), None)));
                }
                None => queue.wait_queues.push_front(
                    Queued {
                        is_long: true,
                        ..running.procedure
                    },
                    now,
                ),
            }
        }
        if let Some(long) = queue.long.as_mut().filter(|_| has_time)
            && let Some(finished) = long.step_keyless(tools)
        {
            answer_at_once(long.running.procedure.origin, &finished, tools.executor.replies);
            queue.long = None;
            self.permit.release(now);
        }
        queue.long.is_some() || (queue.wait_queues.has_ready() && self.runner.has_room())
    }

    /// Returns whether it can go on at once, and whether other requests wait for its procedures.
    fn advance_shard(
        &mut self,
        shard: u16,
        queue: &mut Queue,
        has_time: bool,
        cx: &mut Context<'_, '_>,
    ) -> (bool, bool) {
        let now = cx.executor.moment.now;
        let member = cx.shards.member_mut(shard);
        cx.executor.time = member.time(&cx.executor.moment.clock);
        let times = (now, cx.executor.time.now_ms);
        if queue.is_paused() {
            self.drop_outdated(queue, member, cx.executor);
        }
        let obstacles = (
            member.with(|state| state.has_slot_lock()) == Some(true),
            self.permit.is_free(),
        );
        if std::mem::replace(&mut queue.parked_under, obstacles) != obstacles {
            queue.wait_queues.unpark();
        }
        let is_admitted = admit(shard, queue, member, cx.executor);
        let wants_entry = |queue: &Queue, runner: &Runner, budgets: &Budgets| {
            let long_goes_on = queue.long.is_some() && !budgets.is_borrowing(shard);
            is_admitted
                && (queue.round.is_some() || long_goes_on || (queue.wait_queues.has_ready() && runner.has_room()))
        };
        let wish = |queue: &Queue, is_wanted: bool| match (is_wanted, queue.is_behind) {
            (false, _) => proposer::Procedures::None,
            (true, false) => proposer::Procedures::Waiting,
            (true, true) => proposer::Procedures::Behind,
        };
        let mut is_wanted = wants_entry(queue, &self.runner, cx.budgets);
        if let Member::Group(group) = member {
            let arrived = std::mem::take(&mut queue.arrived);
            group.proposer.expect_procedures(wish(queue, is_wanted), (now, arrived));
        }
        let is_open = is_wanted && has_time && member.open_entry(times.0, times.1);
        if is_open {
            self.run_round(shard, queue, cx);
            is_wanted = wants_entry(queue, &self.runner, cx.budgets);
            queue.is_behind = is_wanted;
        }
        let result = match cx.shards.member_mut(shard) {
            Member::Elsewhere => (false, false),
            Member::Standalone(standalone) => {
                cx.executor.resume_standalone(shard, standalone);
                let has_changed =
                    standalone.shard().has_slot_lock() != queue.parked_under.0 && !queue.wait_queues.is_empty();
                (is_wanted || has_changed || standalone.has_work(), !standalone.is_idle())
            }
            Member::Group(group) => {
                group.proposer.expect_procedures(wish(queue, is_wanted), (now, 0));
                if !is_wanted || !has_time {
                    group.proposing(times, proposer::Proposer::send_backlog);
                }
                // Otherwise its proposer wakes the core.
                let has_changed = is_open && !queue.wait_queues.is_empty();
                (has_changed || (is_wanted && (is_open || !has_time)), false)
            }
        };
        cx.shards.occupy(shard);
        result
    }

    /// Answers the paused procedures whose entries have gone astray, or whose shard has another leader.
    fn drop_outdated(&mut self, queue: &mut Queue, member: &mut Member, executor: &mut Executor<'_>) {
        if let Some(round) = queue.round.take_if(|_| !member.check_open()) {
            round.origins().for_each(|origin| executor.replies.outdated(origin));
        }
        let basis = Basis::new(member.leading_term(), member.mishaps());
        let mut is_held = |slot| member.with(|state| state.is_held() && state.ownership().has(slot)) == Some(true);
        let is_outdated = |long: &mut Box<Long>| long.basis != basis || !is_held(long.running.procedure.scope().slot);
        if let Some(long) = queue.long.take_if(is_outdated) {
            executor.replies.outdated(long.running.procedure.origin);
            member.with(|state| state.hold(None));
            self.permit.release(executor.moment.now);
        }
    }

    /// Runs procedures in a shard's open entry, and ends that unless one is suspended.
    fn run_round(&mut self, shard: u16, queue: &mut Queue, cx: &mut Context<'_, '_>) {
        let now = cx.executor.moment.now;
        let member = cx.shards.member_mut(shard);
        let mut round = queue.round.take().map_or_default(|round| *round);
        let waits = queue.long.is_some() && cx.budgets.is_borrowing(shard);
        let terms = Terms {
            shard,
            term_id: member.group().map_or(0, Group::term_id),
            is_read_only: queue.is_read_only,
            holds_moves: self.move_holds.is_held(shard, now),
            load_claim: cx.budgets.load_claim(shard, now),
            borrow_above_bytes: cx.budgets.borrow_above_bytes(shard, member, now),
            max_bytes: 0,
        };
        let turn = &mut Turn {
            tools: &mut Tools {
                runner: &mut self.runner,
                executor: cx.executor,
                access: cx.access,
                terms,
            },
            wait_queues: &mut queue.wait_queues,
            long: &mut queue.long,
            permit: &mut self.permit,
            spare: &mut self.spare,
            work: self.turn_work,
            basis: Basis::new(member.leading_term(), member.mishaps()),
            throttled: if cx.budgets.write_gate.is_closed() {
                Some(Refused::Evicting)
            } else {
                member.group().and_then(|group| group.refuses_bulk(now))
            },
        };
        member.with_page(|page| {
            turn.tools.terms.max_bytes = page.max_bytes;
            round.run(page, turn, waits);
        });
        if round.suspended.is_some() {
            queue.round = Some(Box::new(round));
            return;
        }
        member.close_entry((now, cx.executor.time.now_ms), round.landings, round.extra);
        if round.has_met_move {
            self.move_holds.note_waiting(shard);
        }
        if let Some(increase) = round.increase {
            cx.budgets.borrow(shard, member, increase, now);
        }
        for (mut procedure, need) in round.deferred.into_iter().rev() {
            let asker = (procedure.origin, procedure.session);
            let replies = &mut *cx.executor.replies;
            if !cx
                .budgets
                .defers_procedure((shard, member), asker, need.bytes, replies, now)
            {
                procedure.need = Some(need);
                queue.wait_queues.push_front(procedure, now);
            }
        }
    }
}

/// Whether a shard runs procedures here. If not, the procedures that have not started are refused.
fn admit(shard: u16, queue: &mut Queue, member: &mut Member, executor: &mut Executor<'_>) -> bool {
    let now = executor.moment.now;
    queue.is_read_only &= queue.round.is_some();
    let refused = match member {
        Member::Standalone(_) => return true,
        // Its entry is open.
        Member::Group(_) if queue.round.is_some() => return true,
        Member::Elsewhere => Refused::Busy,
        Member::Group(group) => match group.may_propose(now) {
            Err(Refused::Overloaded) => return true,
            Err(Refused::ReadOnly) if !active(Mutant::FullDiskRefusesReads) => {
                queue.is_read_only = true;
                return true;
            }
            Err(refused) => refused,
            Ok(_) if group.has_refused_adjustment(now) => Refused::Busy,
            Ok(replica) => {
                let mut adjustment = Vec::from_iter(group.adjustment(&replica, &executor.moment.clock));
                group.throttle(now);
                let wake = group.wake();
                let proposer = &mut group.proposer;
                proposer.propose(&replica, now, executor.time.now_ms, &mut adjustment, &wake);
                return true;
            }
        },
    };
    while let Some(procedure) = queue.wait_queues.pop_overdue(None) {
        executor.replies.not_executed(shard, procedure.origin, refused);
    }
    // It is outdated in the next turn.
    let limit = (WAIT_FACTOR + 1) * executor.node_limits.script_time;
    if let Some(long) = queue.long.as_mut().filter(|long| long.running.since + limit <= now) {
        long.basis.leadership = None;
    }
    false
}

/// Answers a procedure whose results need no commit and no confirmation.
fn answer_at_once(origin: Origin, finished: &Finished, replies: &mut Replies) {
    let reply = ProcedureReply {
        applied: finished.units,
        refusal: None,
        results: Some(&finished.results),
    };
    let mut body = BytesMut::new();
    reply.encode(&mut body);
    replies.ok(origin, &body);
}
