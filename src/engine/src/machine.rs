//! One shard's whole replicated state: entries, sessions, configuration and replica ids; and what a log entry does to it.
//!
//! A [`Machine`] is what a replica applies its log to. It adds to the [`Shard`] what is not about entries, and the one place where
//! the order of things inside a log entry is fixed:
//! - operations take effect in the order in which they stand in the entry, at the entry's shard time;
//! - the position in [`crate::Version`] counts the commands that were executed, so a write answered from the session table takes
//!   none;
//! - replies come in the order of operations, one each.
//!
//! # Two indexes
//! The [`Shard`]'s index, which versions and session tokens are made from, is the log index plus an offset. The offset is 0 until a
//! restore raises it, which puts versions above another cluster's without a change to the log. It also grows by one for each entry that
//! the only replica of a cache's shard applies [without a log](Machine::keep_log_index).
//!
//! # State format
//! What a snapshot needs beside entries and sessions ([`Machine::head`]), little-endian:
//! ```text
//!  0  u8   format version: 2; 3 with a clock offset; 4 with an index offset
//!  1  u64  index of the last log entry applied
//!  9  u64  shard time, Unix milliseconds
//! 17  u64  next replica id
//! 25  the configuration, 38 bytes, as in the log (`crate::batch`)
//! 63  i64  from version 3: the clock offset in milliseconds, in version 3 not 0
//! 71  u64  version 4 only: the index offset, not 0
//! ```
//!
//! Not here: where entries come from, when to take a snapshot, the format of entries in one.

mod ahead;
mod keyed;
mod lookahead;
mod splitting;
#[cfg(test)]
mod tests;

use generation_mutants::mutants::{Mutant, active};

use self::ahead::Ahead;
pub use self::ahead::Standing;
pub use self::splitting::{CHILD_INDEX, division_in};
use crate::atomic::answer::bare_len;
use crate::atomic::{Answer, Atomic, Effects, Request, Stage};
use crate::batch::{Batch, Configuration, Operation};
use crate::codec::{Reader, put_at};
use crate::command::{Command, Outcome};
use crate::config::ShardConfig;
use crate::digest;
use crate::session::keys::Receipt;
use crate::session::{Opening, SessionLimits, SessionTable, SessionWrite, Verdict};
use crate::shard::{Change, Notifier, Shard};

/// The version byte of [`Machine::head`].
const HEAD_VERSION: u8 = 2;

/// The version byte of a head with a clock offset.
const OFFSET_HEAD_VERSION: u8 = 3;

/// The version byte of a head with an index offset.
const RAISED_HEAD_VERSION: u8 = 4;

/// The length of a head of the last version.
const MAX_HEAD_BYTES: usize = 79;

/// What an operation of a log entry answers. A function of the log alone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A command was executed, now or when it came first.
    Outcome(Outcome),
    /// An atomic operation was executed, now or when it came first.
    Atomic(Answer),
    /// A procedure's effects were applied, up to the first unit that did not fit. A procedure that came again is answered
    /// [`Reply::Atomic`].
    Effects(Answer),
    /// Not executed: the procedure has read a state that is no longer the shard's.
    Outdated,
    /// Not executed: the earlier transactions of the log entry have copied too many bytes.
    Throttled,
    /// Not executed: the placement of its database is changing, or has changed.
    Closed,
    /// Not executed: the shard is being split, or no longer has the slot.
    Splitting,
    /// A write under an idempotency key was executed, now or when it came first.
    Receipt(Box<Receipt>),
    /// The idempotency key stands for another request.
    KeyTaken,
    /// Not executed: the owner of the idempotency key has no room for it.
    KeysFull,
    /// Not executed now: the write has no receipt, but that of an earlier attempt may have expired.
    ReceiptLost,
    /// The idempotency key is claimed, with this [date](crate::session::KeyShare::claimed_at_s).
    KeyClaimed(u32),
    /// The session is open.
    SessionOpened,
    /// The session is gone: closed, or removed because it had expired.
    SessionEnded,
    /// Not executed: the session is unknown, closed or expired. Also answers an expiry that came too early or too late.
    SessionExpired,
    /// Not executed: the client has acknowledged the reply of this number.
    Acknowledged,
    /// Not executed: the session table is full.
    Busy,
    /// The configuration or offset is in force.
    Configured,
    /// Refused, nothing was changed: only a shard without entries can be given another policy.
    PolicyFixed,
    /// The replica id drawn. It has never been drawn before.
    ReplicaId(u64),
}

/// What makes bytes no head of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HeadError {
    /// Written by a newer release.
    #[error("snapshot state of format version {found}, this release reads up to {RAISED_HEAD_VERSION}")]
    UnsupportedVersion {
        /// The version byte.
        found: u8,
    },
    /// Too short, too long, or a field out of its range.
    #[error("malformed snapshot state")]
    Malformed,
}

/// What a snapshot begins with beside its entries and sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The last log entry the state contains.
    pub index: u64,
    /// Shard time, Unix milliseconds.
    pub time_ms: u64,
    /// The replica id drawn next.
    pub next_replica_id: u64,
    /// The configuration in force.
    pub configuration: Configuration,
    /// By how many milliseconds shard time is ahead of the wall clock; negative if it is behind.
    pub clock_offset_ms: i64,
    /// By how much the shard's index is ahead of the log's.
    pub index_offset: u64,
}

impl Head {
    /// Appends the format drawn at the head of this module.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut bytes = [0; MAX_HEAD_BYTES];
        let len = self.put(&mut bytes);
        out.extend_from_slice(&bytes[..len]);
    }

    /// Overwrites the first [`MAX_HEAD_BYTES`] of `out`, and returns how many of them are the encoding.
    #[inline]
    fn put(&self, out: &mut [u8]) -> usize {
        out[0] = self.version();
        put_at(out, 1, self.index.to_le_bytes());
        put_at(out, 9, self.time_ms.to_le_bytes());
        put_at(out, 17, self.next_replica_id.to_le_bytes());
        put_at(out, 25, self.configuration.to_bytes());
        put_at(out, 63, self.clock_offset_ms.to_le_bytes());
        put_at(out, 71, self.index_offset.to_le_bytes());
        MAX_HEAD_BYTES - 8 * usize::from(RAISED_HEAD_VERSION - out[0])
    }

    /// Reads what [`Head::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self, HeadError> {
        let mut reader = Reader::new(bytes);
        let version = match reader.u8().ok_or(HeadError::Malformed)? {
            version @ HEAD_VERSION..=RAISED_HEAD_VERSION => version,
            found => return Err(HeadError::UnsupportedVersion { found }),
        };
        let index = reader.u64().ok_or(HeadError::Malformed)?;
        let time_ms = reader.u64().ok_or(HeadError::Malformed)?;
        let next_replica_id = reader.u64().ok_or(HeadError::Malformed)?;
        let configuration = reader.take(Configuration::BYTES).and_then(Configuration::decode);
        let configuration = configuration.ok_or(HeadError::Malformed)?;
        let mut since = |first| if version >= first { reader.u64() } else { Some(0) };
        let head = Self {
            index,
            time_ms,
            next_replica_id,
            configuration,
            clock_offset_ms: since(OFFSET_HEAD_VERSION).ok_or(HeadError::Malformed)?.cast_signed(),
            index_offset: since(RAISED_HEAD_VERSION).ok_or(HeadError::Malformed)?,
        };
        if reader.remaining() > 0 || head.version() != version {
            return Err(HeadError::Malformed);
        }
        Ok(head)
    }

    /// The oldest version that can hold it.
    const fn version(&self) -> u8 {
        match (self.index_offset, self.clock_offset_ms) {
            (0, 0) => HEAD_VERSION,
            (0, _) => OFFSET_HEAD_VERSION,
            _ => RAISED_HEAD_VERSION,
        }
    }
}

/// One shard's replicated state.
#[derive(Debug)]
pub struct Machine {
    shard: Shard,
    sessions: SessionTable,
    next_replica_id: u64,
    clock_offset_ms: i64,
    index_offset: u64,
    /// The last entry in which a procedure was not applied whole. Its later procedures have built on that one. It matters only within the
    /// entry.
    void_index: u64,
    /// The log index of the last entry applied, while the shard follows its parent.
    follower_index: u64,
    ahead: Ahead,
    /// What the last division has made, until it is taken.
    child: Option<Box<Self>>,
}

impl Machine {
    /// The state before the first log entry. Ids below `next_replica_id` are taken by the shard's first replicas.
    pub fn new(config: ShardConfig, sessions: SessionLimits, next_replica_id: u64) -> Self {
        Self::from_parts(Shard::new(config), SessionTable::new(sessions), next_replica_id)
    }

    /// A state put together from the parts of a snapshot.
    pub fn from_parts(shard: Shard, sessions: SessionTable, next_replica_id: u64) -> Self {
        Self {
            shard,
            sessions,
            next_replica_id,
            clock_offset_ms: 0,
            index_offset: 0,
            void_index: 0,
            follower_index: 0,
            ahead: Ahead::default(),
            child: None,
        }
    }

    /// The same state with a snapshot's [`Head::clock_offset_ms`].
    #[must_use]
    pub fn with_clock_offset(self, clock_offset_ms: i64) -> Self {
        Self {
            clock_offset_ms,
            ..self
        }
    }

    /// The same state with a snapshot's [`Head::index_offset`].
    #[must_use]
    pub fn with_index_offset(self, index_offset: u64) -> Self {
        Self { index_offset, ..self }
    }

    /// The same state with a snapshot's [`Head::index`].
    #[must_use]
    pub fn with_log_index(self, follower_index: u64) -> Self {
        Self { follower_index, ..self }
    }

    /// The shard's time on the wall clock, in milliseconds since the Unix epoch.
    pub fn wall_time_ms(&self) -> u64 {
        self.shard.shard_time_ms().saturating_sub_signed(self.clock_offset_ms)
    }

    /// By how much the shard's index is ahead of the log's.
    pub const fn index_offset(&self) -> u64 {
        self.index_offset
    }

    /// Sets the index offset of a shard that begins to take its index from its own log.
    pub(crate) const fn set_index_offset(&mut self, index_offset: u64) {
        self.index_offset = index_offset;
    }

    /// Declares that no log has the entries which were applied since the log index was `log_index`, by adding them to the index offset.
    /// Returns their number.
    #[inline]
    pub fn keep_log_index(&mut self, log_index: u64) -> u64 {
        let entries = self.log_index() - log_index;
        self.index_offset += entries;
        entries
    }

    /// The log index of the last entry applied.
    pub fn log_index(&self) -> u64 {
        if self.shard.ownership().following.is_some() {
            return self.follower_index;
        }
        self.shard.applied_index() - self.index_offset
    }

    /// Applies one log entry; `each` is called with the ordinal of each operation and its reply.
    ///
    /// # Panics
    /// If `index` does not grow or is above [`crate::Version::MAX_INDEX`].
    pub fn apply(&mut self, index: u64, batch: &Batch<'_>, mut each: impl FnMut(usize, Reply)) {
        self.rewind();
        if self.shard.ownership().is_frozen() {
            return self.apply_frozen(index, batch, &mut each);
        }
        self.shard.set_page_edits(batch.has_page_edits());
        self.shard.begin(index + self.index_offset, batch.time_ms());
        self.apply_operations(batch.as_slice(), each, None);
    }

    /// [`Machine::apply`], and `notify` is called with each change of an entry, in the order of their versions.
    ///
    /// # Panics
    /// As [`Machine::apply`].
    pub fn apply_notifying(
        &mut self,
        index: u64,
        batch: &Batch<'_>,
        mut each: impl FnMut(usize, Reply),
        mut notify: impl FnMut(Change<'_>),
    ) {
        self.rewind();
        if self.shard.ownership().is_frozen() {
            return self.apply_frozen(index, batch, &mut each);
        }
        self.shard.set_page_edits(batch.has_page_edits());
        self.shard.begin(index + self.index_offset, batch.time_ms());
        self.apply_operations(batch.as_slice(), each, Some(&mut notify));
    }

    /// Applies operations of the entry that was begun or [opened](Machine::open_entry); `each` is called with the place of each and its
    /// reply.
    pub fn apply_operations(
        &mut self,
        operations: &[Operation<'_>],
        mut each: impl FnMut(usize, Reply),
        notify: Notifier<'_>,
    ) {
        match notify {
            None => self.prefetching(operations, |this, place, operation, hash| {
                let apply = |shard: &mut Shard, command: &Command<'_>| shard.apply_hashed(command, hash);
                each(place, this.operate(operation, apply));
            }),
            Some(notify) => self.prefetching(operations, |this, place, operation, _| {
                each(place, this.apply_operation_notifying(operation, &mut *notify));
            }),
        }
    }

    /// Applies one operation of such an entry.
    pub fn apply_operation(&mut self, operation: &Operation<'_>) -> Reply {
        self.operate(operation, Shard::apply)
    }

    /// [`Machine::apply_operation`], and `notify` is called with what it has changed of an entry, if it has.
    pub fn apply_operation_notifying(
        &mut self,
        operation: &Operation<'_>,
        mut notify: impl FnMut(Change<'_>),
    ) -> Reply {
        match operation {
            Operation::Atomic(atomic) if !self.is_foreign(operation) => {
                return self.apply_atomic(atomic, Some(&mut notify));
            }
            Operation::Split(split) => return self.apply_split(*split, notify),
            _ => {}
        }
        self.operate(operation, |shard, command| shard.apply_notifying(command, notify))
    }

    /// Does what an operation says; `apply` applies its command, if it has one that is to be executed.
    #[inline]
    fn operate(&mut self, operation: &Operation<'_>, apply: impl FnOnce(&mut Shard, &Command<'_>) -> Outcome) -> Reply {
        if self.is_foreign(operation) {
            return Reply::Splitting;
        }
        let now_ms = self.shard.shard_time_ms();
        let apply = |shard: &mut Shard, command| shard.in_database(operation.database(), |shard| apply(shard, command));
        match operation {
            Operation::Command { command, database, .. }
                if self.shard.is_closed(*database) && command.key().is_some() =>
            {
                Reply::Closed
            }
            Operation::Command {
                command, session: None, ..
            } => Reply::Outcome(apply(&mut self.shard, command)),
            Operation::Command {
                command,
                session: Some(write),
                ..
            } => {
                if let Some(keyed) = self.keyed(write, None) {
                    return self.apply_keyed((keyed, write), 0, |this| {
                        Reply::Outcome(apply(&mut this.shard, command))
                    });
                }
                let shard = &mut self.shard;
                match self.sessions.execute(now_ms, write, || apply(shard, command)) {
                    Verdict::Executed(outcome) | Verdict::Replayed(outcome) => Reply::Outcome(outcome),
                    Verdict::Acknowledged => Reply::Acknowledged,
                    Verdict::Expired => Reply::SessionExpired,
                    Verdict::Busy => Reply::Busy,
                }
            }
            _ => self.operate_otherwise(operation),
        }
    }

    /// Does what an operation other than a command says.
    #[inline(never)]
    fn operate_otherwise(&mut self, operation: &Operation<'_>) -> Reply {
        let now_ms = self.shard.shard_time_ms();
        match operation {
            Operation::Command { .. } => unreachable!("invariant: the caller applies commands"),
            Operation::Atomic(atomic) => self.apply_atomic(atomic, None),
            Operation::OpenSession { session } => match self.sessions.open(now_ms, *session) {
                Opening::Open => Reply::SessionOpened,
                Opening::Busy => Reply::Busy,
            },
            Operation::ExpireSession { session } if self.sessions.expire(now_ms, *session) => Reply::SessionEnded,
            Operation::CloseSession { session } if self.sessions.close(*session) => Reply::SessionEnded,
            Operation::ExpireSession { .. } | Operation::CloseSession { .. } => Reply::SessionExpired,
            Operation::ClaimKey(claim) => self.claim(claim),
            Operation::ExpireKeys => self.expire_keys(),
            Operation::Grace { since_ms } => {
                self.shard.give_grace(*since_ms);
                Reply::Configured
            }
            Operation::Configure(configuration) => self.configure(configuration),
            Operation::Reconfigure(configuration) => {
                self.shard.change_policy(configuration.policy);
                self.configure(configuration)
            }
            Operation::SetClockOffset(offset_ms) => {
                self.clock_offset_ms = *offset_ms;
                Reply::Configured
            }
            Operation::RaiseIndex(index) => {
                if let Some(step @ 1..) = index.checked_sub(self.shard.current_index()) {
                    self.index_offset += step;
                    self.shard.begin(*index, 0);
                }
                Reply::Configured
            }
            Operation::SetDatabase(number, rule) => {
                self.shard.set_rule(*number, *rule);
                Reply::Configured
            }
            Operation::Split(split) => self.apply_split(*split, |_| ()),
            Operation::AllocateReplicaId => {
                let id = self.next_replica_id;
                self.next_replica_id += 1;
                Reply::ReplicaId(id)
            }
        }
    }

    /// Notes a log entry without content for the state machine: a new leader's blank one, or a change of membership. The entry at
    /// index 0, the first membership, is what an empty state stands at.
    ///
    /// # Panics
    /// As [`Machine::apply`], for indexes above 0.
    pub fn skip(&mut self, index: u64) {
        self.rewind();
        if self.shard.ownership().following.is_some() {
            self.follower_index = index;
        } else if index > 0 {
            self.shard.begin(index + self.index_offset, 0);
        }
    }

    /// The entries, for reads and proposals.
    pub fn shard(&self) -> &Shard {
        &self.shard
    }

    /// The entries, for reads that note recency and for proposals. Applying a command past [`Machine::apply`] would make this
    /// replica differ from the others.
    pub fn shard_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }

    /// The sessions.
    pub fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    /// The sessions, for taking an image.
    pub fn sessions_mut(&mut self) -> &mut SessionTable {
        &mut self.sessions
    }

    /// What a snapshot of the state as it is now begins with.
    pub fn head(&self) -> Head {
        let config = self.shard.config();
        Head {
            index: self.log_index(),
            time_ms: self.shard.shard_time_ms(),
            next_replica_id: self.next_replica_id,
            configuration: Configuration {
                policy: config.policy,
                budget_bytes: config.budget_bytes,
                max_records: config.max_records,
                sessions: self.sessions.limits(),
            },
            clock_offset_ms: self.clock_offset_ms,
            index_offset: self.index_offset,
        }
    }

    /// A digest of everything replicas must agree on: entries, sessions, shard time, configuration, replica ids. Not recency, not
    /// layout, not the index itself: compare at equal index. Before the first write the configuration is each replica's own.
    pub fn state_hash(&self) -> u128 {
        self.ahead.state_hash().unwrap_or_else(|| self.executed_hash())
    }

    /// The same with the entries that are not committed.
    fn executed_hash(&self) -> u128 {
        let mut bytes = [0; MAX_HEAD_BYTES + size_of::<u128>()];
        let len = if self.shard.shard_time_ms() == 0 {
            put_at(&mut bytes, 0, self.next_replica_id.to_le_bytes());
            size_of::<u64>()
        } else {
            Head {
                index: 0,
                ..self.head()
            }
            .put(&mut bytes)
        };
        put_at(&mut bytes, len, self.sessions.digest().to_le_bytes());
        let head = &bytes[..len + size_of::<u128>()];
        let shard = self.shard.state_hash().wrapping_add(self.shard.long_digest());
        shard.wrapping_add(digest::entry(0, head, 0, 0))
    }

    /// Validates the whole state. Takes time proportional to it.
    ///
    /// # Panics
    /// On a broken invariant: a bug, or broken memory.
    pub fn check(&self) {
        self.shard.check();
        self.sessions.check();
    }

    #[inline(never)]
    fn apply_atomic(&mut self, atomic: &Atomic<'_>, mut notify: Notifier<'_>) -> Reply {
        if let Request::Effects(effects) = &atomic.request {
            return self.apply_effects(effects, atomic.session.as_ref(), notify);
        }
        if let Some(write) = &atomic.session
            && let Some(keyed) = self.keyed(write, Some(atomic.bare_answer_len()))
        {
            let plain = Atomic {
                session: None,
                ..*atomic
            };
            return self.apply_keyed((keyed, write), atomic.lead_ms(), |this| {
                this.apply_atomic(&plain, notify)
            });
        }
        if matches!(atomic.request, Request::Txn(_)) && self.shard.is_closed(atomic.database) {
            return Reply::Closed;
        }
        let now_ms = self.shard.shard_time_ms();
        let mut is_throttled = false;
        let notify = |change: Change<'_>| notify.iter_mut().for_each(|notify| notify(change));
        let run = || {
            let answer = self.shard.in_database(atomic.database, |shard| match &atomic.request {
                Request::Txn(txn) => shard.apply_txn(txn, notify),
                Request::DeletePrefix(step) => shard.delete_prefix(step, notify),
                Request::Effects(_) => unreachable!("invariant: they are applied above"),
            });
            is_throttled = answer.is_none();
            answer
        };
        let verdict = match &atomic.session {
            None => run().map_or(Verdict::Busy, Verdict::Executed),
            Some(write) => self
                .sessions
                .execute_atomic(now_ms, write, atomic.bare_answer_len(), run),
        };
        match verdict {
            Verdict::Executed(answer) | Verdict::Replayed(answer) => Reply::Atomic(answer),
            Verdict::Acknowledged => Reply::Acknowledged,
            Verdict::Expired => Reply::SessionExpired,
            Verdict::Busy if is_throttled => Reply::Throttled,
            Verdict::Busy => Reply::Busy,
        }
    }

    fn apply_effects(&mut self, effects: &Effects<'_>, session: Option<&SessionWrite>, notify: Notifier<'_>) -> Reply {
        let index = self.shard.current_index();
        let is_next =
            effects.read_index == index - 1 || (active(Mutant::JobUnguarded) && effects.read_index != u64::MAX);
        let is_current = is_next && self.void_index != index;
        let mut is_whole = false;
        let reply = self.in_session(effects, session, |shard| {
            let answer;
            (answer, is_whole) = is_current.then(|| shard.apply_effects(effects, notify))??;
            Some(answer)
        });
        if !is_whole && effects.first_key().is_some() {
            self.void_index = index;
        }
        match reply {
            Reply::Busy if !is_current => Reply::Outdated,
            reply => reply,
        }
    }

    /// Calls `run` for a procedure unless its session has decided it. If that declines, the reply is `Busy`.
    fn in_session(
        &mut self,
        effects: &Effects<'_>,
        session: Option<&SessionWrite>,
        run: impl FnOnce(&mut Shard) -> Option<Answer>,
    ) -> Reply {
        if let Some(write) = session.filter(|write| write.share.is_some())
            && let Some(keyed) = self.keyed(write, Some(bare_len(0)))
        {
            return self.procedure_keyed(keyed, write, run);
        }
        let now_ms = self.shard.shard_time_ms();
        let run = || run(&mut self.shard);
        let verdict = match session {
            None => run().map_or(Verdict::Busy, Verdict::Executed),
            Some(write) => {
                // What a procedure has taken out of a collection exists only in its reply.
                let has_written = effects.changes() > 0 || effects.stage == Stage::End;
                let reply_len = effects.reply.filter(|_| has_written).map_or(0, <[u8]>::len);
                self.sessions
                    .execute_procedure(now_ms, write, (bare_len(0), reply_len), run)
            }
        };
        match verdict {
            Verdict::Executed(answer) => Reply::Effects(answer),
            Verdict::Replayed(answer) => Reply::Atomic(answer),
            Verdict::Acknowledged => Reply::Acknowledged,
            Verdict::Expired => Reply::SessionExpired,
            Verdict::Busy => Reply::Busy,
        }
    }

    fn configure(&mut self, configuration: &Configuration) -> Reply {
        // The first entry of a shard's log is a configuration: so the log decides, and not the file of each node.
        if !self.shard.set_policy(configuration.policy) {
            return Reply::PolicyFixed;
        }
        self.shard
            .set_budget(configuration.budget_bytes, configuration.max_records);
        self.sessions.set_limits(configuration.sessions);
        Reply::Configured
    }
}
