//! What an atomic operation adds to a shard at most, whatever the shard holds: every step of the larger list counts as executed.

use super::{Action, Atomic, Request, Step, Txn};
use crate::config::{MAX_COUNTER_LEN, cost};

impl Atomic<'_> {
    /// What it adds to a shard at most, by [`crate::cost`].
    pub fn max_cost(&self) -> u64 {
        self.max_growth().0
    }

    /// How many entries it adds to a shard at most.
    pub fn max_records(&self) -> u64 {
        self.max_growth().1
    }

    fn max_growth(&self) -> (u64, u64) {
        let txn = match &self.request {
            Request::Txn(txn) => txn,
            Request::Effects(effects) => return (effects.growth.0.into(), effects.growth.1.into()),
            Request::DeletePrefix(_) => return (0, 0),
        };
        let [then, otherwise] = [true, false].map(|succeeded| {
            let steps = txn.program.steps(succeeded).map(|step| step_growth(txn, &step));
            steps.fold((0, 0), |sum, growth| (sum.0 + growth.0, sum.1 + growth.1))
        });
        (then.0.max(otherwise.0), then.1.max(otherwise.1))
    }
}

fn step_growth(txn: &Txn<'_>, step: &Step<'_>) -> (u64, u64) {
    let len = match step.action {
        Action::Get | Action::Delete | Action::Expire { .. } => return (0, 0),
        // What the longer key adds to the cost, whichever way that is rounded.
        Action::Rename { to, .. } => return (cost(0, to.len().saturating_sub(step.key.len())) - cost(0, 0) + 1, 0),
        Action::Append { value } | Action::Put { value, .. } => value.len(),
        Action::Incr { .. } => MAX_COUNTER_LEN,
        Action::SetRange { offset, value } => match offset as usize + value.len() {
            end if value.is_empty() || end > txn.max_value_len as usize => return (0, 0),
            end => end,
        },
    };
    (cost(step.key.len(), len), 1)
}
