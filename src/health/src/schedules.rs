//! What `status` and `cluster status` show of scheduled backups.

use std::fmt::Write as _;
use std::time::Duration;

use futures_util::future::join_all;
use generation_client::Client;
use serde_json::{Value, json};

use crate::BackupId;
use crate::now_ms;
use crate::schedule_report::{Report, responsible};

/// The reports of the nodes that have a schedule, by ascending id. Only an administrator gets any.
#[derive(Debug, Clone, Default)]
pub struct Schedules(pub(crate) Vec<(u64, Report)>);

impl Schedules {
    /// Asks `nodes`. One that does not answer is left out.
    pub async fn of(client: &Client, nodes: impl Iterator<Item = u64>) -> Self {
        let ask = async |node| Some((node, Report::of(client, node).await.ok()??));
        let mut reports: Vec<_> = join_all(nodes.map(ask)).await.into_iter().flatten().collect();
        reports.sort_by_key(|(node, _)| *node);
        Self(reports)
    }

    /// The schedule of one node, from the body of its reply to `Backup::Schedule`.
    pub fn decode(node: u64, body: &[u8]) -> Self {
        Self(serde_json::from_slice(body).map_or_default(|report| vec![(node, report)]))
    }

    /// `null` without a schedule.
    pub fn json(&self) -> Value {
        let Some((node, report)) = responsible(&self.0) else {
            return Value::Null;
        };
        json!({
            "destination": report.destination,
            "interval_ms": report.interval_ms,
            "node": node,
            "running": self.running().is_some(),
            "last_good": self.last_good().map(|id| json!({ "id": id, "age_ms": age_ms(id.started_ms()) })),
            "last_error": self.last_error().map(|(at_ms, node, message)| {
                json!({ "node": node, "age_ms": age_ms(at_ms), "message": message })
            }),
        })
    }

    /// Whole lines; none without a schedule.
    pub fn text(&self) -> String {
        let Some((node, report)) = responsible(&self.0) else {
            return String::new();
        };
        let interval = humantime::format_duration(Duration::from_millis(report.interval_ms));
        let mut text = format!("backups every {interval} to {}, by node {node}: ", report.destination);
        // Writing to a string does not fail.
        let _ = match self.last_good() {
            Some(id) => write!(text, "last good {} ago ({id})", age(id.started_ms())),
            None => write!(text, "none yet"),
        };
        if let Some(node) = self.running() {
            let _ = write!(text, "; one is running on node {node}");
        }
        if let Some((at_ms, node, message)) = self.last_error() {
            let label = if self.unresolved_error().is_none() {
                "  earlier backup error"
            } else {
                "WARNING: last backup error"
            };
            let _ = write!(text, "\n{label}, {} ago on node {node}: {message}", age(at_ms));
        }
        text + "\n"
    }

    /// The last error, unless a backup has succeeded since.
    pub(crate) fn unresolved_error(&self) -> Option<(u64, u64, &str)> {
        let error = self.last_error();
        error.filter(|(at_ms, ..)| self.last_good().is_none_or(|id| id.started_ms() <= *at_ms))
    }

    fn running(&self) -> Option<u64> {
        self.0
            .iter()
            .find(|(_, report)| report.is_running)
            .map(|(node, _)| *node)
    }

    pub(crate) fn last_good(&self) -> Option<&BackupId> {
        self.0.iter().filter_map(|(_, report)| report.last_good.as_ref()).max()
    }

    pub(crate) fn last_error(&self) -> Option<(u64, u64, &str)> {
        let errors = self.0.iter().filter_map(|(node, report)| {
            let (at_ms, message) = report.last_error.as_ref()?;
            Some((*at_ms, *node, message.as_str()))
        });
        errors.max()
    }
}

fn age_ms(then_ms: u64) -> u64 {
    now_ms().saturating_sub(then_ms)
}

fn age(then_ms: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(age_ms(then_ms) / 1_000))
}
