//! `kv watch`: what happens to keys, a line a change, until it is stopped; and where to go on.

use std::ffi::OsString;
use std::io::Write as _;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use generation_client::{Change, WatchEvent, WatchStream, WatchToken};
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::KeyOptions;
use super::output::{Output, Stop, escape, put_bytes};
use crate::connection::{Connection, positive_duration};
use crate::{Exit, Failure};

/// Options of `kv watch`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv watch user:                         # until Ctrl-C\n  \
    generation kv watch config --key --limit 1        # until the key changes\n  \
    generation kv watch user: --entries --json | jq .value\n  \
    generation kv watch user: --from 0.1.65535,1.1.131071\n\n\
    Prints the event (put, delete, evict or expire), key and value, separated by tabs, with control characters and \
    backslashes escaped. `compacted` and a shard number mean that changes to that shard were missed because its \
    history is no longer retained. --json prints one object per line; the first confirms that the watch is established \
    and that all later writes will be reported.\n\n\
    On exit it prints a resume token for --from on standard error (with --json, in the last line).\n\n\
    Exit codes: 0 stopped by Ctrl-C, --limit or a closed pipe; 1 rejected; 5 a shard was unavailable for longer than \
    --patience.")]
pub(crate) struct Args {
    /// Key prefix to watch; an empty prefix matches all keys.
    prefix: OsString,
    /// Watch exactly this key instead of a prefix.
    #[arg(long)]
    key: bool,
    /// List existing entries first, and list a shard again if changes to it were missed.
    #[arg(long)]
    entries: bool,
    /// Omit values.
    #[arg(long)]
    keys_only: bool,
    /// Resume an earlier watch of the same keys from the token it printed.
    #[arg(long, value_name = "TOKEN")]
    from: Option<WatchToken>,
    /// Exit after this many changes.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// How long a shard may be unavailable before the watch fails.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration, default_value = "30s")]
    patience: Duration,
    #[command(flatten)]
    keys: KeyOptions,
}

/// A line of JSON.
enum Line<'a> {
    /// The beginning or the end, with where to go on.
    Token(&'static str, &'a WatchToken),
    /// Something about a whole shard.
    Shard(&'static str, u16),
    /// A change, and where it is, which can be joined to a token.
    Change(&'a Change, (u32, u64)),
}

impl Serialize for Line<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        match *self {
            Self::Token(event, token) => {
                map.serialize_entry("event", event)?;
                map.serialize_entry("token", &token.to_string())?;
            }
            Self::Shard(event, shard) => {
                map.serialize_entry("event", event)?;
                map.serialize_entry("shard", &shard)?;
            }
            Self::Change(change, (epoch, version)) => {
                map.serialize_entry("event", change.kind.name())?;
                put_bytes(&mut map, "key", "key_b64", &change.key)?;
                put_bytes(&mut map, "value", "value_b64", &change.value)?;
                map.serialize_entry("version", &change.version.to_string())?;
                let expiry_ms = change.expiry_ms();
                map.serialize_entry("expires_at_ms", &expiry_ms)?;
                if change.became_collection() {
                    map.serialize_entry("became_collection", &true)?;
                }
                map.serialize_entry("shard", &change.shard)?;
                map.serialize_entry("at", &format!("{}.{epoch}.{version}", change.shard))?;
            }
        }
        map.end()
    }
}

/// Runs `kv watch`.
pub(crate) async fn run(args: &Args, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
    let prefix = args.keys.key(&args.prefix)?;
    let client = connection.connect_for_data().await?;
    let watch = if args.key {
        client.watch_key(&prefix)
    } else {
        client.watch(&prefix)
    };
    let mut watch = watch
        .patience(args.patience)
        .resume(args.from.clone().unwrap_or_default());
    if args.entries {
        watch = watch.with_entries();
    }
    if args.keys_only {
        watch = watch.keys_only();
    }
    let mut stream = watch.start().await?;
    let mut result = print(&mut stream, args.limit, json, out).await;
    let token = stream.token();
    if json {
        let last = out.json(&Line::Token("stopped", token)).and_then(|()| out.flush());
        result = result.and(last);
    } else if let Err(Stop::Failure(failure)) = &mut result {
        *failure = Failure {
            message: format!("{}\nResume with --from {token}", failure.message),
            ..std::mem::replace(failure, Failure::usage(""))
        };
    } else {
        result = result.and(out.flush());
        // Whoever has closed standard output may have closed this too.
        let _ = writeln!(std::io::stderr(), "generation: resume with --from {token}");
    }
    client.close().await;
    result.map(|()| Exit::Ok)
}

async fn print(stream: &mut WatchStream, limit: Option<u64>, json: bool, out: &mut Output) -> Result<(), Stop> {
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    if json {
        out.json(&Line::Token("started", stream.token()))?;
    }
    let mut left = limit.unwrap_or(u64::MAX);
    while left > 0 {
        let event = if let Some(event) = stream.next().now_or_never() {
            event
        } else {
            // Whoever reads has everything that has happened.
            out.flush()?;
            tokio::select! {
                event = stream.next() => event,
                _ = &mut interrupt => return Ok(()),
            }
        };
        let Some(event) = event else { return Ok(()) };
        match event? {
            WatchEvent::Change(change) => {
                left -= 1;
                if json {
                    out.json(&Line::Change(&change, stream.token().at(change.shard)))?;
                } else {
                    let key = escape(&change.key);
                    let value = escape(&change.value);
                    out.line(&format!("{}\t{key}\t{value}", change.kind.name()))?;
                }
            }
            WatchEvent::Compacted { shard } if json => out.json(&Line::Shard("compacted", shard))?,
            WatchEvent::Compacted { shard } => out.line(&format!("compacted\t{shard}"))?,
            WatchEvent::Listed { shard } if json => out.json(&Line::Shard("listed", shard))?,
            WatchEvent::Listed { .. } => {}
        }
    }
    Ok(())
}
