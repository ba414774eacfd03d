//! The application's password. The cluster keeps only its plain SHA-256, and does not slow down guesses, so it must be hard to guess.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use generation_access::TokenHash;
use generation_client::secret::HIDDEN;

use crate::Failure;
use crate::access::new_token;

const MIN_CHARACTERS: usize = 16;
const MAX_BYTES: usize = 512;

/// The longest file: the longest password in UTF-16, and some empty lines.
const MAX_FILE_BYTES: usize = 4 * MAX_BYTES;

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
        let name = path.to_string_lossy();
        let may_be_password = name.len() >= MIN_CHARACTERS && !path.exists();
        let name = if may_be_password { HIDDEN } else { &name };
        read.map_err(|problem| Failure::usage(format!("--password-file {name}: {problem}")))
    }

    /// The error never shows the password.
    fn from_input(input: impl Read) -> Result<Self, String> {
        let mut bytes = Vec::new();
        input
            .take(MAX_FILE_BYTES as u64 + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| error.to_string())?;
        // This removes a byte-order mark, and reads UTF-16 if the mark says so.
        let (decoded, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
        let text = decoded.trim_matches(['\r', '\n']);
        if bytes.len() > MAX_FILE_BYTES || text.len() > MAX_BYTES || text.contains(['\r', '\n']) {
            return Err(format!(
                "expected only the password, on one line of at most {MAX_BYTES} bytes"
            ));
        }
        if is_malformed || text.contains('\0') {
            return Err("the password is not in UTF-8; save the file in that encoding".to_owned());
        }
        // Whether it is a part of the password cannot be known.
        if text.trim() != text {
            return Err("the password begins or ends with white space; remove that from the file".to_owned());
        }
        if let Some(at) = text.chars().position(is_invisible) {
            return Err(format!(
                "character {} of the password is invisible; type the password into a new file",
                at + 1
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

/// Whether it is a control character, or one without width or a special space, as text that is copied from a web page can have.
fn is_invisible(character: char) -> bool {
    character.is_control()
        || (character.is_whitespace() && character != ' ')
        || matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_and_empty_lines_are_no_part_of_a_password() {
        let saved = "\u{feff}k7Qw9zpL2xR4m8Tc\r\n\r\n";
        let wide: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [saved.as_bytes(), &wide] {
            assert_eq!(Password::from_input(file).unwrap().text, "k7Qw9zpL2xR4m8Tc");
        }
    }

    #[test]
    fn a_password_is_one_long_line_that_is_not_a_pattern() {
        let read = |text: &str| Password::from_input(text.as_bytes()).map(|password| password.percent_encoded());
        assert_eq!(read("k7/Qw@9z pLé2-xR4m\r\n").unwrap(), "k7%2FQw%409z%20pL%C3%A92-xR4m");
        for (text, problem) in [
            ("k7Qw9zpL2xR4m8Tc \r\n", "white space"),
            ("\tk7Qw9zpL2xR4m8Tc", "white space"),
            ("k7Qw9zpL2xR4m8Tc\u{200b}", "character 17"),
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
