//! How the memory budgets of nodes are divided among shards.
//!
//! A *budget* is the number of bytes that entries may take. A node has one, which the shards with a replica on it share. A shard that lacks
//! room *borrows* budget from the others, and what it gets is an *increase*. A node of a cache may also have *spare memory*: free memory
//! that its entries may use beyond its budget.
//!
//! Two state machines make up the protocol. They have no clock, task or socket: a driver gives them their input, polls them, and performs
//! the [`Action`]s that they return.
//!
//! ```text
//! Gauge ── usage ──▶ ShardBudget ── Report ──▶ Coordinator: Ledger, allocation
//!   log ◀─ budget ── ShardBudget ◀── Order ────────┘
//! ```
//!
//! - Each shard's leader measures its shard with a [`Gauge`]. Its [`ShardBudget`] sends the [`Report`]s and accepts the [`Order`]s.
//! - One [`Coordinator`] enters the reports in a [`Ledger`]. It answers with [`Notice`]s, which carry orders and each shard's [`Terms`].
//!
//! # Invariants
//! - The committed budgets of the shards on a node add up to at most the node's budget. After that is lowered, no budget on the node
//!   rises until they do again.
//! - An order evicts only if the entries on one of the shard's nodes, and those that its evicting shards are about to add, do not fit.
//! - Pinned entries, and all entries of a `no-evict` cluster or database, keep their budget.
//! - Without writes, orders cease.
//!
//! Not here: electing the coordinator, sending messages, and writing an order to the log. `generation-node` does these.

mod allocation;
mod coordinator;
mod gauge;
mod graph;
mod ledger;
mod message;
mod protocol;
mod shard;
#[cfg(test)]
mod tests;

pub use coordinator::Coordinator;
pub use gauge::Gauge;
pub(crate) use graph::Graph;
pub use graph::{Start, Topology};
pub use ledger::{Draft, Ledger, Order, REPORT_TIMEOUT_MS, Report, Round, Tenure, Term, Terms};
pub use message::{Ballot, Message, Notice};
pub use protocol::{Action, PollContext};
pub use shard::{COORDINATOR_TIMEOUT_MS, KnownCoordinator, ShardBudget};

/// A shard keeps at least this fraction of its even share, as a divisor, so that its first writes need no increase.
pub const MIN_SHARE: u64 = 16;

/// How a shard uses its budget, as its leader sees it. Sizes are by [`generation_engine::cost`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The budget that it has, or has been ordered to take.
    pub budget_bytes: u64,
    /// The most that it can hold without another order. It exceeds the budget until a cut is committed.
    pub ceiling_bytes: u64,
    /// Its entries, with the writes in flight.
    pub used_bytes: u64,
    /// Its pinned entries, but for the protected ones.
    pub pinned_bytes: u64,
    /// The entries of its `no-evict` databases, if others evict; then at least 1.
    pub protected_bytes: u64,
    /// The writes that wait for an increase.
    pub waiting_bytes: u64,
    /// The largest of them.
    pub largest_bytes: u64,
    /// What was added in about the last second.
    pub inflow_bytes: u64,
    /// It gives up budget only to shards whose victims are younger than this.
    pub least_age_ms: u64,
    /// It takes budget only from shards whose victims are older than this.
    pub most_age_ms: u64,
    /// Whether its policy evicts.
    pub can_evict: bool,
    /// Whether it has recently evicted to make room for writes.
    pub is_evicting: bool,
    /// Whether nothing was ever written to it.
    pub is_unwritten: bool,
}

impl Usage {
    /// What cannot be evicted.
    pub const fn fixed_bytes(&self) -> u64 {
        if self.can_evict {
            self.pinned_bytes.saturating_add(self.protected_bytes)
        } else {
            self.used_bytes
        }
    }

    /// Takes into account that `bytes` of its entries were written only `age_ms` ago. If one cut could reach them, they count as its next
    /// victims. Otherwise a few old entries would get a large new one evicted with them.
    pub fn note_written(&mut self, bytes: u64, age_ms: u64) {
        // A round cuts an eighth, and may be planned on a report that is one cut behind.
        if bytes > self.used_bytes - self.used_bytes / 4 {
            self.least_age_ms = self.least_age_ms.min(age_ms);
        }
    }

    /// What it holds once the waiting writes are stored.
    pub const fn needed_bytes(&self) -> u64 {
        self.used_bytes.saturating_add(self.waiting_bytes)
    }
}
