//! Compares each replica with the other voters of its group, continuously and without waking an idle group.
//!
//! A replica asks the voters for their state hash at its own applied index. If one differs, it stops serving until a majority agrees with it.
//! If a majority agrees on another state, it is condemned and rebuilt (`joining`, `quarantine`). Without a majority nothing is rebuilt.
//!
//! The same round bounds how stale the replica is. An entry that was committed before the round began is in the log of one voter of any
//! majority, so a state that includes the longest of their logs was the newest at that moment.
//!
//! # Messages
//! A *sample* is a log id and a u128 state hash; other notation is as in `wire`.
//! ```text
//! 11 Audit       u64 replica, u64 index
//!    reply       optional sample of the applied state, optional sample at the index, u64 last index of the log,
//!                optional vote of the leader whose log it has refused
//! 12 RolledBack  u64 replica. From its leader, without an answer
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::join_all;
use generation_mutants::mutants::{Mutant, active};
use generation_peers::Kind;
use openraft_rt::Instant as _;

use super::integrity::{Health, Sample, contradict};
use super::replica::audit_progress::Bound;
use super::replica::{Members, Replica};
use super::runtime::{CoreInstant, current};
use super::shards::Shards;
use super::types::{LogId, ReplicaId, Vote};
use super::wire::{self, Wire};

/// How often a replica whose state changes is compared.
const INTERVAL: Duration = Duration::from_secs(1);

/// An idle replica is compared in every so many rounds.
const IDLE_ROUNDS: u64 = 5;

/// How long an answer may take.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What a replica says of itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Report {
    applied: Option<Sample>,
    asked: Option<Sample>,
    last_index: u64,
    refused: Option<Vote>,
}

/// Starts the rounds of one core. All replicas are compared in the same turn, so that their messages share datagrams.
#[derive(Debug)]
pub struct Auditor {
    next: Instant,
    round: u64,
}

impl Auditor {
    /// The first round is due at `now`.
    pub const fn new(now: Instant) -> Self {
        Self { next: now, round: 0 }
    }

    /// The number of the round that is due, if one is.
    pub fn due(&mut self, now: Instant) -> Option<u64> {
        (self.next <= now).then(|| {
            self.next = now + INTERVAL;
            self.round += 1;
            self.round
        })
    }
}

impl Shards {
    /// Runs one round.
    pub fn audit(&self, round: u64) {
        for (_, replica) in self.replicas() {
            let health = replica.integrity().health();
            // A deferred sole voter would find its own state fresh.
            if replica.has_ended() || health.is_condemned() || replica.is_deferred() {
                continue;
            }
            self.repair_rolled_back(&replica);
            let progress = replica.audit_progress();
            let is_idle = health == Health::Sound && progress.is_confirmed(replica.machine().applied());
            if (is_idle && !round.is_multiple_of(IDLE_ROUNDS)) || !progress.begin_round() {
                continue;
            }
            self.spawn(async move {
                replica.audit().await;
                replica.audit_progress().end_round();
            });
        }
    }

    /// Answers [`Kind::Audit`], at once.
    pub fn report(&self, shard: u16, mut payload: Bytes) -> Bytes {
        let replica = self.addressed(shard, &mut payload);
        let report = replica
            .zip(payload.try_get_u64_le().ok())
            .map(|(replica, index)| Report {
                applied: replica.machine().sample(),
                asked: replica.machine().sample_at(index),
                last_index: replica.log().last_index(),
                refused: replica.integrity().contradicted_by().map(|leader_id| Vote {
                    leader_id,
                    committed: true,
                }),
            });
        wire::reply(report.as_ref())
    }

    /// Takes in [`Kind::RolledBack`].
    pub fn rolled_back(&self, shard: u16, mut payload: Bytes) {
        let Some(replica) = self.addressed(shard, &mut payload) else {
            return;
        };
        if replica.integrity().set_health(Health::RolledBack) {
            tracing::error!(
                shard,
                replica = replica.config().id,
                "this replica has lost log entries that it had acknowledged: its disk was rolled back to an older copy. \
                 It rejoins under a new id and resyncs from its peers"
            );
        }
    }

    /// Has the followers that a leader found rolled back rejoin under new ids. That takes a majority without them: where there is none,
    /// a voter that discarded its replica would stop the group for good, so it is readmitted.
    fn repair_rolled_back(&self, replica: &Replica) {
        let Some(vote) = replica.log().vote().filter(|_| replica.leads()) else {
            return;
        };
        let shard = replica.config().machine.shard as u16;
        let members = replica.members();
        let mut rolled_back = members.all.clone();
        let ids = replica.integrity().rolled_back(vote);
        rolled_back.retain(|id, _| ids.contains(id));
        let can_replace = replica.has_quorum(|node| rolled_back.values().all(|place| place.node != node));
        for (id, place) in rolled_back {
            if can_replace || active(Mutant::NeededVoterDiscarded) || !members.voters.contains(&id) {
                let request = wire::request(id, &());
                replica
                    .transport()
                    .notify(place.node, shard, Kind::RolledBack.code(), request);
            } else {
                let replica = replica.clone();
                self.spawn(async move { replica.readmit(vote, id).await });
            }
        }
    }

    fn addressed(&self, shard: u16, payload: &mut Bytes) -> Option<Replica> {
        let id = wire::addressee(payload).ok()?;
        let replica = self.replica(shard)?;
        (replica.config().id == id && !replica.has_ended() && !replica.integrity().health().is_condemned())
            .then_some(replica)
    }
}

impl Replica {
    /// When, since boot, the applied state was last known to include every committed entry.
    pub fn fresh_at(&self) -> Option<Duration> {
        let applied = self.machine().applied().map_or(0, |applied| applied.index);
        self.audit_progress().fresh_at(applied, self.machine().membership_id())
    }

    /// Whether the entries that the leader of `vote` names contradict what this replica has committed. Its messages must then be kept from
    /// openraft, which would truncate committed entries.
    pub(crate) fn is_contradicted(&self, vote: Vote, log_ids: impl IntoIterator<Item = LogId>) -> bool {
        let committed = self.log().committed().max(self.machine().applied());
        let is_current = self.log().vote().is_none_or(|own| own.leader_id <= vote.leader_id);
        let Some(committed) = committed.filter(|_| is_current) else {
            return false;
        };
        let is_contradicted = log_ids.into_iter().any(|log_id| contradict(log_id, committed));
        if is_contradicted && self.integrity().note_contradiction(vote.leader_id) {
            tracing::error!(
                shard = self.config().machine.shard,
                replica = self.config().id,
                committed = committed.index,
                "the leader's log differs from entries that this replica has committed: some node's disk was rolled back, \
                 and acknowledged writes may be lost. This replica stops serving until a majority agrees on one state"
            );
        }
        is_contradicted
    }

    /// Lets a rolled-back voter catch up under its old id.
    async fn readmit(&self, vote: Vote, follower: ReplicaId) {
        if let Ok(Ok(())) = self.raft().trigger().allow_next_revert(&follower, true).await {
            self.integrity().readmit(vote, follower);
            tracing::warn!(
                shard = self.config().machine.shard,
                replica = follower,
                "the shard has no majority without the rolled-back replica: it catches up under its old id instead"
            );
        }
    }

    async fn audit(&self) {
        let (Some(own), members) = (self.machine().sample(), self.members()) else {
            return;
        };
        if members.changing {
            return;
        }
        let is_majority = |count: usize| count * 2 > members.voters.len();
        let own_vote = usize::from(members.voters.contains(&self.config().id));
        let at = current().since_boot();
        let membership = self.machine().membership_id();
        let last_index = self.log().last_index();
        let reports = self.ask(&members, &members.voters, own.log_id.index).await;
        let is_same = |report: &Report| self.is_same(own, report);
        let same = reports.values().filter(|report| is_same(report) == Some(true)).count();
        let mut differing = reports.clone();
        differing.retain(|_, report| is_same(report) == Some(false));
        let shard = self.config().machine.shard;
        let replica = self.config().id;
        let index = own.log_id.index;
        if is_majority(same + own_vote) {
            self.audit_progress().confirm(own.log_id);
            if self.integrity().set_health(Health::Sound) {
                tracing::info!(
                    shard,
                    replica,
                    "a majority agrees with this replica's state; it resumes"
                );
            }
        } else if !differing.is_empty() {
            if self.integrity().set_health(Health::Suspect) {
                tracing::error!(
                    shard,
                    replica,
                    index,
                    "this replica's state differs from another's at the same log index. It stops serving until a majority \
                     agrees on one state; start any node that is down"
                );
            }
            let agreeing = self.largest_agreement(&members, &differing).await;
            if is_majority(agreeing) && self.integrity().set_health(Health::Diverged) {
                tracing::error!(
                    shard,
                    replica,
                    index,
                    "this replica has diverged from the majority. Its state is kept in the core's `quarantine` directory, \
                     and it is rebuilt from its peers"
                );
            }
            return;
        }
        if is_majority(reports.len() + own_vote) && differing.is_empty() && self.members() == members {
            // A bound that was reached must not be replaced by one that never will be.
            self.fresh_at();
            let index = reports
                .values()
                .map(|report| report.last_index)
                .fold(last_index, u64::max);
            self.audit_progress().set_bound(Bound { at, index, membership });
        }
    }

    /// Whether another replica has the same history as this one, whose state was `own` when it asked. `None`: they cannot be compared.
    fn is_same(&self, own: Sample, report: &Report) -> Option<bool> {
        let theirs = report.applied?;
        let refuses_me = self.leads() && report.refused == self.log().vote();
        let follows_whom_i_refuse = self.integrity().contradicted_by() == Some(theirs.log_id.leader_id);
        if contradict(own.log_id, theirs.log_id) || refuses_me || follows_whom_i_refuse {
            return Some(false);
        }
        match report.asked {
            Some(asked) => Some(asked == own),
            None => Some(self.machine().sample_at(theirs.log_id.index)? == theirs),
        }
    }

    /// How many of these replicas have one and the same state, at the highest index that all of them have applied.
    async fn largest_agreement(&self, members: &Members, reports: &BTreeMap<ReplicaId, Report>) -> usize {
        let applied = reports.values().filter_map(|report| Some(report.applied?.log_id.index));
        let Some(index) = applied.min() else { return 0 };
        let reports = self.ask(members, &reports.keys().copied().collect(), index).await;
        let samples = || reports.values().filter_map(|report| report.asked);
        let agreeing = samples().map(|sample| samples().filter(|other| *other == sample).count());
        agreeing.max().unwrap_or(0)
    }

    /// The reports of those of `replicas` that live on other nodes and answer.
    async fn ask(&self, members: &Members, replicas: &BTreeSet<ReplicaId>, index: u64) -> BTreeMap<ReplicaId, Report> {
        let shard = self.config().machine.shard as u16;
        let transport = self.transport();
        let deadline = (CoreInstant::now() + TIMEOUT).get();
        let others = members
            .all
            .iter()
            .filter(|(id, place)| replicas.contains(id) && **id != self.config().id && transport.is_alive(place.node));
        let calls = others.map(async |(&id, place)| {
            let request = wire::request(id, &Index(index));
            let reply = transport
                .call(place.node, shard, Kind::Audit.code(), request, deadline)
                .await
                .ok()?;
            Some((id, wire::read_reply::<Report>(reply).ok()??))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

struct Index(u64);

impl Wire for Index {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(self.0);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        input.try_get_u64_le().ok().map(Self)
    }
}

impl Wire for Sample {
    fn encode(&self, out: &mut BytesMut) {
        self.log_id.encode(out);
        out.put_u128_le(self.hash);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            log_id: Wire::decode(input)?,
            hash: input.try_get_u128_le().ok()?,
        })
    }
}

impl Wire for Report {
    fn encode(&self, out: &mut BytesMut) {
        self.applied.encode(out);
        self.asked.encode(out);
        out.put_u64_le(self.last_index);
        self.refused.encode(out);
    }

    fn decode(input: &mut Bytes) -> Option<Self> {
        Some(Self {
            applied: Wire::decode(input)?,
            asked: Wire::decode(input)?,
            last_index: input.try_get_u64_le().ok()?,
            refused: Wire::decode(input)?,
        })
    }
}
