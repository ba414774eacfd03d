//! Reads and edits of single keys without a transaction, for the commands that need a collection's elements or all of a string.
//!
//! An overlay without writes shows the applied state, so reads outside jobs use the same methods.

use std::ops::Range;

use super::{Alive, Edited, Name, Overlay, OverlayLimit, Value};
use crate::arena::Ref;
use crate::atomic::effects::{Origin, Unchanged};
use crate::collection::element::{Element, MAX_ELEMENT_BYTES};
use crate::collection::{Collection, Elements, put_edit};
use crate::command::Victim;
use crate::shard::Shard;
use crate::shard::txn::draft::Slot;
use crate::version::Version;

/// A key that has been looked up. It is good while the shard stays at its index.
#[derive(Debug)]
pub struct Opened {
    pub(super) name: Name,
    /// Its live entry in the store.
    pub(super) stored: Option<Ref>,
    /// An earlier version that is read in its place.
    retained: Option<Collection>,
}

impl Opened {
    pub(super) fn new(shard: &Shard, database: u8, key: &[u8]) -> Self {
        let stored = shard.store.find_in(database, shard.hash_in(database, key), key);
        Self {
            name: (database, key.into()),
            stored: stored.filter(|&entry| !shard.has_expired(entry)),
            retained: None,
        }
    }

    pub(super) fn of_slot(slot: &Slot<'_>) -> Self {
        Self {
            name: (slot.database, slot.key.into()),
            stored: slot.stored.filter(|_| slot.was_live),
            retained: None,
        }
    }

    /// Its database and key.
    pub fn name(&self) -> (u8, &[u8]) {
        (self.name.0, &self.name.1)
    }

    /// The version and the expiry of its stored entry, if it has one.
    pub fn stamp(&self, shard: &Shard) -> Option<(Version, u64)> {
        let view = shard.store.view(self.stored?);
        Some((view.version, view.expires_at_ms))
    }
}

/// What a key holds.
#[derive(Debug, Clone, Copy)]
pub enum Held<'a> {
    /// Nothing.
    Absent,
    /// A string.
    String(&'a [u8]),
    /// A collection.
    Collection(Elements<'a>),
}

impl Overlay {
    /// Looks a key up, and counts it as used. One that `is_read` counts as a hit or a miss.
    pub fn open(&mut self, shard: &mut Shard, database: u8, key: &[u8], is_read: bool) -> Opened {
        let mut opened = Opened::new(shard, database, key);
        if let Some((version, _)) = opened.stamp(shard).filter(|stamp| !self.is_live(stamp.1)) {
            let hash = shard.hash_in(database, key);
            (self.due, opened.stored) = (Some(Victim { hash, version }), None);
        }
        if is_read {
            shard.in_database(database, |shard| _ = shard.count_lookup(opened.stored));
        } else if let Some(entry) = opened.stored {
            shard.store.touch(entry);
        }
        opened
    }

    /// Opens a collection for reading as it was at a version, if that is its current one or has been [retained](Shard::retain).
    pub fn reopen(&self, shard: &mut Shard, database: u8, key: &[u8], version: Version) -> Option<Opened> {
        let mut opened = Opened::new(shard, database, key);
        opened.retained = shard.retained(database, key, version, self.now_ms);
        let is_current = opened.stamp(shard).is_some_and(|stamp| stamp.0 == version);
        (is_current || opened.retained.is_some()).then_some(opened)
    }

    /// An entry that was opened as absent although shard time has not reached its expiry. A linearizable read must wait until it has.
    pub const fn due(&self) -> Option<Victim> {
        self.due
    }

    /// What a key holds for the current unit.
    pub fn held<'a>(&'a self, shard: &'a Shard, key: &'a Opened) -> Held<'a> {
        if let Some(retained) = &key.retained {
            return Held::Collection(retained.elements());
        }
        match (self.written(&key.name), key.stored) {
            (Some(Some((_, Value::String(string, _)))), _) => Held::String(string),
            (Some(Some((_, Value::Collection(edited)))), _) => Held::Collection(edited.collection.elements()),
            (Some(None), _) | (_, None) => Held::Absent,
            (_, Some(entry)) => {
                let string = || Held::String(shard.store.view(entry).value);
                shard.store.elements(entry).map_or_else(string, Held::Collection)
            }
        }
    }

    /// Replaces the elements of some ranks in a key that is absent or a collection of this kind. It is deleted with its last element.
    #[expect(clippy::missing_panics_doc, reason = "only on a broken invariant")]
    pub fn splice(
        &mut self,
        shard: &Shard,
        (key, kind): (&Opened, u8),
        ranks: &Range<u64>,
        added: &[Element<'_>],
    ) -> Result<(), OverlayLimit> {
        if added
            .iter()
            .any(|(name, value)| name.len() + value.len() > MAX_ELEMENT_BYTES)
        {
            return Err(OverlayLimit::Element);
        }
        let is_edited = |written: &super::Written| matches!(written.value(), Some(Value::Collection(_)));
        if !self.unit.get(&key.name).is_some_and(is_edited) {
            self.begin_editing(shard, key, kind);
        }
        self.writes += 1;
        let written = self.unit.get_mut(&key.name).expect("invariant: it is being edited");
        let Some(Value::Collection(edited)) = written.entry.as_mut().map(|entry| &mut entry.value) else {
            unreachable!("invariant: it is being edited")
        };
        let start = edited.edits.len();
        put_edit(&mut edited.edits, ranks, added, &mut self.run);
        edited.collection.edit(&edited.edits[start..], &mut self.scrap);
        self.unit_bytes += edited.edits.len() - start;
        if edited.collection.elements().size().count == 0 {
            self.unit_bytes -= edited.edits.len();
            written.entry = None;
        }
        written.order = self.writes;
        Ok(())
    }

    /// Deletes a key, whatever it holds.
    pub fn remove(&mut self, shard: &Shard, key: &Opened) {
        if self.lifetime(shard, key).is_some() {
            self.write(shard, key, None);
        }
    }

    /// Gives a key the value and the expiry of another, if that is present. A move also takes its pin, and deletes it.
    pub fn copy(&mut self, shard: &Shard, from: &Opened, to: &Opened, is_move: bool) {
        let Some((expires_at_ms, pinned)) = self.lifetime(shard, from) else {
            return;
        };
        let entry = Alive {
            value: self.duplicate(shard, from),
            expires_at_ms,
            pinned: pinned && is_move,
        };
        if is_move {
            self.write(shard, from, None);
        }
        self.write(shard, to, Some(entry));
    }

    /// The value of a key that is present, for another key.
    pub(super) fn duplicate(&self, shard: &Shard, key: &Opened) -> Value {
        let elements = match self.held(shard, key) {
            Held::Absent => unreachable!("invariant: it is present"),
            Held::String(string) => return Value::String(string.to_vec(), Unchanged::default()),
            Held::Collection(elements) => elements,
        };
        let (origin, edits) = match self.unit.get(&key.name).and_then(super::Written::value) {
            Some(Value::Collection(edited)) => (edited.origin.clone(), edited.edits.clone()),
            _ => (Origin::Own, Vec::new()),
        };
        Value::Collection(Box::new(Edited {
            collection: elements.to_owned(),
            origin: if origin == Origin::Own {
                Origin::Other(key.name.clone())
            } else {
                origin
            },
            edits,
        }))
    }

    /// The expiry and the pin of a key that is present.
    fn lifetime(&self, shard: &Shard, key: &Opened) -> Option<(u64, bool)> {
        match self.written(&key.name) {
            Some(written) => written.map(|(entry, _)| (entry.expires_at_ms, entry.pinned)),
            None => key
                .stored
                .map(|entry| (shard.store.expires_at_ms(entry), shard.store.is_pinned(entry))),
        }
    }

    /// Gives the current unit a key's collection, or a new one.
    fn begin_editing(&mut self, shard: &Shard, key: &Opened, kind: u8) {
        let lifetime = self.lifetime(shard, key);
        let (expires_at_ms, pinned) = lifetime.unwrap_or_default();
        let entry = Alive {
            value: Value::Same,
            expires_at_ms,
            pinned,
        };
        self.write(shard, key, Some(entry));
        let below = self.kept.get_mut(&key.name).and_then(|below| below.entry.as_mut());
        let taken = below
            .filter(|_| lifetime.is_some())
            .map(|below| std::mem::replace(&mut below.value, Value::Same));
        let fresh = |collection, origin| {
            let edits = Vec::new();
            Box::new(Edited {
                collection,
                origin,
                edits,
            })
        };
        let edited = match (
            taken,
            lifetime.and(key.stored).and_then(|entry| shard.store.elements(entry)),
        ) {
            (Some(Value::Collection(mut edited)), _) => {
                edited.edits.clear();
                (edited.origin, self.totals.lacks_collection) = (Origin::Own, true);
                edited
            }
            (_, Some(elements)) => fresh(elements.to_owned(), Origin::Own),
            (_, None) => fresh(Collection::new(kind), Origin::Empty),
        };
        let entry = self.unit.get_mut(&key.name).and_then(|written| written.entry.as_mut());
        entry.expect("invariant: it was written just now").value = Value::Collection(edited);
    }
}
