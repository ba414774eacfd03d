//! The input and the output of the budget protocol's two state machines. Their *driver* is the code that polls them and performs their I/O.

use super::ledger::{Order, Tenure, Term};
use super::message::Message;

/// The argument of every `poll`. A driver keeps one for all state machines of its core.
#[derive(Debug, Default)]
pub struct PollContext {
    /// This node.
    pub node: u64,
    /// Milliseconds of a monotonic clock.
    pub now_ms: u64,
    /// Whether periodic work, such as a retry, is due in this poll. The driver should set it a few times a second, not necessarily at
    /// regular intervals.
    pub is_periodic: bool,
    /// The nonce of the last [`Tenure`] that began on this core. Each new one increments it, so its initial value must be far from those of
    /// the node's other cores and earlier processes.
    pub nonce: u64,
}

impl PollContext {
    pub(super) const fn new_tenure(&mut self, term: Term) -> Tenure {
        self.nonce = self.nonce.wrapping_add(1);
        let nonce = self.nonce;
        Tenure { term, nonce }
    }
}

/// Something that the driver has to do for a state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message. It may be lost, repeated or late.
    Send {
        /// The receiving node, which may be this one.
        to: u64,
        /// The message.
        message: Message,
        /// Whether to send the message at once. Otherwise it may wait to share a packet with other traffic.
        is_urgent: bool,
    },
    /// Confirm with a majority that this replica still leads, and pass the result to `handle_confirmation` with this tenure.
    ///
    /// Only messages sent after this action count. A shard's leader must also have applied every entry that is in its log now.
    ConfirmLeadership(Tenure),
    /// Begin to change the shard's budget to the ordered one. In every later report, `Usage::ceiling_bytes` must account for the order.
    SetBudget(Order),
}
