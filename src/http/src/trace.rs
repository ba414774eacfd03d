//! Exports the cores' spans to an OpenTelemetry collector, as OTLP over HTTP with protobuf.
//!
//! One task takes the spans once a second and sends them in batches. While the collector fails, spans wait in a bounded queue, and the
//! oldest are dropped. No request ever waits for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use generation_proto::diagnostics::{Report, Span, Stage, Topic, operation_name, outcome_name};
use generation_proto::{Class, Operation, Status};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1 as otlp;
use prost::Message as _;
use tokio::time::Instant;

use crate::collector::Collector;
use crate::error::ApiError;
use crate::state::{AppState, NodeInfo};

const INTERVAL: Duration = Duration::from_secs(1);
const LONGEST_BACKOFF: Duration = Duration::from_secs(30);

/// Spans in the queue, and in one export request.
const MAX_QUEUED: usize = 32_768;
const BATCH: usize = 1_024;

/// Spans that have left the queue.
#[derive(Debug, Default)]
pub(crate) struct ExportCounters {
    pub(crate) exported: AtomicU64,
    pub(crate) dropped: AtomicU64,
}

/// Starts the exporter, if a collector is configured.
pub(crate) fn start(state: &AppState) -> Arc<ExportCounters> {
    let counters = Arc::<ExportCounters>::default();
    if let Some(collector) = state.config().collector.clone() {
        tokio::spawn(export(state.clone(), collector, Arc::clone(&counters)));
    }
    counters
}

async fn export(state: AppState, collector: Collector, counters: Arc<ExportCounters>) {
    let mut queue: VecDeque<Span> = VecDeque::new();
    let mut backoff = Duration::ZERO;
    let mut resume = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL).await;
        // A node that is busy or stopping keeps them.
        queue.extend(take(&state).await.unwrap_or_default());
        let excess = queue.len().saturating_sub(MAX_QUEUED);
        queue.drain(..excess);
        counters.dropped.fetch_add(excess as u64, Relaxed);
        while !queue.is_empty() && resume <= Instant::now() {
            let len = queue.len().min(BATCH);
            let result = collector.send(encode(state.node(), queue.iter().take(len))).await;
            let counter = match &result {
                Ok(()) => Some(&counters.exported),
                Err((is_retryable, _)) => (!is_retryable).then_some(&counters.dropped),
            };
            if let Some(counter) = counter {
                counter.fetch_add(len as u64, Relaxed);
                queue.drain(..len);
            }
            match (&result, backoff.is_zero()) {
                (Err((_, error)), true) => tracing::warn!(error, "cannot export spans to `monitoring.otlp_endpoint`"),
                (Ok(()), false) => tracing::info!("exporting spans again"),
                _ => {}
            }
            backoff = result.map_or((backoff * 2).clamp(INTERVAL, LONGEST_BACKOFF), |()| Duration::ZERO);
            resume = Instant::now() + backoff;
        }
    }
}

async fn take(state: &AppState) -> Result<Vec<Span>, ApiError> {
    let answer = state.local().await?.ask(Operation::Diagnostics(Topic::Spans)).await?;
    Ok(Report::decode(answer.reply().body)?.spans)
}

fn encode<'a>(node: &NodeInfo, spans: impl Iterator<Item = &'a Span>) -> Vec<u8> {
    let resource = Resource {
        attributes: vec![
            text("service.name", "generation"),
            text("service.namespace", &node.cluster),
            text("service.instance.id", &node.id.to_string()),
            text("service.version", node.software.rsplit(' ').next().unwrap_or_default()),
        ],
        ..Resource::default()
    };
    let scope_spans = otlp::ScopeSpans {
        scope: Some(InstrumentationScope {
            name: "generation".to_owned(),
            ..InstrumentationScope::default()
        }),
        spans: spans.map(convert).collect(),
        ..otlp::ScopeSpans::default()
    };
    let resource_spans = vec![otlp::ResourceSpans {
        resource: Some(resource),
        scope_spans: vec![scope_spans],
        ..otlp::ResourceSpans::default()
    }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec()
}

fn convert(span: &Span) -> otlp::Span {
    let operation = operation_name(span.opcode);
    let outcome = outcome_name(span.status);
    let mut attributes = vec![
        text("db.system.name", "generation"),
        text("db.operation.name", &operation),
        attribute("generation.core", Value::IntValue(span.core.into())),
    ];
    attributes.extend(
        span.shard
            .map(|shard| attribute("generation.shard", Value::IntValue(shard.into()))),
    );
    let name = match span.stage {
        Stage::Request => &operation,
        Stage::Execute => "execute",
        Stage::Queue => "queue",
        Stage::Journal => "journal",
        Stage::Quorum => "quorum",
        _ => "apply",
    };
    let mut kind = otlp::span::SpanKind::Internal;
    if matches!(span.stage, Stage::Request | Stage::Execute) {
        kind = otlp::span::SpanKind::Server;
        attributes.push(text("db.response.status_code", &outcome));
    }
    // A redirect is routine.
    let is_error =
        !matches!(Status::class_of_code(span.status), Class::Ok | Class::Answer) && span.status != Status::Moved.code();
    otlp::Span {
        trace_id: span.trace_id.to_be_bytes().to_vec(),
        span_id: span.span_id.to_be_bytes().to_vec(),
        parent_span_id: span.parent_id.to_be_bytes().to_vec(),
        // The trace flag `sampled`.
        flags: 1,
        name: name.to_owned(),
        kind: kind.into(),
        start_time_unix_nano: span.start_us * 1_000,
        end_time_unix_nano: (span.start_us + span.duration_us) * 1_000,
        attributes,
        status: is_error.then(|| otlp::Status {
            message: outcome,
            code: otlp::status::StatusCode::Error.into(),
        }),
        ..otlp::Span::default()
    }
}

fn text(key: &str, value: &str) -> KeyValue {
    attribute(key, Value::StringValue(value.to_owned()))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}
