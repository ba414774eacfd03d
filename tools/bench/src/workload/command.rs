//! Users' own Redis commands: a weight, and words with placeholders for keys and values.
//!
//! A command is split into words before its placeholders are filled, so that no value can add a word.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Most commands in one workload.
pub const MAX_COMMANDS: usize = 64;
const MAX_WEIGHT: u32 = 1_000_000;

/// Commands that change the connection that other requests share, or do not get exactly one reply.
const CONNECTION_COMMANDS: &str = "auth client discard exec hello monitor multi psubscribe psync punsubscribe quit reset select \
                                   ssubscribe subscribe sunsubscribe sync unsubscribe watch";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    Key,
    SameKey,
    Value,
}

const PLACEHOLDERS: [(&str, Part); 3] = [
    ("__key__", Part::Key),
    ("__same_key__", Part::SameKey),
    ("__data__", Part::Value),
];

/// A command as the user wrote it: `[WEIGHT:]NAME ARGUMENT...`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CommandTemplate {
    weight: u32,
    text: String,
    name: String,
    words: Vec<Vec<Part>>,
}

impl TryFrom<String> for CommandTemplate {
    type Error = String;

    /// Errors never repeat the arguments, which may be secret.
    fn try_from(text: String) -> Result<Self, String> {
        let (weight, text) = match text.split_once(':') {
            Some((weight, rest)) if weight.trim().parse::<f64>().is_ok() => (weight.trim(), rest.trim()),
            _ => ("1", text.trim()),
        };
        let weight = weight.parse().ok().filter(|weight| (1..=MAX_WEIGHT).contains(weight));
        let weight = weight.ok_or_else(|| format!("the weight must be a whole number from 1 to {MAX_WEIGHT}"))?;
        // A comment would silently drop arguments. It also drops the added last word, which shows it.
        let mut words = shlex::split(&format!("{text} \0")).ok_or("a quotation mark is not closed")?;
        if words.pop().as_deref() != Some("\0") {
            return Err("put a word that starts with # or ends with \\ in single quotes".to_owned());
        }
        let name = words
            .first()
            .map(|name| name.to_lowercase())
            .filter(|name| name.starts_with(char::is_alphabetic));
        let name = name.ok_or("expected [WEIGHT:]NAME ARGUMENT..., such as '9:GET __key__'")?;
        if CONNECTION_COMMANDS.split(' ').any(|refused| refused == name) {
            return Err(format!(
                "{name} changes a connection that other requests share: put credentials and the database into --target, and a block into a script"
            ));
        }
        Ok(Self {
            weight,
            text: text.to_owned(),
            name,
            words: words.iter().map(|word| parts(word)).collect(),
        })
    }
}

impl From<CommandTemplate> for String {
    fn from(command: CommandTemplate) -> Self {
        format!("{}:{}", command.weight, command.text)
    }
}

fn parts(mut word: &str) -> Vec<Part> {
    let mut parts = Vec::new();
    loop {
        let found = PLACEHOLDERS
            .into_iter()
            .filter_map(|(name, part)| Some((word.split_once(name)?, part)));
        let Some(((before, after), part)) = found.min_by_key(|((before, _), _)| before.len()) else {
            parts.push(Part::Text(word.to_owned()));
            return parts;
        };
        parts.extend([Part::Text(before.to_owned()), part]);
        word = after;
    }
}

impl CommandTemplate {
    /// Relative frequency of the command.
    pub const fn weight(&self) -> u32 {
        self.weight
    }

    /// The command without its weight.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The first word, in lower case.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Number of keys that one command draws.
    pub fn keys(&self) -> usize {
        self.words.iter().flatten().filter(|part| **part == Part::Key).count()
    }

    /// Fills the placeholders. `push_key` appends a key: a newly drawn one if it gets `true`, and otherwise the current one.
    pub fn fill(&self, words: &mut Words, value: &[u8], mut push_key: impl FnMut(bool, &mut Vec<u8>)) {
        words.bytes.clear();
        words.ranges.clear();
        words.key = None;
        for word in &self.words {
            let start = words.bytes.len();
            for part in word {
                match part {
                    Part::Text(text) => words.bytes.extend_from_slice(text.as_bytes()),
                    Part::Value => words.bytes.extend_from_slice(value),
                    Part::Key | Part::SameKey => {
                        push_key(*part == Part::Key && words.key.is_some(), &mut words.bytes);
                        words.key.get_or_insert(words.ranges.len());
                    }
                }
            }
            words.ranges.push(start..words.bytes.len());
        }
    }
}

/// The words of one filled command, in a buffer that is reused.
#[derive(Debug, Default)]
pub struct Words {
    bytes: Vec<u8>,
    ranges: Vec<Range<usize>>,
    key: Option<usize>,
}

impl Words {
    /// The name and the arguments.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.ranges.iter().map(|range| &self.bytes[range.clone()])
    }

    /// The first word that had a key placeholder; empty if none had.
    pub fn key(&self) -> &[u8] {
        self.key.and_then(|at| self.iter().nth(at)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_filled_within_their_words() {
        let text = "3: EVAL 'return #KEYS' 3 a:{__key__} b:{__same_key__} __key__ '' <__data__>";
        let command = CommandTemplate::try_from(text.to_owned()).unwrap();
        assert_eq!((command.weight(), command.name()), (3, "eval"));
        let mut words = Words::default();
        let mut key = b'1';
        command.fill(&mut words, b"x __key__", |draws, out| {
            key += u8::from(draws);
            out.push(key);
        });
        let filled: Vec<_> = words.iter().map(String::from_utf8_lossy).collect();
        assert_eq!(filled.join("|"), "EVAL|return #KEYS|3|a:{1}|b:{1}|2||<x __key__>");
        assert_eq!(words.key(), b"a:{1}");
        assert_eq!(String::from(command.clone()).try_into(), Ok(command));
    }

    #[test]
    fn mistakes_are_named() {
        for (text, cause) in [
            ("", "expected"),
            ("9 GET a", "expected"),
            ("0:GET a", "weight"),
            ("0.5:GET a", "weight"),
            ("GET 'a", "not closed"),
            ("SORT a GET #", "quotes"),
            ("Subscribe a", "connection"),
        ] {
            let error = CommandTemplate::try_from(text.to_owned()).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
