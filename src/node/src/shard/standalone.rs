//! A shard of this core and the one way to change it: a batch is proposed, and its replies come back.
//!
//! On a single node there is nobody to agree with, so a batch is applied as it is proposed and its replies are there at once;
//! callers do not rely on that. They collect replies with [`Replica::drain`], by the tokens they proposed with, which is all they
//! will see when a log between nodes stands in between.
//!
//! Invariants:
//! - Everything proposed in one call becomes one log entry: the next index, stamped with the node's clock unless shard time is
//!   ahead. (More than fits one entry goes on in the next.) What is asked in sessions is an entry of its own behind the rest, so that
//!   a batch without sessions is looked up ahead as a whole.
//! - Victims that make room for a batch precede it in its entry, so every replica removes the same entries at the same place. Where all that
//!   is there does not suffice, those that make room for a command precede it: they may be what the commands before it wrote.

use generation_engine::batch::Operation;
use generation_engine::machine::{Machine, Reply};
use generation_engine::session::SessionLimits;
use generation_engine::{Command, Policy, Shard, ShardConfig, Version, Victim};

use crate::raft::history::History;
use crate::types::time::{Reading, ShardClock, ShardTime};

/// Most commands in one log entry: a position has 16 bits.
const MAX_ENTRY_COMMANDS: usize = 1 << 16;

/// Sessions ended by one step of the sweep.
const SESSIONS_PER_SWEEP: usize = 256;

/// One shard with its place in the log.
#[derive(Debug)]
pub(crate) struct Replica<T> {
    machine: Machine,
    /// Commands in the entry being applied.
    position: usize,
    replies: Vec<(T, Reply)>,
    /// Of the commands being applied.
    results: Vec<Reply>,
    victims: Vec<Victim>,
    entries: u64,
    /// What has happened lately, while somebody may want to be told.
    history: Option<History>,
    pub(crate) clock: ShardClock,
}

impl<T> Replica<T> {
    pub(crate) fn new(config: ShardConfig, sessions: SessionLimits) -> Self {
        // Its one replica has the first id.
        let machine = Machine::new(config, sessions, 2);
        Self {
            machine,
            position: 0,
            replies: Vec::new(),
            results: Vec::new(),
            victims: Vec::new(),
            entries: 0,
            history: None,
            clock: ShardClock::default(),
        }
    }

    /// The shard's time.
    pub(crate) fn time(&mut self, reading: &Reading) -> ShardTime {
        self.clock.read(reading, self.machine.shard().shard_time_ms(), 0)
    }

    /// The shard, for reading.
    pub(crate) fn shard(&self) -> &Shard {
        self.machine.shard()
    }

    /// The shard, for reading with recency.
    pub(crate) fn shard_mut(&mut self) -> &mut Shard {
        self.machine.shard_mut()
    }

    /// The whole state, for taking an image.
    pub(crate) fn machine_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Works with what is remembered for watchers, and the index of the last entry applied.
    pub(crate) fn with_history(&mut self, work: impl FnOnce(&mut Option<History>, u64)) {
        work(&mut self.history, self.machine.shard().applied_index());
    }

    /// Log entries applied since the start.
    pub(crate) fn entries(&self) -> u64 {
        self.entries
    }

    /// Proposes `batch` (drained), of which these are the hashes ([`Shard::command_hash`]), as one log entry of `now_ms`.
    pub(crate) fn propose(&mut self, now_ms: u64, batch: &mut Vec<(T, Command<'_>)>, mut hashes: &[u64]) {
        let is_room = self.make_room(batch.iter().map(|(_, command)| command));
        self.begin(now_ms);
        self.evict(now_ms);
        if self.history.is_some() || !is_room {
            for (token, command) in batch.drain(..) {
                if !is_room {
                    self.make_room(std::iter::once(&command));
                    self.evict(now_ms);
                }
                let reply = self.apply(now_ms, &command.into());
                self.replies.push((token, reply));
            }
            return;
        }
        while !batch.is_empty() {
            if self.position == MAX_ENTRY_COMMANDS {
                self.begin(now_ms);
            }
            let count = batch.len().min(MAX_ENTRY_COMMANDS - self.position);
            self.position += count;
            let (shard, results) = (self.machine.shard_mut(), &mut self.results);
            let commands = batch[..count].iter().map(|(_, command)| *command);
            let hashes = hashes.split_off(..count).expect("invariant: a hash for each command");
            shard.apply_batch_hashed(commands, hashes, |_, outcome| results.push(Reply::Outcome(outcome)));
            let tokens = batch.drain(..count).map(|(token, _)| token);
            self.replies.extend(tokens.zip(results.drain(..)));
        }
    }

    /// Proposes what is asked in sessions, and of them (drained), as one log entry of `now_ms`.
    pub(crate) fn propose_in_sessions(&mut self, now_ms: u64, batch: &mut Vec<(T, Operation<'_>)>) {
        let is_room = self.make_room(batch.iter().filter_map(|(_, operation)| operation.command()));
        self.begin(now_ms);
        self.evict(now_ms);
        for (token, operation) in batch.drain(..) {
            if !is_room {
                self.make_room(operation.command().into_iter());
                self.evict(now_ms);
            }
            let reply = self.apply(now_ms, &operation);
            self.replies.push((token, reply));
        }
    }

    /// Proposes that these entries' time has come, if the clock is past it; shard time follows the clock.
    pub(crate) fn propose_expiry(&mut self, now_ms: u64, expired: &[(u64, Version)]) {
        self.begin(now_ms);
        for &(hash, version) in expired {
            self.apply(now_ms, &Command::Expire { hash, version }.into());
        }
    }

    /// One bounded step of the expiry sweep; whatever is due goes as one log entry.
    pub(crate) fn sweep(&mut self, now_ms: u64, max_work: usize) {
        let mut due = std::mem::take(&mut self.victims);
        let mut sessions = Vec::new();
        self.machine.shard_mut().propose_expired(now_ms, max_work, &mut due);
        self.machine
            .sessions()
            .propose_expired(now_ms, SESSIONS_PER_SWEEP, &mut sessions);
        if !due.is_empty() || !sessions.is_empty() {
            self.begin(now_ms);
            for victim in due.drain(..) {
                let expire = Command::Expire {
                    hash: victim.hash,
                    version: victim.version,
                };
                self.apply(now_ms, &expire.into());
            }
            for session in sessions {
                self.apply(now_ms, &Operation::ExpireSession { session });
            }
        }
        self.victims = due;
    }

    /// Gives every reply that has come since the last call, in the order of proposal.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(&Shard, T, Reply)) {
        for (token, reply) in self.replies.drain(..) {
            each(self.machine.shard(), token, reply);
        }
    }

    fn begin(&mut self, now_ms: u64) {
        let index = self.machine.shard().applied_index() + 1;
        self.position = 0;
        self.entries += 1;
        self.machine.shard_mut().begin(index, now_ms);
        if let Some(history) = &mut self.history {
            // It is read when the turn is over, and so is the entry.
            history.applied();
        }
    }

    fn evict(&mut self, now_ms: u64) {
        let mut victims = std::mem::take(&mut self.victims);
        for victim in victims.drain(..) {
            let evict = Command::Evict {
                hash: victim.hash,
                version: victim.version,
            };
            self.apply(now_ms, &evict.into());
        }
        self.victims = victims;
    }

    fn apply(&mut self, now_ms: u64, operation: &Operation<'_>) -> Reply {
        if self.position == MAX_ENTRY_COMMANDS {
            self.begin(now_ms);
        }
        self.position += 1;
        match &mut self.history {
            None => self.machine.apply_operation(operation),
            Some(history) => self
                .machine
                .apply_operation_telling(operation, |change| history.note(&change)),
        }
    }

    /// Finds the victims that `commands` need; `false`: there are not enough.
    fn make_room<'a, 'c: 'a>(&mut self, commands: impl Iterator<Item = &'a Command<'c>> + Clone) -> bool {
        let shard = self.machine.shard_mut();
        let (bytes, records) = shard.make_room(commands, (0, 0), &mut self.victims);
        // Where nothing goes, one by one would not help.
        shard.config().policy == Policy::NoEvict || shard.has_room(bytes, records)
    }
}

#[cfg(test)]
mod tests {
    use generation_engine::session::SessionWrite;
    use generation_engine::{Condition, Outcome};

    use super::*;

    fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Command<'a> {
        Command::Put {
            key,
            value,
            expires_at_ms: 0,
            condition: Condition::None,
        }
    }

    fn propose(replica: &mut Replica<u32>, commands: &[Command<'_>]) -> Vec<(u32, Outcome)> {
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
        let mut replica = Replica::new(ShardConfig::default(), SessionLimits::default());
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
            let mut replica = Replica::new(config, SessionLimits::default());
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
        let mut replica = Replica::new(ShardConfig::default(), SessionLimits::default());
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
        let mut replica = Replica::new(config, SessionLimits::default());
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
        let mut replica = Replica::new(config, SessionLimits::default());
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
        let mut replica = Replica::new(config, SessionLimits::default());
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
        let mut replica = Replica::new(config, SessionLimits::default());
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
        let mut replica: Replica<u32> = Replica::new(ShardConfig::default(), SessionLimits::default());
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
        let mut replica: Replica<u32> = Replica::new(ShardConfig::default(), SessionLimits::default());
        let incr = |session| Operation::Command {
            command: Command::Incr { key: b"n", delta: 5 },
            session: Some(SessionWrite {
                session,
                seq: 1,
                first_unacked: 1,
            }),
        };
        let mut ask = |now_ms, operations: &[Operation<'_>]| {
            let mut batch: Vec<_> = (0..).zip(operations.iter().copied()).collect();
            replica.propose_in_sessions(now_ms, &mut batch);
            let mut replies = Vec::new();
            replica.drain(|_, _, reply| replies.push(reply));
            replica.sweep(now_ms, 100);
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
            (vec![five, five, Reply::SessionExpired], 1)
        );
        let idle_ms = SessionLimits::default().idle_ms;
        assert_eq!(ask(1_000 + idle_ms, &[incr(7)]), (vec![five], 1));
        assert_eq!(ask(10_000 + 3 * idle_ms, &[incr(7)]), (vec![Reply::SessionExpired], 0));
    }
}
