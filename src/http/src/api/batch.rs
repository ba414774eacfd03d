//! Several operations in one request. Those on the same key run in order, others concurrently. Nothing is atomic across operations.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Mutex;

use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use generation_client::Consistency;
use generation_proto::{Condition, Operation, RequestOptions, ShardSession};
use http::{StatusCode, header};
use serde::de::{DeserializeOwned, Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::body;
use super::idempotency::{self, IDEMPOTENCY_KEY, Keyed};
use super::params::{self, CONSISTENCY, Param, Query, SESSION_TOKEN, TIMEOUT};
use super::row::{self, Key, Row};
use crate::budget::Charge;
use crate::caller::Caller;
use crate::error::{ApiError, Outcome};
use crate::pipe::lock;
use crate::state::{AppState, Routes};

const MAX_OPERATIONS: usize = 1_000;

/// Keys of one batch that are in flight.
const CONCURRENCY: usize = 128;

pub(super) const PARAMS: &[Param] = &[CONSISTENCY, SESSION_TOKEN, TIMEOUT, IDEMPOTENCY_KEY];

/// The body of a batch.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Batch {
    #[serde(deserialize_with = "bounded::<_, _, MAX_OPERATIONS>")]
    #[schema(max_items = 1000)]
    operations: Vec<Item>,
}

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
struct Item {
    #[schema(inline)]
    op: Verb,
    /// The key as text.
    key: Option<String>,
    /// The key in base64, instead of `key`.
    key_b64: Option<String>,
    /// put: the value as text.
    value: Option<String>,
    /// put: the value in base64, instead of `value`.
    value_b64: Option<String>,
    /// put, touch: the time to live. Without it the entry does not expire.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// put: only if the key does not exist.
    if_absent: Option<bool>,
    /// put, delete: only if the entry has this version.
    if_version: Option<String>,
    /// incr: the amount to add; 1 by default.
    by: Option<i64>,
}

/// The results of a batch, in the order of its operations.
#[derive(Serialize, ToSchema)]
struct Results<'a> {
    results: Vec<ItemResult<'a>>,
}

/// The result of one operation.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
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

/// A validated operation.
struct Step {
    verb: Verb,
    key: Vec<u8>,
    value: Vec<u8>,
    delta: i64,
    shard: u16,
    options: RequestOptions,
}

/// A batch that is being executed.
struct Run<'a> {
    state: &'a AppState,
    caller: &'a Caller,
    deadline: Instant,
    /// The sessions that could not be opened, by shard and id.
    unopened: BTreeMap<(u16, u128), ApiError>,
    /// The bytes of the values read so far, and their share of the budget.
    values: Mutex<(usize, Vec<Charge>)>,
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
    let (consistency, caller) = (query.consistency()?, query.timed(caller)?);
    if params::condition(&parts.headers)? != Condition::None {
        return Err(ApiError::invalid(
            "a batch takes conditions in its operations, not in headers",
        ));
    }
    let keyed = Keyed::of(&parts.headers, caller.identity())?;
    let mut received = body::read(&state, &caller, &parts.headers, body).await?;
    let batch: Batch = parse(&std::mem::take(&mut received.bytes)).map_err(|error| {
        let error: String = error.to_string().chars().take(300).collect();
        ApiError::invalid(format!(
            "the body must be {{\"operations\": [{{\"op\": …, \"key\": …}}]}}: {error}"
        ))
    })?;
    let routes = state.routes(&caller, 0).await?;
    let validate = |(place, item): (usize, Item)| {
        item.validate(&consistency, &routes).map_err(|error| ApiError {
            message: format!("operations[{place}]: {}", error.message),
            ..error
        })
    };
    let steps: Result<Vec<Step>, _> = batch.operations.into_iter().enumerate().map(validate).collect();
    let mut steps = steps?;
    let mut run = Run {
        state: &state,
        caller: &caller,
        deadline: caller.deadline(),
        unopened: BTreeMap::new(),
        values: Mutex::default(),
    };
    if let Some(keyed) = keyed {
        run.claim(keyed, &mut steps, &routes).await?;
    }
    let answers = run.execute(&steps).await;
    let results = steps.iter().zip(&answers).map(|(step, answer)| {
        let answer = answer.as_ref().map_err(ApiError::clone);
        match answer.and_then(|answer| Row::of_reply(&step.key, &answer.reply(), step.options.ttl_ms, &routes)) {
            Ok(row) => ItemResult::Done(row),
            Err(error) => ItemResult::Failed(Failed {
                key: Key::new(&step.key),
                error,
            }),
        }
    });
    let mut json = Vec::new();
    row::append(
        &mut json,
        &Results {
            results: results.collect(),
        },
    );
    Ok(([(header::CONTENT_TYPE, "application/json")], json).into_response())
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

impl Item {
    fn validate(self, consistency: &Consistency, routes: &Routes) -> Result<Step, ApiError> {
        use Verb::{Delete, Get, Incr, Put, Touch};
        let fields: [(&str, bool, &[Verb]); 5] = [
            ("value", self.value.is_some() || self.value_b64.is_some(), &[Put]),
            ("ttl_ms", self.ttl_ms.is_some(), &[Put, Touch]),
            ("if_absent", self.if_absent.is_some(), &[Put]),
            ("if_version", self.if_version.is_some(), &[Put, Delete]),
            ("by", self.by.is_some(), &[Incr]),
        ];
        self.op.check(&fields)?;
        let key = binary("key", self.key, self.key_b64)?;
        params::check_key(&key)?;
        let shard = routes.slots.shard_of(&key);
        let mut options = RequestOptions {
            ttl_ms: self.ttl_ms.map(params::check_ttl).transpose()?,
            condition: match (self.if_absent.unwrap_or(false), self.if_version) {
                (true, Some(_)) => return Err(ApiError::invalid("give `if_absent` or `if_version`, not both")),
                (true, None) => Condition::IfAbsent,
                (false, Some(version)) => Condition::IfVersion(params::version("`if_version`", &version)?),
                (false, None) => Condition::None,
            },
            ..RequestOptions::default()
        };
        if self.op == Get {
            options.consistency = consistency.on_wire(shard, (0, 0));
        }
        Ok(Step {
            verb: self.op,
            key,
            value: match self.op {
                Put => binary("value", self.value, self.value_b64)?,
                _ => Vec::new(),
            },
            delta: self.by.unwrap_or(1),
            shard,
            options,
        })
    }
}

impl Step {
    fn operation(&self) -> Operation<'_> {
        let (key, value, delta) = (&self.key[..], &self.value[..], self.delta);
        match self.verb {
            Verb::Get => Operation::Get { key },
            Verb::Put => Operation::Put { key, value },
            Verb::Delete => Operation::Delete { key },
            Verb::Incr => Operation::Incr { key, delta },
            Verb::Touch => Operation::Touch { key },
        }
    }
}

type Answered = Result<crate::pipe::Answer, ApiError>;

impl Run<'_> {
    /// Claims the idempotency key and numbers the steps, unless they only read.
    async fn claim(&mut self, mut keyed: Keyed, steps: &mut [Step], routes: &Routes) -> Result<(), ApiError> {
        if steps.iter().all(|step| step.verb == Verb::Get) {
            return Ok(());
        }
        for (place, step) in steps.iter().enumerate() {
            match step.verb {
                Verb::Get => keyed.add_read(place, step.operation(), step.options),
                _ => keyed.add(step.operation(), step.options),
            }
        }
        let (caller, deadline, mut ids) = (self.caller, self.deadline, Vec::new());
        keyed.claim(caller, deadline, routes).await?;
        for (place, step) in steps.iter_mut().enumerate() {
            match step.verb {
                Verb::Get => keyed.number_read(place, &mut step.options),
                _ => ids.extend(keyed.number(step.shard, &mut step.options)),
            }
        }
        let open = |session: ShardSession| async move {
            let opened = idempotency::open(caller, deadline, session).await;
            opened.err().map(|error| ((session.shard, session.id), error))
        };
        let failures: Vec<_> = stream::iter(ids)
            .map(open)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await;
        self.unopened = failures.into_iter().flatten().collect();
        Ok(())
    }

    /// The answers, in the order of the steps.
    async fn execute(&self, steps: &[Step]) -> Vec<Answered> {
        let mut by_key: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
        for (place, step) in steps.iter().enumerate() {
            by_key.entry(&step.key).or_default().push(place);
        }
        let chains: Vec<_> = by_key.into_values().map(|places| self.chain(steps, places)).collect();
        let mut answers = stream::iter(chains).buffer_unordered(CONCURRENCY).concat().await;
        answers.sort_unstable_by_key(|(place, _)| *place);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    /// Executes the steps of one key. It stops after a write that may yet be executed or retried, so that they stay in order.
    async fn chain(&self, steps: &[Step], places: Vec<usize>) -> Vec<(usize, Answered)> {
        let (mut answers, mut is_broken) = (Vec::new(), false);
        for place in places {
            let step = &steps[place];
            let answer = if is_broken {
                Err(ApiError::unavailable(
                    "skipped",
                    "an earlier write to this key did not complete",
                ))
            } else {
                self.step(step).await
            };
            let error = answer.clone().and_then(crate::pipe::Answer::ok).err();
            let is_logged = step.verb != Verb::Get || step.options.session.is_some();
            is_broken |= is_logged && error.is_some_and(|error| error.state != Outcome::Rejected);
            answers.push((place, answer));
        }
        answers
    }

    async fn step(&self, step: &Step) -> Answered {
        if let Some(error) = step
            .options
            .session
            .and_then(|session| self.unopened.get(&(step.shard, session.id)))
        {
            return Err(error.clone());
        }
        if step.verb == Verb::Get {
            self.hold(0)?;
        }
        let (caller, options) = (self.caller, step.options);
        let answer = if step.verb == Verb::Get && options.session.is_some() {
            idempotency::read(caller, self.deadline, &step.key, options).await?
        } else {
            caller.call_until(self.deadline, step.operation(), options).await?
        };
        if step.verb == Verb::Get {
            self.hold(answer.reply().body.len())?;
        }
        Ok(answer)
    }

    /// Counts a value that the response will hold.
    fn hold(&self, len: usize) -> Result<(), ApiError> {
        let (limit, mut values) = (self.state.config().max_body_bytes, lock(&self.values));
        values.0 += len;
        if values.0 > limit {
            let message = format!("the batch reads more than {limit} bytes (`http.max_body`); get this key separately");
            return Err(ApiError::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "response_too_large",
                message,
            ));
        }
        values.1.push(self.state.budget(self.caller).try_charge(len)?);
        Ok(())
    }
}

/// Skips the byte order mark that Windows tools write.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json))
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
