//! Asks for the splits that a cluster with `auto_split` needs, as an operator would.
//!
//! Shards cannot be merged. So a reason must last for the cluster's delay, and only *steady* nodes count: those that have been up for
//! all that time. A node that keeps restarting neither adds shards nor holds up those of the others.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use generation_mutants::mutants::{Mutant, active};
use generation_placement::cluster::Observed;
use generation_placement::cluster::growth::{self, Request, Wanted, advice, quotas};
use generation_placement::cluster::splits::Splits;
use generation_raft::runtime::{CoreInstant, yield_now};
use openraft_rt::Instant as _;

use super::super::quotas::Fit;
use super::{Splitting, Wait};

/// The interval at which an automatic split is considered.
const INTERVAL: Duration = Duration::from_secs(1);

impl Splitting {
    /// Asks for the splits that have been worth it for long enough.
    pub(super) async fn consider_split(&self, splits: &Splits) {
        let now = CoreInstant::now().get();
        if now < self.considered_at.get() + INTERVAL {
            return;
        }
        self.considered_at.set(now);
        let seen = self.survey.observe(now);
        yield_now().await;
        let delay = splits.auto_after_ms.map_or(Duration::MAX, Duration::from_millis);
        let steady = self.steady_nodes(&seen, delay, now);
        if advice::automatic(&self.group.records.get(), &seen).is_none() {
            self.hindrance.take();
            return self.waits.resolve(&Wait::Auto);
        }
        let up = advice::lasting_nodes(&self.group.records.get(), &seen).count() as u64;
        let about = if active(Mutant::RestartDelaysSplits) { up } else { 0 };
        let has_lasted = self.waits.observe(Wait::Auto, about, now) >= delay;
        let wanted = advice::automatic_with_steady(&self.group.records.get(), &seen, |node| steady.contains(&node));
        let Some(wanted) = wanted.filter(|_| has_lasted) else {
            self.hindrance.take();
            return;
        };
        let asked = self.request_split(&seen, &steady, wanted).await;
        if asked.is_ok() {
            self.waits.resolve(&Wait::Auto);
        }
        self.hindrance.replace(asked.err());
    }

    /// The nodes that have been up for `delay`, with the same number of cores.
    fn steady_nodes(&self, seen: &Observed, delay: Duration, now: Instant) -> BTreeSet<u64> {
        let cluster = self.group.records.get();
        let up: BTreeSet<u64> = advice::lasting_nodes(&cluster, seen).map(|node| node.id).collect();
        let mut steady = BTreeSet::new();
        for node in cluster.nodes() {
            let wait = Wait::Node(node.id);
            if !up.contains(&node.id) {
                self.waits.resolve(&wait);
            } else if self.waits.observe(wait, node.cores.into(), now) >= delay {
                steady.insert(node.id);
            }
        }
        steady
    }

    /// The error says what prevents the splits.
    async fn request_split(&self, seen: &Observed, steady: &BTreeSet<u64>, wanted: Wanted) -> Result<(), String> {
        let request = Request {
            wanted,
            is_dry_run: false,
        };
        growth::request(&self.group.records.get(), seen, request)?;
        match self.quotas.fit(&self.group.records, wanted).await {
            Fit::Fits => {}
            Fit::Short(shortage) => return Err(quotas::refusal(&shortage)),
            Fit::Unknown(shard) => return Err(format!("shard {shard} does not answer")),
        }
        self.change_splits(|cluster, splits| {
            // An operator may have asked for others meanwhile.
            let is_free = splits.auto_after_ms.is_some() && splits.goal <= cluster.shard_count();
            // And a node may have left while the quotas were checked.
            let latest = self.survey.observe(CoreInstant::now().get());
            let is_due = advice::automatic_with_steady(cluster, &latest, |node| steady.contains(&node)) == Some(wanted);
            growth::request(cluster, seen, request)
                .ok()?
                .0
                .filter(|_| is_free && is_due)
        })
        .await;
        Ok(())
    }
}
