//! The budget that each shard should have.
//!
//! Budgets are filled in tiers, each as far as the nodes allow before the next begins:
//!
//! | tier | up to |
//! |---|---|
//! | 1 | what cannot be evicted |
//! | 2 | the minimum share, and room for more pins |
//! | 3 | the largest waiting entry; beside a `no-evict` database all of them, and headroom for it |
//! | 4 | seven eighths of the entries, which bounds what one round evicts |
//! | 5 | the size at which the shard's victims are as old as those of the others on its nodes |
//! | 6 | all entries and waiting writes |
//! | 7 | what an evicting shard is about to add |
//! | 8 | the headroom that a shard has, up to what keeps a growing one from being short, and a little for any other |
//! | 9 | twice the entries of a shard that is short of headroom |
//! | 10 | the present budget, so that nothing changes without need |
//! | 11 | all that is left |
//!
//! Tier 8 keeps growing shards from taking headroom from each other in turn, round after round. It also leaves room for the first writes
//! of a shard that has just been split off or moved, and so has not measured any.

use generation_engine::settings::SHARD_BYTES;

use super::graph::{Graph, scale};
use super::{MIN_SHARE, Usage};

/// Added to every age, because they are measured only so often.
const AGE_RESOLUTION_MS: u64 = 200;

/// The highest age that is told apart: about 35 years.
const MAX_AGE_MS: u64 = 1 << 40;

/// A shard may pin a quarter of its budget. With this multiple of its pins, they can double before the next round.
const BUDGET_PER_PINNED: u64 = 8;

/// Others evict for this share of a shard's protected entries beyond its waiting writes, as a divisor, so that few have to wait.
const PROTECTED_HEADROOM: u64 = 16;

/// A shard without writes keeps this share of its entries as headroom, as a divisor, unless others need it for entries.
const IDLE_HEADROOM: u64 = 32;

/// The nodes whose ages are found in one step.
const AGES_PER_STEP: usize = 50;

/// What is known of a shard.
#[derive(Debug, Clone, Copy)]
pub(super) enum Demand {
    Reported(Usage),
    /// Its leader cannot be reached, so it keeps this many bytes.
    Frozen(u64),
}

/// The sizes of one shard that the tiers are made of.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tiers {
    fixed: u64,
    /// What no other shard can take, whatever it needs.
    pub(super) floor: u64,
    largest: u64,
    needed: u64,
    /// What cannot be lent without causing evictions.
    pub(super) occupied: u64,
    /// Its entries and waiting writes, and the budget that an evicting shard is about to fill.
    pub(super) claimed: u64,
    wanted: u64,
    kept: u64,
    roomy: u64,
    present: u64,
    most: u64,
    least_age_ms: u64,
    most_age_ms: u64,
}

impl Tiers {
    pub(super) fn new(demand: Demand, even_share: u64) -> Self {
        let usage = match demand {
            Demand::Reported(usage) => usage,
            Demand::Frozen(bytes) => {
                return Self {
                    fixed: bytes,
                    floor: bytes,
                    occupied: bytes,
                    claimed: bytes,
                    wanted: bytes,
                    most: bytes,
                    ..Self::default()
                };
            }
        };
        let most = *SHARD_BYTES.end();
        let [budget, used, waiting, inflow] = [
            usage.budget_bytes,
            usage.used_bytes,
            usage.waiting_bytes,
            usage.inflow_bytes,
        ]
        .map(|bytes| bytes.min(most));
        // A cut that is under way counts as made. Room for its victims would be taken from other shards, and come too late.
        let used = if usage.can_evict { used.min(budget) } else { used };
        let needed = (used + waiting).min(most);
        let fixed = usage.fixed_bytes().min(most);
        let for_pins = usage.pinned_bytes.saturating_mul(BUDGET_PER_PINNED).min(even_share);
        let floor = fixed.max(even_share / MIN_SHARE).max(for_pins).max(1);
        let urgent = if usage.protected_bytes > 0 && waiting > 0 {
            waiting + usage.protected_bytes / PROTECTED_HEADROOM
        } else {
            usage.largest_bytes
        };
        let largest = fixed.saturating_add(urgent).clamp(floor.min(most), most);
        // A full shard of large entries never quite reaches its budget.
        let occupied = floor.max(if usage.is_evicting {
            used.max(budget.min(2 * used))
        } else {
            used
        });
        // Budget that is reserved for writes which do not come has evicted other shards' entries for nothing.
        let growth = if usage.is_evicting && inflow > 0 {
            inflow.max(used / 16)
        } else {
            0
        };
        let claimed = occupied.min(used + growth).max(needed).max(largest);
        let is_growing = inflow > 0 || usage.waiting_bytes > 0;
        let enough = if is_growing { needed + needed / 3 } else { 0 };
        Self {
            fixed,
            floor,
            largest,
            needed,
            occupied,
            claimed,
            wanted: claimed.max(needed + growth),
            kept: budget.min((enough + inflow).max(needed + needed / IDLE_HEADROOM)),
            roomy: if budget < enough { 2 * needed + inflow } else { 0 },
            present: budget,
            most,
            least_age_ms: usage.least_age_ms.min(MAX_AGE_MS),
            most_age_ms: usage.most_age_ms.min(MAX_AGE_MS) + AGE_RESOLUTION_MS,
        }
    }

    fn least(&self) -> u64 {
        (self.needed - self.needed / 8).max(self.largest).max(self.floor)
    }

    /// The next size on the way to victims of this age: half of the way, if size is proportional to age.
    fn at_age(&self, age_ms: u64) -> u64 {
        // The search for a node's age asks mostly for sizes beyond the bounds, which need no division.
        let towards = |own_ms: u64, least_bytes: u64| {
            let size = u128::from(self.needed) * u128::from(own_ms + age_ms);
            let divisor = u128::from(2 * own_ms);
            if size <= u128::from(least_bytes) * divisor {
                least_bytes
            } else if size >= u128::from(self.wanted) * divisor {
                self.wanted
            } else {
                scale(self.needed, own_ms + age_ms, 2 * own_ms)
            }
        };
        let bytes = if age_ms > self.most_age_ms {
            towards(self.most_age_ms, self.claimed)
        } else if age_ms < self.least_age_ms {
            towards(self.least_age_ms, self.least())
        } else {
            self.claimed
        };
        bytes.min(self.wanted).max(self.least())
    }
}

/// Finds the budgets in bounded steps.
#[derive(Debug)]
pub(super) struct Allocation {
    /// By node, as far as they are known.
    ages: Vec<u64>,
    /// The number of goals that are filled.
    filled: usize,
    /// By shard. In the end they add up to at most the budget of each node, unless what cannot be evicted exceeds that.
    pub(super) budgets: Vec<u64>,
}

impl Allocation {
    pub(super) fn new(tiers: &[Tiers]) -> Self {
        Self {
            ages: Vec::new(),
            filled: 0,
            budgets: tiers.iter().map(|tiers| tiers.fixed.max(1)).collect(),
        }
    }

    /// Takes a step. Returns `false` if none was left.
    pub(super) fn advance(&mut self, graph: &Graph, tiers: &[Tiers]) -> bool {
        let nodes = self.ages.len()..graph.capacities.len();
        if !nodes.is_empty() {
            let age = |node: usize| eviction_age(graph, tiers, node);
            self.ages.extend(nodes.take(AGES_PER_STEP).map(age));
            return true;
        }
        let by_age = |shard: usize| tiers[shard].at_age(graph.least(shard, |node| self.ages[node]));
        let goals: [&dyn Fn(usize) -> u64; 10] = [
            &|shard| tiers[shard].floor,
            &|shard| tiers[shard].largest,
            &|shard| tiers[shard].least(),
            &by_age,
            &|shard| tiers[shard].claimed,
            &|shard| tiers[shard].wanted,
            &|shard| tiers[shard].kept,
            &|shard| tiers[shard].roomy,
            &|shard| tiers[shard].present,
            &|shard| tiers[shard].most,
        ];
        let Some(goal) = goals.get(self.filled) else {
            return false;
        };
        graph.fill(&mut self.budgets, |shard| goal(shard).min(tiers[shard].most));
        self.filled += 1;
        true
    }
}

/// The highest age of victims at which a node's shards fit it, to within a per cent.
fn eviction_age(graph: &Graph, tiers: &[Tiers], node: usize) -> u64 {
    let fits = |age_ms| graph.load(node, |shard| tiers[shard].at_age(age_ms)) <= graph.capacities[node];
    // Sizes grow with the age. The first bisection finds its power of two, and the second its leading digits.
    let halved = |times: u32| (4 * MAX_AGE_MS) >> times;
    let mut too_old = 0;
    let mut fitting = (4 * MAX_AGE_MS).ilog2();
    if fits(halved(0)) {
        return halved(0);
    }
    while fitting - too_old > 1 {
        let middle = too_old.midpoint(fitting);
        *(if fits(halved(middle)) {
            &mut fitting
        } else {
            &mut too_old
        }) = middle;
    }
    let mut low = halved(fitting);
    let mut high = halved(too_old);
    while high - low > (low / 128).max(1) {
        let middle = low.midpoint(high);
        *(if fits(middle) { &mut low } else { &mut high }) = middle;
    }
    low
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::budget::Topology;

    /// [`Tiers::at_age`] without its shortcuts.
    fn size_at(tiers: &Tiers, age_ms: u64) -> u64 {
        let towards = |own_ms: u64| scale(tiers.needed, own_ms + age_ms, 2 * own_ms);
        let bytes = if age_ms > tiers.most_age_ms {
            towards(tiers.most_age_ms).max(tiers.claimed)
        } else if age_ms < tiers.least_age_ms {
            towards(tiers.least_age_ms)
        } else {
            tiers.claimed
        };
        bytes.min(tiers.wanted).max(tiers.least())
    }

    proptest! {
        #[test]
        fn a_nodes_age_is_that_of_a_plain_bisection(
            shards in prop::collection::vec((0..1_u64 << 32, 0..1_u64 << 28, any::<u64>(), 0..1_000_u64), 1..8),
            age_bits in 1..44_u32,
            permille in 800..1_200_u64,
        ) {
            let tier = |&(used_bytes, inflow_bytes, age, spread_ms): &(u64, u64, u64, u64)| {
                let least_age_ms = age >> (64 - age_bits);
                let usage = Usage {
                    budget_bytes: used_bytes,
                    used_bytes,
                    inflow_bytes,
                    least_age_ms,
                    most_age_ms: least_age_ms + spread_ms,
                    can_evict: true,
                    is_evicting: true,
                    ..Usage::default()
                };
                Tiers::new(Demand::Reported(usage), 1 << 30)
            };
            let tiers: Vec<Tiers> = shards.iter().map(tier).collect();
            let capacity = shards.iter().map(|shard| shard.0).sum::<u64>() * permille / 1_000;
            let topology = Topology { nodes: [(1, capacity)].into(), shards: vec![vec![1]; tiers.len()], ..Topology::default() };
            let fits = |age_ms| tiers.iter().map(|tiers| size_at(tiers, age_ms)).sum::<u64>() <= capacity;
            let mut low = 1;
            let mut high = 4 * MAX_AGE_MS;
            if fits(high) {
                low = high;
            }
            while high - low > (low / 128).max(1) {
                let middle = low.midpoint(high);
                *(if fits(middle) { &mut low } else { &mut high }) = middle;
            }
            prop_assert_eq!(eviction_age(&Graph::new(&topology), &tiers, 0), low);
            for tiers in &tiers {
                prop_assert_eq!(tiers.at_age(low), size_at(tiers, low));
            }
        }
    }
}
