//! What the two state machines of the budget protocol take from their driver, and what they ask of it.

use super::ledger::{Order, Tenure, Term};
use super::message::Message;

/// The argument of every `poll`. A driver keeps one for all state machines of its core.
#[derive(Debug, Default)]
pub struct PollContext {
    /// This node.
    pub node: u64,
    /// Milliseconds of a monotonic clock.
    pub now_ms: u64,
    /// Whether periodic work is due, such as a retry. It should be a few times a second, at any interval.
    pub is_periodic: bool,
    /// The last nonce of a [`Tenure`]. It must start far from those of the node's other cores and earlier processes.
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
        /// If not, the message can wait for other traffic.
        is_urgent: bool,
    },
    /// Have a majority confirm, from this moment on, that this replica leads, and pass the result to `handle_confirmation` with this
    /// tenure. A shard's leader must also have applied all that its log holds at this moment.
    ConfirmLeadership(Tenure),
    /// Begin to move the shard's budget to the ordered one. Every later usage must include the order in its ceiling.
    SetBudget(Order),
}
