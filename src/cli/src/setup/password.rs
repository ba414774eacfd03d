//! The application's password. The cluster keeps only its plain SHA-256, and does not slow down guesses, so it must be hard to guess.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use generation_access::TokenHash;

use crate::Failure;
use crate::access::new_token;

const MIN_CHARACTERS: usize = 16;
const MAX_BYTES: usize = 512;

/// The fewest different pairs of neighbouring characters. Those of a run, such as `aaa` or `123`, do not count.
const MIN_PAIRS: usize = 10;

/// See the module.
pub(super) struct Password {
    text: String,
    /// Whether the user knows it already, so that it need not be shown.
    pub(super) is_given: bool,
}

impl Password {
    /// Draws one.
    pub(super) fn new() -> Result<Self, Failure> {
        new_token().map(|text| Self { text, is_given: false })
    }

    /// Reads the one line of a file, or for `-` of standard input.
    pub(super) fn read(path: &Path) -> Result<Self, Failure> {
        let read = if path == Path::new("-") {
            Self::from_input(io::stdin())
        } else {
            File::open(path)
                .map_err(|error| error.to_string())
                .and_then(Self::from_input)
        };
        read.map_err(|problem| Failure::usage(format!("--password-file {}: {problem}", path.display())))
    }

    /// The error never shows the password.
    fn from_input(input: impl Read) -> Result<Self, String> {
        let text = io::read_to_string(input.take(MAX_BYTES as u64 + 3)).map_err(|error| error.to_string())?;
        let text = text.strip_suffix('\n').unwrap_or(&text);
        let text = text.strip_suffix('\r').unwrap_or(text);
        if text.len() > MAX_BYTES || text.contains(char::is_control) {
            return Err(format!(
                "expected only the password, on one line of at most {MAX_BYTES} bytes"
            ));
        }
        let characters: Vec<u32> = text.chars().map(u32::from).collect();
        let pairs = characters.windows(2).filter(|pair| pair[0].abs_diff(pair[1]) > 1);
        let weakness = if characters.len() < MIN_CHARACTERS {
            format!("it has fewer than {MIN_CHARACTERS} characters")
        } else if pairs.collect::<BTreeSet<_>>().len() < MIN_PAIRS {
            "too much of it is repeated or counts up".to_owned()
        } else {
            let text = text.to_owned();
            return Ok(Self { text, is_given: true });
        };
        Err(format!(
            "the password is too weak: {weakness}. Give the application a new one, such as that of `openssl rand -hex 32`, or leave \
             out --password-file"
        ))
    }

    pub(super) fn hash(&self) -> TokenHash {
        TokenHash::of(&self.text)
    }

    /// The password as a part of a URL.
    pub(super) fn percent_encoded(&self) -> String {
        let mut encoded = String::new();
        for byte in self.text.bytes() {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                encoded.push(byte.into());
            } else {
                // Writing to a string does not fail.
                let _ = write!(encoded, "%{byte:02X}");
            }
        }
        encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_long_line_that_is_not_a_pattern() {
        let read = |text: &str| Password::from_input(text.as_bytes()).map(|password| password.percent_encoded());
        assert_eq!(read("k7/Qw@9z pLé2-xR4m\r\n").unwrap(), "k7%2FQw%409z%20pL%C3%A92-xR4m");
        for (text, problem) in [
            ("", "fewer than 16"),
            ("k7Qw9zpL2xR4m\n", "fewer than 16"),
            ("passwordpassword", "repeated"),
            ("password1234567890", "repeated"),
            ("abcdefghijklmnopqrstuvwxyz", "counts up"),
            ("k7Qw9zpL2xR4m8Tc\nsecond", "one line"),
            (&"k7Qw9zpL2xR4m8Tc".repeat(40), "512 bytes"),
        ] {
            assert!(read(text).unwrap_err().contains(problem), "{text}");
        }
    }
}
