//! The sections of `INFO`, and what it says in a script.

use std::fmt::Write as _;

use crate::parser::Args;
use crate::value::Value;
use crate::word::Word;

/// The version of Redis whose commands are served. Libraries choose their commands by it.
pub const REDIS_VERSION: &str = "7.4.0";

/// The sections of `INFO`.
const SECTIONS: [&str; 10] = [
    "Server",
    "Clients",
    "Memory",
    "Persistence",
    "Stats",
    "Replication",
    "CPU",
    "Commandstats",
    "Cluster",
    "Keyspace",
];

/// The sections that the arguments of `INFO` choose.
pub fn sections(args: Args<'_>) -> Vec<&'static str> {
    let is_chosen = |section: &&str| {
        let is_default = *section != "Commandstats";
        let names = |name| match Word::new(name).as_str() {
            "all" | "everything" => true,
            name => name == "default" && is_default,
        };
        (args.len() == 1 && is_default)
            || args
                .from(1)
                .any(|name| names(name) || name.eq_ignore_ascii_case(section.as_bytes()))
    };
    SECTIONS.into_iter().filter(is_chosen).collect()
}

/// The reply to a script's `INFO`. A script runs at a leader, which knows nothing of its client's node, so it has no figures.
pub(crate) fn for_script(args: Args<'_>, unix_ms: u64) -> Value<'static> {
    let mut text = String::new();
    for section in sections(args) {
        let _ = write!(text, "{}# {section}\r\n", if text.is_empty() { "" } else { "\r\n" });
        let _ = match section {
            "Server" => write!(
                text,
                "redis_version:{REDIS_VERSION}\r\nserver_name:generation\r\nos:Linux\r\narch_bits:{}\r\nserver_time_usec:{unix_ms}000\r\n",
                usize::BITS
            ),
            "Persistence" => text.write_str("loading:0\r\n"),
            "Replication" => text.write_str("role:master\r\nconnected_slaves:0\r\n"),
            _ => Ok(()),
        };
    }
    Value::Verbatim(text)
}
