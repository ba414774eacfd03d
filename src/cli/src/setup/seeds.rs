//! Adds new nodes to the seeds of the generated client files, which would otherwise outlive all nodes that they name.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;

use super::host::Host;
use crate::certs::replace_file;

#[derive(Deserialize)]
struct ClientFile {
    seeds: Spanned<Vec<String>>,
}

/// Appends `hosts` to the seeds of both client files below `out`, and returns those that it has changed. The nodes are written already, so
/// a file that cannot be changed is only a warning.
pub(super) fn add(out: &Path, hosts: &[Host]) -> Vec<PathBuf> {
    let mut changed = Vec::new();
    for path in ["admin/client.toml", "client/client.toml"].map(|file| out.join(file)) {
        match add_to(&path, hosts) {
            Ok(true) => changed.push(path),
            Ok(false) => {}
            Err(reason) => eprintln!("warning: add the new nodes to `seeds` in {}: {reason}", path.display()),
        }
    }
    changed
}

/// The step that follows the join, if files were changed.
pub(super) fn advice(changed: &[PathBuf]) -> String {
    let names: Vec<String> = changed.iter().map(|path| path.display().to_string()).collect();
    if names.is_empty() {
        return String::new();
    }
    format!(
        "\n3. Hand out {} again: the new nodes are among their seeds.\n",
        names.join(" and ")
    )
}

/// Replaces only the list, so that other edits of the file stay. Returns whether it has changed.
fn add_to(path: &Path, hosts: &[Host]) -> Result<bool, String> {
    let mut text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let ClientFile { seeds } = toml::from_str(&text).map_err(|error| error.message().to_owned())?;
    let span = seeds.span();
    let mut seeds = seeds.into_inner();
    let mut added: Vec<String> = hosts.iter().map(Host::to_string).collect();
    added.retain(|host| !seeds.contains(host));
    if added.is_empty() {
        return Ok(false);
    }
    seeds.extend(added);
    text.replace_range(span, &toml::Value::from(seeds).to_string());
    replace_file(path, &text, 0o644).map_err(|failure| failure.message)?;
    Ok(true)
}
