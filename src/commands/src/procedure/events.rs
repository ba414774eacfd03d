//! The keyspace events of writes. A command's [row](crate::command) names those of its function. Steps have theirs by their action, since
//! most of them reach a shard without their command.
//!
//! A leader adds a unit's events to its result if the procedure [asks](super::program::Asks) for them.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use generation_proto::Limits;
use generation_proto::collection::Kind;
use generation_proto::txn::{Action, Expiry, Outcome, Step, Txn, TxnReply};

use super::program::{self, Parsed, Program, UnitResult, take_string};
use crate::collections::{Access, Clock, Element, Held, Keyspace};
use crate::command::{Change, Command};
use crate::notifications::{Event, KeyspaceEvents, MISSING, READ, SILENT};
use crate::parser::Args;

/// The bytes of a unit's events and messages beyond which it gets no more events.
const MAX_BYTES: usize = 1 << 20;

/// Appends events to some records.
pub struct Log<'a> {
    records: &'a mut Vec<u8>,
    classes: KeyspaceEvents,
    unix_ms: u64,
    max_bytes: usize,
}

impl<'a> Log<'a> {
    /// A log of the events of these classes.
    pub const fn new(records: &'a mut Vec<u8>, classes: KeyspaceEvents, unix_ms: u64) -> Self {
        Self {
            records,
            classes,
            unix_ms,
            max_bytes: usize::MAX,
        }
    }

    /// The log of a unit, whose events must leave room for its reply.
    pub(super) fn of_unit(records: &'a mut Vec<u8>, limits: &Limits, unix_ms: u64) -> Self {
        Self {
            max_bytes: MAX_BYTES.min(limits.max_txn_len() / 4),
            ..Self::new(records, KeyspaceEvents::ALL, unix_ms)
        }
    }

    /// Adds a key that a script has read. Such keys take a quarter of its room at most, so that they leave some for the
    /// events.
    pub(super) fn add_read(&mut self, database: u8, key: &[u8]) {
        let has_room = self.records.len() + key.len() <= self.max_bytes / 4;
        let (database, key) = if has_room { (database, key) } else { (0, &[][..]) };
        let mut record = Vec::new();
        Event {
            database,
            class: READ,
            name: b"",
            key,
        }
        .encode(&mut record);
        if self.records.ends_with(&record) {
            return;
        }
        // One mark of missing keys is enough. It goes first, where it is found again.
        if has_room {
            self.records.extend(record);
        } else if !self.records.starts_with(&record) {
            self.records.splice(..0, record);
        }
    }

    /// Adds the events of a step that was done.
    pub fn add_step(&mut self, database: u8, step: &Step<'_>) {
        let now = self.unix_ms;
        let mut add = |class, name: &str, key| {
            self.add(Event {
                database,
                class,
                name: name.as_bytes(),
                key,
            });
        };
        match step.action {
            Action::Get => {}
            Action::Put { expiry, .. } => {
                add(b'$', "set", step.key);
                if matches!(expiry, Expiry::After(_) | Expiry::At(_)) {
                    add(b'g', "expire", step.key);
                }
            }
            Action::Delete => add(b'g', "del", step.key),
            Action::Incr { .. } => add(b'$', "incrby", step.key),
            Action::Append { .. } => add(b'$', "append", step.key),
            Action::SetRange { .. } => add(b'$', "setrange", step.key),
            Action::Expire {
                expiry: Expiry::At(at), ..
            } if at <= now => add(b'g', "del", step.key),
            Action::Expire {
                expiry: Expiry::Never, ..
            } => add(b'g', "persist", step.key),
            Action::Expire { .. } => add(b'g', "expire", step.key),
            Action::Rename { to, .. } if to == step.key => {}
            Action::Rename { to, .. } => {
                add(b'g', "rename_from", step.key);
                add(b'g', "rename_to", to);
            }
        }
    }

    /// Adds the events of a transaction that has these results.
    pub fn add_transaction(&mut self, database: u8, txn: Txn<'_>, reply: &TxnReply<'_>) {
        let steps = txn
            .then()
            .zip(&reply.results)
            .filter(|_| reply.succeeded && reply.abort.is_none());
        for (step, _) in steps.filter(|(_, result)| result.outcome == Outcome::Done) {
            self.add_step(database, &step);
        }
    }

    /// Adds the events of the first units of a procedure.
    pub fn add_procedure(&mut self, program: &[u8], mut results: &[u8], applied: usize, limits: &Limits) {
        let mut units = Program::parse(program).map_or(&[][..], |program| program.units);
        let pairs = std::iter::from_fn(|| {
            take_string(&mut units)
                .map(Parsed::new)
                .zip(UnitResult::take(&mut results))
        });
        for (unit, result) in pairs.take(applied) {
            match (unit, result) {
                (Some(unit), UnitResult::Transaction(body)) if matches!(unit.kind, program::Kind::Transaction) => {
                    if let (Ok(txn), Ok(reply)) = (Txn::decode_spanning(unit.rest, limits), TxnReply::decode(body)) {
                        self.add_transaction(unit.database, txn, &reply);
                    }
                }
                (_, UnitResult::Published { messages, .. }) => {
                    Event::decode_all(messages).for_each(|event| self.add(event));
                }
                _ => {}
            }
        }
    }

    /// Adds the events of a command that has made these changes to the keys that it uses.
    pub(super) fn add_command(
        &mut self,
        (command, args): (Command, Args<'_>),
        keys: &[(u8, &[u8], Access)],
        changes: &[Change],
    ) {
        let events: Vec<_> = command.events(args, changes).collect();
        let silent = changes
            .iter()
            .filter(|change| events.iter().all(|(place, ..)| *place != change.place));
        let named = events.iter().map(|(place, class, name)| (*place, *class as u8, *name));
        for (place, class, name) in named.chain(silent.map(|change| (change.place, SILENT, ""))) {
            if let Some(&(database, key, _)) = keys.get(place) {
                self.add(Event {
                    database,
                    class,
                    name: name.as_bytes(),
                    key,
                });
            }
        }
    }

    pub(super) fn add(&mut self, event: Event<'_>) {
        let is_wanted = match event.class {
            MISSING => true,
            SILENT => self.classes.has_collections(),
            class => self.classes.has(class),
        };
        if is_wanted && self.records.len() + event.key.len() <= self.max_bytes {
            event.encode(self.records);
        } else if is_wanted {
            let mut marker = Vec::new();
            Event {
                class: MISSING,
                name: b"",
                key: b"",
                ..event
            }
            .encode(&mut marker);
            if !self.records.ends_with(&marker) {
                self.records.extend(marker);
            }
        }
    }
}

/// The databases and keys that the scripts of a procedure with these results have read. An empty key stands for those
/// that are left out.
pub fn reads_of(mut results: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let records = std::iter::from_fn(move || UnitResult::take(&mut results)).filter_map(|result| match result {
        UnitResult::Published { messages, .. } => Some(messages),
        _ => None,
    });
    let reads = records.flat_map(Event::decode_all).filter(|event| event.class == READ);
    reads.map(|event| (event.database, event.key))
}

/// A key that a function has edited.
#[derive(Debug)]
struct Edit {
    /// Its position among the keys that were open.
    position: usize,
    key: Vec<u8>,
    was_present: bool,
    is_present: bool,
}

/// The keys that one function has edited, over all its slices.
#[derive(Debug, Default)]
pub(super) struct Edits(Vec<Edit>);

impl Edits {
    /// Calls `run` with a keyspace of these keys, and notes which it edits.
    pub(super) fn record(
        &mut self,
        keys: &[(u8, &[u8], Access)],
        keyspace: &mut dyn Keyspace,
        run: &mut dyn FnMut(&mut dyn Keyspace),
    ) {
        let mut recorder = Recorder {
            keys: keyspace,
            edited: Vec::new(),
        };
        run(&mut recorder);
        for &(position, was_present) in &recorder.edited {
            let Some((_, key, _)) = keys.get(position) else {
                continue;
            };
            let is_present = recorder.is_present(position);
            match self
                .0
                .iter_mut()
                .find(|edit| edit.position == position && edit.key == *key)
            {
                Some(edit) => edit.is_present = is_present,
                None => self.0.push(Edit {
                    position,
                    key: key.to_vec(),
                    was_present,
                    is_present,
                }),
            }
        }
    }

    /// What became of those among all keys of the command. `noted`: see [`crate::collections::Call::noted`].
    pub(super) fn changes(&self, keys: &[(u8, &[u8], Access)], noted: &[usize]) -> Vec<Change> {
        let changes = self
            .0
            .iter()
            .filter(|edit| edit.was_present || edit.is_present)
            .filter_map(|edit| {
                // A command with many keys has only some of them open at a time.
                let place = (edit.position..keys.len()).find(|place| keys[*place].1 == edit.key)?;
                Some(Change {
                    place,
                    is_present: edit.is_present,
                    is_noted: noted.contains(&place),
                })
            });
        changes.collect()
    }
}

/// A keyspace that notes which keys are edited.
struct Recorder<'a> {
    keys: &'a mut dyn Keyspace,
    /// Their positions, each with whether it was there before.
    edited: Vec<(usize, bool)>,
}

impl Recorder<'_> {
    fn is_present(&self, key: usize) -> bool {
        !matches!(self.keys.held(key), Held::Absent)
    }

    fn edit(&mut self, key: usize) -> &mut dyn Keyspace {
        if self.edited.iter().all(|(place, _)| *place != key) {
            self.edited.push((key, self.is_present(key)));
        }
        self.keys
    }
}

impl Keyspace for Recorder<'_> {
    fn held(&self, key: usize) -> Held {
        self.keys.held(key)
    }

    fn hash(&self, key: usize) -> Option<(u64, bool)> {
        self.keys.hash(key)
    }

    fn clock(&self) -> Clock {
        self.keys.clock()
    }

    fn read(&self, key: usize, range: Range<usize>) -> Cow<'_, [u8]> {
        self.keys.read(key, range)
    }

    fn footprint(&self, key: usize) -> (u64, bool) {
        self.keys.footprint(key)
    }

    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>) {
        self.keys.search(key, name)
    }

    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        visit: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool,
    ) {
        self.keys.visit(key, ranks, is_backwards, visit);
    }

    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), String> {
        self.edit(key).splice(key, kind, ranks, added)
    }

    fn stage(&mut self, element: Element<'_>, piece_bytes: usize) -> Result<bool, String> {
        self.keys.stage(element, piece_bytes)
    }

    fn share(&self, bytes: &[u8]) -> Option<Bytes> {
        self.keys.share(bytes)
    }

    fn write(&mut self, key: usize, offset: Option<u32>, bytes: &[u8]) -> Result<(), String> {
        self.edit(key).write(key, offset, bytes)
    }

    fn pin_empty(&mut self, key: usize, until_ms: u64) -> Result<(), String> {
        self.edit(key).pin_empty(key, until_ms)
    }

    fn pin(&mut self, key: usize) -> Result<(), String> {
        // A pin changes no value, so it has no event.
        self.keys.pin(key)
    }

    fn expire(&mut self, key: usize, at_ms: u64) -> Result<(), String> {
        self.edit(key).expire(key, at_ms)
    }

    fn is_followed(&self, key: usize) -> bool {
        self.keys.is_followed(key)
    }

    fn remove(&mut self, key: usize) -> Result<(), String> {
        self.edit(key).remove(key)
    }

    fn copy(&mut self, from: usize, to: usize, is_move: bool) -> Result<(), String> {
        if is_move {
            self.edit(from);
        }
        self.edit(to).copy(from, to, is_move)
    }
}
