//! Collects the commands of a `MULTI` block, and at `EXEC` sends them along their [route].

use std::sync::Arc;

use bytes::Bytes;
use generation_commands::procedure::program::{Guard, Unit};
use generation_commands::procedure::query::without_keys;
use generation_proto::limits::MAX_TXN_STEPS;
use generation_proto::placement::Placement;
use generation_proto::txn::{Action, Compare, Relation, Step, Test};

use super::bulk::Bulk;
use super::handshake;
use super::watches::Watches;
use super::{Dispatcher, Progress, common_slot, only_slot, slots};
use crate::command::{Command, Flags, Kind, Stored, describe, selected};
use crate::gateway::gather::{self, Gather};
use crate::gateway::pipeline::{Entry, NO_SLOT, State};
use crate::gateway::queries;
use crate::gateway::render::{Piece, Render, render_block};
use crate::gateway::route::{self, Form, Outline, Route};
use crate::gateway::shared::Shared;
use crate::parser::Args;
use crate::plan::{Place, Plan, is_plain};
use crate::script::Script;
use crate::value::{Error, Protocol, Value};

/// Commands of a block after which its edits of collections are kept in [bulk](Bulk).
const BULK_AFTER: usize = 256;

/// `INFO` commands of one block.
const MAX_INFOS: usize = 16;

/// One command of a block that is being executed.
enum Part<'a> {
    /// With its database.
    Command(&'a Stored, u8, Plan<'a>),
    /// With its script or library, and the command that its leader runs.
    Script(&'a Stored, Arc<Script>, Command),
    /// A command about all keys of its database, or one that publishes.
    Keyspace(&'a Stored),
    Bulk(&'a Bulk),
    Select(u8),
    Reply(Value<'static>),
}

impl<'a> Part<'a> {
    fn steps(&self) -> &[Step<'a>] {
        match self {
            Self::Command(_, _, plan) => plan.steps().map_or(&[], |(steps, _)| steps),
            Self::Script(..) | Self::Keyspace(_) | Self::Bulk(_) | Self::Select(_) | Self::Reply(_) => &[],
        }
    }

    /// Whether it may write a key.
    fn may_write(&self) -> bool {
        match self {
            Self::Command(stored, ..) => stored.command.spec().kind == Kind::Write,
            Self::Script(_, _, command) => command.may_change(),
            Self::Keyspace(stored) => stored.command.has(Flags::FLUSHES),
            Self::Bulk(_) => true,
            Self::Select(_) | Self::Reply(_) => false,
        }
    }

    /// The database that its steps write, as a bit, or 0.
    fn written_by_steps(&self) -> u16 {
        match self {
            Self::Command(_, database, _) if self.steps().iter().any(Step::writes) => 1 << database,
            _ => 0,
        }
    }

    /// Whether it is only steps, or a reply that is known.
    fn is_steps(&self) -> bool {
        match self {
            Self::Command(_, _, plan) => matches!(plan, Plan::Reply(_)) || plan.steps().is_some(),
            Self::Script(..) | Self::Keyspace(_) | Self::Bulk(_) => false,
            Self::Select(_) | Self::Reply(_) => true,
        }
    }

    /// The slot of its keys, if it is a function that only reads, and they have the same one.
    fn slot_of_read(&self, placement: &Placement) -> Option<u16> {
        match self {
            Self::Command(Stored { command, args }, database, Plan::Call(_)) if command.spec().kind == Kind::Read => {
                common_slot(placement, *database, command.keys(args.args()))
            }
            _ => None,
        }
    }

    /// Adds it to a gather. It [is steps](Self::is_steps), or [a read of one slot](Self::slot_of_read).
    fn add_to(self, gather: &mut Gather, protocol: Protocol, shared: &mut Shared) {
        match (self.slot_of_read(&shared.context.routing.placement), self) {
            (Some(NO_SLOT), Self::Command(Stored { command, args }, database, _)) => {
                let reply = without_keys(*command, args.args(), shared.context.setting(database, 0), protocol);
                gather.add_plan(database, Plan::Reply(reply), shared);
            }
            (Some(slot), Self::Command(Stored { command, args }, database, _)) => {
                gather.add_read(queries::entry(
                    *command,
                    args.args(),
                    Place::new(slot, database),
                    protocol,
                    shared,
                ));
            }
            (_, Self::Command(_, database, plan)) => gather.add_plan(database, plan, shared),
            (_, Self::Reply(value)) => gather.add_plan(0, Plan::Reply(value), shared),
            (_, Self::Select(_)) => gather.add_plan(0, Plan::Reply(Value::OK), shared),
            (_, Self::Script(..) | Self::Keyspace(_) | Self::Bulk(_)) => {
                unreachable!("invariant: only a procedure runs it")
            }
        }
    }

    fn piece(&self) -> Piece {
        match self {
            Self::Command(_, _, Plan::Reply(value)) => Piece::Value(value.clone().into_owned()),
            Self::Command(_, _, plan) => {
                let (steps, shape) = plan.steps().expect("invariant: only steps make a transaction");
                Piece::Steps(shape, steps.len())
            }
            Self::Reply(value) => Piece::Value(value.clone()),
            Self::Select(_) => Piece::Value(Value::OK),
            Self::Script(..) | Self::Keyspace(_) | Self::Bulk(_) => unreachable!("invariant: only a procedure runs it"),
        }
    }
}

/// The commands between `MULTI` and `EXEC`.
#[derive(Debug, Default)]
pub(in crate::gateway) struct Block {
    commands: Vec<Stored>,
    /// The other commands, each run with the number of those that come before it.
    bulks: Vec<(usize, Bulk)>,
    /// It has selected a database.
    has_selected: bool,
    bytes: usize,
    /// The bytes that it may have beyond the limit, for its longest value.
    long_bytes: usize,
    /// A command was refused, so `EXEC` will be.
    is_aborted: bool,
    /// The positions of its `INFO` commands, and their replies so far. `EXEC` gets those first.
    infos: Vec<usize>,
    figures: Vec<Value<'static>>,
}

impl Block {
    pub(super) fn size(&self) -> usize {
        self.bytes
    }

    /// All its commands, if its connection tracks keys.
    pub(super) fn commands(&self) -> &[Stored] {
        &self.commands
    }

    /// Whether some command of it passes a test. An edit of collections stands for all that are kept in bulk.
    pub(super) fn has(&self, test: impl Fn(Command) -> bool) -> bool {
        self.commands.iter().any(|stored| test(stored.command)) || (!self.bulks.is_empty() && test(Command::Rpush))
    }

    pub(super) fn len(&self) -> usize {
        self.commands.len() + self.bulks.iter().map(|(_, bulk)| bulk.len()).sum::<usize>()
    }

    /// Takes the reply to its next `INFO`.
    pub(super) fn add_figures(&mut self, reply: Value<'static>) {
        self.figures.push(reply);
    }

    /// Makes room for a long value. A block has room for one.
    pub(super) fn allow(&mut self, len_bytes: usize) {
        self.long_bytes = self.long_bytes.max(len_bytes);
    }

    pub(super) const fn is_aborted(&self) -> bool {
        self.is_aborted
    }

    pub(super) fn mark_aborted(&mut self) {
        *self = Self {
            is_aborted: true,
            ..Self::default()
        };
    }

    /// Adds a command. With its `input`, its long arguments are not copied.
    pub(super) fn add(
        &mut self,
        command: Command,
        (args, input): (Args<'_>, Option<&Bytes>),
        is_unsharded: bool,
        (max_bytes, may_be_bulk): (usize, bool),
    ) -> Result<(), Error> {
        if !command.has(Flags::IN_BLOCKS) || (command.is_keyspace() && !is_unsharded) {
            self.mark_aborted();
            let cure = if command.is_keyspace() {
                " of a sharded database: see `generation database set N --unsharded`"
            } else {
                ""
            };
            let name = command.spec().name;
            return Err(format!("ERR Command '{name}' not allowed inside a transaction{cure}").into());
        }
        let before = self.commands.len();
        if before >= BULK_AFTER && may_be_bulk && input.is_none() && !self.has_selected && Bulk::takes(command, args) {
            if self.bulks.last().is_none_or(|(own, _)| *own != before) {
                self.bulks.push((before, Bulk::default()));
                self.bytes += size_of::<(usize, Bulk)>();
            }
            let last = self.bulks.last_mut().map(|(_, bulk)| bulk.add(command, args));
            self.bytes += last.unwrap_or(0);
        } else {
            let args = input.map_or_else(|| args.owned(), |input| args.kept_in(input));
            self.bytes += size_of::<Stored>() + args.size();
            self.commands.push(Stored { command, args });
            self.has_selected |= command == Command::Select;
        }
        if self.bytes > max_bytes + self.long_bytes {
            self.mark_aborted();
            return Err(format!(
                "ERR a transaction may have {max_bytes} bytes: split it, or raise `redis.max_request`"
            )
            .into());
        }
        if command == Command::Info {
            if self.infos.len() == MAX_INFOS {
                self.mark_aborted();
                return Err(format!("ERR a transaction may have {MAX_INFOS} INFO commands").into());
            }
            self.infos.push(before);
        }
        Ok(())
    }
}

impl Dispatcher<'_> {
    pub(super) fn watch(&mut self, args: Args<'_>) -> Result<Progress, Error> {
        let watched = self.client.transaction.watches().versions().take(1).map(|(key, _)| key);
        let slot = self.common_slot(watched.chain(args.from(1))).ok_or(Error::CROSS_SLOT)?;
        let database = self.client.database;
        let cx = self.shared.context;
        let watches = self.client.transaction.watches_mut();
        // The empty key never changes.
        let keys = args.from(1).filter(|key| !key.is_empty()).map(|key| cx.key(key));
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        watches.admit(database, &keys)?;
        let Some(longest) = keys.iter().map(|key| key.len()).max() else {
            return Ok(self.reply(&Value::OK));
        };
        let frames = &mut self.shared.frames;
        let mut entries = Vec::new();
        for keys in keys.chunks(MAX_TXN_STEPS.min(cx.limits.max_txn_len() / 2 / longest)) {
            let steps: Vec<_> = keys.iter().map(|key| Step::new(key, Action::Get)).collect();
            let frame = frames.unconfirmed(database, &steps, &cx.limits)?;
            let render = Render::Watch(keys.iter().map(|key| key.to_vec()).collect());
            entries.push(Entry::of_request(frame.into(), render, Place::new(slot, database)));
        }
        // The next command may be the one that needs the versions.
        self.client.awaits_idle = true;
        let mut gather = Gather::new(None);
        gather.add_entries(entries);
        Ok(self.gather(false, |_| gather))
    }

    pub(super) fn exec(&mut self) -> Result<Progress, Error> {
        let (block, watches) = self
            .client
            .transaction
            .take()
            .ok_or(Error::new("ERR EXEC without MULTI"))?;
        if block.is_aborted {
            return Err(Error::new(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        let commands = block.commands.iter();
        let progress = if self.fetches(commands.map(|stored| (stored.command, stored.args.args()))) {
            Progress::Postponed
        } else if let Some(&at) = block.infos.get(block.figures.len()) {
            self.server(Command::Info, block.commands[at].args.args())?;
            Progress::Postponed
        } else {
            self.run_block(&block, &watches)?
        };
        if progress == Progress::Postponed {
            self.client.transaction.restore(block, watches);
        }
        Ok(progress)
    }

    fn run_block(&mut self, block: &Block, watches: &Watches) -> Result<Progress, Error> {
        let commands = &block.commands;
        let mut figures = block.figures.iter().cloned();
        let slot = self.slot_of_block(block, watches);
        let mut database = self.client.database;
        let entries = self.pipeline.seqs().end;
        let mut parts = Vec::with_capacity(commands.len());
        let mut bulks = block.bulks.iter().peekable();
        for (count, stored) in (1..).zip(commands) {
            parts.push(match stored.command {
                Command::Info => Part::Reply(figures.next().expect("invariant: each has been answered")),
                _ => self.part(stored, &mut database),
            });
            if let Some((_, bulk)) = bulks.next_if(|(before, _)| *before == count) {
                parts.push(Part::Bulk(bulk));
            }
        }
        let progress = self.run_parts(parts, slot, watches)?;
        if progress == Progress::Taken && database != self.client.database {
            let added = self.pipeline.get(entries).map(|entry| &entry.state);
            if matches!(added, Some(State::Held(_) | State::HeldProcedure(_))) {
                // A block that is aborted selects nothing.
                self.client.transaction.begin_selecting(entries, database);
                self.client.awaits_idle = true;
            } else {
                self.client.database = database;
            }
        }
        Ok(progress)
    }

    /// The slot of all keys of a block, if they have the same one.
    pub(super) fn slot_of_block(&self, block: &Block, watches: &Watches) -> Option<u16> {
        let placement = &self.shared.context.routing.placement;
        let mut database = self.client.database;
        let watched = watches
            .versions()
            .take(1)
            .map(|(key, _)| placement.slot_of(watches.database(), key));
        let home = placement.home(database);
        let of_bulks = block.bulks.iter().flat_map(|(_, bulk)| bulk.slots());
        let of_bulks = of_bulks.map(|slot| home.unwrap_or(slot));
        let of_commands = block.commands.iter().filter_map(|Stored { command, args }| {
            if *command == Command::Select {
                database = selected(args.args()).unwrap_or(database);
            }
            let has_keys = !matches!(command.spec().kind, Kind::Constant | Kind::Server) || command.is_keyspace();
            has_keys.then(|| slots(placement, database, command.keys(args.args())))
        });
        only_slot(watched.chain(of_bulks).chain(of_commands.flatten()))
    }

    fn part<'a>(&mut self, stored: &'a Stored, database: &mut u8) -> Part<'a> {
        let command = stored.command;
        let args = stored.args.args();
        let part = match command {
            Command::Select => selected(args)
                .inspect(|selected| *database = *selected)
                .map(Part::Select),
            Command::Client => handshake::client(self, args).map(Part::Reply),
            Command::Describe => describe(args).map(Part::Reply),
            Command::Script => self.local_script_command(args).map(Part::Reply),
            Command::Unwatch => Ok(Part::Reply(Value::OK)),
            _ if command.is_keyspace() || command.publishes() => Ok(Part::Keyspace(stored)),
            Command::Acl => self.acl(args).map(Part::Reply),
            Command::LastSave => Ok(Part::Reply(Value::count(self.shared.last_save_s()))),
            Command::Fcall | Command::FcallRo => self
                .function(command, args)
                .map(|(command, library)| Part::Script(stored, library, command)),
            _ if command.spec().kind == Kind::Script => self
                .script(command, args)
                .map(|script| Part::Script(stored, script, command)),
            _ => {
                // Only a block of plain steps may span slots.
                let mut context = self.shared.context;
                context.has_partial_reads = false;
                Plan::new(command, args, context).map(|plan| Part::Command(stored, *database, plan))
            }
        };
        part.unwrap_or_else(|error| Part::Reply(error.into()))
    }

    fn run_parts(&mut self, parts: Vec<Part<'_>>, slot: Option<u16>, watches: &Watches) -> Result<Progress, Error> {
        let is_steps = parts.iter().all(Part::is_steps);
        let steps = || parts.iter().flat_map(Part::steps);
        let pieces = || parts.iter().map(Part::piece).collect::<Box<[_]>>();
        if is_steps && watches.is_empty() && steps().next().is_none() {
            return Ok(self.reply(&render_block(&pieces(), &[], 0)));
        }
        let placement = &self.shared.context.routing.placement;
        let stands_alone =
            |part: &Part<'_>| part.is_steps() || (slot.is_none() && part.slot_of_read(placement).is_some());
        let is_divisible = watches.is_empty() && parts.iter().all(stands_alone) && steps().all(is_plain);
        let mut databases = parts.iter().filter_map(|part| match part {
            Part::Command(_, database, _) if !part.steps().is_empty() => Some(*database),
            _ => None,
        });
        let watched = (!watches.is_empty()).then(|| watches.database());
        let database = watched.or_else(|| databases.next()).unwrap_or_default();
        let is_transaction = is_steps
            && self.client.written_slot().is_none()
            && databases.all(|other| other == database)
            && watches.guard() == Guard::None
            // Only a procedure checks that no watched key has come and gone.
            && watches.absences().next().is_none();
        let unchanged = watches
            .versions()
            .take_while(|_| is_transaction)
            .map(|(key, version)| Compare {
                key,
                test: Test::Version(Relation::Equal, version),
            });
        let compares: Vec<_> = unchanged.collect();
        let steps: Vec<_> = steps().take_while(|_| is_steps && slot.is_some()).copied().collect();
        let outline = Outline {
            slot,
            database,
            form: if is_transaction {
                Form::Transaction(&compares)
            } else {
                Form::Unit
            },
            steps: &steps,
            is_divisible,
        };
        match route::choose(outline, self.shared).ok_or(Error::CROSS_SLOT)? {
            Route::Request(request, slot) => Ok(self.request_in(database, request, Render::Block(pieces()), slot)),
            Route::Procedure(slot) => {
                Ok(self.procedure(self.unit(&parts, watches), slot, parts.iter().any(Part::may_write)))
            }
            Route::Gather => {
                self.admit_divided_write(parts.iter().fold(0, |written, part| written | part.written_by_steps()))?;
                Ok(self.gather_parts(parts))
            }
        }
    }

    fn gather_parts(&mut self, parts: Vec<Part<'_>>) -> Progress {
        let protocol = self.pipeline.protocol;
        self.gather(gather::is_barrier(parts.iter().map(Part::steps)), |shared| {
            let mut gather = Gather::new(Some(parts.len()));
            for part in parts {
                part.add_to(&mut gather, protocol, shared);
            }
            gather
        })
    }

    fn unit(&self, parts: &[Part<'_>], watches: &Watches) -> Unit {
        let mut unit = Unit::guarded_block(
            self.client.database,
            watches.database(),
            watches.versions(),
            watches.guard(),
        );
        if watches.absences().next().is_some() {
            unit.add_absences(watches.absences());
        }
        for part in parts {
            match part {
                Part::Command(stored, ..) if stored.args.shared().is_some() => {
                    unit.add_long(stored.command, stored.args.args(), stored.args.shared());
                }
                Part::Command(stored, ..) | Part::Keyspace(stored) => {
                    unit.add_command(stored.command, stored.args.args());
                }
                Part::Script(stored, library, command) if command.calls_function() => {
                    unit.add_function(*command, stored.args.args(), Arc::clone(library));
                }
                Part::Script(stored, script, command) => {
                    unit.add_script(*command, stored.args.args(), Arc::clone(script));
                }
                Part::Bulk(bulk) => unit.add_item(bulk.items()),
                Part::Select(database) => unit.add_select(*database),
                Part::Reply(value) => unit.add_reply(value, self.pipeline.protocol),
            }
        }
        unit
    }
}
