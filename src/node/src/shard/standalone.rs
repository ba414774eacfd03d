//! A shard that is neither replicated nor stored on disk, as on a single in-memory node.
//!
//! It runs the same state machine as a replicated shard, and groups its writes into numbered entries too, so that versions, expiry and
//! watches behave the same. But there is no log: an entry is committed as soon as it has been executed.
//!
//! # Invariants
//! - Each entry has the next index, and is stamped with the node's clock unless shard time is ahead of that. Writes that do not fit in an
//!   entry continue in the next one.
//! - While no procedure is running, no entry can be rolled back and no write has to wait for a lock. Writes are then
//!   [applied at once](super::unlogged).

use std::time::Instant;

use generation_engine::batch::Operation;
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Progress, Shard, ShardConfig, SweepBudget, Version};
use generation_env::types::origin::Origin;
use generation_env::types::time::{Reading, ShardClock, ShardTime};
use generation_raft::history::History;

use super::allotment::Allotment;
use super::entry::{self, expiry};
use super::group::Token;
use super::group::withheld::Withheld;
use super::unlogged::{self, Results, Unlogged};
use super::writer::{LOCK_TIMEOUT, Landing, Page, Waiter, Writer};

/// The state of a standalone shard, with its waiting writes and the replies that have not been collected yet.
#[derive(Debug)]
pub(crate) struct Standalone {
    machine: Machine,
    /// Recent changes, while the shard is watched.
    history: Option<History>,
    writer: Writer<Token>,
    /// Whether this turn has already done its share of evictions, so that the next [`Standalone::flush`] executes no entry.
    has_evicted: bool,
    /// The results that have not been collected yet.
    replies: Results,
    clock: ShardClock,
    pub(crate) allotment: Allotment,
    pub(crate) withheld: Withheld,
}

impl Standalone {
    pub(crate) fn new(config: ShardConfig, sessions: SessionLimits) -> Self {
        // Its only replica has the first id.
        let mut machine = Machine::new(config, sessions, 2);
        machine.shard_mut().set_page_edits(true);
        Self {
            machine,
            history: None,
            writer: Writer::new(LOCK_TIMEOUT),
            has_evicted: false,
            replies: Vec::new(),
            clock: ShardClock::default(),
            allotment: Allotment::default(),
            withheld: Withheld::default(),
        }
    }

    /// The shard's time.
    pub(crate) fn time(&mut self, reading: &Reading) -> ShardTime {
        self.clock.read(reading, self.shard().shard_time_ms(), 0)
    }

    /// The shard's time when it was last read.
    pub(crate) fn last_time(&self) -> ShardTime {
        self.clock.last()
    }

    pub(crate) fn shard(&self) -> &Shard {
        self.machine.shard()
    }

    /// The shard, for reads that update recency.
    pub(crate) fn shard_mut(&mut self) -> &mut Shard {
        self.machine.shard_mut()
    }

    /// The whole state.
    pub(crate) fn machine_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Calls `work` with the history of changes for watchers, and the highest index that they may see.
    pub(crate) fn with_history(&mut self, work: impl FnOnce(&mut Option<History>, u64)) {
        let shown = self.history.as_ref().map(History::shown);
        work(&mut self.history, shown.unwrap_or(self.machine.shard().applied_index()));
        if shown.is_none() && self.history.is_some() {
            // The new history lacks the changes of the open entry, so that entry is rolled back.
            self.rewind();
        }
    }

    /// Log entries applied since the start.
    pub(crate) fn entries(&self) -> u64 {
        self.machine.log_index()
    }

    /// Whether no procedure is under way, and no request waits for one or for evictions.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.writer.is_idle(&self.machine) && self.withheld.is_empty()
    }

    /// Whether writes wait for evictions, of which each [`Standalone::flush`] makes one step.
    #[inline]
    pub(crate) fn is_evicting(&self) -> bool {
        self.writer.is_evicting() && !self.writer.backlog().is_empty()
    }

    /// Whether [`Standalone::flush`] has anything to do.
    pub(crate) fn has_work(&self) -> bool {
        !self.writer.is_open() && self.writer.has_work(&self.machine)
    }

    /// Executes and drains `batch`. `hashes` has the [`Shard::command_hash`] of each command.
    pub(crate) fn propose(
        &mut self,
        times: (Instant, u64),
        batch: &mut Vec<(Waiter<Origin>, Command<'_>)>,
        hashes: &[u64],
    ) {
        if !self.is_idle() {
            return self.write(times, batch.drain(..).map(|write| (Some(write.0), write.1.into())));
        }
        self.apply(times, |entry| entry.apply_commands(batch, hashes));
    }

    /// Executes operations of any kind, or has them wait for a procedure.
    pub(crate) fn write<'o>(
        &mut self,
        (now, now_ms): (Instant, u64),
        writes: impl Iterator<Item = (Option<Waiter<Origin>>, Operation<'o>)>,
    ) {
        if self.is_idle() {
            return self.apply((now, now_ms), |entry| entry.apply(writes));
        }
        self.unlogged(now, now_ms).enqueue(writes);
        self.writer.push_time(now);
        if !self.is_evicting() {
            self.flush(now, now_ms);
        }
    }

    /// Advances shard time to the clock, and expires these entries, by hash and version.
    pub(crate) fn propose_expiry(&mut self, times: (Instant, u64), expired: impl Iterator<Item = (u64, Version)>) {
        self.write(times, expired.map(|(hash, version)| (None, expiry(hash, version))));
        // The expiries wait behind the evictions, whose entry advances the time.
        if self.is_evicting() && self.shard().shard_time_ms() < times.1 {
            self.has_evicted = false;
            self.flush(times.0, times.1);
        }
    }

    /// Applies the next step towards the ordered budget, behind the evictions that it needs.
    pub(crate) fn step_budget(&mut self, now: Instant, now_ms: u64) {
        let mut configuration = self.machine.head().configuration;
        let budget_bytes = self
            .allotment
            .next(self.machine.shard(), Shard::MAX_VICTIM_BYTES_PER_CALL);
        let applied = std::mem::replace(&mut configuration.budget_bytes, budget_bytes);
        if applied == budget_bytes || self.writer.is_open() {
            return;
        }
        let mut entry = self.unlogged(now, now_ms);
        entry.begin();
        entry.trim_to(budget_bytes);
        entry.apply([(None, Operation::Configure(configuration))].into_iter());
    }

    /// One bounded step of the expiry sweep.
    pub(crate) fn sweep(&mut self, times: (Instant, u64), budget: &mut SweepBudget) -> Progress {
        if self.writer.is_open() || self.is_evicting() {
            return Progress::Done;
        }
        let (due, progress) = entry::sweep(&mut self.machine, times.1, budget);
        if !due.is_empty() {
            self.write(times, due.into_iter().map(|operation| (None, operation)));
        }
        progress
    }

    /// Takes the replies since the last call, in the order of execution.
    #[inline]
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&Shard, Origin, Option<Reply>)) {
        for (origin, reply) in self.replies.drain(..) {
            each(self.machine.shard(), origin, reply);
        }
    }

    /// Opens an entry for procedures, unless one is open or the next is reserved for the backlog. Returns whether an entry is open.
    pub(crate) fn open(&mut self, now: Instant, now_ms: u64) -> bool {
        if !self.writer.is_open() && !self.writer.is_starved() {
            self.writer.open(&mut self.machine, now, now_ms);
        }
        self.writer.is_open()
    }

    /// Whether the entry that procedures have left open is still open.
    pub(crate) const fn check_open(&self) -> bool {
        self.writer.is_open()
    }

    /// Calls `work` with the open entry, if there is one.
    pub(crate) fn with_page<R>(&mut self, work: impl FnOnce(&mut Page<'_>) -> R) -> Option<R> {
        Some(work(&mut self.writer.page(&mut self.machine, self.history.as_mut())?))
    }

    /// Adds the writes that wait to the open entry, in which these procedures have run, and commits it.
    pub(crate) fn close(&mut self, now: Instant, procedures: Vec<Landing<Token>>) {
        self.writer.add_procedures(procedures);
        self.expire(now);
        let Some(open) = self.writer.close(&mut self.machine, self.history.as_mut(), now) else {
            return;
        };
        if open.is_needed() {
            unlogged::commit(&mut self.machine, self.history.as_mut());
        }
        let replies = open.landings.into_iter();
        self.replies
            .extend(replies.filter_map(|landing| Some((landing.token.origin()?, Some(landing.reply)))));
    }

    /// Refuses the waiting writes that are overdue, and executes one entry of those that can run.
    pub(crate) fn flush(&mut self, now: Instant, now_ms: u64) {
        self.expire(now);
        while let Some(late) = self.writer.pop_parked_if(|front| front.arrival.deadline <= now) {
            let tokens = late.tokens.into_iter();
            self.replies
                .extend(tokens.filter_map(|(waiter, _)| Some((waiter.token.origin()?, None))));
        }
        if !std::mem::take(&mut self.has_evicted) && self.has_work() {
            self.writer.open(&mut self.machine, now, now_ms);
            self.close(now, Vec::new());
        }
    }

    /// Refuses the writes that would miss their deadlines.
    fn expire(&mut self, now: Instant) {
        let refuse = |token: Token| self.replies.extend(token.origin().map(|origin| (origin, None)));
        self.writer.expire(now, refuse);
    }

    /// Rolls back the open entry, if there is one.
    pub(crate) fn rewind(&mut self) {
        self.machine.rewind();
        self.writer.abandon();
        if let Some(history) = &mut self.history {
            history.take_back(|index, _| index > self.machine.shard().current_index());
        }
    }

    /// Begins an entry that cannot be rolled back, and lets `work` execute writes in it.
    #[inline]
    fn apply(&mut self, times: (Instant, u64), work: impl FnOnce(&mut Unlogged<'_, Token>)) {
        let mut entry = self.unlogged(times.0, times.1);
        entry.begin();
        work(&mut entry);
        self.has_evicted |= self.is_evicting();
    }

    #[inline]
    fn unlogged(&mut self, now: Instant, now_ms: u64) -> Unlogged<'_, Token> {
        Unlogged {
            machine: &mut self.machine,
            history: self.history.as_mut(),
            writer: &mut self.writer,
            results: &mut self.replies,
            now,
            now_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::batch::MAX_OPERATIONS;
    use generation_engine::session::SessionWrite;
    use generation_engine::{Condition, Outcome, Policy};
    use generation_env::types::time::test_origin;

    use super::*;
    use crate::shard::evictions::VICTIMS_PER_ENTRY;

    fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
        Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        }
    }

    const fn origin(place: u32) -> Origin {
        Origin::Gather {
            gather: place,
            position: 0,
        }
    }

    fn propose(replica: &mut Standalone, commands: &[Command<'_>]) -> Vec<(u32, Outcome)> {
        let mut batch: Vec<_> = (0..)
            .map(origin)
            .map(Waiter::new)
            .zip(commands.iter().copied())
            .collect();
        let hashes: Vec<u64> = commands
            .iter()
            .map(|command| replica.shard().command_hash(command))
            .collect();
        replica.propose((test_origin(), 1_000), &mut batch, &hashes);
        let mut outcomes = Vec::new();
        replica.drain(|_, origin, reply| match (origin, reply) {
            (Origin::Gather { gather, .. }, Some(Reply::Outcome(outcome))) => outcomes.push((gather, outcome)),
            other => panic!("{other:?}"),
        });
        outcomes
    }

    #[test]
    fn a_batch_is_one_entry_and_positions_follow_its_order() {
        let mut replica = Standalone::new(ShardConfig::default(), SessionLimits::default());
        let outcomes = propose(&mut replica, &[put(b"a", b"1"), put(b"b", b"2")]);
        assert_eq!(
            outcomes[0],
            (
                0,
                Outcome::Applied {
                    version: Version::new(1, 0)
                }
            )
        );
        assert_eq!(
            outcomes[1],
            (
                1,
                Outcome::Applied {
                    version: Version::new(1, 1)
                }
            )
        );
        propose(&mut replica, &[put(b"a", b"3")]);
        assert_eq!(replica.shard().applied_index(), 2);
        assert_eq!(replica.entries(), 2);
    }

    #[test]
    fn the_oldest_are_not_given_up_to_be_written_anew() {
        for policy in [Policy::Lru, Policy::S3Fifo] {
            let config = ShardConfig {
                max_records: Some(100),
                policy,
                ..ShardConfig::default()
            };
            let mut replica = Standalone::new(config, SessionLimits::default());
            let keys: Vec<[u8; 1]> = (0..101).map(|key| [key]).collect();
            for key in &keys[..100] {
                propose(&mut replica, &[put(key, b"1")]);
            }
            // Half of them, in their order, and one that is new.
            let again = keys[..50].iter().chain(&keys[100..]);
            propose(&mut replica, &again.map(|key| put(key, b"2")).collect::<Vec<_>>());
            let stats = replica.shard().stats();
            assert!(stats.evictions <= 2, "{policy:?}: {stats:?}");
        }
    }

    #[test]
    fn more_than_one_entry_holds_goes_on_in_the_next() {
        let mut replica = Standalone::new(ShardConfig::default(), SessionLimits::default());
        let commands = vec![put(b"k", b"v"); MAX_OPERATIONS + 1];
        let outcomes = propose(&mut replica, &commands);
        let (_, last) = outcomes[MAX_OPERATIONS];
        assert_eq!(
            last,
            Outcome::Applied {
                version: Version::new(2, 0)
            }
        );
    }

    #[test]
    fn the_oldest_makes_room_and_overwriting_evicts_nothing() {
        let config = ShardConfig {
            max_records: Some(3),
            ..ShardConfig::default()
        };
        let mut replica = Standalone::new(config, SessionLimits::default());
        propose(&mut replica, &[put(b"a", b"1"), put(b"b", b"1"), put(b"c", b"1")]);
        propose(&mut replica, &[put(b"a", b"2"), put(b"b", b"2")]);
        assert_eq!(replica.shard().stats().evictions, 0);
        let outcomes = propose(&mut replica, &[put(b"d", b"1")]);
        // The victim's removal has the first position.
        assert_eq!(
            outcomes[0].1,
            Outcome::Applied {
                version: Version::new(3, 1)
            }
        );
        assert!(replica.shard().peek(b"c").is_none());
        assert_eq!(replica.shard().stats().records, 3);
    }

    #[test]
    fn what_takes_the_place_of_a_victim_has_room() {
        let config = ShardConfig {
            max_records: Some(3),
            ..ShardConfig::default()
        };
        let mut replica = Standalone::new(config, SessionLimits::default());
        propose(&mut replica, &[put(b"a", b"1"), put(b"b", b"1"), put(b"c", b"1")]);
        let outcomes = propose(&mut replica, &[put(b"d", b"1"), put(b"a", b"2")]);
        let applied = |(_, outcome): &(u32, Outcome)| matches!(outcome, Outcome::Applied { .. });
        assert!(outcomes.iter().all(applied), "{outcomes:?}");
        let there = [b"a", b"b", b"c", b"d"].map(|key| replica.shard().peek(key).is_some());
        assert_eq!(there, [true, false, true, true]);
    }

    /// A shard whose budget is filled with short values.
    fn full_cache(budget_bytes: u64) -> Standalone {
        let config = ShardConfig {
            budget_bytes,
            ..ShardConfig::default()
        };
        let mut replica = Standalone::new(config, SessionLimits::default());
        let keys: Vec<_> = (0..budget_bytes / 48).map(u64::to_be_bytes).collect();
        for keys in keys.chunks(4_000) {
            let commands: Vec<_> = keys.iter().map(|key| put(key, b"1")).collect();
            assert_eq!(
                propose(&mut replica, &commands).len(),
                keys.len(),
                "short writes never wait"
            );
        }
        replica
    }

    /// Flushes until nothing is left. Requires each step since the shard had so many `evictions` to be a short one.
    fn finish_evictions(replica: &mut Standalone, mut evictions: u64) {
        loop {
            let stats = replica.shard().stats();
            let step = stats.evictions - std::mem::replace(&mut evictions, stats.evictions);
            assert!(step <= VICTIMS_PER_ENTRY as u64 + 3, "{step} evictions in one step");
            if replica.is_idle() {
                assert!(stats.used_bytes <= stats.budget_bytes && stats.budget_bytes < stats.used_bytes + 200);
                return;
            }
            replica.flush(test_origin(), 1_000);
        }
    }

    #[test]
    fn a_large_write_waits_for_its_evictions_and_later_writes_wait_for_it() {
        let mut replica = full_cache(300_000);
        let evictions = replica.shard().stats().evictions;
        let value = vec![7; 150_000];
        assert_eq!(propose(&mut replica, &[put(b"large", &value), put(b"k", b"1")]), []);
        assert_eq!(propose(&mut replica, &[put(b"k", b"2")]), []);
        replica.propose_expiry((test_origin(), 1_000), std::iter::empty());
        finish_evictions(&mut replica, evictions);
        assert_eq!(propose(&mut replica, &[]).len(), 3);
        let stored = |key: &[u8]| replica.shard().peek(key).unwrap().value.to_vec();
        assert_eq!((stored(b"large"), stored(b"k")), (value, b"2".to_vec()));
    }

    #[test]
    fn the_excess_of_a_procedure_is_evicted_in_steps() {
        let mut replica = full_cache(3_000_000);
        let evictions = replica.shard().stats().evictions;
        let value = vec![7; 55_000];
        assert!(replica.open(test_origin(), 1_000));
        replica.with_page(|page| {
            page.entry.append(&put(b"large", &value).into()).unwrap();
            page.entry.evict_excess(Vec::new());
        });
        replica.close(test_origin(), Vec::new());
        finish_evictions(&mut replica, evictions);
        assert!(replica.shard().peek(b"large").is_some());
    }

    #[test]
    fn a_procedure_gains_its_room_although_other_writes_take_what_is_free() {
        let mut replica = full_cache(300_000);
        let mut need = generation_engine::Need {
            bytes: 70_000,
            ..Default::default()
        };
        let steps = (0..9_u32).position(|step| {
            let keys: Vec<_> = (0..600).map(|key| (1_000 * step + key).to_be_bytes()).collect();
            propose(
                &mut replica,
                &keys.iter().map(|key| put(key, b"12345")).collect::<Vec<_>>(),
            );
            assert!(replica.open(test_origin(), 1_000));
            let has_room = replica.with_page(|page| page.entry.evict(&mut need));
            replica.close(test_origin(), Vec::new());
            has_room == Some(true)
        });
        assert_eq!(steps, Some(2));
    }

    #[test]
    fn nothing_is_evicted_for_what_no_shard_holds() {
        let config = ShardConfig {
            budget_bytes: 10_000,
            ..ShardConfig::default()
        };
        let mut replica = Standalone::new(config, SessionLimits::default());
        propose(&mut replica, &[put(b"a", b"1")]);
        let outcomes = propose(&mut replica, &[put(b"b", &vec![7; 20_000])]);
        assert_eq!(outcomes, [(0, Outcome::OutOfMemory)]);
        assert!(replica.shard().peek(b"a").is_some());
    }

    #[test]
    fn of_a_batch_that_does_not_fit_the_last_stay() {
        let config = ShardConfig {
            max_records: Some(2),
            ..ShardConfig::default()
        };
        let mut replica = Standalone::new(config, SessionLimits::default());
        propose(&mut replica, &[put(b"old", b"1")]);
        let keys: [&[u8]; 5] = [b"a", b"b", b"c", b"d", b"e"];
        let outcomes = propose(&mut replica, &keys.map(|key| put(key, b"1")));
        let applied = |(_, outcome): &(u32, Outcome)| matches!(outcome, Outcome::Applied { .. });
        assert!(outcomes.iter().all(applied), "{outcomes:?}");
        let there = keys.map(|key| replica.shard().peek(key).is_some());
        assert_eq!(there, [false, false, false, true, true]);
        assert_eq!(replica.shard().stats().records, 2);
    }

    #[test]
    fn the_sweep_removes_what_is_due_as_a_log_entry() {
        let mut replica = Standalone::new(ShardConfig::default(), SessionLimits::default());
        let command = Command::Put {
            key: b"k",
            value: b"v",
            expires_at_ms: 5_000,
            condition: Condition::None,
        };
        propose(&mut replica, &[command]);
        replica.sweep((test_origin(), 4_999), &mut SweepBudget::of_entries(100));
        assert_eq!((replica.entries(), replica.shard().stats().records), (1, 1));
        replica.sweep((test_origin(), 5_000), &mut SweepBudget::of_entries(100));
        replica.sweep((test_origin(), 5_000), &mut SweepBudget::of_entries(100));
        assert_eq!((replica.entries(), replica.shard().stats().records), (2, 0));
        assert_eq!(replica.shard().shard_time_ms(), 5_000);
    }

    #[test]
    fn a_numbered_write_is_executed_once_and_the_sweep_ends_idle_sessions() {
        let mut replica = Standalone::new(ShardConfig::default(), SessionLimits::default());
        let incr = |session| Operation::Command {
            command: Command::Incr { key: b"n", delta: 5 },
            database: 0,
            session: Some(SessionWrite {
                session,
                seq: 1,
                first_unacked: 1,
                share: None,
            }),
        };
        let mut ask = |now_ms, operations: &[Operation<'_>]| {
            let writes = operations
                .iter()
                .map(|operation| (Some(Waiter::new(origin(0))), *operation));
            replica.write((test_origin(), now_ms), writes);
            let mut replies = Vec::new();
            replica.drain(|_, _, reply| replies.extend(reply));
            replica.sweep((test_origin(), now_ms), &mut SweepBudget::of_entries(100));
            (replies, replica.machine.sessions().len())
        };
        let five = Reply::Outcome(Outcome::Counter {
            version: Version::new(2, 0),
            value: 5,
        });
        let open = Operation::OpenSession { session: 7 };
        assert_eq!(
            ask(1_000, &[incr(7), open]),
            (vec![Reply::SessionExpired, Reply::SessionOpened], 1)
        );
        assert_eq!(
            ask(1_000, &[incr(7), incr(7), incr(8)]),
            (vec![five.clone(), five.clone(), Reply::SessionExpired], 1)
        );
        let idle_ms = SessionLimits::default().idle_ms;
        assert_eq!(ask(1_000 + idle_ms, &[incr(7)]), (vec![five], 1));
        assert_eq!(ask(10_000 + 3 * idle_ms, &[incr(7)]), (vec![Reply::SessionExpired], 0));
    }
}
