//! Commands and their replies in JSON.

use std::borrow::Cow;
use std::fmt;
use std::io::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::command::Value;
use serde::de::{Deserializer as _, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::api::params::from_base64;
use crate::error::ApiError;

const SHAPE: &str = r#"a command is an array of words, such as ["HSET", "cart", "tea", 1]"#;

const BEGIN_BLOCK: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const END_BLOCK: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

/// What a word counts as beside its bytes, for the tables that point to it.
const WORD_BYTES: usize = 16;

/// The words of a command, or the commands of a block. A word is a string, a number, or `{"b64": "…"}` for any bytes.
#[derive(ToSchema)]
#[schema(as = Command, value_type = Vec<serde_json::Value>, example = json!(["HINCRBY", "cart", "tea", 1]))]
#[expect(dead_code, reason = "it is only the schema")]
pub(super) struct Words(Vec<Box<RawValue>>);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Binary {
    b64: String,
}

/// The reply to a command.
#[derive(Debug, Serialize, ToSchema)]
pub struct CommandResult {
    /// Null, a Boolean, a number, a string, `{"b64": "…"}` for bytes that are not UTF-8, or an array of these. A map is an array of
    /// pairs, and a failed command of a block is `{"error": "…"}`.
    #[serde(serialize_with = "serialize")]
    #[schema(value_type = serde_json::Value)]
    pub result: Value,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Item<'v>(#[serde(serialize_with = "serialize")] &'v Value);

fn serialize<S: Serializer>(value: &Value, out: S) -> Result<S::Ok, S::Error> {
    match value {
        Value::Integer(number) => number.serialize(out),
        Value::Double(number) if number.is_finite() => number.serialize(out),
        Value::Double(number) => out.collect_str(number),
        Value::Boolean(truth) => truth.serialize(out),
        Value::Bytes(bytes) => match str::from_utf8(bytes) {
            Ok(text) => text.serialize(out),
            Err(_) => Binary {
                b64: BASE64_STANDARD.encode(bytes),
            }
            .serialize(out),
        },
        Value::Array(items) => out.collect_seq(items.iter().map(Item)),
        Value::Map(pairs) => out.collect_seq(pairs.iter().map(|(name, value)| [Item(name), Item(value)])),
        Value::Error(error) => out.collect_map([("error", error.to_string())]),
        _ => out.serialize_none(),
    }
}

/// A command or a block in JSON, whose words have been counted but take no memory yet.
pub(super) struct Unparsed<'a> {
    json: &'a str,
    is_block: bool,
    words: usize,
    /// An upper bound of its length in RESP.
    len_bytes: usize,
}

impl<'a> Unparsed<'a> {
    pub(super) fn new(json: &'a [u8]) -> Result<Self, ApiError> {
        let json = str::from_utf8(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json));
        let json = json.map_err(|error| ApiError::invalid(format!("{SHAPE}: {error}")))?;
        let items = json.trim_start().strip_prefix('[');
        let mut unparsed = Self {
            json,
            is_block: items.is_some_and(|items| items.trim_start().starts_with('[')),
            words: 0,
            len_bytes: BEGIN_BLOCK.len() + END_BLOCK.len(),
        };
        let mut words = 0;
        let mut len_bytes = 0;
        unparsed.for_each_command(|command| {
            let count = for_each_item(command, |_, word| {
                len_bytes += head_bytes(word.len()) + word.len() + 2;
                Ok(())
            })?;
            (words, len_bytes) = (words + count, len_bytes + head_bytes(count));
            Ok(())
        })?;
        (unparsed.words, unparsed.len_bytes) = (words, unparsed.len_bytes + len_bytes);
        Ok(unparsed)
    }

    /// The size that it counts as from here on, in place of its body's.
    pub(super) const fn size_bytes(&self) -> usize {
        self.len_bytes + self.words * WORD_BYTES
    }

    /// Returns it in RESP, with the word that is likely to be its key.
    pub(super) fn parse(&self) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
        let mut out = Vec::with_capacity(self.len_bytes);
        let mut key = None;
        if self.is_block {
            out.extend_from_slice(BEGIN_BLOCK);
        }
        self.for_each_command(|command| {
            match for_each_item(command, |_, _| Ok(()))? {
                0 => return Err(SHAPE.to_owned()),
                count => put_head(&mut out, '*', count),
            }
            let add = |place, json| {
                let word = word(json).map_err(|error| format!("word {place}: {error}"))?;
                put_head(&mut out, '$', word.len());
                out.extend_from_slice(&word);
                out.extend_from_slice(b"\r\n");
                if place == 1 && key.is_none() {
                    key = Some(word.into_owned());
                }
                Ok(())
            };
            for_each_item(command, add).map(drop)
        })?;
        if self.is_block {
            out.extend_from_slice(END_BLOCK);
        }
        Ok((out, key.unwrap_or_default()))
    }

    fn for_each_command(&self, mut visit: impl FnMut(&'a str) -> Result<(), String>) -> Result<(), ApiError> {
        let visited = if self.is_block {
            let visit = |place, json| visit(json).map_err(|error| format!("command {place} of the block: {error}"));
            for_each_item(self.json, visit).map(drop)
        } else {
            visit(self.json)
        };
        visited.map_err(ApiError::invalid)
    }
}

/// Visits the items of an array with their places, and returns how many there are.
fn for_each_item<'a>(json: &'a str, visit: impl FnMut(usize, &'a str) -> Result<(), String>) -> Result<usize, String> {
    /// The visitor, and the error with which it has ended the array.
    struct Items<'e, F>(F, &'e mut Option<String>);

    impl<'a, F: FnMut(usize, &'a str) -> Result<(), String>> Visitor<'a> for Items<'_, F> {
        type Value = usize;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<usize, A::Error> {
            let mut count = 0;
            while let Some(item) = items.next_element::<&RawValue>()? {
                if let Err(error) = self.0(count, item.get()) {
                    *self.1 = Some(error);
                    return Err(A::Error::custom("the visitor has failed"));
                }
                count += 1;
            }
            Ok(count)
        }
    }

    let mut reader = serde_json::Deserializer::from_str(json);
    let mut failure = None;
    let count = reader.deserialize_seq(Items(visit, &mut failure));
    let count = count.and_then(|count| reader.end().map(|()| count));
    count.map_err(|error| failure.unwrap_or_else(|| format!("{SHAPE}: {}", brief(&error))))
}

/// The length of a line such as `*3`.
fn head_bytes(number: usize) -> usize {
    number.max(1).ilog10() as usize + 4
}

fn put_head(out: &mut Vec<u8>, kind: char, number: usize) {
    write!(out, "{kind}{number}\r\n").expect("invariant: a vector takes all bytes");
}

fn word(json: &str) -> Result<Cow<'_, [u8]>, String> {
    match json.as_bytes() {
        // A number stays as it was written.
        digits @ [b'-' | b'0'..=b'9', ..] => Ok(digits.into()),
        [b'"', text @ .., b'"'] if !text.contains(&b'\\') => Ok(text.into()),
        [b'"', ..] => read::<String>(json).map(|text| text.into_bytes().into()),
        [b'{', ..] => {
            let bytes = from_base64("b64", read::<Binary>(json)?.b64.as_bytes());
            bytes.map(Cow::Owned).map_err(|error| error.message)
        }
        _ => Err(r#"expected a string, a number or {"b64": "…"}"#.to_owned()),
    }
}

fn read<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| brief(&error))
}

fn brief(error: &serde_json::Error) -> String {
    error.to_string().chars().take(300).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Result<(String, String), String> {
        let unparsed = Unparsed::new(json.as_bytes()).map_err(|error| error.message)?;
        let (commands, key) = unparsed.parse().map_err(|error| error.message)?;
        assert!(commands.len() <= unparsed.len_bytes, "{json}");
        let text = |bytes| String::from_utf8(bytes).unwrap().replace("\r\n", " ");
        Ok((text(commands), text(key)))
    }

    #[test]
    fn commands_and_blocks_fit_the_size_that_was_counted() {
        for (json, commands, key) in [
            ("\u{feff} [\"PING\"]", "*1 $4 PING ", ""),
            (
                r#"["SET", "a\u00e4", -1.50, {"b64": "YQ=="}, ""]"#,
                "*5 $3 SET $3 aä $5 -1.50 $1 a $0  ",
                "aä",
            ),
            (
                r#"[ ["PING"], ["GET", 7]]"#,
                "*1 $5 MULTI *1 $4 PING *2 $3 GET $1 7 *1 $4 EXEC ",
                "7",
            ),
        ] {
            assert_eq!(parse(json), Ok((commands.to_owned(), key.to_owned())));
        }
    }

    #[test]
    fn a_mistake_is_named_with_its_place() {
        for (json, start) in [
            ("[]", SHAPE),
            ("{}", SHAPE),
            (r#"["GET", "a"] x"#, SHAPE),
            (r#"["GET", null]"#, "word 1: expected"),
            (r#"[["PING"], ["GET", []]]"#, "command 1 of the block: word 1: expected"),
            (r#"[["PING"], "GET"]"#, "command 1 of the block: a command is"),
        ] {
            let error = parse(json).unwrap_err();
            assert!(error.starts_with(start), "{json}: {error}");
        }
    }
}
