//! A transaction and its results as JSON, for `POST /v1/txn` and `generation kv txn`.

use generation_client::{Condition, Op, OpResult, Relation, Transaction, TransactionReply};
use generation_proto::limits::MAX_TXN_STEPS;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::batch::{Verb, binary, bounded, parse};
use super::options::Options;
use super::params;
use super::row::{Content, Key, Previous};
use crate::error::ApiError;

/// If all comparisons hold, the operations of `then` run, and otherwise those of `else`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Transaction, examples(json!({
    "compare": [{"key": "{shop}:order:7", "exists": false}],
    "then": [{"op": "incr", "key": "{shop}:orders"}, {"op": "put", "key": "{shop}:order:7", "value": "placed"}],
    "else": [{"op": "get", "key": "{shop}:order:7"}]
})))]
pub(super) struct Document {
    #[serde(default, deserialize_with = "bounded::<_, _, MAX_TXN_STEPS>")]
    #[schema(max_items = 1024)]
    compare: Vec<Comparison>,
    #[serde(default, deserialize_with = "bounded::<_, _, MAX_TXN_STEPS>")]
    #[schema(max_items = 1024)]
    then: Vec<Step>,
    #[serde(default, rename = "else", deserialize_with = "bounded::<_, _, MAX_TXN_STEPS>")]
    #[schema(max_items = 1024)]
    otherwise: Vec<Step>,
}

/// A condition on one key: one of `exists`, `version` and `value`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Comparison {
    /// The key as text.
    key: Option<String>,
    /// The key in base64, instead of `key`.
    key_b64: Option<String>,
    /// Whether the key must exist.
    exists: Option<bool>,
    /// A version in decimal. That of an absent key is "0".
    version: Option<String>,
    /// A value as text, compared byte by byte. Only `not_equal` holds for an absent key.
    value: Option<String>,
    /// A value in base64, instead of `value`.
    value_b64: Option<String>,
    /// How the entry's version or value must relate to the given one; `equal` by default.
    #[schema(inline)]
    is: Option<Is>,
}

#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Is {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// One operation of a transaction. A field that does not go with `op` is refused.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = TransactionOperation)]
struct Step {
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
    /// put, touch: the time to live. incr: that of a counter which it creates.
    #[schema(minimum = 1)]
    ttl_ms: Option<u64>,
    /// The expiry in milliseconds since the Unix epoch, instead of `ttl_ms`.
    expires_at_ms: Option<u64>,
    /// put: keep the entry's expiry and pin, instead of `ttl_ms`.
    keep_ttl: Option<bool>,
    /// put with an expiry: never evict the entry.
    pin: Option<bool>,
    /// Return the value from before the operation.
    previous: Option<bool>,
    /// incr: the amount to add; 1 by default.
    by: Option<i64>,
    /// incr: a smaller result aborts the transaction.
    min: Option<i64>,
    /// incr: a larger result aborts the transaction.
    max: Option<i64>,
}

/// What a transaction did.
#[derive(Debug, Serialize, ToSchema)]
pub struct TransactionResults<'a> {
    /// Whether all comparisons held, so that `then` ran and not `else`.
    succeeded: bool,
    /// One result for each operation that ran.
    results: Vec<StepResult<'a>>,
    /// The results lack their values: this answers a retry, and the first reply was too long to be kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    values_omitted: Option<bool>,
    /// The keys' shard.
    shard: u16,
    /// The shard's log index that the result reflects.
    index: String,
    /// For later reads with `consistency=session`.
    session_token: String,
}

/// A key's state after one operation.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TransactionResult)]
struct StepResult<'a> {
    #[serde(flatten)]
    #[schema(inline)]
    key: Key<'a>,
    /// False for a get, delete or touch of an absent key.
    found: bool,
    #[serde(flatten)]
    #[schema(inline)]
    content: Content<'a>,
    /// The entry's version; "0" if there is none.
    version: String,
    /// The remaining time to live.
    ttl_ms: Option<u64>,
    /// The expiry, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// True if the entry is pinned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pinned: Option<bool>,
    #[serde(flatten)]
    #[schema(inline)]
    previous: Previous<'a>,
}

/// Reads a transaction from JSON. An error names the place of the mistake.
pub fn parse_transaction(json: &[u8]) -> Result<Transaction, ApiError> {
    let document: Document = parse(json).map_err(|error| {
        let error: String = error.to_string().chars().take(300).collect();
        ApiError::invalid(format!(
            "a transaction is {{\"compare\": […], \"then\": […], \"else\": […]}}: {error}"
        ))
    })?;
    let at = |list: &str, place: usize, error: ApiError| ApiError {
        message: format!("{list}[{place}]: {}", error.message),
        ..error
    };
    let mut transaction = Transaction::new();
    for (place, comparison) in document.compare.into_iter().enumerate() {
        let (key, condition) = comparison.validate().map_err(|error| at("compare", place, error))?;
        transaction = transaction.when(key, condition);
    }
    for (place, step) in document.then.into_iter().enumerate() {
        transaction = transaction.then(step.validate().map_err(|error| at("then", place, error))?);
    }
    for (place, step) in document.otherwise.into_iter().enumerate() {
        transaction = transaction.otherwise(step.validate().map_err(|error| at("else", place, error))?);
    }
    Ok(transaction)
}

impl Comparison {
    fn validate(self) -> Result<(Vec<u8>, Condition), ApiError> {
        let key = binary("key", self.key, self.key_b64)?;
        params::check_key(&key)?;
        let relation = match self.is {
            None | Some(Is::Equal) => Relation::Equal,
            Some(Is::NotEqual) => Relation::NotEqual,
            Some(Is::Less) => Relation::Less,
            Some(Is::Greater) => Relation::Greater,
        };
        let condition = match (
            self.exists,
            self.version,
            self.value.is_some() || self.value_b64.is_some(),
        ) {
            (Some(_), ..) if self.is.is_some() => return Err(ApiError::invalid("`is` does not go with `exists`")),
            (Some(true), None, false) => Condition::Present,
            (Some(false), None, false) => Condition::Absent,
            (None, Some(version), false) if version == "0" => Condition::Version(relation, 0),
            (None, Some(version), false) => Condition::Version(relation, params::version("`version`", &version)?),
            (None, None, true) => Condition::Value(relation, binary("value", self.value, self.value_b64)?),
            _ => return Err(ApiError::invalid("give one of `exists`, `version` and `value`")),
        };
        Ok((key, condition))
    }
}

impl Step {
    fn validate(self) -> Result<Op, ApiError> {
        use Verb::{Delete, Get, Incr, Put, Touch};
        let fields: [(&str, bool, &[Verb]); 9] = [
            ("value", self.value.is_some() || self.value_b64.is_some(), &[Put]),
            ("ttl_ms", self.ttl_ms.is_some(), &[Put, Incr, Touch]),
            ("expires_at_ms", self.expires_at_ms.is_some(), &[Put, Incr, Touch]),
            ("keep_ttl", self.keep_ttl.is_some(), &[Put]),
            ("pin", self.pin.is_some(), &[Put]),
            ("previous", self.previous.is_some(), &[Put, Delete, Incr, Touch]),
            ("by", self.by.is_some(), &[Incr]),
            ("min", self.min.is_some(), &[Incr]),
            ("max", self.max.is_some(), &[Incr]),
        ];
        self.op.check(&fields)?;
        let key = binary("key", self.key, self.key_b64)?;
        params::check_key(&key)?;
        let options = Options {
            ttl_ms: self.ttl_ms.map(params::check_ttl).transpose()?,
            expires_at_ms: self.expires_at_ms,
            keep_ttl: self.keep_ttl == Some(true),
            pin: self.pin == Some(true),
            previous: self.previous == Some(true),
            min: self.min,
            max: self.max,
        };
        options.apply(match self.op {
            Get => Op::get(key),
            Put => Op::put(key, binary("value", self.value, self.value_b64)?),
            Delete => Op::delete(key),
            Incr => Op::incr(key, self.by.unwrap_or(1)),
            Touch => Op::touch(key),
        })
    }
}

impl<'a> TransactionResults<'a> {
    /// Describes the reply to `transaction`.
    pub fn new(transaction: &'a Transaction, reply: &'a TransactionReply) -> Self {
        let results = transaction.operations(reply.succeeded).iter().zip(&reply.results);
        Self {
            succeeded: reply.succeeded,
            results: results.map(|(op, result)| StepResult::new(op, result)).collect(),
            values_omitted: reply.values_omitted.then_some(true),
            shard: reply.meta.shard,
            index: reply.meta.index.to_string(),
            session_token: reply.meta.token().to_string(),
        }
    }
}

impl<'a> StepResult<'a> {
    fn new(op: &'a Op, result: &'a OpResult) -> Self {
        Self {
            key: Key::new(op.key()),
            found: result.found,
            content: Content::of_result(op, result),
            version: result.version.to_string(),
            ttl_ms: result.ttl.map(|ttl| ttl.as_millis() as u64),
            expires_at_ms: result.expires_at_ms,
            pinned: result.pinned.then_some(true),
            previous: Previous::of_result(op, result),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_becomes_the_transaction_that_it_describes() {
        let json = "\u{feff}{\"compare\": [{\"key\": \"a\", \"version\": \"0\", \"is\": \"greater\"}],\r\n\
            \"else\": [{\"op\": \"incr\", \"key_b64\": \"YQ==\", \"max\": 5}]}";
        let expected = Transaction::new()
            .when("a", Condition::Version(Relation::Greater, 0))
            .otherwise(Op::incr("a", 1).at_most(5));
        assert_eq!(parse_transaction(json.as_bytes()).unwrap(), expected);
    }

    #[test]
    fn a_mistake_is_named_with_its_place() {
        for (json, part) in [
            (r#"{"compare": [{"key": "a"}]}"#, "compare[0]: give one of"),
            (
                r#"{"compare": [{"key": "a", "exists": true, "value": ""}]}"#,
                "compare[0]: give one of",
            ),
            (
                r#"{"then": [{"op": "get", "key": "a"}, {"op": "put", "key": "a"}]}"#,
                "then[1]: give one of `value`",
            ),
            (
                r#"{"else": [{"op": "delete", "key": "a", "ttl_ms": 5}]}"#,
                "else[0]: `ttl_ms` does not go",
            ),
            (
                r#"{"then": [{"op": "touch", "key": "a", "expires_at_ms": 1800000000}]}"#,
                "not seconds",
            ),
            (r#"{"success": []}"#, "unknown field `success`"),
        ] {
            let error = parse_transaction(json.as_bytes()).unwrap_err();
            assert!(error.message.contains(part), "{json}: {error}");
        }
    }
}
