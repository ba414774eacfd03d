//! What `generation setup` checks and writes for a declared cache.

use std::path::Path;

use generation_access::Policy;
use generation_host::policy_file;

use super::application::Application;
use super::{Failure, Node, Record, read};

/// Refuses what a declared cache could never start with.
pub(super) fn check(node: &Node, record: &Record, application: &Application<'_>) -> Result<(), Failure> {
    let count = record.nodes.len() as u64;
    if let Some(id) = node.bootstrap_nodes.iter().find(|id| **id > count) {
        return Err(Failure::usage(format!(
            "cluster.bootstrap_nodes: there is no node {id}; the nodes have the ids 1 to {count}"
        )));
    }
    if !node.bootstrap_nodes.is_empty() && application.preset().password_sha256.is_some() {
        return Err(Failure::usage(
            "--password-file: with `cluster.bootstrap_nodes`, tokens come from `access.policy_file`; create one there with \
             `generation access token create --file`",
        ));
    }
    Ok(())
}

/// The name of a node's policy file, if that belongs into its directory.
pub(super) fn policy_name(node: &Node) -> Option<&str> {
    let path = node
        .policy_file
        .as_deref()
        .filter(|_| !node.bootstrap_nodes.is_empty())?;
    path.to_str().filter(|_| path.file_name() == Some(path.as_os_str()))
}

/// The name and the text of that file: the default policy in a new cache, and otherwise that of an earlier node's directory.
pub(super) fn policy<'a>(node: &'a Node, out: &Path) -> Result<Option<(&'a str, String)>, Failure> {
    let Some(name) = policy_name(node) else {
        return Ok(None);
    };
    if node.id == 1 {
        return Ok(Some((name, policy_file::render(&Policy::default()))));
    }
    let mut earlier = (1..node.id).map(|id| out.join(format!("node-{id}")).join(name));
    let Some(path) = earlier.find(|path| path.exists()) else {
        eprintln!("warning: no earlier directory has {name}; copy the cache's policy file into each new one");
        return Ok(None);
    };
    Ok(Some((name, read(&path)?)))
}
