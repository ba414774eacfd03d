//! Runs one command, block or plain pipeline in a task, under its span.

use std::sync::Arc;
use std::time::Duration;

use generation_proto::command::Program;
use tracing::Instrument as _;

use super::call::{Call, malformed};
use crate::core::command::{Command, Step, StreamEnds, Value, name_of};
use crate::core::error::{Error, Rejected};
use crate::front::handle::Client;
use crate::front::runtime::tasks::{Caller, drive};

/// The most bytes of a command's name that its span shows.
const MAX_NAME_BYTES: usize = 32;

/// How commands are sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    /// Those of [`Program`].
    pub(super) flags: u8,
    pub(super) timeout: Option<Duration>,
}

/// Sends commands in RESP to the leader of `key`, and returns their reply in RESP.
pub(super) async fn execute(
    client: &Client,
    commands: Vec<u8>,
    key: Option<&[u8]>,
    options: Options,
) -> Result<Vec<u8>, Error> {
    // Arguments may be secret.
    let span = tracing::debug_span!(
        "command",
        name = label(&commands, options.flags),
        database = client.database
    );
    let client = client.clone();
    let key = key.map(<[u8]>::to_vec);
    let caller = Arc::new(Caller::default());
    let shared = Arc::clone(&caller);
    let work = async move {
        let mut resolved = None;
        if let Some(ends) = StreamEnds::of(&commands).filter(|_| options.flags & Program::PIPELINE == 0) {
            let lookup = ends.lookup();
            let reply = Box::pin(exchange(&client, &lookup, Some(ends.key()), options, &shared)).await?;
            match ends.resolve(&Value::decode(&reply).map_err(|error| malformed(&lookup, error))?) {
                Ok(command) => resolved = Some(command),
                Err(error) => return Ok(format!("-{error}\r\n").into_bytes()),
            }
        }
        exchange(
            &client,
            resolved.as_ref().unwrap_or(&commands),
            key.as_deref(),
            options,
            &shared,
        )
        .await
    };
    caller.answer(drive(work)).instrument(span).await
}

async fn exchange(
    client: &Client,
    commands: &[u8],
    key: Option<&[u8]>,
    options: Options,
    caller: &Caller,
) -> Result<Vec<u8>, Error> {
    let mut call = Call::new(client, commands, options.flags, key, options.timeout).await?;
    call.caller = Some(caller);
    if call.advance().await? == Step::Listening {
        let message = "a subscription has no single reply: use `Client::subscribe` of the Rust client";
        return Err(Rejected::InvalidArgument(message.to_owned()).into());
    }
    Ok(std::mem::take(call.exchange.reply()))
}

/// Runs a blocking command that takes an element, in the calling task. It takes one only while `caller` is polling, and gives up
/// waiting when `stop` completes.
pub(in crate::front) async fn take_until(
    client: &Client,
    command: &Command,
    caller: &Caller,
    stop: impl Future<Output = ()>,
) -> Result<Value, Error> {
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    let span = tracing::debug_span!("command", name = label(&encoded, 0), database = client.database);
    let mut call = Call::new(client, &encoded, 0, command.first_key(), None).await?;
    call.caller = Some(caller);
    call.advance_until(stop).instrument(span).await?;
    Value::decode(call.exchange.reply()).map_err(|error| malformed(&encoded, error))
}

fn label(commands: &[u8], flags: u8) -> String {
    let name = if flags & Program::PIPELINE == 0 {
        name_of(commands)
    } else {
        b"pipeline"
    };
    String::from_utf8_lossy(&name[..name.len().min(MAX_NAME_BYTES)]).to_ascii_uppercase()
}
