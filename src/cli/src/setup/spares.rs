//! What `generation setup --spare` prints about the directories for later nodes of a cache.

use std::path::Path;

use super::{Node, Record, declared};
use crate::shell::quoted;

/// A warning if spare directories know only hosts that may be gone when they are used.
pub(super) fn warning(count: Option<u16>, record: &Record) -> Option<String> {
    let has_own_seeds = record
        .settings
        .iter()
        .any(|setting| setting.starts_with("gossip.seeds"));
    (count.is_some() && record.seeds.is_empty() && !has_own_seeds).then(|| {
        "a spare directory finds the cache only while one of the named hosts runs; if all may be replaced, pass --seed NAME to the \
         first `generation setup`, or start later nodes with GENERATION_GOSSIP_SEEDS"
            .to_owned()
    })
}

/// How to use and to revoke them.
pub(super) fn advice(out: &Path, spares: &[Node]) -> String {
    let (Some(first), Some(last)) = (spares.first(), spares.last()) else {
        return String::new();
    };
    let directories = if first.id == last.id {
        format!("{} is", first.directory(out).display())
    } else {
        format!("{} to node-{} are", first.directory(out).display(), last.id)
    };
    let file = match declared::policy_name(first) {
        Some(name) => format!(
            " --file {}",
            quoted(first.directory(out).with_file_name("node-1").join(name))
        ),
        None if first.bootstrap_nodes.is_empty() => String::new(),
        None => " --file POLICY_FILE".to_owned(),
    };
    format!(
        "\n{directories} spare. Install each on at most one machine at a time, and its node joins by itself.\n\
         Each gives access to all keys. If one leaks, revoke it:\n\n   generation access revoke --certificate {}{file}\n",
        quoted(first.directory(out).join("node.pem"))
    )
}
