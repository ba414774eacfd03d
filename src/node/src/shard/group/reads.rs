//! Decides when a read may be served, from its consistency level and the replica's state, and starts `ReadIndex` rounds.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use generation_env::types::origin::Origin;
use generation_mutants::mutants::{Mutant, active};
use generation_proto::Consistency;
use generation_proto::placement::Routing;
use generation_raft::replica::lease_clock;
use generation_raft::runtime::current;

use super::read_queue::{Outcome, Read, What};
use super::redirect::Refused;
use super::{Group, Replica};
use crate::shard::beat::Traffic;
use crate::shard::confirmer::Reads;
use crate::shard::timing::Timeline;

/// For how long after a `ReadIndex` round the reads in the session of a whole node need none.
const NODE_SESSION_AGE: Duration = Duration::from_secs(1);

/// Whether a read may be served.
pub(crate) enum Readiness {
    /// It may be served now, from a state that is at most this many milliseconds old.
    Now(Read, u32),
    /// It may be served now, on the leader's lease.
    Leased(Read),
    /// It was queued.
    Later,
    /// It is refused.
    Never(Origin, Refused),
}

impl Group {
    /// Decides whether an arriving read may be served at once, and queues it otherwise. `since_boot` is read only if needed, once for all
    /// reads.
    pub(crate) fn read_now(&mut self, now: Instant, since_boot: &LazyCell<Duration>, mut read: Read) -> Readiness {
        let Some(replica) = self.replica() else {
            return Readiness::Never(read.origin, self.not_here(now));
        };
        if self.is_fenced(&replica) {
            return Readiness::Never(read.origin, self.redirector.fenced(now, &replica));
        }
        if !replica.is_sound() {
            return Readiness::Never(read.origin, self.redirector.to_other_replicas(&replica));
        }
        if self.clock.is_waiting() {
            return Readiness::Never(read.origin, self.refusal_without_time(&replica));
        }
        if !self.reads.has_room(1) {
            return Readiness::Never(read.origin, Refused::Busy);
        }
        let applied = replica.machine().applied().map_or(0, |applied| applied.index);
        match read.consistency {
            Routing::UNCONFIRMED => return self.read_unconfirmed(now, &replica, read),
            Routing::SINGLE_COMMAND | Consistency::Linearizable => return self.read_linearizably(now, &replica, read),
            Consistency::Session {
                shard: Routing::NODE_SESSION,
                index: node,
                ..
            } => {
                let databases = &self.context.agreement.databases;
                let is_wanted = databases.routing().consistency(read.database) == Routing::session_of(node);
                // A replica that has never been confirmed may lack what this node answered before it restarted.
                let is_recent = |at| age_at(**since_boot, at) <= NODE_SESSION_AGE;
                let has_answered = databases.answered.index(self.shard) <= replica.machine().shard_index()
                    || active(Mutant::AcknowledgedIgnored);
                if replica.reads_alone().is_some()
                    || (is_wanted && has_answered && self.reads.confirmed_at(applied).is_some_and(is_recent))
                {
                    return Readiness::Now(read, 0);
                }
                read.consistency = Consistency::Linearizable;
                return self.queue(now, &replica, read);
            }
            Consistency::Session { shard, epoch, index } => {
                let own = replica.config().machine.epoch;
                // A token of another shard cannot say what the client has seen of this key, because one side has missed a split: the client
                // with its old map, or this replica, whose shard has given the key to a child.
                let is_child = replica.ownership().born > 0;
                let is_foreign = shard != self.shard || (is_child && epoch < own && index > 0);
                if is_foreign && !(is_child && active(Mutant::ParentTokenAccepted)) {
                    read.consistency = Consistency::Linearizable;
                    return self.queue(now, &replica, read);
                }
                let is_applied = (epoch, index) <= (own, replica.machine().shard_index());
                if is_applied || active(Mutant::TokenIgnored) {
                    return Readiness::Now(read, 0);
                }
                if epoch > own {
                    return Readiness::Never(read.origin, Refused::TooStale);
                }
                if self.cannot_catch_up(&replica) {
                    return Readiness::Never(read.origin, self.not_leading(now, &replica));
                }
                self.wait_for(&replica, now, index, read);
            }
            Consistency::Stale { max_age_ms } => {
                if replica.reads_alone().is_some() {
                    return Readiness::Now(read, 0);
                }
                // While a leader is reachable, asking it is worth a round trip, because its answer is newer than the last audit.
                let age = if self.is_cut_off(&replica) {
                    self.age(**since_boot, applied)
                } else {
                    self.reads.confirmed_at(applied).map(|at| age_at(**since_boot, at))
                };
                if let Some(age) = age
                    && age <= Duration::from_millis(max_age_ms.into())
                {
                    // Rounded up, so that the age is never understated.
                    return Readiness::Now(read, age.as_millis() as u32 + 1);
                }
                return self.queue(now, &replica, read);
            }
        }
        Readiness::Later
    }

    fn read_linearizably(&mut self, now: Instant, replica: &Replica, mut read: Read) -> Readiness {
        let is_transaction =
            matches!(read.what, What::Txn(_) | What::Executed(_)) && read.consistency != Routing::SINGLE_COMMAND;
        read.consistency = Consistency::Linearizable;
        if replica.reads_alone().is_some() {
            return Readiness::Now(read, 0);
        }
        let may_lease = !is_transaction || self.context.agreement.leases.covers_transactions();
        if !(may_lease && self.has_lease(now, replica, read.databases())) {
            return self.queue(now, replica, read);
        }
        let Some(ahead) = self.reads.ahead_of(read.databases()) else {
            return Readiness::Leased(read);
        };
        ahead.push(read);
        Readiness::Later
    }

    /// Those of some databases whose reads may rely on a lease, a bit for each.
    #[inline]
    pub(crate) fn leased_of(&self, databases: u16) -> u16 {
        self.context.agreement.leases.databases() & databases
    }

    /// Whether the lookups that have arrived for these databases may be served now, on the lease.
    #[inline]
    pub(crate) fn serves_on_lease(&mut self, now: Instant, replica: &Replica, databases: u16) -> bool {
        self.has_lease(now, replica, databases) && self.reads.ahead_of(databases).is_none()
    }

    /// Whether a lease covers the reads that have arrived for these databases. If one could, the next round earns it.
    #[inline]
    fn has_lease(&mut self, now: Instant, replica: &Replica, databases: u16) -> bool {
        let leased = self.context.agreement.leases.databases();
        if leased == 0 || databases & !leased != 0 {
            return false;
        }
        let Some(lease) = replica.use_lease(lease_clock) else {
            self.reads.wants_lease = true;
            return false;
        };
        if lease.is_first_use || lease.is_renewal_due {
            self.context.quiescer.asked(self.shard, now);
            self.context.confirmer.borrow_mut().note_lease(self.shard, lease, now);
        }
        true
    }

    /// Names the term in which this replica leads, among all terms of all shards. It is 0 if it does not lead.
    pub(crate) fn term_id(&self) -> u64 {
        self.replica().filter(Replica::leads).map_or(0, |replica| {
            let epoch = replica.config().machine.epoch as u16;
            let term = replica.term() as u32;
            u64::from(self.shard) << 48 | u64::from(epoch) << 32 | u64::from(term)
        })
    }

    /// Lets a leader that has applied all of its predecessors' entries serve a transaction at once. If it commits or confirms anything
    /// later in the same term, it had not been deposed, and the read was linearizable.
    #[cold]
    fn read_unconfirmed(&mut self, now: Instant, replica: &Replica, mut read: Read) -> Readiness {
        read.consistency = Consistency::Linearizable;
        if replica.reads_alone().is_some() {
            return Readiness::Now(read, 0);
        }
        match (&read.what, self.term_id()) {
            (What::Txn(body), term_id @ 1..) if !self.has_unapplied_term() => {
                (read.what, read.consistency) = (What::UnconfirmedTxn(body.clone(), term_id), Routing::UNCONFIRMED);
                Readiness::Now(read, 0)
            }
            _ => self.queue(now, replica, read),
        }
    }

    /// Whether [`Group::read_now`] would queue so many linearizable reads, at a replica that is not alone.
    pub(crate) fn takes_reads(&self, replica: &Replica, count: usize) -> bool {
        replica.is_sound() && !self.clock.is_waiting() && self.reads.has_room(count) && !self.cannot_catch_up(replica)
    }

    /// Queues linearizable reads that the group [takes](Self::takes_reads).
    pub(crate) fn queue_all(&mut self, databases: u16, reads: impl Iterator<Item = Read>) {
        self.reads.extend(databases, reads);
    }

    /// Queues a read for the next `ReadIndex` round, unless the leader should serve it.
    fn queue(&mut self, now: Instant, replica: &Replica, read: Read) -> Readiness {
        if self.cannot_catch_up(replica) {
            return Readiness::Never(read.origin, self.not_leading(now, replica));
        }
        self.reads.push(now, read);
        Readiness::Later
    }

    /// Whether this is a follower that would keep a read waiting: its disk is faulty, it is far behind, or it is about to be removed.
    pub(crate) fn cannot_catch_up(&self, replica: &Replica) -> bool {
        (self.context.leadership.fitness().disk.is_some() || replica.is_lagging() || self.is_placed_elsewhere())
            && self.redirector.is_led_elsewhere(replica)
    }

    /// Whether the shard's record no longer names this node. The leader then removes this replica, and sends it no more entries from
    /// that moment on. The replica itself learns of its removal only later.
    fn is_placed_elsewhere(&self) -> bool {
        self.context.views.with(|view| {
            let targets = view.targets(self.shard);
            !targets.is_empty() && !targets.contains(&self.context.node)
        })
    }

    /// Whether a majority of the replicas is unreachable, so that no leader can be asked.
    pub(crate) fn is_cut_off(&self, replica: &Replica) -> bool {
        !replica.has_quorum(|node| self.context.transport.is_alive(node))
    }

    /// An upper bound on the staleness of the applied state.
    pub(crate) fn age(&self, since_boot: Duration, applied: u64) -> Option<Duration> {
        let compared_at = self.replica().and_then(|replica| replica.fresh_at());
        let at = self.reads.confirmed_at(applied).max(compared_at)?;
        Some(age_at(since_boot, at))
    }

    /// When the reads that wait get their round, unless that depends on one in flight.
    #[inline]
    pub(super) fn next_round(&self) -> Option<Instant> {
        let since = self.reads.waiting_since()?;
        self.context.beat.due(Traffic::Reads, since, self.reads.in_flight())
    }

    /// Starts a `ReadIndex` round for all waiting reads, if their beat has come. Call it in every turn in which reads arrive.
    #[inline]
    pub(crate) fn confirm(&mut self, now: Instant) {
        if let Some(since) = self.reads.note_waiting(now)
            && self
                .context
                .beat
                .is_due(Traffic::Reads, (since, now), self.reads.in_flight())
        {
            self.start_round(since, now);
        }
    }

    fn start_round(&mut self, since: Instant, now: Instant) {
        let Some(replica) = self.replica() else { return };
        self.context.beat.strike(Traffic::Reads, now);
        self.context.quiescer.asked(self.shard, now);
        let reads = Reads {
            shard: self.shard,
            since,
            started: now,
            replica,
            wants_lease: std::mem::take(&mut self.reads.wants_lease),
            confirmed: self.reads.start_round(now, current().since_boot()),
            wake: self.wake(),
        };
        self.context.confirmer.borrow_mut().start(reads);
    }

    /// The outcome of the oldest `ReadIndex` round, once it has completed.
    #[inline]
    pub(crate) fn confirmed(&mut self, now: Instant) -> Option<(Outcome, Timeline)> {
        let (outcome, timeline) = self.reads.finish_round()?;
        self.context.beat.answered(Traffic::Reads, timeline.started, now);
        if let Outcome::Fresh(_) = outcome {
            self.redirector.leader_found();
        }
        Some((outcome, timeline))
    }

    /// Takes the reads that have stopped waiting for a log index: see [`super::ReadQueue::take_caught_up`].
    pub(crate) fn caught_up(&mut self, now: Instant, served: &mut Vec<Read>, late: &mut Vec<Read>) -> Option<Instant> {
        let shards = &self.context.shards;
        let shard = self.shard;
        let applied = || {
            shards
                .replica(shard)
                .map_or(0, |replica| replica.machine().shard_index())
        };
        self.reads.take_caught_up(now, applied, served, late)
    }

    /// Takes all waiting reads after the replica has gone.
    pub(crate) fn stranded(&mut self) -> Vec<Read> {
        let mut reads = self.reads.take_waiting();
        reads.extend(self.withheld.drain());
        reads
    }

    fn wait_for(&mut self, replica: &Replica, now: Instant, index: u64, read: Read) {
        let reached = replica.machine().reached_token(index);
        let wake = self.wake();
        self.context.shards.spawn(async move {
            // An error means that the replica has stopped, which the read's deadline handles.
            let _ = reached.await;
            wake();
        });
        self.reads.push_lagging(now, index, read);
    }
}

/// The age at `since_boot` of a state that was the newest at `fresh_at`.
fn age_at(since_boot: Duration, fresh_at: Duration) -> Duration {
    if active(Mutant::AgeForgotten) {
        Duration::ZERO
    } else {
        since_boot.saturating_sub(fresh_at)
    }
}
