//! The libraries of functions in an export.
//!
//! They belong to no database, so an import has also copied those of the server's other applications. Nothing tells which of two
//! versions is the newer, so a server's library is replaced only if the user says so.

use std::collections::BTreeMap;
use std::time::Instant;

use generation_client::Client;
use generation_commands::libraries::Libraries;
use redis::{FromRedisValue as _, Value};

use super::Args;
use crate::kv::output::{escape, warn};
use crate::kv::remote::{Address, Link, refusal};
use crate::{Exit, Failure};

/// The argument of `--libraries`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Choice {
    /// Keep the server's libraries, and add those that it lacks.
    Keep,
    /// Replace the server's libraries of the same names.
    Replace,
    /// Export no library.
    Skip,
}

/// The libraries of functions that go with the keys. An export of a prefix has none, nor has one for a server that
/// reads dumps only up to an older `version`.
pub(super) async fn read(client: &Client, args: &Args, version: u16, json: bool) -> Result<Libraries, Failure> {
    if !args.prefix.bytes().is_empty() || args.libraries == Some(Choice::Skip) {
        return Ok(Libraries::default());
    }
    let libraries = crate::libraries::read(client, args.bulk.timeout).await?;
    if version < generation_rdb::libraries::VERSION && !libraries.is_empty() {
        let message = "the libraries of functions are left out, because they need Redis 7.0 or later";
        warn("needs_recent_server", message, json);
        return Ok(Libraries::default());
    }
    Ok(libraries)
}

/// Warns of each library that keeps a server from loading a dump file of this version.
pub(super) fn check_loadable(libraries: &Libraries, version: u16, json: bool) {
    let by_valkey = libraries.refused_elsewhere(true, Instant::now());
    for (name, reason) in libraries.refused_elsewhere(version == generation_rdb::VALKEY, Instant::now()) {
        let (servers, reason, remedy) = match by_valkey.get(name) {
            Some(reason) => ("Redis and Valkey", reason, "Move that code into its functions"),
            None => ("Redis", &reason, "Write `redis` for Valkey's `server`"),
        };
        let reason = escape(reason.to_string().as_bytes());
        let message = format!(
            "{servers} cannot load this file, because of the library {name}: {reason}. {remedy}, or export with --libraries skip"
        );
        warn("unloadable_library", &message, json);
    }
}

/// The libraries that one primary is to get.
pub(super) struct Plan<'a> {
    /// The source of each, by its name.
    sources: BTreeMap<&'a str, &'a [u8]>,
    replaces: bool,
}

impl<'a> Plan<'a> {
    /// Compares both sides, and changes nothing. It fails at a conflict that `choice` does not settle.
    pub(super) fn new(
        ours: &'a Libraries,
        address: &Address,
        link: &mut Link,
        choice: Option<Choice>,
        json: bool,
    ) -> Result<Self, Failure> {
        let mut sources: BTreeMap<_, _> = ours.sources().collect();
        let replaces = choice == Some(Choice::Replace);
        if sources.is_empty() {
            return Ok(Self { sources, replaces });
        }
        let theirs = list(link)?;
        sources.retain(|name, source| theirs.get(*name).is_none_or(|code| code != source));
        let conflicts: Vec<&str> = sources
            .keys()
            .copied()
            .filter(|name| theirs.contains_key(*name))
            .collect();
        if !conflicts.is_empty() {
            let outcome = match choice {
                Some(Choice::Replace) => "They are replaced",
                Some(Choice::Keep | Choice::Skip) => "It keeps them",
                None => "Nothing was changed: pass --libraries keep to leave them as they are, or --libraries replace",
            };
            let problem = format!(
                "these libraries of functions have other code there: {}. {outcome}",
                conflicts.join(", ")
            );
            let conflict = refusal(Exit::Usage, address, &problem).with_code("different_library");
            if choice.is_none() {
                return Err(conflict);
            }
            warn(conflict.code, &conflict.message, json);
        }
        sources.retain(|name, _| replaces || !theirs.contains_key(*name));
        Ok(Self { sources, replaces })
    }

    /// Loads all of them or none. Unless they are to replace others, the server refuses a name that it has got since the comparison.
    pub(super) fn apply(&self, link: &mut Link) -> Result<(), Failure> {
        if self.sources.is_empty() {
            return Ok(());
        }
        let mut restore = redis::pipe();
        restore
            .cmd("FUNCTION")
            .arg("RESTORE")
            .arg(generation_rdb::libraries::encode(self.sources.values().copied()))
            .arg(if self.replaces { "REPLACE" } else { "APPEND" });
        let Some(Err(error)) = link.ask_all::<()>("FUNCTION", &mut restore)?.pop() else {
            return Ok(());
        };
        let names: Vec<&str> = self.sources.keys().copied().collect();
        let mut failure = link.failure(&format!("FUNCTION RESTORE of {}", names.join(", ")), &error);
        failure.message += "\nNo key was changed. With --libraries skip the export goes on without libraries";
        Err(failure)
    }
}

/// The source of each of a server's libraries, by its name. A user who may not list them sees none.
fn list(link: &mut Link) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
    let listed: Vec<Value> = match link.try_ask(&["FUNCTION", "LIST", "WITHCODE"]) {
        Err(error) if error.code() == Some("NOPERM") => Vec::new(),
        reply => reply.map_err(|error| link.failure("FUNCTION LIST", &error))?,
    };
    let read = |library| {
        let mut fields = BTreeMap::<String, Value>::from_redis_value(library).ok()?;
        let name = String::from_redis_value(fields.remove("library_name")?).ok()?;
        Some((name, Vec::from_redis_value(fields.remove("library_code")?).ok()?))
    };
    Ok(listed.into_iter().filter_map(read).collect())
}
