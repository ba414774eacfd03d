//! The writes of a unit: steps of transactions, and edits of keys that have been opened.

use std::ops::Range;

use super::{Source, Unit, UnitLimit};
use crate::arena::Ref;
use crate::atomic::effects::{Origin, Unchanged};
use crate::atomic::{Answer, Bounds, Step, StepContext, StepOutcome, StepResult, Txn};
use crate::collection::element::{Element, MAX_WHOLE_BYTES};
use crate::collection::pages::{Pages, Text, put_patch};
use crate::collection::{Collection, LIST, STREAM, ZSET, put_edit, put_edit_head};
use crate::config::MAX_VALUE_BYTES;
use crate::shard::opened::{Contents, Edited, Held, Opened};
use crate::shard::txn::draft::{Draft, Patched, Row, Value};
use crate::shard::undo::{Old, Stamp};
use crate::shard::uses::Executors;
use crate::shard::{Shard, view_digest};
use crate::store::Lifetime;
use crate::version::Version;

/// An edit that removes more elements, or a longer one, keeps the old collection, and not a copy of them.
const COPIED_ELEMENTS: u64 = 64;
const COPIED_BYTES: u64 = 4 << 20;

/// What a key takes from another. All but a string that is logged whole come with their source, and its edits or patches.
enum Copied {
    String(Vec<u8>),
    Long(Pages, Source, Vec<u8>),
    Collection(Collection, Source, Vec<u8>),
}

impl Unit {
    /// Runs a transaction. The versions that its answer gives for its writes are not those of their keys.
    pub fn execute(&mut self, shard: &mut Shard, database: u8, txn: &Txn<'_>) -> Result<Answer, UnitLimit> {
        let mut draft = Self::draft(shard, database, txn.into());
        let (writer, fault) = draft.run(txn.program);
        self.commit(draft.rows, shard, fault.is_none())?;
        Ok(match fault {
            Some(abort) => Answer::of_abort(abort, writer),
            None => Answer::of_txn(Version::ABSENT, writer),
        })
    }

    /// Runs a step as a transaction of only that step does, and shows the value that it returns. The inner error is why that aborts.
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
        self.commit(draft.rows, shard, result.is_ok())?;
        Ok(result)
    }

    #[inline]
    fn draft<'a>(shard: &Shard, database: u8, bounds: Bounds) -> Draft<'_, 'a> {
        let mut draft = Draft::new(shard, bounds, shard.time_ms, usize::MAX);
        // Before the first entry, position 0 would be the absent version.
        (draft.database, draft.position) = (database, 1);
        draft
    }

    /// Notes what a draft has used, and writes what it has changed if it is to take effect.
    fn commit(&mut self, mut rows: Vec<Row<'_>>, shard: &mut Shard, takes_effect: bool) -> Result<(), UnitLimit> {
        for row in &rows {
            self.note_use(shard, row.hash, row.stored, row.was_live);
        }
        shard.note_reads(&rows, Executors::One);
        if !takes_effect {
            return Ok(());
        }
        Self::check_positions(shard, rows.len())?;
        // Only a rename copies a value, and only a write makes references stale.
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

    /// Gives a key, which has this entry, the state of its row. If it takes another's collection or long string, that comes with its lineage.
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

    /// [`Unit::step`] while keys are open.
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

    /// Replaces the elements of some ranks in a key that is absent or a collection of this kind. It is deleted with its last element.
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
        let (name, count) = ((key.database, key.key), edited.collection.elements().size().count);
        let ranks = ranks.start.min(count)..ranks.end.min(count);
        let edits = &mut self.touched[edited.place].edits;
        let (before, run_at) = (edits.len(), put_edit(edits, &ranks, added));
        self.len_bytes += edits.len() - before;
        let undo = &mut shard.ahead.undo;
        let tree = edited.collection.tree();
        let removed = if ranks.end - ranks.start > COPIED_ELEMENTS
            || tree.is_some_and(|tree| tree.has_longer(&ranks, COPIED_BYTES))
        {
            undo.push_collection(name, &edited.collection, edited.stamp);
            None
        } else {
            let (start, added) = (ranks.start, added.len() as u32);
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

    /// [`Unit::splice`] for the element that has been [staged](Unit::stage).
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
        let (touched, count) = (
            &mut self.touched[edited.place],
            edited.collection.elements().size().count,
        );
        assert!(
            touched.edits.is_empty(),
            "invariant: a part is logged after each staged piece"
        );
        let ranks = ranks.start.min(count)..ranks.end.min(count);
        put_edit_head(&mut touched.edits, &ranks, len);
        touched.staged_bytes = len;
        self.len_bytes += touched.edits.len().max(crate::snapshot::SLICE_BYTES);
        let (undo, name) = (&mut shard.ahead.undo, (key.database, key.key));
        if ranks.is_empty() {
            let (start, added) = (ranks.start, 1);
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

    /// Pins a key that is a collection, which needs [`crate::format::Feature::PinnedCollections`], or a string with an expiry. Any other
    /// key, and one that is pinned already, is not written.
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

    /// Gives a key the value and the expiry of another, if that is present. A move also takes its pin, and deletes it.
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
                let (pages, (source, patches)) = (text.to_pages(), self.string_lineage(from.name(), source, text));
                Copied::Long(pages, source, patches)
            }
            Held::String(text) if text.len() > MAX_VALUE_BYTES => return Err(UnitLimit::String),
            Held::Absent | Held::String(_) => Copied::String(shard.store.view(entry).value.to_vec()),
        };
        if is_move {
            self.remove(shard, from)?;
        }
        let (place, version) = self.touch(shard, to.name(), to.hash, to.stored);
        let (hash, key, found) = (to.hash, to.key, to.stored);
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

    /// Puts a collection that has been edited back into the store.
    #[inline]
    pub fn close(&mut self, shard: &mut Shard, key: &mut Opened<'_>) {
        if !matches!(key.contents, Contents::Edited(_)) {
            return;
        }
        let Contents::Edited(edited) = std::mem::replace(&mut key.contents, Contents::InStore) else {
            return;
        };
        let (kind, count) = (
            edited.collection.elements().kind(),
            edited.collection.elements().size().count,
        );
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

    /// Takes a key's collection out of the store and of the state hash, or makes a new one.
    #[inline]
    fn take_out(&mut self, shard: &mut Shard, key: &mut Opened<'_>, kind: u8) -> Result<(), UnitLimit> {
        Self::check_positions(shard, 1)?;
        let (place, _) = self.touch(shard, key.name(), key.hash, key.stored);
        let edited = if let Some(entry) = key.live() {
            if matches!(self.touched[place].source, Source::Same) {
                self.touched[place].source = Source::Collection(Origin::Own);
            }
            let view = shard.store.view(entry);
            let (stamp, cost) = (Stamp::of(&view), view.cost(key.key.len()));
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

    /// Notes that a key has become a string of this length, of which so much is as before.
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

    /// Notes that a key, which holds `old`, gets a long string. One that is another key's comes with its lineage.
    fn note_patches(&mut self, place: usize, old: Text<'_>, patched: &Patched, lineage: Option<&(Source, Vec<u8>)>) {
        match (lineage, patched.origin, &self.touched[place].source) {
            (Some((source, earlier)), ..) => self.replace(place, source.clone(), earlier),
            (None, Origin::Own, Source::Patched(_)) => {}
            (None, Origin::Own, Source::Same) => self.replace(place, Source::Patched(Origin::Own), &[]),
            (None, Origin::Own, _) => {
                // The unit has written all of it, or it was short.
                let touched = &mut self.touched[place];
                touched.source = Source::Patched(Origin::Empty);
                put_patch(&mut touched.edits, 0, old);
                self.len_bytes += touched.edits.len();
            }
            (None, ..) => self.replace(place, Source::Patched(Origin::Empty), &[]),
        }
        self.touched[place].edits.extend_from_slice(&patched.patches);
        self.len_bytes += patched.patches.len();
        self.met.has_produced = true;
    }

    /// How another key gets `text`, the string of one that has this place, or that the unit has not written.
    fn string_lineage(&mut self, name: (u8, &[u8]), place: Option<usize>, text: Text<'_>) -> (Source, Vec<u8>) {
        let touched = place.map(|place| &self.touched[place]);
        let mut patches = touched.map(|touched| touched.edits.clone()).unwrap_or_default();
        match touched.map(|touched| &touched.source) {
            Some(source @ Source::Patched(Origin::Empty | Origin::Other(_))) => (source.clone(), patches),
            Some(Source::String(_) | Source::Collection(_)) => {
                put_patch(&mut patches, 0, text);
                (Source::Patched(Origin::Empty), patches)
            }
            _ => (Source::Patched(Origin::Other(self.name(name))), patches),
        }
    }

    /// How another key gets the collection of one that has this place, or that the unit has not written.
    fn lineage(&mut self, name: (u8, &[u8]), place: Option<usize>) -> (Source, Vec<u8>) {
        let touched = place.map(|place| &self.touched[place]);
        let edits = touched.map(|touched| touched.edits.clone()).unwrap_or_default();
        match touched.map(|touched| &touched.source) {
            Some(source @ Source::Collection(Origin::Empty | Origin::Other(_))) => (source.clone(), edits),
            _ => (Source::Collection(Origin::Other(self.name(name))), edits),
        }
    }
}
