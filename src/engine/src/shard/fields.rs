//! Removes the expired fields of hashes. [`crate::Command::Expire`] does that to a hash that has not expired itself.
//!
//! # Invariants
//! - What it removes follows from the hash and from shard time, so replicas agree.
//! - It applies to any version of the hash. One that is written all the time would otherwise never lose a field.
//! - No field of a [followed](super::following) database is removed.
//!
//! Not here: hiding the fields that have expired and are still stored. The commands that read a hash do that.

#[cfg(test)]
mod tests;

use super::Shard;
use super::opened::Opened;
use super::undo::Stamp;
use crate::arena::Ref;
use crate::collection::{Collection, Scrap};
use crate::command::{Outcome, Victim};
use crate::store::FIELDS_PER_STEP;
use crate::version::Version;

impl Shard {
    /// Whether any field may have an expiry. It stays so until a round of the sweep has found nothing that expires.
    #[inline]
    pub const fn has_expiring_fields(&self) -> bool {
        self.store.has_expiring_fields()
    }

    /// The time up to which fields have expired for the running unit.
    pub const fn field_time_ms(&self) -> u64 {
        if self.follower.is_running { 0 } else { self.time_ms }
    }

    /// The hash that a key holds, if its last field expires after shard time and up to `now_ms`. A linearizable read
    /// that waits for its removal leaves no trace of the key.
    #[cold]
    pub fn due_hash(&self, key: &Opened<'_>, now_ms: u64) -> Option<Victim> {
        let entry = key.live().filter(|_| !self.is_followed(key.database))?;
        let last_ms = self.store.elements(entry)?.last_expiry_ms()?;
        (self.time_ms < last_ms && last_ms <= now_ms).then(|| Victim {
            hash: key.hash,
            version: self.store.version(entry),
        })
    }

    /// Whether shard time has reached the expiry of a field in an entry.
    #[cold]
    pub(super) fn has_expired_field(&self, entry: Ref) -> bool {
        let first_ms = self.store.first_field_expiry_ms(entry);
        first_ms.is_some_and(|at_ms| at_ms <= self.time_ms)
    }

    /// The entry that an expiry in the log means.
    pub(super) fn find_expiring(&self, hash: u64, version: Version) -> Option<Ref> {
        let named = self.store.find_version(hash, version);
        named.or_else(|| self.store.find_marked(hash))
    }

    /// Removes up to [`FIELDS_PER_STEP`] expired fields of an entry, or the entry if it has no others.
    pub(super) fn expire_fields(&mut self, version: Version, hash: u64, entry: Ref) -> Outcome {
        let Some(elements) = self.store.elements(entry).filter(|_| self.has_expired_field(entry)) else {
            return Outcome::NotFound;
        };
        let expired = elements.expired_by(self.time_ms);
        if expired == elements.fields() {
            self.remove_entry(hash, entry);
            return Outcome::Applied { version };
        }
        let (key, stamp) = (self.store.key(entry).to_vec(), Stamp::of(&self.store.view(entry)));
        let edit = |hash: &mut Collection, scrap: &mut Scrap| hash.remove_expired(expired.min(FIELDS_PER_STEP), scrap);
        self.in_database(self.store.database_of(entry), |shard| {
            shard.store_collection((hash, &key, Some(entry)), (None, edit), version, stamp.lifetime);
        });
        Outcome::Applied { version }
    }
}
