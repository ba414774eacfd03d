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
use http::{HeaderMap, HeaderName, HeaderValue, header};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1 as otlp;
use prost::Message as _;
use reqwest::Url;
use tokio::time::Instant;

use crate::error::ApiError;
use crate::state::{AppState, NodeInfo};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
const LONGEST_BACKOFF: Duration = Duration::from_secs(30);

/// Spans in the queue, and in one export request.
const MAX_QUEUED: usize = 32_768;
const BATCH: usize = 1_024;

/// Where spans are sent.
#[derive(Debug, Clone)]
pub struct Collector {
    url: Url,
    client: reqwest::Client,
}

impl Collector {
    /// Checks the URL of a collector. One without a path gets `/v1/traces`.
    pub fn url(text: &str) -> Result<Url, &'static str> {
        let url = Url::parse(text)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or("must be an http or https URL, such as \"http://localhost:4318\"")?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("must not hold credentials; put them in the variable OTEL_EXPORTER_OTLP_HEADERS");
        }
        if url.path() == "/" {
            url.set_path("/v1/traces");
        }
        Ok(url)
    }

    /// `headers` is the value of `OTEL_EXPORTER_OTLP_HEADERS`. Nothing is contacted, and an error never quotes a header.
    pub fn new(url: &str, headers: &str) -> Result<Self, String> {
        let url = Self::url(url)?;
        let headers = parse_headers(headers).ok_or("OTEL_EXPORTER_OTLP_HEADERS must be NAME=VALUE,NAME=VALUE")?;
        // The HTTP client takes the process's default provider. If there is one already, that is as good.
        rustls::crypto::ring::default_provider().install_default().ok();
        let mut client = reqwest::Client::builder()
            .default_headers(headers)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .timeout(TIMEOUT);
        if url.scheme() == "http" {
            // Then the machine needs no root certificates.
            client = client.tls_certs_only([]);
        }
        let client = client.build().map_err(describe)?;
        Ok(Self { url, client })
    }

    /// The error says whether OTLP allows a retry, and what happened.
    async fn send(&self, body: Vec<u8>) -> Result<(), (bool, String)> {
        let request = self.client.post(self.url.clone());
        let request = request
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .body(body);
        let status = request.send().await.map_err(|error| (true, describe(error)))?.status();
        if status.is_success() {
            return Ok(());
        }
        Err((
            matches!(status.as_u16(), 429 | 502..=504),
            format!("it answered {status}"),
        ))
    }
}

fn parse_headers(text: &str) -> Option<HeaderMap> {
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty());
    let headers = pairs.map(|pair| {
        let (name, value) = pair.split_once('=')?;
        let value: Vec<u8> = percent_encoding::percent_decode_str(value.trim()).collect();
        let mut value = HeaderValue::from_bytes(&value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.trim().as_bytes()).ok()?, value))
    });
    headers.collect()
}

/// An error with its causes, and without the URL, whose query may hold a secret.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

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
    let (mut backoff, mut resume) = (Duration::ZERO, Instant::now());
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
            text("service.version", env!("CARGO_PKG_VERSION")),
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
    let (operation, outcome) = (operation_name(span.opcode), outcome_name(span.status));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gets_the_standard_path_unless_it_has_one() {
        let url = |text| Collector::url(text).map(String::from);
        assert_eq!(url("http://localhost:4318").unwrap(), "http://localhost:4318/v1/traces");
        assert_eq!(
            url("https://localhost/otlp/traces").unwrap(),
            "https://localhost/otlp/traces"
        );
        for bad in ["localhost:4318", "grpc://localhost", "http://user:secret@localhost", ""] {
            assert!(url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn headers_are_decoded_and_never_shown() {
        let headers = parse_headers("authorization=Basic%20c2VjcmV0==, x-team = a").unwrap();
        assert_eq!(headers["authorization"], "Basic c2VjcmV0==");
        assert!(headers["x-team"] == "a" && !format!("{headers:?}").contains("c2Vj"));
        assert!(parse_headers("secret").is_none() && parse_headers("a=b%0Ac").is_none());
    }
}
