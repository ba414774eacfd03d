//! `/livez`, `/readyz` and `/readyz/strict`. They need no credentials, so their results are cached. They alone are answered while the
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
const READYZ_STRICT: &str = "/readyz/strict";

/// Whether a path is that of a health check.
pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, LIVEZ | READYZ | READYZ_STRICT)
}

/// `Err` says what is wrong, in whole lines.
type Verdict = Result<(), String>;

/// The health checks of the node. Clones share their results.
#[derive(Clone)]
pub(crate) struct Health {
    state: AppState,
    live: Cached<Verdict>,
    ready: Check,
    strict: Check,
}

/// A check of readiness.
#[derive(Clone)]
struct Check {
    topic: Topic,
    verdict: Cached<Verdict>,
    /// Whether it has ever passed, and whether it did last time.
    has_passed: Arc<AtomicBool>,
    is_passing: Arc<AtomicBool>,
}

impl Check {
    fn new(topic: Topic) -> Self {
        Self {
            topic,
            verdict: Cached::new(LIFETIME),
            has_passed: Arc::default(),
            is_passing: Arc::default(),
        }
    }

    async fn get(&self, state: &AppState) -> Verdict {
        if let Some(start) = state.starting() {
            return Err(format!("the node is starting: {}\n", start.progress));
        }
        if state.is_stopping() {
            return Err("the node is stopping\n".to_owned());
        }
        let this = self.clone();
        let state = state.clone();
        let check = async move {
            let verdict = this.run(&state).await;
            this.has_passed.fetch_or(verdict.is_ok(), Ordering::Relaxed);
            this.is_passing.store(verdict.is_ok(), Ordering::Relaxed);
            verdict
        };
        self.verdict.get(check).await
    }

    async fn run(&self, state: &AppState) -> Verdict {
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            let mut unready = match ask(state, self.topic).await {
                Ok(unready) => unready,
                // The other nodes would get the load that makes this one busy.
                Err(error) if error.code == "busy" && self.is_passing.load(Ordering::Relaxed) => return Ok(()),
                Err(error) => return Err(format!("{error}\n")),
            };
            if self.has_passed.load(Ordering::Relaxed) {
                // Rebalancing gives replicas to many nodes at once, which is no fault of theirs. The old voters stay meanwhile.
                unready.retain(|unready| unready.reason != Reason::Joining);
            }
            if unready.is_empty() {
                return Ok(());
            }
            let is_pending = unready.iter().all(|unready| unready.reason == Reason::Behind);
            match pauses.next().filter(|_| is_pending) {
                Some(pause_ms) => tokio::time::sleep(Duration::from_millis(pause_ms)).await,
                None => return Err(explain(&unready)),
            }
        }
    }
}

impl Health {
    pub(crate) fn new(state: &AppState) -> Self {
        Self {
            state: state.clone(),
            live: Cached::new(LIFETIME),
            ready: Check::new(Topic::Serving),
            strict: Check::new(Topic::Readiness),
        }
    }

    pub(crate) fn routes(&self) -> Router<AppState> {
        let live = self.clone();
        let ready = self.clone();
        let strict = self.clone();
        Router::new()
            .route(LIVEZ, get(async move || respond(live.liveness().await)))
            .route(READYZ, get(async move || respond(ready.readiness().await)))
            .route(
                READYZ_STRICT,
                get(async move || respond(strict.strict_readiness().await)),
            )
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
            match ask(&state, Topic::Serving).await {
                Err(error) if error.code == "timeout" => {
                    Err(format!("a core has not responded for {CORE_TIMEOUT:?}\n"))
                }
                _ => Ok(()),
            }
        };
        self.live.get(check).await
    }

    /// Whether clients should connect to this node.
    pub(crate) async fn readiness(&self) -> Verdict {
        self.ready.get(&self.state).await
    }

    /// Whether the node is ready, has no fault, and all its replicas vote and have caught up.
    pub(crate) async fn strict_readiness(&self) -> Verdict {
        self.strict.get(&self.state).await?;
        self.readiness().await
    }
}

async fn ask(state: &AppState, topic: Topic) -> Result<Vec<Unready>, ApiError> {
    let local = state.local().await?.with_timeout(CORE_TIMEOUT);
    let answer = local.ask(Operation::Diagnostics(topic)).await?;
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
            Reason::CpuStarved => return "the node waits for a processor much longer than the other nodes\n".into(),
            Reason::NoPolicy => {
                return "the node does not know the access policy, or `generation cluster init` has yet to store it\n"
                    .into();
            }
            Reason::CutOff => return "most of the nodes are unreachable\n".into(),
            Reason::DiskFailed => return "the journal has failed; see the node's log\n".into(),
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
