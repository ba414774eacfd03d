//! Requests: operations with their bodies and the options that go with them.

use bytes::BytesMut;
use zerocopy::byteorder::little_endian::{I64, U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::backup::{Backup, BackupWire, order};
use crate::cluster::Verb;
use crate::collection::{Load, Query};
use crate::diagnostics::Topic;
use crate::error::{RequestError, check_key, check_value, in_range};
use crate::frame::{self, Frame};
use crate::limits::{Limits, MAX_BATCH, MAX_NAME_LEN, MAX_PING_LEN, MAX_SHARDS, SESSION_WINDOW};
use crate::opcode::Opcode;
use crate::options::{RequestOptions, Session, bit, request_tag as tag};
use crate::prefix::DeletePrefix;
use crate::procedure::Procedure;
use crate::range::Range;
use crate::registration::{Register, RenewalList};
use crate::txn::{Txn, TxnList};
use crate::watch::Watch;
use crate::wire::{take, take_bytes};

impl Opcode {
    /// The options that go with the operation, as a set of [`bit`]s.
    const fn options(self) -> u32 {
        const ANY: u32 = bit(tag::DEADLINE) | bit(tag::MAP_EPOCH);
        const READ: u32 = ANY | bit(tag::CONSISTENCY) | bit(tag::DATABASE);
        const WRITE: u32 = ANY | bit(tag::SESSION) | bit(tag::DATABASE);
        const KEYED: u32 = WRITE | bit(tag::IDEMPOTENCY);
        const CONDITION: u32 = bit(tag::IF_ABSENT) | bit(tag::IF_VERSION);
        match self {
            Self::Hello
            | Self::Ping
            | Self::Map
            | Self::Stats
            | Self::Diagnostics
            | Self::Leaders
            | Self::CloseSession
            | Self::TakeSnapshot
            | Self::Cluster
            | Self::MoveShard
            | Self::Backup => ANY,
            Self::Watch | Self::Access => ANY | bit(tag::DATABASE),
            Self::Get
            | Self::TxnRead
            | Self::Query
            | Self::MultiGet
            | Self::Keys
            | Self::Entries
            | Self::Scan
            | Self::Range => READ,
            Self::OpenSession => ANY | bit(tag::IDEMPOTENCY),
            Self::Count => ANY | bit(tag::CONSISTENCY),
            Self::Job => ANY | bit(tag::SESSION) | bit(tag::IDEMPOTENCY),
            Self::Put => KEYED | CONDITION | bit(tag::TTL),
            Self::Delete => KEYED | bit(tag::IF_VERSION),
            Self::Touch => KEYED | bit(tag::TTL),
            Self::MultiPut => WRITE | bit(tag::IF_ABSENT),
            Self::MultiDelete | Self::MultiTxn | Self::Load | Self::Renew | Self::Register => WRITE,
            Self::Incr | Self::Txn | Self::DeletePrefix => KEYED,
        }
    }
}

/// A request, borrowed from its frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request<'a> {
    /// Chosen by the client, unique among its unanswered requests on the stream.
    pub id: u64,
    /// Options.
    pub options: RequestOptions,
    /// What to do.
    pub operation: Operation<'a>,
}

/// An operation with its arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation<'a> {
    /// Opens a connection.
    Hello(Hello<'a>),
    /// Echo of at most [`MAX_PING_LEN`] bytes.
    Ping {
        /// Comes back as it is.
        payload: &'a [u8],
    },
    /// The cluster map.
    Map,
    /// Counters of the node.
    Stats,
    /// What the node has observed ([`crate::diagnostics`]).
    Diagnostics(Topic),
    /// Who leads the shards. It is answered again, as long as the stream is open, whenever other leaders are known
    /// ([`crate::ShardLeader`]).
    Leaders,
    /// Reads an entry.
    Get {
        /// The key.
        key: &'a [u8],
    },
    /// Writes an entry; without a time to live the entry does not expire, whatever it had before.
    Put {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
    },
    /// Removes an entry.
    Delete {
        /// The key.
        key: &'a [u8],
    },
    /// Adds to an ASCII decimal `i64`; a missing key counts as 0, and the time to live stays as it is.
    Incr {
        /// The key.
        key: &'a [u8],
        /// What to add.
        delta: i64,
    },
    /// Sets the time to live of an entry, or removes it where the request has none.
    Touch {
        /// The key.
        key: &'a [u8],
    },
    /// Executes a transaction atomically, through the log.
    Txn(Txn<'a>),
    /// Executes a transaction whose steps are all gets, as a read.
    TxnRead(Txn<'a>),
    /// Runs Redis scripts, blocks or commands at a shard's leader.
    Job(Procedure<'a>),
    /// Reads collections of one slot.
    Query(Query<'a>),
    /// Writes a part of a collection.
    Load(Load<'a>),
    /// One step of deleting a shard's keys with a prefix.
    DeletePrefix(DeletePrefix<'a>),
    /// Reads several entries; a result per key, in the order asked.
    MultiGet(KeyList<'a>),
    /// Writes several entries; a result per key, no atomicity across keys.
    MultiPut(ItemList<'a>),
    /// Removes several entries; a result per key, no atomicity across keys.
    MultiDelete(KeyList<'a>),
    /// Writes several entries, each under its own condition; a result per key, no atomicity across keys.
    MultiTxn(TxnList<'a>),
    /// Lengthens the lives of several pinned entries; a result per key.
    Renew(RenewalList<'a>),
    /// Writes or renews one registration.
    Register(Register<'a>),
    /// A page of keys.
    Keys(Scan<'a>),
    /// A page of keys and values.
    Entries(Scan<'a>),
    /// What happens to entries. It is answered again, as long as the stream is open, whenever something does
    /// ([`crate::watch::Notice`]).
    Watch(Watch<'a>),
    /// A page of keys, like [`Operation::Keys`], with cursors below 2^32. It may hold a few more keys than its limit.
    Scan(Scan<'a>),
    /// The number of keys of a shard ([`crate::keyspace::KeyCounts`]).
    Count {
        /// The shard, from the map.
        shard: u16,
        /// The databases to count, a bit for each; at least one.
        databases: u16,
    },
    /// A page of a range of keys, in order ([`crate::range::RangePage`]).
    Range(Range<'a>),
    /// Opens a session, which the writes to be executed exactly once then name in their options.
    OpenSession(ShardSession),
    /// Ends a session.
    CloseSession(ShardSession),
    /// Has the node that is asked write a snapshot of its replica of a shard, or wait for the one it is writing. The reply comes when
    /// that is durable; its index is the last entry of the log in the snapshot.
    TakeSnapshot {
        /// The shard, from the map.
        shard: u16,
    },
    /// Has the node that is asked move its replica of a shard to another of its cores. The reply comes when it has started there.
    MoveShard {
        /// The shard, from the map.
        shard: u16,
        /// The core, from 0.
        core: u16,
    },
    /// Reads a shard's image, or prepares a shard for a restore.
    Backup(Backup),
    /// Asks about the client's permissions, or reads or replaces the access policy.
    Access {
        /// What is asked.
        verb: crate::access::Verb,
        /// What the verb needs.
        body: &'a [u8],
    },
    /// Asks about the cluster, or for a change of it ([`crate::cluster`]). Every change can be asked for again: it is made once.
    Cluster {
        /// What is asked.
        verb: Verb,
        /// What the verb needs.
        body: &'a [u8],
    },
}

/// What an operation is routed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope<'a> {
    /// Nothing: the node that is asked handles it. It routes a procedure by itself.
    Node,
    /// A key.
    Key(&'a [u8]),
    /// A list of keys, each of which is routed by itself.
    Multi(Multi<'a>),
    /// A shard.
    Shard(u16),
    /// The verb of a backup request.
    Backup(Backup),
}

/// The keys of a multi-key operation, and what it does with each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Multi<'a> {
    /// Reads them.
    Get(KeyList<'a>),
    /// Writes them.
    Put(ItemList<'a>),
    /// Removes them.
    Delete(KeyList<'a>),
    /// Executes a transaction on each.
    Txn(TxnList<'a>),
    /// Renews them.
    Renew(RenewalList<'a>),
}

impl Multi<'_> {
    /// The number of keys.
    pub const fn count(&self) -> usize {
        match self {
            Self::Get(keys) | Self::Delete(keys) => keys.len(),
            Self::Put(items) => items.len(),
            Self::Txn(txns) => txns.len(),
            Self::Renew(renewals) => renewals.len(),
        }
    }
}

/// Body of `OpenSession` and `CloseSession`: a session in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardSession {
    /// The session, chosen at random by the client, not 0. An id is opened once.
    pub id: u128,
    /// The shard, from the map.
    pub shard: u16,
}

impl ShardSession {
    /// The top 32 bits of an id that stands for an idempotency key.
    pub const KEY_PREFIX: u32 = 0x4944_454d;
}

/// Body of `Hello`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello<'a> {
    /// The client's major version.
    pub major: u16,
    /// The client's minor version.
    pub minor: u16,
    /// What the client calls itself, for the node's logs: UTF-8, at most [`MAX_NAME_LEN`] bytes.
    pub name: &'a str,
}

/// Arguments of a page of keys or entries of one shard.
///
/// A scan starts at cursor 0 and goes on with the cursor of each reply until one says it was the last. An entry present from
/// the first page to the last is returned at least once; one that comes or goes meanwhile may or may not be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scan<'a> {
    /// The shard, from the map.
    pub shard: u16,
    /// Most entries in the page, from 1 to [`MAX_BATCH`].
    pub limit: u32,
    /// Where to go on; 0 to start.
    pub cursor: u64,
    /// Only keys that begin with it; empty for all.
    pub prefix: &'a [u8],
}

/// Keys of a `MultiGet` or `MultiDelete`, validated when decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyList<'a> {
    count: u32,
    bytes: &'a [u8],
}

/// Items of a `MultiPut`, validated when decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ItemList<'a> {
    count: u32,
    bytes: &'a [u8],
}

/// One item of a `MultiPut`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Item<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub value: &'a [u8],
    /// Time to live in milliseconds; `None`: no expiry.
    pub ttl_ms: Option<u64>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct HelloHead {
    major: U16,
    minor: U16,
    name_len: U16,
    reserved: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct ScanHead {
    cursor: U64,
    limit: U32,
    shard: U16,
    prefix_len: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct SessionBody {
    id: U128,
    shard: U16,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct ItemHead {
    ttl_ms: U64,
    value_len: U32,
    key_len: U16,
    reserved: U16,
}

impl<'a> Request<'a> {
    /// Reads the request in `frame`, under `limits`.
    #[inline]
    pub fn decode(frame: &'a Frame, limits: &Limits) -> Result<Self, RequestError> {
        let opcode = Opcode::from_code(frame.opcode).ok_or(RequestError::UnknownOperation { code: frame.opcode })?;
        let (options, body) = frame
            .payload
            .split_at_checked(usize::from(frame.options_len))
            .ok_or(RequestError::OptionsCutShort)?;
        let options = if options.is_empty() {
            RequestOptions::default()
        } else {
            decode_options(opcode, options)?
        };
        let operation = Operation::decode(opcode, body, limits)?;
        let spans_slots = match &operation {
            Operation::Txn(txn) | Operation::TxnRead(txn) => txn.spans_slots(),
            Operation::Query(query) => query.spans_slots(),
            _ => false,
        };
        if spans_slots && !crate::placement::is_marked(frame) {
            return Err(RequestError::CrossSlot);
        }
        if let Some(session) = &options.session {
            check_numbers(session, &operation)?;
        }
        Ok(Self {
            id: frame.request_id,
            options,
            operation,
        })
    }

    /// Appends the request as one frame.
    ///
    /// The caller keeps to the limits (a client checks a key and a value before it queues them).
    ///
    /// # Panics
    /// When a key is longer than [`crate::limits::MAX_KEY_LEN`] or the whole longer than a frame can be.
    #[inline]
    pub fn encode(&self, out: &mut BytesMut) {
        let options_len = self.options.encoded_len();
        let payload_len = options_len + self.operation.body_len();
        let header = frame::header(self.operation.opcode().code(), 0, self.id, options_len, payload_len);
        out.reserve(frame::HEADER_LEN + payload_len);
        let end = out.len() + frame::HEADER_LEN + payload_len;
        out.extend_from_slice(header.as_bytes());
        if options_len > 0 {
            self.options.encode(out);
        }
        self.operation.encode(out);
        debug_assert_eq!(
            out.len(),
            end,
            "the lengths of {:?} were added up wrongly",
            self.operation.opcode()
        );
    }
}

/// Each key of a request in a session takes a number of its own, from the option's on: they must exist and fit the window.
#[cold]
fn check_numbers(session: &Session, operation: &Operation<'_>) -> Result<(), RequestError> {
    let count = match operation.scope() {
        Scope::Multi(multi) => multi.count(),
        Scope::Node | Scope::Key(_) | Scope::Shard(_) | Scope::Backup(_) => 1,
    };
    in_range(
        "the number of keys of a request in a session",
        count,
        1,
        SESSION_WINDOW as usize,
    )?;
    let last = session.seq.checked_add(count as u64 - 1);
    last.map(drop).ok_or(RequestError::SequenceOverflow)
}

#[inline(never)]
fn decode_options(opcode: Opcode, bytes: &[u8]) -> Result<RequestOptions, RequestError> {
    let (options, seen) = RequestOptions::decode(bytes)?;
    let foreign = seen & !opcode.options();
    if foreign != 0 {
        let tag = match foreign.trailing_zeros() as u8 {
            31 => tag::MAP_EPOCH,
            tag => tag,
        };
        return Err(RequestError::OptionNotApplicable { opcode, tag });
    }
    Ok(options)
}

impl<'a> Operation<'a> {
    /// The operation's code.
    pub const fn opcode(&self) -> Opcode {
        match self {
            Self::Hello(_) => Opcode::Hello,
            Self::Ping { .. } => Opcode::Ping,
            Self::Map => Opcode::Map,
            Self::Stats => Opcode::Stats,
            Self::Diagnostics(_) => Opcode::Diagnostics,
            Self::Leaders => Opcode::Leaders,
            Self::Get { .. } => Opcode::Get,
            Self::Put { .. } => Opcode::Put,
            Self::Delete { .. } => Opcode::Delete,
            Self::Incr { .. } => Opcode::Incr,
            Self::Touch { .. } => Opcode::Touch,
            Self::Txn(_) => Opcode::Txn,
            Self::TxnRead(_) => Opcode::TxnRead,
            Self::Job(_) => Opcode::Job,
            Self::Query(_) => Opcode::Query,
            Self::Load(_) => Opcode::Load,
            Self::DeletePrefix(_) => Opcode::DeletePrefix,
            Self::MultiGet(_) => Opcode::MultiGet,
            Self::MultiPut(_) => Opcode::MultiPut,
            Self::MultiDelete(_) => Opcode::MultiDelete,
            Self::MultiTxn(_) => Opcode::MultiTxn,
            Self::Renew(_) => Opcode::Renew,
            Self::Register(_) => Opcode::Register,
            Self::Keys(_) => Opcode::Keys,
            Self::Entries(_) => Opcode::Entries,
            Self::Watch(_) => Opcode::Watch,
            Self::Scan(_) => Opcode::Scan,
            Self::Count { .. } => Opcode::Count,
            Self::Range(_) => Opcode::Range,
            Self::OpenSession(_) => Opcode::OpenSession,
            Self::CloseSession(_) => Opcode::CloseSession,
            Self::TakeSnapshot { .. } => Opcode::TakeSnapshot,
            Self::Cluster { .. } => Opcode::Cluster,
            Self::MoveShard { .. } => Opcode::MoveShard,
            Self::Backup(_) => Opcode::Backup,
            Self::Access { .. } => Opcode::Access,
        }
    }

    /// What the operation is routed by.
    #[inline]
    pub const fn scope(&self) -> Scope<'a> {
        match *self {
            Self::Get { key }
            | Self::Put { key, .. }
            | Self::Delete { key }
            | Self::Incr { key, .. }
            | Self::Touch { key } => Scope::Key(key),
            Self::Txn(txn) | Self::TxnRead(txn) => Scope::Key(txn.key()),
            Self::Query(query) => Scope::Key(query.key()),
            Self::Load(load) => Scope::Key(load.key),
            Self::MultiGet(keys) => Scope::Multi(Multi::Get(keys)),
            Self::MultiPut(items) => Scope::Multi(Multi::Put(items)),
            Self::MultiDelete(keys) => Scope::Multi(Multi::Delete(keys)),
            Self::MultiTxn(txns) => Scope::Multi(Multi::Txn(txns)),
            Self::Renew(renewals) => Scope::Multi(Multi::Renew(renewals)),
            Self::Register(request) => Scope::Key(request.key()),
            Self::Keys(scan) | Self::Entries(scan) | Self::Scan(scan) => Scope::Shard(scan.shard),
            Self::OpenSession(session) | Self::CloseSession(session) => Scope::Shard(session.shard),
            Self::Count { shard, .. } | Self::TakeSnapshot { shard } | Self::MoveShard { shard, .. } => {
                Scope::Shard(shard)
            }
            Self::DeletePrefix(step) => Scope::Shard(step.shard),
            Self::Range(range) => Scope::Shard(range.shard),
            Self::Backup(request) => Scope::Backup(request),
            Self::Hello(_)
            | Self::Job(_)
            | Self::Ping { .. }
            | Self::Map
            | Self::Stats
            | Self::Diagnostics(_)
            | Self::Leaders
            | Self::Watch(_)
            | Self::Access { .. }
            | Self::Cluster { .. } => Scope::Node,
        }
    }

    /// The key by which the operation is routed: its only one, or the first of a transaction.
    pub const fn key(&self) -> Option<&'a [u8]> {
        if let Scope::Key(key) = self.scope() {
            Some(key)
        } else {
            None
        }
    }

    fn decode(opcode: Opcode, body: &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(opcode, body.len());
        let mut rest = body;
        let operation = match opcode {
            Opcode::Hello => {
                let head: &HelloHead = take(&mut rest).ok_or(cut)?;
                let len = usize::from(head.name_len.get());
                in_range("the length of the client name", len, 0, MAX_NAME_LEN)?;
                let name = take_bytes(&mut rest, len).ok_or(cut)?;
                let name = std::str::from_utf8(name).map_err(|_| RequestError::NotUtf8)?;
                // Later versions may append fields and use the reserved one: Hello must be readable across versions.
                rest = &[];
                Self::Hello(Hello {
                    major: head.major.get(),
                    minor: head.minor.get(),
                    name,
                })
            }
            Opcode::Ping => {
                in_range("the length of the ping payload", body.len(), 0, MAX_PING_LEN)?;
                rest = &[];
                Self::Ping { payload: body }
            }
            Opcode::Map => Self::Map,
            Opcode::Stats => Self::Stats,
            Opcode::Diagnostics => {
                let topic: &u8 = take(&mut rest).ok_or(cut)?;
                Self::Diagnostics(Topic::from_code(*topic).ok_or(RequestError::UnknownVerb(*topic))?)
            }
            Opcode::Leaders => Self::Leaders,
            Opcode::Get => Self::Get {
                key: last_key(&mut rest, limits)?,
            },
            Opcode::Delete => Self::Delete {
                key: last_key(&mut rest, limits)?,
            },
            Opcode::Touch => Self::Touch {
                key: last_key(&mut rest, limits)?,
            },
            Opcode::Incr => {
                let delta: &I64 = take(&mut rest).ok_or(cut)?;
                Self::Incr {
                    delta: delta.get(),
                    key: last_key(&mut rest, limits)?,
                }
            }
            Opcode::Put => {
                let (key, value) = put_parts(std::mem::take(&mut rest)).ok_or(cut)?;
                check_key(key, limits)?;
                check_value(value, limits)?;
                Self::Put { key, value }
            }
            Opcode::Txn => Self::Txn(Txn::decode_spanning(std::mem::take(&mut rest), limits)?),
            Opcode::TxnRead => Self::TxnRead(read_only(Txn::decode_spanning(std::mem::take(&mut rest), limits)?)?),
            Opcode::Job => Self::Job(Procedure::decode(std::mem::take(&mut rest))?),
            Opcode::Query => Self::Query(Query::decode(std::mem::take(&mut rest), limits)?),
            Opcode::Load => Self::Load(Load::decode(std::mem::take(&mut rest), limits)?),
            Opcode::DeletePrefix => Self::DeletePrefix(DeletePrefix::decode(std::mem::take(&mut rest))?),
            Opcode::MultiGet => Self::MultiGet(KeyList::decode(opcode, &mut rest, limits)?),
            Opcode::MultiDelete => Self::MultiDelete(KeyList::decode(opcode, &mut rest, limits)?),
            Opcode::MultiPut => Self::MultiPut(ItemList::decode(&mut rest, limits)?),
            Opcode::MultiTxn => Self::MultiTxn(TxnList::decode(&mut rest, limits)?),
            Opcode::Renew => Self::Renew(RenewalList::decode(&mut rest, limits)?),
            Opcode::Register => Self::Register(Register::decode(&mut rest, limits)?),
            Opcode::Keys => Self::Keys(Scan::decode(opcode, &mut rest)?),
            Opcode::Entries => Self::Entries(Scan::decode(opcode, &mut rest)?),
            Opcode::Watch => Self::Watch(Watch::decode(&mut rest, limits)?),
            Opcode::Scan => Self::Scan(Scan::decode(opcode, &mut rest)?),
            Opcode::Count => Self::decode_count(*take(&mut rest).ok_or(cut)?)?,
            Opcode::Range => Self::Range(Range::decode(std::mem::take(&mut rest))?),
            Opcode::OpenSession => Self::OpenSession(ShardSession::decode(opcode, &mut rest)?),
            Opcode::CloseSession => Self::CloseSession(ShardSession::decode(opcode, &mut rest)?),
            Opcode::TakeSnapshot => {
                let shard: &U16 = take(&mut rest).ok_or(cut)?;
                in_range("the shard", usize::from(shard.get()), 0, MAX_SHARDS - 1)?;
                Self::TakeSnapshot { shard: shard.get() }
            }
            Opcode::Cluster => {
                let verb: &u8 = take(&mut rest).ok_or(cut)?;
                let verb = Verb::from_code(*verb).ok_or(RequestError::UnknownVerb(*verb))?;
                let body = std::mem::take(&mut rest);
                Self::Cluster { verb, body }
            }
            Opcode::Access => {
                let verb: &u8 = take(&mut rest).ok_or(cut)?;
                let verb = crate::access::Verb::from_code(*verb).ok_or(RequestError::UnknownVerb(*verb))?;
                let body = std::mem::take(&mut rest);
                Self::Access { verb, body }
            }
            Opcode::Backup => Self::decode_backup(take(&mut rest).ok_or(cut)?, &mut rest)?,
            Opcode::MoveShard => {
                let [shard, core]: &[U16; 2] = take(&mut rest).ok_or(cut)?;
                in_range("the shard", usize::from(shard.get()), 0, MAX_SHARDS - 1)?;
                Self::MoveShard {
                    shard: shard.get(),
                    core: core.get(),
                }
            }
        };
        if rest.is_empty() { Ok(operation) } else { Err(cut) }
    }

    fn decode_backup(wire: &BackupWire, rest: &mut &[u8]) -> Result<Self, RequestError> {
        let backup = Backup::from_wire(wire).ok_or(RequestError::UnknownVerb(wire.verb))?;
        if matches!(backup, Backup::ImportOrder { .. }) {
            order::take_page(rest);
        }
        let is_exact = backup.to_wire().as_bytes() == wire.as_bytes();
        is_exact
            .then_some(Self::Backup(backup))
            .ok_or(RequestError::ReservedField(Opcode::Backup))
    }

    fn decode_count([shard, databases]: [U16; 2]) -> Result<Self, RequestError> {
        let shard = shard.get();
        let databases = databases.get();
        in_range("the shard", shard.into(), 0, MAX_SHARDS - 1)?;
        in_range("the mask of databases", databases.into(), 1, u16::MAX.into())?;
        Ok(Self::Count { shard, databases })
    }

    /// Bytes that [`Self::encode`] appends.
    #[inline]
    pub(crate) const fn body_len(&self) -> usize {
        match *self {
            Self::Hello(hello) => size_of::<HelloHead>() + hello.name.len(),
            Self::Ping { payload } => payload.len(),
            Self::Map | Self::Stats | Self::Leaders => 0,
            Self::Diagnostics(_) => 1,
            Self::Get { key } | Self::Delete { key } | Self::Touch { key } => key.len(),
            Self::Incr { key, .. } => size_of::<I64>() + key.len(),
            Self::Put { key, value } => size_of::<U16>() + key.len() + value.len(),
            Self::MultiGet(list) | Self::MultiDelete(list) => size_of::<U32>() + list.bytes.len(),
            Self::MultiPut(list) => size_of::<U32>() + list.bytes.len(),
            Self::MultiTxn(list) => size_of::<U32>() + list.len_bytes(),
            Self::Renew(list) => size_of::<U32>() + list.len_bytes(),
            Self::Register(request) => request.len_bytes(),
            Self::Txn(txn) | Self::TxnRead(txn) => txn.body().len(),
            Self::Job(procedure) => procedure.len(),
            Self::Query(query) => query.len(),
            Self::Load(load) => load.len(),
            Self::DeletePrefix(step) => step.len(),
            Self::Keys(scan) | Self::Entries(scan) | Self::Scan(scan) => size_of::<ScanHead>() + scan.prefix.len(),
            Self::Range(range) => range.len(),
            Self::Watch(watch) => watch.len(),
            Self::OpenSession(_) | Self::CloseSession(_) => size_of::<SessionBody>(),
            Self::TakeSnapshot { .. } => size_of::<U16>(),
            Self::Cluster { body, .. } | Self::Access { body, .. } => 1 + body.len(),
            Self::MoveShard { .. } | Self::Count { .. } => size_of::<[U16; 2]>(),
            Self::Backup(_) => size_of::<BackupWire>(),
        }
    }

    #[inline]
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match *self {
            Self::Hello(hello) => {
                let name_len = U16::new(key_len(hello.name.as_bytes()));
                let head = HelloHead {
                    major: U16::new(hello.major),
                    minor: U16::new(hello.minor),
                    name_len,
                    reserved: U16::ZERO,
                };
                out.extend_from_slice(head.as_bytes());
                out.extend_from_slice(hello.name.as_bytes());
            }
            Self::Ping { payload } => out.extend_from_slice(payload),
            Self::Map | Self::Stats | Self::Leaders => {}
            Self::Diagnostics(topic) => out.extend_from_slice(&[topic as u8]),
            Self::Get { key } | Self::Delete { key } | Self::Touch { key } => out.extend_from_slice(key),
            Self::Incr { key, delta } => {
                out.extend_from_slice(&delta.to_le_bytes());
                out.extend_from_slice(key);
            }
            Self::Put { key, value } => {
                out.extend_from_slice(&key_len(key).to_le_bytes());
                out.extend_from_slice(key);
                out.extend_from_slice(value);
            }
            Self::MultiGet(list) | Self::MultiDelete(list) => {
                out.extend_from_slice(&list.count.to_le_bytes());
                out.extend_from_slice(list.bytes);
            }
            Self::MultiPut(list) => {
                out.extend_from_slice(&list.count.to_le_bytes());
                out.extend_from_slice(list.bytes);
            }
            Self::Keys(scan) | Self::Entries(scan) | Self::Scan(scan) => {
                let head = ScanHead {
                    cursor: U64::new(scan.cursor),
                    limit: U32::new(scan.limit),
                    shard: U16::new(scan.shard),
                    prefix_len: U16::new(key_len(scan.prefix)),
                };
                out.extend_from_slice(head.as_bytes());
                out.extend_from_slice(scan.prefix);
            }
            Self::Txn(txn) | Self::TxnRead(txn) => out.extend_from_slice(txn.body()),
            Self::MultiTxn(list) => list.encode(out),
            Self::Renew(list) => list.encode(out),
            Self::Register(request) => request.encode(out),
            Self::Job(procedure) => procedure.encode(out),
            Self::Query(query) => query.encode(out),
            Self::Load(load) => load.encode(out),
            Self::DeletePrefix(step) => step.encode(out),
            Self::Range(range) => range.encode(out),
            Self::Watch(watch) => watch.encode(out),
            Self::OpenSession(session) | Self::CloseSession(session) => {
                let body = SessionBody {
                    id: U128::new(session.id),
                    shard: U16::new(session.shard),
                };
                out.extend_from_slice(body.as_bytes());
            }
            Self::TakeSnapshot { shard } => out.extend_from_slice(&shard.to_le_bytes()),
            Self::Cluster { verb, body } => {
                out.extend_from_slice(&[verb.code()]);
                out.extend_from_slice(body);
            }
            Self::Access { verb, body } => {
                out.extend_from_slice(&[verb.code()]);
                out.extend_from_slice(body);
            }
            Self::Backup(backup) => out.extend_from_slice(backup.to_wire().as_bytes()),
            Self::MoveShard { shard, core: second }
            | Self::Count {
                shard,
                databases: second,
            } => {
                out.extend_from_slice(&shard.to_le_bytes());
                out.extend_from_slice(&second.to_le_bytes());
            }
        }
    }
}

impl<'a> Txn<'a> {
    /// The operation that executes it: `TxnRead` if it is read-only, else `Txn`.
    pub const fn operation(self) -> Operation<'a> {
        if self.is_read_only() {
            Operation::TxnRead(self)
        } else {
            Operation::Txn(self)
        }
    }
}

impl<'a> KeyList<'a> {
    /// Lays `keys` out in `buffer` (cleared first) as a list to be encoded.
    ///
    /// # Panics
    /// When a key is longer than [`crate::limits::MAX_KEY_LEN`].
    pub fn build<'k>(keys: impl IntoIterator<Item = &'k [u8]>, buffer: &'a mut BytesMut) -> Self {
        buffer.clear();
        let mut count = 0;
        for key in keys {
            buffer.extend_from_slice(&key_len(key).to_le_bytes());
            buffer.extend_from_slice(key);
            count += 1;
        }
        Self { count, bytes: buffer }
    }

    /// Number of keys.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Bytes of the list in a frame, without its count.
    pub const fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there is none. A decoded list has at least one.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The keys, in order.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            let len: &U16 = take(&mut rest)?;
            take_bytes(&mut rest, usize::from(len.get()))
        })
    }

    fn decode(opcode: Opcode, rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(opcode, rest.len());
        let count: &U32 = take(rest).ok_or(cut)?;
        let count = count.get();
        in_range("the number of keys", count as usize, 1, MAX_BATCH)?;
        let bytes = *rest;
        for _ in 0..count {
            let len: &U16 = take(rest).ok_or(cut)?;
            check_key(take_bytes(rest, usize::from(len.get())).ok_or(cut)?, limits)?;
        }
        Ok(Self {
            count,
            bytes: &bytes[..bytes.len() - rest.len()],
        })
    }
}

impl<'a> ItemList<'a> {
    /// Lays `items` out in `buffer` (cleared first) as a list to be encoded.
    ///
    /// # Panics
    /// When a key is longer than [`crate::limits::MAX_KEY_LEN`] or a value longer than [`crate::limits::MAX_VALUE_LEN`].
    pub fn build<'k>(items: impl IntoIterator<Item = Item<'k>>, buffer: &'a mut BytesMut) -> Self {
        buffer.clear();
        let mut count = 0;
        for item in items {
            let value_len = u32::try_from(item.value.len()).expect("invariant: values below 4 GiB by limits");
            let head = ItemHead {
                ttl_ms: U64::new(item.ttl_ms.unwrap_or(0)),
                value_len: U32::new(value_len),
                key_len: U16::new(key_len(item.key)),
                reserved: U16::ZERO,
            };
            buffer.extend_from_slice(head.as_bytes());
            buffer.extend_from_slice(item.key);
            buffer.extend_from_slice(item.value);
            count += 1;
        }
        Self { count, bytes: buffer }
    }

    /// Bytes an item takes in a frame beside its key and value.
    pub const ITEM_OVERHEAD: usize = size_of::<ItemHead>();

    /// Number of items.
    pub const fn len(&self) -> usize {
        self.count as usize
    }

    /// Bytes of the list in a frame, without its count.
    pub const fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Whether there is none. A decoded list has at least one.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The items, in order.
    pub fn iter(&self) -> impl Iterator<Item = Item<'a>> + use<'a> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            let head: &ItemHead = take(&mut rest)?;
            let key = take_bytes(&mut rest, usize::from(head.key_len.get()))?;
            let value = take_bytes(&mut rest, head.value_len.get() as usize)?;
            Some(Item {
                key,
                value,
                ttl_ms: Some(head.ttl_ms.get()).filter(|&ttl_ms| ttl_ms != 0),
            })
        })
    }

    fn decode(rest: &mut &'a [u8], limits: &Limits) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(Opcode::MultiPut, rest.len());
        let count: &U32 = take(rest).ok_or(cut)?;
        let count = count.get();
        in_range("the number of items", count as usize, 1, MAX_BATCH)?;
        let bytes = *rest;
        for _ in 0..count {
            let head: &ItemHead = take(rest).ok_or(cut)?;
            if head.reserved != U16::ZERO {
                return Err(RequestError::ReservedField(Opcode::MultiPut));
            }
            check_key(take_bytes(rest, usize::from(head.key_len.get())).ok_or(cut)?, limits)?;
            check_value(take_bytes(rest, head.value_len.get() as usize).ok_or(cut)?, limits)?;
        }
        Ok(Self {
            count,
            bytes: &bytes[..bytes.len() - rest.len()],
        })
    }
}

impl<'a> Scan<'a> {
    fn decode(opcode: Opcode, rest: &mut &'a [u8]) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(opcode, rest.len());
        let head: &ScanHead = take(rest).ok_or(cut)?;
        in_range("the page's limit", head.limit.get() as usize, 1, MAX_BATCH)?;
        in_range("the shard", usize::from(head.shard.get()), 0, MAX_SHARDS - 1)?;
        if opcode == Opcode::Scan && head.cursor.get() > u32::MAX.into() {
            return Err(RequestError::OutOfRange {
                what: "the cursor",
                value: head.cursor.get(),
                min: 0,
                max: u32::MAX.into(),
            });
        }
        let prefix = take_bytes(rest, usize::from(head.prefix_len.get())).ok_or(cut)?;
        Ok(Self {
            shard: head.shard.get(),
            limit: head.limit.get(),
            cursor: head.cursor.get(),
            prefix,
        })
    }
}

impl ShardSession {
    fn decode(opcode: Opcode, rest: &mut &[u8]) -> Result<Self, RequestError> {
        let cut = RequestError::BodyLength(opcode, rest.len());
        let body: &SessionBody = take(rest).ok_or(cut)?;
        in_range("the shard", usize::from(body.shard.get()), 0, MAX_SHARDS - 1)?;
        if body.id.get() == 0 {
            return Err(RequestError::NoSession);
        }
        Ok(Self {
            id: body.id.get(),
            shard: body.shard.get(),
        })
    }
}

/// Key and value in the body of a `Put`, not checked against any limit. `None` when it is cut short.
#[inline]
pub fn put_parts(mut body: &[u8]) -> Option<(&[u8], &[u8])> {
    let key_len: &U16 = take(&mut body)?;
    let key = take_bytes(&mut body, usize::from(key_len.get()))?;
    Some((key, body))
}

fn read_only(txn: Txn<'_>) -> Result<Txn<'_>, RequestError> {
    let error = RequestError::InvalidStep("every step of a read-only transaction must be a get");
    txn.is_read_only().then_some(txn).ok_or(error)
}

fn last_key<'a>(rest: &mut &'a [u8], limits: &Limits) -> Result<&'a [u8], RequestError> {
    let key = std::mem::take(rest);
    check_key(key, limits)?;
    Ok(key)
}

fn key_len(key: &[u8]) -> u16 {
    u16::try_from(key.len()).expect("invariant: keys, prefixes and names below 64 KiB by limits")
}
