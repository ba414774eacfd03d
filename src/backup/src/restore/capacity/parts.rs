//! The part of a database's quota that each shard has. After a split it depends on what the other shards of its pool hold.

use generation_engine::Rule;
use generation_engine::databases::Database;
use generation_engine::slots::Slots;
use generation_placement::cluster::growth::pools::{Pool, Usage};
use generation_proto::Map;

use crate::cluster::quota_parts;

/// See the module.
pub(super) struct QuotaParts {
    /// By shard: the divisor of a quota that goes with its slots.
    divisors: Vec<u16>,
    /// By shard: its pool, if it shares one with others.
    pools: Vec<Option<Pool>>,
}

impl QuotaParts {
    /// Those of a cluster that was founded with `founding` shards, if it was split. It `has_pools` if its format allows them.
    pub(super) fn new(map: &Map, founding: Option<u16>, has_pools: bool) -> Self {
        let mut ranges = map.ranges.clone();
        ranges.sort_unstable_by_key(|range| range.shard);
        let slots = ranges.iter().map(|range| Slots {
            first: range.first,
            end: range.last + 1,
        });
        let slots: Vec<Slots> = slots.collect();
        let pool_of = |shard| {
            let pool = Pool::of(shard, founding.filter(|_| has_pools)?, &slots)?;
            Some(pool).filter(|pool| pool.others().next().is_some())
        };
        Self {
            divisors: quota_parts(map, founding),
            pools: (0..map.shards.len() as u16).map(pool_of).collect(),
        }
    }

    /// The divisor of a quota that goes with a shard's slots.
    pub(super) fn divisor(&self, shard: u16) -> u16 {
        self.divisors[usize::from(shard)]
    }

    /// A shard's part of a database's quota, while each other shard has `held` bytes of that database; 0: no limit.
    pub(super) fn bytes(&self, shard: u16, database: &Database, evicts: bool, held: impl Fn(u16) -> u64) -> u64 {
        let fraction = self.pools[usize::from(shard)].as_ref().and_then(|pool| {
            let mut informed = pool.clone();
            for other in pool.others() {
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
