//! `generation kv`: entries read and written from a shell.
//!
//! Values go in and out as raw bytes; `--json` makes every result an object a line, binary-safe. The exit code says what became
//! of a request, see [`crate::Exit`]. Routing, retries and the meaning of errors belong to the client library.

pub(crate) mod bulk;
mod call;
mod change;
mod collection;
mod export;
mod import;
mod list;
mod lookalike;
mod order;
mod output;
pub(crate) mod progress;
mod records;
mod remote;
mod txn;
mod watch;
mod write;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Subcommand;
use generation_client::{Client, Consistency, Error, Rejected, SessionToken};
use generation_proto::keyspace::DATABASES;

use self::bulk::Bulk;
use self::collection::{Found, Printer, Style};
use self::order::Order;
use self::output::{Output, Row, Stop, escape};
use super::connection::{Connection, block_on, block_on_printing};
use super::{Exit, Failure, Globals};

/// Options of `generation kv`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv put greeting 'hello, world'\n  \
    generation kv get greeting\n  \
    generation kv put token s3cret --ttl 30s --if-absent\n  \
    generation kv incr visits\n  \
    generation kv keys --prefix user: --limit 10\n  \
    generation kv keys --database 1\n  \
    generation kv watch user:\n  \
    generation kv import data.ndjson && generation kv export backup.ndjson\n\n\
    Pass `-` as a value to read standard input. With --json, each key is one object per line, and bytes that are not \
    UTF-8 are base64-encoded (key_b64, value_b64). See also: generation kv COMMAND --help")]
pub struct Args {
    #[command(flatten)]
    connection: Connection,
    /// The database of the keys, from 0 to 15, as Redis clients choose it with SELECT [default: 0].
    #[arg(long, global = true, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(..=i64::from(DATABASES - 1)))]
    database: Option<u8>,
    #[command(subcommand)]
    command: KvCommand,
}

impl Args {
    /// Whether it is an import that follows its source until a signal comes.
    pub(crate) const fn follows(&self) -> bool {
        matches!(&self.command, KvCommand::Import(args) if args.follows())
    }
}

#[derive(Debug, Subcommand)]
enum KvCommand {
    /// Print the value of a key, or the items of a collection; exit code 3 if it does not exist.
    Get(Get),
    /// Store a value, replacing any previous value and time to live.
    Put(change::Put),
    /// Delete a key, with exit code 3 if it does not exist, or all keys with a prefix.
    Delete(change::Delete),
    /// Increment a decimal integer and print the result; a missing key counts as 0.
    Incr(change::Incr),
    /// Change the time to live of a key; exit code 3 if it does not exist.
    Touch(change::Touch),
    /// Execute a transaction: compare, then change several keys atomically.
    Txn(txn::Args),
    /// Run a Redis command, such as HSET, LPUSH, BLPOP, PUBLISH or FCALL.
    Call(call::Args),
    /// Print the values of several keys.
    Mget(Mget),
    /// List keys.
    Keys(Keys),
    /// List keys and values.
    Entries(Entries),
    /// Stream changes to keys as they happen.
    Watch(watch::Args),
    /// Import entries from a file (NDJSON, CSV or Redis's dump) or from a running Redis.
    Import(import::Args),
    /// Export entries to a file (NDJSON, CSV or Redis's dump) or to a running Redis.
    Export(export::Args),
}

/// Options of commands on keys.
#[derive(Debug, clap::Args)]
struct KeyOptions {
    /// Treat keys as base64, for bytes that a shell cannot pass.
    #[arg(long)]
    key_b64: bool,
}

impl KeyOptions {
    fn key(&self, argument: &OsString) -> Result<Vec<u8>, Failure> {
        let bytes = argument.clone().into_vec();
        if self.key_b64 {
            BASE64_STANDARD
                .decode(&bytes)
                .map_err(|error| Failure::usage(format!("the key is not base64: {error}")))
        } else {
            Ok(bytes)
        }
    }
}

/// Options of writes.
#[derive(Debug, clap::Args)]
pub(crate) struct WriteOptions {
    /// Retry a write whose reply is lost; the cluster applies it only once. Uses one session per shard.
    #[arg(long)]
    exactly_once: bool,
}

impl WriteOptions {
    /// The client as whoever writes uses it.
    pub(crate) fn of(&self, client: Client) -> Client {
        if self.exactly_once {
            client.exactly_once()
        } else {
            client
        }
    }
}

/// Options of reads.
#[derive(Debug, clap::Args)]
pub(crate) struct ReadOptions {
    /// Read consistency: linearizable (the default), session (at least as fresh as --session-token) or stale:500ms.
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<Consistency>,
    /// Read data at least as fresh as this token; --json prints a token with each result.
    #[arg(long, value_name = "TOKEN")]
    session_token: Option<SessionToken>,
}

impl ReadOptions {
    pub(crate) fn consistency(&self) -> Result<Consistency, Failure> {
        match (&self.consistency, &self.session_token) {
            (None, None) => Ok(Consistency::Linearizable),
            (None | Some(Consistency::ReadYourWrites), Some(token)) => Ok(Consistency::Session(token.clone())),
            (Some(Consistency::ReadYourWrites), None) => Err(Failure::usage(
                "--consistency session needs --session-token; --json prints a token with each result",
            )),
            (Some(level), None) => Ok(level.clone()),
            (Some(_), Some(_)) => Err(Failure::usage("--session-token requires --consistency session")),
        }
    }
}

/// Which keys a listing is of.
#[derive(Debug, clap::Args)]
pub(crate) struct Prefix {
    /// Only keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: OsString,
}

impl Prefix {
    fn bytes(&self) -> &[u8] {
        self.prefix.as_bytes()
    }
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv get greeting\n  \
    generation kv get photo > photo.jpg               # raw bytes\n  \
    generation kv get greeting --json\n  \
    generation kv get greeting --consistency stale:500ms\n  \
    generation kv get greeting || echo absent         # exit code 3\n\n\
    A collection is printed one item a line, with tabs between its columns, and with control characters\n\
    and backslashes escaped.")]
struct Get {
    key: OsString,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    read: ReadOptions,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv mget user:1 user:2\n  \
    generation kv mget user:1 user:2 --json | jq .value\n\n\
    Prints key, tab, value, with control characters and backslashes escaped; --json is for\n\
    programs. Keys that do not exist are reported on standard error, and the exit code is 0.")]
struct Mget {
    #[arg(required = true, value_name = "KEY")]
    wanted: Vec<OsString>,
    #[command(flatten)]
    keys: KeyOptions,
    #[command(flatten)]
    read: ReadOptions,
    #[command(flatten)]
    bulk: Bulk,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv keys --prefix user: --limit 10\n  \
    generation kv keys --prefix user: --order desc --limit 10\n  \
    generation kv keys --null | xargs -0 -n1 generation kv get\n\n\
    Keys are printed as raw bytes (escaped on a terminal). A key that exists for the whole listing is\n\
    printed at least once, and in an ordered listing exactly once.")]
struct Keys {
    #[command(flatten)]
    prefix: Prefix,
    #[command(flatten)]
    order: Order,
    /// Maximum number of keys to print.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// End each key with a NUL byte instead of a newline.
    #[arg(long, short = '0')]
    null: bool,
    /// Print each key after its type and a tab: string, list, set, hash, zset or stream.
    #[arg(long)]
    types: bool,
    #[command(flatten)]
    read: ReadOptions,
    #[command(flatten)]
    bulk: Bulk,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv entries --prefix user: --limit 10\n  \
    generation kv entries --start log:2025-01 --end log:2025-02\n  \
    generation kv entries --json > entries.ndjson     # `kv import` reads it\n\n\
    Prints key, tab, value, with control characters and backslashes escaped; --json is for\n\
    programs, `kv export` for files. A collection has a line for each item: key, type, and the item's columns.")]
struct Entries {
    #[command(flatten)]
    prefix: Prefix,
    #[command(flatten)]
    order: Order,
    /// Maximum number of entries to print.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    read: ReadOptions,
    #[command(flatten)]
    bulk: Bulk,
}

/// Runs `generation kv`.
pub fn run(args: &Args, globals: &Globals) -> Result<Exit, Failure> {
    let connection = &args.connection.in_database(args.database.unwrap_or(0));
    match &args.command {
        KvCommand::Import(args) => return block_on(import::run(args, connection, globals)),
        KvCommand::Export(args) => return block_on_printing(export::run(args, connection, globals)),
        _ => {}
    }
    let mut out = Output::new();
    let result = block_on_printing(async { Ok(execute(&args.command, connection, globals.json, &mut out).await) })?;
    let flushed = out.flush();
    match result.and_then(|exit| flushed.map(|()| exit)) {
        Ok(exit) => Ok(exit),
        Err(Stop::Closed) => Ok(Exit::Ok),
        Err(Stop::Failure(failure)) => Err(failure),
    }
}

async fn execute(command: &KvCommand, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
    // Arguments are looked at before the cluster is asked for anything.
    match command {
        KvCommand::Get(args) => {
            let key = args.keys.key(&args.key)?;
            let consistency = args.read.consistency()?;
            let client = connection.connect_for_data().await?;
            let exit = get(&client, &key, consistency, json, out).await;
            client.close().await;
            exit
        }
        KvCommand::Mget(args) => {
            let keys = args
                .wanted
                .iter()
                .map(|key| args.keys.key(key))
                .collect::<Result<Vec<_>, _>>()?;
            let consistency = args.read.consistency()?;
            let client = args.bulk.connect(connection).await?;
            let exit = mget(&client, keys, consistency, json, out).await;
            client.close().await;
            exit
        }
        KvCommand::Put(args) => args.run(connection, json, out).await,
        KvCommand::Delete(args) => args.run(connection, json, out).await,
        KvCommand::Incr(args) => args.run(connection, json, out).await,
        KvCommand::Touch(args) => args.run(connection, json, out).await,
        KvCommand::Txn(args) => txn::run(args, connection, json, out).await,
        KvCommand::Call(args) => call::run(args, connection, json, out).await,
        KvCommand::Keys(args) => {
            let consistency = args.read.consistency()?;
            let range = args.order.range()?;
            let prefix = &args.order.prefix(&args.prefix)?[..];
            let client = args.bulk.connect(connection).await?;
            let form = list::KeyForm {
                json,
                null: args.null,
                types: args.types,
            };
            let listed = if let Some(range) = range {
                let scan = client.ordered_keys().prefix(prefix).consistency(consistency);
                list::ordered_keys(range.of(scan), args.limit, form, out).await
            } else {
                let scan = client.keys().prefix(prefix).consistency(consistency);
                list::keys(scan, args.limit, form, out).await
            };
            client.close().await;
            listed
        }
        KvCommand::Entries(args) => {
            let consistency = args.read.consistency()?;
            let range = args.order.range()?;
            let prefix = &args.order.prefix(&args.prefix)?[..];
            let client = args.bulk.connect(connection).await?;
            let printer = list::printer(&client, &consistency, json);
            let listed = if let Some(range) = range {
                let scan = client.ordered_entries().prefix(prefix).consistency(consistency.clone());
                list::ordered_entries(range.of(scan), args.limit, printer, json, out).await
            } else {
                let scan = client.entries().prefix(prefix).consistency(consistency.clone());
                list::entries(scan, args.limit, printer, json, out).await
            };
            client.close().await;
            listed
        }
        KvCommand::Watch(args) => watch::run(args, connection, json, out).await,
        KvCommand::Import(_) | KvCommand::Export(_) => unreachable!("invariant: both are run by their own modules"),
    }
}

async fn get(
    client: &Client,
    key: &[u8],
    consistency: Consistency,
    json: bool,
    out: &mut Output,
) -> Result<Exit, Stop> {
    let reply = match client.get(key).consistency(consistency.clone()).await {
        Err(Error::Rejected(Rejected::WrongType)) => {
            let consistency = &consistency;
            let style = if json { Style::Json } else { Style::Items };
            match (Printer {
                client,
                consistency,
                style,
            })
            .read(key)
            .await?
            {
                Found::Collection(lines) => return lines.copy(|piece| out.raw(piece)).map(|()| Exit::Ok),
                Found::Other(reply) => reply,
            }
        }
        reply => reply?,
    };
    if json {
        out.json(&Row::of_reply(key, &reply))?;
    } else if let Some(value) = reply.value() {
        out.value(value)?;
    } else {
        missed(key, &reply);
    }
    Ok(if reply.is_found() { Exit::Ok } else { Exit::NotFound })
}

async fn mget(
    client: &Client,
    keys: Vec<Vec<u8>>,
    consistency: Consistency,
    json: bool,
    out: &mut Output,
) -> Result<Exit, Stop> {
    let replies = client.multi_get(&keys).consistency(consistency.clone()).await;
    let mut failed: Option<Error> = None;
    for (key, reply) in keys.iter().zip(replies) {
        let reply = match reply {
            Ok(reply) => reply,
            Err(Error::Rejected(Rejected::WrongType)) => {
                match list::printer(client, &consistency, json).read(key).await? {
                    Found::Collection(lines) => {
                        lines.copy(|piece| out.raw(piece))?;
                        continue;
                    }
                    Found::Other(reply) => reply,
                }
            }
            // The others are printed all the same.
            Err(error) => {
                failed.get_or_insert(error);
                continue;
            }
        };
        if json || reply.is_found() {
            list::print_entry(&Row::of_reply(key, &reply), json, out)?;
        } else {
            missed(key, &reply);
        }
    }
    match failed {
        Some(error) => Err(error.into()),
        None => Ok(Exit::Ok),
    }
}

/// Says why a read has found nothing.
fn missed(key: &[u8], reply: &generation_client::GetReply) {
    if !reply.is_failure_miss() {
        return not_found(key);
    }
    let message = format!(
        "not found: {}; its shard has failed, and its value may yet return",
        escape(key)
    );
    Failure::new(Exit::NotFound, message).report(false);
}

/// Says that a key does not exist. In JSON `found` says it.
fn not_found(key: &[u8]) {
    Failure::new(Exit::NotFound, format!("not found: {}", escape(key))).report(false);
}
