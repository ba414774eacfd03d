//! Decides what a command becomes: a reply, an entry of the pipeline, a gather or a task.
//!
//! A *barrier* starts only when the connection's earlier commands are answered, and later ones wait for it. These are barriers: what runs
//! key by key, what spans shards, and what changes the identity or the protocol.

mod block;
mod cluster;
mod handshake;
mod pubsub;
mod scripts;
mod sentinel;
mod tools;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Instant;

use generation_proto::placement::Placement;
use generation_proto::txn::{Compare, Test};

use self::block::Block;
use self::scripts::AfterSharing;
use super::blocked::Blocked;
use super::calls::ConnectionId;
use super::events::Masters;
use super::gather::Gather;
use super::info;
use super::outbox::Publication;
use super::pipeline::{Entry, NO_SLOT, Pipeline};
use super::queries;
use super::render::Render;
use super::shared::{Host, Shared};
use super::tasks::Task;
use crate::command::{Command, Kind, Word, selected};
use crate::job::program::{Unit, Watch};
use crate::job::query::without_keys;
use crate::parser::Args;
use crate::plan::Plan;
use crate::submission::Submission;
use crate::value::{Error, Value};

/// Arguments of one command, and of all commands of a block.
pub(super) const MAX_ARGUMENTS: usize = 1 << 18;

const CHANGING: Error = Error::new("TRYAGAIN The command was not executed: the placement of its database is changing");

const CUT_OFF: Error = Error::new("MASTERDOWN This node cannot reach a majority of most shards: use another node");

/// The state that a client's commands build.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Client {
    pub(super) id: ConnectionId,
    /// Its id in replies, which is unique on the node.
    pub(super) number: u64,
    pub(super) remote: SocketAddr,
    pub(super) since: Instant,
    /// It is connected to the Redis Cluster port.
    pub(super) is_cluster: bool,
    /// It has sent `READONLY`, so its reads are not redirected.
    reads_anywhere: bool,
    /// It has authenticated under the user name `sentinel`.
    is_sentinel: bool,
    /// The memory of its subscriptions; 0 if it has none.
    pub(super) subscription_bytes: usize,
    /// `Some` if it subscribes to a Sentinel's events.
    pub(super) masters: Option<Box<Masters>>,
    /// Its messages that wait for earlier commands, in order, and the first entry that is not known to be out of their way.
    pub(super) publications: VecDeque<Publication>,
    pub(super) released: u64,
    /// The end of the entries that are messages for it. They wait there behind a reply that goes out in parts.
    pub(super) parked_end: u64,
    /// Its last command has asked other cores, which its connection has yet to count.
    pub(super) has_asked: bool,
    pub(super) last_command: Option<Command>,
    /// The command that is being timed, the end of its entries, and its start.
    pub(super) timed: Option<(Command, u64, Instant)>,
    pub(super) identity: Option<Rc<str>>,
    pub(super) anonymous_since: Instant,
    pub(super) database: u8,
    /// What `CLIENT SETNAME` and `CLIENT SETINFO` set: its name, and its library's name and version.
    pub(super) labels: [String; 3],
    pub(super) block: Option<Block>,
    /// The watched keys, which are all in one slot of one database.
    pub(super) watches: Vec<Watch>,
    pub(super) watched_database: u8,
    pub(super) gather: Option<Box<Gather>>,
    pub(super) task: Option<Box<Task>>,
    pub(super) blocked: Option<Box<Blocked>>,
    /// It waits for other nodes' script caches. That outlasts the connection.
    pub(super) sharing: Option<Box<AfterSharing>>,
    /// Other nodes have been asked for the scripts of its next command.
    pub(super) has_fetched: bool,
    /// The database that its last entry, a block, selects if it is executed.
    pub(super) selecting: Option<u8>,
    /// Its next command waits until all earlier ones are answered.
    pub(super) awaits_idle: bool,
    /// Its next command waits for the next tick: its credentials were refused, its database's placement is changing, or the nodes'
    /// addresses are not known yet.
    pub(super) is_throttled: bool,
    /// Since when its next command has waited for its database's placement to change.
    awaits_placement_since: Option<Instant>,
}

impl Client {
    pub(super) fn new(id: ConnectionId, number: u64, remote: SocketAddr, now: Instant) -> Self {
        Self {
            id,
            number,
            remote,
            since: now,
            is_cluster: false,
            reads_anywhere: false,
            is_sentinel: false,
            subscription_bytes: 0,
            masters: None,
            publications: VecDeque::new(),
            released: 0,
            parked_end: 0,
            has_asked: false,
            last_command: None,
            timed: None,
            identity: None,
            anonymous_since: now,
            database: 0,
            labels: Default::default(),
            block: None,
            watches: Vec::new(),
            watched_database: 0,
            gather: None,
            task: None,
            blocked: None,
            sharing: None,
            has_fetched: false,
            selecting: None,
            awaits_idle: false,
            is_throttled: false,
            awaits_placement_since: None,
        }
    }

    /// Whether a barrier is running.
    #[inline]
    pub(super) fn is_busy(&self) -> bool {
        self.gather.is_some() || self.task.is_some() || self.blocked.is_some() || self.sharing.is_some()
    }

    /// The memory that it holds, in bytes.
    pub(super) fn size(&self) -> usize {
        self.block.as_ref().map_or(0, Block::size)
            + self.gather.as_ref().map_or(0, |gather| gather.size())
            + self.task.as_ref().map_or(0, |task| task.size())
            + self.blocked.as_ref().map_or(0, |blocked| blocked.size())
            + self.watches.iter().map(|(key, _)| key.len()).sum::<usize>()
            + self.subscription_bytes
    }

    /// Drops its block, its watches and its barrier.
    pub(super) fn clear(&mut self) {
        (self.block, self.watches, self.gather, self.task) = Default::default();
    }

    /// Takes the reply to the block that is [selecting](Self::selecting) a database.
    #[cold]
    pub(super) fn end_selecting(&mut self, reply: &Value<'_>) {
        let was_executed = match reply {
            Value::Encoded(bytes) => matches!(bytes[..], [b'*', b'0'..=b'9', ..]),
            other => matches!(other, Value::Array(_)),
        };
        self.database = self.selecting.take().filter(|_| was_executed).unwrap_or(self.database);
    }

    /// Notes the versions of watched keys. The first `WATCH` of a key counts.
    pub(super) fn watch<'k>(&mut self, versions: impl Iterator<Item = (&'k Vec<u8>, u64)>) {
        for (key, version) in versions {
            if self.watches.iter().all(|(watched, _)| watched != key) {
                self.watches.push((key.clone(), version));
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Taken,
    /// It is a barrier, and is to be offered again.
    Postponed,
    /// It was the connection's last command.
    Quit,
}

pub(super) struct Dispatcher<'a> {
    pub(super) client: &'a mut Client,
    pub(super) pipeline: &'a mut Pipeline,
    pub(super) shared: &'a mut Shared,
    pub(super) host: &'a mut dyn Host,
    /// All earlier commands are answered.
    pub(super) is_idle: bool,
}

impl Dispatcher<'_> {
    #[inline]
    pub(super) fn dispatch(&mut self, args: Args<'_>) -> Progress {
        self.client.awaits_idle = false;
        if args.is_empty() {
            return Progress::Taken;
        }
        let progress = match Command::of(args) {
            Ok(command) => {
                let progress = self.command(command, args);
                if !matches!(progress, Ok(Progress::Postponed)) {
                    self.count(command);
                }
                progress
            }
            Err(error) => self.invalid(error, args),
        };
        let progress = progress.unwrap_or_else(|error| self.reply(&error.into()));
        self.client.awaits_idle |= progress == Progress::Postponed;
        self.client.has_fetched &= progress == Progress::Postponed;
        progress
    }

    #[inline]
    fn count(&mut self, command: Command) {
        self.shared.usage.count(command);
        self.client.last_command = Some(command);
        if self.client.timed.is_none() && command.spec().blocking.is_none() {
            self.client.timed = Some((command, self.pipeline.seqs().end, self.shared.now));
        }
    }

    pub(super) fn reply(&mut self, value: &Value<'_>) -> Progress {
        self.pipeline.push_reply(value);
        Progress::Taken
    }

    /// Adds a request to the pipeline.
    #[inline]
    pub(super) fn request(&mut self, request: Submission, render: Render, slot: u16) -> Progress {
        self.request_in(self.client.database, request, render, slot)
    }

    #[inline]
    pub(super) fn request_in(&mut self, database: u8, request: Submission, render: Render, slot: u16) -> Progress {
        self.pipeline.push(Entry::of_request(request, render, (slot, database)));
        Progress::Taken
    }

    /// Adds a job to the pipeline. One without a slot is a barrier, because it may turn out to use a key.
    pub(super) fn job(&mut self, unit: Unit, slot: u16) -> Result<Progress, Error> {
        let entry = Entry::of_job(unit, (slot, self.client.database))?;
        if slot == NO_SLOT && !self.is_idle {
            return Ok(Progress::Postponed);
        }
        self.client.awaits_idle |= slot == NO_SLOT;
        self.pipeline.push(entry);
        Ok(Progress::Taken)
    }

    /// Runs plans key by key, each in its database, as a barrier.
    pub(super) fn gather(&mut self, plans: Vec<(u8, Plan<'_>)>, is_block: bool) -> Result<Progress, Error> {
        if !self.shared.config.cross_slot {
            return Err(Error::CROSS_SLOT);
        }
        if !self.is_idle {
            return Ok(Progress::Postponed);
        }
        let Shared { frames, context, .. } = self.shared;
        self.client.gather = Some(Box::new(Gather::new(plans, is_block, frames, *context)));
        Ok(Progress::Taken)
    }

    #[cold]
    fn invalid(&mut self, error: Error, args: Args<'_>) -> Result<Progress, Error> {
        // A web page can make a browser send a request to this port, with commands in its body.
        if matches!(Word::new(args.at(0)).as_str(), "post" | "host:") {
            self.shared.counters.malformed += 1;
            return Ok(Progress::Quit);
        }
        self.shared.counters.unsupported += u64::from(Command::find(args.at(0)).is_none());
        self.client.block.iter_mut().for_each(Block::spoil);
        Err(error)
    }

    #[inline]
    fn command(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        if self.client.identity.is_none()
            && !matches!(command, Command::Auth | Command::Hello | Command::Quit | Command::Reset)
        {
            return Err(Error::new("NOAUTH Authentication required."));
        }
        if self.client.subscription_bytes > 0
            && let Some(value) = self.while_subscribed(command, args)
        {
            return Ok(self.reply(&value));
        }
        if self.client.is_cluster
            && let Some(progress) = self.redirect(command, args)
        {
            return Ok(progress);
        }
        let routing = &self.shared.context.routing;
        if (routing.changing != 0 || self.client.awaits_placement_since.is_some()) && self.awaits_placement(command)? {
            return Ok(Progress::Postponed);
        }
        if let Some(block) = &mut self.client.block
            && !matches!(
                command,
                Command::Exec | Command::Discard | Command::Quit | Command::Reset
            )
        {
            let is_unsharded = self
                .shared
                .context
                .routing
                .placement
                .home(self.client.database)
                .is_some();
            block.add(command, args, is_unsharded, self.shared.config.max_request_bytes)?;
            return Ok(self.reply(&Value::status("QUEUED")));
        }
        match command.spec().kind {
            Kind::Read | Kind::Write | Kind::Constant => self.data(command, args),
            Kind::Script if self.fetches(std::iter::once((command, args))) => Ok(Progress::Postponed),
            Kind::Script => {
                let mut unit = Unit::command(self.client.database);
                unit.add_script(command, args, self.script(command, args)?);
                self.job(unit, self.common_slot(command.keys(args)).ok_or(Error::CROSS_SLOT)?)
            }
            Kind::Server => self.server(command, args),
        }
    }

    /// Whether a command has to wait until it is known how its keys are placed.
    #[cold]
    fn awaits_placement(&mut self, command: Command) -> Result<bool, Error> {
        let has_keys = match command.spec().kind {
            Kind::Read | Kind::Write | Kind::Script => true,
            Kind::Constant | Kind::Server => matches!(command, Command::Exec | Command::Watch) || command.is_keyspace(),
        };
        let since = self.client.awaits_placement_since.take().unwrap_or(self.shared.now);
        if !has_keys || self.shared.context.routing.changing >> self.client.database & 1 == 0 {
            return Ok(false);
        }
        if since + self.shared.config.request_timeout <= self.shared.now {
            self.client.block.iter_mut().for_each(Block::spoil);
            if command == Command::Exec {
                self.client.clear();
            }
            return Err(CHANGING);
        }
        (self.client.awaits_placement_since, self.client.is_throttled) = (Some(since), true);
        Ok(true)
    }

    /// Whether a command has to wait until the nodes' addresses are known.
    fn awaits_topology(&mut self) -> bool {
        self.client.is_throttled = !self.shared.discovery.is_known();
        self.client.is_throttled
    }

    /// The slot of all these keys of the selected database, if they have the same one.
    pub(super) fn common_slot<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Option<u16> {
        only_slot(slots(
            &self.shared.context.routing.placement,
            self.client.database,
            keys,
        ))
    }

    #[inline]
    fn data(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let (database, limits) = (self.client.database, self.shared.context.limits);
        let slot_of = |this: &Self, key| this.shared.context.routing.placement.slot_of(database, key);
        match Plan::new(command, args, self.shared.context)? {
            Plan::One(step, shape) => {
                let slot = slot_of(self, step.key);
                if matches!(command, Command::Rename | Command::RenameNx) && slot_of(self, args.at(2)) != slot {
                    return Err(Error::CROSS_SLOT);
                }
                let steps = std::slice::from_ref(&step);
                let request = self.shared.frames.steps((slot, database), steps, &limits)?;
                Ok(self.request(request, Render::Command(shape), slot))
            }
            Plan::Many(steps, shape) => {
                let slot = self.common_slot(steps.iter().map(|step| step.key));
                match slot.map(|slot| (slot, self.shared.frames.steps((slot, database), &steps, &limits))) {
                    Some((slot, Ok(request))) => Ok(self.request(request, Render::Command(shape), slot)),
                    Some((slot, Err(_))) if self.shared.context.routing.placement.home(database).is_some() => {
                        let mut unit = Unit::command(database);
                        unit.add_command(args);
                        if self.exceeds_job(&unit, steps.len()) && self.shared.config.cross_slot {
                            return self.gather(vec![(database, Plan::Many(steps, shape))], false);
                        }
                        self.job(unit, slot)
                    }
                    Some((_, Err(error))) if !self.shared.config.cross_slot => Err(error),
                    _ => self.gather(vec![(database, Plan::Many(steps, shape))], false),
                }
            }
            Plan::IfAllAbsent(steps) => {
                let slot = self
                    .common_slot(steps.iter().map(|step| step.key))
                    .ok_or(Error::CROSS_SLOT)?;
                let absent: Vec<_> = steps
                    .iter()
                    .map(|step| Compare {
                        key: step.key,
                        test: Test::Absent,
                    })
                    .collect();
                if let Ok(frame) = self.shared.frames.transaction(database, &absent, &steps, &limits) {
                    return Ok(self.request(frame.into(), Render::Succeeded, slot));
                }
                let mut unit = Unit::command(database);
                unit.add_command(args);
                self.job(unit, slot)
            }
            Plan::AddFloat(key, _) => {
                let mut unit = Unit::command(database);
                unit.add_command(args);
                self.job(unit, slot_of(self, key))
            }
            Plan::Call(_) => self.call(command, args),
            // A load balancer checks its nodes with it.
            Plan::Reply(_) if command == Command::Ping && self.host.is_cut_off() => Err(CUT_OFF),
            Plan::Reply(value) => Ok(self.reply(&value)),
        }
    }

    /// Starts a command that runs as a function on its keys. One that blocks is a barrier.
    fn call(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let (database, context) = (self.client.database, self.shared.context);
        let mut slots = command
            .uses(args, database)
            .map(|(database, key, _)| context.routing.placement.slot_of(database, key));
        let Some(slot) = slots.next() else {
            return Ok(self.reply(&without_keys(command, args, context.setting(database, 0))));
        };
        if let Some(blocking) = command.spec().blocking
            && let Some(timeout) = blocking.timeout(args)
        {
            if !self.is_idle {
                return Ok(Progress::Postponed);
            }
            let owner = (self.client.id, database);
            self.client.blocked = Some(Blocked::new((command, blocking), args, owner, timeout, self.shared)?);
            return Ok(Progress::Taken);
        }
        if slots.any(|other| other != slot) {
            let has_one_database = command.uses(args, database).all(|(own, ..)| own == database);
            return Err(if has_one_database {
                Error::CROSS_SLOT
            } else {
                Error::OTHER_PLACEMENT
            });
        }
        let entry = queries::entry((command, args), (slot, database), self.pipeline.protocol, self.shared)?;
        self.pipeline.push(entry);
        Ok(Progress::Taken)
    }

    fn server(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let value = match command {
            Command::Multi => {
                self.client.block = Some(Block::default());
                Value::OK
            }
            Command::Exec => return self.exec(),
            Command::Watch => return self.watch(args),
            Command::Discard if self.client.block.is_none() => return Err(Error::new("ERR DISCARD without MULTI")),
            Command::Discard | Command::Unwatch => {
                self.client.clear();
                Value::OK
            }
            Command::Select => {
                self.client.database = selected(args)?;
                Value::OK
            }
            Command::Quit => {
                self.reply(&Value::OK);
                return Ok(Progress::Quit);
            }
            Command::Script => return self.script_command(args),
            Command::Publish | Command::Spublish => return self.publish(command, args),
            Command::Latency => tools::latency(args)?,
            Command::Client if !matches!(Word::new(args.at(1)).as_str(), "list" | "kill") => {
                handshake::client(self, args)?
            }
            Command::Describe => info::commands(args)?,
            Command::Role => sentinel::role(self.client.is_sentinel, self.shared),
            Command::Sentinel => return self.sentinel(args),
            Command::Cluster | Command::Asking | Command::ReadOnly | Command::ReadWrite => {
                return self.cluster(command, args);
            }
            _ if !self.is_idle => return Ok(Progress::Postponed),
            _ if command.subscribes() => return self.change_subscriptions(command, args),
            Command::Pubsub => return self.pubsub(args),
            Command::Client => return self.other_clients(args),
            Command::Wait | Command::WaitAof => self.wait(command, args)?,
            Command::DbSize | Command::Keys if self.client.is_cluster && self.awaits_topology() => {
                return Ok(Progress::Postponed);
            }
            Command::Hello => return handshake::hello(self, args).map(|value| self.reply_as_new_identity(&value)),
            Command::Auth => return handshake::auth(self, args).map(|value| self.reply_as_new_identity(&value)),
            Command::Reset => handshake::reset(self),
            _ => {
                let (database, policy) = (self.client.database, self.host.eviction_policy(self.client.database));
                let task = Task::new(command, args, (database, self.client.is_cluster), policy, self.shared)?;
                self.client.task = Some(Box::new(task));
                return Ok(Progress::Taken);
            }
        };
        Ok(self.reply(&value))
    }
}

/// The slots of some keys of a database. An unsharded one has its slot even without keys. Libraries pass a script the empty key for none.
fn slots<'k>(placement: &Placement, database: u8, keys: impl Iterator<Item = &'k [u8]>) -> impl Iterator<Item = u16> {
    let home = placement.home(database);
    let keys = keys.take_while(move |_| home.is_none()).filter(|key| !key.is_empty());
    home.into_iter().chain(keys.map(generation_proto::slot::slot_of))
}

/// The one slot that all are; [`NO_SLOT`] if there is none.
fn only_slot(mut slots: impl Iterator<Item = u16>) -> Option<u16> {
    let first = slots.next().unwrap_or(NO_SLOT);
    slots.all(|slot| slot == first).then_some(first)
}
