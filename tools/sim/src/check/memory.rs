//! Replicas and nodes keep to their budgets.
//!
//! - A replica passes its budget by at most a fiftieth. After a cut it may stay within its earlier budget until it has shrunk. Only those
//!   that have used half of their budget say anything.
//! - The committed budgets of the shards on a node add up to at most the node's.

use std::collections::BTreeMap;

use super::Report;
use crate::history::{Event, History};

/// What applying may pass the budget by: one part of this many.
const SLACK: u64 = 50;

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    // By node and shard: the last budget that the replica was within.
    let mut within = BTreeMap::new();
    for event in &history.events {
        match *event {
            Event::Memory {
                at,
                node,
                shard,
                used,
                budget,
            } => {
                let fits = |budget: u64| used <= budget + budget / SLACK;
                if used > budget / 2 {
                    report.judged();
                }
                if fits(budget) {
                    within.insert((node, shard), budget);
                } else if !within.get(&(node, shard)).is_some_and(|earlier| fits(*earlier)) {
                    report.violation(format!(
                        "node {node}, shard {shard}, at {at} ns: {used} bytes used of {budget}"
                    ));
                }
            }
            Event::Budgets {
                at,
                node,
                allotted,
                budget,
            } if allotted > budget => {
                report.violation(format!(
                    "node {node}, at {at} ns: its shards have {allotted} bytes of its {budget}"
                ));
            }
            _ => {}
        }
    }
}
