//! Enforces the databases' settings in one shard: which accept keys, which evict, and how much each may hold. A *rule*
//! is one database's settings as they apply to this shard.
//!
//! # Terms
//! - An *unsharded* database keeps all its keys in one slot, and so in one shard.
//! - A database is *closed* in a shard that must not store its keys: while its placement changes, or because it is
//!   unsharded in another shard.
//! - A database is *governed* if it is unsharded or [followed](super::following), or has its own eviction policy or a
//!   quota. It then has its own eviction lists and, if it evicts, its own allowance for pinned entries.
//! - A *volatile* database evicts only entries with an expiry.
//! - An entry is *protected* if its database's policy never evicts it, and *fixed* if it is protected or pinned.
//! - A *lasting* pin is that of a collection without an expiry. Lasting pins and pins with an expiry have separate *allowances*, which
//!   limit their total cost. The module `keyspace` describes them.
//!
//! # Invariants
//! - A closed database has no entries here, and gets none.
//! - No eviction removes a protected entry, and protected entries never grow past the budget.
//! - A write never takes a database past its quota, plus 2 % if the database evicts. It can be above that only after
//!   the quota was lowered, or temporarily while a long unit is open.
//!
//! The [reserve](super::unit) for the workers of a full queue is an exception to these limits.

#[cfg(test)]
mod tests;

use generation_mutants::mutants::{Mutant, active};
use generation_proto::txn::Outcome as StepOutcome;

use super::Shard;
use crate::config::{DATABASES, PINNED_SHARE, Policy, SLACK};
use crate::databases::{Retention, Rule, Vote};
use crate::digest;
use crate::entries::Pin;

/// The rules of all databases, and masks that are derived from them.
#[derive(Debug, Default)]
pub(super) struct Rules {
    /// The rule of each database.
    pub(super) each: [Rule; DATABASES as usize],
    /// Mask of the governed databases.
    pub(super) governed: u16,
    /// Mask of the closed databases.
    closed: u16,
    /// Mask of the databases that have been assigned a slot for being unsharded, whether or not they are unsharded now.
    placed: u16,
    /// Mask of the databases that evict.
    evictable: u16,
    /// Mask of the volatile databases, which is a subset of `evictable`.
    volatile: u16,
    /// Mask of the databases with a quota.
    pub(super) limited: u16,
    /// Mask of the databases that have a quota and evict.
    pub(super) bounded: u16,
    /// Mask of the databases that follow another server.
    pub(super) followed: u16,
    /// The rules' contribution to the state hash. It is 0 while all rules have their default values.
    pub(super) digest: u128,
}

/// The net change that a write makes to one database, in bytes and entries: in total, and among the pinned entries.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Delta {
    pub(super) bytes: i64,
    /// Change in the total cost of the pinned entries with an expiry.
    pinned_bytes: i64,
    /// Change in the total cost of the pinned entries without an expiry.
    lasting_bytes: i64,
    records: i32,
    /// Change in the number of pinned entries with an expiry. The number of lasting pins has no allowance.
    pinned_records: i32,
}

/// Whether the allowances for pinned entries apply to a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shares {
    Enforced,
    /// The write takes jobs and writes a pinned collection. It may exceed the allowances, so that a full queue can be drained.
    Waived,
}

impl Delta {
    /// Returns whether any amount grows, so that a limit could refuse the write.
    pub(super) const fn grows(self) -> bool {
        self.bytes > 0 || self.records > 0 || self.pinned_bytes > 0 || self.pinned_records > 0 || self.lasting_bytes > 0
    }

    /// Returns whether the pinned entries without an expiry grow, and account for all of the database's growth.
    pub(super) const fn is_of_lasting_pins(self) -> bool {
        self.lasting_bytes > 0 && self.lasting_bytes >= self.bytes
    }

    /// Adds the replacement of entry `old` by entry `new`. Each is given by its cost and its pin, or is `None` if absent.
    pub(super) fn add(&mut self, old: Option<(u64, Pin)>, new: Option<(u64, Pin)>) {
        for (side, sign) in [(new, 1), (old, -1)] {
            let Some((cost, pin)) = side else { continue };
            let bytes = i64::from(sign) * cost.cast_signed();
            self.bytes += bytes;
            self.records += sign;
            match pin {
                Pin::None => {}
                Pin::Expiring => {
                    self.pinned_bytes += bytes;
                    self.pinned_records += sign;
                }
                Pin::Lasting => self.lasting_bytes += bytes,
            }
        }
    }
}

/// Returns the numbers of the databases in a mask, in ascending order.
pub(super) fn numbers(mask: u16) -> impl Iterator<Item = u8> + Clone {
    let masks = std::iter::successors(Some(mask), |mask| Some(mask & mask.wrapping_sub(1)));
    masks
        .take_while(|mask| *mask != 0)
        .map(|mask| mask.trailing_zeros() as u8)
}

impl Shard {
    /// Returns the databases' rules, by number.
    pub const fn rules(&self) -> &[Rule; DATABASES as usize] {
        &self.rules.each
    }

    /// Returns the mask of the databases that have been assigned a slot for being unsharded, whether or not they are
    /// unsharded now.
    #[inline]
    pub const fn placed_databases(&self) -> u16 {
        self.rules.placed
    }

    /// Returns the mask of the databases that have entries in this shard.
    pub fn occupied_databases(&self) -> u16 {
        self.store.census().occupied()
    }

    /// Returns whether the shard refuses all keys of a database.
    #[inline]
    pub fn is_closed(&self, database: u8) -> bool {
        self.rules.closed >> database & 1 == 1 && !active(Mutant::ClosingIgnored)
    }

    /// Returns the shard's vote on each database whose placement is changing. The vote says whether the shard has
    /// closed the database, which it does only if it holds none of its keys.
    pub fn votes(&self) -> impl Iterator<Item = Vote> {
        let changing = (0..)
            .zip(&self.rules.each)
            .filter(|(_, rule)| rule.database.is_changing);
        changing.map(|(number, rule)| Vote {
            number,
            revision: rule.database.revision,
            is_closed: rule.is_closed,
        })
    }

    /// Replaces a database's rule, unless the current one has a later revision. Every replica must call this at the
    /// same point of the log. The database is closed only if it is empty here.
    pub fn set_rule(&mut self, number: u8, mut rule: Rule) {
        // The abort of a long unit may bring keys back.
        let may_return = self
            .long
            .as_ref()
            .is_some_and(|long| self.covers(long.scope, 1 << number));
        let is_empty =
            (self.key_counts()[usize::from(number)].keys == 0 && !may_return) || active(Mutant::OccupiedClosed);
        rule.is_closed = is_empty && (rule.is_closed || rule.database.is_changing);
        let current = &mut self.rules.each[usize::from(number)];
        if rule.database.revision >= current.database.revision && rule != *current {
            let gains_index = rule.database.is_ordered && !current.database.is_ordered;
            *current = rule;
            self.follow_rules();
            // As after a cut of the budget, writes go on while the excess is evicted.
            if gains_index && self.evicts() {
                self.tolerated.bytes = self.store.used_bytes();
            }
        }
    }

    /// Returns whether the shard's policy or any database's policy evicts.
    #[inline]
    pub fn evicts(&self) -> bool {
        self.config.policy != Policy::NoEvict || self.rules.evictable != 0
    }

    /// Returns whether the entries of a database may be evicted.
    pub const fn is_evictable(&self, database: u8) -> bool {
        self.rules.evictable >> database & 1 == 1
    }

    /// Returns whether any database is unsharded or followed, or has its own policy or a quota.
    #[inline]
    pub const fn is_governed(&self) -> bool {
        self.rules.governed != 0
    }

    /// Returns the total cost and the number of the entries that their databases' policies never evict. Returns `None`
    /// unless the databases' settings let the shard have both such entries and evictable ones.
    pub fn protected(&self) -> Option<(u64, u64)> {
        if !self.is_governed() || self.rules.evictable == 0 {
            return None;
        }
        let held = numbers(!self.rules.evictable | self.rules.volatile).map(|number| self.protected_in(number));
        held.reduce(|a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Returns the total cost of each database's entries, which is what counts against its quota.
    pub fn bytes_by_database(&self) -> [u64; DATABASES as usize] {
        std::array::from_fn(|number| self.store.usage(number as u8).bytes)
    }

    /// Returns the total cost of a database's entries that cannot be evicted, because of its policy or their pins.
    pub fn unevictable_bytes(&self, database: u8) -> u64 {
        self.protected_in(database).0 + self.kept_by_pins(self.rules.evictable & 1 << database).0
    }

    /// Returns the total cost and the number of a database's protected entries.
    fn protected_in(&self, database: u8) -> (u64, u64) {
        let usage = self.store.usage(database);
        let count = self.key_counts()[usize::from(database)];
        match (
            self.rules.evictable >> database & 1,
            self.rules.volatile >> database & 1,
        ) {
            (0, _) => (usage.bytes, count.keys),
            (_, 0) => (0, 0),
            _ => (usage.bytes - usage.expiring_bytes, count.keys - count.expiring),
        }
    }

    /// Returns the total cost and the number of the pinned entries that are not also [protected](Self::protected). It is meaningful only
    /// for a shard that evicts.
    pub fn evictable_pins(&self) -> (u64, u64) {
        match self.protected() {
            Some(_) => self.kept_by_pins(self.rules.evictable),
            None => self.kept_by_pins(u16::MAX),
        }
    }

    /// Returns the total cost and the number of the entries that are protected or pinned. It is meaningful only for a
    /// shard that evicts.
    pub fn fixed(&self) -> (u64, u64) {
        let Some(protected) = self.protected() else {
            return self.kept_by_pins(u16::MAX);
        };
        let pins = self.kept_by_pins(self.rules.evictable);
        (protected.0 + pins.0, protected.1 + pins.1)
    }

    /// Returns the total cost and the number of the entries that would be evictable without their pins. `databases` is a mask of databases
    /// that evict.
    fn kept_by_pins(&self, databases: u16) -> (u64, u64) {
        let expiring = self.pinned_in(databases);
        let lasting = self.lasting_in(databases);
        (expiring.0 + lasting.0, expiring.1 + lasting.1)
    }

    /// Returns the total cost and the number of the pinned entries without an expiry in a mask of `databases`. It skips the databases that
    /// are volatile or evict nothing, because such entries count as protected there.
    fn lasting_in(&self, databases: u16) -> (u64, u64) {
        if self.lasting_pins().1 == 0 {
            return (0, 0);
        }
        let evicting = numbers(databases & self.rules.evictable & !self.rules.volatile);
        let lasting = evicting.map(|number| self.store.usage(number).lasting);
        lasting.fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Returns the total cost and the number of the pinned entries with an expiry in a mask of `databases`.
    pub(super) fn pinned_in(&self, databases: u16) -> (u64, u64) {
        if self.pinned().1 == 0 || (databases == u16::MAX && self.store.ordered() == 0) {
            return self.pinned();
        }
        let pinned = numbers(databases).map(|number| self.store.usage(number).pinned);
        pinned.fold((0, 0), |a, b| (a.0 + b.0, a.1 + b.1))
    }

    /// Returns this shard's part of a database's quota in bytes, or 0 if there is no quota.
    pub(super) fn quota(&self, database: u8) -> u64 {
        self.rules.each[usize::from(database)].part_bytes()
    }

    /// Returns the size above which writes to an evicting database are refused: its quota plus 2 %.
    pub(super) fn quota_ceiling(&self, database: u8) -> u64 {
        self.quota(database).saturating_add(self.quota(database) / SLACK)
    }

    /// Recomputes the masks, the digest and the store's lists and indexes. Call it after the rules or the shard's policy have
    /// changed.
    pub(super) fn follow_rules(&mut self) {
        let each = self.rules.each;
        let policy = self.config.policy;
        let mask = |holds: &dyn Fn(&Rule) -> bool| {
            each.iter()
                .rev()
                .fold(0, |mask, rule| mask << 1 | u16::from(holds(rule)))
        };
        let evictable = mask(&|rule| rule.database.retention_in_force().evicts(policy));
        let volatile = mask(&|rule| rule.database.retention_in_force() == Retention::Volatile);
        let limited = mask(&|rule| rule.database.quota_bytes > 0);
        let governed = limited
            | mask(&|rule| rule.database.is_unsharded || rule.database.retention_in_force() != Retention::Default);
        let mut bytes = Vec::new();
        for rule in &each {
            rule.encode(&mut bytes);
        }
        let is_set = each != [Rule::default(); DATABASES as usize];
        self.rules = Rules {
            each,
            governed,
            closed: mask(&|rule| rule.is_closed),
            placed: mask(&|rule| rule.database.slot.is_some()),
            evictable,
            volatile,
            limited,
            bounded: limited & evictable,
            followed: mask(&|rule| rule.database.is_followed),
            digest: if is_set { digest::entry(0, &bytes, 0, 0) } else { 0 },
        };
        self.store.set_lists(governed, volatile, evictable);
        self.store.set_ordered(mask(&|rule| rule.database.is_ordered));
    }

    /// Returns the reason why the rules refuse a write, if they do. `deltas` is its change of each database, and `is_applied` says whether
    /// the shard's counts already include it.
    ///
    /// It checks the quotas, the allowances for pinned entries unless `shares` waives them, and that the fixed entries fit the shard's
    /// limits. An amount that does not grow never causes a refusal.
    pub(super) fn refusal(
        &self,
        deltas: impl Iterator<Item = (u8, Delta)>,
        is_applied: bool,
        shares: Shares,
    ) -> Option<StepOutcome> {
        let before = |held: u64, added: i64| held.saturating_sub_signed(i64::from(is_applied) * added);
        // Whether an amount grows, and ends above a limit.
        let exceeds =
            |held: u64, added: i64, limit: u64| added > 0 && before(held, added).saturating_add_signed(added) > limit;
        let budget = self.config.budget_bytes;
        let max_records = self.config.max_records.unwrap_or(u64::MAX);
        let mut fixed = (0, 0);
        let mut shared_pins = (0, 0);
        let mut shared_lasting = 0;
        for (number, delta) in deltas {
            let usage = self.store.usage(number);
            let quota = self.quota(number);
            let has = |mask: u16| mask >> number & 1 == 1;
            let pins = (delta.pinned_bytes, i64::from(delta.pinned_records));
            let evicts_any = has(self.rules.evictable & !self.rules.volatile);
            let lasting = if evicts_any { delta.lasting_bytes } else { 0 };
            let limit = if has(self.rules.evictable) {
                self.quota_ceiling(number)
            } else {
                quota
            };
            // After a quota was lowered, writes are accepted above it, because the leader evicts faster than it writes.
            let is_cut = has(self.rules.evictable)
                && before(usage.bytes, delta.bytes) > limit
                && self.protected_in(number).0 + delta.bytes.unsigned_abs() <= limit;
            if quota > 0 && exceeds(usage.bytes, delta.bytes, limit) && !is_cut && !active(Mutant::QuotaIgnored) {
                return Some(StepOutcome::OutOfMemory);
            }
            let room = if quota == 0 { budget } else { quota.min(budget) };
            if !has(self.rules.governed) {
                shared_pins = (shared_pins.0 + pins.0, shared_pins.1 + pins.1);
                shared_lasting += lasting;
            } else if has(self.rules.evictable)
                && shares == Shares::Enforced
                && (exceeds(usage.pinned.0, pins.0, room / PINNED_SHARE)
                    || exceeds(usage.lasting.0, lasting, room / PINNED_SHARE)
                    || exceeds(usage.pinned.1, pins.1, max_records.div_ceil(PINNED_SHARE)))
            {
                return Some(StepOutcome::PinLimit);
            }
            // Any write to a volatile database must fit beside the fixed entries, even if it has an expiry.
            let added = if evicts_any {
                (pins.0 + lasting, pins.1)
            } else {
                (delta.bytes, delta.records.into())
            };
            fixed = (fixed.0 + added.0, fixed.1 + added.1);
        }
        let pinned = if shared_pins.0 > 0 || shared_pins.1 > 0 {
            self.pinned_in(!self.rules.governed)
        } else {
            (0, 0)
        };
        let exceeds_share = exceeds(pinned.0, shared_pins.0, budget / PINNED_SHARE)
            || exceeds(pinned.1, shared_pins.1, max_records.div_ceil(PINNED_SHARE))
            || (shared_lasting > 0
                && exceeds(
                    self.lasting_in(!self.rules.governed).0,
                    shared_lasting,
                    budget / PINNED_SHARE,
                ));
        if exceeds_share && shares == Shares::Enforced {
            return Some(StepOutcome::PinLimit);
        }
        let held = if fixed.0 > 0 || fixed.1 > 0 {
            self.fixed()
        } else {
            (0, 0)
        };
        (exceeds(held.0, fixed.0, budget) || exceeds(held.1, fixed.1, max_records)).then_some(StepOutcome::OutOfMemory)
    }
}
