//! Stores the invalidations of a client's typed caches that the cluster has not confirmed, for example because of an outage.
//!
//! An *invalidation* is the deletion of a cached key, or of all keys with a prefix. It is *kept* here until it has been *delivered*, which
//! means that the deletion has succeeded. The module `cache::invalidation` delivers them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Maximum number of kept invalidations of single keys.
const MAX_KEYS: usize = 65_536;
/// Maximum total length of the kept keys and prefixes.
const MAX_BYTES: usize = 8 << 20;

/// The most prefixes that are kept. Each read compares its key with all of them.
const MAX_PREFIXES: usize = 64;

/// The keys that an invalidation concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Key,
    Prefix,
}

/// One invalidation that is kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Invalidation {
    pub(crate) extent: Extent,
    pub(crate) database: u8,
    pub(crate) key: Vec<u8>,
    /// Serial number. If the key is invalidated again during a delivery, the number changes, and the newer invalidation stays kept.
    serial: u64,
}

/// Serial numbers by database and key.
type Serials = HashMap<(u8, Vec<u8>), u64>;

#[derive(Debug, Default)]
struct State {
    keys: Serials,
    prefixes: Serials,
    len_bytes: usize,
    last_serial: u64,
    has_task: bool,
}

impl State {
    const fn of(&mut self, extent: Extent) -> (&mut Serials, usize) {
        match extent {
            Extent::Key => (&mut self.keys, MAX_KEYS),
            Extent::Prefix => (&mut self.prefixes, MAX_PREFIXES),
        }
    }
}

/// The kept invalidations of one client.
#[derive(Debug, Default)]
pub(crate) struct Invalidations {
    /// Whether any invalidation is kept. Every read of a cache checks this, so it is outside the lock.
    has_any: AtomicBool,
    state: Mutex<State>,
}

impl Invalidations {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    /// Keeps an invalidation for later delivery. Returns `false`, and does not keep it, if that would exceed a limit.
    pub(crate) fn keep(&self, extent: Extent, database: u8, key: &[u8]) -> bool {
        let mut state = self.lock();
        let name = (database, key.to_vec());
        state.last_serial += 1;
        let serial = state.last_serial;
        let len_bytes = state.len_bytes + key.len();
        let (serials, most) = state.of(extent);
        if !serials.contains_key(&name) && (serials.len() >= most || len_bytes > MAX_BYTES) {
            return false;
        }
        if serials.insert(name, serial).is_none() {
            state.len_bytes = len_bytes;
        }
        self.has_any.store(true, Ordering::Release);
        true
    }

    /// Returns the kept invalidation of this key, or else that of one of its prefixes.
    pub(crate) fn of_key(&self, database: u8, key: &[u8]) -> Option<Invalidation> {
        let state = self.lock();
        if let Some(found) = state.keys.get_key_value(&(database, key.to_vec())) {
            return Some(invalidation(Extent::Key, found));
        }
        let mut prefixes = state.prefixes.iter();
        let found = prefixes.find(|((its, prefix), _)| *its == database && key.starts_with(prefix))?;
        Some(invalidation(Extent::Prefix, found))
    }

    /// Removes one that has been delivered, unless it was made again since.
    pub(crate) fn remove(&self, delivered: &Invalidation) {
        let mut state = self.lock();
        let name = (delivered.database, delivered.key.clone());
        let (serials, _) = state.of(delivered.extent);
        if serials.get(&name) == Some(&delivered.serial) {
            serials.remove(&name);
            state.len_bytes -= delivered.key.len();
        }
        if state.keys.is_empty() && state.prefixes.is_empty() {
            state.keys.shrink_to_fit();
            self.has_any.store(false, Ordering::Release);
        }
    }

    /// Marks the delivery task as running. Returns `true` if it was not, in which case the caller must start it.
    pub(crate) fn begin_task(&self) -> bool {
        !std::mem::replace(&mut self.lock().has_task, true)
    }

    /// Records that the delivery task was cancelled, so that another can be started.
    pub(crate) fn abandon_task(&self) {
        self.lock().has_task = false;
    }

    /// Returns all kept invalidations to the delivery task. If there are none, it marks the task as ended, and the task must return.
    pub(crate) fn next_round(&self) -> Vec<Invalidation> {
        let mut state = self.lock();
        let keys = state.keys.iter().map(|found| invalidation(Extent::Key, found));
        let prefixes = state.prefixes.iter().map(|found| invalidation(Extent::Prefix, found));
        let all: Vec<_> = keys.chain(prefixes).collect();
        state.has_task = !all.is_empty();
        all
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn invalidation(extent: Extent, ((database, key), serial): (&(u8, Vec<u8>), &u64)) -> Invalidation {
    Invalidation {
        extent,
        database: *database,
        key: key.clone(),
        serial: *serial,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalidation_that_is_made_again_outlasts_the_earlier_delivery() {
        let kept = Invalidations::default();
        assert!(kept.keep(Extent::Key, 1, b"a:1") && kept.keep(Extent::Prefix, 1, b"b:"));
        assert!(kept.of_key(0, b"a:1").is_none() && kept.of_key(1, b"a:10").is_none());
        let first = kept.of_key(1, b"a:1").unwrap();
        kept.keep(Extent::Key, 1, b"a:1");
        kept.remove(&first);
        for key in [b"a:1", b"b:1"] {
            kept.remove(&kept.of_key(1, key).unwrap());
        }
        assert!(kept.is_empty() && kept.next_round().is_empty());
    }

    #[test]
    fn kept_invalidations_are_bounded() {
        let short = Invalidations::default();
        let long = Invalidations::default();
        let count = |kept: &Invalidations, len: usize| {
            let keep = |number: &u32| kept.keep(Extent::Key, 0, &number.to_le_bytes().repeat(len / 4));
            (0..u32::MAX).take_while(keep).count()
        };
        assert_eq!((count(&short, 4), count(&long, 4_096)), (MAX_KEYS, MAX_BYTES / 4_096));
        assert!(short.keep(Extent::Key, 0, &[0; 4]), "it is kept already");
    }
}
