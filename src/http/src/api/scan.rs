//! Keys and entries as NDJSON. A page is fetched only when the client has taken the one before.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use generation_client::Consistency;
use generation_proto::reply::Page;
use generation_proto::{Operation, ReplyMeta, RequestOptions, Scan};
use http::{Uri, header};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::params::{CONSISTENCY, Kind, PREFIX, PREFIX_B64, Param, Query, SESSION_TOKEN, TIMEOUT};
use super::row::{self, Content, Row};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;

/// Entries in a page, and between two checkpoints.
const PAGE_ENTRIES: u64 = 1_000;

/// The memory that must be free before a page is fetched: the usual size of a full one.
const PAGE_BYTES: usize = 256 << 10;

/// The longest time between two checkpoints of a scan that advances.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The time between an error line and the abort of the response, in which the line is sent.
const ABORT_DELAY: Duration = Duration::from_millis(100);

const CURSOR: Param = Param::query(
    "cursor",
    Kind::Pattern(r"^[0-9]+\.[0-9]{1,20}$"),
    "Where to continue, from an earlier response.",
);
const LIMIT: Param = Param::query("limit", Kind::Integer(1), "The most entries to list; all by default.");

pub(super) const PARAMS: &[Param] = &[PREFIX, PREFIX_B64, CURSOR, LIMIT, CONSISTENCY, SESSION_TOKEN, TIMEOUT];

/// List keys.
///
/// Each line is an `Entry` without its value, or a checkpoint `{"cursor"}`. The last line of a whole response is
/// `{"end": true, "count", "cursor"}`, whose cursor is null unless `limit` was reached. A scan that fails ends with `{"error", "cursor"}`.
#[utoipa::path(get, path = "/v1/keys", responses(
    (status = 200, description = "One JSON object a line.", content_type = "application/x-ndjson"),
))]
pub(super) async fn keys(State(state): State<AppState>, caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    Scanner::start(state, caller, &uri, false).await
}

/// List keys with their values.
///
/// The lines are those of `/v1/keys`, with values.
#[utoipa::path(get, path = "/v1/entries", responses(
    (status = 200, description = "One JSON object a line.", content_type = "application/x-ndjson"),
))]
pub(super) async fn entries(State(state): State<AppState>, caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    Scanner::start(state, caller, &uri, true).await
}

/// A shard and a position in it, written as the native client's cursor.
#[derive(Debug, Clone, Copy, Default)]
struct Cursor(u16, u64);

impl std::str::FromStr for Cursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (shard, position) = text.split_once('.').unwrap_or((text, ""));
        Ok(Self(shard.parse()?, position.parse()?))
    }
}

enum Phase {
    Running,
    Failed(ApiError),
    Ended,
}

struct Scanner {
    state: AppState,
    caller: Caller,
    prefix: Vec<u8>,
    with_values: bool,
    consistency: Consistency,
    limit: u64,
    /// The next page; `None` after the last.
    cursor: Option<Cursor>,
    count: u64,
    /// The count and the time of the last checkpoint.
    checkpoint: (u64, Instant),
    phase: Phase,
}

impl Scanner {
    async fn start(state: AppState, caller: Caller, uri: &Uri, with_values: bool) -> Result<Response, ApiError> {
        let query = Query::parse(uri, PARAMS)?;
        let limit = query.get(LIMIT, "a number from 1")?;
        let mut scanner = Self {
            state,
            caller: query.timed(caller)?,
            prefix: query.binary(PREFIX, PREFIX_B64)?.unwrap_or_default().into_owned(),
            with_values,
            consistency: query.consistency()?,
            limit: limit.map_or(u64::MAX, NonZeroU64::get),
            cursor: Some(
                query
                    .get(CURSOR, "a cursor of an earlier response")?
                    .unwrap_or_default(),
            ),
            count: 0,
            checkpoint: (0, Instant::now()),
            phase: Phase::Running,
        };
        // An error on the first page still gets its status.
        let first = scanner.lines().await?;
        let rest = stream::unfold(scanner, |mut scanner| async { Some((scanner.next().await?, scanner)) });
        let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
        Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
    }

    /// The next chunk. An error aborts the response, so that even a client that parses nothing notices.
    async fn next(&mut self) -> Option<Result<Vec<u8>, ApiError>> {
        match &self.phase {
            Phase::Running => Some(Ok(self.lines().await.unwrap_or_else(|error| {
                let line = format!("{}\n", json!({ "error": error, "cursor": self.cursor_text() }));
                self.phase = Phase::Failed(error);
                line.into_bytes()
            }))),
            Phase::Failed(error) => {
                sleep(ABORT_DELAY).await;
                Some(Err(error.clone()))
            }
            Phase::Ended => None,
        }
    }

    /// Fetches pages until there is something to send.
    async fn lines(&mut self) -> Result<Vec<u8>, ApiError> {
        let mut out = Vec::new();
        while let Some(cursor) = self.cursor.filter(|_| out.is_empty()) {
            out = self.page(cursor).await?;
            let (count, time) = self.checkpoint;
            let line = if self.cursor.is_none() || self.count >= self.limit {
                self.phase = Phase::Ended;
                json!({ "end": true, "count": self.count, "cursor": self.cursor_text() })
            } else if self.count - count >= PAGE_ENTRIES || time.elapsed() >= CHECKPOINT_INTERVAL {
                self.checkpoint = (self.count, Instant::now());
                json!({ "cursor": self.cursor_text() })
            } else {
                continue;
            };
            row::append(&mut out, &line);
            out.push(b'\n');
        }
        Ok(out)
    }

    /// The lines of one page. It advances the cursor only if it succeeds.
    async fn page(&mut self, Cursor(shard, position): Cursor) -> Result<Vec<u8>, ApiError> {
        let deadline = self.caller.deadline();
        let _charge = self.state.budget(&self.caller).reserve(PAGE_BYTES, deadline).await?;
        let scan = Scan {
            shard,
            limit: PAGE_ENTRIES.min(self.limit - self.count) as u32,
            cursor: position,
            prefix: &self.prefix,
        };
        let operation = if self.with_values {
            Operation::Entries(scan)
        } else {
            Operation::Keys(scan)
        };
        let options = RequestOptions {
            consistency: self.consistency.on_wire(shard, (0, 0)),
            ..RequestOptions::default()
        };
        let answer = self.caller.call_until(deadline, operation, options).await?.ok()?;
        let reply = answer.reply();
        let routes = self.state.routes(&self.caller, reply.meta.map_epoch).await?;
        let (page, entries) = Page::decode(reply.body)?;
        let mut out = Vec::new();
        for entry in entries {
            let entry = entry?;
            let content = if self.with_values {
                Content::new(entry.value)
            } else {
                Content::default()
            };
            let meta = ReplyMeta {
                version: entry.version,
                ..reply.meta
            };
            let expires_at_ms = Some(entry.expires_at_ms).filter(|at| *at != 0);
            row::append(&mut out, &Row::new(entry.key, content, expires_at_ms, &meta, &routes));
            out.push(b'\n');
        }
        self.count += u64::from(page.count);
        self.cursor = if page.done {
            (usize::from(shard) + 1 < routes.map.shards.len()).then_some(Cursor(shard + 1, 0))
        } else {
            Some(Cursor(shard, page.next))
        };
        Ok(out)
    }

    fn cursor_text(&self) -> Option<String> {
        self.cursor.map(|Cursor(shard, position)| format!("{shard}.{position}"))
    }
}
