//! The codec of one log entry: everything a shard received in one turn of its core.
//!
//! To replication an entry is opaque bytes; this module gives them their meaning. A [`BatchWriter`] copies each operation once,
//! into the entry. A [`Batch`] is decoded once, and whole, before anything of it is applied. Its operations borrow from
//! the entry's bytes, so that applying copies nothing but what the store keeps.
//!
//! # Format
//! All numbers are little-endian. Nothing is aligned. The module `versions` has the version that each operation needs.
//! ```text
//! entry      0  u8   format version
//!            1  u8   1 if its strings are edited page by page, else 0
//!            2  u16  reserved, 0
//!            4  u32  number of operations, at most 65,536
//!            8  u64  time: Unix milliseconds, the leader's max(own clock, shard time)
//!           16  the operations, one after the other, to the end of the entry
//!
//! operation  0  u8   code
//!            1  u8   flags: bit 0 session, bits 1-2 condition (0 none, 1 if-absent, 2 if-version), bit 3 expiry,
//!                    bit 4 idempotency key (only with a session),
//!                    bit 5 dated (only with bit 4, or of a KeyClaim), others 0
//!            2  if session:  u128 session, u64 seq, u16 seq - first_unacked (under 1,024)
//!               if idempotency key:  u32 owner, u32 limit in KiB, [u32 date of the claim, not 0]
//!               then by code:
//!    1 Put            u16 key length, u32 value length, [u64 if-version], [u64 expires_at_ms], key, value
//!    2 Delete         u16 key length, [u64 if-version], key
//!    3 Incr           u16 key length, i64 delta, key
//!    4 Touch          u16 key length, u64 expires_at_ms, key
//!    5 Txn            as drawn in `crate::atomic`
//!    6 DeletePrefix
//!    7 Effects        as drawn in `crate::atomic`
//!    8 StagedEffects  likewise
//!    9 Register       u16 key length, u32 ttl_ms, u8 1 if it has a grace, u32 value length, key, value
//!      Renew          with the condition if-version: u16 key length, u32 ttl_ms, u64 version, key
//!   16 Evict          u64 key hash, u64 version
//!   17 Expire         u64 key hash, u64 version
//!   18 Grace          u64 shard time before this entry
//!   32 SessionOpen    u128 session
//!   33 SessionExpire  u128 session
//!   34 SessionClose   u128 session
//!   35 KeyClaim       u128 key, u64 request, u32 owner, u32 limit in KiB, [u32, not 0]
//!   36 KeysExpire
//!   48 Configure      u8 policy (0 lru, 1 s3-fifo, 2 no-evict), u8 1 if records are limited, u64 budget_bytes, u64 max_records,
//!                     u64 session idle_ms, u32 max_sessions, u64 session max_bytes
//!   49 AllocateReplicaId
//!   50 Reconfigure    as Configure
//!   51 SetClockOffset i64 milliseconds
//!   52 RaiseIndex     u64 index
//!   57 SetDatabase    u8 database, its rule as drawn in `databases`
//!   72 Split          as drawn in `crate::split`
//!
//! prefix     0  u8   64: the command that follows is in another database than 0
//!            1  u8   database, 1 to 15
//! ```
//!
//! # Invariants
//! - Evictions and expiries go into the same entry as the writes that need their room, before them.
//! - A version is log index and position, so an entry holds at most [`MAX_OPERATIONS`] operations; position counts commands in
//!   the order in which they are applied. An atomic operation counts as [several](Operation::positions).
//! - Malformed bytes are an error of [`Batch::parse`] and never a panic, and an entry that parses can be applied to its end: a
//!   shard is never left with half an entry.
//!
//! Not here: what operations do ([`crate::Shard`], [`crate::session`], [`crate::machine`]), and protection against flipped bits
//! (the journal's and the transport's checksums).

mod decode;
#[cfg(test)]
mod tests;
mod versions;

pub use decode::{Batch, BatchError, Spare};

use generation_proto::format;

use crate::atomic::Atomic;
use crate::codec::{code, put_at};
use crate::command::{Command, Condition};
use crate::config::{DATABASES, MAX_KEY_BYTES, MAX_VALUE_BYTES, Policy};
use crate::databases::Rule;
use crate::session::keys::Claim;
use crate::session::{KeyShare, SESSION_WINDOW, SessionLimits, SessionWrite};
use crate::split::Split;

/// Most operations in one log entry.
pub const MAX_OPERATIONS: usize = 1 << 16;

/// Most bytes in one log entry. The largest single operation fits an empty entry.
pub const MAX_BATCH_BYTES: usize = 32 << 20;

/// The highest index that [`Operation::RaiseIndex`] may ask for. It leaves a quarter of all indexes to the log.
pub const MAX_RAISED_INDEX: u64 = crate::Version::MAX_INDEX / 4 * 3;

pub(crate) const HEADER_BYTES: usize = 16;

/// The most an operation takes beside its key and value: database, code, flags, session and key share, lengths, version, expiry.
const MAX_OPERATION_OVERHEAD: usize = 2 + 2 + 38 + 6 + 16;

const _: () = assert!(MAX_KEY_BYTES <= u16::MAX as usize, "key lengths are 16-bit in an entry");
const _: () = assert!(
    HEADER_BYTES + MAX_OPERATION_OVERHEAD + MAX_KEY_BYTES + MAX_VALUE_BYTES <= MAX_BATCH_BYTES,
    "the largest operation must fit an empty entry"
);
const _: () = assert!(
    SESSION_WINDOW <= 1 << 16,
    "the distance to first_unacked is 16-bit in an entry"
);

pub(crate) mod flag {
    pub(crate) const SESSION: u8 = 1;
    pub(crate) const IF_ABSENT: u8 = 1 << 1;
    pub(crate) const IF_VERSION: u8 = 2 << 1;
    pub(crate) const CONDITION: u8 = 3 << 1;
    pub(crate) const EXPIRY: u8 = 1 << 3;
    pub(crate) const KEY: u8 = 1 << 4;
    pub(crate) const DATED: u8 = 1 << 5;
}

/// The part of a shard's configuration that is replicated and can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Configuration {
    /// What makes room.
    pub policy: Policy,
    /// As [`crate::ShardConfig::budget_bytes`].
    pub budget_bytes: u64,
    /// As [`crate::ShardConfig::max_records`].
    pub max_records: Option<u64>,
    /// Limits of the session table.
    pub sessions: SessionLimits,
}

/// One operation of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    /// A command on entries, with the numbering that makes its retries harmless, if the client asked for that. An eviction or
    /// expiry has none.
    Command {
        /// What to do.
        command: Command<'a>,
        /// Its number in its client's session.
        session: Option<SessionWrite>,
        /// The database of its keys, below [`DATABASES`].
        database: u8,
    },
    /// A transaction, a step of a deletion by prefix, or a procedure's effects.
    Atomic(Atomic<'a>),
    /// Opens a session; opening an open one again changes nothing but its activity.
    OpenSession {
        /// Chosen by the client at random.
        session: u128,
    },
    /// Forgets a session if it has been idle for too long.
    ExpireSession {
        /// The session.
        session: u128,
    },
    /// Forgets a session: its client is done.
    CloseSession {
        /// The session.
        session: u128,
    },
    /// Binds an idempotency key to a request, unless it stands for another.
    ClaimKey(Claim),
    /// Keeps the time of idempotency keys running, and forgets some that have expired.
    ExpireKeys,
    /// Renews the registrations for which the time since the last log entry was an outage. It precedes all other operations of its entry.
    Grace {
        /// Shard time before this log entry.
        since_ms: u64,
    },
    /// Replaces the configuration, unless that would change the policy of a shard that holds entries.
    Configure(Configuration),
    /// Draws the next replica id of the shard.
    AllocateReplicaId,
    /// Replaces the configuration, including the policy.
    Reconfigure(Configuration),
    /// Records by how many milliseconds shard time is ahead of the wall clock. It is negative if shard time is behind.
    SetClockOffset(i64),
    /// Raises the index that versions are made from to this one, unless it is higher.
    RaiseIndex(u64),
    /// Replaces the rule of the database with this number.
    SetDatabase(u8, Rule),
    /// A step of a split.
    Split(Split<'a>),
}

impl<'a> Operation<'a> {
    /// The command on entries, if it is one.
    pub fn command(&self) -> Option<&Command<'a>> {
        match self {
            Self::Command { command, .. } => Some(command),
            _ => None,
        }
    }

    /// The atomic operation, if it is one.
    pub const fn atomic(&self) -> Option<&Atomic<'a>> {
        match self {
            Self::Atomic(atomic) => Some(atomic),
            _ => None,
        }
    }

    /// Whether it changes the shard's configuration or its part in the cluster. Others act on those, so nobody may see it before it is
    /// committed.
    pub const fn is_control(&self) -> bool {
        match self {
            Self::Command { .. }
            | Self::Atomic(_)
            | Self::OpenSession { .. }
            | Self::ExpireSession { .. }
            | Self::CloseSession { .. }
            | Self::ClaimKey(_)
            | Self::Grace { .. }
            | Self::ExpireKeys => false,
            Self::Configure(_)
            | Self::AllocateReplicaId
            | Self::Reconfigure(_)
            | Self::SetClockOffset(_)
            | Self::SetDatabase(..)
            | Self::Split(_)
            | Self::RaiseIndex(_) => true,
        }
    }

    /// The most positions of its log entry that it takes.
    #[inline]
    pub fn positions(&self) -> usize {
        self.atomic().map_or(1, Atomic::positions)
    }

    /// The database of its command; 0 if it has none.
    pub const fn database(&self) -> u8 {
        match self {
            Self::Command { database, .. } => *database,
            _ => 0,
        }
    }

    /// The most that it adds to a shard, by [`crate::cost`].
    #[inline]
    pub fn max_cost(&self) -> u64 {
        match self {
            Self::Command { command, .. } => command.max_cost(),
            Self::Atomic(atomic) => atomic.max_cost(),
            Self::OpenSession { .. }
            | Self::ExpireSession { .. }
            | Self::CloseSession { .. }
            | Self::ClaimKey(_)
            | Self::Grace { .. }
            | Self::ExpireKeys
            | Self::Configure(_)
            | Self::AllocateReplicaId
            | Self::Reconfigure(_)
            | Self::SetClockOffset(_)
            | Self::SetDatabase(..)
            | Self::Split(_)
            | Self::RaiseIndex(_) => 0,
        }
    }

    /// How many entries it adds to a shard at most.
    pub fn max_records(&self) -> u64 {
        self.atomic()
            .map_or_else(|| (self.max_cost() > 0).into(), Atomic::max_records)
    }

    /// The command on entries with its database, if it is one.
    pub fn scoped_command(&self) -> Option<(u8, &Command<'a>)> {
        self.command().map(|command| (self.database(), command))
    }
}

impl<'a> From<Command<'a>> for Operation<'a> {
    fn from(command: Command<'a>) -> Self {
        Self::Command {
            command,
            session: None,
            database: 0,
        }
    }
}

/// Why an operation was not added. The entry is as it was before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    /// The entry holds [`MAX_OPERATIONS`] operations, or would pass its greatest length: propose it and put the operation into
    /// the next one.
    #[error("the log entry is full")]
    Full,
    /// The operation alone would pass the greatest length of an entry that was given to [`BatchWriter::within`].
    #[error("the write may need {len} bytes in the log, but a log entry is limited to {limit}")]
    EntryLength {
        /// What an entry with it alone may take, in bytes.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// A key must have 1 to [`MAX_KEY_BYTES`] bytes.
    #[error("a key of {len} bytes cannot be logged; keys must be 1 to {MAX_KEY_BYTES} bytes")]
    KeyLength {
        /// Its length in bytes.
        len: usize,
    },
    /// A value must have at most [`MAX_VALUE_BYTES`] bytes.
    #[error("a value of {len} bytes cannot be logged; the limit is {MAX_VALUE_BYTES}")]
    ValueLength {
        /// Its length in bytes.
        len: usize,
    },
    /// Sequence numbers start at 1, and at most [`SESSION_WINDOW`] writes of a session may be unacknowledged: answer `Busy`.
    #[error(
        "sequence number {seq} (first unacknowledged: {first_unacked}) is outside the session window of {SESSION_WINDOW}"
    )]
    SessionWindow {
        /// The write's number.
        seq: u64,
        /// The lowest number whose reply the client has not seen.
        first_unacked: u64,
    },
    /// A field of an atomic operation is out of its range.
    #[error("the operation has an invalid database, limit or prefix")]
    InvalidAtomic,
    /// Evictions and expiries are the leader's own and have no session.
    #[error("an eviction or expiry cannot belong to a session")]
    SessionOnVictim,
    /// There are only [`DATABASES`] databases.
    #[error("there is no database {0}")]
    Database(u8),
}

/// Builds one log entry.
#[derive(Debug)]
pub struct BatchWriter {
    buffer: Vec<u8>,
    operations: u32,
    positions: usize,
    max_bytes: usize,
    version: u8,
    has_page_edits: bool,
}

impl Default for BatchWriter {
    fn default() -> Self {
        Self::within(MAX_BATCH_BYTES)
    }
}

impl BatchWriter {
    /// An empty entry, which takes any legal operation. Takes no memory until the first.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty entry of at most `max_bytes`, and of [`MAX_BATCH_BYTES`] in any case.
    pub fn within(max_bytes: usize) -> Self {
        Self {
            buffer: Vec::new(),
            operations: 0,
            positions: 0,
            max_bytes: max_bytes.min(MAX_BATCH_BYTES),
            version: format::FIRST,
            has_page_edits: false,
        }
    }

    /// Has every replica execute the entry with [page edits](crate::Shard::set_page_edits).
    pub fn mark_page_edits(&mut self) {
        self.require(versions::PAGE_EDITS);
        self.has_page_edits = true;
    }

    /// Allocates for an entry of `len_bytes`, so that its operations are not moved as it grows.
    pub fn reserve(&mut self, len_bytes: usize) {
        self.buffer.reserve(len_bytes.saturating_sub(self.buffer.len()));
    }

    /// How many operations it holds.
    pub fn operations(&self) -> usize {
        self.operations as usize
    }

    /// Whether it holds no operation.
    pub fn is_empty(&self) -> bool {
        self.operations == 0
    }

    /// How long the entry is by now, in bytes.
    pub fn len_bytes(&self) -> usize {
        self.buffer.len().max(HEADER_BYTES)
    }

    /// Appends an operation and returns its ordinal, from 0, by which [`crate::machine`] names its reply.
    pub fn push(&mut self, operation: &Operation<'_>) -> Result<u32, PushError> {
        let payload = check(operation)?;
        let most = MAX_OPERATION_OVERHEAD + payload;
        let positions = self.positions + operation.positions();
        if positions > MAX_OPERATIONS || self.len_bytes() + most > self.max_bytes {
            let len = HEADER_BYTES + most;
            let limit = self.max_bytes;
            return Err(if len > limit {
                PushError::EntryLength { len, limit }
            } else {
                PushError::Full
            });
        }
        if self.buffer.is_empty() {
            self.buffer.resize(HEADER_BYTES, 0);
        }
        self.buffer.reserve(most);
        // The most frequent operation has the lowest version and no prefix.
        if !matches!(operation, Operation::Command { database: 0, .. }) {
            self.require(versions::of_operation(operation));
            if let database @ 1.. = operation.database() {
                self.buffer.extend([code::DATABASE, database]);
            }
        }
        match operation {
            Operation::Command { command, session, .. } => self.command(command, session.as_ref()),
            Operation::Atomic(atomic) => {
                self.open(atomic.code(), 0, atomic.session.as_ref());
                atomic.encode(&mut self.buffer);
            }
            Operation::OpenSession { session } => self.about_session(code::SESSION_OPEN, *session),
            Operation::ExpireSession { session } => self.about_session(code::SESSION_EXPIRE, *session),
            Operation::CloseSession { session } => self.about_session(code::SESSION_CLOSE, *session),
            Operation::ClaimKey(claim) => {
                let flags = self.admit_share(claim.share);
                self.buffer.extend([code::KEY_CLAIM, flags]);
                self.buffer.extend(claim.key.to_le_bytes());
                self.buffer.extend(claim.request.to_le_bytes());
                claim.share.encode(&mut self.buffer);
            }
            Operation::ExpireKeys => {
                self.buffer.extend([code::KEYS_EXPIRE, 0]);
            }
            Operation::Grace { since_ms } => {
                self.buffer.extend([code::GRACE, 0]);
                self.buffer.extend(since_ms.to_le_bytes());
            }
            Operation::Configure(configuration) => {
                self.buffer.extend([code::CONFIGURE, 0]);
                configuration.encode(&mut self.buffer);
            }
            Operation::AllocateReplicaId => self.buffer.extend([code::ALLOCATE_REPLICA_ID, 0]),
            Operation::Reconfigure(configuration) => {
                self.buffer.extend([code::RECONFIGURE, 0]);
                configuration.encode(&mut self.buffer);
            }
            Operation::SetClockOffset(offset_ms) => {
                self.buffer.extend([code::SET_CLOCK_OFFSET, 0]);
                self.buffer.extend(offset_ms.to_le_bytes());
            }
            Operation::SetDatabase(number, rule) => {
                self.buffer.extend([code::SET_DATABASE, 0, *number]);
                rule.encode(&mut self.buffer);
            }
            Operation::Split(split) => {
                self.buffer.extend([code::SPLIT, 0]);
                split.encode(&mut self.buffer);
            }
            Operation::RaiseIndex(index) => {
                self.buffer.extend([code::RAISE_INDEX, 0]);
                self.buffer.extend(index.min(&MAX_RAISED_INDEX).to_le_bytes());
            }
        }
        self.operations += 1;
        self.positions = positions;
        Ok(self.operations - 1)
    }

    /// The most positions that its operations take.
    pub const fn positions(&self) -> usize {
        self.positions
    }

    /// Whether the operations of another entry would fit behind its own.
    pub fn has_room_for(&self, other: &Self) -> bool {
        self.positions + other.positions <= MAX_OPERATIONS
            && self.len_bytes() + other.len_bytes() - HEADER_BYTES <= self.max_bytes
    }

    /// Appends the operations of another entry, for which it [has room](Self::has_room_for).
    pub fn append(&mut self, other: Self) {
        if self.is_empty() {
            self.buffer = other.buffer;
        } else if !other.is_empty() {
            self.buffer.extend_from_slice(&other.buffer[HEADER_BYTES..]);
        }
        self.operations += other.operations;
        self.positions += other.positions;
        self.version = self.version.max(other.version);
    }

    /// Stamps the entry with a time, so that its bytes are an entry until more is added.
    pub fn stamp(&mut self, time_ms: u64) {
        self.buffer.resize(self.len_bytes(), 0);
        put_at(&mut self.buffer, 0, [self.version, self.has_page_edits.into()]);
        put_at(&mut self.buffer, 4, self.operations.to_le_bytes());
        put_at(&mut self.buffer, 8, time_ms.to_le_bytes());
    }

    /// Its bytes, once it is [stamped](Self::stamp).
    pub fn bytes(&self) -> &[u8] {
        &self.buffer
    }

    /// Stamps the entry with the leader's time and returns its bytes. An entry without operations advances shard time alone.
    pub fn finish(mut self, time_ms: u64) -> Vec<u8> {
        self.stamp(time_ms);
        self.buffer
    }

    fn command(&mut self, command: &Command<'_>, session: Option<&SessionWrite>) {
        match *command {
            Command::Put {
                key,
                value,
                expires_at_ms,
                condition,
            } => {
                let expiry = if expires_at_ms == 0 { 0 } else { flag::EXPIRY };
                self.open(code::PUT, condition_flag(condition) | expiry, session);
                self.key_len(key);
                self.buffer.extend((value.len() as u32).to_le_bytes());
                self.if_version(condition);
                if expires_at_ms != 0 {
                    self.buffer.extend(expires_at_ms.to_le_bytes());
                }
                self.buffer.extend_from_slice(key);
                self.buffer.extend_from_slice(value);
            }
            Command::Delete { key, condition } => {
                self.open(code::DELETE, condition_flag(condition), session);
                self.key_len(key);
                self.if_version(condition);
                self.buffer.extend_from_slice(key);
            }
            Command::Incr { key, delta } => {
                self.open(code::INCR, 0, session);
                self.key_len(key);
                self.buffer.extend(delta.to_le_bytes());
                self.buffer.extend_from_slice(key);
            }
            Command::Touch { key, expires_at_ms } => {
                self.open(code::TOUCH, 0, session);
                self.key_len(key);
                self.buffer.extend(expires_at_ms.to_le_bytes());
                self.buffer.extend_from_slice(key);
            }
            Command::Register {
                key,
                value,
                ttl_ms,
                has_grace,
            } => {
                self.open_registration(0, session, key, ttl_ms);
                self.buffer.push(has_grace.into());
                self.buffer.extend((value.len() as u32).to_le_bytes());
                self.buffer.extend_from_slice(key);
                self.buffer.extend_from_slice(value);
            }
            Command::Renew { key, version, ttl_ms } => {
                self.open_registration(flag::IF_VERSION, session, key, ttl_ms);
                self.buffer.extend(version.get().to_le_bytes());
                self.buffer.extend_from_slice(key);
            }
            Command::Evict { hash, version } => {
                self.buffer.extend([code::EVICT, 0]);
                self.buffer.extend(hash.to_le_bytes());
                self.buffer.extend(version.get().to_le_bytes());
            }
            Command::Expire { hash, version } => {
                self.buffer.extend([code::EXPIRE, 0]);
                self.buffer.extend(hash.to_le_bytes());
                self.buffer.extend(version.get().to_le_bytes());
            }
        }
    }

    fn open(&mut self, code: u8, flags: u8, session: Option<&SessionWrite>) {
        let Some(write) = session else {
            self.buffer.extend([code, flags]);
            return;
        };
        let key = write.share.map_or(0, |share| flag::KEY | self.admit_share(share));
        let mut head = [0; 28];
        put_at(&mut head, 0, [code, flags | flag::SESSION | key]);
        put_at(&mut head, 2, write.session.to_le_bytes());
        put_at(&mut head, 18, write.seq.to_le_bytes());
        put_at(&mut head, 26, ((write.seq - write.first_unacked) as u16).to_le_bytes());
        self.buffer.extend_from_slice(&head);
        if let Some(share) = write.share {
            share.encode(&mut self.buffer);
        }
    }

    /// Appends what `Register` and `Renew` begin with, and raises the entry's version for them.
    #[cold]
    fn open_registration(&mut self, flags: u8, session: Option<&SessionWrite>, key: &[u8], ttl_ms: u32) {
        self.require(versions::REGISTRATIONS);
        self.open(code::REGISTER, flags, session);
        self.key_len(key);
        self.buffer.extend(ttl_ms.to_le_bytes());
    }

    /// Raises the entry's version for a share, and returns the flag that its date needs.
    #[cold]
    fn admit_share(&mut self, share: KeyShare) -> u8 {
        self.require(versions::of_share(share));
        if share.is_dated() { flag::DATED } else { 0 }
    }

    fn key_len(&mut self, key: &[u8]) {
        self.buffer.extend((key.len() as u16).to_le_bytes());
    }

    fn if_version(&mut self, condition: Condition) {
        if let Condition::IfVersion(version) = condition {
            self.buffer.extend(version.get().to_le_bytes());
        }
    }

    /// Raises the entry's version to at least `version`.
    #[inline]
    fn require(&mut self, version: u8) {
        self.version = self.version.max(version);
    }

    fn about_session(&mut self, code: u8, session: u128) {
        self.buffer.extend([code, 0]);
        self.buffer.extend(session.to_le_bytes());
    }
}

impl Configuration {
    /// The length of an encoded configuration, in bytes.
    pub(crate) const BYTES: usize = 38;

    /// Appends the encoding drawn at the head of this module.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.to_bytes());
    }

    #[inline]
    pub(crate) fn to_bytes(self) -> [u8; Self::BYTES] {
        let policy = match self.policy {
            Policy::Lru => 0,
            Policy::S3Fifo => 1,
            Policy::NoEvict => 2,
        };
        let mut bytes = [0; Self::BYTES];
        put_at(&mut bytes, 0, [policy, u8::from(self.max_records.is_some())]);
        put_at(&mut bytes, 2, self.budget_bytes.to_le_bytes());
        put_at(&mut bytes, 10, self.max_records.unwrap_or(0).to_le_bytes());
        put_at(&mut bytes, 18, self.sessions.idle_ms.to_le_bytes());
        put_at(&mut bytes, 26, self.sessions.max_sessions.to_le_bytes());
        put_at(&mut bytes, 30, self.sessions.max_bytes.to_le_bytes());
        bytes
    }
}

/// Whether the first operation of an entry may be a division.
#[inline]
pub(crate) fn begins_with_division(entry: &[u8]) -> bool {
    matches!(
        entry.get(HEADER_BYTES..),
        Some([code::SPLIT, _, crate::split::DIVIDE, ..])
    )
}

fn condition_flag(condition: Condition) -> u8 {
    match condition {
        Condition::None => 0,
        Condition::IfAbsent => flag::IF_ABSENT,
        Condition::IfVersion(_) => flag::IF_VERSION,
    }
}

/// Checks everything [`Batch::parse`] would refuse; returns the bytes of key and value.
fn check(operation: &Operation<'_>) -> Result<usize, PushError> {
    if operation.database() >= DATABASES {
        return Err(PushError::Database(operation.database()));
    }
    if let Operation::SetDatabase(number @ DATABASES.., _) = operation {
        return Err(PushError::Database(*number));
    }
    if let Operation::Split(split) = operation {
        return Ok(split.payload_len());
    }
    if let Operation::Atomic(atomic) = operation {
        check_session(atomic.session.as_ref())?;
        return atomic
            .is_valid()
            .then(|| atomic.len_bytes())
            .ok_or(PushError::InvalidAtomic);
    }
    let Operation::Command { command, session, .. } = operation else {
        return Ok(0);
    };
    let (key, value) = match *command {
        Command::Put { key, value, .. } | Command::Register { key, value, .. } => (key, value),
        Command::Delete { key, .. }
        | Command::Incr { key, .. }
        | Command::Touch { key, .. }
        | Command::Renew { key, .. } => (key, &[][..]),
        Command::Evict { .. } | Command::Expire { .. } if session.is_some() => return Err(PushError::SessionOnVictim),
        Command::Evict { .. } | Command::Expire { .. } => return Ok(0),
    };
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(PushError::KeyLength { len: key.len() });
    }
    if value.len() > MAX_VALUE_BYTES {
        return Err(PushError::ValueLength { len: value.len() });
    }
    check_session(session.as_ref())?;
    Ok(key.len() + value.len())
}

fn check_session(session: Option<&SessionWrite>) -> Result<(), PushError> {
    match session {
        Some(write) if !write.in_window() => {
            let SessionWrite { seq, first_unacked, .. } = *write;
            Err(PushError::SessionWindow { seq, first_unacked })
        }
        _ => Ok(()),
    }
}
