//! The pages of `/v1/keys` and `/v1/entries` in order. The client library's [`Merge`] decides which pages of shards are needed.

use std::borrow::Cow;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use generation_client::core::merge::{Listed, Merge, PageRequest, Selection};
use generation_client::{CollectionKind, Consistency};
use generation_proto::glob::Glob;
use generation_proto::range::RangeEntry;
use generation_proto::{Operation, ReplyMeta, RequestOptions, Status};
use tokio::time::Instant;

use super::params::{self, BASE64, Kind, Param, Query, Reads};
use super::row::{self, Content, Row};
use crate::budget::Charge;
use crate::caller::Caller;
use crate::error::ApiError;
use crate::pipe::Answer;
use crate::state::{AppState, Routes};

/// The bytes that all shards together are asked for at once.
const ROUND_BYTES: usize = 512 << 10;

/// The most shards that are asked at a time.
const CONCURRENT_PAGES: usize = 16;

/// What begins a cursor. The last key follows in URL-safe base64.
const CURSOR_MARK: &str = "k.";

pub(super) const ORDER: Param = Param::query(
    "order",
    Kind::Pattern("^(asc|desc)$"),
    "`asc` or `desc` lists in the order of the keys' bytes. The database must be ordered.",
);
pub(super) const START: Param = Param::query("start", Kind::Text, "Only this key and greater ones, in order.");
pub(super) const START_B64: Param = Param::query("start_b64", BASE64, "That key in base64, instead of `start`.");
pub(super) const END: Param = Param::query("end", Kind::Text, "Only keys that are smaller than this one, in order.");
pub(super) const END_B64: Param = Param::query("end_b64", BASE64, "That key in base64, instead of `end`.");

enum Direction {
    Ascending,
    Descending,
}

impl FromStr for Direction {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "asc" => Ok(Self::Ascending),
            "desc" => Ok(Self::Descending),
            _ => Err(()),
        }
    }
}

/// The last key of an earlier response.
struct Cursor(Vec<u8>);

impl FromStr for Cursor {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let key = BASE64_URL_SAFE_NO_PAD.decode(text.strip_prefix(CURSOR_MARK).ok_or(())?);
        let key = key.ok().filter(|key| params::check_length(key).is_ok());
        key.map(Self).ok_or(())
    }
}

/// The request that a listing serves.
pub(super) struct Context<'a> {
    pub(super) state: &'a AppState,
    pub(super) caller: &'a Caller,
    pub(super) options: RequestOptions,
    pub(super) consistency: &'a Consistency,
    pub(super) pattern: Option<&'a Glob>,
    pub(super) deadline: Instant,
}

/// The most that one call of [`Ordered::page`] does.
pub(super) struct Allowance {
    pub(super) entries: u64,
    pub(super) bytes: usize,
    pub(super) match_steps: usize,
}

/// An ordered listing in progress.
pub(super) struct Ordered {
    /// Its `after` is the last key of the pages that were returned.
    selection: Selection,
    merge: Option<Merge<ReplyMeta>>,
    /// Covers the pages of shards that `merge` holds.
    charge: Charge,
}

impl Ordered {
    /// The listing of the keys with a prefix, if the query asks for an order.
    pub(super) fn of(
        query: &Query<'_>,
        cursor: Param,
        prefix: &[u8],
        has_values: bool,
    ) -> Result<Option<Self>, ApiError> {
        if !query.has_any(&[ORDER, START, START_B64, END, END_B64]) {
            return Ok(None);
        }
        let after: Option<Cursor> = query.get(cursor, "a cursor of an earlier response in order")?;
        let selection = Selection {
            prefix: prefix.to_vec(),
            start: query.binary(START, START_B64)?.map_or_default(Cow::into_owned),
            end: query.binary(END, END_B64)?.map_or_default(Cow::into_owned),
            after: after.map_or_default(|cursor| cursor.0),
            is_descending: matches!(query.get(ORDER, "asc or desc")?, Some(Direction::Descending)),
            has_values,
        };
        Ok(Some(Self {
            selection,
            merge: None,
            charge: Charge::default(),
        }))
    }

    pub(super) fn is_done(&self) -> bool {
        self.merge.as_ref().is_some_and(Merge::is_done)
    }

    pub(super) fn cursor_text(&self) -> String {
        CURSOR_MARK.to_owned() + &BASE64_URL_SAFE_NO_PAD.encode(&self.selection.after)
    }

    /// The next lines, and their number. It advances the cursor only if it succeeds.
    pub(super) async fn page(&mut self, cx: &Context<'_>, allowance: Allowance) -> Result<(Vec<u8>, u64), ApiError> {
        let budget = cx.state.budget(cx.caller);
        // A failure drops the merge, which may have passed entries that were not returned.
        let mut merge = if let Some(merge) = self.merge.take() {
            merge
        } else {
            // Only a listing that holds no memory waits for some. Otherwise listings could wait for each other.
            self.charge = budget.reserve(allowance.bytes, cx.deadline).await?;
            let home = cx.caller.routing().placement.home(cx.options.database);
            Merge::new(&self.selection, &cx.state.routes(cx.caller, 0).await?.map, home)
        };
        let mut next = merge.pop();
        if next.is_none() {
            let wanted = if cx.pattern.is_some() {
                u64::MAX
            } else {
                allowance.entries
            };
            cx.fetch_pages(&mut merge, wanted).await?;
            next = merge.pop();
        }
        self.charge = budget.charge(merge.held_bytes());
        let routes = cx.state.routes(cx.caller, 0).await?;
        let mut out = Vec::new();
        let mut count = 0;
        let mut examined_bytes = 0;
        let mut steps = allowance.match_steps;
        while let Some(listed) = next {
            if cx
                .pattern
                .map_or(Ok(true), |glob| glob.matches(&listed.key, &mut steps))?
            {
                let is_written = cx.write(&listed, self.selection.has_values, &routes, &mut out).await?;
                count += u64::from(is_written);
            }
            examined_bytes += RangeEntry::OVERHEAD + listed.key.len();
            let has_room = count < allowance.entries && out.len().max(examined_bytes) < allowance.bytes;
            next = has_room.then(|| merge.pop()).flatten();
        }
        self.selection.after = merge.cursor().to_vec();
        self.merge = Some(merge);
        Ok((out, count))
    }
}

impl Context<'_> {
    async fn fetch_pages(&self, merge: &mut Merge<ReplyMeta>, wanted: u64) -> Result<(), ApiError> {
        let requests = stream::iter(merge.requests(wanted, ROUND_BYTES));
        let mut pages = requests
            .map(|request| self.fetch(request))
            .buffer_unordered(CONCURRENT_PAGES);
        while let Some((request, answer)) = pages.try_next().await? {
            let meta = answer.reply().meta;
            let routes = self.state.routes(self.caller, meta.map_epoch).await?;
            merge.accept(&request, &answer.body(), &meta, &routes.map)?;
        }
        Ok(())
    }

    async fn fetch(&self, request: PageRequest) -> Result<(PageRequest, Answer), ApiError> {
        let answer = self.call(request.shard, request.operation()).await?.ok()?;
        Ok((request, answer))
    }

    async fn call(&self, shard: u16, operation: Operation<'_>) -> Result<Answer, ApiError> {
        let routes = self.state.routes(self.caller, 0).await?;
        let options = RequestOptions {
            consistency: Reads::Asked(self.consistency.clone()).on_wire(shard, Some(&routes)),
            ..self.options
        };
        self.caller.call_until(self.deadline, operation, options).await
    }

    /// Appends the line of an entry, after reading a value that was too long for its page. `false`: that string is gone.
    async fn write(
        &self,
        listed: &Listed<ReplyMeta>,
        has_values: bool,
        routes: &Routes,
        out: &mut Vec<u8>,
    ) -> Result<bool, ApiError> {
        let key = &listed.key[..];
        let mut read = None;
        if has_values && listed.kind.is_none() && listed.value.is_none() {
            let answer = self.call(listed.meta.shard, Operation::Get { key }).await?;
            match answer.status() {
                Some(Status::NotFound | Status::WrongType) => return Ok(false),
                Some(Status::ValueTooLarge) => {}
                _ => read = Some(answer.ok()?),
            }
        }
        let row = if let Some(reply) = read.as_ref().map(Answer::reply) {
            let content = Content::new(reply.body);
            Row::new(key, content, reply.options.expires_at_ms, &reply.meta, routes)
        } else {
            let meta = ReplyMeta {
                version: listed.version,
                ..listed.meta
            };
            let content = listed.value.as_deref().map_or_default(Content::new);
            let mut row = Row::new(key, content, listed.expires_at_ms, &meta, routes);
            row.kind = listed.kind.map(CollectionKind::name);
            let has_length = !has_values || (listed.kind.is_none() && listed.value.is_none());
            row.value_bytes = has_length.then_some(listed.len_bytes);
            row
        };
        row::append(out, &row);
        out.push(b'\n');
        Ok(true)
    }
}
