//! Errors of a configuration file: their lines and keys, and the key that was probably meant.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::{Config, ConfigError};

/// The keys of the file, by section; the first section is the file itself, whose keys include the sections.
const SECTIONS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "listen",
            "advertise",
            "data_dir",
            "cores",
            "pin",
            "cpus",
            "balance_cores",
            "io_backend",
            "shards",
            "durability",
            "cluster",
            "gossip",
            "tls",
            "access",
            "memory",
            "journal",
            "sessions",
            "limits",
            "network",
            "http",
            "redis",
            "databases",
            "backup",
            "monitoring",
            "log",
        ],
    ),
    (
        "cluster",
        &[
            "id",
            "zone",
            "heartbeat",
            "lease_reads",
            "leaders_follow_clients",
            "assume_predecessor_ended",
            "max_format",
            "bootstrap_nodes",
            "settings",
            "epoch",
            "nodes",
        ],
    ),
    (MEMBER, &["id", "addr", "cores"]),
    ("gossip", &["key_file", "listen", "advertise", "interval", "seeds"]),
    ("tls", &["ca", "certificate", "key"]),
    ("access", &["policy_file", "bootstrap_token_sha256", "await_policy"]),
    ("memory", &["limit", "budget", "max_records", "policy"]),
    ("journal", &["size", "segment", "snapshot_after"]),
    ("sessions", &["idle_timeout", "window", "memory", "idempotency_memory"]),
    (
        "limits",
        &[
            "max_value",
            "connections_per_core",
            "connections_per_address",
            "watch_history",
            "log",
            "buffers",
            "script_time",
            "script_slice",
            "idle_timeout",
            "peer_timeout",
            "drain",
            "evacuation",
            "stop_delay",
        ],
    ),
    ("network", &["socket_buffer"]),
    (
        "http",
        &[
            "listen",
            "tls",
            "allow_plaintext",
            "certificate",
            "key",
            "hosts",
            "cors_origins",
            "trusted_proxies",
            "tunnel",
            "metrics_listen",
            "metrics_tls",
            "threads",
            "max_connections",
            "max_body",
            "buffer",
            "request_timeout",
            "io_timeout",
            "idle_timeout",
        ],
    ),
    (
        "redis",
        &[
            "listen",
            "tls",
            "allow_plaintext",
            "certificate",
            "key",
            "advertise",
            "master_names",
            "cluster_listen",
            "cluster_advertise",
            "role_listen",
            "role_advertise",
            "sentinel_listen",
            "sentinel_advertise",
            "sentinel_auth",
            "cross_slot",
            "notify_keyspace_events",
            "max_connections",
            "max_request",
            "max_output",
            "request_timeout",
            "io_timeout",
        ],
    ),
    // A list, whose entries check their own keys.
    ("databases", &[]),
    (
        "backup",
        &[
            "destination",
            "interval",
            "keep",
            "keep_for",
            "keep_daily",
            "keep_weekly",
            "keep_before_flush",
            "rate",
            "recipients_file",
            "allow_unencrypted",
        ],
    ),
    ("monitoring", &["slow_request", "otlp_endpoint", "trace_ratio"]),
    ("log", &["filter", "format"]),
];

/// The section of each entry of `cluster.nodes`, as TOML writes it out.
const MEMBER: &str = "[cluster.nodes]";

/// Least similarity (Jaro-Winkler) of a key that is worth suggesting.
const SIMILAR: f64 = 0.75;

fn keys_of(section: &str) -> Option<&'static [&'static str]> {
    SECTIONS
        .iter()
        .find(|(name, _)| *name == section)
        .map(|(_, keys)| *keys)
}

/// All keys that are not sections, without those of entries of a list.
#[cfg(test)]
pub(super) fn all_keys() -> Vec<&'static str> {
    SECTIONS
        .iter()
        .filter(|(section, _)| *section != MEMBER)
        .flat_map(|(_, keys)| *keys)
        .copied()
        .filter(|key| keys_of(key).is_none())
        .collect()
}

/// Every key as `section.key`, or as `key` if it is in no section. Those come first.
pub(super) fn dotted_keys() -> impl Iterator<Item = String> {
    let sections = SECTIONS.iter().filter(|(section, _)| *section != MEMBER);
    sections.flat_map(|(section, keys)| {
        keys.iter().filter_map(move |key| match *section {
            "" => keys_of(key).is_none().then(|| (*key).to_owned()),
            _ => Some(format!("{section}.{key}")),
        })
    })
}

/// Why `key` is none of [`dotted_keys`], if it is not.
pub(super) fn unknown_dotted_key(key: &str) -> Option<String> {
    let known: Vec<String> = dotted_keys().collect();
    let known: Vec<&str> = known.iter().map(String::as_str).collect();
    let in_a_section = known.iter().copied().find(|known| known.ends_with(&format!(".{key}")));
    (!known.contains(&key)).then(|| match in_a_section.or_else(|| similar(key, &known)) {
        Some(meant) => format!("unknown key; did you mean `{meant}`?"),
        None => "unknown key; `generation serve --print-default-config` lists the keys".to_owned(),
    })
}

/// The line of a file that sets one of [`dotted_keys`].
pub(super) fn line_of_key(text: &str, key: &str) -> Option<usize> {
    let document = DeTable::parse(text).ok()?;
    let mut table = Some(document.get_ref());
    let mut offset = 0;
    for part in key.split('.') {
        let (name, value) = table?.iter().find(|(name, _)| name.get_ref().as_ref() == part)?;
        (table, offset) = (value.get_ref().as_table(), name.span().start);
    }
    Some(line_of(text, offset))
}

/// Reads the values of a file whose keys are known.
pub(super) fn values(path: &Path, text: &str) -> Result<Config, ConfigError> {
    let document = toml::Deserializer::parse(text).map_err(|error| syntax_error(path, text, &error))?;
    serde_path_to_error::deserialize(document)
        .map_err(|error| line_error(path, text, error.inner(), Some(error.path().to_string())))
}

/// Refuses keys that do not exist, the first of the file first.
pub(super) fn keys(path: &Path, text: &str) -> Result<(), ConfigError> {
    let document = DeTable::parse(text).map_err(|error| syntax_error(path, text, &error))?;
    let mut unknown = Vec::new();
    for (key, value) in document.get_ref() {
        let name = key.get_ref().as_ref();
        if !SECTIONS[0].1.contains(&name) {
            unknown.push((key.span().start, name, ""));
        }
        if let (Some(known), DeValue::Table(table)) = (keys_of(name), value.get_ref()) {
            unknown.extend(strangers(table, known, name));
            let nodes = table
                .iter()
                .filter(|(key, _)| (name, key.get_ref().as_ref()) == ("cluster", "nodes"));
            for (_, nodes) in nodes {
                let entries = nodes.get_ref().as_array().into_iter().flatten();
                for entry in entries.filter_map(|entry| entry.get_ref().as_table()) {
                    unknown.extend(strangers(entry, keys_of(MEMBER).unwrap_or_default(), MEMBER));
                }
            }
        }
    }
    unknown.sort_unstable();
    match unknown.first() {
        None => Ok(()),
        Some((offset, key, section)) => Err(ConfigError::Line {
            path: path.to_owned(),
            line: line_of(text, *offset),
            message: unknown_key(key, section),
        }),
    }
}

/// The keys of a table that are not known, with their offsets and the section's name.
fn strangers<'a>(
    table: &'a DeTable<'_>,
    known: &'a [&'static str],
    section: &'a str,
) -> impl Iterator<Item = (usize, &'a str, &'a str)> {
    let keys = table
        .keys()
        .map(move |key| (key.span().start, key.get_ref().as_ref(), section));
    keys.filter(move |(_, key, _)| !known.contains(key))
}

fn unknown_key(key: &str, section: &str) -> String {
    let place = if section.is_empty() {
        String::new()
    } else {
        format!(" in [{section}]")
    };
    let known = keys_of(section).unwrap_or_default();
    let home = SECTIONS.iter().find(|(_, keys)| keys.contains(&key));
    let advice = if let Some((home, _)) = home.filter(|_| section != "databases") {
        if home.is_empty() {
            "it belongs above all sections".to_owned()
        } else {
            format!("it belongs in [{home}]")
        }
    } else if section == "databases" {
        "begin each database with `[[databases]]`".to_owned()
    } else if let Some(meant) = similar(key, known) {
        format!("did you mean `{meant}`?")
    } else {
        format!("valid keys are `{}`", known.join("`, `"))
    };
    format!("unknown key `{key}`{place}; {advice}")
}

fn similar<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    let score = |candidate: &str| strsim::jaro_winkler(key, candidate);
    known
        .iter()
        .copied()
        .max_by(|a, b| score(a).total_cmp(&score(b)))
        .filter(|best| score(best) >= SIMILAR)
}

/// An error in a text that is not TOML.
pub(super) fn syntax_error(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let line = line_of(text, error.span().map_or(0, |span| span.start));
    line_error(path, text, error, key_at(text, line))
}

/// The key whose assignment is at `line`, or goes on to it.
fn key_at(text: &str, line: usize) -> Option<String> {
    let is_name = |name: &&str| {
        !name.is_empty()
            && name
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || b"_.0123456789".contains(&byte))
    };
    let mut section = None;
    let mut key = None;
    for line in text.lines().take(line).map(str::trim) {
        if let Some(header) = line.strip_prefix('[') {
            (section, key) = (header.trim_start_matches('[').split(']').next().filter(is_name), None);
        } else if let Some((name, _)) = line.split_once(['=', ':']) {
            key = Some(name.trim()).filter(is_name).or(key);
        }
    }
    Some(section.into_iter().chain([key?]).collect::<Vec<_>>().join("."))
}

fn line_error(path: &Path, text: &str, error: &toml::de::Error, key: Option<String>) -> ConfigError {
    ConfigError::Line {
        path: path.to_owned(),
        line: line_of(text, error.span().map_or(0, |span| span.start)),
        message: key.map_or_default(|key| key + ": ") + &message(error),
    }
}

/// What the TOML library says, on one line.
pub(super) fn message(error: &toml::de::Error) -> String {
    // A message quotes the value, and a backup destination under the wrong key may hold a password.
    if error.message().contains("://") || error.message().contains("password=") {
        "a URL does not belong here; an address is \"HOST:PORT\", and a backup destination is `destination = \"…\"` under [backup]".to_owned()
    } else if generation_client::secret::holds_key(error.message()) {
        "the configuration must not have the secret key or token itself; its keys name files, or give a hash".to_owned()
    } else {
        let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
        // That is all that the library for sizes says.
        message.replace("expected parsable string", "expected a size such as \"256MiB\"")
    }
}

/// The line, from 1, of a byte of the text.
fn line_of(text: &str, offset: usize) -> usize {
    let before = text.get(..offset).unwrap_or(text);
    before.matches('\n').count() + 1
}
