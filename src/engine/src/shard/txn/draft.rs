//! Runs a transaction's comparisons and steps on a *draft*: a private view of the keys that it uses.
//!
//! The draft has one *row* for each key, which is loaded on first use and updated by later steps. It never changes the
//! shard. The caller checks the limits and then writes the rows, or drops the draft to abort.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;

use generation_mutants::mutants::{Mutant, active};
use generation_proto::txn::{
    Abort, Action, Body as Program, Compare, ExpireIf, Expiry, Outcome as StepOutcome, Relation, ReplyWriter, Step,
    StepResult, Test,
};

use crate::arena::Ref;
use crate::atomic::answer::bare_len;
use crate::atomic::effects::{Origin, Unchanged};
use crate::atomic::{Answer, Bounds};
use crate::collection::pages::{FLAT_BYTES, Pages, Text};
use crate::collection::{Elements, Size};
use crate::command::Victim;
use crate::config::{MAX_STRING_BYTES, MAX_VALUE_BYTES};
use crate::shard::closed_undo::Name;
use crate::shard::committed::Committed;
use crate::shard::{MAX_EXPIRY_MS, Shard, parse_counter};
use crate::version::Version;

/// Number of rows that are searched linearly. Later rows are indexed by hash.
const FEW_ROWS: usize = 32;

/// A key's entry after the steps that have run so far.
#[derive(Debug)]
pub(crate) struct Entry<'a> {
    pub(in crate::shard) value: Value<'a>,
    pub(in crate::shard) version: Version,
    pub(in crate::shard) expires_at_ms: u64,
    pub(in crate::shard) pinned: bool,
}

impl Entry<'_> {
    /// Creates the draft's view of an entry in the store, without copying its value.
    #[inline]
    fn stored(shard: &Shard, entry: Ref) -> Self {
        let view = shard.store.view(entry);
        Self {
            value: if view.is_collection {
                Value::own(view.stored()[0], Size::of_stored(view.stored()))
            } else {
                Value::Stored
            },
            version: view.version,
            expires_at_ms: view.expires_at_ms,
            pinned: shard.store.is_pinned(entry),
        }
    }

    /// Creates the draft's view of a committed entry that comes from the undo logs. A short string is copied, and a
    /// long one shares its pages.
    #[cold]
    fn committed(committed: Committed<'_>) -> Option<Self> {
        let Committed::String(text, stamp) = committed else {
            return None;
        };
        Some(Self {
            value: match text {
                Text::Flat(string) => Value::new(string.to_vec()),
                Text::Paged(pages) => Value::Patched(Box::new(Patched {
                    pages: pages.clone(),
                    origin: Origin::Own,
                    patches: Vec::new(),
                })),
            },
            version: stamp.version,
            expires_at_ms: stamp.lifetime.expires_at_ms,
            pinned: stamp.lifetime.is_pinned,
        })
    }
}

/// The value of an entry in a draft.
#[derive(Debug)]
pub(crate) enum Value<'a> {
    /// The string that the store holds for this key, unchanged.
    Stored,
    /// A new string, with the lengths at its start and end that are unchanged since before the transaction.
    String(Cow<'a, [u8]>, Unchanged),
    /// A long string that shares pages with its origin.
    Patched(Box<Patched<'a>>),
    /// A collection.
    Collection(Box<Contents<'a>>),
}

/// A long string that was edited page by page, or moved from another key.
#[derive(Debug)]
pub(crate) struct Patched<'a> {
    /// The resulting string.
    pub(in crate::shard) pages: Pages,
    /// The string to which `patches` apply. Another key is identified by its row.
    pub(in crate::shard) origin: Origin<usize>,
    /// The writes that turn the origin into `pages`, each with its offset. Only a unit encodes them, for the log.
    pub(in crate::shard) patches: Vec<(usize, Cow<'a, [u8]>)>,
}

impl<'a> Value<'a> {
    pub(crate) fn new(string: impl Into<Cow<'a, [u8]>>) -> Self {
        Self::String(string.into(), Unchanged::default())
    }

    /// Returns a reference to the collection that the key had before the transaction.
    fn own(kind: u8, size: Size) -> Self {
        let origin = Origin::Own;
        let edits = &[][..];
        Self::Collection(Box::new(Contents {
            kind,
            origin,
            edits,
            size,
        }))
    }
}

/// A description of a collection. A draft never copies the elements.
#[derive(Debug)]
pub(crate) struct Contents<'a> {
    pub(crate) kind: u8,
    /// The collection to which `edits` apply. Another key is identified by its row.
    pub(crate) origin: Origin<usize>,
    /// The encoded edits, which are applied when the row is written.
    pub(crate) edits: &'a [u8],
    /// The collection's size after the edits.
    pub(crate) size: Size,
}

/// The draft's state of one key that the transaction has used.
#[derive(Debug)]
pub(crate) struct Row<'a> {
    pub(in crate::shard) database: u8,
    pub(in crate::shard) key: &'a [u8],
    pub(in crate::shard) hash: u64,
    /// The key's entry in the store, which may have expired.
    pub(in crate::shard) stored: Option<Ref>,
    /// Whether the key was present before the transaction.
    pub(in crate::shard) was_live: bool,
    /// Whether a `Get` step has named the key, which then counts as a hit or a miss.
    pub(in crate::shard) is_read: bool,
    /// Whether the key counts as used for eviction. A `Get` that returns no value and has no condition is only an
    /// inspection, and does not set this.
    pub(in crate::shard) is_used: bool,
    /// The key's current entry in the draft, or `None` if the key is absent.
    pub(in crate::shard) entry: Option<Entry<'a>>,
    /// Version of the transaction's last write to the key, or `Version::ABSENT` if there was none.
    pub(in crate::shard) changed: Version,
}

impl<'a> Row<'a> {
    /// Returns whether the store must change. It need not for a key that was created and removed again.
    pub(in crate::shard) fn is_modified(&self) -> bool {
        !self.changed.is_absent() && (self.was_live || self.entry.is_some())
    }

    /// Returns the key's string, or `None` if the key is absent or a collection.
    pub(crate) fn value<'s>(&'s self, shard: &'s Shard) -> Option<Text<'s>> {
        match &self.entry.as_ref()?.value {
            Value::Stored => self.stored.map(|entry| shard.store.view(entry).value),
            Value::String(string, _) => Some(Text::Flat(string)),
            Value::Patched(patched) => Some(patched.pages.text()),
            Value::Collection(_) => None,
        }
    }

    /// Returns the key's collection, or `None` if the key is absent or a string.
    pub(in crate::shard) fn contents(&self) -> Option<&Contents<'a>> {
        match &self.entry.as_ref()?.value {
            Value::Collection(contents) => Some(contents),
            Value::Stored | Value::String(..) | Value::Patched(_) => None,
        }
    }

    /// Returns the kind of the collection that the key had before the transaction, if it had one.
    pub(crate) fn stored_kind(&self, shard: &Shard) -> Option<u8> {
        let entry = self.stored.filter(|_| self.was_live)?;
        shard.store.elements(entry).map(Elements::kind)
    }

    /// Returns the row of the other key from which this key's collection or long string comes, if any.
    pub(in crate::shard) fn source(&self) -> Option<usize> {
        let origin = match &self.entry.as_ref()?.value {
            Value::Collection(contents) => contents.origin,
            Value::Patched(patched) => patched.origin,
            Value::Stored | Value::String(..) => return None,
        };
        match origin {
            Origin::Other(source) => Some(source),
            Origin::Empty | Origin::Own => None,
        }
    }

    /// Returns the charge of the key's entry. The result is meaningful only if the key is present.
    pub(in crate::shard) fn charge(&self, shard: &Shard) -> u64 {
        let cost = match self.contents() {
            Some(contents) => contents.size.cost(self.key.len()),
            None => shard.cost(self.key.len(), self.value(shard).map_or(0, Text::len)),
        };
        cost + shard.store.surcharge(self.database)
    }

    fn version(&self) -> Version {
        self.entry.as_ref().map_or(Version::ABSENT, |entry| entry.version)
    }

    /// Returns the entry's expiry and pin.
    fn lifetime(&self) -> (u64, bool) {
        let entry = self.entry.as_ref();
        entry.map_or((0, false), |entry| (entry.expires_at_ms, entry.pinned))
    }
}

/// The state of a running transaction.
pub(crate) struct Draft<'s, 'a> {
    shard: &'s Shard,
    /// The request's limits on lengths, and the offset between wall-clock time and shard time.
    bounds: Bounds,
    /// The time at which expiry is judged, which is at least shard time.
    now_ms: u64,
    /// Whether strings are read in their committed state instead of the store's. Only a read-only transaction sets
    /// this.
    pub(in crate::shard) reads_committed: bool,
    /// The database of the keys that the next steps name.
    pub(crate) database: u8,
    /// The keys used so far, in the order of their first use.
    pub(crate) rows: Vec<Row<'a>>,
    /// Key hash and position of each row after the first [`FEW_ROWS`].
    by_hash: BTreeSet<(u64, usize)>,
    /// The position in the log entry that the next write takes.
    pub(crate) position: u32,
    /// Number of the last step that wrote. An abort for lack of room is attributed to it.
    pub(in crate::shard) last_writer: u16,
    /// An entry that the draft treated as absent, because it has expired by `now_ms` but not by shard time.
    pub(in crate::shard) due: Option<Victim>,
    /// Bytes of values that the steps have returned or built.
    pub(in crate::shard) copied: usize,
    /// The sum of [`Text::edit_bytes`] for the steps' writes into strings. It measures work, and limits nothing.
    pub(in crate::shard) edit_bytes: usize,
    /// The limit on `copied`.
    allowance: usize,
    /// Length of the answer without its values.
    bare_len: usize,
    /// Total length of the values in the answer.
    returned: usize,
}

impl<'s, 'a> Draft<'s, 'a> {
    pub(crate) fn new(shard: &'s Shard, bounds: Bounds, now_ms: u64, allowance: usize) -> Self {
        Self {
            shard,
            bounds,
            now_ms,
            reads_committed: false,
            database: shard.store.database,
            rows: Vec::with_capacity(4),
            by_hash: BTreeSet::new(),
            position: shard.position,
            last_writer: 0,
            due: None,
            copied: 0,
            edit_bytes: 0,
            allowance,
            bare_len: 0,
            returned: 0,
        }
    }

    /// Evaluates the comparisons, and runs the steps that they select. Returns the results so far, and the abort if a
    /// step caused one.
    pub(in crate::shard) fn run(&mut self, program: Program<'a>) -> (ReplyWriter, Option<Abort>) {
        self.bare_len = bare_len(program.most_steps());
        let mut is_misapplied = false;
        let succeeded = program.compares().all(|Compare { key, test }| {
            let row = self.row(key);
            is_misapplied |= matches!(test, Test::Value(..)) && self.rows[row].contents().is_some();
            self.holds(row, test) || active(Mutant::CompareIgnored)
        });
        let mut writer = Answer::txn_writer(succeeded, program.most_steps());
        if is_misapplied {
            let step = 0;
            let reason = StepOutcome::WrongType;
            return (writer, Some(Abort { step, reason }));
        }
        for (number, step) in (0..).zip(program.steps(succeeded)) {
            let position = self.position;
            let reason = match self.step(&step, |value| writer.begin(value)) {
                Ok(result) => {
                    writer.end(&result);
                    result.outcome
                }
                Err(reason) => reason,
            };
            if self.position != position {
                self.last_writer = number;
            }
            let goes_on = match reason {
                StepOutcome::Done | StepOutcome::NotFound | StepOutcome::ConditionFailed => true,
                StepOutcome::TooLarge => false,
                _ => program.continues_on_error(),
            };
            if !goes_on {
                return (writer, Some(Abort { step: number, reason }));
            }
        }
        (writer, None)
    }

    /// Runs one step. If the step returns its key's string, `show` receives that string before the step changes it.
    /// Otherwise `show` receives `None`. The result never contains the string.
    ///
    /// An error means that the value is too large to return. Other failures are in the result's outcome.
    #[inline]
    pub(in crate::shard) fn step(
        &mut self,
        step: &Step<'a>,
        show: impl FnOnce(Option<&[u8]>),
    ) -> Result<StepResult<'static>, StepOutcome> {
        let mut at = self.find_row(step.key);
        self.rows[at].is_used |= step.returns_value || step.writes() || !matches!(step.condition, Test::Always);
        let previous = self.rows[at].version();
        let returned = if step.returns_value { self.len(at) } else { 0 };
        self.copy(returned, 0)?;
        let shown = step.returns_value.then(|| self.rows[at].value(self.shard)).flatten();
        show(shown.map(Text::to_cow).as_deref());
        let mut number = 0;
        let result = if self.rows[at].contents().is_some() && needs_string(step) {
            Err(StepOutcome::WrongType)
        } else if self.holds(at, step.condition) || active(Mutant::StepConditionIgnored) {
            self.act(&mut at, step.action, &mut number)
        } else {
            Err(StepOutcome::ConditionFailed)
        };
        let outcome = result.err().unwrap_or(StepOutcome::Done);
        let (expires_at_ms, pinned) = self.rows[at].lifetime();
        Ok(StepResult {
            outcome,
            previous_version: previous.get(),
            version: self.rows[at].version().get(),
            expires_at_ms: match expires_at_ms {
                0 => 0,
                _ => expires_at_ms.saturating_sub_signed(self.bounds.lead_ms).max(1),
            },
            pinned,
            number,
            value: None,
        })
    }

    /// Performs a step's action on row `at`, and sets `number` to its numeric result. A rename changes `at` to the row
    /// of the new key.
    fn act(&mut self, at: &mut usize, action: Action<'a>, number: &mut i64) -> Result<(), StepOutcome> {
        let row = *at;
        let present = self.rows[row].entry.as_ref().map(drop).ok_or(StepOutcome::NotFound);
        let lifetime = self.rows[row].lifetime();
        match action {
            Action::Get => {
                self.rows[row].is_read = true;
                let kind = self.rows[row].contents().map(|contents| -i64::from(contents.kind));
                *number = kind.unwrap_or_else(|| self.len_as_number(row));
                present?;
            }
            Action::Put { value, expiry, pin } => {
                self.check_len(value.len())?;
                let pinned = pin || matches!(expiry, Expiry::Keep) && lifetime.1;
                self.write(row, Value::new(value), (self.resolve(expiry, lifetime.0), pinned));
            }
            Action::Delete => {
                present?;
                self.set(row, None);
            }
            Action::Incr {
                expiry,
                delta,
                min,
                max,
            } => {
                let value = self.rows[row].value(self.shard);
                *number = value
                    .map_or(Some(0), |text| parse_counter(text.flat()?))
                    .ok_or(StepOutcome::NotANumber)?;
                let sum = number.checked_add(delta).ok_or(StepOutcome::Overflow)?;
                if sum < min || sum > max {
                    return Err(StepOutcome::OutOfBounds);
                }
                let text = sum.to_string().into_bytes();
                self.check_len(text.len())?;
                let lifetime = present.map_or((self.resolve(expiry, 0), false), |()| lifetime);
                self.write(row, Value::new(text), lifetime);
                *number = sum;
            }
            Action::Expire { expiry, only } => {
                present?;
                let expires_at_ms = self.resolve(expiry, lifetime.0);
                if !may_expire(only, lifetime.0, expires_at_ms) {
                    return Err(StepOutcome::ConditionFailed);
                }
                let value = self.take_entry(row)?;
                self.write(row, value, (expires_at_ms, lifetime.1));
            }
            Action::Append { value } => {
                self.splice(row, self.len(row), value)?;
                *number = self.len_as_number(row);
            }
            Action::SetRange { offset, value } => {
                if !value.is_empty() {
                    self.splice(row, offset as usize, value)?;
                }
                *number = self.len_as_number(row);
            }
            Action::Rename { to, if_absent } => {
                present?;
                let target = self.row(to);
                if if_absent && self.rows[target].entry.is_some() {
                    return Err(StepOutcome::ConditionFailed);
                }
                if target != row {
                    let value = self.take_for(row, target)?;
                    self.set(row, None);
                    self.write(target, value, lifetime);
                    *at = target;
                }
            }
        }
        Ok(())
    }

    /// Writes `part` into a row's string at `offset`, and pads the string with zeros if necessary.
    fn splice(&mut self, row: usize, offset: usize, part: &'a [u8]) -> Result<(), StepOutcome> {
        let end = offset + part.len();
        let lifetime = self.rows[row].lifetime();
        let edit_bytes = self.rows[row]
            .value(self.shard)
            .unwrap_or(Text::EMPTY)
            .edit_bytes(offset);
        if self.shard.has_page_edits && end.max(self.len(row)) > FLAT_BYTES {
            self.check_edited_len(end)?;
            self.copy(0, end - offset.min(self.len(row)))?;
            let mut patched = self.take_pages(row);
            patched.pages.write(offset, part);
            patched.patches.push((offset, part.into()));
            self.edit_bytes += edit_bytes;
            self.write(row, Value::Patched(patched), lifetime);
            return Ok(());
        }
        self.check_len(end)?;
        let front = offset.min(self.len(row));
        let back = self.len(row).saturating_sub(end);
        let unchanged = match self.rows[row].entry.as_ref().map(|entry| &entry.value) {
            Some(Value::String(_, earlier)) => earlier.and(Unchanged { front, back }),
            _ => Unchanged { front, back },
        };
        let mut value = self.take_value(row, end)?;
        value[offset..end].copy_from_slice(part);
        self.edit_bytes += edit_bytes;
        self.write(row, Value::String(value.into(), unchanged), lifetime);
        Ok(())
    }

    /// Takes the value out of a row. The caller must write the row next.
    pub(crate) fn take_entry(&mut self, row: usize) -> Result<Value<'a>, StepOutcome> {
        Ok(self.rows[row].entry.take().ok_or(StepOutcome::NotFound)?.value)
    }

    /// Takes a row's string as pages. The caller must write or remove the row next.
    fn take_pages(&mut self, row: usize) -> Box<Patched<'a>> {
        let stored = self.rows[row].stored;
        let mut patches = Vec::new();
        let (pages, origin) = match (self.rows[row].entry.take().map(|entry| entry.value), stored) {
            (Some(Value::Patched(earlier)), _) => return earlier,
            (Some(Value::Stored), Some(entry)) => (self.shard.store.view(entry).value.to_pages(), Origin::Own),
            (Some(Value::String(string, _)), _) => {
                let pages = Pages::new(&string);
                patches.push((0, string));
                (pages, Origin::Empty)
            }
            _ => (Pages::new(&[]), Origin::Empty),
        };
        Box::new(Patched { pages, origin, patches })
    }

    /// Takes the value of `row` for a rename to `target`. A collection is never copied, and a long string is not copied
    /// if the log entry edits strings page by page.
    fn take_for(&mut self, row: usize, target: usize) -> Result<Value<'a>, StepOutcome> {
        let moved = |origin| match origin {
            Origin::Own => Origin::Other(row),
            Origin::Other(source) if source == target => Origin::Own,
            origin => origin,
        };
        if self.shard.has_page_edits && self.len(row) > FLAT_BYTES {
            let mut patched = self.take_pages(row);
            patched.origin = moved(patched.origin);
            return Ok(Value::Patched(patched));
        }
        if self.rows[row].contents().is_none() {
            return self.take_value(row, 0).map(Value::new);
        }
        let mut value = self.take_entry(row)?;
        if let Value::Collection(contents) = &mut value {
            contents.origin = moved(contents.origin);
        }
        Ok(value)
    }

    /// Returns a row's string as an owned buffer, padded with zeros to `min_len`. The caller must write or remove the
    /// row next.
    fn take_value(&mut self, row: usize, min_len: usize) -> Result<Vec<u8>, StepOutcome> {
        let old_len = self.len(row);
        let len = self.len(row).max(min_len);
        if len > MAX_VALUE_BYTES {
            return Err(StepOutcome::TooLarge);
        }
        let built = match &mut self.rows[row].entry {
            Some(Entry {
                value: Value::String(Cow::Owned(built), _),
                ..
            }) => Some(std::mem::take(built)),
            _ => None,
        };
        self.copy(0, if built.is_some() { len - old_len } else { len })?;
        let mut value = built.unwrap_or_else(|| self.rows[row].value(self.shard).map_or_else(Vec::new, Text::to_vec));
        value.resize(len, 0);
        Ok(value)
    }

    /// Counts bytes that are about to be returned or built, and fails if they exceed a limit.
    fn copy(&mut self, returned: usize, built: usize) -> Result<(), StepOutcome> {
        let copied = self.copied + returned + built;
        let returned = self.returned + returned;
        let max_len = self.bounds.max_len as usize;
        let answer_len = self.bare_len + returned;
        if answer_len > max_len || copied - returned > max_len || copied > self.allowance {
            return Err(StepOutcome::TooLarge);
        }
        (self.copied, self.returned) = (copied, returned);
        Ok(())
    }

    /// Writes a row. If the expiry has already passed, the key is removed instead, unless its database is followed.
    pub(crate) fn write(&mut self, row: usize, value: Value<'a>, (expires_at_ms, pinned): (u64, bool)) {
        let entry = Entry {
            pinned: pinned
                && (expires_at_ms != 0 || matches!(value, Value::Collection(_)))
                && !active(Mutant::PinIgnored),
            value,
            version: self.next_version(),
            expires_at_ms,
        };
        let stays =
            expires_at_ms == 0 || expires_at_ms > self.now_ms || self.shard.is_followed(self.rows[row].database);
        self.set(row, stays.then_some(entry));
    }

    /// Replaces or removes a row's entry, and takes the next position of the log entry.
    pub(crate) fn set(&mut self, row: usize, entry: Option<Entry<'a>>) {
        self.rows[row].changed = self.next_version();
        self.rows[row].entry = entry;
        self.position += 1;
    }

    fn next_version(&self) -> Version {
        let position = u16::try_from(self.position).expect("invariant: an entry has a position for every write");
        Version::new(self.shard.index, position)
    }

    /// Returns the position of a key's row, which is loaded on first use, and marks the key as used.
    pub(crate) fn row(&mut self, key: &'a [u8]) -> usize {
        let at = self.find_row(key);
        self.rows[at].is_used = true;
        at
    }

    /// Returns the position of a key's row like [`Draft::row`], without marking the key as used.
    fn find_row(&mut self, key: &'a [u8]) -> usize {
        let shard = self.shard;
        let database = self.database;
        let hash = shard.hash_in(database, key);
        let is_it = |at: &usize| {
            let row = &self.rows[*at];
            row.hash == hash && row.key == key && row.database == database
        };
        let mut found = (0..self.rows.len().min(FEW_ROWS)).find(is_it);
        if found.is_none() && !self.by_hash.is_empty() {
            let indexed = self.by_hash.range((hash, 0)..=(hash, usize::MAX));
            found = indexed.map(|(_, at)| *at).find(is_it);
        }
        if let Some(at) = found {
            return at;
        }
        if self.rows.len() >= FEW_ROWS {
            self.by_hash.insert((hash, self.rows.len()));
        }
        let stored = shard.store.find_in(database, hash, key);
        let reads_committed = self.reads_committed && (self.rows.is_empty() || !active(Mutant::TransactionHalfRead));
        let committed = reads_committed.then(|| shard.committed_if_changed(Name { database, hash, key }, stored));
        let mut entry = match committed.flatten() {
            Some(committed) => Entry::committed(committed),
            None => stored
                .filter(|&entry| !shard.has_expired(entry))
                .map(|entry| Entry::stored(shard, entry)),
        };
        let is_due = |entry: &mut Entry<'_>| entry.expires_at_ms > shard.time_ms && entry.expires_at_ms <= self.now_ms;
        if let Some(Entry { version, .. }) = entry.take_if(is_due) {
            self.due = Some(Victim { hash, version });
        }
        let was_live = entry.is_some();
        self.rows.push(Row {
            database,
            key,
            hash,
            stored,
            was_live,
            is_read: false,
            is_used: false,
            entry,
            changed: Version::ABSENT,
        });
        self.rows.len() - 1
    }

    /// Evaluates a test on a row's current state.
    fn holds(&self, row: usize, test: Test<'_>) -> bool {
        let row = &self.rows[row];
        match test {
            Test::Always => true,
            Test::Absent => row.entry.is_none(),
            Test::Present => row.entry.is_some(),
            Test::Version(relation, version) => relates(relation, Some(row.version().get().cmp(&version))),
            Test::Value(relation, value) => {
                // One more byte than `value` has is enough to distinguish a longer string from an equal one.
                let order = |held: Text<'_>| (*held.slice(0..value.len() + 1)).cmp(value);
                relates(relation, row.value(self.shard).map(order))
            }
        }
    }

    /// Converts a requested expiry to shard time, where 0 means never. `current_ms` is the entry's present expiry.
    fn resolve(&self, expiry: Expiry, current_ms: u64) -> u64 {
        let at_ms = match expiry {
            Expiry::Never => return 0,
            Expiry::Keep => return current_ms,
            Expiry::After(ttl_ms) => self.now_ms.saturating_add(ttl_ms),
            Expiry::At(wall_ms) => wall_ms.saturating_add_signed(self.bounds.lead_ms),
        };
        at_ms.clamp(1, MAX_EXPIRY_MS)
    }

    /// Checks a string's length against the limits of the shard and the request.
    pub(crate) fn check_len(&self, len: usize) -> Result<(), StepOutcome> {
        let limit = self
            .shard
            .config
            .max_value_bytes
            .min(self.bounds.max_value_len as usize);
        (len <= limit).then_some(()).ok_or(StepOutcome::ValueTooLarge)
    }

    /// Checks the length of a string that is edited page by page. If the shard's `max_value_bytes` is the highest
    /// possible, [`MAX_VALUE_BYTES`], such a string may grow to [`MAX_STRING_BYTES`]. The request's limit applies in
    /// any case.
    fn check_edited_len(&self, len: usize) -> Result<(), StepOutcome> {
        if self.shard.config.max_value_bytes < MAX_VALUE_BYTES {
            return self.check_len(len);
        }
        let limit = MAX_STRING_BYTES.min(self.bounds.max_value_len as usize);
        (len <= limit).then_some(()).ok_or(StepOutcome::ValueTooLarge)
    }

    fn len(&self, row: usize) -> usize {
        self.rows[row].value(self.shard).map_or(0, Text::len)
    }

    fn len_as_number(&self, row: usize) -> i64 {
        (self.len(row) as u64).cast_signed()
    }
}

/// Returns whether an ordering satisfies a relation. `None` stands for the value of an absent key, which is unequal to
/// every value, and neither less nor greater.
fn relates(relation: Relation, ordering: Option<Ordering>) -> bool {
    match relation {
        Relation::Equal => ordering == Some(Ordering::Equal),
        Relation::NotEqual => ordering != Some(Ordering::Equal),
        Relation::Less => ordering == Some(Ordering::Less),
        Relation::Greater => ordering == Some(Ordering::Greater),
    }
}

/// Returns whether a step applies only to strings.
fn needs_string(step: &Step<'_>) -> bool {
    step.returns_value
        || matches!(step.condition, Test::Value(..))
        || matches!(
            step.action,
            Action::Incr { .. } | Action::Append { .. } | Action::SetRange { .. }
        )
}

/// Returns whether the condition `only` allows the expiry to change from `current_ms` to `new_ms`.
fn may_expire(only: ExpireIf, current_ms: u64, new_ms: u64) -> bool {
    // An expiry of 0 means never. The wrapping subtraction makes it the latest time.
    let order = new_ms.wrapping_sub(1).cmp(&current_ms.wrapping_sub(1));
    match only {
        ExpireIf::Always => true,
        ExpireIf::Unset => current_ms == 0,
        ExpireIf::Set => current_ms != 0,
        ExpireIf::Later => order.is_gt(),
        ExpireIf::Earlier => order.is_lt(),
        ExpireIf::SetAndEarlier => current_ms != 0 && order.is_lt(),
    }
}
