//! Whom a request goes to: the leader of its shard, the replica that looks quickest, one node, or any.
//!
//! What is known of leaders and nodes is the core's ([`crate::core::routing`], [`crate::core::breaker`]), and so is the choice between
//! replicas ([`crate::core::choice`]). Here candidates are gathered, and those without a connection or an answer seen to in the
//! background, so that no request waits for a node that another can stand in for.

use std::sync::Arc;

use generation_proto::map::{Node, NodeState};
use generation_proto::{Opcode, Operation, RequestOptions};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::attempt::To;
use crate::core::breaker::Admission;
use crate::core::choice::{Candidate, Turn, choose};
use crate::core::error::{ConnectError, Error, NotSent, Rejected};
use crate::core::routing::{Routes, Target};
use crate::front::connections::manager::Key;
use crate::front::routing::detours::is_forwardable;
use crate::front::state::Inner;

impl Inner {
    /// Whom to ask in the attempt of this number. A node that is asked for by its id and does not answer is an error at once, unless it is
    /// time to see whether it does.
    pub(crate) fn target(self: &Arc<Self>, to: To, opcode: Opcode, attempt: u32) -> Result<Target, Error> {
        let routes = self.read_routes();
        let any = |id: u64| {
            routes.node(id).map(|node| Target {
                node: node.id,
                addr: node.addr,
                core: 0,
            })
        };
        match to {
            To::Shard(shard) if is_forwardable(opcode) => self.leader_or_detour(&routes, shard, attempt),
            To::Shard(shard) => self.leader(&routes, shard, attempt),
            To::Node(id) => {
                let target = any(id)
                    .ok_or_else(|| Rejected::InvalidArgument(format!("there is no node {id} in the cluster's map")))?;
                let health = self.health.of(id);
                match health.admit() {
                    Admission::Refuse => health
                        .down(&target.addr.to_string())
                        .map_or(Ok(target), |down| Err(down.into())),
                    // The request is the probe.
                    Admission::Probe => {
                        self.connections.forgive(Key::of(target));
                        Ok(target)
                    }
                    Admission::Pass => Ok(target),
                }
            }
            To::Any => {
                let nodes = &routes.map().nodes;
                let first = attempt as usize % nodes.len().max(1);
                let connected = self.connections.open_keys();
                let rank = |node: &&Node| {
                    // Every second attempt may need a connection, so that one node's refusals do not fail the request.
                    let is_avoided = attempt.is_multiple_of(2) && connected.iter().all(|key| key.node != Some(node.id));
                    (
                        self.health.of(node.id).is_down(),
                        node.state == NodeState::Down,
                        is_avoided,
                    )
                };
                let in_turn = nodes[first..].iter().chain(&nodes[..first]);
                in_turn
                    .min_by_key(rank)
                    .map(|node| node.id)
                    .and_then(any)
                    .ok_or_else(|| NotSent::NoLeader { shard: 0 }.into())
            }
        }
    }

    /// As [`Inner::leader`], but a node that is bypassed is replaced by one that can forward the request, and probed in the background.
    pub(super) fn leader_or_detour(
        self: &Arc<Self>,
        routes: &Routes,
        shard: u16,
        attempt: u32,
    ) -> Result<Target, Error> {
        let target = self.leader(routes, shard, attempt)?;
        let detour = self
            .is_bypassed(target.node)
            .then(|| self.detour(routes, shard, attempt));
        let Some(detour) = detour.flatten() else {
            return Ok(target);
        };
        if self.health.of(target.node).admit() == Admission::Probe {
            self.probe(target);
        }
        Ok(detour)
    }

    /// The leader of a shard, or a node that may know it.
    ///
    /// Every second attempt avoids misconfigured nodes. An outdated map may name one as the leader again after each failure, and the request
    /// would use up its tolerance for mismatches without asking any other replica.
    fn leader(&self, routes: &Routes, shard: u16, attempt: u32) -> Result<Target, Error> {
        let target = leader_or_any(routes, shard, attempt)?;
        let is_usable = |target: &Target| !self.health.of(target.node).is_misconfigured();
        if attempt.is_multiple_of(2) || is_usable(&target) {
            return Ok(target);
        }
        let others: Vec<Target> = routes.replicas(shard).filter(is_usable).collect();
        let turn = (attempt as usize / 2) % others.len().max(1);
        Ok(others.get(turn).copied().unwrap_or(target))
    }

    /// Whom to ask what any replica may answer, in the attempt of this number after one at `asked`. Nodes that do not answer are left
    /// out; it is an error when that leaves none. Those without a connection are connected to for the reads to come, and waited for only
    /// where there is no other.
    pub(crate) fn replica(
        self: &Arc<Self>,
        routes: &Routes,
        shard: u16,
        number: u32,
        asked: Option<u64>,
    ) -> Result<Target, Error> {
        let is_leaders = !self.settings.follower_reads || Turn::of_attempt(number) == Turn::Leader;
        if is_leaders
            && let Some(leader) = routes.leader(shard)
            && asked != Some(leader.node)
            && !self.health.of(leader.node).is_down()
        {
            return Ok(leader);
        }
        let now = self.now();
        let own = self.settings.zone.as_deref();
        let mut connected = SmallVec::<_, 5>::new();
        let mut others = SmallVec::new();
        let mut down = None;
        for target in routes.replicas(shard) {
            let health = self.health.of(target.node);
            match health.admit() {
                Admission::Pass => {
                    let is_ready = self.connections.is_ready(Key::of(target));
                    let candidates = if is_ready { &mut connected } else { &mut others };
                    candidates.push(Candidate {
                        target,
                        zone: own
                            .and_then(|_| routes.node(target.node))
                            .map(|node| node.zone.as_str()),
                        estimate: health.load().estimate(now),
                    });
                    continue;
                }
                Admission::Probe => self.probe(target),
                Admission::Refuse => {}
            }
            down = down.or_else(|| health.down(&target.addr.to_string()));
        }
        // Whoever was asked last comes after one that has to be connected to first.
        let has_another =
            |candidates: &[Candidate<'_>]| candidates.iter().any(|other| asked != Some(other.target.node));
        let from = if has_another(&connected) || !has_another(&others) && !connected.is_empty() {
            &connected
        } else {
            &others
        };
        if let Some(chosen) = choose(from, own, asked, self.random()) {
            return Ok(chosen);
        }
        match down {
            Some(down) => {
                let detour = self.detour(routes, shard, number);
                // Any node of a cache can tell that the shard has failed.
                detour
                    .filter(|detour| self.is_detour(routes, shard, *detour) || self.connections.is_cache())
                    .ok_or_else(|| down.into())
            }
            // A shard without replicas in the map: whoever there is may know better.
            None => leader_or_any(routes, shard, number),
        }
    }

    /// Whom to ask for a read that must be linearizable and that `asked` did not answer: another replica, which has the leader confirm.
    pub(super) fn instead_of(self: &Arc<Self>, shard: u16, asked: Option<u64>, number: u32) -> Result<Target, Error> {
        let routes = self.read_routes();
        self.replica(&routes, shard, 0, asked)
            .or_else(|_| leader_or_any(&routes, shard, number))
    }

    /// Sees in the background whether a node answers again.
    pub(super) fn probe(self: &Arc<Self>, target: Target) {
        let inner = self.clone();
        let target = Target { core: 0, ..target };
        tokio::spawn(async move {
            inner.connections.forgive(Key::of(target));
            let allowed = inner.settings.connect_timeout;
            let until = Instant::now() + allowed;
            let ping = Operation::Ping { payload: b"generation" };
            let options = RequestOptions::default();
            let asked = inner.attempt(
                To::Node(target.node),
                target,
                ping,
                64,
                options,
                (until, until),
                allowed,
            );
            if asked.await.is_err() {
                let no_answer = ConnectError::NoAnswer {
                    peer: target.addr.to_string(),
                    after: allowed,
                };
                inner.health.of(target.node).failed(&no_answer, inner.random());
            }
        });
    }
}

/// Where the leader of a shard is, or whom to ask about it.
fn leader_or_any(routes: &Routes, shard: u16, attempt: u32) -> Result<Target, Error> {
    routes.target(shard, attempt).ok_or_else(|| {
        Rejected::InvalidArgument(format!(
            "there is no shard {shard}: the cluster has {}, counted from 0",
            routes.shards()
        ))
        .into()
    })
}
