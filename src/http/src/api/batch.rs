//! Several operations in one request. Those on the same key run in order, others concurrently. Nothing is atomic across operations.
//!
//! This module reads the body and writes the response. Each operation becomes a [step], and a [run] sends the steps to the node, in
//! [groups](group) where it can.

mod group;
mod run;
mod step;
mod values;

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use generation_client::Condition as Test;
use generation_proto::RequestOptions;
use http::header;
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use self::run::Run;
use self::step::{Answered, Step};
use self::values::Values;
use super::body;
use super::conditions::Preconditions;
use super::idempotency::{IDEMPOTENCY_KEY, Keyed};
use super::options::Options;
use super::params::{self, CONSISTENCY, DATABASE, Param, Query, SESSION_TOKEN, TIMEOUT};
use super::row::{self, Key, Row};
use crate::caller::Caller;
use crate::error::ApiError;
use crate::state::{AppState, Routes};

const MAX_OPERATIONS: usize = 1_000;

/// The longest body whose memory the steps share, in bytes. A longer one is freed before they run, because they may need little of it.
const SHARED_BODY_BYTES: usize = 1 << 20;

/// The usual length of a result beside its key and value, in bytes.
const RESULT_BYTES: usize = 176;

pub(super) const PARAMS: &[Param] = &[DATABASE, CONSISTENCY, SESSION_TOKEN, TIMEOUT, IDEMPOTENCY_KEY];

/// The body of a batch.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    #[serde(borrow, deserialize_with = "bounded::<_, _, MAX_OPERATIONS>")]
    #[schema(max_items = 1000)]
    operations: Vec<Item<'a>>,
}

/// A string that is borrowed from the body, unless it has an escape.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verb {
    Get,
    Put,
    Delete,
    Incr,
    Touch,
}

/// One operation. A field that does not go with `op` is refused.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Operation, examples(json!({"op": "put", "key": "greeting", "value": "hello", "ttl_ms": 60000})))]
struct Item<'a> {
    #[schema(inline)]
    op: Verb,
    /// The key as text.
    #[serde(borrow)]
    #[schema(value_type = Option<String>)]
    key: Option<Text<'a>>,
    /// The key in base64, instead of `key`.
    key_b64: Option<String>,
    /// put: the value as text.
    #[serde(borrow)]
    #[schema(value_type = Option<String>)]
    value: Option<Text<'a>>,
    /// put: the value in base64, instead of `value`.
    value_b64: Option<String>,
    /// put, touch: the time to live; without it the entry does not expire. incr: that of a counter which it creates.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// The expiry in milliseconds since the Unix epoch, instead of `ttl_ms`.
    expires_at_ms: Option<u64>,
    /// put: keep the entry's expiry and pin, instead of `ttl_ms`.
    keep_ttl: Option<bool>,
    /// put with an expiry: never evict the entry.
    pin: Option<bool>,
    /// A write: return the value from before it.
    previous: Option<bool>,
    /// put, incr: only if the key does not exist.
    if_absent: Option<bool>,
    /// put, incr: only if the key exists.
    if_present: Option<bool>,
    /// A write: only if the entry has this version.
    if_version: Option<String>,
    /// A write: only if the entry has this value.
    if_value: Option<String>,
    /// That value in base64, instead of `if_value`.
    if_value_b64: Option<String>,
    /// incr: the amount to add; 1 by default.
    by: Option<i64>,
    /// incr: the smallest result allowed.
    min: Option<i64>,
    /// incr: the largest result allowed.
    max: Option<i64>,
}

/// The results of a batch, in the order of its operations.
#[derive(ToSchema)]
#[expect(dead_code, reason = "the type only describes a body")]
struct Results<'a> {
    results: Vec<ItemResult<'a>>,
}

/// The result of one operation.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "the type only describes a body")]
enum ItemResult<'a> {
    Done(Row<'a>),
    Failed(Failed<'a>),
}

/// An operation that failed.
#[derive(Serialize, ToSchema)]
struct Failed<'a> {
    #[serde(flatten)]
    #[schema(inline)]
    key: Key<'a>,
    error: ApiError,
}

/// Execute up to 1,000 operations.
///
/// Operations on the same key run in order. The batch is not atomic: each operation has its own result or error.
#[utoipa::path(post, path = "/v1/batch", request_body = Batch, responses(
    (status = 200, description = "One result for each operation.", body = Results),
))]
pub(super) async fn batch(
    State(state): State<AppState>,
    caller: Caller,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let query = Query::parse(&parts.uri, PARAMS)?;
    let consistency = query.reads(&caller)?;
    let caller = query.timed(caller)?;
    let options = query.options()?;
    if Preconditions::are_given(&parts.headers) {
        return Err(ApiError::invalid(
            "a batch takes conditions in its operations, not in headers",
        ));
    }
    let keyed = Keyed::of(&parts.headers, caller.identity())?;
    let mut received = body::read(&state, &caller, &parts.headers, body).await?;
    let json = Bytes::from(std::mem::take(&mut received.bytes));
    let batch: Batch<'_> = parse(&json).map_err(|error| {
        let error: String = error.to_string().chars().take(300).collect();
        ApiError::invalid(format!(
            "the body must be {{\"operations\": [{{\"op\": …, \"key\": …}}]}}: {error}"
        ))
    })?;
    let routes = state.routes(&caller, 0).await?;
    let placement = caller.routing().placement;
    let shard_of = |key: &[u8]| routes.slots.shard_of_slot(placement.slot_of(options.database, key));
    let mut steps = Vec::with_capacity(batch.operations.len());
    for (place, item) in batch.operations.into_iter().enumerate() {
        let step = item.validate(&json, options, (&consistency, &routes), shard_of);
        steps.push(step.map_err(|error| ApiError {
            message: format!("operations[{place}]: {}", error.message),
            ..error
        })?);
    }
    drop(json);
    let run = Run::new(&caller);
    let is_keyed = keyed.is_some();
    if let Some(keyed) = keyed {
        run.claim(keyed, &mut steps, &routes).await?;
    }
    let mut values = Values::new(state.budget(&caller), state.config().max_body_bytes);
    let answers = run.execute(&steps, &mut values).await;
    let json = encode_results(&steps, answers, &routes, is_keyed);
    Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
}

/// The JSON of [`Results`]. Each result is written as soon as it is made, so that only one is in memory.
fn encode_results(steps: &[Step], answers: Vec<Answered>, routes: &Routes, is_keyed: bool) -> Vec<u8> {
    let keys_bytes: usize = steps.iter().map(|step| step.key.len() + RESULT_BYTES).sum();
    let values_bytes: usize = answers.iter().flatten().map(|done| done.body.len()).sum();
    let mut json = Vec::with_capacity(keys_bytes + values_bytes);
    json.extend_from_slice(b"{\"results\":[");
    for (place, (step, answer)) in steps.iter().zip(answers).enumerate() {
        if place > 0 {
            json.push(b',');
        }
        if let Err(error) = answer.and_then(|done| step.append_result(&mut json, &done, routes)) {
            let key = Key::new(&step.key);
            let error = if is_keyed { error.under_key() } else { error };
            row::append(&mut json, &Failed { key, error });
        }
    }
    json.extend_from_slice(b"]}");
    json
}

impl Verb {
    /// Refuses a field that is set and does not go with this verb. Each is a name, whether it is set, and the verbs that take it.
    pub(super) fn check(self, fields: &[(&str, bool, &[Self])]) -> Result<(), ApiError> {
        match fields
            .iter()
            .find(|(_, is_set, verbs)| *is_set && !verbs.contains(&self))
        {
            Some((name, ..)) => Err(ApiError::invalid(format!("`{name}` does not go with this `op`"))),
            None => Ok(()),
        }
    }
}

impl Item<'_> {
    /// `json` is the body that it was read from, and `options` are those of the whole batch.
    fn validate(
        mut self,
        json: &Bytes,
        options: RequestOptions,
        (consistency, routes): (&params::Reads, &Routes),
        shard_of: impl Fn(&[u8]) -> u16,
    ) -> Result<Step, ApiError> {
        use Verb::{Delete, Get, Incr, Put, Touch};
        const WRITES: &[Verb] = &[Put, Delete, Incr, Touch];
        self.op.check(&[
            ("value", self.value.is_some() || self.value_b64.is_some(), &[Put]),
            ("ttl_ms", self.ttl_ms.is_some(), &[Put, Incr, Touch]),
            ("expires_at_ms", self.expires_at_ms.is_some(), &[Put, Incr, Touch]),
            ("keep_ttl", self.keep_ttl.is_some(), &[Put]),
            ("pin", self.pin.is_some(), &[Put]),
            ("previous", self.previous.is_some(), WRITES),
            ("if_absent", self.if_absent.is_some(), &[Put, Incr]),
            ("if_present", self.if_present.is_some(), &[Put, Incr]),
            ("if_version", self.if_version.is_some(), WRITES),
            (
                "if_value",
                self.if_value.is_some() || self.if_value_b64.is_some(),
                WRITES,
            ),
            ("by", self.by.is_some(), &[Incr]),
            ("min", self.min.is_some(), &[Incr]),
            ("max", self.max.is_some(), &[Incr]),
        ])?;
        let condition = self.condition()?;
        let key = field_of(json, "key", self.key, self.key_b64)?;
        params::check_key(&key)?;
        let shard = shard_of(&key);
        let mut step = Step {
            verb: self.op,
            shard,
            has_one_copy: routes.has_one_copy(shard),
            key,
            value: match self.op {
                Put => field_of(json, "value", self.value, self.value_b64)?,
                _ => Bytes::new(),
            },
            delta: self.by.unwrap_or(1),
            options,
            extended: None,
        };
        if self.op == Get {
            step.options.consistency = consistency.on_wire(step.shard, Some(routes));
        }
        let wanted = Options {
            ttl_ms: self.ttl_ms.map(params::check_ttl).transpose()?,
            expires_at_ms: self.expires_at_ms,
            keep_ttl: self.keep_ttl == Some(true),
            pin: self.pin == Some(true),
            previous: self.previous == Some(true),
            min: self.min,
            max: self.max,
        };
        step.apply(&wanted, condition)?;
        Ok(step)
    }

    fn condition(&mut self) -> Result<Option<Test>, ApiError> {
        // A get reports the version 0 for an absent key.
        let version = self.if_version.take().map(|version| match &*version {
            "0" => Ok(Test::Absent),
            version => params::version("`if_version`", version).map(Test::version),
        });
        let value = match (self.if_value.take(), self.if_value_b64.take()) {
            (None, None) => None,
            (text, encoded) => Some(binary("if_value", text, encoded)?),
        };
        let conditions = [
            (self.if_absent == Some(true)).then_some(Test::Absent),
            (self.if_present == Some(true)).then_some(Test::Present),
            version.transpose()?,
            value.map(Test::value),
        ];
        let mut given = conditions.into_iter().flatten();
        match (given.next(), given.next()) {
            (condition, None) => Ok(condition),
            _ => Err(ApiError::invalid(
                "give only one of `if_absent`, `if_present`, `if_version` and `if_value`",
            )),
        }
    }
}

/// Skips the byte order mark that Windows tools write.
pub(super) fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    // One check of the whole text is quicker than one of each string.
    let json = str::from_utf8(json).map_err(serde_json::Error::custom)?;
    serde_json::from_str(json.strip_prefix('\u{feff}').unwrap_or(json))
}

/// A [`binary`] field of the body `json`, without a copy where that is possible.
fn field_of(json: &Bytes, name: &str, text: Option<Text<'_>>, encoded: Option<String>) -> Result<Bytes, ApiError> {
    match (text.map(|text| text.0), encoded) {
        (Some(Cow::Borrowed(text)), None) if json.len() <= SHARED_BODY_BYTES => Ok(json.slice_ref(text.as_bytes())),
        (text, encoded) => binary(name, text.map(Cow::into_owned), encoded).map(Bytes::from),
    }
}

/// A field that is given as text or, under `NAME_b64`, in base64.
pub(super) fn binary(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Vec<u8>, ApiError> {
    match (text, encoded) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(encoded)) => params::from_base64(&format!("{name}_b64"), encoded.as_bytes()),
        _ => Err(ApiError::invalid(format!("give one of `{name}` and `{name}_b64`"))),
    }
}

/// Stops at the first operation too many, before a long list takes memory.
pub(super) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T>(usize, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of operations")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut items = Vec::new();
            while let Some(item) = list.next_element()? {
                if items.len() == self.0 {
                    return Err(A::Error::custom(format!("more than {} operations", self.0)));
                }
                items.push(item);
            }
            Ok(items)
        }
    }

    deserializer.deserialize_seq(Items(MAX, PhantomData))
}
