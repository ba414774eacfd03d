//! The state shared by the groups of a core.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_env::types::cache::CacheMember;
use generation_env::types::view::{View, Views};
use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::records::Shard;
use generation_proto::follower_reads::FollowerReads;
use generation_proto::outage::Outage;
use generation_proto::placement::Routing;
use generation_raft::history::Histories;
use generation_raft::replica::Replica;
use generation_raft::runtime::current;
use generation_raft::shards::Shards;
use generation_raft::transport::Transport;
use generation_raft::types::recoveries_of;

use super::losses::Losses;
use super::outages::Outages;
use super::ready::ReadySet;
use crate::cluster::agreement::Agreement;
use crate::cluster::controller::Controller;
use crate::cluster::leadership::Leadership;
use crate::cluster::quiescer::Quiescer;
use crate::cluster::splitter::Splitter;
use crate::shard::assignment::Assignment;
use crate::shard::beat::Beat;
use crate::shard::bundled::Bundled;
use crate::shard::confirmer::Confirmer;
use crate::shard::relocator::Relocator;

/// Leader hints from other nodes, by shard: epoch, term and node.
pub(crate) type Hints = Rc<RefCell<BTreeMap<u16, (u32, u64, u64)>>>;

/// The state shared by the groups of a core.
pub(crate) struct GroupContext {
    pub(crate) node: u64,
    pub(crate) core: u16,
    /// The epoch in which the shards were bootstrapped.
    pub(crate) epoch: u32,
    pub(crate) shards: Shards,
    pub(crate) transport: Transport,
    pub(crate) quiescer: Rc<Quiescer>,
    pub(crate) leadership: Rc<Leadership>,
    pub(crate) ready: Rc<ReadySet>,
    pub(crate) beat: Beat,
    pub(crate) confirmer: Rc<RefCell<Confirmer>>,
    /// How long a request waits for a leader or a log index: twice the maximum election timeout.
    pub(crate) timeout: Duration,
    pub(crate) views: Views,
    pub(crate) hints: Hints,
    pub(crate) agreement: Rc<Agreement>,
    pub(crate) controller: Option<Rc<Controller>>,
    pub(crate) histories: Rc<Histories>,
    /// The core of each shard.
    pub(crate) assignment: Assignment,
    pub(crate) relocator: Rc<Relocator>,
    pub(crate) splitter: Rc<Splitter>,
    pub(crate) bundled: Bundled,
    pub(crate) outages: Outages,
    pub(crate) losses: Losses,
}

impl GroupContext {
    /// Whether this node is part of a cache, and its [lease](generation_env::types::cache) has ended. Ask after the requests have arrived.
    #[inline]
    pub(crate) fn has_lost_lease(&self) -> bool {
        let has_ended = |member: CacheMember| current().since_boot() >= member.leased_until;
        self.views.cache().is_some_and(has_ended) && !active(Mutant::CacheServesUnleased)
    }

    /// The databases whose linearizable reads cost a leader a round trip, as they do a follower. A lease spares the leader that, and so
    /// does being the only copy, whose map may list a second replica during a move. A cache is always read at its leaders.
    pub(crate) fn follower_reads(&self, routing: &Routing) -> FollowerReads {
        let has_one_copy = self.views.with(|view| {
            let config = view.cluster.as_ref().and_then(|cluster| cluster.config());
            config.is_some_and(|config| config.replication == 1)
        });
        if has_one_copy || self.views.cache().is_some() {
            return FollowerReads::default();
        }
        let requests = !self.agreement.leases.databases();
        FollowerReads {
            requests,
            commands: requests & !routing.session_reads,
        }
    }

    /// Whether a majority of the controller's members seems alive. One of two holds a lease without that, but nothing can be reassigned.
    pub(crate) fn reaches_controller(&self) -> bool {
        self.views.with(|view| {
            let is_alive = |node: &&u64| **node == self.node || self.transport.is_alive(**node);
            2 * view.controller.iter().filter(is_alive).count() > view.controller.len()
        })
    }

    /// Whether a replica of a cache must not serve, because its shard may have been recreated on another node.
    #[inline]
    pub(crate) fn is_fenced(&self, replica: &Replica) -> bool {
        let is_barred = |view: &View| {
            let is_suspended = view.suspended.contains(&(replica.config().machine.shard as u16));
            is_superseded(view, replica) || is_suspended && !active(Mutant::SuspendedShardServes)
        };
        self.views.cache().is_some() && (self.has_lost_lease() || self.views.with(is_barred))
    }

    /// Keeps [`Self::outage`] and the losses up to date in a cache. `liveness_version` changes whenever a node comes or goes.
    pub(crate) fn track_outages(&self, now: Instant, liveness_version: u64) {
        if self.views.cache().is_some() {
            let liveness = (liveness_version, |node| {
                node == self.node || self.transport.is_alive(node)
            });
            let is_leased = !self.has_lost_lease();
            self.views
                .with(|view| self.outages.tick(now, view, is_leased, liveness));
            if self.core == 0 {
                self.views
                    .with(|view| self.losses.tick(now, view, is_leased, &self.shards));
            }
        }
    }

    /// The outage of a cache's shard that has no replica here and no known leader that is alive, if it has one.
    pub(crate) fn outage(&self, now: Instant, shard: u16) -> Option<Outage> {
        let view = self.views.get();
        let record = view.cluster.as_ref().and_then(|cluster| cluster.shard(shard));
        let is_replaced = view.suspended.contains(&shard) || record.is_some_and(Shard::is_forming);
        self.outages.of(now, &view, view.targets(shard), is_replaced)
    }

    /// The core of `node` that has `shard`, or 0 if that is unknown.
    pub(super) fn core_of(&self, node: u64, shard: u16) -> u16 {
        if node == self.node {
            return self.core;
        }
        self.transport.at(node, shard).map_or(0, |peer| peer.core)
    }
}

/// Whether a replica is of a group that the records have given up.
#[inline]
pub(super) fn is_superseded(view: &View, replica: &Replica) -> bool {
    let config = replica.config();
    recoveries_of(config.id) < view.recoveries(config.machine.shard as u16) && !active(Mutant::LostShardKept)
}
