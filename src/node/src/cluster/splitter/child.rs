//! The child's side of a split: its core waits for the seed from the parent's core, and starts the replica.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use generation_engine::split::Attempt;
use generation_mutants::mutants::{Mutant, active};
use generation_raft::history::History;
use generation_raft::joining::birth::Seed;
use generation_raft::runtime::{CoreInstant, Runtime};
use generation_raft::types::ReplicaId;
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::message::{Ask, Reply, SeedStatus};
use super::{PAUSE, Splitter};

/// The interval at which the seed is looked for. The child's slots are not served meanwhile.
const SEED_POLL: Duration = Duration::from_millis(1);

/// How long a node waits for its replica of the parent to reach a split that is published. Then it fetches the child instead, once
/// that has a majority without this node.
const LAG_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before other nodes are asked about the child again.
const PEER_PAUSE: Duration = Duration::from_millis(100);

/// How a node that gets no seed enters the child's group.
struct Entrance {
    /// The voter that the child was born with on this node. `None`: it joins as a new replica.
    voter: Option<ReplicaId>,
}

impl Splitter {
    /// Runs while a shard of this core waits for its seed.
    pub(super) async fn await_seed(self: &Rc<Self>, shard: u16) {
        let shards = &self.parts.shards;
        let mut asked = None::<CoreInstant>;
        let mut lagging_since = None;
        while !shards.journal().is_stopped() {
            if let Some(seed) = self.take_seed(shard) {
                return Box::pin(self.start_child(seed)).await;
            }
            let Some((attempt, _)) = shards.awaited_seed(shard) else {
                return;
            };
            if self.pending(attempt).is_some() && asked.is_some_and(|at| at.elapsed() < PAUSE) {
                Runtime::sleep(SEED_POLL).await;
                continue;
            }
            asked = Some(CoreInstant::now());
            let status = self.ask_for_seed(shard, attempt).await;
            let is_published = self.pending(attempt).is_none();
            let is_late = match status {
                // Before the publication, the parent may merely be on its way to another core.
                Some(SeedStatus::Never | SeedStatus::Skipped) => is_published || active(Mutant::SeedForgoneEarly),
                Some(SeedStatus::Undecided | SeedStatus::Lagging) if is_published => {
                    lagging_since.get_or_insert_with(CoreInstant::now).elapsed() >= LAG_TIMEOUT
                }
                _ => false,
            };
            let has_seed = || self.parts.signals.seeds().contains(&(shard, attempt));
            let entrance = match status.filter(|_| is_late && !has_seed()) {
                Some(status) => Box::pin(self.entrance(shard, attempt, status)).await,
                None => None,
            };
            if has_seed() {
                Runtime::sleep(SEED_POLL).await;
            } else if let Some(Entrance { voter }) = entrance {
                return Box::pin(shards.forgo_seed(shard, attempt, voter)).await;
            } else if is_published {
                Runtime::sleep(if is_late { PEER_PAUSE } else { PAUSE }).await;
            }
        }
    }

    /// How this node enters a child's group without the seed. `None`: it has to wait, for the seed or for an answer.
    async fn entrance(self: &Rc<Self>, shard: u16, attempt: Attempt, status: SeedStatus) -> Option<Entrance> {
        let shards = &self.parts.shards;
        let placement = &self.parts.placement;
        // A seed that may still come may be the child's last copy, or the one that completes its majority.
        if matches!(status, SeedStatus::Undecided | SeedStatus::Lagging)
            && !active(Mutant::SeedForgoneUnchecked)
            && !shards.has_majority_elsewhere(shard, attempt).await
        {
            return None;
        }
        let has_own_voter = matches!(status, SeedStatus::Skipped | SeedStatus::Lagging)
            && shards.awaited_seed(shard) == Some((attempt, false));
        let mut others = placement.views.with(|view| view.targets(shard).to_vec());
        others.retain(|node| *node != placement.node);
        if !has_own_voter || others.is_empty() || active(Mutant::SeedForgoneUnchecked) {
            return Some(Entrance { voter: None });
        }
        let ask = Ask::FirstVoter(placement.node);
        let replies = join_all(others.iter().map(|node| self.ask(*node, shard, attempt, &ask))).await;
        let ids = replies.into_iter().filter_map(|reply| match reply {
            Some(Reply::Number(id)) => Some(id),
            _ => None,
        });
        // A replica that is behind may still name a voter that was removed. That is dismissed like any other.
        let id = ids.max()?;
        Some(Entrance {
            voter: (id != 0).then_some(id),
        })
    }

    /// The seed of a shard of this core, unless this core has yet to learn of its attempt.
    fn take_seed(&self, shard: u16) -> Option<Seed> {
        self.parts.shards.placement(shard)?;
        let known = self.parts.placement.views.with(|view| view.splits.attempts);
        self.take_seed_up_to(shard, known)
    }

    pub(super) fn take_seed_up_to(&self, shard: u16, attempt: Attempt) -> Option<Seed> {
        let seed = self.parts.signals.take_seed(shard, attempt)?.downcast();
        Some(*seed.expect("invariant: only seeds are put there"))
    }

    async fn ask_for_seed(self: &Rc<Self>, shard: u16, attempt: Attempt) -> Option<SeedStatus> {
        let placement = &self.parts.placement;
        let (parent, known) = placement
            .views
            .with(|view| (view.parent_of(shard), view.splits.attempts));
        let Some(parent) = parent else {
            // The records have dropped the attempt, or are older than this node's replica.
            return (known >= attempt).then_some(SeedStatus::Never);
        };
        match self.ask(placement.node, parent, attempt, &Ask::Seed).await? {
            Reply::Number(code) => SeedStatus::of(code),
            _ => None,
        }
    }

    async fn start_child(&self, seed: Seed) {
        let shard = seed.shard;
        let is_first_candidate = seed.is_first_candidate;
        let Some((replica, has_run)) = self.parts.shards.start_child(seed).await else {
            return;
        };
        (self.parts.wake)(shard);
        if has_run {
            return;
        }
        // The parent's watchers go on here, from the first change on.
        let born = replica.ownership().born;
        let histories = &self.parts.histories;
        replica.machine().with_history(|history, _| {
            history.get_or_insert_with(|| History::new(shard, born, histories));
        });
        histories.watched_elsewhere(shard);
        tracing::info!(shard, "the new shard serves");
        if is_first_candidate {
            replica.campaign_at_birth().await;
        }
    }
}
