//! Executes transactions. A transaction has comparisons, and *steps* that each read or write a key.
//!
//! The steps run on a *draft*, a private view with one *row* for each key that they use. Committing the draft writes
//! the changed rows to the store.
//!
//! # Invariants
//! - **All or nothing.** The draft only reads the shard. The shard changes after every step has run and the net effect
//!   is known to fit, and nothing can fail after that.
//! - Each write takes the next position of the log entry, so versions stay unique. A key changes once, to its final
//!   state.
//! - The bytes that a transaction copies are bounded, and so are those of a whole log entry, because a short request
//!   can refer to long values.

pub(super) mod draft;

use std::collections::BTreeMap;

use generation_mutants::mutants::{Mutant, active};
use generation_proto::txn::{Abort, Outcome as StepOutcome};

use self::draft::{Draft, Row, Value};
use super::rules::{Delta, Shares, numbers};
use super::undo::Stamp;
use super::uses::Executors;
use super::{Change, ChangeKind, Prior, Shard};
use crate::atomic::effects::Origin;
use crate::atomic::{Answer, Txn};
use crate::collection::Collection;
use crate::collection::pages::Text;
use crate::command::Victim;
use crate::config::DATABASES;
use crate::entries::Pin;
use crate::store::Lifetime;
use crate::version::Version;

/// Bytes of values that the transactions of one log entry may copy. After that, each is limited to
/// [`SMALL_COPY_BYTES`].
const ENTRY_COPY_BYTES: usize = 32 << 20;

/// Bytes of values that a transaction may copy even after its log entry has reached [`ENTRY_COPY_BYTES`].
const SMALL_COPY_BYTES: usize = 4 << 10;

impl Shard {
    /// Evaluates a read-only transaction at `now_ms` or shard time, whichever is later. While the shard has uncommitted
    /// changes, a key without a [`Shard::lookup_obstacle`] gets its committed entry.
    ///
    /// Besides the answer, it returns an entry that it treated as expired although shard time has not reached its
    /// expiry, if there was one. A linearizable answer must wait until shard time has.
    pub fn read_txn(&mut self, txn: &Txn<'_>, now_ms: u64) -> (Answer, Option<Victim>) {
        let mut draft = Draft::new(self, txn.into(), now_ms.max(self.time_ms), usize::MAX);
        draft.reads_committed = true;
        let (writer, fault) = draft.run(txn.program);
        let rows = draft.rows;
        let due = draft.due;
        self.note_reads(&rows, Executors::One);
        let answer = match fault {
            None => Answer::of_txn(Version::ABSENT, writer),
            Some(abort) => Answer::of_abort(abort, writer),
        };
        (answer, due)
    }

    /// Applies a transaction, and calls `notify` with each change. Returns `None` if it was not executed, because the log
    /// entry has already copied too much.
    pub(crate) fn apply_txn(&mut self, txn: &Txn<'_>, notify: impl FnMut(Change<'_>)) -> Option<Answer> {
        let is_throttled = self.copied_bytes >= ENTRY_COPY_BYTES;
        let allowance = if is_throttled { SMALL_COPY_BYTES } else { usize::MAX };
        let mut draft = Draft::new(self, txn.into(), self.time_ms, allowance);
        let (writer, fault) = draft.run(txn.program);
        let fault = fault.or_else(|| {
            let step = draft.last_writer;
            self.refuses(&draft.rows).map(|reason| Abort { step, reason })
        });
        let rows = draft.rows;
        let position = draft.position;
        let copied = draft.copied;
        self.copied_bytes += copied;
        self.note_reads(&rows, Executors::All);
        match fault {
            None => {
                let version = self.commit(rows, position, notify);
                Some(Answer::of_txn(version, writer))
            }
            Some(Abort {
                reason: StepOutcome::TooLarge,
                ..
            }) if is_throttled => None,
            Some(abort @ Abort { reason, .. }) => {
                self.count_abort(reason);
                if active(Mutant::AbortCommitted) {
                    self.commit(rows, position, notify);
                }
                Some(Answer::of_abort(abort, writer))
            }
        }
    }

    /// Counts a refusal, if a lack of room is the reason for an abort.
    #[inline]
    pub(crate) fn count_abort(&mut self, reason: StepOutcome) {
        self.counters.refused += u64::from(matches!(reason, StepOutcome::OutOfMemory | StepOutcome::PinLimit));
    }

    /// Counts uses, hits and misses for the rows that were not written.
    pub(super) fn note_reads(&mut self, rows: &[Row<'_>], executors: Executors) {
        for row in rows.iter().filter(|row| row.changed.is_absent()) {
            if row.is_read {
                self.count_lookup(row.database, row.was_live);
                if row.is_used {
                    self.count_committed_read(row.hash, row.was_live, row.stored, executors);
                }
            } else if let Some(entry) = row.stored.filter(|_| row.was_live) {
                self.store.touch(entry);
            }
        }
    }

    /// Returns the reason why a draft's net effect exceeds a limit, if it does. An amount that does not grow never
    /// causes a refusal.
    pub(crate) fn refuses(&self, rows: &[Row<'_>]) -> Option<StepOutcome> {
        let mut bytes = self.store.used_bytes();
        let mut records = self.store.len();
        let mut deltas = [Delta::default(); DATABASES as usize];
        let mut changed = 0;
        for row in rows.iter().filter(|row| row.is_modified()) {
            let old = row
                .stored
                .map(|entry| (self.store.charge(entry), self.store.pin(entry)));
            let new = row
                .entry
                .as_ref()
                .map(|entry| (row.charge(self), Pin::of(entry.pinned, entry.expires_at_ms)));
            if self.is_governed() || [old, new].into_iter().flatten().any(|(_, pin)| pin != Pin::None) {
                deltas[usize::from(row.database)].add(old, new);
                changed |= 1 << row.database;
            }
            for (side, sign) in [(new, 1), (old, -1)] {
                let Some((cost, _)) = side else { continue };
                bytes = bytes.wrapping_add_signed(sign * cost.cast_signed());
                records = records.wrapping_add_signed(sign);
            }
        }
        let most_bytes = self.ceiling(self.config.budget_bytes, self.tolerated.bytes);
        let most_records = self.ceiling(self.config.max_records.unwrap_or(u64::MAX), self.tolerated.records);
        if changed != 0
            && let Some(reason) = self.refusal(
                numbers(changed).map(|number| (number, deltas[usize::from(number)])),
                false,
                Shares::Enforced,
            )
        {
            return Some(reason);
        }
        let is_over = bytes > most_bytes.max(self.store.used_bytes()) || records > most_records.max(self.store.len());
        (is_over && !active(Mutant::BudgetIgnored)).then_some(StepOutcome::OutOfMemory)
    }

    /// Writes a draft's changed rows to the store, and reports each change. `position` is the log entry's next free
    /// position after the draft. Returns the highest version assigned.
    pub(crate) fn commit(
        &mut self,
        mut rows: Vec<Row<'_>>,
        position: u32,
        mut notify: impl FnMut(Change<'_>),
    ) -> Version {
        let last = rows.iter().map(|row| row.changed).max().unwrap_or_default();
        self.position = position;
        let mut copies = self.copies(&rows);
        rows.retain(Row::is_modified);
        rows.sort_unstable_by_key(|row| row.changed);
        let count = rows.len();
        let outer = self.store.database;
        for (place, row) in rows.iter().enumerate() {
            self.store.database = row.database;
            let kind = self.commit_row(row, row.changed, copies.remove(&row.changed));
            let value = match row.entry.as_ref().map(|entry| &entry.value) {
                None => Text::EMPTY,
                Some(Value::Stored) => self.peek(row.key).map_or(Text::EMPTY, |entry| entry.value),
                Some(Value::String(string, _)) => Text::Flat(string),
                Some(Value::Patched(patched)) => patched.pages.text(),
                Some(Value::Collection(contents)) => Text::Flat(std::slice::from_ref(&contents.kind)),
            };
            notify(Change {
                kind,
                database: row.database,
                key: row.key,
                value,
                version: row.changed,
                expires_at_ms: row.entry.as_ref().map_or(0, |entry| entry.expires_at_ms),
                continues: place + 1 < count,
                prior: Prior::of(row.stored.map(|_| !row.was_live)),
            });
        }
        self.store.database = outer;
        last
    }

    /// Returns clones of the collections that rows take from other keys, by the version of the write that takes each.
    /// Call it before any row is written.
    pub(super) fn copies(&self, rows: &[Row<'_>]) -> BTreeMap<Version, Collection> {
        let mut copies = BTreeMap::new();
        for row in rows {
            if let Some(Origin::Other(source)) = row.contents().map(|contents| contents.origin) {
                let elements = rows[source].stored.and_then(|entry| self.store.elements(entry));
                copies.insert(
                    row.changed,
                    elements.expect("invariant: the draft has found it").to_owned(),
                );
            }
        }
        copies
    }

    /// Writes a row's final state to its key in the selected database. `copy` is the collection that the row takes from
    /// another key, if any.
    pub(super) fn commit_row(&mut self, row: &Row<'_>, version: Version, copy: Option<Collection>) -> ChangeKind {
        let hash = row.hash;
        let key = row.key;
        // Any write can move entries, so the key is looked up again.
        self.store.maintain();
        let found = self.find_for_write(hash, key);
        let Some(entry) = &row.entry else {
            let found = found.expect("invariant: a draft removes only live entries");
            self.remove_entry(hash, found);
            return ChangeKind::Delete;
        };
        let lifetime = Lifetime {
            expires_at_ms: entry.expires_at_ms,
            is_pinned: entry.pinned,
        };
        match &entry.value {
            Value::Stored => _ = self.touch(version, hash, key, entry.expires_at_ms),
            Value::String(string, _) => {
                self.store_string((hash, key, found), Text::Flat(string), Stamp { version, lifetime });
            }
            Value::Patched(patched) => {
                self.store_string((hash, key, found), patched.pages.text(), Stamp { version, lifetime });
            }
            Value::Collection(contents) if contents.origin == Origin::Own && contents.edits.is_empty() => {
                let found = found.expect("invariant: the draft has found it");
                self.retime(hash, found, Stamp { version, lifetime });
                return ChangeKind::Edit;
            }
            Value::Collection(contents) => {
                let was_collection = found.is_some_and(|old| self.store.view(old).is_collection);
                let base = match contents.origin {
                    Origin::Empty => Some(Collection::new(contents.kind)),
                    Origin::Own => None,
                    Origin::Other(_) => copy,
                };
                let edit = |collection: &mut Collection, scrap: &mut _| collection.edit(contents.edits, scrap);
                self.store_collection((hash, key, found), (base, edit), version, lifetime);
                return if was_collection {
                    ChangeKind::Edit
                } else {
                    ChangeKind::Create
                };
            }
        }
        ChangeKind::Put
    }
}
