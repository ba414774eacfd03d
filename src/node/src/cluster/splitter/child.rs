//! The child's side of a split: its core waits for the seed from the parent's core, and starts the replica.

use std::rc::Rc;
use std::time::Duration;

use generation_engine::mutants::{Mutant, active};
use generation_engine::split::Attempt;
use generation_raft::history::History;
use generation_raft::joining::birth::Seed;
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::message::{Ask, Reply, SeedStatus};
use super::{PAUSE, Splitter};

/// The interval at which the seed is looked for. The child's slots are not served meanwhile.
const SEED_POLL: Duration = Duration::from_millis(1);

/// How long a node waits for its replica of the parent to reach a split that is published. Then it fetches the child instead.
const LAG_TIMEOUT: Duration = Duration::from_secs(10);

impl Splitter {
    /// Runs while a shard of this core waits for its seed.
    pub(super) async fn await_seed(self: &Rc<Self>, shard: u16) {
        let (shards, mut asked, mut lagging_since) = (&self.parts.shards, None::<CoreInstant>, None);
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
            let is_lost = match self.ask_for_seed(shard, attempt).await {
                // Before the publication, the parent may merely be on its way to another core.
                Some(SeedStatus::Never) => self.pending(attempt).is_none() || active(Mutant::SeedForgoneEarly),
                Some(SeedStatus::Undecided) if self.pending(attempt).is_none() => {
                    lagging_since.get_or_insert_with(CoreInstant::now).elapsed() >= LAG_TIMEOUT
                }
                _ => false,
            };
            if self.parts.signals.seeds().contains(&(shard, attempt)) {
                Runtime::sleep(SEED_POLL).await;
            } else if is_lost {
                return Box::pin(shards.forgo_seed(shard, attempt)).await;
            } else if self.pending(attempt).is_none() {
                Runtime::sleep(PAUSE).await;
            }
        }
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
        let (shard, is_first_in_line) = (seed.shard, seed.is_first_in_line);
        let Some((replica, has_run)) = self.parts.shards.start_child(seed).await else {
            return;
        };
        (self.parts.wake)(shard);
        if has_run {
            return;
        }
        // The parent's watchers go on here, from the first change on.
        let (born, histories) = (replica.ownership().born, &self.parts.histories);
        replica.machine().with_history(|history, _| {
            history.get_or_insert_with(|| History::new(shard, born, histories));
        });
        histories.watched_elsewhere(shard);
        tracing::info!(shard, "the new shard serves");
        if is_first_in_line {
            replica.campaign_at_birth().await;
        }
    }
}
