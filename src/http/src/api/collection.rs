//! The items of a collection, a page at a time.

use std::num::NonZeroU64;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use generation_client::CollectionItem;
use generation_proto::collection::{self, ItemPage, QueryReply};
use generation_proto::reply::ReplyError;
use generation_proto::{Operation, RequestOptions, Status};
use http::{StatusCode, Uri};
use serde::Serialize;
use utoipa::ToSchema;

use super::item::JsonItem;
use super::page::{DEFAULT_ENTRIES, MAX_ENTRIES};
use super::params::{CONSISTENCY, DATABASE, KEY, KEY_B64, Kind, Param, Query, SESSION_TOKEN, TIMEOUT};
use super::row::{Content, Row};
use crate::caller::Caller;
use crate::error::{ApiError, ErrorBody};
use crate::state::AppState;

const OFFSET: Param = Param::query(
    "offset",
    Kind::Integer(0),
    "The items to pass over: the `next` of an earlier response.",
);
const LIMIT: Param = Param::query(
    "limit",
    Kind::Integer(1),
    "The most items to return; 1,000 by default, and 10,000 at most.",
);

pub(super) const PARAMS: &[Param] = &[
    KEY,
    KEY_B64,
    DATABASE,
    OFFSET,
    LIMIT,
    CONSISTENCY,
    SESSION_TOKEN,
    TIMEOUT,
];

/// Some items of a collection.
#[derive(Serialize, ToSchema)]
struct CollectionPage<'a> {
    #[serde(flatten)]
    entry: Row<'a>,
    /// The length as Redis counts it.
    length: u64,
    /// The number of items. A stream has items beside its entries.
    total: u64,
    /// Those of a list by position, of a sorted set by score, and of a stream by id, before its other records.
    items: Vec<JsonItem>,
    /// The `offset` of the next page; null after the last.
    #[schema(required)]
    next: Option<u64>,
}

/// Read a hash, set, sorted set, list or stream.
///
/// A page has about 256 KiB at most. Each is of the version that is current: pages fit together if their `version` is the same.
#[utoipa::path(get, path = "/v1/items/{key}", responses(
    (status = 200, description = "One page.", body = CollectionPage),
    (status = 404, description = "The key does not exist.", body = ErrorBody),
    (status = 409, description = "The key holds a string.", body = ErrorBody),
))]
pub(super) async fn items(State(state): State<AppState>, caller: Caller, uri: Uri) -> Result<Response, ApiError> {
    let query = Query::parse(&uri, PARAMS)?;
    let key = query.key(&uri)?;
    let consistency = query.reads(&caller)?;
    let caller = query.timed(caller)?;
    let limit = query.get::<NonZeroU64>(LIMIT, "a number from 1")?;
    let program = collection::Query::items(limit.map_or(DEFAULT_ENTRIES, NonZeroU64::get).min(MAX_ENTRIES) as u32);
    let mut buffer = Vec::new();
    let with_expiries = collection::Query::with_expiries(program, true);
    let mut read = collection::Query::new([&key[..]], &with_expiries, &mut buffer);
    read.resume.skip = query.get(OFFSET, "a number from 0")?.unwrap_or(0);
    let options = query.options()?;
    let routes = state.routes(&caller, 0).await?;
    let shard = routes.shard_of(&caller, options.database, &key);
    let options = RequestOptions {
        consistency: consistency.on_wire(shard, Some(&routes)),
        ..options
    };
    let answer = caller.call(Operation::Query(read), options).await?;
    if answer.status() == Some(Status::WrongType) {
        let message = "the key holds a string; read it with /v1/kv";
        return Err(ApiError::new(StatusCode::CONFLICT, "wrong_type", message));
    }
    let answer = answer.ok()?;
    let reply = answer.reply();
    let body = answer.body();
    // The connection counts the response from here on.
    state.budget(&caller).try_charge(body.len())?;
    let routes = state.routes(&caller, reply.meta.map_epoch).await?;
    let QueryReply { next, bytes } = QueryReply::decode(&body)?;
    let page = ItemPage::decode(bytes)?;
    let items = page.items.expiring().map(|(name, value, expiry)| {
        JsonItem::new(
            page.kind,
            &CollectionItem::new(body.slice_ref(name), body.slice_ref(value)).expiring(expiry),
        )
    });
    let mut entry = Row::new(
        &key,
        Content::default(),
        reply.options.expires_at_ms,
        &reply.meta,
        &routes,
    );
    entry.kind = Some(page.kind.name());
    let page = CollectionPage {
        entry,
        length: page.len,
        total: page.total,
        items: items.collect::<Option<_>>().ok_or(ReplyError("items"))?,
        next,
    };
    Ok(Json(page).into_response())
}
