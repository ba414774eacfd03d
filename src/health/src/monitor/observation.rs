//! One round of questions to the nodes. Every question has a time limit, so that a dead node cannot stall the round.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use generation_client::{Client, Error, NotSent};
use generation_placement::cluster::Cluster;
use generation_proto::Map;
use generation_proto::cluster::{Progress, Verb};

use crate::Schedules;
use crate::survey::{Group, Survey};

/// The time for the counters of a node that answered in the previous round.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for every other question. Without an answer, the previous one stands.
const TIMEOUT: Duration = Duration::from_secs(1);

/// What the nodes answered.
#[derive(Debug)]
pub struct Observation {
    pub(super) at: Instant,
    /// Since the Unix epoch.
    pub(super) at_ms: u64,
    pub(super) map: Map,
    pub(super) survey: Survey,
    /// When each node's counters arrived.
    pub(super) answered: BTreeMap<u64, Instant>,
    /// `None` without a controller.
    pub(super) records: Option<Cluster>,
    /// What the controller cannot do.
    pub(super) stuck: Vec<String>,
    pub(super) backups: Schedules,
}

impl Observation {
    pub(super) async fn take(client: &Client, previous: Option<&Self>) -> Result<Self, Error> {
        let map = within(TIMEOUT, client.map())
            .await
            .unwrap_or_else(|_| client.known_map());
        let at = Instant::now();
        let at_ms = crate::now_ms();
        let asked = map.nodes.iter().map(async |node| {
            let was_silent = previous.is_some_and(|previous| !previous.survey.responds(node.id));
            let limit = if was_silent { TIMEOUT } else { STATS_TIMEOUT };
            let answer = within(limit, client.stats_of(node.id)).await?;
            Ok((answer, Instant::now()))
        });
        let mut counters = BTreeMap::new();
        let mut answered = BTreeMap::new();
        let mut failure = None;
        for answer in join_all(asked).await {
            match answer {
                Ok((answer, at)) => {
                    answered.insert(answer.node, at);
                    counters.insert(answer.node, answer.stats.into_iter().collect());
                }
                Err(error) => failure = Some(error),
            }
        }
        if let Some(failure) = failure.filter(|_| counters.is_empty()) {
            return Err(failure);
        }
        let survey = Survey::of_answers(&map, counters);
        let backups = tokio::time::timeout(TIMEOUT, Schedules::of(client, survey.nodes()));
        let ((records, stuck), backups) = join(ask_controller(client, &survey), backups).await;
        Ok(Self {
            at,
            at_ms,
            map,
            survey,
            answered,
            records: records.or_else(|| previous?.records.clone()),
            stuck,
            backups: backups
                .ok()
                .or_else(|| Some(previous?.backups.clone()))
                .unwrap_or_default(),
        })
    }
}

/// The cluster's records, which every node has, and what is stuck, which only the controller's leader knows.
async fn ask_controller(client: &Client, survey: &Survey) -> (Option<Cluster>, Vec<String>) {
    let leader = survey.health(Group::Controller, [], 0).leader;
    let ask = async |node: Option<u64>, verb| within(TIMEOUT, client.ask_cluster(Some(node?), verb, &[])).await.ok();
    let source = leader.or_else(|| survey.sources().first().copied());
    let (records, progress) = join(ask(source, Verb::Records), ask(leader, Verb::Progress)).await;
    let records = records.and_then(|body| Cluster::decode(&body).ok());
    let progress = progress.and_then(|body| Progress::decode(&body));
    (
        records.filter(|records| records.config().is_some()),
        progress.unwrap_or_default().stuck,
    )
}

async fn within<T>(after: Duration, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let answer = tokio::time::timeout(after, request).await;
    answer.unwrap_or_else(|_| Err(NotSent::Timeout { after }.into()))
}
