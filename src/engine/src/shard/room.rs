//! Reports how much of a shard's budget and its databases' quotas is taken by entries that cannot be evicted, and
//! explains which limit refused a write.

use super::Shard;
use super::rules::numbers;
use crate::databases::{RECORDS_REMEDY, SHARD_REMEDY};

impl Shard {
    /// Returns the total cost of the entries that cannot be evicted.
    pub fn all_unevictable_bytes(&self) -> u64 {
        // The databases' own policies can leave a shard that evicts nothing to evict.
        let keeps_all = self.is_governed() && !numbers(u16::MAX).any(|database| self.is_evictable(database));
        if self.evicts() && !keeps_all {
            self.fixed().0
        } else {
            self.used_bytes()
        }
    }

    /// Returns how much of this shard's part of a database's quota is taken by entries that cannot be evicted, in
    /// thousandths. It is 0 without a quota.
    pub fn quota_permille(&self, database: u8) -> u64 {
        let filled = self.unevictable_bytes(database).saturating_mul(1_000);
        filled.checked_div(self.quota(database)).unwrap_or(0)
    }

    /// Returns the error message for a write that was just refused for lack of room, with the remedy. `number` is this
    /// shard's number, and `databases` is a mask of those that the write may have grown.
    ///
    /// The message names the limit with the least room, because a write that exceeds any limit exceeds that one.
    #[cold]
    pub fn lack_of_room(&self, number: u16, databases: u16) -> String {
        let is_out_of_records = self.config.max_records.is_some_and(|most| self.store.len() >= most);
        let shard_room = self.config.budget_bytes.saturating_sub(self.all_unevictable_bytes());
        let limited = numbers(databases).filter(|database| self.quota(*database) > 0);
        let room = |database: u8| self.quota(database).saturating_sub(self.unevictable_bytes(database));
        let tightest = limited.map(|database| (room(database), database)).min();
        match tightest {
            _ if self.registrations.len() >= crate::MAX_REGISTRATIONS => {
                format!("shard {number} holds as many registrations as it may, or is out of memory: split it")
            }
            _ if is_out_of_records && !self.evicts() => {
                format!("shard {number} holds as many entries as it may: {RECORDS_REMEDY}")
            }
            Some((room, database)) if room <= shard_room => {
                let settings = &self.rules()[usize::from(database)].database;
                let quota = settings.quota_text(number);
                let remedy = settings.quota_remedy(database);
                format!("the write does not fit database {database} within {quota}: {remedy}")
            }
            _ => format!("shard {number} is out of memory: {SHARD_REMEDY}"),
        }
    }
}
