//! Notices that the cluster evicts entries during an import. Each write succeeds then, although the data does not fit.
//!
//! Unless `--allow-eviction` is given, the nodes' counters are polled, the import stops at the first eviction that they show, and it does not
//! succeed until every shard that reported at the start has shown none. Evictions in any database count, because all share the memory budget. The
//! exception is a database that the import does not write and that has filled its quota: its own writers make it evict.

use std::sync::Arc;
use std::time::Duration;

use generation_client::Client;
use generation_health::databases::Report;
use generation_proto::keyspace::DATABASES;
use indicatif::HumanCount;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Args;
use crate::kv::output::warn;
use crate::{Exit, Failure, State};

/// The code of the failure, and of the warning.
pub(super) const EVICTED: &str = "evicted";

/// The first wait for a node's counters. It doubles while a shard has not reported.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two polls.
const POLL: Duration = Duration::from_millis(250);

/// The part of its quota from which a database counts as full, in percent.
const FULL_PERCENT: u64 = 90;

/// The nodes' counters at the start of an import.
struct Baseline {
    client: Client,
    report: Report,
    /// The databases in which every eviction counts.
    written: Vec<u8>,
}

impl Baseline {
    fn evicted(&self, later: &Report) -> u64 {
        let counts = |number: &u8| {
            let listed = later.database(*number);
            let quota_bytes = listed.settings.quota_bytes;
            self.written.contains(number) || quota_bytes == 0 || listed.used_bytes < quota_bytes / 100 * FULL_PERCENT
        };
        let counted = (0..DATABASES).filter(counts);
        counted.map(|number| later.evictions_since(&self.report, number)).sum()
    }

    /// The evictions that the nodes report which answer at once.
    async fn poll(&self) -> u64 {
        let later = Report::take_within(&self.client, Some(FIRST_TIMEOUT)).await;
        later.map_or(0, |later| self.evicted(&later))
    }

    /// The evictions in every shard that reported at the start. It fails if one does not report within `timeout`.
    async fn count(&self, timeout: Duration) -> Result<u64, Failure> {
        let unknown = missing_shards(&self.client, &self.report);
        let silent = |later: &Report| {
            let mut missing = missing_shards(&self.client, later).into_iter();
            missing.find(|shard| !unknown.contains(shard))
        };
        let later = take_until(&self.client, timeout, |later| silent(later).is_none()).await;
        if let Some(shard) = silent(&later) {
            let message = format!(
                "no replica of shard {shard} answers, so evictions cannot be ruled out: run the import again once the shard is reachable"
            );
            return Err(Failure::new(Exit::Unavailable, message));
        }
        Ok(self.evicted(&later))
    }
}

/// See the module.
pub(super) struct Evictions {
    baseline: Arc<Baseline>,
    is_allowed: bool,
    timeout: Duration,
    json: bool,
    /// The count of the first poll that has found any.
    seen: watch::Sender<u64>,
    _polling: JoinSet<()>,
}

impl Evictions {
    /// Begins to count, before an import into the databases `written`.
    pub(super) async fn start(client: &Client, written: &[u8], args: &Args, json: bool) -> Self {
        let is_allowed = args.allow_eviction;
        let timeout = args.bulk.timeout;
        // Behind a published port, requests are forwarded to nodes that cannot be asked for their counters.
        let is_patient = !is_allowed && client.detours().through_seeds.is_empty();
        let is_enough = |report: &Report| match missing_shards(client, report).len() {
            missing if is_patient => missing == 0,
            missing => is_allowed || missing < client.known_map().shards.len(),
        };
        let report = take_until(client, timeout, is_enough).await;
        if let Some(shard) = missing_shards(client, &report).first().filter(|_| !is_allowed) {
            let message = format!(
                "no replica of shard {shard} reports its counters, so the import cannot notice evictions there"
            );
            warn("evictions_unknown", &message, json);
        }
        let baseline = Arc::new(Baseline {
            client: client.clone(),
            report,
            written: written.to_vec(),
        });
        let seen = watch::Sender::new(0);
        let mut polling = JoinSet::new();
        if !is_allowed {
            let baseline = Arc::clone(&baseline);
            let seen = seen.clone();
            polling.spawn(async move {
                while *seen.borrow() == 0 {
                    sleep(POLL).await;
                    seen.send_replace(baseline.poll().await);
                }
            });
        }
        Self {
            baseline,
            is_allowed,
            timeout,
            json,
            seen,
            _polling: polling,
        }
    }

    /// Completes when the import has to stop. It is safe to cancel.
    pub(super) async fn occurred(&self) -> Failure {
        // The channel stays open, because `seen` is a sender.
        drop(self.seen.subscribe().wait_for(|count| *count > 0).await);
        failure(*self.seen.borrow())
    }

    /// Counts once more after the last write. Returns how the import ends, which has otherwise ended with `ended`.
    pub(super) async fn conclude(&self, ended: Option<Failure>) -> Option<Failure> {
        let has_failed = ended.as_ref().is_some_and(|ended| ended.code != EVICTED);
        let seen = *self.seen.borrow();
        let count = if self.is_allowed || has_failed || seen > 0 {
            self.baseline.poll().await.max(seen)
        } else {
            match self.baseline.count(self.timeout).await {
                Ok(count) => count,
                Err(failure) => return Some(failure),
            }
        };
        if count == 0 {
            return ended;
        }
        if self.is_allowed || has_failed {
            warn(EVICTED, &summary(count), self.json);
            return ended;
        }
        Some(failure(count))
    }
}

/// Asks the nodes until their report `is_enough` or `timeout` has passed, and returns the last one.
async fn take_until(client: &Client, timeout: Duration, is_enough: impl Fn(&Report) -> bool) -> Report {
    let deadline = Instant::now() + timeout;
    let mut wait = FIRST_TIMEOUT;
    loop {
        let report = Report::take_within(client, Some(wait)).await.unwrap_or_default();
        if is_enough(&report) || Instant::now() >= deadline {
            return report;
        }
        sleep(POLL).await;
        // A shard may have moved to a node that the client's map lacks.
        drop(tokio::time::timeout(FIRST_TIMEOUT, client.map()).await);
        wait = (wait * 2).min(deadline.saturating_duration_since(Instant::now()).max(FIRST_TIMEOUT));
    }
}

fn missing_shards(client: &Client, report: &Report) -> Vec<u16> {
    report.missing_shards(client.known_map().shards.len() as u16).collect()
}

fn summary(count: u64) -> String {
    format!(
        "the cluster evicted {} entries during the import, possibly imported ones",
        HumanCount(count)
    )
}

fn failure(count: u64) -> Failure {
    let message = format!(
        "{}: raise the memory budget or the quota (`generation database list`) and import again, or pass --allow-eviction",
        summary(count)
    );
    Failure::new(Exit::Rejected, message)
        .with_code(EVICTED)
        .with_state(State::Rejected)
}
