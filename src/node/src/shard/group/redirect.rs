//! The answer to a request that this replica cannot serve: a redirect if a better node is known, and a refusal otherwise.
//!
//! A shard without a leader is `Leaderless` for as long as an election may take, and `NoQuorum` after that.

use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_proto::options::Moved;
use generation_proto::outage::Outage;
use generation_raft::replica::Replica;

use super::context::{GroupContext, is_superseded};

/// Why a request cannot be proposed here now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    Moved(Moved),
    /// There is no leader, but only for as long as an election may take.
    Leaderless,
    /// Leadership is being transferred, which takes a few round trips.
    Transferring,
    NoQuorum,
    /// The shard is of a cache, and has failed.
    Failed(Outage),
    /// The shard is the child of a split, and about to serve.
    Splitting,
    Busy,
    /// Writes arrive faster than the shard commits them.
    Overloaded,
    /// Writers have outrun the snapshots. The client should wait at least this long.
    Throttled(Duration),
    /// Logs or snapshots have reached their limit of memory.
    Memory,
    /// The node of a cache is evicting entries to free memory.
    Evicting,
    ReadOnly,
    /// This replica cannot become as fresh as requested.
    TooStale,
}

/// Chooses the redirect or refusal for one shard.
pub(super) struct Redirector {
    shard: u16,
    context: Rc<GroupContext>,
    /// Since when no leader has been known.
    leaderless_since: Option<Instant>,
}

impl Redirector {
    pub(super) const fn new(shard: u16, context: Rc<GroupContext>) -> Self {
        Self {
            shard,
            context,
            leaderless_since: None,
        }
    }

    /// The refusal when this replica does not lead.
    pub(super) fn not_leading(&mut self, now: Instant, replica: &Replica) -> Refused {
        if replica.has_ended() {
            return self.to_other_replicas(replica);
        }
        match replica.leader() {
            Some(leader)
                if leader.place.node != self.context.node && self.context.transport.is_alive(leader.place.node) =>
            {
                self.leader_found();
                Refused::Moved(Moved {
                    epoch: self.epoch(),
                    term: leader.term,
                    leader: leader.place.node,
                    core: self.context.core_of(leader.place.node, self.shard),
                })
            }
            _ if replica.is_changing_leader() => Refused::Transferring,
            _ => self
                .outage_of_voters(now, replica)
                .map_or_else(|| self.leaderless(now), Refused::Failed),
        }
    }

    /// The refusal for a replica that has ended or is about to: a redirect to the other replicas, if there are any.
    pub(super) fn to_other_replicas(&self, replica: &Replica) -> Refused {
        if replica.members().all.len() < 2 {
            return Refused::NoQuorum;
        }
        Refused::Moved(self.hinted().unwrap_or_else(|| Moved {
            epoch: replica.config().machine.epoch,
            term: replica.term(),
            leader: 0,
            core: 0,
        }))
    }

    /// The refusal when this node has no replica: a redirect to the hinted leader, or to other nodes if this one should have no replica.
    pub(super) fn not_here(&mut self, now: Instant) -> Refused {
        if let Some(moved) = self.hinted() {
            return Refused::Moved(moved);
        }
        if let Some(outage) = self.context.outage(now, self.shard) {
            return Refused::Failed(outage);
        }
        let elsewhere = self
            .context
            .views
            .with(|view| !view.targets(self.shard).contains(&self.context.node));
        if elsewhere {
            return Refused::Moved(Moved {
                epoch: self.epoch(),
                term: 0,
                leader: 0,
                core: 0,
            });
        }
        self.leaderless(now)
    }

    /// The refusal for a replica of a cache that is fenced: a redirect if the shard is known to be led elsewhere.
    pub(super) fn fenced(&mut self, now: Instant, replica: &Replica) -> Refused {
        let view = self.context.views.get();
        if is_superseded(&view, replica) {
            return self.not_here(now);
        }
        if let Some(moved) = self.hinted() {
            return Refused::Moved(moved);
        }
        // Without an outage, the lease is about to be renewed, or the shard to be resumed.
        let outage = self.context.outages.without_lease(now, &view);
        let outage = outage.or_else(|| self.outage_of_voters(now, replica));
        outage.map_or(Refused::Leaderless, Refused::Failed)
    }

    /// The outage of a cache's shard whose group needs nodes that are down, as when the source of a move has failed.
    fn outage_of_voters(&self, now: Instant, replica: &Replica) -> Option<Outage> {
        self.context.views.cache()?;
        let members = replica.members();
        let voters = members.voters.iter().filter_map(|id| members.all.get(id));
        let nodes: Vec<u64> = voters.map(|place| place.node).collect();
        self.context.outages.of(now, &self.context.views.get(), &nodes, false)
    }

    /// The refusal while no leader is known.
    pub(super) fn leaderless(&mut self, now: Instant) -> Refused {
        let since = *self.leaderless_since.get_or_insert(now);
        if now.saturating_duration_since(since) < self.context.timeout {
            Refused::Leaderless
        } else {
            Refused::NoQuorum
        }
    }

    /// Ends the period without a leader if another node leads, so that it does not count towards the next one. Call it periodically.
    pub(super) fn observe(&mut self, replica: &Replica) {
        if self.leaderless_since.is_some() && self.is_led_elsewhere(replica) {
            self.leader_found();
        }
    }

    /// Whether the leader is known, and on another node that is alive.
    pub(super) fn is_led_elsewhere(&self, replica: &Replica) -> bool {
        let node = replica.leader().map(|leader| leader.place.node);
        node.is_some_and(|node| node != self.context.node && self.context.transport.is_alive(node))
    }

    /// Ends the period without a leader.
    pub(super) const fn leader_found(&mut self) {
        self.leaderless_since = None;
    }

    /// The hinted leader, if it is another node and alive.
    pub(super) fn hinted(&self) -> Option<Moved> {
        let (epoch, term, leader) = *self.context.hints.borrow().get(&self.shard)?;
        let is_usable = leader != self.context.node && self.context.transport.is_alive(leader);
        is_usable.then(|| Moved {
            epoch,
            term,
            leader,
            core: self.context.core_of(leader, self.shard),
        })
    }

    /// The shard's epoch, taken from the local replica if there is one.
    pub(super) fn epoch(&self) -> u32 {
        self.context.shards.replica(self.shard).map_or_else(
            || self.context.epoch + u32::from(self.context.views.with(|view| view.recoveries(self.shard))),
            |replica| replica.config().machine.epoch,
        )
    }
}
