//! Logging: `tracing` events to standard error. Standard output is for results.

use std::io::IsTerminal as _;

use tracing_subscriber::EnvFilter;

use crate::config::{Log, LogFormat};

/// What openraft may say unless the rules name it: it tells of every vote and every call to a node that is away at the levels that are
/// for people, once for each shard. What matters of that, the node says itself.
/// `raft_inner` only reports calls that meet a replica which has stopped, as they do in every shutdown.
const OPENRAFT: &str = "openraft::raft::raft_inner=off,openraft=error";

/// The filter of some rules. The error is what is wrong with them.
fn filter(rules: &str) -> Result<EnvFilter, String> {
    let rules = &with_server_crates(rules);
    let rules = if rules.contains("openraft") {
        rules.to_owned()
    } else {
        // In front: of two rules for one target the later one wins.
        format!("{OPENRAFT},{rules}")
    };
    EnvFilter::try_new(rules).map_err(|error| error.to_string())
}

/// Extends each rule for `generation_server` to the crates whose modules it re-exports.
fn with_server_crates(rules: &str) -> String {
    const TARGETS: [(&str, &str); 3] = [
        ("generation_server", "generation_host"),
        ("generation_server", "generation_runtime"),
        ("generation_server::cli", "generation_cli"),
    ];
    let mut extended = Vec::new();
    for rule in rules.split(',') {
        extended.push(rule.to_owned());
        for (exported, defined) in TARGETS {
            extended.extend(rule.strip_prefix(exported).map(|rest| format!("{defined}{rest}")));
        }
        if let Some(level) = rule
            .strip_prefix("generation_server")
            .filter(|rest| !rest.starts_with("::"))
        {
            extended.push(format!("generation_cli{level}"));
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

/// Starts logging as the configuration says, or fails as [`check`] does.
pub fn start(log: &Log) -> Result<(), String> {
    let filter = check(log)?;
    let lines = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    match log.format {
        LogFormat::Text => lines.with_ansi(std::io::stderr().is_terminal()).init(),
        LogFormat::Json => lines.json().init(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_for_the_server_covers_the_crates_it_re_exports() {
        for (rules, added) in [
            ("warn,generation_server=debug", "generation_cli=debug"),
            ("warn,generation_server=debug", "generation_host=debug"),
            ("generation_server::gossip=debug", "generation_runtime::gossip=debug"),
            ("generation_server::cli::dev=off", "generation_cli::dev=off"),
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
