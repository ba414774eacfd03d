//! Routes budget messages. Between nodes they pass through core 0, so that the coordinator needs no connection to any other core.

use std::time::Duration;

use bytes::Bytes;
use generation_env::types::mesh::{BudgetMail, MeshMessage};
use generation_env::types::view::CONTROLLER;
use generation_peers::{Kind, PeerId, Peers};
use generation_placement::budget::Message;

use crate::service::inbox::Moment;
use crate::service::replies::Replies;
use crate::service::router::Router;
use crate::shard::local::LocalShards;

/// How often an unchanged notice is repeated.
pub(super) const REPEAT: Duration = Duration::from_secs(1);

/// What a turn's work on budgets borrows.
pub(in crate::service) struct Context<'a> {
    pub(in crate::service) moment: Moment,
    pub(in crate::service) shards: &'a mut LocalShards,
    pub(in crate::service) replies: &'a mut Replies,
    pub(in crate::service) router: &'a Router,
}

impl Context<'_> {
    /// The core on which this node would coordinate: that of shard 0 with a fixed node list, otherwise core 0.
    pub(super) fn coordinating_core(&self) -> u16 {
        let is_fixed = self
            .shards
            .context()
            .is_some_and(|context| !context.views.with(|view| view.managed));
        if is_fixed { self.router.core_of(0) } else { 0 }
    }
}

/// See the module.
pub(super) struct Post {
    pub(super) node: u64,
    pub(super) peers: Peers,
    mail: Vec<BudgetMail>,
}

impl Post {
    pub(super) fn new(node: u64, peers: Peers) -> Self {
        Self {
            node,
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
    pub(super) fn send(&mut self, cx: &mut Context<'_>, to: u64, message: &Message, is_urgent: bool) {
        let payload = message.encode();
        if to == self.node {
            self.deliver(cx, to, payload);
        } else {
            self.hand(cx, 0, BudgetMail::Outbound { to, payload, is_urgent });
        }
    }

    /// Passes a message for this node to the cores that it concerns.
    pub(super) fn deliver(&mut self, cx: &mut Context<'_>, from: u64, payload: Bytes) {
        if !Message::is_notice(&payload) {
            return self.hand(cx, cx.coordinating_core(), BudgetMail::Inbound { from, payload });
        }
        for core in 0..cx.router.cores() {
            let payload = payload.clone();
            self.hand(cx, core, BudgetMail::Inbound { from, payload });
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

    fn hand(&mut self, cx: &mut Context<'_>, core: u16, mail: BudgetMail) {
        match mail {
            _ if core != cx.router.core() => cx.replies.post(core, MeshMessage::Budget(mail)),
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
