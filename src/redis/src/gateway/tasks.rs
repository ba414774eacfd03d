//! Commands that visit all shards: `SCAN`, `KEYS`, `RANDOMKEY`, `DBSIZE`, `FLUSHDB`, `FLUSHALL`, `INFO`, `CONFIG` and `SLOWLOG`.
//!
//! A `SCAN` cursor is a shard in the upper half and a position in the lower. Positions hold on every replica, so no state is kept.
//! An unsharded database is looked for in its own shard alone, and the upper half counts from there.
//!
//! Redis Cluster clients add up `DBSIZE` and `KEYS` of all masters, so on that port these cover the shards whose master this node is.

use std::time::Instant;

use generation_proto::diagnostics::Topic;
use generation_proto::glob::Glob;
use generation_proto::keyspace::KeyCounts;
use generation_proto::limits::MAX_PREFIX_STEP;
use generation_proto::prefix::{DeletePrefix, Deleted};
use generation_proto::reply::{Page, PageEntry};
use generation_proto::{Frame, Opcode, Operation, Reply, Scan};

use siphasher::sip::SipHasher13;

use super::calls::Ending;
use super::info::{self, Figures};
use super::settings;
use super::shared::Shared;
use super::slowlog::Slowlog;
use crate::command::Command;
use crate::parser::Args;
use crate::scan::{GLOB_STEPS, INVALID_CURSOR, ScanArgs, check_flush};
use crate::value::{Error, Value};

/// Keys in one page, and the pages that one `SCAN` reads to find its `COUNT`.
const PAGE_KEYS: usize = 1_024;
const PAGES_PER_SCAN: usize = 64;

const UNREADABLE: Error = Error::new("ERR internal error: a shard's reply cannot be read");

/// What a task needs next.
#[derive(Debug)]
pub(super) enum Advance {
    /// Requests with their shards, and their deadline.
    Calls(Vec<(u16, Frame)>, Instant),
    Done(Value<'static>),
}

#[derive(Debug)]
struct Listing {
    shards: Vec<u16>,
    /// How many shards the cluster had when those were chosen.
    known_shards: u16,
    cursor: u64,
    glob: Glob,
    /// As [`ScanArgs::kind`].
    kind: Option<u8>,
    /// For `RANDOMKEY`, which ends at its first key: whether it has yet to start again from the first shard.
    wraps: Option<bool>,
    /// How many more keys and pages to examine; `None` for `KEYS`.
    left: Option<(usize, usize)>,
    keys: Vec<Value<'static>>,
    bytes: usize,
}

#[derive(Debug)]
enum Goal {
    List(Listing),
    Size,
    /// By shard: the databases that are left, a bit for each.
    Flush(Vec<u16>),
    Info(Vec<&'static str>),
    Config(settings::Request),
    /// With its reply, once that is known.
    Slowlog(Slowlog, Option<Value<'static>>),
}

#[derive(Debug)]
pub(super) struct Task {
    goal: Goal,
    database: u8,
    /// The databases that a flush begins with in each shard.
    flushed: u16,
    /// The shards that can hold keys of that database.
    shards: Vec<u16>,
    /// Its calls in flight.
    calls: usize,
    error: Option<Error>,
    /// It has deleted some keys.
    has_written: bool,
    counts: KeyCounts,
    figures: Figures,
}

impl Task {
    pub(super) fn new(
        command: Command,
        args: Args<'_>,
        (database, is_cluster): (u8, bool),
        policy: String,
        shared: &Shared,
    ) -> Result<Self, Error> {
        let all = shared.node.shards;
        let mut shards = shards_of(database, shared);
        if is_cluster && matches!(command, Command::Keys | Command::DbSize) {
            let masters = shared.discovery.masters();
            let master = |shard| shared.discovery.master(shard, &masters).map(|(node, _)| node);
            shards.retain(|shard| master(*shard) == Some(shared.node.id));
        }
        let goal = match command {
            Command::Scan => Goal::List(Listing::scan(ScanArgs::new(args)?, shards.clone(), all)?),
            Command::Keys => Goal::List(Listing::new(
                ScanArgs::of_pattern(Glob::new(args.at(1))?),
                shards.clone(),
                all,
            )),
            Command::RandomKey => Goal::List(Listing::random(shards.clone(), shared)?),
            Command::DbSize => Goal::Size,
            Command::FlushDb => check_flush(args).map(|()| Goal::Flush(vec![1 << database; all.into()]))?,
            // The counts will tell.
            Command::FlushAll => check_flush(args).map(|()| Goal::Flush(vec![0; all.into()]))?,
            Command::Info => Goal::Info(info::sections(args)),
            Command::Slowlog => Goal::Slowlog(Slowlog::new(args)?, None),
            _ => Goal::Config(settings::Request::new(args)?),
        };
        Ok(Self {
            flushed: u16::from(matches!(command, Command::FlushDb)) << database,
            goal,
            database,
            shards,
            calls: 0,
            error: None,
            has_written: false,
            counts: KeyCounts::default(),
            figures: Figures::new(policy, is_cluster),
        })
    }

    /// The memory that it holds, in bytes.
    pub(super) fn size(&self) -> usize {
        if let Goal::List(listing) = &self.goal {
            listing.bytes
        } else {
            0
        }
    }

    /// Its first calls, unless it has begun.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Advance {
        let count = |shard, databases| (shard, 0, Operation::Count { shard, databases });
        let (shards, stats) = (0..shared.node.shards, (0, 0, Operation::Stats));
        let operations: Vec<_> = match &self.goal {
            _ if self.calls > 0 || self.shards.is_empty() => Vec::new(),
            Goal::List(listing) => {
                let page = listing.request(self.database, shared);
                return self.proceed(vec![page], shared);
            }
            Goal::Size => self
                .shards
                .iter()
                .map(|&shard| count(shard, 1 << self.database))
                .collect(),
            Goal::Flush(left) if left[0] == 0 => shards.map(|shard| count(shard, u16::MAX)).collect(),
            Goal::Flush(_) => self
                .shards
                .iter()
                .map(|&shard| (shard, self.database, deletion(shard, 0)))
                .collect(),
            Goal::Info(sections) if sections.contains(&"Keyspace") => {
                shards.map(|shard| count(shard, u16::MAX)).chain([stats]).collect()
            }
            Goal::Info(_) | Goal::Config(_) => vec![stats],
            Goal::Slowlog(..) => vec![(0, 0, Operation::Diagnostics(Topic::Requests))],
        };
        let frames = operations
            .into_iter()
            .map(|(shard, database, operation)| (shard, shared.frames.in_database(database, operation)));
        let frames = frames.collect();
        self.proceed(frames, shared)
    }

    /// Handles a call that was executed or refused.
    pub(super) fn ended(&mut self, shard: u16, reply: &Reply<'_>, ending: Ending, shared: &mut Shared) -> Advance {
        self.calls -= 1;
        let next = match ending {
            Ending::Refused(error) | Ending::TimedOut(error) => Err(error),
            _ => self.executed(shard, reply, shared),
        };
        let next = next.unwrap_or_else(|error| {
            self.error.get_or_insert(error);
            None
        });
        self.proceed(next.into_iter().collect(), shared)
    }

    /// Prepares to do a flush again, if a shard was split meanwhile: its child may have keys that the flush has missed.
    fn restart_after_split(&mut self, shared: &Shared) -> bool {
        let all = shared.node.shards;
        let Goal::Flush(left) = &mut self.goal else {
            return false;
        };
        if left.len() == usize::from(all) {
            return false;
        }
        *left = vec![self.flushed; all.into()];
        self.shards = shards_of(self.database, shared);
        true
    }

    fn proceed(&mut self, calls: Vec<(u16, Frame)>, shared: &mut Shared) -> Advance {
        self.calls += calls.len();
        if self.calls == 0 && self.error.is_none() && self.restart_after_split(shared) {
            return self.begin(shared);
        }
        if self.calls > 0 {
            // Libraries send INFO when they connect, so it does not wait for a shard that is unavailable.
            let is_urgent = matches!(self.goal, Goal::Info(_));
            return Advance::Calls(calls, if is_urgent { shared.now } else { shared.deadline });
        }
        Advance::Done(match (&mut self.goal, self.error.take()) {
            (Goal::Info(sections), error) => {
                info::info(sections, &self.figures, error.is_none().then_some(&self.counts), shared)
            }
            (_, Some(error)) if self.has_written => error.after_partial_effect().into(),
            (_, Some(error)) => error.into(),
            (Goal::List(listing), _) if listing.wraps.is_some() => listing.keys.pop().unwrap_or(Value::Nil),
            (Goal::List(listing), _) => {
                let keys = Value::Array(std::mem::take(&mut listing.keys));
                match listing.left {
                    Some(_) => Value::Array(vec![Value::bulk(listing.cursor.to_string()), keys]),
                    None => keys,
                }
            }
            (Goal::Size, _) => Value::count(self.counts.0[usize::from(self.database)].keys),
            (Goal::Flush(_), _) => Value::OK,
            (Goal::Config(request), _) => request.reply(&self.figures, shared),
            (Goal::Slowlog(_, reply), _) => reply.take().unwrap_or(UNREADABLE.into()),
        })
    }

    /// Takes a result. Returns the request that follows from it.
    fn executed(&mut self, shard: u16, reply: &Reply<'_>, shared: &mut Shared) -> Result<Option<(u16, Frame)>, Error> {
        match (&mut self.goal, Opcode::from_code(reply.opcode)) {
            (Goal::List(listing), _) => {
                let has_more = listing.follow_split(self.database, shared) || listing.add_page(reply.body, shared)?;
                Ok(has_more.then(|| listing.request(self.database, shared)))
            }
            (Goal::Flush(left), opcode) => {
                self.has_written |= opcode == Some(Opcode::DeletePrefix) && reply.meta.version != 0;
                let (left, mut cursor) = (&mut left[usize::from(shard)], 0);
                if opcode == Some(Opcode::Count) {
                    let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
                    *left = counts
                        .0
                        .iter()
                        .rev()
                        .fold(0, |mask, count| (mask << 1) | u16::from(count.keys > 0));
                } else if let Some(next) = Deleted::decode(reply.body).map_err(|_| UNREADABLE)?.next {
                    cursor = next;
                } else {
                    *left &= *left - 1;
                }
                let database = left.trailing_zeros() as u8;
                Ok((*left != 0).then(|| (shard, shared.frames.in_database(database, deletion(shard, cursor)))))
            }
            (Goal::Slowlog(command, value), _) => {
                *value = command.reply(reply.body, shared);
                Ok(None)
            }
            (_, Some(Opcode::Count)) => {
                let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
                for (sum, count) in self.counts.0.iter_mut().zip(counts.0) {
                    (sum.keys, sum.expiring) = (sum.keys + count.keys, sum.expiring + count.expiring);
                }
                Ok(None)
            }
            _ => {
                self.figures.read(reply.body);
                shared.report_usage();
                Ok(None)
            }
        }
    }
}

/// The shards that can hold keys of a database.
fn shards_of(database: u8, shared: &Shared) -> Vec<u16> {
    let home = shared.home_shard(database);
    home.map_or_else(|| (0..shared.node.shards).collect(), |shard| vec![shard])
}

const fn deletion(shard: u16, cursor: u64) -> Operation<'static> {
    Operation::DeletePrefix(DeletePrefix {
        shard,
        dry_run: false,
        limit: MAX_PREFIX_STEP,
        cursor,
        prefix: &[],
    })
}

impl Listing {
    fn new(args: ScanArgs, shards: Vec<u16>, known_shards: u16) -> Self {
        Self {
            shards,
            known_shards,
            cursor: args.cursor,
            glob: args.glob,
            kind: args.kind,
            wraps: None,
            left: None,
            keys: Vec::new(),
            bytes: 0,
        }
    }

    fn scan(args: ScanArgs, shards: Vec<u16>, known_shards: u16) -> Result<Self, Error> {
        if args.cursor >> 32 >= shards.len() as u64 {
            return Err(INVALID_CURSOR);
        }
        Ok(Self {
            left: Some((args.count, PAGES_PER_SCAN)),
            ..Self::new(args, shards, known_shards)
        })
    }

    fn random(shards: Vec<u16>, shared: &Shared) -> Result<Self, Error> {
        let drawn = SipHasher13::new_with_key(&shared.node.script_seed.to_le_bytes())
            .hash(&shared.counters.commands.to_le_bytes());
        Ok(Self {
            cursor: drawn % ((shards.len() as u64) << 32),
            wraps: Some(true),
            ..Self::new(ScanArgs::of_pattern(Glob::new(b"*")?), shards, shared.node.shards)
        })
    }

    fn request(&self, database: u8, shared: &mut Shared) -> (u16, Frame) {
        let scan = Scan {
            shard: self.shards[(self.cursor >> 32) as usize],
            limit: self
                .left
                .map_or(self.wraps.map_or(PAGE_KEYS, |_| 1), |(keys, _)| keys.min(PAGE_KEYS)) as u32,
            cursor: self.cursor & u64::from(u32::MAX),
            prefix: &self.glob.prefix(),
        };
        (scan.shard, shared.frames.in_database(database, Operation::Scan(scan)))
    }

    /// Takes on the shards that were split off since the last page. Returns whether the page at hand is to be asked for again.
    fn follow_split(&mut self, database: u8, shared: &Shared) -> bool {
        let known = std::mem::replace(&mut self.known_shards, shared.node.shards);
        if known == shared.node.shards {
            return false;
        }
        if let Some(home) = shared.home_shard(database) {
            // Its keys may have moved, and positions hold in both shards.
            self.shards = vec![home];
        } else if self.left.is_some() {
            self.shards.extend(known..shared.node.shards);
        } else {
            // `KEYS` lists no key twice.
            self.shards.extend(known..shared.node.shards);
            (self.keys, self.bytes, self.cursor) = (Vec::new(), 0, 0);
        }
        true
    }

    /// Returns whether another page is needed.
    fn add_page(&mut self, body: &[u8], shared: &Shared) -> Result<bool, Error> {
        let (page, entries) = Page::decode(body).map_err(|_| UNREADABLE)?;
        let mut steps = GLOB_STEPS;
        for entry in entries {
            let PageEntry { key, value, .. } = entry.map_err(|_| UNREADABLE)?;
            if self.kind.is_none_or(|kind| kind == value.first().copied().unwrap_or(0))
                && self.glob.matches(key, &mut steps)?
            {
                self.bytes += key.len() + size_of::<Value<'_>>();
                self.keys.push(Value::bulk(key));
            }
        }
        let shard = (self.cursor >> 32) + u64::from(page.done);
        let is_last = shard == self.shards.len() as u64;
        self.cursor = if is_last {
            0
        } else {
            (shard << 32) | if page.done { 0 } else { page.next }
        };
        if let Some(wraps) = &mut self.wraps {
            return Ok(self.keys.is_empty() && (!is_last || std::mem::take(wraps)));
        }
        let limit = shared.config.max_output_bytes;
        match &mut self.left {
            None if self.bytes > limit => {
                Err(format!("ERR the reply would be longer than {limit} bytes; use SCAN").into())
            }
            None => Ok(!is_last),
            Some((keys, pages)) => {
                (*keys, *pages) = (keys.saturating_sub(page.count as usize), *pages - 1);
                Ok(!is_last && *keys > 0 && *pages > 0 && self.bytes <= limit)
            }
        }
    }
}
