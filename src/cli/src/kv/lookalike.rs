//! Warnings about values that look like options.
//!
//! A value may begin with a hyphen, so an option that is misspelled, or that follows a forgotten value, is taken as the value.

use std::ffi::{OsStr, OsString};

use super::output::warn;

const CODE: &str = "value_looks_like_option";

/// Warns if the value of `put` looks like an option, unless it follows `--`.
pub(super) fn check_value(value: &OsStr, json: bool) {
    if let Some(name) = suspect(value, std::env::args_os()) {
        let message = format!(
            "{name} is not an option of this command, and is taken as the value; put -- before a value like that"
        );
        warn(CODE, &message, json);
    }
}

/// Warns if the value of `--if-value` looks like an option, unless it is attached with `=`.
pub(super) fn check_condition(value: Option<&OsStr>, json: bool) {
    if let Some(name) = value.and_then(|value| suspect(value, std::env::args_os())) {
        let message =
            format!("{name} is taken as the value of --if-value; write --if-value=VALUE for a value like that");
        warn(CODE, &message, json);
    }
}

/// The name of the option that `value` looks like, if it is a word of the command line before any `--`.
fn suspect(value: &OsStr, words: impl IntoIterator<Item = OsString>) -> Option<&str> {
    // The text after `=` may be a secret.
    let name = value.to_str()?.split('=').next()?;
    let is_option = match name.as_bytes() {
        [b'-', letter] => letter.is_ascii_alphabetic(),
        [b'-', b'-', first, rest @ ..] => {
            first.is_ascii_alphabetic()
                && rest
                    .iter()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        }
        _ => false,
    };
    let mut options = words.into_iter().take_while(|word| word != "--");
    (is_option && options.any(|word| word == value)).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_told_from_other_text_with_hyphens() {
        let alone = |value: &'static str| suspect(value.as_ref(), [value.into()]);
        assert_eq!(
            ["--file", "-f", "--tll=secret"].map(alone),
            ["--file", "-f", "--tll"].map(Some)
        );
        for value in [
            "-",
            "-5",
            "-inf",
            "---",
            "-----BEGIN KEY-----",
            "--a comment",
            "a--b",
            "",
        ] {
            assert_eq!(alone(value), None, "{value}");
        }
    }
}
