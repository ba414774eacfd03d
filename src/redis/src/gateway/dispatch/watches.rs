//! The keys that a connection watches, and what `WATCH` saw of them.
//!
//! A leader answers `WATCH` without confirming that it still leads. A stale version of a key that is present can only
//! abort the block, because versions never return. Absence does return. So a block that relies on it is guarded by the
//! term of that leader, and names the log index since which the key must not have been written.

use std::collections::BTreeMap;

use generation_commands::procedure::program::Guard;
use generation_proto::ReplyMeta;

use crate::value::Error;

/// No leader is in this term.
const NO_TERM: u64 = u64::MAX;

/// The memory of one connection's watches, in bytes. A leader checks them all in one slice.
const MAX_BYTES: usize = 4 << 20;

/// The memory of a watch beside its key, in bytes.
const WATCH_BYTES: usize = 64;

/// The state of a key at its first `WATCH`.
#[derive(Debug, Clone, Copy)]
struct Seen {
    /// 0 if it was absent.
    version: u64,
    /// The log index of its shard.
    index: u64,
}

/// Keys of one slot of one database.
#[derive(Debug, Default)]
pub(in crate::gateway) struct Watches {
    keys: BTreeMap<Vec<u8>, Seen>,
    database: u8,
    guard: Guard,
    bytes: usize,
}

impl Watches {
    pub(in crate::gateway) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(in crate::gateway) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The memory that they hold, in bytes.
    pub(super) const fn size(&self) -> usize {
        self.bytes
    }

    pub(super) const fn database(&self) -> u8 {
        self.database
    }

    pub(super) const fn guard(&self) -> Guard {
        self.guard
    }

    /// The keys with their versions.
    pub(super) fn versions(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.keys.iter().map(|(key, seen)| (&key[..], seen.version))
    }

    /// The log indexes at which the absent keys were read, in the order of [`Self::versions`].
    pub(super) fn absences(&self) -> impl Iterator<Item = u64> {
        self.keys
            .values()
            .filter(|seen| seen.version == 0)
            .map(|seen| seen.index)
    }

    /// Checks that these keys of a database may be added.
    pub(super) fn admit(&mut self, database: u8, keys: &[&[u8]]) -> Result<(), Error> {
        if !self.is_empty() && self.database != database {
            return Err(Error::new("ERR the watched keys must be in one database"));
        }
        self.database = database;
        let new = keys.iter().filter(|key| !self.keys.contains_key(**key));
        if self.bytes + new.map(|key| key.len() + WATCH_BYTES).sum::<usize>() > MAX_BYTES {
            return Err(format!("ERR a connection may watch {MAX_BYTES} bytes of keys: split the transaction").into());
        }
        Ok(())
    }

    /// Adds a key, unless it is watched. The version in `read` names a leader's term, or is 0 if it was confirmed.
    pub(in crate::gateway) fn add(&mut self, key: &[u8], version: u64, read: &ReplyMeta) {
        if self.keys.contains_key(key) {
            return;
        }
        let index = read.index;
        let term_id = read.version;
        self.keys.insert(key.to_vec(), Seen { version, index });
        self.bytes += key.len() + WATCH_BYTES;
        if version == 0 && term_id != 0 {
            // One of two leaders was deposed when it answered, or has been since.
            let is_same = [Guard::None, Guard::Term(term_id)].contains(&self.guard);
            self.guard = Guard::Term(if is_same { term_id } else { NO_TERM });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_two_leaders_have_called_absent_abort_the_block() {
        let mut watches = Watches::default();
        for (key, (version, guard)) in (0..).zip([(2, 2), (0, 2), (2, 2), (1, NO_TERM), (2, NO_TERM)]) {
            let read = ReplyMeta {
                version,
                ..ReplyMeta::default()
            };
            watches.add(&[key], 0, &read);
            assert_eq!(watches.guard(), Guard::Term(guard), "{key}");
        }
    }
}
