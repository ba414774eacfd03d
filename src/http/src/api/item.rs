//! An item of a collection as JSON, for `GET /v1/items`, and for the files and the output of `generation kv`.

use std::borrow::Cow;

use generation_client::stream::{Consumer, Fields, Group, Id, MAX_NAME_LEN, Pending, Record, State};
use generation_client::{CollectionItem, CollectionKind as Kind};
use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use utoipa::ToSchema;

use super::batch::binary;
use super::params::quoted;
use super::row::text_or_base64;

/// One item of a collection. Which fields it has depends on the collection's type, and in a stream on `record`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CollectionItem)]
pub struct JsonItem {
    /// hash: the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    field_b64: Option<String>,
    /// hash: the field's value. list: the element.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    /// hash: when the field expires, in milliseconds since the Unix epoch, if it does.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// set, zset: the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    member_b64: Option<String>,
    /// zset: the score in decimal, `inf` or `-inf`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    score: Option<Box<RawValue>>,
    /// stream: what the item is, unless it is an entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(inline)]
    record: Option<RecordKind>,
    /// group, consumer, pending: the group's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    group_b64: Option<String>,
    /// consumer, pending: the consumer's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer_b64: Option<String>,
    /// entry, pending: the entry's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// entry: its fields, in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields: Option<Vec<Field>>,
    /// state: the highest id that the stream ever had. group: the last id that was delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_id: Option<String>,
    /// state: the highest id that was deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    max_deleted_id: Option<String>,
    /// state: how many entries the stream ever had.
    #[serde(skip_serializing_if = "Option::is_none")]
    entries_added: Option<u64>,
    /// group: how many entries the stream had up to `last_id`, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    entries_read: Option<u64>,
    /// consumer: when it last asked for entries, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    seen_at_ms: Option<u64>,
    /// consumer: when it last got some, if it ever did.
    #[serde(skip_serializing_if = "Option::is_none")]
    active_at_ms: Option<u64>,
    /// pending: when the entry was last delivered.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivered_at_ms: Option<u64>,
    /// pending: how often it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    deliveries: Option<u64>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum RecordKind {
    State,
    Group,
    Consumer,
    Pending,
}

/// A field of a stream's entry.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = StreamField)]
#[expect(clippy::struct_field_names, reason = "they are the names in JSON")]
struct Field {
    /// The field.
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    field_b64: Option<String>,
    /// Its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    /// That in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
}

impl JsonItem {
    /// Describes an item. `None` if a collection of this kind cannot have it.
    pub fn new(kind: Kind, item: &CollectionItem) -> Option<Self> {
        let mut json = Self::default();
        match kind {
            Kind::List => (json.value, json.value_b64) = encode(&item.value),
            Kind::Set => (json.member, json.member_b64) = encode(&item.name),
            Kind::Hash => {
                (json.field, json.field_b64) = encode(&item.name);
                (json.value, json.value_b64) = encode(&item.value);
                json.expires_at_ms = item.expires_at_ms;
            }
            Kind::SortedSet => {
                (json.member, json.member_b64) = encode(&item.name);
                json.score = Some(to_raw_value(&Self::score_text(item.score()?)).ok()?);
            }
            Kind::Stream => json.describe(item.record()?),
            _ => return None,
        }
        Some(json)
    }

    /// The shortest text that is read back as this score.
    pub fn score_text(score: f64) -> String {
        format!("{score:?}").trim_end_matches(".0").to_owned()
    }

    /// The item that it describes in a collection of this kind, or what is wrong with it.
    pub fn parse(mut self, kind: Kind) -> Result<CollectionItem, String> {
        let item = match kind {
            Kind::List => CollectionItem::element(take("value", &mut self.value, &mut self.value_b64)?),
            Kind::Set => CollectionItem::member(take("member", &mut self.member, &mut self.member_b64)?),
            Kind::Hash => CollectionItem::new(
                take("field", &mut self.field, &mut self.field_b64)?,
                take("value", &mut self.value, &mut self.value_b64)?,
            )
            .expiring(self.expires_at_ms.take()),
            Kind::SortedSet => {
                let score = required("score", &mut self.score)?;
                let text = score.get().trim_matches('"');
                let score = text.parse().ok().filter(|score: &f64| !score.is_nan());
                let score = score.ok_or_else(|| format!("`score` is {}, not a number", quoted(text)))?;
                CollectionItem::scored(take("member", &mut self.member, &mut self.member_b64)?, score)
            }
            _ => self.take_record()?,
        };
        let left = serde_json::to_value(&self).unwrap_or_default();
        match left.as_object().and_then(|left| left.keys().next()) {
            Some(name) => Err(format!("`{name}` does not go with this item of a {}", kind.name())),
            None => Ok(item),
        }
    }

    fn describe(&mut self, record: Record<'_>) {
        match record {
            Record::Entry(id, fields) => {
                let mut texts = fields.iter().map(encode);
                let pairs = std::iter::from_fn(|| texts.next().zip(texts.next()));
                let fields = pairs.map(|((field, field_b64), (value, value_b64))| Field {
                    field,
                    field_b64,
                    value,
                    value_b64,
                });
                (self.id, self.fields) = (Some(id.to_string()), Some(fields.collect()));
            }
            Record::State(state) => {
                (self.record, self.last_id) = (Some(RecordKind::State), Some(state.last_id.to_string()));
                self.max_deleted_id = Some(state.max_deleted_id.to_string());
                self.entries_added = Some(state.entries_added);
            }
            Record::Group(name, group) => {
                (self.record, (self.group, self.group_b64)) = (Some(RecordKind::Group), encode(name));
                (self.last_id, self.entries_read) = (Some(group.last_id.to_string()), group.entries_read);
            }
            Record::Consumer(group, name, times) => {
                (self.record, (self.group, self.group_b64)) = (Some(RecordKind::Consumer), encode(group));
                (self.consumer, self.consumer_b64) = encode(name);
                self.seen_at_ms = Some(times.seen_at_ms);
                self.active_at_ms = Some(times.active_at_ms).filter(|at_ms| *at_ms != 0);
            }
            Record::Pending(group, id, pending) => {
                (self.record, (self.group, self.group_b64)) = (Some(RecordKind::Pending), encode(group));
                (self.id, (self.consumer, self.consumer_b64)) = (Some(id.to_string()), encode(pending.consumer));
                (self.delivered_at_ms, self.deliveries) = (Some(pending.delivered_at_ms), Some(pending.deliveries));
            }
        }
    }

    fn take_record(&mut self) -> Result<CollectionItem, String> {
        let Some(kind) = self.record.take() else {
            let mut fields = Vec::new();
            for mut pair in required("fields", &mut self.fields)? {
                Fields::put(&mut fields, &take("field", &mut pair.field, &mut pair.field_b64)?);
                Fields::put(&mut fields, &take("value", &mut pair.value, &mut pair.value_b64)?);
            }
            let entry = CollectionItem::from(Record::Entry(take_id("id", &mut self.id)?, Fields(&fields)));
            entry
                .record()
                .ok_or("an entry has an id above 0-0, and at least one field")?;
            return Ok(entry);
        };
        let mut group = || take_name("group", &mut self.group, &mut self.group_b64);
        let mut consumer = || take_name("consumer", &mut self.consumer, &mut self.consumer_b64);
        Ok(match kind {
            RecordKind::State => Record::State(State {
                last_id: take_id("last_id", &mut self.last_id)?,
                max_deleted_id: take_id("max_deleted_id", &mut self.max_deleted_id)?,
                entries_added: required("entries_added", &mut self.entries_added)?,
            })
            .into(),
            RecordKind::Group => {
                let last_id = take_id("last_id", &mut self.last_id)?;
                let entries_read = self.entries_read.take();
                Record::Group(&group()?, Group { last_id, entries_read }).into()
            }
            RecordKind::Consumer => {
                let times = Consumer {
                    seen_at_ms: required("seen_at_ms", &mut self.seen_at_ms)?,
                    active_at_ms: self.active_at_ms.take().unwrap_or(0),
                };
                Record::Consumer(&group()?, &consumer()?, times).into()
            }
            RecordKind::Pending => {
                let pending = Pending {
                    consumer: &consumer()?,
                    delivered_at_ms: required("delivered_at_ms", &mut self.delivered_at_ms)?,
                    deliveries: required("deliveries", &mut self.deliveries)?,
                };
                Record::Pending(&group()?, take_id("id", &mut self.id)?, pending).into()
            }
        })
    }
}

fn encode(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let (text, encoded) = text_or_base64(bytes);
    (text.map(Cow::into_owned), encoded)
}

fn required<T>(name: &str, field: &mut Option<T>) -> Result<T, String> {
    field.take().ok_or_else(|| format!("`{name}` is missing"))
}

fn take(name: &str, text: &mut Option<String>, encoded: &mut Option<String>) -> Result<Vec<u8>, String> {
    binary(name, text.take(), encoded.take()).map_err(|error| error.message)
}

fn take_name(name: &str, text: &mut Option<String>, encoded: &mut Option<String>) -> Result<Vec<u8>, String> {
    let bytes = Some(take(name, text, encoded)?).filter(|bytes| bytes.len() <= MAX_NAME_LEN);
    bytes.ok_or_else(|| format!("`{name}` is longer than {MAX_NAME_LEN} bytes"))
}

fn take_id(name: &str, field: &mut Option<String>) -> Result<Id, String> {
    let text = required(name, field)?;
    text.parse()
        .map_err(|_| format!("`{name}` is {}; expected an id such as 1700000000000-0", quoted(&text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(kind: Kind, json: &str) -> Result<CollectionItem, String> {
        serde_json::from_str::<JsonItem>(json)
            .map_err(|error| error.to_string())?
            .parse(kind)
    }

    #[test]
    fn every_item_is_written_as_it_was_read() {
        for (kind, json) in [
            (Kind::List, r#"{"value_b64":"/wA="}"#),
            (Kind::Set, r#"{"member":""}"#),
            (Kind::Hash, r#"{"field":"a","value":"b","expires_at_ms":7}"#),
            (Kind::Hash, r#"{"field_b64":"/w==","value":"ä"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"100"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"-inf"}"#),
            (Kind::SortedSet, r#"{"member":"a","score":"2.2250738585072014e-308"}"#),
            (
                Kind::Stream,
                r#"{"id":"5-18446744073709551615","fields":[{"field":"f","value":"1"},{"field":"f","value_b64":"/w=="}]}"#,
            ),
            (
                Kind::Stream,
                r#"{"record":"state","last_id":"5-1","max_deleted_id":"2-0","entries_added":9}"#,
            ),
            (Kind::Stream, r#"{"record":"group","group":"g","last_id":"0-0"}"#),
            (
                Kind::Stream,
                r#"{"record":"consumer","group":"g","consumer":"c","seen_at_ms":7,"active_at_ms":6}"#,
            ),
            (
                Kind::Stream,
                r#"{"record":"pending","group":"g","consumer":"c","id":"5-1","delivered_at_ms":6,"deliveries":2}"#,
            ),
        ] {
            let item = JsonItem::new(kind, &parse(kind, json).unwrap());
            assert_eq!(serde_json::to_string(&item).unwrap(), json);
        }
        let number = parse(Kind::SortedSet, r#"{"member":"a","score":0.1}"#);
        assert_eq!(number.unwrap().score(), Some(0.1));
    }

    #[test]
    fn a_mistake_is_named() {
        for (kind, json, part) in [
            (Kind::Set, r#"{"member":"a","score":1}"#, "`score` does not go"),
            (Kind::Hash, r#"{"field":"a"}"#, "`value`"),
            (Kind::SortedSet, r#"{"member":"a","score":"NaN"}"#, "not a number"),
            (Kind::Stream, r#"{"id":"1-1","fields":[]}"#, "at least one field"),
            (
                Kind::Stream,
                r#"{"record":"group","group":"g","last_id":"$"}"#,
                "expected an id",
            ),
            (Kind::List, r#"{"element":"a"}"#, "unknown field"),
        ] {
            let error = parse(kind, json).unwrap_err();
            assert!(error.contains(part), "{json}: {error}");
        }
    }
}
