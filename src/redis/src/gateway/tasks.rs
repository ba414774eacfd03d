//! Commands that visit all shards: `SCAN`, `KEYS`, `RANDOMKEY`, `DBSIZE`, `FLUSHDB`, `FLUSHALL`, `INFO`, `CONFIG` and `SLOWLOG`.
//!
//! Redis Cluster clients add up the keys and the counts of all masters, so on that port those cover the shards of the
//! master that this node is, or is listed as a replica of.
//!
//! A shard answers only a node that knows of its splits. A count during which this node has learnt of one is done
//! again, and a flush goes on in the new shards.

use std::time::Instant;

use bytes::BytesMut;
use generation_proto::cluster::{Verb, encode_setting};
use generation_proto::diagnostics::Topic;
use generation_proto::keyspace::KeyCounts;
use generation_proto::{Frame, Opcode, Operation, Reply};

use super::discovery::view::Role;
use super::flush::Flush;
use super::host::{Host, refusal};
use super::info::{self, Figures};
use super::listing::{Listing, UNREADABLE};
use super::settings;
use super::shared::Shared;
use super::slowlog::Slowlog;
use crate::command::Command;
use crate::notifications::KeyspaceEvents;
use crate::parser::Args;
use crate::scan::{ScanArgs, check_flush};
use crate::scheduler::{ConnectionId, Ending};
use crate::value::{Error, Value};

/// What a task needs next.
#[derive(Debug)]
pub(super) enum Advance {
    /// Requests with their shards, and their deadline.
    Calls(Vec<(u16, Frame)>, Instant),
    /// Its reply is `OK`, once all cores apply these flags.
    Confirm(KeyspaceEvents),
    Done(Value<'static>),
}

#[derive(Debug)]
enum Goal {
    List(Listing),
    Size,
    Flush(Flush),
    Info(Vec<&'static str>),
    Config(settings::Request),
    Flags {
        flags: KeyspaceEvents,
        /// The value that the controller is to record.
        setting: Option<String>,
    },
    /// With its reply, once that is known.
    Slowlog(Slowlog, Option<Value<'static>>),
}

#[derive(Debug)]
pub(super) struct Task {
    goal: Goal,
    database: u8,
    /// How many shards the cluster had when it began.
    known_shards: u16,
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
        let goal = match command {
            Command::Scan => Goal::List(Listing::scan(ScanArgs::new(args)?, (database, is_cluster), shared)?),
            Command::Keys => Goal::List(Listing::keys(args.at(1), (database, is_cluster), shared)?),
            Command::RandomKey => Goal::List(Listing::random(database, shared)?),
            Command::DbSize => Goal::Size,
            Command::FlushDb => check_flush(args).map(|()| Goal::Flush(Flush::new(Some(database))))?,
            Command::FlushAll => check_flush(args).map(|()| Goal::Flush(Flush::new(None)))?,
            Command::Info => Goal::Info(info::sections(args)),
            Command::Slowlog => Goal::Slowlog(Slowlog::new(args)?, None),
            _ => Goal::Config(settings::Request::new(args)?),
        };
        let mut task = Self::of(goal, shared);
        (task.database, task.figures) = (database, Figures::new(database, policy, is_cluster));
        Ok(task)
    }

    pub(super) fn of_listing(listing: Listing, shared: &Shared) -> Self {
        Self::of(Goal::List(listing), shared)
    }

    /// Has the controller record a `setting` of keyspace notifications, if there is one, and then has the flags
    /// confirmed.
    pub(super) fn of_flags(flags: KeyspaceEvents, setting: Option<String>, shared: &Shared) -> Self {
        Self::of(Goal::Flags { flags, setting }, shared)
    }

    fn of(goal: Goal, shared: &Shared) -> Self {
        Self {
            goal,
            database: 0,
            known_shards: shared.node.shards,
            calls: 0,
            error: None,
            has_written: false,
            counts: KeyCounts::default(),
            figures: Figures::new(0, String::new(), false),
        }
    }

    /// Sets the role that `INFO` reports.
    pub(super) fn set_role(&mut self, role: Role) {
        self.figures.role = role;
    }

    /// Has the node decide and log a flush.
    pub(super) fn admit(&self, id: ConnectionId, host: &mut dyn Host) -> Result<(), Error> {
        let verdict = match &self.goal {
            Goal::Flush(flush) if flush.is_of_all() => host.admit_flush(id, "FLUSHALL", None),
            Goal::Flush(_) => host.admit_flush(id, "FLUSHDB", Some(self.database)),
            _ => Ok(()),
        };
        verdict.map_err(|reason| refusal(&reason))
    }

    /// The memory that it holds, in bytes.
    pub(super) fn size(&self) -> usize {
        if let Goal::List(listing) = &self.goal {
            listing.size()
        } else {
            0
        }
    }

    /// Its first calls, unless it has begun.
    pub(super) fn begin(&mut self, shared: &mut Shared) -> Advance {
        let count = |shard, databases| (shard, Operation::Count { shard, databases });
        let shards = 0..shared.node.shards;
        let stats = (0, Operation::Stats);
        let mut body = BytesMut::new();
        let is_cluster = self.figures.is_cluster;
        let operations: Vec<_> = match &mut self.goal {
            _ if self.calls > 0 => Vec::new(),
            Goal::List(listing) => {
                let pages = listing.begin(shared);
                return self.proceed(pages, shared);
            }
            Goal::Size => {
                let shards = shared.listed_shards(self.database, is_cluster).into_iter();
                shards.map(|shard| count(shard, 1 << self.database)).collect()
            }
            Goal::Flush(flush) => {
                let requests = flush.begin(shared);
                return self.proceed(requests, shared);
            }
            Goal::Info(sections) if sections.contains(&"Keyspace") => {
                let shards = shards.filter(|shard| !is_cluster || shared.is_of_own_group(self.database, *shard));
                shards.map(|shard| count(shard, u16::MAX)).chain([stats]).collect()
            }
            Goal::Flags { setting: None, .. } => Vec::new(),
            Goal::Flags {
                setting: Some(value), ..
            } => {
                encode_setting(KeyspaceEvents::SETTING, value, &mut body);
                let verb = Verb::Configure;
                let body = &body[..];
                vec![(0, Operation::Cluster { verb, body })]
            }
            Goal::Info(_) | Goal::Config(_) => vec![stats],
            Goal::Slowlog(..) => vec![(0, Operation::Diagnostics(Topic::Requests))],
        };
        let frames = operations
            .into_iter()
            .map(|(shard, operation)| (shard, shared.frames.in_database(0, operation)));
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
            Vec::new()
        });
        self.proceed(next, shared)
    }

    /// Prepares to do a count again or to go on with a flush, if a shard was split meanwhile: its child may have keys
    /// that were missed.
    fn restart_after_split(&mut self, shared: &Shared) -> bool {
        let all = shared.node.shards;
        if std::mem::replace(&mut self.known_shards, all) == all {
            return false;
        }
        match &mut self.goal {
            Goal::Flush(_) => {}
            Goal::Size | Goal::Info(_) => self.counts = KeyCounts::default(),
            _ => return false,
        }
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
            return Advance::Calls(
                calls,
                if is_urgent {
                    shared.now
                } else {
                    shared.scheduler.deadline()
                },
            );
        }
        Advance::Done(match (&mut self.goal, self.error.take()) {
            (Goal::Info(sections), error) => {
                info::info(sections, &self.figures, error.is_none().then_some(&self.counts), shared)
            }
            (_, Some(error)) if self.has_written => error.after_partial_effect().into(),
            (_, Some(error)) => error.into(),
            (Goal::List(listing), _) => listing.reply(shared),
            (Goal::Flags { flags, .. }, _) => return Advance::Confirm(*flags),
            (Goal::Size, _) => Value::count(self.counts.0[usize::from(self.database)].keys),
            (Goal::Flush(_), _) => Value::OK,
            (Goal::Config(request), _) => request.reply(&self.figures, shared),
            (Goal::Slowlog(_, reply), _) => reply.take().unwrap_or(UNREADABLE.into()),
        })
    }

    /// Takes a result. Returns the requests that follow from it.
    fn executed(&mut self, shard: u16, reply: &Reply<'_>, shared: &mut Shared) -> Result<Vec<(u16, Frame)>, Error> {
        match (&mut self.goal, Opcode::from_code(reply.opcode)) {
            (Goal::List(listing), _) => listing.add(reply.body, shared),
            (Goal::Flags { .. }, _) => Ok(Vec::new()),
            (Goal::Flush(_), opcode) => {
                self.has_written |= opcode == Some(Opcode::DeletePrefix) && reply.meta.version != 0;
                Flush::executed(shard, reply, shared)
            }
            (Goal::Slowlog(command, value), _) => {
                *value = command.reply(reply.body, shared);
                Ok(Vec::new())
            }
            (_, Some(Opcode::Count)) => {
                let counts = KeyCounts::decode(reply.body).ok_or(UNREADABLE)?;
                for (sum, count) in self.counts.0.iter_mut().zip(counts.0) {
                    (sum.keys, sum.expiring) = (sum.keys + count.keys, sum.expiring + count.expiring);
                }
                Ok(Vec::new())
            }
            _ => {
                self.figures.read(reply.body);
                shared.introspection.report_usage(&shared.config.shared_state);
                Ok(Vec::new())
            }
        }
    }
}
