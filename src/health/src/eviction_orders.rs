//! The shards whose eviction order a stop would lose, because the replicas that stay have restarted and are still fetching it.

use crate::survey::{self, Group, Health, Survey};

/// A shard with fewer entries hands its order over faster than a node stops.
const MIN_RECORDS: u64 = 32 << 10;

/// Why these nodes should not be stopped yet, one line each.
pub(crate) fn reasons_against(survey: &Survey, groups: &[Health], nodes: &[u64]) -> Vec<String> {
    let is_lost = |group: Group| {
        let pending = |node: u64| Some(survey.of_group(node, group, "recency_pending")? == 1);
        let is_source =
            |&node: &u64| pending(node) == Some(false) && survey.of_group(node, group, "records") >= Some(MIN_RECORDS);
        let staying: Vec<bool> = survey
            .nodes()
            .filter(|node| !nodes.contains(node))
            .filter_map(pending)
            .collect();
        nodes.iter().any(is_source) && !staying.is_empty() && !staying.contains(&false)
    };
    let lost = groups.iter().filter(|health| is_lost(health.group));
    let reason = "the other replicas are still fetching the eviction order";
    survey::summarise(lost.map(|health| (health.group, reason.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_replica_with_the_order_stays() {
        let reasons = |pending: [u64; 3], stopped| {
            let counters = |pending| {
                let counters = [("shard.0.records", MIN_RECORDS), ("shard.0.recency_pending", pending)];
                counters.map(|(name, value)| (name.to_owned(), value)).into()
            };
            let survey = Survey::of_nodes((1..).zip(pending.map(counters)).collect());
            reasons_against(&survey, &[survey.health(Group::Shard(0), 1..=3, 0)], &[stopped]).len()
        };
        assert_eq!(
            [reasons([1, 1, 0], 3), reasons([1, 1, 0], 2), reasons([1, 0, 0], 3)],
            [1, 0, 0]
        );
    }
}
