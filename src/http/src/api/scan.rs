//! Keys and entries, as a stream of NDJSON or as one page of JSON. A stream fetches a page only when the client has taken the one before.

use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use generation_client::{CollectionKind, Consistency};
use generation_proto::glob::Glob;
use generation_proto::reply::Page;
use generation_proto::slot::has_tag;
use generation_proto::{Operation, ReplyMeta, RequestOptions, Scan};
use http::{HeaderMap, Uri, header};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::ordered::{self, Allowance, Context, Ordered};
use super::page::{self, ACCEPT, EntryPage};
use super::params::{CONSISTENCY, DATABASE, Kind, PREFIX, PREFIX_B64, Param, Query, SESSION_TOKEN, TIMEOUT};
use super::row::{self, Content, Row};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::{AppState, Routes};

/// Entries in a page, and between two checkpoints.
const PAGE_ENTRIES: u64 = 1_000;

/// The memory that must be free before a page is fetched: the usual size of a full one.
const PAGE_BYTES: usize = 256 << 10;

/// The longest time between two checkpoints of a scan that advances.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

/// The time between an error line and the abort of the response, in which the line is sent.
const ABORT_DELAY: Duration = Duration::from_millis(100);

/// The steps that matching one page against a pattern may take.
const MATCH_STEPS: usize = 8 << 20;

const MATCH: Param = Param::query(
    "match",
    Kind::Text,
    "Only keys that match this pattern, with `*`, `?`, `[a-z]`, `[^a]` and `\\` as in Redis.",
);
const CURSOR: Param = Param::query(
    "cursor",
    Kind::Pattern(r"^([0-9]+\.[0-9]{1,20}|k\.[A-Za-z0-9_-]*)$"),
    "Where to continue, from an earlier response.",
);
const LIMIT: Param = Param::query(
    "limit",
    Kind::Integer(1),
    "The most entries to list. By default a stream has all, and a page of JSON 1,000.",
);

pub(super) const PARAMS: &[Param] = &[
    PREFIX,
    PREFIX_B64,
    MATCH,
    ordered::ORDER,
    ordered::START,
    ordered::START_B64,
    ordered::END,
    ordered::END_B64,
    DATABASE,
    CURSOR,
    LIMIT,
    CONSISTENCY,
    SESSION_TOKEN,
    TIMEOUT,
    ACCEPT,
];

/// List keys.
///
/// With `order`, `start` or `end`, an ordered database lists them in order, and each key once.
///
/// With `Accept: application/json` the response is one page: repeat the request with its `cursor` until that is null.
///
/// Otherwise it is a stream. Each line is an `Entry` without its value, or a checkpoint `{"cursor"}`. The last line of a whole response is
/// `{"end": true, "count", "cursor"}`, whose cursor is null unless `limit` was reached. A scan that fails ends with `{"error", "cursor"}`.
#[utoipa::path(get, path = "/v1/keys", responses(
    (status = 200, description = "One page, or one JSON object a line.", content(
        (EntryPage = "application/json"),
        ("application/x-ndjson"),
    )),
))]
pub(super) async fn keys(
    State(state): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    Scanner::new(state, caller, &uri, false)?.respond(&headers).await
}

/// List keys with their values.
///
/// The pages and lines are those of `/v1/keys`, with values. A collection has its `type` instead.
#[utoipa::path(get, path = "/v1/entries", responses(
    (status = 200, description = "One page, or one JSON object a line.", content(
        (EntryPage = "application/json"),
        ("application/x-ndjson"),
    )),
))]
pub(super) async fn entries(
    State(state): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    Scanner::new(state, caller, &uri, true)?.respond(&headers).await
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

/// Where a listing goes on.
enum Position {
    Shard(Cursor),
    Ordered(Box<Ordered>),
    End,
}

enum Phase {
    Running,
    Failed(ApiError),
    Ended,
}

struct Scanner {
    state: AppState,
    /// The shards before it were listed by earlier requests.
    first_shard: u16,
    caller: Caller,
    options: RequestOptions,
    prefix: Vec<u8>,
    pattern: Option<Glob>,
    with_values: bool,
    consistency: Consistency,
    limit: u64,
    /// The keys to fetch at once for a pattern. It shrinks when a page has more matches than the limit leaves room for.
    stride: u64,
    position: Position,
    count: u64,
    /// The count and the time of the last checkpoint.
    checkpoint: (u64, Instant),
    phase: Phase,
}

impl Scanner {
    fn new(state: AppState, caller: Caller, uri: &Uri, with_values: bool) -> Result<Self, ApiError> {
        let query = Query::parse(uri, PARAMS)?;
        let limit = query.get(LIMIT, "a number from 1")?;
        let pattern = query.bytes(MATCH).map(|pattern| Glob::new(pattern)).transpose()?;
        let prefix = query.binary(PREFIX, PREFIX_B64)?.unwrap_or_default();
        // Only the keys with the pattern's literal start are read, and need permission.
        let start = pattern
            .as_ref()
            .map(Glob::prefix)
            .filter(|start| start.starts_with(&prefix));
        let prefix = start.unwrap_or_else(|| prefix.into_owned());
        let ordered = Ordered::of(&query, CURSOR, &prefix, with_values)?;
        let cursor: Cursor = match ordered {
            Some(_) => Cursor::default(),
            None => query
                .get(CURSOR, "a cursor of an earlier response without an order")?
                .unwrap_or_default(),
        };
        Ok(Self {
            state,
            caller: query.timed(caller)?,
            options: query.options()?,
            prefix,
            pattern,
            with_values,
            consistency: query.consistency()?,
            limit: limit.map_or(u64::MAX, NonZeroU64::get),
            stride: PAGE_ENTRIES,
            first_shard: cursor.0,
            position: ordered.map_or(Position::Shard(cursor), |ordered| Position::Ordered(Box::new(ordered))),
            count: 0,
            checkpoint: (0, Instant::now()),
            phase: Phase::Running,
        })
    }

    async fn respond(self, headers: &HeaderMap) -> Result<Response, ApiError> {
        if page::is_preferred(headers) {
            self.one_page().await
        } else {
            self.stream().await
        }
    }

    /// Gathers entries until the limit, or until the page is large or has taken long.
    async fn one_page(mut self) -> Result<Response, ApiError> {
        self.limit = if self.limit == u64::MAX {
            page::DEFAULT_ENTRIES
        } else {
            self.limit.min(page::MAX_ENTRIES)
        };
        let mut lines = Vec::new();
        let mut is_first = true;
        let start = Instant::now();
        let mut charges = Vec::new();
        while !self.is_done() && self.count < self.limit {
            match self.page().await {
                Ok(more) => {
                    charges.push(self.state.budget(&self.caller).charge(more.len()));
                    lines.extend(more);
                }
                Err(error) if is_first => return Err(error),
                // The next request reports it, if it lasts.
                Err(_) => break,
            }
            is_first = false;
            if lines.len() >= page::FULL_BYTES || start.elapsed() >= CHECKPOINT_INTERVAL {
                break;
            }
        }
        let json = EntryPage::of_lines(&lines, self.cursor_text().as_deref());
        Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
    }

    async fn stream(mut self) -> Result<Response, ApiError> {
        // An error on the first page still gets its status.
        let first = self.lines().await?;
        let rest = stream::unfold(self, |mut scanner| async { Some((scanner.next().await?, scanner)) });
        let body = Body::from_stream(stream::iter([Ok(first)]).chain(rest));
        let headers = [
            (header::CONTENT_TYPE.as_str(), "application/x-ndjson"),
            ("x-accel-buffering", "no"),
        ];
        Ok((headers, body).into_response())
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
        while !self.is_done() && out.is_empty() {
            out = self.page().await?;
            let (count, time) = self.checkpoint;
            let line = if self.is_done() || self.count >= self.limit {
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
    async fn page(&mut self) -> Result<Vec<u8>, ApiError> {
        let ordered = match &mut self.position {
            &mut Position::Shard(cursor) => return self.page_of_shard(cursor).await,
            Position::Ordered(ordered) => ordered,
            Position::End => return Ok(Vec::new()),
        };
        let context = Context {
            state: &self.state,
            caller: &self.caller,
            options: self.options,
            consistency: &self.consistency,
            pattern: self.pattern.as_ref(),
            deadline: self.caller.deadline(),
        };
        let allowance = Allowance {
            entries: PAGE_ENTRIES.min(self.limit - self.count),
            bytes: PAGE_BYTES,
            match_steps: MATCH_STEPS,
        };
        let (lines, count) = ordered.page(&context, allowance).await?;
        self.count += count;
        if ordered.is_done() {
            self.position = Position::End;
        }
        Ok(lines)
    }

    async fn page_of_shard(&mut self, cursor: Cursor) -> Result<Vec<u8>, ApiError> {
        let deadline = self.caller.deadline();
        let _charge = self.state.budget(&self.caller).reserve(PAGE_BYTES, deadline).await?;
        let Cursor(shard, position) = self.locate(cursor).await?;
        let room = self.limit - self.count;
        let wanted = if self.pattern.is_some() {
            room.max(self.stride)
        } else {
            room
        };
        let scan = Scan {
            shard,
            limit: PAGE_ENTRIES.min(wanted) as u32,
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
            ..self.options
        };
        let answer = self.caller.call_until(deadline, operation, options).await?.ok()?;
        let reply = answer.reply();
        let mut routes = self.state.routes(&self.caller, reply.meta.map_epoch).await?;
        let (page, entries) = Page::decode(reply.body)?;
        if page.done && self.shard_after(shard, &routes).is_none() && self.first_shard > 0 && !has_tag(&self.prefix) {
            let epoch = self.probe(0..self.first_shard).await?;
            routes = self.state.routes(&self.caller, epoch).await?;
        }
        let mut value_lens = Page::value_lens(reply.body).filter(|_| !self.with_values);
        let mut out = Vec::new();
        let mut count = 0;
        let mut steps = MATCH_STEPS;
        // In place of a value that is not sent, a collection has its kind.
        let passed = self.with_values.then(|| Page::collections(reply.body));
        let passed = passed.into_iter().flatten().map(|entry| (Ok(entry), false));
        for (entry, has_value) in entries.map(|entry| (entry, self.with_values)).chain(passed) {
            let entry = entry?;
            let value_bytes = value_lens.as_mut().and_then(Iterator::next);
            if let Some(pattern) = &self.pattern
                && !pattern.matches(entry.key, &mut steps)?
            {
                continue;
            }
            count += 1;
            let content = if has_value {
                Content::new(entry.value)
            } else {
                Content::default()
            };
            let meta = ReplyMeta {
                version: entry.version,
                ..reply.meta
            };
            let expires_at_ms = Some(entry.expires_at_ms).filter(|at| *at != 0);
            let mut row = Row::new(entry.key, content, expires_at_ms, &meta, &routes);
            row.value_bytes = value_bytes.or_else(|| entry.long_len().filter(|_| !has_value));
            let code = entry.value.first().filter(|_| !has_value);
            row.kind = code
                .and_then(|code| CollectionKind::from_code(*code))
                .map(CollectionKind::name);
            row::append(&mut out, &row);
            out.push(b'\n');
        }
        if count > room && wanted > room {
            // A cursor cannot point into a page.
            self.stride /= 2;
            return Ok(Vec::new());
        }
        self.count += count;
        let next = if page.done {
            self.shard_after(shard, &routes).map(|next| Cursor(next, 0))
        } else {
            Some(Cursor(shard, page.next))
        };
        self.position = next.map_or(Position::End, Position::Shard);
        Ok(out)
    }

    /// The only shard that can hold keys with the prefix, if that has a whole `{tag}`.
    fn only_shard(&self, routes: &Routes) -> Option<u16> {
        routes.shard_of_prefix(&self.caller, self.options.database, &self.prefix)
    }

    /// The cursor of the page to ask for. It passes over the shards before that of the prefix's tag.
    async fn locate(&self, cursor: Cursor) -> Result<Cursor, ApiError> {
        if cursor.0 == 0 && !has_tag(&self.prefix) {
            return Ok(cursor);
        }
        let routes = self.state.routes(&self.caller, 0).await?;
        let only = self.only_shard(&routes);
        let known = routes.map.shards.len() as u16;
        if cursor.0 >= known {
            // Waits until this node's map has every shard that a cursor can name.
            let epoch = self.probe(only.map_or(0..known, |only| only..only + 1)).await?;
            self.state.routes(&self.caller, epoch).await?;
        }
        Ok(only
            .filter(|only| cursor.0 < *only)
            .map_or(cursor, |only| Cursor(only, 0)))
    }

    /// The shard to list after this one. A split gives keys to a shard with a higher number.
    fn shard_after(&self, shard: u16, routes: &Routes) -> Option<u16> {
        let next = self.only_shard(routes).unwrap_or(shard + 1);
        (shard < next && usize::from(next) < routes.map.shards.len()).then_some(next)
    }

    /// Asks each of these shards for a key, and returns the highest epoch of the map in their replies. A shard answers only once this
    /// node knows of its splits, which the node that served the earlier pages may have known before.
    async fn probe(&self, shards: Range<u16>) -> Result<u32, ApiError> {
        let mut epoch = 0;
        for shard in shards {
            let scan = Scan {
                shard,
                limit: 1,
                cursor: 0,
                prefix: &self.prefix,
            };
            let options = RequestOptions {
                consistency: self.consistency.on_wire(shard, (0, 0)),
                ..self.options
            };
            let answer = self.caller.call(Operation::Keys(scan), options).await?.ok()?;
            epoch = epoch.max(answer.reply().meta.map_epoch);
        }
        Ok(epoch)
    }

    fn cursor_text(&self) -> Option<String> {
        match &self.position {
            Position::Shard(Cursor(shard, position)) => Some(format!("{shard}.{position}")),
            Position::Ordered(ordered) => Some(ordered.cursor_text()),
            Position::End => None,
        }
    }

    const fn is_done(&self) -> bool {
        matches!(self.position, Position::End)
    }
}
