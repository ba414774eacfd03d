//! Makes room for one write whose growth is known exactly, without evicting a key that it uses, or one of a paused
//! procedure's slot.

use super::rules::numbers;
use super::txn::draft::Draft;
use super::{ByDatabase, Shard};
use crate::atomic::Request;
use crate::batch::Operation;
use crate::command::Victim;
use crate::mutants::{Mutant, active};

/// The most entries that one call offers, and that it passes over.
const MAX_OFFERED: usize = 16_384;

/// The room that a write needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Need {
    /// What it adds to the shard, by [`Shard::cost`].
    pub bytes: u64,
    /// The entries that it adds.
    pub records: u64,
    /// What it adds to each database.
    pub by_database: ByDatabase,
    /// The hashes of the keys that it uses.
    pub spared: Vec<u64>,
    /// Entries that have expired, and must be removed before it.
    pub expired: Vec<Victim>,
    /// The bytes that the shard held after the last step of evictions for it.
    pub reached_bytes: Option<u64>,
}

impl Shard {
    /// Whether anything may have to be evicted, or removed after its expiry, for writes that add at most so many bytes and entries.
    #[inline]
    pub fn may_need_room(&self, (bytes, records): (u64, u64)) -> bool {
        let is_crowded = |number: u8| {
            self.store.census().usage[usize::from(number)].bytes + bytes > self.quota(number)
                && !(self.is_held() && self.is_database_spared(number))
                && (self.is_evictable(number) || self.may_reclaim_expired_in(number))
        };
        self.may_make_room()
            && (self.over_budget(bytes, records) || (self.has_quotas() && numbers(self.rules.limited).any(is_crowded)))
    }

    /// Whether any entry may be removed to make room: one that can be evicted, or one that has expired.
    #[inline]
    pub fn may_make_room(&self) -> bool {
        self.evicts() || self.may_reclaim_expired()
    }

    /// Whether victims of this cost are enough for one step under a lowered limit.
    #[inline]
    pub(super) fn is_eviction_step(&self, freed_bytes: u64) -> bool {
        freed_bytes >= Self::MAX_VICTIM_BYTES_PER_CALL && self.exceeds_lowered_limit()
    }

    /// Whether a database that evicts nothing is above its quota, and has no expired entries that may make room.
    pub fn exceeds_fixed_quota(&self, database: u8) -> bool {
        let used = self.store.census().usage[usize::from(database)].bytes;
        !self.is_evictable(database)
            && (1..used).contains(&self.quota(database))
            && !self.may_reclaim_expired_in(database)
    }

    /// What an operation would add if it were applied next.
    pub fn need_of(&mut self, operation: &Operation<'_>) -> Need {
        let mut need = Need::default();
        match (operation.scoped_command(), operation.atomic()) {
            (Some((database, command)), _) => self.in_database(database, |shard| {
                (need.bytes, need.records) = shard.needs_among(command, &[]);
                need.by_database[usize::from(database)] = need.bytes;
                need.spared.extend(command.key().map(|key| shard.hash(key)));
            }),
            (_, Some(atomic)) => match &atomic.request {
                Request::Txn(txn) => {
                    let mut draft = Draft::new(self, txn.into(), self.time_ms, usize::MAX);
                    (draft.database, draft.position) = (atomic.database, 1);
                    let (mut added, mut freed) = ((0, 0), (0, 0));
                    let is_aborted = draft.run(txn.program).1.is_some();
                    for row in draft.rows.iter().filter(|row| row.is_modified() && !is_aborted) {
                        if row.entry.is_some() {
                            added = (added.0 + row.cost(self), added.1 + 1);
                        }
                        if let Some(entry) = row.stored {
                            freed = (freed.0 + self.store.cost(entry), freed.1 + 1);
                        }
                    }
                    (need.bytes, need.records) =
                        (added.0.saturating_sub(freed.0), u64::saturating_sub(added.1, freed.1));
                    need.by_database[usize::from(atomic.database)] = need.bytes;
                    need.spared.extend(draft.rows.iter().map(|row| row.hash));
                }
                Request::Effects(_) => (need.bytes, need.records) = (atomic.max_cost(), atomic.max_records()),
                Request::DeletePrefix(_) => {}
            },
            (None, None) => {}
        }
        need
    }

    /// Offers what has to go for a write, and a part of what a lowered limit leaves. Returns `false` if it has stopped early, so that
    /// another call is to follow once those are gone. Nothing is offered for what can never fit.
    pub fn offer_room(&mut self, need: &mut Need, victims: &mut Vec<Victim>) -> bool {
        self.offer_room_within(need, usize::MAX, victims)
    }

    /// [`Shard::offer_room`] that also stops early after `max_victims`. Victims do not count while they only make up for what others
    /// have written since the last call with this `need`, so every call gains room.
    pub fn offer_room_within(&mut self, need: &mut Need, max_victims: usize, victims: &mut Vec<Victim>) -> bool {
        let (most_bytes, most_records) = (self.config.budget_bytes, self.config.max_records.unwrap_or(u64::MAX));
        let exceeds_quota = |number: u8| {
            let added = need.by_database[usize::from(number)];
            // How much of a database that does not evict has expired is not known yet.
            let is_unknown = !self.is_evictable(number) && self.may_reclaim_expired_in(number);
            let held = if is_unknown { 0 } else { self.unevictable_bytes(number) };
            self.quota(number) > 0 && added > 0 && held + added > self.quota_ceiling(number)
        };
        if need.bytes > self.ceiling(most_bytes, self.tolerated.bytes)
            || need.records > self.ceiling(most_records, self.tolerated.records)
            || numbers(self.rules.governed).any(exceeds_quota)
        {
            return true;
        }
        need.spared.sort_unstable();
        let mut choice = Choice {
            named: &need.spared,
            first: victims.len(),
            victims,
            spared: Vec::new(),
            freed: (0, 0),
            lost_bytes: self.used_bytes().saturating_sub(need.reached_bytes.unwrap_or(u64::MAX)),
            victims_left: max_victims,
            is_cut_short: false,
        };
        // Nothing is evicted for a write that a quota is going to refuse.
        let may_fit = !self.has_quotas() || self.offer_expired(&need.by_database, &mut choice);
        for number in numbers(self.rules.bounded).filter(|_| may_fit && !active(Mutant::QuotaIgnored)) {
            let (place, before) = (usize::from(number), choice.freed.0);
            let (added, held) = (need.by_database[place], self.store.census().usage[place].bytes);
            // What a paused procedure has added is for that to make room for.
            if self.is_held()
                && (self.is_database_spared(number)
                    || (added == 0 && !need.spared.is_empty() && self.is_database_locked(number)))
            {
                continue;
            }
            while held + added - (choice.freed.0 - before) > self.quota(number)
                && choice.goes_on(choice.freed.0 - before < added)
                && choice.freed.0 - before < added.max(Self::MAX_VICTIM_BYTES_PER_CALL)
                && let Some((victim, _)) = self.next_victim_in(number, |_| false)
            {
                choice.take(self, victim);
            }
        }
        let (bytes, records) = (self.store.used_bytes() + need.bytes, self.store.len() + need.records);
        while (bytes - choice.freed.0 > most_bytes || records - choice.freed.1 > most_records)
            && may_fit
            && choice.goes_on(choice.freed.0 < need.bytes || choice.freed.1 < need.records)
            && (choice.freed.0 < need.bytes || choice.freed.1 < need.records || !self.is_eviction_step(choice.freed.0))
            && !active(Mutant::BudgetIgnored)
            && let Some(victim) = self.next_victim(bytes - choice.freed.0 > most_bytes)
        {
            choice.take(self, victim);
        }
        for &entry in &choice.spared {
            self.store.keep(entry);
        }
        need.reached_bytes = Some(self.used_bytes() - choice.freed.0);
        !choice.is_cut_short && choice.victims.len() - choice.first < MAX_OFFERED
    }

    /// Offers expired entries of the databases that do not evict, until what a write adds fits their quotas. Returns `false` if there were
    /// too few.
    fn offer_expired(&mut self, by_database: &ByDatabase, choice: &mut Choice<'_>) -> bool {
        self.with_fixed_quota().all(|number| {
            let (place, before) = (usize::from(number), choice.freed.0);
            let added = by_database[place];
            if added == 0 || !self.may_reclaim_expired_in(number) {
                return true;
            }
            let excess = (self.store.census().usage[place].bytes + added).saturating_sub(self.quota(number));
            while choice.freed.0 - before < excess
                && choice.goes_on(true)
                && let Some(victim) = self.next_expired_in(number)
            {
                choice.take(self, victim);
            }
            choice.freed.0 - before >= excess
        })
    }
}

/// The victims of one call.
struct Choice<'a> {
    named: &'a [u64],
    victims: &'a mut Vec<Victim>,
    first: usize,
    /// They stay offered until the end, so that they are not chosen again.
    spared: Vec<crate::arena::Ref>,
    freed: (u64, u64),
    /// The room of earlier calls that other writes have taken.
    lost_bytes: u64,
    victims_left: usize,
    is_cut_short: bool,
}

impl Choice<'_> {
    /// Whether to look for another victim, which `is_needed` by the write and not only by a lowered limit.
    fn goes_on(&mut self, is_needed: bool) -> bool {
        self.is_cut_short = self.victims_left == 0;
        let most = if is_needed {
            MAX_OFFERED
        } else {
            Shard::MAX_VICTIMS_PER_CALL
        };
        !self.is_cut_short && self.victims.len() - self.first < most && self.spared.len() < MAX_OFFERED
    }

    fn take(&mut self, shard: &Shard, victim: Victim) {
        let entry = shard.store.find_version(victim.hash, victim.version);
        let entry = entry.expect("invariant: it was offered just now");
        let name = || (shard.store.database_of(entry), shard.store.key(entry));
        let is_used = shard.hold.as_ref().is_some_and(|hold| {
            let (database, key) = name();
            shard.is_spared(database, key) || hold.used.contains(&victim.hash)
        });
        // What an abort is going to put back must be there to be replaced.
        let is_written = shard.long.as_ref().is_some_and(|long| {
            let (database, key) = name();
            (victim.version >= long.first || shard.hold.is_none()) && shard.is_in_long_unit(database, key)
        });
        if is_used || is_written || self.named.binary_search(&victim.hash).is_ok() {
            return self.spared.push(entry);
        }
        self.victims_left -= usize::from(self.freed.0 >= self.lost_bytes);
        self.freed = (self.freed.0 + shard.store.cost(entry), self.freed.1 + 1);
        self.victims.push(victim);
    }
}
