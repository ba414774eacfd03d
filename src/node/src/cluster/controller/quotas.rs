//! Has the shards that are to be split count their entries, so that no split cuts a part of a quota below what it holds.
//!
//! Not here: the rule (`generation_placement::cluster::growth::quotas`).

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use generation_engine::Weights;
use generation_engine::databases::{Databases, Shortage};
use generation_placement::cluster::growth::Wanted;
use generation_placement::cluster::growth::quotas::{self, Division};
use generation_placement::cluster::{Cluster, databases};
use generation_raft::runtime::{CoreInstant, Runtime};
use openraft_rt::{AsyncRuntime as _, Instant as _};

use super::records::RecordStore;
use crate::cluster::splitter::Splitter;
use crate::cluster::splitter::message::{Ask, Reply};

/// Shards that count at a time.
const AT_ONCE: usize = 16;

/// How long an operator's request waits for the counts. Whatever is not counted by then is before its own split.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a count stands while neither the shards nor the quotas change.
const LIFETIME: Duration = Duration::from_mins(1);

/// Whether splits keep the entries within their quotas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fit {
    Fits,
    Short(Shortage),
    /// This shard has not answered.
    Unknown(u16),
}

/// See the module.
pub(super) struct QuotaCheck {
    splitter: Rc<Splitter>,
    /// The last count: what was wanted with which shards and databases, when, and its outcome.
    last: RefCell<Option<(About, Instant, Fit)>>,
}

type About = (Wanted, u16, Databases);

fn about(cluster: &Cluster, wanted: Wanted) -> About {
    (wanted, cluster.shard_count(), databases::of(cluster))
}

impl QuotaCheck {
    pub(super) const fn new(splitter: Rc<Splitter>) -> Self {
        Self {
            splitter,
            last: RefCell::new(None),
        }
    }

    /// Has the entries counted again.
    pub(super) fn forget(&self) {
        self.last.take();
    }

    /// The outcome for what is `wanted`, if it still stands.
    pub(super) fn get(&self, cluster: &Cluster, wanted: Wanted) -> Option<Fit> {
        if quotas::divided(cluster) == 0 {
            return Some(Fit::Fits);
        }
        let (known, at, fit) = (*self.last.borrow())?;
        (known == about(cluster, wanted) && CoreInstant::now().get() < at + LIFETIME).then_some(fit)
    }

    /// The shortage that is found in the time that an operator's request has.
    pub(super) async fn quick_shortage(&self, records: &RecordStore, wanted: Wanted) -> Option<Shortage> {
        let mut found = None;
        // What was found until the timeout counts.
        let _ = Runtime::timeout(REQUEST_TIMEOUT, self.find_shortage(records, wanted, &mut found)).await;
        found
    }

    /// Whether what is `wanted` fits, however long it takes to find out.
    pub(super) async fn fit(&self, records: &RecordStore, wanted: Wanted) -> Fit {
        if let Some(fit) = self.get(&records.get(), wanted) {
            return fit;
        }
        let about = about(&records.get(), wanted);
        let mut found = None;
        let fit = match (self.find_shortage(records, wanted, &mut found).await, found) {
            (_, Some(shortage)) => Fit::Short(shortage),
            (Some(silent), None) => return Fit::Unknown(silent),
            (None, None) => Fit::Fits,
        };
        self.last.replace(Some((about, CoreInstant::now().get(), fit)));
        fit
    }

    /// Adds each shortage to `found`. Returns a shard that has not answered, if there is one.
    async fn find_shortage(&self, records: &RecordStore, wanted: Wanted, found: &mut Option<Shortage>) -> Option<u16> {
        let divided = quotas::divided(&records.get());
        if divided == 0 {
            return None;
        }
        let divisions = quotas::divisions(&records.get(), wanted);
        let weigh = async |division| (self.weigh(&division, divided).await, division);
        let mut weighed = stream::iter(divisions).map(weigh).buffer_unordered(AT_ONCE);
        let mut silent = None;
        while let Some((weights, division)) = weighed.next().await {
            match weights {
                Some(weights) => {
                    let more = division.shortage(&records.get(), &weights);
                    *found = found.take().into_iter().chain(more).reduce(Shortage::and);
                }
                None => silent = Some(division.shard),
            }
        }
        silent
    }

    async fn weigh(&self, division: &Division, databases: u16) -> Option<Weights> {
        let mut weights = Weights::default();
        let mut next = Some(0);
        while let Some(from) = next {
            let runs = division.runs.clone();
            let ask = Ask::Weigh { databases, runs, from };
            let (_, reply) = self.splitter.ask_leader(division.shard, 0, &ask).await?;
            let Reply::Weights(rest, more) = reply else { return None };
            weights.add_encoded(&more)?;
            next = rest;
        }
        Some(weights)
    }
}
