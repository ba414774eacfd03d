//! What `kv` prints: one JSON object a key, or text for people and pipes.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, StdoutLock, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use generation_client::{CollectionKind, GetReply, Meta};
use generation_proto::outage::Outage;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use crate::{Exit, Failure};

/// A key with what a reply said of it. Numbers that can pass 2^53 are written as strings, since many JSON readers hold numbers
/// as doubles.
#[derive(Debug)]
pub(crate) struct Row<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) found: bool,
    /// What a collection is.
    pub(crate) kind: Option<CollectionKind>,
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) version: u64,
    pub(crate) meta: &'a Meta,
}

impl<'a> Row<'a> {
    pub(crate) fn of_reply(key: &'a [u8], reply: &'a GetReply) -> Self {
        Self {
            key,
            found: reply.is_found(),
            kind: None,
            value: reply.value().map(|value| &value[..]),
            ttl: reply.ttl(),
            expires_at_ms: reply.entry.as_ref().and_then(|entry| entry.expires_at_ms),
            version: reply.version(),
            meta: &reply.meta,
        }
    }
}

impl Serialize for Row<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        put_bytes(&mut map, "key", "key_b64", self.key)?;
        map.serialize_entry("found", &self.found)?;
        if !self.found && Outage::from_code(self.meta.consistency_code).is_some() {
            map.serialize_entry("failure_miss", &true)?;
        }
        if let Some(kind) = self.kind {
            map.serialize_entry("type", kind.name())?;
        }
        if let Some(value) = self.value {
            put_bytes(&mut map, "value", "value_b64", value)?;
        }
        map.serialize_entry("version", &self.version.to_string())?;
        map.serialize_entry("ttl_ms", &self.ttl.map(millis))?;
        if let Some(expires_at_ms) = self.expires_at_ms {
            map.serialize_entry("expires_at_ms", &expires_at_ms)?;
        }
        map.serialize_entry("shard", &self.meta.shard)?;
        map.serialize_entry("index", &self.meta.index.to_string())?;
        map.serialize_entry("consistency", self.meta.consistency())?;
        map.serialize_entry("session_token", &self.meta.token().to_string())?;
        map.end()
    }
}

/// Whole milliseconds.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Writes bytes as text under `plain` where they are UTF-8, in base64 under `encoded` where not.
pub(crate) fn put_bytes<M: serde::ser::SerializeMap>(
    map: &mut M,
    plain: &'static str,
    encoded: &'static str,
    bytes: &[u8],
) -> Result<(), M::Error> {
    // Escapes could make a long value too long to be read again.
    match std::str::from_utf8(bytes)
        .ok()
        .filter(|text| text.len() <= generation_engine::MAX_VALUE_BYTES)
    {
        Some(text) => map.serialize_entry(plain, text),
        None => map.serialize_entry(encoded, &BASE64_STANDARD.encode(bytes)),
    }
}

/// Standard output, buffered. A reader that has gone away (`| head`) ends the command quietly.
pub(crate) struct Output {
    out: io::BufWriter<StdoutLock<'static>>,
    pub(crate) is_terminal: bool,
}

impl Output {
    pub(crate) fn new() -> Self {
        let stdout = io::stdout();
        Self {
            is_terminal: stdout.is_terminal(),
            out: io::BufWriter::with_capacity(64 << 10, stdout.lock()),
        }
    }

    /// Writes one line of JSON.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), Stop> {
        serde_json::to_writer(&mut self.out, value).map_err(io::Error::from)?;
        Ok(self.out.write_all(b"\n")?)
    }

    /// Writes bytes as they are.
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        Ok(self.out.write_all(bytes)?)
    }

    /// Writes a value as it is, and ends its line on a terminal.
    pub(crate) fn value(&mut self, value: &[u8]) -> Result<(), Stop> {
        self.raw(value)?;
        if self.is_terminal && !value.ends_with(b"\n") {
            self.raw(b"\n")?;
        }
        Ok(())
    }

    /// Writes a line of text.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Stop> {
        self.raw(text.as_bytes())?;
        self.raw(b"\n")
    }

    pub(crate) fn flush(&mut self) -> Result<(), Stop> {
        Ok(self.out.flush()?)
    }
}

/// Why printing ended early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The reader has gone away: no failure.
    Closed,
    /// Anything else.
    Failure(Failure),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::Closed,
            _ => Self::Failure(Failure::new(Exit::Rejected, format!("standard output: {error}"))),
        }
    }
}

impl<E: Into<Failure>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failure(error.into())
    }
}

/// Writes a warning to standard error.
pub(crate) fn warn(code: impl Serialize, message: &str, json: bool) {
    let text = if json {
        serde_json::json!({ "warning": { "code": code, "message": message } }).to_string()
    } else {
        format!("generation: warning: {message}")
    };
    // A closed standard error must not stop the import.
    drop(writeln!(io::stderr(), "{text}"));
}

/// Prints a result as JSON or as text. A reader that has gone away is no failure.
pub(crate) fn print(result: &(impl Serialize + Display), json: bool) -> Result<(), Failure> {
    let mut out = Output::new();
    let printed = if json {
        out.json(result)
    } else {
        out.line(&result.to_string())
    };
    match printed.and_then(|()| out.flush()) {
        Ok(()) | Err(Stop::Closed) => Ok(()),
        Err(Stop::Failure(failure)) => Err(failure),
    }
}

/// A key as a message shows it: in quotes, and at most 64 bytes of it.
pub(crate) fn quoted(key: &[u8]) -> String {
    let shown = &key[..key.len().min(64)];
    format!(
        "\"{}{}\"",
        shown.escape_ascii(),
        if shown.len() < key.len() { "..." } else { "" }
    )
}

/// This machine's wall clock, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// The failure of a temporary file, such as one that holds a large collection.
pub(crate) fn spool_failed(error: &io::Error) -> Failure {
    let message = format!("cannot use a temporary file: {error}; set TMPDIR to a directory with enough room");
    Failure::new(Exit::Rejected, message)
}

/// Bytes on one line, unambiguously: UTF-8 as it is; tab, newline, return and backslash as `\t \n \r \\`; control characters and
/// bytes that are not UTF-8 as `\xNN`, so that no value can move a terminal's cursor or forge a line.
pub(crate) fn escape(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\t' => text.push_str("\\t"),
                '\n' => text.push_str("\\n"),
                '\r' => text.push_str("\\r"),
                '\\' => text.push_str("\\\\"),
                control if control.is_control() => {
                    let mut buffer = [0; 4];
                    for byte in control.encode_utf8(&mut buffer).bytes() {
                        // Writing to a string cannot fail.
                        let _ = write!(text, "\\x{byte:02x}");
                    }
                }
                other => text.push(other),
            }
        }
        for byte in chunk.invalid() {
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_the_documented_object() {
        let meta = Meta {
            version: 1 << 60,
            index: 9,
            shard: 3,
            shard_epoch: 1,
            ..Meta::default()
        };
        let row = Row {
            key: "ä\n".as_bytes(),
            found: true,
            kind: None,
            value: Some(b"\xff\0"),
            ttl: Some(Duration::from_millis(1500)),
            expires_at_ms: Some(1_800_000_001_500),
            version: meta.version,
            meta: &meta,
        };
        assert_eq!(
            serde_json::to_string(&row).unwrap(),
            r#"{"key":"ä\n","found":true,"value_b64":"/wA=","version":"1152921504606846976","ttl_ms":1500,"expires_at_ms":1800000001500,"shard":3,"index":"9","consistency":"linearizable","session_token":"3.1.9"}"#
        );
        let absent = Row {
            key: b"\xff",
            found: false,
            kind: None,
            value: None,
            ttl: None,
            expires_at_ms: None,
            version: 0,
            meta: &meta,
        };
        let text = serde_json::to_string(&absent).unwrap();
        assert!(
            text.starts_with(r#"{"key_b64":"/w==","found":false,"version":"0","ttl_ms":null,"shard""#),
            "{text}"
        );
    }

    #[test]
    fn escaped_text_keeps_to_its_line_and_column() {
        assert_eq!(escape("naïve 東京".as_bytes()), "naïve 東京");
        assert_eq!(escape(b"a\tb\nc\\d\r\x1b[2J\xff\xc3"), r"a\tb\nc\\d\r\x1b[2J\xff\xc3");
        assert_eq!(escape("\u{9b}31m".as_bytes()), r"\xc2\x9b31m");
    }
}
