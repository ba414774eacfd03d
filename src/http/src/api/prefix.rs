//! Deletion by prefix, in bounded steps of a few shards at a time. A prefix with a whole `{tag}` needs only the shard of that tag.
//!
//! Searches pass over the keys that lack the prefix. Under an idempotency key every step is logged instead, because only its receipt keeps a
//! repetition from deleting the keys that were written since.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use axum::Json;
use axum::extract::{Request, State};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_proto::prefix::{DeletePrefix, Deleted, Walk};
use generation_proto::slot::has_tag;
use generation_proto::{Operation, RequestOptions};
use serde::Serialize;
use utoipa::ToSchema;

use super::body;
use super::conditions::Preconditions;
use super::idempotency::{IDEMPOTENCY_KEY, Keyed};
use super::params::{DATABASE, Kind, PREFIX, PREFIX_B64, Param, Query, TIMEOUT};
use crate::caller::Caller;
use crate::error::{ApiError, Outcome};
use crate::mutex::lock;
use crate::state::AppState;

/// Entries that one step examines under an idempotency key, whose repetition must make the same steps.
const KEYED_STEP_ENTRIES: u32 = 1024;
/// Shards with a step in flight.
const CONCURRENCY: usize = 4;
/// How often a step that is in doubt is repeated.
const REPETITIONS: u32 = 3;

const ALL: Param = Param::query("all", Kind::Flag, "Every key, instead of a prefix.");
const DRY_RUN: Param = Param::query("dry_run", Kind::Flag, "Count the keys and delete none.");

pub(super) const PARAMS: &[Param] = &[PREFIX, PREFIX_B64, ALL, DATABASE, DRY_RUN, TIMEOUT, IDEMPOTENCY_KEY];

/// The result of a deletion by prefix.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Deletion {
    /// The keys that were deleted, or would be.
    count: u64,
    /// Whether they were only counted.
    dry_run: bool,
}

struct Run<'a> {
    caller: &'a Caller,
    /// The first step of shard 0.
    first: DeletePrefix<'a>,
    options: RequestOptions,
    keyed: Option<Mutex<Keyed>>,
    count: AtomicU64,
    /// The newest epoch of the map that a reply has shown.
    epoch: AtomicU32,
    /// The steps that were counted under an idempotency key. The child of a split repeats its parent's receipts.
    receipts: Mutex<BTreeSet<(u64, u64, u64)>>,
}

/// Delete all keys with a prefix.
///
/// It is not atomic, and is safe to repeat. `timeout` applies to each step. Every key that was present at the start and not written since is
/// gone at the end.
#[utoipa::path(delete, path = "/v1/keys", responses(
    (status = 200, description = "All shards are done.", body = Deletion),
))]
pub(super) async fn delete_prefix(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Json<Deletion>, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PARAMS)?;
    let prefix = query.binary(PREFIX, PREFIX_B64)?.unwrap_or_default();
    let dry_run = query.flag(DRY_RUN)?;
    if prefix.is_empty() != query.flag(ALL)? {
        return Err(ApiError::invalid(
            "give either a `prefix` that is not empty, or `all=true` to delete every key",
        ));
    }
    if Preconditions::are_given(&parts.headers) {
        return Err(ApiError::invalid("this route does not take If-Match or If-None-Match"));
    }
    body::expect_none(&state, &caller, &parts.headers, body).await?;
    let options = query.options()?;
    let caller = query.timed(caller)?;
    let routes = state.routes(&caller, 0).await?;

    let first = DeletePrefix {
        shard: 0,
        dry_run,
        limit: KEYED_STEP_ENTRIES,
        cursor: 0,
        prefix: &prefix,
    };
    let mut keyed = Keyed::of(&parts.headers, caller.identity())?;
    if let Some(keyed) = &mut keyed {
        keyed.add(Operation::DeletePrefix(first), options);
        keyed
            .claim(&caller, caller.deadline(), &routes, options.database)
            .await?;
    }
    let run = Run {
        caller: &caller,
        first,
        options,
        keyed: keyed.map(Mutex::new),
        count: AtomicU64::new(0),
        epoch: AtomicU32::new(0),
        receipts: Mutex::default(),
    };
    let result = if has_tag(&prefix) {
        run.tagged(&state).await
    } else {
        run.all(&state).await
    };
    let count = run.count.into_inner();
    match result {
        Ok(()) => Ok(Json(Deletion { count, dry_run })),
        Err(error) if dry_run || error.is_final() || (count == 0 && error.state == Outcome::Rejected) => Err(error),
        // Other shards may have deleted keys, so this is not "nothing was executed".
        Err(error) => Err(ApiError::in_doubt(
            error.code,
            format!("the deletion stopped after {count} keys, and is safe to repeat: {error}"),
        )),
    }
}

impl Run<'_> {
    /// Deletes in every shard, and then in those that were split off meanwhile.
    async fn all(&self, state: &AppState) -> Result<(), ApiError> {
        let mut done = 0;
        loop {
            let routes = state.routes(self.caller, self.epoch.load(Ordering::Relaxed)).await?;
            // Children come after all founding shards, whose receipts they may repeat.
            let count = if done == 0 {
                routes.founding_count()
            } else {
                routes.map.shards.len() as u16
            };
            if count <= done {
                return Ok(());
            }
            let shards = stream::iter(done..count).map(Ok);
            shards
                .try_for_each_concurrent(CONCURRENCY, |shard| self.shard(shard, routes.founding_count() <= shard))
                .await?;
            done = count;
        }
    }

    /// Deletes in the shard of the prefix's tag, and then in the child that a split has given the tag to.
    async fn tagged(&self, state: &AppState) -> Result<(), ApiError> {
        let database = self.options.database;
        let mut done = None;
        loop {
            let routes = state.routes(self.caller, self.epoch.load(Ordering::Relaxed)).await?;
            // An earlier attempt may have left its receipts before a split.
            let shard = if done.is_none() && self.keyed.is_some() {
                routes.founding_shard_of(self.caller, database, self.first.prefix)
            } else {
                routes.shard_of(self.caller, database, self.first.prefix)
            };
            if done.replace(shard) == Some(shard) {
                return Ok(());
            }
            self.shard(shard, routes.founding_count() <= shard).await?;
        }
    }

    async fn shard(&self, shard: u16, is_split_off: bool) -> Result<(), ApiError> {
        if let Some(keyed) = &self.keyed {
            return self.shard_with_receipts(keyed, shard, is_split_off).await;
        }
        let mut walk = Walk::new(shard, self.first.prefix, self.first.dry_run);
        while let Some(step) = walk.request() {
            let sent = Instant::now();
            let (deleted, _) = self.step(step, self.options).await?;
            let count = walk.advance(deleted, sent.elapsed());
            self.count.fetch_add(count.into(), Ordering::Relaxed);
        }
        Ok(())
    }

    async fn shard_with_receipts(&self, keyed: &Mutex<Keyed>, shard: u16, is_split_off: bool) -> Result<(), ApiError> {
        let mut next = Some(0);
        while let Some(cursor) = next {
            let mut options = self.options;
            lock(keyed).number(shard, &mut options);
            let step = DeletePrefix {
                shard,
                cursor,
                ..self.first
            };
            let (deleted, meta) = self.step(step, options).await?;
            let is_repeated = !lock(&self.receipts).insert((meta.index, meta.version, cursor)) && is_split_off;
            self.count
                .fetch_add(if is_repeated { 0 } else { deleted.count.into() }, Ordering::Relaxed);
            next = deleted.next;
        }
        Ok(())
    }

    async fn step(
        &self,
        step: DeletePrefix<'_>,
        options: RequestOptions,
    ) -> Result<(Deleted, generation_proto::ReplyMeta), ApiError> {
        let step = Operation::DeletePrefix(step);
        let mut repetitions = 0;
        loop {
            match self.caller.call(step, options).await.and_then(crate::pipe::Answer::ok) {
                Ok(answer) => {
                    let reply = answer.reply();
                    self.epoch.fetch_max(reply.meta.map_epoch, Ordering::Relaxed);
                    return Ok((Deleted::decode(reply.body)?, reply.meta));
                }
                Err(error) if error.state == Outcome::InDoubt && !error.is_final() && repetitions < REPETITIONS => {
                    repetitions += 1;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
