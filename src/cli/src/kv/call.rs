//! `kv call`: one Redis command, over the native protocol.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;

use generation_client::command::{Command, CommandError, Value};
use generation_http::CommandResult;
use generation_proto::limits::MAX_LONG_VALUE_LEN;

use super::WriteOptions;
use super::output::{Output, Stop, escape};
use crate::connection::Connection;
use crate::exit::State;
use crate::{Exit, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    generation kv call HINCRBY cart tea 1\n  \
    generation kv call LRANGE jobs 0 -1 --json\n  \
    generation kv call --exactly-once BLPOP jobs 30\n  \
    generation kv call --stdin HSET photos ada < photo.jpg\n  \
    generation kv call -- ZRANGE rank -inf +inf BYSCORE      # after --, no word is an option\n\n\
    A string is printed as raw bytes. An array or a map is printed one item a line, with tabs between its\n\
    columns, and with control characters and backslashes escaped. The exit code is 3 if the reply is nil.")]
pub(super) struct Args {
    /// The command's name and arguments.
    #[arg(required = true, allow_negative_numbers = true, value_name = "WORD")]
    words: Vec<OsString>,
    /// Add standard input as the last argument.
    #[arg(long)]
    stdin: bool,
    #[command(flatten)]
    write: WriteOptions,
}

pub(super) async fn run(args: &Args, connection: &Connection, json: bool, out: &mut Output) -> Result<Exit, Stop> {
    let last = args.stdin.then(read_input).transpose()?;
    let words = args.words.iter().map(|word| word.as_bytes()).chain(last.as_deref());
    let command = Command::of_words(words).expect("invariant: a word is required");
    let client = args.write.of(connection.connect_for_data().await?);
    let reply = client.call(command).fetch().await;
    client.close().await;
    let result = reply.map_err(failure)?;
    let exit = if result == Value::Nil { Exit::NotFound } else { Exit::Ok };
    match result {
        result if json => out.json(&CommandResult { result })?,
        Value::Nil => Failure::new(exit, "the reply is nil").report(false),
        Value::Bytes(bytes) => out.value(&bytes)?,
        other => items(&other).iter().try_for_each(|line| out.line(line))?,
    }
    Ok(exit)
}

fn read_input() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = std::io::stdin()
        .take(MAX_LONG_VALUE_LEN as u64 + 1)
        .read_to_end(&mut bytes);
    match read.map_err(|error| Failure::usage(format!("standard input: {error}")))? {
        ..=MAX_LONG_VALUE_LEN => Ok(bytes),
        _ => Err(Failure::usage(format!(
            "standard input is longer than {MAX_LONG_VALUE_LEN} bytes: split the value"
        ))),
    }
}

/// The text of each item of a reply.
fn items(value: &Value) -> Vec<String> {
    let text = |value| items(value).join("\t");
    match value {
        Value::Array(items) => items.iter().map(text).collect(),
        Value::Map(pairs) => pairs
            .iter()
            .map(|(name, value)| format!("{}\t{}", text(name), text(value)))
            .collect(),
        Value::Bytes(bytes) => vec![escape(bytes)],
        Value::Integer(number) => vec![number.to_string()],
        Value::Double(number) => vec![number.to_string()],
        Value::Boolean(truth) => vec![truth.to_string()],
        Value::Error(error) => vec![escape(error.to_string().as_bytes())],
        _ => vec![String::new()],
    }
}

fn failure(error: CommandError) -> Failure {
    let code = match error {
        CommandError::Request(error) => return error.into(),
        CommandError::Server(ref error) => error.native_code(),
        _ => Exit::Rejected.name(),
    };
    Failure::new(Exit::Rejected, escape(error.to_string().as_bytes()))
        .with_code(code)
        .with_state(State::Rejected)
}
