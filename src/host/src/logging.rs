//! Logging: `tracing` events to standard error. Standard output is for results.

use std::io::IsTerminal as _;

use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};

/// What openraft may say unless the rules name it: it tells of every vote and every call to a node that is away at the levels that are
/// for people, once for each shard. What matters of that, the node says itself.
/// `raft_inner` only reports calls that meet a replica which has stopped, as they do in every shutdown.
const OPENRAFT: &str = "openraft::raft::raft_inner=off,openraft=error";

/// The filter of some rules. The error is what is wrong with them.
fn filter(rules: &str) -> Result<EnvFilter, String> {
    let rules = &with_re_exported(rules);
    let rules = if rules.contains("openraft") {
        rules.to_owned()
    } else {
        // In front: of two rules for one target the later one wins.
        format!("{OPENRAFT},{rules}")
    };
    EnvFilter::try_new(rules).map_err(|error| error.to_string())
}

/// Extends each rule to the crates and modules that its target re-exports.
fn with_re_exported(rules: &str) -> String {
    /// The released path of a module, and the path that its events carry.
    const MOVED: [(&str, &str); 7] = [
        ("generation_server", "generation_host"),
        ("generation_server", "generation_runtime"),
        ("generation_server::cli", "generation_cli"),
        ("generation_node::env", "generation_env"),
        ("generation_node::types", "generation_env::types"),
        ("generation_node::peers", "generation_peers"),
        ("generation_node::raft", "generation_raft"),
    ];
    let mut extended = Vec::new();
    for rule in rules.split(',') {
        extended.push(rule.to_owned());
        let (target, rest) = rule.split_at(rule.find(['[', '=']).unwrap_or(rule.len()));
        for (released, moved) in MOVED {
            if let Some(below) = target.strip_prefix(released) {
                extended.push(format!("{moved}{below}{rest}"));
            } else if released
                .strip_prefix(target)
                .is_some_and(|below| below.starts_with("::"))
            {
                // In front, so that a rule for the module itself wins wherever it stands.
                extended.insert(0, format!("{moved}{rest}"));
            }
        }
    }
    extended.join(",")
}

/// Whether logging can start as the configuration says. The error is a filter that cannot be read, in words.
pub fn check(log: &Log) -> Result<EnvFilter, String> {
    let rules = &log.filter;
    filter(rules).map_err(|error| {
        format!("log.filter: invalid log filter `{rules}`: {error}; an example is \"info,generation_node=debug\"")
    })
}

/// Replaces the filter of the running process.
#[derive(Debug)]
pub struct FilterHandle(reload::Handle<EnvFilter, Registry>);

impl FilterHandle {
    /// Applies a filter from [`check`].
    #[expect(clippy::missing_panics_doc, reason = "the subscriber outlives its handle")]
    pub fn set(&self, filter: EnvFilter) {
        self.0
            .reload(filter)
            .expect("invariant: the global subscriber is never dropped");
    }
}

/// Starts logging as the configuration says, or fails as [`check`] does.
pub fn start(log: &Log) -> Result<FilterHandle, String> {
    let (filter, handle) = reload::Layer::new(check(log)?);
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    match log.format {
        LogFormat::Text => filtered.with(lines.with_ansi(std::io::stderr().is_terminal())).init(),
        LogFormat::Json => filtered.with(lines.json()).init(),
    }
    Ok(FilterHandle(handle))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_covers_the_crates_that_its_target_re_exports() {
        for (rules, added) in [
            ("warn,generation_server=debug", "generation_cli=debug"),
            ("warn,generation_server=debug", "generation_host=debug"),
            ("generation_server::gossip=debug", "generation_runtime::gossip=debug"),
            ("generation_server::cli::dev=off", "generation_cli::dev=off"),
            ("info,generation_node=debug", "generation_raft=debug"),
            ("info,generation_node=debug", "generation_peers=debug"),
            ("info,generation_node=debug", "generation_env::types=debug"),
            ("generation_node::raft::journal=off", "generation_raft::journal=off"),
            ("generation_node::raft=off,generation_node=debug", "generation_raft=off"),
        ] {
            let filter = filter(rules).unwrap().to_string();
            assert!(filter.split(',').any(|rule| rule == added), "{rules}: {filter}");
        }
    }

    #[test]
    fn openraft_is_quiet_unless_it_is_asked() {
        assert_eq!(filter("info").unwrap().to_string(), format!("{OPENRAFT},info"));
        assert_eq!(
            filter("info,openraft=debug").unwrap().to_string(),
            "openraft=debug,info"
        );
        assert!(filter("==").is_err());
    }
}
