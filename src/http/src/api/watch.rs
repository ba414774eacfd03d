//! Changes as server-sent events.
//!
//! A pipe sees only this node's replicas, so the events come from the node's own native client. The caller's permission is checked on a
//! pipe that stays open: when the node closes it, the stream ends.

mod relay;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use generation_client::{Watch, WatchEvent, WatchStream, WatchToken};
use generation_proto::access::Verb;
use generation_proto::slot::has_tag;
use generation_proto::{Operation, RequestOptions, Scan, Status};
use http::{HeaderMap, Uri, header};
use serde::Serialize;
use serde_json::json;
use tokio::time::{sleep, timeout_at};

use self::relay::{Chunk, Long};
use super::params::{self, DATABASE, KEY, KEY_B64, Kind, POSITIONS, PREFIX, PREFIX_B64, Param, Query, TIMEOUT};
use super::row::{self, Content, Key};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::AppState;
use crate::values::LONG_BYTES;
use crate::watchers::{Lease, WatchResponse};

/// The silence after which a comment is sent, so that proxies keep the stream and a lost client is noticed.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// How long a shard may be without a replica that is in contact with its majority before the stream ends with an error.
const SHARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Events that are ready are gathered into chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;

/// A resume token up to this length goes with every event, a longer one with the last of a chunk.
const SHORT_TOKEN_BYTES: usize = 2 << 10;

const ENTRIES: Param = Param::query("entries", Kind::Flag, "List the existing entries first.");
const KEYS_ONLY: Param = Param::query("keys_only", Kind::Flag, "Omit values.");
const FROM: Param = Param::query("from", Kind::Pattern(POSITIONS), "Resume after the event with this id.");
const LAST_EVENT_ID: Param = Param::header("Last-Event-ID", POSITIONS, "As `from`, which it overrides.");

pub(super) const PARAMS: &[Param] = &[
    PREFIX,
    PREFIX_B64,
    KEY,
    KEY_B64,
    DATABASE,
    ENTRIES,
    KEYS_ONLY,
    FROM,
    TIMEOUT,
    LAST_EVENT_ID,
];

/// Watch a prefix or one key.
///
/// Each event's data is a JSON object whose `event` is `started`, `put`, `delete`, `evict`, `expire`, `compacted`, `listed` or `error`.
#[utoipa::path(get, path = "/v1/watch", responses(
    (status = 200, description = "Server-sent events, until the client leaves.", content_type = "text/event-stream"),
))]
pub(super) async fn watch(
    State(state): State<AppState>,
    caller: Caller,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let query = Query::parse(&uri, PARAMS)?;
    let (prefix, is_key) = match (query.binary(PREFIX, PREFIX_B64)?, query.binary(KEY, KEY_B64)?) {
        (Some(_), Some(_)) => return Err(ApiError::invalid("give a prefix or a key, not both")),
        (None, Some(key)) => params::check_key(&key).map(|()| (key, true))?,
        (prefix, None) => (prefix.unwrap_or_default(), false),
    };
    let mut target = Target {
        database: query.options()?.database,
        asked_shard: 0,
        prefix: prefix.into_owned(),
        is_key,
        with_values: !query.flag(KEYS_ONLY)?,
        with_entries: query.flag(ENTRIES)?,
    };
    let from = query.get::<WatchToken>(FROM, "the id of an event")?;
    let last = params::single(&headers, "last-event-id")?.map(str::parse).transpose();
    let last = last.map_err(|_| ApiError::invalid("Last-Event-ID must be the id of an event"))?;
    let caller = query.timed(caller)?.fork().await?;
    if target.with_entries && has_tag(&target.prefix) {
        let routes = state.routes(&caller, 0).await?;
        target.asked_shard = routes.shard_of(&caller, target.database, &target.prefix);
    }
    target.authorize(&caller).await?;
    let start = async {
        let lease = state.lease_watch(&caller).await?;
        let client = lease.client.in_database(target.database);
        let mut watch = if is_key {
            client.watch_key(&target.prefix)
        } else {
            client.watch(&target.prefix)
        };
        if target.with_entries {
            watch = watch.with_entries();
        }
        if !target.with_values {
            watch = watch.keys_only();
        }
        let watch = watch.patience(SHARD_TIMEOUT).resume(last.or(from).unwrap_or_default());
        let changes = watch.clone().start().await?;
        Ok::<_, ApiError>((changes, watch, lease))
    };
    let late = |_| ApiError::unavailable("timeout", "not every shard could be watched in time");
    let (changes, watch, lease) = timeout_at(caller.deadline(), start).await.map_err(late)??;
    let budget = state.budget(&caller).for_watches();
    let source = Source {
        caller,
        target,
        watch,
        lease,
    };
    let mut events = Events::new(source, changes);
    let mut first = Vec::new();
    let started = json!({ "event": "started", "token": events.changes.token().to_string() });
    data(&mut first, &started);
    events.end_with_id(&mut first);
    let rest = relay::start(events, budget);
    let body = Body::from_stream(stream::iter([first.into()]).chain(rest).map(Ok::<_, Infallible>));
    let headers = [
        (header::CONTENT_TYPE.as_str(), "text/event-stream"),
        ("x-accel-buffering", "no"),
    ];
    Ok((headers, Extension(WatchResponse), body).into_response())
}

/// What is watched.
struct Target {
    database: u8,
    /// The shard that is asked whether the caller may list. A prefix with a tag must not depend on other shards than its own.
    asked_shard: u16,
    prefix: Vec<u8>,
    is_key: bool,
    with_values: bool,
    with_entries: bool,
}

impl Target {
    fn options(&self) -> RequestOptions {
        RequestOptions {
            database: self.database,
            ..RequestOptions::default()
        }
    }

    async fn authorize(&self, caller: &Caller) -> Result<(), ApiError> {
        let verb = Verb::AuthorizeWatch;
        let body = &[&[u8::from(self.is_key)], &self.prefix[..]].concat();
        caller
            .call(Operation::Access { verb, body }, self.options())
            .await?
            .ok()?;
        self.authorize_listing(caller).await
    }

    /// Listing is reading, which is a permission of its own.
    async fn authorize_listing(&self, caller: &Caller) -> Result<(), ApiError> {
        if !self.with_entries {
            return Ok(());
        }
        let operation = if self.is_key {
            Operation::Get { key: &self.prefix }
        } else {
            Operation::Keys(Scan {
                shard: self.asked_shard,
                limit: 1,
                cursor: 0,
                prefix: &self.prefix,
            })
        };
        let answer = caller.call(operation, self.options()).await?;
        if matches!(answer.status(), Some(Status::NotFound | Status::WrongType)) {
            return Ok(());
        }
        answer.ok().map(drop)
    }
}

/// A change, as `generation kv watch --json` prints it.
#[derive(Serialize)]
struct ChangeData<'a> {
    event: &'static str,
    #[serde(flatten)]
    key: Key<'a>,
    #[serde(flatten)]
    content: Content<'a>,
    version: String,
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    became_collection: bool,
    shard: u16,
    at: String,
}

/// What a watch keeps while it has no stream of changes.
struct Source {
    caller: Caller,
    target: Target,
    watch: Watch,
    lease: Lease,
}

struct Events {
    source: Source,
    changes: WatchStream,
    /// The shards of which this stream has begun a listing.
    listings: BTreeSet<u16>,
    /// The long value of the event that was appended last.
    long: Option<Long>,
    has_short_token: bool,
}

impl Events {
    fn new(source: Source, changes: WatchStream) -> Self {
        Self {
            source,
            changes,
            listings: BTreeSet::new(),
            long: None,
            has_short_token: true,
        }
    }

    /// The next events, and the error that ends the watch after them.
    async fn next(&mut self) -> (Chunk, Option<ApiError>) {
        let mut text = Vec::new();
        let error = self.fill(&mut text).await.err();
        let long = self.long.take();
        (Chunk { text, long }, error)
    }

    /// Whether resuming at `token` would begin a listing again.
    fn is_listing(&self, token: &WatchToken) -> bool {
        let is_listing = |shard: &u16| token.is_listing(*shard) || self.changes.token().is_listing(*shard);
        self.listings.iter().any(is_listing)
    }

    /// Waits for an event, and appends it with all others that are ready.
    async fn fill(&mut self, out: &mut Vec<u8>) -> Result<(), ApiError> {
        let mut next = tokio::select! {
            biased;
            error = self.source.caller.closed() => return Err(error),
            next = self.changes.next() => next,
            () = sleep(HEARTBEAT) => {
                out.extend_from_slice(b": heartbeat\n");
                self.end_with_id(out);
                return Ok(());
            }
        };
        loop {
            let event = next.ok_or_else(|| ApiError::unavailable("connection_lost", "the watch has ended"))??;
            self.append(out, &event).await?;
            let is_last = out.len() >= CHUNK_BYTES || self.long.is_some();
            // The token must be read before the next event is taken.
            let has_id = self.has_short_token || is_last;
            if has_id {
                self.end_with_id(out);
            }
            let ready = if is_last {
                None
            } else {
                self.changes.next().now_or_never()
            };
            match ready {
                None if has_id => return Ok(()),
                None => {
                    self.end_with_id(out);
                    return Ok(());
                }
                Some(ready) => next = ready,
            }
            out.extend((!has_id).then_some(b'\n'));
        }
    }

    async fn append(&mut self, out: &mut Vec<u8>, event: &WatchEvent) -> Result<(), ApiError> {
        match event {
            WatchEvent::Change(change) => {
                let (epoch, version) = self.changes.token().at(change.shard);
                if self.changes.token().is_listing(change.shard) {
                    self.listings.insert(change.shard);
                }
                let is_long = change.value.len() >= LONG_BYTES;
                let fields = ChangeData {
                    event: change.kind.name(),
                    key: Key::new(&change.key),
                    content: if is_long {
                        Content::default()
                    } else {
                        Content::new(&change.value)
                    },
                    version: change.version.to_string(),
                    expires_at_ms: change.expiry_ms(),
                    became_collection: change.became_collection(),
                    shard: change.shard,
                    at: format!("{}.{epoch}.{version}", change.shard),
                };
                data(out, &fields);
                self.long = is_long.then(|| Long {
                    place: out.len() - "}\n".len(),
                    change: (change.shard, change.version),
                    bytes: change.value.clone(),
                });
            }
            WatchEvent::Compacted { shard } => {
                let Source { target, caller, .. } = &self.source;
                target.authorize_listing(caller).await?;
                if target.with_entries {
                    self.listings.insert(*shard);
                }
                data(out, &json!({ "event": "compacted", "shard": shard }));
            }
            WatchEvent::Listed { shard } => data(out, &json!({ "event": "listed", "shard": shard })),
        }
        Ok(())
    }

    /// Ends an event with the token that resumes after it.
    fn end_with_id(&mut self, out: &mut Vec<u8>) {
        let id = format!("id: {}\n\n", self.changes.token());
        self.has_short_token = id.len() <= SHORT_TOKEN_BYTES;
        out.extend_from_slice(id.as_bytes());
    }
}

/// Appends a data line. JSON escapes line breaks, so a value cannot forge an event.
fn data(out: &mut Vec<u8>, value: &impl Serialize) {
    out.extend_from_slice(b"data: ");
    row::append(out, value);
    out.push(b'\n');
}
