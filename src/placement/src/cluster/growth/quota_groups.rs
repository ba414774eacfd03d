//! Lets the shards that were split from one shard share its part of each quota, so that a split does not reduce the room for any key.
//!
//! A *quota group* has up to `MAX_MEMBERS` shards with adjacent slots, which descend from the same shard of the cluster's bootstrap.
//! Each may hold whatever the others leave of the group's part. A shard's *usage* is the bytes that each database has in it. The leaders
//! learn each other's usage one round trip late, so concurrent writes to several shards can exceed the group's part by what arrives in that
//! time.
//!
//! Not here: the exchange of usage (`generation_node`), and the check before a split ([`quotas`](super::quotas)).

use generation_engine::slots::{SLOTS, Slots};
use generation_engine::{DATABASES, Rule};
use generation_mutants::mutants::{Mutant, active};

/// The most shards of a group. Each reports its usage to all others.
pub const MAX_MEMBERS: usize = 16;

/// Number of steps into which the group's part is divided. A shard's part changes only by whole steps, because each change is a log entry.
const STEPS: u64 = 256;

/// The bytes of each database in a shard.
pub type Usage = [u64; DATABASES as usize];

/// A group as one of its shards sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuotaGroup {
    /// The whole group's part of a quota, in [units](Rule::UNITS). It is proportional to the group's slots.
    units: u64,
    /// The part that is proportional to this shard's slots, in the same units.
    own_units: u64,
    /// The other shards, each with the usage that it has last reported.
    others: Vec<(u16, Option<Usage>)>,
}

/// Returns the units of a quota that are proportional to this many slots. One is added, because evenly divided ranges can differ by a slot.
fn units_of(slots: u64) -> u64 {
    let whole = u64::from(Rule::UNITS);
    (slots * whole / u64::from(SLOTS) + 1).min(whole)
}

impl QuotaGroup {
    /// Returns the group of `shard`. `founding` is the number of shards at bootstrap, and `ranges` has the current slots of each shard.
    #[must_use]
    pub fn of(shard: u16, founding: u16, ranges: &[Slots]) -> Option<Self> {
        let own = *ranges.get(usize::from(shard))?;
        let mut founded = (0..founding).map(|number| Slots::even(number, founding));
        let origin = founded.find(|slots| slots.contains(own.first))?;
        let all = (0..).zip(ranges.iter().copied());
        let mut related: Vec<(u16, Slots)> = all.filter(|(_, slots)| origin.contains(slots.first)).collect();
        related.sort_unstable_by_key(|(_, slots)| slots.first);
        let members = related
            .chunks(MAX_MEMBERS)
            .find(|members| members.contains(&(shard, own)))?;
        let others = members.iter().filter(|(other, _)| *other != shard);
        Some(Self {
            units: units_of(members.iter().map(|(_, slots)| u64::from(slots.count())).sum()),
            own_units: units_of(own.count().into()),
            others: others.map(|(other, _)| (*other, None)).collect(),
        })
    }

    /// The other shards.
    pub fn others(&self) -> impl Iterator<Item = u16> {
        self.others.iter().map(|(other, _)| *other)
    }

    /// Records the usage of a shard, if it is among the others.
    pub fn note(&mut self, shard: u16, usage: Usage) {
        if let Some((_, known)) = self.others.iter_mut().find(|(other, _)| *other == shard) {
            *known = Some(usage);
        }
    }

    /// The group's part of a quota.
    #[must_use]
    pub fn part_bytes(&self, quota_bytes: u64) -> u64 {
        (u128::from(quota_bytes) * u128::from(self.units) / u128::from(Rule::UNITS)) as u64
    }

    /// The [fraction](Rule::fraction) of a database's quota that this shard may hold. `None`: another shard has yet to report.
    ///
    /// If the database `evicts`, the result is at least the part that is proportional to the shard's slots. The other shards then evict to
    /// make room.
    #[must_use]
    pub fn fraction(&self, database: u8, quota_bytes: u64, evicts: bool) -> Option<u16> {
        let mut held = 0_u128;
        for (_, usage) in &self.others {
            held += u128::from(usage.as_ref()?[usize::from(database)]);
        }
        if active(Mutant::QuotaOvercommitted) {
            held = 0;
        }
        let taken = (held * u128::from(Rule::UNITS)).div_ceil(quota_bytes.max(1).into());
        let taken = (taken.min(self.units.into()) as u64).next_multiple_of(self.units.div_ceil(STEPS));
        let least = if evicts { self.own_units } else { 0 };
        Some(Rule::fraction(self.units.saturating_sub(taken).max(least)))
    }

    /// Returns by how many bytes a database's usage may change before the shard must report it. `free_bytes` is the room that the shard has
    /// left.
    ///
    /// The shards' unreported growth then adds up to at most half of the free room. But the result is at least 1/256 of the group's part, so
    /// a nearly full group can exceed its part by that much for each shard.
    #[must_use]
    pub fn tolerance_bytes(&self, quota_bytes: u64, free_bytes: u64) -> u64 {
        let members = self.others.len() as u64 + 1;
        (free_bytes / (2 * members)).max(self.part_bytes(quota_bytes) / STEPS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::splits::{Cut, ranges};

    const QUOTA: u64 = 12 << 20;

    fn halved(founding: u16, parents: impl Iterator<Item = u16>) -> Vec<Slots> {
        let cuts: Vec<Cut> = parents.map(|parent| Cut { parent, slot: None }).collect();
        ranges(founding, &cuts).unwrap()
    }

    #[test]
    fn a_shard_may_hold_what_the_others_leave_of_their_common_part() {
        let mut group = QuotaGroup::of(4, 3, &halved(3, 0..3)).unwrap();
        assert!(group.others().eq([1]));
        assert_eq!(group.fraction(0, QUOTA, false), None);
        let mut part_kib = |held_kib: u64, evicts| {
            group.note(1, [held_kib << 10; DATABASES as usize]);
            let mut rule = Rule::default();
            rule.database.quota_bytes = QUOTA;
            rule.shards = group.fraction(0, QUOTA, evicts).unwrap();
            rule.part_bytes() >> 10
        };
        assert_eq!(part_kib(0, false), 4_096);
        assert!((3_056..=3_072).contains(&part_kib(1_024, false)));
        assert_eq!(part_kib(5_000, false), 0);
        // It has 2,730 slots, which is a little less than a sixth.
        assert_eq!(part_kib(5_000, true), 2_047);
    }

    #[test]
    fn the_shards_of_a_group_agree_on_it_and_are_few() {
        let ranges = halved(1, (0..6).flat_map(|level| 0..1 << level));
        for shard in 0..64 {
            let group = QuotaGroup::of(shard, 1, &ranges).unwrap();
            assert_eq!(group.others().count(), MAX_MEMBERS - 1);
            assert_eq!(group.part_bytes(QUOTA) >> 10, 3 << 10);
            for other in group.others() {
                assert!(
                    QuotaGroup::of(other, 1, &ranges)
                        .unwrap()
                        .others()
                        .any(|of| of == shard)
                );
            }
        }
    }
}
