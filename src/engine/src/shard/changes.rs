//! Reports the changes that commands make to entries, for watches, invalidations and keyspace events.
//!
//! Reporting is a separate path around [`Shard::apply`], so a shard without listeners pays nothing for it. With
//! listeners, a command costs one more lookup before it is applied and one after.

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use crate::arena::Ref;
use crate::collection::HASH;
use crate::collection::pages::Text;
use crate::command::{Command, Outcome};
use crate::version::Version;

/// How an entry has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ChangeKind {
    /// The entry was written as a string, or a string's expiry was set.
    Put,
    /// The entry was removed by [`Command::Delete`], a transaction, a unit, a deletion by prefix or a small flush, or
    /// because its last field expired.
    Delete,
    /// The entry was removed by [`Command::Evict`].
    Evict,
    /// The entry had expired, and was removed by [`Command::Expire`] or by another command that found it.
    Expire,
    /// A collection was stored under a key that was absent or held a string.
    Create,
    /// A collection was edited or replaced, or its expiry was set.
    Edit,
    /// A database was emptied that had too many keys to report one by one. The change has no key.
    Flush,
}

/// The state of a key before a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prior {
    /// The key had a live entry.
    Present,
    /// The key had no entry.
    Absent,
    /// The key had an expired entry. Its removal has no version, so it is not reported as a separate change.
    Expired,
    /// The key had a hash with expired fields, and the change is their removal.
    ExpiredFields,
}

impl Prior {
    /// Classifies a key. `has_expired` is `None` if it had no entry, and otherwise says whether the entry had expired.
    pub(super) fn of(has_expired: Option<bool>) -> Self {
        match has_expired {
            Some(true) if !active(Mutant::OverwrittenExpiryUntold) => Self::Expired,
            Some(true) | None if !active(Mutant::CreationUntold) => Self::Absent,
            _ => Self::Present,
        }
    }
}

/// A change of one entry. It follows from the log, so every replica reports the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change<'a> {
    /// The kind of change.
    pub kind: ChangeKind,
    /// The database of the key.
    pub database: u8,
    /// The key.
    pub key: &'a [u8],
    /// The entry's new value, which is empty if the entry was removed. For a collection it is one byte, the
    /// collection's kind.
    pub value: Text<'a>,
    /// The version of the write. No two changes have the same version.
    pub version: Version,
    /// The entry's new expiry, as in [`crate::EntryRef::expires_at_ms`]. It is 0 if the entry was removed.
    pub expires_at_ms: u64,
    /// Whether the next change belongs to the same transaction, unit or flush.
    pub continues: bool,
    /// The key's state before the change. Replicas may differ on this if the entry expired while a long unit ran.
    pub prior: Prior,
}

/// An optional callback that receives each change.
pub type Notifier<'a> = Option<&'a mut dyn FnMut(Change<'_>)>;

/// The type of value that a key held before a unit wrote it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Was {
    /// No entry, or an expired one.
    Absent,
    String,
    Collection,
}

impl Was {
    /// Classifies a key by its entry in the store.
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
    /// Whether the key had an expired entry before the unit.
    pub(super) had_expired: bool,
}

impl Shard {
    /// Reports the net change of each key that a unit has just written. A key that the unit created and removed again
    /// is not reported.
    pub(super) fn notify_unit(&self, written: &[Written<'_>], notify: &mut dyn FnMut(Change<'_>)) {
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
            notify(Change { continues, ..change });
        }
    }

    /// Applies a command like [`Shard::apply`], and calls `notify` with its change, if it makes one.
    ///
    /// # Panics
    /// As [`Shard::apply`].
    pub fn apply_notifying(&mut self, command: &Command<'_>, notify: impl FnOnce(Change<'_>)) -> Outcome {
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
            Command::Put { key, .. }
            | Command::Incr { key, .. }
            | Command::Touch { key, .. }
            | Command::Register { key, .. }
            | Command::Renew { key, .. } => (ChangeKind::Put, key),
            Command::Delete { key, .. } => (ChangeKind::Delete, key),
            Command::Evict { version, .. } | Command::Expire { version, .. } => {
                // The command has only the key's hash, but listeners need the key, so it is copied before the entry is
                // removed.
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
                let is_unreported = is_eviction && active(Mutant::EvictionsUntold);
                if let (Some((database, key)), Outcome::Applied { version }) = (name, outcome)
                    && !is_unreported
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
                    notify(change);
                }
                return outcome;
            }
        };
        let here = Version::new(self.index, self.position as u16);
        let had_expired = self.store.find(hash, key).map(|entry| self.has_expired(entry));
        let outcome = self.apply(command);
        match outcome {
            Outcome::Applied { .. } if matches!(command, Command::Renew { .. }) => {}
            Outcome::Applied { version } | Outcome::Counter { version, .. } => {
                if let (ChangeKind::Put, Some(entry)) = (kind, self.store.find(hash, key)) {
                    let view = self.store.view(entry);
                    let (kind, value) = if view.is_collection {
                        (ChangeKind::Edit, Text::Flat(&view.stored()[..1]))
                    } else {
                        (kind, view.value)
                    };
                    notify(Change {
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
                    notify(gone(kind, key, version));
                }
            }
            // A command that fails still removes an expired entry that it finds.
            _ if had_expired.is_some() && self.store.find(hash, key).is_none() => {
                notify(gone(ChangeKind::Expire, key, here));
            }
            _ => {}
        }
        outcome
    }
}
