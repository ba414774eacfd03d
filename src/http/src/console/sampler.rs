//! The one task of a node that observes the cluster, however many consoles are open.
//!
//! Each round asks every node. If every node did that all the time, the work would grow with the square of the cluster. So a large
//! cluster is observed only on demand, and a small one also slowly for a while afterwards, to have a history when somebody looks again.
//! A node that nobody looks at observes nothing, so that its threads sleep.

use std::sync::Arc;
use std::time::Duration;

use generation_health::monitor::{Monitor, Overview};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::error::ApiError;
use crate::state::AppState;

/// The time between rounds on demand: this much for each node, within these bounds.
const INTERVAL_PER_NODE: Duration = Duration::from_millis(50);
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(5);

/// The time between rounds without demand, how long after the last demand they go on, and the largest cluster that gets them.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_DURATION: Duration = Duration::from_hours(1);
const MAX_IDLE_NODES: usize = 10;

/// How long a request waits for a round. It covers the longest interval and a round with dead nodes.
const MAX_WAIT: Duration = Duration::from_secs(15);

/// The outcome of a round.
#[derive(Clone)]
struct Round {
    /// It is served until then; a later request waits for the next.
    fresh_until: Instant,
    result: Result<Arc<Overview>, ApiError>,
}

/// The handle of the task.
pub(super) struct Sampler {
    latest: watch::Sender<Option<Round>>,
    demand: Notify,
}

impl Sampler {
    /// Spawns the task, which ends with its runtime.
    pub(super) fn start(state: AppState) -> Arc<Self> {
        let sampler = Arc::new(Self {
            latest: watch::Sender::new(None),
            demand: Notify::new(),
        });
        tokio::spawn(Arc::clone(&sampler).run(state));
        sampler
    }

    /// Waits for a current overview that was not taken at `after_ms`, which the caller already has.
    pub(super) async fn newer_than(&self, after_ms: u64) -> Result<Arc<Overview>, ApiError> {
        let mut latest = self.latest.subscribe();
        let is_new = |round: &Round| {
            !round
                .result
                .as_ref()
                .is_ok_and(|overview| overview.taken_ms() == after_ms)
        };
        let current = latest.borrow_and_update().clone();
        if let Some(round) = current.filter(|round| Instant::now() < round.fresh_until && is_new(round)) {
            return round.result;
        }
        self.demand.notify_one();
        let has_changed = timeout(MAX_WAIT, latest.changed()).await.is_ok();
        let round = latest.borrow().clone().filter(|_| has_changed);
        round
            .ok_or_else(|| ApiError::unavailable("timeout", "the node is too busy to observe the cluster"))?
            .result
    }

    async fn run(self: Arc<Self>, state: AppState) {
        let mut monitor = Monitor::default();
        let mut nodes = 0;
        let mut began = Instant::now();
        let mut idle_until = began;
        loop {
            tokio::select! {
                () = self.demand.notified() => idle_until = Instant::now() + IDLE_DURATION,
                () = sleep_until(began + IDLE_INTERVAL), if nodes <= MAX_IDLE_NODES && began < idle_until => {}
            }
            began = Instant::now();
            let result;
            (monitor, result) = observe(monitor, &state).await;
            nodes = result.as_ref().map_or(nodes, |overview| overview.node_count());
            let interval = INTERVAL_PER_NODE
                .saturating_mul(nodes as u32)
                .clamp(MIN_INTERVAL, MAX_INTERVAL);
            let fresh_until = Instant::now() + interval;
            self.latest.send_replace(Some(Round { fresh_until, result }));
            sleep_until(began + interval).await;
        }
    }
}

/// Until the node is a member its certificate is refused, and each refusal would enter the audit log.
async fn check_membership(state: &AppState) -> Result<(), ApiError> {
    let routes = state.routes(&state.local().await?, 0).await?;
    if routes.map.shards.iter().any(|shard| !shard.replicas.is_empty()) {
        return Ok(());
    }
    let message = "this node is not in a cluster yet; bootstrap one with `generation cluster init`, or add the node with \
                   `generation cluster join`";
    Err(ApiError::unavailable("no_cluster", message))
}

async fn observe(mut monitor: Monitor, state: &AppState) -> (Monitor, Result<Arc<Overview>, ApiError>) {
    let observation = async {
        check_membership(state).await?;
        Ok(monitor.observe(&state.client().await?).await?)
    };
    let observation = match observation.await {
        Ok(observation) => observation,
        Err(error) => return (monitor, Err(error)),
    };
    // In a large cluster this takes long enough to delay the requests of this thread.
    let recorded = tokio::task::spawn_blocking(move || {
        let overview = monitor.record(observation);
        (monitor, Ok(Arc::new(overview)))
    });
    let lost = |_| {
        (
            Monitor::default(),
            Err(ApiError::unavailable("internal", "the observation was lost; try again")),
        )
    };
    recorded.await.unwrap_or_else(lost)
}
