//! Which keys may have changed while a script ran. The keys that it has read are known only from its reply, so their
//! changes may have arrived before they are tracked.
//!
//! Time is the count of the notices that the core has got.

use std::collections::BTreeMap;

use siphasher::sip::SipHasher13;

/// Keys that share a cell count as changed together.
const CELLS: usize = 4_096;

/// The recent changes of keys.
#[derive(Debug, Default)]
pub(super) struct Recent {
    now: u64,
    /// When a key last changed, by its hash. Empty until the first script.
    changed_at: Vec<u64>,
    /// Since when no change has been missed, by database and shard.
    followed_since: BTreeMap<(u8, u16), u64>,
}

impl Recent {
    /// Has changes recorded from now on, and returns the time.
    pub(super) fn start(&mut self) -> u64 {
        self.changed_at.resize(CELLS, 0);
        self.now
    }

    /// Records that the changes of a database in a shard arrive, or that some have not.
    pub(super) fn follow(&mut self, place: (u8, u16), is_followed: bool) {
        self.now += 1;
        if is_followed {
            self.followed_since.entry(place).or_insert(self.now);
        } else {
            self.followed_since.remove(&place);
        }
    }

    pub(super) fn change(&mut self, database: u8, key: &[u8]) {
        if !self.changed_at.is_empty() {
            self.now += 1;
            self.changed_at[cell(database, key)] = self.now;
        }
    }

    /// Whether no change of a key has arrived or been missed since a time that [`Recent::start`] has given.
    pub(super) fn is_unchanged(&self, (database, shard): (u8, u16), key: &[u8], since: u64) -> bool {
        let followed_since = self.followed_since.get(&(database, shard));
        followed_since.is_some_and(|start| *start <= since) && self.changed_at[cell(database, key)] <= since
    }
}

fn cell(database: u8, key: &[u8]) -> usize {
    SipHasher13::new_with_keys(database.into(), 0).hash(key) as usize % CELLS
}
