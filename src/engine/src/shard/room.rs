//! How full a shard and its databases are with entries that cannot be evicted, and which limit has refused a write.

use super::Shard;
use super::rules::numbers;
use crate::databases::SHARD_REMEDY;

impl Shard {
    /// The bytes of all entries that no eviction removes.
    pub fn all_unevictable_bytes(&self) -> u64 {
        if self.evicts() {
            self.fixed().0
        } else {
            self.used_bytes()
        }
    }

    /// The thousandths of this shard's part of a database's quota that are filled with entries which cannot be evicted; 0 without a quota.
    pub fn quota_permille(&self, database: u8) -> u64 {
        let filled = self.unevictable_bytes(database).saturating_mul(1_000);
        filled.checked_div(self.quota(database)).unwrap_or(0)
    }

    /// Why this shard, of that `number`, has just refused a write for lack of room, and what to do.
    ///
    /// `databases` has a bit for each that the write may have added to. The limit with the least room is named, since a write that exceeds
    /// any exceeds that one.
    #[cold]
    pub fn lack_of_room(&self, number: u16, databases: u16) -> String {
        let is_out_of_records = self.config.max_records.is_some_and(|most| self.store.len() >= most);
        let shard_room = self.config.budget_bytes.saturating_sub(self.all_unevictable_bytes());
        let limited = numbers(databases).filter(|database| self.quota(*database) > 0);
        let room = |database: u8| self.quota(database).saturating_sub(self.unevictable_bytes(database));
        let tightest = limited.map(|database| (room(database), database)).min();
        match tightest {
            _ if is_out_of_records && !self.evicts() => format!(
                "shard {number} holds as many entries as it may: delete keys, or raise the limit with `generation cluster config set \
                 max_records COUNT`"
            ),
            Some((room, database)) if room <= shard_room => {
                let settings = &self.rules()[usize::from(database)].database;
                let (quota, remedy) = (settings.quota_text(number), settings.quota_remedy(database));
                format!("the write does not fit database {database} within {quota}: {remedy}")
            }
            _ => format!("shard {number} is out of memory, and can evict nothing more: {SHARD_REMEDY}"),
        }
    }
}
