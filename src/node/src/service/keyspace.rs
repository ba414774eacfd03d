//! Shows the keys of one command to its function (`generation_commands::procedure::Keyspace`), on a shard. The caller has admitted them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use generation_commands::procedure::{Clock, EMPTY_KEY, Element, Held, Keyspace, Setting, stopped};
use generation_engine::collection::{self, Elements};
use generation_engine::{Held as Stored, Opened, Shard, Unit};
use generation_env::types::time::ShardTime;
use generation_proto::collection::Kind;
use generation_proto::txn::{Action, ExpireIf, Expiry, Step};

use super::atomic::{self, Lengths};

const _: () = assert!(
    Kind::List as u8 == collection::LIST
        && Kind::Hash as u8 == collection::HASH
        && Kind::SortedSet as u8 == collection::ZSET
        && Kind::ALL.len() == collection::LAST_KIND as usize,
    "the protocol names the engine's kinds"
);

/// The error for an edit outside a procedure. No command that reads makes one.
const READ_ONLY: &str = "ERR internal error: a read has tried to write";

/// Keys that are compared one by one.
const FEW_KEYS: usize = 8;

/// By which time a read leaves out the fields that have expired.
#[derive(Debug, Clone, Copy)]
pub(super) enum FieldTime {
    /// Committed shard time. A command that meets a field which is due by a later time has to run as a procedure.
    Logged,
    /// This replica's clock.
    Local,
    /// None: the read continues a reply, whose first part has found nothing to leave out.
    Frozen,
}

/// See the module.
pub(super) struct Keys<'a, 'k> {
    shard: &'a mut Shard,
    opened: &'a mut [Opened<'k>],
    /// The unit that edits belong to.
    unit: Option<&'a mut Unit>,
    /// For each key, the first place at which it stands. Empty if none stands twice.
    firsts: Vec<usize>,
    lengths: Lengths,
    time: ShardTime,
    field_time: FieldTime,
}

impl<'a, 'k> Keys<'a, 'k> {
    /// Keys that may only be read.
    pub(super) const fn new(
        shard: &'a mut Shard,
        opened: &'a mut [Opened<'k>],
        lengths: Lengths,
        time: ShardTime,
    ) -> Self {
        Self {
            shard,
            opened,
            unit: None,
            firsts: Vec::new(),
            lengths,
            time,
            field_time: FieldTime::Logged,
        }
    }

    /// The same keys, for a read by another time.
    pub(super) fn at(self, field_time: FieldTime) -> Self {
        Self { field_time, ..self }
    }

    /// Calls `run` with them as a part of a unit.
    #[inline]
    pub(super) fn edit(mut self, unit: &'a mut Unit, run: &mut dyn FnMut(&mut dyn Keyspace)) {
        let opened = &*self.opened;
        let is_first =
            |(place, key): (usize, &Opened<'_>)| opened[..place].iter().all(|other| other.name() != key.name());
        if opened.len() > FEW_KEYS || !opened.iter().enumerate().all(is_first) {
            let mut places = BTreeMap::new();
            let first = |(place, key): (usize, &Opened<'k>)| *places.entry(key.name()).or_insert(place);
            self.firsts = opened.iter().enumerate().map(first).collect();
        }
        self.unit = Some(unit);
        run(&mut self);
        if let Some(unit) = self.unit {
            self.opened.iter_mut().for_each(|key| unit.close(self.shard, key));
        }
    }

    #[inline]
    fn place(&self, key: usize) -> usize {
        self.firsts.get(key).copied().unwrap_or(key)
    }

    /// What a read of them needs beside. `seed` decides its random choices.
    pub(super) fn setting(&self, seed: u64) -> Setting {
        Setting {
            database: self.opened.first().map_or(0, |key| key.name().0),
            unix_ms: self.time.to_wall(self.time.now_ms),
            limits: self.lengths.limits,
            max_long_len: self.lengths.max_long_len,
            budget_bytes: u64::MAX,
            free_bytes: usize::MAX,
            seed,
        }
    }

    fn stored(&self, key: usize) -> Stored<'_> {
        let opened = self.opened.get(self.place(key));
        opened.map_or(Stored::Absent, |key| key.held(self.shard))
    }

    fn elements(&self, key: usize) -> Option<Elements<'_>> {
        match self.stored(key) {
            Stored::Collection(elements) => Some(elements),
            Stored::Absent | Stored::String(_) => None,
        }
    }

    /// Refuses to give the empty key a value.
    #[inline]
    fn check_writable(&self, key: usize) -> Result<(), String> {
        if self.opened[key].name().1.is_empty() {
            Err(EMPTY_KEY.to_owned())
        } else {
            Ok(())
        }
    }

    /// Runs one step of a transaction on a key.
    fn step(&mut self, key: usize, action: Action<'_>) -> Result<(), String> {
        let (database, key) = self.opened[key].name();
        let step = Step::new(key, action);
        let context = atomic::step_context(database, self.lengths, self.time);
        step.check(&self.lengths.limits).map_err(|error| stopped(&error))?;
        let unit = self.unit.as_mut().ok_or(READ_ONLY)?;
        let outcome = unit.step_beside(self.shard, self.opened, context, &step);
        match outcome.map_err(|limit| stopped(&limit))? {
            reason if reason.is_error() => Err(stopped(&reason.message())),
            _ => Ok(()),
        }
    }
}

impl Keyspace for Keys<'_, '_> {
    fn held(&self, key: usize) -> Held {
        match self.stored(key) {
            Stored::Absent => Held::Absent,
            Stored::String(string) => Held::String(string.len()),
            Stored::Collection(elements) => {
                let kind = Kind::from_code(elements.kind()).expect("invariant: the protocol names every kind");
                Held::Collection(kind, elements.size().count)
            }
        }
    }

    fn hash(&self, key: usize) -> Option<(u64, bool)> {
        match self.stored(key) {
            Stored::Absent => Some((0, false)),
            Stored::Collection(hash) if hash.kind() == collection::HASH => Some((hash.size().count, hash.is_marked())),
            Stored::Collection(_) | Stored::String(_) => None,
        }
    }

    fn clock(&self) -> Clock {
        let now_ms = self.time.now_ms.max(self.shard.shard_time_ms());
        let [passed_ms, due_ms] = match self.field_time {
            _ if self.unit.is_some() => [self.shard.field_time_ms(); 2],
            FieldTime::Logged => [self.shard.committed_time_ms(), now_ms],
            FieldTime::Local => [now_ms; 2],
            FieldTime::Frozen => [0; 2],
        };
        Clock {
            lead_ms: self.time.lead_ms(),
            passed_ms,
            due_ms,
        }
    }

    fn read(&self, key: usize, range: Range<usize>) -> Cow<'_, [u8]> {
        match self.stored(key) {
            Stored::String(string) => string.slice(range),
            Stored::Absent | Stored::Collection(_) => Cow::default(),
        }
    }

    fn footprint(&self, key: usize) -> (u64, bool) {
        let key_len = self.opened.get(key).map_or(0, |key| key.name().1.len());
        match self.stored(key) {
            Stored::Absent => (0, true),
            Stored::String(string) => (generation_engine::cost(key_len, string.len()), true),
            Stored::Collection(elements) => (elements.size().cost(key_len), elements.size().is_packed()),
        }
    }

    fn search(&self, key: usize, name: &[u8]) -> (u64, Option<&[u8]>) {
        let opened = self.opened.get(self.place(key));
        opened.map_or((0, None), |key| key.search(self.shard, name))
    }

    fn visit<'s>(
        &'s self,
        key: usize,
        ranks: Range<u64>,
        is_backwards: bool,
        visit: &mut dyn FnMut(&'s [u8], &'s [u8]) -> bool,
    ) {
        if let Some(elements) = self.elements(key) {
            elements.visit(ranks, is_backwards, visit);
        }
    }

    fn splice(&mut self, key: usize, kind: Kind, ranks: Range<u64>, added: &[Element<'_>]) -> Result<(), String> {
        self.check_writable(key)?;
        let place = self.place(key);
        let unit = self.unit.as_mut().ok_or(READ_ONLY)?;
        let spliced = unit.splice(self.shard, (&mut self.opened[place], kind as u8), &ranks, added);
        spliced.map_err(|limit| stopped(&limit))
    }

    fn stage(&mut self, element: Element<'_>, piece_bytes: usize) -> Result<bool, String> {
        Ok(self.unit.as_mut().ok_or(READ_ONLY)?.stage(element, piece_bytes))
    }

    fn share(&self, bytes: &[u8]) -> Option<Bytes> {
        let mut collections = (0..self.opened.len()).filter_map(|key| self.elements(key));
        collections
            .find_map(|elements| elements.share(bytes))
            .map(Bytes::from_owner)
    }

    fn write(&mut self, key: usize, offset: Option<u32>, value: &[u8]) -> Result<(), String> {
        let expiry = Expiry::Never;
        let pin = false;
        let action = offset.map_or(Action::Put { value, expiry, pin }, |offset| Action::SetRange {
            offset,
            value,
        });
        self.step(key, action)
    }

    fn pin_empty(&mut self, key: usize, until_ms: u64) -> Result<(), String> {
        let value = &[][..];
        let expiry = Expiry::At(until_ms);
        let pin = true;
        self.step(key, Action::Put { value, expiry, pin })
    }

    fn pin(&mut self, key: usize) -> Result<(), String> {
        let place = self.place(key);
        let unit = self.unit.as_mut().ok_or(READ_ONLY)?;
        let pinned = unit.pin(self.shard, &mut self.opened[place]);
        pinned.map_err(|limit| stopped(&limit))
    }

    fn expire(&mut self, key: usize, at_ms: u64) -> Result<(), String> {
        let expiry = Expiry::At(at_ms);
        let only = ExpireIf::Always;
        self.step(key, Action::Expire { expiry, only })
    }

    fn is_followed(&self, key: usize) -> bool {
        self.shard.is_followed(self.opened[key].name().0)
    }

    fn remove(&mut self, key: usize) -> Result<(), String> {
        let place = self.place(key);
        let unit = self.unit.as_mut().ok_or(READ_ONLY)?;
        let removed = unit.remove(self.shard, &mut self.opened[place]);
        removed.map_err(|limit| stopped(&limit))
    }

    fn copy(&mut self, from: usize, to: usize, is_move: bool) -> Result<(), String> {
        self.check_writable(to)?;
        let places = [self.place(from), self.place(to)];
        let unit = self.unit.as_mut().ok_or(READ_ONLY)?;
        // A key is its own copy.
        let Ok(keys) = self.opened.get_disjoint_mut(places) else {
            return Ok(());
        };
        unit.copy(self.shard, keys, is_move).map_err(|limit| stopped(&limit))
    }
}
