//! Removes the expired fields of Redis hashes. [`crate::Command::Expire`] does this when the hash itself has not
//! expired.
//!
//! # Invariants
//! - The removed fields follow from the hash and from shard time, so replicas agree.
//! - The command applies even if the hash has been written since it was proposed. Otherwise a hash that is written
//!   constantly would never lose a field.
//! - No field of a [followed](super::following) database is removed.
//!
//! Expired fields that are still stored are hidden by the commands that read hashes, not here.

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
    /// Returns whether any field may have an expiry. Once true, it stays true until a whole round of the sweep has
    /// found nothing that expires.
    #[inline]
    pub const fn has_expiring_fields(&self) -> bool {
        self.store.has_expiring_fields()
    }

    /// Returns the time up to which the running unit treats fields as expired. It is 0 for the follower of a followed
    /// database.
    pub const fn field_time_ms(&self) -> u64 {
        if self.follower.is_running { 0 } else { self.time_ms }
    }

    /// Returns an opened key as a victim, if it holds a Redis hash whose last field expires after shard time but by
    /// `now_ms`. A linearizable read waits for that removal, so that afterwards no command sees the key.
    #[cold]
    pub fn due_hash(&self, key: &Opened<'_>, now_ms: u64) -> Option<Victim> {
        let entry = key.live().filter(|_| !self.is_followed(key.database))?;
        let last_ms = self.store.elements(entry)?.last_expiry_ms()?;
        (self.time_ms < last_ms && last_ms <= now_ms).then(|| Victim {
            hash: key.hash,
            version: self.store.version(entry),
        })
    }

    /// Returns whether shard time has reached the expiry of any field of an entry.
    #[cold]
    pub(super) fn has_expired_field(&self, entry: Ref) -> bool {
        let first_ms = self.store.first_field_expiry_ms(entry);
        first_ms.is_some_and(|at_ms| at_ms <= self.time_ms)
    }

    /// Finds the entry that an `Expire` command refers to: the one with this version, or else one with this key hash
    /// that has expiring fields.
    pub(super) fn find_expiring(&self, hash: u64, version: Version) -> Option<Ref> {
        let named = self.store.find_version(hash, version);
        named.or_else(|| self.store.find_marked(hash))
    }

    /// Removes up to [`FIELDS_PER_STEP`] expired fields of a hash, or the whole entry if all its fields have expired.
    pub(super) fn expire_fields(&mut self, version: Version, hash: u64, entry: Ref) -> Outcome {
        let Some(elements) = self.store.elements(entry).filter(|_| self.has_expired_field(entry)) else {
            return Outcome::NotFound;
        };
        let expired = elements.expired_by(self.time_ms);
        if expired == elements.fields() {
            self.remove_entry(hash, entry);
            return Outcome::Applied { version };
        }
        let key = self.store.key(entry).to_vec();
        let stamp = Stamp::of(&self.store.view(entry));
        let edit = |hash: &mut Collection, scrap: &mut Scrap| hash.remove_expired(expired.min(FIELDS_PER_STEP), scrap);
        self.in_database(self.store.database_of(entry), |shard| {
            shard.store_collection((hash, &key, Some(entry)), (None, edit), version, stamp.lifetime);
        });
        Outcome::Applied { version }
    }
}
