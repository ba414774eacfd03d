//! Transfers never change a bank's total, whether they are acknowledged, aborted or in doubt.
//!
//! Accounts are the keys that begin with `{bank-`, and start at 0. A transaction that only reads them is an audit of a whole bank.

use super::Report;
use super::transactions::Executed;
use crate::history::History;

/// See the module.
pub(super) fn check(history: &History, report: &mut Report) {
    let operations = history.operations();
    for audit in Executed::all(history, &operations) {
        if audit.operation.op.is_write() || !audit.steps().all(|(step, _)| step.key.starts_with("{bank-")) {
            continue;
        }
        report.judged();
        let balances: Option<Vec<i64>> = audit.steps().map(|(_, result)| result.number()).collect();
        if balances
            .as_ref()
            .is_none_or(|balances| balances.iter().sum::<i64>() != 0)
        {
            let id = audit.operation.id;
            report.violation(format!(
                "operation {id} found balances that do not add up to 0: {balances:?}"
            ));
        }
    }
}
