//! The parent's side of a split: each replica prepares the child, the leader logs the division, and each replica hands its seed on.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join, join_all, select};
use generation_engine::slots::Slots;
use generation_engine::split::{Attempt, Division, Split, Voter};
use generation_engine::{Progress, Weights};
use generation_env::types::failpoints;
use generation_env::types::view::View;
use generation_placement::cluster::splits::Pending;
use generation_raft::runtime::{CoreInstant, Runtime, pass, yield_now};
use openraft_rt::AsyncRuntime as _;

use super::message::{Ask, PREPARED, Reply, SeedStatus};
use super::{PAUSE, Replica, Splitter};

/// The least rest after a step of preparing.
const LEAST_REST: Duration = Duration::from_micros(100);

/// The interval at which a prepared child follows its parent's changes.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(2);

/// The time after a split in which the two shards start, and return the memory that it has taken.
const RETURN_TIME: Duration = Duration::from_secs(5);

/// Steps of weighing for one reply. Each takes some hundred entries.
const WEIGHING_STEPS: usize = 128;

impl Splitter {
    /// Prepares a replica's child for as long as the records want its shard split, and hands on the seed as soon as there is one.
    pub(super) async fn prepare(self: &Rc<Self>, shard: u16, replica: &Replica) {
        let machine = replica.machine();
        let rearrangement = replica.is_in_cache().then(|| machine.begin_rearrangement()).flatten();
        while !replica.has_ended()
            && let Some(given) = self.given_by(shard)
        {
            if machine.has_offspring() {
                self.hand_on(replica).await;
            }
            let began = CoreInstant::precise();
            let progress = machine.prepare_child(given);
            if progress == Some(Progress::Done) && self.prepared.borrow_mut().insert(shard, given) != Some(given) {
                pass(failpoints::SPLIT_PREPARED);
            }
            if progress == Some(Progress::More) {
                rest_after(began).await;
            } else {
                // The division may be the next entry.
                let next = machine.applied().map_or(0, |applied| applied.index) + 1;
                if self.is_next(shard) {
                    let _ = Runtime::timeout(FOLLOW_INTERVAL, machine.reached(next)).await;
                    yield_now().await;
                } else {
                    Runtime::sleep(FOLLOW_INTERVAL).await;
                }
            }
        }
        self.prepared.borrow_mut().remove(&shard);
        // A replica that lags may have the division ahead of it, although the split is published.
        while !replica.has_ended() && self.given_by(shard).is_none() && !self.lacks_published_split(shard, replica) {
            let began = CoreInstant::precise();
            if machine.abandon_child() == Progress::Done {
                break;
            }
            rest_after(began).await;
        }
        if let Some(rearrangement) = rearrangement {
            self.parts.shards.spawn(async move {
                Runtime::sleep(RETURN_TIME).await;
                drop(rearrangement);
            });
        }
    }

    /// The slots that the records want a shard to give away.
    pub(super) fn given_by(&self, shard: u16) -> Option<Slots> {
        self.parts
            .placement
            .views
            .with(|view| view.splits.given.get(&shard).copied())
    }

    fn is_next(&self, shard: u16) -> bool {
        let views = &self.parts.placement.views;
        views.with(|view| {
            view.splits
                .unpublished
                .as_ref()
                .is_some_and(|pending| pending.parent == shard)
        })
    }

    pub(super) fn lacks_published_split(&self, shard: u16, replica: &Replica) -> bool {
        let views = &self.parts.placement.views;
        views.with(|view| lacks_published_split(view, shard, replica))
    }

    /// Gives the seeds that a replica has made to the cores of their shards.
    pub(super) async fn hand_on(&self, replica: &Replica) {
        self.handing_on.update(|count| count + 1);
        for seed in self.parts.shards.take_seeds(replica).await {
            self.parts.signals.note_committed(seed.attempt);
            self.parts.signals.put_seed(seed.shard, seed.attempt, Box::new(seed));
        }
        self.handing_on.update(|count| count - 1);
    }

    /// Logs the division once every voter can start the child at once. Runs while this replica leads and the attempt is undecided.
    pub(super) async fn divide(self: &Rc<Self>, replica: &Replica, pending: &Pending) {
        let shard = pending.parent;
        let attempt = pending.attempt;
        let is_wanted = || self.pending(attempt).is_some_and(|pending| !pending.is_abandoned);
        while replica.leads() && replica.ownership().decided < attempt && is_wanted() {
            let ask = Ask::Prepared(pending.given);
            let replies = join_all(pending.targets.iter().map(|node| self.ask(*node, shard, attempt, &ask))).await;
            if replies.iter().all(|reply| *reply == Some(Reply::Number(PREPARED)))
                && let Some(voters) = voters_on(replica, &pending.targets)
                && self.has_room()
                && is_wanted()
            {
                let division = Division {
                    attempt,
                    child: pending.child,
                    kept: pending.kept,
                    given: pending.given,
                    voters: &Voter::encode_all(voters),
                };
                // Followers learn of a commit with the next entry, and the child has no majority before that.
                let announce = async {
                    while !replica.machine().is_dividing() && replica.ownership().decided < attempt {
                        Runtime::sleep(FOLLOW_INTERVAL).await;
                    }
                };
                let logging = Box::pin(self.log(shard, replica, Split::Divide(division)));
                match select(logging, Box::pin(announce)).await {
                    Either::Left(_) => replica.probe().await,
                    Either::Right(((), logging)) => drop(join(logging, replica.probe()).await),
                }
            }
            if replica.ownership().decided < attempt {
                Runtime::sleep(PAUSE).await;
            }
        }
    }

    pub(super) async fn answer_as_replica(&self, shard: u16, replica: &Replica, attempt: Attempt, ask: Ask) -> Reply {
        let is_about_attempt = matches!(ask, Ask::Status | Ask::Cancel(_));
        if let Ask::Prepared(given) = ask {
            return Reply::Number(self.percent_prepared((shard, replica), attempt, given));
        } else if let Ask::FirstVoter(node) = ask {
            let voter = replica.first_voter_on(node, attempt);
            return voter.map_or(Reply::Elsewhere(0), Reply::Number);
        } else if is_about_attempt && replica.is_sound() && replica.ownership().committed == attempt {
            // That is final, so any replica may say it.
            self.parts.signals.note_committed(attempt);
            return Reply::Committed;
        } else if !replica.leads() || !replica.is_sound() {
            return Reply::Elsewhere(replica.leader().map_or(0, |leader| leader.place.node));
        }
        let reason = match ask {
            Ask::IsSettled => return Reply::Number(replica.ownership().is_settled().into()),
            Ask::Weigh { databases, runs, from } => return weigh(replica, databases, &runs, from).await,
            Ask::Usage(other, usage) => return self.answer_usage(replica, other, usage),
            Ask::Cancel(reason) => Some(reason),
            _ => self.refusal_to_copy(attempt),
        };
        if let Some(reason) = reason.filter(|_| replica.ownership().decided < attempt) {
            self.failure.replace((attempt, reason));
            self.log(shard, replica, Split::Cancel(attempt)).await;
        }
        let ownership = replica.ownership();
        if ownership.committed == attempt {
            Reply::Committed
        } else if ownership.decided < attempt {
            Reply::Open("dividing".to_owned())
        } else {
            let failure = self.failure.borrow().clone();
            let known = (failure.0 == attempt).then_some(failure.1);
            Reply::Cancelled(known.unwrap_or_else(|| "an earlier leader of the shard cancelled it".to_owned()))
        }
    }

    /// With an attempt, the replica is not [`PREPARED`] before its node knows of that.
    fn percent_prepared(&self, (shard, replica): (u16, &Replica), attempt: Attempt, given: Slots) -> u64 {
        let is_known = attempt == 0 || self.pending(attempt).is_some();
        if is_known && self.prepared.borrow().get(&shard) == Some(&given) && replica.is_sound() && self.has_room() {
            return PREPARED;
        }
        // Most splits give half of the entries away.
        let (prepared, used) = replica.machine().with(|machine| {
            let shard = machine.shard();
            (shard.prepared_bytes().unwrap_or(0), shard.used_bytes())
        });
        (2 * PREPARED * prepared / used.max(1)).min(PREPARED - 1)
    }

    /// Whether this core's replica of `parent` may still give the seed of an attempt.
    pub(super) fn seed_status(&self, parent: u16, attempt: Attempt) -> SeedStatus {
        let shards = &self.parts.shards;
        let Some(replica) = shards.replica(parent) else {
            // The parent may be a child that waits for its own seed.
            return match shards.awaited_seed(parent) {
                Some((_, true)) => SeedStatus::Coming,
                Some((_, false)) => SeedStatus::Undecided,
                None if shards.resident().iter().any(|(shard, _)| *shard == u32::from(parent)) => SeedStatus::Coming,
                None => SeedStatus::Never,
            };
        };
        let machine = replica.machine();
        if machine.is_dividing() || machine.has_offspring() || self.handing_on.get() > 0 {
            return SeedStatus::Coming;
        }
        let is_behind = replica.ownership().decided < attempt && !replica.has_ended();
        match (is_behind, replica.predates(attempt)) {
            (true, true) => SeedStatus::Lagging,
            (true, false) => SeedStatus::Undecided,
            (false, true) => SeedStatus::Skipped,
            (false, false) => SeedStatus::Never,
        }
    }
}

/// Rests for as long as a step has taken, which leaves half of the core to requests.
async fn rest_after(began: CoreInstant) {
    Runtime::sleep((CoreInstant::precise() - began).max(LEAST_REST)).await;
}

/// Whether a replica has to stay on its core, because it is about to make the seed of a child or that child is not saved yet.
pub(crate) fn is_splitting(view: &View, shard: u16, replica: &Replica) -> bool {
    let mut pending = view.splits.unpublished.iter();
    pending.any(|pending| pending.parent == shard)
        || lacks_published_split(view, shard, replica)
        || replica.machine().is_tied()
}

fn lacks_published_split(view: &View, shard: u16, replica: &Replica) -> bool {
    let published = view.splits.ranges.get(usize::from(shard));
    let has_children = view.splits.cuts.iter().any(|cut| cut.parent == shard);
    has_children && !replica.has_ended() && published.is_some_and(|slots| replica.ownership().has(slots.end))
}

/// A group's voters, if they are on exactly these nodes and are not changing.
fn voters_on(replica: &Replica, nodes: &[u64]) -> Option<Vec<Voter>> {
    let members = replica.members();
    let voter = |&id: &u64| members.all.get(&id).map(|place| Voter { id, node: place.node });
    let voters: Vec<Voter> = members.voters.iter().map(voter).collect::<Option<_>>()?;
    let places: BTreeSet<u64> = voters.iter().map(|voter| voter.node).collect();
    (!members.changing && voters.len() == nodes.len() && places.iter().eq(nodes)).then_some(voters)
}

async fn weigh(replica: &Replica, databases: u16, runs: &[Slots], from: u64) -> Reply {
    let mut weights = Weights::default();
    let mut next = Some(from);
    for _ in 0..WEIGHING_STEPS {
        let Some(from) = next else { break };
        next = replica
            .machine()
            .with(|machine| machine.shard().weigh(databases, runs, from, &mut weights));
        yield_now().await;
    }
    let mut encoded = Vec::new();
    weights.encode(&mut encoded);
    Reply::Weights(next, encoded.into())
}
