//! Decides what a command becomes: a reply, an entry of the pipeline, a gather or a task.
//!
//! A *barrier* starts only when the connection's earlier commands are answered, and later ones wait for it. These are barriers: writes that
//! run key by key, what visits all shards, and what changes the identity or the protocol.

mod asked_role;
mod block;
mod bulk;
mod client;
mod cluster;
mod configure;
mod cross_slot;
mod functions;
mod gated;
mod handshake;
mod help;
mod labels;
mod modes;
mod native;
mod pubsub;
mod role;
mod scripts;
mod sentinel;
mod special;
mod tools;
mod tracking;
mod transaction;
mod watches;

use generation_commands::procedure::program::Unit;
use generation_commands::procedure::query::without_keys;
use generation_commands::procedure::transfer::Transfer;
use generation_proto::placement::Placement;
use generation_proto::txn::{Compare, Step, Test};

use self::client::Fetched;
pub(super) use self::client::{Client, Settings};
pub(super) use self::gated::is_held_at_gate;
use generation_proto::submission::Submission;

use super::barrier::Barrier;
use super::blocked::Blocked;
use super::gather::{self, Gather};
use super::host::Host;
use super::pipeline::{Class, Entry, MAX_DEPTH, NO_SLOT, Pipeline};
use super::pressure::LEAST_ARGUMENTS;
use super::queries;
use super::render::Render;
use super::route::{self, Form, Outline, Route};
use super::shared::Shared;
use super::tasks::Task;
use crate::command::{Command, Flags, Kind, Word, describe, selected};
use crate::parser::Args;
use crate::plan::{Each, Place, Plan, without_request};
use crate::value::{Error, Value};

const NO_AUTH: Error = Error::new("NOAUTH Authentication required.");

const CUT_OFF: Error = Error::new("MASTERDOWN This node cannot reach a majority of most shards: use another node");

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
        if self.client.modes.any() {
            return self.dispatch_in_modes(args);
        }
        self.dispatch_plainly(args)
    }

    #[inline]
    fn dispatch_plainly(&mut self, args: Args<'_>) -> Progress {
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
        self.conclude(progress)
    }

    /// Answers a command that was refused, and notes what the next one has to wait for.
    #[inline]
    fn conclude(&mut self, progress: Result<Progress, Error>) -> Progress {
        let progress = progress.unwrap_or_else(|error| self.reply(&error.into()));
        self.client.awaits_idle |= progress == Progress::Postponed;
        if progress != Progress::Postponed {
            self.client.fetched = Fetched::default();
        }
        progress
    }

    #[inline]
    fn count(&mut self, command: Command) {
        self.shared.introspection.count(command);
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
        let entry = Entry::of_request(request, render, Place::new(slot, database));
        match entry.class {
            Class::Read => self.pipeline.push(entry),
            Class::Write => self.push(entry, 1 << database),
        }
        Progress::Taken
    }

    /// Adds a procedure to the pipeline. One without a slot is a barrier, because it may turn out to use a key.
    pub(super) fn procedure(&mut self, unit: Unit, slot: u16, may_write: bool) -> Progress {
        let written = if may_write && slot != NO_SLOT {
            unit.databases
        } else {
            0
        };
        let entry = queries::procedure(unit, Place::new(slot, self.client.database), self.shared);
        if slot == NO_SLOT && !self.is_idle {
            return Progress::Postponed;
        }
        self.client.awaits_idle |= slot == NO_SLOT;
        self.push(entry, written);
        Progress::Taken
    }

    /// Adds the procedure of one command.
    fn command_procedure(&mut self, command: Command, args: Args<'_>, slot: u16) -> Progress {
        let unit = self.shared.unit(self.client.database, command, args);
        self.procedure(unit, slot, command.spec().kind == Kind::Write)
    }

    /// Runs what `make` gives key by key.
    fn gather(&mut self, is_barrier: bool, make: impl FnOnce(&mut Shared) -> Gather) -> Progress {
        if is_barrier && !self.is_idle {
            return Progress::Postponed;
        }
        self.client.awaits_idle |= is_barrier;
        let gather = make(self.shared);
        self.client.gathers.start(gather, self.pipeline, self.shared);
        Progress::Taken
    }

    #[cold]
    fn invalid(&mut self, error: Error, args: Args<'_>) -> Result<Progress, Error> {
        // A web page can make a browser send a request to this port, with commands in its body.
        if matches!(Word::new(args.at(0)).as_str(), "post" | "host:") {
            self.shared.counters.malformed += 1;
            return Ok(Progress::Quit);
        }
        self.shared.counters.unsupported += u64::from(Command::find(args.at(0)).is_none());
        self.client.transaction.mark_aborted();
        Err(error)
    }

    #[inline]
    fn command(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        if self.client.identity.is_none() && !command.has(Flags::ANONYMOUS) {
            return Err(NO_AUTH);
        }
        if self.client.subscriptions.any()
            && let Some(value) = self.while_subscribed(command, args)
        {
            return Ok(self.reply(&value));
        }
        if self.client.is_cluster()
            && let Some(progress) = self.redirect(command, args)
        {
            return Ok(progress);
        }
        if (self.shared.messages.gate().is_narrowed() || self.client.held_since.is_some())
            && self.is_held(command, args)?
        {
            return Ok(Progress::Postponed);
        }
        if let Some(block) = self.client.transaction.block_mut()
            && !command.has(Flags::ENDS_BLOCK)
        {
            let is_unsharded = self
                .shared
                .context
                .routing
                .placement
                .home(self.client.database)
                .is_some();
            let mut input = None;
            if self.shared.context.has_long_argument(args) {
                block.allow(args.len_bytes().min(self.shared.config.long_request_bytes));
                input = self.shared.frames.input.as_ref();
            }
            let room = (self.shared.config.max_request_bytes, !self.client.modes.is_tracking());
            block.add(command, (args, input), is_unsharded, room)?;
            return Ok(self.reply(&Value::Encoded(b"+QUEUED\r\n".into())));
        }
        if let Some(slot) = self.client.written_slot()
            && command.spec().kind == Kind::Write
            && command.spec().blocking.is_none()
        {
            return Ok(self.command_procedure(command, args, slot));
        }
        match command.spec().kind {
            Kind::Read | Kind::Write if args.len() > 2 && command.has_step_for_each_key() => {
                self.each_key(command, args)
            }
            Kind::Read | Kind::Write | Kind::Constant => self.data(command, args),
            Kind::Script if self.fetches(std::iter::once((command, args))) => Ok(Progress::Postponed),
            Kind::Script => {
                let mut unit = Unit::command(self.client.database);
                if command.calls_function() {
                    let (command, library) = self.function(command, args)?;
                    unit.add_function(command, args, library);
                } else {
                    unit.add_script(command, args, self.script(command, args)?);
                }
                let slot = self.common_slot(command.keys(args)).ok_or(Error::CROSS_SLOT)?;
                Ok(self.procedure(unit, slot, command.may_change()))
            }
            Kind::Server => self.server(command, args),
        }
    }

    /// Whether a command has to wait until the nodes' addresses are known.
    fn awaits_topology(&mut self) -> bool {
        self.client.is_throttled = !self.shared.discovery.is_known();
        self.client.is_throttled
    }

    /// The slot of all these keys of the selected database, if they have the same one.
    pub(super) fn common_slot<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Option<u16> {
        common_slot(&self.shared.context.routing.placement, self.client.database, keys)
    }

    #[inline]
    fn data(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        match Plan::new(command, args, self.shared.context)? {
            Plan::One(step, shape) if !self.shared.context.has_long_argument(args) => {
                let database = self.client.database;
                let placement = &self.shared.context.routing.placement;
                let slot = placement.slot_of(database, step.key);
                if matches!(command, Command::Rename | Command::RenameNx)
                    && placement.slot_of(database, args.at(2)) != slot
                {
                    return Err(Error::CROSS_SLOT);
                }
                // Only a procedure may use the reserve of a full database, and a worker that cannot take its lock exits.
                let is_workers = step.condition == Test::Absent && self.host.is_workers_key(database, step.key);
                let outline = Outline {
                    slot: Some(slot),
                    database,
                    form: if is_workers { Form::Unit } else { Form::Command },
                    steps: std::slice::from_ref(&step),
                    is_divisible: false,
                };
                match route::choose(outline, self.shared) {
                    Some(Route::Request(request, _)) => Ok(self.request(request, Render::Command(shape), slot)),
                    _ if step.key.is_empty() => Ok(self.reply(&without_request(&step, shape, Error::EMPTY_KEY))),
                    _ => Ok(self.command_procedure(command, args, slot)),
                }
            }
            Plan::Call(_) => self.call(command, args),
            // A load balancer checks its nodes with it.
            Plan::Reply(_) if command == Command::Ping && self.host.is_cut_off() => Err(CUT_OFF),
            Plan::Reply(value) => Ok(self.reply(&value)),
            plan => self.compound(command, args, plan),
        }
    }

    /// Starts a command on strings that is more than one short step.
    fn compound(&mut self, command: Command, args: Args<'_>, plan: Plan<'_>) -> Result<Progress, Error> {
        let database = self.client.database;
        let compares: Vec<_>;
        let (form, steps, render) = match plan {
            Plan::Many(ref steps, shape) => (Form::Command, &steps[..], Render::Command(shape)),
            Plan::IfAll(test, ref steps) => {
                let tested = steps.iter().filter(|_| test != Test::Always);
                compares = tested.map(|step| Compare { key: step.key, test }).collect();
                (Form::Transaction(&compares), &steps[..], Render::Succeeded)
            }
            _ => (Form::Unit, &[][..], Render::Succeeded),
        };
        let outline = Outline {
            slot: self.common_slot(command.keys(args)),
            database,
            form: if self.shared.context.has_long_argument(args) {
                Form::Unit
            } else {
                form
            },
            steps,
            is_divisible: matches!(plan, Plan::Many(..)),
        };
        match route::choose(outline, self.shared).ok_or(Error::CROSS_SLOT)? {
            Route::Request(request, slot) => Ok(self.request(request, render, slot)),
            Route::Procedure(slot) => Ok(self.command_procedure(command, args, slot)),
            Route::Gather => {
                if steps.iter().any(Step::writes) {
                    self.admit_divided_write(1 << database)?;
                }
                Ok(self.gather(gather::is_barrier(std::iter::once(steps)), |shared| {
                    let mut gather = Gather::new(None);
                    gather.add_plan(database, plan, shared);
                    gather
                }))
            }
        }
    }

    /// Starts a command with the same step for each key. Its steps are listed only if they may fit one transaction.
    #[inline(never)]
    fn each_key(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let database = self.client.database;
        let context = self.shared.context;
        let slot = self.common_slot(command.keys(args));
        let is_wide = args.len() > LEAST_ARGUMENTS;
        let is_usual = (slot.is_none() || is_wide) && !context.has_long_argument(args);
        let Some(each) = is_usual
            .then(|| Each::new(command, args, context))
            .flatten()
            .transpose()?
        else {
            return self.data(command, args);
        };
        let outline = Outline {
            slot,
            database,
            form: Form::Unit,
            steps: &[],
            is_divisible: each.condition.is_none(),
        };
        if let Route::Procedure(slot) = route::choose(outline, self.shared).ok_or(Error::CROSS_SLOT)? {
            return Ok(self.command_procedure(command, args, slot));
        }
        let writes = command.spec().kind == Kind::Write;
        if writes {
            self.admit_divided_write(1 << database)?;
        }
        let is_barrier = each.len > MAX_DEPTH || writes;
        if is_barrier && !self.is_idle {
            return Ok(Progress::Postponed);
        }
        self.client.awaits_idle |= is_barrier;
        self.client
            .gathers
            .start_keys(database, each, args, self.pipeline, self.shared);
        Ok(Progress::Taken)
    }

    /// Starts a command that runs as a function on its keys. One that blocks is a barrier.
    fn call(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let database = self.client.database;
        let context = self.shared.context;
        let mut slots = command
            .uses(args, database)
            .filter(|(_, key, _)| !key.is_empty())
            .map(|(database, key, _)| context.routing.placement.slot_of(database, key));
        let first = slots.next();
        if let Some(blocking) = command.spec().blocking
            && (first.is_some() || command.keys(args).next().is_some())
            && let Some(timeout) = blocking.timeout(args)
        {
            if !self.is_idle {
                return Ok(Progress::Postponed);
            }
            let owner = (self.client.id, database, self.client.streak);
            let mut blocked = Blocked::new((command, blocking), args, owner, timeout, self.shared)?;
            if let Some(native) = &self.client.native {
                blocked.ask_before_attempts(native.terms.waited, self.shared);
            }
            self.client.barrier = Barrier::Blocked(blocked);
            return Ok(Progress::Taken);
        }
        let Some(slot) = first else {
            let setting = context.setting(database, 0);
            let protocol = self.pipeline.protocol;
            return Ok(self.reply(&without_keys(command, args, setting, protocol)));
        };
        if let Some(other) = slots.find(|other| *other != slot) {
            return self.transfer(command, args, slot, other);
        }
        let place = Place::new(slot, database);
        let mut entry = queries::entry(command, args, place, self.pipeline.protocol, self.shared);
        let writes = command.spec().kind == Kind::Write;
        entry.may_batch = writes && command.never_pauses(args);
        self.push(entry, u16::from(writes) << database);
        Ok(Progress::Taken)
    }

    /// Starts a command whose keys are in several slots, if it takes a key to another database.
    #[cold]
    fn transfer(&mut self, command: Command, args: Args<'_>, from_slot: u16, to_slot: u16) -> Result<Progress, Error> {
        let database = self.client.database;
        let target = command.target(args).filter(|target| *target != database);
        let target = target.ok_or(Error::CROSS_SLOT)?;
        if !self.shared.config.spans_slots() {
            return Err(Error::OTHER_PLACEMENT);
        }
        if !self.is_idle {
            return Ok(Progress::Postponed);
        }
        let shard_of = |slot| self.shared.scheduler.shard_of(slot);
        if shard_of(from_slot) == shard_of(to_slot) {
            self.client.awaits_idle = true;
            return Ok(self.procedure(Unit::of_move(database, command, args), from_slot, true));
        }
        let from = Place::new(from_slot, database);
        let to = Place::new(to_slot, target);
        let transfer = Transfer::new(command, args, from, to, self.shared.draw_name())?;
        self.client.barrier = Barrier::Transfer(Box::new(transfer));
        Ok(Progress::Taken)
    }

    fn server(&mut self, command: Command, args: Args<'_>) -> Result<Progress, Error> {
        let value = match command {
            Command::Multi => {
                self.client.transaction.begin();
                Value::OK
            }
            Command::Exec => return self.exec(),
            Command::Watch => return self.watch(args),
            Command::Discard if self.client.transaction.block().is_none() => {
                return Err(Error::new("ERR DISCARD without MULTI"));
            }
            Command::Discard | Command::Unwatch => {
                self.client.transaction.clear();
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
            Command::Acl => self.acl(args)?,
            Command::LastSave => Value::count(self.shared.last_save_s()),
            Command::Latency => tools::latency(args)?,
            Command::Client => return self.client_command(args),
            Command::Describe => describe(args)?,
            Command::Role => return Ok(self.role_command()),
            Command::Sentinel => return self.sentinel(args),
            Command::Cluster | Command::Asking | Command::ReadOnly | Command::ReadWrite => {
                return self.cluster(command, args);
            }
            _ if !self.is_idle => return Ok(Progress::Postponed),
            _ if command.subscribes() => return self.change_subscriptions(command, args),
            Command::Function => return self.function_command(args),
            Command::Monitor => return self.monitor(),
            Command::Pubsub => return self.pubsub(args),
            Command::Wait | Command::WaitAof => self.wait(command, args)?,
            Command::DbSize | Command::Keys | Command::Scan | Command::Info
                if self.client.is_cluster() && self.awaits_topology() =>
            {
                return Ok(Progress::Postponed);
            }
            Command::Info if self.info_awaits_role(args) => return Ok(Progress::Postponed),
            Command::Hello if self.hello_awaits_role() => return Ok(Progress::Postponed),
            Command::Hello => return handshake::hello(self, args).map(|value| self.reply_as_new_identity(&value)),
            Command::Auth => return handshake::auth(self, args).map(|value| self.reply_as_new_identity(&value)),
            Command::Reset => {
                self.stop_monitoring();
                handshake::reset(self)
            }
            _ => {
                if command == Command::Config
                    && let Some(progress) = self.configure(args)?
                {
                    return Ok(progress);
                }
                let database = self.client.database;
                let policy = self.host.eviction_policy(self.client.database);
                let mut task = Task::new(command, args, (database, self.client.is_cluster()), policy, self.shared)?;
                task.admit(self.client.id, self.host)?;
                if command == Command::Info {
                    task.set_role(self.role(Some(args)));
                }
                self.client.barrier = Barrier::Task(Box::new(task));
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

/// The slot of all these keys of a database, if they have the same one.
#[inline]
pub(super) fn common_slot<'k>(
    placement: &Placement,
    database: u8,
    keys: impl Iterator<Item = &'k [u8]>,
) -> Option<u16> {
    only_slot(slots(placement, database, keys))
}

/// The one slot that all are; [`NO_SLOT`] if there is none.
fn only_slot(mut slots: impl Iterator<Item = u16>) -> Option<u16> {
    let first = slots.next().unwrap_or(NO_SLOT);
    slots.all(|slot| slot == first).then_some(first)
}
