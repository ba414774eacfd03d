//! Makes room in the databases that evict at a quota. They give up their own oldest entries, and never a key that the writes name.

use super::Shard;
use super::rules::numbers;
use crate::batch::Operation;
use crate::command::{Command, Victim};
use crate::config::DATABASES;
use crate::mutants::{Mutant, active};

/// Bytes by database.
pub type ByDatabase = [u64; DATABASES as usize];

impl Operation<'_> {
    /// Adds to `growth` the most that it adds to each database, by [`crate::cost`].
    pub fn add_max_cost(&self, growth: &mut ByDatabase) {
        match self {
            Self::Atomic(atomic) => atomic.add_max_cost(growth),
            _ => growth[usize::from(self.database())] += self.max_cost(),
        }
    }
}

impl Shard {
    /// Whether any database evicts at a quota.
    #[inline]
    pub const fn has_quotas(&self) -> bool {
        self.rules.bounded != 0
    }

    /// Whether so many bytes exceed the whole quota of the selected database.
    #[inline]
    pub(super) fn never_fits_quota(&self, bytes: u64) -> bool {
        self.is_governed() && (1..bytes).contains(&self.quota_ceiling(self.store.database))
    }

    /// A database that holds more than its quota, and has entries left to offer.
    pub fn exceeded_quota(&self) -> Option<u8> {
        numbers(self.rules.bounded).find(|&number| {
            let usage = self.store.census().usage[usize::from(number)];
            let limit = self.quota(number).max(self.unevictable_bytes(number));
            usage.bytes > limit && usage.bytes - self.store.offered_in(number) > limit
        })
    }

    /// What has been offered for removal in the databases that evict at a quota.
    pub fn offered_by_database(&self) -> ByDatabase {
        std::array::from_fn(|number| self.store.offered_in(number as u8))
    }

    /// Offers what has to go so that `operations` fit their databases' quotas beside the writes `under_way`, and a part of what a lowered
    /// quota leaves. Returns whether they will fit.
    pub fn make_quota_room<'c>(
        &mut self,
        operations: &(impl Iterator<Item = Operation<'c>> + Clone),
        under_way: &ByDatabase,
        victims: &mut Vec<Victim>,
    ) -> bool {
        let mut most = *under_way;
        operations
            .clone()
            .for_each(|operation| operation.add_max_cost(&mut most));
        let mut fits = true;
        for number in numbers(self.rules.bounded).filter(|_| !active(Mutant::QuotaIgnored)) {
            let (place, quota, ceiling) = (usize::from(number), self.quota(number), self.quota_ceiling(number));
            let usage = self.store.census().usage[place];
            if usage.bytes + most[place] <= quota {
                continue;
            }
            let (mut incoming, mut named, fixed) = (under_way[place], Vec::new(), self.unevictable_bytes(number));
            for operation in operations.clone() {
                let needed = self.in_database(number, |shard| shard.needs_of(&operation, &mut named));
                // Everything would be evicted in vain for what can never fit.
                incoming += if fixed + needed > ceiling { 0 } else { needed };
            }
            self.note_uses(&named);
            named.sort_unstable();
            let kept = usage.bytes - self.store.offered_in(number);
            let (mut freed, mut count) = (0, 0);
            while kept - freed + incoming > quota
                && (count < Self::MAX_VICTIMS_PER_CALL || freed < incoming)
                && let Some((hash, version, cost)) =
                    self.store.give_up_in(number, |hash| named.binary_search(&hash).is_ok())
            {
                victims.push(Victim { hash, version });
                (freed, count) = (freed + cost, count + 1);
            }
            fits &= kept - freed + incoming <= ceiling || freed >= incoming;
        }
        fits
    }

    /// What an operation adds to the selected database. Appends the hashes of the keys that it names there.
    fn needs_of(&self, operation: &Operation<'_>, named: &mut Vec<u64>) -> u64 {
        match operation {
            Operation::Command {
                command: Command::Evict { .. } | Command::Expire { .. },
                ..
            } => 0,
            Operation::Command { command, database, .. } if *database == self.store.database => {
                named.push(self.command_hash(command));
                self.needs(command).0
            }
            Operation::Atomic(atomic) => self.atomic_needs_here(atomic, named),
            _ => 0,
        }
    }
}
