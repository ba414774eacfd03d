//! Routes the requests and messages of other nodes to the part of this core that handles their kind.
//!
//! The matches for a shard's requests and messages have no wildcard, so a new [`Kind`] does not compile until it is routed.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use generation_env::Env;
use generation_env::types::failpoints;
use generation_env::types::ids::PeerId;
use generation_env::types::mesh::MeshMessage;
use generation_env::types::view::{CONTROLLER, Views};
use generation_peers::{Answer, Handler, Kind, Liveness, Peers, Request};
use generation_raft::history::{Histories, backfill};
use generation_raft::replica::Replica;
use generation_raft::runtime::pass;
use generation_raft::shards::Shards;

use super::budgets::{Inbox, Input};
use super::yielding::SharedAssessor;
use crate::cluster::agreement::Agreement;
use crate::cluster::controller::{Controller, Leasing};
use crate::cluster::leadership::Leadership;
use crate::cluster::quiescer::Quiescer;
use crate::cluster::splitter::Splitter;
use crate::frontend::redis::SharedListener;
use crate::frontend::redis::broadcast::answer_without_listener;
use crate::service::{Mailbox, polls};
use crate::shard::assignment::Assignment;
use crate::shard::confirmer;
use crate::shard::relocator::Relocator;

/// For how long a replica counts as watched after it has announced that: longer than between two announcements.
const WATCHED_FOR: Duration = Duration::from_secs(3);

/// See the module.
pub(super) struct PeerHandler {
    pub(super) env: Env,
    pub(super) peers: Peers,
    pub(super) assignment: Assignment,
    pub(super) views: Views,
    pub(super) shards: Shards,
    pub(super) quiescer: Rc<Quiescer>,
    pub(super) controller: Option<Rc<Controller>>,
    pub(super) histories: Rc<Histories>,
    pub(super) relocator: Rc<Relocator>,
    pub(super) splitter: Rc<Splitter>,
    pub(super) agreement: Rc<Agreement>,
    pub(super) assessor: SharedAssessor,
    pub(super) leadership: Rc<Leadership>,
    pub(super) mailbox: Rc<Mailbox>,
    pub(super) budgets: Rc<Inbox>,
    pub(super) listener: SharedListener,
}

impl PeerHandler {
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
            Kind::Assignment.code(),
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
        // A watcher can list the keys again, but a shard that moves too late is lost.
        let may_send = !self.shards.need_whole_link();
        machine.with_history(|history, applied| {
            backfill::answer(history.as_ref().filter(|_| may_send), epoch, applied, request)
        })
    }

    /// Handles a request to the controller.
    fn request_to_controller(&self, from: u64, code: u8, payload: Bytes, answer: Answer) {
        // Dropping the answer refuses the request.
        let Some(controller) = self.controller.clone() else {
            return;
        };
        match Kind::from_code(code) {
            Some(Kind::Confirm) => answer.reply(controller.group.shards.confirm(CONTROLLER, payload)),
            Some(Kind::Audit) => answer.reply(controller.group.shards.report(CONTROLLER, payload)),
            Some(Kind::Standing) => answer.reply(controller.group.shards.standing(CONTROLLER, payload)),
            // A request without a version is part of the comparison that `may_inform` waits for.
            Some(Kind::Records | Kind::Admin) if !payload.is_empty() && !controller.rollback.may_inform(from) => {}
            Some(Kind::Records) => answer.reply(controller.group.records_above(&payload)),
            Some(Kind::PolicyNotice) => {
                controller.survey.policy_notices.receive(&payload);
                answer.reply(Bytes::new());
            }
            Some(Kind::Admin) if Leasing::is_request(&payload) => {
                let Some(leasing) = controller.leasing.clone() else {
                    return;
                };
                controller.group.shards.spawn(async move {
                    if let Some(grant) = leasing.answer(&payload).await {
                        answer.reply(grant);
                    }
                });
            }
            Some(Kind::Admin) => {
                let asked = Rc::clone(&controller);
                controller
                    .group
                    .shards
                    .spawn(async move { answer.reply(asked.admin.answer_forwarded(payload).await) });
            }
            _ => {
                controller.group.quiescer.active(CONTROLLER, self.env.now());
                let shards = controller.group.shards.clone();
                controller
                    .group
                    .shards
                    .spawn(async move { answer.reply(shards.handle(CONTROLLER, code, payload).await) });
            }
        }
    }

    /// Handles a request about a shard other than the controller.
    #[inline]
    fn request_to_shard(&self, from: PeerId, shard: u16, code: u8, payload: Bytes, answer: Answer) {
        let is_here = self.is_here(from, shard);
        match Kind::from_code(code) {
            // It may be about the whole node, and a core without the shard says so.
            Some(Kind::Split) => {
                let splitter = Rc::clone(&self.splitter);
                self.shards
                    .spawn(async move { answer.reply(splitter.answer(shard, payload).await) });
            }
            // Dropping the answer refuses the request.
            _ if !is_here => {}
            Some(Kind::Confirm) => answer.reply(self.shards.confirm(shard, payload)),
            Some(Kind::EvictionOrder) => answer.reply(self.shards.eviction_order(shard, &payload)),
            Some(Kind::Backfill) => answer.reply(self.retained_changes(shard, &payload)),
            Some(Kind::Standing) => answer.reply(self.shards.standing(shard, payload)),
            Some(Kind::Audit) => answer.reply(self.shards.report(shard, payload)),
            // The replica answers Raft's requests, and gives every other kind the empty reply.
            Some(
                Kind::Vote
                | Kind::PreVote
                | Kind::Append
                | Kind::Snapshot
                | Kind::Transfer
                | Kind::ReadIndex
                | Kind::Join
                | Kind::Commit
                | Kind::Hurry
                | Kind::AccessSamples
                | Kind::RolledBack
                | Kind::Quiesce
                | Kind::Watched
                | Kind::Changes
                | Kind::Assignment
                | Kind::Records
                | Kind::Admin
                | Kind::Report
                | Kind::PolicyNotice
                | Kind::Agreement
                | Kind::Fitness
                | Kind::Affinity
                | Kind::Forward
                | Kind::ConfirmBatch
                | Kind::LeaseBatch
                | Kind::Scripts
                | Kind::Endpoints
                | Kind::Blocking
                | Kind::Broadcast
                | Kind::Budgets
                | Kind::ReadIndexBatch,
            )
            | None => {
                self.quiescer.active(shard, self.env.now());
                let shards = self.shards.clone();
                self.shards.spawn(async move {
                    answer.reply(shards.handle(shard, code, payload).await);
                    pass(failpoints::ANSWERED);
                });
            }
        }
    }

    fn message_to_controller(&self, from: PeerId, kind: Option<Kind>, payload: Bytes) {
        let Some(controller) = &self.controller else { return };
        let now = self.env.now();
        match kind {
            Some(Kind::Quiesce) => controller.group.quiescer.message(from, CONTROLLER, &payload, now),
            Some(Kind::RolledBack) => controller.group.shards.rolled_back(CONTROLLER, payload),
            Some(Kind::Report) => controller.survey.receive_report(from.node, payload, now),
            Some(Kind::Commit) => {
                let shards = controller.group.shards.clone();
                controller.group.shards.spawn(async move {
                    // The sender expects no reply.
                    let _ = shards.handle(CONTROLLER, Kind::Commit.code(), payload).await;
                });
            }
            _ => {}
        }
    }

    /// Handles a one-way message about a shard other than the controller.
    #[inline]
    fn message_to_shard(&self, from: PeerId, shard: u16, kind: Option<Kind>, payload: Bytes) {
        match kind {
            Some(Kind::Assignment) => self.learn(from.node, shard, &payload),
            _ if !self.is_here(from, shard) => {}
            Some(Kind::Quiesce) => self.quiescer.message(from, shard, &payload, self.env.now()),
            Some(Kind::Watched) => {
                self.histories.watched_elsewhere(shard);
                if let Ok(since) = payload[..].try_into().map(u64::from_le_bytes) {
                    let node = from.node;
                    self.histories.note_offer(shard, backfill::Offer { node, since });
                }
                if let Some(replica) = self.shards.replica(shard) {
                    replica.hurry_followers(WATCHED_FOR);
                }
            }
            Some(Kind::Commit) => {
                let shards = self.shards.clone();
                self.shards.spawn(async move {
                    // The sender expects no reply.
                    let _ = shards.handle(shard, Kind::Commit.code(), payload).await;
                });
            }
            Some(Kind::Hurry) => {
                if let Some(replica) = self.shards.replica(shard) {
                    replica.suspend_pacing();
                }
            }
            Some(Kind::RolledBack) => self.shards.rolled_back(shard, payload),
            Some(Kind::Affinity) => {
                let affinity = self.leadership.affinity();
                affinity.receive(shard, from.node, &payload, self.env.now());
            }
            Some(Kind::AccessSamples) => self.shards.used(shard, payload),
            Some(
                Kind::Vote
                | Kind::PreVote
                | Kind::Append
                | Kind::Snapshot
                | Kind::Transfer
                | Kind::ReadIndex
                | Kind::Join
                | Kind::Confirm
                | Kind::Audit
                | Kind::Standing
                | Kind::Backfill
                | Kind::Changes
                | Kind::Records
                | Kind::Admin
                | Kind::Report
                | Kind::PolicyNotice
                | Kind::Agreement
                | Kind::Fitness
                | Kind::Forward
                | Kind::ConfirmBatch
                | Kind::LeaseBatch
                | Kind::Scripts
                | Kind::Endpoints
                | Kind::Blocking
                | Kind::Broadcast
                | Kind::Budgets
                | Kind::EvictionOrder
                | Kind::Split
                | Kind::ReadIndexBatch,
            )
            | None => {}
        }
    }
}

impl Handler for PeerHandler {
    fn request(&self, request: Request) {
        let from = request.from;
        let shard = request.shard;
        let code = request.kind;
        let kind = Kind::from_code(code);
        if matches!(kind, Some(Kind::ReadIndex | Kind::ReadIndexBatch)) {
            self.mailbox.count_read_round();
        }
        match (kind, shard) {
            (Some(Kind::Forward), _) => self.mailbox.deliver(request),
            (Some(Kind::Changes), _) => {
                for shard in polls::shards_of(&request.payload) {
                    // The poll reports a shard of another core as gone, and the sender then knows where it is.
                    if shard < self.assignment.count() {
                        self.is_here(from, shard);
                    }
                }
                self.mailbox.polls.borrow_mut().push(request);
            }
            (Some(kind @ (Kind::ConfirmBatch | Kind::LeaseBatch)), _) => {
                let bitmap = confirmer::answer(&self.shards, kind, &request.payload);
                request.reply(bitmap);
            }
            (Some(Kind::ReadIndexBatch), _) => {
                let now = self.env.now();
                let wake = |shard| self.quiescer.active(shard, now);
                let indexes = confirmer::answer_follower(&self.shards, &request.payload, wake);
                request.reply(indexes);
            }
            (Some(Kind::Agreement), CONTROLLER) => {
                let announcement = self.agreement.answer(from.node, &request.payload);
                request.reply(announcement);
            }
            (Some(Kind::Scripts), CONTROLLER) => {
                let scripts = self
                    .listener
                    .get()
                    .map(|(config, _)| config.scripts.answer(&request.payload));
                request.reply(scripts.unwrap_or_default().into());
            }
            (Some(Kind::Endpoints), CONTROLLER) => {
                let listener = self.listener.get().filter(|(config, _)| config.has_listener());
                let endpoints = listener.map(|(config, _)| config.endpoints.encode());
                request.reply(endpoints.unwrap_or_default().into());
            }
            (Some(Kind::Broadcast), CONTROLLER) => {
                let (payload, answer) = request.into_answer();
                match self.listener.get() {
                    Some((_, arrivals)) => arrivals.request(from, payload, answer),
                    None => answer.reply(answer_without_listener(payload, self.leadership.node())),
                }
            }
            // Dropping the request grants nothing, and the candidate asks again.
            (Some(Kind::PreVote), _) if self.quiescer.refuses_pre_vote(from.node, shard, self.env.now()) => {}
            (_, CONTROLLER) => {
                let (payload, answer) = request.into_answer();
                self.request_to_controller(from.node, code, payload, answer);
            }
            _ => {
                let (payload, answer) = request.into_answer();
                self.request_to_shard(from, shard, code, payload, answer);
            }
        }
    }

    fn message(&self, from: PeerId, shard: u16, code: u8, payload: Bytes) {
        match (Kind::from_code(code), shard, &self.assessor) {
            (Some(Kind::Budgets), CONTROLLER, _) => self.budgets.push(Input::Peer(from.node, payload)),
            (Some(Kind::Blocking), CONTROLLER, _) => self.mailbox.blocking.borrow_mut().push(payload),
            (Some(Kind::Fitness), CONTROLLER, Some(assessor)) => {
                assessor.borrow_mut().receive(from.node, &payload, self.env.now());
            }
            (kind, CONTROLLER, _) => self.message_to_controller(from, kind, payload),
            (kind, ..) => self.message_to_shard(from, shard, kind, payload),
        }
    }

    fn liveness(&self, node: u64, change: Liveness) {
        if change != Liveness::Down {
            self.relocator.notify(node);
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
            controller.group.quiescer.liveness(node, change, self.env.now());
            if change != Liveness::Down {
                controller.survey.policy_notices.send(node);
            }
        }
    }
}
