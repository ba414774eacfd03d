//! Names the commands and keys of a request, for diagnostics. A script uses the keys that it declares.

use std::ops::ControlFlow;

use generation_proto::collection::Load;
use generation_proto::txn::{Action, Step, Txn};
use generation_proto::{Limits, Opcode};

use super::program::{Item, Kind as UnitKind, Parsed, Program, take_string};
use crate::command::{Command, Kind};
use crate::script::Digest;

/// One key of one command.
#[derive(Debug, Clone, Copy)]
pub struct Use<'a> {
    /// The place of its unit in the procedure.
    pub unit: usize,
    /// Its database.
    pub database: u8,
    /// The command's name.
    pub command: &'static str,
    /// The SHA-1 of the command's script or library, or nothing.
    pub script: &'a [u8],
    /// Empty for a script without keys.
    pub key: &'a [u8],
    /// Whether the command may write.
    pub is_write: bool,
}

/// Visits the uses of a procedure's program in order, until `visit` breaks. What cannot be read is left out.
pub fn visit_uses(program: &[u8], visit: &mut dyn FnMut(Use<'_>) -> ControlFlow<()>) {
    visit_some_uses(program, (0, 1), visit);
}

/// [`visit_uses`] for the unit at `first` and for every `stride`th after it. The others are not read.
pub fn visit_some_uses(
    program: &[u8],
    (first, stride): (usize, usize),
    visit: &mut dyn FnMut(Use<'_>) -> ControlFlow<()>,
) {
    let chosen = units_of(program).enumerate().skip(first).step_by(stride);
    let _ = chosen
        .map_while(|(place, unit)| Some((place, Parsed::new(unit)?)))
        .try_for_each(|(place, unit)| visit_unit(place, &unit, visit));
}

/// Whether a procedure's program may write, as far as its commands tell.
pub fn may_write(program: &[u8]) -> bool {
    let mut stop_at_write = |used: Use<'_>| {
        if used.is_write {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    // A piece of a parcel cannot be read.
    units_of(program)
        .any(|unit| Parsed::new(unit).is_none_or(|unit| visit_unit(0, &unit, &mut stop_at_write).is_break()))
}

/// How many units a procedure's program has.
pub fn units_in(program: &[u8]) -> usize {
    units_of(program).count()
}

fn units_of(program: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut units = Program::parse(program).map_or(&[][..], |program| program.units);
    std::iter::from_fn(move || take_string(&mut units))
}

fn visit_unit(place: usize, unit: &Parsed<'_>, visit: &mut dyn FnMut(Use<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
    let limits = Limits {
        max_value_len: unit.rest.len(),
        ..Limits::default()
    };
    let mut base = Use {
        unit: place,
        database: unit.database,
        command: Command::Restore.spec().name,
        script: &[],
        key: &[],
        is_write: true,
    };
    let mut items = unit.rest;
    let mut spans = Vec::new();
    match unit.kind {
        UnitKind::Load => Load::decode(unit.rest, &limits)
            .iter()
            .try_for_each(|load| visit(Use { key: load.key, ..base })),
        UnitKind::Transaction => visit_steps(unit.rest, &limits, base, visit),
        UnitKind::Command | UnitKind::Block(_) => {
            while let Some(item) = Item::take(&mut items, &mut spans) {
                let found = match item {
                    Item::Command(args) => Command::of(args).ok().map(|command| (command, args)),
                    Item::Select(database) => {
                        base.database = database;
                        None
                    }
                    Item::Plain(_, step) => {
                        let command = command_of_step(&step, true).spec().name;
                        let key = step.key;
                        let is_write = step.writes();
                        visit(Use {
                            command,
                            key,
                            is_write,
                            ..base
                        })?;
                        None
                    }
                    Item::Steps(_, body) => {
                        visit_steps(body, &limits, base, visit)?;
                        None
                    }
                    Item::Reply(_) | Item::Move(_) => None,
                };
                let Some((command, args)) = found else { continue };
                let spec = command.spec();
                let own = Use {
                    command: spec.name,
                    script: if spec.kind == Kind::Script {
                        args.at(1).get(..Digest::LEN).unwrap_or(args.at(1))
                    } else {
                        &[]
                    },
                    is_write: spec.kind != Kind::Read && !matches!(command, Command::EvalShaRo | Command::FcallRo),
                    ..base
                };
                let mut keys = command.keys(args).peekable();
                if keys.peek().is_none() {
                    visit(own)?;
                }
                keys.try_for_each(|key| visit(Use { key, ..own }))?;
            }
            ControlFlow::Continue(())
        }
    }
}

fn visit_steps(
    body: &[u8],
    limits: &Limits,
    base: Use<'_>,
    visit: &mut dyn FnMut(Use<'_>) -> ControlFlow<()>,
) -> ControlFlow<()> {
    Txn::decode_spanning(body, limits).iter().try_for_each(|txn| {
        let command = command_of_transaction(*txn);
        txn.steps().try_for_each(|step| {
            let key = step.key;
            let is_write = step.action != Action::Get;
            visit(Use {
                command,
                key,
                is_write,
                ..base
            })
        })
    })
}

/// The command of a query's program, if it has one.
pub fn command_of_query(program: &[u8]) -> Option<&'static str> {
    let mut rest = program.get(1..).filter(|_| program[0] != 0)?;
    let mut spans = Vec::new();
    match Item::take(&mut rest, &mut spans)? {
        Item::Command(args) => Some(Command::of(args).ok()?.spec().name),
        Item::Select(_) | Item::Reply(_) | Item::Steps(..) | Item::Plain(..) | Item::Move(_) => None,
    }
}

/// The command that does what a transaction does, or `exec` if that takes several.
pub fn command_of_transaction(txn: Txn<'_>) -> &'static str {
    let is_single = txn.steps().nth(1).is_none();
    let mut commands = txn.steps().map(|step| command_of_step(&step, is_single));
    let common = commands.next().filter(|first| commands.all(|other| other == *first));
    common.unwrap_or(Command::Exec).spec().name
}

/// The command that consists of such steps.
const fn command_of_step(step: &Step<'_>, is_single: bool) -> Command {
    match step.action {
        Action::Get if is_single => Command::Get,
        Action::Get => Command::Mget,
        Action::Put { .. } if is_single => Command::Set,
        Action::Put { .. } => Command::Mset,
        Action::Delete => Command::Del,
        Action::Incr { .. } => Command::IncrBy,
        Action::Expire { .. } => Command::Pexpire,
        Action::Append { .. } => Command::Append,
        Action::SetRange { .. } => Command::SetRange,
        Action::Rename { .. } => Command::Rename,
    }
}

/// The command that does what an operation without a program does, if there is one.
pub fn command_of_operation(opcode: Opcode) -> Option<&'static str> {
    let command = match opcode {
        Opcode::Get => Command::Get,
        Opcode::Put => Command::Set,
        Opcode::Delete | Opcode::MultiDelete => Command::Del,
        Opcode::Incr => Command::IncrBy,
        Opcode::Touch => Command::Pexpire,
        Opcode::MultiGet => Command::Mget,
        Opcode::MultiPut => Command::Mset,
        Opcode::Keys | Opcode::Scan => Command::Scan,
        Opcode::Count => Command::DbSize,
        _ => return None,
    };
    Some(command.spec().name)
}
