//! `CONFIG GET` and `CONFIG SET`. Only the flags of keyspace notifications are [changed](super::dispatch) from here, but
//! tools that set one to the value that it has go on.

use generation_proto::glob::Glob;
use generation_proto::keyspace::DATABASES;

use super::info::{Figures, eviction_policy};
use super::shared::Shared;
use crate::command::Word;
use crate::notifications::KeyspaceEvents;
use crate::parser::Args;
use crate::value::{Error, PAGE, Value, shown};

/// Arguments of one `CONFIG` after its subcommand.
const MAX_ARGUMENTS: usize = 64;

/// A `CONFIG` command.
#[derive(Debug)]
pub(super) enum Request {
    Get(Patterns),
    /// Names and values in turn, cut to what an error shows.
    Set(Vec<String>),
}

/// The patterns for the names of settings that a client asks for.
#[derive(Debug)]
pub(super) struct Patterns(Vec<Glob>);

impl Patterns {
    pub(super) fn new<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Result<Self, Error> {
        let globs = texts.map(|text| Glob::new(&text.to_ascii_lowercase()));
        Ok(Self(globs.collect::<Result<_, _>>()?))
    }

    /// The map of the names that match, and their values.
    pub(super) fn select<'a>(&self, settings: impl Iterator<Item = [&'a str; 2]>) -> Value<'static> {
        let matches = |glob: &Glob, name: &str| glob.matches(name.as_bytes(), &mut 10_000) == Ok(true);
        let asked = settings.filter(|[name, _]| self.0.iter().any(|glob| matches(glob, name)));
        Value::Map(asked.flatten().map(Value::bulk).collect())
    }
}

/// How a setting is changed.
#[derive(Debug, Clone, Copy)]
enum Remedy {
    Run(&'static str),
    /// This key of the node's configuration file.
    Edit(&'static str),
    Fixed,
}

impl Request {
    pub(super) fn new(args: Args<'_>) -> Result<Self, Error> {
        let count = args.len() - 2;
        match (Word::new(args.at(1)).as_str(), count) {
            ("get", 1..=MAX_ARGUMENTS) => Patterns::new(args.from(2)).map(Self::Get),
            ("set", 2..=MAX_ARGUMENTS) if count.is_multiple_of(2) => {
                Ok(Self::Set(args.from(2).map(|word| shown(word).into_owned()).collect()))
            }
            (name @ ("get" | "set"), _) => Err(Error::arity(&format!("config|{name}"))),
            _ => Err(Error::subcommand(args.at(1))),
        }
    }

    pub(super) fn reply(&self, figures: &Figures, shared: &Shared) -> Value<'static> {
        let settings = settings(figures, shared);
        match self {
            Self::Get(patterns) => patterns.select(settings.iter().map(|(name, value, _)| [*name, value])),
            Self::Set(words) => {
                let refusal = words.chunks(2).find_map(|pair| refusal(&pair[0], &pair[1], &settings));
                refusal.map_or(Value::OK, |text| Error::from(text).into())
            }
        }
    }
}

fn settings(figures: &Figures, shared: &Shared) -> Vec<(&'static str, String, Remedy)> {
    use Remedy::{Edit, Fixed, Run};
    let config = &shared.config;
    let flag = |is_set| if is_set { "yes" } else { "no" }.to_owned();
    let fill = figures.fill(shared);
    let budget = Run(match fill.database {
        Some(_) => "generation database set N --quota SIZE",
        None => "generation cluster config set memory_budget SIZE",
    });
    let (slow_time, slow_len) = shared.node.slow_log;
    let policy = Run("generation database set N --policy evict|volatile|no-evict");
    let max_value = Run("generation cluster config set max_value SIZE");
    let events = Run("CONFIG SET notify-keyspace-events FLAGS");
    let script_ms = shared.node.script_time.as_millis().to_string();
    vec![
        ("appendfsync", "always".to_owned(), Fixed),
        ("appendonly", flag(shared.node.is_durable), Edit("durability")),
        ("busy-reply-threshold", script_ms.clone(), Edit("limits.script_time")),
        (
            "client-query-buffer-limit",
            config.max_request_bytes.to_string(),
            Edit("redis.max_request"),
        ),
        (
            "cluster-enabled",
            flag(figures.is_cluster),
            Edit("redis.cluster_listen"),
        ),
        ("databases", DATABASES.to_string(), Fixed),
        ("latency-monitor-threshold", "0".to_owned(), Fixed),
        ("lua-time-limit", script_ms, Edit("limits.script_time")),
        (
            "maxclients",
            config.max_connections.to_string(),
            Edit("redis.max_connections"),
        ),
        ("maxmemory", fill.max_bytes.to_string(), budget),
        ("maxmemory-policy", eviction_policy(figures), policy),
        (
            "notify-keyspace-events",
            shared.messages.events().current.to_string(),
            events,
        ),
        ("port", config.port.to_string(), Edit("redis.listen")),
        (
            "proto-max-bulk-len",
            shared.context.longest_value().to_string(),
            max_value,
        ),
        ("save", String::new(), Run("generation backup create DESTINATION")),
        (
            "slowlog-log-slower-than",
            slow_time.as_micros().to_string(),
            Edit("monitoring.slow_request"),
        ),
        ("slowlog-max-len", slow_len.to_string(), Fixed),
        ("timeout", "0".to_owned(), Fixed),
    ]
}

/// The error for setting a value, unless that changes nothing.
fn refusal(name: &str, wanted: &str, settings: &[(&str, String, Remedy)]) -> Option<String> {
    let Some((name, value, remedy)) = settings.iter().find(|(known, ..)| known.eq_ignore_ascii_case(name)) else {
        return Some(format!(
            "ERR Unknown option or number of arguments for CONFIG SET - '{name}'. Generation's own settings are changed with \
             `generation cluster config set`, see {PAGE}"
        ));
    };
    let is_same = if *name == "notify-keyspace-events" {
        wanted.parse::<KeyspaceEvents>() == value.parse()
    } else {
        wanted.eq_ignore_ascii_case(value) || bytes(wanted).is_some_and(|bytes| bytes.to_string() == *value)
    };
    let remedy = match remedy {
        Remedy::Run(command) => format!("run `{command}`"),
        Remedy::Edit(key) => format!("set `{key}` in each node's configuration file"),
        Remedy::Fixed => "it cannot be changed".to_owned(),
    };
    (!is_same).then(|| {
        format!("ERR CONFIG SET failed: '{name}' is '{value}', and is not set from here: {remedy}, see {PAGE}")
    })
}

/// A number with one of Redis's units.
fn bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|digit: char| !digit.is_ascii_digit())?);
    let unit: u64 = match unit.to_ascii_lowercase().as_str() {
        "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}
