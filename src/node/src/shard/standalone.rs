//! A shard without a log: each batch is applied as it is proposed. Callers collect its replies by token, as they would from a Raft group.
//!
//! # Invariants
//! - One call is one log entry with the next index, stamped with the node's clock unless shard time is ahead. What exceeds an entry
//!   continues in the next.
//! - Operations in sessions are an entry of their own, so that the other writes can be prefetched and applied as one batch.

use generation_engine::batch::Operation;
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Shard, ShardConfig, Version};

use super::allotment::Allotment;
use super::planner::{Log, Planner, expiry};
use crate::raft::history::History;
use crate::types::time::{Reading, ShardClock, ShardTime};

/// Most commands in one log entry: a position has 16 bits.
const MAX_ENTRY_COMMANDS: usize = 1 << 16;

/// See the module. `T` is the token that a reply comes back with.
#[derive(Debug)]
pub(crate) struct Standalone<T> {
    state: State,
    planner: Planner,
    replies: Vec<(T, Reply)>,
    /// Results of the batch being applied.
    results: Vec<Reply>,
    clock: ShardClock,
    pub(crate) allotment: Allotment,
    /// A paused job is reading it.
    is_held: bool,
}

/// The state machine and its place in the log.
#[derive(Debug)]
struct State {
    machine: Machine,
    /// Commands in the current entry. When it is full, the next operation begins another.
    position: usize,
    /// The stamp of the next entry.
    now_ms: u64,
    entries: u64,
    /// Recent changes, while the shard is watched.
    history: Option<History>,
}

impl<T> Standalone<T> {
    pub(crate) fn new(config: ShardConfig, sessions: SessionLimits) -> Self {
        Self {
            state: State {
                // Its only replica has the first id.
                machine: Machine::new(config, sessions, 2),
                position: 0,
                now_ms: 0,
                entries: 0,
                history: None,
            },
            planner: Planner::default(),
            replies: Vec::new(),
            results: Vec::new(),
            clock: ShardClock::default(),
            allotment: Allotment::default(),
            is_held: false,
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
        self.state.machine.shard()
    }

    /// The shard, for reads that update recency.
    pub(crate) fn shard_mut(&mut self) -> &mut Shard {
        self.state.machine.shard_mut()
    }

    /// The whole state, for taking an image.
    pub(crate) fn machine_mut(&mut self) -> &mut Machine {
        &mut self.state.machine
    }

    /// Works with the history for watchers and the applied index.
    pub(crate) fn with_history(&mut self, work: impl FnOnce(&mut Option<History>, u64)) {
        let index = self.shard().applied_index();
        work(&mut self.state.history, index);
    }

    /// Log entries applied since the start.
    pub(crate) fn entries(&self) -> u64 {
        self.state.entries
    }

    /// Keeps the sweep and the budget from changing the shard, while a paused job reads it. Callers must not write to it either.
    pub(crate) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Applies and drains `batch`. `hashes` has the [`Shard::command_hash`] of each command.
    pub(crate) fn propose(&mut self, now_ms: u64, batch: &mut Vec<(T, Command<'_>)>, mut hashes: &[u64]) {
        let state = &mut self.state;
        state.next_entry(now_ms);
        let commands = batch.iter().map(|(_, command)| (0, command));
        let fits = self.planner.make_room(state, commands, (0, 0)).is_some();
        if state.history.is_some() || !fits {
            let operations = batch.drain(..).map(|(token, command)| (token, command.into()));
            return self.apply_each(operations, fits);
        }
        while !batch.is_empty() {
            state.begin_if_full();
            let count = batch.len().min(MAX_ENTRY_COMMANDS - state.position);
            state.position += count;
            let (shard, results) = (state.machine.shard_mut(), &mut self.results);
            let commands = batch[..count].iter().map(|(_, command)| *command);
            let hashes = hashes.split_off(..count).expect("invariant: a hash for each command");
            shard.apply_batch_hashed(commands, hashes, |_, outcome| results.push(Reply::Outcome(outcome)));
            let tokens = batch.drain(..count).map(|(token, _)| token);
            self.replies.extend(tokens.zip(results.drain(..)));
        }
    }

    /// Applies and drains operations of any kind.
    pub(crate) fn propose_operations(&mut self, now_ms: u64, batch: &mut Vec<(T, Operation<'_>)>) {
        self.state.next_entry(now_ms);
        let operations = batch.iter().map(|(_, operation)| operation);
        let fits = self
            .planner
            .make_room_for(&mut self.state, operations, (0, 0))
            .is_some();
        self.apply_each(batch.drain(..), fits);
    }

    /// Advances shard time to the clock, and expires these entries, by hash and version.
    pub(crate) fn propose_expiry(&mut self, now_ms: u64, expired: &[(u64, Version)]) {
        self.state.next_entry(now_ms);
        self.state.begin_if_full();
        for &(hash, version) in expired {
            self.state.append(&expiry(hash, version));
        }
    }

    /// Applies the next step towards the ordered budget, behind the evictions that it needs.
    pub(crate) fn step_budget(&mut self, now_ms: u64) {
        let mut configuration = self.state.machine.head().configuration;
        let budget_bytes = self.allotment.next(self.state.machine.shard());
        let applied = std::mem::replace(&mut configuration.budget_bytes, budget_bytes);
        if applied == budget_bytes || self.is_held {
            return;
        }
        self.state.next_entry(now_ms);
        if applied > budget_bytes {
            self.planner
                .make_room(&mut self.state, std::iter::empty(), (applied - budget_bytes, 0));
        }
        self.state.append(&Operation::Configure(configuration));
    }

    /// One bounded step of the expiry sweep.
    pub(crate) fn sweep(&mut self, now_ms: u64, max_work: usize) {
        if self.is_held {
            return;
        }
        self.state.next_entry(now_ms);
        self.planner.sweep(&mut self.state, now_ms, max_work);
    }

    /// Takes the replies since the last call, in proposal order.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&Shard, T, Reply)) {
        for (token, reply) in self.replies.drain(..) {
            each(self.state.machine.shard(), token, reply);
        }
    }

    fn apply_each<'o>(&mut self, operations: impl Iterator<Item = (T, Operation<'o>)>, fits: bool) {
        for (token, operation) in operations {
            if !fits {
                // Nothing is ever pending here, so everything is admitted.
                self.planner.admit(&mut self.state, &operation, (0, 0));
            }
            self.replies.push((token, self.state.apply(&operation)));
        }
    }
}

impl State {
    /// Makes the next operation begin a new entry.
    fn next_entry(&mut self, now_ms: u64) {
        (self.position, self.now_ms) = (MAX_ENTRY_COMMANDS, now_ms);
    }

    fn begin_if_full(&mut self) {
        if self.position < MAX_ENTRY_COMMANDS {
            return;
        }
        let index = self.machine.shard().applied_index() + 1;
        self.position = 0;
        self.entries += 1;
        self.machine.shard_mut().begin(index, self.now_ms);
        if let Some(history) = &mut self.history {
            // Watchers read it after the turn, when the entry is complete.
            history.applied();
        }
    }

    fn apply(&mut self, operation: &Operation<'_>) -> Reply {
        if self.position + operation.positions() > MAX_ENTRY_COMMANDS {
            self.position = MAX_ENTRY_COMMANDS;
        }
        self.begin_if_full();
        self.position += operation.positions();
        match &mut self.history {
            None => self.machine.apply_operation(operation),
            Some(history) => self
                .machine
                .apply_operation_telling(operation, |change| history.note(&change)),
        }
    }
}

impl Log for State {
    fn with_machine<T>(&mut self, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(&mut self.machine)
    }

    fn append(&mut self, operation: &Operation<'_>) {
        self.apply(operation);
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::session::SessionWrite;
    use generation_engine::{Condition, Outcome, Policy};

    use super::*;

    fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
        Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        }
    }

    fn propose(replica: &mut Standalone<u32>, commands: &[Command<'_>]) -> Vec<(u32, Outcome)> {
        let mut batch: Vec<_> = commands
            .iter()
            .enumerate()
            .map(|(i, command)| (i as u32, *command))
            .collect();
        let hash = |(_, command): &(u32, Command<'_>)| replica.shard().command_hash(command);
        let hashes: Vec<u64> = batch.iter().map(hash).collect();
        replica.propose(1_000, &mut batch, &hashes);
        let mut outcomes = Vec::new();
        replica.drain(|_, token, reply| match reply {
            Reply::Outcome(outcome) => outcomes.push((token, outcome)),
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
        let commands = vec![put(b"k", b"v"); MAX_ENTRY_COMMANDS + 1];
        let outcomes = propose(&mut replica, &commands);
        let (_, last) = outcomes[MAX_ENTRY_COMMANDS];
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
        let mut replica: Standalone<u32> = Standalone::new(ShardConfig::default(), SessionLimits::default());
        let command = Command::Put {
            key: b"k",
            value: b"v",
            expires_at_ms: 5_000,
            condition: Condition::None,
        };
        propose(&mut replica, &[command]);
        replica.sweep(4_999, 100);
        assert_eq!((replica.entries(), replica.shard().stats().records), (1, 1));
        replica.sweep(5_000, 100);
        replica.sweep(5_000, 100);
        assert_eq!((replica.entries(), replica.shard().stats().records), (2, 0));
        assert_eq!(replica.shard().shard_time_ms(), 5_000);
    }

    #[test]
    fn a_numbered_write_is_executed_once_and_the_sweep_ends_idle_sessions() {
        let mut replica: Standalone<u32> = Standalone::new(ShardConfig::default(), SessionLimits::default());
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
            let mut batch: Vec<_> = (0..).zip(operations.iter().copied()).collect();
            replica.propose_operations(now_ms, &mut batch);
            let mut replies = Vec::new();
            replica.drain(|_, _, reply| replies.push(reply));
            replica.sweep(now_ms, 100);
            (replies, replica.state.machine.sessions().len())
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
