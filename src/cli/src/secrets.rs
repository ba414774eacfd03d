//! Keeps secrets out of the output that ends up in logs.

use std::fs::{self, Permissions};
use std::io::{self, IsTerminal as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use generation_backup::gitignore;
use generation_client::secret::{HIDDEN, holds_secret};

/// Whether standard output may have a password that is also in a file. Text may on a terminal, and JSON wherever a program reads it.
/// Neither may in a container's log, which is the output of its first process, and can be a terminal.
pub(crate) fn may_print(json: bool) -> bool {
    let output_of = |process: &str| {
        let metadata = fs::metadata(format!("/proc/{process}/fd/1")).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    let is_container_log = output_of("1").is_some_and(|first| Some(first) == output_of("self"));
    !is_container_log && (json || io::stdout().is_terminal())
}

/// If standard output is a file, makes it private and has Git ignore it, because a secret is about to be printed.
pub(crate) fn protect_output() {
    let output = Path::new("/proc/self/fd/1");
    if !output.is_file() {
        return;
    }
    // The file is the caller's, and may be another user's or have no name.
    let _ = fs::set_permissions(output, Permissions::from_mode(0o600));
    let _ = output.canonicalize().and_then(|path| gitignore::add_file(&path));
}

/// Hides the secrets that `message` repeats from this process's arguments and `GENERATION_*` variables, as when a key was given in
/// place of its path.
pub(crate) fn hide_given(message: &str) -> String {
    let variables = std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"GENERATION_"));
    let given = std::env::args_os().skip(1).chain(variables.map(|(_, value)| value));
    given.fold(message.to_owned(), |message, given| {
        hide(message, &given.to_string_lossy())
    })
}

/// A message may have only a part of what was given: the value of `--option=VALUE`, an item of a list, or the text before a `=`.
fn hide(message: String, given: &str) -> String {
    let values = given.match_indices('=').map(|(at, _)| &given[at + 1..]);
    let parts = [given.trim()].into_iter().chain(values).chain(given.split(['=', ',']));
    parts
        .filter(|part| holds_secret(part))
        .fold(message, |message, secret| {
            let message = message.replace(secret, HIDDEN);
            message.replace(&secret.escape_debug().to_string(), HIDDEN)
        })
}
