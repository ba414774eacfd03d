//! Reads entries from NDJSON: one JSON object per line. A collection may take several lines, and is stored only if all are valid.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, BufRead as _, Read as _};

use generation_client::{CollectionItem, CollectionKind};
use generation_http::JsonItem;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::encoding::{Text, malformed};
use super::{BadLine, Batch, Collected, Expiry, MAX_RECORD_LEN, Options, Step, decode_base64, excerpt};

/// Reads line by line. A line longer than [`MAX_RECORD_LEN`] is reported and skipped.
pub(super) struct NdjsonReader<'a> {
    text: Text<'a>,
    buffer: Vec<u8>,
    /// Lines read so far.
    line: u64,
    first_line: u64,
    ignored: Vec<String>,
    /// The collection whose next line is due.
    open: Option<Open>,
    /// The line in the buffer has ended a collection early, and is read again.
    is_held: bool,
}

/// A collection, as far as it has been read.
struct Open {
    line: u64,
    key: Vec<u8>,
    expiry: Option<Expiry>,
    items: Collected,
}

impl Open {
    fn is_continued_by(&self, part: &Part) -> bool {
        (&part.key, part.kind, part.offset) == (&self.key, self.items.kind, self.items.count)
    }
}

/// One line of a collection.
struct Part {
    key: Vec<u8>,
    kind: CollectionKind,
    /// The items of the earlier lines.
    offset: u64,
    has_more: bool,
    expiry: Option<Expiry>,
    items: Vec<CollectionItem>,
}

/// The fields of a line. The last group is printed by `kv entries --json` and `kv get --json`, whose output can be imported.
/// An unknown field is an error, because a misspelt `ttl_ms` must not turn into an entry that never expires.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    #[serde(borrow)]
    key: Option<Str<'a>>,
    #[serde(borrow)]
    key_b64: Option<Str<'a>>,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    #[serde(borrow)]
    value_b64: Option<Str<'a>>,
    #[serde(borrow)]
    ttl_ms: Option<&'a RawValue>,
    #[serde(borrow)]
    expires_at_ms: Option<&'a RawValue>,
    #[serde(borrow, rename = "type")]
    kind: Option<Str<'a>>,
    items: Option<Vec<JsonItem>>,
    offset: Option<u64>,
    more: Option<bool>,
    found: Option<bool>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "shard")]
    _shard: Option<IgnoredAny>,
    #[serde(rename = "index")]
    _index: Option<IgnoredAny>,
    #[serde(rename = "consistency")]
    _consistency: Option<IgnoredAny>,
    #[serde(rename = "session_token")]
    _session_token: Option<IgnoredAny>,
}

/// A string that is borrowed from the line unless it holds escapes.
#[derive(Deserialize)]
struct Str<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> NdjsonReader<'a> {
    pub(super) fn new(text: Text<'a>, options: &Options) -> Self {
        Self {
            text,
            buffer: Vec::new(),
            line: 0,
            first_line: options.first_line,
            ignored: options.ignored.clone(),
            open: None,
            is_held: false,
        }
    }

    pub(super) fn next_line(&self) -> u64 {
        self.open
            .as_ref()
            .map_or(self.line + u64::from(!self.is_held), |open| open.line)
    }

    pub(super) fn read(&mut self, batch: &mut Batch) -> io::Result<Step> {
        loop {
            let has_line = std::mem::take(&mut self.is_held) || self.advance()?;
            let parsed = has_line.then(|| self.parse(batch));
            let continues = |open: &Open| matches!(&parsed, Some(Ok(Some(part))) if open.is_continued_by(part));
            if let Some(open) = self.open.take_if(|open| !continues(open)) {
                self.is_held = has_line;
                let reason = format!(
                    "the collection that begins here lacks a valid line with \"offset\":{}; none of it was stored",
                    open.items.count
                );
                return Ok(Step::Bad(BadLine {
                    line: open.line,
                    reason,
                }));
            }
            let (line, pushed) = match parsed {
                None => return Ok(Step::End),
                Some(Ok(Some(part))) if part.offset > 0 && self.open.is_none() => {
                    let reason = "the line continues a collection whose earlier lines are missing or bad";
                    (self.line, Err(reason.to_owned()))
                }
                Some(Ok(Some(part))) => match self.add(part)? {
                    Some(whole) => (
                        whole.line,
                        batch.push_collection(whole.line, &whole.key, whole.items, whole.expiry),
                    ),
                    None => continue,
                },
                Some(result) => (self.line, result.map(drop)),
            };
            return Ok(match pushed {
                Ok(()) => Step::Pushed,
                Err(reason) => Step::Bad(BadLine { line, reason }),
            });
        }
    }

    /// Reads the next line that is wanted and not blank. Returns whether there is one. The buffer is empty for one that is too long.
    fn advance(&mut self) -> io::Result<bool> {
        loop {
            self.buffer.clear();
            let input = &mut self.text.input;
            let read = input.take(MAX_RECORD_LEN as u64).read_until(b'\n', &mut self.buffer)?;
            if read == 0 {
                return Ok(false);
            }
            let too_long = read == MAX_RECORD_LEN && self.buffer.last() != Some(&b'\n');
            if too_long {
                input.skip_until(b'\n')?;
                self.buffer = Vec::new();
            }
            self.line += 1;
            if self.line >= self.first_line && (too_long || !self.buffer.trim_ascii().is_empty()) {
                return Ok(true);
            }
        }
    }

    /// Adds a line to the open collection, or opens one. Returns the collection after its last line.
    fn add(&mut self, part: Part) -> io::Result<Option<Open>> {
        let open = self.open.get_or_insert_with(|| Open {
            line: self.line,
            key: part.key,
            expiry: part.expiry,
            items: Collected::new(part.kind),
        });
        let pushed = part.items.into_iter().try_for_each(|item| open.items.push(item));
        pushed.map_err(|failure| io::Error::other(failure.message))?;
        Ok(self.open.take_if(|_| !part.has_more))
    }

    /// Parses the line in the buffer. A string is appended to `batch`, unless it interrupts a collection.
    fn parse(&self, batch: &mut Batch) -> Result<Option<Part>, String> {
        if self.buffer.is_empty() {
            return Err(format!("the line is longer than {MAX_RECORD_LEN} bytes"));
        }
        let text = std::str::from_utf8(&self.buffer).map_err(|_| malformed(self.text.encoding))?;
        match text.trim_ascii_start().as_bytes() {
            [b'{', ..] => {}
            [b'[', ..] => return Err("expected one JSON object per line; split an array with `jq -c '.[]'`".to_owned()),
            _ => return Err("expected a JSON object; for a CSV file, pass --format csv".to_owned()),
        }
        let reason = |error: serde_json::Error| match json_reason(&error) {
            reason if reason.starts_with("unknown field") => format!("{reason}; rename it, or pass --ignore NAME"),
            reason if text.contains("}\r{") => format!("{reason}; lines must end with LF or CRLF, not CR"),
            reason => reason,
        };
        let text = without_fields(text, &self.ignored).map_err(reason)?;
        let line = serde_json::from_str::<Line<'_>>(&text).map_err(reason)?;
        if line.kind.as_ref().is_some_and(|kind| kind.0 != "string") {
            return line.into_part().map(Some);
        }
        if self.open.is_none() {
            line.push(self.line, batch)?;
        }
        Ok(None)
    }
}

impl Line<'_> {
    fn key(&self) -> Result<Cow<'_, [u8]>, String> {
        if self.found == Some(false) {
            return Err("\"found\" is false: there is no entry to store".to_owned());
        }
        Ok(match (&self.key, &self.key_b64) {
            (Some(key), None) => Cow::Borrowed(key.0.as_bytes()),
            (None, Some(encoded)) => Cow::Owned(decode_base64(encoded.0.as_bytes(), "key")?),
            (None, None) => return Err("\"key\" (or \"key_b64\") is missing".to_owned()),
            (Some(_), Some(_)) => return Err("both \"key\" and \"key_b64\" are given".to_owned()),
        })
    }

    fn expiry(&self) -> Result<Option<Expiry>, String> {
        Expiry::parse(self.ttl_ms.map(number), self.expires_at_ms.map(number))
    }

    fn into_part(mut self) -> Result<Part, String> {
        let name = self.kind.as_ref().map_or("", |kind| &kind.0);
        let kind = CollectionKind::from_name(name).ok_or_else(|| {
            let name = excerpt(name.as_bytes());
            format!(
                "\"type\" is \"{name}\", not string, list, set, hash, zset or stream; rename it, or pass --ignore type"
            )
        })?;
        let items = self
            .items
            .take()
            .filter(|_| self.value.is_none() && self.value_b64.is_none());
        let items = items.ok_or_else(|| format!("a {} needs \"items\", and may have no \"value\"", kind.name()))?;
        let parse = |(at, item): (usize, JsonItem)| item.parse(kind).map_err(|reason| format!("items[{at}]: {reason}"));
        Ok(Part {
            key: self.key()?.into_owned(),
            kind,
            offset: self.offset.unwrap_or(0),
            has_more: self.more == Some(true),
            expiry: self.expiry()?,
            items: items.into_iter().enumerate().map(parse).collect::<Result<_, _>>()?,
        })
    }

    fn push(&self, line: u64, batch: &mut Batch) -> Result<(), String> {
        let key = self.key()?;
        if self.items.is_some() || self.offset.is_some() || self.more.is_some() {
            return Err(
                "\"items\", \"offset\" and \"more\" need the \"type\" of a collection; or pass --ignore NAME"
                    .to_owned(),
            );
        }
        let text;
        let value = match (self.value.map(RawValue::get), &self.value_b64) {
            (Some(raw), None) if raw.starts_with('"') => {
                text = serde_json::from_str::<Str<'_>>(raw).map_err(|error| json_reason(&error))?;
                Cow::Borrowed(text.0.as_bytes())
            }
            // Any other JSON is stored as it is written.
            (Some(raw), None) => Cow::Borrowed(raw.as_bytes()),
            (None, Some(encoded)) => Cow::Owned(decode_base64(encoded.0.as_bytes(), "value")?),
            (None, None) => return Err("\"value\" (or \"value_b64\") is missing".to_owned()),
            (Some(_), Some(_)) => return Err("both \"value\" and \"value_b64\" are given".to_owned()),
        };
        batch.push(line, &key, &value, self.expiry()?)
    }
}

/// The text of a number, which may be written as a string.
fn number(raw: &RawValue) -> &[u8] {
    raw.get().trim_matches('"').as_bytes()
}

fn without_fields<'t>(text: &'t str, names: &[String]) -> serde_json::Result<Cow<'t, str>> {
    if names.is_empty() {
        return Ok(Cow::Borrowed(text));
    }
    let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
    fields.retain(|name, _| !names.contains(name));
    serde_json::to_string(&fields).map(Cow::Owned)
}

/// The message without serde's "at line 1", which counts within one record.
fn json_reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rsplit_once(" at line ") {
        Some((reason, _)) if error.column() > 0 => format!("{reason} (column {})", error.column()),
        Some((reason, _)) => reason.to_owned(),
        None => text,
    }
}
