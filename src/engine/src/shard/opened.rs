//! *Opened* keys: handles to keys that a command has looked up once, to read or [edit](super::Unit) them without
//! further lookups.

use std::cell::Cell;

use super::Shard;
use super::undo::Stamp;
use super::uses::Executors;
use crate::arena::Ref;
use crate::collection::element::Bookmark;
use crate::collection::pages::{Pages, Text};
use crate::collection::{Collection, Elements};
use crate::command::Victim;
use crate::version::Version;

/// A handle to a key that has been looked up. It is valid until the shard is changed other than through this handle.
#[derive(Debug)]
pub struct Opened<'k> {
    pub(super) database: u8,
    pub(super) key: &'k [u8],
    pub(super) hash: u64,
    /// The key's entry in the store, which may have expired.
    pub(super) stored: Option<Ref>,
    /// Whether `stored` is an entry that counts as present.
    pub(super) is_live: bool,
    /// Where the key's value is read from.
    pub(super) contents: Contents,
    /// The position at which the last search in the collection ended. It speeds up an edit there, and is reset by any
    /// change.
    pub(super) bookmark: Cell<Bookmark>,
}

/// The location of an opened key's value.
#[derive(Debug)]
pub(super) enum Contents {
    /// The value is in the key's entry, if there is one.
    InStore,
    /// A retained earlier version of a collection is read instead of the entry.
    Retained(Collection),
    /// A retained earlier version of a long string is read instead of the entry.
    RetainedString(Pages),
    /// The collection has been taken out of the store for editing.
    Edited(Edited),
}

/// A collection that a unit is editing outside the store.
#[derive(Debug)]
pub(super) struct Edited {
    pub(super) collection: Collection,
    /// The key's position among the keys that the unit has written.
    pub(super) place: usize,
    /// The entry's version and lifetime when the collection was taken out.
    pub(super) stamp: Stamp,
    /// The entry's cost at that time.
    pub(super) cost: u64,
    /// The number of elements at that time.
    pub(super) count: u64,
}

/// The value of an opened key.
#[derive(Debug, Clone, Copy)]
pub enum Held<'a> {
    /// The key is absent or has expired.
    Absent,
    /// A string.
    String(Text<'a>),
    /// A collection.
    Collection(Elements<'a>),
}

impl<'k> Opened<'k> {
    /// Returns the database and the key.
    pub const fn name(&self) -> (u8, &'k [u8]) {
        (self.database, self.key)
    }

    /// Returns the entry's version and expiry, if the key is present.
    pub fn stamp(&self, shard: &Shard) -> Option<(Version, u64)> {
        let view = shard.store.view(self.live()?);
        Some((view.version, view.expires_at_ms))
    }

    /// Returns the entry as a victim, if it has expired by the reader's clock but not yet by shard time. A linearizable
    /// read must wait until shard time has reached that expiry.
    pub fn due(&self, shard: &Shard) -> Option<Victim> {
        let entry = self
            .stored
            .filter(|&entry| !self.is_live && !shard.has_expired(entry))?;
        let hash = self.hash;
        let version = shard.store.version(entry);
        Some(Victim { hash, version })
    }

    /// Returns the key's value.
    #[inline]
    pub fn held<'a>(&'a self, shard: &'a Shard) -> Held<'a> {
        match (&self.contents, self.live()) {
            (Contents::Retained(collection) | Contents::Edited(Edited { collection, .. }), _) => {
                Held::Collection(collection.elements())
            }
            (Contents::RetainedString(pages), _) => Held::String(pages.text()),
            (Contents::InStore, None) => Held::Absent,
            (Contents::InStore, Some(entry)) => {
                let string = || Held::String(shard.store.view(entry).value);
                shard.store.elements(entry).map_or_else(string, Held::Collection)
            }
        }
    }

    /// Runs [`Elements::search`] in the key's collection, and remembers the position, so that an edit at that rank is
    /// faster.
    #[inline]
    pub fn search<'a>(&'a self, shard: &'a Shard, name: &[u8]) -> (u64, Option<&'a [u8]>) {
        let Held::Collection(elements) = self.held(shard) else {
            return (0, None);
        };
        let (bookmark, value) = elements.find(name);
        self.bookmark.set(bookmark);
        (bookmark.rank, value)
    }

    /// Returns the key's entry, unless it counts as absent.
    #[inline]
    pub(super) fn live(&self) -> Option<Ref> {
        self.stored.filter(|_| self.is_live)
    }

    /// Looks up the key again, after the shard has changed.
    pub(super) fn refresh(&mut self, shard: &Shard) {
        self.bookmark.take();
        self.stored = shard.store.find_in(self.database, self.hash, self.key);
        self.is_live = self.stored.is_some_and(|entry| !shard.has_expired(entry));
    }
}

impl Shard {
    /// Looks up a key, and counts a use. Expiry is judged at `now_ms` or shard time, whichever is later. With
    /// `is_read`, the lookup also counts as a hit or a miss.
    #[inline]
    pub fn open<'k>(&mut self, (database, key): (u8, &'k [u8]), now_ms: u64, is_read: bool) -> Opened<'k> {
        let opened = self.look_up((database, key), now_ms);
        if is_read {
            self.count_lookup(database, opened.is_live);
            self.count_use_of(&opened);
        } else if let Some(entry) = opened.live() {
            self.store.touch(entry);
        }
        opened
    }

    /// Looks up a key like [`Shard::open`] and counts a hit or a miss, but no use. [`Shard::count_use_of`] can add
    /// that.
    #[inline]
    pub fn inspect<'k>(&mut self, name: (u8, &'k [u8]), now_ms: u64) -> Opened<'k> {
        let opened = self.look_up(name, now_ms);
        self.count_lookup(name.0, opened.is_live);
        opened
    }

    /// Counts a read of an opened key as a use, which delays its eviction.
    #[inline]
    pub fn count_use_of(&mut self, opened: &Opened<'_>) {
        self.count_read(opened.hash, opened.live(), Executors::One);
    }

    #[inline]
    fn look_up<'k>(&self, (database, key): (u8, &'k [u8]), now_ms: u64) -> Opened<'k> {
        let hash = self.hash_in(database, key);
        let stored = self.store.find_in(database, hash, key);
        let is_due = |entry| (1..=now_ms).contains(&self.store.expires_at_ms(entry));
        let live = stored.filter(|&entry| !self.has_expired(entry) && !is_due(entry));
        Opened {
            database,
            key,
            hash,
            stored,
            is_live: live.is_some(),
            contents: Contents::InStore,
            bookmark: Cell::default(),
        }
    }

    /// Opens a key for reading at `version`. Returns `None` unless that is its current version or has been
    /// [retained](Shard::retain).
    pub fn reopen<'k>(&mut self, (database, key): (u8, &'k [u8]), version: Version, now_ms: u64) -> Option<Opened<'k>> {
        let mut opened = Opened {
            database,
            key,
            hash: self.hash_in(database, key),
            stored: None,
            is_live: false,
            contents: Contents::InStore,
            bookmark: Cell::default(),
        };
        opened.refresh(self);
        match self.retained(database, key, version, now_ms) {
            Some(contents) => opened.contents = contents,
            None => _ = opened.stamp(self).filter(|stamp| stamp.0 == version)?,
        }
        Some(opened)
    }
}
