//! Makes room for a single write whose growth is known exactly.
//!
//! The caller describes the write as a [`Need`], and [`Shard::offer_room`] offers victims for it: first within each
//! database's quota, and then within the shard's budget. It never offers a key that the write uses, or one that a
//! paused procedure or a long unit depends on. Such keys are *spared*.

use generation_mutants::mutants::{Mutant, active};

use super::rules::numbers;
use super::txn::draft::Draft;
use super::{ByDatabase, Shard};
use crate::atomic::Request;
use crate::batch::Operation;
use crate::command::Victim;

/// Maximum number of entries that one call offers, and also the maximum that it spares.
const MAX_OFFERED: usize = 16_384;

/// The room that a write needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Need {
    /// Bytes that the write adds to the shard, by [`Shard::cost`].
    pub bytes: u64,
    /// Number of entries that the write adds.
    pub records: u64,
    /// Bytes that the write adds to each database.
    pub by_database: ByDatabase,
    /// Hashes of the keys that the write uses, which must not be evicted for it.
    pub spared: Vec<u64>,
    /// The shard's expected size in bytes after the victims of the last call of [`Shard::offer_room`] are removed.
    /// `None` before the first call.
    pub reached_bytes: Option<u64>,
}

impl Shard {
    /// Returns whether writes that add at most these bytes and entries may require an eviction, or the removal of an
    /// expired entry.
    #[inline]
    pub fn may_need_room(&self, (bytes, records): (u64, u64)) -> bool {
        let bytes = bytes + records * self.max_surcharge();
        let is_over_quota = |number: u8| {
            self.store.usage(number).bytes + bytes > self.quota(number)
                && !(self.is_held() && self.is_database_spared(number))
                && (self.is_evictable(number) || self.may_reclaim_expired_in(number))
        };
        self.may_make_room()
            && (self.over_budget(bytes, records)
                || (self.has_quotas() && numbers(self.rules.limited).any(is_over_quota)))
    }

    /// Returns whether any entry may be removed to make room, because it is evictable or has expired.
    #[inline]
    pub fn may_make_room(&self) -> bool {
        self.evicts() || self.may_reclaim_expired()
    }

    /// Returns whether the shard is above a lowered limit, and victims that cost `freed_bytes` are enough for one step
    /// towards it.
    #[inline]
    pub(super) fn is_eviction_step(&self, freed_bytes: u64) -> bool {
        freed_bytes >= Self::MAX_VICTIM_BYTES_PER_CALL && self.exceeds_lowered_limit()
    }

    /// Returns whether a database that evicts nothing is above its quota, and has no expired entries that could make
    /// room.
    pub fn exceeds_fixed_quota(&self, database: u8) -> bool {
        let used = self.store.usage(database).bytes;
        !self.is_evictable(database)
            && (1..used).contains(&self.quota(database))
            && !self.may_reclaim_expired_in(database)
    }

    /// Returns the room that an operation would need if it were applied next.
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
                    let mut added = (0, 0);
                    let mut freed = (0, 0);
                    let is_aborted = draft.run(txn.program).1.is_some();
                    for row in draft.rows.iter().filter(|row| row.is_modified() && !is_aborted) {
                        if row.entry.is_some() {
                            added = (added.0 + row.charge(self), added.1 + 1);
                        }
                        if let Some(entry) = row.stored {
                            freed = (freed.0 + self.store.charge(entry), freed.1 + 1);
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

    /// Offers the victims that a write needs, and some of the excess over a lowered limit. It offers nothing for a
    /// write that can never fit.
    ///
    /// Returns `false` if it stopped early. The caller should then call again after those victims are removed.
    pub fn offer_room(&mut self, need: &mut Need, victims: &mut Vec<Victim>) -> bool {
        self.offer_room_within(need, usize::MAX, victims)
    }

    /// Offers victims like [`Shard::offer_room`], but also stops early after `max_victims`.
    ///
    /// Victims that only compensate for what others have written since the last call with this `need` do not count
    /// towards that limit, so every call makes progress.
    pub fn offer_room_within(&mut self, need: &mut Need, max_victims: usize, victims: &mut Vec<Victim>) -> bool {
        let most_bytes = self.config.budget_bytes;
        let most_records = self.config.max_records.unwrap_or(u64::MAX);
        let exceeds_quota = |number: u8| {
            let added = need.by_database[usize::from(number)];
            // In a database that does not evict, an unknown part may have expired, so the write may still fit.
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
            let place = usize::from(number);
            let before = choice.freed.0;
            let added = need.by_database[place];
            let held = self.store.usage(number).bytes;
            // A paused procedure makes room for its own growth, so other writes do not evict for it.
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
        let bytes = self.store.used_bytes() + need.bytes;
        let records = self.store.len() + need.records;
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

    /// Offers expired entries of the databases that have a quota and do not evict, until the growth in `by_database`
    /// fits. Returns `false` if there are too few.
    fn offer_expired(&mut self, by_database: &ByDatabase, choice: &mut Choice<'_>) -> bool {
        self.with_fixed_quota().all(|number| {
            let place = usize::from(number);
            let before = choice.freed.0;
            let added = by_database[place];
            if added == 0 || !self.may_reclaim_expired_in(number) {
                return true;
            }
            let excess = (self.store.usage(number).bytes + added).saturating_sub(self.quota(number));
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

/// The state of one call of [`Shard::offer_room_within`].
struct Choice<'a> {
    /// Sorted hashes of the keys that the write uses.
    named: &'a [u64],
    /// The caller's list, to which victims are appended.
    victims: &'a mut Vec<Victim>,
    /// Length of `victims` before this call.
    first: usize,
    /// Entries that were chosen but must not be evicted. They stay offered until the call ends, so that they are not
    /// chosen again.
    spared: Vec<crate::arena::Ref>,
    /// Total cost and number of this call's victims.
    freed: (u64, u64),
    /// Bytes that earlier calls freed for this write, and that other writes have since taken.
    lost_bytes: u64,
    /// Number of victims that may still be chosen, apart from those that compensate for `lost_bytes`.
    victims_left: usize,
    /// Whether the search stopped because `victims_left` reached 0.
    is_cut_short: bool,
}

impl Choice<'_> {
    /// Returns whether another victim may be chosen. The limit is higher if the write itself needs it (`is_needed`)
    /// than if only a lowered limit does.
    fn goes_on(&mut self, is_needed: bool) -> bool {
        self.is_cut_short = self.victims_left == 0;
        let most = if is_needed {
            MAX_OFFERED
        } else {
            Shard::MAX_VICTIMS_PER_CALL
        };
        !self.is_cut_short && self.victims.len() - self.first < most && self.spared.len() < MAX_OFFERED
    }

    /// Accepts an entry that was just offered as a victim, or sets it aside if it must be spared.
    fn take(&mut self, shard: &Shard, victim: Victim) {
        let entry = shard.store.find_version(victim.hash, victim.version);
        let entry = entry.expect("invariant: it was offered just now");
        let name = || (shard.store.database_of(entry), shard.store.key(entry));
        let is_used = shard.hold.as_ref().is_some_and(|hold| {
            let (database, key) = name();
            shard.is_spared(database, key) || hold.used.contains(&victim.hash)
        });
        // An abort restores what the long unit has written, so those entries must still exist.
        let is_written = shard.long.as_ref().is_some_and(|long| {
            let (database, key) = name();
            (victim.version >= long.first || shard.hold.is_none()) && shard.is_in_long_unit(database, key)
        });
        if is_used || is_written || self.named.binary_search(&victim.hash).is_ok() {
            return self.spared.push(entry);
        }
        self.victims_left -= usize::from(self.freed.0 >= self.lost_bytes);
        self.freed = (self.freed.0 + shard.store.charge(entry), self.freed.1 + 1);
        self.victims.push(victim);
    }
}
