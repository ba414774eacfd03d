//! Reads the arguments that all commands have in common: options, integers and database numbers.

use generation_proto::keyspace::DATABASES;

use crate::number::parse_i64;
use crate::value::Error;

/// A name or an option in lower case. One that is longer than any known word is empty.
pub struct Word {
    bytes: [u8; 24],
    len: usize,
}

impl Word {
    /// Takes a keyword in any case.
    pub fn new(text: &[u8]) -> Self {
        let mut bytes = [0; 24];
        let len = if text.len() <= bytes.len() { text.len() } else { 0 };
        bytes[..len].copy_from_slice(&text[..len]);
        bytes.make_ascii_lowercase();
        Self { bytes, len }
    }

    /// The keyword in lower case.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..self.len]).unwrap_or_default()
    }
}

/// Parses an integer argument.
pub fn integer(argument: &[u8]) -> Result<i64, Error> {
    parse_i64(argument).ok_or(Error::NOT_AN_INTEGER)
}

/// Reads a timeout in milliseconds. As in Redis, its end must be a time in 64 bits.
pub fn timeout_ms(argument: &[u8]) -> Result<u64, Error> {
    /// The year 2248, which stands for the present.
    const LATEST_START_MS: i64 = 1 << 43;
    match parse_i64(argument).ok_or(Error::new("ERR timeout is not an integer or out of range"))? {
        ..0 => Err(Error::new("ERR timeout is negative")),
        ms if ms > i64::MAX - LATEST_START_MS => Err(Error::new("ERR timeout is out of range")),
        ms => Ok(ms.cast_unsigned()),
    }
}

/// Parses the number of a database.
pub fn database(argument: &[u8]) -> Result<u8, Error> {
    let database = u8::try_from(integer(argument)?).ok();
    database
        .filter(|database| *database < DATABASES)
        .ok_or(Error::new("ERR DB index is out of range"))
}
