//! What an atomic operation adds to a shard at most, whatever the shard holds: every step of the larger list counts as executed.

use super::{Action, Atomic, Request, Step, Txn};
use crate::config::{MAX_COUNTER_LEN, cost};

/// The most that an operation or a step adds to a shard.
#[derive(Debug, Clone, Copy, Default)]
struct Growth {
    cost: u64,
    records: u64,
}

impl Atomic<'_> {
    /// What it adds to a shard at most, by [`crate::cost`].
    pub fn max_cost(&self) -> u64 {
        self.max_growth().cost
    }

    /// How many entries it adds to a shard at most.
    pub fn max_records(&self) -> u64 {
        self.max_growth().records
    }

    fn max_growth(&self) -> Growth {
        let txn = match &self.request {
            Request::Txn(txn) => txn,
            Request::Effects(effects) => {
                return Growth {
                    cost: effects.growth.0.into(),
                    records: effects.growth.1.into(),
                };
            }
            Request::DeletePrefix(_) => return Growth::default(),
        };
        let [then, otherwise] = [true, false].map(|succeeded| {
            let steps = txn.program.steps(succeeded).map(|step| step_growth(txn, &step));
            steps.fold(Growth::default(), |sum, step| Growth {
                cost: sum.cost + step.cost,
                records: sum.records + step.records,
            })
        });
        Growth {
            cost: then.cost.max(otherwise.cost),
            records: then.records.max(otherwise.records),
        }
    }
}

fn step_growth(txn: &Txn<'_>, step: &Step<'_>) -> Growth {
    let len = match step.action {
        Action::Get | Action::Delete | Action::Expire { .. } => return Growth::default(),
        // What the longer key adds to the cost, whichever way that is rounded.
        Action::Rename { to, .. } => {
            let cost = cost(0, to.len().saturating_sub(step.key.len())) - cost(0, 0) + 1;
            return Growth { cost, records: 0 };
        }
        Action::Append { value } | Action::Put { value, .. } => value.len(),
        Action::Incr { .. } => MAX_COUNTER_LEN,
        Action::SetRange { offset, value } => match offset as usize + value.len() {
            end if value.is_empty() || end > txn.max_value_len as usize => return Growth::default(),
            end => end,
        },
    };
    Growth {
        cost: cost(step.key.len(), len),
        records: 1,
    }
}
