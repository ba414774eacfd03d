//! Computes each shard's part of a database's quota, so that a restore can check whether its entries fit.
//!
//! A shard's part is normally the quota divided by the shard's *divisor*, which follows from its number of slots. Shards that were split
//! from one original shard form a *quota group* and share that shard's part, so the part of each depends on what the others hold.

use generation_engine::Rule;
use generation_engine::databases::Database;
use generation_engine::slots::Slots;
use generation_placement::cluster::growth::quota_groups::{QuotaGroup, Usage};
use generation_proto::Map;

use crate::cluster::quota_parts;

/// The divisor and the quota group of each shard of a cluster.
pub(super) struct QuotaParts {
    /// The divisor of each shard.
    divisors: Vec<u16>,
    /// By shard: its quota group, if it shares one with others.
    groups: Vec<Option<QuotaGroup>>,
}

impl QuotaParts {
    /// Computes the divisors and quota groups of the shards in `map`. `founding` is the number of shards at bootstrap, if any have been split
    /// since.
    pub(super) fn new(map: &Map, founding: Option<u16>) -> Self {
        let mut ranges = map.ranges.clone();
        ranges.sort_unstable_by_key(|range| range.shard);
        let slots = ranges.iter().map(|range| Slots {
            first: range.first,
            end: range.last + 1,
        });
        let slots: Vec<Slots> = slots.collect();
        let group_of = |shard| {
            let group = QuotaGroup::of(shard, founding?, &slots)?;
            Some(group).filter(|group| group.others().next().is_some())
        };
        Self {
            divisors: quota_parts(map, founding),
            groups: (0..map.shards.len() as u16).map(group_of).collect(),
        }
    }

    /// Returns a shard's divisor, which ignores its quota group.
    pub(super) fn divisor(&self, shard: u16) -> u16 {
        self.divisors[usize::from(shard)]
    }

    /// Returns a shard's part of a database's quota in bytes, or 0 if there is no limit. `held` returns the bytes of that database in
    /// another shard, and `evicts` says whether the database evicts.
    pub(super) fn bytes(&self, shard: u16, database: &Database, evicts: bool, held: impl Fn(u16) -> u64) -> u64 {
        let fraction = self.groups[usize::from(shard)].as_ref().and_then(|group| {
            let mut informed = group.clone();
            for other in group.others() {
                informed.note(other, Usage::default().map(|_| held(other)));
            }
            informed.fraction(0, database.quota_bytes, evicts)
        });
        let rule = Rule {
            database: *database,
            shards: fraction.unwrap_or_else(|| self.divisor(shard)),
            is_closed: false,
        };
        rule.part_bytes()
    }
}
