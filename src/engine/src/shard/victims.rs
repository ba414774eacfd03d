//! Chooses victims for writes that need room, and avoids needless evictions.
//!
//! An expired entry is chosen before a live one, if a bounded search finds it and no key is locked. A conditional write
//! that is going to fail gets no victim.

#[cfg(test)]
mod tests;

use super::Shard;
use crate::command::{Command, Condition, Victim};
use crate::store::Shortage;
use crate::version::Version;

impl Shard {
    /// Returns whether expired entries may be removed to make room. It is `false` while any key is locked, because the
    /// removal of a locked entry would have to wait.
    #[inline]
    pub(super) fn may_reclaim_expired(&self) -> bool {
        self.store.may_have_expired(self.time_ms) && !self.has_lock() && !self.is_held()
    }

    /// Returns whether expired entries of one database may be removed to make room.
    pub(super) fn may_reclaim_expired_in(&self, database: u8) -> bool {
        self.key_counts()[usize::from(database)].expiring > 0
            && self.rules.followed >> database & 1 == 0
            && self.may_reclaim_expired()
    }

    /// Offers an expired entry of a database.
    pub(super) fn next_expired_in(&mut self, database: u8) -> Option<Victim> {
        if !self.may_reclaim_expired_in(database) {
            return None;
        }
        let (hash, version, _) = self.store.give_up_expired(self.time_ms, 1 << database)?;
        Some(Victim { hash, version })
    }

    /// Offers the next victim of the whole shard. `lacks_bytes` is false if only the number of entries is too high, so
    /// that sizes do not matter.
    #[inline]
    pub(super) fn next_victim(&mut self, lacks_bytes: bool) -> Option<Victim> {
        if self.may_reclaim_expired()
            && let Some((hash, version, _)) = self.store.give_up_expired(self.time_ms, !self.rules.followed)
        {
            return Some(Victim { hash, version });
        }
        let shortage = if lacks_bytes {
            Shortage::Bytes
        } else {
            Shortage::Records
        };
        let (hash, version) = self.store.give_up(shortage)?;
        Some(Victim { hash, version })
    }

    /// Offers the next victim of a database, and returns it with its charge. Returns `None` if there is none, or if it is
    /// live and `is_spared` accepts its hash.
    pub(super) fn next_victim_in(&mut self, database: u8, is_spared: impl Fn(u64) -> bool) -> Option<(Victim, u64)> {
        let expired = self.may_reclaim_expired().then(|| {
            self.store
                .give_up_expired(self.time_ms, 1 << database & !self.rules.followed)
        });
        let (hash, version, cost) = expired
            .flatten()
            .or_else(|| self.store.give_up_in(database, is_spared))?;
        Some((Victim { hash, version }, cost + self.store.surcharge(database)))
    }

    /// Returns the command that removes an offered victim: `Expire` if it has expired, and otherwise `Evict`.
    #[inline]
    pub fn removal_of(&self, Victim { hash, version }: Victim) -> Command<'static> {
        let has_expired = |entry| self.has_expired(entry);
        if self.store.has_offered_expired() && self.store.find_version(hash, version).is_some_and(has_expired) {
            Command::Expire { hash, version }
        } else {
            Command::Evict { hash, version }
        }
    }

    /// Returns the sorted hashes of the keys that more than one command names. Only conditional puts need them, so the
    /// result is empty if there is none.
    pub(super) fn repeated_keys<'a, 'c: 'a>(
        &self,
        commands: &(impl Iterator<Item = (u8, &'a Command<'c>)> + Clone),
    ) -> Vec<u64> {
        if !commands.clone().any(|(_, command)| conditional_put(command).is_some()) {
            return Vec::new();
        }
        let hashes = commands
            .clone()
            .map(|(database, command)| self.locate(database, command).1);
        let mut hashes: Vec<u64> = hashes.collect();
        hashes.sort_unstable();
        let repeated = hashes.chunk_by(|a, b| a == b).filter(|run| run.len() > 1);
        repeated.map(|run| run[0]).collect()
    }

    /// Returns what a command adds like [`Shard::needs`], but zeros for a put whose condition will fail. That is not
    /// assumed for the `repeated` keys, which another command of the batch may change first.
    #[inline]
    pub(super) fn needs_among(&self, command: &Command<'_>, repeated: &[u64]) -> (u64, u64) {
        match conditional_put(command) {
            Some((key, condition)) if self.is_refused(key, condition, repeated) => (0, 0),
            _ => self.needs(command),
        }
    }

    /// Returns whether a condition fails now, and neither an offered removal nor another command of the batch can make
    /// it hold.
    fn is_refused(&self, key: &[u8], condition: Condition, repeated: &[u64]) -> bool {
        let hash = self.hash(key);
        let found = self.find_live(hash, key);
        // An offered entry may or may not be removed before the command is applied.
        let may_go = found.is_some_and(|entry| self.store.is_offered(entry));
        let wants_absence = matches!(condition, Condition::IfAbsent | Condition::IfVersion(Version::ABSENT));
        self.holds(condition, found).is_err() && !(may_go && wants_absence) && repeated.binary_search(&hash).is_err()
    }
}

/// The key and the condition of a put that has one.
#[inline]
const fn conditional_put<'c>(command: &Command<'c>) -> Option<(&'c [u8], Condition)> {
    match *command {
        Command::Put {
            key,
            condition: condition @ (Condition::IfAbsent | Condition::IfVersion(_)),
            ..
        } => Some((key, condition)),
        _ => None,
    }
}
