//! Words of the commands that are printed for the user to paste into a shell.

use std::ffi::OsStr;

/// Quotes a path or a value as one word, unless it needs no quotes.
pub(crate) fn quoted(word: impl AsRef<OsStr>) -> String {
    let text = word.as_ref().to_string_lossy();
    let quoted = shlex::Quoter::new().allow_nul(true).quote(&text);
    quoted.expect("invariant: only a NUL can be refused").into_owned()
}
