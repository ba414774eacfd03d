//! Routes budget messages. Between nodes they pass through core 0, so that the coordinator needs no connection to any other core.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use generation_env::Env;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::{BudgetMail, MeshMessage};
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, Peers};
use generation_placement::budget::{Message, Tenure};

use super::election::coordinating_core;
use crate::service::Service;

/// Number of queued inputs from which messages of other nodes are dropped. Their senders repeat them.
const MAX_INPUTS: usize = 4_096;

/// Something that waits for the driver's next turn.
pub(in crate::reactor) enum Input {
    /// A node's encoded message, which has yet to be passed to the cores that it concerns.
    Peer(u64, Bytes),
    /// A node's message for this core.
    Message(u64, Message),
    /// The result of confirming a leadership: that of the given shard, or that of the coordinator if the shard is `None`.
    Confirmation(Option<u16>, Tenure, bool),
}

/// The driver's inputs, which the peer handler and the core's tasks add to.
#[derive(Default)]
pub(in crate::reactor) struct Inbox(RefCell<VecDeque<Input>>);

impl Inbox {
    pub(in crate::reactor) fn push(&self, input: Input) {
        let mut inputs = self.0.borrow_mut();
        if inputs.len() < MAX_INPUTS || !matches!(input, Input::Peer(..)) {
            inputs.push_back(input);
        }
    }

    pub(super) fn pop(&self) -> Option<Input> {
        self.0.borrow_mut().pop_front()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }
}

/// Routes the budget messages of one core.
pub(in crate::reactor) struct Post {
    pub(in crate::reactor) env: Env,
    pub(in crate::reactor) peers: Peers,
    pub(in crate::reactor) inbox: Rc<Inbox>,
}

impl Post {
    /// Sends a message from this node, whose id is `from`, to node `to`. Unless it is urgent, it may wait to share a packet with other
    /// traffic.
    pub(super) fn send(&self, service: &mut Service, from: u64, to: u64, message: &Message, is_urgent: bool) {
        let payload = message.encode();
        if to == from {
            self.deliver(service, from, &payload);
        } else {
            self.pass(service, 0, BudgetMail::Outbound { to, payload, is_urgent });
        }
    }

    /// Passes a message for this node to the cores that it concerns: a notice to all, and reports to the coordinator's.
    pub(super) fn deliver(&self, service: &mut Service, from: u64, payload: &Bytes) {
        let coordinating = coordinating_core(service);
        for core in (0..self.env.cores()).filter(|core| Message::is_notice(payload) || *core == coordinating) {
            let payload = payload.clone();
            self.pass(service, core, BudgetMail::Inbound { from, payload });
        }
    }

    /// Passes a message to `core`. If that is this core, an inbound message is queued for the driver, and an outbound one is sent to its
    /// node.
    pub(super) fn pass(&self, service: &mut Service, core: u16, mail: BudgetMail) {
        match mail {
            _ if core != self.env.core() => service.post(core, MeshMessage::Budget(mail)),
            BudgetMail::Inbound { from, payload } => {
                if let Some(message) = Message::decode(&payload) {
                    self.inbox.push(Input::Message(from, message));
                }
            }
            BudgetMail::Outbound { to, payload, is_urgent } => {
                let send = if is_urgent { Peers::send } else { Peers::send_along };
                let to = PeerId { node: to, core: 0 };
                // A failure can be ignored, because the protocol repeats lost messages.
                let _ = send(&self.peers, to, CONTROLLER, Kind::Budgets.code(), payload);
            }
        }
    }
}
