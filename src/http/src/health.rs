//! `/livez` and `/readyz`. They need no credentials, so their results are cached. They alone are answered while the
//! node starts.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use generation_proto::Operation;
use generation_proto::diagnostics::{NODE_REMOVED, Reason, Report, Topic, Unready};
use http::StatusCode;

use crate::cached::Cached;
use crate::error::ApiError;
use crate::state::AppState;

const LIFETIME: Duration = Duration::from_millis(250);

/// How long all cores may take to answer.
const CORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pauses in which the replicas' probes may complete, in milliseconds. Together they stay under Kubernetes' default timeout of a second.
const PAUSES_MS: [u64; 5] = [5, 20, 75, 200, 400];

/// Shards named for one reason.
const NAMED_SHARDS: usize = 16;

const LIVEZ: &str = "/livez";
const READYZ: &str = "/readyz";

/// Whether a path is that of a health check.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, LIVEZ | READYZ)
}

/// `Err` says what is wrong, in whole lines.
type Verdict = Result<(), String>;

/// The health checks of the node. Clones share their results.
#[derive(Clone)]
pub(crate) struct Health {
    state: AppState,
    live: Cached<Verdict>,
    ready: Cached<Verdict>,
    was_ready: Arc<AtomicBool>,
}

impl Health {
    pub(crate) fn new(state: &AppState) -> Self {
        Self {
            state: state.clone(),
            live: Cached::new(LIFETIME),
            ready: Cached::new(LIFETIME),
            was_ready: Arc::default(),
        }
    }

    pub(crate) fn routes(&self) -> Router<AppState> {
        let (live, ready) = (self.clone(), self.clone());
        Router::new()
            .route(LIVEZ, get(async move || respond(live.liveness().await)))
            .route(READYZ, get(async move || respond(ready.readiness().await)))
    }

    /// Whether every core answers. A refusal is an answer: restarting does not help a node that is stopping or overloaded.
    /// Nor does it help one whose start makes progress.
    async fn liveness(&self) -> Verdict {
        match self.state.starting() {
            Some(start) if start.is_stalled => return Err(format!("the start has stalled: {}\n", start.progress)),
            Some(_) => return Ok(()),
            None => {}
        }
        let state = self.state.clone();
        let check = async move {
            match ask(&state).await {
                Err(error) if error.code == "timeout" => {
                    Err(format!("a core has not responded for {CORE_TIMEOUT:?}\n"))
                }
                _ => Ok(()),
            }
        };
        self.live.get(check).await
    }

    /// Whether the node's replicas vote and have caught up.
    pub(crate) async fn readiness(&self) -> Verdict {
        if let Some(start) = self.state.starting() {
            return Err(format!("the node is starting: {}\n", start.progress));
        }
        let (state, was_ready) = (self.state.clone(), Arc::clone(&self.was_ready));
        self.ready
            .get(async move { check_ready(&state, &was_ready).await })
            .await
    }
}

async fn check_ready(state: &AppState, was_ready: &AtomicBool) -> Verdict {
    let mut pauses = PAUSES_MS.into_iter();
    loop {
        let mut unready = ask(state).await.map_err(|error| format!("{error}\n"))?;
        if was_ready.load(Ordering::Relaxed) {
            // Rebalancing gives replicas to many nodes at once, which must not take them all out of service. The old voters stay meanwhile.
            unready.retain(|unready| unready.reason != Reason::Joining);
        }
        if unready.is_empty() {
            was_ready.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let is_pending = unready.iter().all(|unready| unready.reason == Reason::Behind);
        match pauses.next().filter(|_| is_pending) {
            Some(pause_ms) => tokio::time::sleep(Duration::from_millis(pause_ms)).await,
            None => return Err(explain(&unready)),
        }
    }
}

async fn ask(state: &AppState) -> Result<Vec<Unready>, ApiError> {
    let local = state.local().await?.with_timeout(CORE_TIMEOUT);
    let answer = local.ask(Operation::Diagnostics(Topic::Readiness)).await?;
    Ok(Report::decode(answer.reply().body)?.unready)
}

fn respond(verdict: Verdict) -> (StatusCode, String) {
    match verdict {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reasons) => (StatusCode::SERVICE_UNAVAILABLE, reasons),
    }
}

/// One line for each reason.
fn explain(unready: &[Unready]) -> String {
    if unready.iter().any(|unready| unready.reason == Reason::Removed) {
        return format!("{NODE_REMOVED}\n");
    }
    let mut by_reason: BTreeMap<Reason, Vec<Option<u16>>> = BTreeMap::new();
    for unready in unready {
        by_reason.entry(unready.reason).or_default().push(unready.shard);
    }
    let lines = by_reason.into_iter().map(|(reason, groups)| {
        let what = match reason {
            Reason::Uninitialised => {
                return "the node belongs to no cluster yet; see `generation cluster --help`\n".into();
            }
            Reason::Isolated => return "the node has no replicas and reaches no other node\n".into(),
            Reason::DiskFull => return "the disk is full\n".into(),
            Reason::DiskHung => return "the disk is hung: a journal write does not complete\n".into(),
            Reason::DiskSlow => return "the disk is much slower than those of the other nodes\n".into(),
            Reason::ClockWrong => return "the clock is over a second off from the other nodes\n".into(),
            Reason::CoreStuck => return "a core was stuck a moment ago; see the node's log\n".into(),
            Reason::Failed => "the replica has failed; see the node's log",
            Reason::Joining => "the replica does not vote yet",
            Reason::NoMajority => "a majority of the replicas is unreachable",
            _ => "the replica has not caught up with a leader",
        };
        format!("{}: {what}\n", name(groups))
    });
    lines.collect::<Vec<String>>().concat()
}

fn name(mut groups: Vec<Option<u16>>) -> String {
    groups.sort_unstable();
    let name = |group: &Option<u16>| group.map_or_else(|| "controller".to_owned(), |shard| format!("shard {shard}"));
    let mut names = groups
        .iter()
        .take(NAMED_SHARDS)
        .map(name)
        .collect::<Vec<_>>()
        .join(", ");
    if groups.len() > NAMED_SHARDS {
        // Writing to a string does not fail.
        let _ = write!(names, " and {} more", groups.len() - NAMED_SHARDS);
    }
    names
}
