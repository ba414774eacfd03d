//! `/metrics`: the node's `Stats`, and what only the process knows, in Prometheus' text format.
//!
//! A scrape needs no credentials. So it shows no key, value or client name, and the cores are asked at most once a second. No label has a
//! value that a client chooses, and none names a shard or a core.

mod curve;
mod databases;
mod families;
mod node;

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use bytes::Bytes;
use generation_health::Schedules;
use generation_proto::Operation;
use generation_proto::backup::Backup;
use generation_proto::reply::Stat;
use http::header;

use self::families::Families;
use self::node::ShardTotals;
use crate::cached::Cached;
use crate::error::ApiError;
use crate::health::Health;
use crate::mutex::lock;
use crate::state::AppState;
use crate::trace::ExportCounters;

const LIFETIME: Duration = Duration::from_secs(1);
const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Series that exist from the start, because `rate` misses the first events of a new series.
const STATUSES: [u16; 6] = [200, 429, 500, 503, 504, 507];

struct Scraper {
    state: AppState,
    health: Health,
    export: Arc<ExportCounters>,
    totals: Mutex<ShardTotals>,
    database_totals: Mutex<databases::DatabaseTotals>,
}

pub(crate) fn routes(state: &AppState, health: &Health, export: Arc<ExportCounters>) -> Router<AppState> {
    let scraper = Arc::new(Scraper {
        state: state.clone(),
        health: health.clone(),
        export,
        totals: Mutex::default(),
        database_totals: Mutex::default(),
    });
    let cached = Cached::new(LIFETIME);
    let handler = async move || {
        let text = cached.get(async move { scraper.scrape().await }).await?;
        Ok::<_, ApiError>(([(header::CONTENT_TYPE, CONTENT_TYPE)], text))
    };
    Router::new().route("/metrics", get(handler))
}

impl Scraper {
    async fn scrape(&self) -> Result<Bytes, ApiError> {
        let checks = futures_util::future::join(self.health.readiness(), self.health.strict_readiness());
        let (ready, strict) = Box::pin(checks).await;
        let local = self.state.local().await?;
        let answer = local.ask(Operation::Stats).await?;
        let schedule = local.ask(Operation::Backup(Backup::Schedule)).await;
        let stats: Vec<Stat<'_>> = Stat::decode_all(answer.reply().body).collect::<Result<_, _>>()?;

        let mut out = Families::default();
        let node = self.state.node();
        let labels = [
            ("cluster", &node.cluster),
            ("node", &node.id.to_string()),
            ("software", &node.software),
        ];
        out.gauge("node_info", "The node's identity and software. Always 1.")
            .set(&labels.map(|(name, value)| (name, value.as_str())), 1);
        out.gauge("ready", "Whether /readyz answers 200.")
            .set(&[], ready.is_ok().into());
        out.gauge("ready_strict", "Whether /readyz/strict answers 200.")
            .set(&[], strict.is_ok().into());
        node::translate(&stats, &mut lock(&self.totals), &mut out);
        databases::translate(&stats, &mut lock(&self.database_totals), &mut out);
        curve::translate(&stats, &mut out);
        if let Ok(schedule) = schedule {
            backups(&Schedules::decode(node.id, schedule.reply().body), &mut out);
        }
        for (certificate, expiry) in self.state.certificate_expiries() {
            out.gauge(
                "certificate_expiry_timestamp_seconds",
                "When a certificate in use expires.",
            )
            .set(&[("certificate", certificate)], expiry);
        }
        self.http(&mut out);
        Ok(out.encode().into())
    }

    fn http(&self, out: &mut Families) {
        let counters = self.state.counters();
        for (status, count) in STATUSES
            .map(|status| (status, 0))
            .into_iter()
            .chain(counters.responses())
        {
            out.counter("http_responses", "HTTP responses by status code.")
                .set(&[("code", &status.to_string())], count);
        }
        out.gauge("http_connections", "Open HTTP connections.")
            .set(&[], counters.connections.load(Relaxed));
        out.gauge(
            "tunnels",
            "Open HTTP connections that carry a native client's datagrams.",
        )
        .set(&[], counters.tunnels.load(Relaxed));
        let help = "Datagrams that a tunnel did not relay, because they were not between a client and a member.";
        out.counter("tunnel_datagrams_refused", help)
            .set(&[], counters.tunnel_datagrams_refused.load(Relaxed));
        out.gauge("http_buffered_bytes", "Bytes of HTTP bodies in transit.")
            .set(&[], self.state.buffered_bytes() as u64);
        let refusals = node::connection_refusals(out);
        refusals.set(&[("reason", "http_limit")], counters.connections_refused.load(Relaxed));
        refusals.set(
            &[("reason", "http_timeout")],
            counters.connections_timed_out.load(Relaxed),
        );
        out.counter("spans_exported", "Trace spans that the collector accepted.")
            .set(&[], self.export.exported.load(Relaxed));
        node::dropped_spans(out).set(&[("reason", "export")], self.export.dropped.load(Relaxed));
    }
}

fn backups(schedule: &Schedules, out: &mut Families) {
    let schedule = schedule.json();
    let Some(interval_ms) = schedule["interval_ms"].as_u64() else {
        return;
    };
    let [good_ms, error_ms] = ["last_good", "last_error"].map(|event| schedule[event]["age_ms"].as_u64());
    out.gauge("backup_interval_seconds", "The interval of scheduled backups.")
        .set_scaled(&[], interval_ms, 1_000);
    if let Some(age_ms) = good_ms {
        out.gauge(
            "backup_age_seconds",
            "The age of the newest complete backup that this node has seen.",
        )
        .set_scaled(&[], age_ms, 1_000);
    }
    if let Some(age_ms) = error_ms {
        let help = "Time since a backup last failed on this node.";
        out.gauge("backup_failure_age_seconds", help)
            .set_scaled(&[], age_ms, 1_000);
    }
}
