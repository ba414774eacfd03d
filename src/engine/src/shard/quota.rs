//! Makes room for a batch of commands in the databases that evict at their *quota*, which is a limit on one database's
//! bytes.
//!
//! Such a database evicts its own oldest entries, but never a key that the commands name. A database that does not
//! evict can only lose expired entries, and does so for [one write at a time](Shard::offer_room).

use generation_mutants::mutants::{Mutant, active};

use super::Shard;
use super::rules::numbers;
use crate::command::{Command, Victim};
use crate::config::DATABASES;

/// A number of bytes for each database.
pub type ByDatabase = [u64; DATABASES as usize];

impl Shard {
    /// Returns whether any database has a quota.
    #[inline]
    pub const fn has_quotas(&self) -> bool {
        self.rules.limited != 0
    }

    /// Returns the databases that have a quota and do not evict.
    pub(super) fn with_fixed_quota(&self) -> impl Iterator<Item = u8> + use<> {
        numbers(self.rules.limited & !self.rules.bounded)
    }

    /// Returns whether `bytes` would exceed the selected database's quota plus 2 %, even if the database were empty.
    #[inline]
    pub(super) fn never_fits_quota(&self, bytes: u64) -> bool {
        self.is_governed() && (1..bytes).contains(&self.quota_ceiling(self.store.database))
    }

    /// Returns an evicting database that is above its quota and still has entries to offer. A database with a locked
    /// slot is skipped, and may stay above its quota until the lock ends.
    pub fn exceeded_quota(&self) -> Option<u8> {
        numbers(self.rules.bounded).find(|&number| {
            let usage = self.store.usage(number);
            let limit = self.quota(number).max(self.unevictable_bytes(number));
            usage.bytes > limit
                && usage.bytes - self.store.offered_in(number) > limit
                && !self.is_database_locked(number)
        })
    }

    /// Offers the victims that `commands` need to fit their quotas, and some of the excess over a lowered quota. Each
    /// command comes with its database.
    ///
    /// Returns `false` if these victims may not be enough. Each command then needs its own call of
    /// [`Shard::offer_room`].
    pub fn make_quota_room<'a, 'c: 'a>(
        &mut self,
        commands: &(impl Iterator<Item = (u8, &'a Command<'c>)> + Clone),
        victims: &mut Vec<Victim>,
    ) -> bool {
        self.make_quota_room_within(commands, usize::MAX, victims)
    }

    /// Offers victims like [`Shard::make_quota_room`], but stops when `victims` has `max_victims`.
    pub fn make_quota_room_within<'a, 'c: 'a>(
        &mut self,
        commands: &(impl Iterator<Item = (u8, &'a Command<'c>)> + Clone),
        max_victims: usize,
        victims: &mut Vec<Victim>,
    ) -> bool {
        let needs_expired = |number: u8| {
            let own = commands.clone().filter(|(database, _)| *database == number);
            let used = self.store.usage(number).bytes;
            let surcharge = self.store.surcharge(number);
            self.may_reclaim_expired_in(number)
                && used + own.map(|(_, command)| command.max_cost() + surcharge).sum::<u64>() > self.quota(number)
        };
        let mut fits = !self.with_fixed_quota().any(needs_expired);
        for number in numbers(self.rules.bounded).filter(|_| !active(Mutant::QuotaIgnored)) {
            let quota = self.quota(number);
            let ceiling = self.quota_ceiling(number);
            let usage = self.store.usage(number);
            let own = || {
                let own = commands.clone().filter(|(database, _)| *database == number);
                own.map(|(_, command)| command)
                    .filter(|command| command.key().is_some())
            };
            let surcharge = self.store.surcharge(number);
            if usage.bytes + own().map(|command| command.max_cost() + surcharge).sum::<u64>() <= quota {
                continue;
            }
            let mut incoming = 0;
            let mut named = Vec::new();
            let fixed = self.unevictable_bytes(number);
            let repeated = self.repeated_keys(commands);
            for command in own() {
                let (hash, (needed, _)) = self.in_database(number, |shard| {
                    (shard.command_hash(command), shard.needs_among(command, &repeated))
                });
                named.push(hash);
                // A write that can never fit is not counted, or everything would be evicted for it in vain.
                incoming += if fixed + needed > ceiling { 0 } else { needed };
            }
            self.touch_all(&named);
            named.sort_unstable();
            let kept = usage.bytes - self.store.offered_in(number);
            let mut freed = 0;
            let mut count = 0;
            while kept - freed + incoming > quota
                && victims.len() < max_victims
                && (freed < incoming || (count < Self::MAX_VICTIMS_PER_CALL && freed < Self::MAX_VICTIM_BYTES_PER_CALL))
                && let Some((victim, cost)) = self.next_victim_in(number, |hash| named.binary_search(&hash).is_ok())
            {
                victims.push(victim);
                (freed, count) = (freed + cost, count + 1);
            }
            fits &= kept - freed + incoming <= ceiling || freed >= incoming;
        }
        fits
    }
}
