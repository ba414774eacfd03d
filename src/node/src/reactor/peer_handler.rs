//! Routes the requests and messages of other nodes to the part of this core that handles their kind.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::yielding::SharedAssessor;
use crate::cluster::affinity;
use crate::cluster::agreement::{self, Agreement};
use crate::cluster::budgets;
use crate::cluster::controller::{self, Controller};
use crate::cluster::fitness;
use crate::cluster::leadership::Leadership;
use crate::cluster::quiescer::{self, Quiescer};
use crate::cluster::splitter::{self, Splitter};
use crate::env::Env;
use crate::env::disk::Disk as _;
use crate::frontend::redis::{SharedListener, directory, envelope, sharing};
use crate::peers::{Answer, Handler, Liveness, PeerId, Peers, Request};
use crate::raft::history::{self, Histories, backfill};
use crate::raft::joining::sole_voter::STANDING;
use crate::raft::replica::Replica;
use crate::raft::shards::Shards;
use crate::raft::transport::PeerTransport;
use crate::raft::{audit, wire};
use crate::service::{BLOCKING_KIND, FORWARD_KIND, Mailbox};
use crate::shard::assignment::{self, Assignment};
use crate::shard::confirmer;
use crate::shard::relocator::Relocator;
use crate::types::failpoints;
use crate::types::mesh::MeshMessage;
use crate::types::view::{CONTROLLER, Views};

/// For how long a replica counts as watched after it has announced that: longer than between two announcements.
const WATCHED_FOR: Duration = Duration::from_secs(3);

/// See the module.
pub(super) struct PeerHandler<E: Env> {
    pub(super) env: E,
    pub(super) peers: Peers,
    pub(super) assignment: Assignment,
    pub(super) views: Views,
    pub(super) shards: Shards<E::Disk, PeerTransport>,
    pub(super) quiescer: Rc<Quiescer<E::Disk>>,
    pub(super) controller: Option<Rc<Controller<E::Disk>>>,
    pub(super) histories: Rc<Histories>,
    pub(super) relocator: Rc<Relocator<E::Disk>>,
    pub(super) splitter: Rc<Splitter<E::Disk>>,
    pub(super) agreement: Rc<Agreement>,
    pub(super) assessor: SharedAssessor,
    pub(super) leadership: Rc<Leadership>,
    pub(super) mailbox: Rc<Mailbox>,
    pub(super) listener: SharedListener,
}

impl<E: Env> PeerHandler<E> {
    /// Whether this core owns a shard. If not, the sender is notified of the core that does.
    fn is_here(&self, from: PeerId, shard: u16) -> bool {
        let core = self.assignment.core(shard);
        if core == self.env.core() {
            return true;
        }
        // If this is lost, the next request triggers it again.
        let _ = self.peers.send(
            from,
            shard,
            assignment::KIND,
            Bytes::copy_from_slice(&core.to_le_bytes()),
        );
        false
    }

    /// Records on which core another node has a shard, and notifies the other cores.
    fn learn(&self, node: u64, shard: u16, payload: &[u8]) {
        let Ok(core) = payload.try_into().map(u16::from_le_bytes) else {
            return;
        };
        if !self.views.learn(node, shard, core) {
            return;
        }
        for other in (0..self.env.cores()).filter(|&other| other != self.env.core()) {
            // One that misses it learns it from the node.
            let _ = self
                .env
                .mesh_send(other, MeshMessage::AssignedElsewhere(node, shard, core));
        }
    }

    /// Answers another replica's request for changes that its watchers have missed.
    fn retained_changes(&self, shard: u16, request: &[u8]) -> Bytes {
        let Some(replica) = self.shards.replica(shard).filter(Replica::is_sound) else {
            return Bytes::new();
        };
        let epoch = replica.config().machine.epoch;
        let machine = replica.machine();
        machine.with_history(|history, applied| backfill::answer(history.as_ref(), epoch, applied, request))
    }

    /// Handles a request to the controller.
    fn request_to_controller(&self, from: u64, kind: u8, payload: Bytes, answer: Answer) {
        // Dropping the answer refuses the request.
        let Some(controller) = self.controller.clone() else {
            return;
        };
        match kind {
            wire::kind::CONFIRM => answer.reply(controller.shards.confirm(CONTROLLER, payload)),
            audit::AUDIT => answer.reply(controller.shards.report(CONTROLLER, payload)),
            STANDING => answer.reply(controller.shards.standing(CONTROLLER, payload)),
            // A request without a version is part of the comparison that `may_inform` waits for.
            controller::kind::RECORDS | controller::kind::ASK
                if !payload.is_empty() && !controller.may_inform(from) => {}
            controller::kind::RECORDS => answer.reply(controller.records_above(&payload)),
            controller::kind::ASK => {
                let asked = Rc::clone(&controller);
                controller
                    .shards
                    .spawn(async move { answer.reply(asked.answer_forwarded(payload).await) });
            }
            _ => {
                controller.quiescer.active(CONTROLLER, self.env.now());
                let shards = controller.shards.clone();
                controller
                    .shards
                    .spawn(async move { answer.reply(shards.handle(CONTROLLER, kind, payload).await) });
            }
        }
    }

    fn message_to_controller(&self, from: PeerId, kind: u8, payload: Bytes) {
        let Some(controller) = &self.controller else { return };
        let now = self.env.now();
        match kind {
            quiescer::KIND => controller.quiescer.message(from, CONTROLLER, &payload, now),
            audit::ROLLED_BACK => controller.shards.rolled_back(CONTROLLER, payload),
            controller::kind::REPORT => controller.receive_report(from.node, payload, now),
            wire::kind::COMMIT => {
                let shards = controller.shards.clone();
                controller.shards.spawn(async move {
                    // The sender expects no reply.
                    let _ = shards.handle(CONTROLLER, kind, payload).await;
                });
            }
            _ => {}
        }
    }
}

impl<E: Env> Handler for PeerHandler<E> {
    fn request(&self, request: Request) {
        if request.kind == FORWARD_KIND {
            return self.mailbox.deliver(request);
        }
        if request.kind == confirmer::KIND {
            let bitmap = confirmer::answer(&self.shards, &request.payload);
            return request.reply(bitmap);
        }
        if request.kind == confirmer::FOLLOWER_KIND {
            let now = self.env.now();
            let wake = |shard| self.quiescer.active(shard, now);
            let indexes = confirmer::answer_follower(&self.shards, &request.payload, wake);
            return request.reply(indexes);
        }
        let (from, shard, kind) = (request.from, request.shard, request.kind);
        let (payload, answer) = request.into_answer();
        if (shard, kind) == (CONTROLLER, agreement::KIND) {
            return answer.reply(self.agreement.answer(from.node, &payload));
        }
        if (shard, kind) == (CONTROLLER, sharing::KIND) {
            let scripts = self.listener.get().map(|(config, _)| config.scripts.answer(&payload));
            return answer.reply(scripts.unwrap_or_default().into());
        }
        if (shard, kind) == (CONTROLLER, directory::KIND) {
            let endpoints = self.listener.get().map(|(config, _)| config.endpoints.encode());
            return answer.reply(endpoints.unwrap_or_default().into());
        }
        if (shard, kind) == (CONTROLLER, envelope::KIND) {
            return match self.listener.get() {
                Some((_, arrivals)) => arrivals.request(from, payload, answer),
                None => answer.reply(Bytes::new()),
            };
        }
        if kind == wire::kind::PRE_VOTE && self.quiescer.is_recovering(self.env.now()) {
            // Dropping the answer grants nothing, and the candidate asks again.
            return;
        }
        if shard == CONTROLLER {
            return self.request_to_controller(from.node, kind, payload, answer);
        }
        // It may be about the whole node, and a core without the shard says so.
        if kind == splitter::message::KIND {
            self.is_here(from, shard);
            let splitter = Rc::clone(&self.splitter);
            return self
                .shards
                .spawn(async move { answer.reply(splitter.answer(shard, payload).await) });
        }
        if !self.is_here(from, shard) {
            // Dropping the answer refuses the request.
            return;
        }
        if kind == wire::kind::CONFIRM {
            answer.reply(self.shards.confirm(shard, payload));
            return;
        }
        if kind == wire::kind::ORDER {
            return answer.reply(self.shards.eviction_order(shard));
        }
        if kind == backfill::KIND {
            return answer.reply(self.retained_changes(shard, &payload));
        }
        if kind == STANDING {
            return answer.reply(self.shards.standing(shard, payload));
        }
        if kind == audit::AUDIT {
            return answer.reply(self.shards.report(shard, payload));
        }
        self.quiescer.active(shard, self.env.now());
        let shards = self.shards.clone();
        self.shards.spawn(async move {
            answer.reply(shards.handle(shard, kind, payload).await);
            E::Disk::point(failpoints::ANSWERED);
        });
    }

    fn message(&self, from: PeerId, shard: u16, kind: u8, payload: Bytes) {
        if (shard, kind) == (CONTROLLER, budgets::KIND) {
            return self.agreement.budgets.receive(from.node, payload);
        }
        if (shard, kind) == (CONTROLLER, BLOCKING_KIND) {
            return self.mailbox.blocking.borrow_mut().push(payload);
        }
        if let (CONTROLLER, fitness::KIND, Some(assessor)) = (shard, kind, &self.assessor) {
            return assessor.borrow_mut().receive(from.node, &payload, self.env.now());
        }
        if shard == CONTROLLER {
            return self.message_to_controller(from, kind, payload);
        }
        if kind == assignment::KIND {
            return self.learn(from.node, shard, &payload);
        }
        if !self.is_here(from, shard) {
            return;
        }
        match kind {
            quiescer::KIND => self.quiescer.message(from, shard, &payload, self.env.now()),
            history::WATCHED => {
                self.histories.watched_elsewhere(shard);
                if let Some(replica) = self.shards.replica(shard) {
                    replica.hurry_followers(WATCHED_FOR);
                }
            }
            wire::kind::COMMIT => {
                let shards = self.shards.clone();
                self.shards.spawn(async move {
                    // The sender expects no reply.
                    let _ = shards.handle(shard, kind, payload).await;
                });
            }
            audit::ROLLED_BACK => self.shards.rolled_back(shard, payload),
            affinity::KIND => {
                let affinity = self.leadership.affinity();
                affinity.receive(shard, from.node, &payload, self.env.now());
            }
            wire::kind::USES => self.shards.used(shard, payload),
            _ => {}
        }
    }

    fn liveness(&self, node: u64, change: Liveness) {
        if change != Liveness::Down {
            self.relocator.tell(node);
            self.agreement.forget(node);
        }
        if let Some(assessor) = &self.assessor {
            assessor.borrow_mut().liveness(node, change, self.env.now());
        }
        if let Some((_, arrivals)) = self.listener.get() {
            arrivals.liveness(node, change);
        }
        self.quiescer.liveness(node, change, self.env.now());
        if let Some(controller) = &self.controller {
            controller.quiescer.liveness(node, change, self.env.now());
        }
    }
}
