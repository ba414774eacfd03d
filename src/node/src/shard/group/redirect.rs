//! The answer to a request that this replica cannot serve: a redirect if a better node is known, and a refusal otherwise.
//!
//! A shard without a leader is `Leaderless` for as long as an election may take, and `NoQuorum` after that.

use std::rc::Rc;
use std::time::{Duration, Instant};

use generation_proto::options::Moved;
use generation_raft::replica::Replica;

use super::context::GroupContext;

/// Why a request cannot be proposed here now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refused {
    Moved(Moved),
    /// There is no leader, but only for as long as an election may take.
    Leaderless,
    /// Leadership is being transferred, which takes a few round trips.
    Transferring,
    NoQuorum,
    /// The shard is of a cache, and its nodes are down or its successor has not started yet.
    Lost,
    /// The shard is the child of a split, and about to serve.
    Splitting,
    Busy,
    /// Writes arrive faster than the shard commits them.
    Overloaded,
    /// Writers have outrun the snapshots. The client should wait at least this long.
    Throttled(Duration),
    /// Logs or snapshots have reached their limit of memory.
    Memory,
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
            _ => self.leaderless(now),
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
        if self.is_lost_in_cache() {
            return Refused::Lost;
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
    pub(super) fn fenced(&self) -> Refused {
        self.hinted().map_or(Refused::NoQuorum, Refused::Moved)
    }

    /// Whether this is a cache, and the shard is known to be lost: its nodes are down, or its successor waits for the fence.
    fn is_lost_in_cache(&self) -> bool {
        let (context, view) = (&self.context, self.context.views.get());
        let record = view.cluster.as_ref().and_then(|cluster| cluster.shard(self.shard));
        let is_down = |node: &u64| *node != context.node && !context.transport.is_alive(*node);
        context.views.cache().is_some()
            && record.is_some_and(|record| record.is_forming() || record.targets.iter().all(is_down))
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
