//! Commands and their replies in JSON.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::command::{Command, Value};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::api::params::from_base64;
use crate::error::ApiError;

const SHAPE: &str = r#"a command is an array of words, such as ["HSET", "cart", "tea", 1]"#;

/// The words of a command, or the commands of a block. A word is a string, a number, or `{"b64": "…"}` for any bytes.
#[derive(Deserialize, ToSchema)]
#[schema(as = Command, value_type = Vec<serde_json::Value>, example = json!(["HINCRBY", "cart", "tea", 1]))]
pub(super) struct Words<'a>(#[serde(borrow)] Vec<&'a RawValue>);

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

/// Reads a command or a block. Returns it in RESP, with the word that is likely to be its key.
pub(super) fn parse(json: &[u8]) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
    let words = read::<Words<'_>>(json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json));
    let words = words.map_err(|error| ApiError::invalid(format!("{SHAPE}: {error}")))?;
    let (mut out, mut key) = (Vec::new(), None);
    let mut add = |command: Command| {
        key = key.take().or_else(|| command.first_key().map(<[u8]>::to_vec));
        command.encode(&mut out);
    };
    if words.0.first().is_some_and(|first| first.get().starts_with('[')) {
        add(Command::new("MULTI"));
        for (place, item) in words.0.iter().enumerate() {
            let command = read(item.get().as_bytes()).and_then(|words| command(&words));
            add(command.map_err(|error| ApiError::invalid(format!("command {place} of the block: {error}")))?);
        }
        add(Command::new("EXEC"));
    } else {
        add(command(&words).map_err(ApiError::invalid)?);
    }
    Ok((out, key.unwrap_or_default()))
}

fn command(words: &Words<'_>) -> Result<Command, String> {
    let of_word = |(place, raw): (usize, &&RawValue)| word(raw.get()).map_err(|error| format!("word {place}: {error}"));
    let mut words = words.0.iter().enumerate().map(of_word);
    let name = Command::new(words.next().ok_or(SHAPE)??);
    words.try_fold(name, |command, word| Ok(command.key(word?)))
}

fn word(json: &str) -> Result<Vec<u8>, String> {
    match json.as_bytes() {
        // A number stays as it was written.
        digits @ [b'-' | b'0'..=b'9', ..] => Ok(digits.to_vec()),
        text @ [b'"', ..] => read(text).map(String::into_bytes),
        object @ [b'{', ..] => {
            from_base64("b64", read::<Binary>(object)?.b64.as_bytes()).map_err(|error| error.message)
        }
        _ => Err(r#"expected a string, a number or {"b64": "…"}"#.to_owned()),
    }
}

fn read<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| error.to_string().chars().take(300).collect())
}
