//! What a cluster can hold with its shards, for people and machines.

use bytesize::ByteSize;
use generation_placement::cluster::growth::advice::Capacity;
use serde_json::{Value, json};

use crate::survey::Survey;

/// The capacity as the first node that knows it reports it. Only the nodes of a cluster with a controller do.
pub(crate) fn of(survey: &Survey) -> Option<Capacity> {
    survey.nodes().find_map(|node| {
        let get = |name: &str| survey.get(node, &format!("node.capacity.{name}"));
        let advised = (u16::try_from(get("advised_shards")?).ok()?, get("advised_bytes")?);
        let recorded = Capacity {
            budget_bytes: get("budget_bytes")?,
            usable_bytes: get("usable_bytes")?,
            ideal_bytes: get("ideal_bytes")?,
            advised: Some(advised).filter(|(shards, _)| *shards > 0),
        };
        Some(as_surveyed(recorded, survey))
    })
}

/// The capacity by the records, without its advice while a node does not answer. That node may never return, and a split cannot be undone.
#[must_use]
pub fn as_surveyed(recorded: Capacity, survey: &Survey) -> Capacity {
    Capacity {
        advised: recorded.advised.filter(|_| survey.is_complete()),
        ..recorded
    }
}

/// The field `capacity` of a status.
#[must_use]
pub fn json(capacity: &Capacity) -> Value {
    json!({
        "budget_bytes": capacity.budget_bytes,
        "usable_bytes": capacity.usable_bytes,
        "ideal_bytes": capacity.ideal_bytes,
        "advised_shards": capacity.advised.map(|(shards, _)| shards),
        "advice": advice(capacity),
    })
}

/// Its lines in a status.
#[must_use]
pub fn text(capacity: &Capacity) -> String {
    let [usable, ideal, budgets] = [capacity.usable_bytes, capacity.ideal_bytes, capacity.budget_bytes].map(iec);
    let advice = advice(capacity).map_or_default(|advice| format!("note: {advice}\n"));
    format!(
        "capacity: {usable} of entries, of {ideal} that the nodes' budgets of {budgets} could hold with their replicas\n{advice}"
    )
}

/// A line on the free memory that the nodes of a cache lend to its entries, which the capacity does not count.
pub(crate) fn loans_text(survey: &Survey) -> Option<String> {
    let recorded = of(survey).filter(|_| survey.is_cache())?.budget_bytes;
    let budgets = survey
        .nodes()
        .filter_map(|node| survey.get(node, "node.memory_budget_bytes"));
    let lent = budgets.sum::<u64>().checked_sub(recorded).filter(|lent| *lent > 0)?;
    Some(format!(
        "the nodes also lend {} of free memory to the entries, which gives budgets of {} in all\n",
        iec(lent),
        iec(recorded + lent)
    ))
}

/// What to do, if the shards leave memory or cores unused.
#[must_use]
pub fn advice(capacity: &Capacity) -> Option<String> {
    let (shards, bytes) = capacity.advised?;
    let command = format!("`generation cluster split --to {shards}`");
    Some(if bytes > capacity.usable_bytes + capacity.usable_bytes / 50 {
        let [now, then] = [capacity.usable_bytes, bytes].map(iec);
        format!("there are too few shards to use all nodes: {command} raises the capacity from {now} to {then}")
    } else {
        format!("there are too few shards for every core to lead one: {command} adds them")
    })
}

pub(crate) fn iec(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_split_is_advised_for_a_node_that_does_not_answer() {
        let counters = [
            ("node.capacity.budget_bytes", 5),
            ("node.capacity.usable_bytes", 3),
            ("node.capacity.ideal_bytes", 5),
            ("node.capacity.advised_shards", 24),
            ("node.capacity.advised_bytes", 5),
        ];
        let survey = Survey::of_counters(1, counters);
        assert_eq!(of(&survey).unwrap().advised, Some((24, 5)));
        let survey = Survey::of_counters(1, counters).with_silent(2);
        assert_eq!(of(&survey).unwrap().advised, None);
    }
}
