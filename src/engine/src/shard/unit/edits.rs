//! The writes of a unit. Strings are written through the steps of transactions, and collections are edited through
//! opened keys.
//!
//! The first edit of an opened key takes its collection out of the store, and [`Unit::close`] puts it back. So a
//! command with many edits updates the entry and the state hash once.
//!
//! If a key takes its value from another key, as by `RENAME` or `COPY`, the log refers to that key instead of carrying
//! the value. The value's *lineage* is then its origin before the unit, together with the edits or patches that the
//! unit has made since.

use std::ops::Range;

use generation_proto::txn::{Outcome as StepOutcome, Step, StepResult};

use super::{Source, Unit, UnitLimit};
use crate::arena::Ref;
use crate::atomic::effects::{Origin, Unchanged};
use crate::atomic::{Answer, Bounds, StepContext, Txn};
use crate::collection::element::{Element, MAX_WHOLE_BYTES};
use crate::collection::pages::{Pages, Text, put_patch};
use crate::collection::{Collection, LIST, STREAM, ZSET, put_edit, put_edit_head};
use crate::shard::opened::{Contents, Edited, Held, Opened};
use crate::shard::txn::draft::{Draft, Patched, Row, Value};
use crate::shard::undo::{Old, Stamp};
use crate::shard::uses::Executors;
use crate::shard::{Shard, view_digest};
use crate::store::Lifetime;
use crate::version::Version;

/// Maximum number of removed elements that an edit copies into the undo log. Beyond it, the undo log shares the whole
/// old collection instead.
const COPIED_ELEMENTS: u64 = 64;
/// Maximum length of a removed element that an edit copies into the undo log. For a longer one, the undo log shares the
/// whole old collection instead.
const COPIED_BYTES: u64 = 4 << 20;

/// A value that is being copied to another key. A collection comes with its lineage, and so does a paged string if the
/// log entry edits strings page by page. Any other string is logged whole.
enum Copied {
    String(Vec<u8>),
    Long(Pages, Source, Vec<u8>),
    Collection(Collection, Source, Vec<u8>),
}

impl Unit {
    /// Runs a transaction. The versions that its answer reports for writes are provisional, and differ from those that
    /// the keys get.
    pub fn execute(&mut self, shard: &mut Shard, database: u8, txn: &Txn<'_>) -> Result<Answer, UnitLimit> {
        let mut draft = Self::draft(shard, database, txn.into());
        let (writer, fault) = draft.run(txn.program);
        self.commit(draft.rows, shard, fault.is_none())?;
        Ok(match fault {
            Some(abort) => Answer::of_abort(abort, writer),
            None => Answer::of_txn(Version::ABSENT, writer),
        })
    }

    /// Runs one step as if it were a whole transaction, and passes the value that it returns to `show`. The inner error
    /// is the reason why the step aborted.
    pub fn step(
        &mut self,
        shard: &mut Shard,
        context: StepContext,
        step: &Step<'_>,
        show: impl FnOnce(Option<&[u8]>),
    ) -> Result<Result<StepResult<'static>, StepOutcome>, UnitLimit> {
        let mut draft = Self::draft(shard, context.database, context.bounds);
        let result = match draft.step(step, show) {
            Ok(result) if result.outcome == StepOutcome::TooLarge => Err(result.outcome),
            result => result,
        };
        self.edit_bytes = draft.edit_bytes;
        self.commit(draft.rows, shard, result.is_ok())?;
        Ok(result)
    }

    /// Returns about how many bytes the last [step](Unit::step) has copied or hashed to write into a string, beside
    /// those that it was given.
    pub const fn edit_bytes(&self) -> usize {
        self.edit_bytes
    }

    #[inline]
    fn draft<'a>(shard: &Shard, database: u8, bounds: Bounds) -> Draft<'_, 'a> {
        let mut draft = Draft::new(shard, bounds, shard.time_ms, usize::MAX);
        // Before the first log entry the index is 0, so position 0 would give the version that means absence.
        (draft.database, draft.position) = (database, 1);
        draft
    }

    /// Records the keys that a draft has used. If `takes_effect`, it also writes the draft's changed rows.
    fn commit(&mut self, mut rows: Vec<Row<'_>>, shard: &mut Shard, takes_effect: bool) -> Result<(), UnitLimit> {
        for row in &rows {
            self.note_use(shard, row.hash, row.stored, row.was_live);
        }
        shard.note_reads(&rows, Executors::One);
        if !takes_effect {
            return Ok(());
        }
        Self::check_positions(shard, rows.len())?;
        // With a single row, no value comes from another key, and no earlier write has made the row's reference stale.
        if let [only] = &rows[..] {
            if only.is_modified() {
                self.write(shard, (only, only.stored), None, None);
            }
            return Ok(());
        }
        let mut copies = shard.copies(&rows);
        let mut lineages = Vec::new();
        for row in &rows {
            if let Some(source) = row.source() {
                let Row {
                    database,
                    key,
                    hash,
                    stored,
                    ..
                } = rows[source];
                let place = self.find(shard, (database, key), hash, stored);
                let lineage = match stored.filter(|_| row.contents().is_none()) {
                    Some(entry) => self.string_lineage((database, key), place, shard.store.view(entry).value),
                    None => self.lineage((database, key), place),
                };
                lineages.push((row.changed, lineage));
            }
        }
        rows.retain(Row::is_modified);
        rows.sort_unstable_by_key(|row| row.changed);
        for row in &rows {
            let stored = shard.store.find_in(row.database, row.hash, row.key);
            let lineage = lineages.iter().find(|(changed, _)| *changed == row.changed);
            self.write(
                shard,
                (row, stored),
                lineage.map(|(_, lineage)| lineage),
                copies.remove(&row.changed),
            );
        }
        Ok(())
    }

    /// Writes a row's state to its key, whose current entry is `stored`. If the value comes from another key, `lineage`
    /// describes it, and for a collection `copy` has it.
    fn write(
        &mut self,
        shard: &mut Shard,
        (row, stored): (&Row<'_>, Option<Ref>),
        lineage: Option<&(Source, Vec<u8>)>,
        copy: Option<Collection>,
    ) {
        let (place, version) = self.touch(shard, (row.database, row.key), row.hash, stored);
        match (row.entry.as_ref().map(|entry| &entry.value), lineage) {
            (None, _) => self.has_removed = true,
            (Some(Value::String(string, unchanged)), _) => self.note_string(place, string.len(), *unchanged),
            (Some(Value::Patched(patched)), _) => {
                let old = stored.map_or(Text::EMPTY, |entry| shard.store.view(entry).value);
                self.note_patches(place, old, patched, lineage);
            }
            (Some(_), Some((source, edits))) => self.replace(place, source.clone(), edits),
            (Some(_), None) => {}
        }
        shard.store.removals.set_paused(true);
        shard.in_database(row.database, |shard| shard.commit_row(row, version, copy));
        shard.store.removals.set_paused(false);
    }

    /// Runs a step like [`Unit::step`] while keys are open. It closes them first, and looks them up again afterwards.
    pub fn step_beside(
        &mut self,
        shard: &mut Shard,
        opened: &mut [Opened<'_>],
        context: StepContext,
        step: &Step<'_>,
    ) -> Result<StepOutcome, UnitLimit> {
        for key in &mut *opened {
            self.close(shard, key);
        }
        let result = self.step(shard, context, step, |_| ());
        for key in opened {
            key.refresh(shard);
        }
        Ok(result?.map_or_else(|reason| reason, |result| result.outcome))
    }

    /// Replaces the elements at `ranks` with `added`. The key must be absent or hold a collection of this `kind`. It is
    /// deleted if no element remains.
    pub fn splice(
        &mut self,
        shard: &mut Shard,
        (key, kind): (&mut Opened<'_>, u8),
        ranks: &Range<u64>,
        added: &[Element<'_>],
    ) -> Result<(), UnitLimit> {
        if self.staged_bytes > 0 {
            return self.splice_staged(shard, (key, kind), ranks);
        }
        if added
            .iter()
            .any(|(name, value)| name.len() + value.len() > MAX_WHOLE_BYTES)
        {
            return Err(UnitLimit::Element);
        }
        if !matches!(key.contents, Contents::Edited(_)) {
            self.take_out(shard, key, kind)?;
        }
        let Contents::Edited(edited) = &mut key.contents else {
            unreachable!("invariant: it has been taken out")
        };
        let name = (key.database, key.key);
        let count = edited.collection.elements().size().count;
        let ranks = ranks.start.min(count)..ranks.end.min(count);
        let edits = &mut self.touched[edited.place].edits;
        let before = edits.len();
        let run_at = put_edit(edits, &ranks, added);
        self.len_bytes += edits.len() - before;
        let undo = &mut shard.ahead.undo;
        let tree = edited.collection.tree();
        let removed = if ranks.end - ranks.start > COPIED_ELEMENTS
            || tree.is_some_and(|tree| tree.has_longer(&ranks, COPIED_BYTES))
        {
            undo.push_collection(name, &edited.collection, edited.stamp);
            None
        } else {
            let start = ranks.start;
            let added = added.len() as u32;
            Some(undo.push(name, Old::Spliced { kind, start, added }, edited.stamp))
        };
        edited.collection.splice_after(
            key.bookmark.take(),
            ranks,
            &edits[run_at..],
            shard.store.scrap(),
            removed,
        );
        if edited.collection.elements().size().count == 0 {
            self.close(shard, key);
        }
        Ok(())
    }

    /// Does the work of [`Unit::splice`] when the added element is the one that has been [staged](Unit::stage).
    #[cold]
    fn splice_staged(
        &mut self,
        shard: &mut Shard,
        (key, kind): (&mut Opened<'_>, u8),
        ranks: &Range<u64>,
    ) -> Result<(), UnitLimit> {
        let len = std::mem::take(&mut self.staged_bytes);
        let element = shard.take_staged(len).ok_or(UnitLimit::Element)?;
        if !matches!(key.contents, Contents::Edited(_)) {
            self.take_out(shard, key, kind)?;
        }
        let Contents::Edited(edited) = &mut key.contents else {
            unreachable!("invariant: it has been taken out")
        };
        let touched = &mut self.touched[edited.place];
        let count = edited.collection.elements().size().count;
        assert!(
            touched.edits.is_empty(),
            "invariant: a part is logged after each staged piece"
        );
        let ranks = ranks.start.min(count)..ranks.end.min(count);
        put_edit_head(&mut touched.edits, &ranks, len);
        touched.staged_bytes = len;
        self.len_bytes += touched.edits.len().max(crate::snapshot::SLICE_BYTES);
        let undo = &mut shard.ahead.undo;
        let name = (key.database, key.key);
        if ranks.is_empty() {
            let start = ranks.start;
            let added = 1;
            undo.push(name, Old::Spliced { kind, start, added }, edited.stamp);
        } else {
            undo.push_collection(name, &edited.collection, edited.stamp);
        }
        key.bookmark.take();
        edited.collection.splice_long(ranks, element, shard.store.scrap());
        Ok(())
    }

    /// Deletes a key, whatever it holds.
    pub fn remove(&mut self, shard: &mut Shard, key: &mut Opened<'_>) -> Result<(), UnitLimit> {
        self.close(shard, key);
        if let Some(entry) = key.live() {
            Self::check_positions(shard, 1)?;
            self.touch(shard, key.name(), key.hash, key.stored);
            shard.store.removals.set_paused(true);
            shard.remove_entry(key.hash, entry);
            shard.store.removals.set_paused(false);
            key.bookmark.take();
            (key.stored, key.is_live, self.has_removed) = (None, false, true);
        }
        Ok(())
    }

    /// Pins a key that is a collection, or a string with an expiry. Any other key, and one that is pinned already, is not written.
    pub fn pin(&mut self, shard: &mut Shard, key: &mut Opened<'_>) -> Result<(), UnitLimit> {
        self.close(shard, key);
        let Some(entry) = key.live().filter(|entry| !shard.store.is_pinned(*entry)) else {
            return Ok(());
        };
        let expires_at_ms = shard.store.expires_at_ms(entry);
        if expires_at_ms == 0 && !shard.store.is_collection(entry) {
            return Ok(());
        }
        Self::check_positions(shard, 1)?;
        let (_, version) = self.touch(shard, key.name(), key.hash, key.stored);
        let lifetime = Lifetime {
            expires_at_ms,
            is_pinned: true,
        };
        shard.in_database(key.database, |shard| {
            shard.retime(key.hash, entry, Stamp { version, lifetime });
        });
        key.refresh(shard);
        Ok(())
    }

    /// Copies the value and the expiry of `from` to `to`, if `from` is present. With `is_move`, it also transfers the
    /// pin, and deletes `from`.
    pub fn copy(
        &mut self,
        shard: &mut Shard,
        [from, to]: [&mut Opened<'_>; 2],
        is_move: bool,
    ) -> Result<(), UnitLimit> {
        self.close(shard, from);
        self.close(shard, to);
        let Some(entry) = from.live() else { return Ok(()) };
        Self::check_positions(shard, 2)?;
        let lifetime = Lifetime {
            expires_at_ms: shard.store.expires_at_ms(entry),
            is_pinned: is_move && shard.store.is_pinned(entry),
        };
        let source = self.find(shard, from.name(), from.hash, from.stored);
        let value = match from.held(shard) {
            Held::Collection(elements) => {
                let (source, edits) = self.lineage(from.name(), source);
                Copied::Collection(elements.to_owned(), source, edits)
            }
            Held::String(text @ Text::Paged(_)) if shard.has_page_edits => {
                let pages = text.to_pages();
                let (source, patches) = self.string_lineage(from.name(), source, text);
                Copied::Long(pages, source, patches)
            }
            Held::Absent | Held::String(_) => Copied::String(shard.store.view(entry).value.to_vec()),
        };
        if is_move {
            self.remove(shard, from)?;
        }
        let (place, version) = self.touch(shard, to.name(), to.hash, to.stored);
        let hash = to.hash;
        let key = to.key;
        let found = to.stored;
        shard.in_database(to.database, |shard| match value {
            Copied::Collection(collection, source, edits) => {
                self.replace(place, source, &edits);
                shard.store_collection(
                    (hash, key, found),
                    (Some(collection), |_: &mut _, _: &mut _| ()),
                    version,
                    lifetime,
                );
            }
            Copied::Long(pages, source, patches) => {
                self.replace(place, source, &patches);
                self.met.has_produced = true;
                shard.store_string((hash, key, found), pages.text(), Stamp { version, lifetime });
            }
            Copied::String(string) => {
                self.note_string(place, string.len(), Unchanged::default());
                shard.store_string((hash, key, found), Text::Flat(&string), Stamp { version, lifetime });
            }
        });
        to.refresh(shard);
        Ok(())
    }

    /// Puts an edited collection back into the store, or deletes the key if the collection is empty. It does nothing
    /// for a key that was not edited.
    #[inline]
    pub fn close(&mut self, shard: &mut Shard, key: &mut Opened<'_>) {
        if !matches!(key.contents, Contents::Edited(_)) {
            return;
        }
        let Contents::Edited(edited) = std::mem::replace(&mut key.contents, Contents::InStore) else {
            return;
        };
        let kind = edited.collection.elements().kind();
        let count = edited.collection.elements().size().count;
        self.met.has_taken |= matches!(kind, LIST | ZSET) && count < edited.count;
        self.met.has_pushed |= matches!(kind, LIST | STREAM) && count > edited.count;
        self.met.has_produced |= self.met.has_pushed;
        self.met.has_scheduled |= kind == ZSET && count > edited.count;
        if count == 0 {
            key.stored
                .take()
                .into_iter()
                .for_each(|entry| shard.store.remove(key.hash, entry));
            shard.ahead.note_removal(key.hash);
            shard.store.recycle(edited.collection);
            (key.is_live, self.has_removed) = (false, true);
            return self.replace(edited.place, Source::Same, &[]);
        }
        let stamp = Stamp {
            version: self.version_of(shard, edited.place),
            ..edited.stamp
        };
        let place = (key.hash, key.key, key.stored.map(|entry| (entry, edited.cost)));
        let entry = shard.in_database(key.database, |shard| {
            shard.put_collection(place, edited.collection, stamp)
        });
        (key.stored, key.is_live) = (Some(entry), true);
    }

    /// Takes a key's collection out of the store and the state hash for editing. For an absent key it creates an empty
    /// collection.
    #[inline]
    fn take_out(&mut self, shard: &mut Shard, key: &mut Opened<'_>, kind: u8) -> Result<(), UnitLimit> {
        Self::check_positions(shard, 1)?;
        let (place, _) = self.touch(shard, key.name(), key.hash, key.stored);
        let edited = if let Some(entry) = key.live() {
            if matches!(self.touched[place].source, Source::Same) {
                self.touched[place].source = Source::Collection(Origin::Own);
            }
            let view = shard.store.view(entry);
            let stamp = Stamp::of(&view);
            let cost = view.cost(key.key.len());
            shard.digests.subtract(key.database, view_digest(key.hash, &view));
            let collection = shard.store.take_collection(entry);
            let count = collection.elements().size().count;
            Edited {
                collection,
                place,
                stamp,
                cost,
                count,
            }
        } else {
            if let Some(expired) = key.stored.take() {
                shard.remove_entry(key.hash, expired);
                shard.counters.expirations += 1;
            }
            self.replace(place, Source::Collection(Origin::Empty), &[]);
            Edited {
                collection: shard.store.new_collection(kind),
                place,
                stamp: Stamp::default(),
                cost: 0,
                count: 0,
            }
        };
        key.contents = Contents::Edited(edited);
        Ok(())
    }

    /// Records that the key at `place` now holds a string of `len` bytes. `unchanged` is the part that this write left
    /// as it was.
    fn note_string(&mut self, place: usize, len: usize, unchanged: Unchanged) {
        let kept = match self.touched[place].source {
            Source::Same => unchanged,
            Source::String(earlier) => earlier.and(unchanged),
            Source::Collection(_) | Source::Patched(_) => Unchanged::default(),
        };
        self.replace(place, Source::String(kept), &[]);
        self.len_bytes += len - unchanged.front - unchanged.back;
        self.met.has_produced = true;
    }

    /// Records that the key at `place`, which holds `old`, gets a long string. If that comes from another key,
    /// `lineage` describes it.
    fn note_patches(
        &mut self,
        place: usize,
        old: Text<'_>,
        patched: &Patched<'_>,
        lineage: Option<&(Source, Vec<u8>)>,
    ) {
        match (lineage, patched.origin, &self.touched[place].source) {
            (Some((source, earlier)), ..) => self.replace(place, source.clone(), earlier),
            (None, Origin::Own, Source::Patched(_)) => {}
            (None, Origin::Own, Source::Same) => self.replace(place, Source::Patched(Origin::Own), &[]),
            (None, Origin::Own, _) => {
                // The unit wrote the old string whole, or it was short, so it is logged as a first patch on an empty
                // string.
                let touched = &mut self.touched[place];
                touched.source = Source::Patched(Origin::Empty);
                put_patch(&mut touched.edits, 0, old);
                self.len_bytes += touched.edits.len();
            }
            (None, ..) => self.replace(place, Source::Patched(Origin::Empty), &[]),
        }
        let edits = &mut self.touched[place].edits;
        let before = edits.len();
        for (offset, bytes) in &patched.patches {
            put_patch(edits, *offset, Text::Flat(bytes));
        }
        self.len_bytes += edits.len() - before;
        self.met.has_produced = true;
    }

    /// Returns the lineage of `text`, the string of the key `name`, for another key that takes it. `place` is `None` if
    /// the key has no unlogged write.
    fn string_lineage(&mut self, name: (u8, &[u8]), place: Option<usize>, text: Text<'_>) -> (Source, Vec<u8>) {
        let touched = place.map(|place| &self.touched[place]);
        let mut patches = touched.map_or_default(|touched| touched.edits.clone());
        match touched.map(|touched| &touched.source) {
            Some(source @ Source::Patched(Origin::Empty | Origin::Other(_))) => (source.clone(), patches),
            Some(Source::String(_) | Source::Collection(_)) => {
                put_patch(&mut patches, 0, text);
                (Source::Patched(Origin::Empty), patches)
            }
            _ => (Source::Patched(Origin::Other(self.name(name))), patches),
        }
    }

    /// Returns the lineage of the collection of the key `name`, for another key that takes it. `place` is `None` if the
    /// key has no unlogged write.
    fn lineage(&mut self, name: (u8, &[u8]), place: Option<usize>) -> (Source, Vec<u8>) {
        let touched = place.map(|place| &self.touched[place]);
        let edits = touched.map_or_default(|touched| touched.edits.clone());
        match touched.map(|touched| &touched.source) {
            Some(source @ Source::Collection(Origin::Empty | Origin::Other(_))) => (source.clone(), edits),
            _ => (Source::Collection(Origin::Other(self.name(name))), edits),
        }
    }
}
