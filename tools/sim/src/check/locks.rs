//! A lock has one holder at a time, and fencing tokens only grow.
//!
//! A token is the version of an acquisition. The next acquisition needs a release or the end of the time to live before it: eviction is
//! no excuse. Holders write their token to the key `LOCK:fence`, whose values therefore never decrease.
//!
//! Not seen: a lock that ends early in a history whose clocks were set or drift.

use std::collections::BTreeMap;

use super::Report;
use super::transactions::Executed;
use crate::history::txn::Action;
use crate::history::{Event, History, Op, Operation};

/// By how much the clocks of two leaders may differ without a fault, in milliseconds.
const SKEW_MS: u64 = 50;

struct Acquisition<'h> {
    token: u64,
    operation: &'h Operation,
    owner: &'h str,
    ttl_ms: u64,
}

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let operations = history.operations();
    let mut locks: BTreeMap<(&str, u32), Vec<Acquisition<'_>>> = BTreeMap::new();
    let mut fences: BTreeMap<(&str, u32), BTreeMap<u64, u64>> = BTreeMap::new();
    for executed in Executed::all(history, &operations) {
        for (step, result) in executed.steps().filter(|(_, result)| result.wrote()) {
            let place = (step.key.as_str(), executed.era);
            match &step.action {
                Action::Acquire { owner, ttl_ms } => locks.entry(place).or_default().push(Acquisition {
                    token: result.version,
                    operation: executed.operation,
                    owner,
                    ttl_ms: *ttl_ms,
                }),
                Action::Put { value } if step.key.ends_with(":fence") => {
                    let token = value.parse().unwrap_or_default();
                    fences.entry(place).or_default().insert(result.version, token);
                }
                _ => {}
            }
        }
    }
    for ((key, _), tokens) in fences {
        if !tokens.values().is_sorted() {
            report.violation(format!(
                "key `{key}` was written with a token older than the one it held"
            ));
        }
    }
    let is_clock_fault =
        |event: &Event| matches!(event, Event::Fault { what, .. } if what.contains("Clock") || what.contains("Drift"));
    let has_true_clocks = !history.events.iter().any(is_clock_fault);
    for ((key, _), mut acquisitions) in locks {
        acquisitions.sort_by_key(|acquisition| acquisition.token);
        for (first, next) in acquisitions.iter().zip(&acquisitions[1..]) {
            report.judged();
            let earlier = first.operation.id;
            let later = next.operation.id;
            let by = next.operation.answered();
            if next.token == first.token || by < first.operation.called {
                report.violation(format!(
                    "lock `{key}`: operation {earlier} came after {later}, without a higher token"
                ));
            } else if has_true_clocks
                && (by - first.operation.called) / 1_000_000 + SKEW_MS < first.ttl_ms
                && !operations
                    .iter()
                    .any(|other| other.called <= by && may_release(other, first.owner))
            {
                report.violation(format!(
                    "lock `{key}`: operation {later} acquired it while {earlier} held it"
                ));
            }
        }
    }
}

fn may_release(operation: &Operation, holder: &str) -> bool {
    let Op::Txn(txn) = &operation.op else { return false };
    !operation.is_refused()
        && txn
            .steps()
            .any(|step| matches!(&step.action, Action::Release { owner } if owner == holder))
}
