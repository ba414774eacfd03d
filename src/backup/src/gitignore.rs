//! Keeps files with secrets or users' data out of Git, whose `git add .` pays no attention to their modes.
//!
//! A directory that Generation creates ignores all that it holds, so it is safe in a repository that is created later too. In any other
//! directory, only Generation's own files are named, and only inside a work tree. No line of an existing `.gitignore` is changed.
//!
//! The command line and the node use this module too: it is in the lowest crate that writes such files.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

/// The name of the file.
pub const FILE: &str = ".gitignore";

const EVERYTHING: &str = "# Written by Generation: this directory holds secrets or data.\n*\n";

/// Creates a directory that Git ignores, and its missing ancestors. Returns `false`, and changes nothing, if it exists.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<bool> {
    if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
        fs::create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(mode).create(path) {
        Err(_) if path.is_dir() => return Ok(false),
        created => created?,
    }
    let file = path.join(FILE);
    let mut options = OpenOptions::new();
    let opened = options.write(true).create_new(true).mode(mode & 0o666).open(&file);
    let written = opened.and_then(|mut opened| opened.write_all(EVERYTHING.as_bytes()));
    written.map(|()| true).inspect_err(|_| {
        // The next attempt must not take the directory for someone else's.
        let _ = fs::remove_file(&file);
        let _ = fs::remove_dir(path);
    })
}

/// Makes Git ignore a file, which need not exist yet.
pub fn add_file(path: &Path) -> io::Result<()> {
    let mut pattern = String::new();
    for character in path.file_name().unwrap_or_default().to_string_lossy().chars() {
        match character {
            '*' | '?' | '[' | '\\' | ' ' => pattern.extend(['\\', character]),
            '\n' | '\r' => pattern.push('?'),
            _ => pattern.push(character),
        }
    }
    add(&path.with_file_name("."), &[&pattern])
}

/// Makes Git ignore the entries of `directory` that match `patterns`.
pub fn add(directory: &Path, patterns: &[&str]) -> io::Result<()> {
    if !is_seen_by_git(&directory.canonicalize()?) {
        return Ok(());
    }
    let file = directory.join(FILE);
    let old = fs::read(&file).unwrap_or_default();
    let old = String::from_utf8_lossy(&old);
    let lines = patterns.iter().map(|pattern| format!("/{pattern}"));
    let missing: Vec<_> = lines.filter(|line| old.lines().all(|known| known != line)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let separator = if old.is_empty() || old.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    let text = format!("{separator}{}\n", missing.join("\n"));
    let opened = OpenOptions::new().append(true).create(true).open(&file);
    let written = opened.and_then(|mut opened| opened.write_all(text.as_bytes()));
    written.map_err(|error| io::Error::new(error.kind(), format!("cannot add it to {}: {error}", file.display())))
}

/// Whether a directory is in a work tree, and not in a directory of [`create_directory`].
fn is_seen_by_git(directory: &Path) -> bool {
    let is_ignored = |ancestor: &Path| fs::read(ancestor.join(FILE)).is_ok_and(|text| text == EVERYTHING.as_bytes());
    let mut ancestors = directory.ancestors().take_while(|ancestor| !is_ignored(ancestor));
    ancestors.any(|ancestor| ancestor.join(".git").exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_named_once_and_only_where_git_would_see_it() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        add_file(&root.join("key")).unwrap();
        assert!(!root.join(FILE).exists());

        fs::create_dir(root.join(".git")).unwrap();
        fs::write(root.join(FILE), "target").unwrap();
        for name in ["key", "my [1].csv", "key"] {
            add_file(&root.join(name)).unwrap();
        }
        let text = fs::read_to_string(root.join(FILE)).unwrap();
        assert_eq!(text, "target\n/key\n/my\\ \\[1].csv\n");

        let own = root.join("not/yet");
        assert!(create_directory(&own, 0o700).unwrap());
        add_file(&own.join("key")).unwrap();
        assert_eq!(fs::read_to_string(own.join(FILE)).unwrap(), EVERYTHING);
        assert!(!create_directory(&root.join("not"), 0o700).unwrap());
        assert!(!root.join("not").join(FILE).exists());
    }
}
