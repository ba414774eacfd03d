//! Reading a log entry.

use generation_proto::format;

use super::{Configuration, MAX_BATCH_BYTES, MAX_OPERATIONS, Operation, code, flag};
use crate::atomic::Atomic;
use crate::codec::Reader;
use crate::command::{Command, Condition};
use crate::config::{DATABASES, MAX_VALUE_BYTES, Policy};
use crate::databases::Rule;
use crate::session::keys::Claim;
use crate::session::{KeyShare, SESSION_WINDOW, SessionLimits, SessionWrite};
use crate::split::Split;

/// What makes bytes no log entry. Offsets count from the start of the entry and name the operation at fault. Nothing has been
/// applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// Written by a newer release: upgrade this node before it can follow.
    #[error("log entry of format version {found}, this release reads up to {}", format::NEWEST)]
    UnsupportedVersion {
        /// The version byte.
        found: u8,
    },
    /// The entry ends too early.
    #[error("log entry ends in the middle of the operation at byte {offset}")]
    Truncated {
        /// Where the unfinished part begins.
        offset: usize,
    },
    /// The entry goes on after its last operation.
    #[error("log entry has bytes after its last operation, from byte {offset}")]
    TrailingBytes {
        /// Where they begin.
        offset: usize,
    },
    /// More operations than an entry can hold.
    #[error("log entry claims {count} operations, at most {MAX_OPERATIONS} are possible")]
    TooManyOperations {
        /// What it claims.
        count: u32,
    },
    /// Longer than an entry can be.
    #[error("log entry of {len} bytes, at most {MAX_BATCH_BYTES} are possible")]
    TooLong {
        /// Its length in bytes.
        len: usize,
    },
    /// An operation this release does not know.
    #[error("unknown operation code {code} at byte {offset} of a log entry")]
    UnknownOperation {
        /// The code.
        code: u8,
        /// Where it is.
        offset: usize,
    },
    /// Flags that do not go with the operation, or reserved bits that are not zero.
    #[error("invalid flags {flags:#04x} for the operation at byte {offset} of a log entry")]
    InvalidFlags {
        /// The flags.
        flags: u8,
        /// Where the operation begins.
        offset: usize,
    },
    /// A field out of its range.
    #[error("invalid {field} in the operation at byte {offset} of a log entry")]
    InvalidField {
        /// Which one.
        field: &'static str,
        /// Where the operation begins.
        offset: usize,
    },
}

/// Operations for which a [`Spare`] keeps memory.
const SPARE_OPERATIONS: usize = 256;

/// The memory of a [`Batch`] that has been applied, for the next one.
#[derive(Debug, Default)]
pub struct Spare(Vec<Operation<'static>>);

/// A log entry that has been decoded from end to end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch<'a> {
    time_ms: u64,
    has_page_edits: bool,
    operations: Vec<Operation<'a>>,
}

impl<'a> Batch<'a> {
    /// Decodes and checks an entry.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BatchError> {
        Self::parse_in(bytes, Spare::default())
    }

    /// [`Batch::parse`] into the memory of an earlier batch.
    pub fn parse_in(bytes: &'a [u8], spare: Spare) -> Result<Self, BatchError> {
        if bytes.len() > MAX_BATCH_BYTES {
            return Err(BatchError::TooLong { len: bytes.len() });
        }
        let truncated = BatchError::Truncated { offset: 0 };
        let mut reader = Reader::new(bytes);
        let version = match reader.u8().ok_or(truncated)? {
            version @ format::FIRST..=format::NEWEST => version,
            found => return Err(BatchError::UnsupportedVersion { found }),
        };
        let reserved = reader.take(3).ok_or(truncated)?;
        let has_page_edits = reserved[0] == 1 && version >= super::versions::PAGE_EDITS;
        if reserved != [has_page_edits.into(), 0, 0] {
            return Err(BatchError::InvalidField {
                field: "reserved bytes",
                offset: 0,
            });
        }
        let operations = reader.u32().ok_or(truncated)?;
        if operations as usize > MAX_OPERATIONS {
            return Err(BatchError::TooManyOperations { count: operations });
        }
        let time_ms = reader.u64().ok_or(truncated)?;
        let mut decoded: Vec<Operation<'a>> = spare.0;
        let mut positions = 0;
        // No operation is shorter than its code and its flags.
        decoded.reserve((operations as usize).min(reader.remaining() / 2));
        for _ in 0..operations {
            if let Some((command, session)) = usual_put(&mut reader) {
                decoded.push(Operation::Command {
                    command,
                    session,
                    database: 0,
                });
                positions += 1;
            } else {
                let operation = next(&mut reader, bytes.len())?;
                positions += operation.positions();
                decoded.push(operation);
            }
        }
        if positions > MAX_OPERATIONS {
            return Err(BatchError::TooManyOperations {
                count: positions as u32,
            });
        }
        if reader.remaining() > 0 {
            return Err(BatchError::TrailingBytes {
                offset: bytes.len() - reader.remaining(),
            });
        }
        Ok(Self {
            time_ms,
            has_page_edits,
            operations: decoded,
        })
    }

    /// Gives up its memory, unless that is much.
    pub fn into_spare(mut self) -> Spare {
        if self.operations.capacity() > SPARE_OPERATIONS {
            return Spare::default();
        }
        self.operations.clear();
        // Collecting in place changes the lifetime and keeps the allocation.
        Spare(self.operations.into_iter().map(|_| Operation::ExpireKeys).collect())
    }

    /// The leader's time stamp, in Unix milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Whether it is [marked](super::BatchWriter::mark_page_edits) to edit strings page by page.
    pub const fn has_page_edits(&self) -> bool {
        self.has_page_edits
    }

    /// How many operations it holds.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether it holds no operation.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// The operations in order.
    pub fn operations(&self) -> impl ExactSizeIterator<Item = Operation<'a>> + Clone {
        self.operations.iter().copied()
    }

    /// The operations in order.
    pub fn as_slice(&self) -> &[Operation<'a>] {
        &self.operations
    }
}

/// Reads a valid `Put` in database 0 that has no idempotency key, which most operations are. Anything else is left to [`next`].
#[inline]
fn usual_put<'a>(reader: &mut Reader<'a>) -> Option<(Command<'a>, Option<SessionWrite>)> {
    let mut ahead = reader.clone();
    let code = ahead.u8()?;
    let flags = ahead.u8()?;
    if code != code::PUT || flags & !(flag::SESSION | flag::EXPIRY) != 0 {
        return None;
    }
    let mut fields = Fields {
        reader: &mut ahead,
        offset: 0,
    };
    let session = if flags & flag::SESSION == 0 {
        None
    } else {
        Some(fields.session(flag::SESSION).ok()?)
    };
    let command = fields.put(flags & flag::EXPIRY).ok()?;
    *reader = ahead;
    Some((command, session))
}

/// Reads one operation with its database; `total` is the length of the entry, for error messages.
#[inline]
fn next<'a>(reader: &mut Reader<'a>, total: usize) -> Result<Operation<'a>, BatchError> {
    if reader.clone().u8() == Some(code::DATABASE) {
        return next_in_database(reader, total);
    }
    unprefixed(reader, total)
}

#[inline(never)]
fn next_in_database<'a>(reader: &mut Reader<'a>, total: usize) -> Result<Operation<'a>, BatchError> {
    let offset = total.saturating_sub(reader.remaining());
    let prefix = reader.take(2).ok_or(BatchError::Truncated { offset })?;
    let mut operation = unprefixed(reader, total)?;
    match (&mut operation, prefix[1]) {
        (Operation::Command { database, .. }, number @ 1..DATABASES) => *database = number,
        _ => return Err(Fields { reader, offset }.invalid("database")),
    }
    Ok(operation)
}

/// Reads one operation from its code on.
fn unprefixed<'a>(reader: &mut Reader<'a>, total: usize) -> Result<Operation<'a>, BatchError> {
    let offset = total.saturating_sub(reader.remaining());
    let mut fields = Fields { reader, offset };
    let code = fields.need(Reader::u8)?;
    let flags = fields.need(Reader::u8)?;
    let allowed = allowed_flags(code).ok_or(BatchError::UnknownOperation { code, offset })?;
    let allowed = allowed | ((flags & flag::SESSION) * flag::KEY) | ((flags & flag::KEY) * (flag::DATED / flag::KEY));
    if flags & !allowed != 0 || flags & flag::CONDITION == flag::CONDITION {
        return Err(BatchError::InvalidFlags { flags, offset });
    }
    let session = if flags & flag::SESSION == 0 {
        None
    } else {
        Some(fields.session(flags)?)
    };
    let command = match code {
        code::PUT => fields.put(flags)?,
        code::DELETE => {
            let key_len = fields.key_len()?;
            let condition = fields.condition(flags)?;
            Command::Delete {
                key: fields.bytes(key_len)?,
                condition,
            }
        }
        code::INCR => {
            let key_len = fields.key_len()?;
            let delta = fields.need(Reader::i64)?;
            Command::Incr {
                key: fields.bytes(key_len)?,
                delta,
            }
        }
        code::TOUCH => {
            let key_len = fields.key_len()?;
            let expires_at_ms = fields.need(Reader::u64)?;
            Command::Touch {
                key: fields.bytes(key_len)?,
                expires_at_ms,
            }
        }
        code::TXN | code::DELETE_PREFIX | code::EFFECTS | code::STAGED_EFFECTS => return fields.atomic(code, session),
        code::REGISTER => fields.registration(flags)?,
        code::GRACE => return fields.need(Reader::u64).map(|since_ms| Operation::Grace { since_ms }),
        code::EVICT => Command::Evict {
            hash: fields.need(Reader::u64)?,
            version: fields.need(Reader::version)?,
        },
        code::EXPIRE => Command::Expire {
            hash: fields.need(Reader::u64)?,
            version: fields.need(Reader::version)?,
        },
        code::SESSION_OPEN => {
            return Ok(Operation::OpenSession {
                session: fields.need(Reader::u128)?,
            });
        }
        code::SESSION_EXPIRE => {
            return Ok(Operation::ExpireSession {
                session: fields.need(Reader::u128)?,
            });
        }
        code::SESSION_CLOSE => {
            return Ok(Operation::CloseSession {
                session: fields.need(Reader::u128)?,
            });
        }
        code::KEY_CLAIM => return fields.claim(flags).map(Operation::ClaimKey),
        code::KEYS_EXPIRE => return Ok(Operation::ExpireKeys),
        code::CONFIGURE | code::RECONFIGURE => {
            let bytes = fields.bytes(Configuration::BYTES)?;
            let configuration = Configuration::decode(bytes).ok_or(fields.invalid("configuration"))?;
            return Ok(match code {
                code::CONFIGURE => Operation::Configure(configuration),
                _ => Operation::Reconfigure(configuration),
            });
        }
        code::SET_CLOCK_OFFSET => return Ok(Operation::SetClockOffset(fields.need(Reader::i64)?)),
        code::SET_DATABASE => return fields.set_database(),
        code::SPLIT => return fields.split(),
        code::RAISE_INDEX => return fields.raised_index().map(Operation::RaiseIndex),
        _ => return Ok(Operation::AllocateReplicaId),
    };
    Ok(Operation::Command {
        command,
        session,
        database: 0,
    })
}

/// The flags an operation may have; `None` if there is no such operation.
fn allowed_flags(code: u8) -> Option<u8> {
    match code {
        code::PUT => Some(flag::SESSION | flag::CONDITION | flag::EXPIRY),
        code::DELETE => Some(flag::SESSION | flag::CONDITION),
        code::INCR | code::TOUCH | code::TXN | code::DELETE_PREFIX | code::EFFECTS | code::STAGED_EFFECTS => {
            Some(flag::SESSION)
        }
        code::KEY_CLAIM => Some(flag::DATED),
        code::REGISTER => Some(flag::SESSION | flag::IF_VERSION),
        code::EVICT
        | code::EXPIRE
        | code::GRACE
        | code::SESSION_OPEN
        | code::SESSION_EXPIRE
        | code::SESSION_CLOSE
        | code::KEYS_EXPIRE
        | code::CONFIGURE
        | code::RECONFIGURE
        | code::SET_CLOCK_OFFSET
        | code::RAISE_INDEX
        | code::SET_DATABASE
        | code::SPLIT
        | code::ALLOCATE_REPLICA_ID => Some(0),
        _ => None,
    }
}

/// The fields of the operation that begins at `offset`.
struct Fields<'r, 'a> {
    reader: &'r mut Reader<'a>,
    offset: usize,
}

impl<'a> Fields<'_, 'a> {
    #[inline]
    fn need<T>(&mut self, read: impl FnOnce(&mut Reader<'a>) -> Option<T>) -> Result<T, BatchError> {
        read(self.reader).ok_or(BatchError::Truncated { offset: self.offset })
    }

    #[expect(clippy::inline_always, reason = "most operations of most entries")]
    #[inline(always)]
    fn put(&mut self, flags: u8) -> Result<Command<'a>, BatchError> {
        let key_len = self.key_len()?;
        let value_len = self.need(Reader::u32)? as usize;
        if value_len > MAX_VALUE_BYTES {
            return Err(self.invalid("value length"));
        }
        let condition = self.condition(flags)?;
        let expires_at_ms = if flags & flag::EXPIRY == 0 {
            0
        } else {
            self.need(Reader::u64)?
        };
        if flags & flag::EXPIRY != 0 && expires_at_ms == 0 {
            // One meaning, one encoding.
            return Err(self.invalid("expiry"));
        }
        let key = self.bytes(key_len)?;
        let value = self.bytes(value_len)?;
        Ok(Command::Put {
            key,
            value,
            expires_at_ms,
            condition,
        })
    }

    #[inline(never)]
    fn atomic(&mut self, code: u8, session: Option<SessionWrite>) -> Result<Operation<'a>, BatchError> {
        let atomic = Atomic::decode(code, session, self.reader);
        atomic.map(Operation::Atomic).ok_or(self.invalid("atomic operation"))
    }

    #[inline(never)]
    fn registration(&mut self, flags: u8) -> Result<Command<'a>, BatchError> {
        let key_len = self.key_len()?;
        let ttl_ms = self.need(Reader::u32)?;
        if let Condition::IfVersion(version) = self.condition(flags)? {
            let key = self.bytes(key_len)?;
            return Ok(Command::Renew { key, version, ttl_ms });
        }
        let grace = self.need(Reader::u8)?;
        let value_len = self.need(Reader::u32)? as usize;
        if grace > 1 || value_len > MAX_VALUE_BYTES {
            return Err(self.invalid("registration"));
        }
        Ok(Command::Register {
            key: self.bytes(key_len)?,
            value: self.bytes(value_len)?,
            ttl_ms,
            has_grace: grace == 1,
        })
    }

    #[cold]
    fn set_database(&mut self) -> Result<Operation<'a>, BatchError> {
        match (self.need(Reader::u8)?, Rule::decode(self.bytes(Rule::BYTES)?)) {
            (number @ ..DATABASES, Some(rule)) => Ok(Operation::SetDatabase(number, rule)),
            _ => Err(self.invalid("database rule")),
        }
    }

    #[cold]
    fn split(&mut self) -> Result<Operation<'a>, BatchError> {
        Split::decode(self.reader)
            .map(Operation::Split)
            .ok_or(self.invalid("split"))
    }

    fn raised_index(&mut self) -> Result<u64, BatchError> {
        match self.need(Reader::u64)? {
            index @ ..=super::MAX_RAISED_INDEX => Ok(index),
            _ => Err(self.invalid("index")),
        }
    }

    fn invalid(&self, field: &'static str) -> BatchError {
        BatchError::InvalidField {
            field,
            offset: self.offset,
        }
    }

    #[inline]
    fn bytes(&mut self, len: usize) -> Result<&'a [u8], BatchError> {
        self.need(|reader| reader.take(len))
    }

    #[inline]
    fn key_len(&mut self) -> Result<usize, BatchError> {
        match self.need(Reader::u16)? {
            0 => Err(self.invalid("key length")),
            len => Ok(usize::from(len)),
        }
    }

    #[inline]
    fn condition(&mut self, flags: u8) -> Result<Condition, BatchError> {
        Ok(match flags & flag::CONDITION {
            flag::IF_ABSENT => Condition::IfAbsent,
            flag::IF_VERSION => Condition::IfVersion(self.need(Reader::version)?),
            _ => Condition::None,
        })
    }

    fn claim(&mut self, flags: u8) -> Result<Claim, BatchError> {
        Ok(Claim {
            key: self.need(Reader::u128)?,
            request: self.need(Reader::u64)?,
            share: self.share(flags)?,
        })
    }

    fn share(&mut self, flags: u8) -> Result<KeyShare, BatchError> {
        Ok(KeyShare {
            owner: self.need(Reader::u32)?,
            limit_kib: self.need(Reader::u32)?,
            claimed_at_s: match flags & flag::DATED {
                0 => 0,
                _ => match self.need(Reader::u32)? {
                    0 => return Err(self.invalid("date of a claim")),
                    at_s => at_s,
                },
            },
        })
    }

    #[expect(clippy::inline_always, reason = "most operations of most entries")]
    #[inline(always)]
    fn session(&mut self, flags: u8) -> Result<SessionWrite, BatchError> {
        let session = self.need(Reader::u128)?;
        let seq = self.need(Reader::u64)?;
        let distance = u64::from(self.need(Reader::u16)?);
        if distance >= SESSION_WINDOW || distance >= seq {
            return Err(self.invalid("session numbering"));
        }
        Ok(SessionWrite {
            session,
            seq,
            first_unacked: seq - distance,
            share: (flags & flag::KEY != 0).then(|| self.share(flags)).transpose()?,
        })
    }
}

impl Configuration {
    /// Reads what [`Configuration::encode`] wrote; `None` if it is something else.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let policy = match reader.u8()? {
            0 => Policy::Lru,
            1 => Policy::S3Fifo,
            2 => Policy::NoEvict,
            _ => return None,
        };
        let limited = reader.u8()?;
        let budget_bytes = reader.u64()?;
        let records = reader.u64()?;
        let max_records = match (limited, records) {
            (0, 0) => None,
            (1, records) => Some(records),
            _ => return None,
        };
        let sessions = SessionLimits {
            idle_ms: reader.u64()?,
            max_sessions: reader.u32()?,
            max_bytes: reader.u64()?,
        };
        (reader.remaining() == 0).then_some(Self {
            policy,
            budget_bytes,
            max_records,
            sessions,
        })
    }
}
