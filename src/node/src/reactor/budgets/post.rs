//! Routes budget messages. Between nodes they pass through core 0, so that the coordinator needs no connection to any other core.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use generation_env::types::mesh::{BudgetMail, MeshMessage};
use generation_env::types::view::CONTROLLER;
use generation_env::{CoreId, Env};
use generation_peers::{Kind, PeerId, Peers};
use generation_placement::budget::{Message, Tenure};

use super::election::coordinating_core;
use crate::service::Service;

/// Messages of other nodes that wait for the driver. More are dropped; their senders repeat them.
const MAX_MAIL: usize = 4_096;

/// The result of a confirmation of leadership.
pub(super) struct Confirmation {
    /// The shard that has asked for it, or `None` for the coordinator.
    pub(super) shard: Option<u16>,
    pub(super) tenure: Tenure,
    pub(super) is_confirmed: bool,
}

/// The input that the peer handler and the core's tasks leave for the driver's next turn.
#[derive(Default)]
pub(in crate::reactor) struct Inbox {
    /// Encoded messages, with their senders.
    mail: RefCell<Vec<(u64, Bytes)>>,
    /// At most one for each confirmation that was begun.
    confirmations: RefCell<Vec<Confirmation>>,
}

impl Inbox {
    /// Queues another node's message.
    pub(in crate::reactor) fn receive(&self, from: u64, payload: Bytes) {
        let mut mail = self.mail.borrow_mut();
        if mail.len() < MAX_MAIL {
            mail.push((from, payload));
        }
    }

    /// A function that queues the result of a confirmation.
    pub(super) fn on_confirmation(self: &Rc<Self>, shard: Option<u16>, tenure: Tenure) -> impl FnOnce(bool) + use<> {
        let inbox = Rc::clone(self);
        move |is_confirmed| {
            inbox.confirmations.borrow_mut().push(Confirmation {
                shard,
                tenure,
                is_confirmed,
            });
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.mail.borrow().is_empty() && self.confirmations.borrow().is_empty()
    }

    pub(super) fn take_mail(&self) -> Vec<(u64, Bytes)> {
        self.mail.take()
    }

    pub(super) fn take_confirmations(&self) -> Vec<Confirmation> {
        self.confirmations.take()
    }
}

/// See the module.
pub(super) struct Post {
    node: u64,
    core: CoreId,
    cores: CoreId,
    pub(super) peers: Peers,
    mail: Vec<BudgetMail>,
}

impl Post {
    pub(super) fn new(env: &Env, node: u64, peers: Peers) -> Self {
        Self {
            node,
            core: env.core(),
            cores: env.cores(),
            peers,
            mail: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn has_mail(&self) -> bool {
        !self.mail.is_empty()
    }

    pub(super) fn receive(&mut self, mail: BudgetMail) {
        self.mail.push(mail);
    }

    /// Sends a message to a node, which may be this one. One that is not urgent travels with other traffic.
    pub(super) fn send(&mut self, service: &mut Service, to: u64, message: &Message, is_urgent: bool) {
        let payload = message.encode();
        if to == self.node {
            self.deliver(service, to, payload);
        } else {
            self.hand(service, 0, BudgetMail::Outbound { to, payload, is_urgent });
        }
    }

    /// Passes a message for this node to the cores that it concerns.
    pub(super) fn deliver(&mut self, service: &mut Service, from: u64, payload: Bytes) {
        if !Message::is_notice(&payload) {
            let core = coordinating_core(service);
            return self.hand(service, core, BudgetMail::Inbound { from, payload });
        }
        for core in 0..self.cores {
            let payload = payload.clone();
            self.hand(service, core, BudgetMail::Inbound { from, payload });
        }
    }

    /// Sends on what is for other nodes, and returns this core's messages with their senders.
    pub(super) fn take(&mut self) -> Vec<(u64, Message)> {
        let mut messages = Vec::new();
        for mail in std::mem::take(&mut self.mail) {
            match mail {
                BudgetMail::Inbound { from, payload } => {
                    messages.extend(Message::decode(&payload).map(|message| (from, message)));
                }
                BudgetMail::Outbound { to, payload, is_urgent } => self.transmit(to, payload, is_urgent),
            }
        }
        messages
    }

    fn hand(&mut self, service: &mut Service, core: u16, mail: BudgetMail) {
        match mail {
            _ if core != self.core => service.post(core, MeshMessage::Budget(mail)),
            BudgetMail::Outbound { to, payload, is_urgent } => self.transmit(to, payload, is_urgent),
            BudgetMail::Inbound { .. } => self.mail.push(mail),
        }
    }

    fn transmit(&self, node: u64, payload: Bytes, is_urgent: bool) {
        let to = PeerId { node, core: 0 };
        // What is lost is repeated.
        let _ = if is_urgent {
            self.peers.send(to, CONTROLLER, Kind::Budgets.code(), payload)
        } else {
            self.peers.send_along(to, CONTROLLER, Kind::Budgets.code(), payload)
        };
    }
}
