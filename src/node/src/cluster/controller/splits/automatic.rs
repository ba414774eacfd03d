//! Asks for the splits that a cluster with `auto_split` needs, as an operator would.
//!
//! Shards cannot be merged. So a reason must last for the cluster's delay with the same nodes up, and a node that is down does not count.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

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
        let (seen, mut about) = (self.survey.observe(now), DefaultHasher::new());
        yield_now().await;
        let wanted = {
            let cluster = self.group.records.get();
            // A node that joins, fails or returns starts the wait again.
            advice::lasting_nodes(&cluster, &seen).for_each(|node| (node.id, node.cores).hash(&mut about));
            advice::automatic(&cluster, &seen)
        };
        let (Some(wanted), Some(delay_ms)) = (wanted, splits.auto_after_ms) else {
            self.hindrance.take();
            return self.waits.resolve(&Wait::Auto);
        };
        if self.waits.observe(Wait::Auto, about.finish(), now) < Duration::from_millis(delay_ms) {
            self.hindrance.take();
            return;
        }
        let asked = self.request_split(&seen, wanted).await;
        if asked.is_ok() {
            self.waits.resolve(&Wait::Auto);
        }
        self.hindrance.replace(asked.err());
    }

    /// The error says what prevents the splits.
    async fn request_split(&self, seen: &Observed, wanted: Wanted) -> Result<(), String> {
        let request = Request {
            wanted,
            is_dry_run: false,
            is_forced: false,
        };
        growth::request(&self.group.records.get(), seen, request)?;
        if let Some(clients) = self.old_clients().await {
            return Err(format!("{clients}: upgrade them"));
        }
        match self.quotas.fit(&self.group.records, wanted).await {
            Fit::Fits => {}
            Fit::Short(shortage) => return Err(quotas::refusal(&shortage)),
            Fit::Unknown(shard) => return Err(format!("shard {shard} does not answer")),
        }
        self.change_splits(|cluster, splits| {
            // An operator may have asked for others meanwhile.
            let is_free = splits.auto_after_ms.is_some() && splits.goal <= cluster.shard_count();
            // And a node may have left while the quotas were checked.
            let is_due = advice::automatic(cluster, &self.survey.observe(CoreInstant::now().get())) == Some(wanted);
            growth::request(cluster, seen, request)
                .ok()?
                .0
                .filter(|_| is_free && is_due)
        })
        .await;
        Ok(())
    }
}
