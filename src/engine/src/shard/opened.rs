//! Keys that a command has looked up, to read them or to [edit](super::Unit) them.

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

/// A key that has been looked up. It is good until the shard is changed otherwise than through it.
#[derive(Debug)]
pub struct Opened<'k> {
    pub(super) database: u8,
    pub(super) key: &'k [u8],
    pub(super) hash: u64,
    /// Its entry, which may have expired.
    pub(super) stored: Option<Ref>,
    pub(super) is_live: bool,
    pub(super) contents: Contents,
    /// Where the last search has ended, if it has not changed since.
    pub(super) bookmark: Cell<Bookmark>,
}

/// Where a key's collection is.
#[derive(Debug)]
pub(super) enum Contents {
    InStore,
    /// An earlier version is read in its place.
    Retained(Collection),
    RetainedString(Pages),
    /// It has been taken out of the store for edits.
    Edited(Edited),
}

#[derive(Debug)]
pub(super) struct Edited {
    pub(super) collection: Collection,
    /// The key's place among those that the unit has written.
    pub(super) place: usize,
    /// What its entry had and cost, and its elements then.
    pub(super) stamp: Stamp,
    pub(super) cost: u64,
    pub(super) count: u64,
}

/// What a key holds.
#[derive(Debug, Clone, Copy)]
pub enum Held<'a> {
    /// Nothing.
    Absent,
    /// A string.
    String(Text<'a>),
    /// A collection.
    Collection(Elements<'a>),
}

impl<'k> Opened<'k> {
    /// Its database and key.
    pub const fn name(&self) -> (u8, &'k [u8]) {
        (self.database, self.key)
    }

    /// The version and the expiry of its entry, if it is present.
    pub fn stamp(&self, shard: &Shard) -> Option<(Version, u64)> {
        let view = shard.store.view(self.live()?);
        Some((view.version, view.expires_at_ms))
    }

    /// Its entry, if that counts as absent although shard time has not reached its expiry. A linearizable read must wait until it has.
    pub fn due(&self, shard: &Shard) -> Option<Victim> {
        let entry = self
            .stored
            .filter(|&entry| !self.is_live && !shard.has_expired(entry))?;
        let (hash, version) = (self.hash, shard.store.version(entry));
        Some(Victim { hash, version })
    }

    /// What it holds.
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

    /// [`Elements::search`] in its collection. An edit that follows at that rank is quicker.
    #[inline]
    pub fn search<'a>(&'a self, shard: &'a Shard, name: &[u8]) -> (u64, Option<&'a [u8]>) {
        let Held::Collection(elements) = self.held(shard) else {
            return (0, None);
        };
        let (bookmark, value) = elements.find(name);
        self.bookmark.set(bookmark);
        (bookmark.rank, value)
    }

    #[inline]
    pub(super) fn live(&self) -> Option<Ref> {
        self.stored.filter(|_| self.is_live)
    }

    /// Finds its entry again, after the shard has changed.
    pub(super) fn refresh(&mut self, shard: &Shard) {
        self.bookmark.take();
        self.stored = shard.store.find_in(self.database, self.hash, self.key);
        self.is_live = self.stored.is_some_and(|entry| !shard.has_expired(entry));
    }
}

impl Shard {
    /// Looks a key up at `now_ms` or shard time, whichever is later, and counts it as used. One that `is_read` counts as a hit or a miss.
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

    /// [`Shard::open`] for a read that does not count as a use, unless [`Shard::count_use_of`] follows.
    #[inline]
    pub fn inspect<'k>(&mut self, name: (u8, &'k [u8]), now_ms: u64) -> Opened<'k> {
        let opened = self.look_up(name, now_ms);
        self.count_lookup(name.0, opened.is_live);
        opened
    }

    /// Counts the read of a key as a use.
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

    /// Opens a collection for reading as it was at a version, if that is its current one or has been [retained](Shard::retain).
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
