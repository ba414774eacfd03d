//! What a command has changed, for whoever wants to be told.
//!
//! Applying a command and telling of it is a way of its own beside [`Shard::apply`], which does not know of it: where nobody wants to be told
//! nothing is asked. It costs a lookup more before the command and one after it.

use super::Shard;
use crate::arena::Ref;
use crate::collection::HASH;
use crate::collection::pages::Text;
use crate::command::{Command, Outcome};
use crate::mutants::{Mutant, active};
use crate::version::Version;

/// How an entry has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// It was written as a string, or the expiry of a string was set.
    Put,
    /// It was removed by [`Command::Delete`], or with its last field.
    Delete,
    /// It was removed by [`Command::Evict`].
    Evict,
    /// It was removed because its time had come: by [`Command::Expire`], or by a command that met it.
    Expire,
    /// It has become a collection. It was absent or a string.
    Create,
    /// It is a collection that was edited or replaced, or whose expiry was set.
    Edit,
    /// Its whole database was emptied, which had too many keys to name each. The change has no key.
    Flush,
}

/// What a key had before a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prior {
    /// An entry.
    Present,
    /// None.
    Absent,
    /// One that had expired. Its removal has no version of its own, so it is no change of its own.
    Expired,
    /// A hash with expired fields, whose removal is the change.
    ExpiredFields,
}

impl Prior {
    /// That of a key with this entry, if it has one: whether that had expired.
    pub(super) fn of(has_expired: Option<bool>) -> Self {
        match has_expired {
            Some(true) if !active(Mutant::OverwrittenExpiryUntold) => Self::Expired,
            Some(true) | None if !active(Mutant::CreationUntold) => Self::Absent,
            _ => Self::Present,
        }
    }
}

/// A change of an entry: a function of the log, the same on every replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a> {
    /// What has happened.
    pub kind: ChangeKind,
    /// The database of the key.
    pub database: u8,
    /// The key.
    pub key: &'a [u8],
    /// The value that the entry has now; empty when it is gone. Of a collection, only its kind.
    pub value: Text<'a>,
    /// The version of the command. No two changes have the same.
    pub version: Version,
    /// As [`crate::EntryRef::expires_at_ms`]; 0 when the entry is gone.
    pub expires_at_ms: u64,
    /// The next change belongs to the same transaction.
    pub continues: bool,
    /// What the key had. Of an entry that expired while a long unit ran, replicas may say different things.
    pub prior: Prior,
}

/// Who is told of changes, if anybody is.
pub type Tell<'a> = Option<&'a mut dyn FnMut(Change<'_>)>;

/// What a key held before a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Was {
    /// Nothing, or an entry that had expired.
    Absent,
    String,
    Collection,
}

impl Was {
    #[inline]
    pub(super) fn of(shard: &Shard, stored: Option<Ref>) -> Self {
        match stored.filter(|&entry| !shard.is_past_expiry(entry)) {
            None => Self::Absent,
            Some(entry) if shard.store.is_collection(entry) => Self::Collection,
            Some(_) => Self::String,
        }
    }
}

/// A key that a unit has written.
#[derive(Debug)]
pub(super) struct Written<'a> {
    pub(super) database: u8,
    pub(super) key: &'a [u8],
    pub(super) version: Version,
    pub(super) was: Was,
    /// It had an entry that had expired.
    pub(super) had_expired: bool,
}

impl Shard {
    /// Tells of the keys that a unit has just written. One that was created and removed again has not changed.
    pub(super) fn tell_unit(&self, written: &[Written<'_>], tell: &mut dyn FnMut(Change<'_>)) {
        let changes = written.iter().filter_map(
            |&Written {
                 database,
                 key,
                 version,
                 was,
                 had_expired,
             }| {
                let entry = self.store.find_in(database, self.hash_in(database, key), key);
                let view = entry.map(|entry| self.store.view(entry));
                let (kind, value) = match (view, was) {
                    (None, Was::Absent) if had_expired => (ChangeKind::Expire, Text::EMPTY),
                    (None, Was::Absent) => return None,
                    (None, _) => (ChangeKind::Delete, Text::EMPTY),
                    (Some(view), _) if !view.is_collection => (ChangeKind::Put, view.value),
                    (Some(view), Was::Collection) => (ChangeKind::Edit, Text::Flat(&view.stored()[..1])),
                    (Some(view), _) => (ChangeKind::Create, Text::Flat(&view.stored()[..1])),
                };
                Some(Change {
                    kind,
                    database,
                    key,
                    value,
                    version,
                    expires_at_ms: view.map_or(0, |view| view.expires_at_ms),
                    continues: false,
                    prior: Prior::of((had_expired || was != Was::Absent).then_some(had_expired)),
                })
            },
        );
        let mut changes = changes.peekable();
        while let Some(change) = changes.next() {
            let continues = changes.peek().is_some();
            tell(Change { continues, ..change });
        }
    }

    /// [`Shard::apply`], and `tell` is called with what the command has changed, if it has changed anything.
    ///
    /// # Panics
    /// As [`Shard::apply`].
    pub fn apply_telling(&mut self, command: &Command<'_>, tell: impl FnOnce(Change<'_>)) -> Outcome {
        let hash = self.command_hash(command);
        let database = self.store.database;
        let gone = |kind, key, version| Change {
            kind,
            database,
            key,
            value: Text::EMPTY,
            version,
            expires_at_ms: 0,
            continues: false,
            prior: Prior::Present,
        };
        let (kind, key) = match *command {
            Command::Put { key, .. } | Command::Incr { key, .. } | Command::Touch { key, .. } => (ChangeKind::Put, key),
            Command::Delete { key, .. } => (ChangeKind::Delete, key),
            Command::Evict { version, .. } | Command::Expire { version, .. } => {
                // The log names it by its hash, and who is told by its key.
                let is_eviction = matches!(command, Command::Evict { .. });
                let entry = self.find_expiring(hash, version);
                let loses_fields = !is_eviction && entry.is_some_and(|entry| !self.has_expired(entry));
                let name = entry.map(|entry| (self.store.database_of(entry), self.store.key(entry).to_vec()));
                let outcome = self.apply(command);
                let kind = if is_eviction {
                    ChangeKind::Evict
                } else {
                    ChangeKind::Expire
                };
                let untold = is_eviction && active(Mutant::EvictionsUntold);
                if let (Some((database, key)), Outcome::Applied { version }) = (name, outcome)
                    && !untold
                    && !self.is_leftover(database, &key)
                {
                    let mut change = Change {
                        database,
                        ..gone(kind, &key, version)
                    };
                    if loses_fields {
                        (change.kind, change.prior) = (ChangeKind::Delete, Prior::ExpiredFields);
                        if let Some(entry) = self.store.find_in(database, hash, &key) {
                            (change.kind, change.value) = (ChangeKind::Edit, Text::Flat(&[HASH]));
                            change.expires_at_ms = self.store.expires_at_ms(entry);
                        }
                    }
                    tell(change);
                }
                return outcome;
            }
        };
        let here = Version::new(self.index, self.position as u16);
        let had_expired = self.store.find(hash, key).map(|entry| self.has_expired(entry));
        let outcome = self.apply(command);
        match outcome {
            Outcome::Applied { version } | Outcome::Counter { version, .. } => {
                if let (ChangeKind::Put, Some(entry)) = (kind, self.store.find(hash, key)) {
                    let view = self.store.view(entry);
                    let (kind, value) = if view.is_collection {
                        (ChangeKind::Edit, Text::Flat(&view.stored()[..1]))
                    } else {
                        (kind, view.value)
                    };
                    tell(Change {
                        kind,
                        database,
                        key,
                        value,
                        version,
                        expires_at_ms: view.expires_at_ms,
                        continues: false,
                        prior: Prior::of(had_expired),
                    });
                } else {
                    tell(gone(kind, key, version));
                }
            }
            // What was refused has removed the entry that it met when the time of that was over.
            _ if had_expired.is_some() && self.store.find(hash, key).is_none() => {
                tell(gone(ChangeKind::Expire, key, here));
            }
            _ => {}
        }
        outcome
    }
}
