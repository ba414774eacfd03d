//! Warns of a node that is filling up with entries that cannot be evicted. A cache that evicts at its budget is not warned of.

use generation_engine::databases::{AT_QUOTA_PERMILLE, NEAR_QUOTA_PERMILLE, RECORDS_REMEDY, SHARD_REMEDY};

use crate::capacity::iec;
use crate::survey::{self, Group, Survey};

/// The warnings about a node's memory budget, and about the limit on the entries of its shards.
pub(crate) fn of_node(survey: &Survey, node: u64, shards: usize) -> impl Iterator<Item = String> {
    let get = |shard, counter| survey.of_group(node, Group::Shard(shard), counter).unwrap_or(0);
    let unevictable_bytes = (0..shards).map(|shard| get(shard, "unevictable_bytes")).sum();
    let budget_bytes = survey.get(node, "node.memory_budget_bytes").unwrap_or(0);
    let of_budget = near(unevictable_bytes, budget_bytes).map(|permille| {
        format!(
            "entries that cannot be evicted fill {} % of its memory budget of {}, {}; {SHARD_REMEDY}",
            permille / 10,
            iec(budget_bytes),
            outcome(permille)
        )
    });
    let near_limit: Vec<(u64, u64)> = (0..shards)
        .filter(|shard| get(*shard, "unevictable_bytes") == get(*shard, "used_bytes"))
        .filter_map(|shard| Some((shard as u64, near(get(shard, "records"), get(shard, "max_records"))?)))
        .collect();
    let of_records = near_limit.iter().map(|(_, permille)| *permille).max().map(|permille| {
        format!(
            "entries that cannot be evicted fill up to {} % of the part of `max_records` in {}, {}; {RECORDS_REMEDY}",
            permille / 10,
            survey::shards(near_limit.iter().map(|(shard, _)| *shard)),
            outcome(permille)
        )
    });
    of_budget.into_iter().chain(of_records)
}

/// The used share of a limit in thousandths, if it is worth a warning. A limit of 0 is none.
fn near(used: u64, limit: u64) -> Option<u64> {
    let permille = used.saturating_mul(1_000).checked_div(limit)?;
    (permille >= NEAR_QUOTA_PERMILLE).then_some(permille)
}

const fn outcome(permille: u64) -> &'static str {
    if permille >= AT_QUOTA_PERMILLE {
        "so writes that do not fit are refused"
    } else {
        "and writes will be refused when that is full"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(unevictable_bytes: u64, records: u64) -> Vec<String> {
        let counters = [
            ("node.memory_budget_bytes", 1_000),
            ("shard.0.unevictable_bytes", 100),
            ("shard.1.unevictable_bytes", unevictable_bytes),
            ("shard.1.used_bytes", 900),
            ("shard.1.records", records),
            ("shard.1.max_records", 10),
        ];
        of_node(&Survey::of_counters(1, counters), 1, 2).collect()
    }

    #[test]
    fn a_node_is_warned_of_before_it_is_full_unless_it_can_evict() {
        assert_eq!(warnings(699, 10), [""; 0]);
        let [near] = &warnings(700, 10)[..] else { panic!() };
        assert!(near.contains("80 % of its memory budget") && near.contains("will be refused"));
        let [full] = &warnings(900, 7)[..] else { panic!() };
        assert!(full.contains("are refused") && full.contains("memory_budget SIZE") && full.contains("--policy evict"));
    }

    #[test]
    fn a_shard_near_its_limit_of_entries_is_named() {
        let warning = &warnings(900, 8)[1];
        assert!(
            warning.contains("80 % of the part of `max_records` in shard 1"),
            "{warning}"
        );
    }
}
